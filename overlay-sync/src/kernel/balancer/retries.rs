//! Gives a TCP connection that a target refuses a second attempt. The rules are part of the [table of
//! sources](super::source_nat).
//!
//! The target's reset ends the tracked connection. The rules set its acknowledgement number to 0, so the client drops
//! it and repeats its SYN (RFC 9293, section 3.10.7.3). Linux does that after two ticks, but only once
//! (`tcp_rcv_synsent_state_process`). Connection tracking on the way accepts the number 0, and forgets the connection,
//! too.
//!
//! With nftables, the repeated SYN goes to a *spare*: one of the frontend's first targets that has not just refused.
//! With IPVS it passes the scheduler again. A rule cannot choose for IPVS, which would later delete the tracked
//! connection of the first attempt, and so that of the second.
//!
//! A second refusal reaches the client, unless a target accepts connections to that port. So does any refusal while a
//! set is full.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;

use serde_json::Value;
use socket2::SockRef;

use super::source_nat::TABLE;
use crate::kernel::firewall::can_rewrite_headers;
use crate::kernel::host::uplink::UPLINK_RANGES;
use crate::kernel::nft;
use crate::kernel::nft::netlink::INET;
use crate::kernel::nft::table::{Table, element_changes, set_for};
use crate::model::record::Protocol;
use crate::service::plan::ServiceOp;
use crate::service::{Forwarding, Frontend, SPARES_MAX, Scheduler, Standby, VirtualService};

/// The maximum segment size by which a client asks to see each refusal. No link has it, and no rule lowers it.
const EXEMPT_MSS: u32 = 1_009;

/// The slot of a target that is no spare. Those of spares start at 1.
const NO_SLOT: usize = SPARES_MAX + 1;

/// The objects of one IP version. `retrying` has the frontends with a second attempt, and `slots`, `spares` and
/// `targets` their spares.
///
/// Packets fill the sets. `repeating` has the connections whose refusal was hidden, for longer than any client waits
/// before it repeats a SYN. `avoided` has the slots that have refused. `accepting` has those ports in `refusing` at
/// which a target has accepted since. A set of this size grows as needed.
const OBJECTS: &str = "
map retrying-vipsV { type ADDR : mark; }
map retrying-portsV { type inet_service : mark; }
map slots-vipsV { type ADDR . ADDR : mark; }
map slots-portsV { type inet_service . ADDR : mark; }
map spares-vipsV { type ADDR . mark : ADDR; }
map spares-portsV { type inet_service . mark : ADDR; }
map targets-portsV { type inet_service . mark : inet_service; }
set exemptV { type ADDR . inet_service . ADDR . inet_service; flags dynamic,timeout; timeout 2s; size 65536; }
set repeatingV { type ADDR . inet_service . ADDR . inet_service; flags dynamic,timeout; timeout 4s; size 65536; }
set avoidedV { type ADDR . inet_service . mark; flags dynamic,timeout; timeout 2s; size 65536; }
set refusingV { type ADDR . inet_service; flags dynamic,timeout; timeout 3s; size 65536; }
set acceptingV { type ADDR . inet_service; flags dynamic,timeout; timeout 1s; size 65536; }";

/// The acknowledgement numbers of hidden refusals. They identify a second attempt even if a NAT has given it another
/// port.
const HIDDEN: &str =
    "\nset hidden { typeof tcp ackseq; flags dynamic,timeout; timeout 10s; size 65536; }";

/// Rules for the first packet of a connection.
const FIRST: &str = "tcp option maxseg size MSS TCP add @exemptV { FLOW }
TCP FLOW @repeatingV goto repeatV";

/// Rules for a forwarded SYN or reset. Only a reset that answers a SYN ends a tracked connection at once.
const HANDSHAKE: &str = "tcp flags & (syn|ack) == syn|ack FRONTEND @refusingV update @acceptingV { FRONTEND }
tcp flags & (rst|ack) == rst|ack ct direction reply ct status dying ct original IP daddr @frontendsV goto refusalV";

