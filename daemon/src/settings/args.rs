//! Flags of `networkdb agent`, which are also the keys of its config file.
//!
//! A field is empty if its flag was not given. The code that reads the field applies the default.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU16;
use std::path::PathBuf;

use clap::ValueEnum;
use clap::builder::BoolishValueParser;
use libnetwork::hosts::membership::address::Wanted;
use networkdb::{NetworkId, NodeName};
use overlay_sync::model::network::NetworkConfig;
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use super::memory::MemoryMax;
use super::values::{TimeSpan, lenient};

/// Port of the diagnostic server if only its other settings are given.
const DIAGNOSTIC_PORT: u16 = 2_000;

/// Flags of `networkdb agent`. All except `config` are also keys of its config file.
#[derive(Clone, Debug, Default, clap::Args, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct AgentArgs {
    /// JSON config file with flag names as keys, for example {"network-diagnostic-port": 2000}. Flags override the file
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    pub(crate) config: Option<PathBuf>,
    /// Directory that preserves the identity of this host and its entries across restarts [default: none, each start creates a new identity]
    #[arg(long, value_name = "DIR")]
    pub(crate) state_dir: Option<PathBuf>,
    /// Id of this host, unique in the cluster [default: from the state directory, else random]
    #[arg(long, value_name = "ID")]
    pub(crate) node_id: Option<NodeName>,
    /// Host name to report [default: host name of the system]
    #[arg(long, value_name = "NAME")]
    pub(crate) hostname: Option<String>,
    /// Name of the cluster; hosts of different clusters reject each other [default: default]
    #[arg(long, value_name = "NAME")]
    pub(crate) cluster: Option<String>,
    /// Listen address for gossip [default: 0.0.0.0 or :: with keys or --insecure-gossip, else 127.0.0.1]
    #[arg(long, value_name = "IP")]
    pub bind_addr: Option<IpAddr>,
    /// UDP and TCP port for gossip; 0 selects a free port [default: 7946]
    #[arg(long, value_name = "PORT")]
    #[serde(deserialize_with = "lenient")]
    pub(crate) bind_port: Option<u16>,
    /// Address or DNS name at which other hosts reach this host, or the interface or subnet that has it. With --state-dir the agent keeps using
    /// that address until the host loses it [default: the listen address; for 0.0.0.0 that of the default route]
    #[arg(long, value_name = "IP|NAME|INTERFACE|CIDR")]
    pub advertise_addr: Option<Wanted>,
    /// Hosts through which to join the cluster; retried until one responds [default port: that of --bind-port, then 7946]
    #[arg(long, value_name = "HOST[:PORT],...", value_delimiter = ',')]
    #[serde(deserialize_with = "join_list")]
    pub join: Vec<String>,
    /// Found a new cluster if no host of --join answers. Otherwise the tables wait for one
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    #[serde(deserialize_with = "lenient")]
    pub(crate) new_cluster: Option<bool>,
    /// Network to attach to at start; can be repeated
    #[arg(long, value_name = "NID")]
    #[serde(deserialize_with = "network_list")]
    pub(crate) network: Vec<NetworkId>,
    /// File of gossip keys, one per line: 16, 24 or 32 bytes in base64. The first encrypts, all decrypt; see `networkdb
    /// keygen`
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// Allow unencrypted gossip on addresses other than loopback
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    #[serde(deserialize_with = "lenient")]
    pub(crate) insecure_gossip: Option<bool>,
    /// For autoscaling: the cluster removes this host after ten minutes down. It rejoins if it was only unreachable
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    #[serde(deserialize_with = "lenient")]
    pub(crate) ephemeral: Option<bool>,
    /// Protocol timing: a crashed host is detected within 4 s (default) or 2 s (fast), or later for slow links (wan)
    /// [default: default]
    #[arg(long)]
    #[serde(deserialize_with = "lenient")]
    pub(crate) preset: Option<Preset>,
    /// Memory that the tables may use: bytes, a size such as 512M or 1.5G, or a share of the machine's memory or the cgroup's
    /// limit with %. Writes that exceed it are refused. Should be equal on all hosts [default: 25%]
    #[arg(long, value_name = "SIZE")]
    pub(crate) memory_max: Option<MemoryMax>,
    /// Listen address of the diagnostic server [default: 127.0.0.1]
    #[arg(long, value_name = "IP")]
    pub(crate) diagnostic_addr: Option<IpAddr>,
    /// Unix socket of the diagnostic server [default: /run/networkdb/networkdb.sock for root, else
    /// $XDG_RUNTIME_DIR/networkdb.sock]
    #[arg(long, value_name = "PATH")]
    pub diagnostic_socket: Option<PathBuf>,
    /// Port of the diagnostic server; 0 selects a free port [default: 2000 if its address, tokens or TLS are set, else closed]
    #[arg(long, value_name = "PORT")]
    #[serde(deserialize_with = "lenient")]
    pub network_diagnostic_port: Option<u16>,
    /// File of bearer tokens, one per line; each diagnostic request must present one
    #[arg(long, value_name = "FILE")]
    pub(crate) diagnostic_token_file: Option<PathBuf>,
    /// File of bearer tokens that can only read, for example for Prometheus; each diagnostic request must present a token of either file
    #[arg(long, value_name = "FILE")]
    pub(crate) diagnostic_read_token_file: Option<PathBuf>,
    /// Certificate of the diagnostic server, PEM; enables TLS
    #[arg(long, value_name = "FILE")]
    pub(crate) diagnostic_tls_cert: Option<PathBuf>,
    /// Private key of the diagnostic server, PEM
    #[arg(long, value_name = "FILE")]
    pub(crate) diagnostic_tls_key: Option<PathBuf>,
    /// Certificate authorities for client certificates, PEM; each diagnostic client must present one
    #[arg(long, value_name = "FILE")]
    pub(crate) diagnostic_tls_client_ca: Option<PathBuf>,
    /// Name that diagnostic requests may use for this host in addition to its addresses; can be repeated
    #[arg(long, value_name = "NAME")]
    #[serde(deserialize_with = "text_list")]
    pub(crate) diagnostic_host: Vec<String>,
    /// Clients that may change data at the diagnostic port without a token or client certificate. `root`: root on loopback, including
    /// containers on the host network. `socket`: none, so use the Unix socket [default: socket, or root without a data path]
    #[arg(long, value_name = "WHO")]
    #[serde(deserialize_with = "lenient")]
    pub(crate) diagnostic_changes: Option<DiagnosticChanges>,
    /// Reject diagnostic requests that change data
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    #[serde(deserialize_with = "lenient")]
    pub(crate) diagnostic_read_only: Option<bool>,
    /// Allow a diagnostic server without tokens and client certificates on addresses other than loopback
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    #[serde(deserialize_with = "lenient")]
    pub(crate) diagnostic_insecure: Option<bool>,
    /// Program the VXLAN data path of the attached networks into the kernel: devices, forwarding rows, neighbours. Needs root
    /// [default: off]
    #[arg(long)]
    #[serde(deserialize_with = "lenient")]
    pub(crate) data_path: Option<Switch>,
    /// Tunnel endpoint address (VTEP) of this host [default: the advertised address]
    #[arg(long, value_name = "IP")]
    pub(crate) data_path_addr: Option<IpAddr>,
    /// UDP port for VXLAN; must be the same on all hosts [default: 4789]
    #[arg(long, value_name = "PORT")]
    #[serde(deserialize_with = "lenient")]
    pub(crate) data_path_port: Option<NonZeroU16>,
    /// UDP port of WireGuard, which carries the encrypted networks; may differ between hosts [default: 4788]
    #[arg(long, value_name = "PORT")]
    #[serde(deserialize_with = "lenient")]
    pub(crate) wireguard_port: Option<NonZeroU16>,
    /// Make every new network of the cluster encrypted, at once; false turns that off, and the cluster stores that choice [default: as the cluster has chosen, else encrypted]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    #[serde(deserialize_with = "lenient")]
    pub(crate) encrypted: Option<bool>,
    /// With false, this host neither relays the traffic of others nor uses a relay. True also lets reachable hosts use relays if
    /// their cluster has not turned that on
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    #[serde(deserialize_with = "lenient")]
    pub(crate) relay: Option<bool>,
    /// Translate VIPs at connect time and receive TCP with BPF. Backends then see the address of the client, and a new firewall rule
    /// does not cut open connections [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    #[serde(deserialize_with = "lenient")]
    pub(crate) fast_path: Option<bool>,
    /// Obey the networkdb.* labels of images, with which an image can open ports and join services [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    #[serde(deserialize_with = "lenient")]
    pub(crate) image_labels: Option<bool>,
    /// Prints nothing. False marks an unencrypted cluster as its operator's choice
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    #[serde(deserialize_with = "lenient")]
    pub(crate) print_token: Option<bool>,
    /// Probe the other hosts through the tunnels; needs CAP_NET_RAW [default: on]
    #[arg(long)]
    #[serde(deserialize_with = "lenient")]
    pub(crate) data_path_probe: Option<Switch>,
    /// Longest time to wait for the records of other hosts after a start, in seconds or as in 1m30s; until then nothing is
    /// removed from the kernel [default: 60]
    #[arg(long, value_name = "DURATION")]
    pub(crate) data_path_hold: Option<TimeSpan>,
    /// Directory of the network namespaces. A change cuts off the containers, and the systemd units need the default [default: /run/networkdb/netns]
    #[arg(long, value_name = "DIR")]
    pub data_path_dir: Option<PathBuf>,
    /// Load balancer for services; auto selects IPVS if available, else nftables [default: auto]
    #[arg(long)]
    #[serde(deserialize_with = "lenient")]
    pub(crate) load_balancer: Option<LoadBalancer>,
    /// Longest time to keep connections to an endpoint that is no longer ready, in seconds or as in 1m30s [default: no limit]
    #[arg(long, value_name = "DURATION")]
    pub(crate) drain_time: Option<TimeSpan>,
    /// Create devices compatible with SYSTEM (MAC learning, miss notifications)
    #[arg(long, value_name = "SYSTEM")]
    #[serde(deserialize_with = "lenient")]
    pub(crate) compat: Option<Compat>,
    /// Layouts of networks by network id; only in the config file, for example {"overlay-networks": {"NID": {"segments":
    /// [{"vni": 4097, "subnets": ["10.0.1.0/24"]}]}}}
    #[arg(skip)]
    pub(crate) overlay_networks: BTreeMap<NetworkId, NetworkConfig>,
    /// Minimum level of log lines [default: info]
    #[arg(long)]
    #[serde(deserialize_with = "lenient")]
    pub(crate) log_level: Option<LogLevel>,
    /// Format of log lines [default: text]
    #[arg(long)]
    #[serde(deserialize_with = "lenient")]
    pub(crate) log_format: Option<LogFormat>,
    /// Not a setting. The output of `config get` contains this member; see [`printed`](super::printed).
    #[arg(skip)]
    #[serde(skip_serializing)]
    pub(crate) checksums_of_unset_values: Option<String>,
}

