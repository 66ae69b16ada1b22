//! Decides what this host does about itself and the others, from the [map](HostMap). Does no I/O.
//!
//! | file | decides |
//! |---|---|
//! | this one | the record and the key to publish, the entries about other hosts, and the lost hosts to call |
//! | `search` | the addresses at which this host looks for members |
//! | `reach` | what this host does if members cannot connect to it |
//! | `joining` | the join requests for `search` and `reach`, and the check whether this host is a clone |
//! | `nat` | the site of this host, and which paths are missing |
//! | `wireguard` | the configuration of the device |

mod joining;
pub(super) mod nat;
mod reach;
mod search;
mod wireguard;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use networkdb::NodeId;
use networkdb::internal::Epoch;
use networkdb::internal::node::NodeStatus;

pub(super) use self::joining::{Joining, Standing};
pub(super) use self::wireguard::{DeviceFacts, add_callers, gossip_mtu, plan_device};
use super::PERIOD;
use super::address::Move;
use super::join::Answer;
use super::map::HostMap;
use super::names::{Names, addresses_in};
use crate::fault::Coded;
use crate::hosts::life;
use crate::hosts::membership::map::Troubles;
use crate::schedule::{self, Pace};

/// Time for which a host's record must be stale before it is deleted. The host usually replaces the record within this
/// time.
const STALE_TIME: Duration = Duration::from_secs(10);

/// Interval between two calls to a host that the database does not reach by itself.
const CALL_PERIOD: Duration = Duration::from_secs(5);
/// Number of lost hosts that are called per period. With more hosts, the interval grows.
const CALLS_PER_PERIOD: usize = 4;

/// The pace of a step that only looks whether something has changed.
const EACH_PERIOD: Pace = Pace {
    first: PERIOD,
    longest: PERIOD,
};

/// The inputs of a plan: the map, and the state of this host that is not in the map.
#[derive(Debug)]
pub(super) struct Facts<'a> {
    pub(super) map: &'a HostMap,
    pub(super) status: &'a NodeStatus,
    /// This host is attached, and has read the tables of the hosts that answer.
    pub(super) is_ready: bool,
    /// This host knows that its tables are those of its cluster.
    pub(super) has_tables: bool,
    pub(super) is_leaving: bool,
    pub(super) can_expire: bool,
    pub(super) is_agent: bool,
    pub(super) is_record_outdated: bool,
    pub(super) key: KeyState,
    /// The seeds of this host, each as `HOST[:PORT]`.
    pub(super) seeds: &'a [String],
    /// The other members that this host was given, each as `HOST[:PORT]`.
    pub(super) contacts: &'a [String],
    pub(super) names: &'a Names,
    /// The address of this host and related facts. `None` unless this process is an agent with a site.
    pub(super) standing: Option<Standing<'a>>,
}

/// The state of the attestation of this host.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum KeyState {
    /// The table has the current attestation, or this host publishes no attestation.
    Current,
    Outdated,
    /// The host is revoked, and still has gossip keys of the cluster.
    Revoked,
}

/// An action of this host.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Step {
    /// Finds out whether this host has the tables of its cluster.
    CheckTables,
    PublishRecord,
    PublishKey,
    /// Replaces the gossip keys with a key that no other host has.
    Isolate,
    /// Sends a request to all hosts. A host that once answered late counts as silent until it answers a new request, so
    /// this step lets such a host count as responsive again.
    AskSilentHosts,
    /// Deletes a host's record that is from an earlier epoch of its node. A host that does not know the new epoch would
    /// trust that record. The duration is this host's extra delay, so that hosts take turns.
    DeleteRecord(NodeId, Epoch, Duration),
    Life(life::Step),
    /// Makes the database call a host repeatedly. The first call comes after the given delay.
    Call(SocketAddr, Duration, Pace),
    LookUp(Vec<String>, Pace),
    /// Asks members whether another process has this node's key.
    CheckCopy(Vec<SocketAddr>),
    Join(SocketAddr, Pace),
    /// Sends a join request for a host without a site, only to learn whether a person has removed this host.
    AskIfRemoved(SocketAddr),
    Restart(Move),
}

