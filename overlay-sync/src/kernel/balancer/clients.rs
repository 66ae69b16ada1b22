//! Lets backends see the address of a client that connects to a published port.
//!
//! The *entry host* is the host that the client has connected to. The entry host translates only the destination, so
//! replies must return through that host. The backend's host recognizes the entry host by the MAC address of the entry
//! host's bridge. The backend's host routes such frames instead of bridging them, and stores a mark for the entry host
//! in the tracked connection. The backend replies to its gateway, and the mark selects a route to the balancer of the
//! entry host.
//!
//! A client can use one source port for connections through several entry hosts. So each entry host has its own zone
//! of connection tracking. If two connections would look the same to the backend, one gets another source port.
//!
//! If a client is on the host itself or in a subnet of the network, the backend sees the address of the balancer, as it
//! does for a VIP.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{InfoKind, LinkFlags, LinkMessage};

use crate::kernel::firewall::can_rewrite_headers;
use crate::kernel::host::uplink::{NAMESPACE_END, UPLINK_RANGES};
use crate::kernel::nft;
use crate::kernel::nft::netlink::{BRIDGE, INET};
use crate::kernel::nft::sets::{self, Elements, Set};
use crate::kernel::nft::table::{self, Table, header, set_of};
use crate::kernel::overlay::devices::OpenNamespace;
use crate::kernel::sys::links::{self, bridge_name, vxlan_name};
use crate::kernel::sys::netns;
use crate::kernel::sys::policy::{self, Rule, Selector};
use crate::kernel::sys::socket::{Request, RequestError};
use crate::model::mac::Mac;
use crate::service::ReturnPaths;

/// Name of the table, in the families `inet` and `bridge`.
const TABLE: &str = "networkdb-clients";

/// Priority of the routing rules.
const PRIORITY: u32 = 100;

/// Bit that is set in each mark. The bit keeps a mark from colliding with a slot number of the nftables balancer, with
/// a mark of IPVS, or with the number of one of the kernel's own routing tables.
const MARK_FLAG: u32 = 1 << 30;

/// Definitions of the maps and sets of the `inet` table.
///
/// The maps hold the mark and the zone of each other host. The maps are named, because a rule that is being replaced
/// finds nothing in an anonymous map.
///
/// The sets hold open connections that are tracked without a zone, and that a zone would break. The agent adds no
/// element, but a table that it takes over can have some.
const OBJECTS: &str = "\
map marks { type ether_addr : mark; }
map zones { typeof ether saddr : ct zone; }
set earlier-ip { type inet_proto . ipv4_addr . inet_service . ipv4_addr . inet_service; flags dynamic; size 1048576; }
set earlier-ip6 { type inet_proto . ipv6_addr . inet_service . ipv6_addr . inet_service; flags dynamic; size 1048576; }";

/// Sets the rules and routes of a namespace, or removes them if `paths` is `None`.
///
/// `partial` means that some paths may be missing. In that case, a call that would remove a path changes nothing.
pub(super) fn set(
    namespace: &mut OpenNamespace,
    paths: Option<&ReturnPaths>,
    partial: bool,
    has_ipvs: bool,
) -> Result<(), RequestError> {
    let mut held = policy::rules(&mut namespace.socket)?;
    held.retain(|rule| rule.priority == PRIORITY);
    let marks = paths.map(marks).unwrap_or_default();
    let mut wanted = BTreeSet::new();
    let mut requests = Vec::new();
    if let Some(paths) = paths {
        let bridge = links::get_named(&mut namespace.socket, &bridge_name(paths.vni))?;
        let bridge = bridge.ok_or_else(|| RequestError::custom("the segment has no bridge"))?;
        for (ips, &mark) in paths.balancers.values().zip(marks.values()) {
            for ip in ips {
                let is_v6 = ip.is_ipv6();
                wanted.insert(Rule {
                    priority: PRIORITY,
                    selector: Selector::Mark { mark, is_v6 },
                    table: mark,
                });
                requests.push(policy::set_default_route(bridge.index, *ip, mark, 1));
            }
        }
    }
    if partial && (paths.is_none() || !held.is_subset(&wanted)) {
        return Ok(());
    }
    requests.extend(wanted.difference(&held).map(|rule| rule.add()));
    for rule in held.difference(&wanted) {
        requests.push(rule.remove());
        if let Selector::Mark { is_v6, .. } = rule.selector {
            requests.push(policy::remove_default_route(rule.table, is_v6));
        }
    }
    if !can_rewrite_headers() {
        for bridge in links::list(&mut namespace.socket, InfoKind::Bridge)? {
            requests.push(set_promiscuous(bridge.index, paths.is_some()));
        }
    }
    namespace.socket.request_all(requests)?;
    let set_tables = || match paths {
        Some(paths) => {
            accept_any_source(&bridge_name(paths.vni))?;
            bridge_table(paths).set()?;
            let table = with_zones(routing_table(paths, &marks), paths, &marks);
            write(&if has_ipvs { past_ipvs(table) } else { table }, &marks)
        }
        None => table::remove(INET, TABLE).and(table::remove(BRIDGE, TABLE)),
    };
    netns::inside(namespace.file(), || Ok(set_tables()))?
}

