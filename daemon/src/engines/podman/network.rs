//! Networks in the format of Podman's API and of netavark's plugins.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use libnetwork::engine::Settings;
use libnetwork::model::networks::FEATURE_OPTIONS;
use networkdb::NetworkId;
use serde::{Deserialize, Deserializer, Serialize};

use crate::engines::shared::first_address;

/// Name of our driver, and of the plugin's file.
pub(crate) const DRIVER: &str = "networkdb";

/// Option with the id of the network in the cluster.
const COPY_OF: &str = "networkdb.id";

/// Names of the option for the MTU: those of Podman and of Docker.
const MTU: [&str; 2] = ["mtu", "com.docker.network.driver.mtu"];

/// Option for encryption.
const ENCRYPTED: &str = "encrypted";

/// A network of Podman.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Network {
    pub name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub id: String,
    pub(crate) driver: String,
    #[serde(deserialize_with = "or_default")]
    pub subnets: Vec<Subnet>,
    pub ipv6_enabled: bool,
    pub(crate) internal: bool,
    pub(crate) dns_enabled: bool,
    #[serde(deserialize_with = "or_default")]
    labels: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_default")]
    options: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_default")]
    ipam_options: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_default", skip_serializing)]
    routes: Vec<serde::de::IgnoredAny>,
    #[serde(deserialize_with = "or_default", skip_serializing)]
    network_dns_servers: Vec<String>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Subnet {
    pub(crate) subnet: IpNet,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gateway: Option<IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease_range: Option<LeaseRange>,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct LeaseRange {
    start_ip: IpAddr,
    end_ip: IpAddr,
}

impl Network {
    /// Returns the Podman network that represents a network of the cluster on this host. Such a network is called a
    /// copy.
    pub fn copy(name: &str, id: &NetworkId, settings: &Settings) -> Self {
        let options = &settings.options;
        let subnets = settings.subnets.iter().map(|subnet| Subnet {
            subnet: *subnet,
            gateway: options
                .gateways
                .iter()
                .copied()
                .find(|ip| subnet.contains(ip)),
            lease_range: options
                .ranges
                .iter()
                .find(|it| subnet.contains(*it))
                .map(|range| LeaseRange {
                    start_ip: range.network(),
                    end_ip: range.broadcast(),
                }),
        });
        let mut shown = BTreeMap::from([(COPY_OF.to_owned(), id.to_string())]);
        shown.extend(settings.mtu.map(|mtu| (MTU[0].to_owned(), mtu.to_string())));
        shown.extend(
            options
                .encrypted
                .then(|| (ENCRYPTED.to_owned(), true.to_string())),
        );
        Self {
            name: name.to_owned(),
            driver: DRIVER.to_owned(),
            subnets: subnets.collect(),
            ipv6_enabled: settings.subnets.iter().any(|it| it.addr().is_ipv6()),
            internal: settings.internal,
            labels: settings.labels.clone(),
            options: shown,
            ..Self::default()
        }
    }

    /// Keeps Podman from assigning addresses. For a network with subnets, Podman accepts this setting only from a
    /// plugin.
    pub fn without_ipam(mut self) -> Self {
        self.ipam_options = [("driver".to_owned(), "none".to_owned())].into();
        self
    }

    /// Returns the id of the cluster network of which this network is a copy.
    pub fn copy_of(&self) -> Option<NetworkId> {
        NetworkId::new(self.options.get(COPY_OF)?.as_str()).ok()
    }

    /// Returns the settings of this network, and the reason if a cluster network cannot have them.
    pub fn settings(&self) -> (Settings, Option<String>) {
        let mut settings = Settings::default();
        settings.subnets = self.subnets.iter().map(|it| it.subnet.trunc()).collect();
        settings.subnets.sort();
        settings.internal = self.internal;
        settings.labels = self.labels.clone();
        let read = match self.driver == DRIVER {
            true => self
                .read_ranges(&mut settings)
                .and(self.read_options(&mut settings)),
            false => Ok(()),
        };
        (settings, read.err())
    }

    fn read_ranges(&self, settings: &mut Settings) -> Result<(), String> {
        let options = &mut settings.options;
        for Subnet {
            subnet,
            gateway,
            lease_range,
        } in &self.subnets
        {
            // Podman fills in the default gateway, so only another gateway counts as a setting.
            options
                .gateways
                .extend(gateway.filter(|ip| Some(*ip) != first_address(*subnet)));
            options
                .ranges
                .extend(lease_range.map(LeaseRange::prefix).transpose()?);
        }
        options.gateways.sort();
        options.ranges.sort();
        Ok(())
    }

    /// Reads the options. An option that restricts access is applied or refused, never ignored.
    fn read_options(&self, settings: &mut Settings) -> Result<(), String> {
        for (name, value) in &self.options {
            match (name.as_str(), value.to_ascii_lowercase().as_str()) {
                // `isolate` needs no action, because networks of the cluster never reach each other.
                (COPY_OF, _)
                | ("isolate", "true" | "1" | "strict" | "false" | "0")
                | (ENCRYPTED, "false" | "0") => {}
                (ENCRYPTED, "" | "true" | "1") => settings.options.encrypted = true,
                (name, text) if MTU.contains(&name) => {
                    let mtu = text
                        .trim()
                        .parse()
                        .map_err(|_| format!("{name}={value:?} is not a number"))?;
                    settings.mtu = Some(mtu).filter(|mtu| *mtu > 0);
                }
                _ if settings.options.read_feature(name, value)? => {}
                _ => {
                    return Err(format!(
                        "the option {name:?}={value:?} is not supported; there are mtu=BYTES, encrypted, {FEATURE_OPTIONS}"
                    ));
                }
            }
        }
        let ipam = self.ipam_options.get("driver").map_or("", String::as_str);
        let refused = if !["", "none", "host-local"].contains(&ipam) {
            "--ipam-driver is not supported: the cluster assigns the addresses"
        } else if !self.routes.is_empty() {
            "--route is not supported"
        } else if !self.network_dns_servers.is_empty() {
            "--dns is not supported for a network; give it to each container"
        } else {
            return Ok(());
        };
        Err(refused.to_owned())
    }
}

impl LeaseRange {
    /// Returns the prefix that covers exactly this range. Podman may leave the prefix's first address out of the range.
    fn prefix(self) -> Result<IpNet, String> {
        let Self { start_ip, end_ip } = self;
        let mut prefixes = std::iter::successors(Some(IpNet::from(end_ip)), IpNet::supernet);
        let is_it = |it: &IpNet| {
            it.broadcast() == end_ip
                && (it.network() == start_ip || first_address(*it) == Some(start_ip))
        };
        prefixes.find(is_it).ok_or_else(|| {
            format!("--ip-range {start_ip}-{end_ip} is not a prefix, such as 10.0.1.128/25")
        })
    }
}

/// Reads `null` as the default, because Go writes empty lists and maps that way.
pub fn or_default<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(
    from: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

/// Published ports of a container.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq)]
pub struct PortMapping {
    #[serde(default)]
    host_ip: String,
    host_port: u16,
    container_port: u16,
    /// One or several protocols, separated by commas.
    protocol: String,
    #[serde(default)]
    range: u16,
}

impl PortMapping {
    /// Returns each port of the mapping as text, such as `127.0.0.1:8080:80/tcp`.
    pub fn texts(&self) -> impl Iterator<Item = String> {
        let offsets = 0..u32::from(self.range.max(1));
        offsets.flat_map(move |offset| {
            let [from, to] = [self.host_port, self.container_port].map(|it| u32::from(it) + offset);
            self.protocol
                .split(',')
                .map(move |protocol| port_text(&self.host_ip, (from, to), protocol))
        })
    }
}

/// Returns a published port as text.
pub fn port_text(host_ip: &str, (from, to): (u32, u32), protocol: &str) -> String {
    match host_ip {
        "" => format!("{from}:{to}/{protocol}"),
        ip if ip.contains(':') => format!("[{ip}]:{from}:{to}/{protocol}"),
        ip => format!("{ip}:{from}:{to}/{protocol}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(mut network: Value) -> Result<Settings, String> {
        network["driver"] = json!(DRIVER);
        let (settings, refusal) = serde_json::from_value::<Network>(network)
            .unwrap()
            .settings();
        refusal.map_or(Ok(settings), Err)
    }

    fn with_range(start: &str, end: &str) -> Value {
        json!({"subnets": [{"subnet": "10.61.0.0/24", "gateway": "10.61.0.254", "lease_range": {"start_ip": start, "end_ip": end}}]})
    }

    #[test]
    fn copy_has_the_settings_of_its_network() {
        let mut network = with_range("10.61.0.129", "10.61.0.255");
        network["options"] = json!({"mtu": "1400", "encrypted": ""});
        network["labels"] = json!({"team": "red"});
        network["routes"] = Value::Null;
        let settings = read(network).unwrap();
        assert_eq!(settings.options.ranges, ["10.61.0.128/25".parse().unwrap()]);
        assert_eq!(
            (
                settings.mtu,
                settings.options.encrypted,
                settings.options.gateways.len()
            ),
            (Some(1400), true, 1)
        );
        let copy = Network::copy("app", &NetworkId::new("0123").unwrap(), &settings);
        assert_eq!(read(serde_json::to_value(copy).unwrap()), Ok(settings));
    }

    #[test]
    fn what_the_cluster_cannot_follow_is_refused_by_name() {
        for (network, reason) in [
            (with_range("10.61.0.10", "10.61.0.20"), "--ip-range"),
            (
                json!({"options": {"no_default_route": "true"}}),
                "no_default_route",
            ),
            (json!({"options": {"encrypted": "yes please"}}), "encrypted"),
            (json!({"options": {"mtu": "large"}}), "not a number"),
            (json!({"ipam_options": {"driver": "dhcp"}}), "--ipam-driver"),
            (json!({"routes": [{}]}), "--route"),
            (json!({"network_dns_servers": ["192.0.2.1"]}), "--dns"),
        ] {
            assert!(read(network).unwrap_err().contains(reason), "{reason}");
        }
    }

    #[test]
    fn mapping_has_each_port_of_each_protocol() {
        let mapping = json!({"host_ip": "fd00::1", "host_port": 53, "container_port": 5353, "protocol": "tcp,udp", "range": 2});
        let mapping: PortMapping = serde_json::from_value(mapping).unwrap();
        let texts: Vec<_> = mapping.texts().collect();
        assert_eq!(
            (texts.len(), texts[3].as_str()),
            (4, "[fd00::1]:54:5354/udp")
        );
    }
}
