//! Starts a node: validates the configuration, locks the state directory, binds the sockets, selects the identity and
//! spawns the tasks.

use std::net::SocketAddr;
use std::sync::Arc;

use base::opaque::Opaque;
use base::tasks::{self, named};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};

use super::address;
use super::admission::Admission;
use super::copy::is_copy_of;
use super::disk::{Disk, DiskSync};
use super::driver::{self, Command, Driver, State as DriverState};
use super::files::Files;
use super::history::History;
use super::host::{DatagramSocket, Host, StreamListener};
use super::inbound::Inbound;
use super::report::Report;
use super::shared::SharedEngine;
use super::source::Source;
use super::state_dir::{LastRun, StateDirError};
use super::table_limits::TableLimits;
use super::watch::Watchers;
use super::{BindError, Node, NodeConfig, Refusals, StopReason, seeds, tcp, udp};
use crate::config::{CheckedConfig, Storage};
use crate::engine::{Engine, Identity};
use crate::id::{NameError, NodeName};
use crate::identity::NodeKey;
use crate::keyring::Keyring;
use crate::sync::{Mutex, RwLock};
use crate::wire::frame::DatagramSeal;

/// Failure to start a node. Sockets and locks are released.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A setting cannot be used. For example, another program already uses the address of a socket.
    #[error("{reason}")]
    Setting {
        /// Name of the setting, which is the name of its method in [`Builder`](crate::Builder).
        name: &'static str,
        /// Reason, with the value of the setting.
        reason: String,
    },
    /// Plain-text gossip would use an address other than loopback.
    #[error(
        "gossip without keys may only bind a loopback address, not {0}: set gossip keys, or allow insecure gossip"
    )]
    Insecure(SocketAddr),
    /// The state directory belongs to another node.
    #[error("the state directory belongs to node {stored}, not to {configured}")]
    OtherNode {
        /// Id in the state directory.
        stored: NodeName,
        /// Id in the configuration.
        configured: NodeName,
    },
    /// The node id is not valid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// No seed has answered in time. Check that one of them is running, and that its port is open for UDP and TCP.
    #[error("no seed has answered: {reason}")]
    NoSeed {
        /// Result of the last attempt.
        reason: String,
    },
}

impl StartError {
    pub(crate) fn setting(name: &'static str, reason: impl ToString) -> Self {
        let reason = reason.to_string();
        Self::Setting { name, reason }
    }

    pub(crate) fn bind(error: BindError) -> Self {
        Self::setting("bind", format_args!("gossip cannot listen on {error}"))
    }

    pub(crate) fn state_dir(error: StateDirError) -> Self {
        let advice = match error.is_full() {
            true => "; make room on its disk",
            false => "",
        };
        Self::setting(
            "state_dir",
            format_args!("state directory: {error}{advice}"),
        )
    }
}

/// Selects the node's identity. The name is the configured name, else the stored name, else a new random name. The key
/// is the stored key, or a new key if none is stored.
fn choose_identity(
    config: &NodeConfig,
    (key, state): LastRun,
    files: Option<&Files>,
    advertise: SocketAddr,
    host: &Host,
) -> Result<Identity, StartError> {
    let name = match (&config.node_id, state.as_ref().map(|state| &state.node_id)) {
        (Some(configured), Some(stored)) if is_copy_of(stored, configured) => stored.clone(),
        (Some(configured), Some(stored)) if configured != stored => {
            return Err(StartError::OtherNode {
                stored: stored.clone(),
                configured: configured.clone(),
            });
        }
        (Some(name), _) | (None, Some(name)) => name.clone(),
        (None, None) => random_name(host),
    };
    // Ignore the stored state if its key is missing, because that state belongs to another node.
    let state = state.filter(|state| key.is_some() || state.is_keyless());
    // A node with a new key inherits the members of the last run, so that it finds the same cluster.
    let inherited = files.map(|files| files.inherited.clone());
    Ok(Identity {
        name,
        last_run: state.and_then(|state| state.last_run).or(inherited),
        key: key.unwrap_or_else(|| NodeKey::from_secret(host.random_bytes())),
        advertise,
        unix: host.unix_time(),
    })
}

