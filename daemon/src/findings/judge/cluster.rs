//! Findings about the cluster and about the database of this node.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use libnetwork::fault::{Coded, foreign, shown};
use libnetwork::hosts::membership::address::Trouble;
use libnetwork::keys::rotation::Mismatch;
use libnetwork::store::CLUSTER;
use networkdb::internal::engine::{MemberState, MemberStatus};
use overlay_sync::model::record::Protocol;
use overlay_sync::relay::is_inner;

use super::drain::is_drained;
use super::firewall;
use crate::findings::codes;
use crate::findings::facts::{AddressFacts, Facts, TcpAnswer, is_silent};
use crate::findings::requests::{get, request};
use crate::findings::tracker::Cause;
use crate::text::names::down_for;

/// Difference between two clocks that causes a finding. The gossip protocol itself tolerates a minute.
const CLOCK_MILLIS: i64 = 30_000;

/// Time after its last message at which a refused node is forgotten.
const REFUSED_TIME: Duration = Duration::from_secs(15);

/// Time for which a peer may hold different data.
const DIFFERING_TIME: Duration = Duration::from_secs(60);

/// Number of tables that a finding about memory names at most.
const LARGEST_TABLES: usize = 3;

/// Time that the first sync of a network may take.
const SYNC_TIME: Duration = Duration::from_secs(10);

/// Number of times within five minutes that a member must be declared down and come back to count as flapping.
const RETURNS: usize = 3;

/// Largest number of down hosts that get a finding each. More hosts share one finding.
const DOWN_MAX: usize = 5;

/// Returns the finding of a host whose gossip key is outdated. A host that still reaches most others is not cut off, and
/// a damaged key file of the other host is the more likely cause.
pub(super) fn own_key(facts: &Facts) -> Option<Cause> {
    let (ip, _) = facts.mismatches.iter().find(|it| *it.1 == Mismatch::Ours)?;
    let silent = facts.others().filter(|it| is_silent(it)).count();
    let reached = facts.others().count() - silent;
    (reached == 0 || reached < silent)
        .then(|| Cause::new("key", codes::own_key_outdated(facts.host(*ip))))
}

/// Finds causes in the state of the members.
pub(super) fn members(facts: &Facts, causes: &mut Vec<Cause>) {
    if facts.node.has_left {
        let request = join_request(facts.last_member.or(facts.seeds.first().copied()));
        causes.push(Cause::new("", codes::node_left(facts.me.as_str(), request)));
        return;
    }
    let refused = refused(facts, causes);
    let others: Vec<&MemberStatus> = facts.others().filter(|it| !is_refused(it, facts)).collect();
    let is_gone = |member: &&MemberStatus| {
        let answer = member.addr.and_then(|addr| facts.tcp.get(&addr));
        is_silent(member)
            && !matches!(
                answer,
                Some(TcpAnswer::Answers | TcpAnswer::AnswersOutside | TcpAnswer::Displaced)
            )
    };
    let seeds = facts.seeds.iter().map(ToString::to_string);
    let unresolved = facts.unresolved.iter();
    let unresolved = unresolved.map(|name| format!("{} (a name without an address)", shown(name)));
    let seeds: Vec<String> = seeds.chain(unresolved).collect();
    if let Some(refusal) = facts.node.refusal {
        causes.push(Cause::new("", codes::join_refused(refusal.to_string())));
    } else if others.is_empty()
        && refused == 0
        && facts.seeds.iter().any(|it| is_inner(it.ip()))
        && !facts.address.state.is_inner
    {
        causes.push(Cause::new(
            "",
            codes::members_behind_nat(facts.address.advertised.to_string()),
        ));
    } else if others.is_empty() && !seeds.is_empty() && refused == 0 {
        let request = join_request(facts.seeds.first().copied());
        causes.push(Cause::new("", codes::not_joined(seeds.join(", "), request)));
    } else if others.len() > 1
        && others.iter().all(is_gone)
        && !others.iter().all(|it| is_drained(it, facts))
    {
        causes.push(no_member_reached(&others, facts));
    } else {
        let causes_of = others
            .iter()
            .filter(|it| !(is_silent(it) && is_drained(it, facts)))
            .filter_map(|member| Some((*member, member_cause(member, facts)?)));
        let is_dead =
            |(_, it): &(_, Cause)| *it.coded.code == codes::ALL[codes::Name::host_down as usize];
        let (dead, rest): (Vec<_>, Vec<_>) = causes_of.partition(is_dead);
        causes.extend(rest.into_iter().map(|(_, cause)| cause));
        if dead.len() > DOWN_MAX {
            let named: Vec<String> = dead[..DOWN_MAX]
                .iter()
                .map(|(it, _)| foreign(it.id.as_str()))
                .collect();
            let named = format!("{} and {} more", named.join(", "), dead.len() - DOWN_MAX);
            let since = since(&Vec::from_iter(dead.iter().map(|it| it.0)), facts);
            let (own, is_translated) = way_here(facts);
            causes.push(Cause::new(
                "hosts",
                codes::hosts_down(dead.len(), named, since, own, is_translated),
            ));
        } else {
            causes.extend(dead.into_iter().map(|(_, cause)| cause));
        }
    }
    flapping(facts, causes);
    silent(facts, causes);
    shared_ids(&others, facts, causes);
    clocks(&others, facts.address.advertised.ip(), causes);
}

