//! Decides when a cause becomes a finding, and when the finding ends.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use agent::api::{Finding, Kind};
use serde::{Deserialize, Serialize};

/// Time without its cause after which a finding ends, so that it does not come and go.
const GAP: Duration = Duration::from_secs(3);

/// The other host, the network and the ports that a finding is about. Findings of several hosts with one place have one cause.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct Place {
    /// It can be the host that has the finding.
    pub(crate) host: Option<IpAddr>,
    /// Id of the network whose tunnel is broken.
    pub(crate) network: Option<String>,
    /// Ports that are closed.
    pub(crate) ports: Vec<u16>,
}

/// A finding with its place.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Located {
    pub(crate) finding: Finding,
    pub(crate) place: Place,
}

/// Something that is not well at the moment. It becomes a finding when it has lasted for some time.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Cause {
    pub(super) finding: Finding,
    /// Distinguishes causes of one kind, because their texts contain numbers that change.
    subject: String,
    after: Duration,
    place: Place,
}

#[derive(Debug)]
struct Tracked {
    since: Instant,
    last: Instant,
    finding: Finding,
    place: Place,
    is_found: bool,
}

/// Change of the findings.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Change {
    Found(Finding),
    Ended(Finding),
}

/// The current causes, by kind and subject.
#[derive(Debug, Default)]
pub(super) struct Tracker(BTreeMap<(Kind, String), Tracked>);

impl Cause {
    /// Creates a cause that is a finding at once.
    pub(super) fn new(
        kind: Kind,
        subject: impl ToString,
        text: String,
        remedy: impl Into<String>,
    ) -> Self {
        let finding = Finding {
            kind,
            text,
            value: None,
            remedy: remedy.into(),
        };
        Self {
            finding,
            subject: subject.to_string(),
            after: Duration::ZERO,
            place: Place::default(),
        }
    }

    /// Sets the time after which it becomes a finding.
    pub(super) fn after(self, seconds: u64) -> Self {
        let after = Duration::from_secs(seconds);
        Self { after, ..self }
    }

    /// Sets the host that it is about, and the ports that are closed.
    pub(super) fn about(mut self, host: Option<IpAddr>, ports: &[u16]) -> Self {
        (self.place.host, self.place.ports) = (host, ports.to_vec());
        self
    }

    /// Sets the network whose tunnel is broken.
    pub(super) fn in_network(mut self, id: &str) -> Self {
        self.place.network = Some(id.to_owned());
        self
    }

    /// Adds an address from the value of an entry.
    pub(super) fn with_value(mut self, value: impl ToString) -> Self {
        self.finding.value = Some(value.to_string());
        self
    }
}

impl Tracker {
    /// Replaces the current causes, and returns the findings that have appeared or ended.
    pub(super) fn update(&mut self, causes: Vec<Cause>, now: Instant) -> Vec<Change> {
        let mut changes = Vec::new();
        for cause in causes {
            let key = (cause.finding.kind, cause.subject);
            let tracked = self.0.entry(key).or_insert_with(|| Tracked {
                since: now,
                last: now,
                finding: cause.finding.clone(),
                place: Place::default(),
                is_found: false,
            });
            tracked.last = now;
            (tracked.finding, tracked.place) = (cause.finding, cause.place);
            if !tracked.is_found && now.saturating_duration_since(tracked.since) >= cause.after {
                tracked.is_found = true;
                changes.push(Change::Found(tracked.finding.clone()));
            }
        }
        self.0.retain(|_, tracked| {
            let absent = now.saturating_duration_since(tracked.last);
            let has_ended = !absent.is_zero() && (!tracked.is_found || absent >= GAP);
            if has_ended && tracked.is_found {
                changes.push(Change::Ended(tracked.finding.clone()));
            }
            !has_ended
        });
        changes
    }

    /// Returns the findings, the most important first.
    pub(super) fn findings(&self) -> Vec<Finding> {
        self.located().into_iter().map(|it| it.finding).collect()
    }

    /// Returns the same with their places.
    pub(super) fn located(&self) -> Vec<Located> {
        let found = self.0.values().filter(|tracked| tracked.is_found);
        let located = found.map(|it| Located {
            finding: it.finding.clone(),
            place: it.place.clone(),
        });
        located.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cause(text: &str) -> Cause {
        Cause::new(Kind::Down, "n1", text.to_owned(), "start it").after(10)
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "some instant to count from")]
    fn cause_becomes_a_finding_when_it_has_lasted_and_ends_after_a_gap() {
        let (start, mut tracker) = (Instant::now(), Tracker::default());
        let mut update = |seconds, causes: &[Cause]| {
            let changes = tracker.update(causes.to_vec(), start + Duration::from_secs(seconds));
            (changes, tracker.findings().len())
        };
        assert_eq!(update(0, &[cause("a")]), (vec![], 0));
        assert_eq!(update(9, &[]), (vec![], 0), "too short");
        assert_eq!(update(10, &[cause("a")]), (vec![], 0), "it begins again");
        assert_eq!(update(19, &[cause("a")]), (vec![], 0));
        let found = Change::Found(cause("b").finding);
        assert_eq!(update(20, &[cause("b")]), (vec![found], 1));
        assert_eq!(update(22, &[]), (vec![], 1), "a short gap");
        assert_eq!(update(24, &[cause("c")]), (vec![], 1));
        let ended = Change::Ended(cause("c").finding);
        assert_eq!(update(27, &[]), (vec![ended], 0));
    }
}
