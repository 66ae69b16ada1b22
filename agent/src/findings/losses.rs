//! Findings about files that were missing in the state directory.

use std::path::{Path, PathBuf};

use libnetwork::cluster::Definitions;

use super::codes;
use super::tracker::Cause;
use crate::address::read_stored;

/// The state directory as the agent has found it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Losses {
    dir: PathBuf,
    has_lost_key: bool,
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

    pub(super) fn causes(&self, definitions: &Definitions) -> impl Iterator<Item = Cause> {
        let key = || codes::node_key_lost(self.dir.join("key").display());
        let tables = || codes::tables_lost(self.dir.display());
        let found = [
            self.has_lost_key.then(key),
            definitions.membership.misses_lost_tables().then(tables),
        ];
        found
            .into_iter()
            .flatten()
            .map(|it| Cause::new(it.code.name(), it))
    }
}
