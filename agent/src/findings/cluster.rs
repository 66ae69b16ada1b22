//! Findings about the cluster and about the database of this node.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use agent::api::Kind;
use networkdb::internal::node::MemberStatus;
use overlay_sync::record::Protocol;

use super::RESTART;
use super::facts::{Facts, is_silent};
use super::firewall;
use super::tables::{get, request};
use super::tcp::TcpAnswer;
use super::tracker::Cause;
use crate::names::{line, shown};

/// Seconds after which a silent member is a finding. A short restart is none.
const DOWN_SECONDS: u64 = 10;

/// Seconds after which a blocked port is a finding. A node that starts answers on both within this time.
const PORT_SECONDS: u64 = 5;

/// Difference between two clocks that is a finding. The protocol allows a minute.
const CLOCK_MILLIS: i64 = 30_000;

/// Time since the last message of a refused node after which it is forgotten.
const REFUSED_TIME: Duration = Duration::from_secs(15);

/// Time for which a peer may hold different data.
const DIFFERING_TIME: Duration = Duration::from_secs(60);

/// Time for which the first sync of a network may take.
const SYNC_TIME: Duration = Duration::from_secs(10);

/// Command that lists the programs that use most CPU time. It needs no terminal.
pub(super) const TOP: &str = "top -b -n 1 | head -n 15";

/// Finds causes in the state of the members.
pub(super) fn members(facts: &Facts, causes: &mut Vec<Cause>) {
    if facts.node.has_left {
        let text = format!(
            "this node, {}, has left the cluster",
            shown(facts.me.as_str())
        );
        let remedy = join_request(facts.last_member.or(facts.seeds.first().copied()));
        causes.push(Cause::new(Kind::Left, "", text, remedy));
        return;
    }
    let refused = refused(facts, causes);
    let others: Vec<&MemberStatus> = facts.others().collect();
    let is_gone = |member: &&MemberStatus| {
        let answer = member.addr.and_then(|addr| facts.tcp.get(&addr));
        is_silent(member) && answer != Some(&TcpAnswer::Answers)
    };
    let seeds = facts.seeds.iter().map(ToString::to_string);
    let unresolved = facts.unresolved.iter();
    let unresolved = unresolved.map(|name| format!("{} (a name without an address)", shown(name)));
    let seeds: Vec<String> = seeds.chain(unresolved).collect();
    if others.is_empty() && !seeds.is_empty() && refused == 0 {
        let text = format!(
            "this node is alone: no member answers at {}",
            seeds.join(", ")
        );
        let remedy = format!(
            "for the reason, {}",
            join_request(facts.seeds.first().copied())
        );
        causes.push(Cause::new(Kind::Alone, "", text, remedy).after(DOWN_SECONDS));
    } else if others.len() > 1 && others.iter().all(is_gone) {
        let count = others.len();
        let text = format!("this host reaches none of the {count} other members");
        let remedy = "check its network, run: ip -br addr; ip route";
        causes.push(Cause::new(Kind::Alone, "", text, remedy).after(DOWN_SECONDS));
    } else {
        let causes_of = others
            .iter()
            .filter_map(|member| member_cause(member, facts));
        causes.extend(causes_of);
    }
    super::flapping::causes(facts, causes);
    silent(facts, causes);
    shared_ids(&others, facts, causes);
    clocks(&others, facts.address.advertised.ip(), causes);
}

/// Returns the command that joins the cluster of a member.
fn join_request(member: Option<SocketAddr>) -> String {
    let member = member.map_or("HOST".to_owned(), |addr| addr.to_string());
    // curl would expand brackets.
    let member = member.replace('[', "%5B").replace(']', "%5D");
    request(&format!("'http://localhost/join?members={member}'"))
}

