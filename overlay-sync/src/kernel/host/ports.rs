//! Ports of this host that are forwarded to containers.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::relay::Relay;
use super::reserved::ReservedPort;
use crate::kernel::KernelError;
use crate::kernel::sys::addresses;
use crate::kernel::sys::socket::{RequestError, kernel_error};
use crate::model::record::Protocol;

/// Port of the host that is forwarded to a container.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct ForwardedPort {
    /// Transport protocol.
    pub protocol: Protocol,
    /// Address of the host; `None` for all addresses with the IP version of `to`.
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

    /// Leaves the reservation of the port to a container engine. Fails if the port needs a relay in this process.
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

    /// Returns true if no firewall rule can forward the port, so that this process must relay its data.
    pub(in crate::kernel) fn needs_relay(&self) -> bool {
        let is_beyond_rules = |ip: IpAddr| ip.is_ipv6() && (self.to.is_ipv4() || ip.is_loopback());
        self.host_ip.is_some_and(is_beyond_rules)
    }

    fn host_addr(&self) -> SocketAddr {
        let any = addresses::unspecified(self.to.is_ipv6());
        (self.host_ip.unwrap_or(any), self.host_port).into()
    }
}

/// Returns a port that no program uses on an address of this host (`None` for all addresses). The kernel chooses it
/// from its ephemeral ports.
pub fn free_port(protocol: Protocol, ip: Option<IpAddr>) -> Result<u16, KernelError> {
    let ip = ip.filter(|ip| !ip.is_unspecified());
    let addr = (ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), 0).into();
    let port = ReservedPort::new(protocol, addr).and_then(|reserved| reserved.port());
    port.map_err(|error| kernel_error("choose a port of this host".to_owned(), error))
}

/// Returns true if no program uses a port on an address of this host (`None` for all addresses).
#[must_use]
pub fn is_free_port(protocol: Protocol, ip: Option<IpAddr>, port: u16) -> bool {
    let addr = (ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), port).into();
    ReservedPort::new(protocol, addr).is_ok()
}
