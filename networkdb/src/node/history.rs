//! Recent events, for watches that resume after an interruption.
//!
//! Every event sent to watchers has a number. Recording starts with the first resumable watch. The history keeps the
//! last [`HISTORY_EVENTS`] events, limited to [`HISTORY_BYTES`]. A watcher that resumes at a position within the
//! history receives the events after it. Without watchers, recording continues until the last watcher's position is no
//! longer within the history.

use std::collections::VecDeque;
use std::fmt;
use std::str::FromStr;

use super::watch::{WatchEvent, bytes_of};

/// Maximum number of recorded events. Watchers that missed older ones get a new snapshot.
pub const HISTORY_EVENTS: usize = 16_384;
/// Maximum size of the recorded events in bytes, values included. The oldest events are dropped first.
pub(crate) const HISTORY_BYTES: usize = 16 << 20;

/// Position of a watcher in the event stream of a node. Displayed as two hex numbers separated by a dash.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Position {
    /// Random number of the process run. Positions of other runs are invalid.
    pub(super) run: u64,
    /// Number of the last event received.
    pub(super) number: u64,
}

impl Position {
    /// Position of a watcher whose state no event describes. A watch that resumes here begins with a new snapshot.
    pub const NOWHERE: Self = Self {
        run: 0,
        number: u64::MAX,
    };
}

/// Text that is not a [`Position`].
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("a position is two hex numbers separated by a dash")]
pub struct PositionError;

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:x}", self.run, self.number)
    }
}

impl FromStr for Position {
    type Err = PositionError;

    fn from_str(text: &str) -> Result<Self, PositionError> {
        let number = |text: &str| {
            let is_hex = text.bytes().all(|byte| byte.is_ascii_hexdigit());
            let number = u64::from_str_radix(text, 16).ok();
            number.filter(|_| is_hex).ok_or(PositionError)
        };
        let (run, last) = text.split_once('-').ok_or(PositionError)?;
        Ok(Self {
            run: number(run)?,
            number: number(last)?,
        })
    }
}

/// Numbers and records the events sent to watchers.
#[derive(Debug, Default)]
pub(crate) struct History {
    run: u64,
    /// Number of the last event.
    last: u64,
    is_recording: bool,
    /// Number of events since the last watcher ended.
    unwatched: usize,
    events: VecDeque<(u64, WatchEvent)>,
    bytes: usize,
    bytes_max: usize,
}

impl History {
    /// Creates an empty history. `run` must differ between runs of the process.
    pub(crate) fn new(run: u64) -> Self {
        Self {
            run,
            bytes_max: HISTORY_BYTES,
            ..Self::default()
        }
    }

    /// Limits the history to its share of the memory that the tables may use.
    pub(crate) fn within(self, memory_max: usize) -> Self {
        Self {
            bytes_max: HISTORY_BYTES.min(memory_max / 16),
            ..self
        }
    }

    /// Returns the position after the last event.
    pub(crate) fn position(&self) -> Position {
        Position {
            run: self.run,
            number: self.last,
        }
    }

    /// Starts recording, or continues it for a new watcher.
    pub(crate) fn start_recording(&mut self) {
        self.is_recording = true;
        self.unwatched = 0;
    }

    /// Numbers an event, records it if recording is on, and returns the number.
    pub(crate) fn record(&mut self, event: &WatchEvent) -> u64 {
        self.last += 1;
        if self.is_recording {
            self.bytes += bytes_of(event);
            self.events.push_back((self.last, event.clone()));
            while self.events.len() > HISTORY_EVENTS || self.bytes > self.bytes_max {
                let Some((_, oldest)) = self.events.pop_front() else {
                    break;
                };
                self.bytes -= bytes_of(&oldest);
            }
        }
        self.last
    }

    /// Counts an event that occurred while there was no watcher. Stops recording when so many events have passed that
    /// no earlier watcher could resume. Returns true while recording continues.
    pub(crate) fn record_unwatched(&mut self) -> bool {
        self.unwatched += 1;
        if self.is_recording && self.unwatched > HISTORY_EVENTS {
            self.is_recording = false;
            self.events.clear();
            self.bytes = 0;
            // Skip a number, so that no watch can resume from an earlier position. Such a watch would miss the events
            // that are no longer recorded.
            self.last += 1;
        }
        self.is_recording
    }

    /// Returns the events after a position, or `None` if some of them are no longer recorded.
    pub(crate) fn events_after(&self, position: Position) -> Option<Vec<(u64, WatchEvent)>> {
        let first = self
            .events
            .front()
            .map_or(self.last + 1, |(number, _)| *number);
        let is_held = position.number < u64::MAX && position.number + 1 >= first;
        if !self.is_recording || position.run != self.run || !is_held || position.number > self.last
        {
            return None;
        }
        let later = self
            .events
            .iter()
            .filter(|(number, _)| *number > position.number);
        Some(later.cloned().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::NodeId;

    fn event(number: usize) -> WatchEvent {
        WatchEvent::MemberDown {
            node: NodeId::of_test(format!("n{number}")),
            left: true,
            is_replaced: false,
        }
    }

    fn at(number: u64) -> Position {
        Position { run: 7, number }
    }

    #[test]
    fn events_after_a_position_are_returned_while_recorded() {
        let mut history = History::new(7);
        history.record(&event(0));
        history.start_recording();
        assert_eq!(history.events_after(at(1)), Some(Vec::new()));
        assert_eq!(history.events_after(at(0)), None, "not recorded");
        for number in 1..=HISTORY_EVENTS + 1 {
            history.record(&event(number));
        }
        let last = history.position();
        assert_eq!(last, at(HISTORY_EVENTS as u64 + 2));
        assert_eq!(history.events_after(at(1)), None, "dropped");
        assert_eq!(history.events_after(at(2)).unwrap().len(), HISTORY_EVENTS);
        assert_eq!(history.events_after(last), Some(Vec::new()));
        assert_eq!(history.events_after(at(last.number + 1)), None, "future");
        assert_eq!(history.events_after(at(u64::MAX)), None, "forged");
        assert_eq!(history.events_after(Position { run: 8, ..last }), None);
    }

    #[test]
    fn watch_does_not_resume_across_a_gap_in_recording() {
        let mut history = History::new(7);
        history.start_recording();
        history.record(&event(0));
        let before = history.position();
        for _ in 0..HISTORY_EVENTS {
            assert!(history.record_unwatched());
        }
        assert!(!history.record_unwatched());
        history.start_recording();
        assert_eq!(history.events_after(before), None);
        assert_eq!(history.events_after(history.position()), Some(Vec::new()));
    }

    #[test]
    fn position_survives_parsing() {
        let position = Position {
            run: u64::MAX,
            number: 10,
        };
        assert_eq!(position.to_string(), "ffffffffffffffff-a");
        assert_eq!(position.to_string().parse(), Ok(position));
        for text in [
            "",
            "-",
            "1",
            "1-",
            "-1",
            "+1-1",
            "1-2-3",
            "10000000000000000-1",
        ] {
            assert_eq!(text.parse::<Position>(), Err(PositionError), "{text}");
        }
    }
}
