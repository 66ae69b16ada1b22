//! Keeps the MAC addresses of the endpoints in a network of the cluster unique.
//!
//! An endpoint usually has the MAC address that is derived from its IP address, so the ARP caches of other containers
//! stay valid when an IP address is reused. But tools such as Watchtower copy the MAC address to a new container, which
//! later gets another IP address. The derived MAC address of the old IP address is then taken.

use std::collections::BTreeSet;

use networkdb::internal::Node;
use networkdb::{NetworkId, Raw, Table, WriteError};
use overlay_sync::Mac;
use overlay_sync::desired::Refusal;
use overlay_sync::driver::{DataPathError, RegisterError};
use overlay_sync::model::record::{EndpointRecord, PeerRecord};
use overlay_sync::reconcile::QueryError;

use crate::drivers::attach_error::AttachError;
use crate::model::endpoint::Endpoint;
use crate::model::tables::delete;
use crate::store::leases::disk;

/// The MAC addresses that containers have requested, and that this host could also choose automatically for another
/// container. The table keys are `NETWORK/MAC`.
///
/// The addresses are stored on disk so that they stay reserved while Docker starts. Docker starts its containers in any
/// order, and until all have started it does not tell the agent which MAC addresses they have requested.
#[derive(Debug)]
pub(super) struct Macs(Table<()>);

impl Macs {
    pub(super) fn new(db: &Node) -> Self {
        Self(disk::own_table(db, "kept-macs"))
    }

    /// Returns a free MAC address if the endpoint's usual one is taken, or else `None`. `peers` has the records of the
    /// network.
    pub(super) fn other(&self, endpoint: &Endpoint, peers: &Table<Raw>) -> Option<Mac> {
        let usual = endpoint.usual_mac();
        let network = &endpoint.network;
        let records = peers
            .iter()
            .filter_map(|it| PeerRecord::decode(&it.value).ok());
        // Ignore a record with the endpoint's own IP address, because it is left from an earlier container.
        let others = records.filter(|it| !endpoint.has_address(it.endpoint.addr()));
        let taken: BTreeSet<Mac> = others.map(|it| it.mac).collect();
        let is_kept = |mac: Mac| self.0.get(&key(network, mac)).is_ok_and(|it| it.is_some());
        let [first, second, a, b, c, d] = usual.bytes();
        let mut all = (second..=u8::MAX).filter_map(|it| Mac::new([first, it, a, b, c, d]).ok());
        all.find(|it| !taken.contains(it) && !is_kept(*it))
            .filter(|it| *it != usual)
    }

    /// Remembers the address that an endpoint has requested.
    pub(super) async fn keep(&self, endpoint: &Endpoint) -> Result<(), WriteError> {
        let mac = endpoint.mac();
        let key = key(&endpoint.network, endpoint.mac());
        let start = |it: Mac| [0, 2, 3].map(|at| it.bytes()[at]);
        if start(mac) == start(endpoint.usual_mac()) && matches!(self.0.get(&key), Ok(None)) {
            self.0.put(&key, &()).await?;
        }
        Ok(())
    }

    /// Forgets the kept MAC addresses of a network. Call it when this host has no containers there, not even stopped
    /// ones.
    pub(super) async fn forget(&self, network: &NetworkId) -> Result<(), WriteError> {
        let kept: Vec<_> = self.0.prefix(&format!("{network}/")).collect();
        for entry in kept {
            delete(&self.0, entry.key.as_str()).await?;
        }
        Ok(())
    }
}

/// Converts the error for a refused endpoint. If its MAC address is taken, the new error names the container that has
/// the address. `names` has the records of the network.
pub(super) fn explain(error: RegisterError, names: &Table<Raw>) -> AttachError {
    let RegisterError::DataPath(DataPathError::Query(QueryError::Refused(Refusal::Mac(
        mac,
        other,
    )))) = &error
    else {
        return error.into();
    };
    let record = names.get(other.key.as_str()).ok().flatten();
    let record = record.and_then(|it| EndpointRecord::decode(&it.value).ok());
    AttachError::MacTaken {
        mac: *mac,
        container: record.map_or_else(|| other.key.to_string(), |it| it.name),
        host: other.vtep,
    }
}

fn key(network: &NetworkId, mac: Mac) -> String {
    format!("{network}/{mac}")
}
