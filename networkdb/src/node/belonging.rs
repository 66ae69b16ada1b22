//! Checks that the files of a state directory belong together, and that they are still those of the running node.
//!
//! `node.json` and the database each name their node by its id and by the tag of its key. A node refuses to start if
//! these differ from each other or from the file `key`. A missing file contradicts nothing. A node that gets a new key
//! stores the key last, so a start that is interrupted leaves a missing key, and never a wrong one.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::state_dir::{DATABASE_FILE, KEY_FILE, STATE_FILE, State};
use crate::id::{NodeId, NodeTag};

/// Identifies a file and its last change.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct FileStamp {
    inode: (u64, u64),
    len: u64,
    modified: (i64, i64),
}

impl FileStamp {
    pub(super) fn new(file: &Metadata) -> Self {
        Self {
            inode: (file.dev(), file.ino()),
            len: file.len(),
            modified: (file.mtime(), file.mtime_nsec()),
        }
    }

    /// Returns the stamp of the file at a path, `None` if there is none.
    pub(super) fn read(path: &Path) -> io::Result<Option<Self>> {
        match fs::metadata(path) {
            Ok(file) => Ok(Some(Self::new(&file))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(super) fn is_same_file(self, other: Self) -> bool {
        self.inode == other.inode
    }

    /// Returns true if the file with this stamp is no longer at a path. Moves any other file there aside, because it
    /// may be the only copy of a backup.
    pub(super) fn vacate_if_lost(self, path: &Path) -> io::Result<bool> {
        match Self::read(path)? {
            Some(found) if found == self => return Ok(false),
            Some(_) => {
                let aside = aside(path);
                fs::rename(path, &aside)?;
                tracing::warn!(file = %path.display(), moved_to = %aside.display(), "another program has replaced a file of the running node; writing it again");
            }
            None => {
                tracing::warn!(file = %path.display(), "another program has removed a file of the running node; writing it again")
            }
        }
        Ok(true)
    }
}

/// Returns the path to which a running node moves a file that has replaced one of its own.
pub(super) fn aside(path: &Path) -> PathBuf {
    let mut aside = path.as_os_str().to_owned();
    aside.push(".replaced");
    aside.into()
}

/// Returns what contradicts each other among the key, `node.json` and the database, with the way out.
pub(super) fn contradiction(
    key: Option<NodeTag>,
    state: Option<&State>,
    database: Option<&NodeId>,
) -> Option<String> {
    let of_state = state.and_then(State::key_tag);
    let has_other_name = state.zip(database);
    let has_other_name = has_other_name.is_some_and(|(state, id)| state.node_id != *id.name());
    let of_database = database.map(NodeId::tag);
    let differ = |a: Option<NodeTag>, b: Option<NodeTag>| a.zip(b).is_some_and(|(a, b)| a != b);
    let (file, others) = match key {
        // A copy that has got a new id has no key, and no tag in `node.json`.
        None if has_other_name && of_state.is_some() => (DATABASE_FILE, vec![STATE_FILE]),
        None => return None,
        Some(_) if key == of_database && (has_other_name || differ(key, of_state)) => {
            (STATE_FILE, vec![KEY_FILE, DATABASE_FILE])
        }
        Some(_) if differ(key, of_database) && has_other_name && !differ(key, of_state) => {
            (DATABASE_FILE, vec![KEY_FILE, STATE_FILE])
        }
        Some(_) if differ(key, of_database) && key == of_state => {
            (DATABASE_FILE, vec![KEY_FILE, STATE_FILE])
        }
        Some(_) if differ(key, of_database) || differ(key, of_state) => {
            let others = [state.map(|_| STATE_FILE), database.map(|_| DATABASE_FILE)];
            (KEY_FILE, others.into_iter().flatten().collect())
        }
        Some(_) => return None,
    };
    let result = match file {
        KEY_FILE => "the node then gets a new key, and loses the entries that it owns",
        STATE_FILE => "the node then resumes from its other files",
        _ => {
            "the node then gets the stored tables from the other members, and loses the entries that it owns"
        }
    };
    Some(format!(
        "the file `{file}` does not belong to `{}`: it is damaged, or from another node. Restore the right file, or move `{file}` away; {result}",
        others.join("` and `")
    ))
}
