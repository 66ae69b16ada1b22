//! The containers of services, as their records show them.

use std::collections::BTreeMap;

use networkdb::internal::Node;
use networkdb::{Closed, NetworkId, NodeId};
use overlay_sync::model::record::{EndpointRecord, Rootless};

use super::Backends;
use crate::hosts::membership::drain;
use crate::model::tables::endpoint_table;

/// The record of a container in a service.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ServiceRecord {
    /// The record. A container has one for each address.
    pub record: EndpointRecord,
    /// The host of the container.
    pub host: NodeId,
    /// False if the container's host is down.
    pub is_visible: bool,
    /// True if the container's host is drained.
    pub is_drained: bool,
    /// The user who runs the container without root.
    pub(crate) user: Option<String>,
}

impl Backends {
    /// Returns the records of a network by the key of their service. Returns `None` if this host is not attached to the network.
    ///
    /// The records of removed and replaced hosts are left out. They stay in the table, because such a host can return.
    pub(super) fn records(
        &self,
        network: &NetworkId,
    ) -> Option<BTreeMap<String, Vec<ServiceRecord>>> {
        let ended = self.membership.map().lives().ended();
        let mut found: BTreeMap<String, Vec<ServiceRecord>> = BTreeMap::new();
        for it in read(&self.node, network) {
            if it.is_visible || !ended.contains(&it.host.tag()) {
                let of_service = found.entry(it.record.service_id.clone()).or_default();
                of_service.push(it);
            }
        }
        self.node.is_attached(network).then_some(found)
    }

    /// Returns true if a host still offers a container to new connections, in a network that this host is in.
    #[must_use]
    pub fn has_enabled_records(&self, host: &NodeId) -> bool {
        let networks = self.node.networks().into_iter();
        let mut all = networks.flat_map(|it| read(&self.node, &it));
        all.any(|it| it.host == *host && it.is_visible && !it.record.is_service_disabled)
    }

    /// Returns true if this host knows all containers of a network. That is the case if this host has synced the
    /// network, or if no host is attached to the network.
    pub(crate) async fn knows_containers(&self, network: &NetworkId) -> Result<bool, Closed> {
        if self.node.is_attached(network) {
            let progress = self.node.join_progress(network).await;
            return Ok(progress.is_none_or(|it| it.is_done));
        }
        let attached = self.node.attached_nodes(network).await?;
        let map = self.membership.map();
        Ok(attached.iter().all(|it| map.lives().has_ended(it)))
    }
}

/// Returns the visible and the hidden records of a network that belong to a service.
pub(super) fn read(db: &Node, network: &NetworkId) -> Vec<ServiceRecord> {
    let mut found = Vec::new();
    let drained = drain::drained(db);
    let tables = db.store().network(network);
    if let Some(table) = tables.and_then(|tables| tables.table(&endpoint_table())) {
        table.walk(|held| {
            let value = held.kept_value();
            let record = value.and_then(|value| EndpointRecord::decode(value).ok());
            if let Some(record) = record.filter(|it| !it.service_id.is_empty()) {
                found.push(ServiceRecord {
                    host: held.owner().node.clone(),
                    is_visible: held.value().is_some(),
                    is_drained: drained.contains(&held.owner().node.tag()),
                    user: value.and_then(Rootless::user_in),
                    record,
                });
            }
        });
    }
    found
}
