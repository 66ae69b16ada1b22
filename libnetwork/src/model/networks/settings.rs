//! A table of the settings of a network, with one row per setting. The rows drive merging, comparing, and the advice to
//! the operator.
//!
//! A new setting touches these seven files, apart from its effect, its tests and the manual:
//!
//! | file | gets |
//! |---|---|
//! | `libnetwork/src/model/networks/options.rs` | the field |
//! | `libnetwork/src/model/networks/record.rs` | its name in the record |
//! | `libnetwork/src/model/networks/settings.rs` | the row, and the driver option for engines |
//! | `daemon/src/api/networks.rs` | the members of the API |
//! | `agent/src/commands/args/networks.rs` | the flag |
//! | `agent/src/commands/network.rs` | the flag's way into the request, and the line of `inspect` |
//! | `agent/src/commands/definitions/file.rs` | the key for `apply` and `export` |
//!
//! If a host of the last release must not ignore the setting, it also needs a capability in
//! `libnetwork/src/hosts/list.rs`.

use std::collections::BTreeMap;

use overlay_sync::model::isolation::Isolation;
use serde_json::json;

use super::options::PREFIXES;
use super::record::{DEFAULT_MTU, DISCOVERY, ENCRYPTED, ISOLATED, MULTICAST, OPTIONS, SWARM};
use super::{NetworkDefinition, NetworkOptions};
use crate::model::changes::{Difference, Mergeable, Set};
use crate::model::unknown::copy_entry;

/// The driver options that [`NetworkOptions::read_feature`] follows, for messages.
pub const FEATURE_OPTIONS: &str = "isolated, multicast, discovery and discovery-prefix";

/// The start of a label's name in changes and in differences.
const LABEL: &str = "label ";

/// The key of the setting that keeps containers from the outside.
const INTERNAL: &str = "internal";

/// One setting of a network.
#[doc(hidden)]
#[derive(Debug)]
pub struct Setting {
    /// The name of the setting in gossiped changes and in reported faults. It must be the same in all releases.
    name: &'static str,
    /// The name in files and in the API.
    pub key: &'static str,
    /// The field of the record that stores the setting. A later release can put a value there that this release does
    /// not know.
    field: &'static str,
    /// A function that returns the `network update` flag for this setting. `None` if no flag can change the setting.
    pub flag: Option<fn(&NetworkDefinition) -> String>,
    /// The words that follow "network NAME exists" in the error for an existing network that lacks this setting. If the
    /// setting has a flag, the error continues with ", run: COMMAND".
    lack: &'static str,
    /// True for the MTU, `internal` and the labels. If a network exists with another MTU or other labels, the API
    /// accepts a request to create it, with a warning.
    pub is_basic: bool,
    /// Returns the value, `None` for the default.
    value: fn(&NetworkDefinition) -> Option<String>,
    /// The default, as differences show it.
    default: &'static str,
    /// Takes an existing network and a requested network. Returns true if the existing network satisfies the request,
    /// although the two have different values.
    satisfies: fn(&NetworkDefinition, &NetworkDefinition) -> bool,
    /// Copies the value from the second argument to the first.
    copy: fn(&mut NetworkDefinition, &NetworkDefinition),
}

/// The settings that a command turns on, and that need checks of their own.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default)]
pub struct Gains {
    pub(crate) swarm: bool,
    pub(crate) encryption: bool,
    pub(crate) isolation: bool,
}

/// The default values of a row's fields.
const USUAL: Setting = Setting {
    name: "",
    key: "",
    field: "",
    flag: None,
    lack: "with other settings; to change them",
    is_basic: false,
    value: |_| None,
    default: "false",
    satisfies: |_, _| false,
    copy: |_, _| {},
};

/// The row for all labels together. It is not in [`SETTINGS`], because each label merges on its own.
const LABELS: Setting = Setting {
    key: "labels",
    flag: Some(|_| "--label NAME=VALUE".to_owned()),
    is_basic: true,
    value: |it| (!it.labels.is_empty()).then(|| json!(it.labels).to_string()),
    satisfies: |own, wanted| {
        let mut labels = wanted.labels.iter();
        labels.all(|(name, value)| own.labels.get(name) == Some(value))
    },
    ..USUAL
};

