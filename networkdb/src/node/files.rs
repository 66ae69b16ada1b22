//! The files of a node in its state directory.
//!
//! `key` and `node.json` are small files with the identity of the node: its key, its id and its epoch. Everything else is in
//! one log, see `state_file/`. Without the feature `disk` there is no log: `node.json` has the rest of the state
//! as well, and no records are kept.
//!
//! The node's key pair is valid only together with the node's name. If `node.json` is lost, the log provides the
//! name. If the log lacks the name too, the node drops the key pair. If only the file `key` is lost, the node gets
//! a new key pair. It then still keeps its cluster-owned stored tables, because this disk may hold their only copy.

use std::path::Path;
use std::sync::Arc;

use super::belonging::{FileStamp, contradiction};
use super::disk::Changes;
use super::driver::now;
use super::shared::SharedEngine;
use super::state_dir::{KEY_FILE, LastRun, STATE_FILE, State, StateDir, StateDirError, at};
#[cfg(feature = "disk")]
use super::{host::unix_time, state_file::StateFile};
#[cfg(feature = "disk")]
use crate::engine::{Engine, RecordName};
use crate::engine::{Identity, Persistent, Store};
use crate::id::{NodeId, NodeName};
use crate::identity::NodeKey;

/// The files of a node.
#[derive(Debug)]
pub(crate) struct Files {
    pub(super) dir: StateDir,
    /// Contents of `node.json`, as far as this process has written them.
    node: Option<(State, FileStamp)>,
    /// The key, once the node has started and the directory has the key.
    key: Option<(NodeKey, FileStamp)>,
    /// True if the directory already has the key and the name with which the node starts.
    resumes: bool,
    /// The part of the last run's state that the node keeps if it gets a new key.
    pub(super) inherited: Persistent,
    #[cfg(feature = "disk")]
    file: StateFile,
}

impl Files {
    /// Opens the files in a directory. Returns the files, together with the node's key and the state of the node's last
    /// run. `name` is the configured node name.
    pub(crate) fn open(
        dir: &Path,
        name: Option<&NodeName>,
    ) -> Result<(Self, LastRun), StateDirError> {
        let path = dir.to_owned();
        let (dir, state) = StateDir::open(dir)?;
        let key = dir.key()?;
        #[cfg(feature = "disk")]
        let file = StateFile::open(&dir)?;
        #[cfg(feature = "disk")]
        let (owner, saved) = (file.summary.id.clone(), file.summary.state.clone());
        #[cfg(not(feature = "disk"))]
        let (owner, saved): (_, Option<Persistent>) = (None, None);
        let tag = key.as_ref().map(NodeKey::tag);
        if let Some(reason) = contradiction(tag, state.as_ref(), owner.as_ref()) {
            return Err(StateDirError::Mixed { path, reason });
        }
        let last = saved.as_ref();
        let last = last.or_else(|| state.as_ref()?.last_run.as_ref());
        let inherited = Persistent {
            members: last.map(|last| last.members.clone()).unwrap_or_default(),
            ..Persistent::default()
        };
        #[cfg(feature = "disk")]
        let inherited = match (&key, &state, &saved) {
            (None, Some(state), Some(saved)) if !state.is_keyless() => bequest(&file, saved)?,
            (_, _, _) => inherited,
        };
        #[cfg(feature = "disk")]
        let (state, found) = match (state, &key, saved) {
            (None, Some(key), Some(saved)) => {
                let found = file.name_of(key.tag())?;
                (None, found.map(|name| State::new(name, saved)))
            }
            (state, _, saved) => (state.map(|state| state.completed_by(saved)), None),
        };
        #[cfg(not(feature = "disk"))]
        let found: Option<State> = None;
        let state = state.or(found.filter(|it| name.is_none_or(|name| *name == it.node_id)));
        if key.is_some() && state.is_none() {
            tracing::warn!("the state directory has no id for its key, starting as a new node");
        }
        // Drop a key whose name is lost, because other nodes refuse a known key under a new name.
        let key = key.filter(|_| state.is_some());
        let files = Self {
            dir,
            node: None,
            key: None,
            resumes: key.is_some() && state.as_ref().is_some_and(|state| !state.is_keyless()),
            inherited,
            #[cfg(feature = "disk")]
            file,
        };
        Ok((files, (key, state)))
    }

