//! The file of `networkdb export` and `networkdb apply`. The types here have the form that `export` prints. `spellings`
//! reads all forms into them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use base::quote::shorten;
use base::secret::{SECRET_REFUSED, has_secret};
use daemon::api::definitions::EndpointMode;
use daemon::api::networks::{NetworkDetails, NetworkRequest};
use daemon::api::services::ServiceDetails;
use ipnet::IpNet;
use libnetwork::model::services::{
    self, Check, Port, PortRule, Selection, parse_ports, ports_text,
};
use libnetwork::{Name, Subnets};
use overlay_sync::Vni;
use overlay_sync::model::isolation::Isolation;
use overlay_sync::model::record::PortConfig;
use serde::de::IgnoredAny;
use serde::{Deserialize as _, Serialize};

use crate::commands::input::read_text;
/// Limit on the size of a file.
const BYTES_MAX: usize = 8 << 20;
/// Limit on the number of networks in a file.
const NETWORKS_MAX: usize = 4_096;

/// Limit on the ports and ranges that a service lists, counting duplicates.
const LISTED_MAX: usize = 100_000;

/// Limit on the length of an error that quotes the file.
const ERROR_MAX: usize = 400;

/// An example value for each key that takes a list or a map. An error about such a key shows the example.
const FORMS: [(&str, &str); 16] = [
    ("networks", "[{name: app}]"),
    ("services", "[{name: web, network: app}]"),
    ("subnets", "[10.9.0.0/24]"),
    ("subnet", "10.9.0.0/24"),
    ("ip_ranges", "[10.9.0.128/25]"),
    ("ip_range", "10.9.0.128/25"),
    ("gateways", "[10.9.0.1]"),
    ("gateway", "10.9.0.1"),
    ("aux_addresses", "{router: 10.9.0.2}"),
    ("config", "[{subnet: 10.9.0.0/24}]"),
    ("labels", "{team: shop}"),
    ("discovery_prefixes", "[traefik.]"),
    ("aliases", "[www]"),
    ("alias", "[www]"),
    ("ports", "[\"8080:80\"]"),
    ("publish", "[\"8080:80\"]"),
];

/// The contents of the file: networks and services.
#[derive(Debug, Default, Serialize)]
pub(super) struct File {
    pub(super) networks: Vec<Network>,
    pub(super) services: Vec<Service>,
}

/// A network of the cluster.
#[derive(Debug, Serialize)]
pub(super) struct Network {
    pub(super) name: Name,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) subnets: Option<Subnets>,
    /// True if the network must have an IPv4 subnet even if `subnets` lacks one, false if it must not.
    #[serde(rename = "enable_ipv4", skip_serializing_if = "Option::is_none")]
    pub(super) ipv4: Option<bool>,
    /// The same for IPv6.
    #[serde(rename = "enable_ipv6", skip_serializing_if = "Option::is_none")]
    pub(super) ipv6: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) vni: Option<Vni>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) mtu: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) internal: bool,
    /// True if the network is encrypted. If absent, a new network follows the cluster's default, and an existing
    /// network stays as it is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) encrypted: Option<bool>,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) swarm: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) multicast: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) discovery: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) discovery_prefixes: Vec<String>,
    /// The isolation mode. If absent, an existing network keeps its mode.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) isolated: Option<Isolation>,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) ip_ranges: Vec<IpNet>,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) gateways: Vec<IpAddr>,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) aux_addresses: BTreeMap<String, IpAddr>,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) labels: BTreeMap<String, String>,
}

/// A service.
#[derive(Debug, Serialize)]
pub(super) struct Service {
    pub(super) name: Name,
    pub(super) network: Name,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) endpoint_mode: EndpointMode,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) vip: Option<IpAddr>,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) aliases: Vec<Name>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) ports: Vec<Ports>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) check: Option<Check>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) scheduler: Option<String>,
}

