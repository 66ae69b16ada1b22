//! Connects a host that the members do not reach at its own address: one behind a NAT, or with another IP version.
//!
//! Such a host starts like any other. It sends a join request, and learns that the members do not reach it. It then starts again with an
//! inner address, and from then on gossips through WireGuard.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use overlay_sync::relay::paths::Path;

use super::nat::{self, Own, Verdict};
use super::{Outcome, Plan, Step};
use crate::fault::Coded;
use crate::membership::address::{HostView, Inner, Move};
use crate::membership::map::HostMap;
use crate::schedule::Pace;
use crate::sites::{self, Site};

/// First pause between two attempts at an address, and the longest ones while this host is alone and while it is not.
const PAUSE: Duration = Duration::from_secs(1);
const ALONE_PAUSE_MAX: Duration = Duration::from_secs(8);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Members that are asked for a copy in addition to the seeds, and those whose answers a new host waits for.
const ASKED_MAX: usize = 8;

/// The address of this host, and what limits its choice.
#[derive(Debug)]
pub(in crate::membership) struct Standing<'a> {
    pub(in crate::membership) address: SocketAddr,
    pub(in crate::membership) host: &'a HostView,
    /// The operator has not fixed the address, and the host can store another one.
    pub(in crate::membership) may_move: bool,
    /// A plain network that the host is in.
    pub(in crate::membership) plain: Option<&'a str>,
}

/// The memory of the join requests.
#[derive(Debug)]
pub(in crate::membership) struct Joining {
    phase: Phase,
    /// Results that the next plan judges.
    outcomes: Vec<Outcome>,
    /// `None` before the first lookup.
    seeds: Option<Vec<SocketAddr>>,
    /// The gossip address of the member at each address that has answered its last request.
    welcomed: BTreeMap<SocketAddr, SocketAddr>,
    /// The members that have given no reason for an inner address.
    cleared: BTreeSet<SocketAddr>,
    refusal: Option<Coded>,
    restart: Option<Move>,
}

/// The WireGuard device stays as it is until the host is running.
#[derive(Debug, PartialEq)]
enum Phase {
    /// It has an inner address, and may be a copy, whose handshake would take over the tunnels of its original.
    MayBeCopy,
    /// It is new, and has asked these members. Relays could make it a member that half works, before it knows that it needs an inner address.
    MayBeHidden(BTreeSet<SocketAddr>),
    Running,
}

impl Joining {
    pub(in crate::membership) fn new(is_inner: bool, may_be_hidden: bool) -> Self {
        Self {
            phase: match (is_inner, may_be_hidden) {
                (true, _) => Phase::MayBeCopy,
                (false, true) => Phase::MayBeHidden(BTreeSet::new()),
                (false, false) => Phase::Running,
            },
            outcomes: Vec::new(),
            seeds: None,
            welcomed: BTreeMap::new(),
            cleared: BTreeSet::new(),
            refusal: None,
            restart: None,
        }
    }

    /// Returns true while the WireGuard device must stay as it is.
    pub(in crate::membership) fn pauses_device(&self) -> bool {
        self.phase != Phase::Running
    }

    pub(super) fn note(&mut self, outcome: Outcome) {
        self.outcomes.push(outcome);
    }

    pub(super) fn plan(&mut self, map: &HostMap, standing: &Standing<'_>, plan: &mut Plan) {
        let Some(own) = &map.own_site else {
            return;
        };
        for outcome in std::mem::take(&mut self.outcomes) {
            self.judge(outcome, map, standing);
        }
        if self.phase == Phase::MayBeCopy && self.restart.is_none() {
            let sites = map.neighbours().iter().filter_map(|it| it.site.as_ref());
            return plan.add(Step::CheckCopy(
                sites
                    .flat_map(Site::join_addresses)
                    .take(ASKED_MAX)
                    .collect(),
            ));
        }
        let renumbered = own
            .next_number
            .map(|it| Move::To(Inner::new(it, standing.address.is_ipv6(), Vec::new())));
        match self.restart.clone().or(renumbered) {
            Some(restart) => plan.add(Step::Restart(restart)),
            None => self.plan_requests(map, &own.site, standing, plan),
        }
    }

    fn plan_requests(
        &mut self,
        map: &HostMap,
        site: &Site,
        standing: &Standing<'_>,
        plan: &mut Plan,
    ) {
        let (is_alone, peers) = (map.is_alone(), map.neighbours());
        if !is_alone {
            self.welcomed.clear();
        }
        if is_alone || self.seeds.is_none() {
            plan.add(Step::LookUpSeeds);
        }
        let own = Own {
            site,
            may_move: standing.may_move,
            is_alone,
            cleared: &self.cleared,
        };
        let pace = Pace {
            first: PAUSE,
            longest: if is_alone { ALONE_PAUSE_MAX } else { PAUSE_MAX },
        };
        let paths: BTreeMap<IpAddr, Path> =
            map.iter().filter_map(|it| it.tunnel.zip(it.path)).collect();
        for address in nat::to_call(peers, &paths, self.welcomed.values().copied()) {
            plan.add(Step::Call(address, Duration::ZERO, pace));
        }
        let live: Vec<SocketAddr> = map
            .others()
            .filter(|it| it.is_up())
            .filter_map(|it| it.address())
            .collect();
        let asked = nat::join_addresses(
            &own,
            peers,
            self.seeds.as_deref().unwrap_or_default(),
            &live,
        );
        asked.iter().for_each(|it| plan.add(Step::Join(*it, pace)));
        self.refusal.take_if(|_| asked.is_empty());
        plan.faults.extend(nat::troubles(
            &own,
            peers,
            &paths,
            !self.welcomed.is_empty(),
        ));
        plan.faults.extend(self.refusal.clone());
        if let Phase::MayBeHidden(tried) = &self.phase
            && self.seeds.is_some()
            && (asked.is_subset(tried) || tried.len() >= ASKED_MAX)
        {
            self.phase = Phase::Running;
        }
    }

    fn judge(&mut self, outcome: Outcome, map: &HostMap, standing: &Standing<'_>) {
        if let (
            Outcome::Answered(address, ..) | Outcome::Unanswered(address),
            Phase::MayBeHidden(tried),
        ) = (&outcome, &mut self.phase)
        {
            tried.insert(*address);
        }
        match outcome {
            Outcome::TablesChecked => {}
            Outcome::Seeds(seeds) => self.seeds = Some(seeds),
            Outcome::IsCopy(true) => self.restart = Some(Move::Copy(standing.address)),
            Outcome::IsCopy(false) => self.phase = Phase::Running,
            Outcome::NotRestarted => drop(self.restart.take_if(|it| matches!(it, Move::To(_)))),
            Outcome::Unanswered(address) => drop(self.welcomed.remove(&address)),
            Outcome::Answered(address, response, _) if map.site().is_some_and(|it| it.is_inner) => {
                self.welcomed.insert(address, response.address);
            }
            Outcome::Answered(address, response, numbers) => {
                match nat::verdict(standing, &response) {
                    Verdict::Stay => {
                        self.cleared.insert(address);
                        self.phase = Phase::Running;
                    }
                    Verdict::Refused(refusal) => self.refusal = Some(refusal),
                    Verdict::Move => {
                        let number = sites::free_number(map.me.tag(), numbers.into_iter());
                        let inner =
                            Inner::new(number, response.address.is_ipv6(), vec![response.address]);
                        self.restart.get_or_insert(Move::To(inner));
                    }
                }
            }
        }
    }
}
