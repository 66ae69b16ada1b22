//! Stores the crash loops that are reported, so that a restart of the agent does not end them.

use std::collections::BTreeMap;
use std::time::Duration;

use networkdb::Table;
use serde::{Deserialize, Serialize};
use tracing::debug;

use super::Reconciler;
use super::crashes::{ContainerSummary, Crashes, LONG_RUN, Loop};
use crate::Controller;

/// Interval at which a loop that lasts is stored again.
const PERIOD: Duration = Duration::from_secs(60);

/// A loop, with the Unix time at which it was stored.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct StoredLoop {
    found: Loop,
    time: Duration,
}

/// Returns the table of an engine's loops, and a detector that continues the recent ones.
pub(super) fn load(controller: &Controller, engine: &str) -> (Table<StoredLoop>, Crashes) {
    let table = controller.table::<StoredLoop>(&format!("{engine}-crashes"));
    let now = controller.node().unix_time();
    let recent = table
        .iter()
        .filter(|it| now.abs_diff(it.value.time) < LONG_RUN);
    let recent = recent.map(|it| (it.key.to_string(), it.value.found));
    let crashes = Crashes::continuing(recent.collect());
    (table, crashes)
}

impl Reconciler {
    /// Returns the containers that keep crashing.
    #[doc(hidden)]
    #[must_use]
    pub fn crashes(&self) -> Vec<ContainerSummary> {
        self.state().crashes.found.clone()
    }

    /// Stores the loops of the last snapshot. After an error, the next round tries again.
    pub(super) async fn store_loops(&self) {
        let table = &self.0.loops;
        let time = self.0.controller.node().unix_time();
        let wanted = self.state().crashes.loops.clone();
        let held = BTreeMap::from_iter(table.iter().map(|it| (it.key.to_string(), it.value.time)));
        let mut error = None;
        for name in held.keys().filter(|it| !wanted.contains_key(*it)) {
            error = table.delete(name).await.err().or(error);
        }
        for (name, found) in wanted {
            if held
                .get(&name)
                .is_none_or(|it| time.abs_diff(*it) >= PERIOD)
            {
                error = table
                    .put(&name, &StoredLoop { found, time })
                    .await
                    .err()
                    .or(error);
            }
        }
        if let Some(error) = error {
            debug!(%error, "crash loops are not stored");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::released::assert_kept;

    #[test]
    fn loops_of_releases_are_read_whole() {
        assert_kept::<StoredLoop>("_host/docker-crashes");
    }
}