/// Protocol timing.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Preset {
    #[default]
    Default,
    Fast,
    Wan,
}

/// Turns a feature on or off.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Switch {
    #[default]
    Off,
    On,
}

/// Clients without credentials that may change data.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum DiagnosticChanges {
    Root,
    Socket,
}

/// Load balancer for services.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum LoadBalancer {
    #[default]
    Auto,
    Ipvs,
    Nftables,
    Off,
}

/// System with which devices are compatible.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Compat {
    Docker,
}

/// Minimum level of log lines.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum LogLevel {
    Error,
    Warn,
    #[default]
    Info,
    Debug,
    Trace,
}

/// Format of log lines.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum LogFormat {
    #[default]
    Text,
    Json,
}

impl AgentArgs {
    /// Replaces missing values with those of the config file.
    pub(crate) fn or(self, file: Self) -> Self {
        fn list<T>(flags: Vec<T>, file: Vec<T>) -> Vec<T> {
            if flags.is_empty() { file } else { flags }
        }
        Self {
            config: self.config,
            state_dir: self.state_dir.or(file.state_dir),
            node_id: self.node_id.or(file.node_id),
            hostname: self.hostname.or(file.hostname),
            cluster: self.cluster.or(file.cluster),
            bind_addr: self.bind_addr.or(file.bind_addr),
            bind_port: self.bind_port.or(file.bind_port),
            advertise_addr: self.advertise_addr.or(file.advertise_addr),
            join: list(self.join, file.join),
            new_cluster: self.new_cluster.or(file.new_cluster),
            network: list(self.network, file.network),
            key_file: self.key_file.or(file.key_file),
            insecure_gossip: self.insecure_gossip.or(file.insecure_gossip),
            preset: self.preset.or(file.preset),
            memory_max: self.memory_max.or(file.memory_max),
            diagnostic_addr: self.diagnostic_addr.or(file.diagnostic_addr),
            diagnostic_socket: self.diagnostic_socket.or(file.diagnostic_socket),
            network_diagnostic_port: self
                .network_diagnostic_port
                .or(file.network_diagnostic_port),
            diagnostic_token_file: self.diagnostic_token_file.or(file.diagnostic_token_file),
            diagnostic_read_token_file: self
                .diagnostic_read_token_file
                .or(file.diagnostic_read_token_file),
            diagnostic_tls_cert: self.diagnostic_tls_cert.or(file.diagnostic_tls_cert),
            diagnostic_tls_key: self.diagnostic_tls_key.or(file.diagnostic_tls_key),
            diagnostic_tls_client_ca: self
                .diagnostic_tls_client_ca
                .or(file.diagnostic_tls_client_ca),
            diagnostic_host: list(self.diagnostic_host, file.diagnostic_host),
            diagnostic_changes: self.diagnostic_changes.or(file.diagnostic_changes),
            diagnostic_read_only: self.diagnostic_read_only.or(file.diagnostic_read_only),
            diagnostic_insecure: self.diagnostic_insecure.or(file.diagnostic_insecure),
            data_path: self.data_path.or(file.data_path),
            data_path_addr: self.data_path_addr.or(file.data_path_addr),
            data_path_port: self.data_path_port.or(file.data_path_port),
            wireguard_port: self.wireguard_port.or(file.wireguard_port),
            encrypted: self.encrypted.or(file.encrypted),
            fast_path: self.fast_path.or(file.fast_path),
            image_labels: self.image_labels.or(file.image_labels),
            print_token: self.print_token.or(file.print_token),
            relay: self.relay.or(file.relay),
            ephemeral: self.ephemeral.or(file.ephemeral),
            data_path_hold: self.data_path_hold.or(file.data_path_hold),
            data_path_dir: self.data_path_dir.or(file.data_path_dir),
            data_path_probe: self.data_path_probe.or(file.data_path_probe),
            load_balancer: self.load_balancer.or(file.load_balancer),
            drain_time: self.drain_time.or(file.drain_time),
            compat: self.compat.or(file.compat),
            overlay_networks: file.overlay_networks,
            log_level: self.log_level.or(file.log_level),
            log_format: self.log_format.or(file.log_format),
            checksums_of_unset_values: None,
        }
    }

