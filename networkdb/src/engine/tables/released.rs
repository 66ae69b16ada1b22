//! The times up to which the tombstones of lasting entries were released early.
//!
//! A backup can still have the entries that such tombstones have deleted. So a release moves the forgotten time of each
//! writer (`aside.rs`). That refuses no late value, because all attached nodes hold the same records up to that time.
//!
//! These times are a shared table, so that they outlast the nodes that have seen the deletes. But a node that had them
//! before the entries would veto these. So they are never broadcast. A sync sends them only if it has found all lasting
//! tables equal, and the receiver applies them when its disk has those tables.
//!
//! Implements `docs/internals/protocol.md`, section "Expiry".

use super::Tables;
use super::aside::{ENDED, time_record};
use crate::id::{LamportTime, NetworkId, TableName};
use crate::record::TableRecord;

impl Tables {
    /// Returns the low half of one digest for each of 2^`bits` ranges of key hashes. It covers all records of users'
    /// lasting tables up to a time.
    pub(super) fn lasting_digests(
        &self,
        network: &NetworkId,
        until: LamportTime,
        bits: u8,
    ) -> Vec<u64> {
        let mut sums = vec![0_u64; 1 << bits];
        let tables = self.tables_of(network).into_iter();
        for table in tables.filter(|it| it.name().is_releasable(network)) {
            for (sum, digest) in sums.iter_mut().zip(table.digests_until(bits, until)) {
                *sum = sum.wrapping_add(digest.half());
            }
        }
        sums
    }

    /// Returns the records to write before the tombstones up to a time are released.
    pub(crate) fn released_times(
        &self,
        network: &NetworkId,
        until: LamportTime,
    ) -> Vec<TableRecord> {
        let mut records = Vec::new();
        if let Some(ended) = self.table(network, &TableName::of_times(ENDED)) {
            ended.walk(|it| {
                let time = it.time().min(until);
                records.push(time_record(
                    network,
                    TableName::released(),
                    &it.version(),
                    time,
                ));
            });
        }
        records
    }
}
