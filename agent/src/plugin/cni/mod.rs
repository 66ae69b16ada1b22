//! The plugin for the Container Network Interface, as containerd and Podman 4 call it. See the CNI specification 1.1.0.
//!
//! | module | |
//! |---|---|
//! | `request` | reads the environment and the configuration, and writes the result |
//! | `containerd` | finds the name and the labels of a container of `ctr` or `nerdctl` |

mod containerd;
mod request;

use daemon::api::networks::NetworkDetails;
use daemon::api::plugins::PluginEngine;
use daemon::engines::cni::NEWEST;
use daemon::engines::plugged::Note;
use overlay_sync::kernel::container::Namespace;
use serde_json::{Value, json};

use self::request::{Config, Target};
use super::{
    ANSWER_MAX, Failure, WORK_MAX, await_agent, block_on, call, parse, read_input, require_root,
    unplug,
};

const ENGINE: PluginEngine = PluginEngine::Cni;

/// Versions of the specification that the plugin follows, oldest first.
const VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", NEWEST];

/// CNI error codes. The codes from 100 on are our own.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Code {
    Version = 1,
    UnknownContainer = 3,
    Environment = 4,
    Io = 5,
    Decoding = 6,
    Config = 7,
    TryAgain = 11,
    Unavailable = 50,
    Refused = 100,
    Differs = 101,
}

/// An error with its message.
#[derive(Debug)]
struct Error(Code, String);

impl Code {
    fn with(self, text: impl Into<String>) -> Error {
        Error(self, text.into())
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::NoAgent(text) | Failure::Refused(503, text) => Code::TryAgain.with(text),
            Failure::Refused(404 | 422, text) => Code::Config.with(text),
            Failure::Refused(_, text) => Code::Refused.with(text),
        }
    }
}

/// Performs the command in `CNI_COMMAND`, and returns the JSON to print.
pub(super) fn run() -> Result<Value, Value> {
    let mut version = NEWEST.to_owned();
    let done = block_on(perform(&mut version)).unwrap_or_else(|error| Err(Code::Io.with(error)));
    done.map_err(
        |Error(code, text)| json!({"cniVersion": version, "code": code as u32, "msg": text}),
    )
}

/// Performs the command. Sets the version of the answer as soon as it is known.
async fn perform(version: &mut String) -> Result<Value, Error> {
    let command = std::env::var("CNI_COMMAND").unwrap_or_default();
    let oldest = match command.as_str() {
        "ADD" | "DEL" | "VERSION" => VERSIONS[0],
        "CHECK" => "0.4.0",
        "STATUS" | "GC" => "1.1.0",
        _ => {
            return Err(Code::Environment
                .with("CNI_COMMAND must be ADD, DEL, CHECK, STATUS, GC or VERSION"));
        }
    };
    let input = read_input().map_err(|error| Code::Io.with(error))?;
    let json = parse::<Value>(&input).map_err(|error| Code::Decoding.with(error));
    let asked = json.as_ref().ok().and_then(|it| it["cniVersion"].as_str());
    let known = VERSIONS.into_iter().find(|it| Some(*it) == asked);
    known.unwrap_or(NEWEST).clone_into(version);
    if command == "VERSION" {
        return Ok(json!({"cniVersion": asked.unwrap_or(NEWEST), "supportedVersions": VERSIONS}));
    }
    if !json?.is_object() {
        return Err(Code::Decoding.with("the request is not a JSON object"));
    }
    if known.is_none_or(|known| known < oldest) {
        return Err(Code::Version.with(format!(
            "cniVersion: {command} needs a version from {oldest} to {NEWEST}"
        )));
    }
    if command == "DEL" {
        // DEL does not parse the configuration, because DEL must succeed even with a configuration that ADD has
        // refused.
        return delete(Target::from_env(false)?).await;
    }
    let config: Config = parse(&input).map_err(|error| Code::Config.with(error))?;
    match command.as_str() {
        "ADD" => add(&config, &Target::from_env(true)?, version).await,
        "CHECK" => check(&config, &Target::from_env(true)?).await,
        "STATUS" => status(&config).await,
        _ => collect_garbage(&config).await,
    }
}

