//! Runs the WireGuard device of this host, and reports to other hosts whether it encrypts or isolates a network.

use std::path::PathBuf;
use std::time::Duration;

use libnetwork::cluster::Definitions;
use libnetwork::definitions::NetworkSpec;
use networkdb::NetworkId;
use networkdb::internal::tasks;
use overlay_sync::kernel::firewall::isolation_obstacle;
use overlay_sync::kernel::wireguard;
use overlay_sync::{DataPath, Isolation};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tracing::warn;

use crate::parts::Parts;
use crate::settings::args::AgentArgs;
use crate::settings::request;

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
    CanEncrypt,
    /// Asks if the host has the encrypted definition of the network and, if it is attached, encrypts the packets.
    Encrypts(NetworkId),
    CanIsolate,
    /// Asks if the host has the network's definition with this mode and, if it is attached, the rules in its kernel.
    Isolates(NetworkId, Isolation),
}

/// If a command has requested encryption, makes this host refuse unencrypted networks from the moment the agent starts.
pub(crate) fn note_request(
    definitions: &Definitions,
    new_networks: Option<bool>,
    flags: &AgentArgs,
) {
    let mark = flags.config.as_deref().map(request::encryption_mark);
    if new_networks == Some(true) && mark.is_some_and(|it| it.exists()) {
        definitions.membership.first_sync().choose_encryption(true);
    }
}

/// Maintains the WireGuard device until the node stops, and applies `--encrypted` to the cluster. `new_networks` is the
/// value of that setting, which may come from the file `config`.
pub(crate) async fn run(parts: Parts, new_networks: Option<bool>, config: Option<PathBuf>) {
    let definitions = &parts.definitions;
    let data_path = parts.data_path.as_ref();
    let keep_device = async {
        if let Some(data_path) = data_path {
            data_path.wireguard.run().await;
        }
    };
    let set_default = async {
        while let Some(is_on) = new_networks
            && let Err(error) = definitions.encrypt_new_networks(is_on).await
        {
            warn!(%error, "--encrypted has no effect yet; trying again");
            sleep(RETRY_PAUSE).await;
        }
        if let Some(config) = config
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

impl Question {
    pub(crate) async fn answer(self, parts: &Parts) -> Result<(), String> {
        let obstacle = match self {
            Self::CanEncrypt => || wireguard::available().err().map(|it| it.to_string()),
            Self::CanIsolate => isolation_obstacle,
            Self::Encrypts(network) => {
                if await_change(parts, &network, |it| it.options.encrypted)
                    .await?
                    .is_some()
                {
                    let encrypted = parts.definitions.feed.await_encryption(&network).await;
                    encrypted.map_err(|it| it.to_string())?;
                }
                return Ok(());
            }
            Self::Isolates(network, mode) => {
                return match await_change(parts, &network, |it| it.options.isolated == mode).await?
                {
                    Some(path) => path.await_rules(&network, mode).await,
                    None => Ok(()),
                };
            }
        };
        // A host without a data path sends no packets, so it has no obstacle to encryption or isolation.
        let found = tasks::blocking(obstacle).await;
        found
            .filter(|_| parts.data_path.is_some())
            .map_or(Ok(()), Err)
    }
}

/// Waits until this host knows a definition of the network for which `is_changed` is true. Returns the data path if
/// this host is attached to the network.
async fn await_change<'a>(
    parts: &'a Parts,
    network: &NetworkId,
    is_changed: impl Fn(&NetworkSpec) -> bool,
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
