//! Finds an edit of the config file after which the agent would not start again.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Result;
use networkdb::internal::input::shorten;
use networkdb::internal::tasks;

use super::codes;
use super::tracker::Cause;
use crate::settings::args::AgentArgs;

/// Limit on the length of the error in a finding.
const ERROR_MAX: usize = 300;

/// Inode, size and time of the last change. `None` if the file is missing.
type Stamp = Option<(u64, u64, i64, i64)>;

/// The config file of this agent.
#[derive(Debug)]
pub(crate) struct ConfigFile {
    path: PathBuf,
    flags: AgentArgs,
    check: fn(&AgentArgs) -> Result<()>,
    /// The file when it was last found valid.
    valid: Stamp,
}

impl ConfigFile {
    /// Returns `None` unless the flags name a regular file. Call it before the agent reads that.
    pub(crate) fn new(flags: &AgentArgs, check: fn(&AgentArgs) -> Result<()>) -> Option<Self> {
        let path = flags.config.clone().filter(|it| it.is_file())?;
        Some(Self {
            valid: stamp(&path),
            flags: flags.clone(),
            path,
            check,
        })
    }

    /// Checks the file if it has changed. With `is_full`, the cause is a finding at once.
    pub(super) async fn cause(&mut self, is_full: bool) -> Option<Cause> {
        let present = stamp(&self.path);
        if present == self.valid {
            return None;
        }
        let (flags, check) = (self.flags.clone(), self.check);
        let Err(error) = tasks::blocking(move || check(&flags)).await else {
            self.valid = present;
            return None;
        };
        let coded = codes::settings_invalid(
            shorten(&format!("{error:#}"), ERROR_MAX),
            self.path.display(),
        );
        let cause = Cause::new("settings", coded);
        Some(if is_full { cause.after(0) } else { cause })
    }
}

fn stamp(path: &Path) -> Stamp {
    let file = path.metadata().ok()?;
    Some((file.ino(), file.len(), file.ctime(), file.ctime_nsec()))
}