/// An item of a service's `ports`: a text in the format of `--publish`, or one port as an object of the API.
#[derive(Debug, PartialEq, Serialize)]
#[serde(untagged)]
pub(super) enum Ports {
    Text(String),
    Full(PortConfig),
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl File {
    /// Reads a file, or standard input for `-`.
    pub(super) fn read(path: &Path) -> Result<Self, String> {
        let text = read_text(path, BYTES_MAX);
        Self::parse(&text.map_err(|error| error.to_string())?)
    }

    pub(super) fn parse(text: &str) -> Result<Self, String> {
        // Blank the lines that start with `//`. A JSON string cannot span lines, so these lines are comments.
        let lines = text.lines().map(|it| {
            if it.trim_start().starts_with("//") {
                ""
            } else {
                it
            }
        });
        let json = Vec::from_iter(lines).join("\n");
        let text = if json.trim_start().starts_with('{') {
            &json
        } else {
            text
        };
        let is_refused = |line: &str| !line.trim_start().starts_with('#') && has_secret(line);
        if let Some(at) = text.lines().position(is_refused) {
            return Err(format!("line {} {SECRET_REFUSED}", at + 1));
        }
        let file = match text.trim_start().starts_with('{') {
            // JSON with a trailing comma or with `#` comments is invalid as JSON, but can be parsed as YAML.
            true if serde_json::from_str::<IgnoredAny>(text).is_ok() => match Self::from_json(text)
            {
                // Only the parser of YAML can read a number as it is written, as the value of a label needs it.
                Err(error) if error.contains("expected a string") => Self::from_yaml(text),
                read => read,
            },
            true | false => Self::from_yaml(text),
        };
        let file = file.map_err(|error| shorten(&error, ERROR_MAX).into_owned())?;
        match file.networks.len() > NETWORKS_MAX {
            true => Err(format!("a file has at most {NETWORKS_MAX} networks")),
            false => Ok(file),
        }
    }

    fn from_json(text: &str) -> Result<Self, String> {
        let mut json = serde_json::Deserializer::from_str(text);
        serde_path_to_error::deserialize(&mut json).map_err(|it| it.to_string())
    }

    fn from_yaml(text: &str) -> Result<Self, String> {
        let is_comment = |line: &str| {
            ["//", "/*"]
                .iter()
                .any(|it| line.trim_start().starts_with(it))
        };
        // Refuse `//` and `/*` comments, because YAML would read them as the start of the next key.
        if let Some(at) = text.lines().position(is_comment) {
            return Err(format!("line {}: a comment begins with #", at + 1));
        }
        let options = serde_saphyr::options! {
            with_snippet: false,
            reject_unsupported_tags: true,
            // Many services may share one YAML anchor, so turn off the parser's limit on aliases per anchor. The other
            // limits still apply.
            budget: serde_saphyr::budget! { enforce_alias_anchor_ratio: false },
        };
        let mut track = serde_path_to_error::Track::new();
        let file = serde_saphyr::with_deserializer_from_str_with_options(text, options, |yaml| {
            Option::<Self>::deserialize(serde_path_to_error::Deserializer::new(yaml, &mut track))
        });
        let file = file.map_err(|error| {
            let reason = error.render_with_formatter(&serde_saphyr::UserMessageFormatter);
            with_key(&track.path().to_string(), &reason)
        })?;
        file.ok_or_else(|| {
            "it is empty; expected `networks` or `services`, as `networkdb export` prints them"
                .to_owned()
        })
    }

    pub(super) fn to_yaml(&self) -> anyhow::Result<String> {
        // Avoid block scalars, because a line of their text could be mistaken for a comment when the file is read.
        let options = serde_saphyr::ser_options! { prefer_block_scalars: false };
        Ok(serde_saphyr::to_string_with_options(self, options)?)
    }
}

/// Adds the path of the key to a YAML error, and an example value if [`FORMS`] has one.
fn with_key(path: &str, reason: &str) -> String {
    let reason = reason
        .replace("sequence start", "a list")
        .replace("mapping start", "a map")
        .replace("u32", "a whole number");
    let path = path.strip_suffix(".?").unwrap_or(path);
    let key = path.rsplit('.').next().and_then(|it| it.split('[').next());
    // Only the errors of the parser lack advice.
    let key = key.filter(|_| reason.contains("invalid"));
    match FORMS.iter().find(|(name, _)| Some(*name) == key) {
        Some((name, form)) => format!("{path}: {reason}; the form is {name}: {form}"),
        None if [".", "?"].contains(&path) => reason,
        None => format!("{path}: {reason}"),
    }
}

impl Network {
    /// Returns the request that creates this network.
    pub(super) fn request(&self) -> NetworkRequest {
        let mut request = NetworkRequest::new(self.name.clone(), self.vni, self.subnets);
        request.mtu = self.mtu;
        request.internal = self.internal;
        request.labels.clone_from(&self.labels);
        request.ip_ranges = self.ip_ranges.clone();
        request.gateways = self.gateways.clone();
        request.aux_addresses.clone_from(&self.aux_addresses);
        request.swarm = self.swarm;
        request.encrypted = self.encrypted == Some(true);
        request.multicast = self.multicast;
        request.discovery = self.discovery;
        request
            .discovery_prefixes
            .clone_from(&self.discovery_prefixes);
        request.isolated = self.isolated.unwrap_or_default();
        request
    }
}

impl From<&NetworkDetails> for Network {
    fn from(details: &NetworkDetails) -> Self {
        Self {
            name: details.name.clone(),
            subnets: Some(details.subnets),
            ipv4: None,
            ipv6: None,
            vni: details.vni,
            mtu: details.mtu,
            internal: details.internal,
            encrypted: details.encrypted.then_some(true),
            swarm: details.swarm_name.is_some(),
            multicast: details.multicast,
            discovery: details.discovery,
            discovery_prefixes: details.discovery_prefixes.clone(),
            isolated: Some(details.isolated).filter(|it| !it.is_off()),
            ip_ranges: details.ip_ranges.clone(),
            gateways: details.gateways.clone(),
            aux_addresses: details.aux_addresses.clone(),
            labels: details.labels.clone(),
        }
    }
}

impl Service {
    pub(super) fn new(details: &ServiceDetails, network: Name) -> Self {
        let ports = details.ports.chunks(1).map(|port| {
            let text = ports_text(port);
            match parse_ports(&text).is_ok_and(|parsed| parsed == port) {
                true => Ports::Text(text),
                false => Ports::Full(port[0].clone()),
            }
        });
        Self {
            name: details.name.clone(),
            endpoint_mode: details
                .vip
                .map_or(EndpointMode::Dnsrr, |_| EndpointMode::Vip),
            vip: details.vip,
            aliases: details.aliases.clone(),
            ports: ports
                .chain(
                    details
                        .port_rules
                        .iter()
                        .map(|it| Ports::Text(it.to_string())),
                )
                .collect(),
            scheduler: details.selection().map(|it| it.name().to_owned()),
            check: details.check.clone(),
            network,
        }
    }

