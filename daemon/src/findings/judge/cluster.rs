//! Findings about the cluster and about the database of this node.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use libnetwork::fault::{Coded, shown};
use libnetwork::hosts::membership::address::Trouble;
use libnetwork::keys::rotation::Mismatch;
use libnetwork::store::CLUSTER;
use networkdb::internal::engine::{MemberState, MemberStatus};
use overlay_sync::relay::is_inner;

use crate::findings::codes;
use crate::findings::facts::{Facts, TcpAnswer, is_silent};
use crate::findings::requests::{get, request};
use crate::findings::tracker::Cause;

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
        causes.push(Cause::new("", codes::node_left(request)));
        return;
    }
    let refused = refused(facts, causes);
    let others: Vec<&MemberStatus> = facts.others().filter(|it| !is_refused(it, facts)).collect();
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
    }
    super::peers::causes(facts, causes);
    flapping(facts, causes);
    shared_ids(&others, facts, causes);
    clocks(&others, facts.address.advertised.ip(), causes);
}

/// Returns true if a member is missing because the member and this host refuse each other's messages. In that case, the
/// member's ports are open.
pub(super) fn is_refused(member: &MemberStatus, facts: &Facts) -> bool {
    let refuses = |addr: SocketAddr| {
        let mut recent = facts
            .node
            .refused
            .iter()
            .filter(|it| it.silent_for < REFUSED_TIME);
        // A refusal belongs to the member if the member answers the TCP probe, or if the refusal has the member's node
        // tag. The tag is needed if the two hosts share no gossip key: they then have no tunnel, so the probe gets no
        // answer.
        let answers = facts.tcp_of(member) == Some(TcpAnswer::Answers);
        recent.any(|it| it.addr == addr.ip() && (answers || it.node == Some(member.id.tag())))
    };
    member.addr.is_some_and(|it| {
        facts.mismatches.contains_key(&it.ip()) || is_silent(member) && refuses(it)
    })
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
            .any(|(at, it)| at.addr.ip() == ip && *it == TcpAnswer::Displaced)
    };
    let has_members = facts.others().next().is_some();
    let is_complete = has_members && !facts.others().any(is_silent);
    let is_outdated = |ip| !is_member(ip) && facts.called.contains(&ip);
    let mut count = 0;
    for node in refused {
        let ip = node.addr;
        // Skip a host that has since joined again with a new token.
        let has_new_token =
            || node.is_key && !ip.is_loopback() && facts.others_at(ip).any(|it| !is_silent(it));
        if let Some(mismatch) = facts.mismatches.get(&ip) {
            let is_stranger = !is_member(ip) && !revoked.is_empty();
            let cause = match mismatch {
                Mismatch::Theirs => codes::member_key_outdated(facts.host(ip), is_stranger),
                Mismatch::Ours => codes::member_key_changed(facts.host(ip)),
            };
            causes.push(Cause::new(ip, cause).about(Some(ip), &[]));
            count += 1;
        } else if has_new_token() || is_displaced(ip) {
            continue;
        } else if is_complete && is_outdated(ip) {
            causes.push(Cause::new(ip, codes::address_refuses(ip, &node.reason)));
        } else {
            let cause = codes::messages_refused(facts.host(ip), &node.reason, has_members);
            causes.push(Cause::new(ip, cause));
            count += 1;
        }
    }
    count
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
            true => codes::own_flapping(count),
            false => codes::member_flapping(member.id.as_str(), count),
        };
        let cause = Cause::new(format!("{:?}", member.id), cause);
        causes.push(cause.about(member.addr.map(|it| it.ip()), &[]));
    }
}

/// Adds a note for each drained host. An operator works on such a host, so its outages are no faults.
pub(super) fn drained(facts: &Facts, causes: &mut Vec<Cause>) {
    for host in facts
        .members
        .iter()
        .filter(|it| it.state != MemberState::Left)
    {
        if let Some(name) = facts.drained.get(&host.id.tag()) {
            let note = match is_silent(host) {
                true => codes::drained_host_down(host.id.as_str(), name),
                false => codes::host_drained(host.id.as_str(), name),
            };
            causes.push(Cause::new(&host.id, note).about(host.addr.map(|it| it.ip()), &[]));
        }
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
