//! Merges the events of many hosts into one list, in which each event appears once. Does no I/O.
//!
//! Events have no common id, because hosts do not talk about them. Two hosts have seen the same event if kind and subject are
//! equal and the times are close. One host never sees an event twice, which keeps repetitions apart.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use super::event::clean;
use crate::api::events::{Event, EventKind as Kind};

/// Time within which all hosts notice an event.
const SPREAD_MS: u64 = 30_000;
/// The same for the readiness of a service. Hosts outside its network learn of a stopped container two minutes later.
pub(crate) const SPREAD_MAX_MS: u64 = 180_000;

/// An event with the hosts that have seen it.
#[derive(Debug)]
struct Merged<'a> {
    event: Event,
    /// The number of sightings of each host. Each node id comes with `is_command`, because a host records its own command and then
    /// sees the effect.
    witnesses: BTreeMap<(&'a str, bool), u64>,
}

/// An outage that is over.
#[derive(Debug)]
struct Outage {
    /// The time in which the host itself can have seen others go down and return.
    time_ms: RangeInclusive<u64>,
    witnesses: usize,
    /// Compares the number of hosts that it has lost meanwhile with the number that a witness has lost.
    losses: Ordering,
}

/// Returns the milliseconds by which the cluster's time is ahead of this host's clock. `ahead` has that figure for the other clocks.
///
/// The cluster's time is the median of its clocks. Hosts store events in that time, so one wrong clock misdates nothing.
/// Between two clocks the later one counts: a host without a battery starts in the past, and `--since` would hide its events.
pub(super) fn cluster_ahead_ms(ahead: impl Iterator<Item = i64>) -> i64 {
    /// A smaller difference can be an error of the measurement.
    const NOISE_MS: i64 = 500;
    let mut all = Vec::from_iter(ahead.chain([0]));
    all.sort_unstable();
    let median = all[all.len() / 2];
    median * i64::from(median.unsigned_abs() >= NOISE_MS.unsigned_abs())
}

/// Merges the events of some nodes, and sorts them by time.
pub(crate) fn merge<'a>(seen: impl IntoIterator<Item = (&'a str, &'a Event)>) -> Vec<Event> {
    let mut groups: BTreeMap<(Kind, &str), Vec<(&str, &Event)>> = BTreeMap::new();
    for (node, event) in seen {
        // A host that has missed the outage cannot tell these two apart.
        let kind = match event.kind == Kind::HostLeft {
            true => Kind::HostRemoved,
            false => event.kind,
        };
        let group = groups.entry((kind, &event.subject)).or_default();
        group.push((node, event));
    }
    let all = Vec::from_iter(groups.into_values().flat_map(merge_group));
    let outages = outages(&all);
    let mut events = Vec::from_iter(all.iter().filter_map(|it| it.finish(&outages)));
    events.sort_by_key(|it| (it.time_ms, it.kind));
    events
}

