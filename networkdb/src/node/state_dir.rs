//! State directory: keeps the identity of a node over restarts, in two small files.
//!
//! `key` has the secret key of the node. `node.json` has the node id, the tag of that key, and the epoch, a number that rises with each
//! start. Both files are written to a temporary file, synced and renamed, so a crash leaves either the old or the new
//! file. The rest of the state is in a log, see `state_file/`. Programs without the feature `disk` keep that
//! state in `node.json`, and so did format 1.
//!
//! A lock file prevents two processes from running the same node. Other users have no access to the lock file, because
//! any process that can open the file could lock it and keep the node from starting.

use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use base::file::{replace, sync_parent};
use base::input::{FILE_BYTES_MAX, SmallFile, decode_lossy};
use base::quote::shorten;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use super::belonging::{FileStamp, aside};
use crate::engine::Persistent;
use crate::id::{NetworkId, NodeName, NodeTag, Stamp};
use crate::identity::NodeKey;

/// The state directory cannot be used. Nothing has changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StateDirError {
    /// The directory or a file in it cannot be created, read or written.
    #[error("{path}: {source}")]
    Io {
        /// Path of the directory or file.
        path: PathBuf,
        /// Reason for the failure.
        source: io::Error,
    },
    /// The state file is not valid.
    #[error("{path}: {}; {STATE_ADVICE}", shorten(&source.to_string(), 400))]
    Damaged {
        /// Path of the state file.
        path: PathBuf,
        /// Reason for the failure.
        source: serde_json::Error,
    },
    /// The key file does not have 32 bytes.
    #[error("{path} is not a node key; move the file away to start as a new node")]
    Key {
        /// Path of the key file.
        path: PathBuf,
    },
    /// The database is damaged.
    #[cfg(feature = "disk")]
    #[error(
        "{path}: {reason}; restore a backup, or move the file away; this node then has only the entries that other members keep"
    )]
    Database {
        /// Path of the file.
        path: PathBuf,
        /// Reason for the failure.
        reason: String,
    },
    /// The files are not those of one node.
    #[error("{path}: {reason}")]
    Mixed {
        /// Path of the directory.
        path: PathBuf,
        /// The files that contradict each other, and the way out.
        reason: String,
    },
    /// Another process uses the directory.
    #[error("{path} is locked, another process uses this state directory")]
    Locked {
        /// Path of the lock file.
        path: PathBuf,
    },
}

impl StateDirError {
    /// Returns true if the file system has no room.
    pub(super) fn is_full(&self) -> bool {
        let kinds = [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded];
        matches!(self, Self::Io { source, .. } if kinds.contains(&source.kind()))
    }
}

const STATE_ADVICE: &str =
    "move the file away; the node then resumes from its other files, or starts as a new node";

/// Size limit of [`STATE_FILE`]. The limit is higher without a database, because the file then has all attachments and
/// members.
const STATE_BYTES_MAX: usize = match cfg!(feature = "disk") {
    true => FILE_BYTES_MAX,
    false => 16 * FILE_BYTES_MAX,
};

pub(super) const STATE_FILE: &str = "node.json";
/// Copy of a [`STATE_FILE`] of format 1, which releases up to 0.1.6 have stored when they migrated that file.
const FORMAT_1_COPY: &str = "node.json.v1";
pub(super) const KEY_FILE: &str = "key";
const LOCK_FILE: &str = "lock";
/// The log with all state that is not in [`KEY_FILE`] or [`STATE_FILE`]. It has the name of the database of format 2, so a
/// backup of either format replaces it.
pub(super) const DATABASE_FILE: &str = "state.redb";
/// The next content of [`DATABASE_FILE`], while it is rewritten.
pub(super) const NEW_FILE: &str = "state.new";
/// Version of the format of [`STATE_FILE`].
const VERSION: u32 = 3;

/// The key of a node, and its state when it last ran.
pub(crate) type LastRun = (Option<NodeKey>, Option<State>);

/// Contents of the state file.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct State {
    #[serde(deserialize_with = "known_version")]
    version: u32,
    pub node_id: NodeName,
    /// Tag of the node's key, in hex. Missing in the files of releases up to 0.1.6, and while a copy has no key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key_tag: Option<String>,
    /// State of the last run. Format 1 was written by nodes without a key pair, so only the networks are taken from
    /// such a file, and the epoch is 0.
    #[serde(default, deserialize_with = "current")]
    pub last_run: Option<Persistent>,
}

