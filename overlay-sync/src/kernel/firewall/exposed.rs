//! The tables `networkdb-exposed`, which guard the interfaces that the host itself has in networks (*exposed*
//! networks).
//!
//! Only programs of this host may use such an interface or its addresses, and only they may open a connection through
//! it. The table on the host tracks connections. A second table, in the namespace of each network, survives a flush of
//! the host's rules.

use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::link::InfoKind;

use super::{LARGEST_HOP_LIMIT, can_rewrite_headers};
pub use crate::kernel::host::link_names::PREFIX;
use crate::kernel::nft::netlink::{BRIDGE, INET};
use crate::kernel::nft::table::{self, Table, header};
use crate::kernel::sys::socket::{RequestError, Socket};
use crate::kernel::sys::{addresses, links};

const TABLE: &str = "networkdb-exposed";

/// Packet priority that marks the packets that have entered a network through the host's interface. An unprivileged
/// user cannot forge this value, because such a user can set at most priority 6.
pub(super) const FROM_HOST: &str = "6e64:0";

/// Sets the table while the host has an interface in any network, and removes the table otherwise.
pub(super) fn reconcile(socket: &mut Socket) -> Result<(), RequestError> {
    let mut links = links::list(socket, InfoKind::Veth)?;
    links.retain(|it| it.name.starts_with(PREFIX));
    if links.is_empty() {
        return table::remove(INET, TABLE);
    }
    // Linux accepts a packet for a local address at any interface. These rules run before the translation of published
    // ports, which are open on all local addresses.
    let mut strays = Vec::new();
    for link in &links {
        for (_, net) in addresses::list(socket, Some(link.index))? {
            let ip = net.addr();
            if !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()) {
                let name = &link.name;
                let header = header(ip);
                strays.push(format!(
                    "{header} daddr {ip} iifname != \"{name}\" jump stray"
                ));
            }
        }
    }
    // A reply arrives at another interface if the host itself has connected to a published port at that address.
    let stray = ["iifname \"lo\" accept", "ct direction reply accept", "drop"];
    let link = format!("\"{PREFIX}*\"");
    let begin = [
        "ct state established,related accept",
        "meta iif . udp dport @searching accept",
        "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept",
        "drop",
    ];
    let forward = ["iifname", "oifname"].map(|it| format!("{it} {link} drop"));
    // The answer to a multicast or broadcast query comes from a unicast address, so connection tracking does not match
    // it. This set remembers the ports that have sent such a query.
    let searching = "set searching { type iface_index . inet_service; flags dynamic, timeout; timeout 1m; size 65536; }";
    let search = "meta l4proto udp fib daddr type { multicast, broadcast } update @searching { meta oif . udp sport }";
    // The table in the network's namespace accepts unicast packets of the host only with the hop limit 255. The route
    // sets that limit, but a program can override it, so a rule sets it again.
    let trusted = LARGEST_HOP_LIMIT
        .into_iter()
        .filter(|_| can_rewrite_headers());
    Table::new(INET, TABLE, searching)
        .chain("stray", "", stray)
        .base_chain("filter hook prerouting priority mangle", strays)
        .chain("begin", "", begin)
        .base_chain(
            "filter hook input priority filter",
            [format!("iifname {link} jump begin")],
        )
        .base_chain("filter hook forward priority filter", forward)
        .chain("own", "", [search].into_iter().chain(trusted))
        .base_chain(
            "filter hook output priority filter",
            [format!("oifname {link} jump own")],
        )
        .set()
}

/// Sets the table in the calling thread's namespace, which is that of a network. `port` leads to the host, which has the `addresses`.
///
/// Not every kernel tracks connections on a bridge. So the table lets a UDP datagram reach any port from which the host
/// has recently sent a datagram.
pub(in crate::kernel) fn guard_network(
    port: &str,
    addresses: &[IpNet],
) -> Result<(), RequestError> {
    let from_host = [
        &format!("meta priority set {FROM_HOST}"),
        "ether daddr & 01:00:00:00:00:00 == 01:00:00:00:00:00 update @asking { udp sport }",
        "ether daddr & 01:00:00:00:00:00 == 01:00:00:00:00:00 accept",
        "ip ttl != 255 drop",
        "ip6 hoplimit != 255 drop",
        "update @asking { udp sport }",
    ];
    let own = addresses
        .iter()
        .map(|net| format!("{} daddr {} jump replies", header(net.addr()), net.addr()));
    let discovery = [
        "ether type arp accept",
        "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept",
    ];
    let to_host = discovery
        .map(str::to_owned)
        .into_iter()
        .chain(own)
        .chain(["drop".to_owned()]);
    let replies = [
        "ip frag-off & 0x1fff != 0 accept",
        "frag frag-off != 0 accept",
        "tcp flags & (syn | ack) != syn accept",
        "udp dport @asking update @asking { udp dport } accept",
        "icmp type != echo-request accept",
        "icmpv6 type != echo-request accept",
    ];
    let asking =
        "set asking { type inet_service; flags dynamic, timeout; timeout 3m; size 65536; }";
    Table::new(BRIDGE, TABLE, asking)
        .chain("from-host", "", from_host)
        .base_chain(
            "filter hook prerouting priority -400",
            [format!("iifname \"{port}\" jump from-host")],
        )
        .chain("replies", "", replies)
        .chain("to-host", "", to_host)
        .base_chain(
            "filter hook postrouting priority 400",
            [format!("oifname \"{port}\" jump to-host")],
        )
        .set()
}

/// Removes the table of [`guard_network`].
pub(in crate::kernel) fn release_network() -> Result<(), RequestError> {
    table::remove(BRIDGE, TABLE)
}