    /// Returns the files of keys, tokens and certificates.
    pub(crate) fn secret_files(&self) -> impl Iterator<Item = &PathBuf> {
        self.key_file.iter().chain(self.diagnostic_files())
    }

    /// Returns the files with the tokens and certificates of the diagnostic server.
    fn diagnostic_files(&self) -> impl Iterator<Item = &PathBuf> {
        let all = [
            &self.diagnostic_token_file,
            &self.diagnostic_read_token_file,
            &self.diagnostic_tls_cert,
            &self.diagnostic_tls_key,
            &self.diagnostic_tls_client_ca,
        ];
        all.into_iter().flatten()
    }

    /// Returns the path of the Unix socket, or `None` if no default applies.
    pub(crate) fn diagnostic_socket(&self) -> Option<PathBuf> {
        self.diagnostic_socket
            .clone()
            .or_else(diagnostic::default_socket)
    }

    /// Returns the clients that may change data at the diagnostic port without credentials.
    #[must_use]
    pub fn diagnostic_changes(&self) -> DiagnosticChanges {
        self.diagnostic_changes
            .unwrap_or(match self.data_path.unwrap_or_default() {
                Switch::On => DiagnosticChanges::Socket,
                Switch::Off => DiagnosticChanges::Root,
            })
    }

