//! Ends `up`, `init` and `join` on a host that a person has removed with `node rm`.

use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::time::{sleep, timeout};

use super::home::Home;
use super::{Name, has_finding};

/// Longest wait until the agent notices that an invitation has lifted the removal.
const RETURN_MAX: Duration = Duration::from_secs(10);
/// Pause between two checks during that wait.
const PAUSE: Duration = Duration::from_millis(200);

/// Error for a host that only an invitation can bring back.
#[derive(Debug, thiserror::Error)]
#[error(
    "this host was removed from the cluster, and only a new invitation brings it back: run `networkdb invite` on a host of the \
     cluster, and paste the printed command here. To start over as a new host, run: networkdb leave --force"
)]
pub(super) struct Removed;

/// Returns true if the agent runs, and reports the removal.
pub(super) async fn is_removed(home: &Home) -> bool {
    let found = has_finding(home, Name::host_removed_until_join).await;
    found.is_ok_and(|it| it)
}

/// Fails with [`Removed`] if this host is removed. `is_returning` is true if it has just joined, so that the finding may
/// be outdated.
pub(super) async fn check(home: &Home, is_returning: bool) -> Result<()> {
    let returned = async {
        while is_removed(home).await {
            ensure!(is_returning, Removed);
            sleep(PAUSE).await;
        }
        Ok(())
    };
    let ended = timeout(RETURN_MAX, returned).await;
    // After a timeout without `is_returning`, the agent is only slow.
    ended.unwrap_or_else(|_| match is_returning {
        true => Err(Removed.into()),
        false => Ok(()),
    })
}
