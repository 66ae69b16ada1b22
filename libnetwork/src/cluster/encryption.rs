//! Decides which networks are encrypted. A network never becomes plain again.

use std::time::Duration;

use networkdb::internal::NetworkDb;
use networkdb::internal::engine::Store;
use networkdb::{NetworkId, WriteError};
use overlay_sync::kernel::wireguard::{Implementation, WireGuardError};
use tokio::time::sleep;
use tracing::warn;

use super::networks::with_default_mtu;
use super::{ChangeError, Definitions, SECURITY, each_record, network_in, table, table_name};
use crate::definitions::{Name, NetworkDefinition};
use crate::hosts::{Capability, UpgradeNeeded};

/// Key of the entry that exists while new networks are encrypted.
const DEFAULT: &str = "encrypted";

/// Pause between two looks at a data path that has just got an encrypted network, and their number.
const PAUSE: Duration = Duration::from_millis(10);
const LOOKS: u32 = 500;

/// Why encryption is refused. Nothing changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EncryptionError {
    /// Old hosts cannot encrypt.
    #[error(transparent)]
    Upgrade(#[from] UpgradeNeeded),
    /// The hosts cannot prove their keys to each other.
    #[error(
        "encryption needs a gossip key, or anyone could pose as a host: start the agents with --key-file"
    )]
    NoGossipKey,
    /// A host leaves too little room for the packets of a network.
    #[error("with encryption host {host} allows an MTU of {mtu}, and network {name} needs {min}")]
    Mtu {
        /// Name of the network.
        name: Name,
        /// The host.
        host: String,
        /// The largest MTU there.
        mtu: u32,
        /// The smallest MTU of the network.
        min: u32,
    },
    /// The record cannot be changed.
    #[error(transparent)]
    Change(Box<ChangeError>),
}

impl<E: Into<ChangeError>> From<E> for EncryptionError {
    fn from(error: E) -> Self {
        Self::Change(Box::new(error.into()))
    }
}

impl Definitions {
    /// Returns true if every new network of the cluster is encrypted.
    #[must_use]
    pub fn encrypts_new_networks(&self) -> bool {
        encrypts_new_networks(&self.node)
    }

    /// Selects whether every new network of the cluster is encrypted. Existing ones stay as they are.
    pub async fn encrypt_new_networks(&self, is_on: bool) -> Result<(), EncryptionError> {
        self.attach().await?;
        let entries = table(&self.node, SECURITY);
        if is_on && !self.encrypts_new_networks() {
            self.require_encryption().await?;
            entries.put(DEFAULT, &Vec::new()).await?;
        } else if !is_on && self.encrypts_new_networks() {
            entries.delete(DEFAULT).await?;
        }
        Ok(())
    }

    /// Refuses unless the cluster can have encrypted networks.
    pub async fn require_encryption(&self) -> Result<(), EncryptionError> {
        if self.node.keyring().borrow().is_none() {
            return Err(EncryptionError::NoGossipKey);
        }
        Ok(self.require(Capability::Encryption).await??)
    }

    /// Returns a network, given by id or name, as [`Definitions::encrypt_network`] would leave it. Its MTU may be smaller.
    pub async fn as_encrypted(
        &self,
        id_or_name: &str,
    ) -> Result<NetworkDefinition, EncryptionError> {
        let mut network = self.network(id_or_name).await?;
        if network.is_encrypted() {
            return Ok(network);
        }
        self.require_encryption().await?;
        let hosts = self.settled_hosts().await?;
        network = network.encrypted_if(true);
        if let Some((host, mtu)) = hosts.smallest_mtu(&network) {
            let (name, host, min) = (network.name.clone(), host.to_string(), network.mtu_min());
            if mtu < min {
                return Err(EncryptionError::Mtu {
                    name,
                    host,
                    mtu,
                    min,
                });
            }
            network.mtu = network.mtu.map(|own| own.min(mtu));
        }
        Ok(with_default_mtu(network, &hosts))
    }

    /// Makes a network encrypted. Each host follows when it learns of it. Until both have, two hosts do not reach each other.
    pub async fn encrypt_network(
        &self,
        id_or_name: &str,
    ) -> Result<NetworkDefinition, EncryptionError> {
        self.attach().await?;
        loop {
            let (record, before) = self.network_record(id_or_name)?;
            let network = self.as_encrypted(before.id().as_str()).await?;
            if network == before {
                return Ok(network);
            }
            match self.networks.update_if(&record, &network.encode()).await {
                Ok(_) => return Ok(network),
                Err(WriteError::Changed { .. } | WriteError::Missing { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Waits until the packets of a network that this host is attached to leave it encrypted.
    #[doc(hidden)]
    pub async fn await_encryption(
        &self,
        network: &NetworkId,
    ) -> Result<Implementation, WireGuardError> {
        for _ in 0..LOOKS {
            if let Some(wireguard) = self.wireguard.get().filter(|it| it.carries(network))
                && let Some(device) = wireguard.await_device(false).await
            {
                return device;
            }
            sleep(PAUSE).await;
        }
        Err(WireGuardError::Failed(
            "its data path has not taken the network".to_owned(),
        ))
    }

    /// Encrypts a network again whose copy is encrypted. A host that was cut off can have written its plain form.
    pub(super) async fn keep_encryption(&self, id: &NetworkId) -> Result<(), WriteError> {
        let copy = self.copies(id).get(id.as_str()).ok().flatten();
        let copy = copy
            .and_then(|it| network_in(&it))
            .filter(NetworkDefinition::is_encrypted);
        let plain = || {
            self.network_record(id.as_str())
                .ok()
                .filter(|(_, it)| !it.is_encrypted())
        };
        let Some((copy, (_, mut network))) = copy.and_then(|copy| Some((copy, plain()?))) else {
            return Ok(());
        };
        warn!(network = %network.name, "an encrypted network was written as a plain one; it stays encrypted");
        network.mtu = copy.mtu;
        let network = network
            .with_default_mtu(copy.default_mtu())
            .encrypted_if(true);
        self.networks
            .put(id.as_str(), &network.encode())
            .await
            .map(drop)
    }
}

/// Returns true if a node knows that every new network of the cluster is encrypted.
#[must_use]
pub fn encrypts_new_networks(node: &NetworkDb) -> bool {
    is_demanded(node.store())
}

/// Returns why a new network is rejected. An old host proposes plain ones, and so does one that has just joined.
pub(super) fn objection(store: &Store, new: &NetworkDefinition) -> Option<String> {
    let text = "all new networks of this cluster are encrypted, and this one is not";
    (!new.is_encrypted() && is_demanded(store)).then(|| text.to_owned())
}

fn is_demanded(store: &Store) -> bool {
    let mut exists = false;
    each_record(store, &table_name(SECURITY), DEFAULT, |record, _| {
        exists |= record.key() == DEFAULT
    });
    exists
}
