//! The reference model: all writes, and the events that ended them.
//!
//! A write *ends* if a node that holds it writes the key again, or if its owner leaves the network or the cluster, or loses
//! its state. Two rules follow: a write that has ended is not visible, and the latest write of a key is visible if it has
//! not ended and its owner is up and attached.
//!
//! There are three exemptions: a write that is *lost*, because all nodes that held it or a later write of its key have
//! crashed or left; a write that was ended by another node than its owner more than the reap interval ago; and what a node
//! had not saved when it crashed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use networkdb::internal::Version;
use networkdb::internal::engine::value_hash;

use crate::op::EntryRef;

/// Identifies a write in the model.
pub type WriteId = usize;

/// The end of a write.
#[derive(Clone, Copy, Debug)]
struct End {
    at: Duration,
    /// The owner ended it and still knows that.
    is_lasting: bool,
    /// The write that replaced it, if any.
    by: Option<WriteId>,
}

#[derive(Debug)]
struct Write {
    entry: EntryRef,
    session: u64,
    version: Version,
    ends: Vec<End>,
    holders: BTreeSet<usize>,
    /// Another node than the writer has held it.
    was_spread: bool,
    /// The last node that held it or a later write of the key crashed or left.
    was_lost: bool,
    /// It expired on its last holder.
    has_expired: bool,
    /// The owner crashed before it was saved, or restarted from an older state.
    is_uncertain: bool,
}

/// All writes and attachments.
#[derive(Debug, Default)]
pub struct Model {
    writes: Vec<Write>,
    by_hash: BTreeMap<u128, WriteId>,
    by_key: BTreeMap<(usize, usize), Vec<WriteId>>,
    /// Write that each node holds, by (node, network, key).
    held: BTreeMap<(usize, usize, usize), WriteId>,
    sessions: BTreeMap<(usize, usize), u64>,
    next_session: u64,
}

impl Model {
    /// Records that a node attached to a network.
    pub fn attach(&mut self, node: usize, network: usize) {
        self.next_session += 1;
        self.sessions.insert((node, network), self.next_session);
    }

    /// Returns true if a node is attached to a network.
    #[must_use]
    pub fn is_attached(&self, node: usize, network: usize) -> bool {
        self.sessions.contains_key(&(node, network))
    }

    /// Records that a node left a network, which ends its writes. `is_lasting` is false if the node lost its state.
    pub fn detach(&mut self, node: usize, network: usize, at: Duration, is_lasting: bool) {
        let Some(session) = self.sessions.remove(&(node, network)) else {
            return;
        };
        for write in &mut self.writes {
            if write.session == session {
                write.ends.push(End {
                    at,
                    is_lasting,
                    by: None,
                });
            }
        }
    }

    /// Records that a node has crashed without saving its last writes of a network and key, or of all. They are no longer
    /// checked.
    pub fn mark_uncertain(&mut self, node: usize, place: Option<(usize, usize)>) {
        for write in &mut self.writes {
            let is_it = place.is_none_or(|it| it == (write.entry.network, write.entry.key));
            write.is_uncertain |= write.entry.node == node && is_it;
        }
    }

    /// Records a write; `before` is the write that the node held under this key.
    pub fn write(
        &mut self,
        entry: EntryRef,
        before: Option<WriteId>,
        version: &Version,
        at: Duration,
    ) {
        let id = self.writes.len();
        if let Some(before) = before.and_then(|id| self.writes.get_mut(id)) {
            before.ends.push(End {
                at,
                is_lasting: before.entry.node == entry.node,
                by: Some(id),
            });
        }
        let session = self.sessions.get(&(entry.node, entry.network));
        self.writes.push(Write {
            entry,
            session: session.copied().unwrap_or_default(),
            version: version.clone(),
            ends: Vec::new(),
            holders: BTreeSet::new(),
            was_spread: false,
            was_lost: false,
            has_expired: false,
            is_uncertain: false,
        });
        if !version.tombstone {
            self.by_hash.insert(version.value_hash, id);
        }
        let all = self.by_key.entry((entry.network, entry.key)).or_default();
        all.push(id);
        self.hold(entry, version);
    }

    /// Returns the write that a record belongs to.
    #[must_use]
    pub fn find(&self, network: usize, key: usize, version: &Version) -> Option<WriteId> {
        if !version.tombstone {
            return self.by_hash.get(&version.value_hash).copied();
        }
        let all = self.by_key.get(&(network, key))?;
        let is_it = |id: &&WriteId| {
            let known = &self.writes[**id].version;
            known.tombstone && known.time == version.time && known.owner == version.owner
        };
        all.iter().find(is_it).copied()
    }

    /// Records that a node holds this version.
    pub fn hold(&mut self, entry: EntryRef, version: &Version) {
        let name = (entry.node, entry.network, entry.key);
        if let Some(before) = self.held.remove(&name) {
            self.writes[before].holders.remove(&entry.node);
        }
        let Some(id) = self.find(entry.network, entry.key, version) else {
            return;
        };
        self.held.insert(name, id);
        let write = &mut self.writes[id];
        write.holders.insert(entry.node);
        write.was_spread |= write.entry.node != entry.node;
        if write.version < *version {
            write.version = version.clone();
        }
    }