    /// Restores the records of a node that starts, and stores its identity and its state, which it leaves in `changes`.
    ///
    /// `Ok(Err(_))` means that the disk is full, but the node can run. `Err(_)` means that the node cannot start.
    pub(super) fn begin(
        &mut self,
        identity: &Identity,
        engine: &SharedEngine,
        changes: &mut Changes,
    ) -> Result<Result<(), StateDirError>, StateDirError> {
        // Store a new key last, and remove the old one first, so that no other file ever contradicts the key.
        let has_key = self.dir.key()?.as_ref() == Some(&identity.key);
        if !has_key {
            self.dir.remove_key()?;
        }
        let mut engine = engine.lock();
        #[cfg(feature = "disk")]
        self.restore_records(&mut engine, &mut changes.unsaved.names)?;
        engine.begin_run(now());
        // A new stamp is stored together with the entries that have it.
        changes.state = Some(engine.persistent());
        changes.unsaved.extend(engine.take_unsaved(now()));
        let begun = match self.save(changes, (engine.store(), engine.id())) {
            Ok(()) => Ok(()),
            // A node whose key and name are already on disk may run although the disk is full. At its next start it
            // may then find an outdated state. The protocol handles that case like a start from an old backup.
            Err(error) if self.resumes && error.is_full() => Err(error),
            Err(error) => return Err(error),
        };
        if !has_key {
            self.dir.store_key(&identity.key)?;
        }
        self.key = Some((identity.key.clone(), self.dir.stamp(KEY_FILE)?));
        Ok(begun)
    }

    /// Writes the small files again if another program has removed or replaced them. Returns true if that has happened
    /// to the log, so that the whole state must be saved.
    pub(super) fn reclaim(&mut self) -> Result<bool, StateDirError> {
        self.dir.keep_locked()?;
        let dir = &self.dir;
        let is_lost = |name, stamp: FileStamp| {
            let path = dir.path(name);
            stamp.vacate_if_lost(&path).map_err(at(&path))
        };
        if let Some((state, stamp)) = &mut self.node
            && is_lost(STATE_FILE, *stamp)?
        {
            dir.store(state)?;
            *stamp = dir.stamp(STATE_FILE)?;
        }
        if let Some((key, stamp)) = &mut self.key
            && is_lost(KEY_FILE, *stamp)?
        {
            dir.store_key(key)?;
            *stamp = dir.stamp(KEY_FILE)?;
        }
        #[cfg(feature = "disk")]
        return self.file.abandon_if_lost();
        #[cfg(not(feature = "disk"))]
        Ok(false)
    }

    /// Closes the files, and returns the directory, which is still locked.
    pub(super) fn into_dir(self) -> StateDir {
        self.dir
    }

    /// Writes changes. If this fails, the disk keeps the previous state, and the same changes can be written again.
    pub(super) fn save(
        &mut self,
        changes: &Changes,
        of: (&Arc<Store>, &NodeId),
    ) -> Result<(), StateDirError> {
        #[cfg(feature = "disk")]
        self.file.save(changes, of, unix_time())?;
        let Some(state) = &changes.state else {
            return Ok(());
        };
        // With a log, `node.json` needs only the epoch, because the log has the rest of the state.
        let state = match cfg!(feature = "disk") {
            true => Persistent::beginning_at(state.epoch),
            false => state.clone(),
        };
        let state = State::new(of.1.name().clone(), state).with_key_tag(of.1.tag());
        if self.node.as_ref().is_none_or(|(node, _)| *node != state) {
            // The directory may have become that of another process.
            self.dir.keep_locked()?;
            self.dir.store(&state)?;
            self.node = Some((state, self.dir.stamp(STATE_FILE)?));
        }
        Ok(())
    }
}

#[cfg(feature = "disk")]
impl Files {
    /// Restores the records of the last run, and lists those that the node no longer keeps.
    fn restore_records(
        &self,
        engine: &mut Engine,
        surplus: &mut Vec<RecordName>,
    ) -> Result<(), StateDirError> {
        let (is_heir, now) = (!self.inherited.attachments.is_empty(), now());
        self.file.each_record(unix_time(), |record| {
            let is_kept = !is_heir || record.table.options().is_cluster_owned;
            if !(is_kept && engine.restore(&record, now)) {
                surplus.push((record.network, record.table, record.key));
            }
        })?;
        engine.list_unsaved(false, now);
        Ok(())
    }