pub(super) fn no_member_reached(others: &[&MemberStatus], facts: &Facts) -> Cause {
    let (own, is_translated) = way_here(facts);
    Cause::new(
        "",
        codes::no_member_reached(others.len(), since(others, facts), own, is_translated),
    )
}

/// Returns true if a member is missing because the member and this host refuse each other's messages. In that case, the
/// member's ports are open.
fn is_refused(member: &MemberStatus, facts: &Facts) -> bool {
    let refuses = |addr: SocketAddr| {
        let mut recent = facts
            .node
            .refused
            .iter()
            .filter(|it| it.silent_for < REFUSED_TIME);
        // A refusal belongs to the member if the member answers the TCP probe, or if the refusal has the member's node
        // tag. The tag is needed if the two hosts share no gossip key: they then have no tunnel, so the probe gets no
        // answer.
        let answers = facts.tcp.get(&addr) == Some(&TcpAnswer::Answers);
        recent.any(|it| it.addr == addr.ip() && (answers || it.node == Some(member.id.tag())))
    };
    member.addr.is_some_and(|it| {
        facts.mismatches.contains_key(&it.ip()) || is_silent(member) && refuses(it)
    })
}

/// Returns two values: the address at which missing hosts can reach this host, and true if a NAT translates that
/// address. The address is empty if this host is reachable only through WireGuard.
fn way_here(facts: &Facts) -> (String, bool) {
    let AddressFacts {
        advertised, state, ..
    } = &facts.address;
    match state.is_inner {
        true => (String::new(), false),
        false => (
            advertised.to_string(),
            state.host.find(advertised.ip()).is_none(),
        ),
    }
}

/// Returns a sentence ending that says for how long all `missing` hosts have been down. It is empty if that is unknown.
fn since(missing: &[&MemberStatus], facts: &Facts) -> String {
    let times = missing.iter().map(|it| facts.down_since.get(&it.id));
    let latest = times
        .collect::<Option<Vec<_>>>()
        .and_then(|it| it.into_iter().max());
    down_for(latest.map(|it| facts.unix_time.as_secs().saturating_sub(*it)))
}

/// Returns the command that joins the cluster of a member.
fn join_request(member: Option<SocketAddr>) -> String {
    let member = member.map_or("HOST".to_owned(), |addr| addr.to_string());
    // Percent-encode the brackets of an IPv6 address, because curl would expand them.
    let member = member.replace('[', "%5B").replace(']', "%5D");
    request(&format!("'http://localhost/join?members={member}'"))
}

