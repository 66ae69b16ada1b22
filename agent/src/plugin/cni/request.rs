//! The environment and the configuration that a runtime passes, and the result that it expects.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use daemon::api::endpoints::AttachedEndpoint;
use daemon::api::plugins::NewPluggedEndpoint;
use daemon::engines::podman::network::{or_default, port_text};
use ipnet::IpNet;
use libnetwork::controller::PublishedPort;
use libnetwork::model::services::image::ImageLabels;
use libnetwork::model::services::is_own_label;
use overlay_sync::kernel::inventory::Inventory;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::containerd::Described;
use super::{Code, Error};
use crate::plugin::read_ports;

/// Limit on the id of a container, in bytes.
const CONTAINER_MAX: usize = 255;
/// Limit on the name of an interface, in bytes.
const INTERFACE_MAX: usize = 15;

/// The interface that a command is about.
#[derive(Debug, Default)]
pub(super) struct Target {
    pub(super) container: String,
    pub(super) interface: String,
    pub(super) namespace: PathBuf,
    /// The pairs in `CNI_ARGS`.
    args: BTreeMap<String, String>,
}

/// The configuration of the plugin, with what the runtime has added.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Config {
    pub(super) name: String,
    /// Name of the network in the cluster, if it differs from the name of this configuration.
    network: Option<String>,
    #[serde(default, deserialize_with = "or_default")]
    runtime_config: Runtime,
    #[serde(default, deserialize_with = "or_default")]
    args: Args,
    #[serde(default, deserialize_with = "or_default")]
    ipam: Map<String, Value>,
    #[serde(default, deserialize_with = "or_default")]
    prev_result: Outcome,
    /// The attachments that GC keeps. An absent list differs from `null`, which is how Go writes an empty list.
    #[serde(
        default,
        rename = "cni.dev/valid-attachments",
        deserialize_with = "present"
    )]
    valid: Option<Vec<Attachment>>,
    /// The attachments that GC keeps, under the member name that libcni 1.2 uses.
    #[serde(default, rename = "cni.dev/attachments", deserialize_with = "present")]
    earlier_valid: Option<Vec<Attachment>>,
    #[serde(flatten)]
    others: Map<String, Value>,
}

/// The arguments that the runtime passes for the plugin's capabilities, such as published ports.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Runtime {
    #[serde(deserialize_with = "or_default")]
    port_mappings: Vec<PortMapping>,
    aliases: Option<Aliases>,
    #[serde(deserialize_with = "or_default")]
    ips: Vec<String>,
    mac: Option<String>,
    #[serde(
        rename = "io.kubernetes.cri.pod-annotations",
        deserialize_with = "or_default"
    )]
    annotations: BTreeMap<String, String>,
}

/// A published port. containerd capitalizes the member names.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct PortMapping {
    #[serde(alias = "HostPort")]
    host_port: u16,
    #[serde(alias = "ContainerPort")]
    container_port: u16,
    #[serde(alias = "Protocol")]
    protocol: Option<String>,
    #[serde(default, rename = "hostIP", alias = "HostIP", alias = "hostIp")]
    host_ip: String,
}

