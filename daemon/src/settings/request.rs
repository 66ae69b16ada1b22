//! Changes the config file in steps, so that an interrupted command never leaves weaker settings than it has requested.
//!
//! First, before it changes anything else, a command [stores](store) the wanted content in a separate file, called the
//! request (`agent.json.requested`). Later, when no agent runs, the command [writes](write()) the config file itself. So
//! the config file never differs from the settings of a running agent. If the command is interrupted between the two
//! steps, the next agent or command [finishes](resume) the change.
//!
//! Encryption is a setting of the cluster, not of one host. A command changes it by adding the entry `encrypted` to
//! the config file, which the agent applies at each start. The command also creates a marker file next to the config
//! file. The marker means that the entry is temporary, and must be removed once the cluster has the setting.
//!
//! Both commands and the agent change these files, so each change takes a [`Turn`].
//!
//! Tests: `setup/interrupted.bats`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, Result};
use base::input::SmallFile;
use serde_json::{Map, Value};

use super::{parse_config, read_config};
use crate::state::private_file::{remove_file, write_private};
use crate::state::turn::Turn;

/// Returns the file with the settings that a command has requested, and not written yet.
pub fn requested(config: &Path) -> PathBuf {
    config.with_added_extension("requested")
}

/// Returns the copy of the settings that a command has last written.
pub fn backup(config: &Path) -> PathBuf {
    config.with_added_extension("backup")
}

/// Returns the marker file that exists while the key `encrypted` is a command's one-time request.
pub fn encryption_mark(config: &Path) -> PathBuf {
    config.with_added_extension("encrypt-once")
}

/// Stores the next content of a config file.
pub fn store(config: &Path, text: &str) -> Result<()> {
    let _turn = Turn::to_edit(config)?;
    let path = requested(config);
    write_private(&path, text)?;
    // If the clock was set back, the config file looks newer than the request, as if the operator had edited it later.
    // So give the config file the modification time of the request.
    if let Some(stored) = changed(&path).filter(|it| changed(config) > Some(*it)) {
        File::open(config)
            .and_then(|it| it.set_modified(stored))
            .with_context(|| format!("cannot set the time of {}", config.display()))?;
    }
    Ok(())
}

fn changed(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).and_then(|it| it.modified()).ok()
}

/// Replaces a config file, and removes the stored request.
pub fn write(config: &Path, text: &str) -> Result<()> {
    write_in(&Turn::to_edit(config)?, config, text)
}

fn write_in(_turn: &Turn, config: &Path, text: &str) -> Result<()> {
    let encrypted = parse_config(text).ok().and_then(|it| it.encrypted);
    if encrypted.is_some() && !read_config(config).is_ok_and(|it| it.encrypted == encrypted) {
        write_private(&encryption_mark(config), "")?;
    }
    write_private(&backup(config), text)?;
    write_private(config, text)?;
    if encrypted.is_none() {
        remove_file(&encryption_mark(config))?;
    }
    remove_file(&requested(config))
}

/// Writes the settings of a command that has not finished. Call this only while no agent runs with the config file.
pub fn resume(config: &Path) -> Result<()> {
    let path = requested(config);
    if !path.exists() {
        return Ok(());
    }
    let turn = Turn::to_edit(config)?;
    let Some(stored) = changed(&path) else {
        return Ok(());
    };
    // The operator has edited the config file since the request, so the edit wins.
    if changed(config).is_some_and(|it| it > stored) {
        return remove_file(&path);
    }
    // Write a first config file only if the gossip key file exists. A new host without that file has not joined a
    // cluster yet.
    if config.exists() || read_config(&path)?.key_file.is_some_and(|it| it.exists()) {
        write_in(&turn, config, &SmallFile::open(&path)?.text()?)?;
    }
    Ok(())
}

/// Removes the key `encrypted` that a command has added, once the agent has stored the setting. If the key stayed, a
/// later start would undo the next change of the setting.
pub fn end_encryption(config: &Path) -> Result<()> {
    let path = encryption_mark(config);
    // Look before the turn too, because the directory of the config file may be read-only.
    let turn = path.exists().then(|| Turn::to_edit(config)).transpose()?;
    if turn.is_none() || !path.exists() {
        return Ok(());
    }
    let mut settings: Map<String, Value> = serde_json::from_str(&SmallFile::open(config)?.text()?)?;
    if settings.remove("encrypted").is_some() {
        let text = serde_json::to_string_pretty(&settings)? + "\n";
        write_private(&backup(config), &text)?;
        write_private(config, &text)?;
    }
    remove_file(&path)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn request_yields_only_to_a_later_edit() {
        let dir = tempfile::tempdir().unwrap();
        let config = dir.path().join("agent.json");
        for (is_edited, expected) in [(false, Some(false)), (true, None)] {
            write(&config, "{}").unwrap();
            // The clock was ahead then.
            let future = changed(&config).unwrap() + Duration::from_secs(7_200);
            File::open(&config).unwrap().set_modified(future).unwrap();
            store(&config, r#"{"image-labels": false}"#).unwrap();
            if is_edited {
                let stored = File::open(requested(&config)).unwrap();
                stored.set_modified(UNIX_EPOCH).unwrap();
            }
            resume(&config).unwrap();
            assert_eq!(read_config(&config).unwrap().image_labels, expected);
            assert!(!requested(&config).exists());
        }
    }

    #[test]
    fn only_the_key_of_a_command_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let config = dir.path().join("agent.json");
        for (before, expected) in [("{}", None), (r#"{"encrypted": true}"#, Some(true))] {
            fs::write(&config, before).unwrap();
            write(&config, r#"{"encrypted": true, "relay": false}"#).unwrap();
            end_encryption(&config).unwrap();
            for file in [config.clone(), backup(&config)] {
                let read = read_config(&file).unwrap();
                assert_eq!((read.encrypted, read.relay), (expected, Some(false)));
            }
        }
    }
}
