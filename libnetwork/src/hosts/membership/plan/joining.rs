//! Plans the join requests that the modules `search` and `reach` need, and passes the answers on to these modules.
//!
//! A host behind a NAT starts like any other host. The first answer tells it that the members cannot reach it. The host
//! then restarts with an *inner address*, which exists only inside the tunnels, and gossips through WireGuard.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::reach::Reach;
use super::search::{EAGER, Search};
use super::{Facts, Outcome, Plan, Step, nat};
use crate::hosts::membership::address::{HostView, Inner, Move};
use crate::hosts::sites::Site;

/// Limit on the members that a starting host consults. The check for a clone asks at most this many further addresses,
/// and a new host waits for at most this many answers.
const ASKED_MAX: usize = 8;

/// The address of this host, and the facts that limit the choice of another address.
#[derive(Debug)]
pub(in crate::hosts::membership) struct Standing<'a> {
    pub(in crate::hosts::membership) address: SocketAddr,
    pub(in crate::hosts::membership) host: &'a HostView,
    /// The operator has not fixed the address, and the host can store another one.
    pub(in crate::hosts::membership) may_move: bool,
    /// The host is joining its cluster for the first time.
    pub(in crate::hosts::membership) is_new: bool,
    /// The cluster has an encrypted network, or encrypts the next one.
    pub(in crate::hosts::membership) encrypts: bool,
    /// For each remote address, the time since it last connected to this host outside of the tunnels.
    pub(in crate::hosts::membership) last_connections: BTreeMap<IpAddr, Duration>,
    /// The name of an unencrypted network that the host is in, if there is such a network.
    pub(in crate::hosts::membership) plain: Option<&'a str>,
}

/// The memory of the join requests.
#[derive(Debug)]
pub(in crate::hosts::membership) struct Joining {
    phase: Phase,
    /// Results that the next plan judges.
    outcomes: Vec<Outcome>,
    search: Search,
    reach: Reach,
    restart: Option<Move>,
}

/// The progress of the start. The WireGuard device is not changed before `Running`.
#[derive(Debug, PartialEq)]
enum Phase {
    /// The host has an inner address, and may be a clone. The WireGuard handshake of a clone would take over the
    /// tunnels of its original.
    MayBeCopy,
    /// The host is new, and has asked these members. It may still turn out to need an inner address. If WireGuard ran
    /// already, relays could make the host a half-working member before that is decided.
    MayBeHidden(BTreeSet<SocketAddr>),
    Running,
}

impl Joining {
    pub(in crate::hosts::membership) fn new(is_inner: bool, may_be_hidden: bool) -> Self {
        Self {
            phase: match (is_inner, may_be_hidden) {
                (true, _) => Phase::MayBeCopy,
                (false, true) => Phase::MayBeHidden(BTreeSet::new()),
                (false, false) => Phase::Running,
            },
            outcomes: Vec::new(),
            search: Search::default(),
            reach: Reach::default(),
            restart: None,
        }
    }

    /// Returns true while the WireGuard device must stay as it is.
    pub(in crate::hosts::membership) fn pauses_device(&self) -> bool {
        self.phase != Phase::Running
    }

    /// Returns true if the host is about to take another address, or awaits the answers that decide whether it must.
    pub(in crate::hosts::membership) fn is_choosing_address(&self) -> bool {
        matches!(self.phase, Phase::MayBeHidden(_)) || self.restart.is_some()
    }

    pub(super) fn note(&mut self, outcome: Outcome) {
        self.outcomes.push(outcome);
    }

    /// Returns the address at which each member has answered, by its tunnel address.
    pub(in crate::hosts::membership) fn answered(&self) -> BTreeMap<IpAddr, IpAddr> {
        self.search.answered()
    }

    pub(super) fn plan(&mut self, facts: &Facts<'_>, standing: &Standing<'_>, plan: &mut Plan) {
        let Some(own) = &facts.map.own_site else {
            return;
        };
        for outcome in std::mem::take(&mut self.outcomes) {
            self.judge(outcome, &own.site, facts, standing);
        }
        if self.phase == Phase::MayBeCopy && self.restart.is_none() {
            let sites = facts
                .map
                .neighbours()
                .iter()
                .filter_map(|it| it.site.as_deref());
            let mut members: Vec<_> = sites
                .flat_map(Site::join_addresses)
                .take(ASKED_MAX)
                .collect();
            members.extend(
                [facts.seeds, facts.contacts]
                    .map(|it| facts.addresses_of(it))
                    .concat(),
            );
            if facts.has_looked_up() {
                plan.add(Step::CheckCopy(members));
            }
            return;
        }
        let renumbered = own
            .next_number
            .map(|it| Move::To(Inner::new(it, standing.address.is_ipv6(), Vec::new())));
        match self.restart.clone().or(renumbered) {
            Some(restart) => plan.add(Step::Restart(restart)),
            None => self.plan_requests(&own.site, facts, standing, plan),
        }
    }

    fn plan_requests(
        &mut self,
        own: &Site,
        facts: &Facts<'_>,
        standing: &Standing<'_>,
        plan: &mut Plan,
    ) {
        let mut asked = self.search.addresses(own, facts);
        if !own.has_inner_address() {
            for address in self.reach.addresses(&self.search, facts, standing) {
                asked.entry(address).or_insert(EAGER);
            }
            plan.is_hidden = self.reach.is_hidden;
        }
        asked
            .iter()
            .for_each(|(at, pace)| plan.add(Step::Join(*at, *pace)));
        self.search.call_hosts(own, facts, plan);
        plan.troubles = self.search.without_tunnels(facts.map);
        let broken = facts
            .map
            .iter()
            .filter(|it| it.path.is_some_and(|it| it.works == Some(false)));
        // Report only hosts that are known as nodes, because a member with an old copy of the tables can introduce the
        // key of a host that was removed long ago.
        let broken: BTreeSet<IpAddr> = broken
            .filter(|it| it.member.is_some() || !facts.has_tables)
            .filter_map(|it| it.tunnel)
            .filter(|it| !plan.troubles.contains_key(it))
            .collect();
        if !broken.is_empty() {
            plan.troubles
                .extend(nat::missing_paths(own, facts.map.neighbours(), |it| {
                    broken.contains(&it)
                }));
        }
        plan.faults.extend(self.reach.faults());
        if let Phase::MayBeHidden(tried) = &self.phase {
            let has_tried_all = facts.has_looked_up() && asked.keys().all(|it| tried.contains(it));
            if has_tried_all || tried.len() >= ASKED_MAX || self.reach.stays() {
                self.phase = Phase::Running;
            }
        }
    }

    fn judge(&mut self, outcome: Outcome, own: &Site, facts: &Facts<'_>, standing: &Standing<'_>) {
        let tried = match outcome {
            Outcome::TablesChecked => return,
            Outcome::IsCopy(true) => return self.restart = Some(Move::Copy(standing.address)),
            Outcome::IsCopy(false) => return self.phase = Phase::Running,
            Outcome::NotRestarted => {
                return drop(self.restart.take_if(|it| !matches!(it, Move::Copy(_))));
            }
            Outcome::Unanswered { at, is_refused } => {
                self.search.note_silence(at, is_refused);
                self.reach.note_silence(at);
                at
            }
            Outcome::Answered(answer) => {
                self.search.note_answer(&answer, facts);
                if !own.has_inner_address() {
                    let restart = self.reach.note_answer(&answer, own, facts, standing);
                    self.restart = self.restart.take().or(restart);
                }
                answer.at
            }
        };
        if let Phase::MayBeHidden(all) = &mut self.phase {
            all.insert(tried);
        }
    }
}
