//! The fixed rules of the tables `networkdb-rules`. While the rules run, the mark of a packet holds the number of a
//! group.
//!
//! The rules use no connection tracking on the bridge, because not every kernel supports that. So they recognize a TCP
//! reply by its flags, and a UDP reply by the set `flows`.
//! Most TCP packets need only one lookup, in the [`CACHES`].

use ipnet::IpNet;

use crate::kernel::host::uplink::UPLINK_RANGES;
use crate::kernel::nft::netlink::{BRIDGE, INET};
use crate::kernel::nft::table::Table;

pub(super) const TABLE: &str = "networkdb-rules";

/// The number of the group `all`.
pub(super) const ALL: u32 = 1;

/// The bit in the number of a group that marks an element of `ports` as a block of ports.
pub(super) const BLOCK: u32 = 1 << 31;

/// The sizes of the blocks. A block begins at a multiple of its size, and its element has the port in its middle, which
/// also shows the size.
pub(super) const BLOCK_SIZES: [u16; 3] = [4_096, 256, 16];

/// The sets of each IP version that the agent fills. Each key begins with the address that it belongs to.
pub(super) const SETS: [(&str, &str); 9] = [
    // The two groups that a container is in: its identity and its project.
    ("identity", " : mark"),
    ("project", " : mark"),
    // The groups that a server admits. `named` has each group that is admitted at any port, `whole` the groups that are
    // admitted at all ports, and `ports` the grants of single ports and of blocks.
    ("named", " . mark"),
    ("whole", " . mark"),
    ("ports", " . mark . inet_proto . inet_service"),
    ("balancers", ""),
    ("backends", ""),
    // The containers of this host. `local` pairs the address of a container with its bridge port. `self` pairs the
    // address with itself, to match a container that connects to itself.
    ("local", " . iface_index"),
    ("self", " . IP_TYPE"),
];

/// The sets that the rules fill as packets pass.
///
/// `listening` holds the high ports (from 32768) that have received an admitted SYN. `rates` limits how fast the
/// refusals of each client are recorded, so that one client cannot crowd out the refusals of other clients.
const DYNAMIC: &str = "set flowsV { type IP_TYPE . inet_service . IP_TYPE; flags dynamic, timeout; timeout 3m; size 262144; }
set listeningV { type IP_TYPE . inet_service; flags dynamic, timeout; timeout 5d; size 65536; }
set refusedV { type IP_TYPE . IP_TYPE . inet_proto . inet_service; flags dynamic; size 4096; }
set ratesV { type IP_TYPE; flags dynamic, timeout; timeout 1m; size 65536; }
";

/// The sets of the bridge that remember an admitted TCP packet for a second: to a low port of a server, and from a port
/// of a server.
///
/// Only the complete check adds an element, and no packet renews one. A rule that adds to a full set ends there, so it
/// has no verdict.
pub(super) const CACHES: [&str; 2] = ["requests", "responses"];

/// The declaration of such a set.
const CACHE: &str = "{ type iface_index . iface_index . IP_TYPE . IP_TYPE . inet_service; flags dynamic, timeout; timeout 1s; size 65536; }";

/// The lookups in them. A later fragment has no ports, but can match only between two containers whose later fragments
/// pass anyway.
const CACHED: &str = "tcp dport < 32768 PATH . tcp dport @requestsV accept
tcp flags & (syn | ack) != syn PATH . tcp sport @responsesV accept";

/// The rules that fill them. A SYN for a high port must reach the set `listening`, so its verdict is not kept.
const CACHING: [&str; 2] = [
    "tcp dport < 32768 add @requestsV { PATH . tcp dport }",
    "add @responsesV { PATH . tcp sport }",
];

/// Name of the set of the bridge ports whose source address filter is in place.
pub(super) const BOUND: &str = "bound";

/// The words of the rules that differ between the IP versions.
const WORDS: [(&str, [&str; 2]); 9] = [
    ("PATH", ["meta iif . meta oif . IP saddr . IP daddr"; 2]),
    ("IP_TYPE", ["ipv4_addr", "ipv6_addr"]),
    ("LATER", ["ip frag-off & 0x1fff != 0", "frag frag-off != 0"]),
    ("HOPS", ["ip ttl", "ip6 hoplimit"]),
    ("ICMP", ["icmp", "icmpv6"]),
    (
        "ERRORS",
        [
            "destination-unreachable, time-exceeded",
            "destination-unreachable, time-exceeded, packet-too-big",
        ],
    ),
    ("IP", ["ip", "ip6"]),
    ("V", ["4", "6"]),
    ("PASS", ["meta mark set 0 accept"; 2]),
];

const DISCOVERY: &str = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert }";

/// A port sends only after it has got the filter of its container.
const SENDER: &str = "iifname != \"vxlan*\" meta iif != @bound drop";

/// A container receives only its own packets.
const RECEIVER: &str = "oifname != \"vxlan*\" jump receiver";

