//! The network between the hosts of a test cluster, if it is more than one switch.
//!
//! A simulator implements [`Fabric`] with its routers, tunnels and name servers. It names each host by the address that
//! [`Cluster::addr`](super::test::Cluster::addr) returns, which then appears in no packet.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// Decides where packets arrive.
pub trait Fabric: fmt::Debug + Send + Sync {
    /// Returns true if the packets of a host for an address take its tunnel now.
    fn is_tunnelled(&self, host: IpAddr, to: IpAddr) -> bool;

    /// Carries a packet. Returns `None` if it is lost.
    fn send(&self, packet: &Packet) -> Option<Arrival>;

    /// Returns the answer of a host's name server.
    fn look_up(&self, host: IpAddr, name: &str) -> NameAnswer;
}

/// A datagram, or the next segment of a stream.
#[derive(Clone, Copy, Debug)]
pub struct Packet {
    /// The sender.
    pub host: IpAddr,
    /// Its port.
    pub source_port: u16,
    /// The destination that the sender has given.
    pub to: SocketAddr,
    /// It belongs to a TCP connection.
    pub is_stream: bool,
    /// It takes the tunnels.
    pub is_tunnelled: bool,
    /// Bytes of its payload. A stream puts as many into one segment as its interface allows.
    pub bytes: usize,
}

/// The end of a packet's way.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    /// The receiver, with the port.
    pub at: SocketAddr,
    /// The source that it sees.
    pub from: SocketAddr,
    /// Time in addition to the latency of the cluster.
    pub delay: Duration,
}

/// The result of a lookup.
#[derive(Clone, Copy, Debug)]
pub struct NameAnswer {
    /// Time until it arrives.
    pub delay: Duration,
    /// `None` if the lookup fails.
    pub address: Option<IpAddr>,
}