/// Validates the settings, and returns the checked protocol settings.
pub(super) fn check(config: &NodeConfig) -> Result<CheckedConfig, StartError> {
    let protocol = config.protocol.clone().check();
    let protocol = protocol.map_err(|error| match error.field {
        "memory_max" => {
            let least = config.protocol.value_bytes_max.saturating_mul(8);
            let reason = format_args!(
                "memory_max is {}, it must be at least {least} bytes",
                error.value
            );
            StartError::setting("memory_max", reason)
        }
        _ => StartError::setting("protocol", error),
    })?;
    if config.advertise_port == Some(0) {
        let reason = "advertise_port is 0, at which no node can be reached";
        return Err(StartError::setting("advertise_port", reason));
    }
    if config.keyring.is_none() && !config.insecure_gossip && !config.bind.ip().is_loopback() {
        return Err(StartError::Insecure(config.bind));
    }
    seeds::check(&config.join)?;
    Ok(protocol)
}

fn storage_of(config: &NodeConfig, host: &Host) -> Storage {
    let has_files = cfg!(feature = "disk") && config.state_dir.is_some();
    config
        .protocol
        .storage
        .with_disk(has_files || host.keeps().records)
}

fn new_engine(
    protocol: CheckedConfig,
    identity: &Identity,
    config: &NodeConfig,
    host: &Host,
) -> Engine {
    let seed = u64::from_le_bytes(host.random_bytes());
    let mut engine = Engine::new(protocol, identity, seed, driver::now());
    if config.join.is_empty() {
        engine.set_bootstrap(Vec::new(), driver::now());
    }
    for record in host.records() {
        engine.restore(record, driver::now());
    }
    if config.state_dir.is_none() {
        engine.begin_run(driver::now());
    }
    if !config.join.is_empty() {
        engine.search_cluster(config.protocol.may_found_alone);
    }
    engine
}

pub(super) fn random_name(host: &Host) -> NodeName {
    use std::fmt::Write as _;
    let mut id = String::new();
    for byte in host.random_bytes::<6>() {
        write!(id, "{byte:02x}").expect("writing to a string cannot fail");
    }
    NodeName::new(id).expect("12 hex digits")
}

impl Node {
    /// Starts a node. When this returns, its sockets are bound and it answers other nodes.
    ///
    /// Members in [`NodeConfig::join`] are contacted in the background. [`Node::join`] waits for an answer.
    pub async fn start(config: NodeConfig) -> Result<Self, StartError> {
        let (db, _driver) = Self::start_on(Host::System, config).await?;
        Ok(db)
    }

    /// Starts a node on a host. Also returns the task of the driver.
    pub(super) async fn start_on(
        host: Host,
        mut config: NodeConfig,
    ) -> Result<(Self, JoinHandle<()>), StartError> {
        config.protocol.storage = storage_of(&config, &host);
        let protocol = check(&config)?;
        let advertised = address::choose_advertised(config.bind.ip(), config.advertise)
            .map_err(|error| StartError::setting("advertise", error))?;
        let (files, last_run) = match &config.state_dir {
            Some(dir) => {
                let opened = Files::open(dir, config.node_id.as_ref());
                let (files, last_run) = opened.map_err(StartError::state_dir)?;
                (Some(files), last_run)
            }
            None => (None, host.last_run()),
        };
        let (socket, listener, bound) = host.bind(config.bind).await.map_err(StartError::bind)?;
        let advertised = SocketAddr::new(advertised, config.advertise_port.unwrap_or(bound.port()));
        let identity = choose_identity(&config, last_run, files.as_ref(), advertised, &host)?;
        let engine = new_engine(protocol.clone(), &identity, &config, &host);
        let store = Arc::clone(engine.store());
        let roster = Arc::clone(engine.roster());
        let engine = Arc::new(SharedEngine::new(engine));
        let disk = files.map(|files| Disk::start(files, &identity, &engine));
        let disk = disk.transpose().map_err(StartError::state_dir)?;
        let disk = disk.unwrap_or_default();
        tracing::info!(
            node = %identity.name, key = %identity.key.tag(), hostname = config.hostname,
            cluster = config.protocol.cluster, %advertised, sealed = config.keyring.is_some(), "started"
        );
        let (stopped, stopped_receiver) = watch::channel(None);
        let (commands, commands_waiting) = mpsc::channel(driver::COMMAND_CAPACITY);
        let (seeds, seeds_receiver) = watch::channel(config.join.clone());
        let id = engine.lock().id().clone();
        let own_port = config.advertise_port.unwrap_or(config.bind.port());
        let seeking = (config.protocol.rejoin_period, own_port, id.clone());
        let resolving = seeds::keep_resolved(
            host.clone(),
            seeds_receiver,
            commands.downgrade(),
            Arc::clone(&roster),
            seeking,
        );
        tasks::spawn("seeds", resolving);
        let keyring = watch::Sender::new(config.keyring.clone());
        let db = Self {
            id,
            key: Arc::new(identity.key),
            keyring: keyring.subscribe(),
            bound,
            advertised,
            store: Opaque::new(store),
            roster: Opaque::new(roster),
            engine: Opaque::new(Arc::clone(&engine)),
            commands: Opaque::new(commands),
            disk: DiskSync::new(&disk),
            seeds,
            own_port,
            inbound: Arc::default(),
            stopped: stopped_receiver,
            host: Opaque::new(host.clone()),
            protocol,
        };
        let sockets = (host, socket, listener, Arc::clone(&db.inbound));
        let driver = spawn(
            (config, keyring),
            engine,
            sockets,
            commands_waiting,
            (disk, stopped),
        );
        Ok((db, driver))
    }
}

