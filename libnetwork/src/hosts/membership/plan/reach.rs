//! Finds out whether the members can connect to this host, both at the host's start and later. Decides what the host
//! does if they cannot. Does no I/O.
//!
//! In a *test*, a member that gets a join request of this host tries to connect back, and reports the result in its
//! answer. An *inner address* exists only inside the WireGuard tunnels. A host that *takes* one uses it in place of its
//! real address, so the members reach it through the tunnels.
//!
//! | observation | consequence |
//! |---|---|
//! | a NAT translates the host's private address, or the cluster has another IP version | The host takes an inner address, and keeps it. |
//! | the host's router has a new address, and forwards the ports | The host takes that address. |
//! | anything else keeps a member out, such as a firewall or a VPN | The host is *hidden* while that lasts: it keeps its address, and gossips in the tunnels. |

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use overlay_sync::pace::{Pace, Turn};
use overlay_sync::relay::is_inner;

use super::search::Search;
use super::{Facts, Standing};
use crate::fault::{Coded, codes};
use crate::hosts::membership::address::{HostView, Inner, Move};
use crate::hosts::membership::join::Answer;
use crate::hosts::sites::{self, Site, is_public, usual_subnet};

/// Interval between two tests of whether the members can connect to this host.
const TEST_PERIOD: Duration = Duration::from_secs(15);
/// Replaces [`TEST_PERIOD`] in a cluster without encryption.
const PLAIN_TEST_PERIOD: Duration = Duration::from_secs(60);

/// The consequence of an answer, for a host without an inner address.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
enum Verdict {
    /// The two hosts can connect to each other.
    Reached,
    /// The member has not tried, or only the operator can help.
    #[default]
    Stay,
    Hide,
    /// The host takes an inner address.
    Move,
    /// The host takes the new address of its router.
    Follow(IpAddr),
    /// The host needs the tunnels, but cannot use them. The field has the reason.
    Refused(Coded),
}

/// The results of the tests.
#[derive(Debug, Default)]
pub(super) struct Reach {
    /// The result of the last test by each member, keyed by the member's gossip address.
    reports: BTreeMap<SocketAddr, Report>,
    /// Whether this host must be hidden. `None` until an answer has decided that.
    pub(super) is_hidden: Option<bool>,
    /// The address of the member whose test is pending.
    testing: Option<SocketAddr>,
    /// A counter that selects the next member to test, so that the members take turns.
    tests: usize,
    /// The uptime at the last test.
    tested_at: Duration,
    /// The addresses of this host when a test was last considered.
    own: Vec<IpAddr>,
}

#[derive(Debug)]
struct Report {
    /// The address at which the member has answered.
    at: SocketAddr,
    /// The accepted verdict. `None` until an answer has given a verdict that is certain.
    verdict: Option<Verdict>,
    /// True if the last answer gave a different verdict, which the next answer must confirm. A single lost connection
    /// proves nothing.
    is_doubted: bool,
}

impl Reach {
    /// Judges an answer to a join request. Returns the move to another address that the answer calls for, if any.
    pub(super) fn note_answer(
        &mut self,
        answer: &Answer,
        own: &Site,
        facts: &Facts<'_>,
        standing: &Standing<'_>,
    ) -> Option<Move> {
        let map = facts.map;
        let is_given = [facts.seeds, facts.contacts]
            .iter()
            .any(|it| facts.addresses_of(it).contains(&answer.at));
        let at = answer.at;
        let member = answer.response.address;
        let verdict = verdict(answer, is_given, own, standing);
        self.testing.take_if(|it| *it == at);
        let report = self.reports.entry(member).or_insert(Report {
            at,
            verdict: None,
            is_doubted: false,
        });
        // Keep the verdict if the member has not tested this host.
        if answer.response.is_reached.is_none() && report.verdict == Some(Verdict::Hide) {
            return None;
        }
        let is_certain = match (&verdict, &report.verdict) {
            (Verdict::Reached | Verdict::Stay, _) | (Verdict::Move | Verdict::Refused(_), None) => {
                true
            }
            (_, None) => standing.is_new || report.is_doubted,
            (new, Some(old)) => new == old || report.is_doubted,
        };
        report.at = at;
        report.is_doubted = !is_certain;
        if !is_certain {
            return None;
        }
        let was_obstacle = report.verdict.replace(verdict.clone()) == Some(Verdict::Hide);
        match verdict {
            Verdict::Reached | Verdict::Hide => self.is_hidden = Some(self.has_obstacle()),
            Verdict::Stay if was_obstacle => self.is_hidden = Some(self.has_obstacle()),
            Verdict::Stay | Verdict::Refused(_) => {}
            Verdict::Follow(ip) => return Some(Move::Translated(ip)),
            Verdict::Move => {
                let known = map.iter().filter_map(|it| Some(it.site.as_ref()?.number));
                let taken = known
                    .filter(|it| *it != own.number)
                    .chain(answer.numbers.iter().copied());
                let number = sites::free_number(map.me.tag(), taken);
                return Some(Move::To(Inner::new(number, member.is_ipv6(), vec![member])));
            }
        }
        None
    }