/// Rules for a refusal. The mark of the packet holds the slot of the target.
const REFUSAL: &str = "meta mark set ct original IP daddr map @retrying-vipsV
TCP ct original IP daddr UPLINKS meta mark set ct original proto-dst map @retrying-portsV
meta mark 0 return
meta mark set ct original IP daddr . IP saddr map @slots-vipsV
TCP ct original IP daddr UPLINKS meta mark set ct original proto-dst . IP saddr map @slots-portsV
TCP update @avoidedV { FRONTEND . meta mark }
meta mark set 0
TCP FLOW @exemptV return
TCP update @refusingV { FRONTEND }
tcp ackseq @hidden FRONTEND != @acceptingV return
TCP update @hidden { tcp ackseq } update @repeatingV { FLOW } tcp ackseq set 0";

/// Rules that lead a connection to the spare whose slot is in the mark.
const SPARE: &str = "dnat IP to IP daddr . meta mark map @spares-vipsV
TCP IP daddr UPLINKS dnat IP to tcp dport . meta mark map @spares-portsV : tcp dport . meta mark map @targets-portsV";

/// Values by map and key, as a script has them.
type Elements = BTreeMap<[String; 2], String>;

/// The elements of the maps in one namespace, by [frontend](name_of).
#[derive(Clone, Debug, Default)]
pub(super) struct Spares(BTreeMap<[String; 2], Elements>);

/// The further targets that can be spares; `None` if the balancer chooses the target of a second attempt itself.
pub(super) type Choice<'a> = Option<&'a Standby>;

impl Spares {
    /// Takes the elements of a map in the output of `nft -j list`, if it is one of these.
    pub(super) fn read(&mut self, map: &Value) {
        let name = map["name"].as_str().unwrap_or_default();
        let Some((_, kind)) = name.split_once('-') else {
            return;
        };
        let word = |it: &Value| it.as_str().map_or_else(|| it.to_string(), str::to_owned);
        for element in nft::elements(map) {
            let key = match element[0]["concat"].as_array() {
                Some(parts) => parts.iter().map(word).collect(),
                None => vec![word(&element[0])],
            };
            let held = self.0.entry([kind.to_owned(), key[0].clone()]).or_default();
            held.insert([name.to_owned(), key.join(" . ")], word(&element[1]));
        }
    }

    /// Returns true if a frontend has the elements that its service needs.
    pub(super) fn fit(&self, at: Frontend, service: &VirtualService, choice: Choice<'_>) -> bool {
        let held = name_of(at).and_then(|name| self.0.get(&name));
        *held.unwrap_or(&Elements::new()) == elements(at, service, choice)
    }

    /// Updates the state and returns a script with the changes.
    pub(super) fn script(&mut self, ops: &[ServiceOp], choice: Choice<'_>) -> String {
        let mut before = BTreeMap::new();
        for op in ops {
            if let ServiceOp::Set(frontend, _) | ServiceOp::Remove(frontend) = op
                && let Some(name) = name_of(*frontend)
            {
                let held = self.0.remove(&name).unwrap_or_default();
                if let ServiceOp::Set(_, service) = op {
                    let wanted = elements(*frontend, service, choice);
                    self.0.insert(name.clone(), wanted);
                }
                before.entry(name).or_insert(held);
            }
        }
        let after = before.keys().filter_map(|name| self.0.get(name));
        let after = after.flat_map(Elements::clone).collect();
        changes(&before.into_values().flatten().collect(), &after)
    }

    /// Forgets all elements, and returns a script that deletes them.
    pub(super) fn clear(&mut self) -> String {
        let held = std::mem::take(&mut self.0).into_values().flatten();
        changes(&held.collect(), &Elements::new())
    }
}

/// Lets a TCP socket that is not connected yet see each refusal of a target.
pub fn forgo_second_attempt(socket: &impl AsFd) -> io::Result<()> {
    SockRef::from(socket).set_tcp_mss(EXEMPT_MSS)
}