/// Spawns the tasks of a node: receiver, listener and driver. Returns the driver.
fn spawn(
    (config, keyring): (NodeConfig, watch::Sender<Option<Keyring>>),
    engine: Arc<SharedEngine>,
    (host, socket, listener, inbound): (Host, DatagramSocket, StreamListener, Arc<Mutex<Inbound>>),
    commands: mpsc::Receiver<Command>,
    (disk, stopped): (Disk, watch::Sender<Option<StopReason>>),
) -> JoinHandle<()> {
    let (events, events_waiting) = mpsc::channel(driver::EVENT_CAPACITY);
    let refusals = Arc::new(Refusals::default());
    let cluster = config.protocol.cluster;
    let tag = engine.lock().id().tag();
    let boot = host.random_bytes();
    let seal = DatagramSeal::new(&cluster, tag, config.keyring.clone(), boot);
    let source = Arc::new(Source::new(config.bind.ip(), config.advertise));
    let socket = udp::SealedSocket::new(
        host.clone(),
        (socket, Arc::clone(&source)),
        seal,
        Arc::clone(&refusals),
    );
    let socket = Arc::new(socket);
    let keeps_state = disk.keeps_state() || host.keeps().state;
    let history = History::new(u64::from_le_bytes(host.random_bytes()));
    let memory_max = config.protocol.memory_max;
    let mut state = DriverState::default();
    state.watchers = Watchers::within(memory_max);
    let context = Arc::new(tcp::Context {
        host,
        cluster,
        tag,
        source,
        socket: Arc::downgrade(&socket),
        accepted: 0.into(),
        keyring,
        events: events.clone(),
        refusals: Arc::clone(&refusals),
        admission: Mutex::new(Admission::new(config.protocol.streams_max)),
        receive_budget: tcp::receive_budget(),
        requests: RwLock::new(None),
        guests: RwLock::new(None),
    });
    let mut socket_tasks = JoinSet::new();
    socket_tasks.spawn(named("gossip-udp", Arc::clone(&socket).receive(events)));
    match listener {
        StreamListener::Tcp(listener) => socket_tasks.spawn(named(
            "gossip-tcp",
            tcp::accept(listener, Arc::clone(&context), Some(inbound)),
        )),
        #[cfg(feature = "test-util")]
        StreamListener::Memory(connections) => socket_tasks.spawn(named(
            "gossip-tcp",
            tcp::accept(connections, Arc::clone(&context), Some(inbound)),
        )),
    };
    let driver = Driver {
        engine,
        socket,
        context,
        commands,
        events: events_waiting,
        disk,
        keeps_state,
        refusals,
        socket_tasks,
        stopped,
        table_limits: TableLimits::default(),
        report: Report::new(
            &config.hostname,
            config.protocol.stats_period,
            driver::now(),
        ),
        duplicate: None,
        history: history.within(memory_max),
        state,
    };
    tasks::spawn("gossip", driver.run())
}
