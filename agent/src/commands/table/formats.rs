//! Reads the files of `networkdb table import`. No error quotes a value, because it may be a secret.

use std::collections::BTreeSet;
use std::fmt;
use std::time::SystemTime;

use base::quote::shorten;
use bytes::Bytes;
use diagnostic::api::Base64;
use networkdb::internal::Config;
use networkdb::{Key, NetworkId, TableName};
use serde::de::{DeserializeOwned, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use super::show;
use crate::commands::args::tables::ImportFormat;

/// The only field of an export.
pub(super) const EXPORT_FIELD: &str = "networkdb_entries";
/// Longest key that an error shows.
const SHOWN_BYTES: usize = 60;

/// An entry in a file of `table export`.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ExportedEntry {
    pub(super) network: String,
    /// The id, if the network is one for containers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) network_id: Option<String>,
    pub(super) table: String,
    pub(super) key: String,
    /// The value, if it is text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) base64: Option<Base64>,
    pub(super) lasting: bool,
    /// The time of the expiry, in RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) expires: Option<String>,
}

/// The table of an entry.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Place {
    pub(super) network: NetworkId,
    /// The id that the network had, if it is one for containers.
    pub(super) network_id: Option<NetworkId>,
    pub(super) table: TableName,
}

/// An entry of a file.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct Item {
    /// `None` if the format has no tables.
    pub(super) place: Option<Place>,
    pub(super) key: Key,
    pub(super) value: Bytes,
    /// True if the entry ends with its node, or with a lease of etcd.
    pub(super) is_owned: bool,
    pub(super) expires: Option<SystemTime>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Export {
    networkdb_entries: Vec<ExportedEntry>,
}

#[derive(Deserialize)]
struct EtcdDump {
    #[serde(default)]
    kvs: Vec<EtcdEntry>,
    /// Number of keys in the requested range, also of those that the dump lacks.
    #[serde(default)]
    count: usize,
}

#[derive(Deserialize)]
struct EtcdEntry {
    key: Base64,
    value: Option<Base64>,
    #[serde(default)]
    lease: i64,
}

#[derive(Deserialize)]
struct ConsulEntry {
    key: String,
    /// Required, so that no other list of keys is taken for one of Consul.
    flags: u64,
    value: Option<Base64>,
}

/// The fields of a JSON object, repeated ones included.
struct Fields(Vec<(String, Box<RawValue>)>);

impl<'de> Deserialize<'de> for Fields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Fields {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(field) = map.next_entry()? {
            self.0.push(field);
        }
        Ok(self)
    }
}

impl Item {
    fn new(key: &str, value: impl Into<Bytes>) -> Result<Self, String> {
        let (value, bytes_max) = (value.into(), Config::lan().value_bytes_max);
        if value.len() > bytes_max {
            let reason = format!("the value is larger than the limit of {bytes_max} bytes");
            return Err(about(key, reason));
        }
        Ok(Self {
            place: None,
            key: Key::new(key).map_err(|error| about(key, error))?,
            value,
            is_owned: false,
            expires: None,
        })
    }
}

fn about(key: &str, reason: impl fmt::Display) -> String {
    format!("key {}: {reason}", show::text(&*shorten(key, SHOWN_BYTES)))
}

/// Returns the entries of a file, and a warning if they lack something that the file has.
pub(super) fn parse(
    text: &str,
    format: Option<ImportFormat>,
) -> Result<(Vec<Item>, Option<String>), String> {
    if text.trim().is_empty() {
        return Err("it is empty".to_owned());
    }
    let mut warning = None;
    let items = match format.map_or_else(|| recognize(text), Ok)? {
        ImportFormat::Export => {
            let entries = json::<Export>(text)?.networkdb_entries;
            entries.into_iter().map(exported).collect()
        }
        ImportFormat::Env => env(text),
        ImportFormat::Json => json::<Fields>(text)?.0.iter().map(field).collect(),
        ImportFormat::Etcd => etcd(json(text)?),
        ImportFormat::Consul => {
            let entries: Vec<ConsulEntry> = json(text)?;
            if let flagged @ 1.. = entries.iter().filter(|it| it.flags != 0).count() {
                warning = Some(format!("entries whose flags are not kept: {flagged}"));
            }
            let item = |it: ConsulEntry| Item::new(&it.key, bytes_of(it.value));
            entries.into_iter().map(item).collect()
        }
    }?;
    let mut keys = BTreeSet::new();
    match items.iter().find(|it| !keys.insert((&it.place, &it.key))) {
        Some(twice) => Err(about(twice.key.as_str(), "the file has it twice")),
        None => Ok((items, warning)),
    }
}

