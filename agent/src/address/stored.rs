//! The file in the state directory that has the last address of this host.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::Result;
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::choice::Address;
use crate::private_file::{read_secret, write_private};

/// Content of the file.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct Stored {
    pub(crate) address: Option<Address>,
    /// Tunnel address in the records of this host's containers.
    pub(crate) tunnel: Option<IpAddr>,
}

impl Stored {
    pub(crate) fn path(state_dir: &Path) -> PathBuf {
        state_dir.join("address.json")
    }

    /// Reads the file. Without a valid one, the host selects its address again.
    pub(crate) fn read(state_dir: &Path) -> Self {
        let path = Self::path(state_dir);
        if !path.exists() {
            return Self::default();
        }
        let stored = read_secret("the file", &path);
        let stored = stored.and_then(|text| Ok(serde_json::from_str(&text)?));
        stored.unwrap_or_else(|error| {
            warn!(file = %path.display(), %error, "the stored address is ignored");
            Self::default()
        })
    }

    pub(crate) fn write(&self, state_dir: &Path) -> Result<()> {
        write_private(&Self::path(state_dir), &serde_json::to_string_pretty(self)?)
    }
}
