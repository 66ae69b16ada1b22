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

/// The signals that the containers have received since their starts. Docker has no state "stopping", so only a signal
/// shows that a container is being stopped.
#[derive(Debug, Default)]
pub(super) struct Signals {
    /// By container id and signal number, the Unix time of the last delivery in nanoseconds.
    received: BTreeMap<String, BTreeMap<u32, i64>>,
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

    /// Returns true if a container has received a stop signal during the run that began at `started`, or since its last
    /// event `start` if that is empty. `own` is the stop signal in the container's configuration.
    pub(super) fn stops(&self, id: &str, own: Option<&str>, started: &str) -> bool {
        let mut got = self.received.get(id).into_iter().flatten();
        got.any(|(signal, time)| stops(*signal, own) && !is_before(*time, started))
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
