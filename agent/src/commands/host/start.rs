//! The part of `networkdb up` that writes the settings and starts the agent. The module [`request`] explains the order
//! of the steps.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::unix::process::CommandExt as _;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use daemon::api::endpoints::AttachedEndpoints;
use daemon::process::print_error;
use daemon::settings::address::{read_stored, write_stored};
use daemon::settings::{canonical, request};
use diagnostic::ClientError;
use diagnostic::api::Members;
use futures_util::FutureExt as _;
use libnetwork::hosts::membership::address::Stored;
use serde_json::json;
use tokio::time::sleep;

use super::address;
use super::home::{self, Config, Home};
use super::joining::has_member;
use super::prepared::{self, PreparedKey};
use super::service::{self, Started};
use super::token::JoinToken;
use crate::commands::args::{Form, HostFlags, UpArgs};

/// Longest wait for the agent to start.
const START_MAX: Duration = Duration::from_secs(20);

/// Longest wait for an agent that answers, but is not ready. Becoming ready can take long on a busy host.
const READY_MAX: Duration = Duration::from_secs(40);

/// Interval between two requests while the agent starts.
const PERIOD: Duration = Duration::from_millis(20);

/// Applies the settings of an earlier command that has not finished.
pub(super) async fn resume(home: &Home) -> Result<()> {
    let config = home.config();
    if !request::requested(&config).exists() {
        return Ok(());
    }
    let was_running = config.exists() && service::stop(home)?;
    let earlier = match was_running {
        // Ignore an invalid config file, because the request replaces it anyway.
        true => home.read_config().unwrap_or_default(),
        false => None,
    };
    request::resume(&config)?;
    if !was_running {
        return Ok(());
    }
    print_error("an earlier command has not finished; the agent restarts with its settings");
    let address = read_stored(home.dir());
    match (start_agent(home).await, earlier) {
        (Err(error), Some(earlier)) => Err(go_back(home, (&earlier, address), error).await?),
        (started, _) => started,
    }
}

/// Writes the settings and starts the agent, or restarts it if the settings have changed. Returns when containers can
/// be attached. The result is false if the agent was already running as requested.
///
/// A new host selects its address by the route to the members in the token. Without a token it uses the routes to
/// `future`, the addresses of hosts that will be added.
pub(super) async fn start(
    home: &Home,
    args: &UpArgs,
    token: Option<&JoinToken>,
    future: &[IpAddr],
) -> Result<bool> {
    let is_running = home.client().call(&Members::get()).await.is_ok();
    let before = home.read_config()?;
    if is_running {
        check_running(args, before.is_some())?;
    }
    token.map_or(Ok(()), |token| home.check_token(token))?;
    let key = args
        .key_file
        .as_deref()
        .map(|it| PreparedKey::read(home, it))
        .transpose()?;
    let of_key = key.as_ref().map(PreparedKey::token);
    let with_keys = token.or(of_key.as_ref());
    let is_left_out = with_keys.is_some_and(|token| home.is_left_out(token));
    let is_member = token.is_some()
        && is_running
        && !is_left_out
        && has_member(home, &[]).await
        && !super::contacts(home).await?.is_searching;
    let joining = token.filter(|_| !is_member);
    let config = before
        .clone()
        .map_or_else(|| first_config(home, args, token), Ok)?;
    let own = config.get("fast-path").cloned();
    let mut config = with_settings(config, args, joining);
    // A host that has missed a key rotation joins again with a token, but is not new. So it keeps its own `fast-path`
    // setting, and does not inherit the token's.
    if is_left_out && before.is_some() && args.flags.fast_path.is_none() {
        config.remove("fast-path");
        config.extend(own.map(|it| ("fast-path".to_owned(), it)));
    }
    check_ports(&config, &args.flags)?;
    let selected = address::select(home, args, joining, future, before.is_none()).await?;
    let contacts = address::new_contacts(home, token, before.as_ref(), &config).await;
    let new_keys = home.new_keys(with_keys)?;
    let last = read_stored(home.dir());
    let has_addresses = address::updated(last.clone(), selected.as_ref(), &contacts) != last;
    let starts = !is_running || before.as_ref() != Some(&config) || is_left_out || has_addresses;
    let earlier = before.clone().filter(|it| is_running && *it != config);
    // Put `encrypted` into the file only if the agent will be started. An agent that keeps running gets the setting in
    // an API request.
    if starts && !home::is_observer() {
        store_encrypted(&mut config, args.flags.encrypted);
    }
    let is_changed = before.as_ref() != Some(&config);
    if is_changed {
        home.request_config(&config)?;
    }
    if is_running && starts {
        service::stop(home)?;
    }
    if has_addresses {
        let stored = address::updated(read_stored(home.dir()), selected.as_ref(), &contacts);
        write_stored(home.dir(), &stored)?;
    }
    new_keys.map_or(Ok(()), |ring| home.write_keys(&ring))?;
    key.map_or(Ok(()), |key| key.remember(home))?;
    if is_changed {
        home.write_config(&config)?;
    }
    service::remove_file(&home.claim())?;
    if args.flags.foreground {
        return Err(become_agent(home, &args.flags));
    }
    if !starts {
        return Ok(false);
    }
    let started = start_agent(home).await.map(|()| true);
    match (started, earlier) {
        (Err(error), Some(earlier)) => Err(go_back(home, (&earlier, last), error).await?),
        (started, _) => started,
    }
}

/// Puts the flag `--encrypted` into the settings. With `false`, an agent would not wait for the tables of the members
/// that it has yet to reach, so only a host without members stores that value.
fn store_encrypted(config: &mut Config, flag: Option<bool>) {
    let is_alone = config.get("join").is_none_or(|it| *it == json!([]));
    if let Some(is_on) = flag.filter(|is_on| *is_on || is_alone) {
        config.insert("encrypted".to_owned(), json!(is_on));
    }
}