    pub(super) fn is_log_lost(&self) -> Result<bool, StateDirError> {
        self.file.is_lost()
    }

    pub(super) fn is_rewriting(&self) -> bool {
        self.file.is_rewriting()
    }

    pub(super) fn check_rewrite(&mut self) {
        self.file.check_rewrite();
    }
}

#[cfg(not(feature = "disk"))]
impl Files {
    /// Without a log, the small files are checked before each write.
    pub(super) fn is_log_lost(&self) -> Result<bool, StateDirError> {
        Ok(true)
    }

    pub(super) fn is_rewriting(&self) -> bool {
        false
    }

    pub(super) fn check_rewrite(&mut self) {}
}

/// Returns the state that a node inherits after it has lost its key. The node stays attached to each network that has a
/// lasting table.
#[cfg(feature = "disk")]
fn bequest(file: &StateFile, saved: &Persistent) -> Result<Persistent, StateDirError> {
    let mut networks = std::collections::BTreeSet::new();
    file.each_record(unix_time(), |record| {
        if record.table.options().is_cluster_owned {
            networks.insert(record.network);
        }
    })?;
    let mut state = saved.clone();
    state.epoch = Persistent::default().epoch;
    state.attachments.retain(|(it, _)| networks.contains(it));
    Ok(state)
}

#[cfg(test)]
#[cfg(feature = "disk")]
mod tests {
    use std::fs;

    use super::super::shared::tests::network;
    use super::*;
    use crate::config::Config;
    use crate::id::{Epoch, LamportTime, Stamp};

    /// Begins a run of a node, and returns the state that it stores.
    fn begin(dir: &Path) -> Persistent {
        let (mut files, (_, state)) = Files::open(dir, None).unwrap();
        let identity = Identity {
            last_run: state.and_then(|state| state.last_run),
            ..Identity::of_test("n1", ([127, 0, 0, 1], 1).into())
        };
        let engine = Engine::new(Config::lan().check().unwrap(), &identity, 1, now());
        let mut changes = Changes::default();
        let begun = files.begin(&identity, &SharedEngine::new(engine), &mut changes);
        begun.unwrap().unwrap();
        changes.state.unwrap()
    }

    #[test]
    fn without_node_json_the_key_keeps_its_name_or_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let stored = begin(dir.path());
        fs::remove_file(dir.path().join("node.json")).unwrap();
        let open = |name: Option<&str>| {
            let name = name.map(|name| NodeName::new(name).unwrap());
            Files::open(dir.path(), name.as_ref()).unwrap().1
        };
        for name in [None, Some("n1")] {
            let (key, state) = open(name);
            assert!(key.is_some());
            let expected = State::new(NodeName::new("n1").unwrap(), stored.clone());
            assert_eq!(state, Some(expected));
        }
        assert_eq!(open(Some("other")), (None, None));
        fs::remove_file(dir.path().join("state.redb")).unwrap();
        assert_eq!(open(None), (None, None));
    }

    #[test]
    fn state_file_of_an_earlier_version_is_taken_over() {
        let dir = tempfile::tempdir().unwrap();
        let attachments = vec![(network(), Stamp(LamportTime(3)))];
        let last = Persistent {
            attachments: attachments.clone(),
            ..Persistent::beginning_at(Epoch(7))
        };
        let state = State::new(NodeName::new("n1").unwrap(), last);
        StateDir::open(dir.path()).unwrap().0.store(&state).unwrap();
        let path = dir.path().join("node.json");
        let old = fs::read_to_string(&path).unwrap();
        let first = begin(dir.path());
        assert_eq!(first.attachments, attachments);
        assert!(!fs::read_to_string(&path).unwrap().contains("net1"));
        let second = begin(dir.path());
        assert_eq!(second.attachments, attachments);
        assert!(second.epoch > first.epoch);
        // The first start was killed after it had written the database.
        fs::write(&path, old).unwrap();
        assert_eq!(begin(dir.path()).attachments, attachments);
    }
}
