//! This program as a plugin of Podman ([`netavark`]) and of the runtimes of [`cni`].
//!
//! The engine starts the plugin for each interface of a container. The plugin only translates the request; the agent
//! decides.

mod cni;
pub(crate) mod netavark;
mod rootless;

use std::io::{self, IsTerminal as _, Read as _};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use daemon::api::endpoints::PORTS_MAX;
use daemon::api::plugins::{PluggedEndpoint, PluginEngine};
use daemon::engines::plugged::{NO_AGENT, Note, SOCKET};
use diagnostic::{Call, Client, ClientError, ServerAddr};
use overlay_sync::kernel::container::Namespace;
use rustix::process::geteuid;
use serde::de::DeserializeOwned;
use tokio::runtime::Builder;
use tokio::time::{sleep, timeout};

/// Limit on a request, in bytes.
const REQUEST_MAX: u64 = 1 << 20;

/// Timeout for an agent that may be down or hang.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// Timeout for an agent that is starting, or is working on a request.
const WORK_MAX: Duration = Duration::from_secs(50);

/// Pause between two attempts to reach the agent.
const PAUSE: Duration = Duration::from_millis(50);

/// The reason why a request to the agent has failed.
#[derive(Debug)]
enum Failure {
    /// The agent is down. The engine can try again later.
    NoAgent(String),
    /// The agent has refused, with an HTTP status and a reason.
    Refused(u16, String),
}

/// Runs as a plugin if an engine has started this process. Returns `None` otherwise.
pub(crate) fn run() -> Option<ExitCode> {
    let mut args = std::env::args_os();
    let program = PathBuf::from(args.next()?);
    let args: Vec<String> = args.map(|it| it.to_string_lossy().into_owned()).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let is_in = |dirs: &[&str]| {
        program
            .parent()
            .is_some_and(|parent| dirs.iter().any(|dir| parent.ends_with(dir)))
    };
    let is_of_cni = args.is_empty()
        && (std::env::var_os("CNI_COMMAND").is_some() || is_in(&["cni/bin", "cni"]));
    // The plugin directory can have any name, so also recognize netavark by its arguments.
    let is_call = matches!(args[..], ["create" | "info"] | ["setup" | "teardown", _])
        && !io::stdin().is_terminal();
    let answer = match (is_of_cni, is_call || is_in(&["netavark"])) {
        (true, _) => cni::run(),
        (false, true) => netavark::run(&args),
        (false, false) => return None,
    };
    let (Ok(json) | Err(json)) = &answer;
    if !json.is_null() {
        daemon::process::print_line(&json.to_string());
    }
    Some(answer.map_or(ExitCode::FAILURE, |_| ExitCode::SUCCESS))
}

/// Reads the request of the engine.
fn read_input() -> Result<Vec<u8>, String> {
    let mut input = Vec::new();
    let read = io::stdin().take(REQUEST_MAX + 1).read_to_end(&mut input);
    match read.map_err(|error| format!("cannot read the request: {error}"))? as u64 {
        ..=REQUEST_MAX => Ok(input),
        _ => Err(format!("the request is larger than {REQUEST_MAX} bytes")),
    }
}

/// Parses a request. The error names the member.
fn parse<T: DeserializeOwned>(input: &[u8]) -> Result<T, String> {
    let mut json = serde_json::Deserializer::from_slice(input);
    let parsed = serde_path_to_error::deserialize(&mut json).map_err(|error| error.to_string());
    let parsed = parsed.and_then(|it| json.end().map(|()| it).map_err(|error| error.to_string()));
    parsed.map_err(|error| format!("the request is not valid: {error:.300}"))
}

/// Fails for a rootless engine. The user id alone does not show that, because the user is root in the engine's user
/// namespace.
fn require_root() -> Result<(), String> {
    let user = rootless::user();
    match geteuid().is_root() && user.is_none() && std::env::var_os("ROOTLESSKIT_STATE_DIR").is_none() {
        true => Ok(()),
        false => Err("rootless containers cannot use the networks of networkdb, except those of Podman with netavark after \
            `networkdb engine grant`; run the engine as root"
            .to_owned()),
    }
}