/// The fields of a format 1 state that are still useful. Nodes that wrote format 1 had no key pair.
#[derive(Deserialize)]
struct Format1 {
    attachments: Vec<(NetworkId, u64)>,
}

/// Deserializes the state of a run in any format.
fn current<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Persistent>, D::Error> {
    let value = serde_json::Value::deserialize(from)?;
    if value.get("generation").is_some() {
        let old = Format1::deserialize(value).map_err(D::Error::custom)?;
        let networks = old.attachments.into_iter().map(|(network, _)| network);
        return Ok(Some(attached_anew(networks, Persistent::default())));
    }
    Deserialize::deserialize(value).map_err(D::Error::custom)
}

/// Replaces the attachments in a state by new attachments to `networks`. The new attachments get a later Lamport time
/// than any time that the node has used.
fn attached_anew(networks: impl Iterator<Item = NetworkId>, state: Persistent) -> Persistent {
    let time = state.network_time_ceiling.next();
    Persistent {
        attachments: networks.map(|network| (network, Stamp(time))).collect(),
        network_time_ceiling: time,
        ..state
    }
}

impl State {
    pub(crate) fn new(node_id: NodeName, last_run: Persistent) -> Self {
        Self {
            version: VERSION,
            node_id,
            key_tag: None,
            last_run: Some(last_run),
        }
    }

    pub(super) fn with_key_tag(self, tag: NodeTag) -> Self {
        let key_tag = Some(tag.to_string());
        Self { key_tag, ..self }
    }

    pub(super) fn key_tag(&self) -> Option<NodeTag> {
        let tag = u64::from_str_radix(self.key_tag.as_ref()?, 16);
        tag.ok().map(NodeTag)
    }

    /// Returns true if the file has format 1. Nodes that wrote this format had no key pair.
    pub(super) fn is_keyless(&self) -> bool {
        self.version == 1
    }

    /// Completes the state of `node.json` with the state from the database.
    ///
    /// Normally `node.json` has only an epoch. If it has more, its state is newer and wins over the database. This
    /// happens if a program without a database has written the file, or if the database was not used yet.
    #[cfg(feature = "disk")]
    pub(super) fn completed_by(mut self, saved: Option<Persistent>) -> Self {
        let is_keyless = self.is_keyless();
        let (Some(last), Some(saved)) = (&mut self.last_run, saved) else {
            return self;
        };
        if is_keyless {
            // `node.json` has the old format, but a database exists, so a migration was interrupted. The node
            // may start again with the key pair from that migration, and its epoch and clocks must then not go back. So
            // take these from the database, and only the list of networks from `node.json`.
            let networks = last.attachments.drain(..).map(|(network, _)| network);
            *last = attached_anew(networks, saved);
        } else if *last == Persistent::beginning_at(last.epoch) {
            let epoch = last.epoch.max(saved.epoch);
            *last = Persistent { epoch, ..saved };
        }
        self
    }
}

/// Deserializes the version. The version is the first field. So a file of a newer format fails with an error about the
/// version, and not about some malformed field.
fn known_version<'de, D: Deserializer<'de>>(from: D) -> Result<u32, D::Error> {
    match u32::deserialize(from)? {
        version @ 1..=VERSION => Ok(version),
        other => Err(D::Error::custom(format_args!(
            "format version {other} is not supported"
        ))),
    }
}

/// A locked state directory.
#[derive(Debug)]
pub(crate) struct StateDir {
    dir: PathBuf,
    lock: File,
}

impl Drop for StateDir {
    /// Unlocks the file. Closing it is not enough, because a child process that another thread is starting shares the
    /// descriptor until its `exec`.
    fn drop(&mut self) {
        drop(self.lock.unlock());
    }
}

pub(super) fn at(path: &Path) -> impl FnOnce(io::Error) -> StateDirError + '_ {
    move |source| StateDirError::Io {
        path: path.to_owned(),
        source,
    }
}

/// Reads a file, if it exists.
fn read(
    path: &Path,
    bytes_max: usize,
    too_large: impl FnOnce(io::Error) -> StateDirError,
) -> Result<Option<Vec<u8>>, StateDirError> {
    match SmallFile::open(path).and_then(|file| file.limit(bytes_max).bytes()) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if error.kind() == io::ErrorKind::FileTooLarge => Err(too_large(error)),
        Err(error) => Err(at(path)(error)),
    }
}

/// Creates an empty file that only its owner can read, or empties an existing one.
pub(super) fn create_private(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(0o600);
    options.open(path)
}

