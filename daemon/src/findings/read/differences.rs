//! Compares the kernel with the tables, and keeps the differences until they are repaired.

use std::time::Duration;

use base::tasks::now;
use overlay_sync::driver::DataPath;
use overlay_sync::reconcile::report::{State, SyncReport};
use tokio::time::Instant;
use tokio::time::sleep;

use crate::findings::facts::{DataPathFacts, Difference};

/// Number of comparisons with the kernel before a difference counts.
const COMPARISONS: usize = 3;
/// Pause between two comparisons. It is longer than a change takes to reach the kernel.
const COMPARISON_PAUSE: Duration = Duration::from_millis(300);

impl DataPathFacts {
    /// Forgets the differences that were found before the last full sync, because a full sync repairs them. If that
    /// sync has failed, the network's report shows the error of the sync instead.
    pub(crate) fn forget_repaired(&mut self, now: Instant) {
        let synced = |syncs: &SyncReport| {
            let ago = Duration::try_from_secs_f64(syncs.full_seconds_ago?).ok()?;
            now.checked_sub(ago)
        };
        self.differences.retain(|difference| {
            let id = &difference.network;
            let rows = self.networks.iter().rfind(|it| it.network == *id);
            let services = self.services.iter().rfind(|it| it.network == *id);
            let synced_at = match difference.is_service {
                true => services.map(|it| synced(&it.syncs)),
                false => rows.map(|it| it.syncs.as_ref().and_then(synced)),
            };
            synced_at.is_some_and(|at| at.is_none_or(|at| at < difference.at))
        });
    }
}

/// Compares the kernel with the tables, and repeats that until nothing differs or [`COMPARISONS`] is reached.
pub(super) async fn compare(path: &DataPath, facts: &DataPathFacts) -> Vec<Difference> {
    let mut found = Vec::new();
    for attempt in 1..=COMPARISONS {
        found.clear();
        for report in &facts.networks {
            // Skip a network that is refused or still settling. While records are missing, the data path removes
            // nothing, so differences are expected.
            let is_comparable = !matches!(report.state, State::Settling | State::Refused);
            let Ok(network) = report.network.parse() else {
                continue;
            };
            if !is_comparable || report.syncs.is_none() {
                continue;
            }
            let rows = path.plan(&network).await.ok();
            let services = path.plan_services(&network).await.ok();
            let plans = [
                rows.map(|rows| (false, rows.operations, rows.plan)),
                services.map(|it| (true, it.operations, it.plan)),
            ];
            for (is_service, operations, plan) in plans.into_iter().flatten() {
                if operations > 0 {
                    found.push(Difference {
                        network: report.network.clone(),
                        is_service,
                        operations,
                        first: plan.into_iter().next().unwrap_or_default(),
                        at: now(),
                    });
                }
            }
        }
        if found.is_empty() || attempt == COMPARISONS {
            break;
        }
        sleep(COMPARISON_PAUSE).await;
    }
    found
}
