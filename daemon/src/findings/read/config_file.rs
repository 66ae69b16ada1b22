//! Detects an edit that would keep the agent from starting again. The edit can be in the config file, or in a key or
//! certificate that the config file names. Also detects a secret in the config file.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Result;
use base::quote::shorten;
use base::secret::hide_secrets;
use base::tasks;

use crate::findings::facts::SettingsFault;
use crate::settings::args::AgentArgs;
use crate::settings::{read_config, secrets};

/// Limit on the length of the error in a finding.
const ERROR_MAX: usize = 300;

/// The inode, the size and the change time of a file, which show whether it has changed. `None` if the file is missing.
type Stamp = Option<(u64, u64, i64, i64)>;

/// The config file of this agent.
#[derive(Debug)]
pub(crate) struct ConfigFile {
    path: PathBuf,
    flags: AgentArgs,
    check: fn(&AgentArgs) -> Result<()>,
    /// The stamps of the files when they were last found valid.
    valid: Vec<(PathBuf, Stamp)>,
    /// The config key that contained a token or an invitation at the last successful check.
    secret: Option<String>,
}

impl ConfigFile {
    /// Returns `None` unless `--config` names a regular file. Call this before the agent reads the file.
    pub(crate) fn new(flags: &AgentArgs, check: fn(&AgentArgs) -> Result<()>) -> Option<Self> {
        let path = flags.config.clone().filter(|it| it.is_file())?;
        Some(Self {
            valid: stamps(&path, flags),
            secret: secrets::find(&path),
            flags: flags.clone(),
            path,
            check,
        })
    }

    /// Validates the files again if any of them has changed.
    pub(in crate::findings) async fn read(&mut self) -> Option<(PathBuf, SettingsFault)> {
        let invalid = self.error().await.map(SettingsFault::Invalid);
        let fault = invalid.or_else(|| self.secret.clone().map(SettingsFault::Secret))?;
        Some((self.path.clone(), fault))
    }

    async fn error(&mut self) -> Option<String> {
        if self.valid.iter().all(|(path, valid)| stamp(path) == *valid) {
            return None;
        }
        let path = self.path.clone();
        let flags = self.flags.clone();
        let check = self.check;
        let (present, checked) =
            tasks::blocking(move || (stamps(&path, &flags), check(&flags))).await;
        let Err(error) = checked else {
            self.valid = present;
            self.secret = secrets::find(&self.path);
            return None;
        };
        let error = hide_secrets(&format!("{error:#}")).into_owned();
        Some(shorten(&error, ERROR_MAX).to_string())
    }
}

/// Returns the stamps of the config file and of the files that the settings name. Pipes are skipped, because reading
/// changes them.
fn stamps(config: &Path, flags: &AgentArgs) -> Vec<(PathBuf, Stamp)> {
    let own = (config.to_owned(), stamp(config));
    // Ignore an invalid config file here, because the check reports it.
    let settings = flags.clone().or(read_config(config).unwrap_or_default());
    let named = settings.secret_files().filter(|it| it.is_file());
    let named = named.map(|it| (it.clone(), stamp(it)));
    named.chain([own]).collect()
}

fn stamp(path: &Path) -> Stamp {
    let file = path.metadata().ok()?;
    Some((file.ino(), file.len(), file.ctime(), file.ctime_nsec()))
}
