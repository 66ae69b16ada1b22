//! Makes the list that `networkdb events` and the page show from the answers of the hosts. Does no I/O.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::clock::Correction;
use super::event::fingerprint;
use super::history::History;
use super::merge::{SPREAD_MS, merge};
use super::recorder::Recorder;
use super::summary::summarize;
use crate::api::events::{Event, EventKind as Kind, Selection};
use crate::text::messages::Message;

/// Smallest difference between the times of two hosts that is converted. A smaller one can be the delay of the request.
const DELAY_MAX_MS: u64 = 4_000;

/// The answer of a host. Its times are those of the host that has asked.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Excerpt {
    pub(crate) events: Vec<Event>,
    /// The beginnings of the outages and findings that last.
    pub(crate) ongoing: Vec<Event>,
    /// The reason why the host has lost events, or can lose them.
    pub(crate) problem: Option<String>,
}

impl Excerpt {
    /// Returns the events of this host since a time of the asking host, whose time is `ahead_ms` ahead of this one's.
    /// `doubtful` is the result of `Clock::doubtful`.
    pub(super) fn new(
        (history, recorder): (&History, &Recorder),
        since_ms: u64,
        ahead_ms: i64,
        doubtful: Option<RangeInclusive<u64>>,
    ) -> Self {
        let ahead_ms = ahead_ms * i64::from(ahead_ms.unsigned_abs() >= DELAY_MAX_MS);
        let correction = Correction(doubtful.clone().unwrap_or(0..=u64::MAX), ahead_ms);
        let converted = |event: &Event, is_doubtful: bool| {
            // Release 0.1.7 needs the text.
            let mut event = event.clone().written();
            if is_doubtful {
                event.correct(&correction);
            }
            event
        };
        let recent = history.iter().filter_map(|(number, it)| {
            let is_doubtful = doubtful.is_none() || history.is_of_run(*number);
            let last_ms = it
                .last_ms()
                .saturating_add_signed(ahead_ms * i64::from(is_doubtful));
            (last_ms >= since_ms).then(|| converted(it, is_doubtful))
        });
        Self {
            events: recent.collect(),
            ongoing: recorder.ongoing().map(|it| converted(it, true)).collect(),
            problem: None,
        }
    }
}

/// Returns the selected events, and the beginnings of all that lasts. `answers` has the node ids of the hosts that have
/// answered. The times in the answers are `ahead_ms` ahead of this host's clock, which all other times follow.
pub(crate) fn list(
    answers: &[(&str, &Excerpt)],
    selection: &Selection,
    (now_ms, ahead_ms): (u64, i64),
) -> (Vec<Event>, Vec<Event>) {
    let seen = |part: fn(&Excerpt) -> &Vec<Event>| {
        let all = answers.iter();
        all.flat_map(move |(node, it)| part(it).iter().map(move |it| (*node, it)))
    };
    let mut events = merge(seen(|it| &it.events));
    let ongoing = merge(seen(|it| &it.ongoing));
    drop_early_ends(&mut events, answers);
    let answering = BTreeSet::from_iter(answers.iter().map(|it| it.0));
    let is_absent = |it: &&Event| it.node.as_deref().is_some_and(|it| !answering.contains(it));
    let outages = ongoing.iter().filter(|it| it.kind == Kind::HostDown);
    for outage in outages.filter(is_absent) {
        // The witnesses can have missed the return before this outage, or have been cut off at its beginning.
        let mut lines = events.iter().filter(|it| it.subject == outage.subject);
        let newest = lines.rfind(|it| matches!(it.kind, Kind::HostDown | Kind::HostReturned));
        if let Some(returned) = newest.filter(|it| it.kind == Kind::HostReturned) {
            let mut again = outage.clone();
            again.time_ms = now_ms.saturating_add_signed(ahead_ms);
            let again = again.not_before(Some(returned.time_ms));
            events.push(again);
        }
    }
    let converted = |all: Vec<Event>| {
        let all = all.into_iter().filter(|it| concerns(it, selection));
        all.map(|it| it.shifted(ahead_ms.saturating_neg()))
    };
    let period = selection.since_ms.unwrap_or(0)..=selection.until_ms.unwrap_or(u64::MAX);
    let is_within = |it: &Event| {
        it.time_ms >= *period.start() && it.earliest_ms.unwrap_or(it.time_ms) <= *period.end()
    };
    let events = converted(events).filter(is_within).collect();
    let events = match selection.summarize {
        Some(false) => events,
        Some(true) | None => summarize(events),
    };
    let written = |event: Event| Event {
        message: Message::default(),
        ..event.written()
    };
    (
        events.into_iter().map(written).collect(),
        converted(ongoing).map(written).collect(),
    )
}

/// Drops the end of a finding that another host has reported for longer, or still reports.
fn drop_early_ends(events: &mut Vec<Event>, answers: &[(&str, &Excerpt)]) {
    let mut periods = BTreeSet::new();
    for (_, excerpt) in answers {
        let ends = excerpt.events.iter();
        let ends = ends.filter(|it| it.kind == Kind::FindingEnded && it.earliest_ms.is_none());
        periods.extend(ends.filter_map(|it| Some((&it.subject, it.time_ms, it.began_ms?))));
        let lasting = excerpt.ongoing.iter();
        periods.extend(lasting.map(|it| (&it.subject, u64::MAX, it.time_ms)));
    }
    events.retain(|it| {
        let from = (&it.subject, it.time_ms.saturating_add(SPREAD_MS + 1), 0);
        let mut later = periods.range(from..).take_while(|of| *of.0 == it.subject);
        it.kind != Kind::FindingEnded || !later.any(|(_, _, began)| *began < it.time_ms)
    });
}

/// Returns true if an event is about the selected host and service.
fn concerns(event: &Event, selection: &Selection) -> bool {
    let is_host = |wanted: &String| {
        let names = [&event.host, &event.node, &event.removed_host];
        // If hosts share a name, it is followed by the id.
        let is_same =
            |it: &String| it.eq_ignore_ascii_case(wanted) || it.starts_with(&format!("{wanted} ("));
        // The host of a command is the one on which it ran.
        let is_drain = matches!(event.kind, Kind::HostDrained | Kind::HostResumed);
        let is_drained = event.subject == fingerprint(wanted)
            || event.message.get("host").eq_ignore_ascii_case(wanted);
        names.into_iter().flatten().any(is_same) || is_drain && is_drained
    };
    let is_service = |wanted: &String| {
        let names = event.message.services();
        names.iter().any(|it| it.eq_ignore_ascii_case(wanted))
    };
    selection.host.as_ref().is_none_or(is_host) && selection.service.as_ref().is_none_or(is_service)
}
