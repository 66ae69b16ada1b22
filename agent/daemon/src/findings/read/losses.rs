//! Finds the files that were missing in the state directory.

use std::path::{Path, PathBuf};

use crate::address::read_stored;

/// The state directory as the agent has found it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Losses {
    pub(crate) dir: PathBuf,
    pub(crate) has_lost_key: bool,
}

impl Losses {
    /// Call it before the node starts, which creates the files again.
    pub(crate) fn find(dir: &Path) -> Self {
        // An operator who wants a new node removes both files. Release 0.1.0 and a copy that was renewed have no tunnel address.
        let has_run = dir.join("node.json").exists() && read_stored(dir).tunnel.is_some();
        Self {
            has_lost_key: has_run && !dir.join("key").exists(),
            dir: dir.to_owned(),
        }
    }
}
