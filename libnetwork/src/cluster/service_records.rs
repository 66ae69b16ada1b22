//! The containers of services, as their records show them, and the services that the data path gets.

use std::collections::BTreeMap;

use networkdb::{Closed, Mirror, NetworkId, NodeId, TableName};
use overlay_sync::DataPath;
use overlay_sync::record::{ENDPOINT_TABLE, EndpointRecord};
use overlay_sync::service::{DefinedService, DefinedServices};

use super::{ChangeError, Definitions, service_in};
use crate::services::{ServiceDefinition, host_port, port_owners};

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
        for service in services
            .iter()
            .filter(|it| !records.contains_key(&it.key()))
        {
            self.replace_service(service, None).await?;
        }
        Ok(())
    }

    /// Follows the definitions of services.
    pub(crate) async fn watch_services(&self) -> Result<Mirror<Vec<u8>>, Closed> {
        self.services.mirror("").await
    }

    /// Returns the services that the data path gets.
    #[doc(hidden)]
    #[must_use]
    pub fn services_for_balancer(&self) -> DefinedServices {
        for_balancer(&super::services(&self.node))
    }

    /// Passes the services of the cluster to the data path, now and after each change.
    #[doc(hidden)]
    pub async fn serve_balancer(self, path: DataPath) {
        let Ok(mut mirror) = self.watch_services().await else {
            return;
        };
        loop {
            let defined = for_balancer(&services_of(&mirror));
            if path.define_services(defined).await.is_err() || mirror.changed().await.is_err() {
                return;
            }
        }
    }
}

/// Decodes the definitions in a mirror.
pub(crate) fn services_of(mirror: &Mirror<Vec<u8>>) -> Vec<ServiceDefinition> {
    let records = mirror.current();
    records.values().filter_map(|it| service_in(it)).collect()
}

/// Returns the services with the ports that belong to them.
fn for_balancer(services: &[ServiceDefinition]) -> DefinedServices {
    let (owners, mut all) = (port_owners(services), DefinedServices::new());
    for service in services {
        let mut defined = DefinedService::default();
        defined.name = service.name.to_string();
        defined.vip = service.vip;
        defined.aliases = service.aliases.iter().map(ToString::to_string).collect();
        let own = service.published();
        let own = own.filter(|port| owners.get(&host_port(port)) == Some(&service));
        defined.ports = own.cloned().collect();
        let of_network = all.entry(service.network.clone()).or_default();
        of_network.insert(service.key(), defined);
    }
    all
}