    pub(super) fn note_silence(&mut self, at: SocketAddr) {
        self.testing.take_if(|it| *it == at);
        for report in self.reports.values_mut().filter(|it| it.at == at) {
            report.is_doubted = false;
            report
                .verdict
                .take_if(|it| matches!(it, Verdict::Refused(_)));
        }
    }

    /// Returns true if an answer has shown that this host keeps its address.
    pub(super) fn stays(&self) -> bool {
        let mut verdicts = self.reports.values().filter_map(|it| it.verdict.as_ref());
        verdicts.any(|it| matches!(it, Verdict::Reached | Verdict::Stay | Verdict::Hide))
    }

    pub(super) fn faults(&self) -> impl Iterator<Item = Coded> {
        let refusal = |it: &Report| match it.verdict.clone()? {
            Verdict::Refused(refusal) => Some(refusal),
            Verdict::Reached
            | Verdict::Stay
            | Verdict::Hide
            | Verdict::Move
            | Verdict::Follow(_) => None,
        };
        self.reports.values().find_map(refusal).into_iter()
    }

    /// Returns the addresses of the members that must test this host now.
    pub(super) fn addresses(
        &mut self,
        search: &Search,
        facts: &Facts<'_>,
        standing: &Standing<'_>,
    ) -> Vec<SocketAddr> {
        let map = facts.map;
        let own = standing.address.ip();
        let had_obstacle = self.has_obstacle();
        let is_member = |address: SocketAddr| {
            map.others()
                .any(|it| !it.has_left() && it.address() == Some(address))
        };
        self.reports
            .retain(|it, _| is_member(*it) || search.place_of(*it).is_some());
        if had_obstacle && !self.has_obstacle() {
            self.is_hidden = Some(false);
        }
        let live = map.neighbours().iter().filter(|it| it.is_up);
        let live = live.filter_map(|peer| {
            let site = peer.site.as_ref()?;
            let member = SocketAddr::new(peer.tunnel.ip(), site.gossip_port);
            let at = search
                .place_of(member)
                .or((!site.is_inner).then_some(member))?;
            Some((member, at))
        });
        let live: Vec<(SocketAddr, SocketAddr)> = live.collect();
        let is_hidden = map.site().is_some_and(|it| it.is_inner);
        self.start_test(&live, is_hidden, facts.status.uptime, standing);
        // A private address needs a test even if the member is live, because the member may reach this host only
        // through a relay.
        let is_untested = |member: &SocketAddr| {
            standing.may_move
                && !is_public(own)
                && !usual_subnet(own).contains(&member.ip())
                && !self.reports.contains_key(member)
        };
        let untested = live.iter().filter(|it| is_untested(&it.0)).map(|it| it.1);
        let is_open = |it: &&Report| {
            it.is_doubted
                || !matches!(
                    it.verdict,
                    Some(Verdict::Reached | Verdict::Stay | Verdict::Hide)
                )
        };
        let open = self.reports.values().filter(is_open).map(|it| it.at);
        untested.chain(open).chain(self.testing).collect()
    }

