//! The file with the gossip keys. [`libnetwork::cluster::rotation`] has the rules for them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use libnetwork::cluster::rotation::{KeyFile, Ring};
use networkdb::GossipKey;
use rand::SeedableRng as _;
use rand::rngs::{StdRng, SysRng};
use tokio::task::spawn_blocking;

use crate::private_file::{read_secret, write_private};

#[derive(Debug)]
struct File(PathBuf);

#[async_trait]
impl KeyFile for File {
    fn read(&self) -> Result<Ring, String> {
        read(&self.0).map_err(|error| format!("{error:#}"))
    }

    async fn write(&self, ring: &Ring) -> Result<(), String> {
        let (path, text) = (self.0.clone(), ring.to_string());
        let written = spawn_blocking(move || write_private(&path, &text)).await;
        let written = written.map_err(|error| error.to_string())?;
        written.map_err(|error| format!("{error:#}"))
    }
}

/// Returns the key file at a path.
pub(crate) fn file(path: PathBuf) -> Arc<dyn KeyFile> {
    Arc::new(File(path))
}

/// Reads a key file.
pub(crate) fn read(path: &Path) -> Result<Ring> {
    let name = format!("key file {}", path.display());
    Ring::parse(&read_secret(&name, path)?).context(name)
}

/// Generates a key with the random number generator of the operating system.
pub(crate) fn fresh_key() -> Result<GossipKey> {
    let mut rng =
        StdRng::try_from_rng(&mut SysRng).context("cannot read random numbers from the system")?;
    Ok(GossipKey::generate_from(&mut rng))
}
