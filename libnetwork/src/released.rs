//! Checks that the values which earlier releases have stored are read without loss. Files with private types call
//! [`assert_kept`].

mod pinned;

use networkdb::internal::identity::Attestation;
use overlay_sync::model::isolation::Access;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::hosts::encryption_default::Exemptions;
use crate::hosts::inventory::Inventory;
use crate::hosts::life::{End, Profile};
use crate::hosts::list::HostRecord;
use crate::hosts::peers::Statement;
use crate::model::changes::Change;
use crate::model::claims::{Claim, Decision, withheld_by};
use crate::model::networks::{NetworkDefinition, record};
use crate::model::services::ServiceDefinition;
use crate::store::Trouble;

/// Name of the recorded clusters.
const CLUSTER: &str = "default";

/// Lines with network, table, key and value, of each release.
const ENTRIES: [&str; 7] = [
    include_str!("../../testkit/released/tests/86a5d80/entries.txt"),
    include_str!("../../testkit/released/tests/9e4c7d8/entries.txt"),
    include_str!("../../testkit/released/tests/9dcd6c27/entries.txt"),
    include_str!("../../testkit/released/tests/bb8fc22c/entries.txt"),
    include_str!("../../testkit/released/tests/b3d71a64/entries.txt"),
    include_str!("../../testkit/released/tests/f92478e3/entries.txt"),
    include_str!("../../testkit/released/tests/9be56385/entries.txt"),
];

/// Reads the values below `SCOPE/TABLE` or `SCOPE/TABLE/KEY`. Checks that each value keeps all its fields when it is
/// written again.
pub(crate) fn assert_kept<T: DeserializeOwned + Serialize>(path: &str) -> Vec<T> {
    let entries = entries(path).into_iter();
    entries.map(|(_, it)| read_whole(it.as_bytes())).collect()
}

/// Reads a value, and checks that it has lost no field when it is written again.
pub(crate) fn read_whole<T: DeserializeOwned + Serialize>(json: &[u8]) -> T {
    let stored: Value = serde_json::from_slice(json).unwrap();
    let read: T = serde_json::from_slice(json).unwrap();
    let written = serde_json::to_value(&read).unwrap();
    assert!(contains(&written, &stored), "{stored} became {written}");
    read
}

/// Returns the keys and values below a path.
pub(crate) fn entries(path: &str) -> Vec<(&'static str, &'static str)> {
    let lines = ENTRIES.iter().flat_map(|entries| entries.lines());
    let rows = lines.map(|line| line.split('\t').collect());
    let rows = rows.filter(|row: &Vec<&str>| {
        // The path includes a scope, because both the cluster and each host have a table named `networks`.
        let scope = match row[0].starts_with('_') {
            true => row[0].split('-').next().unwrap(),
            false => "network",
        };
        format!("{scope}/{}/{}", row[1], row[2]).starts_with(&format!("{path}/"))
    });
    let entries: Vec<_> = rows.map(|row| (row[2], row[3])).collect();
    assert!(!entries.is_empty(), "no entry in {path}");
    entries
}

/// Returns the bytes of a binary value. Reverses `escape_ascii`.
pub(crate) fn unescape(value: &str) -> Vec<u8> {
    let mut rest = value.bytes();
    let mut bytes = Vec::new();
    while let Some(byte) = rest.next() {
        bytes.push(match (byte == b'\\').then(|| rest.next().unwrap()) {
            None => byte,
            Some(b'n') => b'\n',
            Some(b'r') => b'\r',
            Some(b't') => b'\t',
            Some(b'x') => {
                let digits: String = rest.by_ref().take(2).map(char::from).collect();
                u8::from_str_radix(&digits, 16).unwrap()
            }
            Some(quoted) => quoted,
        });
    }
    bytes
}

/// Returns true if `new` is `old`, except for further members of objects.
fn contains(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => old
            .iter()
            .all(|(name, old)| new.get(name).is_some_and(|new| contains(new, old))),
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| contains(new, old))
        }
        _ => new == old,
    }
}

