//! Networks of one host. Containers reach each other over a bridge, and the outside through the host.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use async_trait::async_trait;
use ipnet::IpNet;
use networkdb::{Key, NetworkId};
use overlay_sync::kernel::container::{Interface, Namespace};
use overlay_sync::kernel::host_bridge::{ForwardedPort, HostBridge, PortReservation};
use overlay_sync::kernel::host_watch::{HostChange, HostWatch};
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, Notify};
use tracing::warn;

use super::stale_flows::StaleFlows;
use super::{Change, Driver, Gateway, Network, RefusedPorts, blocking, is_port_name, port_name};
use crate::drivers::attach_error::{AttachError, DetachError};
use crate::model::addresses::Subnets;
use crate::model::endpoint::{Endpoint, HOST};

/// Number of characters of the network's id that appear in the name of its bridge. A link name has at most 15
/// characters.
const ID_LENGTH: usize = 12;

/// Offset of the gateway in each subnet.
const GATEWAY: u32 = 1;

/// Connects containers to bridges of this host.
///
/// The host masquerades packets to the outside. It drops packets from the outside and from other networks, except for
/// replies and packets to published ports. The operator's firewall rules come first.
#[derive(Clone, Debug, Default)]
pub struct Bridge {
    /// Bridges that this process has set, by name.
    bridges: Arc<Mutex<BTreeMap<String, KnownBridge>>>,
    watch: Arc<AsyncMutex<Option<HostWatch>>>,
    /// Notified when a bridge is set up. The host is not watched before the first bridge.
    is_used: Arc<Notify>,
    flows: Arc<StaleFlows>,
}

#[derive(Debug, Default)]
struct KnownBridge {
    reserved: BTreeMap<ForwardedPort, PortReservation>,
    /// The configuration from which the bridge's firewall rules were last set. `None` if another program may have
    /// changed the rules.
    rules: Option<HostBridge>,
}

impl KnownBridge {
    /// Configures the bridge, its firewall rules and its published ports in the kernel. Returns the published ports
    /// that cannot be opened because other programs use them.
    fn set(
        &mut self,
        mut bridge: HostBridge,
        unreserved: &BTreeSet<ForwardedPort>,
        is_gateway: bool,
    ) -> Result<RefusedPorts, AttachError> {
        let mut host = Namespace::host()?;
        let mut refused = Vec::new();
        self.reserved.retain(|port, _| bridge.ports.contains(port));
        for port in &bridge.ports {
            if !self.reserved.contains_key(port) {
                let reserved = match unreserved.contains(port) {
                    true => port.leave_unreserved(),
                    false => port.reserve(),
                };
                match reserved {
                    Ok(reserved) => drop(self.reserved.insert(*port, reserved)),
                    Err(error) => refused.push((*port, error)),
                }
            }
        }
        let reserved = &self.reserved;
        bridge.ports.retain(|port| reserved.contains_key(port));
        host.set_bridge(&bridge)?;
        let is_new = self.rules.as_ref() != Some(&bridge);
        if is_new {
            host.set_bridge_rules(&bridge)?;
        }
        // Port isolation is set again each time, because another program can undo it or turn off br_netfilter. The
        // gateway bridge does not need this, because its ports also have packet filters.
        if is_new || bridge.is_isolating && !is_gateway {
            let ports = host.ports(&bridge.name)?;
            host.configure_ports(&ports, bridge.is_isolating)?;
            self.rules = Some(bridge);
        }
        Ok(refused)
    }
}

#[async_trait]
impl Driver for Bridge {
    fn name(&self) -> &str {
        "bridge"
    }

    fn gateway(&self) -> Gateway {
        Gateway::Own
    }

    async fn set_up(
        &self,
        network: &Network,
        ports: &BTreeSet<ForwardedPort>,
    ) -> Result<RefusedPorts, AttachError> {
        self.set_up_sharing(network, ports, &BTreeSet::new()).await
    }

