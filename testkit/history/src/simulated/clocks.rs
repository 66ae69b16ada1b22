//! Wrong clocks. A seed has either several, which change at restarts, or one at a time.

use std::time::Duration;

use rand::RngExt as _;
use tokio::time::sleep;

use super::World;

/// Time in which a node hears the clocks of all others.
const HEARD: Duration = Duration::from_secs(20);

impl World {
    /// Sets the clock of a host that is about to start. It may be wrong, or have been corrected.
    pub(super) fn set_clock(&mut self, host: usize) {
        if self.history.skewed.is_none() {
            let error = self.clock_error * i64::from(self.rng.random_ratio(1, 3));
            self.set_clock_error(host, error);
        }
    }

    /// Corrects the wrong clock, or makes that of a host wrong.
    pub(super) async fn toggle_clock(&mut self, host: usize) {
        if self.history.skewed.is_none() || self.clock_error == 0 {
            return;
        }
        let Some(wrong) = self.wrong_host else {
            self.wrong_host = Some(host);
            return self.set_clock_error(host, self.clock_error);
        };
        self.set_clock_error(wrong, 0);
        self.end_faults().await;
        sleep(HEARD).await;
        self.wrong_host = None;
    }

    fn set_clock_error(&mut self, host: usize, error: i64) {
        self.cluster.set_clock_error(&self.hosts[host].name, error);
        if self.clock_error != 0 {
            self.log(format!("the clock of h{host} is {error} s ahead"));
        }
    }
}
