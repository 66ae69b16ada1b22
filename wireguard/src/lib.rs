//! WireGuard for a host whose kernel lacks it: the process `networkdb wireguard`.
//!
//! The agent creates a TAP device and a UDP socket, and hands both to the process, which therefore needs no privilege.
//! The process outlives the agent, and exits when its device is removed.
//!
//! The protocol and its cryptography are those of `gotatun`. This crate moves the packets. Its speed comes from
//! offloads: the kernel passes 64 KiB of a TCP connection at once, even inside VXLAN, and the datagrams that carry them
//! cross the UDP socket in one call too.
//!
//! ```text
//! tap ──▶ split ──▶ peers ──▶ udp
//! tap ◀── merge ◀── peers ◀── udp
//! ```
//!
//! | module | job |
//! |---|---|
//! | `process` | the loop, and the thread that answers the agent |
//! | `setup`, `keep` | hand the device to the process, and to its successor after a crash |
//! | `tap`, `udp` | the device and the socket |
//! | `peers`, `routes` | the sessions and endpoints of the peers, and their allowed addresses |
//! | `backlog` | slows a bulk transfer down before it delays other packets |
//! | `control` | the requests of the agent |
//! | `split`, `merge` | convert between large TCP packets and their segments |
//! | `frame`, `segment`, `ip`, `checksum` | the formats of packets |
//!
//! Only the modules in the first three rows do I/O.
//!
//! Tests: `encryption/wireguard.bats`, `encryption/transfers.bats`, `vm/wireguard.bats`, `.ci/fuzz 60 wireguard`.

mod backlog;
pub mod checksum;
mod control;
mod frame;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod ip;
mod keep;
mod merge;
mod peers;
mod process;
mod routes;
mod segment;
mod setup;
mod split;
mod tap;
#[cfg(test)]
mod tests;
mod udp;

pub use frame::MAC;
pub use process::run;
pub use setup::Setup;
pub use tap::{TUN, create as create_device, open as open_tun};
pub use udp::bind;
