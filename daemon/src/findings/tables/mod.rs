//! Walks all tables to find addresses that several endpoints share, values that are not valid records, and entries
//! without an owner.
//!
//! A walk is too slow to repeat for each reading. So its result, a list of causes, is cached, and the judge uses it
//! like the faults of other parts.

pub(super) mod definitions;
mod isolation;
mod overlap;
pub(super) mod records;
pub(crate) mod underlay;

use std::collections::{BTreeMap, BTreeSet};

use base::quote::abridged;
use libnetwork::fault::shown;
use libnetwork::hosts::list::{Hosts, host_list};
use libnetwork::hosts::membership::Revocations;
use libnetwork::model::networks::Networks;
use libnetwork::store::{self, Stranded, leases};
use networkdb::internal::engine::{MemberState, MemberStatus};
use networkdb::internal::{Node, NodeTag};
use networkdb::{NetworkId, NodeId};
use overlay_sync::model::record::{ENDPOINT_TABLE, PEER_TABLE};

use self::records::Records;
use self::underlay::UnderlayFacts;
use crate::findings::codes;
use crate::findings::requests::delete_entry;
use crate::findings::tracker::Cause;
use crate::text::directory;

/// Largest number of names in the finding about what is set aside.
const ASIDE_MAX: usize = 10;

/// Findings about the contents of the tables.
#[derive(Clone, Debug, Default)]
pub(in crate::findings) struct TableFacts {
    pub(in crate::findings) causes: Vec<Cause>,
    /// True if endpoints belong to services.
    pub(in crate::findings) has_services: bool,
    /// True if this host has set something aside. That ends without a change of a digest.
    pub(in crate::findings) has_set_aside: bool,
    pub(in crate::findings) stranded: Vec<Stranded>,
    pub(in crate::findings) underlay: UnderlayFacts,
    pub(in crate::findings) revoked: Revocations,
    /// True if the cluster has no unencrypted network, and either has an encrypted network or encrypts new networks.
    pub(in crate::findings) is_all_encrypted: bool,
}

/// Entries of one owner in a network.
#[derive(Debug)]
pub(in crate::findings) struct Owned {
    pub(in crate::findings) entries: usize,
    /// Table and key of one of the entries.
    pub(in crate::findings) example: (String, String),
}

/// Checks the contents of all tables. `running` are the networks with a data path; the data path itself reports the
/// conflicts in those networks.
pub(in crate::findings) fn walk(
    db: &Node,
    (members, hosts): (&[MemberStatus], &Hosts),
    running: &BTreeSet<String>,
) -> TableFacts {
    let mut facts = TableFacts::default();
    let networks = store::known_networks(db);
    let services = store::known_services(db);
    directory::update(hosts, &networks);
    for network in db.networks() {
        let records = read_network(db, &network, members, &mut facts.causes);
        if let Some(network) = networks.find(network.as_str()) {
            definitions::misplaced(network, &services, &records, &mut facts.causes);
            if network.is_isolated() {
                isolation::of_records(network, &records, &mut facts.causes);
            }
        }
        for (table, key) in &records.unreadable {
            let request = delete_entry(network.as_str(), table, key);
            let cause = codes::record_invalid(&network, table, key, request);
            facts
                .causes
                .push(Cause::new(format!("{network}/{table}/{key}"), cause));
        }
        let is_running = running.contains(network.as_str());
        overlap::find(network.as_str(), &records, is_running, &mut facts.causes);
        let mut endpoints = records.endpoints.iter();
        facts.has_services |= endpoints.any(|(_, endpoint)| !endpoint.service_id.is_empty());
    }
    facts.has_services |= services.iter().any(|it| !it.ports.is_empty());
    facts.stranded = store::stranded_services(db, hosts, &services);
    outdated_hosts(hosts, &mut facts.causes);
    let is_used =
        networks.iter().any(|it| it.options.encrypted) || store::encrypts_new_networks(db);
    facts.is_all_encrypted = is_used && networks.iter().all(|it| it.options.encrypted);
    if store::is_plain_by_upgrade(db) {
        let note = codes::new_networks_plain();
        facts.causes.push(Cause::new("plain", note));
    }
    isolation::of_definitions(&networks, &mut facts.causes);
    facts.revoked = Revocations::read(db);
    facts.underlay = underlay::find(&networks, hosts, &mut facts.causes);
    held_addresses(db, &networks, &mut facts.causes);
    definitions::conflicts(&networks, &mut facts.causes);
    definitions::equal_names(&networks, &services, &mut facts.causes);
    definitions::secrets(&networks, &mut facts.causes);
    definitions::orphans(&networks, &services, &mut facts.causes);
    definitions::lost_addresses(&networks, &leases::disconnected(db), &mut facts.causes);
    facts.has_set_aside = set_aside(db, &mut facts.causes);
    facts
}

