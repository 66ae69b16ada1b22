//! Creates events. Every argument passes through here, so none has a secret or a control character.

use base::quote::one_line;
use base::secret::hide_secrets;
use libnetwork::fault::Coded;
use serde::Deserialize as _;
use serde::de::value::{Error, StrDeserializer};
use sha2::{Digest as _, Sha256};

use super::clock::Correction;
use crate::api::events::{Event, EventKind};
use crate::text::messages::Message;
use crate::text::names::span;

/// Largest number of characters of a text. It suffices for the names of about 100 containers.
const TEXT_MAX: usize = 2_000;

impl Event {
    /// Creates an event. `subject` can be any text, because the event keeps only its hash.
    pub(super) fn new(time_ms: u64, subject: &str, cause: &Coded) -> Self {
        let kind = EventKind::deserialize(StrDeserializer::<Error>::new(cause.code.kind));
        let mut message = Message::from(cause);
        for argument in message.arguments.values_mut() {
            *argument = clean(argument);
        }
        Self {
            time_ms,
            kind: kind.expect("an unknown kind is `Other`"),
            subject: fingerprint(subject),
            message,
            ..Self::default()
        }
    }

    /// Adds the text, unless an earlier release has stored one.
    pub(super) fn written(mut self) -> Self {
        if let Some(sentences) = self.message.write("") {
            // Another host can have sent the arguments.
            self.text = clean(&sentences.text);
        }
        self
    }

    /// Replaces the words of [`after`], if the event has a duration.
    pub(super) fn replace_duration(&mut self, words: &str) {
        if self.has_duration() {
            self.message.set("after", words);
        }
    }

    pub(super) fn has_duration(&self) -> bool {
        !self.message.get("after").is_empty()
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
    format!(" after {}", span(seconds))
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