    /// Selects the next member that tests whether it can connect to this host. A test starts after each period, and
    /// after a change of this host's addresses.
    ///
    /// A test costs 5 kB of traffic. A member is therefore skipped if it has connected to this host within the period,
    /// which already proves that it can. Such connections are common, because members connect to collect findings.
    fn start_test(
        &mut self,
        live: &[(SocketAddr, SocketAddr)],
        is_hidden: bool,
        now: Duration,
        standing: &Standing<'_>,
    ) {
        let period = if standing.encrypts {
            TEST_PERIOD
        } else {
            PLAIN_TEST_PERIOD
        };
        let own = outer_addresses(standing.host);
        let has_changed = !self.own.is_empty() && self.own != own;
        self.own = own;
        let pause = Pace::every(period).pause(Turn::among(live.len() + 1, true));
        if !has_changed && now < self.tested_at + pause {
            return;
        }
        let needs_test = |(member, at): &&(SocketAddr, SocketAddr)| {
            let age = standing.last_connections.get(&member.ip());
            has_changed || is_hidden || member != at || age.is_none_or(|it| *it >= period)
        };
        // Each host begins with a different member, to spread the load.
        let first = live.partition_point(|it| it.0 < standing.address) + self.tests;
        let mut turns = (0..live.len()).map(|it| (it, &live[(first + it) % live.len()]));
        if let Some((skipped, (_, at))) = turns.find(|it| needs_test(&it.1)) {
            self.testing = Some(*at);
            self.tests = self.tests + skipped + 1;
            self.tested_at = now;
        }
    }

    fn has_obstacle(&self) -> bool {
        self.reports
            .values()
            .any(|it| it.verdict == Some(Verdict::Hide))
    }
}

fn outer_addresses(host: &HostView) -> Vec<IpAddr> {
    let outer = host.addresses.iter().filter(|it| !it.is_for_guests());
    outer.map(|it| it.net.addr()).collect()
}

/// Judges an answer. `is_given` is true if the operator has named the address that answered.
fn verdict(answer: &Answer, is_given: bool, site: &Site, standing: &Standing<'_>) -> Verdict {
    let response = &answer.response;
    let own = standing.address.ip();
    let host = standing.host;
    let member = response.address.ip();
    let source = response.source;
    let is_unreached = response.is_reached == Some(false);
    let is_translated = host.find(source).is_none();
    let has_address = host.find(own).is_some();
    // Never follow the router back to one of this host's former addresses. A host with two uplinks would otherwise keep
    // switching between their addresses.
    let is_new_router =
        is_translated && (is_public(source) || !is_public(own)) && !site.former.contains(&source);
    if is_unreached && response.is_reached_at_source && is_new_router {
        return Verdict::Follow(source);
    }
    // This host has reached the member over an IP version other than that of its own gossip address, so this host can
    // use both versions. It keeps its address, unless the operator has told it to join this member. Otherwise a single
    // new host with the other IP version would make every host of the cluster change its address.
    if !is_given
        && [member, answer.at.ip()]
            .iter()
            .all(|it| it.is_ipv4() != own.is_ipv4())
    {
        return Verdict::Stay;
    }
    if let Some(local) = host
        .find(own)
        .filter(|_| !standing.may_move && own.is_ipv4() != member.is_ipv4())
    {
        return Verdict::Refused(codes::ip_version_differs(member, &local.interface));
    }
    let may_hide = response.encrypts && response.unable.is_none();
    // A private address is ambiguous, because another site can have the same one.
    let is_ambiguous = is_unreached && is_translated && has_address && !is_public(own);
    let is_behind_vpn =
        is_unreached && is_translated && has_address && is_public(own) && response.unable.is_none();
    let is_in_lan =
        !is_public(answer.at.ip()) && host.is_on_link(answer.at.ip()) && !host.is_on_link(member);
    let is_neighbour = standing.is_new
        && is_in_lan
        && !is_public(own)
        && (answer.is_astray || may_hide && is_public(member) && !is_inner(member));
    let needs_inner = own.is_ipv4() != member.is_ipv4()
        || is_ambiguous
        || is_neighbour
        || is_unreached && is_translated && !may_hide;
    match (&response.unable, standing.plain) {
        (Some(hosts), _) if needs_inner && standing.may_move => {
            Verdict::Refused(codes::inner_address_refused(hosts, source))
        }
        // Refuse the move, because an inner address would cut off the unencrypted network that this host is in.
        (None, Some(network)) if needs_inner && standing.may_move => {
            Verdict::Refused(codes::inner_address_needs_encryption(member, network))
        }
        _ if needs_inner && standing.may_move => Verdict::Move,
        _ if (is_unreached || answer.is_astray) && may_hide && !is_ambiguous || is_behind_vpn => {
            Verdict::Hide
        }
        // The member cannot advertise an address of the other IP version instead.
        _ if answer.is_astray && answer.at.is_ipv4() == member.is_ipv4() => {
            Verdict::Refused(codes::member_address_unreachable(answer.at.ip(), member))
        }
        _ if response.is_reached == Some(true) => Verdict::Reached,
        _ => Verdict::Stay,
    }
}

#[cfg(test)]
mod tests;
