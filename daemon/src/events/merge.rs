//! Merges the events of many hosts into one list, in which each event appears once. Does no I/O.
//!
//! Events have no common id, because hosts do not talk about them. Two hosts have seen the same event if kind and subject are
//! equal and the times are close. One host never sees an event twice, which keeps repetitions apart.
//!
//! A host that is cut off sees all others go down. A first merge finds such hosts, and a second one lacks what they have seen.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use super::codes::{ALL, Name};
use super::event::{after, clean};
use super::stored::unfold;
use crate::api::events::{Event, EventKind as Kind};

/// Time within which all hosts notice an event.
pub(super) const SPREAD_MS: u64 = 30_000;
/// The same for the readiness of a service. Hosts outside its network learn of a stopped container two minutes later.
pub(crate) const SPREAD_MAX_MS: u64 = 180_000;

/// An event, with the id of the node that has seen it.
type Sighting<'a> = (&'a str, Event);

/// The sightings of one event, the earliest observed one first.
#[derive(Debug)]
struct Merged<'a>(Vec<&'a Sighting<'a>>);

/// An outage that is over.
#[derive(Debug)]
struct Outage {
    /// The time in which the host itself can have seen others go down and return.
    time_ms: RangeInclusive<u64>,
    witnesses: usize,
    /// Compares the number of hosts that it has lost meanwhile with the number that a witness has lost.
    losses: Ordering,
}

/// The outages of each node.
#[derive(Debug)]
struct Outages<'a>(BTreeMap<&'a str, Vec<Outage>>);

/// Merges the events of some nodes, and sorts them by time.
pub(super) fn merge<'a>(seen: impl IntoIterator<Item = (&'a str, &'a Event)>) -> Vec<Event> {
    let seen = seen.into_iter();
    let seen = seen.flat_map(|(node, it)| unfold(it).map(move |it| (node, it)));
    let mut seen = Vec::from_iter(seen);
    drop_witnessed_stops(&mut seen);
    let all = group(&seen);
    let outages = Outages::of(&all);
    let trusted = Vec::from_iter(all.iter().flat_map(|it| outages.trusted(it)));
    let mut events = Vec::from_iter(group(&trusted).iter().map(Merged::event));
    events.sort_by_key(|it| (it.time_ms, it.kind));
    events
}

/// Drops what a host has recorded about a stop of its own agent, if another host has seen that outage.
fn drop_witnessed_stops(seen: &mut Vec<Sighting<'_>>) {
    let outages = seen
        .iter()
        .filter(|(node, it)| it.kind == Kind::HostDown && it.node.as_deref() != Some(node));
    let outages = Vec::from_iter(outages.map(|(_, it)| {
        let from = it
            .earliest_ms
            .unwrap_or(it.time_ms)
            .saturating_sub(SPREAD_MS);
        (
            it.subject.clone(),
            from..=it.time_ms.saturating_add(SPREAD_MS),
        )
    }));
    seen.retain(|(_, event)| {
        let is_own = [Name::agent_went_off, Name::agent_came_on]
            .iter()
            .any(|it| event.message.is(it.code()));
        let stopped_ms = event.began_ms.unwrap_or(event.time_ms);
        !is_own
            || !outages
                .iter()
                .any(|it| it.0 == event.subject && it.1.contains(&stopped_ms))
    });
}

/// Groups the sightings of each event.
fn group<'a>(seen: &'a [Sighting<'a>]) -> Vec<Merged<'a>> {
    let mut groups: BTreeMap<(Kind, &str), Vec<&Sighting<'_>>> = BTreeMap::new();
    for sighting @ (_, event) in seen {
        // A host that has missed the outage cannot tell these two apart.
        let kind = match event.kind == Kind::HostLeft {
            true => Kind::HostRemoved,
            false => event.kind,
        };
        let group = groups.entry((kind, &event.subject)).or_default();
        group.push(sighting);
    }
    let merged = groups.iter().flat_map(|((kind, subject), group)| {
        let ends = kind.end().and_then(|end| groups.get(&(end, subject)));
        let ends = ends.into_iter().flatten().map(|(_, it)| it);
        let observed = ends.filter(|it| it.earliest_ms.is_none());
        group_alike(group.clone(), &observed.map(|it| it.time_ms).collect())
    });
    merged.collect()
}

/// Groups the sightings of one kind about one subject. `ends` has the times of the events that end them.
fn group_alike<'a>(mut group: Vec<&'a Sighting<'a>>, ends: &BTreeSet<u64>) -> Vec<Merged<'a>> {
    // Observed events come first, so that an unobserved one finds them.
    group.sort_by_key(|(_, it)| (it.earliest_ms.is_some(), it.time_ms));
    let mut all: Vec<Merged<'_>> = Vec::new();
    for sighting @ (node, event) in group {
        let spread = match matches!(event.kind, Kind::ServiceUnready | Kind::ServiceReady) {
            true => SPREAD_MAX_MS,
            false => SPREAD_MS,
        };
        let from = event.earliest_ms.unwrap_or(event.time_ms);
        let is_same = |it: &Merged<'_>| {
            let first = &it.0[0].1;
            let is_close = from <= first.time_ms.saturating_add(spread)
                && first.earliest_ms.unwrap_or(first.time_ms)
                    <= event.time_ms.saturating_add(spread);
            // The end of an outage is not the same as an event before that outage.
            let is_in_order = event.began_ms.is_none_or(|began| began <= first.time_ms);
            // Nor is a beginning the same as one that was over by then.
            let is_over = || {
                let mut later = ends.range(first.time_ms.saturating_add(1)..);
                later.next().is_some_and(|end| *end < from)
            };
            // A host records its own command, and then sees the effect.
            let is_own = |it: &&Sighting<'_>| (it.0, it.1.is_command) == (node, event.is_command);
            is_close && is_in_order && !it.0.iter().any(is_own) && !is_over()
        };
        // Changes can follow each other faster than they spread, so one with the same details comes first.
        let has_same_details = |it: &&mut Merged<'_>| details(&it.0[0].1) == details(event);
        let candidates = all.iter_mut().filter(|it| is_same(it));
        match candidates.max_by_key(has_same_details) {
            Some(same) => same.0.push(sighting),
            None => all.push(Merged(vec![sighting])),
        }
    }
    all
}

