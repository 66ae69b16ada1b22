//! Finds the Podman of this host, and sends requests to its API.
//!
//! Podman has no daemon. Its API service starts with the first connection, and exits a few seconds after the last one.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use base::tasks;
use bytes::Bytes;
use diagnostic::{Answer, Client, ClientError, Method, ServerAddr};
use libnetwork::engine::EngineError;
use overlay_sync::kernel::netns::NamespaceId;
use rustix::process::geteuid;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::process::Command;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::account::Account;
use super::network::DRIVER;

/// Socket of the service. With systemd, a unit of ours listens there.
pub(super) const SOCKET: &str = "/run/networkdb-podman.sock";

/// Stands for the version of a user's Podman while its API does not run.
pub const NOT_RUNNING: &str = "(does not run)";

/// Limit on the containers and on the networks in the Podman of a user. The agent follows no Podman that has more.
const LISTED_MAX: usize = 512;

/// Start of the paths of the API.
pub(super) const API: &str = "/v4.0.0/libpod";

/// Directories in which Podman looks for plugins. `networkdb up` uses the first, and our package the second.
pub(crate) const PLUGINS: [&str; 4] = [
    "/usr/local/libexec/netavark",
    "/usr/libexec/netavark",
    "/usr/local/lib/netavark",
    "/usr/lib/netavark",
];

/// Directory with the settings of Podman.
pub(super) const SETTINGS: &str = "/etc/containers";

/// Number of attempts to reach a service that this process has started.
const ATTEMPTS_MAX: u32 = 500;
/// Pause between two attempts to reach the service.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(20);

/// Interval between two probes of the service while a request waits for its answer.
const PROBE_PERIOD: Duration = Duration::from_secs(3);
/// Timeout of a probe. An ordinary request can wait long for a container, so it does not show a hang. A probe waits
/// only for the start of the service.
const PROBE_MAX: Duration = Duration::from_secs(15);

/// Control group of a service that systemd has started for us.
const UNIT: &str = "/networkdb-podman.service";

/// Limit on the text of an error, in characters.
const REFUSAL_MAX: usize = 1000;

/// The API of a Podman.
#[derive(Debug)]
pub(super) enum Api {
    Root,
    User(Arc<Account>),
}

