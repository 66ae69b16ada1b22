//! Decides which events follow from what a host knew and what it sees now. Does no I/O.
//!
//! The recorder's knowledge outlives the agent. So a restart repeats no event, and the first view after it shows what has
//! changed meanwhile. Such a change is *unobserved*: its event has the interval in which it happened. The same holds for
//! changes that arrive with a host that returns, because they can come from the other side of a partition.

mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::time::Duration;

use base::quote::abridged;
use libnetwork::fault::{Coded, foreign};
use serde::{Deserialize, Serialize};

pub(super) use self::services::CONTAINER;
use super::clock::Correction;
use super::codes::{self, Name};
use super::event::after;
use super::view::{Definition, End, FindingView, Host, HostView, Outage, View, differences};
use crate::api::events::{Event, EventKind as Kind};
use crate::text::messages::Message;

/// Time for which a host must be down. A restart of its agent takes less.
const DOWN_HOLD: Duration = Duration::from_secs(5);
/// Time for which the containers of a host that is down must be silent, or answer again. If this host is cut off for so long, the
/// others record its outage, and the merge discards what it has seen.
const FORWARDING_HOLD: Duration = Duration::from_secs(15);
/// Longest wait for the name of a new host, or for the author of a change. A refused proposal vanishes in that time.
const DETAIL_HOLD: Duration = Duration::from_secs(3);
/// Time in which an agent that has started finds its members and their containers.
const STARTUP: Duration = Duration::from_secs(30);
/// Time in which an agent that has started reports the findings of its last run again.
const FINDINGS_STARTUP: Duration = Duration::from_secs(60);
/// Time in which the tables of a host that has returned arrive.
const SYNC: Duration = Duration::from_secs(10);

/// Largest number of settings or containers that an event names.
const NAMED_MAX: usize = 8;

/// The key of the fact that the last agent has stopped in order, so that the time of the stop is exact.
pub(super) const STOPPED: &str = "stopped";

/// The key of the fact with the difference between the time of the events and this host's clock.
const CLOCK: &str = "clock";

/// One fact that the recorder remembers.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
#[expect(clippy::large_enum_variant, reason = "a cluster has few facts")]
pub(super) enum Known {
    Host(Host),
    Definition(Definition),
    Value(String),
    /// A service has a ready container.
    Ready,
    /// A container of this host is ready. The field is the event for its end.
    Container(Message),
    /// The event with which an outage or a finding has begun.
    Open(Event),
}

/// The time of a view.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Now {
    pub(super) unix_ms: u64,
    /// Time since the start of the recorder.
    pub(super) uptime: Duration,
}

/// The result of one view.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub(super) events: Vec<Event>,
    /// The keys of the facts that have changed.
    pub(super) changed: BTreeSet<String>,
}

/// Returns the node id of the host whose command has left a definition as it is now, if that is known.
pub(super) type Author<'a> = &'a dyn Fn(&str, &Definition) -> Option<String>;

#[derive(Debug, Default)]
pub(super) struct Recorder {
    pub(super) known: BTreeMap<String, Known>,
    /// The last time at which the previous agent is known to have run; `None` on a new host.
    stopped_ms: Option<u64>,
    /// The beginning of the outages that have just ended, and the uptime until which their changes can arrive.
    gap: Option<(u64, Duration)>,
    /// The keys of the hosts, services and findings whose state this run has seen for itself.
    confirmed: BTreeSet<String>,
    /// The keys of the outages that have begun in this run. The others can have had a break while the agent was stopped.
    watched: BTreeSet<String>,
    /// The events that wait for their hold time, each with the uptime of its first view.
    held: BTreeMap<String, (Duration, Event)>,
    /// The held events of the last view that the current one has not repeated yet.
    lapsing: BTreeMap<String, (Duration, Event)>,
    now: Now,
    outcome: Outcome,
}

