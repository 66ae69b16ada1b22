//! Findings about the networks, services and addresses of the cluster. They are consequences of partitions and of old hosts.

use std::collections::BTreeMap;
use std::net::IpAddr;

use agent::api::Kind;
use libnetwork::cluster::leases::Disconnected;
use libnetwork::definitions::Conflict;
use libnetwork::hosts::UpgradeNeeded;
use libnetwork::{NetworkDefinition, Networks, ServiceDefinition};

use super::records::{Records, address};
use super::tables::delete;
use super::tracker::Cause;
use crate::names::shown;

/// Time for which a service may have no network. The records of both arrive one after the other.
const ORPHAN_SECONDS: u64 = 5;

/// Time within which a service moves to another VIP.
const MOVE_SECONDS: u64 = 10;

/// Time for which a host may lack its record. It publishes one after each start.
const RECORD_SECONDS: u64 = 5;

/// Finds networks that were defined in two parts of the cluster while these could not reach each other.
pub(super) fn conflicts(networks: &Networks, causes: &mut Vec<Cause>) {
    for (id, conflict) in networks.conflicts() {
        let text = match &conflict {
            Conflict::Name { name, id: first } => format!(
                "two networks are named {name}: the name means {first}, and the other one is found by its id {id}"
            ),
            Conflict::Vni { vni, name } => format!(
                "network {id} has the VNI {vni} of network {name}: create no more containers in it"
            ),
            Conflict::Subnet { .. } | _ => format!("network {id}: {conflict}"),
        };
        let remedy = delete(&["definitions", "networks", id.as_str()]);
        let remedy = format!("when it is no longer used, {remedy}");
        let subject = format!("{id}/{conflict}");
        causes.push(Cause::new(Kind::Definition, subject, text, remedy));
    }
}

/// Finds services whose network was removed in another part of the cluster.
pub(super) fn orphans(
    networks: &Networks,
    services: &[ServiceDefinition],
    causes: &mut Vec<Cause>,
) {
    let is_orphan =
        |service: &&ServiceDefinition| networks.find(service.network.as_str()).is_none();
    for service in services.iter().filter(is_orphan) {
        let (network, name) = (service.network.as_str(), service.name.as_str());
        let text = format!("service {name} is defined in network {network}, which was removed");
        let remedy = delete(&["definitions", "services", network, name]);
        let subject = format!("{network}/{name}");
        causes.push(Cause::new(Kind::Definition, subject, text, remedy).after(ORPHAN_SECONDS));
    }
}

/// Finds endpoints of this host that have lost their address.
pub(super) fn lost_addresses(networks: &Networks, lost: &[Disconnected], causes: &mut Vec<Cause>) {
    for lost in lost {
        let network = networks.find(lost.network.as_str());
        let name = network.map_or(lost.network.as_str(), |network| network.name.as_str());
        let (endpoint, keeper) = (shown(lost.endpoint.as_str()), shown(lost.keeper.as_str()));
        let addresses = lost
            .addresses
            .iter()
            .map(|address| address.addr().to_string());
        let addresses = addresses.collect::<Vec<_>>().join(" and ");
        let text = format!(
            "endpoint {endpoint} in network {name} was disconnected: {keeper} has given out its address {addresses}, too, during a partition"
        );
        let path = ["addresses", lost.network.as_str(), lost.endpoint.as_str()];
        let remedy = format!(
            "follow the finding about its container; if a program has reserved the address through the API, {}",
            delete(&path)
        );
        let subject = format!("{}/{}", lost.network, lost.endpoint);
        causes.push(Cause::new(Kind::Address, subject, text, remedy));
    }
}

/// Finds options and addresses of a network that `old` hosts do not respect.
pub(super) fn ignored_by_old_hosts(
    network: &NetworkDefinition,
    unprotected: &[IpAddr],
    old: &UpgradeNeeded,
    causes: &mut Vec<Cause>,
) {
    let (name, hosts) = (&network.name, old.host_list());
    let cause = |kind, text| {
        let subject = format!("{}/upgrade", network.id());
        Cause::new(kind, subject, text, "upgrade networkdb on these hosts").after(RECORD_SECONDS)
    };
    if network.options().restricts_addresses(network.subnets) {
        let text = format!(
            "network {name} has an address range, a gateway or auxiliary addresses, which the old agents on {hosts} ignore"
        );
        causes.push(cause(Kind::Definition, text));
    } else if let Some(first) = unprotected.first() {
        let count = unprotected.len();
        let text = format!(
            "network {name}: the old agents on {hosts} can give out {count} of its addresses a second time, among them"
        );
        causes.push(cause(Kind::Address, text).with_value(first));
    }
}

/// Finds networks for swarm while `old` hosts are members. These have joined later, or were downgraded.
pub(super) fn swarm_on_old_hosts(
    networks: &Networks,
    old: &UpgradeNeeded,
    causes: &mut Vec<Cause>,
) {
    for network in networks.iter().filter(|it| it.swarm().is_some()) {
        let (name, hosts) = (&network.name, old.host_list());
        let text = format!(
            "tasks of swarm cannot use network {name} on hosts with an older version: {hosts}"
        );
        let (subject, remedy) = (
            format!("{}/swarm", network.id()),
            "upgrade networkdb on these hosts",
        );
        causes.push(Cause::new(Kind::Definition, subject, text, remedy).after(RECORD_SECONDS));
    }
}

/// Finds endpoints with an auxiliary address, which an old host has given out, or with the VIP of a service that cannot move.
pub(super) fn misplaced(
    network: &NetworkDefinition,
    services: &[ServiceDefinition],
    records: &Records,
    causes: &mut Vec<Cause>,
) {
    let (id, mut claims) = (network.id(), BTreeMap::new());
    for (name, ip) in network.options().reserved {
        claims.insert(ip, format!("the auxiliary address {}", shown(&name)));
    }
    for service in services.iter().filter(|service| service.network == id) {
        claims.extend(
            service
                .vip
                .map(|vip| (vip, format!("the VIP of service {}", service.name))),
        );
    }
    for (key, peer) in &records.peers {
        if let Some((ip, claim)) =
            address(&peer.endpoint_ip).and_then(|ip| claims.get_key_value(&ip))
        {
            let text = format!(
                "endpoint {} in network {} has {claim}",
                shown(key),
                network.name
            );
            let remedy =
                "upgrade networkdb on its host if that is old, and create its container again";
            let cause = Cause::new(Kind::Address, format!("{id}/{key}"), text, remedy);
            causes.push(cause.with_value(ip).after(MOVE_SECONDS));
        }
    }
}
