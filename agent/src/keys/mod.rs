//! The gossip keys of this agent: its key file, and its part in a rotation.
//!
//! Each step is on the disk before it takes effect. `ring` has the rules, and `rotation` runs the steps on all hosts.

mod ring;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use libnetwork::cluster::Definitions;
use networkdb::internal::NetworkDb;
use networkdb::internal::NodeTag;
use networkdb::internal::keyring::KeyId;
use networkdb::{GossipKey, Keyring};
use rand::SeedableRng as _;
use rand::rngs::{StdRng, SysRng};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::info;

pub(crate) use self::ring::{Rank, Ring};
use crate::private_file::{read_secret, write_private};

/// Pause between two looks for the proofs of the other hosts, and their number.
const PAUSE: Duration = Duration::from_millis(20);
const LOOKS: u32 = 400;

/// A step of a rotation. The answer has the ranks of the host's keys.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Step {
    Read,
    /// The key is sealed to the node.
    Add {
        generation: u64,
        sealed: Vec<u8>,
    },
    Withdraw(Rank),
    /// Waits for the proofs of the nodes with these tags. Without them, the last step would end their tunnels.
    Promote {
        key: Rank,
        recipients: Vec<u64>,
    },
    Finish(Rank),
}

/// The gossip keys. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Keys {
    db: NetworkDb,
    definitions: Definitions,
    /// `None` without keys. Locked during a change.
    file: Arc<Mutex<Option<PathBuf>>>,
    is_unfinished: Arc<AtomicBool>,
}

impl Keys {
    /// Takes the file from which the node has its keys.
    pub(crate) fn new(db: &NetworkDb, definitions: &Definitions, file: Option<PathBuf>) -> Self {
        let ring = file.as_deref().and_then(|path| read(path).ok());
        Self {
            db: db.clone(),
            definitions: definitions.clone(),
            file: Arc::new(Mutex::new(file)),
            is_unfinished: Arc::new(ring.is_some_and(|it| it.is_unfinished()).into()),
        }
    }

    /// Returns true between the first and the last step of a rotation.
    pub(crate) fn is_unfinished(&self) -> bool {
        self.is_unfinished.load(Ordering::Relaxed)
    }

    /// Reads the keys from a file, which is used from now on. Returns false if that would turn the keys on or off.
    pub(crate) async fn reload(&self, path: Option<PathBuf>) -> Result<bool> {
        let mut file = self.file.lock().await;
        let Some(path) = path.as_ref().filter(|_| file.is_some()) else {
            return Ok(path == *file);
        };
        self.activate(&read(path)?).await?;
        *file = Some(path.clone());
        Ok(true)
    }

    /// Makes a step of a rotation. `carrier` is the key under which another host has requested it.
    pub(crate) async fn apply(
        &self,
        step: Step,
        carrier: Option<KeyId>,
    ) -> Result<Vec<Rank>, String> {
        self.try_apply(step, carrier)
            .await
            .map_err(|error| format!("{error:#}"))
    }

    async fn try_apply(&self, step: Step, carrier: Option<KeyId>) -> Result<Vec<Rank>> {
        let file = self.file.lock().await;
        let path = file.clone().context("it has no key file")?;
        let before = read(&path)?;
        // The step may have waited for the lock while a rotation removed that key.
        let has_ended = carrier.is_some_and(|key| !before.has_any(&[u32::from_be_bytes(key.0)]));
        ensure!(!has_ended, "the request came under a key that has ended");
        let mut ring = before.clone();
        match step {
            Step::Read => return Ok(ring.ranks()),
            Step::Add { generation, sealed } => {
                let line = self
                    .db
                    .key()
                    .unseal(&sealed)
                    .context("it cannot read the new key")?;
                let keyring = Keyring::parse(&String::from_utf8_lossy(&line))?;
                ring.add(keyring.primary().clone(), generation)?;
            }
            Step::Withdraw(key) => ring.withdraw(key),
            Step::Promote { key, recipients } => {
                self.await_proofs(ring.key(key)?, recipients).await?;
                ring.promote(key)?;
            }
            Step::Finish(key) => ring.finish(key)?,
        }
        if ring != before {
            let text = ring.to_string();
            spawn_blocking(move || write_private(&path, &text)).await??;
        }
        self.activate(&ring).await?;
        Ok(ring.ranks())
    }

    async fn await_proofs(&self, key: &GossipKey, mut tags: Vec<u64>) -> Result<()> {
        for _ in 0..LOOKS {
            tags.retain(|tag| {
                self.definitions
                    .attestation(NodeTag(*tag))
                    .is_none_or(|it| !it.proves(key))
            });
            if tags.is_empty() {
                return Ok(());
            }
            sleep(PAUSE).await;
        }
        bail!(
            "it has not heard from {} hosts that they have the new key",
            tags.len()
        )
    }

    async fn activate(&self, ring: &Ring) -> Result<()> {
        self.is_unfinished
            .store(ring.is_unfinished(), Ordering::Relaxed);
        let keyring = ring.keyring();
        if self.db.keyring().borrow().as_ref() != Some(&keyring) {
            self.db.set_keyring(keyring).await?;
            info!("gossip keys changed");
        }
        Ok(())
    }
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

#[cfg(test)]
mod tests {
    use networkdb::internal::identity::Attestation;
    use networkdb::internal::node::NodeConfig;
    use networkdb::test::Cluster;

    use super::*;

    #[tokio::test]
    async fn step_that_has_waited_for_the_end_of_its_key_is_refused() {
        let [old, new, chosen] = [(); 3].map(|()| GossipKey::generate());
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("gossip.key");
        let text = format!("# generation 1\n{}\n{}\n", new.to_base64(), old.to_base64());
        write_private(&path, &text).unwrap();
        let config = NodeConfig {
            keyring: Some(Keyring::parse(&text).unwrap()),
            ..NodeConfig::default()
        };
        let cluster = Cluster::new(1);
        let db = cluster.start_with("host", config).await.unwrap();
        let definitions = Definitions::open(&db).await.unwrap();
        let keys = Keys::new(&db, &definitions, Some(path.clone()));
        let attestation = Attestation::decode(&db.key().attest("", None, b""), "").unwrap();
        let add = Step::Add {
            generation: 2,
            sealed: attestation.seal(chosen.to_base64().as_bytes()).unwrap(),
        };

        // The lock serves them in this order.
        let finish = keys.apply(Step::Finish(Rank::of(&new, 1)), Some(new.id()));
        let (finished, added) =
            tokio::join!(biased; finish, keys.apply(add.clone(), Some(old.id())));
        assert_eq!(finished, Ok(vec![Rank::of(&new, 1)]));
        assert!(added.is_err_and(|reason| reason.contains("has ended")));
        assert_eq!(read(&path).unwrap().lines(), [new.to_base64()]);
        assert_eq!(keys.apply(add, Some(new.id())).await.unwrap().len(), 2);
    }
}
