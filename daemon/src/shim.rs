//! The shim is a second process that holds network namespaces and sockets, and answers DNS and Docker, while the agent
//! restarts. This module has the shim's entry point, and the agent's task that probes and replaces the shim.
//!
//! A probe checks the shim's descriptor table, DNS thread and Docker socket. `Judge` rates the results.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::tasks::{self, now};
use diagnostic::Families;
use libnetwork::dns::NameServer;
use networkdb::internal::Node;
use overlay_sync::pace::Pace;
use overlay_sync::shim::Shim;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{MissedTickBehavior, interval};
use tracing::warn;

use crate::engines::docker;
use crate::process::log;

/// Interval between two probes.
const PERIOD: Duration = Duration::from_secs(1);

/// Duration from which a probe counts as late. A probe usually takes a millisecond.
const LATE: Duration = Duration::from_millis(500);

/// Consecutive failed probes that lead to a finding (first value), and to replacing the shim (second value).
const FAILURES: [u32; 2] = [2, 3];

/// Largest number of times that the failure threshold doubles. The threshold is the number of failed probes after which
/// the shim is replaced. It doubles each time that a replacement shim hangs too.
const DOUBLINGS_MAX: u32 = 6;

/// Number of recent probes that are counted.
const WINDOW: usize = 10;
/// Late probes in that window that lead to a finding (first value), and to replacing the shim (second value).
const LATE_PROBES: [usize; 2] = [4, 6];

/// Minimum and maximum number of probes between two replacements of a slow shim. The number doubles with each
/// replacement, because on an overloaded host the new shim is slow too, and replacing it again would not help.
const PAUSES: [u32; 2] = [30, 960];

/// Number of probes without a call of Docker before a slow shim is replaced. The start of a container is a series of
/// calls, and fails if the shim ends during one of them.
const QUIET_PROBES: u32 = 3;

/// State of the shim at the last probe.
#[derive(Clone, Debug, Default)]
pub(crate) struct Health {
    /// The reason why the shim does not work.
    pub(crate) trouble: Option<Trouble>,
    /// The reason why the shim cannot be replaced.
    pub(crate) stuck: Option<String>,
    /// The reason why Docker does not reach the shim.
    pub(crate) unreachable: Option<String>,
    /// True if the shim runs as the user of the agent.
    pub(crate) shares_user: bool,
    /// Keys of the entries that the shim refuses, each with the reason.
    pub(crate) refused: BTreeMap<String, String>,
    /// Duration of the last probe; `None` if the probe has failed.
    latency: Option<Duration>,
    counters: BTreeMap<String, u64>,
    replacements: u64,
}

/// A lasting fault of the shim.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Trouble {
    /// No shim runs, for this reason.
    Absent(String),
    /// The shim runs but fails its probes, for this reason.
    Hangs(String),
    /// The shim answers late.
    Slow,
}

/// Handle of the task that probes the shim. Dropping the handle stops the task.
#[derive(Debug)]
pub(crate) struct Supervisor {
    /// The result of the last probe.
    pub(crate) health: watch::Receiver<Health>,
    task: AbortHandle,
}

/// Decides from the results of probes when the shim is in trouble, and when it is replaced.
#[derive(Debug, Default)]
struct Judge {
    /// Number of consecutive failed probes.
    failures: u32,
    /// Number of consecutive probes that a running shim has failed.
    hangs: u32,
    /// Number of times that the shim was replaced since a probe was last answered in time.
    futile: u32,
    /// The results of the recent probes: true for a probe that was late or found the shim hanging.
    recent: VecDeque<bool>,
    /// Number of probes since a slow shim was last replaced.
    since: u32,
    /// Number of probes that must pass before a slow shim is replaced again.
    pause: u32,
    /// Number of probes since Docker last waited for the shim.
    quiet: u32,
}

/// Runs the shim in this process.
pub fn run() -> io::Result<()> {
    log::start_for_resident();
    let services = (NameServer::default(), docker::Plugin::default());
    overlay_sync::shim::run(services, docker::given_socket())
}