const SETTINGS: &[Setting] = &[
    Setting {
        name: "name in swarm",
        key: SWARM,
        value: |it| it.swarm.as_ref().map(|it| it.name.to_string()),
        satisfies: |own, _| own.swarm.is_some(),
        copy: NetworkDefinition::inherit,
        ..USUAL
    },
    Setting {
        name: "encryption",
        key: ENCRYPTED,
        flag: Some(|_| "--encrypted".to_owned()),
        lack: "and is not encrypted; to change that",
        value: |it| switch(it.options.encrypted),
        copy: NetworkDefinition::inherit,
        ..USUAL
    },
    Setting {
        name: "MTU",
        key: "mtu",
        field: DEFAULT_MTU,
        flag: Some(|it| format!("--mtu {}", it.mtu.unwrap_or_default())),
        is_basic: true,
        value: |it| it.mtu.map(|it| it.to_string()),
        default: "(none)",
        satisfies: |own, wanted| own.common_mtu() == wanted.mtu,
        copy: |to, from| {
            to.mtu = from.mtu;
            to.recorded_mtu = from.recorded_mtu;
        },
        ..USUAL
    },
    Setting {
        name: "internal",
        key: INTERNAL,
        lack: "and is not internal",
        is_basic: true,
        value: |it| switch(it.internal),
        copy: |to, from| to.internal = from.internal,
        ..USUAL
    },
    Setting {
        name: OPTIONS,
        key: "address options",
        field: OPTIONS,
        lack: "with other ranges, gateways or auxiliary addresses",
        value: |it| {
            it.options
                .has_fixed()
                .then(|| json!(it.options).to_string())
        },
        satisfies: |own, wanted| own.options.has_addresses_of(&wanted.options, own.subnets),
        copy: |to, from| to.options.copy_fixed(&from.options),
        ..USUAL
    },
    Setting {
        name: ISOLATED,
        key: ISOLATED,
        field: ISOLATED,
        flag: Some(|it| format!("--isolated={}", it.options.isolated)),
        value: |it| it.chosen_isolation().map(|it| it.to_string()),
        satisfies: |own, wanted| own.options.isolated >= wanted.options.isolated,
        copy: |to, from| {
            to.options.isolated = from.options.isolated;
            to.was_isolated = from.was_isolated;
        },
        ..USUAL
    },
    Setting {
        name: MULTICAST,
        key: MULTICAST,
        field: MULTICAST,
        flag: Some(|_| "--multicast".to_owned()),
        value: |it| switch(it.has_multicast()),
        copy: |to, from| to.options.multicast = from.options.multicast,
        ..USUAL
    },
    Setting {
        name: DISCOVERY,
        key: DISCOVERY,
        field: DISCOVERY,
        flag: Some(|it| match has_default_prefixes(it) {
            true => "--discovery".to_owned(),
            false => "--discovery-prefix PREFIX".to_owned(),
        }),
        value: |it| {
            let prefixes = it.options.discovery.clone();
            let prefixes = prefixes.map(|it| Vec::from_iter(it).join(", "));
            prefixes.or(it.unknown.text(DISCOVERY))
        },
        satisfies: |own, wanted| own.options.discovery.is_some() && has_default_prefixes(wanted),
        copy: |to, from| to.options.discovery.clone_from(&from.options.discovery),
        ..USUAL
    },
];

impl Setting {
    /// Returns true for the setting that makes a network available to swarm.
    pub(crate) fn is_swarm(&self) -> bool {
        self.key == SWARM
    }

    /// Returns true for the setting that keeps containers from the outside.
    pub(crate) fn is_internal(&self) -> bool {
        self.key == INTERNAL
    }
}

