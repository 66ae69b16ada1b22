//! `networkdb up`: writes the settings, starts the agent, and reports whether the host is a member.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::unix::process::CommandExt as _;
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use agent::api::encryption::Encryption;
use agent::api::endpoints::AttachedEndpoints;
use agent::api::engines::{EngineState, Engines};
use agent::api::networks::NetworkList;
use agent::api::{Finding, Kind, Status};
use anyhow::{Context as _, Result, bail, ensure};
use diagnostic::ClientError;
use diagnostic::api::{Members, Node, StateName};
use futures_util::FutureExt as _;
use overlay_sync::fast_path::FastPathReport;
use serde::Serialize;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::home::{self, Config, Home};
use super::joining::{Wait, check_peers, has_member, not_joined};
use super::prepared::{self, PreparedKey};
use super::redeem::{self, EXIT_NO_ISSUER, NoIssuer};
use super::service::{self, Started};
use super::token::{JoinToken, Pass};
use super::{Name, address, encryption, forms, has_finding, token_input};
use crate::address::{read_stored, write_stored};
use crate::commands::args::{Form, HostFlags, UpArgs};
use crate::commands::report::print_json;
use crate::engines::{links, podman};
use crate::process::sudo::for_reader;
use crate::process::{print_error, print_line};
use libnetwork::controller::EXPOSED_NAME;
use libnetwork::membership::address::Stored;

/// Longest wait for the agent to start, and then for another member.
const START_MAX: Duration = Duration::from_secs(20);
const JOIN_MAX: Duration = Duration::from_secs(10);

/// Longest wait for one of the peers, which need not be up yet.
const PEERS_MAX: Duration = Duration::from_secs(5);

/// Longest wait for an agent that answers, but is not ready. A busy host needs long.
const READY_MAX: Duration = Duration::from_secs(40);

/// Interval between two requests while the agent starts.
const PERIOD: Duration = Duration::from_millis(20);

/// Longest wait for the findings.
const STATUS_MAX: Duration = Duration::from_secs(5);

/// Time in which a finding ends after its cause.
const FINDING_END: Duration = Duration::from_secs(4);

/// Runs the command.
pub(crate) async fn up(args: &UpArgs) -> Result<ExitCode> {
    let (pass, home) = (token_input::pass(args)?, Home::default());
    home.restore_config()?;
    if args.form == Form::Init {
        forms::check_founder(&home)?;
    }
    let (token, form) = match pass {
        None => (None, args.form),
        Some(Pass::Token(token)) => (Some(token), args.form),
        Some(Pass::Invitation(invitation)) => match redeem::token(&home, args, &invitation).await {
            Err(error) if error.is::<NoIssuer>() => {
                print_error(&error.to_string());
                return Ok(ExitCode::from(EXIT_NO_ISSUER));
            }
            token => (token?, Form::Join),
        },
    };
    let token = token.map(JoinToken::for_this_host).transpose()?;
    up_with(
        home,
        &UpArgs {
            form,
            ..args.clone()
        },
        token,
    )
    .await
}

