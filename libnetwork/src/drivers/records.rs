//! Writes the records with the names and the services of an endpoint.

use std::net::IpAddr;

use networkdb::{Key, Raw, Table, WriteError};
use overlay_sync::model::record::{EndpointRecord, FURTHER, Rootless};
use overlay_sync::service::PortLimits;

use crate::dns;
use crate::model::endpoint::Endpoint;
use crate::model::networks::Name;
use crate::model::services::{Labels, ServiceDefinition};
use crate::model::tables::delete;
use crate::store::Definitions;

/// Writes the records with the names of an endpoint, unless they are current.
#[doc(hidden)]
pub async fn publish_names(
    names: &Table<Raw>,
    definitions: &Definitions,
    endpoint: &Endpoint,
) -> Result<(), WriteError> {
    let is_drained = definitions.membership.is_drained(definitions.node.id());
    let mut services = Vec::from_iter(endpoint.services().map(|(name, labels)| {
        let store = &definitions.service_store;
        let is_enabled = !is_drained && endpoint.is_ready_in(name);
        (
            store.named_like(&endpoint.network, name),
            labels,
            is_enabled,
        )
    }));
    services.resize(services.len().max(1), (None, None, false));
    let networks = definitions.network_store.known();
    let isolated = networks
        .get(&endpoint.network)
        .filter(|it| it.is_isolated());
    let access = isolated.map(|_| endpoint.access());
    for (key, address) in record_keys(&endpoint.id).iter().zip(&endpoint.addresses) {
        let mut stale = further_keys(names, key);
        for (number, (service, labels, is_enabled)) in services.iter().enumerate() {
            let mut record = record_of(endpoint, address.addr(), service.as_ref(), *labels);
            record.is_service_disabled = service.is_some() && !is_enabled;
            let key = match number {
                0 => key.to_string(),
                _ if service.is_none() => continue,
                _ => {
                    record.task_aliases.clear();
                    format!("{key}{FURTHER}{number}")
                }
            };
            access
                .iter()
                .for_each(|it| dns::add_project(&mut record, it));
            if number == 0 {
                let in_project = endpoint.withheld.in_project.iter().cloned();
                record.task_aliases.extend(in_project);
            }
            let value = [record.encode(), Rootless::field(endpoint.user())].concat();
            let known = names.get(&key);
            if !known.is_ok_and(|known| known.is_some_and(|it| it.value == value)) {
                names.put(&key, &value).await?;
            }
            stale.retain(|it| it.as_str() != key);
        }
        for key in stale {
            delete(names, key.as_str()).await?;
        }
    }
    Ok(())
}

/// Returns the keys of the additional records that an endpoint's address has if its container is in several services.
pub(super) fn further_keys(names: &Table<Raw>, first: &Key) -> Vec<Key> {
    names
        .prefix(&format!("{first}{FURTHER}"))
        .map(|it| it.key)
        .collect()
}

/// Returns the record for one address of an endpoint. The record has the endpoint's names, and its service if `service`
/// is given.
fn record_of(
    endpoint: &Endpoint,
    ip: IpAddr,
    service: Option<&ServiceDefinition>,
    labels: Option<&Labels>,
) -> EndpointRecord {
    let is_given = |name: &&str| !endpoint.withheld.contains(name);
    let further = || endpoint.further_names().filter(is_given);
    // A record needs a name. Among the further names is the short id of the container.
    let name = Some(endpoint.name.as_str()).filter(is_given);
    let name = name.or_else(|| further().find(|it| Name::try_from((*it).to_owned()).is_ok()));
    let mut record = EndpointRecord {
        name: name.unwrap_or(endpoint.id.as_str()).to_owned(),
        service_name: String::new(),
        service_id: String::new(),
        virtual_ip: None,
        endpoint_ip: ip,
        ingress_ports: Vec::new(),
        aliases: Vec::new(),
        task_aliases: further().map(str::to_owned).collect(),
        is_service_disabled: false,
    };
    let Some(member) = &endpoint.member else {
        return record;
    };
    let is_of_service = |name: &String| {
        member
            .services()
            .any(|(it, _)| name.eq_ignore_ascii_case(it.as_str()))
    };
    record.task_aliases.retain(|name| !is_of_service(name));
    if let Some(service) = service {
        let limits = labels.and_then(|it| it.limits(service.is_from_labels));
        // A service that is defined by labels takes its ports from these records. So for such a service, the record
        // carries the ports from the container's labels.
        let labels = labels.filter(|_| service.is_from_labels);
        record.ingress_ports =
            labels.map_or_else(|| service.ports.plain.clone(), Labels::for_record);
        let limits = limits.iter().flat_map(PortLimits::for_record);
        record.ingress_ports.extend(limits);
        record.service_name = service.name.to_string();
        record.service_id = service.key();
        record.virtual_ip = service.vip;
        record.aliases = service.aliases.iter().map(ToString::to_string).collect();
    }
    record
}

/// Returns the keys of the records for the first and the second address of an endpoint.
pub(super) fn record_keys(id: &Key) -> [Key; 2] {
    let second = Key::new(format!("{id}-2")).expect("34 characters");
    [id.clone(), second]
}
