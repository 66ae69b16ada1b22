//! `networkdb agent`: starts the parts of an agent, supervises them, and stops them.
//!
//! The order is node, data path, definitions, addresses, controller, engines; routes and findings do not wait for the
//! last three. If a [lasting task](tasks) panics, the agent names it and exits, so that its service manager restarts
//! it.

mod containers;
mod settings;
#[doc(hidden)]
pub mod upgrade;

use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::pin::pin;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use base::tasks::{self, named};
use futures_util::FutureExt as _;
use libnetwork::controller::HeldByShim;
use libnetwork::fault::codes;
use libnetwork::hosts::membership::address::{OwnAddress, Restart};
use libnetwork::keys::invitations::Invitations;
use libnetwork::keys::rotation::Keys;
use libnetwork::store::Definitions;
use networkdb::internal::{Node, NodeConfig};
use networkdb::{NetworkError, NetworkId, StartError, StopReason};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::{error, info, warn};

use self::containers::{report_start, serve_containers};
use self::settings::Settings;
pub use self::settings::check_settings;
use crate::datapath::{RunningDataPath, encryption, firewall, membership};
use crate::findings::{ConfigFile, Losses, Monitor, Sources, System};
use crate::parts::{Parts, Started};
use crate::process::log::Log;
use crate::process::signals::{SignalAction, Signals};
use crate::process::{block_on, duplicate, print_line, set_agent_limits, systemd};
use crate::routes;
use crate::routes::info::AgentInfo;
use crate::routes::server::{DiagnosticServer, ServerSettings};
use crate::rpc::Rpc;
use crate::rpc::survey::Survey;
use crate::settings::args::AgentArgs;
use crate::settings::{address, request};
use crate::state::keys;

/// Longest wait for the join before the last "listening" line is printed. Scripts wait for that line before they write.
const STARTUP_WAIT: Duration = Duration::from_secs(2);

/// Longest wait for a member before the networks are attached. Joining first syncs this node's clocks with the cluster.
const JOIN_WAIT: Duration = Duration::from_secs(1);

/// Time for which commands wait for the service manager to restart a stopped agent.
const RESTART_MAX: Duration = Duration::from_secs(3);
/// Time for which commands wait for an agent that restarts itself.
const OWN_RESTART_MAX: Duration = Duration::from_secs(20);

#[derive(Debug)]
struct Agent {
    parts: Parts,
    diagnostics: DiagnosticServer,
    log: Log,
    info: AgentInfo,
    data_path: Option<RunningDataPath>,
    monitor: Monitor,
    /// The parts that run as tasks. They end with the node.
    running: JoinSet<()>,
}

/// The reason why an agent has stopped.
#[derive(Clone, Copy, Debug)]
enum End {
    Stopped,
    /// The host has another address. The caller must [`start_again`].
    Moved,
}

/// Runs an agent until it is stopped. If the host gets another address or identity, the agent restarts in this process.
pub fn run(flags: &AgentArgs, version: &str) -> Result<()> {
    set_agent_limits();
    flags.config.as_deref().map_or(Ok(()), request::resume)?;
    upgrade::finish(flags);
    let identity = duplicate::Identity::read(flags);
    match block_on(supervise(flags, version)) {
        Ok(End::Stopped) => return Ok(()),
        Ok(End::Moved) => {}
        Err(error) => identity.renew_after(error)?,
    }
    Err(start_again())
}

/// Replaces this process by a new agent with the same arguments. Returns only if that fails.
fn start_again() -> anyhow::Error {
    let mut args = std::env::args_os();
    let mut again = Command::new("/proc/self/exe");
    again.arg0(args.next().unwrap_or_default()).args(args);
    anyhow!(again.exec()).context("cannot start the agent again")
}

/// Runs a node until SIGTERM or Ctrl-C, or until one of its tasks panics.
async fn supervise(flags: &AgentArgs, version: &str) -> Result<End> {
    // After a panic, crash instead of stopping in order, which could hang. Containers keep their connections.
    tokio::select! {
        biased;
        failure = tasks::failed() => Err(failure.into()),
        end = run_parts(flags, version) => tasks::failed().now_or_never().map_or(end, |it| Err(it.into())),
    }
}

