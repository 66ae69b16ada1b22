//! The endpoints of this host, on disk and decoded in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use networkdb::internal::Node;
use networkdb::{Key, NetworkId, Table, WriteError};
use overlay_sync::kernel::netns::NamespaceId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::Endpoint;
use crate::model::tables::delete;
use crate::store::leases::disk;

/// State of an endpoint.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[expect(clippy::large_enum_variant, reason = "almost all are attached")]
pub(super) enum Stored {
    /// The endpoint with this id is being attached or detached. After a crash it is removed.
    Incomplete(Key),
    /// The endpoint is attached.
    Attached(Endpoint),
}

/// All endpoints, by `NETWORK/NAME`. Only this process changes them.
#[derive(Debug)]
pub(super) struct Endpoints {
    table: Table<Stored>,
    known: Mutex<BTreeMap<String, Stored>>,
    /// The endpoints that were compared with the kernel since their container last changed, each with the container's
    /// namespace. Lock `known` before this field.
    checked: Mutex<BTreeMap<String, NamespaceId>>,
    changes: watch::Sender<()>,
}

impl Endpoints {
    /// Reads the endpoints of an earlier run.
    pub(super) fn open(db: &Node) -> Self {
        let table = disk::own_table(db, "endpoints");
        let stored = table
            .iter()
            .map(|entry| (entry.key.to_string(), entry.value));
        Self {
            known: Mutex::new(stored.collect()),
            checked: Mutex::default(),
            changes: watch::Sender::new(()),
            table,
        }
    }

    /// Completes the renames that a crash has interrupted. Such an endpoint is stored under two keys, and one is
    /// removed.
    pub(super) async fn finish_renames(&self) -> Result<(), WriteError> {
        let mut ids = BTreeSet::new();
        let mut second = Vec::new();
        self.each(|key, stored| {
            if !ids.insert(stored.id().clone()) {
                second.push(key.to_owned());
            }
        });
        for key in second {
            self.remove(&key).await?;
        }
        Ok(())
    }

    /// Returns the attached endpoint with an id.
    pub(super) fn with_id(&self, id: &Key) -> Option<Endpoint> {
        self.filter(|endpoint| endpoint.id == *id).pop()
    }

