//! Findings about the networks, services and addresses of the cluster. They are consequences of partitions.

use std::collections::BTreeMap;

use base::quote::shell_word;
use base::secret::has_secret;
use libnetwork::NetworkDefinition;
use libnetwork::fault::shown;
use libnetwork::model::networks::{Conflict, Networks};
use libnetwork::model::services::ServiceDefinition;
use libnetwork::store::leases::Disconnected;

use super::records::{Records, address};
use crate::findings::codes;
use crate::findings::requests::delete;
use crate::findings::tracker::Cause;

/// Finds networks that were defined in two parts of the cluster while these could not reach each other.
pub(in crate::findings) fn conflicts(networks: &Networks, causes: &mut Vec<Cause>) {
    for (id, conflict) in networks.conflicts() {
        let request = format!("networkdb network rm {}", shell_word(id.as_str()));
        let cause = match &conflict {
            Conflict::Name { name, id: first } => {
                codes::network_name_shared(name, first, &id, request)
            }
            Conflict::Vni { vni, name } => codes::network_vni_shared(&id, vni, name, request),
            Conflict::Subnet { .. } | _ => codes::network_conflict(&id, &conflict, request),
        };
        causes.push(Cause::new(format!("{id}/{conflict}"), cause));
    }
}

/// Finds services whose network was removed in another part of the cluster.
pub(in crate::findings) fn orphans(
    networks: &Networks,
    services: &[ServiceDefinition],
    causes: &mut Vec<Cause>,
) {
    let is_orphan =
        |service: &&ServiceDefinition| networks.find(service.network.as_str()).is_none();
    for service in services.iter().filter(is_orphan) {
        let network = service.network.as_str();
        let name = service.name.as_str();
        let request = format!(
            "networkdb service rm --network {} {}",
            shell_word(network),
            shell_word(name)
        );
        let cause = codes::service_without_network(name, network, request);
        causes.push(Cause::new(format!("{network}/{name}"), cause));
    }
}

/// Finds networks with a token in their name. Releases up to 0.1.4 accepted such names.
pub(in crate::findings) fn secrets(networks: &Networks, causes: &mut Vec<Cause>) {
    for network in networks.iter().filter(|it| has_secret(it.name.as_str())) {
        let id = network.id();
        let cause = codes::secret_in_name(&id);
        causes.push(Cause::new(format!("{id}/secret"), cause));
    }
}

/// Finds services whose names differ only in case. Earlier releases have stored such names, and two sides of a
/// partition can create them.
pub(in crate::findings) fn equal_names(
    networks: &Networks,
    services: &[ServiceDefinition],
    causes: &mut Vec<Cause>,
) {
    let mut seen = BTreeMap::new();
    for service in services {
        let key = (&service.network, service.name.as_str().to_ascii_lowercase());
        if let Some((one, network)) = seen
            .insert(key, &service.name)
            .zip(networks.find(service.network.as_str()))
        {
            let cause = codes::service_names_equal(one, &service.name, &network.name);
            causes.push(Cause::new(format!("{}/case", service.key()), cause));
        }
    }
}

/// Finds endpoints of this host that have lost their address.
pub(in crate::findings) fn lost_addresses(
    networks: &Networks,
    lost: &[Disconnected],
    causes: &mut Vec<Cause>,
) {
    for lost in lost {
        let network = networks.find(lost.network.as_str());
        let name = network.map_or(lost.network.as_str(), |network| network.name.as_str());
        let endpoint = lost.endpoint.as_str();
        let keeper = lost.keeper.as_str();
        let addresses = lost
            .addresses
            .iter()
            .map(|address| address.addr().to_string());
        let addresses = addresses.collect::<Vec<_>>().join(" and ");
        let request = delete(&["addresses", lost.network.as_str(), endpoint]);
        let cause = codes::address_taken_over(endpoint, name, keeper, addresses, request);
        causes.push(Cause::new(format!("{}/{endpoint}", lost.network), cause));
    }
}

/// Finds endpoints that use a reserved address. The address is either an auxiliary address that was
/// assigned anyway, or the VIP of a service that cannot move to another address.
pub(in crate::findings) fn misplaced(
    network: &NetworkDefinition,
    services: &[ServiceDefinition],
    records: &Records,
    causes: &mut Vec<Cause>,
) {
    let id = network.id();
    let mut claims = BTreeMap::new();
    for (name, ip) in network.options.reserved.clone() {
        claims.insert(ip, format!("the auxiliary address {}", shown(&name)));
    }
    for service in services.iter().filter(|service| service.network == id) {
        if let Some(vip) = service.vip {
            claims.insert(vip, format!("the VIP of service {}", service.name));
        }
    }
    for (key, peer) in &records.peers {
        if let Some((ip, claim)) =
            address(&peer.endpoint_ip).and_then(|ip| claims.get_key_value(&ip))
        {
            let cause = codes::address_reserved(key, &network.name, claim);
            causes.push(Cause::new(format!("{id}/{key}"), cause).with_value(ip));
        }
    }
}
