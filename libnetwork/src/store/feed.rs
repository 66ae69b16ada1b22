//! Passes the networks of the cluster to the data path of this host, and exchanges the state of the other hosts with it.
//!
//! The layout of a network depends on the MTUs of this host. This module therefore also watches the host's routes and
//! interfaces, and publishes them in the host's record.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base::tasks::{blocking, now};
use ipnet::IpNet;
use networkdb::internal::Node;
use networkdb::{NetworkId, WriteError};
use overlay_sync::driver::{BrokenTunnels, DataPath, Ended};
use overlay_sync::kernel::routes::{RouteWatch, Routes};
use overlay_sync::kernel::wireguard::{Implementation, WireGuard, WireGuardError};
use overlay_sync::kernel::{KernelError, wireguard};
use overlay_sync::model::network::overlay_mtu;
use overlay_sync::pace::{Pace, Turn, thread_time};
use overlay_sync::{DefinedNetwork, Features, relay};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;

use super::{Backends, NearServices, ServiceStore};
use crate::fault::{Fault, Registry, Subject, codes, report};
use crate::hosts::life::Life;
use crate::hosts::list::Underlay;
use crate::hosts::membership::{HostEntry, Membership};
use crate::hosts::underlay::hides;
use crate::model::local_network::Network;
use crate::model::networks::{NetworkDefinition, Networks};

/// Interval between two readings of the routes if the kernel cannot be watched, and after an error.
const BLIND_PERIOD: Duration = Duration::from_secs(10);

/// Shortest pause between two readings of the routes. All changes during the pause are handled by one reading.
const PAUSE: Duration = Duration::from_millis(200);

/// The pace at which all routes are listed. Listing is expensive: a router can have a million routes.
const LIST_PACE: Pace = Pace::share(1_000, Duration::from_secs(300));

/// Limit on the members whose routes are looked up.
const PEERS_MAX: usize = 256;

/// Pause between two polls of a data path that has just got an encrypted network.
const ENCRYPTION_PAUSE: Duration = Duration::from_millis(10);

/// Limit on the number of these polls.
const ENCRYPTION_POLLS: u32 = 500;

/// The source from which the data path of this host gets networks and services. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Feed {
    pub(super) node: Node,
    pub(super) membership: Membership,
    pub(super) faults: Registry,
    pub(super) services: ServiceStore,
    pub(super) backends: Backends,
    /// The routes and MTUs of this host, `None` without a data path.
    pub(crate) local: watch::Sender<Option<Local>>,
    /// The services that prefer near containers, as the data path knows them.
    pub(crate) near: watch::Sender<NearServices>,
    /// The device for encrypted networks, if this host has a data path.
    pub(super) wireguard: Arc<OnceLock<WireGuard>>,
}

/// The routes and MTUs of this host.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Local {
    pub(crate) underlay: Underlay,
    /// MTU that the data path gives to a plain network that has no MTU set.
    implied_mtu: Option<u32>,
    /// MTU of the default route.
    pub(crate) outside_mtu: Option<u32>,
    /// The host has an IPv6 default route.
    has_ipv6: bool,
}

/// The results of earlier readings that are still valid.
#[derive(Clone, Debug, Default)]
struct Readings {
    /// The MTU of the host's own interface, the MTU of the default route, and whether IPv6 has a default route.
    own: Option<(Option<u32>, Option<u32>, bool)>,
    /// The MTU of the route to each other host.
    mtus: BTreeMap<IpAddr, Option<u32>>,
    /// The routes of the underlay, and the ranges that new subnets must avoid.
    routes: Option<(Vec<IpNet>, Vec<IpNet>)>,
    /// The pause before all routes may be listed again.
    list_pause: Duration,
}