fn recognize(text: &str) -> Result<ImportFormat, String> {
    match text.trim_start().chars().next() {
        Some('[') => return Ok(ImportFormat::Consul),
        Some('{') => {}
        Some(_) | None => return Ok(ImportFormat::Env),
    }
    let Fields(fields) = json(text)?;
    let is_of_etcd = |(name, value): &(String, Box<RawValue>)| {
        name == "header" && value.get().starts_with('{') && value.get().contains("\"revision\"")
    };
    Ok(match fields {
        _ if fields.iter().any(|it| it.0 == EXPORT_FIELD) => ImportFormat::Export,
        _ if fields.iter().any(is_of_etcd) => ImportFormat::Etcd,
        _ => ImportFormat::Json,
    })
}

fn json<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    serde_json::from_str(text).map_err(|error| {
        let reason = error.to_string();
        // These two quote the value.
        let is_value = reason.starts_with("invalid type") || reason.starts_with("invalid value");
        match reason.rsplit_once(", expected ").filter(|_| is_value) {
            Some((_, expected)) => format!("expected {expected}"),
            None if reason.starts_with("missing field `flags`") => format!(
                "a JSON array must come from `consul kv export`, and this one does not: {reason}"
            ),
            None => format!("invalid JSON: {reason}"),
        }
    })
}

fn bytes_of(value: Option<Base64>) -> Bytes {
    value.map(|it| it.0).unwrap_or_default()
}

fn exported(entry: ExportedEntry) -> Result<Item, String> {
    let key = &entry.key;
    let value = match (entry.value, entry.base64) {
        (Some(text), None) => text.into(),
        (None, Some(bytes)) => bytes.0,
        _ => return Err(about(key, "it needs either value or base64")),
    };
    let place = || {
        let table = TableName::new(&entry.table)?;
        table.lasting()?;
        Ok::<_, networkdb::NameError>(Place {
            network: NetworkId::new(&entry.network)?,
            network_id: entry.network_id.as_ref().map(NetworkId::new).transpose()?,
            table,
        })
    };
    let expires = entry.expires.as_deref().map(humantime::parse_rfc3339);
    let expires = expires.transpose();
    Ok(Item {
        place: Some(place().map_err(|error| about(key, error))?),
        is_owned: !entry.lasting,
        expires: expires.map_err(|_| about(key, "expires must be like 2030-01-31T12:00:00Z"))?,
        ..Item::new(key, value)?
    })
}

/// Returns a string as its text, and any other value as its JSON.
fn field((key, value): &(String, Box<RawValue>)) -> Result<Item, String> {
    match value.get() {
        "null" => Err(about(
            key,
            "null is no value; remove the key, or write \"\"",
        )),
        text if text.starts_with('"') => {
            Item::new(key, json::<String>(text).map_err(|it| about(key, it))?)
        }
        other => Item::new(key, other.to_owned()),
    }
}

fn etcd(dump: EtcdDump) -> Result<Vec<Item>, String> {
    let (count, dumped) = (dump.count, dump.kvs.len());
    if count > dumped {
        return Err(format!(
            "it has only {dumped} of {count} keys; dump them without --limit and --count-only"
        ));
    }
    if dumped > 0 && dump.kvs.iter().all(|it| it.value.is_none()) {
        return Err("it has no values; dump the keys without --keys-only".to_owned());
    }
    let item = |it: EtcdEntry| {
        let key = str::from_utf8(&it.key.0);
        let key = key.map_err(|_| format!("key {} is not UTF-8", show::text(&it.key.0)))?;
        Ok(Item {
            is_owned: it.lease != 0,
            ..Item::new(key, bytes_of(it.value))?
        })
    };
    dump.kvs.into_iter().map(item).collect()
}

/// Reads a `.env` file. Programs disagree about variables and about quotes inside a value, so those are refused.
fn env(text: &str) -> Result<Vec<Item>, String> {
    let line_of = |rest: &str| text[..text.len() - rest.len()].matches('\n').count() + 1;
    let mut rest = text;
    let mut items = Vec::new();
    for pair in dotenvy::from_read_iter(text.as_bytes()) {
        let (key, value) = pair.map_err(|error| {
            let dotenvy::Error::LineParse(part, _) = error else {
                return error.to_string();
            };
            let line = line_of(&rest[rest.find(&part).unwrap_or(0)..]);
            format!("line {line} is not like KEY=VALUE; a key has only letters, digits, _ and .; {QUOTE_IT}, and end none with a backslash")
        })?;
        let written = assigned(rest, &key).unwrap_or(rest);
        rest = after_literal(written, &value).ok_or_else(|| {
            let line = line_of(written);
            format!("line {line}: programs read the value of {key} differently; {QUOTE_IT}")
        })?;
        items.push(Item::new(&key, value)?);
    }
    Ok(items)
}

