//! The records about hosts that were decoded before. A change of one host then decodes only the records of that one.

use std::collections::BTreeMap;
use std::sync::Arc;

use networkdb::NodeId;
use networkdb::internal::{LamportTime, NetworkDb, NodeTag};
use serde::de::DeserializeOwned;

use super::life::PROFILES;
use super::records;
use crate::hosts::HostRecord;
use crate::life::Profile;
use crate::tables::{each_record, table_name, tag_in};

/// The records and the profiles that were read last.
#[derive(Debug, Default)]
pub(super) struct DecodedHosts {
    records: Values<HostRecord>,
    profiles: Values<Profile>,
}

/// The last value of each host in one table, with `None` for an invalid one.
#[derive(Debug)]
struct Values<T>(BTreeMap<NodeTag, (Vec<u8>, Option<Arc<T>>)>);

impl DecodedHosts {
    /// Returns the records, those of failed hosts included. Ignores invalid ones, and those that another host has written.
    pub(super) fn records(&mut self, db: &NetworkDb) -> BTreeMap<NodeId, Arc<HostRecord>> {
        let (mut all, mut tags) = (Vec::new(), Vec::new());
        each_record(db.store(), &records::table(), "", |record, value| {
            let owner = &record.owner().node;
            if tag_in(record.key()) == Some(owner.tag()) {
                tags.push(owner.tag());
                all.extend(
                    self.records
                        .get(owner.tag(), value)
                        .map(|it| (owner.clone(), it)),
                );
            }
        });
        self.records.retain(tags);
        all.into_iter().collect()
    }

    /// Returns the valid profiles, each with the time of its entry.
    pub(super) fn profiles(&mut self, db: &NetworkDb) -> Vec<(NodeId, Arc<Profile>, LamportTime)> {
        let (mut all, mut tags) = (Vec::new(), Vec::new());
        each_record(db.store(), &table_name(PROFILES), "", |record, value| {
            let Some(tag) = tag_in(record.key()).filter(|_| record.value().is_some()) else {
                return;
            };
            tags.push(tag);
            if let Some(profile) = self.profiles.get(tag, value) {
                all.push((
                    NodeId::new(profile.node.clone(), tag),
                    profile,
                    record.time(),
                ));
            }
        });
        self.profiles.retain(tags);
        all
    }
}

impl<T> Default for Values<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: DeserializeOwned> Values<T> {
    fn get(&mut self, tag: NodeTag, value: &[u8]) -> Option<Arc<T>> {
        if let Some((_, decoded)) = self.0.get(&tag).filter(|(held, _)| held == value) {
            return decoded.clone();
        }
        overlay_sync::work::count_decoded();
        let decoded = serde_json::from_slice(value).ok().map(Arc::new);
        self.0.insert(tag, (value.to_vec(), decoded.clone()));
        decoded
    }

    /// Forgets all hosts but some that it has.
    fn retain(&mut self, mut tags: Vec<NodeTag>) {
        if tags.len() < self.0.len() {
            tags.sort_unstable();
            self.0.retain(|tag, _| tags.binary_search(tag).is_ok());
        }
    }
}
