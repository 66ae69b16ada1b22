//! Checks that the values which a release has stored are read whole. Files with private types call [`assert_kept`].

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::hosts::HostRecord;
use crate::{NetworkDefinition, ServiceDefinition};

/// Lines with network, table, key and value, of each release.
const ENTRIES: [&str; 2] = [
    include_str!("../../testkit/released/tests/86a5d80/entries.txt"),
    include_str!("../../testkit/released/tests/9e4c7d8/entries.txt"),
];

/// Reads the values of a table, and checks that none has lost a field when it is written again.
pub(crate) fn assert_kept<T: DeserializeOwned + Serialize>(table: &str) -> Vec<T> {
    let read = |(_, value): (&str, &str)| {
        let stored: Value = serde_json::from_str(value).unwrap();
        let read: T = serde_json::from_str(value).unwrap();
        let written = serde_json::to_value(&read).unwrap();
        assert!(contains(&written, &stored), "{stored} became {written}");
        read
    };
    entries(table).into_iter().map(read).collect()
}

/// Returns the keys and values of a table.
fn entries(table: &str) -> Vec<(&'static str, &'static str)> {
    let lines = ENTRIES.iter().flat_map(|entries| entries.lines());
    let rows = lines.map(|line| line.split('\t').collect());
    let rows = rows.filter(|row: &Vec<&str>| {
        // The cluster and each host have a table `networks`.
        let scope = row[0].split('-').next().unwrap();
        format!("{scope}/{}", row[1]) == table
    });
    let entries: Vec<_> = rows.map(|row| (row[2], row[3])).collect();
    assert!(!entries.is_empty(), "no entry in {table}");
    entries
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
    for (key, value) in entries("_cluster/networks") {
        let network = NetworkDefinition::decode(&key.parse().unwrap(), value.as_bytes()).unwrap();
        assert_eq!(String::from_utf8(network.encode()).unwrap(), value);
        encrypted.extend(network.is_encrypted().then(|| network.name.to_string()));
    }
    assert_eq!(encrypted, ["secret", "converted"]);
    assert_kept::<ServiceDefinition>("_cluster/services");
}

#[test]
fn records_of_hosts_are_read_whole() {
    assert_kept::<HostRecord>("_cluster/hosts");
}
