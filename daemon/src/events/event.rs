//! Creates events. Every text passes through here, so none has a secret or a control character.

use base::quote::one_line;
use base::secret::hide_secrets;
use libnetwork::fault::{foreign, mask_quoted};
use sha2::{Digest as _, Sha256};

use super::clock::Correction;
use crate::api::events::{Event, EventKind};
use crate::text::names::span;

/// The start of a duration. It reaches to the first colon, or to the end of the text.
const AFTER: &str = " after ";

/// Largest number of characters of a text. It suffices for the names of about 100 containers.
const TEXT_MAX: usize = 2_000;

impl Event {
    /// Creates an event. `subject` can be any text, because the event keeps only its hash.
    pub(super) fn new(time_ms: u64, kind: EventKind, subject: &str, text: &str) -> Self {
        Self {
            time_ms,
            kind,
            subject: fingerprint(subject),
            text: clean(text),
            ..Self::default()
        }
    }

    /// Sets the host that has done it, or that it has happened to.
    pub(super) fn on(mut self, node: &str, name: &str) -> Self {
        self.node = Some(clean(node));
        self.host = Some(clean(name));
        self
    }

    /// Marks the event as unobserved if `earliest_ms` is given.
    pub(super) fn not_before(mut self, earliest_ms: Option<u64>) -> Self {
        self.earliest_ms = earliest_ms.map(|it| it.min(self.time_ms));
        self
    }

    /// Converts the times to a clock that is ahead by `ms`.
    pub(super) fn shifted(mut self, ms: i64) -> Self {
        self.correct(&Correction(0..=u64::MAX, ms));
        self
    }

    /// Corrects the times that were recorded with a wrong clock.
    pub(super) fn correct(&mut self, Correction(wrong, ms): &Correction) {
        let last = self.repeats.as_mut().map(|it| &mut it.last_ms);
        let others = [self.earliest_ms.as_mut(), self.began_ms.as_mut(), last];
        let all = others.into_iter().flatten().chain([&mut self.time_ms]);
        for time in all.filter(|it| wrong.contains(it)) {
            *time = time.saturating_add_signed(*ms);
        }
    }
}

/// Returns the words for the length of an outage or a finding.
pub(super) fn after(seconds: u64) -> String {
    format!("{AFTER}{}", span(seconds))
}

/// Replaces the words of [`after`] in a text, if it has them.
pub(super) fn replace_duration(text: &str, words: &str) -> String {
    let masked = mask_quoted(text);
    let head = masked.split(": ").next().unwrap_or_default();
    let has_number = |(_, rest): &(_, &str)| rest.starts_with(|it: char| it.is_ascii_digit());
    match head.split_once(AFTER).filter(has_number) {
        Some((start, _)) => [&text[..start.len()], words, &text[head.len()..]].concat(),
        None => text.to_owned(),
    }
}

/// Returns a short hash of a text.
pub(super) fn fingerprint(text: &str) -> String {
    hex::encode(&Sha256::digest(text)[..5])
}

/// Returns a text in one line, at a limited length and without secrets.
pub(super) fn clean(text: &str) -> String {
    let mut text = one_line(&hide_secrets(text));
    if let Some((end, _)) = text.char_indices().nth(TEXT_MAX) {
        text.replace_range(end.., "...");
    }
    text
}

/// Replaces the words "this host" in a finding by the name of the host, because the reader can be on another one.
pub(super) fn with_name(text: &str, name: &str) -> String {
    const WORDS: &str = "this host";
    let masked = mask_quoted(text);
    let mut named = String::new();
    let mut done = 0;
    for (at, _) in masked.match_indices(WORDS) {
        named.extend([&text[done..at], &foreign(name)]);
        done = at + WORDS.len();
        // In `this host, "a", has left` the name follows already.
        let apposition = masked[done..].strip_prefix(", \"");
        if let Some(rest) = apposition.and_then(|it| it.trim_start_matches('"').strip_prefix(',')) {
            done = masked.len() - rest.len();
        }
    }
    named + &text[done..]
}
