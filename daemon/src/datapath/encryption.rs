//! Runs and tests the WireGuard device of this host, and reports to other hosts whether it encrypts or isolates a network.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use base::tasks;
use libnetwork::NetworkDefinition;
use libnetwork::fault::foreign;
use libnetwork::hosts::list::Host;
use libnetwork::store::Definitions;
use networkdb::NetworkId;
use overlay_sync::driver::DataPath;
use overlay_sync::kernel::firewall::isolation_obstacle;
use overlay_sync::kernel::wireguard;
use overlay_sync::model::isolation::Isolation;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tracing::warn;

use crate::parts::Parts;
use crate::settings::args::AgentArgs;
use crate::settings::request;
use crate::state::keys::FIRST_KEY;

/// Pause before another attempt to apply `--encrypted`.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Pause between two checks for a changed network definition.
const PAUSE: Duration = Duration::from_millis(20);
/// Number of those checks before [`await_change`] fails.
const LOOKS: u32 = 250;

/// A yes-or-no question to one host. The answer is `Ok` for yes, or an error with the reason for no.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Question {
    /// Asks if the host has its WireGuard device, which it creates for a test.
    HasDevice,
    /// Asks if the host reaches the hosts with these ids through WireGuard.
    Reaches(Vec<String>),
    /// Asks if the host has the encrypted definition of the network and, if it is attached, encrypts the packets.
    Encrypts(NetworkId),
    CanIsolate,
    /// Asks if the host has the network's definition with this mode and, if it is attached, the rules in its kernel.
    Isolates(NetworkId, Isolation),
}

/// The settings of a host that decide whether new networks are encrypted.
#[derive(Clone, Debug)]
pub(crate) struct EncryptionChoice {
    /// The value of `--encrypted`.
    new_networks: Option<bool>,
    /// The file that this value may come from.
    config: Option<PathBuf>,
    /// True if all hosts were given the same key and peers, so that this one may be among the founders.
    is_prepared: bool,
}

impl EncryptionChoice {
    pub(crate) fn read(args: &AgentArgs) -> Self {
        let first_key = args.state_dir.as_ref().map(|it| it.join(FIRST_KEY));
        Self {
            new_networks: args.encrypted,
            config: args.config.clone(),
            is_prepared: first_key.is_some_and(|it| it.exists()),
        }
    }

    /// Notifies the membership if this host may be among the founders.
    pub(crate) async fn announce(&self, definitions: &Definitions) {
        if self.is_prepared {
            definitions.membership.note_prepared().await;
        }
    }
}

/// Maintains the WireGuard device until the node stops, and applies `--encrypted` to the cluster.
pub(crate) async fn run(parts: Parts, choice: EncryptionChoice) {
    let definitions = &parts.definitions;
    let data_path = parts.data_path.as_ref();
    let keep_device = async {
        if let Some(data_path) = data_path {
            data_path.wireguard.run().await;
        }
    };
    let set_default = async {
        while let Some(is_on) = choice.new_networks
            && let Err(error) = definitions.encrypt_new_networks(is_on).await
        {
            warn!(%error, "--encrypted has no effect yet; trying again");
            sleep(RETRY_PAUSE).await;
        }
        if let Some(config) = choice.config.clone()
            && let Err(error) = tasks::blocking(move || request::end_encryption(&config)).await
        {
            warn!(
                error = format!("{error:#}"),
                "the key `encrypted` stays in the config file until the next start"
            );
        }
    };
    tokio::join!(keep_device, set_default);
}

/// Creates the WireGuard device of this host for a test.
async fn start_device(parts: &Parts) -> Result<(), String> {
    let Some(data_path) = &parts.data_path else {
        return Ok(());
    };
    let available = tasks::blocking(wireguard::available).await;
    available.map_err(|it| it.to_string())?;
    parts.definitions.membership.begin_test();
    let device = data_path.wireguard.await_device(true).await;
    let device = device.ok_or("its WireGuard device has not started")?;
    device.map(drop).map_err(|it| it.to_string())
}

/// Tests the tunnels from this host to those of some hosts that have a data path. The error names the first that fails.
async fn test_tunnels(parts: &Parts, hosts: Vec<Host>) -> Result<(), String> {
    let Some(data_path) = &parts.data_path else {
        return Ok(());
    };
    start_device(parts).await?;
    let address = |host: &Host| host.underlay.as_ref()?.address;
    let others = hosts.iter().filter(|it| it.id != *parts.db.id());
    let peers: BTreeSet<_> = others.filter_map(address).collect();
    let silent = data_path.wireguard.silent_peers(peers).await;
    let silent = silent.map_err(|error| format!("cannot send through WireGuard: {error}"))?;
    let Some(ip) = silent.first() else {
        return Ok(());
    };
    let host = hosts.iter().find(|it| address(it) == Some(*ip));
    let name = host.and_then(|it| it.name.as_deref()).unwrap_or_default();
    let host = format!("{} at {ip}", foreign(name));
    let own = data_path.wireguard_port;
    Err(match data_path.wireguard.state().peers.get(ip) {
        None => format!("{host} has published no WireGuard key"),
        Some(peer) if peer.port == own => format!("UDP port {own} is closed between it and {host}"),
        Some(peer) => format!(
            "its UDP port {own} is closed, or port {} of {host}",
            peer.port
        ),
    })
}

impl Question {
    pub(crate) async fn answer(self, parts: &Parts) -> Result<(), String> {
        match self {
            Self::HasDevice => start_device(parts).await,
            Self::Reaches(ids) => {
                let hosts = parts.definitions.hosts().await;
                let hosts = hosts.map_err(|it| it.to_string())?;
                let is_asked = |it: &&Host| ids.iter().any(|id| id == it.id.as_str());
                let asked = hosts.iter().filter(is_asked).cloned().collect();
                test_tunnels(parts, asked).await
            }
            Self::Encrypts(network) => {
                if await_change(parts, &network, |it| it.options.encrypted)
                    .await?
                    .is_some()
                {
                    let encrypted = parts.definitions.feed.await_encryption(&network).await;
                    encrypted.map_err(|it| it.to_string())?;
                }
                Ok(())
            }
            // A host without a data path sends no packets, so it has no obstacle to isolation.
            Self::CanIsolate if parts.data_path.is_none() => Ok(()),
            Self::CanIsolate => tasks::blocking(isolation_obstacle)
                .await
                .map_or(Ok(()), Err),
            Self::Isolates(network, mode) => {
                match await_change(parts, &network, |it| it.options.isolated == mode).await? {
                    Some(path) => path.await_rules(&network, mode).await,
                    None => Ok(()),
                }
            }
        }
    }
}

/// Waits until this host knows a definition of the network for which `is_changed` is true. Returns the data path if
/// this host is attached to the network.
async fn await_change<'a>(
    parts: &'a Parts,
    network: &NetworkId,
    is_changed: impl Fn(&NetworkDefinition) -> bool,
) -> Result<Option<&'a DataPath>, String> {
    for _ in 0..LOOKS {
        if parts
            .definitions
            .network_store
            .known()
            .find(network.as_str())
            .is_some_and(&is_changed)
        {
            let path = parts.data_path.as_ref().map(|it| &it.path);
            let is_idle = overlay_sync::driver::is_idle(parts.db.store(), parts.db.id(), network);
            return Ok(path.filter(|_| parts.db.is_attached(network) && !is_idle));
        }
        sleep(PAUSE).await;
    }
    Err("it has not received the change".to_owned())
}
