//! The gossip keys of this host: its key file, and its part in a rotation.
//!
//! Each step is on the disk before it takes effect.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use networkdb::internal::keyring::KeyId;
use networkdb::internal::{Node, NodeTag};
use networkdb::{GossipKey, Keyring};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::sleep;
use tracing::info;

use super::ring::{Rank, Ring};
use crate::hosts::membership::Membership;
use crate::store::Definitions;

/// Interval between two checks for the other hosts' proofs that they have the new key.
const PAUSE: Duration = Duration::from_millis(20);
/// Limit on the checks for the proofs.
const LOOKS: u32 = 400;

/// A step of a key rotation. A host answers each step with the ranks of its keys.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Step {
    /// Changes nothing.
    Read,
    /// Adds a key, which is sealed to the receiving node.
    Add {
        /// The generation of the key, which determines its position in the order of keys.
        generation: u64,
        /// The key.
        sealed: Vec<u8>,
    },
    /// Removes a key that was not added everywhere.
    Withdraw(Rank),
    /// Makes a key the primary key. The host first waits until all recipients have proved that they have the key.
    /// Otherwise the removal of the old key in the last step would break the tunnels to them.
    Promote {
        /// The new primary key.
        key: Rank,
        /// The tags of the nodes that get the new key.
        recipients: Vec<u64>,
    },
    /// Removes all keys that rank below this key.
    Finish(Rank),
}

/// The place at which a host keeps its gossip keys.
#[async_trait]
pub trait KeyFile: fmt::Debug + Send + Sync {
    /// Reads the keys.
    fn read(&self) -> Result<Ring, String>;

    /// Returns the name of the file, for messages.
    fn name(&self) -> String {
        "the key file".to_owned()
    }

    /// Replaces the keys. The new keys are on the disk when this returns.
    async fn write(&self, ring: &Ring) -> Result<(), String>;
}

/// The gossip keys. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Keys {
    pub(super) db: Node,
    pub(super) membership: Membership,
    /// The key file, or `None` if the node has no gossip keys. The lock is held while the keys change.
    file: Arc<Mutex<Option<Arc<dyn KeyFile>>>>,
    /// The keys that the node uses.
    pub(super) active: Arc<parking_lot::Mutex<Option<Ring>>>,
}

impl Keys {
    /// Creates the handle. `file` is the key file from which the node has loaded its keys.
    #[must_use]
    pub fn new(definitions: &Definitions, file: Option<Arc<dyn KeyFile>>) -> Self {
        let ring = file.as_ref().and_then(|file| file.read().ok());
        Self {
            db: definitions.node.clone(),
            membership: definitions.membership.clone(),
            file: Arc::new(Mutex::new(file)),
            active: Arc::new(ring.into()),
        }
    }

    /// Returns the keys that the node uses.
    pub(crate) fn ring(&self) -> Option<Ring> {
        self.active.lock().clone()
    }

    /// Returns why the next start would not load the keys that the node uses. Returns `None` while the keys change.
    #[must_use]
    pub fn file_fault(&self) -> Option<String> {
        let file = self.file.try_lock().ok()?;
        let (file, active) = (file.as_ref()?, self.ring()?);
        match file.read() {
            Ok(ring) if ring.lines() == active.lines() => None,
            Ok(_) => Some(format!("{} has other keys", file.name())),
            Err(error) => Some(error),
        }
    }

    /// Returns true from the first step of a rotation until all hosts have completed a rotation.
    #[must_use]
    pub fn is_unfinished(&self) -> bool {
        let lags = self.membership.map().has_lagging_keys();
        self.active
            .lock()
            .as_ref()
            .is_some_and(|it| it.is_unfinished() || lags && !it.former.is_empty())
    }

    /// Switches to the key file `new`, and loads its keys. Returns false, and changes nothing, if the node would go
    /// from having no keys to having keys, or the reverse.
    pub async fn reload(&self, new: Option<Arc<dyn KeyFile>>) -> Result<bool, String> {
        let mut file = self.file.lock().await;
        let Some(new) = new.as_ref().filter(|_| file.is_some()) else {
            return Ok(new.is_none() && file.is_none());
        };
        self.activate(new.read()?).await?;
        *file = Some(Arc::clone(new));
        Ok(true)
    }