impl Local {
    /// Reads the routes and MTUs from the kernel. The MTU is the smallest one on the routes to the other hosts, even if
    /// this host has an inner address (one that exists only inside the WireGuard tunnels).
    ///
    /// `peers` are the tunnel addresses of the other hosts, and `subnets` those of all networks.
    fn read(
        vxlan: SocketAddr,
        is_inner: bool,
        peers: &BTreeSet<IpAddr>,
        subnets: &[IpNet],
        known: &mut Readings,
    ) -> Result<Self, KernelError> {
        let address = vxlan.ip();
        let mut routes = Routes::open()?;
        let read = || {
            (
                routes.mtu_of(address),
                routes.default_mtu(),
                routes.has_ipv6(),
            )
        };
        let (own, outside, has_ipv6) = *known.own.get_or_insert_with(read);
        let own = own.filter(|_| !is_inner);
        let outer = peers
            .iter()
            .filter(|it| !relay::is_inner(**it))
            .take(PEERS_MAX);
        known.mtus.retain(|peer, _| peers.contains(peer));
        let to_peers = outer.filter_map(|peer| {
            let read = || routes.mtu_to(*peer, Some(address));
            *known.mtus.entry(*peer).or_insert_with(read)
        });
        // The MTU of the loopback device says nothing about the path to future members, so use the default route.
        let first = outside.filter(|_| own.is_none_or(|own| own > u16::MAX.into()));
        let mut smallest = to_peers.min().or(first).into_iter().chain(own).min();
        if is_inner {
            // This host reaches other hosts with inner addresses through its default route, so that route counts too.
            // Code that uses this MTU later subtracts WireGuard's overhead for the cluster's IP version. `inner_mtu`
            // has already subtracted an overhead, so add the later one here to cancel it out.
            let to_routers = outside.filter(|_| peers.iter().any(|it| relay::is_inner(*it)));
            let path = smallest.into_iter().chain(to_routers).min();
            smallest = Some(
                relay::inner_mtu(path.unwrap_or(u32::MAX)) + wireguard::overhead(address.is_ipv6()),
            );
        }
        let inside = |mtu| overlay_mtu(mtu, address.is_ipv6(), 0);
        let mut underlay = Underlay {
            address: Some(address),
            port: Some(vxlan.port()),
            mtu: smallest.map(inside),
            ..Underlay::default()
        };
        match known.routes.clone() {
            Some(listed) => (underlay.routes, underlay.avoided) = listed,
            None => {
                let start = thread_time();
                underlay.set_routes(&routes.list()?, subnets);
                known.list_pause = LIST_PACE.pause(Turn::costing(thread_time() - start));
                known.routes = Some((underlay.routes.clone(), underlay.avoided.clone()));
            }
        }
        Ok(Self {
            underlay,
            implied_mtu: own.map(inside),
            outside_mtu: outside.or(smallest),
            has_ipv6,
        })
    }

    /// Returns the faults of networks of this host whose subnets hide its routes.
    pub(super) fn hidden_routes(&self, networks: &[Network]) -> Vec<Fault> {
        let fault = |network: &Network| {
            let mut subnets = network.subnets?.iter();
            let (subnet, route) = subnets.find_map(|subnet| {
                Some((
                    subnet,
                    self.underlay
                        .routes
                        .iter()
                        .find(|it| hides(subnet, **it, false))?,
                ))
            })?;
            let name = &network.name;
            let cause = codes::bridge_hides_route(name, subnet, *route);
            Some(cause.of(Subject::Network(name.to_string())))
        };
        // Only bridge networks are checked. For a plugin's network, the route that seems hidden may be the network's
        // own route.
        let bridges = networks.iter().filter(|it| it.driver == "bridge");
        bridges.filter_map(fault).collect()
    }

    /// Returns the MTU of a network on this host, `None` if it is not known.
    pub(crate) fn mtu_of(&self, network: &NetworkDefinition) -> Option<u32> {
        Some(network.mtu_within(self.underlay.mtu_for(network)?))
    }

    /// Returns a network as the data path gets it. If the network's MTU does not fit this host, a smaller MTU is used,
    /// so that containers can still run.
    fn for_data_path(&self, network: &NetworkDefinition) -> Option<(NetworkId, DefinedNetwork)> {
        let mut layout = network.config().ok()?;
        if let Some(mtu) = self.mtu_of(network).filter(|mtu| Some(*mtu) != network.mtu) {
            let plain = mtu + self.underlay.encryption(network);
            layout.mtu = (Some(plain) != self.implied_mtu).then_some(mtu);
        }
        let features = Features {
            multicast: network.has_multicast(),
            discovery: network.options.discovery.is_some(),
            isolation: network.chosen_isolation(),
        };
        Some((network.id(), DefinedNetwork { layout, features }))
    }
}

impl Feed {
    /// Passes broken tunnels from the data path to the host map. Passes the present and the former hosts from the map
    /// to the data path.
    pub(super) async fn exchange_hosts(&self, path: &DataPath) -> Result<(), Ended> {
        let mut hosts = self.membership.watch();
        let mut broken = path.broken_tunnels();
        let present = |host: &HostEntry| host.id().filter(|_| host.is_present()).cloned();
        let passed = |host: &HostEntry| {
            let has_ended = host.life.is_some_and(Life::has_ended);
            (has_ended || host.is_present()).then(|| (present(host), has_ended))
        };
        broken.iter_mut().for_each(watch::Receiver::mark_changed);
        loop {
            path.set_present_hosts(hosts.map().iter().filter_map(present).collect())
                .await?;
            path.set_ended_hosts(hosts.map().lives().ended()).await?;
            loop {
                let probed = async {
                    let broken = broken.as_mut()?;
                    broken.changed().await.ok()?;
                    Some(broken.borrow_and_update().clone())
                };
                tokio::select! {
                    biased;
                    Some(broken) = probed => self.membership.set_broken_tunnels(broken),
                    () = hosts.changed_in(passed) => break,
                }
            }
        }
    }