async fn up_with(home: Home, args: &UpArgs, token: Option<JoinToken>) -> Result<ExitCode> {
    if !args.peers.is_empty() && args.key_file.is_none() && !home.config().exists() {
        print_error("--peer needs --key-file on a host that is no member yet");
        return Ok(ExitCode::from(2));
    }
    if home::is_observer()
        && token
            .as_ref()
            .is_some_and(|it| home.check_token(it).is_err())
    {
        // It has no data, and its first `up` has only started the diagnostic server.
        home.client().call(&agent::api::leave(false)).await?;
        super::remove()?;
    }
    let was_member = has_member(&home, &[]).await;
    let (has_started, has_joined) = start_and_join(&home, args, token.as_ref(), was_member).await?;
    let mut report = report(&home, args).await?;
    report.changed |= has_started;
    if !has_joined && token.is_none() {
        report
            .lines
            .push("No other peer has answered yet. The agent keeps trying.".to_owned());
    }
    if !args.flags.is_json() {
        report
            .lines
            .iter()
            .for_each(|it| print_line(&for_reader(it)));
    }
    report
        .findings
        .iter()
        .for_each(|it| print_error(&it.to_string()));
    if let Some(token) = token.filter(|_| !has_joined) {
        print_error(&not_joined(
            &token,
            &report.address,
            &report.findings,
            was_member,
        ));
        if !(was_member && has_member(&home, &[]).await) {
            return Ok(ExitCode::FAILURE);
        }
    }
    ensure!(
        has_joined || report.findings.iter().all(|it| it.kind != Kind::Refused),
        "this host has not joined, because its peers refuse it. If their key was rotated, give --key-file a copy of \
         /var/lib/networkdb/gossip.key from a member"
    );
    super::check_key(&home).await?;
    if args.flags.is_json() {
        print_json(&report)?;
    } else if !home::is_observer() && args.key_file.is_none() {
        forms::print_next_step(&home, args.form).await?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Starts the agent, and waits for the members that the command names. Returns whether it has started, and whether one answers.
async fn start_and_join(
    home: &Home,
    args: &UpArgs,
    token: Option<&JoinToken>,
    was_member: bool,
) -> Result<(bool, bool)> {
    let peers = prepared::addresses(&args.peers).await;
    let mut wait = Wait {
        was_inner: read_stored(home.dir()).inner.is_some(),
        ignored: Vec::new(),
    };
    let others = address::other_members(home).await;
    let calls_server = !args.peers.is_empty() && args.key_file.is_none();
    if calls_server {
        check_peers(home, &peers).await?;
        wait.ignored.clone_from(&others);
        wait.ignored.retain(|it| !peers.contains(it));
    }
    let has_started = start(home, args, token, &peers).await?;
    // A member that has got new addresses waits for one of them.
    if let Some(token) = token.filter(|_| has_started && was_member) {
        wait.ignored = others;
        wait.ignored
            .retain(|ip| token.addrs().all(|it| it.ip() != *ip));
    }
    let has_joined = if token.is_some() || calls_server {
        wait.for_member(home, JOIN_MAX).await
    } else if has_started && (wait.was_inner || !args.peers.is_empty()) {
        // The next command must not miss the networks of a cluster that exists.
        wait.for_member(home, PEERS_MAX).await
    } else {
        true
    };
    Ok((has_started, has_joined))
}

/// The result of the command.
#[derive(Debug, Serialize)]
struct Report {
    /// The agent was started, or a setting of the host or of the cluster has changed.
    changed: bool,
    node: String,
    address: String,
    /// Number of the members that are up, with this one.
    members: usize,
    findings: Vec<Finding>,
    fast_path: bool,
    fast_path_problems: Vec<String>,
    #[serde(skip)]
    lines: Vec<String>,
}

/// Applies the flags that need a running agent, and describes the host.
async fn report(home: &Home, args: &UpArgs) -> Result<Report> {
    let hint = match service::has_systemd() {
        true => "",
        false => " Without systemd, run `networkdb up` again after a reboot.",
    };
    let (mut lines, mut changed) = (
        vec![
            format!("This host is up.{hint}"),
            address::describe_address(home).await?,
        ],
        false,
    );
    let mut fast_path = FastPathReport::default();
    if home::is_observer() {
        let port = home.settings().network_diagnostic_port.unwrap_or_default();
        lines.push(format!(
            "It only observes. Its diagnostic server listens on port {port}."
        ));
    } else {
        changed = encryption::set_up(home, args.flags.encrypted, &mut lines).await?;
        fast_path = describe_fast_path(home, &mut lines).await?;
        lines.extend(connect_engines(home).await);
        keep_exposed_names(home).await;
    }
    let mut findings = findings(home).await;
    if changed && findings.iter().any(|it| it.kind == Kind::Port) {
        // An encrypted cluster needs other ports.
        sleep(FINDING_END).await;
        findings = self::findings(home).await;
    }
    let (node, (_, others)) = (
        home.client().call(&Node::get()).await?,
        super::members(home).await?,
    );
    Ok(Report {
        node: node.id.to_string(),
        address: node.advertised_addr,
        members: 1 + others
            .iter()
            .filter(|it| it.state == StateName::Alive)
            .count(),
        findings,
        fast_path: fast_path.on,
        fast_path_problems: fast_path.problems,
        changed,
        lines,
    })
}

/// Enables the unit for the names of exposed networks, which the removal of a package disables.
async fn keep_exposed_names(home: &Home) {
    // An agent without a data path lists none.
    let attached = agent::call(&home.client(), &AttachedEndpoints::get()).await;
    let mut endpoints = attached.into_iter().flat_map(|it| it.endpoints);
    if endpoints.any(|it| it.name.as_str() == EXPOSED_NAME)
        && let Err(error) = service::allow_resolved()
    {
        print_error(&format!("warning: {error:#}"));
    }
}

pub(super) async fn findings(home: &Home) -> Vec<Finding> {
    let status = timeout(STATUS_MAX, home.client().call(&Status::get())).await;
    status
        .ok()
        .and_then(Result::ok)
        .map(|it| it.findings)
        .unwrap_or_default()
}

/// Adds the lines about the fast path, if it is on.
async fn describe_fast_path(home: &Home, lines: &mut Vec<String>) -> Result<FastPathReport> {
    let report = match home.client().call(&agent::api::fast_path()).await {
        // The agent that runs is older than this program.
        Err(ClientError::Refused(problem)) if problem.status() == 404 => FastPathReport::default(),
        report => report?,
    };
    if report.on && report.problems.is_empty() {
        lines.push("The fast path is on.".to_owned());
    }
    if report.on {
        let networks = agent::call(&home.client(), &NetworkList::get())
            .await?
            .networks;
        if networks.iter().any(|it| it.encrypted)
            || home.client().call(&Encryption::get()).await?.new_networks
        {
            lines.push(
                "In encrypted networks it only translates VIPs, and does not speed up receiving."
                    .to_owned(),
            );
        }
    }
    let problems = report.problems.iter();
    lines.extend(problems.map(|it| format!("The fast path is limited, because {it}.")));
    Ok(report)
}

/// Writes the settings and starts the agent, again if they have changed. Returns when containers can be attached, with
/// false if the agent was running as requested.
///
/// A new host selects its address by the route to the members of the token, else to the `future` ones.
pub(super) async fn start(
    home: &Home,
    args: &UpArgs,
    token: Option<&JoinToken>,
    future: &[IpAddr],
) -> Result<bool> {
    let mut is_running = home.client().call(&Members::get()).await.is_ok();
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
        && !has_finding(home, Name::only_new_members).await?;
    let joining = token.filter(|_| !is_member);
    let config = match &before {
        Some(config) => config.clone(),
        None => home.new_config(token)?,
    };
    let config = with_settings(config, args, joining);
    check_ports(&config, &args.flags)?;
    let selected = address::select(home, args, joining, future, before.is_none()).await?;
    let contacts = address::new_contacts(home, token, before.as_ref(), &config).await;
    home.provide_keys(with_keys)?;
    key.map_or(Ok(()), |key| key.remember(home))?;
    let is_changed = before.as_ref() != Some(&config);
    let last = read_stored(home.dir());
    let has_addresses = address::updated(last.clone(), selected.as_ref(), &contacts) != last;
    let earlier = before.filter(|_| is_running && is_changed);
    if is_running && (is_changed || is_left_out || has_addresses) {
        service::stop(home)?;
        is_running = false;
    }
    if has_addresses {
        let stored = address::updated(read_stored(home.dir()), selected.as_ref(), &contacts);
        write_stored(home.dir(), &stored)?;
    }
    // The last file, so that an interrupted command starts again from the beginning.
    if is_changed {
        home.write_config(&config)?;
    }
    service::remove_file(&home.claim())?;
    if args.flags.foreground {
        let encrypted = args.flags.encrypted.map(|it| format!("--encrypted={it}"));
        return Err(service::agent(home).args(encrypted).exec()).context("cannot start the agent");
    }
    if is_running {
        return Ok(false);
    }
    let started = start_agent(home).await.map(|()| true);
    match (started, earlier) {
        (Err(error), Some(earlier)) => Err(go_back(home, (&earlier, last), error).await?),
        (started, _) => started,
    }
}

/// Refuses what the command cannot do with an agent that runs.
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

/// Refuses a flag that gives the port of gossip to a tunnel.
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

/// Starts the agent with its earlier settings and address. Returns the error of the new ones, with the result.
pub(super) async fn go_back(
    home: &Home,
    (earlier, last): (&Config, Stored),
    error: anyhow::Error,
) -> Result<anyhow::Error> {
    service::stop(home)?;
    let stored = read_stored(home.dir());
    write_stored(
        home.dir(),
        &Stored {
            address: last.address,
            named: last.named,
            ..stored
        },
    )?;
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
        // The order is no change.
        let peers: BTreeSet<_> = args
            .peers
            .iter()
            .map(|it| prepared::with_port(it))
            .collect();
        config.insert("join".to_owned(), json!(peers));
    }
    if let Some(wanted) = &args.flags.advertise_addr {
        config.insert("advertise-addr".to_owned(), json!(wanted));
    }
    if let Some(port) = args.flags.data_path_port {
        config.insert("data-path-port".to_owned(), json!(port));
    }
    if let Some(port) = args.flags.wireguard_port {
        config.insert("wireguard-port".to_owned(), json!(port));
    }
    if let Some(relays) = args.flags.relay {
        config.insert("relay".to_owned(), json!(relays));
    }
    for (key, flag, default) in [
        ("fast-path", args.flags.fast_path, false),
        ("image-labels", args.flags.image_labels, true),
    ] {
        match flag {
            // Earlier releases refuse the key.
            Some(value) if value == default => drop(config.remove(key)),
            Some(value) => drop(config.insert(key.to_owned(), json!(value))),
            None => {}
        }
    }
    if args.form == Form::Init {
        config.insert("print-token".to_owned(), json!(false));
    }
    if let Some(is_ephemeral) = args.flags.ephemeral {
        config.insert("ephemeral".to_owned(), json!(is_ephemeral));
    }
    if let Some(changes) = args.flags.diagnostic_changes {
        config.insert("diagnostic-changes".to_owned(), json!(changes));
    }
    config
}

/// Gives the networks of the cluster to the container engines of this host. Returns the lines about them.
pub(super) async fn connect_engines(home: &Home) -> Vec<String> {
    if let Err(error) = links::add_for_podman()
        && podman::service::program().is_some()
    {
        print_error(&format!("Podman cannot use the networks: {error:#}"));
    }
    let client = home.client();
    let connected = async {
        client.call(&Engines::connect()).await?;
        client.call(&Engines::get()).await
    };
    let found = connected.await.inspect_err(|error| {
        print_error(&format!(
            "container engines cannot use the networks: {error:#}"
        ))
    });
    let Ok(found) = found else {
        return Vec::new();
    };
    let connected = found
        .engines
        .iter()
        .filter(|it| it.state == EngineState::Connected);
    let lines = connected.map(|it| {
        format!(
            "Found {}: its containers can use the networks of the cluster.",
            it.name
        )
    });
    lines
        .chain(crate::commands::engine::cni_advice(&found).map(str::to_owned))
        .collect()
}

/// Waits until the agent can attach containers.
pub(super) async fn wait_until_ready(home: &Home, started: &mut Started) -> Result<()> {
    let (mut start, mut ready) = (pin!(sleep(START_MAX)), pin!(sleep(READY_MAX)));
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
        // A slow start must not get slower through these requests.
        let pause = (waited / 10).clamp(PERIOD, PERIOD * 25);
        sleep(pause).await;
        waited += pause;
    }
}