    /// Performs a step of a rotation. `carrier` is the gossip key that protected the request, if another host sent it.
    pub async fn apply(&self, step: Step, carrier: Option<KeyId>) -> Result<Vec<Rank>, String> {
        let file = self.file.lock().await;
        let file = file.as_ref().ok_or("it has no key file")?;
        let before = file.read()?;
        // Check the carrier again, because a rotation may have removed that key while this step waited for the lock.
        if carrier.is_some_and(|key| !before.has_any(&[u32::from_be_bytes(key.0)])) {
            return Err("the request used a key that is no longer valid".to_owned());
        }
        let mut ring = before.clone();
        match step {
            Step::Read => return Ok(ring.ranks()),
            Step::Add { generation, sealed } => {
                let line = self.db.key().unseal(&sealed);
                let line = line.ok_or("it cannot read the new key")?;
                let keyring = Keyring::parse(&String::from_utf8_lossy(&line)).map_err(text)?;
                ring.add(keyring.primary().clone(), generation)
                    .map_err(text)?;
            }
            Step::Withdraw(key) => ring.withdraw(key),
            Step::Promote { key, recipients } => {
                self.await_proofs(ring.key(key).map_err(text)?, recipients)
                    .await?;
                ring.promote(key).map_err(text)?;
            }
            Step::Finish(key) => ring.finish(key).map_err(text)?,
        }
        if ring != before
            && let Err(error) = file.write(&ring).await
        {
            let latest = ring
                .ranks()
                .iter()
                .map(|it| it.generation)
                .fold(0, u64::max);
            // The failure is noted only in memory, because the file cannot be written.
            self.active
                .lock()
                .iter_mut()
                .for_each(|it| it.note_failure(latest));
            return Err(error);
        }
        let ranks = ring.ranks();
        self.activate(ring).await?;
        Ok(ranks)
    }

    async fn await_proofs(&self, key: &GossipKey, mut tags: Vec<u64>) -> Result<(), String> {
        for _ in 0..LOOKS {
            tags.retain(|tag| {
                self.membership
                    .attestation(NodeTag(*tag))
                    .is_none_or(|it| !it.proves(key))
            });
            if tags.is_empty() {
                return Ok(());
            }
            sleep(PAUSE).await;
        }
        let count = tags.len();
        Err(format!(
            "it has not heard from {count} hosts that they have the new key"
        ))
    }

    async fn activate(&self, ring: Ring) -> Result<(), String> {
        let keyring = ring.keyring();
        *self.active.lock() = Some(ring);
        if self.db.keyring().borrow().as_ref() != Some(&keyring) {
            self.db.set_keyring(keyring).await.map_err(text)?;
            info!("gossip keys changed");
        }
        Ok(())
    }
}

fn text(error: impl fmt::Display) -> String {
    error.to_string()
}

#[cfg(test)]
mod tests {
    use networkdb::internal::NodeConfig;
    use networkdb::internal::identity::Attestation;
    use networkdb::test::Cluster;

    use super::*;

    #[async_trait]
    impl KeyFile for parking_lot::Mutex<Ring> {
        fn read(&self) -> Result<Ring, String> {
            Ok(self.lock().clone())
        }

        async fn write(&self, ring: &Ring) -> Result<(), String> {
            tokio::task::yield_now().await;
            self.lock().clone_from(ring);
            Ok(())
        }
    }

    #[tokio::test]
    async fn step_that_has_waited_for_the_end_of_its_key_is_refused() {
        let [old, new, chosen] = [(); 3].map(|()| GossipKey::generate());
        let text = format!("# generation 1\n{}\n{}\n", new.to_base64(), old.to_base64());
        let file = Arc::new(parking_lot::Mutex::new(Ring::parse(&text).unwrap()));
        let config = NodeConfig {
            keyring: Some(Keyring::parse(&text).unwrap()),
            ..NodeConfig::default()
        };
        let cluster = Cluster::new(1);
        let db = cluster.start_node("host", config).await.unwrap();
        let definitions = Definitions::open(&db).await.unwrap();
        let keys = Keys::new(&definitions, Some(Arc::clone(&file) as _));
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
        assert!(added.is_err_and(|reason| reason.contains("no longer valid")));
        assert_eq!(file.lock().lines(), [new.to_base64()]);
        assert_eq!(keys.apply(add, Some(new.id())).await.unwrap().len(), 2);
    }
}
