//! The events that one host keeps. Does no I/O.
//!
//! Each kind has a budget of its own, so a flood displaces no other kind. Repetitions are stored one by one, because only the
//! merged list shows which of them are alike and over.

use std::collections::BTreeMap;

use super::clock::Correction;
use crate::api::events::{Event, EventKind as Kind};

/// Bytes that the line of an event takes in the file besides the event itself.
const LINE_BYTES: usize = 24;

/// The events by their kinds and numbers. The numbers rise with each new event.
#[derive(Debug, Default)]
pub(super) struct History {
    kinds: BTreeMap<Kind, OfKind>,
    next: u64,
    /// The number of the first event that was added, and not read from the file.
    first_of_run: Option<u64>,
}

#[derive(Debug, Default)]
struct OfKind {
    events: BTreeMap<u64, Event>,
    bytes: usize,
}

impl History {
    /// Adds an event. Returns it with its number.
    pub(super) fn add(&mut self, event: Event) -> (u64, Event) {
        let number = self.next;
        self.first_of_run.get_or_insert(number);
        self.put(number, event.clone());
        (number, event)
    }

    /// Stores an event under a number, and drops events of its kind until they fit their budget.
    pub(super) fn put(&mut self, number: u64, event: Event) {
        self.next = self.next.max(number.saturating_add(1));
        let kind = event.kind;
        let of_kind = self.kinds.entry(kind).or_default();
        of_kind.remove(number);
        of_kind.bytes += size(&event);
        of_kind.events.insert(number, event);
        let mut dropped = Vec::new();
        while of_kind.bytes > budget(kind)
            && let Some(number) = of_kind.least_needed()
        {
            dropped.extend(of_kind.remove(number).map(|it| (number, it.subject)));
        }
        // Otherwise the newest line about a subject could be an outage that is long over.
        if let Some(opposite) = kind.opposite().and_then(|it| self.kinds.get_mut(&it)) {
            for (number, subject) in dropped {
                let earlier = opposite.events.range(..number);
                let earlier = earlier.filter(|(_, it)| it.subject == subject);
                for at in Vec::from_iter(earlier.map(|(at, _)| *at)) {
                    opposite.remove(at);
                }
            }
        }
    }

    /// Returns the events with their numbers, kind by kind.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&u64, &Event)> {
        self.kinds.values().flat_map(|it| &it.events)
    }

    /// Returns true if this run of the agent has recorded the event with a number.
    pub(super) fn is_of_run(&self, number: u64) -> bool {
        self.first_of_run.is_some_and(|first| first <= number)
    }

    /// Corrects the times of the events of this run.
    pub(super) fn correct(&mut self, correction: &Correction) {
        let first = self.first_of_run.unwrap_or(self.next);
        for of_kind in self.kinds.values_mut() {
            let events = of_kind.events.range_mut(first..);
            events.for_each(|(_, it)| it.correct(correction));
        }
    }
}

impl OfKind {
    fn remove(&mut self, number: u64) -> Option<Event> {
        let event = self.events.remove(&number)?;
        // A corrected time can have more digits than the stored one.
        self.bytes = self.bytes.saturating_sub(size(&event));
        Some(event)
    }

    /// Returns the number of the oldest event. If one subject has a quarter of all events, returns the oldest of those instead, so
    /// that a finding that flaps for weeks does not displace the other findings.
    fn least_needed(&self) -> Option<u64> {
        let mut subjects: BTreeMap<&str, (usize, u64)> = BTreeMap::new();
        for (number, event) in &self.events {
            subjects.entry(&event.subject).or_insert((0, *number)).0 += 1;
        }
        let (count, first) = subjects.into_values().max()?;
        match count > 1 && count * 4 >= self.events.len() {
            true => Some(first),
            false => self.events.keys().next().copied(),
        }
    }
}

/// Returns the bytes that the events of a kind may take. A test checks that all kinds together fit into the file.
pub(super) fn budget(kind: Kind) -> usize {
    let kilobytes = match kind {
        Kind::FindingBegan | Kind::FindingEnded => 190,
        Kind::HostDown | Kind::ServiceReady => 150,
        Kind::ServiceUnready | Kind::HostReturned => 100,
        Kind::ContainerReady | Kind::ContainerUnready => 100,
        Kind::ServiceCreated | Kind::ServiceRemoved => 80,
        Kind::ServiceChanged | Kind::HostRelease => 50,
        Kind::HostJoined => 40,
        Kind::HostLeft | Kind::HostRemoved | Kind::HostAddress | Kind::HostContainers => 30,
        Kind::InvitationIssued | Kind::InvitationUsed => 30,
        Kind::NetworkCreated | Kind::NetworkChanged | Kind::NetworkRemoved => 25,
        Kind::GrantGiven | Kind::GrantEnded => 15,
        Kind::KeyRotated => 10,
        Kind::HostDrained | Kind::HostResumed | Kind::Other => 5,
    };
    kilobytes * 1_000
}

fn size(event: &Event) -> usize {
    serde_json::to_vec(event).expect("plain data").len() + LINE_BYTES
}
