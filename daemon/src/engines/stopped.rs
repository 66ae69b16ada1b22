//! Decides whether the agent starts a container that has a restart policy and does not run.
//!
//! A container that its user has stopped must not start unexpectedly, and take a port or a volume. The engines forget
//! such stops, or never record them. So the absence of a stop proves nothing: the agent needs evidence that our driver
//! has refused the container, or that the engine has tried to restart it.
//!
//! Tests: `docker/stopped.bats`, `podman/stopped.bats`.

/// Returns true if a container that has ended with `exit_code` has used all restarts that its policy allows. A `limit` of
/// 0 means none.
pub(super) fn has_no_restart_left(count: u64, limit: u64, exit_code: i64) -> bool {
    exit_code != 0 && (1..=count).contains(&limit)
}

/// Returns true if a restart policy restarts the container regardless of its exit status.
fn is_permanent(policy: &str) -> bool {
    ["always", "unless-stopped"].contains(&policy)
}

/// Returns true if a restart policy restarts the container at all.
pub(super) fn has_policy(policy: &str) -> bool {
    is_permanent(policy) || policy == "on-failure"
}

/// The description of a container that does not run.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stopped<'a> {
    /// The restart policy, such as `always`.
    pub(super) policy: &'a str,
    /// The error of an earlier start, if the engine has kept one that is worth a report.
    pub(super) error: &'a str,
    /// Our driver has refused a start since the container last ran.
    pub(super) is_refused: bool,
    /// The engine has tried to restart the container by its policy since it last ran.
    pub(super) has_failed_restart: bool,
    /// The engine has recorded that a command has stopped the container, or that record cannot be read.
    pub(super) is_stopped_by_user: bool,
    /// The container was seen to end, and the engine has not restarted it in time.
    pub(super) is_overdue: bool,
}

impl Stopped<'_> {
    /// Returns true if the agent should start the container.
    pub(super) fn is_due(self) -> bool {
        !self.is_stopped_by_user
            && (self.is_refused && has_policy(self.policy)
                || self.has_failed_restart && is_permanent(self.policy))
    }

    /// Returns the reason to report a container that the agent leaves alone. An ordinary stop needs no report.
    pub(super) fn reason(self) -> Option<String> {
        if self.is_due() || !has_policy(self.policy) {
            None
        } else if !self.error.is_empty() {
            Some(format!("a start has failed with: {:.500}", self.error))
        } else {
            let is_unexplained =
                self.is_overdue && is_permanent(self.policy) && !self.is_stopped_by_user;
            is_unexplained.then(|| "its engine was not seen to restart it".to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_evidence_without_a_stop_leads_to_a_start() {
        for (policy, is_refused, has_failed_restart, is_stopped_by_user, expected) in [
            ("always", false, false, false, false),
            ("always", true, false, false, true),
            ("always", false, true, false, true),
            ("always", true, true, true, false),
            ("on-failure", true, false, false, true),
            ("on-failure", false, true, false, false),
            ("no", true, true, false, false),
        ] {
            let stopped = Stopped {
                policy,
                error: "port is already allocated",
                is_refused,
                has_failed_restart,
                is_stopped_by_user,
                is_overdue: true,
            };
            assert_eq!(stopped.is_due(), expected, "{stopped:?}");
            let is_reported = !expected && policy != "no";
            assert_eq!(stopped.reason().is_some(), is_reported, "{stopped:?}");
        }
    }
}