async fn run_parts(flags: &AgentArgs, version: &str) -> Result<End> {
    let loading = systemd::Loading::begin();
    let file = ConfigFile::new(flags, check_settings);
    let mut settings = Settings::read_at_start(flags)?;
    let log = Log::start(settings.log_level, settings.log_format);
    let info = AgentInfo::new(settings.shown.clone(), &log.recent);
    let socket = reserve_host(&settings)?;
    let server = bind_diagnostics(settings.diagnostic.as_ref()).await?;
    let mut signals = Signals::listen()?;
    let seeds = settings.node.join.clone();
    let losses = settings.node.state_dir.as_deref().map(Losses::find);
    let ledger = settings.node.state_dir.as_deref().map(keys::ledger);
    let mut address = address::select(settings.address, &mut settings.node)?;
    let join = settings.node.join.clone();
    let db = start_node(settings.node).await?;
    let path = settings.data_path.as_ref();
    let has_path = path.is_some();
    let tunnel = path.map(|it| it.tunnel_addr(&db));
    let has_lost_state = address.has_earlier_run() && db.networks().is_empty();
    duplicate::or_stopped(&db, address.move_records(&db, tunnel).await)?;
    let mut data_path = path.map(|it| it.start(&db, &address)).transpose()?;
    let known = open_definitions(&db, has_lost_state, settings.expiry, version).await?;
    settings.encryption.announce(&known).await;
    let loaded = loading.end();
    let (started, receiver) = watch::channel(Started::default());
    let keys = Keys::new(&known, settings.key_file.map(keys::file));
    let parts = Parts {
        db: db.clone(),
        invitations: Invitations::new(&known, &keys, ledger),
        keys,
        definitions: known,
        has_state_dir: losses.is_some(),
        data_path: data_path.as_ref().map(|it| it.parts.clone()),
        socket: socket.as_ref().map(diagnostic::Server::local_addr),
        started: receiver,
    };
    let hosts = membership::start(parts.clone(), address.handle(settings.relay, seeds)).await;
    let follow = |it: &RunningDataPath| it.follow(&parts.definitions);
    data_path.iter().for_each(follow);
    let shim = data_path.as_mut().and_then(|it| it.shim.take());
    let mut running = JoinSet::new();
    let (attached, is_attached) = oneshot::channel();
    let joining = (join.clone(), settings.networks, attached);
    let serving = join_and_serve(parts.clone(), joining, shim, started);
    running.spawn(named("start", serving));
    running.spawn(named("hosts", hosts));
    spawn_parts(&mut running, &parts, settings.encryption);
    // After the timeout, the task continues in the background and logs its result.
    drop(timeout(STARTUP_WAIT, is_attached).await);
    let monitor = start_findings(&parts, join, &address, System::new(&parts, &losses, file));
    let rpc = Rpc::new(&parts, &monitor, losses.as_ref());
    running.spawn(named("host-requests", rpc.clone().serve()));
    let extras = routes::all(&info, &monitor, &parts, &Survey::new(&rpc));
    let mut agent = Agent {
        diagnostics: DiagnosticServer::start(db, extras, has_path, socket, server),
        data_path,
        monitor,
        running,
        log,
        info,
        parts: parts.clone(),
    };
    // Free the memory in which the servers have built their OpenAPI documents.
    diagnostic::release_memory();
    loaded.report(parts.ready());
    agent.serve(flags, &mut signals, address).await
}

async fn bind_diagnostics(
    settings: Option<&ServerSettings>,
) -> Result<Option<(&ServerSettings, diagnostic::Server)>> {
    match settings {
        Some(settings) => Ok(Some((settings, settings.bind().await?))),
        None => Ok(None),
    }
}

async fn start_node(config: NodeConfig) -> Result<Node> {
    let new_dir = config.state_dir.clone().filter(|it| !upgrade::has_node(it));
    let db = Node::start(config).await.map_err(name_flags)?;
    new_dir.as_deref().map_or(Ok(()), upgrade::skip)?;
    print_line(&format!("gossip listening on {}", db.gossip_addr()));
    overlay_sync::pace::set_phase(&db);
    Ok(db)
}

fn start_findings(
    parts: &Parts,
    join: Vec<String>,
    address: &OwnAddress,
    system: System,
) -> Monitor {
    Monitor::start(Sources {
        db: parts.db.clone(),
        membership: parts.definitions.membership.clone(),
        keys: parts.keys.clone(),
        join,
        address: address.state(),
        machine: Box::new(system),
    })
}