/// Returns the settings of a new host. `up` without arguments resumes an earlier command that was interrupted before
/// the host had its key.
fn first_config(home: &Home, args: &UpArgs, token: Option<&JoinToken>) -> Result<Config> {
    let continues = args.form == Form::Up && token.is_none();
    let Some(config) = home.requested_config()?.filter(|_| continues) else {
        return home.new_config(token);
    };
    ensure!(
        args.key_file.is_some() || config.get("join") == Some(&json!([])),
        "an earlier command to join a cluster has not finished: run it again. To create a new cluster, run: networkdb init"
    );
    Ok(config)
}

/// Replaces this process by the agent. Returns only if that fails.
fn become_agent(home: &Home, flags: &HostFlags) -> anyhow::Error {
    let encrypted = flags.encrypted.map(|it| format!("--encrypted={it}"));
    anyhow::Error::from(service::agent(home).args(encrypted).exec())
        .context("cannot start the agent")
}

/// Refuses the command if it conflicts with an agent that is already running.
pub(super) fn check_running(args: &UpArgs, has_config: bool) -> Result<()> {
    ensure!(
        has_config,
        "an agent runs on this host that `networkdb up` has not started: stop it first"
    );
    ensure!(
        !args.flags.foreground,
        "the agent runs already: run `networkdb down` first"
    );
    Ok(())
}

/// Refuses a flag that assigns the gossip port to VXLAN or WireGuard.
pub(super) fn check_ports(config: &Config, flags: &HostFlags) -> Result<()> {
    for (flag, port) in [
        ("--data-path-port", flags.data_path_port),
        ("--wireguard-port", flags.wireguard_port),
    ] {
        if let Some(port) = port.filter(|it| config.get("bind-port") == Some(&json!(it))) {
            bail!("{flag} {port}: gossip has that port");
        }
    }
    Ok(())
}

/// Restarts the agent with its earlier settings and address, after the new settings have failed with `error`. Returns
/// `error`, extended by the result of this rollback.
pub(super) async fn go_back(
    home: &Home,
    (earlier, last): (&Config, Stored),
    error: anyhow::Error,
) -> Result<anyhow::Error> {
    service::stop(home)?;
    let mut stored = read_stored(home.dir());
    stored.address = last.address;
    stored.named = last.named;
    write_stored(home.dir(), &stored)?;
    home.write_config(earlier)?;
    Ok(match start_agent(home).await {
        Ok(()) => error.context("the settings are unchanged, and the agent runs again"),
        Err(again) => error.context(format!(
            "the earlier settings are back, but the agent starts neither with them ({again:#}) nor with the new ones"
        )),
    })
}

pub(super) async fn start_agent(home: &Home) -> Result<()> {
    wait_until_ready(home, &mut service::start(home)?).await
}

/// Applies the settings of the cluster, and then the flags.
fn with_settings(mut config: Config, args: &UpArgs, token: Option<&JoinToken>) -> Config {
    if let Some(token) = token {
        config.insert("join".to_owned(), json!(token.members));
        config.extend(home::shared(&token.settings));
    }
    if !args.peers.is_empty() {
        // Sort the peers, so that another order does not count as a change.
        let peers: BTreeSet<_> = args
            .peers
            .iter()
            .map(|it| prepared::with_port(it))
            .collect();
        config.insert("join".to_owned(), json!(peers));
    }
    let flags = [
        ("advertise-addr", json!(args.flags.advertise_addr)),
        ("data-path-port", json!(args.flags.data_path_port)),
        ("wireguard-port", json!(args.flags.wireguard_port)),
        ("relay", json!(args.flags.relay)),
        ("ephemeral", json!(args.flags.ephemeral)),
        (
            "network-diagnostic-port",
            json!(args.flags.network_diagnostic_port),
        ),
        ("diagnostic-changes", json!(args.flags.diagnostic_changes)),
        ("fast-path", json!(args.flags.fast_path)),
        ("image-labels", json!(args.flags.image_labels)),
    ];
    let given = flags.into_iter().filter(|(_, value)| !value.is_null());
    config.extend(given.map(|(key, value)| (key.to_owned(), value)));
    // Remove a config key `encrypted` that contradicts the flag. Otherwise the next start would undo the flag.
    if let Some(is_on) = args.flags.encrypted
        && let Some(value) = config.get("encrypted")
        && canonical("encrypted", value).is_ok_and(|it| it == !is_on)
    {
        config.remove("encrypted");
    }
    config
}

/// Waits until the agent can attach containers.
pub(super) async fn wait_until_ready(home: &Home, started: &mut Started) -> Result<()> {
    let mut start = pin!(sleep(START_MAX));
    let mut ready = pin!(sleep(READY_MAX));
    let mut waited = Duration::ZERO;
    loop {
        let Err(error) = home.client().call(&AttachedEndpoints::get()).await else {
            return Ok(());
        };
        let (limit, state) = if let ClientError::Refused(problem) = &error {
            if !problem.is_starting() {
                ensure!(home::is_observer(), "{problem}");
                return Ok(());
            }
            (&mut ready, "runs, but cannot attach containers yet")
        } else {
            started.check(home)?;
            (&mut start, "does not answer")
        };
        if limit.now_or_never().is_some() {
            let log = match started {
                Started::Unit { .. } => "`journalctl -u networkdb`".to_owned(),
                Started::Process(_) => home.log().display().to_string(),
            };
            return Err(error).context(format!("the agent {state}; see {log}"));
        }
        // Back off, so that these requests do not slow down a slow start further.
        let pause = (waited / 10).clamp(PERIOD, PERIOD * 25);
        sleep(pause).await;
        waited += pause;
    }
}
