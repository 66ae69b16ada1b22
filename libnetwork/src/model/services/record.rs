//! The record of a service, as all releases store it and gossip it. No other code knows its fields.
//!
//! The record has the five fields of release 86a5d80, and further fields for later settings. Two settings are each
//! stored in two fields:
//!
//! * Ports with an address and long ranges are in `port_rules`, and the others in `ports`.
//! * The scheduler `near` is a flag of its own, in addition to `scheduler`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use networkdb::{Key, NetworkId};
use overlay_sync::model::record::PortConfig;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Handover, Ports, Selection, ServiceDefinition};
use crate::model::changes::INCLUDED;
use crate::model::networks::{DefinitionError, Name};
use crate::model::unknown::{Fields, Unknown, present, read};

pub(super) const CHECK: &str = "check";
const FROM_LABELS: &str = "from_labels";
const HANDOVER: &str = "handover";
pub(super) const NEAR: &str = "near";
const PORT_RULES: &str = "port_rules";
pub(super) const SCHEDULER: &str = "scheduler";

/// The stored form of a [`ServiceDefinition`].
#[derive(Deserialize, Serialize)]
pub(super) struct Record {
    /// The service's network.
    network: NetworkId,
    /// The service's name.
    name: Name,
    /// Additional names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    aliases: Vec<Name>,
    /// Virtual IP. `None` if the service's names resolve to the addresses of its containers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    vip: Option<IpAddr>,
    /// Published ports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    ports: Vec<PortConfig>,
    /// Fields that only later versions know. They are kept when this version writes the record again.
    #[serde(flatten)]
    unknown: BTreeMap<String, Value>,
}

impl ServiceDefinition {
    /// Decodes the record of a service. Any host may write anything into the table, so all fields are checked.
    pub fn decode(key: &Key, value: &[u8]) -> Result<Self, DefinitionError> {
        overlay_sync::model::work::count_decoded();
        let service: Self = serde_json::from_slice(value)?;
        match service.key() == key.as_str() {
            true => Ok(service),
            false => Err(DefinitionError::Key),
        }
    }

    /// Encodes the value of the record.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("texts and numbers are JSON")
    }

    /// Returns the fields for the settings that release 86a5d80 lacks.
    fn later_fields(&self) -> Fields {
        let is_near = self.scheduler == Some(Selection::Near);
        present(json!({
            CHECK: self.check,
            FROM_LABELS: self.is_from_labels.then_some(true),
            HANDOVER: (self.handover != Handover::None).then_some(self.handover),
            INCLUDED: self.included,
            NEAR: is_near.then_some(true),
            PORT_RULES: (!self.ports.rules.is_empty()).then_some(&self.ports.rules),
            SCHEDULER: self.scheduler.filter(|_| !is_near),
        }))
    }
}

impl From<Record> for ServiceDefinition {
    fn from(record: Record) -> Self {
        let fields = record.unknown;
        let rules: Vec<Value> = read(&fields, PORT_RULES).unwrap_or_default();
        let rules = rules.into_iter().flat_map(serde_json::from_value);
        let is_near = read(&fields, NEAR).unwrap_or(false);
        let mut service = Self {
            network: record.network,
            name: record.name,
            aliases: record.aliases,
            vip: record.vip,
            ports: Ports {
                plain: record.ports,
                rules: rules.collect(),
            },
            scheduler: read(&fields, SCHEDULER).or(is_near.then_some(Selection::Near)),
            check: read(&fields, CHECK),
            is_from_labels: read(&fields, FROM_LABELS).unwrap_or(false),
            handover: read(&fields, HANDOVER).unwrap_or_default(),
            included: read(&fields, INCLUDED),
            unknown: Unknown::default(),
        };
        service.unknown = Unknown::new(fields, service.later_fields());
        service
    }
}

impl From<ServiceDefinition> for Record {
    fn from(service: ServiceDefinition) -> Self {
        let fields = service.later_fields();
        Self {
            network: service.network,
            name: service.name,
            aliases: service.aliases,
            vip: service.vip,
            ports: service.ports.plain,
            unknown: service.unknown.add_to(fields),
        }
    }
}
