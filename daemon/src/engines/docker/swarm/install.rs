//! Installs the swarm plugin in Docker, and removes it. The plugin is a copy of this program, so no registry is needed.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bollard::body_full;
use bollard::errors::Error;
use bollard::models::Plugin;
use bollard::query_parameters::{CreatePluginOptions, EnablePluginOptions, RemovePluginOptions};
use libnetwork::engine::EngineError;
use rand::TryRng as _;
use rand::rngs::SysRng;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tar::{Builder, Header};
use tokio::net::UnixStream;
use tokio::task::spawn_blocking;
use tracing::{info, warn};

use super::super::client::failure;
use super::super::probe_driver;
use super::PLUGIN;
use super::forwarder::{HOST_DIR, SOCKET_DIR, SOCKET_NAME};
use crate::engines::has_status;

/// Path of this program that stays valid after an upgrade has replaced its file.
const PROGRAM: &str = "/proc/self/exe";

/// Longest wait for Docker to create the plugin. The creation is slow, because Docker compresses the files.
const CREATION_MAX: Duration = Duration::from_secs(300);

/// Returns the socket of the plugin if the plugin is enabled but does not answer.
pub(super) async fn silent_socket(plugin: Option<Plugin>) -> Option<PathBuf> {
    let dir = Path::new(SOCKET_DIR).join(plugin.filter(|it| it.enabled)?.id?);
    // If Docker has its own mount namespace, the directory is not visible here, and the plugin is not probed.
    let socket = dir.exists().then(|| dir.join(SOCKET_NAME))?;
    probe_driver(&socket).await.is_err().then_some(socket)
}

/// Kills the process of a plugin that does not answer. Docker then starts a new process.
pub(super) async fn restart(api: &bollard::Docker) -> Result<(), EngineError> {
    let Some(socket) = silent_socket(inspect(api).await.map_err(failure)?).await else {
        return Ok(());
    };
    let kill = async {
        let pid = UnixStream::connect(&socket).await?.peer_cred()?.pid();
        let pid = pid.and_then(Pid::from_raw).ok_or(ErrorKind::NotFound)?;
        io::Result::Ok(kill_process(pid, Signal::KILL)?)
    };
    let refused = |error| EngineError::Refused(format!("{}: {error}", socket.display()));
    kill.await.map_err(refused)?;
    warn!(plugin = PLUGIN, "plugin for swarm hangs; killed");
    Ok(())
}

/// Returns the plugin, `None` if it is missing.
pub(super) async fn inspect(api: &bollard::Docker) -> Result<Option<Plugin>, Error> {
    match api.inspect_plugin(PLUGIN).await {
        Ok(plugin) => Ok(Some(plugin)),
        Err(error) if has_status(&error, 404) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Installs and enables the plugin. Skips the steps that are already done.
pub(super) async fn enable(api: &bollard::Docker) -> Result<(), EngineError> {
    let plugin = inspect(api).await.map_err(failure)?;
    if plugin.is_none() {
        let archive = spawn_blocking(archive)
            .await
            .unwrap_or_else(|it| Err(it.into()));
        let archive = archive.map_err(|error| EngineError::Refused(format!("{error:#}")))?;
        let api = api.clone().with_timeout(CREATION_MAX);
        let name = PLUGIN.to_owned();
        let created = api.create_plugin(CreatePluginOptions { name }, body_full(archive.into()));
        created.await.map_err(failure)?;
    }
    if !plugin.is_some_and(|it| it.enabled) {
        let options = EnablePluginOptions { timeout: 30 };
        api.enable_plugin(PLUGIN, Some(options))
            .await
            .map_err(failure)?;
        info!(plugin = PLUGIN, "plugin for swarm enabled in Docker");
    }
    Ok(())
}

/// Removes the plugin, if Docker has it.
pub(in crate::engines::docker) async fn remove(api: &bollard::Docker) -> Result<(), EngineError> {
    let options = RemovePluginOptions { force: true };
    // bollard expects a response body, which Docker does not send. So an error counts only if the plugin remains.
    let removed = api.remove_plugin(PLUGIN, Some(options)).await;
    if inspect(api).await.map_err(failure)?.is_some() {
        removed.map_err(failure)?;
    }
    Ok(())
}

/// Returns the files of the plugin as a tar archive.
fn archive() -> Result<Vec<u8>> {
    let config = json!({
        "description": "Networks of NetworkDB for swarm. The agent installs and removes this plugin.",
        "documentation": "man:networkdb(1)",
        "entrypoint": ["/networkdb", "swarm-plugin"],
        "workdir": "/",
        "network": {"type": "none"},
        "interface": {"types": ["docker.networkdriver/1.0"], "socket": SOCKET_NAME},
        // Give every list a value, because bollard cannot read a plugin in which a list is null.
        "mounts": [{"source": SOCKET_DIR, "destination": HOST_DIR, "type": "bind", "options": ["bind", "ro"], "settable": []}],
        "env": [],
        "args": {"settable": [], "value": []},
        "linux": {"capabilities": [], "devices": []},
    });
    let mut tar = Builder::new(Vec::new());
    // Add a file with a random number, to make each archive unique. Docker refuses an archive whose files are already
    // in its store, as they can be after an earlier attempt.
    let nonce = SysRng.try_next_u64()?.to_string();
    for (path, text) in [("config.json", config.to_string()), ("rootfs/nonce", nonce)] {
        tar.append_data(&mut header(text.len() as u64), path, text.as_bytes())?;
    }
    let libraries = libraries()?;
    let libraries = libraries.iter().map(|path| (path.as_str(), path.as_str()));
    for (from, to) in libraries.chain([(PROGRAM, "/networkdb")]) {
        let file = File::open(from).with_context(|| format!("cannot read {from}"))?;
        let path = Path::new("rootfs").join(to.trim_start_matches('/'));
        tar.append_data(&mut header(file.metadata()?.len()), path, file)?;
    }
    Ok(tar.into_inner()?)
}

fn header(size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_size(size);
    header.set_mode(0o755);
    header
}

/// Returns the shared libraries of this program, which it lists by running itself as `ldd` would. A static build prints
/// only its version in that run, so its list is empty.
fn libraries() -> Result<Vec<String>> {
    let mut command = Command::new(PROGRAM);
    command.env_clear().env("LD_TRACE_LOADED_OBJECTS", "1");
    let listed = command.arg("--version").output();
    let listed = listed
        .context("cannot list the libraries of this program")?
        .stdout;
    let listed = String::from_utf8_lossy(&listed);
    let paths = listed
        .split_whitespace()
        .filter(|word| word.starts_with('/'));
    Ok(paths.map(str::to_owned).collect())
}
