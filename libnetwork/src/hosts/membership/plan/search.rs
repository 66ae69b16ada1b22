//! Decides where a host looks for members. Does no I/O.
//!
//! A host sends join requests to each address and name that it was given, until a live member has answered there. For
//! each missing host, it also tries the missing host's present and former addresses, the addresses at which that host
//! was seen, and this host's own former addresses. It does so even if other members are live. In a large cluster, only
//! some addresses are tried at a time, and only some hosts search at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use networkdb::internal::NodeTag;
use overlay_sync::{pace, relay};

use super::{Facts, Plan, Step};
use crate::hosts::membership::join::Answer;
use crate::hosts::membership::map::{HostEntry, HostMap, Troubles, TunnelTrouble};
use crate::hosts::membership::names::is_name;
use crate::hosts::sites::{Neighbour, Site};
use crate::schedule::Pace;

/// The pace of requests while a host is missing.
pub(super) const EAGER: Pace = Pace {
    first: Duration::from_secs(1),
    longest: Duration::from_secs(5),
};
/// The pace of requests to an unlikely address. It is also the pace of all requests while no host is missing.
pub(super) const CALM: Pace = Pace {
    longest: Duration::from_secs(60),
    ..EAGER
};

/// Largest number of addresses that are tried at the full [`EAGER`] pace. With more addresses, the pace slows down.
const EAGER_MAX: usize = 16;

/// Number of live members that search at the same time. Requests from all members would overload a slow host.
const SEARCHERS: usize = 10;

/// Time after the start within which a member normally answers its first probe. Until then, a host in a large cluster
/// does not search for members that are up.
const FIRST_PROBE_TIME: Duration = Duration::from_secs(10);

/// Time after which a fault is reported for a member that answers over TCP, but not through WireGuard. The time is
/// long, because WireGuard needs 20 s to replace a session that the peer has lost.
const BLOCKED_TIME: Duration = Duration::from_secs(30);
/// Replaces [`BLOCKED_TIME`] for a host that was never a member, and therefore has no old sessions.
const FIRST_BLOCKED_TIME: Duration = Duration::from_secs(6);

/// The results of the last join requests.
#[derive(Debug, Default)]
pub(super) struct Search {
    answered: BTreeMap<SocketAddr, Answered>,
    /// Addresses of other clusters.
    refused: BTreeSet<SocketAddr>,
    /// True if the tables have listed another host during this run. This is remembered because a node that leaves
    /// forgets the tables, while its WireGuard device keeps the old sessions.
    was_member: bool,
}

/// An address at which a member has answered.
#[derive(Debug)]
struct Answered {
    /// The member's gossip address.
    member: SocketAddr,
    /// Set while the member answers but the tunnel to it does not work. Holds the uptimes of the first and the last
    /// such answer in a row.
    without_tunnel: Option<(Duration, Duration)>,
}

impl Search {
    pub(super) fn note_answer(&mut self, answer: &Answer, facts: &Facts<'_>) {
        let member = answer.response.address;
        let now = facts.status.uptime;
        let is_broken = !answer.response.lacks_peer && works(facts.map, member.ip()) == Some(false);
        let before = self
            .answered
            .remove(&answer.at)
            .filter(|it| it.member == member);
        let since = before
            .and_then(|it| it.without_tunnel)
            .map_or(now, |it| it.0);
        let without_tunnel = is_broken.then_some((since, now));
        self.answered.insert(
            answer.at,
            Answered {
                member,
                without_tunnel,
            },
        );
        self.refused.remove(&answer.at);
    }

    pub(super) fn note_silence(&mut self, at: SocketAddr, is_refused: bool) {
        self.answered.remove(&at);
        self.refused.extend(is_refused.then_some(at));
    }

    /// Returns the address at which each member has answered, by its tunnel address. A LAN address is preferred.
    pub(super) fn answered(&self) -> BTreeMap<IpAddr, IpAddr> {
        let mut all: Vec<_> = self
            .answered
            .iter()
            .map(|(at, it)| (it.member.ip(), at.ip()))
            .collect();
        all.sort_by_key(|(member, at)| {
            (
                !crate::hosts::sites::is_public(*at),
                at != member,
                at.is_ipv4(),
            )
        });
        all.into_iter().collect()
    }

    /// Returns an address at which the member with a gossip address has answered.
    pub(super) fn place_of(&self, member: SocketAddr) -> Option<SocketAddr> {
        Some(*self.answered.iter().find(|it| it.1.member == member)?.0)
    }