/// Rules for a packet from a client whose group is named in the server's label.
///
/// Each chain that reads a port first decides on later fragments. The kernel would take their payload for a header
/// (`nft_payload_fast_eval`).
const OPENS: &str = "LATER PASS
IP daddr . meta mark @wholeV meta l4proto { tcp, udp } goto openV
IP daddr . meta mark . meta l4proto . th dport @portsV goto openV
ICMP type { echo-request, ERRORS } PASS";
/// Rules that accept a client's packet, and record its UDP flow or the high TCP port that it connects to. A UDP reply
/// records no flow, because the client could otherwise use that flow to keep sending to a server that refuses it.
const OPEN: &str =
    "tcp flags & (syn | ack) == syn tcp dport >= 32768 update @listeningV { IP daddr . tcp dport }
meta l4proto != udp PASS
IP daddr . udp dport . IP saddr @flowsV PASS
update @flowsV { IP saddr . udp sport . IP daddr }
PASS";
/// Rules for a reply from a server whose label names the group of the client.
const ANSWERS: &str = "LATER PASS
tcp flags & (syn | ack) != syn IP saddr . meta mark . meta l4proto . th sport @portsV goto answerV
tcp flags & (syn | ack) != syn IP saddr . meta mark @wholeV jump anyportV
IP daddr . udp dport . IP saddr @flowsV update @flowsV { IP daddr . udp dport . IP saddr } PASS
ICMP type { echo-reply, ERRORS } PASS";

/// Rules for the TCP replies of a server that admits the client at all ports. A packet from a high port to a low port
/// looks like the packet of a client, so it counts as a reply only if the high port is in `listening`.
const ANY_PORT: &str = "tcp sport < 32768 goto answerV
tcp dport >= 32768 PASS
IP saddr . tcp sport @listeningV update @listeningV { IP saddr . tcp sport } PASS";

/// Rules for the datagrams that a backend sends to the client of a VIP. IPVS has already replaced their source with the
/// VIP, so the rules take the backend's address from connection tracking.
const STREAMS: &str = "ct reply IP saddr . meta mark @wholeV PASS
ct reply IP saddr . meta mark . meta l4proto . th sport @portsV PASS";

/// Rules for the packets to and from balancers. A balancer may reach any backend, because the balancer has already
/// checked its client. A balancer's packet with hop limit 255 was not forwarded for a client: it is the balancer's own
/// check of a container, and passes too.
const BALANCED: &str = "IP daddr @balancersV PASS
IP saddr @balancersV IP daddr @backendsV PASS
IP saddr @balancersV HOPS 255 PASS";

/// Rules that record a refused packet if it goes from a client to a server. A SYN shows that direction. For UDP and for
/// open TCP connections, the direction is guessed from the port numbers.
const REFUSE: &str = "tcp flags & (syn | ack) == syn jump noteV
tcp dport < 32768 tcp sport >= 32768 jump noteV
udp dport < 32768 jump noteV
udp dport >= 32768 udp sport >= 32768 jump noteV";
const NOTE: &str = "meta mark set IP saddr map @identityV meta mark set IP daddr map @identityV \
IP saddr . IP daddr . meta l4proto . th dport != @refusedV \
update @ratesV { IP saddr limit rate 5/second burst 100 packets } \
add @refusedV { IP saddr . IP daddr . meta l4proto . th dport }";

/// Returns two tables. The first filters the frames between the ports of the bridge. The second filters the packets
/// that the namespace routes.
pub(super) fn tables(subnets: &[IpNet], drops: bool) -> [Table; 2] {
    let opens = by_group("saddr", "IP daddr", "opens");
    // The first rule only saves lookups.
    let judge = format!(
        "th sport < 32768 th dport >= 32768 jump backV\n{opens}jump backV\n{BALANCED}\ngoto refuseV"
    );
    let bridge = with_hooks(with_chains(BRIDGE, &judge, drops), drops);
    // Connections to a published port are always accepted. The chain runs before source translation, which replaces the
    // address of a VIP's client.
    let routed = subnets.iter().flat_map(|net| {
        let rules = format!(
            "ct original IP daddr {} accept
ct direction original oifname \"br*\" IP saddr {net} fib saddr type != local goto judgeV
ct direction reply oifname \"br*\" IP daddr {net} goto repliesV",
            UPLINK_RANGES[usize::from(net.addr().is_ipv6())]
        );
        let rules = for_version(&rules, net.addr().is_ipv6().into());
        Vec::from_iter(rules.lines().map(str::to_owned))
    });
    // Only UDP replies are checked, because a TCP connection ends anyway once the packets of its client are dropped.
    let first = [
        "ct direction reply meta l4proto != udp accept",
        "ct state related accept",
    ];
    let judge = format!("IP saddr . IP daddr @selfV accept\n{opens}goto refuseV");
    let replies = format!(
        "ct reply IP saddr . IP daddr @selfV accept\n{}{}",
        by_group("daddr", "ct reply IP saddr", "streams"),
        if drops { "drop" } else { "PASS" }
    );
    let inet = with_chains(INET, &judge, drops);
    let streams = with_blocks(STREAMS, "ct reply IP saddr", "sport", "PASS");
    let inet = with_versions(inet, &[("streamsV", &streams), ("repliesV", &replies)]).base_chain(
        "filter hook postrouting priority 98",
        first.map(str::to_owned).into_iter().chain(routed),
    );
    [bridge, inet]
}

