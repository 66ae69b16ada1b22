//! The records of a network, and the claims that they make.
//!
//! The failure detector never removes rows (forwarding and neighbour entries) from the kernel. The records of a failed
//! host become hidden, and keep their rows until they are deleted, expire, or their owner leaves. The backends of that
//! host, however, leave their services as soon as their records are hidden.

use std::net::IpAddr;
use std::time::Instant;

use networkdb::Key;
use tracing::info;

use super::Network;
use crate::desired::{Claim, Origin};
use crate::model::record::PeerRecord;
use crate::service::table::ServiceClaim;

/// A record of one of the two tables.
#[derive(Clone, Debug)]
pub enum Record {
    /// A record of `overlay_peer_table`.
    Peer(Key, Claim),
    /// A record of `endpoint_table`.
    Endpoint(Key, ServiceClaim),
}

/// Table and key of a record.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum RecordKey {
    /// A key of `overlay_peer_table`.
    Peer(Key),
    /// A key of `endpoint_table`.
    Endpoint(Key),
}

impl Network {
    /// Adds a record, or replaces the one under its key.
    pub(in crate::reconcile) fn set(&mut self, record: Record, now: Instant) {
        match record {
            Record::Peer(key, claim) => {
                let row_keys = self.overlay.set(key.clone(), claim);
                self.check_port_of(&key, now);
                self.rules.schedule(now);
                self.mark_pending(row_keys, now);
            }
            Record::Endpoint(key, claim) => {
                if let Some(service_sync) = &mut self.service_sync {
                    service_sync.set(key, claim, now);
                }
            }
        }
        self.sources.schedule(now);
    }

    /// Removes a deleted record.
    pub(in crate::reconcile) fn remove(&mut self, key: &RecordKey, now: Instant) {
        match key {
            RecordKey::Peer(key) => {
                self.check_port_of(key, now);
                self.rules.set_access(key, None);
                self.rules.schedule(now);
                let row_keys = self.overlay.remove(key);
                self.mark_pending(row_keys, now);
            }
            RecordKey::Endpoint(key) => {
                if let Some(service_sync) = &mut self.service_sync {
                    service_sync.remove(key, now);
                }
            }
        }
        self.sources.schedule(now);
    }

    /// Handles a record that became hidden because its owner failed.
    pub(in crate::reconcile) fn hide(&mut self, key: &RecordKey, now: Instant) {
        let claim = match key {
            RecordKey::Peer(key) => self.overlay.claim(key).cloned().map(|claim| (key, claim)),
            RecordKey::Endpoint(_) => return self.remove(key, now),
        };
        if let Some((key, claim)) = claim {
            let origin = Origin::Hidden;
            self.set(Record::Peer(key.clone(), Claim { origin, ..claim }), now);
        }
    }

    /// Keeps the rows of an earlier run that no record explains. Their hosts may run without an agent, so that no node has
    /// sent their records yet. Probes show whether such a host runs.
    pub(super) fn adopt_rows(&mut self) {
        if !self.underlay.probes {
            return;
        }
        for (vni, segment) in &self.last_known.segments {
            let rows = segment.neighbours.iter().filter(|(_, row)| row.is_ours);
            let endpoints = rows.filter_map(|(ip, row)| {
                let mac = row.mac?;
                let host = segment.fdb.get(&mac).filter(|row| row.is_ours)?;
                Some(PeerRecord {
                    endpoint: self.config.with_prefix(*vni, *ip)?,
                    mac,
                    vtep: host.vtep,
                    moves: 0,
                })
            });
            for endpoint in endpoints {
                self.overlay.adopt(endpoint);
            }
        }
        if let Some(service_sync) = &mut self.service_sync {
            service_sync.adopted = self.overlay.adopted();
        }
    }

    /// Removes the rows of an earlier run that lead to a host.
    pub(in crate::reconcile) fn forget_host(&mut self, host: IpAddr, now: Instant) {
        let row_keys = self.overlay.forget(host);
        self.rules.schedule(now);
        if let Some(service_sync) = &mut self.service_sync {
            service_sync.adopted = self.overlay.adopted();
            service_sync.allow_removals(now);
        }
        if !row_keys.is_empty() {
            info!(network = %self.id, %host, rows = row_keys.len(), "removing rows of an earlier run that no record explains");
            self.mark_pending(row_keys, now);
        }
    }
}
