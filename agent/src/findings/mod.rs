//! Findings: everything that is not well on this node and its host, with the command that mends it.
//!
//! `facts` reads the state of the node, of its members, tables and data path. [`causes`] is the one function that judges them.
//! A cause that lasts is a finding (`tracker`). One task repeats this every second, or less often while a host with many
//! networks or members is well. `/v1/status`, the log, the metrics, the page
//! `/ui` and the commands show its findings, and none of them judges again.

mod address;
mod checksums;
mod cluster;
pub(crate) mod codes;
mod compat;
mod config_file;
mod datapath;
mod definitions;
mod differences;
mod encryption;
mod facts;
mod firewall;
mod flapping;
mod history;
mod limits;
mod located;
mod losses;
#[cfg(test)]
mod manual;
mod newcomers;
mod overlap;
mod pause;
mod records;
mod services;
mod silence;
mod starvation;
mod tables;
mod tcp;
#[cfg(test)]
mod tests;
mod tracker;
pub(crate) mod underlay;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use agent::api::{CodedStatus, Kind, Note};
use clap::ValueEnum as _;
use diagnostic::Families;
use libnetwork::fault::{Coded, Fault};
use libnetwork::membership::HostEntry;
use networkdb::internal::node::Closed;
use networkdb::internal::node::MemberState;
use networkdb::internal::tasks;
use overlay_sync::pace::{calm_factor, host_factor};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::{MissedTickBehavior, interval};
use tracing::{info, warn};

pub(crate) use self::config_file::ConfigFile;
use self::facts::{DataPathFacts, Facts, Reader, is_silent};
pub(crate) use self::located::Located;
#[cfg(test)]
pub(crate) use self::located::Place;
pub(crate) use self::losses::Losses;
use self::starvation::Starvation;
use self::tracker::{Cause, Change, Tracker};
use crate::directory;
use crate::parts::Parts;
use crate::process::heap::Heap;
use crate::process::until_tick;
use libnetwork::membership::address::AddressState;

/// Interval between two readings of the facts.
const PERIOD: Duration = Duration::from_secs(1);

/// The interval grows by one period for so many hosts, or for so many while all is well, up to a limit.
const HOSTS_PER_PERIOD: usize = 50;
const CALM_HOSTS_PER_PERIOD: usize = 20;
const PAUSE_MAX: Duration = Duration::from_secs(20);

/// Capacity of the queue of requests. When it is full, clients wait.
const REQUESTS_MAX: usize = 16;

/// Handle of the task that finds what is not well. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Monitor {
    requests: mpsc::Sender<Request>,
    latest: watch::Receiver<Vec<Located>>,
    task: AbortHandle,
}

#[derive(Debug)]
struct Request {
    is_full: bool,
    to: oneshot::Sender<CodedStatus>,
}

/// Turns facts into everything that is not well at the moment.
fn causes(facts: &Facts) -> Vec<Cause> {
    if facts.tables.revoked.contains(&facts.me) {
        return vec![Cause::new("revoked", codes::host_removed())];
    }
    // A host with an outdated key knows nothing about the others.
    if let Some(cause) = cluster::own_key(facts) {
        return vec![cause];
    }
    let mut causes = facts.tables.causes.clone();
    // A host that is cut off by its own address knows nothing about the others.
    if address::causes(facts, &mut causes) == address::Reach::CutOff {
        cluster::database(facts, &mut causes);
        return causes;
    }
    firewall::causes(facts, &mut causes);
    if facts.is_cut_off {
        causes.push(cluster::no_member_reached(&Vec::from_iter(facts.others()), facts).after(3));
        cluster::database(facts, &mut causes);
        return causes;
    }
    cluster::members(facts, &mut causes);
    cluster::database(facts, &mut causes);
    datapath::causes(facts, &mut causes);
    // All else that fails with such a host has this cause.
    causes.retain(|it| {
        it.place
            .host
            .is_none_or(|ip| !facts.mismatches.contains_key(&ip))
    });
    causes
}

#[expect(
    clippy::disallowed_methods,
    reason = "the one place at which findings read the clock"
)]
fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// Reads the facts again and again, and keeps the findings.
#[derive(Debug)]
struct Watcher {
    reader: Reader,
    tracker: Tracker,
    /// `None` in tests without containers.
    host: Option<Parts>,
    /// Time until the next reading.
    pause: Duration,
    /// The pause is longer because all is well.
    is_calm: bool,
    heap: Heap,
    limits: limits::Inspector,
    losses: Losses,
    config: Option<ConfigFile>,
    starvation: Starvation,
}