impl Recorder {
    /// Continues with the facts of an agent that ran until `stopped_ms`. Without facts, the first view only sets the baseline.
    pub(super) fn new(known: BTreeMap<String, Known>, stopped_ms: Option<u64>) -> Self {
        Self {
            known,
            stopped_ms,
            gap: stopped_ms.map(|it| (it, STARTUP)),
            ..Self::default()
        }
    }

    /// Returns true if the same view can lead to an event later.
    pub(super) fn is_waiting(&self) -> bool {
        !self.held.is_empty() || self.now.uptime < FINDINGS_STARTUP
    }

    /// Returns the beginnings of the outages and findings that last.
    pub(super) fn ongoing(&self) -> impl Iterator<Item = &Event> {
        self.known.values().filter_map(|it| match it {
            Known::Open(event) => Some(event),
            Known::Host(_)
            | Known::Definition(_)
            | Known::Value(_)
            | Known::Ready
            | Known::Container(_) => None,
        })
    }

    /// Returns the difference to this host's clock that was last confirmed.
    pub(super) fn ahead_ms(&self) -> Option<i64> {
        match self.known.get(CLOCK) {
            Some(Known::Value(text)) => text.parse().ok(),
            Some(_) | None => None,
        }
    }

    /// Corrects the times of the events that last or wait. The caller must store all facts again.
    pub(super) fn correct(&mut self, correction: &Correction) {
        for known in self.known.values_mut() {
            if let Known::Open(event) = known {
                event.correct(correction);
            }
        }
        for (_, event) in self.held.values_mut() {
            event.correct(correction);
        }
        if let Some((from, _)) = self.gap.as_mut().filter(|it| correction.0.contains(&it.0)) {
            *from = from.saturating_add_signed(correction.1);
        }
    }

    /// Compares a view with the known facts, and adopts it.
    pub(super) fn observe(&mut self, view: &View, now: Now, author: Author<'_>) -> Outcome {
        self.now = now;
        self.gap.take_if(|(_, until)| now.uptime >= *until);
        self.lapsing = take(&mut self.held);
        let me = &self.described(&view.me, &view.hosts[&view.me]).clone();
        if self.known.is_empty() {
            self.set_baseline(view);
        }
        // Hosts come first, because one that returns makes the other changes unobserved.
        for (key, host) in &view.hosts {
            self.observe_presence(key, host);
        }
        for (key, host) in &view.hosts {
            self.observe_host(view, key, host);
        }
        for (key, known) in self.missing(view) {
            match known {
                Known::Host(host) => self.end_host(&key, &host, view.ended.get(&key)),
                Known::Definition(old) => self.define(view, &key, (Some(&old), None), author),
                Known::Open(began) => self.end_finding(&key, &began),
                Known::Value(_) | Known::Ready | Known::Container(_) => {}
            }
        }
        for (key, new) in &view.definitions {
            match self.known.get(key) {
                Some(Known::Definition(old)) if old == new => {}
                Some(Known::Definition(old)) => {
                    self.define(view, key, (Some(&old.clone()), Some(new)), author)
                }
                Some(_) | None => self.define(view, key, (None, Some(new)), author),
            }
        }
        self.observe_services(view, me);
        for (key, finding) in &view.findings {
            self.begin_finding(view, key, finding, me);
        }
        if self.replace_value("key", &view.key) {
            let event = self.event("key", &codes::key_was_rotated());
            self.emit(event.not_before(self.gap_ms()));
        }
        self.observe_start(view, me);
        if let Some(ms) = view.ahead_ms {
            self.replace_value(CLOCK, &ms.to_string());
        }
        take(&mut self.outcome)
    }

