//! `networkdb up`: starts the agent, and reports whether the host is a member.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use daemon::api::encryption::Encryption;
use daemon::api::endpoints::AttachedEndpoints;
use daemon::api::engines::{EngineState, Engines};
use daemon::api::{CodedStatus, Finding, Kind};
use daemon::engines::{links, podman};
use daemon::process::sudo::for_reader;
use daemon::process::{print_error, print_line};
use daemon::settings::address::read_stored;
use diagnostic::ClientError;
use diagnostic::api::{Node, StateName};
use libnetwork::model::endpoint::EXPOSED_NAME;
use overlay_sync::fast_path::FastPathReport;
use serde::Serialize;
use tokio::time::{sleep, timeout};

use super::home::{self, Home};
use super::joining::{Wait, check_peers, has_member, not_joined};
use super::redeem::{self, EXIT_NO_ISSUER, NoIssuer};
use super::removed::{self, Removed};
use super::start::{resume, start};
use super::token::{JoinToken, Pass};
use super::{address, encryption, forms, prepared, service, token_input};
use crate::commands::args::{Form, UpArgs};
use crate::commands::report::print_json;
use crate::commands::root;

/// Longest wait for another member.
const JOIN_MAX: Duration = Duration::from_secs(10);

/// Longest wait for one of the peers, which need not be up yet.
const PEERS_MAX: Duration = Duration::from_secs(5);

/// Longest wait for the findings.
const STATUS_MAX: Duration = Duration::from_secs(5);

/// Time after which a finding disappears once its cause is gone.
const FINDING_END: Duration = Duration::from_secs(4);

/// Runs the command.
pub(crate) async fn up(args: &UpArgs) -> Result<ExitCode> {
    let pass = token_input::pass(args)?;
    let _turn = root::take_turn()?;
    match up_with_pass(args, pass.clone()).await {
        // The host has learned of its removal only now, so it has not used the invitation yet.
        Err(error) if error.is::<Removed>() && matches!(pass, Some(Pass::Invitation(_))) => {
            up_with_pass(args, pass).await
        }
        done => done,
    }
}

