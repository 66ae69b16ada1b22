//! Decides when a cause becomes a finding, and when the finding ends.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use libnetwork::fault::{Coded, Fault, Role, Subject};
use tokio::time::Instant;

use super::located::{Located, Place, kind_of};
use crate::api::Kind;

/// Time for which a cause must be absent before its finding ends, so that the finding does not flap.
const GAP: Duration = Duration::from_secs(3);

/// Code of the only finding that ends at once, without `GAP`. The finding says that a bridge of an engine has the name
/// of a cluster network, and its remedy removes the network of that name. Once the containers have moved, the name
/// means the cluster network, so an outdated remedy would remove the wrong network.
const WITHOUT_GAP: &str = "engine-network-taken";

/// A problem that exists at the moment. It becomes a finding when it has lasted for some time.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Cause {
    pub(super) coded: Coded,
    value: Option<String>,
    /// A key that distinguishes causes of the same kind. The code and its arguments cannot serve as the key, because
    /// they can change while a finding lasts.
    subject: String,
    after: Duration,
    /// The time of the reading that shows the cause, if the host has changed since then.
    read_at: Option<Instant>,
    pub(super) place: Place,
    /// The id of the node that it is about, if that is another host.
    pub(super) node: Option<String>,
    further_networks: Vec<String>,
}

#[derive(Debug)]
struct Tracked {
    since: Instant,
    last: Instant,
    /// The finding; `None` until the cause has lasted long enough.
    found: Option<Located>,
}

/// Change of the findings.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Change {
    Found(Located),
    Ended(Located),
}

/// The current causes, by kind and subject.
#[derive(Debug, Default)]
pub(super) struct Tracker(BTreeMap<(Kind, String), Tracked>);

impl Cause {
    pub(super) fn new(subject: impl ToString, coded: Coded) -> Self {
        let host = coded.argument("host").filter(|it| it.0 == Role::Id);
        Self {
            node: host.map(|it| it.1.clone()),
            further_networks: Vec::new(),
            subject: subject.to_string(),
            after: Duration::from_secs(coded.code.after),
            read_at: None,
            place: Place::default(),
            value: None,
            coded,
        }
    }

    /// Converts the faults of containers, their networks and their engines.
    pub(super) fn of_faults<'a>(
        faults: impl Iterator<Item = &'a Fault>,
    ) -> impl Iterator<Item = Self> {
        let mut counts: BTreeMap<Subject, usize> = BTreeMap::new();
        faults.map(move |fault| {
            let count = counts.entry(fault.subject.clone()).or_default();
            *count += 1;
            Self::new(
                format!("{:?}/{count}", fault.subject),
                fault.cause().clone(),
            )
        })
    }

    /// Returns the finding for this cause. `name_of` returns the name of an endpoint.
    pub(super) fn located(&self, name_of: &dyn Fn(&str) -> Option<String>) -> Located {
        let mut located = Located::new(&self.coded, name_of);
        located.node.clone_from(&self.node);
        located.further_networks.clone_from(&self.further_networks);
        located.finding.value = self.value.clone();
        located.place = self.place.clone();
        located.subject = self.subject.clone();
        located
    }

    /// Sets the VXLAN port of the cluster.
    pub(super) fn with_usual_port(mut self, port: u16) -> Self {
        self.place.usual_port = Some(port);
        self
    }

    /// Sets the delay after which this cause becomes a finding, instead of the default delay of its code.
    pub(super) fn after(self, seconds: u64) -> Self {
        let after = Duration::from_secs(seconds);
        Self { after, ..self }
    }

    /// Marks a cause that rests on an outdated reading. It keeps a finding, but only a reading from the end of its delay
    /// can begin one.
    pub(super) fn read_at(self, read_at: Option<Instant>) -> Self {
        Self { read_at, ..self }
    }

    /// Sets the host that the cause is about, and the ports that are closed.
    pub(super) fn about(mut self, host: Option<IpAddr>, ports: &[u16]) -> Self {
        self.place.host = host;
        self.place.ports = ports.to_vec();
        self
    }

    /// Sets the networks whose tunnels are broken.
    pub(super) fn in_networks(mut self, ids: &[&str]) -> Self {
        let mut ids = ids.iter().map(ToString::to_string);
        self.place.network = ids.next();
        self.further_networks = ids.collect();
        self
    }

    /// Adds an address from the value of an entry.
    pub(super) fn with_value(mut self, value: impl ToString) -> Self {
        self.value = Some(value.to_string());
        self
    }
}