    /// Returns true if a setting is given that makes sense only with a diagnostic port.
    pub(crate) fn implies_diagnostic_port(&self) -> bool {
        self.diagnostic_addr.is_some() || self.diagnostic_files().next().is_some()
    }

    /// Returns the address of the diagnostic server, or `None` if it is off.
    #[must_use]
    pub fn diagnostic_addr(&self) -> Option<std::net::SocketAddr> {
        let ip = self.diagnostic_addr.unwrap_or(Ipv4Addr::LOCALHOST.into());
        let implied = self.implies_diagnostic_port().then_some(DIAGNOSTIC_PORT);
        let port = self.network_diagnostic_port.or(implied)?;
        Some((ip, port).into())
    }
}

/// Reads `"a,b"` or `["a", "b"]`.
fn join_list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let members = deserializer.deserialize_any(Texts)?;
    Ok(members
        .iter()
        .flat_map(|text| text.split(','))
        .map(str::to_owned)
        .collect())
}

/// Reads `"a"` or `["a", "b"]`.
fn text_list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    deserializer.deserialize_any(Texts)
}

/// Reads `"net1"` or `["net1", "net2"]`; a comma is part of the name.
fn network_list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<NetworkId>, D::Error> {
    let names = deserializer.deserialize_any(Texts)?;
    names
        .into_iter()
        .map(|name| NetworkId::new(name).map_err(serde::de::Error::custom))
        .collect()
}

