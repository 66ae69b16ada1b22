//! Collects the evidence for why a container of Docker does not run.
//!
//! Docker's API does not show whether a command has stopped a container, and its events do not last. Docker stores
//! that fact in the container's `config.v2.json`, where it survives restarts of Docker and of the host.

use std::fs;
use std::path::Path;

use bollard::models::ContainerInspectResponse;
use libnetwork::engine::SECOND_DATA;
use serde::Deserialize;

use crate::engines::shared::names_our_driver;
use crate::engines::stopped::{Stopped, has_no_restart_left, has_policy};

/// The members of `config.v2.json` that record commands.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Commands {
    /// Set by `docker stop` and `restart`, and by `kill` with any signal. A start clears it, unless that fails early.
    has_been_manually_stopped: bool,
    /// Set from `docker restart` until the container runs. Docker 20.10 can lack it.
    #[serde(default)]
    has_been_manually_restarted: bool,
}

/// The decision about a container.
#[derive(Clone, Debug, Default)]
pub(super) struct Verdict {
    pub(super) has_policy: bool,
    pub(super) is_due: bool,
    pub(super) left_stopped: Option<String>,
    /// The start time of the last run, if Docker has failed to start the container again after that run.
    failed_run: Option<String>,
}

impl Commands {
    /// Removes the record of a signal that the container has outlived. The evidence is that its run has ended by itself,
    /// and that Docker has applied its restart policy.
    pub(super) fn without_signals(
        mut self,
        found: &ContainerInspectResponse,
        has_ended_by_itself: bool,
    ) -> Self {
        self.has_been_manually_stopped &= !(has_ended_by_itself && found.restart_count > Some(0));
        self
    }

    /// Reads the file of a container that has run. `process` is the daemon's directory in `/proc`.
    pub(super) fn read(found: &ContainerInspectResponse, process: &Path) -> Option<Self> {
        // A sidecar has the file `hostname` of another container.
        let all = Path::new(found.hostname_path.as_ref()?)
            .ancestors()
            .nth(2)?;
        let file = all.join(found.id.as_ref()?).join("config.v2.json");
        let inside = process.join("root").join(file.strip_prefix("/").ok()?);
        serde_json::from_slice(&fs::read(inside).or_else(|_| fs::read(file)).ok()?).ok()
    }
}

/// Returns true if a container is down after a crash, because its policy allows no further restart.
pub(super) fn is_exhausted(
    found: &ContainerInspectResponse,
    commands: impl FnOnce() -> Option<Commands>,
) -> bool {
    let host = found.host_config.as_ref();
    let limit = host.and_then(|it| it.restart_policy.as_ref()?.maximum_retry_count);
    let [count, limit] = [found.restart_count, limit].map(|it| it.unwrap_or(0).unsigned_abs());
    let ended = found.state.as_ref().filter(|it| it.running != Some(true));
    has_no_restart_left(count, limit, ended.and_then(|it| it.exit_code).unwrap_or(0))
        && commands().is_some_and(|it| !it.has_been_manually_stopped)
}

