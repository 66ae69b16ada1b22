//! The table `inet networkdb-source`, which makes WireGuard send from the tunnel address of this host.
//!
//! WireGuard cannot be bound to an address, so the route selects its source. The table exists only while that is another one. It
//! rewrites packets before they are tracked, so that both directions are one flow for the rules of the operator.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use crate::kernel::nft::netlink::INET;
use crate::kernel::nft::table::{self, Table, header, set_of};
use crate::kernel::sys::socket::RequestError;

pub(super) const TABLE: &str = "networkdb-source";

/// Gives the packets from the port of `wireguard` to the `misrouted` members its address.
pub(super) fn write(
    wireguard: Option<SocketAddr>,
    misrouted: &BTreeSet<IpAddr>,
) -> Result<(), RequestError> {
    let Some(local) = wireguard.filter(|_| !misrouted.is_empty()) else {
        return table::remove(INET, TABLE);
    };
    let (ip, port, members) = (local.ip(), local.port(), set_of(misrouted.iter()));
    let header = header(ip);
    let rule = format!("udp sport {port} {header} daddr {members} {header} saddr set {ip}");
    let hook = "route hook output priority raw";
    Table::new(INET, TABLE, "")
        .chain("output", hook, [rule])
        .set()
}
