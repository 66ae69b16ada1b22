//! Checks that the values which a release has stored are read whole. Files with private types call [`assert_kept`].

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{NetworkDefinition, ServiceDefinition};

/// Lines with network, table, key and value.
const ENTRIES: &str = include_str!("../../testkit/released/tests/86a5d80/entries.txt");

/// Reads the values of a table, and checks that none has lost a field when it is written again.
pub(crate) fn assert_kept<T: DeserializeOwned + Serialize>(table: &str) -> Vec<T> {
    let rows = ENTRIES.lines().map(|line| line.split('\t').collect());
    let rows = rows.filter(|row: &Vec<&str>| {
        // The cluster and each host have a table `networks`.
        let scope = row[0].split('-').next().unwrap();
        format!("{scope}/{}", row[1]) == table
    });
    let read = |row: Vec<&str>| {
        let stored: Value = serde_json::from_str(row[3]).unwrap();
        let read: T = serde_json::from_str(row[3]).unwrap();
        let written = serde_json::to_value(&read).unwrap();
        assert!(contains(&written, &stored), "{stored} became {written}");
        read
    };
    let values: Vec<T> = rows.map(read).collect();
    assert!(!values.is_empty(), "no entry in {table}");
    values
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
fn definitions_have_no_unknown_field() {
    for network in assert_kept::<NetworkDefinition>("_cluster/networks") {
        assert!(network.unknown.is_empty(), "{network:?}");
    }
    for service in assert_kept::<ServiceDefinition>("_cluster/services") {
        assert!(service.unknown.is_empty(), "{service:?}");
    }
}