/// Finds nodes with other settings, and returns their number.
fn refused(facts: &Facts, causes: &mut Vec<Cause>) -> usize {
    let refused = facts.node.refused.iter();
    let refused = refused.filter(|node| node.silent_for < REFUSED_TIME);
    // A removed host keeps calling.
    let is_member = |ip| {
        facts.others().any(|it| {
            it.addr.is_some_and(|it| it.ip() == ip) && !facts.tables.revoked.contains(&it.id)
        })
    };
    let refused =
        refused.filter(|it| !facts.tables.revoked.had_address(it.addr) || is_member(it.addr));
    let mut count = 0;
    for node in refused {
        let host = facts.host(node.addr);
        let text = format!("messages of {host} are refused: {}", node.reason);
        let remedy = format!(
            "after a rotation of the key, join the host again with a new token; else use the same --key-file, --cluster and version on both, then {RESTART}"
        );
        causes.push(Cause::new(Kind::Refused, node.addr, text, remedy));
        count += 1;
    }
    count
}

/// Returns why a member does not answer, if so.
fn member_cause(member: &MemberStatus, facts: &Facts) -> Option<Cause> {
    let (name, addr) = (shown(member.id.as_str()), member.addr?);
    let subject = format!("{:?}", member.id);
    let (ip, port) = (addr.ip(), addr.port());
    let blocked = |closed: &str, open: &str| {
        let text = format!(
            "{name} at {ip} answers over {open} but not over {closed}: {closed} port {port} is blocked between it and this host"
        );
        let protocol = if closed == "TCP" {
            Protocol::Tcp
        } else {
            Protocol::Udp
        };
        let remedy = firewall::open_port(facts, &name, protocol, port);
        let cause = Cause::new(Kind::Port, &subject, text, remedy);
        Some(cause.about(Some(ip), &[port]).after(PORT_SECONDS))
    };
    let down = |reason: &str, remedy: String| {
        let text = format!("{name} at {ip} is down: {reason}");
        let cause = Cause::new(Kind::Down, &subject, text, remedy);
        Some(cause.about(Some(ip), &[]).after(DOWN_SECONDS))
    };
    match (facts.tcp.get(&addr), is_silent(member)) {
        (Some(TcpAnswer::Answers), true) => blocked("UDP", "TCP"),
        (Some(TcpAnswer::Refuses | TcpAnswer::Silent), false) => blocked("TCP", "UDP"),
        (Some(TcpAnswer::Answers | TcpAnswer::Hangs) | None, false) => None,
        (Some(TcpAnswer::Refuses), true) => down(
            "its host answers, but no agent runs there",
            format!("on {name} run: networkdb up"),
        ),
        (Some(TcpAnswer::Hangs), true) => down("its agent hangs", format!("on {name} {RESTART}")),
        (Some(TcpAnswer::Silent) | None, true) => down(
            "its host does not answer",
            format!("check the machine and the network, run: ping -c 3 {ip}"),
        ),
    }
}

/// Finds members that hold up new networks, services and addresses.
fn silent(facts: &Facts, causes: &mut Vec<Cause>) {
    for node in &facts.node.silent {
        let name = shown(node.as_str());
        let text = format!(
            "{name} is up but does not answer requests, so no network and no service can be created, and hosts get no more addresses"
        );
        let remedy = format!("on {name} {RESTART}");
        causes.push(Cause::new(Kind::Silent, format!("{node:?}"), text, remedy));
    }
}

/// Finds live members that have the same id.
fn shared_ids(others: &[&MemberStatus], facts: &Facts, causes: &mut Vec<Cause>) {
    let me = facts.members.iter().filter(|member| member.id == facts.me);
    let mut by_name: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for member in others.iter().copied().chain(me) {
        if !is_silent(member) {
            let addr = member.addr.map(|addr| addr.to_string());
            let addrs = by_name.entry(member.id.as_str()).or_default();
            addrs.push(addr.unwrap_or_default());
        }
    }
    for (name, mut addrs) in by_name.into_iter().filter(|(_, addrs)| addrs.len() > 1) {
        addrs.sort();
        let text = format!(
            "{} is the id of several nodes, at {}",
            shown(name),
            addrs.join(" and ")
        );
        let remedy = "on one of them, stop the containers, change \"node-id\" if agent.json has it, and \
            run: networkdb down && rm /var/lib/networkdb/key /var/lib/networkdb/node.json && networkdb up";
        causes.push(Cause::new(Kind::NodeId, name, text, remedy).after(8));
    }
}