impl NetworkOptions {
    /// Follows a driver option of an engine, such as `multicast=true`. Returns false if it is none of [`FEATURE_OPTIONS`].
    #[doc(hidden)]
    pub fn read_feature(&mut self, name: &str, value: &str) -> Result<bool, String> {
        let is_on = || match value.trim().to_ascii_lowercase().as_str() {
            "" | "true" | "1" | "yes" | "on" => Ok(true),
            "false" | "0" | "no" | "off" => Ok(false),
            _ => Err(format!(
                "the option {name}={value:?} is neither true nor false"
            )),
        };
        let mut set = Ok(());
        match name.strip_prefix("networkdb.").unwrap_or(name) {
            MULTICAST => self.multicast = is_on()?,
            it if it.eq_ignore_ascii_case(ISOLATED) => {
                let mode = value.parse::<Isolation>();
                self.isolated = mode.map_err(|it| format!("the option {name}={value:?}: {it}"))?;
            }
            DISCOVERY => set = self.set_discovery(is_on()?, &[]),
            "discovery-prefix" => {
                let prefixes: Vec<String> = value.split(',').map(str::to_owned).collect();
                set = self.set_discovery(true, &prefixes);
            }
            _ => return Ok(false),
        }
        let set = set.and_then(|()| self.check_features());
        set.map(|()| true).map_err(|error| error.to_string())
    }
}

impl NetworkDefinition {
    /// Returns the settings that differ from their defaults.
    #[must_use]
    pub fn given(&self) -> Vec<&'static Setting> {
        let all = SETTINGS.iter().chain([&LABELS]);
        all.filter(|it| (it.value)(self).is_some()).collect()
    }

    /// Returns the settings of the request `wanted` that this network lacks. Default values in the request are ignored.
    #[must_use]
    pub fn unmet(&self, wanted: &Self) -> Vec<&'static Setting> {
        let mut unmet = wanted.given();
        unmet.retain(|it| (it.value)(self) != (it.value)(wanted) && !(it.satisfies)(self, wanted));
        unmet
    }

    /// Returns what this network gains if it becomes `after`.
    pub(crate) fn gains(&self, after: &Self) -> Gains {
        let unmet = self.unmet(after);
        let has = |key| unmet.iter().any(|it| it.key == key);
        Gains {
            swarm: has(SWARM),
            encryption: has(ENCRYPTED),
            isolation: has(ISOLATED),
        }
    }

    /// Tells the operator that this network lacks the `unmet` settings of a request, and what to do. Returns `None` if there are none.
    #[must_use]
    pub fn describe_unmet(&self, wanted: &Self, unmet: &[&Setting]) -> Option<String> {
        let name = &self.name;
        let mut flags = Vec::new();
        for setting in unmet {
            match setting.flag {
                Some(flag) => flags.push(flag(wanted)),
                None => {
                    let lack = setting.lack;
                    return Some(format!("network {name} exists {lack}; remove it first"));
                }
            }
        }
        let lack = unmet.first()?.lack;
        let flags = flags.join(" ");
        Some(format!(
            "network {name} exists {lack}, run: networkdb network update {name} {flags}"
        ))
    }

    /// Returns the settings that `network update` can change and in which `after` differs from this network.
    #[must_use]
    pub fn differences(&self, after: &Self) -> Vec<Difference> {
        let mut all = Vec::new();
        for setting in SETTINGS.iter().filter(|it| it.flag.is_some()) {
            let shown = |network| (setting.value)(network).unwrap_or(setting.default.to_owned());
            all.extend(Difference::new(setting.key, [shown(self)], [shown(after)]));
        }
        for name in Set::from_iter(self.labels.keys().chain(after.labels.keys()).cloned()) {
            let old = self.labels.get(&name);
            let new = after.labels.get(&name);
            all.extend(Difference::new(&format!("{LABEL}{name}"), old, new));
        }
        all
    }
}

impl Mergeable for NetworkDefinition {
    fn settings(&self) -> BTreeMap<String, String> {
        let labels = self.labels.iter();
        let labels = labels.map(|(name, value)| (format!("{LABEL}{name}"), value.clone()));
        let others = SETTINGS.iter();
        let others = others.filter_map(|it| Some((it.name.to_owned(), (it.value)(self)?)));
        labels.chain(others).collect()
    }

    fn copy_setting(&mut self, name: &str, from: &Self) {
        if let Some(label) = name.strip_prefix(LABEL) {
            copy_entry(&mut self.labels, label, &from.labels);
        } else if let Some(setting) = SETTINGS.iter().find(|it| it.name == name) {
            (setting.copy)(self, from);
            self.unknown.copy(setting.field, &from.unknown);
        }
    }