/// Returns the outages of each node that are over.
fn outages<'a>(all: &'a [Merged<'_>]) -> BTreeMap<&'a str, Vec<Outage>> {
    let returns = all.iter().filter(|it| it.event.kind == Kind::HostReturned);
    let returns =
        returns.filter_map(|it| Some((it.event.node.as_deref()?, it.event.began_ms?, it)));
    let returns = Vec::from_iter(returns);
    let mut outages: BTreeMap<&str, Vec<Outage>> = BTreeMap::new();
    for (node, from, returned) in &returns {
        let to = returned.event.last_ms();
        let lost_by = |witness: &str| {
            let seen = returns.iter().filter(|(_, began, it)| {
                let overlaps = *began <= to && *from <= it.event.last_ms();
                overlaps && it.witnesses.contains_key(&(witness, false))
            });
            BTreeSet::from_iter(seen.map(|(node, ..)| node)).len()
        };
        let witnesses = returned.nodes();
        let losses = match (lost_by(node), witnesses.iter().find(|it| *it != node)) {
            (0, _) | (_, None) => Ordering::Equal,
            (lost, Some(witness)) => lost.cmp(&lost_by(witness)),
        };
        outages.entry(node).or_default().push(Outage {
            time_ms: from.saturating_sub(SPREAD_MS)..=to.saturating_add(SPREAD_MS),
            witnesses: witnesses.len(),
            losses,
        });
    }
    outages
}

/// Merges the events of one kind about one subject.
fn merge_group<'a>(mut group: Vec<(&'a str, &Event)>) -> Vec<Merged<'a>> {
    // Observed events come first, so that an unobserved one finds them.
    group.sort_by_key(|(_, it)| (it.earliest_ms.is_some(), it.time_ms));
    let mut all: Vec<Merged<'_>> = Vec::new();
    for (node, event) in group {
        let witness = (node, event.is_command);
        let spread = spread_ms(event.kind);
        let from = event.earliest_ms.unwrap_or(event.time_ms);
        let is_same = |it: &&mut Merged<'_>| {
            let first = it.event.earliest_ms.unwrap_or(it.event.time_ms);
            let is_close = from <= it.event.last_ms().saturating_add(spread)
                && first <= event.time_ms.saturating_add(spread);
            let is_summarized = (it.event.time_ms..it.event.last_ms()).contains(&event.time_ms);
            // The end of an outage is not the same as an event before that outage.
            let is_in_order = event
                .began_ms
                .is_none_or(|began| began <= it.event.last_ms());
            // Hosts begin their summaries at different events, so one host's summary can cover several events of another.
            let sightings = it.witnesses.get(&witness);
            let has_room = sightings.is_none_or(|seen| seen + event.count() <= it.event.count());
            is_close && is_in_order && has_room || is_summarized
        };
        match all.iter_mut().rev().find(is_same) {
            Some(same) => same.add(witness, event),
            None => all.push(Merged {
                event: event.clone(),
                witnesses: [(witness, event.count())].into(),
            }),
        }
    }
    all
}

fn spread_ms(kind: Kind) -> u64 {
    match matches!(kind, Kind::ServiceUnready | Kind::ServiceReady) {
        true => SPREAD_MAX_MS,
        false => SPREAD_MS,
    }
}

impl<'a> Merged<'a> {
    /// Adds a later sighting. The event keeps its time, and takes the words of the witness that knows most.
    fn add(&mut self, witness: (&'a str, bool), other: &Event) {
        *self.witnesses.entry(witness).or_default() += other.count();
        let rank = |it: &Event| {
            let is_observed = it.earliest_ms.is_none();
            // A longer text has more details, except that "running" says less than "ready".
            let length = it.text.replace("running", "").len();
            let details = (it.node.is_some(), it.began_ms.is_some(), length);
            (is_observed, it.count(), it.is_command, details)
        };
        if rank(other) > rank(&self.event) {
            self.event = Event {
                time_ms: self.event.time_ms,
                began_ms: other.began_ms.or(self.event.began_ms),
                ..other.clone()
            };
        }
        self.event.began_ms = self.event.began_ms.or(other.began_ms);
    }

    fn nodes(&self) -> BTreeSet<&str> {
        self.witnesses.keys().map(|(node, _)| *node).collect()
    }

    /// Returns the event for the list.
    ///
    /// A host that is cut off sees all others go down. That is left out if it was on the smaller side, which loses more hosts.
    /// The number of witnesses only breaks a tie, because it falls when hosts are removed or do not answer.
    fn finish(&self, outages: &BTreeMap<&str, Vec<Outage>>) -> Option<Event> {
        let nodes = self.nodes();
        let mut event = self.event.clone();
        let was_cut_off = |node: &&str| {
            outages.get(node).into_iter().flatten().any(|it| {
                let is_smaller_side = it.losses.then(it.witnesses.cmp(&nodes.len())).is_gt();
                is_smaller_side && it.time_ms.contains(&event.time_ms)
            })
        };
        let is_doubtful = nodes.iter().all(was_cut_off);
        if matches!(event.kind, Kind::HostDown | Kind::HostReturned) && is_doubtful {
            // A host knows of its own reboot.
            event.node.as_deref().filter(|it| nodes.contains(it))?;
        }
        if event.kind == Kind::ServiceUnready && is_doubtful {
            event.text += ", as seen by hosts that were cut off";
        }
        event.witnesses = nodes.len();
        // Another host has written these texts.
        event.text = clean(&event.text);
        event.host = event.host.as_deref().map(clean);
        Some(event)
    }
}