/// The result of a step.
#[derive(Debug)]
pub(super) enum Outcome {
    TablesChecked,
    /// True if a member has reached another process with this node's key.
    IsCopy(bool),
    Answered(Box<Answer>),
    Unanswered {
        at: SocketAddr,
        is_refused: bool,
    },
    /// The new address could not be stored, so this run continues.
    NotRestarted,
}

/// The steps by their keys, and what does not work.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) steps: BTreeMap<String, Step>,
    pub(super) faults: Vec<Coded>,
    pub(super) troubles: Troubles,
    /// Whether this host's site must be hidden, that is, reached only through the tunnels. `None` if that is not known.
    pub(super) is_hidden: Option<bool>,
}

/// The memory between two plans.
#[derive(Debug)]
pub(super) struct Planner {
    lives: life::Planner,
    /// True once the first check of the tables has finished. The record of this host needs the result of that check.
    has_checked_tables: bool,
    pub(super) joining: Joining,
}

impl Facts<'_> {
    fn addresses_of(&self, members: &[String]) -> Vec<SocketAddr> {
        addresses_in(self.names, members)
    }

    /// Returns true if the first lookup of each given member has finished or timed out.
    fn has_looked_up(&self) -> bool {
        self.seeds
            .iter()
            .chain(self.contacts)
            .all(|it| self.names.contains_key(it))
    }
}

impl Planner {
    pub(super) fn new(joining: Joining) -> Self {
        Self {
            lives: life::Planner::default(),
            has_checked_tables: false,
            joining,
        }
    }

    pub(super) fn plan(&mut self, facts: &Facts<'_>) -> Plan {
        let mut plan = Plan::default();
        match facts.key {
            KeyState::Current => {}
            KeyState::Outdated => plan.add(Step::PublishKey),
            KeyState::Revoked => plan.add(Step::Isolate),
        }
        // A revoked host sends nothing, because members would report its requests as a fault. A host that has left
        // sends nothing either, because contacting a member would make it join again.
        if facts.map.lives().is_revoked(&facts.map.me) || facts.status.has_left {
            return plan;
        }
        if facts.is_ready {
            self.plan_records(facts, &mut plan);
        }
        if facts.is_ready && !facts.is_leaving {
            let forwarding = facts.map.iter().filter(|it| it.is_forwarding);
            let forwarding = forwarding.filter_map(|it| it.id().cloned()).collect();
            let steps = self
                .lives
                .plan(facts.map.lives(), &forwarding, facts.status.uptime);
            steps.into_iter().for_each(|it| plan.add(Step::Life(it)));
            call_lost_hosts(facts, &mut plan);
        }
        search::look_up(facts, &mut plan);
        match facts
            .standing
            .as_ref()
            .filter(|_| facts.map.own_site.is_some())
        {
            Some(standing) => self.joining.plan(facts, standing, &mut plan),
            None if facts.is_ready => {
                search::call_contacts(facts, &mut plan);
                search::ask_if_removed(facts, &mut plan);
            }
            None => {}
        }
        plan
    }

    /// Takes the result of a step, for the next plan.
    pub(super) fn note(&mut self, outcome: Outcome) {
        match matches!(outcome, Outcome::TablesChecked) {
            true => self.has_checked_tables = true,
            false => self.joining.note(outcome),
        }
    }

    /// Returns true if no step waits for its time.
    pub(super) fn is_idle(&self) -> bool {
        self.lives.is_idle()
    }

    fn plan_records(&self, facts: &Facts<'_>, plan: &mut Plan) {
        if !facts.has_tables {
            plan.add(Step::CheckTables);
        }
        if facts.is_record_outdated && (facts.has_tables || self.has_checked_tables) {
            plan.add(Step::PublishRecord);
        }
        if !facts.status.silent.is_empty() {
            plan.add(Step::AskSilentHosts);
        }
        let mut turn = None;
        for (id, epoch) in facts.map.lives().stale_records() {
            plan.add(Step::DeleteRecord(
                id.clone(),
                epoch,
                *turn.get_or_insert_with(|| facts.map.lives().turn()),
            ));
        }
    }
}

