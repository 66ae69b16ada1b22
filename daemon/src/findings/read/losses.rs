//! Finds the files that were missing in the state directory.

use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use crate::settings::address::read_stored;

/// The state directory as the agent found it at startup.
#[derive(Clone, Debug, Default)]
pub(crate) struct Losses {
    pub(crate) dir: PathBuf,
    pub(crate) has_lost_key: bool,
    /// The Unix time at which a node has last stored its state here.
    pub(crate) last_write: Option<Duration>,
}

impl Losses {
    /// Inspects the state directory. Call this before the node starts, because the node creates missing files again.
    pub(crate) fn find(dir: &Path) -> Self {
        // A missing key file is a loss only if the node has run here before. The evidence for an earlier run is
        // `node.json` together with a stored tunnel address. Three cases lack that evidence, and so report no loss: an
        // operator has removed `node.json` along with `key` to get a new node; release 0.1.0 wrote the directory; or
        // the directory is a copy whose identity was renewed.
        let has_run = dir.join("node.json").exists() && read_stored(dir).tunnel.is_some();
        let written = ["node.json", "state.redb"].map(|name| {
            let time = dir.join(name).metadata().ok()?.modified().ok()?;
            time.duration_since(UNIX_EPOCH).ok()
        });
        Self {
            last_write: written.into_iter().max().flatten(),
            has_lost_key: has_run && !dir.join("key").exists(),
            dir: dir.to_owned(),
        }
    }
}
