//! The endpoints `/config` and `/logs`: the settings of the agent and its recent log lines.
//!
//! The settings are a separate struct of names, addresses and file paths, so that a new field cannot expose a secret by
//! accident.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::sync::Arc;

use base::secret::hide_secrets;
use diagnostic::{Extras, Reply, Route};
use libnetwork::hosts::membership::address::Wanted;
use networkdb::NetworkId;
use overlay_sync::model::network::NetworkConfig;
use parking_lot::Mutex;
use serde::Serialize;

use crate::process::recent::Recent;
use crate::settings::args::{
    AgentArgs, Compat, DiagnosticChanges, LoadBalancer, LogFormat, LogLevel, Preset, Switch,
};
use crate::settings::memory::MemoryMax;
use crate::settings::values::TimeSpan;

/// Path of the recent log lines.
pub const LOGS: &str = "/logs";

/// Path of the settings.
pub const CONFIG: &str = "/config";

/// Settings of an agent without secrets: files are shown by path.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct PublicSettings {
    config: Option<PathBuf>,
    state_dir: Option<PathBuf>,
    node_id: Option<String>,
    hostname: Option<String>,
    cluster: Option<String>,
    bind_addr: Option<IpAddr>,
    bind_port: Option<u16>,
    advertise_addr: Option<Wanted>,
    join: Vec<String>,
    new_cluster: bool,
    network: Vec<NetworkId>,
    insecure_gossip: bool,
    preset: Preset,
    memory_max: MemoryMax,
    log_format: LogFormat,
    key_file: Option<PathBuf>,
    log_level: LogLevel,
    data_path: Switch,
    data_path_addr: Option<IpAddr>,
    data_path_port: Option<NonZeroU16>,
    wireguard_port: Option<NonZeroU16>,
    encrypted: Option<bool>,
    ephemeral: Option<bool>,
    relay: Option<bool>,
    fast_path: Option<bool>,
    image_labels: Option<bool>,
    print_token: Option<bool>,
    data_path_hold: Option<TimeSpan>,
    data_path_dir: Option<PathBuf>,
    data_path_probe: Option<Switch>,
    load_balancer: LoadBalancer,
    drain_time: Option<TimeSpan>,
    compat: Option<Compat>,
    overlay_networks: BTreeMap<NetworkId, NetworkConfig>,
    #[serde(flatten)]
    diagnostic: PublicDiagnosticSettings,
}

/// Settings of the diagnostic server.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
struct PublicDiagnosticSettings {
    diagnostic_addr: Option<SocketAddr>,
    diagnostic_socket: Option<PathBuf>,
    diagnostic_token_file: Option<PathBuf>,
    diagnostic_read_token_file: Option<PathBuf>,
    diagnostic_tls_cert: Option<PathBuf>,
    diagnostic_tls_key: Option<PathBuf>,
    diagnostic_tls_client_ca: Option<PathBuf>,
    diagnostic_host: Vec<String>,
    diagnostic_changes: DiagnosticChanges,
    diagnostic_read_only: bool,
    diagnostic_insecure: bool,
}

/// Data of `/config` and `/logs`. Clones share the data, so it survives a rebind of the diagnostic server.
#[derive(Clone, Debug)]
pub(crate) struct AgentInfo {
    config: Arc<Mutex<PublicSettings>>,
    recent: Arc<Recent>,
}