const QUOTE_IT: &str = "put a value with spaces, $, #, quotes or backslashes in single quotes";

/// Returns the text after the next `KEY=` that begins a line.
fn assigned<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    let starts = text.match_indices('\n').map(|(at, _)| at + 1);
    [0].into_iter().chain(starts).find_map(|at| {
        let line = text[at..].trim_start();
        let exported = line.strip_prefix("export").map(str::trim_start);
        let mut after = [Some(line), exported].into_iter().flatten();
        after.find_map(|it| it.strip_prefix(key)?.trim_start().strip_prefix('='))
    })
}

/// Returns the text after a value, if the text begins with that very value, bare or in quotes.
fn after_literal<'a>(text: &'a str, value: &str) -> Option<&'a str> {
    let escaped = value.replace('\\', "\\\\").replace('"', "\\\"");
    let escaped = escaped.replace('\n', "\\n").replace('$', "\\$");
    let trimmed = text.trim_start_matches([' ', '\t']);
    let bare = if value.is_empty() { text } else { trimmed };
    let forms = [
        trimmed.strip_prefix(&format!("'{value}'")),
        trimmed.strip_prefix(&format!("\"{value}\"")),
        trimmed.strip_prefix(&format!("\"{escaped}\"")),
        bare.strip_prefix(value),
    ];
    forms.into_iter().flatten().find(|rest| {
        let line = rest.lines().next().unwrap_or_default();
        line.trim().is_empty() || line.starts_with([' ', '\t']) && line.trim().starts_with('#')
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the entries as `KEY=VALUE`, with a star before owned ones, or the error.
    fn read(text: &str) -> String {
        let show = |it: &Item| {
            let star = if it.is_owned { "*" } else { "" };
            format!("{star}{}={}", it.key, String::from_utf8_lossy(&it.value))
        };
        match parse(text, None) {
            Ok((items, _)) => Vec::from_iter(items.iter().map(show)).join("|"),
            Err(error) => format!("error: {error}"),
        }
    }

    #[test]
    fn each_format_gives_its_values() {
        for (text, expected) in [
            (
                "# c\nA=1\n\nexport B = two # c\nC=\nD= # c",
                "A=1|B=two|C=|D=",
            ),
            (
                "A='a $b \"c\"'\nB=\"x\\ny\"\nC=a#b",
                "A=a $b \"c\"|B=x\ny|C=a#b",
            ),
            (
                "A=\"one\nB=two\"\nB=3\nexport=4",
                "A=one\nB=two|B=3|export=4",
            ),
            (
                r#"{"a": "x\ty", "n": 1.10, "o": {"b": [true]}, "header": "h"}"#,
                "a=x\ty|n=1.10|o={\"b\": [true]}|header=h",
            ),
            (
                r#"{"header":{"revision":7},"kvs":[{"key":"L2E=","value":"MQ=="},{"key":"L2I=","lease":7}],"count":2}"#,
                "/a=1|*/b=",
            ),
            (r#"{"header":{"revision":7}}"#, ""),
            (
                r#"[{"key":"a/","flags":0,"value":""},{"key":"a/b","flags":0,"value":"MQ=="}]"#,
                "a/=|a/b=1",
            ),
        ] {
            assert_eq!(read(text), expected, "{text}");
        }
    }

    #[test]
    fn ambiguous_or_incomplete_file_is_refused_without_its_values() {
        for (text, start) in [
            (" \n", "it is empty"),
            ("A=1\nB=secret$HOME", "line 2: programs read the value of B"),
            ("A=\"${secret}\"", "line 1: programs read"),
            ("A= $secret", "line 1: programs read"),
            ("A={\"secret\":1}", "line 1: programs read"),
            ("A=#secret", "line 1: programs read"),
            ("A=1\n\nB=a secret", "line 3 is not like KEY=VALUE"),
            ("A=1\nA=secret", "key A: the file has it twice"),
            (r#"{"a":1,"a":"secret"}"#, "key a: the file has it twice"),
            (r#"{"a":null}"#, "key a: null is no value"),
            (r#"{"":"secret"}"#, "key \"\": key is empty"),
            (r#"{"networkdb_entries":["secret"]}"#, "expected struct"),
            (r#"{"networkdb_entries":["#, "invalid JSON: EOF"),
            (
                r#"[{"key":"a","value":"secretAA"}]"#,
                "a JSON array must come",
            ),
            (
                r#"{"header":{"revision":1},"count":3}"#,
                "it has only 0 of 3",
            ),
            (
                r#"{"header":{"revision":1},"kvs":[{"key":"YQ=="}]}"#,
                "it has no values",
            ),
        ] {
            let error = read(text);
            assert!(error.starts_with(&format!("error: {start}")), "{error}");
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
