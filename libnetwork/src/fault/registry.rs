//! The faults of all parts of a host.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use base::tasks::now;
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::debug;

use super::{Fault, Subject, codes};

/// The current faults, by the part that reports them and by a key that the part chooses. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Registry(Arc<Mutex<BTreeMap<String, Faults>>>);

/// Faults by key, each with the time from which it is listed.
type Faults = BTreeMap<String, (Fault, Instant)>;

/// Removes the faults of a part when it is dropped.
#[derive(Debug)]
pub struct Reporting(Registry, String);

impl Registry {
    /// Records the result of an action: a fault, or `None` after a success.
    pub fn set(&self, part: &str, key: &str, fault: Option<Fault>) {
        let mut parts = self.0.lock();
        let faults = parts.entry(part.to_owned()).or_default();
        match fault {
            Some(fault) => faults.insert(key.to_owned(), (fault, now())),
            None => faults.remove(key),
        };
    }

    /// Replaces the faults of a part. Each fault is listed only after its delay. A part can therefore report a fault in
    /// advance, and the fault appears if the part then hangs.
    pub fn replace(&self, part: &str, faults: impl IntoIterator<Item = (Fault, Duration)>) {
        let faults = faults.into_iter().enumerate();
        let faults = faults.map(|(at, (it, delay))| (format!("{at:06}"), (it, now() + delay)));
        let faults = faults.collect();
        self.0.lock().insert(part.to_owned(), faults);
    }

    /// Returns a guard that removes the faults of a part when that part stops.
    #[must_use]
    pub fn while_running(&self, part: &str) -> Reporting {
        Reporting(self.clone(), part.to_owned())
    }

    /// Removes the faults of a part unless `keep` returns true for their key.
    pub(crate) fn retain(&self, part: &str, mut keep: impl FnMut(&str) -> bool) {
        if let Some(faults) = self.0.lock().get_mut(part) {
            faults.retain(|key, _| keep(key));
        }
    }

    /// Returns the faults of the parts for which `is_wanted` returns true.
    pub fn list(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<Fault> {
        let parts = self.0.lock();
        let now = now();
        let wanted = parts.iter().filter(|(part, _)| is_wanted(part));
        let faults = wanted.flat_map(|(_, faults)| faults.values());
        let due = faults.filter(|(_, from)| *from <= now);
        due.map(|(fault, _)| fault.clone()).collect()
    }
}

impl Drop for Reporting {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}

/// Records the result of a task that the host retries automatically. `task` completes the sentence "this host cannot".
pub(crate) fn report<T>(faults: &Registry, task: &str, done: &Result<T, impl Display>) {
    let fault = done.as_ref().err().map(|error| {
        debug!(%error, "could not {task}; trying again");
        codes::upkeep_failed(task, error).of(Subject::Program("agent".to_owned()))
    });
    faults.set("upkeep", task, fault);
}