/// Accepts a string or a list of strings.
struct Texts;

impl<'de> Visitor<'de> for Texts {
    type Value = Vec<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string or a list of strings")
    }

    fn visit_str<E>(self, text: &str) -> Result<Self::Value, E> {
        Ok(vec![text.to_owned()])
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        let mut texts = Vec::new();
        while let Some(text) = items.next_element()? {
            texts.push(text);
        }
        Ok(texts)
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    #[test]
    fn lists_accept_a_string_and_only_members_split_at_commas() {
        let text = r#"{"join": "a,b:1", "network": "n,1"}"#;
        let args: AgentArgs = serde_json::from_str(text).unwrap();
        assert_eq!(args.join, ["a", "b:1"]);
        assert_eq!(args.network, [NetworkId::new("n,1").unwrap()]);
        let text = r#"{"join": ["a", "b"], "network": []}"#;
        let args: AgentArgs = serde_json::from_str(text).unwrap();
        assert_eq!(args.join, ["a", "b"]);
        assert!(args.network.is_empty());
    }

    #[test]
    fn flag_can_disable_insecure_gossip() {
        let parse = |flag| {
            let command = AgentArgs::augment_args(clap::Command::new("agent"));
            let flags =
                AgentArgs::from_arg_matches(&command.get_matches_from(["agent", flag])).unwrap();
            let file = AgentArgs {
                insecure_gossip: Some(true),
                ..AgentArgs::default()
            };
            flags.or(file).insecure_gossip
        };
        assert_eq!(parse("--insecure-gossip"), Some(true));
        assert_eq!(parse("--insecure-gossip=false"), Some(false));
    }
}