/// Finds the nodes whose messages are refused because their settings differ, and returns their number.
fn refused(facts: &Facts, causes: &mut Vec<Cause>) -> usize {
    let refused = facts.node.refused.iter();
    let refused = refused.filter(|node| node.silent_for < REFUSED_TIME);
    // Ignore removed hosts, which keep trying to connect.
    let revoked = &facts.tables.revoked;
    let is_member = |ip| facts.others_at(ip).any(|it| !revoked.contains(&it.id));
    let refused = refused.filter(|it| !revoked.had_address(it.addr) || is_member(it.addr));
    // Skip a node that has taken a member's address, because the finding about that member already names the node.
    let is_displaced = |ip| {
        facts
            .tcp
            .iter()
            .any(|(at, it)| at.ip() == ip && *it == TcpAnswer::Displaced)
    };
    let is_complete = facts.others().next().is_some() && !facts.others().any(is_silent);
    let is_outdated = |ip| !is_member(ip) && facts.called.contains(&ip);
    let mut count = 0;
    for node in refused {
        let is_back = || facts.others_at(node.addr).any(|it| !is_silent(it));
        let cause = match facts.mismatches.contains_key(&node.addr) {
            true => {
                let is_stranger = !is_member(node.addr) && !revoked.is_empty();
                let host = facts.host(node.addr);
                let cause = match facts.mismatches[&node.addr] {
                    Mismatch::Theirs => codes::member_key_outdated(host, is_stranger),
                    Mismatch::Ours => codes::member_key_changed(host),
                };
                causes.push(Cause::new(node.addr, cause).about(Some(node.addr), &[]));
                count += 1;
                continue;
            }
            // Skip a host that has since joined again with a new token.
            false if node.is_key && !node.addr.is_loopback() && is_back() => {
                continue;
            }
            false if is_displaced(node.addr) => continue,
            false if is_complete && is_outdated(node.addr) => {
                causes.push(Cause::new(
                    node.addr,
                    codes::address_refuses(node.addr, &node.reason),
                ));
                continue;
            }
            false => {
                let has_members = facts.others().next().is_some();
                codes::messages_refused(facts.host(node.addr), &node.reason, has_members)
            }
        };
        causes.push(Cause::new(node.addr, cause));
        count += 1;
    }
    count
}

/// Returns the reason why a member does not answer, or `None` if it answers.
fn member_cause(member: &MemberStatus, facts: &Facts) -> Option<Cause> {
    let id = member.id.as_str();
    let since = since(&[member], facts);
    let Some(addr) = member.addr else {
        return Some(Cause::new(
            format!("{:?}", member.id),
            codes::host_missing(id, id, since),
        ));
    };
    let ip = addr.ip();
    let port = addr.port();
    let blocked = |closed: Protocol, open: Protocol| {
        let (action, command) = firewall::open_port(facts, closed, port);
        let [closed, open] = [closed, open].map(|it| it.name().to_uppercase());
        let cause = codes::gossip_port_blocked(id, ip, open, closed, port, action, command);
        (cause, vec![port])
    };
    // No firewall can block a port inside the tunnels, and the tunnels have their own findings.
    let is_tunnelled = facts.tunnelled.contains(&member.id);
    let (own, is_translated) = way_here(facts);
    let (cause, ports) = match (facts.tcp.get(&addr), is_silent(member)) {
        (Some(TcpAnswer::Displaced), true) => (
            codes::host_displaced(id, ip, since, own, is_translated),
            Vec::new(),
        ),
        (Some(TcpAnswer::AnswersOutside), true) => (codes::host_outside_tunnel(id, ip), Vec::new()),
        (Some(TcpAnswer::Answers), true)
            if is_tunnelled || facts.outsiders.contains(&member.id) =>
        {
            (codes::host_returning(id, ip), Vec::new())
        }
        (_, false) if is_tunnelled => return None,
        (Some(TcpAnswer::Answers), true) => match super::address::translated_anew(facts) {
            Some(cause) => return Some(cause),
            None => blocked(Protocol::Udp, Protocol::Tcp),
        },
        _ if is_unreachable(member, facts) => (codes::member_unreachable(id, ip, port), vec![port]),
        (Some(TcpAnswer::Refuses | TcpAnswer::Silent), false) => {
            blocked(Protocol::Tcp, Protocol::Udp)
        }
        (_, false) => return None,
        (Some(TcpAnswer::Refuses), true) => (codes::agent_stopped(id, ip, since), Vec::new()),
        (Some(TcpAnswer::Hangs), true) => (codes::agent_hangs(id, ip, since), Vec::new()),
        (Some(TcpAnswer::Silent) | None, true) => (
            codes::host_down(id, ip, since, own, is_translated),
            Vec::new(),
        ),
    };
    Some(Cause::new(format!("{:?}", member.id), cause).about(Some(ip), &ports))
}