#[test]
fn definitions_are_written_again_as_they_were() {
    let mut encrypted = Vec::new();
    let mut modes = Vec::new();
    for (key, value) in entries("_cluster/networks") {
        let network = NetworkDefinition::decode(&key.parse().unwrap(), value.as_bytes()).unwrap();
        assert_eq!(String::from_utf8(network.encode()).unwrap(), value);
        encrypted.extend(network.options.encrypted.then(|| network.name.to_string()));
        modes.extend(
            network
                .chosen_isolation()
                .map(|it| format!("{} {it}", network.name)),
        );
    }
    let (of_up, of_init) = encrypted.split_at(4);
    assert_eq!(of_up, ["secret", "converted"].repeat(2));
    let (of_init, with_isolation) = of_init.split_at(5);
    assert_eq!(of_init, ["closed", "of-peer", "secret", "ranged", "app"]);
    assert_eq!(with_isolation.len(), 24);
    assert_eq!(
        modes,
        ["walled true", "watched watch", "reopened false"].repeat(3)
    );
    let services = assert_kept::<ServiceDefinition>("_cluster/services");
    let private = services.iter().find(|it| it.name.as_str() == "private");
    let rules = private.unwrap().ports.rules.clone();
    assert_eq!(
        Vec::from_iter(rules.iter().map(ToString::to_string)),
        ["127.0.0.1:5432:5432/tcp", "192.168.0.0/16:5433:5432/tcp"]
    );
}

#[test]
fn changes_and_troubles_are_read_whole() {
    for (_, value) in entries("_cluster/network-changes") {
        let json = value.as_bytes();
        read_whole::<Change<NetworkDefinition>>(record::unwrapped(json).unwrap_or(json));
    }
    assert_kept::<Change<ServiceDefinition>>("_cluster/service-changes");
    assert_kept::<Trouble>("_cluster/service-troubles");
    assert_kept::<Exemptions>("_cluster/security/plain");
}

#[test]
fn claims_to_names_are_read_whole() {
    let claims = assert_kept::<Claim>("_cluster/name-claims");
    let holders = claims.iter().filter(|it| it.name == "store" && it.holds());
    assert_eq!(Vec::from_iter(holders.map(|it| &it.container)), ["first"]);
    let decisions = entries("_host/docker-names").into_iter();
    let decisions = decisions.map(|(_, it)| serde_json::from_str::<Decision>(it).unwrap());
    let decisions = Vec::from_iter(decisions);
    assert_eq!(decisions.len(), claims.len());
    let withheld = |name: &str| {
        let own = decisions.iter().filter(|it| it.claim.container == name);
        withheld_by(own).contains("store")
    };
    assert!(withheld("second") && !withheld("first"));
}

#[test]
fn removed_network_keeps_its_subnets() {
    let changes = entries("_cluster/network-changes").into_iter();
    let changes =
        changes.filter_map(|(_, it)| serde_json::from_str::<Change<NetworkDefinition>>(it).ok());
    let removed = Vec::from_iter(changes.filter_map(|it| it.removed));
    assert_eq!(
        Vec::from_iter(removed.iter().map(|it| &it.name)),
        ["stack"; 2]
    );
    let earlier = removed[0].subnet_instead_of("10.0.0.0/20".parse().unwrap(), &[]);
    assert_eq!(earlier, "10.205.16.0/20".parse().ok());
}

#[test]
fn records_of_hosts_are_read_whole() {
    for (_, stored) in entries("_cluster/hosts") {
        serde_json::from_str::<HostRecord>(stored).unwrap();
        // This member has only repeated the entry `encrypted`.
        read_whole::<HostRecord>(stored.replace(r#","encrypts":true"#, "").as_bytes());
    }
    assert_kept::<Profile>("_cluster/members");
    let ends = assert_kept::<End>("_cluster/former-members");
    assert_eq!(ends, [End::Removed; 8]);
    let lists = assert_kept::<Inventory>("_cluster/containers");
    assert!(lists[0].containers.iter().any(|it| it.name == "twelve"));
}

#[test]
fn records_of_an_isolated_network_have_their_identities() {
    let records = entries("network/overlay_peer_table").into_iter();
    let all = records.filter_map(|(_, value)| Access::of_record(&unescape(value)));
    let mut identities = Vec::from_iter(all.map(|it| it.identity));
    identities.sort();
    assert_eq!(identities, [["shop/db"; 3], ["shop/web"; 3]].concat());
}

#[test]
fn signed_statements_are_valid_and_name_the_host_behind_a_nat() {
    let mut inner = Vec::new();
    for (key, value) in entries("_cluster/keys") {
        let attestation = Attestation::decode(&unescape(value), CLUSTER).unwrap();
        assert_eq!(attestation.tag().to_string(), key);
        let statement: Statement = read_whole(attestation.statement());
        let site = statement.site.filter(|it| it.is_inner);
        inner.extend(site.map(|it| it.number.inner_address(false).to_string()));
    }
    assert_eq!(
        inner,
        [
            "240.0.47.226",
            "240.0.6.120",
            "240.0.19.116",
            "240.0.39.67",
            "240.0.26.100"
        ]
    );
}
