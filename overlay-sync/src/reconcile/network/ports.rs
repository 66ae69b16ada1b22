//! Interfaces of containers on the bridges of a network.
//!
//! Container runtimes create the interfaces and make them ports of a bridge. This module makes them ports again after
//! an operator or another program has removed them from the bridge, or the bridge itself:
//!
//! * An interface that is up and on no bridge belongs to the segment of the endpoint whose MAC address it leads to. If
//!   no record of this host has that address, it belongs to the segment on whose bridge it was seen last.
//! * An interface that is down or on another bridge was taken away on purpose and stays as it is.
//! * An interface that was deleted, or moved to another namespace, is forgotten.
//!
//! Endpoints of this host that no working interface leads to are reported.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use base::quote::shell_word;
use networkdb::Key;
use tracing::warn;

use super::Network;
use crate::desired::Overlay;
use crate::fast_path::Container;
use crate::kernel::{
    Actual, Interface, Kernel, KernelError, Op, PortOf, RowKey, bridge_name, setting_name,
};
use crate::model::mac::Mac;
use crate::model::network::NetworkConfig;
use crate::model::vni::Vni;
use crate::pace::PORT_PAUSE;
use crate::reconcile::report::{FaultKind, FaultReport};
use crate::reconcile::{Clock, Timing, advance};

/// Time after which an endpoint without a working interface is reported. Runtimes need some time to start a container.
const GRACE: Duration = Duration::from_secs(3);

/// Delay before the interfaces are read after a record has changed.
const RECORD_DELAY: Duration = Duration::from_secs(1);

/// The sysctls for IP forwarding. They are reported if locked, because services then fail without an obvious cause.
const FORWARDING: [&str; 2] = ["ipv4/ip_forward", "ipv6/conf/all/forwarding"];

/// Interfaces of containers in the namespace of a network.
#[derive(Debug, Default)]
pub(super) struct Ports {
    /// Segment of each interface that was seen on one of our bridges, by index.
    known: BTreeMap<u32, Vni>,
    /// Faults of endpoints by MAC address, with the time of their discovery.
    faults: BTreeMap<Mac, (Instant, FaultReport)>,
    /// The `nsenter` prefix that runs a command in the network's namespace.
    enter: String,
    /// Time of the next [`Network::sync_ports`].
    pub(super) due: Option<Instant>,
    /// Earliest time of the next sync that a notification triggers.
    paused_until: Option<Instant>,
}

/// Endpoint of this host.
#[derive(Debug)]
struct LocalEndpoint {
    key: Key,
    vni: Vni,
    addresses: BTreeSet<IpAddr>,
}

impl Network {
    /// Schedules [`Network::sync_ports`] if a changed record is that of an endpoint of this host.
    pub(super) fn check_port_of(&mut self, key: &Key, now: Instant) {
        let record = self.overlay.visible_record(key);
        if record.is_some_and(|record| record.vtep == self.underlay.local) {
            match self.fast.is_on {
                true => self.ports.schedule(&self.timing, now),
                false => drop(self.ports.due.get_or_insert(now + RECORD_DELAY)),
            }
        }
    }

    /// Makes interfaces ports of their bridges again, and returns the operations.
    pub(super) fn sync_ports(
        &mut self,
        kernel: &mut dyn Kernel,
        clock: &Clock,
    ) -> Result<Vec<Op>, KernelError> {
        let began = clock.now();
        self.ports.due = None;
        let mut interfaces = match kernel.interfaces(&self.id) {
            Ok(interfaces) => interfaces,
            Err(error) => {
                let pause = self.failure_log.record_read_error(&self.id, &error);
                self.ports.due = Some(began + pause);
                return Err(error);
            }
        };
        let endpoints = LocalEndpoint::all(&self.overlay);
        let ops = self.ports.plan(&self.overlay, &interfaces, &endpoints);
        let failures = match ops.is_empty() {
            true => Vec::new(),
            false => kernel.apply(&self.id, &ops),
        };
        if let Some(first) = ops.first() {
            warn!(network = %self.id, interfaces = ops.len(), first = %first, "interfaces were removed from their bridge; restoring them");
        }
        for op in &ops {
            self.counts.count_drift(op);
            if let Op::SetPort { vni, index, .. } = op
                && let Some(interface) = interfaces.get_mut(index)
            {
                interface.bridge = PortOf::Segment(*vni);
            }
        }
        let ended = clock.now();
        if self.ports.enter.is_empty() {
            let namespace = kernel.namespace_path_on_host(&self.id);
            self.ports.enter =
                format!("nsenter --net={}", shell_word(&namespace.to_string_lossy()));
        }
        self.ports.update(&interfaces, &endpoints, ended);
        if self.fast.is_on {
            self.fast
                .set_containers(containers(&interfaces, &endpoints), ended);
        }
        let mut pause = self.timing.full_sync_interval_min.max(4 * (ended - began));
        // Pause longer on a host with many interfaces, unless the fast path is on. The fast path must learn at once
        // when an address moves to another port.
        if !self.fast.is_on {
            pause = pause.max(PORT_PAUSE * u32::try_from(interfaces.len()).unwrap_or(u32::MAX));
        }
        self.ports.paused_until = Some(ended + pause);
        match failures.first() {
            None => Ok(ops),
            Some(first) => {
                let pause = self.failure_log.record_apply(&self.id, &failures);
                self.ports.due = pause.map(|pause| ended + pause);
                Err(first.error.clone())
            }
        }
    }
}

