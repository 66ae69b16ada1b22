//! The events of the cluster: what has happened to its hosts, findings, networks, services and keys.
//!
//! ```text
//! map, tables, findings ─▶ read ─▶ recorder ─▶ history ─▶ file
//!                                                 └─▶ requests of all hosts ─▶ list (merge, summary)
//! ```
//!
//! Each host records what it sees, and sends it to another host only on request. Only `read`, `file` and the `Journal` do
//! I/O. The `Journal` runs the recorder after each reading of the findings, so it has no timer. It writes only when something has changed.
//!
//! 1. If the map of the hosts or the digest of a table has changed, `read` makes a new `View`.
//! 2. `recorder` compares the view with the facts that it knows, and returns events. The facts outlive the agent, so a
//!    restart repeats nothing, and a change that the host has missed gets an interval as its time. A command that
//!    leaves no trace in the view calls `Journal::record`.
//! 3. `history` keeps each kind within its budget. `file` appends the events and the changed facts. Their times come
//!    from `clock`.
//! 4. For `networkdb events`, `rpc/survey/events.rs` asks each host, and `list` selects from the answers. `merge` takes
//!    two sightings for one event if kind and subject are equal, the times are close, and the hosts differ. `summary`
//!    joins repetitions.
//!
//! An event is a code with arguments (`codes`), and gets its text when it leaves the agent. `stored` reads those of earlier releases.
//! `diagnostic/ui/timeline.js` shows the events on the page.
//!
//! Tests: `hosts/events.bats`, `everything/run`.

mod clock;
mod event;
mod file;
mod history;
mod list;
mod merge;
mod read;
mod recorder;
mod stored;
mod summary;
#[cfg(test)]
mod tests;
mod view;

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base::tasks::{self, now};
use libnetwork::fault::Coded;
use libnetwork::keys::invitations::Activity;
use libnetwork::store::CLUSTER;
use networkdb::Closed;
use overlay_sync::pace::{Pace, Stopwatch, Turn};
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use self::clock::{Clock, Reading};
use self::history::History;
pub(crate) use self::list::{Excerpt, list};
pub(crate) use self::merge::SPREAD_MAX_MS;
use self::read::Inputs;
use self::recorder::{Known, Now, Outcome, Recorder, STOPPED};
use self::view::View;
use crate::api::events::Event;
use crate::findings::{Losses, Monitor};
use crate::parts::Parts;
use crate::state::private_file::{remove_file, write_private};
use crate::text::directory;
pub(crate) use crate::text::messages::events as codes;
use crate::text::names::span;

/// Name of the file with the events, in the state directory.
pub const FILE: &str = "events.jsonl";

/// The share of a core that the views may take while the cluster changes.
const PACE: Pace = Pace::share(100, Duration::from_secs(5));

/// Pause between two attempts to rewrite the file after a failure.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// Number of recorded commands that wait for the next turn. Further ones are dropped.
const COMMANDS_MAX: usize = 1_000;

/// Records the events that this host sees. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Journal(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    parts: Parts,
    monitor: Monitor,
    started: Instant,
    clock: parking_lot::Mutex<Clock>,
    commands: parking_lot::Mutex<Vec<Event>>,
    wake: Notify,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    recorder: Recorder,
    history: History,
    view: View,
    /// The inputs of `view`; `None` if it must be read again.
    inputs: Option<Inputs>,
    boot: String,
    /// `None` without a state directory, and after the host has left.
    path: Option<PathBuf>,
    /// Bytes that were appended to the file; `None` if it must be rewritten.
    appended: Option<usize>,
    /// True if the file has the facts of the recorder.
    has_facts: bool,
    /// The last error of a write, with its time.
    failure: Option<(String, Instant)>,
    /// The reason why events of earlier runs are lost.
    loss: Option<String>,
}

/// Stores the time at which the agent stops. The next agent dates the changes that it has missed from there.
struct StopMark(Journal);

impl Journal {
    /// Reads the events of earlier runs. `dir` is the state directory, as the agent has found it.
    pub(crate) fn open(parts: &Parts, monitor: &Monitor, dir: Option<&Losses>) -> Self {
        let path = dir.map(|it| it.dir.join(FILE));
        let bytes = path.as_deref().map_or(Ok(Vec::new()), file::read);
        let tag = parts.db.id().tag().to_string();
        let contents = file::parse(bytes.as_deref().unwrap_or_default(), &tag);
        let loss = match (bytes, contents.damaged) {
            (Err(error), _) => Some(format!("it could not read {FILE}: {error}")),
            (Ok(_), 0) => None,
            (Ok(_), lines) => Some(format!("it has dropped {lines} damaged lines of {FILE}")),
        };
        if let Some(reason) = &loss {
            warn!(reason, "events of earlier runs are lost");
        }
        // After an upgrade or with a damaged file, the database shows how long the last agent has run at least.
        let last_run = dir.and_then(|it| it.last_write).map(millis);
        let stopped_ms = contents.time_ms.or(last_run);
        let state = State {
            recorder: Recorder::new(contents.known, stopped_ms),
            history: contents.history,
            // Without the id, only the other hosts notice a reboot.
            boot: fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default(),
            path,
            loss,
            ..State::default()
        };
        Self(Arc::new(Shared {
            parts: parts.clone(),
            monitor: monitor.clone(),
            started: now(),
            clock: Clock::new(state.recorder.ahead_ms()).into(),
            commands: parking_lot::Mutex::default(),
            wake: Notify::new(),
            state: Mutex::new(state),
        }))
    }