    /// Passes the networks to the data path, now and whenever they or the routes change. `port` is the VXLAN port.
    pub(super) async fn serve_networks(&self, path: &DataPath, port: u16) {
        let store = &self.services.networks;
        let Ok(mut changes) = store.records.mirror("").await else {
            return;
        };
        let watch = RouteWatch::open().inspect_err(|error| {
            warn!(%error, "cannot watch the routes of this host; reading them every 10 s");
        });
        let mut hosts = self.membership.watch();
        let mut known = Readings::default();
        let mut follower = Follower::new(watch.ok());
        let vxlan = SocketAddr::new(path.local(), port);
        // An unknown tunnel address is assumed to be the gossip address, unless this host uses two different addresses.
        let is_shared = vxlan.ip() == self.node.advertised_addr().ip();
        let tunnel = |host: &HostEntry| {
            let gossip = host.address().filter(|_| is_shared).map(|it| it.ip());
            host.tunnel
                .or(gossip)
                .filter(|it| !host.has_left() && *it != vxlan.ip())
        };
        let mut networks = store.known();
        let mut last = None;
        loop {
            let peers: BTreeSet<IpAddr> = hosts.map().iter().filter_map(tunnel).collect();
            let reads = known.own.is_none();
            let lists = known.routes.is_none();
            let read = self
                .read_local(vxlan, peers.clone(), &networks, &mut known)
                .await;
            report(&self.faults, "read its own addresses and routes", &read);
            follower.has_read(
                read.is_ok(),
                [reads.then_some(PAUSE), lists.then_some(known.list_pause)],
            );
            let local = read.unwrap_or_else(|_| self.local.borrow().clone().unwrap_or_default());
            if last.as_ref() != Some(&local) {
                let defined = networks.iter().filter_map(|it| local.for_data_path(it));
                if path.define_networks(defined.collect()).await.is_err() {
                    return;
                }
                self.set_local(&local);
                last = Some(local);
            }
            tokio::select! {
                changed = changes.changed() => match changed {
                    Ok(()) => (networks, last, known.routes) = (store.known(), None, None),
                    Err(_) => return,
                },
                () = follower.changed(&peers, &mut known) => {}
                () = hosts.changed_in(tunnel) => {}
            }
        }
    }

    /// Lowers the default MTU of each network whose packets are too large for this host. Does nothing unless other
    /// hosts can reach this host only through the WireGuard tunnels.
    pub(super) async fn fit_networks(&self) -> Result<(), WriteError> {
        let Some(local) = self
            .local
            .borrow()
            .clone()
            .filter(|_| self.membership.map().needs_tunnels())
        else {
            return Ok(());
        };
        let store = &self.services.networks;
        for network in store.known().iter() {
            let fitting = local.underlay.padded_mtu_for(network);
            let fitting = fitting.filter(|it| *it >= network.subnets.mtu_min());
            if let Ok((record, mut network)) = store.record(network.id().as_str())
                && fitting.is_some()
                && fitting < network.default_mtu()
            {
                network.recorded_mtu = fitting;
                let edited = store.log.edited_record(network);
                store.records.amend(&record, &edited).await?;
            }
        }
        Ok(())
    }

    /// Sets the MTU that fits into the tunnels of this host, for simulations without a kernel.
    pub fn simulate_mtu(&self, mtu: u32) {
        let mut local = Local::default();
        local.underlay.mtu = Some(mtu);
        self.set_local(&local);
    }

    fn set_local(&self, local: &Local) {
        self.membership.set_underlay(local.underlay.clone());
        self.local
            .send_if_modified(|known| known.replace(local.clone()).as_ref() != Some(local));
    }

    /// Returns true if the containers of a network should reach the outside over IPv6. That is the case if this host
    /// has an IPv6 default route, and the network or the cluster uses IPv6.
    #[must_use]
    pub fn needs_ipv6_gateway(&self, subnets: &[IpNet]) -> bool {
        let is_used =
            self.node.advertised_addr().is_ipv6() || subnets.iter().any(|it| it.addr().is_ipv6());
        is_used && self.local.borrow().as_ref().is_some_and(|it| it.has_ipv6)
    }

    /// Sets the tunnels that answer no probes, for simulations without a kernel.
    pub fn simulate_broken_tunnels(&self, broken: BrokenTunnels) {
        self.membership.set_broken_tunnels(broken);
    }

