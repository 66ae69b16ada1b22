//! Bridges of a host, for containers that reach the outside through it.
//!
//! The firewall rules of these bridges are in [`firewall`].

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;

use ipnet::IpNet;

use super::KernelError;
use super::containers::namespace::Namespace;
use super::firewall::{self, Assigned, flows, forwarding, host, ports};
use super::sys::links::{self, Link};
use super::sys::socket::{RequestError, Socket, kernel_error};
use super::sys::{addresses, netns};
use crate::model::mac::Mac;

pub use super::firewall::bridge::HostBridge;
pub use super::firewall::ports::DOCKER_GATEWAY;
pub use super::host::ports::{ForwardedPort, PortReservation, free_port, is_free_port};

/// Setting that is 1 if the IPv4 firewall rules also apply to packets between the ports of a bridge.
const BRIDGE_FILTER: &str = "/proc/sys/net/bridge/bridge-nf-call-iptables";

/// Deletes the masqueraded flows of the `stale` addresses. Returns the other addresses in `subnets` that have
/// masqueraded flows.
pub fn sweep_flows(
    stale: &BTreeSet<IpAddr>,
    subnets: &BTreeSet<IpNet>,
) -> Result<BTreeSet<IpAddr>, KernelError> {
    let swept = flows::sweep(stale, subnets);
    swept.map_err(|error| kernel_error("delete the flows of an address".to_owned(), error))
}

impl Namespace {
    /// Opens the namespace of this process.
    pub fn host() -> Result<Self, KernelError> {
        Self::of_process().map_err(|error| {
            kernel_error("open the namespace of this host".to_owned(), error.into())
        })
    }

    /// Creates a bridge, or what is missing of it. Its rules are those of [`set_bridge_rules`](Self::set_bridge_rules).
    pub fn set_bridge(&mut self, bridge: &HostBridge) -> Result<(), KernelError> {
        let created = set_link(&mut self.socket, bridge);
        created.map_err(|error| kernel_error(format!("create bridge {}", bridge.name), error))
    }

    /// Creates or replaces the rules of a bridge, unless they are complete.
    pub fn set_bridge_rules(&mut self, bridge: &HostBridge) -> Result<(), KernelError> {
        let set = firewall::bridge::set(bridge);
        set.map_err(|error| kernel_error(format!("set the rules of {}", bridge.name), error))
    }

    /// Configures ports of a bridge. With `is_isolating`, their containers cannot reach each other.
    ///
    /// Without `br_netfilter`, the port flag `isolated` keeps the containers apart. With `br_netfilter`, as on hosts
    /// with Docker, the firewall rules of the bridge do so, because they see all packets between its ports. The flag
    /// must then stay off: the kernel also sends packets for published ports directly from port to port, and the flag
    /// would block these packets.
    pub fn configure_ports<'a>(
        &mut self,
        ports: impl IntoIterator<Item = &'a String>,
        is_isolating: bool,
    ) -> Result<(), KernelError> {
        let is_filtered = fs::read_to_string(BRIDGE_FILTER).is_ok_and(|value| value.trim() == "1");
        let configure = |port: &String| links::configure_port(port, is_isolating && !is_filtered);
        let done = self.socket.request_all(ports.into_iter().map(configure));
        done.map_err(|error| kernel_error("configure a port of a bridge".to_owned(), error))
    }

    /// Confines the container of a port on the gateway `bridges` of this host: it can use only its own addresses there,
    /// and reaches no other container.
    ///
    /// `assigned` is `None` on Docker's bridge. The [`Firewall`](firewall::Firewall) gets the addresses on that bridge
    /// separately.
    pub fn confine(
        &mut self,
        port: &str,
        assigned: Option<&Assigned>,
        bridges: &[&str],
    ) -> Result<(), KernelError> {
        let confined = ports::confine(&mut self.socket, port, assigned, bridges);
        confined
            .map_err(|error| kernel_error(format!("filter port {port} of a gateway bridge"), error))
    }

    /// Removes a bridge with its rules. Does nothing if it does not exist.
    pub fn remove_bridge(&mut self, name: &str) -> Result<(), KernelError> {
        self.disconnect(name)?;
        let removed = firewall::bridge::remove(name);
        removed.map_err(|error| kernel_error(format!("remove the rules of {name}"), error))
    }
}

/// Creates the bridge and adds its addresses. Correct state is not set again, because each resulting notification would
/// make all watchers read the routes.
fn set_link(socket: &mut Socket, bridge: &HostBridge) -> Result<(), RequestError> {
    let link: Link = match links::get_named(socket, &bridge.name)? {
        Some(link) => link,
        None => {
            let first = bridge
                .gateways
                .first()
                .map(|net| Mac::of_endpoint(net.addr()));
            socket.request(links::create_host_bridge(&bridge.name, first))?;
            let created = links::get_named(socket, &bridge.name)?;
            created.ok_or_else(|| RequestError::custom("the bridge was removed"))?
        }
    };
    let index = link.index;
    if !link.is_up || !host::is_own_bridge(&link) {
        socket.request(links::set_up(index, vec![host::mark()]))?;
    }
    let held = addresses::list(socket, Some(index))?;
    let wanted = bridge.gateways.iter();
    for net in wanted.filter(|it| !held.contains(&(index, **it))) {
        socket.request(addresses::add_address(index, *net))?;
    }
    // Allow loopback addresses on the bridge, because the host's packets to a published port on 127.0.0.1 leave
    // through the bridge.
    netns::set_sysctl(&format!("ipv4/conf/{}/route_localnet", bridge.name), "1")?;
    // Ignore router advertisements, so that a container cannot give routes to the host.
    netns::set_sysctl(&format!("ipv6/conf/{}/accept_ra", bridge.name), "0")?;
    let is_off = |net: &IpNet| forwarding::is_off(net.addr().is_ipv6());
    match bridge.gateways.iter().any(is_off) {
        true => host::reconcile_forwarding(),
        false => Ok(()),
    }
}
