//! The record of a network, as all releases store it and gossip it. No other code knows its fields.
//!
//! The record has the six fields of release 86a5d80, and one more for each later setting. An earlier release keeps the
//! fields that it does not know, but ignores them. Where ignoring a field would be unsafe, the record is put in a
//! wrapper that earlier releases cannot read:
//!
//! * `{"encrypted": DEFINITION}`, because release 86a5d80 would carry the network in the clear.
//! * `{"isolated": RECORD}`, because releases before b3d71a64 would start open containers in the network. The
//!   network's changes have this wrapper too. Otherwise an earlier release would rebuild the record from the changes.

use std::collections::BTreeMap;

use networkdb::Key;
use overlay_sync::Vni;
use overlay_sync::model::isolation::Isolation;
use overlay_sync::model::network::NetworkConfigError;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Name, NetworkDefinition, NetworkOptions, OptionsError};
use crate::model::addresses::Subnets;
use crate::model::changes::INCLUDED;
use crate::model::unknown::{Fields, Unknown, present, read};

pub(super) const DEFAULT_MTU: &str = "default_mtu";
pub(super) const DISCOVERY: &str = "discovery";
pub(super) const ENCRYPTED: &str = "encrypted";
const FROM_ENGINE: &str = "from_engine";
pub(super) const ISOLATED: &str = "isolated";
pub(super) const MULTICAST: &str = "multicast";
pub(super) const OPTIONS: &str = "options";
pub(super) const SWARM: &str = "swarm";

/// The start of the wrapper for isolation.
const WRAPPER_START: &[u8] = b"{\"isolated\":";

/// The end of the wrapper for isolation.
const WRAPPER_END: &[u8] = b"}";

/// The stored form of a [`NetworkDefinition`].
#[derive(Deserialize, Serialize)]
pub(super) struct Record {
    /// The network's name.
    name: Name,
    /// VXLAN network identifier.
    vni: Vni,
    /// The network's subnets.
    subnets: Subnets,
    /// MTU of the containers, in bytes. Default: [`NetworkDefinition::default_mtu`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mtu: Option<u32>,
    /// Containers reach only each other, and nothing outside of the network.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    internal: bool,
    /// Labels of the operator.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    labels: BTreeMap<String, String>,
    /// The later settings, and fields that only later versions know. They are kept when the record is written again.
    #[serde(flatten)]
    unknown: BTreeMap<String, Value>,
}

/// Why a record is not a definition.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DefinitionError {
    /// The record is not JSON, or a field is missing or invalid.
    #[error("not a definition")]
    Json(#[from] serde_json::Error),
    /// The data path cannot use the network.
    #[error("unusable network")]
    Config(#[from] NetworkConfigError),
    /// The options do not fit the subnets.
    #[error("unusable options")]
    Options(#[from] OptionsError),
    /// The record is stored under the key of another definition.
    #[error("the key is not that of this definition")]
    Key,
}

/// The wrapper for encryption.
#[derive(Deserialize, Serialize)]
struct Wrapped<T> {
    encrypted: T,
}

impl NetworkDefinition {
    /// Decodes the record of a network. Any host may write anything into the table, so all fields are checked.
    pub fn decode(key: &Key, value: &[u8]) -> Result<Self, DefinitionError> {
        overlay_sync::model::work::count_decoded();
        let json = unwrapped(value).unwrap_or(value);
        let (record, is_wrapped): (Record, _) = match serde_json::from_slice(json) {
            Ok(plain) => (plain, false),
            Err(error) => {
                let wrapped: Wrapped<_> = serde_json::from_slice(json).map_err(|_| error)?;
                (wrapped.encrypted, true)
            }
        };
        if let Some(options) = record.unknown.get(OPTIONS) {
            NetworkOptions::deserialize(options)?.check(record.subnets)?;
        }
        let mut network = Self::from(record);
        network.options.encrypted |= is_wrapped;
        network.config()?;
        match network.id().as_str() == key.as_str() {
            true => Ok(network),
            false => Err(DefinitionError::Key),
        }
    }

    /// Encodes the value of the record. Its key is the id.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let json = match self.options.encrypted {
            true => serde_json::to_vec(&Wrapped { encrypted: self }),
            false => serde_json::to_vec(self),
        };
        let json = json.expect("texts and numbers are JSON");
        wrapped(json, self.is_isolated())
    }

    /// Returns the fields for the settings that release 86a5d80 lacks.
    fn later_fields(&self) -> Fields {
        let options = &self.options;
        present(json!({
            DEFAULT_MTU: self.recorded_mtu,
            DISCOVERY: options.discovery,
            ENCRYPTED: options.encrypted.then_some(true),
            FROM_ENGINE: self.is_from_engine.then_some(true),
            INCLUDED: self.included,
            ISOLATED: self.chosen_isolation(),
            MULTICAST: options.multicast.then_some(true),
            OPTIONS: options.has_fixed().then_some(options),
            SWARM: self.swarm,
        }))
    }
}