    /// Returns the addresses for join requests, each with its pace.
    pub(super) fn addresses(&self, own: &Site, facts: &Facts<'_>) -> BTreeMap<SocketAddr, Pace> {
        let map = facts.map;
        let live = live_addresses(facts.map);
        let is_eager =
            misses_hosts(facts) || self.answered.values().any(|it| !live.contains(&it.member));
        let mut likely = facts.addresses_of(facts.seeds);
        let mut unlikely = Vec::new();
        let contacts = facts.addresses_of(facts.contacts).into_iter();
        likely.extend(contacts.filter(|it| misses_hosts(facts) || !self.refused.contains(it)));
        let given = likely.clone();
        let searches = searches(map.me.tag(), live.len(), facts.status.uptime);
        likely.extend(
            map.lives()
                .down()
                .filter_map(|it| it.1)
                .filter(|_| searches),
        );
        likely.extend(self.answered.keys());
        for (peer, site) in missing(facts).filter(|_| searches) {
            let sites = map
                .neighbours()
                .iter()
                .filter_map(|it| it.site.as_deref())
                .chain([own]);
            let observed = sites.filter_map(|it| Some(it.observed.get(&peer.tunnel.ip())?.ip()));
            likely.extend(site.join_addresses());
            likely.extend(facts.addresses_of(site.named_address().as_slice()));
            unlikely.extend(site.possible_addresses(own, observed));
        }
        // DHCP may have given a former address of this host to a missing host.
        let former = own.former.iter().filter(|_| map.has_down_hosts());
        unlikely.extend(former.map(|ip| SocketAddr::new(*ip, own.gossip_port)));
        let is_wanted = |at: &SocketAddr| {
            let is_own = own.addresses.contains(&at.ip()) && at.port() == own.gossip_port;
            let is_found = live.contains(self.answered.get(at).map_or(at, |it| &it.member));
            !is_own && !is_found && !relay::is_reserved(at.ip()) && own.has_version_of(at.ip())
        };
        let mut likely = in_turn(likely.into_iter().filter(is_wanted).collect(), facts);
        likely.extend(given.into_iter().filter(is_wanted));
        // Whenever the pace changes, all requests become due at once. To make that rare, round the factor that slows
        // the pace up to a power of two.
        let turns =
            u32::try_from(likely.len().div_ceil(EAGER_MAX).next_power_of_two()).unwrap_or(u32::MAX);
        let pace = match is_eager {
            true => Pace {
                longest: EAGER.longest * turns,
                ..EAGER
            },
            false => CALM,
        };
        let unlikely = in_turn(unlikely.into_iter().filter(is_wanted).collect(), facts);
        let unlikely = unlikely.into_iter().map(|it| (it, CALM));
        unlikely
            .chain(likely.into_iter().map(|it| (it, pace)))
            .collect()
    }

    /// Makes the database contact the hosts that are not live members, but that this host can reach now. The database's
    /// own attempts may have failed because no path to these hosts existed at that time.
    pub(super) fn call_hosts(&self, own: &Site, facts: &Facts<'_>, plan: &mut Plan) {
        let map = facts.map;
        let live = live_addresses(facts.map);
        let down = map.neighbours().iter().filter(|it| !it.is_up);
        let down = down.filter_map(|it| {
            Some(SocketAddr::new(
                it.tunnel.ip(),
                it.site.as_ref()?.gossip_port,
            ))
        });
        let has_path = |it: &SocketAddr| works(map, it.ip()) == Some(true);
        let is_direct = |it: &SocketAddr| {
            !own.has_inner_address()
                && !relay::is_inner(it.ip())
                && own
                    .addresses
                    .first()
                    .is_some_and(|own| own.is_ipv4() == it.is_ipv4())
        };
        let answered = self.answered.values().map(|it| it.member);
        let answered = answered.filter(|it| !live.contains(it) && (has_path(it) || is_direct(it)));
        for address in in_turn(down.filter(has_path).chain(answered).collect(), facts) {
            plan.add(Step::Call(address, Duration::ZERO, EAGER));
        }
    }

    /// Returns the members that answer over TCP, but not through WireGuard.
    pub(super) fn without_tunnels(&mut self, map: &HostMap) -> Troubles {
        let mut hosts = Troubles::new();
        self.was_member |= map.lives().has_stored_others();
        let time = if self.was_member {
            BLOCKED_TIME
        } else {
            FIRST_BLOCKED_TIME
        };
        for (at, answered) in &mut self.answered {
            let ip = answered.member.ip();
            answered
                .without_tunnel
                .take_if(|_| works(map, ip) == Some(true));
            if answered
                .without_tunnel
                .is_some_and(|(first, last)| last >= first + time)
                && let Some(peer) = map.neighbours().iter().find(|it| it.tunnel.ip() == ip)
            {
                let endpoint = SocketAddr::new(at.ip(), peer.tunnel.port());
                hosts
                    .entry(ip)
                    .or_insert(TunnelTrouble::AnswersAt(endpoint));
            }
        }
        hosts
    }
}