/// Opens and locks the lock file. If the file already exists, other users lose their access to it.
fn lock(path: PathBuf) -> Result<File, StateDirError> {
    let lock = create_private(&path).map_err(at(&path))?;
    let private = lock.set_permissions(Permissions::from_mode(0o600));
    private.map_err(at(&path))?;
    match lock.try_lock() {
        Ok(()) => Ok(lock),
        Err(TryLockError::WouldBlock) => Err(StateDirError::Locked { path }),
        Err(TryLockError::Error(source)) => Err(at(&path)(source)),
    }
}

impl StateDir {
    /// Creates the directory if necessary, locks it and reads the stored state.
    pub(crate) fn open(dir: &Path) -> Result<(Self, Option<State>), StateDirError> {
        let mut private = DirBuilder::new();
        private.recursive(true).mode(0o700);
        private.create(dir).map_err(at(dir))?;
        let lock = lock(dir.join(LOCK_FILE))?;
        let state_dir = Self {
            dir: dir.into(),
            lock,
        };
        let path = state_dir.path(STATE_FILE);
        let damaged = |source| StateDirError::Damaged {
            path: path.clone(),
            source,
        };
        let too_large = |error| damaged(serde_json::Error::custom(error));
        let bytes = read(&path, STATE_BYTES_MAX, too_large)?;
        let parse = |bytes| {
            let text = decode_lossy(bytes).map_err(serde_json::Error::custom)?;
            serde_json::from_str::<State>(&text)
        };
        let state = bytes.as_deref().map(parse).transpose().map_err(damaged)?;
        Ok((state_dir, state))
    }

    /// Returns the path of a file.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Creates and locks the directory again, if it or its lock file was removed or replaced.
    pub(super) fn keep_locked(&mut self) -> Result<(), StateDirError> {
        let path = self.path(LOCK_FILE);
        let held = FileStamp::new(&self.lock.metadata().map_err(at(&path))?);
        let found = FileStamp::read(&path).map_err(at(&path))?;
        if found.is_some_and(|found| found.is_same_file(held)) {
            return Ok(());
        }
        if !self.dir.exists() {
            // Create no parents, which may be those of a file system that is no longer mounted.
            let created = DirBuilder::new().mode(0o700).create(&self.dir);
            let synced = created.and_then(|()| sync_parent(&std::path::absolute(&self.dir)?));
            synced.map_err(at(&self.dir))?;
        }
        self.lock = lock(path)?;
        Ok(())
    }

    /// Returns the stamp of a file that exists.
    pub(super) fn stamp(&self, name: &str) -> Result<FileStamp, StateDirError> {
        let path = self.path(name);
        Ok(FileStamp::new(&fs::metadata(&path).map_err(at(&path))?))
    }

