//! Probes through the VXLAN tunnels. They measure the round-trip time to other hosts and the largest packet that
//! passes.
//!
//! A probe is an Ethernet frame with an experimental EtherType. It is sent through the VXLAN device of a network to the
//! MAC address of the other host's bridge. Every host can derive this address and has a forwarding row for it. A probe
//! therefore takes the same path as packets of containers: forwarding table, encapsulation and underlay. Containers do
//! not see it. The reply uses the same path.
//!
//! Each host gets small probes and probes of a network's MTU alternately. All networks share the probes to one host. If
//! only small probes are answered, a binary search finds the largest size that passes. A reply counts only if it has
//! the random number of the outstanding probe. A host replies only to hosts with endpoints in the network, and a reply
//! is never larger than the request. After a lost probe, further small ones show whether the tunnel has a heavy `loss`.
//!
//! These probes are answered by agents. If an agent does not answer, a neighbour solicitation shows whether its host still
//! forwards packets, because the kernel answers it.
//!
//! Tests: `system tunnels`.

mod budget;
mod loss;
pub(crate) mod packet;
pub mod report;
pub(crate) mod solicitation;
pub(crate) mod table;
pub(crate) mod targets;
pub(crate) mod turns;