/// Starts the tasks that need nothing but `parts`.
fn spawn_parts(running: &mut JoinSet<()>, parts: &Parts, choice: encryption::EncryptionChoice) {
    running.spawn(named("firewall", firewall::run(parts.clone())));
    running.spawn(named("encryption", encryption::run(parts.clone(), choice)));
    running.spawn(named("invitations", parts.invitations.clone().serve()));
}

/// Locks the data path of this host, and binds the Unix socket.
fn reserve_host(settings: &Settings) -> Result<Option<diagnostic::Server<PathBuf>>> {
    if let Some(path) = &settings.data_path {
        path.lock_host()?;
    }
    // Bind the socket first, because that creates /run/networkdb, in which the data path keeps its namespaces.
    let socket = settings.socket.bind()?;
    if let Some(path) = &settings.data_path {
        path.check()?;
        ensure!(
            settings.node.keyring.is_some() || settings.node.insecure_gossip,
            "--data-path on needs --key-file FILE, or each account of this host could join and change its networks; --insecure-gossip allows that"
        );
    }
    Ok(socket)
}

async fn open_definitions(
    db: &Node,
    has_lost_state: bool,
    expiry: Option<Duration>,
    version: &str,
) -> Result<Definitions> {
    let definitions = duplicate::or_stopped(db, Definitions::open(db).await)?;
    if has_lost_state {
        definitions.membership.note_lost_state().await;
    }
    definitions.membership.set_expiry(expiry);
    Ok(definitions.with_version(version))
}

impl Agent {
    /// Runs until a signal, until the node stops, or until the host has another address.
    async fn serve(
        &mut self,
        flags: &AgentArgs,
        signals: &mut Signals,
        address: OwnAddress,
    ) -> Result<End> {
        let membership = self.parts.definitions.membership.clone();
        let stored = address.file();
        let mut outdated = pin!(address.outdated(&membership));
        let end = loop {
            tokio::select! {
                request = signals.next() => match request {
                    SignalAction::Reload => self.reload(flags).await,
                    SignalAction::Stop => break Ok(End::Stopped),
                },
                restart = &mut outdated => break match restart {
                    Restart::Moved => Ok(End::Moved),
                    Restart::Copy(addr) => Err(StopReason::DuplicateNodeId { addr }.into()),
                },
                reason = self.parts.db.stopped() => {
                    if matches!(reason, Some(StopReason::DuplicateNodeId { .. })) {
                        self.announce_restart(OWN_RESTART_MAX);
                    }
                    self.stop_data_path().await;
                    self.diagnostics.stop().await;
                    if let Some(reason) = reason {
                        // Close the node, because the caller needs the lock of the state directory.
                        self.parts.db.close().await;
                        return Err(reason.into());
                    }
                    // The node has left. If removing the address file fails, the next node merely reuses the address.
                    stored.inspect(|it| it.remove());
                    return Ok(End::Stopped);
                }
            }
        };
        let is_stopped = matches!(end, Ok(End::Stopped));
        self.announce_restart(if is_stopped {
            RESTART_MAX
        } else {
            OWN_RESTART_MAX
        });
        tokio::select! {
            () = self.stop() => end,
            () = signals.stop_again() => match end {
                Ok(End::Moved) => Ok(End::Stopped),
                Ok(End::Stopped) | Err(_) => bail!("interrupted by a second signal while stopping"),
            },
        }
    }

    /// Announces a restart, so that commands wait for the next agent instead of failing.
    fn announce_restart(&self, within: Duration) {
        let socket = self.parts.socket.as_ref();
        if let Some(Err(error)) = socket.map(|it| diagnostic::restart::announce(it, within)) {
            warn!(%error, "commands will not wait for the next start");
        }
    }