    /// Records that an entry expired on a node; fails if it must not expire.
    pub fn expire(&mut self, entry: EntryRef) -> Result<(), String> {
        let name = (entry.node, entry.network, entry.key);
        let Some(id) = self.held.remove(&name) else {
            return Ok(());
        };
        let session = self.sessions.get(&(entry.node, entry.network)).copied();
        let write = &mut self.writes[id];
        write.holders.remove(&entry.node);
        write.has_expired |= write.holders.is_empty();
        let is_own = write.entry.node == entry.node && session == Some(write.session);
        if is_own && write.ends.is_empty() && !write.version.tombstone && !write.is_uncertain {
            return Err(format!(
                "n{} let its own live entry {entry} expire",
                entry.node
            ));
        }
        Ok(())
    }

    /// Records that a node dropped all its entries, of one network or of all.
    pub fn forget(&mut self, node: usize, network: Option<usize>) {
        self.drop_held(node, |name, _| network.is_none_or(|n| n == name.1));
    }

    /// Records that a node was stopped in good order: it drops the entries of the others and has its own on disk.
    pub fn stop(&mut self, node: usize) {
        self.drop_held(node, |_, write| write.entry.node != node);
    }

    fn drop_held(
        &mut self,
        node: usize,
        is_dropped: impl Fn(&(usize, usize, usize), &Write) -> bool,
    ) {
        let held = self.held.iter().filter(|(name, _)| name.0 == node);
        let dropped = held.filter(|(name, id)| is_dropped(name, &self.writes[**id]));
        let dropped: Vec<_> = dropped.map(|(name, _)| *name).collect();
        for name in dropped {
            if let Some(id) = self.held.remove(&name) {
                self.writes[id].holders.remove(&node);
                self.mark_lost(id);
            }
        }
    }

    /// Marks a write that a node has dropped, and the earlier ones of its key, as lost, unless a node holds them or a later one.
    fn mark_lost(&mut self, dropped: WriteId) {
        let EntryRef { network, key, .. } = self.writes[dropped].entry;
        let until = self.writes[dropped].version.clone();
        let all = &self.by_key[&(network, key)];
        let held = all.iter().map(|id| &self.writes[*id]);
        let held = held.filter(|write| !write.holders.is_empty());
        let latest_held = held.map(|write| write.version.clone()).max();
        for id in all {
            let write = &mut self.writes[*id];
            write.was_lost |= write.version <= until && Some(&write.version) > latest_held.as_ref();
        }
    }

    /// Fails if a value must not be visible. Ends by other nodes than the owner count if they happened after `since`.
    pub fn check_visible(&self, value: &[u8], since: Duration) -> Result<(), String> {
        let Some(write) = self.by_hash.get(&value_hash(b"", value)) else {
            return Err("it was never written".to_owned());
        };
        let write = &self.writes[*write];
        if write.is_uncertain {
            return Ok(());
        }
        let holds = |end: &&End| {
            let by = end.by.map(|by| &self.writes[by]);
            let is_lost = by.is_some_and(|by| by.was_lost || by.is_uncertain);
            !is_lost && (end.is_lasting || end.at >= since)
        };
        match write.ends.iter().find(holds) {
            None => Ok(()),
            Some(end) => {
                let how = match end.by.map(|by| &self.writes[by]) {
                    None => format!("n{} ended it", write.entry.node),
                    Some(by) => format!("n{} replaced it", by.entry.node),
                };
                Err(format!("{how} at {:?}", end.at))
            }
        }
    }

    /// Returns the value hash that all attached nodes must show under a key, and the owner; `None` if any result is valid.
    #[must_use]
    pub fn expected(&self, network: usize, key: usize) -> Option<(u128, usize)> {
        let all = self.by_key.get(&(network, key))?;
        // Of the writes of a node under one attachment only the last counts, whatever their times.
        let is_last = |id: &&WriteId| {
            let write = &self.writes[**id];
            let later = all.iter().filter(|other| other > id);
            !later
                .map(|other| &self.writes[*other])
                .any(|other| other.session == write.session)
        };
        let is_expected = |write: &&Write| {
            self.sessions.get(&(write.entry.node, network)) == Some(&write.session)
                && write.ends.is_empty()
                && !write.version.tombstone
                && !write.was_lost
                && !write.has_expired
                && !write.is_uncertain
        };
        let last = all.iter().filter(is_last).map(|id| &self.writes[*id]);
        let expected = last.filter(is_expected);
        let write = expected.max_by(|a, b| a.version.cmp(&b.version))?;
        // A higher write by another node may win, unless it is lost and no other node ever had it. An earlier write of the
        // same node may not: with another stamp it is refuted, with the same stamp its time is lower.
        let may_beat = |other: &Write| {
            other.version > write.version
                && other.entry.node != write.entry.node
                && (other.was_spread || other.ends.is_empty() || !other.holders.is_empty())
        };
        let is_beaten = all.iter().any(|id| may_beat(&self.writes[*id]));
        (!is_beaten).then_some((write.version.value_hash, write.entry.node))
    }

    /// Returns all keys that were written.
    #[must_use]
    pub fn keys(&self) -> Vec<(usize, usize)> {
        self.by_key.keys().copied().collect()
    }
}