    /// Sets the device that carries the encrypted networks of this host.
    pub fn set_wireguard(&self, wireguard: &WireGuard) {
        self.wireguard.get_or_init(|| wireguard.clone());
    }

    /// Waits until this host encrypts the outgoing packets of a network. The host must be attached to the network.
    pub async fn await_encryption(
        &self,
        network: &NetworkId,
    ) -> Result<Implementation, WireGuardError> {
        for _ in 0..ENCRYPTION_POLLS {
            if let Some(wireguard) = self.wireguard.get().filter(|it| it.carries(network))
                && let Some(device) = wireguard.await_device(false).await
            {
                return device;
            }
            sleep(ENCRYPTION_PAUSE).await;
        }
        Err(WireGuardError::Failed(
            "its data path has not taken the network".to_owned(),
        ))
    }

    /// Reads the routes and interfaces of this host.
    async fn read_local(
        &self,
        vxlan: SocketAddr,
        peers: BTreeSet<IpAddr>,
        networks: &Networks,
        known: &mut Readings,
    ) -> Result<Local, KernelError> {
        let subnets: Vec<IpNet> = networks.iter().flat_map(|it| it.subnets.iter()).collect();
        let is_inner = self.membership.is_inner();
        let mut kept = std::mem::take(known);
        let read = move || {
            let local = Local::read(vxlan, is_inner, &peers, &subnets, &mut kept);
            (local, kept)
        };
        let (local, kept) = blocking(read).await;
        *known = kept;
        local
    }
}

/// Decides when the kernel is read again.
#[derive(Debug)]
struct Follower {
    watch: Option<RouteWatch>,
    is_read: bool,
    /// The earliest times for two kinds of reading. Index 0 is for the paths to other hosts, and index 1 for the list
    /// of all routes.
    earliest: [Instant; 2],
    /// True for each part that has changed since it was read. The indexes are those of `earliest`.
    is_stale: [bool; 2],
    /// The time of the next reading if the kernel cannot be watched, or if the last reading has failed.
    blind_at: Instant,
}

impl Follower {
    fn new(watch: Option<RouteWatch>) -> Self {
        Self {
            watch,
            is_read: false,
            earliest: [now(); 2],
            is_stale: [false; 2],
            blind_at: now() + BLIND_PERIOD,
        }
    }

    /// Starts the pause before the next reading, for each part (see `earliest`) that was just read. If a part is still
    /// stale, its earliest time stays unchanged, so that readings for other reasons cannot keep postponing that part.
    fn has_read(&mut self, is_read: bool, pauses: [Option<Duration>; 2]) {
        self.is_read = is_read;
        for (part, pause) in pauses.into_iter().enumerate() {
            if let Some(pause) = pause.filter(|_| !self.is_stale[part]) {
                self.earliest[part] = now() + PAUSE.max(pause);
            }
        }
    }

    /// Waits until a reading is due, and clears the outdated parts of `known`. It is safe to cancel.
    async fn changed(&mut self, peers: &BTreeSet<IpAddr>, known: &mut Readings) {
        let Some(watch) = self.watch.as_ref().filter(|_| self.is_read) else {
            sleep_until(self.blind_at).await;
            *known = Readings::default();
            self.blind_at = now() + BLIND_PERIOD;
            return;
        };
        loop {
            let stale = self
                .earliest
                .into_iter()
                .zip(self.is_stale)
                .filter(|it| it.1);
            let due = stale.map(|it| it.0).min();
            tokio::select! {
                biased;
                () = sleep_until(due.unwrap_or_else(now)), if due.is_some() => break,
                has_paths = watch.changed_for(peers) => self.is_stale = [self.is_stale[0] || has_paths, true],
            }
        }
        known.own = None;
        if std::mem::take(&mut self.is_stale[0]) {
            known.mtus.clear();
        }
        if now() >= self.earliest[1] {
            known.routes = None;
            self.is_stale[1] = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn frequent_other_events_do_not_postpone_a_reading() {
        for (watch, limit) in [
            (Some(RouteWatch::open().unwrap()), PAUSE),
            (None, BLIND_PERIOD),
        ] {
            let mut follower = Follower::new(watch);
            let mut known = Readings::default();
            let start = now();
            follower.has_read(true, [Some(PAUSE); 2]);
            follower.is_stale = [true; 2];
            while timeout(PAUSE / 4, follower.changed(&BTreeSet::new(), &mut known))
                .await
                .is_err()
            {
                assert!(now() <= start + limit);
                follower.has_read(true, [None, Some(PAUSE)]);
            }
        }
    }
}
