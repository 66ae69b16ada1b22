//! Findings: the problems of this node and its host, each with the command that repairs it.
//!
//! `read` gathers the `facts`. `judge` is the only function that turns facts into causes. A cause that persists becomes
//! a finding (`tracker`). One task repeats these steps. `/v1/status`, the log, the metrics, the page `/ui` and the
//! commands only show the findings of that task.
//!
//! 1. The task wakes once a second, less often while a large cluster is well, and at once for `networkdb status`.
//! 2. `read` reads the node, the map of the hosts and the answers of their gossip ports. If the tables have changed,
//!    `tables` walks them and keeps what is wrong in them. All else comes through the trait `Machine`: the data path,
//!    the firewall, the files and the registry of faults. `read/system.rs` is the real machine, and
//!    `simulate-containers --only years` has its own.
//! 3. `judge` returns causes and notes, and nothing changes its result.
//! 4. `tracker` makes a cause a finding when it has lasted for the time of its code. `text/messages` writes the
//!    sentences.
//!
//! For `status --all`, `rpc/survey/` asks each host for its findings, and adds one for each host that does not answer.
//!
//! Tests: `simulate-containers --only years`, `system findings`, `findings/codes.bats`.

mod facts;
mod judge;
mod located;
mod read;
mod requests;
pub(crate) mod tables;
#[cfg(test)]
mod tests;
mod tracker;

use std::collections::BTreeMap;
use std::time::Duration;

use base::tasks::{self, now};
use clap::ValueEnum as _;
use diagnostic::Families;
use libnetwork::hosts::membership::HostEntry;
use networkdb::Closed;
use networkdb::internal::engine::MemberState;
use overlay_sync::pace::{Pace, Turn, until_beat};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::{MissedTickBehavior, interval};
use tracing::{info, warn};

use self::facts::is_silent;
pub use self::facts::{DataPathFacts, Facts, MachineFacts};
use self::judge::{Verdict, judge};
pub(crate) use self::located::CodedNote;
pub use self::located::Located;
#[cfg(test)]
pub(crate) use self::located::Place;
use self::read::Reader;
pub(crate) use self::read::{ConfigFile, Losses, System};
pub use self::read::{Machine, Sources};
use self::tracker::{Change, Tracker};
use crate::api::{CodedFinding, CodedStatus, Kind};
pub use crate::text::messages::findings as codes;

/// Shortest interval between two readings of the facts.
const PERIOD: Duration = Duration::from_secs(1);
/// Longest interval between two readings of the facts.
const PAUSE_MAX: Duration = Duration::from_secs(20);

/// Capacity of the queue of requests. When it is full, clients wait.
const REQUESTS_MAX: usize = 16;

/// Handle of the task that produces the findings. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Monitor {
    requests: mpsc::Sender<Request>,
    latest: watch::Receiver<(Vec<Located>, Vec<CodedNote>)>,
    task: AbortHandle,
}

#[derive(Debug)]
struct Request {
    is_full: bool,
    to: oneshot::Sender<CodedStatus>,
}

/// Reads the facts again and again, and keeps the findings.
#[derive(Debug)]
struct Watcher {
    reader: Reader,
    tracker: Tracker,
    notes: Vec<CodedNote>,
    /// Time until the next reading.
    pause: Duration,
    /// True if the pause was lengthened because nothing is wrong.
    is_calm: bool,
}

impl Watcher {
    fn new(sources: Sources) -> Self {
        Self {
            reader: Reader::new(sources),
            tracker: Tracker::default(),
            notes: Vec::new(),
            pause: PERIOD,
            is_calm: false,
        }
    }