    /// Records the absence of this host. If all hosts stop at once, none sees another one go down.
    fn observe_start(&mut self, view: &View, me: &Host) {
        let has_rebooted = self.replace_value("boot", &view.boot);
        let is_long = |it: &u64| {
            u128::from(self.now.unix_ms.saturating_sub(*it)) >= 2 * DOWN_HOLD.as_millis()
        };
        let stopped_ms = self
            .stopped_ms
            .filter(|it| self.known.contains_key(STOPPED) && is_long(it));
        self.set(STOPPED, None);
        if let Some(time_ms) = stopped_ms {
            let stop = Event {
                time_ms,
                ..self.of_host(me, &codes::agent_went_off())
            };
            let mut start = self.of_host(me, &codes::agent_came_on(""));
            start.began_ms = Some(time_ms);
            start.message.set("after", &duration(&stop, &start));
            self.emit(stop);
            self.outcome.events.extend((!has_rebooted).then_some(start));
        }
        if has_rebooted {
            self.emit(self.of_host(me, &codes::rebooted()));
        }
    }

    /// Returns a host with its name. A host that restarts has no valid record for a moment.
    fn described<'a>(&'a self, key: &str, seen: &'a HostView) -> &'a Host {
        match self.known.get(key) {
            Some(Known::Host(host)) if !seen.is_described => host,
            Some(_) | None => &seen.host,
        }
    }

    /// Adopts the first view. All that exists has happened before this host kept events.
    fn set_baseline(&mut self, view: &View) {
        for (key, seen) in &view.hosts {
            // Only the arrival of a new host itself is an event. Like any other, it waits for the name of the host.
            if *key == view.me && self.stopped_ms.is_none() {
                continue;
            }
            self.set(key, Some(Known::Host(seen.host.clone())));
            // Without a stored outage, the host may merely not have answered yet.
            if let Some(outage) = &seen.outage
                && let Some(since_ms) = outage.since_ms
            {
                let mut event = self.went_down(&seen.host, outage);
                event.time_ms = since_ms;
                self.set(&open(key), Some(Known::Open(event)));
            }
        }
        for (key, definition) in &view.definitions {
            self.set(key, Some(Known::Definition(definition.clone())));
        }
    }

    /// Returns the hosts, definitions and findings that the view no longer has.
    fn missing(&self, view: &View) -> Vec<(String, Known)> {
        let all = self.known.iter().filter(|(key, known)| match known {
            Known::Host(_) => !view.hosts.contains_key(*key),
            Known::Definition(_) => !view.definitions.contains_key(*key),
            Known::Open(it) => it.kind == Kind::FindingBegan && !view.findings.contains_key(*key),
            Known::Value(_) | Known::Ready | Known::Container(_) => false,
        });
        all.map(|(key, it)| (key.clone(), it.clone())).collect()
    }

    fn observe_presence(&mut self, key: &str, seen: &HostView) {
        let Some(Known::Host(host)) = self.known.get(key) else {
            return;
        };
        if let Some(outage) = &seen.outage {
            match self.known.contains_key(&open(key)) {
                true => self.observe_forwarding(key, &host.clone(), outage),
                false => drop(self.begin_outage(key, self.went_down(host, outage), DOWN_HOLD)),
            }
            return;
        }
        let returned = self.of_host(host, &codes::returned(""));
        if let Some(began) = self.end_outage(key, returned) {
            let from = began.earliest_ms.unwrap_or(began.time_ms);
            let earlier = self.gap.unwrap_or((from, Duration::ZERO));
            self.gap = Some((earlier.0.min(from), earlier.1.max(self.now.uptime + SYNC)));
        }
    }

    /// Records that the containers of a host that is down have stopped answering, or answer again.
    fn observe_forwarding(&mut self, key: &str, host: &Host, outage: &Outage) {
        let Some(Known::Open(mut began)) = self.known.get(&open(key)).cloned() else {
            return;
        };
        let was_forwarding = began.message.is(Name::went_down_forwarding.code());
        let cause = match (was_forwarding, outage.is_forwarding) {
            (true, Some(false)) => codes::containers_silent(),
            (false, Some(true)) => codes::containers_answer(),
            _ => return,
        };
        // After a start, the containers of all hosts are missing until they answer.
        let stopped_ms = self.stopped_ms.filter(|_| self.now.uptime < STARTUP);
        let event = self.of_host(host, &cause);
        let hold = stopped_ms.map_or(FORWARDING_HOLD, |_| STARTUP);
        if let Some(mut event) = self.hold(&open(key), event.not_before(stopped_ms), hold) {
            event.began_ms = Some(began.time_ms);
            began.message = self.went_down(host, outage).message;
            self.set(&open(key), Some(Known::Open(began)));
            self.emit(event);
        }
    }

