//! The files that store the gossip keys and the invitations. The logic for keys and invitations is in
//! [`libnetwork::store`].

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;
use std::{fs, io};

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use libnetwork::keys::invitations::{Content, LedgerFile};
use libnetwork::keys::rotation::{KeyFile, Ring};
use networkdb::GossipKey;
use rand::SeedableRng as _;
use rand::rngs::{StdRng, SysRng};
use tokio::task::spawn_blocking;

use crate::state::private_file::{read_secret, write_private_with};

/// Name of the file with the invitations, in the state directory.
pub const LEDGER: &str = "invitations.json";

/// Name of the file that remembers the key of `init --key-file`.
pub const FIRST_KEY: &str = "first-key.sha256";

#[derive(Debug, derive_more::Display)]
#[display("{}", _0.display())]
struct File(PathBuf);

#[async_trait]
impl KeyFile for File {
    fn read(&self) -> Result<Ring, String> {
        read(&self.0).map_err(|error| format!("{error:#}"))
    }

    fn name(&self) -> String {
        self.to_string()
    }

    async fn write(&self, ring: &Ring) -> Result<(), String> {
        let text = ring.to_string();
        LedgerFile::write(self, Box::new(|_| text)).await
    }
}

#[async_trait]
impl LedgerFile for File {
    fn read(&self) -> Result<Option<String>, String> {
        match fs::read(&self.0) {
            Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(format!("cannot read {self}: {error}")),
        }
    }

    async fn write(&self, text: Content) -> Result<(), String> {
        let path = self.0.clone();
        let write = move || write_private_with(&path, |new| text(&origin(new)));
        let written = spawn_blocking(write).await;
        let written = written.map_err(|error| error.to_string())?;
        written.map_err(|error| format!("{error:#}"))
    }

    fn origin(&self) -> String {
        origin(&self.0)
    }
}

/// Returns the file with the invitations in a state directory.
pub(crate) fn ledger(dir: &Path) -> Arc<dyn LedgerFile> {
    Arc::new(File(dir.join(LEDGER)))
}

/// Returns the key file at a path.
pub(crate) fn file(path: PathBuf) -> Arc<dyn KeyFile> {
    Arc::new(File(path))
}

/// Reads a key file.
pub fn read(path: &Path) -> Result<Ring> {
    let name = format!("key file {}", path.display());
    Ring::parse(&read_secret(&name, path)?).context(name)
}

/// Generates a key with the random number generator of the operating system.
pub fn fresh_key() -> Result<GossipKey> {
    let mut rng =
        StdRng::try_from_rng(&mut SysRng).context("cannot read random numbers from the system")?;
    Ok(GossipKey::generate_from(&mut rng))
}

/// Returns a text that identifies a file, and that differs for a copy of the file.
///
/// The text contains the file's creation time, which a rename keeps but a copy does not. A clone of the whole disk
/// keeps even the creation time, so the text also contains the machine's UUID.
fn origin(path: &Path) -> String {
    let created = fs::metadata(path).and_then(|it| it.created()).ok();
    let created = created.and_then(|it| Some(it.duration_since(UNIX_EPOCH).ok()?.as_nanos()));
    // Some file systems store no creation time. Then use the ctime of the file `key` in the same directory. That file
    // is written only once, so its ctime is stable, and a copy gets a new ctime.
    let of_key = || {
        let key = fs::metadata(path.with_file_name("key"));
        key.map(|it| format!("{}.{}", it.ctime(), it.ctime_nsec()))
    };
    let time = created.map_or_else(|| of_key().unwrap_or_default(), |it| it.to_string());
    let machine = fs::read_to_string("/sys/class/dmi/id/product_uuid").unwrap_or_default();
    format!("{time} {}", machine.trim().to_lowercase())
}
