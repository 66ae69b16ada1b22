//! Handles an agent that has stopped on its own, because another process has its identity.

use std::time::Duration;

use anyhow::{Context as _, Error, Result, bail};
use futures_util::FutureExt as _;
use networkdb::StopReason;
use networkdb::internal::Node;
use networkdb::internal::node::renew_identity;
use tracing::warn;

use crate::settings::address::{read_stored, write_stored};
use crate::settings::args::AgentArgs;
use crate::settings::read_config;

/// Number of retries for renewing the identity in the state directory.
const ATTEMPTS: u32 = 50;
/// Pause before each retry.
const PAUSE: Duration = Duration::from_millis(100);

/// Replaces an error by the reason why the node has stopped, if the node has stopped.
pub(crate) fn or_stopped<T>(db: &Node, result: Result<T, impl Into<Error>>) -> Result<T> {
    result.map_err(|error| {
        let reason = tokio::task::unconstrained(db.stopped()).now_or_never();
        reason.flatten().map_or_else(|| error.into(), Error::from)
    })
}

/// The settings that determine the identity of an agent.
#[derive(Debug)]
pub(crate) struct Identity {
    args: AgentArgs,
    /// True if the state directory had a key before the agent started.
    resumes: bool,
}

impl Identity {
    /// Reads the settings before the agent starts. An invalid file is ignored here, because the agent reports it.
    pub(crate) fn read(flags: &AgentArgs) -> Self {
        let file = flags.config.as_deref().and_then(|it| read_config(it).ok());
        let args = flags.clone().or(file.unwrap_or_default());
        let resumes = args
            .state_dir
            .as_ref()
            .is_some_and(|it| it.join("key").exists());
        Self { args, resumes }
    }

    /// Gives this host a new identity if `error` shows that the host is a copy of another host. The caller must then
    /// start the agent again. Any other error is returned.
    pub(crate) fn renew_after(&self, error: Error) -> Result<()> {
        let Some(StopReason::DuplicateNodeId { addr }) = error.downcast_ref() else {
            return Err(error);
        };
        let configured = self.args.node_id.as_ref();
        let dir = self.args.state_dir.as_ref();
        let Some(dir) = dir.filter(|_| self.resumes || configured.is_none()) else {
            bail!("{error}; give this host another --node-id");
        };
        let mut node = renew_identity(dir, configured);
        // Retry, because the thread that writes the state may hold the lock of the state directory for a moment longer.
        for _ in 0..ATTEMPTS {
            if node.is_err() {
                std::thread::sleep(PAUSE);
                node = renew_identity(dir, configured);
            }
        }
        let node = node
            .with_context(|| format!("{error}, and this copy cannot become a host of its own"))?;
        let mut stored = read_stored(dir);
        stored.become_copy(*addr);
        write_stored(dir, &stored)?;
        warn!(original = %addr, %node, "this host is a copy of another one; starting again as a host of its own");
        Ok(())
    }
}