impl LocalEndpoint {
    /// Returns the endpoints of this host by MAC address, except for the balancer's own and those that moved away.
    fn all(overlay: &Overlay) -> BTreeMap<Mac, Self> {
        let local = overlay.underlay.local;

        let claims = overlay.claims().filter_map(|(key, claim)| {
            let record = claim.record.as_ref().ok()?;
            let vni = overlay.config.segment_of(record.endpoint)?.vni;
            if record.vtep != local || record.mac == Mac::of_bridge(vni, local) {
                return None;
            }
            let (winner, _) = overlay.winner(RowKey::Fdb(vni, record.mac))?;
            (overlay.visible_record(winner)?.vtep == local).then_some((key, vni, record))
        });
        let mut endpoints = BTreeMap::new();
        for (key, vni, record) in claims {
            let earlier = endpoints
                .remove(&record.mac)
                .filter(|it: &Self| it.vni == vni);
            let key = key.clone();
            let mut addresses = earlier.map(|it| it.addresses).unwrap_or_default();
            addresses.insert(record.endpoint.addr());
            let local = Self {
                key,
                vni,
                addresses,
            };
            endpoints.insert(record.mac, local);
        }
        endpoints
    }
}

impl Ports {
    /// Schedules [`Network::sync_ports`] soon, but limits the rate, because another program may keep changing
    /// interfaces.
    pub(super) fn schedule(&mut self, timing: &Timing, now: Instant) {
        let soon = now + timing.batch_window;
        let due = self.paused_until.map_or(soon, |at| soon.max(at));
        advance(&mut self.due, due);
    }

    /// Lists the operations that make interfaces ports of their bridges again.
    pub(super) fn missing(
        &self,
        overlay: &Overlay,
        interfaces: &BTreeMap<u32, Interface>,
    ) -> Vec<Op> {
        self.plan(overlay, interfaces, &LocalEndpoint::all(overlay))
    }

    fn plan(
        &self,
        overlay: &Overlay,
        interfaces: &BTreeMap<u32, Interface>,
        endpoints: &BTreeMap<Mac, LocalEndpoint>,
    ) -> Vec<Op> {
        let free = interfaces.iter();
        let free = free.filter(|(_, it)| it.is_up && it.bridge == PortOf::Nothing);
        let ops = free.filter_map(|(index, interface)| {
            let endpoint = interface.mac.and_then(|mac| endpoints.get(&mac));
            let vni = endpoint.map(|endpoint| endpoint.vni);
            let vni = vni.or_else(|| self.known.get(index).copied())?;
            let segments = &overlay.desired().segments;
            segments.contains_key(&vni).then(|| Op::SetPort {
                vni,
                index: *index,
                name: interface.name.clone(),
            })
        });
        ops.collect()
    }

    /// Returns the faults that the agent cannot repair.
    pub(super) fn faults(
        &self,
        config: &NetworkConfig,
        actual: &Actual,
        is_balanced: bool,
        now: Instant,
    ) -> Vec<FaultReport> {
        let due = self.faults.values();
        let due = due.filter(|(since, _)| now >= *since + GRACE);
        let mut faults: Vec<_> = due.map(|(_, fault)| fault.clone()).collect();
        let has_ipv6 = config.subnets().any(|subnet| subnet.addr().is_ipv6());
        for key in &actual.locked_settings {
            let is_needed = FORWARDING.contains(key) && (has_ipv6 || !key.starts_with("ipv6"));
            if is_needed && is_balanced {
                let name = setting_name(key);
                faults.push(FaultReport {
                    kind: FaultKind::LockedSetting,
                    endpoint: None,
                    cause: format!(
                        "{name} is 0, so services do not work, and the agent cannot change it: /proc/sys is read-only"
                    ),
                    command: format!("{} sysctl -w {name}=1", self.enter),
                });
            }
        }
        faults
    }