/// Runs the requests to the agent.
fn block_on<T>(work: impl Future<Output = T>) -> Result<T, String> {
    let runtime = Builder::new_current_thread().enable_all().build();
    Ok(runtime
        .map_err(|error| format!("cannot start: {error}"))?
        .block_on(work))
}

/// Sends a request to the agent.
async fn call<T: DeserializeOwned>(call: &Call<T>, limit: Duration) -> Result<T, Failure> {
    let client = Client::new(ServerAddr::Unix(SOCKET.into()));
    let down = |reason: &str| {
        Failure::NoAgent(format!(
            "{NO_AGENT} ({reason}); check `networkdb status`, or run `networkdb up`"
        ))
    };
    match timeout(limit, client.call(call)).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(ClientError::Refused(problem))) => Err(Failure::Refused(
            problem.status().as_u16(),
            problem.to_string(),
        )),
        Ok(Err(error)) => Err(down(&error.to_string())),
        Err(_) => Err(down("timed out")),
    }
}

/// Returns the endpoints of an engine as soon as the agent answers. Waits long only if the agent is being started, so
/// that systemd units which start containers at boot need not depend on the agent's unit.
async fn await_agent(engine: PluginEngine) -> Result<Vec<PluggedEndpoint>, Failure> {
    let mut waited = Duration::ZERO;
    loop {
        let failure = match call(&engine.endpoints(), ANSWER_MAX).await {
            Ok(found) => return Ok(found.endpoints),
            Err(failure) => failure,
        };
        let is_starting = match &failure {
            Failure::Refused(status, _) => *status == 503,
            Failure::NoAgent(_) => is_start_queued(),
        };
        if !is_starting || waited >= WORK_MAX {
            return Err(failure);
        }
        sleep(PAUSE).await;
        waited += PAUSE;
    }
}

/// Returns true if systemd is about to start the agent.
fn is_start_queued() -> bool {
    let jobs = Command::new("systemctl")
        .args(["list-jobs", "--no-legend", "networkdb.service"])
        .output();
    let jobs = jobs
        .map(|it| String::from_utf8_lossy(&it.stdout).into_owned())
        .unwrap_or_default();
    jobs.split_whitespace()
        .any(|word| ["start", "restart"].contains(&word))
}

/// Removes an interface of a container. If the agent is down, removes the interface directly and leaves a note for the
/// agent; the address then stays in use until the agent returns.
async fn unplug(note: Note, namespace: &Path) -> Result<(), String> {
    let request = note.engine.unplug(&note.container, &note.interface);
    if call(&request, ANSWER_MAX).await.is_ok() {
        return Ok(());
    }
    note.leave()
        .map_err(|error| format!("{NO_AGENT}, and no note for it can be written: {error}"))?;
    match Namespace::open(namespace) {
        Ok(mut namespace) => namespace
            .disconnect(&note.interface)
            .map_err(|error| error.to_string()),
        // The container has exited, so its interface is gone.
        Err(_) => Ok(()),
    }
}

impl From<Failure> for String {
    fn from(failure: Failure) -> Self {
        let (Failure::NoAgent(text) | Failure::Refused(_, text)) = failure;
        text
    }
}

/// Reads published ports.
fn read_ports(
    texts: impl Iterator<Item = String>,
) -> Result<Vec<libnetwork::controller::PublishedPort>, String> {
    let texts: Vec<String> = texts.take(PORTS_MAX + 1).collect();
    if texts.len() > PORTS_MAX {
        return Err(format!(
            "a container has at most {PORTS_MAX} published ports"
        ));
    }
    texts
        .iter()
        .map(|text| {
            text.parse()
                .map_err(|error| format!("a published port is not valid: {error}"))
        })
        .collect()
}
