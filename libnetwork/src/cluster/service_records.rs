//! The containers of services, as their records show them.

use std::collections::BTreeMap;

use networkdb::{Closed, Mirror, NetworkId, NodeId, TableName};
use overlay_sync::record::{ENDPOINT_TABLE, EndpointRecord};

use super::{ChangeError, Definitions, service_in};
use crate::services::ServiceDefinition;

/// The record of a container in a service.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ServiceRecord {
    /// The record. A container has one for each address.
    pub record: EndpointRecord,
    /// The host of the container.
    pub host: NodeId,
    /// False if that host has failed.
    pub is_visible: bool,
}

impl Definitions {
    /// Returns the records of a network by the [key](ServiceDefinition::key) of their service. Returns `None` if this host is
    /// not attached to the network.
    #[must_use]
    pub fn service_records(
        &self,
        network: &NetworkId,
    ) -> Option<BTreeMap<String, Vec<ServiceRecord>>> {
        let name = TableName::new(ENDPOINT_TABLE).expect("a short name");
        let mut found: BTreeMap<String, Vec<ServiceRecord>> = BTreeMap::new();
        let tables = self.node.store().network(network);
        if let Some(table) = tables.and_then(|tables| tables.table(&name)) {
            table.walk(|held| {
                let value = held.value().or(held.hidden_value());
                let record = value.and_then(|value| EndpointRecord::decode(value).ok());
                if let Some(record) = record.filter(|it| !it.service_id.is_empty()) {
                    let of_service = found.entry(record.service_id.clone()).or_default();
                    of_service.push(ServiceRecord {
                        host: held.owner().node.clone(),
                        is_visible: held.value().is_some(),
                        record,
                    });
                }
            });
        }
        self.node.is_attached(network).then_some(found)
    }

    /// Returns true if this host knows all containers of a network: it has synced it, or no host is attached.
    pub(crate) async fn knows_containers(&self, network: &NetworkId) -> Result<bool, Closed> {
        if self.node.is_attached(network) {
            let progress = self.node.join_progress(network).await;
            return Ok(progress.is_none_or(|it| it.is_done));
        }
        Ok(self.node.attached_nodes(network).await?.is_empty())
    }

    /// Removes the services of a network that labels have defined and that have no containers.
    pub(super) async fn end_unused_services(&self, network: &NetworkId) -> Result<(), ChangeError> {
        let mut services = self.services_of(network);
        services.retain(|service| service.options().is_from_labels);
        if services.is_empty() || !self.knows_containers(network).await? {
            return Ok(());
        }
        let records = self.service_records(network).unwrap_or_default();
        let held = self.held_services();
        for service in services.iter().filter(|it| {
            !records.contains_key(&it.key()) && !held.contains(&it.key().to_ascii_lowercase())
        }) {
            self.replace_service(service, None).await?;
        }
        Ok(())
    }

    /// Follows the definitions of services.
    pub(crate) async fn watch_services(&self) -> Result<Mirror<Vec<u8>>, Closed> {
        self.services.mirror("").await
    }
}

/// Decodes the definitions in a mirror.
pub(crate) fn services_of(mirror: &Mirror<Vec<u8>>) -> Vec<ServiceDefinition> {
    let records = mirror.current();
    records.values().filter_map(|it| service_in(it)).collect()
}
