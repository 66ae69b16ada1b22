//! Distinguishes the signals that stop a container from the signals that only notify it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use bollard::models::EventMessage;

/// Names of the signals from 1 on, as in signal(7).
const NAMES: &str = "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT STOP TSTP TTIN TTOU \
    URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS";

const KILL: u32 = 9;
const TERM: u32 = 15;

/// The first real-time signal, as Docker numbers it.
const RTMIN: u32 = 34;
/// The last real-time signal.
const RTMAX: u32 = 64;

/// A container that still runs so long after a signal is not being stopped, unless its own stop timeout is longer.
const STOPPING_MAX: Duration = Duration::from_secs(120);

/// The way in which a container is stopped, by its configuration.
#[derive(Clone, Debug, Default)]
pub(super) struct StopSettings {
    pub(super) signal: Option<String>,
    /// In seconds; negative if Docker waits for ever.
    pub(super) timeout: Option<i64>,
}

/// The signals that the containers have received since their starts. Docker has no state "stopping", so only a signal
/// shows that a container is being stopped.
#[derive(Debug, Default)]
pub(super) struct Signals {
    /// By container id and signal number, the Unix time of the last delivery in nanoseconds.
    received: BTreeMap<String, BTreeMap<u32, i64>>,
    /// The containers whose last run has ended without the command `stop`.
    ended: BTreeSet<String>,
    /// The containers that were paused when they received a signal. Docker resumes such a container so that it can
    /// exit, and may send no `unpause` event.
    pub(super) in_pause: BTreeSet<String>,
}

impl Signals {
    /// Records an event of the container `id`. Returns true if its signals have changed.
    pub(super) fn note(&mut self, id: &str, event: &EventMessage, is_paused: bool) -> bool {
        let attributes = event.actor.as_ref().and_then(|it| it.attributes.as_ref());
        let signal = attributes.and_then(|it| it.get("signal")?.parse::<u32>().ok());
        let action = event.action.as_deref();
        if action == Some("kill") && is_paused {
            self.in_pause.insert(id.to_owned());
        } else if matches!(action, Some("unpause" | "start" | "destroy")) {
            self.in_pause.remove(id);
        }
        if action == Some("die") {
            self.ended.insert(id.to_owned());
        } else if matches!(action, Some("stop" | "start" | "destroy")) {
            self.ended.remove(id);
        }
        match (action, signal) {
            (Some("kill"), Some(signal)) => {
                let received = self.received.entry(id.to_owned()).or_default();
                received.insert(signal, event.time_nano.unwrap_or(i64::MAX));
                true
            }
            (Some("start" | "destroy"), _) => self.received.remove(id).is_some(),
            _ => false,
        }
    }

    /// Returns true if a container has received a stop signal during the run that began at `started`, and has not
    /// outlived it at the Unix time `now`. If `started` is empty, the run began with the last event `start`.
    pub(super) fn stops(&self, id: &str, own: &StopSettings, started: &str, now: Duration) -> bool {
        let timeout = u64::try_from(own.timeout.unwrap_or(0)).unwrap_or(u64::MAX);
        let limit = STOPPING_MAX.max(Duration::from_secs(timeout));
        let age = |time: i64| now.saturating_sub(Duration::from_nanos(time.unsigned_abs()));
        let mut got = self.stop_times(id, own);
        got.any(|time| !is_before(time, started) && age(time) < limit)
    }

    /// Returns true if the last run of a container was seen to end, without any stop signal.
    pub(super) fn has_ended_by_itself(&self, id: &str, own: &StopSettings) -> bool {
        self.ended.contains(id) && self.stop_times(id, own).next().is_none()
    }

    fn stop_times(&self, id: &str, own: &StopSettings) -> impl Iterator<Item = i64> {
        let got = self.received.get(id).into_iter().flatten();
        got.filter_map(|(signal, time)| stops(*signal, own.signal.as_deref()).then_some(*time))
    }
}

/// Returns true if a signal stops a container. `own` is the stop signal in the container's configuration.
fn stops(signal: u32, own: Option<&str>) -> bool {
    [KILL, TERM].contains(&signal) || own.and_then(number) == Some(signal)
}

/// Returns true if a signal was sent before the container's current start, and so was meant for an earlier run. An
/// inspection can show the new run before its `start` event arrives.
pub(super) fn is_before(unix_nanos: i64, started: &str) -> bool {
    let sent = UNIX_EPOCH + Duration::from_nanos(unix_nanos.unsigned_abs());
    humantime::parse_rfc3339(started).is_ok_and(|it| sent < it)
}

fn number(text: &str) -> Option<u32> {
    let text = text.to_ascii_uppercase();
    let name = text.strip_prefix("SIG").unwrap_or(&text);
    let offset = |rest: &str, sign| match rest {
        "" => Some(0),
        rest => rest.strip_prefix(sign)?.parse::<u32>().ok(),
    };
    if let Some(rest) = name.strip_prefix("RTMIN") {
        return RTMIN.checked_add(offset(rest, '+')?);
    }
    if let Some(rest) = name.strip_prefix("RTMAX") {
        return RTMAX.checked_sub(offset(rest, '-')?);
    }
    let mut names = NAMES.split_whitespace().zip(1..);
    let named = names.find(|(known, _)| *known == name);
    named.map(|(_, number)| number).or(name.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signal_of_an_earlier_run_stops_nothing() {
        let started = "1970-01-01T00:00:02.5Z";
        assert!(
            is_before(2_400_000_000, started)
                && !is_before(2_600_000_000, started)
                && !is_before(0, "")
        );
    }

    /// Returns the signals after some events at the Unix time 0, such as `kill 1, die`.
    fn after(events: &str) -> Signals {
        let mut signals = Signals::default();
        for event in events.split(", ") {
            let (action, signal) = event.split_once(' ').unwrap_or((event, ""));
            let event = serde_json::json!({"Action": action, "timeNano": 0, "Actor": {"Attributes": {"signal": signal}}});
            signals.note("id", &serde_json::from_value(event).unwrap(), false);
        }
        signals
    }

    #[test]
    fn run_ends_by_itself_only_if_that_was_seen_without_a_stop() {
        let own = StopSettings {
            signal: Some("QUIT".to_owned()),
            timeout: None,
        };
        for (events, expected) in [
            ("kill 1, die", true),
            ("kill 3, die, stop, start, die", true),
            ("kill 1", false),
            ("kill 1, kill 3, die", false),
            ("kill 9, die", false),
            ("die, stop", false),
        ] {
            let found = after(events).has_ended_by_itself("id", &own);
            assert_eq!(found, expected, "{events}");
        }
    }

    #[test]
    fn container_outlives_a_stop_signal_after_its_timeout() {
        for (timeout, seconds, expected) in [
            (None, 119, true),
            (None, 120, false),
            (Some(600), 599, true),
            (Some(600), 600, false),
            (Some(-1), 1_000_000, true),
        ] {
            let own = StopSettings {
                signal: None,
                timeout,
            };
            let found = after("kill 15").stops("id", &own, "", Duration::from_secs(seconds));
            assert_eq!(found, expected, "{timeout:?} {seconds}");
        }
    }

    #[test]
    fn stop_signal_of_the_image_counts() {
        for (own, signal) in [
            ("SIGQUIT", 3),
            ("winch", 28),
            ("10", 10),
            ("SIGRTMIN+3", 37),
        ] {
            assert!(stops(signal, Some(own)) && !stops(signal, None), "{own}");
            assert!(stops(KILL, Some(own)) && !stops(1, Some(own)), "{own}");
        }
    }
}
