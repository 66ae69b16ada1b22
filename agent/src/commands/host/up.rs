//! `networkdb up`: writes the settings, starts the agent, and reports whether the host is a member.

use std::net::{IpAddr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::process::ExitCode;
use std::time::Duration;

use agent::api::Status;
use agent::api::endpoints::AttachedEndpoints;
use agent::api::engines::{EngineState, Engines};
use anyhow::{Context as _, Result, bail, ensure};
use diagnostic::ClientError;
use diagnostic::api::{Members, Node, StateName};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::home::{self, Config, Home};
use super::service::{self, Started};
use super::token::JoinToken;
use super::{check_root, encryption, print_token, token_input};
use crate::address::{Address, Choice, HostView, Stored, no_address};
use crate::commands::args::UpArgs;
use crate::engines::{links, podman};
use crate::process::{print_error, print_line};

/// Longest wait for the agent to start, and then for another member.
const START_MAX: Duration = Duration::from_secs(20);
const JOIN_MAX: Duration = Duration::from_secs(10);

/// Intervals between two requests in these times.
const PERIOD: Duration = Duration::from_millis(20);
const JOIN_PERIOD: Duration = Duration::from_millis(100);

/// Longest wait for the findings.
const STATUS_MAX: Duration = Duration::from_secs(5);

/// Runs the command.
pub(crate) async fn up(args: &UpArgs) -> Result<ExitCode> {
    let token = token_input::token(args)?;
    check_root("up")?;
    let home = Home::default();
    if home::is_observer()
        && token
            .as_ref()
            .is_some_and(|it| home.check_token(it).is_err())
    {
        // It has no data, and its first `up` has only started the diagnostic server.
        home.client().call(&agent::api::leave(false)).await?;
        super::remove()?;
    }
    start(&home, args, token.as_ref(), &[]).await?;
    let has_joined = token.is_none() || wait_for_member(&home).await;
    let hint = match service::has_systemd() {
        true => "",
        false => " Without systemd, run `networkdb up` again after a reboot.",
    };
    print_line(&format!("This host is up.{hint}"));
    print_line(&describe_address(&home).await?);
    if home::is_observer() {
        let port = home.settings().network_diagnostic_port.unwrap_or_default();
        print_line(&format!(
            "It only observes. Its diagnostic server listens on port {port}."
        ));
    } else {
        encryption::set_up(&home, args.encrypted).await?;
        connect_engines(&home).await;
    }
    let has_findings = print_findings(&home).await;
    if let Some(token) = token.filter(|_| !has_joined) {
        let members = token.members.join(" or ");
        print_error(&match has_findings {
            true => "this host has not joined yet. The agent keeps trying".to_owned(),
            false => format!(
                "no member has answered yet. The agent keeps trying; check that UDP and TCP reach {members}"
            ),
        });
        return Ok(ExitCode::FAILURE);
    }
    super::check_key(&home).await?;
    if home::is_observer() {
        return Ok(ExitCode::SUCCESS);
    }
    print_line("\nTo add another host, run this there. It calls sudo itself:");
    print_token(&home).await?;
    Ok(ExitCode::SUCCESS)
}

/// Writes the settings and starts the agent, again if they have changed. Returns when containers can be attached.
///
/// A new host selects its address by the route to the members of the token, else to the `future` ones.
pub(super) async fn start(
    home: &Home,
    args: &UpArgs,
    token: Option<&JoinToken>,
    future: &[IpAddr],
) -> Result<()> {
    let mut is_running = home.client().call(&Members::get()).await.is_ok();
    let before = home.read_config()?;
    ensure!(
        !(is_running && before.is_none()),
        "an agent runs on this host that `networkdb up` has not started: stop it first"
    );
    ensure!(
        !(is_running && args.foreground),
        "the agent runs already: run `networkdb down` first"
    );
    token.map_or(Ok(()), |token| home.check_token(token))?;
    let is_left_out = token.is_some_and(|token| home.is_left_out(token));
    let is_member = is_running && !is_left_out && has_member(home).await;
    let joining = token.filter(|_| !is_member);
    let config = match &before {
        Some(config) => config.clone(),
        None => home.new_config(token)?,
    };
    let config = with_settings(config, args, joining);
    let address = select_address(home, args, joining, future, before.is_none()).await?;
    home.provide_keys(token)?;
    let is_changed = before.as_ref() != Some(&config);
    let last = Stored::read(home.dir()).address;
    let address = address.filter(|it| last.as_ref() != Some(it));
    let earlier = before.filter(|_| is_running && is_changed);
    if is_running && (is_changed || is_left_out || address.is_some()) {
        service::stop(home)?;
        is_running = false;
    }
    if address.is_some() {
        let stored = Stored::read(home.dir());
        Stored { address, ..stored }.write(home.dir())?;
    }
    // The last file, so that an interrupted command starts again from the beginning.
    if is_changed {
        home.write_config(&config)?;
    }
    if args.foreground {
        let encrypted = args.encrypted.map(|it| format!("--encrypted={it}"));
        return Err(service::agent(home).args(encrypted).exec()).context("cannot start the agent");
    }
    if is_running {
        return Ok(());
    }
    let started = start_agent(home).await;
    let Some(earlier) = earlier.filter(|_| started.is_err()) else {
        return started;
    };
    service::stop(home)?;
    let stored = Stored::read(home.dir());
    Stored {
        address: last,
        ..stored
    }
    .write(home.dir())?;
    home.write_config(&earlier)?;
    match start_agent(home).await {
        Ok(()) => started.context("the settings are unchanged, and the agent runs again"),
        Err(again) => started.context(format!(
            "the earlier settings are back, but the agent starts neither with them ({again:#}) nor with the new ones"
        )),
    }
}

async fn start_agent(home: &Home) -> Result<()> {
    wait_until_ready(home, &mut service::start(home)?).await
}

/// Applies the settings of the cluster, and then the flags.
fn with_settings(mut config: Config, args: &UpArgs, token: Option<&JoinToken>) -> Config {
    if let Some(token) = token {
        config.insert("join".to_owned(), json!(token.members));
        config.extend(home::shared(&token.settings));
    }
    if let Some(wanted) = &args.advertise_addr {
        config.insert("advertise-addr".to_owned(), json!(wanted));
    }
    if let Some(port) = args.data_path_port {
        config.insert("data-path-port".to_owned(), json!(port));
    }
    if let Some(port) = args.wireguard_port {
        config.insert("wireguard-port".to_owned(), json!(port));
    }
    if let Some(is_ephemeral) = args.ephemeral {
        config.insert("ephemeral".to_owned(), json!(is_ephemeral));
    }
    if let Some(changes) = args.diagnostic_changes {
        config.insert("diagnostic-changes".to_owned(), json!(changes));
    }
    config
}

/// Selects the address of this host. Returns `None` if the agent keeps the one that it has.
async fn select_address(
    home: &Home,
    args: &UpArgs,
    token: Option<&JoinToken>,
    future: &[IpAddr],
    is_new: bool,
) -> Result<Option<Address>> {
    let (settings, last) = (home.settings(), Stored::read(home.dir()).address);
    let is_set_up = !is_new || last.is_some();
    if args.advertise_addr.is_none()
        && (settings.bind_addr.is_some() || (is_set_up && token.is_none()))
    {
        return Ok(None);
    }
    let wanted = args.advertise_addr.clone().or(settings.advertise_addr);
    let members: Vec<IpAddr> = match token {
        Some(token) => token.addrs().map(|addr| addr.ip()).collect(),
        None => [future, &other_members(home).await].concat(),
    };
    let host = HostView::read(members.iter().copied())?;
    // A member that restarts with its token keeps its address. The token can name it.
    let last = last.filter(|last| host.find(last.ip).is_some());
    if token.is_some() && is_new && last.is_none() {
        check_routes(&host, &members)?;
    }
    let Some(Choice::Usable(address)) = host.choose(wanted.as_ref(), last.as_ref(), true) else {
        return Err(no_address(&host, wanted.as_ref()));
    };
    let has_family = members
        .iter()
        .any(|it| it.is_ipv4() == address.ip.is_ipv4());
    if let Some(member) = members.first().filter(|_| !has_family && token.is_some()) {
        bail!(
            "this host would have {}, but the cluster has addresses such as {member}: all hosts need the same IP version",
            address.ip
        );
    }
    Ok(Some(address))
}

/// Refuses a token with no member that a new host could reach.
fn check_routes(host: &HostView, members: &[IpAddr]) -> Result<()> {
    let Some(member) = members.first().filter(|_| host.routes.is_empty()) else {
        return Ok(());
    };
    let reason = match host.find(*member) {
        Some(own) => format!("the token names a member at {own}, which is an address of this host"),
        None => format!("this host has no route to the member at {member}"),
    };
    bail!(
        "{reason}. This host has {}. On the member, select an address that this host reaches, and use the new token: networkdb up \
         --advertise-addr IP|INTERFACE|CIDR",
        host.list(|_| true)
    )
}

/// Returns the addresses of the other members that a running agent knows.
async fn other_members(home: &Home) -> Vec<IpAddr> {
    let (_, others) = super::members(home).await.unwrap_or_default();
    let others = others
        .into_iter()
        .filter_map(|it| it.addr?.parse::<SocketAddr>().ok());
    others.map(|addr| addr.ip()).collect()
}

/// Returns the line that names the address of the agent, and the alternatives.
pub(super) async fn describe_address(home: &Home) -> Result<String> {
    let node = home.client().call(&Node::get()).await?;
    let ip = node.advertised_addr.parse::<SocketAddr>()?.ip();
    let host = HostView::read([])?;
    let Some(own) = host.find(ip) else {
        return Ok(format!(
            "Its address is {ip}. No interface has that, so a router must forward it to this host (1:1 NAT)."
        ));
    };
    let others = host.list(|it| it.interface != own.interface);
    let is_chosen = home.settings().advertise_addr.is_some();
    Ok(match is_chosen || others.is_empty() {
        true => format!("Its address is {own}."),
        false => format!(
            "Its address is {own}. It also has {others}: --advertise-addr selects another one."
        ),
    })
}

/// Gives the networks of the cluster to the container engines of this host.
pub(super) async fn connect_engines(home: &Home) {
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
    match connected.await {
        Ok(found) => {
            for engine in found
                .engines
                .iter()
                .filter(|it| it.state == EngineState::Connected)
            {
                let name = &engine.name;
                print_line(&format!(
                    "Found {name}: its containers can use the networks of the cluster."
                ));
            }
            crate::commands::engine::advise_cni(&found);
        }
        Err(error) => print_error(&format!(
            "container engines cannot use the networks: {error:#}"
        )),
    }
}

/// Prints what is not well. Returns false if there is nothing.
async fn print_findings(home: &Home) -> bool {
    let status = timeout(STATUS_MAX, home.client().call(&Status::get())).await;
    let findings = status.ok().and_then(Result::ok).map(|it| it.findings);
    let findings = findings.unwrap_or_default();
    for finding in &findings {
        print_error(&finding.to_string());
    }
    !findings.is_empty()
}

/// Waits until the agent can attach containers.
async fn wait_until_ready(home: &Home, started: &mut Started) -> Result<()> {
    let mut waited = Duration::ZERO;
    loop {
        match agent::call(&home.client(), &AttachedEndpoints::get()).await {
            Ok(_) => return Ok(()),
            Err(ClientError::Refused(_)) if home::is_observer() => return Ok(()),
            Err(ClientError::Refused(problem)) => bail!("{problem}"),
            Err(_) if waited < START_MAX => started.check(home)?,
            Err(error) => {
                started.check(home)?;
                let log = match started {
                    Started::Unit { .. } => "`journalctl -u networkdb`".to_owned(),
                    Started::Process(_) => home.log().display().to_string(),
                };
                return Err(error).context(format!("the agent does not answer; see {log}"));
            }
        }
        sleep(PERIOD).await;
        waited += PERIOD;
    }
}

/// Returns true as soon as the host is a member, false if that takes too long.
async fn wait_for_member(home: &Home) -> bool {
    let joined = async {
        while !has_member(home).await {
            sleep(JOIN_PERIOD).await;
        }
    };
    timeout(JOIN_MAX, joined).await.is_ok()
}

/// Returns true if another member answers probes. It does so only after it has reached this host at its address.
async fn has_member(home: &Home) -> bool {
    let members = home.client().call(&Members::get()).await;
    let mut members = members.into_iter().flat_map(|it| it.members);
    members.any(|it| it.state == StateName::Alive && it.round_trip_ms.is_some())
}