    fn went_down(&self, host: &Host, outage: &Outage) -> Event {
        // A host publishes the end of a container two minutes late.
        let listed = match outage.containers.is_empty() {
            true => String::new(),
            false => format!("; it last listed {}", outage.containers),
        };
        match outage.is_forwarding {
            Some(true) => self.of_host(host, &codes::went_down_forwarding(listed)),
            Some(false) | None => self.of_host(host, &codes::went_down(listed)),
        }
    }

    /// Records a host that is new, or has another address or release.
    fn observe_host(&mut self, view: &View, key: &str, seen: &HostView) {
        let is_me = key == view.me;
        let new = &seen.host;
        let earliest = self.gap_ms().filter(|_| !is_me);
        match self.known.get(key).cloned() {
            Some(Known::Host(old)) if old == *new || !seen.is_described => return,
            // The tables can be behind about a host that is down.
            Some(Known::Host(_)) if seen.outage.is_some() => return,
            Some(Known::Host(old)) => {
                if let Some((from, to)) = old.address.zip(new.address).filter(|it| it.0 != it.1) {
                    self.emit(
                        self.of_host(new, &codes::moved(from, to))
                            .not_before(earliest),
                    );
                }
                if old.release != new.release && !old.release.is_empty() {
                    let cause = codes::release_changed(&old.release, &new.release);
                    self.emit(self.of_host(new, &cause).not_before(earliest));
                }
            }
            Some(_) | None => {
                let cause = match view.hosts.len() {
                    1 => codes::cluster_created(),
                    _ => codes::host_joined(),
                };
                let event = self.of_host(new, &cause);
                let hold = DETAIL_HOLD * u32::from(!seen.is_described);
                let Some(event) = self.hold(key, event.not_before(earliest), hold) else {
                    return;
                };
                self.emit(event);
            }
        }
        self.set(key, Some(Known::Host(new.clone())));
    }

    fn end_host(&mut self, key: &str, host: &Host, end: Option<&End>) {
        // A host can be replaced before its outage has lasted. The held event is the last one to name its containers.
        let held = self.lapsing.remove(&open(key)).map(|(_, it)| it);
        self.outcome.events.extend(held.clone());
        let began = self.take_open(key).or(held);
        self.set(key, None);
        self.confirmed.remove(key);
        let earliest = self.gap_ms();
        let cause = match (end, &began, earliest) {
            (Some(End::Replaced), ..) => codes::was_replaced(),
            (Some(End::Revoked), ..) => codes::was_revoked(),
            (_, Some(_), _) => codes::was_removed(),
            (Some(End::Gone), None, None) => codes::left(),
            (_, None, _) => codes::left_or_removed(),
        };
        let mut event = self.of_host(host, &cause).not_before(earliest);
        event.began_ms = began.map(|it| it.time_ms);
        self.emit(event);
    }