impl Plan {
    /// Adds a step, in place of an earlier one for the same purpose.
    fn add(&mut self, step: Step) {
        let key = match &step {
            Step::Call(address, ..) => format!("call/{address}"),
            Step::Join(address, _) | Step::AskIfRemoved(address) => format!("join/{address}"),
            Step::Life(step) => format!("life/{}", step.key()),
            Step::CheckCopy(_) => "copy".to_owned(),
            Step::LookUp(..) => "names".to_owned(),
            Step::Restart(_) => "restart".to_owned(),
            Step::CheckTables
            | Step::PublishRecord
            | Step::PublishKey
            | Step::Isolate
            | Step::AskSilentHosts => format!("{step:?}"),
            Step::DeleteRecord(id, epoch, _) => format!("record/{}/{}", id.tag(), epoch.0),
        };
        self.steps.insert(key, step);
    }
}

impl Step {
    /// Returns the words that follow "this host cannot" in a fault, or `None` if a failure of the step is not a fault.
    pub(super) fn task(&self) -> Option<&'static str> {
        match self {
            Self::PublishRecord => Some("publish its own record"),
            Self::PublishKey | Self::Isolate => Some("publish its key"),
            Self::DeleteRecord(..) => Some("delete an outdated record of a host"),
            Self::Life(_) => Some("store which hosts are members"),
            Self::CheckTables
            | Self::AskSilentHosts
            | Self::Call(..)
            | Self::LookUp(..)
            | Self::CheckCopy(_)
            | Self::Join(..)
            | Self::AskIfRemoved(_)
            | Self::Restart(_) => None,
        }
    }
}

impl schedule::Step for Step {
    fn after(&self) -> Duration {
        if let Self::Call(_, after, _) = self {
            return *after;
        }
        if let Self::DeleteRecord(.., turn) = self {
            STALE_TIME + *turn
        } else {
            Duration::ZERO
        }
    }

    fn is_report(&self) -> bool {
        false
    }

    fn is_like(&self, _: &Self) -> bool {
        true
    }

    fn pace(&self) -> Option<Pace> {
        match self {
            Self::Call(.., pace) | Self::Join(_, pace) | Self::LookUp(_, pace) => Some(*pace),
            Self::AskIfRemoved(_) => Some(search::EAGER),
            Self::CheckTables | Self::AskSilentHosts => Some(EACH_PERIOD),
            Self::PublishRecord
            | Self::PublishKey
            | Self::Isolate
            | Self::DeleteRecord(..)
            | Self::Life(_)
            | Self::CheckCopy(_)
            | Self::Restart(_) => None,
        }
    }
}

/// Calls the hosts that the database has forgotten, and the address that this host had when it joined. Also calls the
/// hosts whose gossip key is outdated, because only a connection attempt shows whether they refuse this host.
fn call_lost_hosts(facts: &Facts<'_>, plan: &mut Plan) {
    let map = facts.map;
    let lives = facts.map.lives();
    let is_due = |id: &NodeId| {
        lives.is_forgotten(id)
            || map
                .get(id)
                .is_some_and(|it| it.has_primary_key == Some(false))
    };
    let mut all: Vec<SocketAddr> = lives
        .down()
        .filter(|(id, _)| is_due(id))
        .filter_map(|it| it.1)
        .collect();
    if facts.can_expire && lives.may_be_expired() {
        all.extend(lives.expired());
    }
    all.extend(lives.origin_to_call());
    all.retain(|address| {
        !map.iter()
            .any(|it| it.is_up() && it.address() == Some(*address))
    });
    // A change of the pace makes all calls due at once, so the pace changes only in powers of two.
    let turns = all.len().div_ceil(CALLS_PER_PERIOD).next_power_of_two();
    let pause = CALL_PERIOD * u32::try_from(turns).unwrap_or(u32::MAX);
    for address in all {
        plan.add(Step::Call(
            address,
            CALL_PERIOD,
            Pace {
                first: pause,
                longest: pause,
            },
        ));
    }
}