/// Finds what this host has set aside. Returns true if there is something.
fn set_aside(db: &Node, causes: &mut Vec<Cause>) -> bool {
    let mut all = Vec::from_iter(store::set_aside(db).into_iter().map(|it| it.name));
    all.dedup();
    if all.is_empty() {
        return false;
    }
    let names = abridged(all.iter().map(|it| shown(it)), ASIDE_MAX);
    causes.push(Cause::new("set-aside", codes::entries_set_aside(names)));
    true
}

/// Returns the records of a network, and finds its entries without an owner.
fn read_network(
    db: &Node,
    network: &NetworkId,
    members: &[MemberStatus],
    causes: &mut Vec<Cause>,
) -> Records {
    let mut records = Records::default();
    let mut owners: BTreeMap<NodeId, Owned> = BTreeMap::new();
    let mut present: BTreeSet<NodeTag> = db.peers(network).iter().map(|it| it.id.tag()).collect();
    for left in members.iter().filter(|it| it.state == MemberState::Left) {
        present.remove(&left.id.tag());
    }
    for table in db.tables(network) {
        let is_cluster_owned = table.options().is_cluster_owned;
        if is_cluster_owned && ![ENDPOINT_TABLE, PEER_TABLE].contains(&table.as_str()) {
            continue;
        }
        db.walk(network, &table, |key, value, owner| {
            if is_cluster_owned || present.contains(&owner.tag()) {
                // The owner is present, or the entry belongs to the cluster and so outlives its writer.
            } else if let Some(owned) = owners.get_mut(owner) {
                owned.entries += 1;
            } else {
                let example = (table.to_string(), key.to_owned());
                let entries = 1;
                owners.insert(owner.clone(), Owned { entries, example });
            }
            records.take(table.as_str(), key, value);
        });
    }
    if !owners.is_empty() {
        let attached = db.peers(network).into_iter().map(|peer| peer.id).collect();
        absent_owners(network, (members, &attached), &owners, causes);
    }
    records
}

/// Finds the hosts whose records lack a capability. A host without a record is unknown, and is no finding.
fn outdated_hosts(hosts: &Hosts, causes: &mut Vec<Cause>) {
    let outdated = Vec::from_iter(hosts.iter().filter(|it| it.is_outdated()).cloned());
    if !outdated.is_empty() {
        causes.push(Cause::new(
            "outdated",
            codes::hosts_outdated(host_list(&outdated)),
        ));
    }
}

/// Finds networks in which several hosts that are down together hold at least half of the addresses.
fn held_addresses(db: &Node, networks: &Networks, causes: &mut Vec<Cause>) {
    for network in networks.iter() {
        let held = leases::held_by_down_hosts(db, &network.id());
        let count = held.offsets.len();
        let hosts = held.hosts.len();
        if hosts > 1 && count * 2 >= network.free_addresses(std::iter::empty()) {
            let cause = codes::addresses_held(&network.name, count, hosts);
            causes.push(Cause::new(format!("held/{}", network.id()), cause));
        }
    }
}

/// Finds entries of nodes that have left the cluster or are not attached to the network.
///
/// Nodes that are merely down are skipped. The entries of such a node are visible only while its host forwards packets,
/// and its containers need the entries.
pub(in crate::findings) fn absent_owners(
    network: &NetworkId,
    (members, attached): (&[MemberStatus], &BTreeSet<NodeId>),
    owners: &BTreeMap<NodeId, Owned>,
    causes: &mut Vec<Cause>,
) {
    let states: BTreeMap<&NodeId, MemberState> =
        members.iter().map(|it| (&it.id, it.state)).collect();
    for (owner, Owned { entries, example }) in owners {
        let reason = match states.get(owner) {
            Some(MemberState::Left) => "is not in the cluster",
            // The finding of the kind `down` already names this node.
            Some(MemberState::Down | MemberState::Heard) => continue,
            Some(MemberState::Alive | MemberState::Suspect) if attached.contains(owner) => continue,
            Some(MemberState::Alive | MemberState::Suspect) => "is not attached to the network",
            // The owner has joined since the members were read.
            None if attached.contains(owner) => continue,
            // The owner's agent stopped before this node started.
            None => {
                let cause = codes::containers_without_agent(owner.as_str());
                causes.push(Cause::new(owner, cause));
                continue;
            }
        };
        let request = delete_entry(network.as_str(), &example.0, &example.1);
        let example = format!("{}/{}", shown(&example.0), shown(&example.1));
        let cause =
            codes::owner_absent(network, *entries, owner.as_str(), reason, example, request);
        causes.push(Cause::new(format!("{network}/{owner}"), cause));
    }
}