impl Watcher {
    fn new(reader: Reader) -> Self {
        let tracker = Tracker::default();
        Self {
            reader,
            tracker,
            host: None,
            pause: PERIOD,
            is_calm: false,
            heap: Heap::default(),
            limits: limits::Inspector::default(),
            losses: Losses::default(),
            config: None,
            starvation: Starvation::default(),
        }
    }

    /// Reads the facts and returns the findings. Logs those that have appeared or ended.
    async fn evaluate(&mut self, is_full: bool) -> Result<CodedStatus, Closed> {
        let facts = self.reader.read(is_full).await?;
        if self.heap.should_release(facts.node.memory) {
            tokio::task::spawn_blocking(diagnostic::release_memory);
        }
        let mut causes = causes(&facts);
        if let Some(config) = &mut self.config {
            causes.extend(config.cause(is_full).await);
        }
        let faults = self.host.iter().flat_map(Parts::faults);
        let (notes, faults): (Vec<_>, _) = faults.partition(|it| it.cause().code.is_note());
        if let Some(host) = &self.host {
            causes.extend(Cause::of_faults(faults));
            causes.extend(self.losses.causes(&host.definitions));
            let new = || Cause::new("new", codes::only_new_members());
            causes.extend(host.definitions.membership.has_only_new_members().then(new));
            let rotation = || Cause::new("rotation", codes::rotation_unfinished());
            causes.extend(host.keys.is_unfinished().then(rotation));
            if let Some(source) = self.reader.source() {
                let endpoints = || {
                    host.controller()
                        .map(|it| it.endpoints())
                        .unwrap_or_default()
                };
                let users = || (host.db.networks(), endpoints());
                let pace = (is_full, facts.members.len());
                causes.extend(self.limits.causes(source, users, pace).await);
            }
        }
        let score = facts.node.health_score.max(self.reader.slowdown() - 1);
        self.starvation.explain(score, now(), &mut causes);

        let (noted, mut causes): (Vec<_>, Vec<_>) =
            causes.into_iter().partition(|it| it.coded.code.is_note());
        let is_searching = |it: &Parts| it.definitions.membership.is_searching();
        if is_full && self.host.as_ref().is_some_and(is_searching) {
            causes = causes.into_iter().map(without_wait_for_members).collect();
        }
        let directory = directory::current();
        let named = |text: &str| match &self.host {
            Some(host) => directory.rename(text, |key| host.endpoint_name(key)),
            None => text.to_owned(),
        };
        let is_idle = causes.is_empty() && self.reader.is_idle() && !facts.others().any(is_silent);
        let networks = facts.data_path.as_ref().filter(|_| is_idle);
        let factor = |it: &DataPathFacts| {
            calm_factor(it.networks.len()).max(host_factor(facts.others().count() + 1))
        };
        // A reading passes over all hosts, and a fault concerns all of them at the same time.
        let hosts = networks.map_or(HOSTS_PER_PERIOD, |_| CALM_HOSTS_PER_PERIOD);
        let shortest = u32::try_from(facts.members.len().div_ceil(hosts)).unwrap_or(u32::MAX);
        self.is_calm = networks.is_some_and(|it| factor(it) > 1);
        self.pause = (PERIOD * networks.map_or(1, factor).max(shortest) * self.reader.slowdown())
            .min(PAUSE_MAX);
        self.tracker
            .update(causes, now(), &named)
            .into_iter()
            .for_each(log);
        let up = facts.members.iter().filter(|member| !is_silent(member));
        let findings = self
            .tracker
            .findings()
            .into_iter()
            .map(|it| (it.finding, it.code));
        let mut status = CodedStatus::new(facts.me.name().clone(), up.count(), findings);
        let noted = noted.into_iter().map(|it| it.coded);
        status.notes.extend(write_notes(&facts, notes, noted));
        Ok(status)
    }

    async fn run(
        mut self,
        mut requests: mpsc::Receiver<Request>,
        latest: watch::Sender<Vec<Located>>,
    ) {
        let mut tick = interval(PERIOD);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut hosts = self.reader.watch_hosts();
        let trouble = |it: &HostEntry| {
            let is_down = it
                .member
                .as_ref()
                .is_some_and(|it| it.state == MemberState::Down);
            (is_down || !it.broken_tunnels.is_empty()).then_some(())
        };
        loop {
            let request = tokio::select! { _ = tick.tick() => None,
                () = hosts.changed_in(trouble), if self.is_calm => None,
                request = requests.recv() => match request {
                    Some(request) => Some(request),
                    None => return,
                },
            };
            let is_full = request.as_ref().is_some_and(|request| request.is_full);
            let was_calm = self.is_calm;
            let Ok(status) = self.evaluate(is_full).await else {
                return;
            };
            if request.is_none() || was_calm && !self.is_calm {
                tick.reset_after(self.pause - PERIOD + until_tick(PERIOD));
            }
            latest.send_replace(self.tracker.findings());
            if let Some(request) = request {
                // The client may have given up.
                drop(request.to.send(status));
            }
        }
    }
}