/// Returns the table of sources with its `sets`, and with a chain that runs `clamp` for each forwarded SYN. It lacks
/// the rules for a second attempt if the kernel refuses to alter the reset.
pub(super) fn table(sets: &str, clamp: &str) -> Table {
    let forward = "filter hook forward priority mangle";
    if !can_rewrite_headers() {
        return Table::new(INET, TABLE, sets).base_chain(forward, [clamp]);
    }
    let both = |text| [false, true].map(|is_v6| expand(text, is_v6)).join("\n");
    let each_slot = (1..NO_SLOT).map(|slot| {
        format!("meta mark set {slot} IP daddr . tcp dport . meta mark != @avoidedV jump spareV\n")
    });
    let repeat = each_slot.collect::<String>() + "meta mark set 0";
    let mut table = Table::new(INET, TABLE, &format!("{sets}{HIDDEN}{}", both(OBJECTS)));
    for (name, rules) in [
        ("refusalV", REFUSAL),
        ("spareV", SPARE),
        ("repeatV", &repeat),
    ] {
        for is_v6 in [false, true] {
            table = table.chain(&expand(name, is_v6), "", [expand(rules, is_v6)]);
        }
    }
    let first = "nat hook prerouting priority dstnat - 1";
    table
        .chain("first-packet", first, [both(FIRST)])
        .chain("handshake", "", [clamp, &both(HANDSHAKE)])
        .base_chain(forward, ["tcp flags & (syn|rst) != 0 jump handshake"])
}

/// Replaces the words in capitals.
fn expand(text: &str, is_v6: bool) -> String {
    let (version, ip) = if is_v6 { ("6", "ip6") } else { ("4", "ip") };
    let client = "ct original IP saddr . ct original proto-src";
    let words = [
        ("FLOW", &*format!("{client} . FRONTEND")),
        ("FRONTEND", "ct original IP daddr . ct original proto-dst"),
        ("MSS", &EXEMPT_MSS.to_string()),
        ("TCP", "meta l4proto tcp"),
        ("UPLINKS", UPLINK_RANGES[usize::from(is_v6)]),
        ("ADDR", "ipvV_addr"),
        ("IP", ip),
        ("V", version),
    ];
    let replace = |text: String, (word, value): (&str, &str)| text.replace(word, value);
    words.into_iter().fold(text.to_owned(), replace)
}

/// Returns the end of the names of a frontend's maps, and its key in them; `None` if it has no TCP.
fn name_of(frontend: Frontend) -> Option<[String; 2]> {
    match frontend {
        Frontend::Address(ip) => Some([set_for("vips", ip), ip.to_string()]),
        Frontend::Published(it) => (it.protocol == Protocol::Tcp)
            .then(|| [set_for("ports", frontend.ip()), it.port.to_string()]),
    }
}

/// Returns the elements of a frontend. It has none if a client has no second target, or if replies bypass the balancer.
fn elements(frontend: Frontend, service: &VirtualService, choice: Choice<'_>) -> Elements {
    let active = service.targets.iter().filter(|(_, weight)| **weight > 0);
    let standby = choice.and_then(|it| it.get(&frontend)).into_iter();
    let spares = active.map(|(target, _)| target).chain(standby.flatten());
    let spares = Vec::from_iter(spares.take(SPARES_MAX));
    let has_other = spares.len() > 1
        && service.scheduler != Scheduler::SourceHash
        && service.forwarding == Forwarding::Nat;
    let mut all = Elements::new();
    let Some([kind, key]) = name_of(frontend).filter(|_| has_other && can_rewrite_headers()) else {
        return all;
    };
    let mut add = |map, key, value| all.insert([format!("{map}-{kind}"), key], value);
    add("retrying", key.clone(), NO_SLOT.to_string());
    for (target, slot) in spares.into_iter().zip(1..).filter(|_| choice.is_some()) {
        add("slots", format!("{key} . {}", target.ip), format!("{slot}"));
        add("spares", format!("{key} . {slot}"), target.ip.to_string());
        if let Frontend::Published(published) = frontend {
            let port = target.port_behind(published).to_string();
            add("targets", format!("{key} . {slot}"), port);
        }
    }
    all
}