impl PublicSettings {
    /// Extracts the settings from the flags and the config file.
    pub fn of(args: &AgentArgs) -> Self {
        Self {
            config: args.config.clone(),
            state_dir: args.state_dir.clone(),
            node_id: args.node_id.as_ref().map(ToString::to_string),
            hostname: args.hostname.clone(),
            cluster: args.cluster.clone(),
            bind_addr: args.bind_addr,
            bind_port: args.bind_port,
            advertise_addr: args.advertise_addr.clone(),
            join: args.join.clone(),
            new_cluster: args.new_cluster.unwrap_or(false),
            network: args.network.clone(),
            insecure_gossip: args.insecure_gossip.unwrap_or(false),
            preset: args.preset.unwrap_or_default(),
            memory_max: args.memory_max.unwrap_or_default(),
            log_format: args.log_format.unwrap_or_default(),
            key_file: args.key_file.clone(),
            log_level: args.log_level.unwrap_or_default(),
            data_path: args.data_path.unwrap_or_default(),
            data_path_addr: args.data_path_addr,
            data_path_port: args.data_path_port,
            wireguard_port: args.wireguard_port,
            encrypted: args.encrypted,
            ephemeral: args.ephemeral,
            relay: args.relay,
            fast_path: args.fast_path,
            image_labels: args.image_labels,
            print_token: args.print_token,
            data_path_hold: args.data_path_hold,
            data_path_dir: args.data_path_dir.clone(),
            data_path_probe: args.data_path_probe,
            load_balancer: args.load_balancer.unwrap_or_default(),
            drain_time: args.drain_time,
            compat: args.compat,
            overlay_networks: args.overlay_networks.clone(),
            diagnostic: PublicDiagnosticSettings {
                diagnostic_addr: args.diagnostic_addr(),
                diagnostic_socket: args.diagnostic_socket(),
                diagnostic_token_file: args.diagnostic_token_file.clone(),
                diagnostic_read_token_file: args.diagnostic_read_token_file.clone(),
                diagnostic_tls_cert: args.diagnostic_tls_cert.clone(),
                diagnostic_tls_key: args.diagnostic_tls_key.clone(),
                diagnostic_tls_client_ca: args.diagnostic_tls_client_ca.clone(),
                diagnostic_host: args.diagnostic_host.clone(),
                diagnostic_changes: args.diagnostic_changes(),
                diagnostic_read_only: args.diagnostic_read_only.unwrap_or(false),
                diagnostic_insecure: args.diagnostic_insecure.unwrap_or(false),
            },
        }
    }

    /// Returns the settings as indented JSON.
    pub fn json(&self) -> String {
        let text = serde_json::to_string_pretty(self).unwrap_or_default();
        format!("{}\n", hide_secrets(&text))
    }
}

impl AgentInfo {
    /// Creates the data from the settings and the log buffer.
    pub(crate) fn new(config: PublicSettings, recent: &Arc<Recent>) -> Self {
        Self {
            config: Arc::new(Mutex::new(config)),
            recent: Arc::clone(recent),
        }
    }

    /// Updates the log level after a reload.
    pub(crate) fn set_log_level(&self, new: &PublicSettings) {
        self.config.lock().log_level = new.log_level;
    }

    /// Updates the diagnostic server settings after a reload.
    pub(crate) fn set_diagnostic(&self, new: &PublicSettings) {
        self.config.lock().diagnostic = new.diagnostic.clone();
    }

    /// Updates the network layouts after a reload.
    pub(crate) fn set_overlay_networks(&self, new: &PublicSettings) {
        self.config.lock().overlay_networks = new.overlay_networks.clone();
    }

    /// Updates the path of the key file after a reload.
    pub(crate) fn set_key_file(&self, new: &PublicSettings) {
        self.config.lock().key_file = new.key_file.clone();
    }

    /// Returns the two endpoints.
    pub(crate) fn extras(&self) -> Extras {
        let recent = Arc::clone(&self.recent);
        let logs = Route::new(LOGS, move |_| {
            std::future::ready(Ok(Reply::text(recent.text())))
        });
        let config = Arc::clone(&self.config);
        let config = Route::new(CONFIG, move |_| {
            std::future::ready(Ok(Reply::text(config.lock().json())))
        });
        Extras::default()
            .with_route(logs.text_only())
            .with_route(config.text_only())
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, Command};

    use super::*;

    #[test]
    fn every_agent_flag_is_shown_under_its_name() {
        let shown = serde_json::to_value(PublicSettings::of(&AgentArgs::default())).unwrap();
        let agent = AgentArgs::augment_args(Command::new("agent"));
        for flag in agent.get_arguments().filter_map(|arg| arg.get_long()) {
            // The port is part of the address.
            if !["network-diagnostic-port", "help"].contains(&flag) {
                assert!(shown.get(flag).is_some(), "{flag}");
            }
        }
    }
}