    pub(super) fn scheduler(&self) -> Result<Selection, String> {
        self.scheduler
            .as_deref()
            .map_or(Ok(Selection::default()), str::parse)
    }

    pub(super) fn ports(&self) -> Result<services::Ports, String> {
        let mut rules = Vec::new();
        for ports in &self.ports {
            match ports {
                Ports::Text(text) => {
                    let parsed = text.parse::<services::Ports>();
                    rules.extend(parsed.map_err(|it| it.to_string())?.to_rules());
                }
                Ports::Full(port) => rules.push(PortRule::from(Port {
                    addresses: None,
                    config: port.clone(),
                })),
            }
            if rules.len() > LISTED_MAX {
                return Err("it lists too many ports".to_owned());
            }
        }
        services::Ports::of_rules(rules).map_err(|it| it.to_string())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn yaml_keeps_texts_that_look_like_numbers_and_switches() {
        let yaml = "# ours\nnetworks:\n- name: no\n  mtu: '1400'\n  internal: yes\n  labels: {version: 1.10, id: 007, on: off}\n\
            services:\n- &ssh {name: ssh, network: no, ports: [22:22]}\n- <<: *ssh\n  name: 1e3\n";
        let expected = json!({
            "networks": [{"name": "no", "mtu": 1400, "internal": true, "labels": {"version": "1.10", "id": "007", "on": "off"}}],
            "services": [{"name": "ssh", "network": "no", "ports": ["22:22"]}, {"name": "1e3", "network": "no", "ports": ["22:22"]}],
        });
        for text in [
            yaml.to_owned(),
            format!("// why\n{expected}"),
            format!("{expected:#}").replace(",\n", ", # why\n"),
        ] {
            assert_eq!(json!(File::parse(&text).unwrap()), expected);
        }
    }

    #[test]
    fn exported_yaml_is_read_as_it_was() {
        let texts = json!({"a": "1.10", "b": "no", "c": "", "d": "~", "e": "x: y # z\n\n// w\n", "on": "22:22"});
        let services = json!([{"name": "007", "network": "no", "ports": ["22:22", "53:53/udp"]}]);
        let expected = json!({"networks": [{"name": "no", "subnets": ["10.9.0.0/24"], "labels": texts}], "services": services});
        let yaml = File::parse(&expected.to_string())
            .unwrap()
            .to_yaml()
            .unwrap();
        assert!(yaml.starts_with("networks:\n"), "{yaml}");
        assert_eq!(json!(File::parse(&yaml).unwrap()), expected);
    }

    #[test]
    fn error_in_yaml_names_the_key_and_its_form() {
        for (text, key, form) in [
            (
                "networks:\n- name: a\n  gateways: [10.9.0.0/24]",
                "networks[0].gateways[0]: ",
                "gateways: [10.9.0.1]",
            ),
            (
                "networks:\n  app:\n    labels: true",
                "networks.app.labels: ",
                "labels: {team: shop}",
            ),
        ] {
            let error = File::parse(text).unwrap_err();
            assert!(error.starts_with(key) && error.ends_with(form), "{error}");
        }
    }

    #[test]
    fn key_without_items_is_empty() {
        let file = File::parse("networks:\n- name: a\n  labels:\n  # b: c\nservices:\n");
        let expected = json!({"networks": [{"name": "a"}], "services": []});
        assert_eq!(json!(file.unwrap()), expected);
    }

    #[test]
    fn no_part_of_a_file_is_dropped() {
        for (text, reason) in [
            ("# nothing\n", "empty"),
            ("networks: []\nnetworks: []", "line 2"),
            ("networks: []\n---\nservices: []", "document"),
            ("networks:\n- name: a\n  subnett: x", "`subnett`"),
            (
                "{\n/* why */\n\"networks\": []}",
                "line 2: a comment begins with #",
            ),
            ("{\"networks\": []} {\"services\": []}", "line 1"),
            ("{\"networks\": [{\"name\": \"a\"}", "line 1"),
        ] {
            let error = File::parse(text).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