    /// Reads the facts and returns the findings. Logs those that have appeared or ended.
    async fn evaluate(&mut self, is_full: bool) -> Result<CodedStatus, Closed> {
        let facts = self.reader.read(is_full).await?;
        let Verdict { causes, notes } = judge(&facts);
        let path = facts.data_path.as_ref();
        let is_well = causes.is_empty()
            && !path.is_some_and(|it| it.has_new_faults)
            && !facts.others().any(is_silent);
        let turn = Turn::among(facts.others().count() + 1, is_well);
        let pause = Pace::every(PERIOD).pause(turn.over(path.map_or(0, |it| it.networks.len())));
        self.is_calm = pause > PERIOD;
        self.pause = PAUSE_MAX.min(pause * self.reader.db.slowdown());

        let name_of = |id: &str| self.reader.machine.endpoint_name(id);
        self.tracker
            .update(causes, now(), &name_of)
            .into_iter()
            .for_each(log);
        let up = facts.members.iter().filter(|member| !is_silent(member));
        let findings = self.tracker.findings().into_iter().map(|it| CodedFinding {
            finding: it.finding,
            code: it.code,
            steps: it.steps,
        });
        self.notes = Vec::from_iter(notes.iter().map(|it| CodedNote::new(it, &name_of)));
        Ok(CodedStatus {
            node: facts.me.name().clone(),
            members: up.count(),
            findings: findings.collect(),
            notes: self.notes.iter().map(|it| it.note.clone()).collect(),
        })
    }

    async fn run(
        mut self,
        mut requests: mpsc::Receiver<Request>,
        latest: watch::Sender<(Vec<Located>, Vec<CodedNote>)>,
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
            let request = tokio::select! {
                biased;
                _ = tick.tick() => None,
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
                tick.reset_after(
                    self.pause - PERIOD + until_beat(self.reader.db.unix_time(), PERIOD),
                );
            }
            latest.send_replace((self.tracker.findings(), self.notes.clone()));
            if let Some(request) = request {
                // Ignore a failed send, because the client may have given up.
                drop(request.to.send(status));
            }
        }
    }
}

impl Monitor {
    /// Starts the task.
    #[must_use]
    pub fn start(sources: Sources) -> Self {
        let (requests, received) = mpsc::channel(REQUESTS_MAX);
        let (sender, latest) = watch::channel(Default::default());
        let task =
            tasks::spawn("findings", Watcher::new(sources).run(received, sender)).abort_handle();
        Self {
            requests,
            latest,
            task,
        }
    }

    /// Stops the task. Call this before stopping anything that the task watches.
    pub fn stop(&self) {
        self.task.abort();
    }

    /// Reads the facts and returns the findings. With `is_full`, also runs the slow checks.
    pub async fn ask(&self, is_full: bool) -> Result<CodedStatus, Closed> {
        let (to, answer) = oneshot::channel();
        let sent = self.requests.send(Request { is_full, to }).await;
        sent.map_err(|_| Closed)?;
        answer.await.map_err(|_| Closed)
    }

    /// Returns the findings of the last reading.
    pub fn latest(&self) -> Vec<Located> {
        self.latest.borrow().0.clone()
    }

    /// Returns a receiver that changes after each reading.
    pub(crate) fn readings(&self) -> watch::Receiver<impl Sized + use<>> {
        self.latest.clone()
    }

    /// Returns the notes of the last reading.
    pub(crate) fn notes(&self) -> Vec<CodedNote> {
        self.latest.borrow().1.clone()
    }

    /// Returns the metrics: the number of findings for each kind, and for each code that has findings.
    pub(crate) fn families(&self) -> Families {
        let mut families = Families::default();
        let findings = self.latest();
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
        for code in findings.iter().map(|it| it.code.as_str()) {
            *codes.entry(code).or_default() += 1.0;
        }
        let help = "Findings of `networkdb status`, by code. Codes without findings are absent.";
        families.gauges("faults", help, "code", codes);
        families
    }
}

fn log(change: Change) {
    match change {
        Change::Found(Located { finding, code, .. }) => {
            let kind = finding.kind;
            let remedy = finding.remedy;
            warn!(%kind, code, remedy, "not well: {}", finding.text);
        }
        Change::Ended(Located { finding, code, .. }) => {
            info!(kind = %finding.kind, code, "ended: {}", finding.text)
        }
    }
}