/// Adds the base chains of the bridge. A frame passes only one of them, because each hook takes time.
fn with_hooks(table: Table, drops: bool) -> Table {
    let checks = drops.then(|| format!("{SENDER}\n{RECEIVER}"));
    let judge = format!(
        "meta protocol ip goto judge4
ip6 hoplimit 255 {DISCOVERY} accept
meta protocol ip6 goto judge6"
    );
    let others = drops.then(|| "meta protocol != arp drop".to_owned());
    let cached = [0, 1].map(|at| for_version(CACHED, at)).into_iter();
    let forward = cached.chain(checks).chain([judge]).chain(others);
    let table = table.base_chain("filter hook forward priority 0", forward);
    if !drops {
        return table;
    }
    let receiver = [
        "ip daddr . meta oif @local4 return",
        "ip6 daddr . meta oif @local6 return",
        &format!("{DISCOVERY} return"),
        "meta protocol != arp drop",
    ];
    table
        .chain("receiver", "", receiver)
        .base_chain("filter hook input priority -350", [SENDER])
        .base_chain("filter hook output priority -350", [RECEIVER])
}

/// Returns some rules, and after them those that look for the block of a port of a server.
fn with_blocks(rules: &str, server: &str, port: &str, verdict: &str) -> String {
    BLOCK_SIZES.iter().fold(rules.to_owned(), |rules, size| {
        let block = format!("th {port} & {} | {}", !(size - 1), size / 2);
        format!(
            "{rules}\n{server} . meta mark | {BLOCK} . meta l4proto . {block} @portsV {verdict}"
        )
    })
}

/// Returns one rule for each of the client's three groups. A rule jumps to `chain` if the server's label names the
/// group.
fn by_group(client: &str, server: &str, chain: &str) -> String {
    let maps = ["project", "identity"].map(|map| format!("IP {client} map @{map}V"));
    let groups = maps.into_iter().chain([ALL.to_string()]);
    let rule = |it| format!("meta mark set {it} {server} . meta mark @namedV jump {chain}V\n");
    groups.map(rule).collect()
}

/// Returns a table with the sets, and with the chains that have no hook.
fn with_chains(family: u8, judge: &str, drops: bool) -> Table {
    let refuse = match drops {
        true => format!("LATER drop\n{REFUSE}\ndrop"),
        false => {
            format!("LATER PASS\nIP daddr . udp dport . IP saddr @flowsV PASS\n{REFUSE}\n{OPEN}")
        }
    };
    let sets = SETS.map(|(name, rest)| {
        let kind = if rest.contains(':') { "map" } else { "set" };
        format!("{kind} {name}V {{ type IP_TYPE{rest}; }}\n")
    });
    let (caches, [request, response]) = match family {
        BRIDGE => (
            CACHES.map(|it| format!("set {it}V {CACHE}\n")).concat(),
            CACHING,
        ),
        _ => (String::new(), [""; 2]),
    };
    let sets = sets.concat() + DYNAMIC + &caches;
    let [v4, v6] = [0, 1].map(|at| for_version(&sets, at));
    // A range can cover the ports of clients, as the grant of all ports does.
    let answering = "tcp flags & (syn | ack) != syn IP saddr";
    let objects = format!("{v4}{v6}set {BOUND} {{ type iface_index; }}");
    let chains = [
        ("noteV", NOTE),
        ("refuseV", &refuse),
        ("openV", &format!("{request}\n{OPEN}")),
        (
            "opensV",
            &with_blocks(OPENS, "IP daddr", "dport", "goto openV"),
        ),
        ("answerV", &format!("{response}\nPASS")),
        ("anyportV", ANY_PORT),
        (
            "answersV",
            &with_blocks(ANSWERS, answering, "sport", "jump anyportV"),
        ),
        ("backV", &by_group("daddr", "IP saddr", "answers")),
        ("judgeV", judge),
    ];
    with_versions(Table::new(family, TABLE, &objects), &chains)
}

/// Adds some chains for each IP version.
fn with_versions(table: Table, chains: &[(&str, &str)]) -> Table {
    let all = chains.iter().flat_map(|it| [(it, 0), (it, 1)]);
    all.fold(table, |table, ((name, rules), at)| {
        table.chain(&for_version(name, at), "", for_version(rules, at).lines())
    })
}

fn for_version(text: &str, at: usize) -> String {
    let replace = |text: String, (word, values): &(&str, [&str; 2])| text.replace(word, values[at]);
    WORDS.iter().fold(text.to_owned(), replace)
}