/// Returns true if a member is up only because other members reach it.
fn is_unreachable(member: &MemberStatus, facts: &Facts) -> bool {
    let answer = member.addr.and_then(|addr| facts.tcp.get(&addr));
    let is_closed = matches!(answer, Some(TcpAnswer::Refuses | TcpAnswer::Silent));
    is_closed && !is_silent(member) && member.round_trip.is_none()
}

/// Finds the members that are declared down again and again.
fn flapping(facts: &Facts, causes: &mut Vec<Cause>) {
    let members = facts.members.iter();
    for member in members.filter(|it| it.state != MemberState::Left) {
        let count = facts.returns.get(&member.id).copied().unwrap_or(0);
        if count < RETURNS {
            continue;
        }
        let cause = match member.id == facts.me {
            true => codes::own_flapping(member.id.as_str(), count),
            false => codes::member_flapping(member.id.as_str(), count),
        };
        let cause = Cause::new(format!("{:?}", member.id), cause);
        causes.push(cause.about(member.addr.map(|it| it.ip()), &[]));
    }
}

/// Finds members that do not answer requests, and so block the creation of networks, services and addresses.
fn silent(facts: &Facts, causes: &mut Vec<Cause>) {
    for node in &facts.node.silent {
        // Skip unreachable members. They receive no requests, so the advice to restart them would not help.
        if facts
            .others()
            .any(|it| it.id == *node && is_unreachable(it, facts))
        {
            continue;
        }
        causes.push(Cause::new(
            format!("{node:?}"),
            codes::member_silent(node.as_str()),
        ));
    }
}

/// Finds live members that have the same id.
fn shared_ids(others: &[&MemberStatus], facts: &Facts, causes: &mut Vec<Cause>) {
    let me = facts.members.iter().filter(|member| member.id == facts.me);
    let mut up = Vec::from_iter(others.iter().copied().chain(me).filter(|it| !is_silent(it)));
    up.sort_by_key(|it| it.id.as_str());
    let by_name = up.chunk_by(|one, other| one.id.name() == other.id.name());
    for same in by_name.filter(|it| it.len() > 1) {
        let addrs = same
            .iter()
            .map(|it| it.addr.map(|addr| addr.to_string()).unwrap_or_default());
        let name = same[0].id.as_str();
        let mut addrs = Vec::from_iter(addrs);
        addrs.sort();
        causes.push(Cause::new(
            name,
            codes::node_id_shared(name, addrs.join(" and ")),
        ));
    }
}

