//! Shortcuts for simulations and tests.

use std::time::Instant;

use bytes::Bytes;

use super::{Engine, Write, WriteAction, WriteError};
use crate::id::{Key, NetworkId, TableName};

impl Engine {
    /// Makes all these nodes members of one cluster that know each other and each other's attachments. This bypasses
    /// the failure detector, for simulations that are too large to run it.
    pub fn acquaint(engines: &mut [&mut Self], now: Instant) {
        let states = engines.iter_mut();
        let mut states: Vec<_> = states
            .map(|engine| (&mut engine.cluster, &mut engine.io))
            .collect();
        super::ClusterState::acquaint(&mut states, now);
        if let Some(first) = engines.first_mut() {
            first.route_events(now);
        }
    }

    /// Returns the time within which this node expects to detect a failure. The time grows with the measured round
    /// trips.
    #[must_use]
    pub fn detection_time(&self) -> std::time::Duration {
        self.cluster.detection_time()
    }

    /// Creates an entry owned by this node. Refused if a visible entry has the key.
    pub fn create_entry(
        &mut self,
        network: &NetworkId,
        table: &TableName,
        key: &Key,
        value: Bytes,
        now: Instant,
    ) -> Result<(), WriteError> {
        self.act((network, table, key), WriteAction::Create(value), now)
    }

    /// Replaces the value of a visible entry. This node becomes the owner of the entry.
    pub fn update_entry(
        &mut self,
        network: &NetworkId,
        table: &TableName,
        key: &Key,
        value: Bytes,
        now: Instant,
    ) -> Result<(), WriteError> {
        self.act((network, table, key), WriteAction::Update(value), now)
    }

    /// Deletes a visible entry; this node becomes the owner of its tombstone.
    pub fn delete_entry(
        &mut self,
        network: &NetworkId,
        table: &TableName,
        key: &Key,
        now: Instant,
    ) -> Result<(), WriteError> {
        self.act((network, table, key), WriteAction::Delete, now)
    }

    fn act(
        &mut self,
        (network, table, key): (&NetworkId, &TableName, &Key),
        action: WriteAction,
        now: Instant,
    ) -> Result<(), WriteError> {
        let write = Write {
            network: network.clone(),
            table: table.clone(),
            key: key.clone(),
            action,
        };
        self.perform(write, now).map(drop)
    }
}