/// Judges an inspected container. `commands` is called only if the last start has failed. `earlier` is the last verdict.
/// It is needed because each attempt of the agent replaces Docker's error, and can reset its count of restarts.
pub(super) fn judge(
    found: &ContainerInspectResponse,
    earlier: &Verdict,
    commands: impl FnOnce() -> Option<Commands>,
) -> Verdict {
    let host = found.host_config.as_ref();
    let policy = host.and_then(|it| it.restart_policy.as_ref()?.name);
    let policy = policy.map(|it| it.to_string()).unwrap_or_default();
    let state = found.state.as_ref();
    let started = state.and_then(|it| it.started_at.as_deref());
    // Go writes the year 0001 for a time that is not set.
    let run = started.filter(|it| *it > "1");
    let mut stopped = Stopped {
        policy: &policy,
        ..Stopped::default()
    };
    let failed = state.filter(|it| it.running != Some(true) && has_policy(&policy));
    let error = failed.and_then(|it| it.error.as_deref());
    if let Some(error) = error.filter(|it| it.contains(SECOND_DATA)) {
        // Only its user decides to start it. A container that has never run needs no report.
        stopped.error = error
            .lines()
            .next()
            .filter(|_| run.is_some())
            .unwrap_or_default();
    } else if let Some(error) = error.filter(|it| !it.is_empty()) {
        stopped.is_refused = names_our_driver(error);
        // The user has seen why a new container does not start.
        if run.is_some() || stopped.is_refused {
            stopped.error = error;
        }
        // A command that starts a container resets the count when it clears the record of the stop.
        stopped.has_failed_restart = run.is_some()
            && (found.restart_count > Some(0) || earlier.failed_run.as_deref() == run);
        stopped.is_stopped_by_user = run.is_some()
            && commands().is_none_or(|it| {
                let is_restarting = it.has_been_manually_restarted && stopped.is_refused;
                it.has_been_manually_stopped && !is_restarting
            });
    }
    Verdict {
        has_policy: has_policy(&policy),
        is_due: stopped.is_due(),
        left_stopped: stopped.reason(),
        failed_run: run.filter(|_| stopped.is_due()).map(str::to_owned),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NEVER: &str = "0001-01-01T00:00:00Z";
    const ONCE: &str = "2026-01-01T00:00:00Z";
    const OURS: &str = "remote: networkdb agent: no address could be requested";
    const SECOND: &str = "remote: networkdb agent: this one would have separate data";
    const PORT: &str = "port is already allocated";

    #[test]
    fn container_is_started_only_if_our_driver_or_a_restart_has_failed_and_no_user_has_stopped_it()
    {
        let (none, stop, restart) = (
            Some((false, false)),
            Some((true, false)),
            Some((true, true)),
        );
        for (started, error, restarts, commands, expected) in [
            (NEVER, OURS, 0, None, true),
            (NEVER, "plugin \"networkdb\" not found", 0, None, true),
            (
                NEVER,
                "failed to add interface dk60488287c43a",
                0,
                None,
                true,
            ),
            (NEVER, "failed to add interface veth6048828", 0, None, false),
            (ONCE, OURS, 0, none, true),
            (ONCE, OURS, 0, stop, false),
            (ONCE, OURS, 0, restart, true),
            (ONCE, OURS, 0, None, false),
            (ONCE, PORT, 1, none, true),
            (ONCE, PORT, 0, none, false),
            (ONCE, PORT, 1, stop, false),
            (ONCE, PORT, 1, restart, false),
            (ONCE, "", 1, none, false),
            (NEVER, SECOND, 0, None, false),
            (ONCE, SECOND, 1, none, false),
        ] {
            let found = verdict((started, error, restarts), &Verdict::default(), commands);
            let case = format!("{started} {error} {restarts} {commands:?}");
            assert_eq!(found.is_due, expected, "{case}");
            let is_reported = !expected && started == ONCE && !error.is_empty();
            assert_eq!(found.left_stopped.is_some(), is_reported, "{case}");
        }
    }

    #[test]
    fn evidence_outlasts_the_attempts_of_the_agent_but_not_a_run() {
        let none = Some((false, false));
        let failed = verdict((ONCE, PORT, 1), &Verdict::default(), none);
        assert!(verdict((ONCE, PORT, 0), &failed, none).is_due);
        assert!(!verdict(("2026-01-02T00:00:00Z", PORT, 0), &failed, none).is_due);
    }

    fn verdict(
        (started, error, restarts): (&str, &str, u32),
        earlier: &Verdict,
        commands: Option<(bool, bool)>,
    ) -> Verdict {
        let found = json!({
            "State": {"Error": error, "StartedAt": started},
            "RestartCount": restarts,
            "HostConfig": {"RestartPolicy": {"Name": "unless-stopped"}},
        });
        let commands = commands.map(|(stopped, restarted)| Commands {
            has_been_manually_stopped: stopped,
            has_been_manually_restarted: restarted,
        });
        judge(&serde_json::from_value(found).unwrap(), earlier, || {
            commands
        })
    }
}
