//! Networks that were decoded before.
//!
//! A request about a network needs all others, and decoding each of them takes some microseconds. So a host decodes only the
//! records that have changed since it last read them.

use std::collections::BTreeMap;
use std::sync::Arc;

use networkdb::{Entry, Key, NetworkId};
use parking_lot::Mutex;

use super::network_in;
use crate::definitions::{NetworkDefinition, Networks};

/// A record, with the network that was decoded from it.
#[derive(Debug)]
struct Record {
    value: Vec<u8>,
    network: (NetworkId, Arc<NetworkDefinition>),
}

/// The records that were read last.
#[derive(Clone, Debug, Default)]
pub(crate) struct Decoded(Arc<Mutex<BTreeMap<Key, Record>>>);

impl Decoded {
    /// Returns the networks in these records. Ignores invalid ones.
    pub(crate) fn networks(&self, records: impl IntoIterator<Item = Entry<Vec<u8>>>) -> Networks {
        let mut last = self.0.lock();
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