    /// Remembers the ports of the bridges and finds endpoints without a working interface.
    fn update(
        &mut self,
        interfaces: &BTreeMap<u32, Interface>,
        endpoints: &BTreeMap<Mac, LocalEndpoint>,
        now: Instant,
    ) {
        let ports = interfaces.iter();
        let ports = ports.filter_map(|(index, interface)| match interface.bridge {
            PortOf::Segment(vni) => Some((*index, vni)),
            PortOf::Nothing | PortOf::Other => None,
        });
        self.known = ports.collect();
        let mut faults = BTreeMap::new();
        for (mac, endpoint) in endpoints {
            if let Some(fault) = self.find_fault(*mac, endpoint, interfaces) {
                let since = self.faults.get(mac).map_or(now, |(since, _)| *since);
                faults.insert(*mac, (since, fault));
            }
        }
        self.faults = faults;
        // Check again when a grace period expires, because the interface may have appeared by then.
        let ends = self.faults.values().map(|(since, _)| *since + GRACE);
        let next = ends.filter(|end| *end > now).min();
        self.due = self.due.into_iter().chain(next).min();
    }

    fn find_fault(
        &self,
        mac: Mac,
        endpoint: &LocalEndpoint,
        interfaces: &BTreeMap<u32, Interface>,
    ) -> Option<FaultReport> {
        let LocalEndpoint { key, vni, .. } = endpoint;
        let enter = &self.enter;
        let bridge = bridge_name(*vni);
        let is_port = |interface: &&Interface| interface.bridge == PortOf::Segment(*vni);
        let all = || interfaces.values();
        let its = || all().filter(|interface| interface.mac == Some(mac));
        if its().any(|interface| interface.is_up && is_port(&interface)) {
            return None;
        }
        let fault = |kind, cause, command| {
            Some(FaultReport {
                kind,
                endpoint: Some(key.to_string()),
                cause,
                command,
            })
        };
        match its().next() {
            Some(Interface { name, is_up, .. }) if !is_up => fault(
                FaultKind::InterfaceDown,
                format!("interface {name} of endpoint {key} is down"),
                format!("{enter} ip link set {} up", shell_word(name)),
            ),
            Some(Interface { name, .. }) => fault(
                FaultKind::OtherBridge,
                format!("interface {name} of endpoint {key} is not a port of {bridge}"),
                format!("{enter} ip link set {} master {bridge}", shell_word(name)),
            ),
            // The container may be behind a port whose other end cannot be read.
            None if all().any(|interface| is_port(&interface) && interface.mac.is_none()) => None,
            None => fault(
                FaultKind::NoInterface,
                format!(
                    "endpoint {key} is unreachable: no port of {bridge} leads to its MAC address {mac}"
                ),
                format!("{enter} ip link"),
            ),
        }
    }
}

/// Returns the endpoints that have exactly one working interface, keyed by the index of that interface.
fn containers(
    interfaces: &BTreeMap<u32, Interface>,
    endpoints: &BTreeMap<Mac, LocalEndpoint>,
) -> BTreeMap<u32, Container> {
    let mut ports: BTreeMap<Mac, Vec<u32>> = BTreeMap::new();
    for (index, interface) in interfaces {
        if let Some((mac, endpoint)) = interface.mac.and_then(|it| endpoints.get_key_value(&it))
            && interface.is_up
            && interface.bridge == PortOf::Segment(endpoint.vni)
        {
            ports.entry(*mac).or_default().push(*index);
        }
    }
    let single = ports.into_iter().filter(|(_, all)| all.len() == 1);
    let container = |(mac, all): (Mac, Vec<u32>)| {
        let vni = endpoints[&mac].vni;
        let addresses = endpoints[&mac].addresses.clone();
        (
            all[0],
            Container {
                vni,
                mac,
                addresses,
            },
        )
    };
    single.map(container).collect()
}