/// Returns the mark of each other host. A mark is also the number of the routing table for that host. The mark is
/// derived from the host's MAC address, so the marks of connections stay valid when other hosts come and go.
fn marks(paths: &ReturnPaths) -> BTreeMap<Mac, u32> {
    let mut taken = BTreeSet::new();
    let marks = paths.balancers.keys().map(|mac| {
        let [_, _, a, b, c, d] = mac.bytes();
        let mut mark = u32::from_be_bytes([a, b, c, d]) % MARK_FLAG + MARK_FLAG;
        while !taken.insert(mark) {
            mark += 1;
        }
        (*mac, mark)
    });
    marks.collect()
}

/// Writes the table of the family `inet`. Its maps get their elements before a rule uses them.
fn write(table: &Table, marks: &BTreeMap<Mac, u32>) -> Result<(), RequestError> {
    if !table.is_intact()? {
        let objects = Table::new(INET, TABLE, OBJECTS).definition();
        // This step fails if an existing map has another type. The error is ignored, because `table.set` then creates
        // the table again, and the maps are filled afterwards.
        drop(nft::apply(None, &objects).and_then(|()| fill_maps(marks)));
        table.set()?;
    }
    fill_maps(marks)
}

/// Sets the mark and the zone of each other host. It uses netlink, because nft 0.9.8 would swap the bytes of a zone.
fn fill_maps(marks: &BTreeMap<Mac, u32>) -> Result<(), RequestError> {
    let [of_marks, of_zones] = ["marks", "zones"].map(|name| Set::inet(TABLE, name));
    let mut wanted = Elements::new();
    for (mac, mark) in marks {
        let zone = u16::try_from(mark % u32::from(u16::MAX) + 1).expect("at most u16::MAX");
        let key = mac.bytes().to_vec();
        wanted.insert((of_marks.clone(), key.clone()), mark.to_ne_bytes().into());
        wanted.insert((of_zones.clone(), key), zone.to_ne_bytes().into());
    }
    sets::change(&sets::read([of_marks, of_zones].into_iter())?, &wanted)
}

/// Same as `ip link set DEV promisc on`, or `off`.
fn set_promiscuous(index: u32, is_on: bool) -> Request {
    let mut message = LinkMessage::default();
    message.header.index = index;
    message.header.change_mask = LinkFlags::Promisc;
    message.header.flags.set(LinkFlags::Promisc, is_on);
    Request::new(RouteNetlinkMessage::SetLink(message), 0)
}

/// Turns the reverse path filter off, because the packets of a client arrive on the bridge, while the route to the
/// client leads through the uplink.
fn accept_any_source(bridge: &str) -> Result<(), RequestError> {
    for link in ["all", bridge] {
        let key = format!("ipv4/conf/{link}/rp_filter");
        let is_on = || fs::read(format!("/proc/sys/net/{key}")).is_ok_and(|it| it != b"0\n");
        if is_on() && netns::set_sysctl(&key, "0").map(|()| is_on())? {
            let text = format!("{key} is not 0, and the agent cannot change it");
            return Err(RequestError::custom(&text));
        }
    }
    Ok(())
}

/// Returns, for each subnet, the nftables keyword of its IP version and a match for the packets of external clients.
/// An external client is neither in the subnet nor on this host.
fn from_outside(paths: &ReturnPaths) -> impl Iterator<Item = (&'static str, String)> {
    paths.subnets.iter().map(|subnet| {
        let ip = header(subnet.addr());
        let uplinks = UPLINK_RANGES;
        let inside = match subnet.addr().is_ipv6() {
            false => vec![uplinks[0]],
            true => vec![uplinks[1], "fe80::/10", "::"],
        };
        let inside = inside.into_iter().map(|it| format!(" {ip} saddr != {it}"));
        let inside: String = inside.collect();
        (ip, format!("{ip} saddr != {subnet}{inside}"))
    })
}