    /// Removes all state, so that the next start creates a new node.
    pub(super) fn erase(mut self) -> Result<(), StateDirError> {
        // The directory may have become that of another process.
        self.keep_locked()?;
        // Remove the key first. State without a key is ignored, so a crash in between does no harm.
        let names = [KEY_FILE, DATABASE_FILE, NEW_FILE, STATE_FILE, FORMAT_1_COPY];
        let paths = names.map(|name| self.path(name));
        for path in paths.into_iter().flat_map(|it| [aside(&it), it]) {
            match fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(at(&path)(error));
                }
                Ok(()) | Err(_) => {}
            }
        }
        Ok(())
    }

    /// Returns the node's key, `None` if the directory has none.
    pub(crate) fn key(&self) -> Result<Option<NodeKey>, StateDirError> {
        let path = self.path(KEY_FILE);
        let too_large = |_| StateDirError::Key { path: path.clone() };
        let Some(secret) = read(&path, FILE_BYTES_MAX, too_large)? else {
            return Ok(None);
        };
        // Refuse a key of zeros as damaged, because a power failure can leave a file that consists of zeros.
        match <[u8; 32]>::try_from(secret) {
            Ok(secret) if secret != [0; 32] => Ok(Some(NodeKey::from_secret(secret))),
            Ok(_) | Err(_) => Err(StateDirError::Key { path }),
        }
    }

    /// Removes the node's key.
    pub(super) fn remove_key(&self) -> Result<(), StateDirError> {
        let path = self.path(KEY_FILE);
        match fs::remove_file(&path).and_then(|()| sync_parent(&path)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(at(&path)(error)),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Stores the node's key.
    pub(crate) fn store_key(&self, key: &NodeKey) -> Result<(), StateDirError> {
        self.replace(KEY_FILE, &key.secret())
    }

    /// Replaces the state file.
    pub(crate) fn store(&self, state: &State) -> Result<(), StateDirError> {
        let bytes = serde_json::to_vec_pretty(state).expect("plain data has a JSON form");
        self.replace(STATE_FILE, &bytes)
    }

    /// Replaces a file that only its owner can read.
    fn replace(&self, name: &str, bytes: &[u8]) -> Result<(), StateDirError> {
        let path = self.path(name);
        let temporary = self.path(&format!("{name}.tmp"));
        let write = || {
            let mut file = create_private(&temporary)?;
            file.write_all(bytes)?;
            replace(&file, &temporary, &path)
        };
        write().map_err(at(&path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Epoch, LamportTime};

    fn state() -> State {
        let last_run = Persistent {
            epoch: Epoch(7),
            ..Persistent::default()
        };
        State::new(NodeName::new("n").unwrap(), last_run)
    }

    #[test]
    fn stored_state_is_read_again() {
        let dir = tempfile::tempdir().unwrap();
        let (state_dir, found) = StateDir::open(dir.path()).unwrap();
        assert_eq!(found, None);
        state_dir.store(&state()).unwrap();
        drop(state_dir);
        assert_eq!(StateDir::open(dir.path()).unwrap().1, Some(state()));
    }

    #[test]
    fn key_survives_and_a_damaged_one_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let (state_dir, _) = StateDir::open(dir.path()).unwrap();
        assert_eq!(state_dir.key().unwrap(), None);
        let key = NodeKey::from_secret([3; 32]);
        state_dir.store_key(&key).unwrap();
        assert_eq!(state_dir.key().unwrap(), Some(key));
        for damaged in [&b"short"[..], &[0; 32], &vec![1; 2 << 20]] {
            fs::write(dir.path().join(KEY_FILE), damaged).unwrap();
            assert!(matches!(state_dir.key(), Err(StateDirError::Key { .. })));
        }
    }

    #[test]
    fn state_of_format_1_continues_after_the_state_in_the_database() {
        let old = include_str!("format_1.json");
        let old: State = serde_json::from_str(old).unwrap();
        let attached = |name: &str, time| (name.parse().unwrap(), Stamp(LamportTime(time)));
        let saved = Persistent {
            network_time_ceiling: LamportTime(50),
            table_time_ceiling: LamportTime(60),
            attachments: vec![attached("blue", 40), attached("other", 41)],
            ..Persistent::beginning_at(Epoch(7))
        };
        let expected = Persistent {
            network_time_ceiling: LamportTime(51),
            attachments: vec![attached("blue", 51), attached("red", 51)],
            ..saved.clone()
        };
        assert_eq!(old.completed_by(Some(saved)).last_run, Some(expected));
    }

    #[test]
    fn two_processes_cannot_share_a_directory() {
        let dir = tempfile::tempdir().unwrap();
        let _held = StateDir::open(dir.path()).unwrap();
        let refused = StateDir::open(dir.path()).unwrap_err();
        assert!(matches!(refused, StateDirError::Locked { .. }), "{refused}");
    }

    #[test]
    fn lock_ends_while_a_new_process_shares_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let (held, _) = StateDir::open(dir.path()).unwrap();
        let _inherited = held.lock.try_clone().unwrap();
        drop(held);
        StateDir::open(dir.path()).unwrap();
    }

    #[test]
    fn error_names_the_damaged_file_and_the_reason() {
        let dir = tempfile::tempdir().unwrap();
        let valid = serde_json::to_string(&state()).unwrap();
        for (old, new, reason) in [
            ("}", "", "EOF"),
            ("\"version\":3", "\"version\":99", "format version 99"),
            (
                "\"table_time_ceiling\":0",
                "\"table_time_ceiling\":18446744073709551614",
                "18446744073709551614 is too high",
            ),
        ] {
            let text = valid.replace(old, new);
            assert_ne!(text, valid);
            fs::write(dir.path().join("node.json"), text).unwrap();
            let refused = StateDir::open(dir.path()).unwrap_err().to_string();
            assert!(refused.contains("node.json"), "{refused}");
            assert!(refused.contains(reason), "{refused}");
        }
    }

    #[test]
    fn other_users_cannot_lock_the_directory() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("new");
        let lock = dir.join("lock");
        let mode = |path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        drop(StateDir::open(&dir).unwrap());
        assert_eq!((mode(&dir), mode(&lock)), (0o700, 0o600));
        // Earlier versions created it like this.
        fs::set_permissions(&lock, Permissions::from_mode(0o644)).unwrap();
        drop(StateDir::open(&dir).unwrap());
        assert_eq!(mode(&lock), 0o600);
    }
}