impl Monitor {
    /// Starts the task. `join` are the members through which the node joins its cluster.
    pub(crate) fn start(
        host: &Parts,
        join: Vec<String>,
        address: watch::Receiver<AddressState>,
        losses: Option<Losses>,
        config: Option<ConfigFile>,
    ) -> Self {
        let (requests, received) = mpsc::channel(REQUESTS_MAX);
        let (sender, latest) = watch::channel(Vec::new());
        let mut reader = Reader::new(
            host.db.clone(),
            host.definitions.membership.clone(),
            join,
            host.data_path.clone(),
        );
        reader.keys = Some(host.keys.clone());
        let watcher = Watcher {
            host: Some(host.clone()),
            losses: losses.unwrap_or_default(),
            config,
            ..Watcher::new(reader.with_address(address))
        };
        let task = tasks::spawn("findings", watcher.run(received, sender)).abort_handle();
        Self {
            requests,
            latest,
            task,
        }
    }

    /// Stops the task. Call it before anything that it watches is stopped.
    pub(crate) fn stop(&self) {
        self.task.abort();
    }

    /// Reads the facts and returns the findings. With `is_full`, makes the checks that take long, too.
    pub(crate) async fn ask(&self, is_full: bool) -> Result<CodedStatus, Closed> {
        let (to, answer) = oneshot::channel();
        let sent = self.requests.send(Request { is_full, to }).await;
        sent.map_err(|_| Closed)?;
        answer.await.map_err(|_| Closed)
    }

    /// Returns the findings of the last reading.
    pub(crate) fn latest(&self) -> Vec<Located> {
        self.latest.borrow().clone()
    }

    /// Returns the number of findings of each kind, and of each code that has some.
    pub(crate) fn families(&self) -> Families {
        let (mut families, findings) = (Families::default(), self.latest.borrow());
        let kinds = Kind::value_variants().iter().map(|kind| {
            let of_kind = findings.iter().filter(|it| it.finding.kind == *kind);
            (kind.to_string(), of_kind.count() as f64)
        });
        let kinds: Vec<(String, f64)> = kinds.collect();
        families.gauges(
            "findings",
            "Findings of `networkdb status`, by kind.",
            "kind",
            kinds.iter().map(|(kind, count)| (kind.as_str(), *count)),
        );
        let mut codes: BTreeMap<&str, f64> = BTreeMap::new();
        for code in findings.iter().filter_map(|it| it.code.as_deref()) {
            *codes.entry(code).or_default() += 1.0;
        }
        let help = "Findings of `networkdb status`, by code. Codes without findings are absent.";
        families.gauges("faults", help, "code", codes);
        families
    }
}

/// Returns the notes that are among the faults and the causes, and those that follow from the facts.
fn write_notes(
    facts: &Facts,
    faults: Vec<Fault>,
    causes: impl Iterator<Item = Coded>,
) -> Vec<Note> {
    let of_faults = faults.into_iter().map(|it| (it.code(), it.text, it.remedy));
    let of_facts = datapath::notes(facts)
        .chain(firewall::notes(facts))
        .chain(address::note(facts))
        .chain(causes)
        .chain(facts.address.is_hidden.then(codes::host_hidden))
        .map(|it| (it.code.name(), it.text(), it.remedy()));
    let write = |(code, text, remedy)| {
        let mut note = Note::default();
        (note.code, note.text) = (code, format!("{text}; {remedy}"));
        note
    };
    of_faults.chain(of_facts).map(write).collect()
}

/// A host that has not met its cluster is never good, even for a moment.
fn without_wait_for_members(cause: Cause) -> Cause {
    match ["alone", "down"].contains(&cause.coded.code.kind) {
        true => cause.after(0),
        false => cause,
    }
}

fn log(change: Change) {
    match change {
        Change::Found(Located { finding, code, .. }) => {
            let (kind, remedy) = (finding.kind, finding.remedy);
            warn!(%kind, code, remedy, "not well: {}", finding.text);
        }
        Change::Ended(Located { finding, code, .. }) => {
            info!(kind = %finding.kind, code, "ended: {}", finding.text)
        }
    }
}