    /// Records the creation, the change or the removal of a network or a service.
    fn define(
        &mut self,
        view: &View,
        key: &str,
        (old, new): (Option<&Definition>, Option<&Definition>),
        author: Author<'_>,
    ) {
        let it = new.or(old).expect("one of the two exists");
        let details = match old.zip(new).map(|(old, new)| differences(old, new)) {
            Some(names) if names.is_empty() => {
                return self.set(key, Some(Known::Definition(it.clone())));
            }
            Some(names) => format!(": {}", abridged(names, NAMED_MAX)),
            None => String::new(),
        };
        let node = author(key, it).filter(|_| !it.is_from_labels);
        let is_own = node.as_ref() == Some(&view.hosts[&view.me].host.node);
        let hold = DETAIL_HOLD * u32::from(node.is_none() && !it.is_from_labels);
        let event = self.event(
            key,
            &definition_event(it, (old, new), &details, node.is_some()),
        );
        let event = match &node {
            Some(node) => {
                let mut hosts = view.hosts.iter().map(|(key, it)| self.described(key, it));
                let name = hosts.find(|it| it.node == *node).map(|it| &it.name);
                event.on(node, name.unwrap_or(node))
            }
            None => event,
        };
        let earliest = self.gap_ms().filter(|_| !is_own);
        let Some(event) = self.hold(key, event.not_before(earliest), hold) else {
            return;
        };
        self.emit(event);
        self.set(key, new.cloned().map(Known::Definition));
        if new.is_none() {
            self.forget_readiness(key);
        }
    }

    fn begin_finding(&mut self, view: &View, key: &str, finding: &FindingView, me: &Host) {
        self.confirmed.insert(key.to_owned());
        if self.known.contains_key(key) {
            return;
        }
        // Agents on one machine share an address.
        let hosts = view.hosts.iter().map(|(key, it)| self.described(key, it));
        let there = hosts.filter(|it| it.address.is_some() && it.address == finding.about);
        let about = there.max_by_key(|it| (finding.node.as_ref() == Some(&it.node), *it == me));
        let about = about.unwrap_or(me).clone();
        let name = foreign(&me.name);
        let by = (about.node != me.node).then(|| format!(" by {name}"));
        let words = finding
            .message
            .write(&name)
            .expect("a code of this release")
            .text;
        let subject = finding
            .subject
            .clone()
            .unwrap_or_else(|| format!("found: {words}"));
        let services = finding.message.services().join(", ");
        let cause = codes::finding_began(by.unwrap_or_default(), format!(": {words}"), services);
        let mut event = self.event(&subject, &cause);
        event.code.clone_from(&finding.code);
        let event = event.on(&about.node, &about.name);
        self.set(key, Some(Known::Open(event.clone())));
        self.emit(event);
    }

    fn end_finding(&mut self, key: &str, began: &Event) {
        let is_observed = self.confirmed.remove(key);
        if !is_observed && self.now.uptime < FINDINGS_STARTUP {
            return;
        }
        let mut event = began.clone();
        event.kind = Kind::FindingEnded;
        event.time_ms = self.now.unix_ms;
        event.began_ms = Some(began.time_ms);
        event = event.not_before(self.stopped_ms.filter(|_| !is_observed));
        let [details, service] = ["details", "service"].map(|it| began.message.get(it));
        event.message = Message::from(&codes::finding_ended(
            duration(began, &event),
            details,
            service,
        ));
        self.set(key, None);
        self.emit(event);
    }

    /// Records the outage of a host or a service when it has lasted. Returns true if it has.
    fn begin_outage(&mut self, key: &str, event: Event, hold: Duration) -> bool {
        // After a start, all hosts and their containers are missing until they answer.
        let lasted = match self.stopped_ms.filter(|_| !self.confirmed.contains(key)) {
            Some(stopped) => self.hold(&open(key), event.not_before(Some(stopped)), STARTUP),
            None => self.hold(&open(key), event, hold),
        };
        let Some(event) = lasted else {
            return false;
        };
        self.watched.insert(key.to_owned());
        self.set(&open(key), Some(Known::Open(event.clone())));
        self.emit(event);
        true
    }