#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum Aliases {
    /// One list, as in the CNI conventions.
    All(Vec<String>),
    /// A list for each network, as Podman writes the aliases.
    ByNetwork(BTreeMap<String, Option<Vec<String>>>),
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Args {
    cni: CommonArgs,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct CommonArgs {
    labels: Vec<Label>,
    ips: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct Label {
    key: String,
    value: String,
}

#[derive(Debug, Deserialize)]
struct Attachment {
    #[serde(rename = "containerID")]
    container: String,
    ifname: String,
}

/// The result of a plugin.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
struct Outcome {
    #[serde(deserialize_with = "or_default")]
    interfaces: Vec<Value>,
    #[serde(deserialize_with = "or_default")]
    ips: Vec<Value>,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    routes: Vec<Value>,
    #[serde(flatten)]
    others: Map<String, Value>,
}

/// Returns true for a member of the configuration that restricts access, in one of the reference plugins or as a flag of
/// `network create`.
fn restricts(key: &str, value: &Value) -> bool {
    let unset = [json!(null), json!(false), json!(0), json!(""), json!([])];
    match key.to_ascii_lowercase().as_str() {
        "ipmasq" | "icc" => *value == false,
        "ingresspolicy" => !unset.contains(value) && value != "open",
        "portisolation" | "macspoofchk" | "vlan" | "conditionsv4" | "conditionsv6" | "internal"
        | "isolated" | "isolate" | "encrypted" | "allow" => !unset.contains(value),
        _ => false,
    }
}

fn present<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<Vec<Attachment>>, D::Error> {
    or_default(from).map(Some)
}

impl Target {
    /// Reads the variables of the environment. DEL needs neither a namespace nor arguments.
    pub(super) fn from_env(is_running: bool) -> Result<Self, Error> {
        Self::read(|name| std::env::var(name).unwrap_or_default(), is_running)
    }

    fn read(variable: impl Fn(&str) -> String, is_running: bool) -> Result<Self, Error> {
        let checked = |name: &str, is_valid: &dyn Fn(&str) -> bool| {
            let value = variable(name);
            let problem = if value.is_empty() {
                "is missing"
            } else {
                "is not valid"
            };
            match is_valid(&value) {
                true => Ok(value),
                false => Err(Code::Environment.with(format!("{name} {problem}"))),
            }
        };
        let is_id = |text: &str| {
            let is_allowed = |it: char| it.is_ascii_alphanumeric() || "_.-".contains(it);
            text.starts_with(|it: char| it.is_ascii_alphanumeric())
                && text.chars().all(is_allowed)
                && text.len() <= CONTAINER_MAX
        };
        let is_interface = |text: &str| {
            let is_allowed = |it: char| !it.is_whitespace() && !"/:".contains(it);
            (1..=INTERFACE_MAX).contains(&text.len())
                && text.chars().all(is_allowed)
                && ![".", ".."].contains(&text)
        };
        let has_pairs =
            |text: &str| !is_running || text.split(';').all(|it| it.is_empty() || it.contains('='));
        let args = checked("CNI_ARGS", &has_pairs)?;
        let args = args.split(';').filter_map(|pair| pair.split_once('='));
        Ok(Self {
            container: checked("CNI_CONTAINERID", &is_id)?,
            interface: checked("CNI_IFNAME", &is_interface)?,
            namespace: checked("CNI_NETNS", &|path| !is_running || path.starts_with('/'))?.into(),
            args: args
                .filter(|(_, value)| !value.is_empty())
                .map(|(key, value)| (key.into(), value.into()))
                .collect(),
        })
    }
}

impl Runtime {
    fn ports(&self) -> Result<Vec<PublishedPort>, Error> {
        // Skip the mappings with host port 0, which Kubernetes uses for ports that are not published.
        let ports = self
            .port_mappings
            .iter()
            .filter(|it| it.host_port != 0)
            .map(|it| {
                let protocol = it
                    .protocol
                    .as_deref()
                    .filter(|it| !it.is_empty())
                    .unwrap_or("tcp")
                    .to_ascii_lowercase();
                port_text(
                    &it.host_ip,
                    (it.host_port.into(), it.container_port.into()),
                    &protocol,
                )
            });
        read_ports(ports).map_err(|error| Code::Config.with(error))
    }
}

impl Config {
    /// Returns the name of the network in the cluster.
    pub(super) fn network(&self) -> &str {
        self.network.as_ref().unwrap_or(&self.name)
    }

    /// Returns the request for the agent.
    pub(super) fn endpoint(
        &self,
        target: &Target,
        described: Described,
    ) -> Result<NewPluggedEndpoint, Error> {
        if !self.ipam.is_empty() {
            return Err(
                Code::Config.with("ipam: remove it, because the cluster assigns the addresses")
            );
        }
        if let Some((key, _)) = self.others.iter().find(|(key, it)| restricts(key, it)) {
            return Err(Code::Config.with(format!(
                "{key}: remove it, because it would have no effect; `networkdb network create` has --internal, --isolated and --encrypted"
            )));
        }
        let runtime = &self.runtime_config;
        let common = &self.args.cni;
        let mut new = NewPluggedEndpoint::default();
        new.network = self.network().to_owned();
        new.engine_network = self.name.clone();
        new.netns.clone_from(&target.namespace);
        let name = target.args.get("K8S_POD_NAME").cloned().or(described.name);
        new.names
            .push(name.unwrap_or_else(|| target.container.clone()));
        new.names
            .extend(target.args.get("NERDCTL_CNI_DHCP_HOSTNAME").cloned());
        let [job, group] = ["NOMAD_JOB_ID", "NOMAD_GROUP_NAME"].map(|it| target.args.get(it));
        let of_nomad = job.zip(group).map(|(job, group)| format!("{job}-{group}"));
        new.names.extend(of_nomad);
        new.names.extend(match &runtime.aliases {
            Some(Aliases::All(all)) => all.clone(),
            Some(Aliases::ByNetwork(all)) => {
                all.get(&self.name).cloned().flatten().unwrap_or_default()
            }
            None => Vec::new(),
        });
        let of_env = target
            .args
            .get("IP")
            .into_iter()
            .flat_map(|it| it.split(','));
        for text in runtime
            .ips
            .iter()
            .chain(&common.ips)
            .map(String::as_str)
            .chain(of_env)
        {
            let ip = text
                .parse::<IpAddr>()
                .or_else(|_| text.parse::<IpNet>().map(|it| it.addr()));
            new.ips.push(ip.map_err(|_| {
                Code::Config.with(format!("{:?} is not an IP address", format!("{text:.50}")))
            })?);
        }
        new.mac = runtime.mac.as_ref().or(target.args.get("MAC")).cloned();
        new.ports = runtime.ports()?;
        let labels = common
            .labels
            .iter()
            .map(|it| (it.key.clone(), it.value.clone()));
        let labels = labels
            .chain(runtime.annotations.clone())
            .chain(described.labels);
        new.labels = labels
            .filter(|(key, _)| is_own_label(key) || ImageLabels::matters(key))
            .collect();
        new.image = described.image;
        Ok(new)
    }

    /// Returns the result of ADD, which extends the result of the previous plugins. `before` and `after` are the
    /// container's interfaces and routes before and after the request to the agent.
    pub(super) fn result(
        &self,
        endpoint: &AttachedEndpoint,
        [before, after]: [&Inventory; 2],
        version: &str,
    ) -> Value {
        let mut result = self.prev_result.clone();
        let routes = after.routes.iter().filter(|it| !before.routes.contains(it));
        let mut add = |interface: Value, addresses: &[IpNet]| {
            for address in addresses {
                let mut ip = json!({"address": address, "interface": result.interfaces.len()});
                if version < "1.0.0" {
                    ip["version"] = json!(if address.addr().is_ipv4() { "4" } else { "6" });
                }
                let mut gateways = routes.clone().filter_map(|(_, gateway)| *gateway);
                if let Some(gateway) = gateways.find(|it| address.contains(it)) {
                    ip["gateway"] = json!(gateway);
                }
                result.ips.push(ip);
            }
            result.interfaces.push(interface);
        };
        // List our interface first, because runtimes take the first address as the container's address.
        let own =
            json!({"name": endpoint.interface, "mac": endpoint.mac, "sandbox": endpoint.netns});
        add(own, &endpoint.addresses);
        let is_new = |name: &str| {
            name != endpoint.interface && before.interfaces.iter().all(|it| it.name != name)
        };
        for other in after.interfaces.iter().filter(|it| is_new(&it.name)) {
            let mac = other.mac.to_string();
            add(
                json!({"name": other.name, "mac": mac, "sandbox": endpoint.netns}),
                &other.addresses,
            );
            if let Some((name, mac)) = &other.host_end {
                add(json!({"name": name, "mac": mac.to_string()}), &[]);
            }
        }
        result
            .routes
            .extend(routes.map(|(to, gateway)| match gateway {
                Some(gateway) => json!({"dst": to, "gw": gateway}),
                None => json!({"dst": to}),
            }));
        result
            .others
            .insert("cniVersion".to_owned(), json!(version));
        result.others.extend(
            endpoint
                .name_server
                .map(|it| ("dns".to_owned(), json!({"nameservers": [it]}))),
        );
        json!(result)
    }

    /// Returns the addresses of an interface in the result of ADD.
    pub(super) fn earlier_addresses(&self, interface: &str) -> impl Iterator<Item = IpNet> {
        let Outcome {
            interfaces, ips, ..
        } = &self.prev_result;
        let index = interfaces
            .iter()
            .position(|it| it["name"] == interface && it["sandbox"].is_string());
        let own = ips
            .iter()
            .filter(move |it| index.is_some_and(|index| it["interface"] == index));
        own.filter_map(|it| it["address"].as_str()?.parse().ok())
    }

    /// Returns the containers and interfaces that GC keeps.
    pub(super) fn valid_attachments(&self) -> Result<Vec<(&str, &str)>, Error> {
        let valid = self.valid.as_ref().or(self.earlier_valid.as_ref());
        let valid =
            valid.ok_or_else(|| Code::Config.with("cni.dev/valid-attachments is missing"))?;
        Ok(valid
            .iter()
            .map(|it| (it.container.as_str(), it.ifname.as_str()))
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(args: &str, runtime: &Value) -> NewPluggedEndpoint {
        let variables = [
            ("CNI_CONTAINERID", "7ecc"),
            ("CNI_IFNAME", "eth0"),
            ("CNI_NETNS", "/run/netns/a"),
            ("CNI_ARGS", args),
        ];
        let target = Target::read(|name| BTreeMap::from(variables)[name].to_owned(), true).unwrap();
        let config: Config =
            serde_json::from_value(json!({"name": "net1", "runtimeConfig": runtime})).unwrap();
        config.endpoint(&target, Described::default()).unwrap()
    }

    #[test]
    fn podman_names_its_container_in_the_arguments() {
        let runtime = json!({
            "aliases": {"net1": ["web"], "net2": ["other"], "net3": null},
            "portMappings": [{"hostPort": 53, "containerPort": 5353, "protocol": "udp", "hostIP": "127.0.0.1"}],
        });
        let new = endpoint(
            "IgnoreUnknown=1;K8S_POD_NAME=p2;MAC=02:42:aa:bb:cc:dd;IP=10.130.0.77",
            &runtime,
        );
        assert_eq!(new.names, ["p2", "web"]);
        assert_eq!(new.ports[0].to_string(), "127.0.0.1:53:5353/udp");
        assert_eq!(
            (new.ips[0].to_string().as_str(), new.mac.as_deref()),
            ("10.130.0.77", Some("02:42:aa:bb:cc:dd"))
        );
    }

    #[test]
    fn restriction_of_another_plugin_is_refused() {
        for (key, value, is_accepted) in [
            ("ipMasq", json!(false), false),
            ("ipMasq", json!(true), true),
            ("portIsolation", json!(true), false),
            ("isolated", json!("watch"), false),
            ("isolated", json!(false), true),
            ("conditionsV4", json!(["-s", "192.0.2.1"]), false),
            ("ingressPolicy", json!("same-bridge"), false),
            ("ingressPolicy", json!("open"), true),
            ("cniVersion", json!("1.0.0"), true),
        ] {
            let config: Config = serde_json::from_value(json!({"name": "a", key: value})).unwrap();
            let endpoint = config.endpoint(&Target::default(), Described::default());
            assert_eq!(endpoint.is_ok(), is_accepted, "{key}: {value}");
        }
    }

    #[test]
    fn pod_of_containerd_has_its_ports_and_annotations() {
        let runtime = json!({
            "io.kubernetes.cri.pod-annotations": {"networkdb.service": "web", "other": "x"},
            "portMappings": [
                {"HostPort": 8099, "ContainerPort": 80, "Protocol": "TCP", "HostIP": ""},
                {"HostPort": 0, "ContainerPort": 81, "Protocol": "tcp", "HostIP": ""},
            ],
        });
        let new = endpoint("", &runtime);
        assert_eq!(
            (new.names, new.ports),
            (vec!["7ecc".to_owned()], vec!["8099:80".parse().unwrap()])
        );
        assert_eq!(Vec::from_iter(new.labels.keys()), ["networkdb.service"]);
    }
}