fn changes(held: &Elements, wanted: &Elements) -> String {
    element_changes(TABLE, held, wanted, |[map, key], value| {
        [map, key, value].map(String::clone)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::service::{Published, Target};

    const VIP: Frontend =
        Frontend::Address(std::net::IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 200)));

    #[test]
    fn only_a_client_with_a_second_target_gets_a_second_attempt() {
        let two = service(&[1, 1], 0);
        let hashed = VirtualService {
            scheduler: Scheduler::SourceHash,
            ..two.clone()
        };
        let direct = VirtualService {
            forwarding: Forwarding::Direct,
            ..two.clone()
        };
        for (frontend, service, has_one) in [
            (VIP, &two, true),
            (port(Protocol::Tcp), &two, true),
            (port(Protocol::Udp), &two, false),
            (VIP, &service(&[1, 0], 0), false),
            (VIP, &hashed, false),
            (VIP, &direct, false),
        ] {
            let count = elements(frontend, service, None).len();
            assert_eq!(count, usize::from(has_one), "{frontend} {service:?}");
        }
    }

    #[test]
    fn far_targets_are_spares_after_the_near_ones() {
        let standby = Standby::from([(VIP, vec![target(4, 0), target(1, 0), target(3, 0)])]);
        let found = elements(VIP, &service(&[0, 1, 0, 0], 0), Some(&standby));
        let spares = found.iter().filter(|(at, _)| at[0] == "spares-vips4");
        let spares = Vec::from_iter(spares.map(|(_, ip)| ip));
        assert_eq!(spares, ["10.0.0.2", "10.0.0.4", "10.0.0.1"]);
    }

    #[test]
    fn script_has_only_differences() {
        let none = Standby::new();
        let mut spares = Spares::default();
        let mut set = |frontend, weights: &[u32]| {
            let ops = [ServiceOp::Set(frontend, service(weights, 80))];
            spares.script(&ops, Some(&none))
        };
        set(port(Protocol::Tcp), &[1, 1, 1, 1]);
        assert_eq!(set(port(Protocol::Tcp), &[1, 1, 1, 0]), "");
        assert_eq!(set(port(Protocol::Udp), &[1]), "");
        let expected = "\
delete element inet networkdb-sources slots-ports4 { 8080 . 10.0.0.3 }
delete element inet networkdb-sources spares-ports4 { 8080 . 3 }
delete element inet networkdb-sources targets-ports4 { 8080 . 3 }
";
        assert_eq!(set(port(Protocol::Tcp), &[1, 1, 0, 0]), expected);
        let removed = spares.script(&[ServiceOp::Remove(port(Protocol::Tcp))], Some(&none));
        assert!(removed.contains("delete element inet networkdb-sources retrying-ports4 { 8080 }"));
        assert_eq!(spares.clear(), "");
    }

    #[test]
    fn listed_elements_fit_their_service() {
        let none = Standby::new();
        let two = service(&[1, 1], 0);
        let pair = |second: Value, value: Value| json!([{"concat": ["10.0.0.200", second]}, value]);
        let mut spares = Spares::default();
        for map in [
            json!({"name": "retrying-vips4", "elem": [["10.0.0.200", 4]]}),
            json!({"name": "slots-vips4", "elem": [pair(json!("10.0.0.1"), json!(1)), pair(json!("10.0.0.2"), json!(2))]}),
            json!({"name": "spares-vips4", "elem": [pair(json!(1), json!("10.0.0.1")), pair(json!(2), json!("10.0.0.2"))]}),
        ] {
            assert!(!spares.fit(VIP, &two, Some(&none)));
            spares.read(&map);
        }
        assert!(spares.fit(VIP, &two, Some(&none)));
        assert!(!spares.fit(VIP, &two, None));
    }

    fn port(protocol: Protocol) -> Frontend {
        Frontend::Published(Published {
            is_v6: false,
            protocol,
            port: 8080,
        })
    }

    fn target(last: u8, port: u16) -> Target {
        let ip = [10, 0, 0, last].into();
        Target { ip, port }
    }

    fn service(weights: &[u32], port: u16) -> VirtualService {
        let targets = (1..).map(|last| target(last, port));
        VirtualService {
            targets: targets.zip(weights.iter().copied()).collect(),
            ..VirtualService::default()
        }
    }
}
