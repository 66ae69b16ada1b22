//! The options of a network that can be turned on and off: multicast, discovery and [isolation](super::isolation).
//!
//! Each is a field of its own in the record. Earlier releases keep the first two, and ignore them.

use std::collections::BTreeSet;

use overlay_sync::Isolation;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::isolation::ISOLATED;
use super::{NetworkDefinition, NetworkOptions, OptionsError};

/// Fields of the record. The second one has the prefixes of the labels.
pub(super) const MULTICAST: &str = "multicast";
pub(super) const DISCOVERY: &str = "discovery";

/// Prefixes of the labels that discovery lists by default.
const PREFIXES: [&str; 2] = ["prometheus.", "traefik."];

/// Limits on the number of prefixes, and on the length of one.
pub(super) const PREFIXES_MAX: usize = 32;
const PREFIX_MAX: usize = 128;

impl NetworkDefinition {
    /// Returns true if multicast and broadcast reach the containers of all hosts.
    #[must_use]
    pub fn has_multicast(&self) -> bool {
        self.unknown.get(MULTICAST) == Some(&Value::Bool(true)) && !self.is_isolated()
    }

    /// Returns the prefixes of the labels that all hosts list, `None` if discovery is off.
    #[must_use]
    pub fn discovery(&self) -> Option<BTreeSet<String>> {
        BTreeSet::deserialize(self.unknown.get(DISCOVERY)?).ok()
    }

    /// Returns this definition with the features of some options.
    pub(crate) fn with_features(mut self, options: &NetworkOptions) -> Self {
        let multicast = options.multicast.then_some(Value::Bool(true));
        let discovery = options.discovery.as_ref().map(|it| json!(it));
        let has_mode = !options.isolated.is_off() || self.chosen_isolation().is_some();
        let mode = has_mode.then(|| options.isolated.into());
        for (field, value) in [
            (MULTICAST, multicast),
            (DISCOVERY, discovery),
            (ISOLATED, mode),
        ] {
            self.unknown.remove(field);
            self.unknown.extend(value.map(|it| (field.to_owned(), it)));
        }
        self
    }
}

impl NetworkOptions {
    /// Turns discovery on or off. Without `prefixes` it keeps those that it has, or gets the default ones.
    pub fn set_discovery(&mut self, is_on: bool, prefixes: &[String]) -> Result<(), OptionsError> {
        if prefixes.len() > PREFIXES_MAX {
            return Err(OptionsError::Prefixes);
        }
        let read = |text: &String| {
            let prefix = text.trim().trim_end_matches('*');
            let is_valid = (1..=PREFIX_MAX).contains(&prefix.len())
                && !prefix.contains(|it: char| {
                    it.is_whitespace() || it.is_control() || ",*=".contains(it)
                });
            is_valid
                .then(|| prefix.to_owned())
                .ok_or(OptionsError::Prefixes)
        };
        let given: BTreeSet<String> = prefixes.iter().map(read).collect::<Result<_, _>>()?;
        self.discovery = match (is_on, given.is_empty()) {
            (false, true) => None,
            (false, false) => return Err(OptionsError::PrefixesWithoutDiscovery),
            (true, true) => self
                .discovery
                .take()
                .or_else(|| Some(PREFIXES.map(String::from).into())),
            (true, false) => Some(given),
        };
        Ok(())
    }

    /// Follows a driver option of an engine, such as `multicast=true`. Returns false if it is none of these.
    #[doc(hidden)]
    pub fn read_feature(&mut self, name: &str, value: &str) -> Result<bool, String> {
        let is_on = || match value.trim().to_ascii_lowercase().as_str() {
            "" | "true" | "1" | "yes" | "on" => Ok(true),
            "false" | "0" | "no" | "off" => Ok(false),
            _ => Err(format!(
                "the option {name}={value:?} is neither true nor false"
            )),
        };
        let set = match name.strip_prefix("networkdb.").unwrap_or(name) {
            MULTICAST => {
                self.multicast = is_on()?;
                Ok(())
            }
            it if it.eq_ignore_ascii_case(ISOLATED) => {
                let mode = value.parse();
                self.isolated = mode.map_err(|it| format!("the option {name}={value:?}: {it}"))?;
                Ok(())
            }
            DISCOVERY => self.set_discovery(is_on()?, &[]),
            "discovery-prefix" => {
                let prefixes: Vec<String> = value.split(',').map(str::to_owned).collect();
                self.set_discovery(true, &prefixes)
            }
            _ => return Ok(false),
        };
        let set = set.and_then(|()| self.check_features());
        set.map(|()| true).map_err(|error| error.to_string())
    }

    /// Refuses features that exclude each other.
    #[doc(hidden)]
    pub fn check_features(&self) -> Result<(), OptionsError> {
        match self.multicast && !self.isolated.is_off() {
            true => Err(OptionsError::IsolatedMulticast),
            false => Ok(()),
        }
    }

    /// Returns the flag of `networkdb network update` for a feature that is `wanted`, and that these options lack.
    #[doc(hidden)]
    #[must_use]
    pub fn lacking_feature(&self, wanted: &Self) -> Option<&'static str> {
        match (&self.discovery, &wanted.discovery) {
            _ if wanted.isolated > self.isolated => match wanted.isolated == Isolation::Watch {
                true => Some("--isolated=watch"),
                false => Some("--isolated"),
            },
            _ if wanted.multicast && !self.multicast => Some("--multicast"),
            (None, Some(_)) => Some("--discovery"),
            (Some(own), Some(wanted)) if own != wanted && !wanted.iter().eq(PREFIXES) => {
                Some("--discovery-prefix PREFIX")
            }
            _ => None,
        }
    }

    /// Returns true if hosts of earlier releases would ignore multicast or discovery.
    pub(crate) fn has_features(&self) -> bool {
        self.multicast || self.discovery.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert!(
            !read(&[("multicast", "off"), ("discovery", "0")])
                .unwrap()
                .has_features()
        );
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
        let text = br#"{"name":"app","vni":5000,"subnets":["10.0.0.0/24"]}"#;
        let plain = NetworkDefinition::from_json(text).unwrap();
        let options = read(&[("multicast", ""), ("discovery", "")]).unwrap();
        let changed = plain.clone().with_options(&options).unwrap();
        let key = networkdb::Key::new(plain.id().as_str()).unwrap();
        let decoded = NetworkDefinition::decode(&key, &changed.encode()).unwrap();
        assert_eq!(decoded.options(), options);
        assert_eq!(decoded.with_features(&NetworkOptions::default()), plain);
    }
}