    /// Records something that a command has done on this host. Never waits and never fails.
    ///
    /// `subject` names the object of the command, and is stored only as a hash.
    pub(crate) fn record(&self, subject: &str, cause: &Coded) {
        let event = self.own_event(self.time_ms(), subject, cause);
        let mut commands = self.0.commands.lock();
        commands.push(event);
        commands.truncate(COMMANDS_MAX);
        self.wake();
    }

    /// Makes the recorder look at once, so that it sees a change which the next command undoes.
    pub(crate) fn wake(&self) {
        self.0.wake.notify_one();
    }

    /// Records events until the node stops.
    pub(crate) async fn run(self) {
        let _mark = StopMark(self.clone());
        let mut readings = self.0.monitor.readings();
        loop {
            let turned = self.turn(&mut *self.0.state.lock().await).await;
            let Ok(cost) = turned else {
                return;
            };
            if let Some(cost) = cost {
                sleep(PACE.pause(Turn::among(1, true).with_cost(cost))).await;
            }
            tokio::select! {
                biased;
                read = readings.changed() => if read.is_err() {
                    return;
                },
                () = self.0.wake.notified() => {}
            }
        }
    }

    /// Returns the events since a time of the caller. `now_ms` is the caller's present time, unless it is that of this host.
    pub(crate) async fn excerpt(
        &self,
        since_ms: u64,
        now_ms: Option<u64>,
    ) -> Result<Excerpt, String> {
        let ahead_ms = now_ms.map_or(0, |it| it.wrapping_sub(self.time_ms()).cast_signed());
        let mut state = self.0.state.lock().await;
        self.turn(&mut state).await.map_err(|it| it.to_string())?;
        let failure = state.failure.as_ref().map(|(error, _)| error.clone());
        let doubtful = self.0.clock.lock().doubtful();
        let recorded = (&state.history, &state.recorder);
        Ok(Excerpt {
            problem: failure.or_else(|| state.loss.clone()),
            ..Excerpt::new(recorded, since_ms, ahead_ms, doubtful)
        })
    }

    /// Deletes the file, because this host leaves its cluster.
    pub(crate) async fn erase(&self) {
        let path = self.0.state.lock().await.path.take();
        if let Some(Err(error)) = path.as_deref().map(remove_file) {
            warn!(
                error = format!("{error:#}"),
                "the events of this host are left"
            );
        }
    }

    /// Returns the milliseconds by which the time of the events is ahead of this host's clock.
    pub(crate) fn ahead_ms(&self) -> i64 {
        self.time_ms();
        self.0.clock.lock().ahead_ms
    }

    /// Returns the time that an event gets now.
    pub(crate) fn time_ms(&self) -> u64 {
        let map = self.0.parts.definitions.membership.map();
        let members = map.others().filter(|it| !it.has_left());
        let members = members.filter_map(|it| it.member.as_ref());
        let others = members.map(|it| it.clock_ahead_ms).collect();
        let mut clock = self.0.clock.lock();
        // This clock also counts while the machine is suspended.
        let elapsed = clock_gettime(ClockId::Boottime).try_into();
        clock.read(&Reading {
            local_ms: millis(self.0.parts.db.unix_time()),
            elapsed: elapsed.unwrap_or_default(),
            others,
        })
    }

    /// Returns the time, after it has corrected the events that were recorded with a wrong clock.
    fn corrected_time_ms(&self, state: &mut State) -> u64 {
        let time_ms = self.time_ms();
        let mut clock = self.0.clock.lock();
        for correction in std::mem::take(&mut clock.corrections) {
            state.history.correct(&correction);
            state.recorder.correct(&correction);
            state.appended = None;
        }
        state.view.ahead_ms = clock.confirmed_ms().or(state.recorder.ahead_ms());
        time_ms
    }

    fn own_event(&self, time_ms: u64, subject: &str, cause: &Coded) -> Event {
        let node = self.0.parts.db.id().as_str();
        let mut event = Event::new(time_ms, subject, cause);
        event.is_command = true;
        event.on(node, directory::current().host(node))
    }