/// Returns the table that passes frames of clients to the IP layer.
///
/// If the kernel does not let rules rewrite the destination MAC address, the bridge is made promiscuous instead. The IP
/// layer then gets a copy of each frame, and the table drops the original.
fn bridge_table(paths: &ReturnPaths) -> Table {
    let vxlan = vxlan_name(paths.vni);
    let own = paths.local;
    let balancers = set_of(paths.balancers.keys());
    let outside = from_outside(paths).filter(|_| !paths.balancers.is_empty());
    let frames = Vec::from_iter(outside.map(|(ip, outside)| {
        format!("iifname \"{vxlan}\" ether type {ip} {outside} ether saddr {balancers}")
    }));
    let chain = |table: Table, hook: &str, action: &str| {
        let rules = frames.iter().map(|it| format!("{it} {action}"));
        table.base_chain(&format!("filter hook {hook} priority -300"), rules)
    };
    let table = Table::new(BRIDGE, TABLE, "");
    let accept = "meta pkttype set host";
    match can_rewrite_headers() {
        true => chain(
            table,
            "prerouting",
            &format!("{accept} ether daddr set {own}"),
        ),
        false => chain(chain(table, "prerouting", accept), "forward", "drop"),
    }
}

/// Returns the table that marks connections, and keeps the addresses of clients.
fn routing_table(paths: &ReturnPaths, marks: &BTreeMap<Mac, u32>) -> Table {
    let bridge = bridge_name(paths.vni);
    let outside = from_outside(paths).filter(|_| !marks.is_empty());
    let marking = outside.map(|(_, outside)| {
        format!("iifname \"{bridge}\" ct direction original {outside} ct mark set ether saddr map @marks")
    });
    let restoring = "ct direction reply ct mark != 0 meta mark set ct mark".to_owned();
    // Only the first source translation of a connection applies, so translating the client's address to itself keeps
    // the balancer from replacing that address.
    let keeping = from_outside(paths).map(|(ip, outside)| {
        let uplinks = UPLINK_RANGES[usize::from(ip == "ip6")];
        format!("ct original {ip} daddr {uplinks} {outside} snat {ip} to {ip} saddr")
    });
    let refusal =
        format!("oifname \"{NAMESPACE_END}\" ct state new reject with icmpx type no-route");
    let marking = marking.chain([restoring]);
    // Clear the mark after routing, because the mark would also select the route of the encapsulated packet.
    let forward = ["meta mark set 0", &refusal];
    Table::new(INET, TABLE, OBJECTS)
        .base_chain("filter hook prerouting priority mangle", marking)
        .base_chain("filter hook forward priority filter", forward)
        .base_chain("nat hook postrouting priority 99", keeping)
}

/// Adds the chain that puts each connection into the zone of its entry host. The reply direction has no zone, so source
/// translation picks another port if the replies of two connections would look the same.
fn with_zones(table: Table, paths: &ReturnPaths, marks: &BTreeMap<Mac, u32>) -> Table {
    let bridge = bridge_name(paths.vni);
    let outside = from_outside(paths).filter(|_| !marks.is_empty());
    let rules = outside.flat_map(|(ip, outside)| {
        let from = format!("iifname \"{bridge}\" {outside}");
        let key = format!("meta l4proto . {ip} saddr . th sport . {ip} daddr . th dport");
        [
            format!("{from} {key} @earlier-{ip} return"),
            format!("{from} ct original zone set ether saddr map @zones"),
        ]
    });
    table.chain("zones", "filter hook prerouting priority raw", rules)
}

/// Adds the chains that hide from IPVS the replies that go to other hosts.
///
/// IPVS knows no zones. If the client also has a connection from the same port through this host, IPVS would take the
/// replies for packets of that connection. So the chains set the source port of a reply to 0 before the hook of IPVS
/// (priority 100), and restore the port afterwards.
fn past_ipvs(table: Table) -> Table {
    let rules = |port: &str| {
        ["tcp", "udp"].map(|it| {
            format!("ct direction reply ct mark != 0 meta l4proto {it} {it} sport set {port}")
        })
    };
    table
        .chain("before-ipvs", "filter hook forward priority 98", rules("0"))
        .chain(
            "after-ipvs",
            "filter hook forward priority 101",
            rules("ct original proto-dst"),
        )
}