/// Finds clocks that differ. If most members differ in the same direction, the clock of this host is wrong.
fn clocks(others: &[&MemberStatus], own: IpAddr, causes: &mut Vec<Cause>) {
    let known = others.iter().filter_map(|member| {
        let ahead = member.clock_ahead_ms?;
        Some((*member, ahead))
    });
    let known: Vec<(&MemberStatus, i64)> = known.collect();
    let seconds = |ahead: i64| ahead.unsigned_abs() / 1_000;
    let direction = |is_ahead| if is_ahead { "ahead of" } else { "behind" };
    for is_ahead in [true, false] {
        let differs = |ahead: i64| {
            ahead.unsigned_abs() >= CLOCK_MILLIS.unsigned_abs() && (ahead > 0) == is_ahead
        };
        let differing = known.iter().filter(|(_, ahead)| differs(*ahead));
        let differing: Vec<&(&MemberStatus, i64)> = differing.collect();
        if differing.len() > 1 && differing.len() * 2 > known.len() {
            let cause = codes::own_clock(seconds(differing[0].1), direction(!is_ahead));
            causes.push(Cause::new("", cause).about(Some(own), &[]));
            return;
        }
        for (member, ahead) in differing {
            let cause =
                codes::member_clock(member.id.as_str(), seconds(*ahead), direction(is_ahead));
            let cause = Cause::new(format!("{:?}", member.id), cause);
            causes.push(cause.about(member.addr.map(|it| it.ip()), &[]));
        }
    }
}

/// Names the tables that take the most memory.
fn nearly_full(facts: &Facts) -> Coded {
    let (used, limit) = (facts.node.memory, facts.node.memory_max);
    let mib = |bytes: usize| format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20));
    let large = facts.usages.iter().take(LARGEST_TABLES).enumerate();
    let large = large.filter(|(at, it)| *at == 0 || it.0.bytes >= used / 20);
    let named = large.map(|(_, (usage, network, table))| {
        format!(
            "table {} of network {} with {}, including {} for deleted entries",
            shown(table.as_str()),
            shown(network.as_str()),
            mib(usage.bytes),
            mib(usage.tombstone_bytes)
        )
    });
    let deletes = facts.usages.iter().map(|it| it.0.tombstone_bytes);
    let has_deletes = deletes.sum::<usize>() > used / 2;
    let largest = Vec::from_iter(named).join("; ");
    codes::memory_nearly_full((used + (1 << 19)) >> 20, limit >> 20, largest, has_deletes)
}

/// Finds causes in the state of this node and its tables.
pub(super) fn database(facts: &Facts, causes: &mut Vec<Cause>) {
    let node = &facts.node;
    let mut add = |subject: &str, cause| causes.push(Cause::new(subject, cause));
    if node.health_score > 0 {
        add("", codes::node_late(node.health_score));
    }
    let is_known = matches!(facts.address.state.trouble, Some(Trouble::NotStored(_)));
    if let Some(error) = node.store_error.as_ref().filter(|_| !is_known) {
        add("", super::machine::not_stored(error, facts));
    }
    if node.room() == 0 {
        add("", nearly_full(facts));
    }
    for (network, copies) in &facts.copies {
        let (id, has_down) = (network.as_str(), copies.has_down);
        add(
            id,
            codes::copies_missing(id, copies.up.len(), copies.wanted, has_down),
        );
    }
    // Only the tables of the cluster need the consent of this host.
    if node.unready.iter().any(|it| it.as_str() == CLUSTER) {
        add("", codes::own_not_ready());
    }
    for limit in &facts.limits {
        let metrics = "-s http://localhost/metrics | grep -E '^networkdb_(entries|table_memory)'";
        add(limit, codes::writes_refused(limit, request(metrics)));
    }
    for (network, sync) in facts.syncs.iter().filter(|(_, it)| it.elapsed >= SYNC_TIME) {
        let id = network.as_str();
        add(
            id,
            codes::first_sync_slow(id, sync.elapsed.as_secs(), sync.records),
        );
    }
    let differing = facts.differing.iter();
    for (network, time) in differing.filter(|(_, time)| *time >= DIFFERING_TIME) {
        let id = network.as_str();
        let request = get(&["networks", network.as_str(), "consistency"]);
        add(id, codes::peer_differs(id, time.as_secs(), request));
    }
}