    /// Returns a receiver of all further changes.
    pub(super) fn watch(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    fn insert(&self, key: &str, stored: Stored) {
        self.change(key, Some((key, stored)));
    }

    /// Removes the key `old` and inserts `new` atomically, so that readers never see both.
    fn change(&self, old: &str, new: Option<(&str, Stored)>) {
        let mut known = self.known.lock();
        let mut changed = Vec::from_iter(known.remove(old));
        if let Some((key, stored)) = new {
            changed.push(stored.clone());
            changed.extend(known.insert(key.to_owned(), stored));
        }
        // The names and the default route of a container depend on all its endpoints, so all need a new check.
        for endpoint in changed.iter().filter_map(Stored::attached) {
            self.checked.lock().retain(|_, it| !endpoint.is_in(it));
        }
        self.changes.send_replace(());
    }

    /// Marks an endpoint as checked, and returns true if the caller must now check it. Returns false if the endpoint
    /// was checked before and `is_intact` returns true for its id.
    pub(super) fn begin_check(&self, key: &str, is_intact: impl FnOnce(&Key) -> bool) -> bool {
        let known = self.known.lock();
        let attached = known.get(key).and_then(Stored::attached);
        let Some(endpoint) = attached.filter(|it| !it.is_starting) else {
            return true;
        };
        let mut checked = self.checked.lock();
        let is_new = checked
            .insert(key.to_owned(), endpoint.namespace_id)
            .is_none();
        is_new || !is_intact(&endpoint.id)
    }

    /// Makes the next inspection check an endpoint, even if it seems intact.
    pub(super) fn forget_check(&self, key: &str) {
        self.checked.lock().remove(key);
    }

    /// Makes the next inspection check all endpoints of a network.
    pub(super) fn forget_checks_in(&self, network: &NetworkId) {
        let mut checked = self.checked.lock();
        checked
            .extract_if(keys_of(network), |_, _| true)
            .for_each(drop);
    }

    pub(super) fn get(&self, key: &str) -> Option<Stored> {
        self.known.lock().get(key).cloned()
    }

    /// Changes an endpoint. The change is on disk when this returns.
    pub(super) async fn set(&self, key: &str, stored: Stored) -> Result<(), WriteError> {
        self.insert(key, stored.clone());
        self.table.put(key, &stored).await?;
        Ok(())
    }

    /// Changes an endpoint and its key. The change is not synced, but reaches the disk before any later change.
    pub(super) async fn replace(
        &self,
        old: &str,
        new: &str,
        stored: Stored,
    ) -> Result<(), WriteError> {
        self.change(old, Some((new, stored.clone())));
        let table = self.table.unsynced();
        table.put(new, &stored).await?;
        match old == new {
            true => Ok(()),
            false => delete(&table, old).await,
        }
    }

    /// Records that an endpoint is being attached or detached, so that the next start removes it. The record reaches
    /// the disk before all later changes.
    pub(super) async fn begin(&self, key: &str, id: &Key) -> Result<(), WriteError> {
        let incomplete = Stored::Incomplete(id.clone());
        self.insert(key, incomplete.clone());
        self.table.unsynced().put(key, &incomplete).await?;
        Ok(())
    }

    pub(super) async fn remove(&self, key: &str) -> Result<(), WriteError> {
        self.change(key, None);
        delete(&self.table, key).await
    }

    /// Calls `each` with all endpoints and their keys, incomplete ones included.
    pub(super) fn each(&self, mut each: impl FnMut(&str, &Stored)) {
        for (key, stored) in &*self.known.lock() {
            each(key, stored);
        }
    }

    /// Returns true if an attached endpoint fulfils a condition.
    pub(super) fn any(&self, is_wanted: impl Fn(&Endpoint) -> bool) -> bool {
        let known = self.known.lock();
        let mut attached = known.values().filter_map(Stored::attached);
        attached.any(is_wanted)
    }

    /// Returns the attached endpoints that fulfil a condition, sorted by network and name.
    pub(super) fn filter(&self, is_wanted: impl Fn(&Endpoint) -> bool) -> Vec<Endpoint> {
        self.range(0, usize::MAX, is_wanted)
    }

    pub(super) fn len(&self) -> usize {
        self.known.lock().len()
    }

    /// Works like [`Endpoints::filter`], but looks only at `count` endpoints, starting at index `first`.
    pub(super) fn range(
        &self,
        first: usize,
        count: usize,
        is_wanted: impl Fn(&Endpoint) -> bool,
    ) -> Vec<Endpoint> {
        let known = self.known.lock();
        let attached = known
            .values()
            .skip(first)
            .take(count)
            .filter_map(Stored::attached);
        attached.filter(|it| is_wanted(it)).cloned().collect()
    }

    /// Returns the keys of a network's endpoints, incomplete ones included.
    pub(super) fn keys_in(&self, network: &NetworkId) -> Vec<String> {
        let known = self.known.lock();
        known
            .range(keys_of(network))
            .map(|(key, _)| key.clone())
            .collect()
    }

    /// Returns true if a network has any endpoint, incomplete ones included.
    pub(super) fn has_any_in(&self, network: &NetworkId) -> bool {
        self.known.lock().range(keys_of(network)).next().is_some()
    }
}

/// Returns the range of the keys of a network's endpoints. In ASCII, `0` is the character after `/`.
fn keys_of(network: &NetworkId) -> Range<String> {
    format!("{network}/")..format!("{network}0")
}

impl Stored {
    pub(super) fn attached(&self) -> Option<&Endpoint> {
        match self {
            Self::Attached(endpoint) => Some(endpoint),
            Self::Incomplete(_) => None,
        }
    }

    /// Returns the id of the endpoint.
    pub(super) fn id(&self) -> &Key {
        match self {
            Self::Incomplete(id) => id,
            Self::Attached(endpoint) => &endpoint.id,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::released::assert_kept;

    #[test]
    fn released_endpoints_are_read_whole() {
        assert_kept::<Stored>("_host/endpoints");
    }
}