/// Looks up the seeds, the contacts and the names of missing hosts. An address is resolved once, a name repeatedly.
pub(super) fn look_up(facts: &Facts<'_>, plan: &mut Plan) {
    let is_eager = misses_hosts(facts) || !facts.has_tables;
    let is_repeated = is_eager || facts.standing.is_some() || !facts.contacts.is_empty();
    let given = facts.seeds.iter().chain(facts.contacts).cloned();
    let all = given.chain(missing(facts).filter_map(|(_, it)| it.named_address()));
    let due: BTreeSet<String> = all
        .filter(|it| !facts.names.contains_key(it) || is_repeated && is_name(it))
        .collect();
    if !due.is_empty() {
        plan.add(Step::LookUp(
            due.into_iter().collect(),
            if is_eager { EAGER } else { CALM },
        ));
    }
}

/// Makes the database call this host's contacts. It is used if this host cannot send join requests.
pub(super) fn call_contacts(facts: &Facts<'_>, plan: &mut Plan) {
    let pace = if misses_hosts(facts) { EAGER } else { CALM };
    for address in facts.addresses_of(facts.contacts) {
        if !facts
            .map
            .iter()
            .any(|it| it.is_up() && it.address() == Some(address))
        {
            plan.add(Step::Call(address, Duration::ZERO, pace));
        }
    }
}

/// Queries the hosts that are down for a removal of this host, while this agent reaches no member.
pub(super) fn ask_if_removed(facts: &Facts<'_>, plan: &mut Plan) {
    if facts.is_agent && facts.map.is_alone() {
        let down = facts.map.lives().down().filter_map(|it| it.1);
        for address in in_turn(down.collect(), facts) {
            plan.add(Step::AskIfRemoved(address));
        }
    }
}

/// Returns whether the tunnel to a peer works, `None` if that is not known.
fn works(map: &HostMap, peer: IpAddr) -> Option<bool> {
    map.iter()
        .find_map(|it| it.path.filter(|_| it.tunnel == Some(peer)))?
        .works
}

fn misses_hosts(facts: &Facts<'_>) -> bool {
    facts.map.is_alone() || facts.map.has_down_hosts()
}

/// Returns the gossip addresses of the live members. The list is empty while no member answers this host's probes.
fn live_addresses(map: &HostMap) -> Vec<SocketAddr> {
    let is_alone = map.is_alone();
    map.others()
        .filter(|it| !is_alone && it.is_up())
        .filter_map(HostEntry::address)
        .collect()
}

fn is_large(map: &HostMap) -> bool {
    pace::is_large(map.entries.len())
}

/// Returns true while it is this host's turn to search for missing hosts. `live` is the number of live members.
fn searches(me: NodeTag, live: usize, uptime: Duration) -> bool {
    let turn =
        me.0.wrapping_add(uptime.as_secs() / EAGER.longest.as_secs());
    turn.is_multiple_of((live / SEARCHERS).max(1) as u64)
}

/// Returns the subset of `all` that this host tries now. Different hosts try different subsets.
fn in_turn(all: BTreeSet<SocketAddr>, facts: &Facts<'_>) -> BTreeSet<SocketAddr> {
    if !is_large(facts.map) || all.len() <= EAGER_MAX {
        return all;
    }
    // Select the subset by a hash of the time. A host searches only in every n-th time slot (see `searches`). If the
    // subsets simply rotated with the slots, the host could get the same subset each time, and never try the others.
    let time = facts.status.uptime.as_secs() / EAGER.longest.as_secs();
    let turn = BuildHasherDefault::<DefaultHasher>::new().hash_one((facts.map.me.tag().0, time));
    let turn =
        usize::try_from(turn % all.len().div_ceil(EAGER_MAX) as u64).expect("less than a length");
    all.into_iter()
        .skip(turn * EAGER_MAX)
        .take(EAGER_MAX)
        .collect()
}

fn missing<'a>(facts: &Facts<'a>) -> impl Iterator<Item = (&'a Neighbour, &'a Site)> {
    let map = facts.map;
    let is_alone = map.is_alone() && (!is_large(map) || facts.status.uptime >= FIRST_PROBE_TIME);
    let missing = map
        .neighbours()
        .iter()
        .filter(move |it| is_alone || !it.is_up);
    missing.filter_map(|it| Some((it, it.site.as_deref()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_hosts_search_at_a_time_and_each_has_its_turn() {
        for (live, at_a_time) in [(1, 1), (19, 19), (100, 10), (300, 10)] {
            let mut all = BTreeSet::new();
            for turn in 0..30 {
                let some = (0..live)
                    .filter(|it| searches(NodeTag(*it as u64), live, EAGER.longest * turn));
                assert_eq!(some.clone().count(), at_a_time);
                all.extend(some);
            }
            assert_eq!(all.len(), live);
        }
    }
}