    fn is_implicit(&self) -> bool {
        false
    }

    /// Always true, because containers may still use the network, and their hosts would then restore the definition
    /// anyway.
    fn outlives_removal(&self) -> bool {
        true
    }

    /// Keeps encryption and the use by swarm from the earlier record, because neither can be turned off.
    fn inherit(&mut self, earlier: &Self) {
        self.swarm = self.swarm.take().or(earlier.swarm.clone());
        if earlier.options.encrypted && !self.options.encrypted {
            // Lower the MTU, because the headers of encryption leave less room for packets.
            let room = earlier.common_mtu();
            self.mtu = self.mtu.map(|own| room.map_or(own, |room| own.min(room)));
            self.recorded_mtu = room;
            self.options.encrypted = true;
        }
    }

    fn included(&mut self) -> &mut Option<Set> {
        &mut self.included
    }
}

/// Returns the value of a setting that is either on or off.
fn switch(is_on: bool) -> Option<String> {
    is_on.then(|| "true".to_owned())
}

fn has_default_prefixes(network: &NetworkDefinition) -> bool {
    network.options.discovery.iter().flatten().eq(PREFIXES)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::networks::tests::network;

    fn read(options: &[(&str, &str)]) -> Result<NetworkOptions, String> {
        let mut read = NetworkOptions::default();
        for (name, value) in options {
            assert!(read.read_feature(name, value)?);
        }
        Ok(read)
    }

    #[test]
    fn driver_options_are_read_as_people_write_them() {
        let both = read(&[("multicast", "Yes"), ("networkdb.discovery", "")]).unwrap();
        assert!(both.multicast && both.discovery.unwrap().iter().eq(PREFIXES));
        let own = read(&[
            ("discovery-prefix", "caddy, traefik.*"),
            ("discovery", "true"),
        ]);
        assert!(
            own.unwrap()
                .discovery
                .unwrap()
                .iter()
                .eq(["caddy", "traefik."])
        );
        let neither = read(&[("multicast", "off"), ("discovery", "0")]);
        assert_eq!(neither, Ok(NetworkOptions::default()));
        assert!(read(&[("multicast", "maybe")]).is_err());
    }

    #[test]
    fn no_prefix_matches_all_labels() {
        for prefixes in ["", "*", "traefik.,", " ", "a b", "a*b"] {
            assert!(
                read(&[("discovery-prefix", prefixes)]).is_err(),
                "{prefixes}"
            );
        }
    }

    #[test]
    fn features_keep_the_id_and_survive_the_record() {
        let mut changed = network("app", 5_000, "10.0.0.0/24");
        let key = networkdb::Key::new(changed.id().as_str()).unwrap();
        changed.options = read(&[("multicast", ""), ("discovery", "")]).unwrap();
        let decoded = NetworkDefinition::decode(&key, &changed.encode()).unwrap();
        assert_eq!(decoded, changed);
    }

    #[test]
    fn request_is_met_by_a_network_that_has_at_least_its_settings() {
        let with = |options: &[_]| NetworkDefinition {
            options: read(options).unwrap(),
            ..network("app", 5_000, "10.0.0.0/24")
        };
        let custom = ("discovery-prefix", "caddy");
        for (own, wanted, flags) in [
            (
                &[("isolated", "true")][..],
                &[("isolated", "watch")][..],
                "",
            ),
            (
                &[("isolated", "watch")],
                &[("isolated", "true")],
                "--isolated=true",
            ),
            (&[("multicast", "")], &[], ""),
            (&[custom], &[("discovery", "")], ""),
            (&[("discovery", "")], &[custom], "--discovery-prefix PREFIX"),
            (
                &[],
                &[("multicast", ""), ("discovery", "")],
                "--multicast --discovery",
            ),
        ] {
            let own = with(own);
            let wanted = with(wanted);
            let advice = own.describe_unmet(&wanted, &own.unmet(&wanted));
            let advice = advice
                .as_deref()
                .and_then(|it| it.split_once("update app "));
            assert_eq!(advice.map_or("", |(_, flags)| flags), flags);
        }
    }
}