/// Returns the settings that an event has changed.
fn details(event: &Event) -> Option<&str> {
    let is_change = matches!(event.kind, Kind::NetworkChanged | Kind::ServiceChanged);
    is_change.then(|| event.message.get("details"))
}

impl Merged<'_> {
    fn nodes(&self) -> BTreeSet<&str> {
        self.0.iter().map(|(node, _)| *node).collect()
    }

    /// Returns the event for the list. It has the time of the first witness, and the words of the one that knows most.
    fn event(&self) -> Event {
        let all = || self.0.iter().map(|(_, it)| it);
        let first = &self.0[0].1;
        let rank = |it: &&Event| {
            let is_observed = it.earliest_ms.is_none();
            let code = ALL.iter().position(|code| it.message.is(code));
            let extent = (
                it.node.is_some(),
                it.has_duration(),
                it.began_ms.is_some(),
                code,
                it.message.size(),
            );
            (
                is_observed,
                it.is_command,
                details(it) == details(first),
                extent,
            )
        };
        let best = all().rev().max_by_key(rank).unwrap_or(first);
        let removed = all().find(|it| best.kind == Kind::HostRemoved && !it.is_command);
        let mut began_ms = best.began_ms.or_else(|| all().find_map(|it| it.began_ms));
        let mut event = best.clone();
        // Witnesses find a fault seconds apart. The list has the first time of its beginning, and of its end.
        if best.kind == Kind::FindingEnded {
            let is_same = |it: &u64| began_ms.is_some_and(|own| own.abs_diff(*it) <= SPREAD_MS);
            began_ms = all().filter_map(|it| it.began_ms).filter(is_same).min();
            let seconds = first.time_ms.saturating_sub(began_ms.unwrap_or(0)) / 1_000;
            event.replace_duration(&began_ms.map(|_| after(seconds)).unwrap_or_default());
        }
        Event {
            time_ms: first.time_ms,
            earliest_ms: first.earliest_ms,
            began_ms,
            witnesses: self.nodes().len(),
            // Another host has written these names.
            host: best.host.as_deref().map(clean),
            removed_host: removed.and_then(|it| it.host.as_deref()).map(clean),
            spans_ms: Vec::new(),
            ..event
        }
    }
}

impl<'a> Outages<'a> {
    fn of(all: &'a [Merged<'_>]) -> Self {
        let returns = all.iter().filter_map(|merged| {
            let first = &merged.0[0].1;
            let node = first.node.as_deref()?;
            let began = merged.0.iter().filter_map(|it| it.1.began_ms).max()?;
            (first.kind == Kind::HostReturned).then(|| (node, began, first.time_ms, merged.nodes()))
        });
        let returns = Vec::from_iter(returns);
        let mut outages: BTreeMap<&str, Vec<Outage>> = BTreeMap::new();
        for (node, from, to, witnesses) in &returns {
            let lost_by = |witness: &str| {
                let seen = returns.iter().filter(|(_, began, ended, nodes)| {
                    began <= to && from <= ended && nodes.contains(witness)
                });
                BTreeSet::from_iter(seen.map(|(node, ..)| node)).len()
            };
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
        Self(outages)
    }

    /// Returns the sightings of an event without what their hosts cannot have known.
    ///
    /// A host was cut off if it was on the smaller side, which loses more hosts. The number of witnesses only breaks a tie,
    /// because it falls when hosts are removed or do not answer.
    fn trusted<'b>(&self, merged: &Merged<'b>) -> Vec<Sighting<'b>> {
        let witnesses = merged.nodes().len();
        let was_cut_off = |node: &str, from: u64, to: u64| {
            self.0.get(node).into_iter().flatten().any(|it| {
                let is_smaller_side = it.losses.then(it.witnesses.cmp(&witnesses)).is_gt();
                is_smaller_side && *it.time_ms.start() <= to && from <= *it.time_ms.end()
            })
        };
        let is_doubtful = |(node, it): &Sighting<'_>| was_cut_off(node, it.time_ms, it.time_ms);
        let are_all_doubtful = merged.0.iter().all(|it| is_doubtful(it));
        let trusted = merged.0.iter().filter_map(|sighting @ (node, event)| {
            let mut event = event.clone();
            let is_of_host = matches!(
                event.kind,
                Kind::HostDown | Kind::HostReturned | Kind::HostContainers
            );
            // A host knows of its own reboot.
            if is_of_host && event.node.as_deref() != Some(node) && is_doubtful(sighting) {
                return None;
            }
            let has_gap = |began: &mut u64| is_of_host && was_cut_off(node, *began, event.time_ms);
            if event.began_ms.take_if(has_gap).is_some() {
                event.replace_duration("");
            }
            let is_of_cut = match event.began_ms.filter(|_| event.kind == Kind::ServiceReady) {
                Some(began) => was_cut_off(node, began, began),
                None => event.kind == Kind::ServiceUnready,
            };
            // A host that is cut off misses the containers of all others.
            (!is_of_cut || !are_all_doubtful).then_some((*node, event))
        });
        trusted.collect()
    }
}
