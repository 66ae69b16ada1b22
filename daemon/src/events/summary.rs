//! Joins repetitions in the merged list. Does no I/O.
//!
//! An *episode* is an event with the one that ends it, such as an outage with the return, or an event that has no end. A *series*
//! is a row of episodes about one subject that are alike and over, with nothing else about that subject between them. A summary
//! stands for a series without its last episode, so the newest line about a subject is never a summary.

use std::collections::BTreeMap;

use super::event::after;
use crate::api::events::{Event, Repeats};
use crate::text::names::span;

/// Number of episodes from which a series is summarized.
const SERIES_MIN: usize = 6;

/// Longest time between two episodes of a series.
const PAUSE_MAX_MS: u64 = 3_600_000;

/// The longest episode of a series lasts at most twice as long as the shortest one, and this time.
const SLACK_MS: u64 = 10_000;

/// One or two events.
type Episode<'a> = &'a [Event];

/// Summarizes events that are sorted by time.
pub(super) fn summarize(events: Vec<Event>) -> Vec<Event> {
    let mut subjects: BTreeMap<String, Vec<Event>> = BTreeMap::new();
    for event in events {
        let same = subjects.entry(event.subject.clone()).or_default();
        same.push(event);
    }
    let mut all = Vec::new();
    for events in subjects.values() {
        let episodes = Vec::from_iter(events.chunk_by(|a, b| a.kind.end() == Some(b.kind)));
        let mut rest = &episodes[..];
        while !rest.is_empty() {
            let (series, later) = rest.split_at(series_length(rest));
            let joined = match series.len() >= SERIES_MIN {
                true => series.len() - 1,
                false => 0,
            };
            all.extend(join(&series[..joined]));
            all.extend(series[joined..].concat());
            rest = later;
        }
    }
    all.sort_by_key(|it| (it.time_ms, it.kind));
    all
}

/// Returns the number of episodes in the series with which a list begins.
fn series_length(episodes: &[Episode<'_>]) -> usize {
    let words = |episode: Episode<'_>| {
        let words = |it: &Event| (it.kind, it.node.clone(), it.message.without("after"));
        Vec::from_iter(episode.iter().map(words))
    };
    let is_over = |it: Episode<'_>| it.len() == 2 || it[0].kind.opposite().is_none();
    let is_observed = |it: Episode<'_>| it.iter().all(|it| it.earliest_ms.is_none());
    let first = words(episodes[0]);
    let (mut shortest, mut longest) = (u64::MAX, 0);
    let mut last_ms = episodes[0][0].time_ms;
    let alike = episodes.iter().take_while(|it| {
        let [from, to] = times(it);
        (shortest, longest) = (shortest.min(to - from), longest.max(to - from));
        let is_soon = from <= std::mem::replace(&mut last_ms, to) + PAUSE_MAX_MS;
        let is_as_long = longest <= 2 * shortest + SLACK_MS;
        is_soon && is_as_long && is_over(it) && is_observed(it) && words(it) == first
    });
    alike.count().max(1)
}

/// Returns one event for the beginnings of some episodes, and one for their ends.
fn join(series: &[Episode<'_>]) -> Vec<Event> {
    let Some((first, last)) = series.first().zip(series.last()) else {
        return Vec::new();
    };
    let mut joined = first.to_vec();
    for (at, event) in joined.iter_mut().enumerate() {
        let witnesses = series.iter().map(|it| it[at].witnesses);
        event.witnesses = witnesses.fold(event.witnesses, usize::min);
        event.began_ms = None;
        event.repeats = Some(Repeats {
            count: series.len() as u64,
            last_ms: last[at].time_ms,
        });
    }
    if let [began, ended] = &mut joined[..] {
        began.spans_ms = series.iter().map(|it| times(it)).collect();
        let seconds = began.spans_ms.iter().map(|[from, to]| (to - from) / 1_000);
        let shortest = seconds.clone().fold(u64::MAX, u64::min);
        let longest = seconds.fold(0, u64::max);
        let mut words = after(shortest);
        if words != after(longest) {
            words += &format!(" to {}", span(longest));
        }
        ended.replace_duration(&words);
    }
    joined
}

fn times(episode: Episode<'_>) -> [u64; 2] {
    [episode[0].time_ms, episode[episode.len() - 1].time_ms]
}