    async fn set_up_sharing(
        &self,
        network: &Network,
        ports: &BTreeSet<ForwardedPort>,
        unreserved: &BTreeSet<ForwardedPort>,
    ) -> Result<RefusedPorts, AttachError> {
        let bridge = HostBridge {
            name: bridge_name(&network.id),
            gateways: gateways(network.subnets).collect(),
            is_internal: network.internal,
            is_isolating: !network.icc,
            ports: ports.clone(),
        };
        let bridges = Arc::clone(&self.bridges);
        let unreserved = unreserved.clone();
        self.is_used.notify_one();
        let is_gateway = network.name.as_str() == super::GATEWAY;
        blocking(move || {
            let mut bridges = bridges.lock();
            let known = bridges.entry(bridge.name.clone()).or_default();
            known.set(bridge, &unreserved, is_gateway)
        })
        .await
    }

    async fn tear_down(&self, network: &NetworkId) -> Result<(), DetachError> {
        self.flows.remove(network).await;
        let bridge = bridge_name(network);
        let bridges = Arc::clone(&self.bridges);
        blocking(move || {
            bridges.lock().remove(&bridge);
            Ok(Namespace::host()?.remove_bridge(&bridge)?)
        })
        .await
    }

    async fn connect(
        &self,
        network: &Network,
        endpoint: &Endpoint,
        mut container: Namespace,
    ) -> Result<String, AttachError> {
        let interface = Interface {
            port: port_name(&endpoint.id),
            mac: endpoint.mac(),
            addresses: endpoint.addresses.clone(),
            gateways: match network.internal {
                true => Vec::new(),
                false => gateways(network.subnets).map(|net| net.addr()).collect(),
            },
        };
        let bridge = bridge_name(&network.id);
        let icc = network.icc;
        let fixed = endpoint.fixed_interface().map(str::to_owned);
        self.flows
            .take(&network.id, &endpoint.id, &endpoint.addresses)
            .await?;
        blocking(move || {
            let mut host = Namespace::host()?;
            let name = host.connect(&bridge, &mut container, &interface, fixed.as_deref())?;
            host.configure_ports([&interface.port], !icc)?;
            Ok(name)
        })
        .await
    }

    async fn disconnect(&self, network: &NetworkId, endpoint: &Key) -> Result<(), DetachError> {
        let port = port_name(endpoint);
        blocking(move || Namespace::host()?.disconnect(&port)).await?;
        self.flows.free(network, endpoint).await;
        Ok(())
    }

    async fn ports(&self, network: &Network) -> Result<BTreeSet<String>, AttachError> {
        let bridge = bridge_name(&network.id);
        blocking(move || Ok(Namespace::host()?.ports(&bridge)?)).await
    }

    async fn remove_port(&self, _: &Network, port: &str) -> Result<(), AttachError> {
        let port = port.to_owned();
        blocking(move || Ok(Namespace::host()?.disconnect(&port)?)).await
    }

    async fn set_mtu(&self, endpoint: &Endpoint, mtu: u32) -> Result<bool, AttachError> {
        super::set_pair_mtu(HOST.into(), endpoint, mtu).await?;
        Ok(true)
    }

    async fn changed(&self) -> Option<Change> {
        let mut watch = self.watch.lock().await;
        if watch.is_none() {
            self.is_used.notified().await;
        }
        let changed = match &mut *watch {
            Some(watch) => watch.changed(is_port_name).await,
            // Changes before the first call were not seen, so assume that the rules have changed.
            None => HostWatch::open().map(|opened| {
                *watch = Some(opened);
                HostChange::Rules
            }),
        };
        match changed {
            Ok(HostChange::Link) => {}
            Ok(HostChange::Rules) => {
                for known in self.bridges.lock().values_mut() {
                    known.rules = None;
                }
            }
            Err(error) => {
                warn!(%error, "cannot watch the links and rules of this host; checking every 30 s");
                return std::future::pending().await;
            }
        }
        Some(Change::Links)
    }
}

pub(super) fn gateways(subnets: Option<Subnets>) -> impl Iterator<Item = IpNet> {
    let subnets = subnets.into_iter();
    subnets.flat_map(|subnets| subnets.addresses(GATEWAY).collect::<Vec<_>>())
}

/// Returns the name of a network's bridge.
pub(crate) fn bridge_name(network: &NetworkId) -> String {
    let id: String = network.as_str().chars().take(ID_LENGTH).collect();
    format!("br-{id}")
}
