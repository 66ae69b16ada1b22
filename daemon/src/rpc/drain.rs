//! Tells other hosts of the drains that are about to begin, and confirms that a drain or its end has taken effect here.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::parts::Parts;

/// Longest wait for the change.
const CHANGE_MAX: Duration = Duration::from_secs(8);

/// Interval between two looks at the tables.
const PERIOD: Duration = Duration::from_millis(100);

/// The nodes that commands on this host are about to drain. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Draining(Arc<Mutex<Vec<Weak<str>>>>);

impl Draining {
    /// Lists a node until the result is dropped.
    pub(crate) fn announce(&self, node: &str) -> Arc<str> {
        let node = Arc::from(node);
        let mut all = self.0.lock();
        all.retain(|it| it.strong_count() > 0);
        all.push(Arc::downgrade(&node));
        node
    }

    pub(super) fn nodes(&self) -> Vec<String> {
        let all = self.0.lock();
        all.iter()
            .filter_map(|it| Some(it.upgrade()?.to_string()))
            .collect()
    }
}

/// Waits until this host has the new mark of a node, and no longer offers the containers of a drained one.
pub(super) async fn await_known(parts: &Parts, node: &str, is_drained: bool) -> Result<(), String> {
    let definitions = &parts.definitions;
    let hosts = definitions.hosts().await.map_err(|it| it.to_string())?;
    let is_known = || {
        let mut named = hosts.iter().filter(|it| it.id.as_str() == node);
        named.any(|it| {
            definitions.membership.is_drained(&it.id) == is_drained
                && !(is_drained && it.is_up && definitions.backends.has_enabled_records(&it.id))
        })
    };
    let known = async {
        while !is_known() {
            sleep(PERIOD).await;
        }
        // The balancer and the name server follow the tables a moment later.
        sleep(PERIOD).await;
    };
    let late = |_| format!("the change has not arrived within {CHANGE_MAX:?}");
    timeout(CHANGE_MAX, known).await.map_err(late)
}