impl From<Record> for NetworkDefinition {
    fn from(record: Record) -> Self {
        let fields = record.unknown;
        let was_isolated = fields.contains_key(ISOLATED);
        // An unknown mode from a later release is treated as full isolation.
        let fallback = match was_isolated {
            true => Isolation::On,
            false => Isolation::Off,
        };
        let mut network = Self {
            name: record.name,
            vni: record.vni,
            subnets: record.subnets,
            mtu: record.mtu,
            internal: record.internal,
            labels: record.labels,
            options: NetworkOptions {
                encrypted: fields.contains_key(ENCRYPTED),
                multicast: read(&fields, MULTICAST).unwrap_or(false),
                discovery: read(&fields, DISCOVERY),
                isolated: read(&fields, ISOLATED).unwrap_or(fallback),
                ..read(&fields, OPTIONS).unwrap_or_default()
            },
            swarm: read(&fields, SWARM),
            is_from_engine: read(&fields, FROM_ENGINE).unwrap_or(false),
            recorded_mtu: read(&fields, DEFAULT_MTU),
            was_isolated,
            included: read(&fields, INCLUDED),
            unknown: Unknown::default(),
        };
        network.unknown = Unknown::new(fields, network.later_fields());
        network
    }
}

impl From<NetworkDefinition> for Record {
    fn from(network: NetworkDefinition) -> Self {
        let fields = network.later_fields();
        Self {
            name: network.name,
            vni: network.vni,
            subnets: network.subnets,
            mtu: network.mtu,
            internal: network.internal,
            labels: network.labels,
            unknown: network.unknown.add_to(fields),
        }
    }
}

/// Wraps the JSON if `is_isolated` is true, so that earlier releases cannot read the record of an isolated network.
pub(crate) fn wrapped(json: Vec<u8>, is_isolated: bool) -> Vec<u8> {
    match is_isolated {
        true => [WRAPPER_START, &json, WRAPPER_END].concat(),
        false => json,
    }
}

/// Reverses [`wrapped`], and returns `None` for other JSON.
pub(crate) fn unwrapped(json: &[u8]) -> Option<&[u8]> {
    json.strip_prefix(WRAPPER_START)?.strip_suffix(WRAPPER_END)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encrypted_network_is_stored_in_a_wrapper() {
        let text = br#"{"name":"app","vni":5000,"subnets":["10.0.0.0/24"]}"#;
        let plain: NetworkDefinition = serde_json::from_slice(text).unwrap();
        assert!(!plain.config().unwrap().encrypted);
        let mut encrypted = plain.clone();
        encrypted.options.encrypted = true;
        assert!(serde_json::from_slice::<Record>(&encrypted.encode()).is_err());
        let key = Key::new(plain.id().as_str()).unwrap();
        let decoded = NetworkDefinition::decode(&key, &encrypted.encode()).unwrap();
        assert!(decoded == encrypted && decoded.config().unwrap().encrypted);
    }

    #[test]
    fn value_of_a_later_release_stays_until_its_setting_changes() {
        let text = r#"{"name":"app","vni":5000,"subnets":["10.0.0.0/24"],"isolated":"strict"}"#;
        let mut network: NetworkDefinition = serde_json::from_str(text).unwrap();
        assert_eq!(network.options.isolated, Isolation::On);
        network.mtu = Some(1_400);
        assert_eq!(json!(network)["isolated"], "strict");
        network.options.isolated = Isolation::Watch;
        assert_eq!(json!(network)["isolated"], "watch");
    }
}