async fn up_with_pass(args: &UpArgs, pass: Option<Pass>) -> Result<ExitCode> {
    let home = Home::default();
    resume(&home).await?;
    home.restore_config()?;
    if args.flags.network_diagnostic_port.is_some() {
        home.finish_upgrade()?;
    }
    if args.form == Form::Init && args.key_file.is_none() {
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
    let args = UpArgs {
        form,
        ..args.clone()
    };
    up_with(home, &args, token).await
}

async fn up_with(home: Home, args: &UpArgs, token: Option<JoinToken>) -> Result<ExitCode> {
    if !args.peers.is_empty() && args.key_file.is_none() && !home.config().exists() {
        print_error("--peer needs --key-file on a host that is in no cluster yet");
        return Ok(ExitCode::from(2));
    }
    if home::is_observer()
        && token
            .as_ref()
            .is_some_and(|it| home.check_token(it).is_err())
    {
        // This agent is an observer (the agent of the diagnostic image), and the token is for another cluster. The
        // observer can leave its current cluster without loss: it has no data, and its first `up` served only to start
        // the diagnostic server.
        home.client().call(&daemon::api::leave(false)).await?;
        super::remove()?;
    }
    let was_member = has_member(&home, &[]).await;
    let is_new = !home.has_node();
    let token = match token {
        Some(token) if is_new => Some(token.leading_elsewhere()?),
        token => token,
    };
    let (has_started, has_joined) = start_and_join(&home, args, token.as_ref(), was_member).await?;
    removed::check(&home, has_joined && token.is_some()).await?;
    let mut report = report(&home, args).await?;
    report.changed |= has_started;
    if has_joined && token.is_some() {
        // This host has just reached a member, for example through WireGuard. Drop the slightly older findings that say
        // the host is alone.
        report.findings.retain(|it| it.kind != Kind::Alone);
    }
    let has_founded = is_new && token.is_none();
    if has_founded && args.form == Form::Up && args.key_file.is_none() && !home::is_observer() {
        let line = "This host has created a new cluster. To join one that exists instead, run `networkdb leave` first.";
        report.lines.push(line.to_owned());
    }
    if !has_joined && token.is_none() {
        let line = "No other peer has answered yet. The agent keeps trying.";
        report.lines.push(line.to_owned());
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
         /var/lib/networkdb/gossip.key from a host of the cluster"
    );
    super::check_key(&home).await?;
    if args.flags.is_json() {
        print_json(&report)?;
    } else if !home::is_observer() && args.key_file.is_none() {
        let form = if has_founded { Form::Init } else { args.form };
        forms::print_next_step(&home, form).await?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Starts the agent, and waits for the members that the command names. The first result is true if the agent was
/// started. The second result is true if a member answers, or if no member is awaited.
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
    // If this host was a member already and has restarted with the token, wait for a member at one of the token's
    // addresses. An answer from any other member would not show that these addresses work.
    if let Some(token) = token.filter(|_| has_started && was_member) {
        wait.ignored = others;
        wait.ignored
            .retain(|ip| token.addrs().all(|it| it.ip() != *ip));
    }
    let has_joined = if token.is_some() || calls_server {
        wait.for_member(home, JOIN_MAX).await
    } else if has_started && (wait.was_inner || !args.peers.is_empty()) {
        // Wait for a member, so that the next command sees the networks of an existing cluster.
        wait.for_member(home, PEERS_MAX).await
    } else {
        true
    };
    Ok((has_started, has_joined))
}

/// The result of the command.
#[derive(Debug, Serialize)]
struct Report {
    /// True if the agent was started, or a setting of the host or of the cluster has changed.
    changed: bool,
    node: String,
    address: String,
    /// Sentences for people about the address and its alternatives.
    address_text: String,
    /// Number of members that are up, including this host.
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
    let address_text = address::describe_address(home).await?;
    let mut lines = vec![format!("This host is up.{hint}"), address_text.clone()];
    let mut changed = false;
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
        // An encrypted cluster needs other ports, so wait until outdated findings about ports have disappeared.
        sleep(FINDING_END).await;
        findings = self::findings(home).await;
    }
    let node = home.client().call(&Node::get()).await?;
    let (_, others) = super::members(home).await?;
    Ok(Report {
        node: node.id.to_string(),
        address: node.advertised_addr,
        address_text,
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

/// Re-enables the systemd unit that resolves the names of exposed networks, because removing a package disables that
/// unit.
async fn keep_exposed_names(home: &Home) {
    // Ignore errors: an agent without a data path has no endpoints.
    let attached = daemon::call(&home.client(), &AttachedEndpoints::get()).await;
    let mut endpoints = attached.into_iter().flat_map(|it| it.endpoints);
    if endpoints.any(|it| it.name.as_str() == EXPOSED_NAME)
        && let Err(error) = service::allow_resolved()
    {
        print_error(&format!("warning: {error:#}"));
    }
}

pub(super) async fn findings(home: &Home) -> Vec<Finding> {
    let status = timeout(STATUS_MAX, home.client().call(&CodedStatus::get())).await;
    status
        .ok()
        .and_then(Result::ok)
        .map(CodedStatus::into_findings)
        .unwrap_or_default()
}

/// Adds the lines about the fast path, if it is on.
async fn describe_fast_path(home: &Home, lines: &mut Vec<String>) -> Result<FastPathReport> {
    let report = match home.client().call(&daemon::api::fast_path()).await {
        // A 404 means that the agent has no data path.
        Err(ClientError::Refused(problem)) if problem.status() == 404 => FastPathReport::default(),
        report => report?,
    };
    if report.on && report.problems.is_empty() {
        lines.push("The fast path is on.".to_owned());
    }
    if report.on {
        let encryption = home.client().call(&Encryption::get()).await?;
        if encryption.wireguard.as_deref() == Some("userspace") {
            let line = "In encrypted networks it only translates VIPs, because the kernel has no WireGuard.";
            lines.push(line.to_owned());
        }
    }
    let problems = report.problems.iter();
    lines.extend(problems.map(|it| format!("The fast path is limited, because {it}.")));
    Ok(report)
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
    let warnings = client.call(&Engines::warnings()).await;
    for it in warnings.unwrap_or_else(|it| vec![format!("the engines were not checked: {it}")]) {
        print_error(&format!("warning: {it}"));
    }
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
