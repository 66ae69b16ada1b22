//! Checks that a node which has joined a network has every entry that its peers had at the call.

use std::collections::BTreeMap;
use std::sync::Arc;

use networkdb::internal::Version;
use networkdb::internal::engine::NetworkTables;

use super::{Failure, World, key_number, tables_of_model, versions_in};

/// Entries that a peer had when another node joined a network.
#[derive(Debug)]
pub(super) struct PeerEntries {
    node: usize,
    tables: Arc<NetworkTables>,
    visible: BTreeMap<usize, Version>,
}

/// The joins that were not answered yet.
#[derive(Debug, Default)]
pub(super) struct Joins {
    /// Entries of the peers, by the joining node and the network.
    pending: BTreeMap<(usize, usize), Vec<PeerEntries>>,
    /// Number of checked answers of each node.
    answered: BTreeMap<usize, usize>,
}

impl Joins {
    pub(super) fn begin(&mut self, node: usize, network: usize, peers: Vec<PeerEntries>) {
        self.pending.insert((node, network), peers);
    }

    /// Forgets the joins of a node that has crashed.
    pub(super) fn forget(&mut self, node: usize) {
        self.pending.retain(|(joining, _), _| *joining != node);
    }
}

impl World {
    /// Returns what the peers of a node have in a network now.
    pub(super) fn peers_of_join(&self, node: usize, network: usize) -> Vec<PeerEntries> {
        let others = (0..self.held.len()).filter(|other| *other != node);
        let peers = others.filter_map(|other| {
            let held = self.held[other].get(&network)?;
            Some(PeerEntries {
                node: other,
                tables: Arc::clone(&held.tables),
                visible: visible_versions(&held.tables),
            })
        });
        peers.collect()
    }

    /// Compares the networks that a node has just reported as complete with what its peers had.
    ///
    /// A peer counts if it has run since, and the node lists it as live.
    pub(super) fn check_first_reads(&mut self, node: usize) -> Result<(), Failure> {
        let answers = self.sim.ready(node);
        let checked = self.joins.answered.insert(node, answers.len());
        let new = answers[checked.unwrap_or_default()..].to_vec();
        for (name, is_synced) in new {
            let network = self.by_name[&name];
            let peers = self.joins.pending.remove(&(node, network));
            let Some(engine) = self.sim.engine_if_up(node).filter(|_| is_synced) else {
                continue;
            };
            let Some(tables) = engine.store().network(&name) else {
                continue;
            };
            let found = versions_in(&tables);
            for peer in peers.unwrap_or_default() {
                let now = self.held[peer.node].get(&network);
                let is_same = now.is_some_and(|now| Arc::ptr_eq(&now.tables, &peer.tables));
                let is_live = engine.roster().addr(self.sim.id(peer.node)).is_some();
                if !is_same || !is_live {
                    continue;
                }
                let is_missing = |(key, version): &(&usize, &Version)| {
                    found.get(key).is_none_or(|found| found < *version)
                };
                if let Some((key, _)) = peer.visible.iter().find(is_missing) {
                    let other = peer.node;
                    let what = format!(
                        "n{node} joined net{network} without k{key}, which n{other} had before"
                    );
                    return Err(self.failure(9, what));
                }
            }
        }
        Ok(())
    }
}

/// Returns the versions of the visible entries that the model tracks.
fn visible_versions(tables: &NetworkTables) -> BTreeMap<usize, Version> {
    let mut visible = BTreeMap::new();
    for table in tables_of_model(tables) {
        table.walk(|record| {
            let key = key_number(table.name(), record.key());
            if let Some(key) = key.filter(|_| record.value().is_some()) {
                visible.insert(key, record.version());
            }
        });
    }
    visible
}
