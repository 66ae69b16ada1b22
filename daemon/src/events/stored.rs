//! Reads the events of release 0.1.7 and earlier, which have only a sentence. No other code reads the text of an event.

use libnetwork::fault::mask_quoted;

use super::codes;
use crate::api::events::{Event, EventKind as Kind};
use crate::text::messages::Message;

/// Gives an event a message, unless it has one whose code this release knows.
pub(super) fn with_message(mut event: Event) -> Event {
    if event.message.coded().is_none() {
        event.message = parse(event.kind, &event.text);
    }
    event.text.clear();
    event
}

/// Returns an event. Of a summary that release 0.1.6 has stored, returns the first and the last event. Only their times are
/// known, because that release has joined outages of any length.
pub(super) fn unfold(event: &Event) -> impl Iterator<Item = Event> {
    let mut first = with_message(event.clone());
    let last = first.repeats.take().map(|it| {
        let mut message = first.message.without("after");
        let details = format!(
            "{} (the last of {} times)",
            message.get("details"),
            it.count
        );
        message.set("details", &details);
        Event {
            time_ms: it.last_ms,
            began_ms: None,
            earliest_ms: None,
            message,
            ..first.clone()
        }
    });
    [first].into_iter().chain(last)
}

/// Returns the event for the end of a ready container, from the words that were stored for that container.
pub(super) fn end_of_container(words: &str) -> Message {
    parse(
        Kind::ContainerUnready,
        &format!("{words} is no longer ready"),
    )
}

fn parse(kind: Kind, text: &str) -> Message {
    if let Some(listed) = text.strip_prefix("went down, but its containers still answer") {
        return Message::from(&codes::went_down_forwarding(listed));
    }
    let masked = mask_quoted(text);
    let head = masked.split(": ").next().unwrap_or_default();
    let has_number = |(_, rest): &(_, &str)| rest.starts_with(|it: char| it.is_ascii_digit());
    let duration = head.split_once(" after ").filter(has_number);
    let start = duration.map_or(head.len(), |it| it.0.len());
    let word = |at: usize| {
        let first = text[at..].split([' ', ',', ':', ';']).next();
        first.unwrap_or_default().trim_matches('"')
    };
    let services = masked
        .match_indices("service ")
        .map(|(at, it)| word(at + it.len()));
    let is_drain = matches!(kind, Kind::HostDrained | Kind::HostResumed);
    let drained = text.split_once(' ').filter(|_| is_drain);
    Message::from(&codes::stored(
        &text[..start],
        &text[start..head.len()],
        &text[head.len()..],
        Vec::from_iter(services).join(", "),
        drained.map_or("", |it| it.1.trim_matches('"')),
    ))
}