impl Tracker {
    /// Replaces the current causes, and returns the findings that have appeared or ended.
    pub(super) fn update(
        &mut self,
        causes: Vec<Cause>,
        now: Instant,
        name_of: &dyn Fn(&str) -> Option<String>,
    ) -> Vec<Change> {
        let mut changes = Vec::new();
        for cause in causes {
            let key = (kind_of(cause.coded.code), cause.subject.clone());
            let tracked = self.0.entry(key).or_insert(Tracked {
                since: now,
                last: now,
                found: None,
            });
            tracked.last = now;
            if tracked.found.is_some()
                || cause.read_at.unwrap_or(now) >= tracked.since + cause.after
            {
                let located = cause.located(name_of);
                if tracked.found.replace(located.clone()).is_none() {
                    changes.push(Change::Found(located));
                }
            }
        }
        self.0.retain(|_, tracked| {
            let absent = now.saturating_duration_since(tracked.last);
            let lingers = tracked.found.iter().any(|it| it.code != WITHOUT_GAP);
            let has_ended = !absent.is_zero() && (!lingers || absent >= GAP);
            changes.extend(tracked.found.take_if(|_| has_ended).map(Change::Ended));
            !has_ended
        });
        changes
    }

    /// Returns the findings, the most important first.
    pub(super) fn findings(&self) -> Vec<Located> {
        self.0.values().filter_map(|it| it.found.clone()).collect()
    }
}

#[cfg(test)]
impl std::fmt::Display for Cause {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.located(&|_| None).finding.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cause(text: &str) -> Cause {
        Cause::new(
            "n1",
            crate::findings::codes::agent_stopped(text, [192, 0, 2, 1].into(), ""),
        )
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "some instant to count from")]
    fn cause_becomes_a_finding_when_it_has_lasted_and_ends_after_a_gap() {
        let start = Instant::now();
        let mut tracker = Tracker::default();
        let mut update = |seconds, causes: &[Cause]| {
            let changes = tracker.update(
                causes.to_vec(),
                start + Duration::from_secs(seconds),
                &|_| None,
            );
            (changes, tracker.findings().len())
        };
        assert_eq!(update(0, &[cause("a")]), (vec![], 0));
        assert_eq!(update(9, &[]), (vec![], 0), "too short");
        assert_eq!(update(10, &[cause("a")]), (vec![], 0), "it begins again");
        assert_eq!(update(19, &[cause("a")]), (vec![], 0));
        let found = Change::Found(cause("b").located(&|_| None));
        assert_eq!(update(20, &[cause("b")]), (vec![found], 1));
        assert_eq!(update(22, &[]), (vec![], 1), "a short gap");
        assert_eq!(update(24, &[cause("c")]), (vec![], 1));
        let ended = Change::Ended(cause("c").located(&|_| None));
        assert_eq!(update(27, &[]), (vec![ended], 0));

        let read_at = |seconds| [cause("d").read_at(Some(start + Duration::from_secs(seconds)))];
        assert_eq!(update(40, &read_at(30)).1, 0);
        assert_eq!(update(70, &read_at(30)).1, 0, "an outdated reading");
        assert_eq!(update(80, &read_at(50)).1, 1, "a later one agrees");
        assert_eq!(update(90, &read_at(50)).1, 1);
    }
}
