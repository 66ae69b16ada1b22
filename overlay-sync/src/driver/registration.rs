//! Registers and deletes endpoints of this host.
//!
//! The thread of the data path registers one endpoint at a time, so that two requests for the same address cannot both
//! pass the check for conflicts.

use networkdb::internal::engine::{Write, WriteAction};
use networkdb::{Key, NetworkId, WriteError};

use super::{DataPath, DataPathError, Driver, Ended, Request, peer_table, peers, set_idle};
use crate::desired::{Claimant, Refusal};
use crate::kernel::Kernel;
use crate::model::isolation::Access;
use crate::model::record::PeerRecord;
use crate::reconcile::{QueryError, RecordKey};

/// The reason why an endpoint was not registered or deleted. Nothing has changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RegisterError {
    /// The data path cannot check the endpoint, or refuses it.
    #[error(transparent)]
    DataPath(#[from] DataPathError),
    /// The node refuses the write.
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// An endpoint to register.
#[derive(Debug)]
pub(crate) struct Registration {
    network: NetworkId,
    endpoint: Key,
    record: PeerRecord,
    access: Option<Access>,
    is_move: bool,
}

impl From<Ended> for RegisterError {
    fn from(error: Ended) -> Self {
        Self::DataPath(error.into())
    }
}

impl From<QueryError> for RegisterError {
    fn from(error: QueryError) -> Self {
        Self::DataPath(error.into())
    }
}

impl DataPath {
    /// Publishes an endpoint of this host, or replaces its record.
    ///
    /// Refuses an address that is invalid for an endpoint or that belongs to another endpoint. With `is_move`, the
    /// endpoint takes the address over from the other endpoint, as a container does when it moves to this host.
    ///
    /// `access` has the identity and the admitted clients of an endpoint in an isolated network.
    pub async fn register(
        &self,
        network: &NetworkId,
        endpoint: &Key,
        record: &PeerRecord,
        access: Option<Access>,
        is_move: bool,
    ) -> Result<(), RegisterError> {
        let registration = Registration {
            network: network.clone(),
            endpoint: endpoint.clone(),
            record: *record,
            access,
            is_move,
        };
        self.request(|to| Request::Register(Box::new(registration), to))
            .await?
    }

    /// Deletes the record of an endpoint of this host.
    pub async fn unregister(
        &self,
        network: &NetworkId,
        endpoint: &Key,
    ) -> Result<(), RegisterError> {
        let peers = peers(&self.db, network);
        if let Ok(Some(entry)) = peers.get(endpoint.as_str())
            && let Ok(record) = PeerRecord::decode(&entry.value)
            && record.vtep != self.local
            && entry.owner.name() != self.node()
        {
            let endpoint = Claimant {
                key: entry.key,
                owner: entry.owner,
                vtep: record.vtep,
            };
            return Err(QueryError::Refused(Refusal::NotHere(endpoint)).into());
        }
        // A hidden record belongs to another host, so only a visible one is deleted.
        let write = Write {
            network: network.clone(),
            table: peer_table(),
            key: endpoint.clone(),
            action: WriteAction::Delete,
        };
        self.db.perform(write).await?;
        Ok(())
    }
}

impl<K: Kernel> Driver<K> {
    /// Checks an endpoint and writes its record.
    pub(super) async fn register(&mut self, new: Registration) -> Result<(), RegisterError> {
        let network = new.network;
        let endpoint = new.endpoint;
        set_idle(&self.db, &network, false).await?;
        let watcher = &mut self.watcher;
        let reconciler = &mut self.reconciler;
        watcher.follow(&network, reconciler).await;
        let record = reconciler.check_endpoint(&network, &endpoint, new.record, new.is_move)?;
        let peers = peers(&self.db, &network);
        let value = record.encode_with(new.access.as_ref());
        peers.put(endpoint.as_str(), &value).await?;
        // Pass the record to the reconciler now, so that the check of the next registration sees it.
        let key = RecordKey::Peer(endpoint);
        watcher.refresh_record(&network, key, reconciler);
        Ok(())
    }
}
