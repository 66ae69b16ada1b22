//! The file in the state directory that has the last address of this host.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::Result;
use overlay_sync::relay::Number;
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::choice::{Address, Wanted};
use crate::private_file::{read_secret, write_private};

/// Content of the file.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct Stored {
    pub(crate) address: Option<Address>,
    /// Tunnel address in the records of this host's containers.
    pub(crate) tunnel: Option<IpAddr>,
    /// The address that the host has in the cluster, if the members do not reach its own one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) inner: Option<Inner>,
    /// The host has run a release without relays. `None` if only such a one has written the file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) is_upgraded: Option<bool>,
}

/// An address that exists only inside the tunnels.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Inner {
    pub(super) number: Number,
    pub(super) is_v6: bool,
    /// Gossip addresses of members. The seeds may have another IP version.
    pub(super) members: Vec<SocketAddr>,
    /// The setting of the host at that time. With another one, it tries its own address again.
    pub(super) wanted: Option<Wanted>,
}

impl Inner {
    pub(crate) fn new(number: Number, is_v6: bool, members: Vec<SocketAddr>) -> Self {
        let wanted = None;
        Self {
            number,
            is_v6,
            members,
            wanted,
        }
    }

    pub(crate) fn ip(&self) -> IpAddr {
        self.number.inner_address(self.is_v6)
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inner_address_of_9dcd6c27_is_read_whole() {
        let text = include_str!("../../../testkit/released/tests/9dcd6c27/inner-address.json");
        let dir = tempfile::tempdir().unwrap();
        write_private(&Stored::path(dir.path()), text).unwrap();
        let stored = Stored::read(dir.path());
        assert_eq!(serde_json::to_string_pretty(&stored).unwrap(), text);
        assert_eq!(stored.inner.unwrap().ip().to_string(), "240.0.47.226");
    }
}
