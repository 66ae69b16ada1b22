//! Bridges of a host, for containers that reach the outside through it.
//!
//! Their rules are in [`firewall`].

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::IpNet;

use super::container::Namespace;
use super::firewall::{self, flows, forwarding, host};
use super::links::{self, Link};
use super::netlink::kernel_error;
use super::relay::Relay;
use super::reserved::ReservedPort;
use super::socket::{Request, RequestError, Socket};
use super::{KernelError, addresses, netns};
use crate::mac::Mac;
use crate::record::Protocol;

/// Is 1 if the rules for IPv4 also apply to packets from port to port of a bridge.
const BRIDGE_FILTER: &str = "/proc/sys/net/bridge/bridge-nf-call-iptables";

/// A bridge of the host.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct HostBridge {
    /// Its name.
    pub name: String,
    /// Its addresses, which containers use as their gateways.
    pub gateways: Vec<IpNet>,
    /// Containers reach nothing outside of the network.
    pub is_internal: bool,
    /// Containers do not reach each other, except through published ports.
    pub is_isolating: bool,
    /// Ports of the host that are forwarded to containers.
    pub ports: BTreeSet<ForwardedPort>,
}

/// Port of the host that is forwarded to a container.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct ForwardedPort {
    /// Transport protocol.
    pub protocol: Protocol,
    /// Address of the host; `None` for all.
    pub host_ip: Option<IpAddr>,
    /// Port of the host.
    pub host_port: u16,
    /// Address and port of the container.
    pub to: SocketAddr,
}

/// Keeps other programs from using a port of the host while it is forwarded.
#[derive(Debug)]
pub struct PortReservation {
    _reserved: Option<ReservedPort>,
    _relay: Option<Relay>,
}

impl ForwardedPort {
    /// Reserves the port in the namespace of this process. Fails if another program uses it.
    pub fn reserve(&self) -> Result<PortReservation, KernelError> {
        let addr = self.host_addr();
        let reserved = match self.needs_relay() {
            true => Relay::start(self.protocol, addr, self.to).map(|relay| (None, Some(relay))),
            false => ReservedPort::new(self.protocol, addr).map(|port| (Some(port), None)),
        };
        let what = || format!("publish port {}/{}", self.host_port, self.protocol.name());
        let (reserved, relay) = reserved.map_err(|error| kernel_error(what(), error))?;
        Ok(PortReservation {
            _reserved: reserved,
            _relay: relay,
        })
    }

    /// Leaves it to a container engine to reserve the port. Fails if only this process could pass its data on.
    pub fn leave_unreserved(&self) -> Result<PortReservation, KernelError> {
        if self.needs_relay() {
            let what = format!("publish port {}", self.host_addr());
            let reason = "no rule forwards it to the container; use an IPv4 address of the host";
            return Err(kernel_error(what, RequestError::custom(reason)));
        }
        Ok(PortReservation {
            _reserved: None,
            _relay: None,
        })
    }

    /// Returns true if no rule can forward the port, so that this process passes its data on.
    pub(super) fn needs_relay(&self) -> bool {
        let is_beyond_rules = |ip: IpAddr| ip.is_ipv6() && (self.to.is_ipv4() || ip.is_loopback());
        self.host_ip.is_some_and(is_beyond_rules)
    }

    fn host_addr(&self) -> SocketAddr {
        let any = match self.to {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        (self.host_ip.unwrap_or(any), self.host_port).into()
    }
}

/// Returns a port that no program uses on an address of this host, or on any. The kernel chooses it from its ephemeral ports.
pub fn free_port(protocol: Protocol, ip: Option<IpAddr>) -> Result<u16, KernelError> {
    let ip = ip.filter(|ip| !ip.is_unspecified());
    let addr = (ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), 0).into();
    let port = ReservedPort::new(protocol, addr).and_then(|reserved| reserved.port());
    port.map_err(|error| kernel_error("choose a port of this host".to_owned(), error))
}

/// Returns true if no program uses a port on an address of this host, or on any.
#[must_use]
pub fn is_free_port(protocol: Protocol, ip: Option<IpAddr>, port: u16) -> bool {
    let addr = (ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), port).into();
    ReservedPort::new(protocol, addr).is_ok()
}

/// Deletes the tracked flows of earlier containers that had these addresses on a bridge of this host.
pub fn forget_flows(addresses: &[IpNet]) -> Result<(), KernelError> {
    let deleted = flows::forget(addresses);
    deleted.map_err(|error| kernel_error("delete the flows of an address".to_owned(), error))
}

impl Namespace {
    /// Opens the namespace of this process.
    pub fn host() -> Result<Self, KernelError> {
        let opened = Self::open("/proc/self/ns/net".as_ref());
        opened.map_err(|error| {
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

    /// Configures ports of a bridge. If it is isolating, their containers do not reach each other.
    ///
    /// With `br_netfilter`, as on hosts with Docker, the rules of the bridge see all packets between its ports and drop them. Then the
    /// ports must not be isolated, because the kernel also sends packets to published ports of the bridge directly from port to port.
    pub fn configure_ports<'a>(
        &mut self,
        ports: impl IntoIterator<Item = &'a String>,
        is_isolating: bool,
    ) -> Result<(), KernelError> {
        let is_filtered = fs::read_to_string(BRIDGE_FILTER).is_ok_and(|value| value.trim() == "1");
        let configure = |port: &String| links::configure_port(port, is_isolating && !is_filtered);
        let requests: Vec<Request> = ports.into_iter().map(configure).collect();
        let mut failure = None;
        self.socket.batch(requests, |_, error| {
            failure.get_or_insert(error);
        });
        match failure {
            Some(error) => Err(kernel_error(
                "configure a port of a bridge".to_owned(),
                error,
            )),
            None => Ok(()),
        }
    }

    /// Removes a bridge with its rules. Does nothing if it does not exist.
    pub fn remove_bridge(&mut self, name: &str) -> Result<(), KernelError> {
        self.disconnect(name)?;
        let removed = firewall::bridge::remove(name);
        removed.map_err(|error| kernel_error(format!("remove the rules of {name}"), error))
    }
}

/// Creates the bridge and adds its addresses.
fn set_link(socket: &mut Socket, bridge: &HostBridge) -> Result<(), RequestError> {
    let index = match links::get_named(socket, &bridge.name)? {
        Some(Link { index, .. }) => index,
        None => {
            let first = bridge
                .gateways
                .first()
                .map(|net| Mac::of_endpoint(net.addr()));
            socket.request(links::create_host_bridge(&bridge.name, first))?;
            let created = links::get_named(socket, &bridge.name)?;
            created
                .ok_or_else(|| RequestError::custom("the bridge was removed"))?
                .index
        }
    };
    socket.request(links::set_up(index, vec![host::mark()]))?;
    for net in &bridge.gateways {
        socket.request(addresses::add_address(index, *net))?;
    }
    // Packets that the host sends to a published port of its own 127.0.0.1 leave through the bridge.
    netns::set_sysctl(&format!("ipv4/conf/{}/route_localnet", bridge.name), "1")?;
    // A container must not give routes to the host.
    netns::set_sysctl(&format!("ipv6/conf/{}/accept_ra", bridge.name), "0")?;
    let is_off = |net: &IpNet| forwarding::is_off(net.addr().is_ipv6());
    match bridge.gateways.iter().any(is_off) {
        true => host::reconcile_forwarding(),
        false => Ok(()),
    }
}