    /// Notes that a host or a service works. If that ends an outage, records `event` with its duration, and
    /// returns the beginning.
    fn end_outage(&mut self, key: &str, event: Event) -> Option<Event> {
        let is_first = self.confirmed.insert(key.to_owned()) && self.now.uptime < STARTUP;
        let is_watched = self.watched.contains(key);
        let began = self.take_open(key)?;
        let mut event = event.not_before(self.stopped_ms.filter(|_| is_first));
        event.began_ms = Some(began.time_ms);
        if is_watched {
            event.message.set("after", &duration(&began, &event));
        }
        self.emit(event);
        Some(began)
    }

    fn take_open(&mut self, key: &str) -> Option<Event> {
        let Some(Known::Open(began)) = self.known.get(&open(key)).cloned() else {
            return None;
        };
        self.watched.remove(key);
        self.set(&open(key), None);
        Some(began)
    }

    /// Returns an event once each view has had it for some time. It keeps the times of its first view.
    fn hold(&mut self, key: &str, mut event: Event, time: Duration) -> Option<Event> {
        let mut since = self.now.uptime;
        if let Some((first_seen, first)) = self.lapsing.remove(key) {
            since = first_seen;
            event.time_ms = first.time_ms;
            event.earliest_ms = first.earliest_ms;
        }
        if self.now.uptime >= since + time {
            return Some(event);
        }
        self.held.insert(key.to_owned(), (since, event));
        None
    }

    /// Stores a value. Returns true if it replaces another one.
    fn replace_value(&mut self, key: &str, value: &str) -> bool {
        let new = Known::Value(value.to_owned());
        let differs = self.known.get(key).is_some_and(|it| *it != new);
        self.set(key, Some(new));
        differs
    }

    fn set(&mut self, key: &str, fact: Option<Known>) {
        if self.known.get(key) != fact.as_ref() {
            self.outcome.changed.insert(key.to_owned());
            self.known.remove(key);
            self.known.extend(fact.map(|it| (key.to_owned(), it)));
        }
    }

    /// Returns the earliest time of a change that other hosts have just passed on. Returns `None` if this host has missed nothing.
    fn gap_ms(&self) -> Option<u64> {
        self.gap.map(|(from, _)| from)
    }

    fn event(&self, subject: &str, cause: &Coded) -> Event {
        Event::new(self.now.unix_ms, subject, cause)
    }

    fn of_host(&self, host: &Host, cause: &Coded) -> Event {
        self.event(&host.node, cause).on(&host.node, &host.name)
    }

    fn emit(&mut self, event: Event) {
        self.outcome.events.push(event);
    }
}

/// Returns the event for a network or a service `it` that has changed from `old` to `new`.
fn definition_event(
    it: &Definition,
    (old, new): (Option<&Definition>, Option<&Definition>),
    details: &str,
    has_author: bool,
) -> Coded {
    let name = &it.name;
    match (&it.network, old, new, has_author) {
        (None, None, _, false) => codes::network_was_created(name),
        (None, None, _, true) => codes::created_network(name),
        (None, _, None, false) => codes::network_was_removed(name),
        (None, _, None, true) => codes::removed_network(name),
        (None, _, _, false) => codes::network_was_changed(name, details),
        (None, _, _, true) => codes::changed_network(name, details),
        (Some(network), None, _, false) => codes::service_was_created(name, network),
        (Some(network), None, _, true) => codes::created_service(name, network),
        (Some(network), _, None, false) => codes::service_was_removed(name, network),
        (Some(network), _, None, true) => codes::removed_service(name, network),
        (Some(network), _, _, false) => codes::service_was_changed(name, network, details),
        (Some(network), _, _, true) => codes::changed_service(name, network, details),
    }
}

/// Returns the words for the time between two events. They are empty unless both were observed.
fn duration(began: &Event, ended: &Event) -> String {
    let seconds = ended.time_ms.saturating_sub(began.time_ms) / 1_000;
    match began.earliest_ms.or(ended.earliest_ms) {
        Some(_) => String::new(),
        None => after(seconds),
    }
}

/// Returns the key of the outage of a host or a service.
fn open(key: &str) -> String {
    format!("outage/{key}")
}