/// Finds clocks that differ. If most members differ in the same direction, the clock of this host is wrong.
fn clocks(others: &[&MemberStatus], own: IpAddr, causes: &mut Vec<Cause>) {
    let known = others.iter().filter_map(|member| {
        let ahead = member.clock_ahead_ms?;
        Some((*member, ahead))
    });
    let known: Vec<(&MemberStatus, i64)> = known.collect();
    let words = |ahead: i64| {
        let word = if ahead > 0 { "ahead of" } else { "behind" };
        format!("{} s {word}", ahead.unsigned_abs() / 1_000)
    };
    for is_ahead in [true, false] {
        let differs = |ahead: i64| {
            ahead.unsigned_abs() >= CLOCK_MILLIS.unsigned_abs() && (ahead > 0) == is_ahead
        };
        let differing = known.iter().filter(|(_, ahead)| differs(*ahead));
        let differing: Vec<&(&MemberStatus, i64)> = differing.collect();
        if differing.len() > 1 && differing.len() * 2 > known.len() {
            let words = words(-differing[0].1);
            let text = format!("the clock of this host is {words} those of the other members");
            let remedy = "run: timedatectl set-ntp true";
            causes.push(Cause::new(Kind::Clock, "", text, remedy).about(Some(own), &[]));
            return;
        }
        for (member, ahead) in differing {
            let name = shown(member.id.as_str());
            let text = format!("the clock of {name} is {} that of this host", words(*ahead));
            let remedy = "on both hosts run: timedatectl set-ntp true";
            let cause = Cause::new(Kind::Clock, format!("{:?}", member.id), text, remedy);
            causes.push(cause.about(member.addr.map(|it| it.ip()), &[]));
        }
    }
}

/// Finds causes in the state of this node and its tables.
pub(super) fn database(facts: &Facts, causes: &mut Vec<Cause>) {
    let node = &facts.node;
    if node.health_score > 0 {
        let score = node.health_score;
        let text = format!(
            "this node runs late (score {score} of 8): its timers are delayed, as when it gets too little CPU time"
        );
        let remedy = format!("check the load and the limits of its cgroup, run: {TOP}");
        causes.push(Cause::new(Kind::Late, "", text, remedy).after(15));
    }
    if let Some(error) = &node.store_error {
        let text = format!("the state of this node is not stored: {}", line(error));
        let remedy = "make room, run: df -h";
        causes.push(Cause::new(Kind::Disk, "", text, remedy));
    }
    let (used, limit) = (node.memory, node.memory_max);
    if used >= limit / 5 * 4 {
        let text = format!(
            "the tables use {} MiB of {} MiB (--memory-max); at the limit writes are refused",
            used >> 20,
            limit >> 20
        );
        let remedy = format!(
            "delete entries, or on all hosts raise \"memory-max\" in /var/lib/networkdb/agent.json and {RESTART}"
        );
        causes.push(Cause::new(Kind::Memory, "", text, remedy));
    }
    for limit in &facts.limits {
        let text = format!("writes are refused, because a limit is reached: {limit}");
        let remedy = format!(
            "find the network that grows, {}",
            request("-s http://localhost/metrics | grep -E '^networkdb_(entries|table_memory)'")
        );
        causes.push(Cause::new(Kind::Limit, limit, text, remedy));
    }
    for (network, sync) in facts.syncs.iter().filter(|(_, it)| it.elapsed >= SYNC_TIME) {
        let text = format!(
            "network {}: the first sync is not done after {:.0?} and {} records",
            shown(network.as_str()),
            sync.elapsed,
            sync.records
        );
        let remedy = format!(
            "if the number does not grow, open TCP port {} between the hosts",
            facts.address.advertised.port()
        );
        causes.push(Cause::new(Kind::Sync, network, text, remedy));
    }
    let differing = facts.differing.iter();
    for (network, time) in differing.filter(|(_, time)| *time >= DIFFERING_TIME) {
        let name = shown(network.as_str());
        let text = format!("network {name}: a peer has held different data for {time:.0?}");
        let remedy = get(&["networks", network.as_str(), "consistency"]);
        causes.push(Cause::new(Kind::Differs, network, text, remedy));
    }
}