/// Facts about Podman.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Info {
    host: Host,
    pub(super) store: Store,
    pub(super) version: Version,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Host {
    network_backend: String,
    /// Podman 6 reports the program that forwards the ports of rootless containers.
    rootless_port_forwarder: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Store {
    pub(super) graph_root: PathBuf,
    pub(super) run_root: PathBuf,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Version {
    pub(super) version: String,
}

/// Body of an error.
#[derive(Debug, Deserialize)]
struct Refusal {
    message: String,
}

impl Info {
    /// Returns true if this Podman starts netavark plugins, which it does since version 4.5.
    pub(super) fn has_plugins(&self) -> bool {
        self.host.network_backend == "netavark" && self.is_at_least([4, 5])
    }

    /// Returns true if pasta forwards the ports of rootless containers, from a namespace without a route into our networks.
    pub(super) fn forwards_with_pasta(&self) -> bool {
        self.host.rootless_port_forwarder == "pasta"
    }

    pub(super) fn is_at_least(&self, version: [u32; 2]) -> bool {
        let numbers = self
            .version
            .version
            .split('.')
            .map_while(|it| it.parse::<u32>().ok());
        numbers.ge(version)
    }
}

impl Api {
    /// Reads a resource, `None` if there is none.
    pub(super) async fn get<T: DeserializeOwned>(
        &self,
        path: &str,
    ) -> Result<Option<T>, EngineError> {
        let Some(body) = self.send(Method::GET, path, Bytes::new()).await? else {
            return Ok(None);
        };
        parse(path, &body)
    }

    /// Reads a resource that every Podman has. A missing resource is an error, because treating it as an empty list would
    /// remove networks and endpoints.
    pub(super) async fn require<T: DeserializeOwned>(&self, path: &str) -> Result<T, EngineError> {
        parse(path, &self.require_body(path).await?)
    }

    /// Does the same, but returns the JSON text.
    pub(super) async fn require_body(&self, path: &str) -> Result<Bytes, EngineError> {
        let missing = || EngineError::NoAnswer(format!("{path}: not found"));
        let body = self
            .send(Method::GET, path, Bytes::new())
            .await?
            .ok_or_else(missing)?;
        // Go writes an empty list as `null`.
        Ok(if body.trim_ascii() == b"null" {
            "[]".into()
        } else {
            body
        })
    }

    /// Sends a request. Returns the body of the answer, or `None` if there is no such resource. Kills root's service if it
    /// hangs.
    pub(super) async fn send(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<Option<Bytes>, EngineError> {
        let target = format!("{API}{path}");
        let answer = match self {
            Self::Root => tokio::select! {
                answer = exchange(method, &target, body) => answer?,
                reason = end_if_hanging() => return Err(EngineError::NoAnswer(reason)),
            },
            Self::User(account) => {
                let answer = account.exchange(&method, &target, &body).await;
                answer.map_err(|error| EngineError::NoAnswer(error.to_string()))?
            }
        };
        match answer.status {
            404 => Ok(None),
            ..400 => Ok(Some(answer.body)),
            _ => {
                let refusal = serde_json::from_slice::<Refusal>(&answer.body);
                let text = refusal.map_or_else(|_| answer.text(), |it| it.message);
                Err(EngineError::Refused(format!("{text:.REFUSAL_MAX$}")))
            }
        }
    }
}

/// Returns the path of `podman`, or `None` if this host has no Podman.
pub fn program() -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut files = std::env::split_paths(&path).map(|dir| dir.join("podman"));
    files.find(|it| it.is_file()).filter(|_| is_own_host())
}

/// Returns false in a network namespace that shares Podman's settings with another host, as the hosts of the demo do.
pub fn is_own_host() -> bool {
    let namespace = |process| NamespaceId::of(&Path::new(process).join("ns/net")).ok();
    let inode = |path: &str| fs::metadata(path).ok().map(|it| (it.dev(), it.ino()));
    let first = namespace("/proc/1");
    let own = inode(SETTINGS);
    first.is_some()
        && (first == namespace("/proc/self")
            || own.is_some() && own != inode(&format!("/proc/1/root{SETTINGS}")))
}

/// Returns true if Podman finds our plugin.
pub(crate) fn has_plugin() -> bool {
    PLUGINS
        .iter()
        .any(|dir| Path::new(dir).join(DRIVER).exists())
}

/// Parses the resource at a path.
pub(super) fn parse<T: DeserializeOwned>(path: &str, body: &[u8]) -> Result<T, EngineError> {
    let invalid = |error: String| EngineError::NoAnswer(format!("{path}: {error:.REFUSAL_MAX$}"));
    serde_json::from_slice(body).map_err(|error| invalid(error.to_string()))
}

/// Probes the service until a probe times out, then kills the service. The next request starts a new one. Returns a
/// description of what has happened.
async fn end_if_hanging() -> String {
    let client = Client::new(ServerAddr::Unix(SOCKET.into()));
    loop {
        sleep(PROBE_PERIOD).await;
        let probe = client.send(Method::GET, "/_ping", "", Bytes::new());
        if timeout(PROBE_MAX, probe).await.is_err() {
            break;
        }
    }
    let is_ours = |process: &Path, args: &[&str]| {
        let groups = || fs::read_to_string(process.join("cgroup"));
        match args {
            [_, "system", "service", address] => address.strip_prefix("unix://") == Some(SOCKET),
            [_, "system", "service"] => groups().is_ok_and(|it| it.contains(UNIT)),
            _ => false,
        }
    };
    let reason = match tasks::blocking(move || overlay_sync::program::kill(is_ours)).await {
        Ok(true) => "its API hangs, and was killed".to_owned(),
        Ok(false) => "its API hangs".to_owned(),
        Err(error) => format!("its API hangs, and cannot be killed: {error}"),
    };
    warn!("Podman: {reason}");
    reason
}

async fn exchange(method: Method, target: &str, body: Bytes) -> Result<Answer, EngineError> {
    let client = Client::new(ServerAddr::Unix(SOCKET.into()));
    let request = || client.send(method.clone(), target, "application/json", body.clone());
    let is_absent = |answer: &_| matches!(answer, Err(ClientError::Connect { .. }));
    let mut answer = request().await;
    if is_absent(&answer) {
        let mut service = start()?;
        for _ in 0..ATTEMPTS_MAX {
            sleep(ATTEMPT_PAUSE).await;
            answer = request().await;
            if !is_absent(&answer) || !matches!(service.try_wait(), Ok(None)) {
                break;
            }
        }
        // Reap the child process when it exits.
        tasks::spawn_request(async move { service.wait().await });
    }
    answer.map_err(|error| EngineError::NoAnswer(error.to_string()))
}

/// Starts the API service on a host where systemd does not start it.
fn start() -> Result<tokio::process::Child, EngineError> {
    let Some(program) = program().filter(|_| geteuid().is_root()) else {
        return Err(EngineError::NoAnswer(
            "its API does not listen; `systemctl restart networkdb-podman.socket` starts it"
                .to_owned(),
        ));
    };
    let mut command = Command::new(program);
    command.args(["system", "service", &format!("unix://{SOCKET}")]);
    command
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    command
        .spawn()
        .map_err(|error| EngineError::NoAnswer(format!("cannot start its API: {error}")))
}

/// Reads a list. That of a user has a limit.
pub(super) async fn list<T: DeserializeOwned>(
    api: &Api,
    path: &str,
) -> Result<Vec<T>, EngineError> {
    if matches!(api, Api::Root) {
        return api.require(path).await;
    }
    let body = api.require_body(path).await?;
    // Count first, because two bytes of JSON can become a large structure.
    match parse::<Vec<IgnoredAny>>(path, &body)?.len() > LISTED_MAX {
        true => Err(EngineError::NoAnswer(format!(
            "{path}: more than {LISTED_MAX} entries"
        ))),
        false => parse(path, &body),
    }
}
