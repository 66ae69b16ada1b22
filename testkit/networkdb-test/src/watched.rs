//! Tables as seen by a watch.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use diagnostic::Failure;
use networkdb::internal::node::WatchEvent;
use networkdb::{Key, TableName};

/// Largest number of watched tables. Each needs memory for a copy of its entries.
const TABLES_MAX: usize = 1_000;

/// The watched tables of a server, by name.
#[derive(Debug, Default)]
pub(super) struct Watched(Mutex<BTreeMap<TableName, Arc<Entries>>>);

/// The entries of all tables of one name, according to the events so far.
///
/// A key that exists in several networks is one entry, as in Docker's server.
#[derive(Debug, Default)]
pub(super) struct Entries(Mutex<BTreeMap<Key, Bytes>>);

impl Watched {
    /// Adds a table. Returns `None` if it is watched already.
    pub(super) fn add(&self, table: &TableName) -> Result<Option<Arc<Entries>>, Failure> {
        let mut tables = lock(&self.0);
        if tables.contains_key(table) {
            return Ok(None);
        }
        if tables.len() == TABLES_MAX {
            return Err(Failure::new(format!(
                "{TABLES_MAX} tables are watched already"
            )));
        }
        let entries = Arc::new(Entries::default());
        tables.insert(table.clone(), Arc::clone(&entries));
        Ok(Some(entries))
    }

    /// Returns a watched table.
    pub(super) fn get(&self, table: &str) -> Option<Arc<Entries>> {
        let table = TableName::new(table).ok()?;
        lock(&self.0).get(&table).cloned()
    }
}

impl Entries {
    /// Applies an event.
    pub(super) fn apply(&self, event: WatchEvent) {
        let mut entries = lock(&self.0);
        match event {
            WatchEvent::Change(change) => match change.value {
                Some(value) => drop(entries.insert(change.key, value)),
                None => drop(entries.remove(&change.key)),
            },
            WatchEvent::Resync => entries.clear(),
            WatchEvent::Lost(_) | WatchEvent::MemberUp { .. } | WatchEvent::MemberDown { .. } => {}
        }
    }

    /// Returns the list of entries, with unencoded values.
    pub(super) fn listing(&self) -> Vec<u8> {
        let entries = lock(&self.0);
        let mut text = format!("total elements: {}\n", entries.len()).into_bytes();
        for (index, (key, value)) in entries.iter().enumerate() {
            text.extend_from_slice(format!("{index}) k:`{key}` -> v:`").as_bytes());
            text.extend_from_slice(value);
            text.extend_from_slice(b"`\n");
        }
        text
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no holder panics")
}

#[cfg(test)]
mod tests {
    use networkdb::internal::engine::{Audience, TableChange};
    use networkdb::internal::{LamportTime, NodeTag, Stamp, Version};
    use networkdb::{NetworkId, NodeId, NodeName, Removal};

    use super::*;

    fn change(key: &str, value: Option<&'static [u8]>) -> WatchEvent {
        WatchEvent::Change(TableChange {
            network: NetworkId::new("n").unwrap(),
            table: TableName::new("t").unwrap(),
            key: Key::new(key).unwrap(),
            previous: None,
            value: value.map(Bytes::from_static),
            removal: value.is_none().then_some(Removal::Deleted),
            removed_owner: None,
            audience: Audience::All,
            lifespan: Default::default(),
            version: Version {
                time: LamportTime(1),
                owner: NodeId::new(NodeName::new("n").unwrap(), NodeTag(1)),
                stamp: Stamp::default(),
                tombstone: value.is_none(),
                value_hash: 0,
            },
        })
    }

    #[test]
    fn events_are_applied_to_entries() {
        let entries = Entries::default();
        assert_eq!(entries.listing(), b"total elements: 0\n");
        for (key, value) in [
            ("b", Some(&b"old"[..])),
            ("a", Some(b"\0\xff")),
            ("b", Some(b"new")),
            ("c", Some(b"x")),
            ("c", None),
            ("d", None),
        ] {
            entries.apply(change(key, value));
        }
        let listing = b"total elements: 2\n0) k:`a` -> v:`\0\xff`\n1) k:`b` -> v:`new`\n";
        assert_eq!(entries.listing(), listing);
        entries.apply(WatchEvent::Resync);
        assert_eq!(entries.listing(), b"total elements: 0\n");
    }

    #[test]
    fn table_is_watched_once() {
        let watched = Watched::default();
        let table = TableName::new("t").unwrap();
        assert!(watched.get("t").is_none());
        assert!(watched.add(&table).unwrap().is_some());
        assert!(watched.add(&table).unwrap().is_none());
        assert!(watched.get("t").is_some());
        for name in 1..TABLES_MAX {
            let table = TableName::new(format!("t{name}")).unwrap();
            assert!(watched.add(&table).unwrap().is_some());
        }
        assert!(watched.add(&TableName::new("more").unwrap()).is_err());
        assert!(watched.add(&table).unwrap().is_none());
    }
}