async fn add(config: &Config, target: &Target, version: &str) -> Result<Value, Error> {
    require_root().map_err(|error| Code::Refused.with(error))?;
    if !target.namespace.exists() {
        return Err(Code::UnknownContainer.with("CNI_NETNS does not exist"));
    }
    let described = containerd::describe(target).await;
    let described = described.map_err(|error| Code::TryAgain.with(format!("{error:#}")))?;
    let new = config.endpoint(target, described)?;
    await_agent(ENGINE).await?;
    // Read the container's interfaces and routes now, but report a failure of this reading only after the request to
    // the agent. If the namespace is unusable, the agent's error explains that better.
    let inventory = || anyhow::Ok(Namespace::open(&target.namespace)?.inventory()?);
    let before = inventory();
    let endpoint = call(
        &ENGINE.plug(&target.container, &target.interface, &new),
        WORK_MAX,
    )
    .await?;
    let [before, after] =
        [before, inventory()].map(|it| it.map_err(|error| Code::Io.with(error.to_string())));
    Ok(config.result(&endpoint, [&before?, &after?], version))
}

async fn delete(target: Target) -> Result<Value, Error> {
    // A rootless container never got an interface, so there is nothing to remove.
    if require_root().is_ok() {
        let note = Note {
            engine: ENGINE,
            container: target.container,
            interface: target.interface,
            is_refused: false,
        };
        unplug(note, &target.namespace)
            .await
            .map_err(|error| Code::Io.with(error))?;
    }
    Ok(Value::Null)
}

/// Performs CHECK: compares the container with the result of ADD, and with the endpoint that the agent has.
async fn check(config: &Config, target: &Target) -> Result<Value, Error> {
    let endpoints = await_agent(ENGINE).await?;
    let interface = &target.interface;
    let found = endpoints
        .iter()
        .find(|it| it.container == target.container && it.endpoint.interface == *interface);
    let found = found.ok_or_else(|| {
        Code::UnknownContainer.with(format!(
            "the agent knows no interface {interface} of the container"
        ))
    })?;
    let namespace = Namespace::open(&target.namespace);
    let mut namespace =
        namespace.map_err(|error| Code::UnknownContainer.with(format!("CNI_NETNS: {error}")))?;
    for address in found
        .endpoint
        .addresses
        .iter()
        .copied()
        .chain(config.earlier_addresses(interface))
    {
        let state = namespace.interface_state(interface, address.addr());
        let problem = match state.map_err(|error| Code::Io.with(error.to_string()))? {
            None => "is missing".to_owned(),
            Some(state) if !state.is_up => "is down".to_owned(),
            Some(state) if !state.addresses.contains(&address.addr()) => {
                format!("lacks the address {address}")
            }
            Some(_) => continue,
        };
        return Err(Code::Differs.with(format!("{interface} {problem}")));
    }
    Ok(Value::Null)
}

/// Performs STATUS: fails if ADD would fail. The error code is never 51 (limited connectivity), because running
/// containers do not need the agent.
async fn status(config: &Config) -> Result<Value, Error> {
    let unavailable = |failure: Failure| Code::Unavailable.with(failure);
    call(&ENGINE.endpoints(), ANSWER_MAX)
        .await
        .map_err(unavailable)?;
    call(&NetworkDetails::get(config.network()), ANSWER_MAX)
        .await
        .map_err(unavailable)?;
    Ok(Value::Null)
}

/// Removes the endpoints of this configuration that the runtime does not list.
async fn collect_garbage(config: &Config) -> Result<Value, Error> {
    let valid = config.valid_attachments()?;
    let mut result = Ok(Value::Null);
    for found in await_agent(ENGINE).await? {
        let key = (found.container.as_str(), found.endpoint.interface.as_str());
        if found.engine_network == config.name && !valid.contains(&key) {
            result = call(&ENGINE.unplug(key.0, key.1), WORK_MAX)
                .await
                .map_err(Error::from)
                .and(result);
        }
    }
    result
}
