//! A cache of decoded networks.
//!
//! A request about one network needs all other networks, and decoding each takes some microseconds. A host therefore
//! decodes only the records that have changed, and reads no record while the digest of the table is unchanged.

use std::collections::BTreeMap;
use std::sync::Arc;

use networkdb::internal::Node;
use networkdb::internal::engine::Digest;
use networkdb::{Entry, Key, NetworkId};
use parking_lot::Mutex;

use super::{NETWORKS, cluster, network_in, table, table_name};
use crate::model::networks::{NetworkDefinition, Networks};

/// A record, with the network that was decoded from it.
#[derive(Debug)]
struct Record {
    value: Vec<u8>,
    network: (NetworkId, Arc<NetworkDefinition>),
}

/// The records that were read last.
#[derive(Clone, Debug, Default)]
pub(crate) struct Decoded {
    records: Arc<Mutex<BTreeMap<Key, Record>>>,
    /// The networks that were last read from the table, and the table's digest at that time.
    stored: Arc<Mutex<Option<(Digest, Networks)>>>,
}

impl Decoded {
    /// Returns the networks that a node has in its table.
    pub(crate) fn stored(&self, db: &Node) -> Networks {
        let digest = || db.table_digest(&cluster(), &table_name(NETWORKS));
        let before = digest();
        if let Some((known, networks)) = &*self.stored.lock()
            && Some(*known) == before
        {
            return networks.clone();
        }
        let networks = self.networks(table(db, NETWORKS).iter());
        // The result is cached only if the table has not changed while it was read.
        if let Some(digest) = digest().filter(|it| Some(*it) == before) {
            *self.stored.lock() = Some((digest, networks.clone()));
        }
        networks
    }

    /// Returns the networks in these records. Ignores invalid ones.
    pub(crate) fn networks(&self, records: impl IntoIterator<Item = Entry<Vec<u8>>>) -> Networks {
        let mut last = self.records.lock();
        let mut before = std::mem::take(&mut *last);
        for entry in records {
            let same = before.remove(&entry.key);
            let same = same.filter(|record| record.value == entry.value);
            let decode = || {
                let network = network_in(&entry)?;
                Some((network.id(), Arc::new(network)))
            };
            if let Some(network) = same.map(|record| record.network).or_else(decode) {
                let value = entry.value;
                last.insert(entry.key, Record { value, network });
            }
        }
        last.values().map(|record| record.network.clone()).collect()
    }
}
