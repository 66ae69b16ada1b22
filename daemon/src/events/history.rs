//! The events that one host keeps. Does no I/O.
//!
//! Each kind has a budget of its own, so a flood displaces no other kind. Within an hour, the repetitions of an event
//! become one summary. All hosts use the hours of the clock, so that their summaries cover the same events.

use std::collections::BTreeMap;

use crate::api::events::{Event, EventKind as Kind, Repeats};

const HOUR_MS: u64 = 3_600_000;

/// Number of events of one kind about one subject in an hour. From the last one on, each also counts its direct repetitions.
const PER_SUBJECT_MAX: usize = 6;
/// Number of events of one kind in an hour. One more summarizes all further ones.
const PER_KIND_MAX: usize = 300;

/// The subject of a summary of many subjects.
const MANY: &str = "*";

/// Bytes that the line of an event takes in the file besides the event itself.
const LINE_BYTES: usize = 24;

/// The events by their kinds and numbers. The numbers rise with each new event.
#[derive(Debug, Default)]
pub(super) struct History {
    kinds: BTreeMap<Kind, OfKind>,
    next: u64,
}

#[derive(Debug, Default)]
struct OfKind {
    events: BTreeMap<u64, Event>,
    bytes: usize,
}

impl History {
    /// Adds an event, or counts it in a summary. Returns the event to store, with its number.
    pub(super) fn add(&mut self, mut event: Event) -> (u64, Event) {
        let of_kind = &self.kinds.entry(event.kind).or_default().events;
        let hour = event.time_ms / HOUR_MS;
        let recent = of_kind.iter().rev().take(PER_KIND_MAX + 1);
        let recent = Vec::from_iter(recent.filter(|(_, it)| it.time_ms / HOUR_MS == hour));
        let about = |subject: &str| {
            let same = recent.iter().filter(|(_, it)| it.subject == subject);
            Vec::from_iter(same.copied())
        };
        let mut summary = Some(about(&event.subject))
            .filter(|it| it.len() >= PER_SUBJECT_MAX && is_repetition(it[0].1, &event));
        if summary.is_none() && recent.len() >= PER_KIND_MAX {
            summary = Some(about(MANY));
            event = Event {
                subject: MANY.to_owned(),
                text: format!("further events like this one: {}", event.text),
                ..event
            };
        }
        let mut number = self.next;
        if let Some((at, first)) = summary.and_then(|it| it.first().copied()) {
            let repeats = Repeats {
                count: first.count() + 1,
                last_ms: first.last_ms().max(event.time_ms),
            };
            number = *at;
            event = first.clone();
            event.repeats = Some(repeats);
        }
        self.put(number, event.clone());
        (number, event)
    }

    /// Stores an event under a number, and drops events of its kind until they fit their budget.
    pub(super) fn put(&mut self, number: u64, event: Event) {
        self.next = self.next.max(number.saturating_add(1));
        let budget = budget(event.kind);
        let of_kind = self.kinds.entry(event.kind).or_default();
        of_kind.bytes += size(&event);
        let replaced = of_kind.events.insert(number, event);
        of_kind.bytes -= replaced.as_ref().map_or(0, size);
        while of_kind.bytes > budget
            && let Some(dropped) = of_kind.drop_one()
        {
            of_kind.bytes -= size(&dropped);
        }
    }

    /// Returns the events with their numbers, kind by kind.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&u64, &Event)> {
        self.kinds.values().flat_map(|it| &it.events)
    }
}

impl OfKind {
    /// Drops the oldest event. If one subject has a quarter of all events, drops the oldest of those instead, so that a finding that
    /// flaps for weeks does not displace the other findings.
    fn drop_one(&mut self) -> Option<Event> {
        let mut subjects: BTreeMap<&str, (usize, u64)> = BTreeMap::new();
        for (number, event) in &self.events {
            subjects.entry(&event.subject).or_insert((0, *number)).0 += 1;
        }
        let (count, first) = subjects.into_values().max()?;
        match count > 1 && count * 4 >= self.events.len() {
            true => self.events.remove(&first),
            false => self.events.pop_first().map(|(_, it)| it),
        }
    }
}

/// Returns true if an event says nothing new after one of the same kind and subject.
///
/// Another author, setting or list of containers must not vanish in a summary.
fn is_repetition(earlier: &Event, event: &Event) -> bool {
    // These texts have durations and other figures, which differ each time.
    let has_figures = matches!(
        event.kind,
        Kind::FindingBegan | Kind::FindingEnded | Kind::HostReturned | Kind::ServiceReady
    );
    has_figures || (&earlier.node, &earlier.text) == (&event.node, &event.text)
}

/// Returns the bytes that the events of a kind may take. All kinds together take 1,400,000.
pub(super) fn budget(kind: Kind) -> usize {
    let kilobytes = match kind {
        Kind::FindingBegan | Kind::FindingEnded => 190,
        Kind::HostDown => 140,
        Kind::ServiceUnready | Kind::ServiceReady | Kind::HostReturned => 100,
        Kind::ServiceCreated | Kind::ServiceRemoved => 80,
        Kind::ServiceChanged | Kind::HostRelease => 50,
        Kind::HostJoined => 40,
        Kind::HostLeft | Kind::HostRemoved | Kind::HostAddress => 30,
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
