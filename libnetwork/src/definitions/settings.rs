//! The settings of a network, as commands [merge](crate::changes) them.

use std::collections::BTreeMap;

use serde_json::Value;

use super::features::{DISCOVERY, MULTICAST};
use super::isolation::ISOLATED;
use super::{DEFAULT_MTU, NetworkDefinition, OPTIONS};
use crate::changes::Mergeable;

impl Mergeable for NetworkDefinition {
    fn settings(&self) -> BTreeMap<String, String> {
        let labels = self.labels.iter();
        let labels = labels.map(|(name, value)| (format!("label {name}"), value.clone()));
        // Encryption is no option that a command could take back.
        let mut options = self.unknown.get(OPTIONS).cloned();
        options
            .iter_mut()
            .filter_map(Value::as_object_mut)
            .for_each(|it| drop(it.remove("encrypted")));
        let others = [
            ("MTU", self.mtu.map(|it| it.to_string())),
            ("internal", self.internal.then(|| "true".to_owned())),
            ("options", options.map(|it| it.to_string())),
            (MULTICAST, self.has_multicast().then(|| "on".to_owned())),
            (
                DISCOVERY,
                self.unknown.get(DISCOVERY).map(ToString::to_string),
            ),
            (ISOLATED, self.chosen_isolation().map(|it| it.to_string())),
            ("name in swarm", self.swarm().map(|it| it.name.to_string())),
            ("encryption", self.is_encrypted().then(|| "on".to_owned())),
        ];
        let others = others.into_iter();
        labels
            .chain(others.filter_map(|(name, value)| Some((name.to_owned(), value?))))
            .collect()
    }

    fn copy_setting(&mut self, name: &str, from: &Self) {
        let mut copy_field = |field: &str| {
            self.unknown.remove(field);
            self.unknown.extend(
                from.unknown
                    .get(field)
                    .map(|it| (field.to_owned(), it.clone())),
            );
        };
        match name {
            "MTU" => {
                copy_field(DEFAULT_MTU);
                self.mtu = from.mtu;
            }
            "internal" => self.internal = from.internal,
            "options" => copy_field(OPTIONS),
            MULTICAST | DISCOVERY | ISOLATED => copy_field(name),
            "name in swarm" | "encryption" => self.inherit(from),
            _ => {
                let label = name.strip_prefix("label ").unwrap_or_default();
                self.labels.remove(label);
                self.labels.extend(
                    from.labels
                        .get(label)
                        .map(|it| (label.to_owned(), it.clone())),
                );
            }
        }
    }

    fn is_implicit(&self) -> bool {
        false
    }

    /// Containers may use it, and their hosts would define it again.
    fn outlives_removal(&self) -> bool {
        true
    }

    fn inherit(&mut self, earlier: &Self) {
        let swarm = earlier.swarm().filter(|_| self.swarm().is_none());
        *self = self.clone().with_swarm(swarm.as_ref());
        if earlier.is_encrypted() && !self.is_encrypted() {
            // Encryption leaves less room.
            let room = earlier.mtu.or(earlier.default_mtu());
            self.mtu = self.mtu.map(|own| room.map_or(own, |room| own.min(room)));
            *self = self.clone().with_default_mtu(room).encrypted_if(true);
        }
    }

    fn fields(&self) -> &BTreeMap<String, Value> {
        &self.unknown
    }

    fn fields_mut(&mut self) -> &mut BTreeMap<String, Value> {
        &mut self.unknown
    }
}
