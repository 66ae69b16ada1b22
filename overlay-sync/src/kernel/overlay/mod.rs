//! Namespaces and devices of overlay networks, and the [`Kernel`](super::Kernel) that changes them.

mod announcements;
pub mod check;
pub(super) mod devices;
mod interfaces;
mod monitor;
pub mod netlink;
pub(crate) mod packet_socket;
pub(crate) mod traffic;
