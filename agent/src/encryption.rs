//! Runs the WireGuard device of this host, and makes a network encrypted on all hosts.

use std::net::SocketAddr;
use std::time::Duration;

use diagnostic::api::Problem;
use libnetwork::NetworkDefinition;
use networkdb::{NetworkId, NodeId};
use overlay_sync::kernel::wireguard;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::warn;

use crate::containers::HostEndpoints;
use crate::directory;
use crate::findings::DataPathSource;
use crate::routes::definitions::encryption_problem;
use crate::survey::{Request, Survey};

/// Pause before `--encrypted` is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Pause between two looks for a changed definition, and their number.
const PAUSE: Duration = Duration::from_millis(20);
const LOOKS: u32 = 250;

/// Limit on the hosts that an error names.
const NAMED_MAX: usize = 5;

/// A question about one host. The answer is nothing, or the reason for a no.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Question {
    CanEncrypt,
    /// The host has the encrypted definition of the network. If it is attached, it encrypts the packets.
    Encrypts(NetworkId),
}

/// Publishes the keys of this host and keeps its device, until the node stops. `new_networks` is the value of `--encrypted`.
pub(crate) async fn run(
    host: HostEndpoints,
    source: Option<DataPathSource>,
    new_networks: Option<bool>,
) {
    let (definitions, source) = (&host.definitions, source.as_ref());
    let endpoint = |it: &DataPathSource| SocketAddr::new(it.path.local(), it.wireguard_port);
    let device = source.map(|it| (it.wireguard.clone(), endpoint(it)));
    let keep_device = async {
        if let Some(source) = source {
            source.wireguard.run().await;
        }
    };
    let set_default = async {
        while let Some(is_on) = new_networks
            && let Err(error) = definitions.encrypt_new_networks(is_on).await
        {
            warn!(%error, "--encrypted has no effect yet; trying again");
            sleep(RETRY_PAUSE).await;
        }
    };
    // It fails only when the node has stopped.
    let keys = async {
        definitions
            .clone()
            .serve_keys(device)
            .await
            .unwrap_or_default()
    };
    tokio::join!(keys, keep_device, set_default);
}

impl Question {
    pub(crate) async fn answer(self, host: &HostEndpoints) -> Result<(), String> {
        let Self::Encrypts(network) = self else {
            let found = spawn_blocking(wireguard::available).await;
            let found = found.map_err(|it| it.to_string())?;
            return found.map(drop).or_else(|it| unless_observer(host, it));
        };
        for _ in 0..LOOKS {
            let known = host.definitions.known_networks();
            if known
                .find(network.as_str())
                .is_some_and(NetworkDefinition::is_encrypted)
            {
                if !host.db.is_attached(&network) || !host.has_data_path {
                    return Ok(());
                }
                let encrypted = host.definitions.await_encryption(&network).await;
                return encrypted.map(drop).map_err(|it| it.to_string());
            }
            sleep(PAUSE).await;
        }
        Err("it has not received the change".to_owned())
    }
}

/// Returns an error unless this host has no data path, and so sends no packets.
fn unless_observer(host: &HostEndpoints, error: impl ToString) -> Result<(), String> {
    match host.has_data_path {
        true => Err(error.to_string()),
        false => Ok(()),
    }
}

/// Encrypts a network, given by id or name, and waits until every attached host has confirmed. `is_dry_run` only checks that they can.
pub(crate) async fn encrypt(
    (host, survey): (&HostEndpoints, &Survey),
    network: &str,
    is_dry_run: bool,
) -> Result<NetworkDefinition, Problem> {
    let definitions = &host.definitions;
    let planned = definitions
        .as_encrypted(network)
        .await
        .map_err(encryption_problem)?;
    let (id, name) = (planned.id(), planned.name.clone());
    let is_plain = definitions
        .known_networks()
        .find(id.as_str())
        .is_some_and(|it| !it.is_encrypted());
    if is_plain && let Some(hosts) = refusals(host, survey, &id, Question::CanEncrypt).await? {
        return Err(Problem::no_data_path(format!(
            "network {name} stays as it is, because its containers on these hosts would be cut off: {hosts}"
        )));
    }
    if is_dry_run {
        return Ok(planned);
    }
    let encrypted = definitions.encrypt_network(id.as_str()).await;
    let encrypted = encrypted.map_err(encryption_problem)?;
    match refusals(host, survey, &id, Question::Encrypts(id.clone())).await? {
        None => Ok(encrypted),
        Some(hosts) => Err(Problem::no_consent(format!(
            "network {name} is not encrypted everywhere yet, because these hosts have not confirmed it: {hosts}. Remove the cause, and run the command again"
        ))),
    }
}

/// Queries the hosts that are attached to a network, failed ones included. Describes those that say no or nothing.
async fn refusals(
    host: &HostEndpoints,
    survey: &Survey,
    network: &NetworkId,
    question: Question,
) -> Result<Option<String>, Problem> {
    let attached = host.db.attached_nodes(network).await?;
    let hosts = host.definitions.hosts().await?;
    // The others include revoked hosts, and this one before it lost its state.
    let asked = hosts.iter().filter(|it| attached.contains(&it.id));
    let requests = asked.map(|it| (&it.id, Request::Encryption(question.clone())));
    let answers = survey.ask_each::<()>(requests.collect()).await;
    let failed = answers
        .into_iter()
        .filter_map(|(node, answer)| Some((node, answer.err()?)));
    Ok(list_hosts(&failed.collect::<Vec<_>>()))
}

/// Names hosts with a reason each; `None` if there are none.
pub(crate) fn list_hosts(hosts: &[(&NodeId, String)]) -> Option<String> {
    let directory = directory::current();
    let named = hosts.iter().take(NAMED_MAX);
    let named = named.map(|(node, reason)| format!("{} ({reason})", directory.host(node.as_str())));
    let named = named.collect::<Vec<_>>().join(", ");
    match hosts.len().saturating_sub(NAMED_MAX) {
        0 => (!hosts.is_empty()).then_some(named),
        more => Some(format!("{named} and {more} more")),
    }
}