impl Supervisor {
    /// Starts the task.
    pub(crate) fn start(shim: Shim, db: Node) -> Self {
        let (sender, health) = watch::channel(Health::default());
        let task = tasks::spawn("shim-probes", supervise(shim, db, sender)).abort_handle();
        Self { health, task }
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Health {
    /// Returns the metrics.
    pub(crate) fn families(&self) -> Families {
        let mut families = Families::default();
        let help = "1 if the shim has answered the last probe.";
        families.gauge("shim_up", help, f64::from(u8::from(self.latency.is_some())));
        let help = "Duration of the last probe of the shim; 0 if it has failed.";
        families.gauge(
            "shim_probe_seconds",
            help,
            self.latency.unwrap_or_default().as_secs_f64(),
        );
        let help = "Shims that this agent has killed because they hung or were slow.";
        families.counter("shim_replacements_total", help, self.replacements);
        for (name, counter, help) in [
            (
                "shim_descriptors",
                "descriptors",
                "Descriptors that the shim holds, of at most 8,192.",
            ),
            (
                "dns_containers",
                "dns/containers",
                "Containers whose DNS queries the shim answers.",
            ),
        ] {
            let count = self.counters.get(counter).copied().unwrap_or_default();
            families.gauge(name, help, count as f64);
        }
        let counters = self.counters.iter();
        families.counters(
            "dns_queries_total",
            "DNS queries of containers since the shim started, by the source of the answer.",
            "outcome",
            counters.filter_map(|(name, count)| Some((name.strip_prefix("dns/queries/")?, *count))),
        );
        families
    }
}

impl Judge {
    /// Records the duration or the failure of a probe, and whether Docker waits for the shim. Returns the current
    /// trouble, and true if the shim must be replaced.
    fn update(
        &mut self,
        probe: Result<Duration, Trouble>,
        is_called: bool,
    ) -> (Option<Trouble>, bool) {
        self.since = self.since.saturating_add(1);
        self.quiet = if is_called {
            0
        } else {
            self.quiet.saturating_add(1)
        };
        let is_hanging = matches!(probe, Err(Trouble::Hangs(_)));
        self.hangs = if is_hanging { self.hangs + 1 } else { 0 };
        self.failures = if probe.is_err() { self.failures + 1 } else { 0 };
        self.recent
            .push_front(is_hanging || probe.as_ref().is_ok_and(|took| *took >= LATE));
        self.recent.truncate(WINDOW);
        if probe.as_ref().is_ok_and(|took| *took < LATE) {
            self.futile = 0;
        }
        let late = self.recent.iter().filter(|is_late| **is_late).count();
        let trouble = probe.err().filter(|_| self.failures >= FAILURES[0]);
        let trouble = trouble.or((late >= LATE_PROBES[0]).then_some(Trouble::Slow));
        let is_slow =
            late >= LATE_PROBES[1] && self.since >= self.pause && self.quiet >= QUIET_PROBES;
        if is_slow {
            let is_repeated = self.since < 2 * PAUSES[1];
            let pause = if is_repeated { 2 * self.pause } else { 0 };
            self.since = 0;
            self.pause = pause.clamp(PAUSES[0], PAUSES[1]);
        }
        let patience = FAILURES[1] << self.futile.saturating_sub(1).min(DOUBLINGS_MAX);
        let replaces = is_slow || self.hangs >= patience;
        if replaces {
            self.hangs = 0;
            self.futile = self.futile.saturating_add(1);
            self.recent.clear();
        }
        (trouble, replaces)
    }
}

async fn supervise(shim: Shim, db: Node, sender: watch::Sender<Health>) {
    let mut judge = Judge::default();
    let mut health = Health::default();
    let mut tick = interval(PERIOD);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        tick.reset_after(Pace::every(PERIOD).until_beat(&db, false));
        let start = now();
        let probed = probe(&shim, &mut health).await;
        let probed = probed.map(|()| now().saturating_duration_since(start));
        health.latency = probed.as_ref().ok().copied();
        // If this process runs late too, the host is overloaded, and another shim would be no faster.
        if health.latency.is_some_and(|it| it >= LATE)
            && (db.slowdown() > 1 || db.status().await.is_ok_and(|it| it.health_score > 0))
        {
            continue;
        }
        let pending = health.counters.get(docker::PENDING);
        let (trouble, replaces) = judge.update(probed, pending.is_some_and(|it| *it > 0));
        if trouble.is_none() {
            health.stuck = None;
        }
        if replaces {
            warn!(?trouble, "replacing the shim");
            let replaced = blocking(&shim, Shim::replace).await;
            health.replacements += u64::from(replaced.is_ok());
            health.stuck = replaced.err().map(|error| error.to_string());
        }
        if !judge.recent.contains(&true)
            && judge.failures == 0
            && health.refused.is_empty()
            && health.unreachable.is_none()
        {
            tick.reset_after(Pace::every(PERIOD).until_beat(&db, true));
        }
        health.trouble = trouble;
        sender.send_replace(health.clone());
    }
}

/// Probes the shim, and records the shim's report in `health`.
async fn probe(shim: &Shim, health: &mut Health) -> Result<(), Trouble> {
    let probe = |shim: &Shim| Ok((shim.probe()?, shim.retry_refused(), docker_socket(shim)));
    let probed = blocking(shim, probe).await;
    let (counters, refused, docker) =
        probed.map_err(
            |error: io::Error| match error.kind() == ErrorKind::NotConnected {
                true => Trouble::Absent(error.to_string()),
                false => Trouble::Hangs(error.to_string()),
            },
        )?;
    health.counters = counters;
    health.refused = refused;
    health.shares_user = shim.shares_user();
    health.unreachable = None;
    let Some(path) = docker else {
        return Ok(());
    };
    match docker::probe_driver(&path).await {
        Ok(()) => Ok(()),
        // Do not count this error as a hang: replacing the shim would not help, because the new shim would get the same
        // socket.
        Err(error)
            if [
                ErrorKind::NotFound,
                ErrorKind::ConnectionRefused,
                ErrorKind::PermissionDenied,
            ]
            .contains(&error.kind()) =>
        {
            health.unreachable = Some(format!("{}: {error}", path.display()));
            Ok(())
        }
        Err(error) => Err(Trouble::Hangs(format!("{}: {error}", path.display()))),
    }
}

/// Returns the path of the socket on which the shim answers Docker; `None` if the shim has no such socket.
fn docker_socket(shim: &Shim) -> Option<PathBuf> {
    let socket = shim.read(docker::SOCKET_KEY, |it| {
        it.descriptors.first()?.try_clone().ok()
    })??;
    let address = UnixListener::from(socket).local_addr().ok()?;
    address.as_pathname().map(Path::to_owned)
}

/// Calls the shim on a thread that may block.
async fn blocking<T: Send + 'static>(shim: &Shim, call: fn(&Shim) -> T) -> T {
    let shim = shim.clone();
    tasks::blocking(move || call(&shim)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges probes that are prompt (`.`), late (`l`), unanswered (`h`) or without a shim (`a`). During those with a capital
    /// letter, Docker waits. Returns the troubles in the same letters, and `R` for a replacement.
    fn judge(probes: &str) -> String {
        let mut judge = Judge::default();
        let verdicts = probes.chars().map(|probe| {
            let result = match probe.to_ascii_lowercase() {
                '.' => Ok(LATE / 2),
                'l' => Ok(LATE),
                'h' => Err(Trouble::Hangs(String::new())),
                _ => Err(Trouble::Absent(String::new())),
            };
            match judge.update(result, probe.is_ascii_uppercase()) {
                (_, true) => 'R',
                (None, _) => '.',
                (Some(Trouble::Slow), _) => 'l',
                (Some(Trouble::Hangs(_)), _) => 'h',
                (Some(Trouble::Absent(_)), _) => 'a',
            }
        });
        verdicts.collect()
    }

    #[test]
    fn single_bad_probes_mean_nothing() {
        assert_eq!(judge(".h..a..l...l."), ".............");
    }

    #[test]
    fn hung_shim_is_reported_until_another_one_answers() {
        assert_eq!(judge(".hhha.."), "..hRa..");
        assert_eq!(judge("hhhhhhh."), ".hRhhRh.");
    }

    #[test]
    fn shims_that_all_hang_are_replaced_ever_less_often() {
        let verdicts = judge(&("h".repeat(300) + ".hhh"));
        assert!(verdicts.matches('R').count() < 20, "{verdicts}");
        assert!(verdicts[300..].contains('R'), "{verdicts}");
    }

    #[test]
    fn starting_shim_is_reported_and_not_killed() {
        assert_eq!(judge("aaaaaaaah."), ".aaaaaaah.");
    }

    #[test]
    fn slow_shim_is_replaced_also_if_some_answers_are_prompt() {
        assert_eq!(judge("ll.lh.ll.."), "....lllR..");
    }

    #[test]
    fn slow_shim_may_finish_the_start_of_a_container_and_hung_one_may_not() {
        assert_eq!(judge("llLLLLlLlll."), "...lllllllR.");
        assert_eq!(judge("HHH."), ".hR.");
    }

    #[test]
    fn slow_shims_are_replaced_ever_less_often() {
        let verdicts = judge(&"l".repeat(3_000));
        let pauses: Vec<usize> = verdicts.split('R').map(|it| it.len() + 1).collect();
        assert_eq!(pauses[..8], [6, 30, 60, 120, 240, 480, 960, 960]);
    }
}
