//! Caches of the tables about hosts. When one host changes, only that host's records are read and decoded again.

use std::collections::BTreeMap;
use std::sync::Arc;

use networkdb::internal::engine::{Bookmark, RecordRef};
use networkdb::internal::{LamportTime, Node, NodeTag};
use networkdb::{NodeId, TableName};
use serde::de::DeserializeOwned;

use super::keys::KEYS;
use super::life::PROFILES;
use super::records;
use crate::hosts::life::Profile;
use crate::hosts::list::HostRecord;
use crate::model::tables::{cluster, table_name, tag_in};

/// The records, the profiles and the keys that were read last.
#[derive(Debug, Default)]
pub(super) struct DecodedHosts {
    records: Values<Option<Arc<HostRecord>>>,
    profiles: Values<Option<Arc<Profile>>>,
    keys: Values<()>,
}

/// The entry of each host in one table, hidden entries included.
#[derive(Debug, Default)]
struct Values<T> {
    all: BTreeMap<NodeTag, Held<T>>,
    read: Bookmark,
}

/// A cached entry. The `Arc` of its value is reused while the value is unchanged.
#[derive(Debug)]
pub(super) struct Held<T> {
    owner: NodeId,
    pub(super) time: LamportTime,
    pub(super) value: Arc<Vec<u8>>,
    decoded: T,
}

impl DecodedHosts {
    /// Returns the records, those of failed hosts included. Ignores invalid ones, and those that another host has written.
    pub(super) fn each_record(
        &mut self,
        db: &Node,
    ) -> impl Iterator<Item = (&NodeId, &Arc<HostRecord>)> {
        let all = self.records.update(db, &records::table(), decode).iter();
        all.filter(|(tag, it)| it.owner.tag() == **tag)
            .filter_map(|(_, it)| Some((&it.owner, it.decoded.as_ref()?)))
    }

    /// Returns the valid profiles, each with the time of its entry.
    pub(super) fn profiles(
        &mut self,
        db: &Node,
    ) -> impl Iterator<Item = (NodeTag, &Arc<Profile>, LamportTime)> {
        let all = self
            .profiles
            .update(db, &table_name(PROFILES), decode)
            .iter();
        all.filter_map(|(tag, it)| Some((*tag, it.decoded.as_ref()?, it.time)))
    }

    /// Returns the attestations, without verifying them.
    pub(super) fn keys(&mut self, db: &Node) -> &BTreeMap<NodeTag, Held<()>> {
        self.keys.update(db, &table_name(KEYS), |_| ())
    }
}

impl<T> Values<T> {
    /// Reads the changes of a table, and returns all its entries.
    fn update(
        &mut self,
        db: &Node,
        name: &TableName,
        decode: fn(&[u8]) -> T,
    ) -> &BTreeMap<NodeTag, Held<T>> {
        let Some(table) = db.store().network(&cluster()).and_then(|it| it.table(name)) else {
            (self.all, self.read) = Default::default();
            return &self.all;
        };
        if let Some(keys) = table.changed_keys(&mut self.read) {
            for (key, tag) in keys
                .iter()
                .filter_map(|it| Some((it, tag_in(it.as_str())?)))
            {
                let before = self.all.remove(&tag);
                let held = table.inspect(key.as_str(), |it| Held::read(it, before, decode));
                self.all.extend(held.flatten().map(|it| (tag, it)));
            }
        } else {
            let mut before = std::mem::take(&mut self.all);
            table.walk(|record| {
                let read = |tag| Some((tag, Held::read(record, before.remove(&tag), decode)?));
                self.all.extend(tag_in(record.key()).and_then(read));
            });
        }
        &self.all
    }
}

impl<T> Held<T> {
    /// Reads a record, and reuses the decoded value of `before` if it is unchanged. Returns `None` if the record has no
    /// value.
    fn read(record: &RecordRef<'_>, before: Option<Self>, decode: fn(&[u8]) -> T) -> Option<Self> {
        let value = record.kept_value()?;
        let (value, decoded) = match before.filter(|it| *it.value == value) {
            Some(it) => (it.value, it.decoded),
            None => (Arc::new(value.to_vec()), decode(value)),
        };
        Some(Self {
            owner: record.owner().node.clone(),
            time: record.time(),
            value,
            decoded,
        })
    }
}

fn decode<T: DeserializeOwned>(value: &[u8]) -> Option<Arc<T>> {
    overlay_sync::model::work::count_decoded();
    serde_json::from_slice(value).ok().map(Arc::new)
}