    /// Reloads the files and applies the settings that can change at run time. An invalid file changes nothing.
    async fn reload(&mut self, flags: &AgentArgs) {
        let settings = match Settings::read(flags) {
            Ok(settings) => settings,
            Err(error) => {
                error!(
                    error = format!("{error:#}"),
                    "reload failed; all settings unchanged"
                );
                return;
            }
        };
        self.log.set_level(settings.log_level);
        self.info.set_log_level(&settings.shown);
        let wanted = settings.diagnostic.as_ref();
        let reconfigured = self.diagnostics.reconfigure(&settings.socket, wanted).await;
        match reconfigured {
            Ok(()) => self.info.set_diagnostic(&settings.shown),
            Err(error) => error!(
                error = format!("{error:#}"),
                "could not reconfigure the diagnostic server"
            ),
        }
        if let (Some(running), Some(path)) = (&self.data_path, &settings.data_path) {
            if running.parts.image_labels != path.image_labels {
                warn!("changing image-labels requires a restart; setting unchanged");
            }
            match running.reload(path).await {
                Ok(()) => self.info.set_overlay_networks(&settings.shown),
                Err(error) => error!(%error, "could not change the network layouts"),
            }
        } else if self.data_path.is_some() != settings.data_path.is_some() {
            warn!("turning the data path on or off requires a restart; setting unchanged");
        }
        let key_file = settings.key_file.map(keys::file);
        match self.parts.keys.reload(key_file).await {
            Ok(true) => self.info.set_key_file(&settings.shown),
            Ok(false) => {
                warn!("turning gossip encryption on or off requires a restart; setting unchanged")
            }
            Err(error) => error!(error, "could not change the gossip keys"),
        }
    }

    async fn stop_data_path(&mut self) {
        self.monitor.stop();
        self.running.abort_all();
        if let Some(path) = self.data_path.take() {
            path.stop().await;
        }
    }

    /// Stops the node and the diagnostic server. Without a state directory, the node leaves the cluster.
    async fn stop(&mut self) {
        // Stop the data path first: leaving empties the tables, but containers must keep their connections.
        self.stop_data_path().await;
        info!("stopping");
        tokio::join!(self.parts.db.close(), self.diagnostics.stop());
    }
}

/// Prefixes the error of a failed start with the flags that the user should check.
fn name_flags(error: StartError) -> anyhow::Error {
    let flag = match &error {
        StartError::NoSeed { .. } | StartError::Setting { name: "seeds", .. } => "--join",
        StartError::Setting { name: "bind", .. } => "--bind-addr, --bind-port",
        StartError::Setting {
            name: "advertise", ..
        } => "--advertise-addr",
        StartError::Setting {
            name: "state_dir", ..
        } => "--state-dir",
        StartError::Insecure(_) => "--bind-addr, --key-file, --insecure-gossip",
        StartError::Name(_) => "--node-id",
        StartError::OtherNode { .. } => "--node-id, --state-dir",
        StartError::Setting { .. } | _ => "configuration",
    };
    anyhow!("{flag}: {error}")
}

/// Joins the cluster through `members`, attaches to `networks`, and runs the parts that need the other hosts.
async fn join_and_serve(
    parts: Parts,
    (members, networks, attached): (Vec<String>, Vec<NetworkId>, oneshot::Sender<()>),
    shim: Option<HeldByShim>,
    started: watch::Sender<Started>,
) {
    let mut joined = tasks::spawn("join", report_join(parts.db.clone(), members));
    // Attach even if no member has responded yet; joining continues in the background.
    drop(timeout(JOIN_WAIT, &mut joined).await);
    let attach = async {
        attach(parts.db.clone(), networks).await;
        drop(attached);
    };
    let serve = async {
        if let Err(error) = serve_containers(&parts, shim, &started).await {
            report_start(
                &parts.definitions,
                Some(codes::controller_failed(format!("{error:#}"))),
            );
        }
    };
    let definitions = named("definitions", parts.definitions.clone().maintain());
    tokio::join!(definitions, serve, attach);
}

async fn attach(db: Node, networks: Vec<NetworkId>) {
    let attach = |network| {
        let db = db.clone();
        async move {
            match diagnostic::api::attach(&db, &network).await {
                // A node that resumes from its state directory is already attached. The database logs slow peers.
                Ok(())
                | Err(NetworkError::AlreadyAttached { .. } | NetworkError::Incomplete { .. }) => {}
                Err(error) => error!(%network, %error, "could not attach to the network"),
            }
        }
    };
    let attaching: JoinSet<()> = networks.into_iter().map(attach).collect();
    attaching.join_all().await;
}

/// Logs the result of joining. If no member responds, the node itself keeps retrying.
async fn report_join(db: Node, members: Vec<String>) {
    if members.is_empty() {
        return;
    }
    match db.join(&members).await {
        Ok(()) => info!("joined the cluster"),
        Err(error) => {
            let failures = error.failures.iter();
            let failures: Vec<_> = failures
                .map(|failure| format!("{}: {}", failure.member, failure.reason))
                .collect();
            warn!(
                failures = failures.join(", "),
                "no member responded; retrying in the background"
            );
        }
    }
}