    /// Records what has changed since the last turn. Returns the cost of the view if it was read.
    async fn turn(&self, state: &mut State) -> Result<Option<Duration>, Closed> {
        let Parts {
            db, definitions, ..
        } = &self.0.parts;
        let membership = &definitions.membership;
        let is_attached = db.networks().iter().any(|it| it.as_str() == CLUSTER);
        // Without the tables of the cluster, all hosts and networks would seem to be removed, or to be new later.
        if !is_attached || membership.map().is_new() || membership.misses_lost_tables() {
            return Ok(None);
        }
        let map = match state.recorder.known.is_empty() {
            true => membership.refresh().await?,
            false => membership.map(),
        };
        let inputs = Inputs::read(db, map);
        let mut cost = None;
        if !state.inputs.as_ref().is_some_and(|it| it.is_same(&inputs)) {
            let stopwatch = Stopwatch::start();
            let (view, is_complete) = read::view(db, definitions, &inputs).await?;
            state.view = view;
            state.view.boot.clone_from(&state.boot);
            state.inputs = is_complete.then_some(inputs);
            cost = Some(stopwatch.cost());
        }
        let findings = read::findings(self.0.monitor.latest());
        let unix_ms = self.corrected_time_ms(state);
        let has_changed = cost.is_some()
            || findings != state.view.findings
            || state.view.ahead_ms != state.recorder.ahead_ms();
        state.view.findings = findings;
        let mut outcome = Outcome::default();
        let view = &state.view;
        if (has_changed || state.recorder.is_waiting()) && view.hosts.contains_key(&view.me) {
            let now = Now {
                unix_ms,
                uptime: now() - self.0.started,
            };
            let author = |key: &str, of: &_| read::author(definitions, key, of);
            outcome = state.recorder.observe(view, now, &author);
        }
        outcome.events.append(&mut self.0.commands.lock());
        let invitations = self.0.parts.invitations.take_activity().into_iter();
        outcome
            .events
            .extend(invitations.map(|it| self.of_invitation(&it)));
        self.store(state, outcome).await;
        Ok(cost)
    }

    /// Returns the event for an invitation. It leaves out the number, which only root can list.
    fn of_invitation(&self, (time, number, activity): &(Duration, u64, Activity)) -> Event {
        let cause = match activity {
            Activity::Issued { seconds, uses } => {
                let hosts = if *uses == 1 { "host" } else { "hosts" };
                codes::invitation_issued(format!("{uses} {hosts}"), span(*seconds))
            }
            Activity::Used { name, from } => codes::invitation_used(name, from),
        };
        let time_ms = millis(*time).saturating_add_signed(self.ahead_ms());
        self.own_event(time_ms, &format!("{number} {activity:?}"), &cause)
    }

    /// Adds events to the history, and writes them with the changed facts. After a failure, the history still has them.
    async fn store(&self, state: &mut State, Outcome { events, changed }: Outcome) {
        let events = Vec::from_iter(events.into_iter().map(|it| state.history.add(it)));
        let is_due = match &state.failure {
            Some((_, at)) => now() >= *at + RETRY_PAUSE,
            None => !events.is_empty() || !changed.is_empty() || state.appended.is_none(),
        };
        let known = &state.recorder.known;
        let Some(path) = state.path.clone().filter(|_| is_due && !known.is_empty()) else {
            return;
        };
        let text = match state.has_facts {
            true => file::changes(events, &changed, known, self.time_ms()),
            false => file::event_lines(events),
        };
        let total = state.appended.take().map(|it| it + text.len());
        let total = total.filter(|it| *it <= file::APPENDED_MAX);
        let file = path.clone();
        // If appending fails, for example because the file was deleted, the rewrite repairs that or has the error.
        if total.is_some()
            && tasks::blocking(move || file::append(&file, &text))
                .await
                .is_ok()
        {
            state.appended = total;
            return;
        }
        let tag = self.0.parts.db.id().tag().to_string();
        let text;
        (text, state.has_facts) = file::whole(&tag, &state.history, known, self.time_ms());
        let written = tasks::blocking(move || write_private(&path, &text)).await;
        match (written, state.failure.take()) {
            (Ok(()), failure) => {
                failure.inspect(|_| info!("events are stored again"));
                state.appended = Some(0);
            }
            (Err(error), failure) => {
                let error = format!("{error:#}");
                if failure.is_none() {
                    warn!(error, "new events are kept only in memory");
                }
                let reason = format!("it keeps new events only in memory: {error}");
                state.failure = Some((reason, now()));
            }
        }
    }
}

impl Drop for StopMark {
    fn drop(&mut self) {
        let Ok(state) = self.0.0.state.try_lock() else {
            return;
        };
        let is_current = state.has_facts && state.appended.is_some();
        if let Some(path) = state.path.as_ref().filter(|_| is_current) {
            let known = [(STOPPED.to_owned(), Known::Value(String::new()))].into();
            let keys = [STOPPED.to_owned()].into();
            let text = file::changes(Vec::new(), &keys, &known, self.0.time_ms());
            // Without the mark, the next agent dates missed changes from the last event.
            drop(file::append(path, &text));
        }
    }
}

/// Converts a Unix time to milliseconds.
pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
