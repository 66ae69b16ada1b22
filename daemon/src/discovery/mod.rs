//! Serves a read-only Docker API for each network with discovery, at `discovery/NETWORK/docker.sock` beside the agent's socket.
//!
//! Only root can enter the directory `discovery`. Its contents are open to all users, so that any container that mounts
//! the directory of a network can use the socket. The directory of a network is never removed, because a bind mount
//! would not show a recreated directory.
//!
//! A host reads the records of a network only while the socket has clients, because a network cannot be removed while a
//! host reads it.

mod calls;
mod describe;
mod events;
mod filters;
mod parameters;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fs::{self, DirBuilder, Permissions};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use base::tasks::named;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use libnetwork::connections::Connections;
use libnetwork::fault::{Coded, Subject, codes};
use libnetwork::store::Definitions;
use libnetwork::{Controller, NetworkDefinition};
use networkdb::{BoxError, NetworkId};
use parking_lot::Mutex;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Notify, watch};
use tokio::task::{JoinSet, yield_now};
use tokio::time::{sleep, timeout};
use tokio_io_timeout::TimeoutStream;

use self::calls::Api;
use self::events::Listed;
use crate::engines::AgentParts;
use crate::process::unix_time;

/// Limit on the connections of a socket. At the limit, a new connection replaces a connection of the client that has
/// the most connections.
const CONNECTIONS_MAX: usize = 128;

/// Limit on the size of a request head.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// Timeout for receiving a complete request head. It also closes idle connections.
const HEAD_TIME_MAX: Duration = Duration::from_secs(10);

/// Time after which a connection is closed if the client reads no byte of the response.
const WRITE_MAX: Duration = Duration::from_secs(10);

/// Time for which this host keeps reading the records of a network after the last client disconnects.
const LINGER: Duration = Duration::from_secs(2);

/// Pause after an error.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Name under which this module reports to the fault registry.
const FAULTS: &str = "discovery";

/// The discovery sockets of this host.
#[derive(Debug)]
pub(crate) struct Discovery {
    controller: Controller,
    definitions: Definitions,
    dir: PathBuf,
    /// The networks whose sockets have clients.
    read: Mutex<BTreeSet<NetworkId>>,
    /// Notified when a socket has lost its last client.
    released: Notify,
}

/// A guard that removes the socket of a network and clears its fault when dropped.
#[derive(Debug)]
struct Served(Arc<Discovery>, NetworkId, PathBuf);

impl Drop for Served {
    fn drop(&mut self) {
        // Ignore errors: a leftover socket file refuses clients, too.
        drop(fs::remove_file(&self.2));
        self.0.read.lock().remove(&self.1);
        self.0.definitions.faults.set(FAULTS, self.1.as_str(), None);
    }
}

impl Discovery {
    /// Creates the directory of the sockets in advance. Otherwise Docker would create it, owned by root, for a proxy
    /// that starts before its network has discovery.
    pub(crate) fn prepare(socket: Option<&Path>) {
        // Ignore errors here. They recur, and are reported, when a network needs the directory.
        let dir = Self::directory(socket);
        drop(DirBuilder::new().mode(0o700).create(dir));
    }

    fn directory(socket: Option<&Path>) -> PathBuf {
        socket
            .and_then(Path::parent)
            .unwrap_or(Path::new("/run/networkdb"))
            .join("discovery")
    }

    /// Serves the networks with discovery until the node stops. `socket` is the path of the agent's own socket.
    pub(crate) async fn run(agent: AgentParts, socket: Option<&Path>) {
        let dir = Self::directory(socket);
        let Ok(mut changes) = agent.definitions.watch_networks().await else {
            return;
        };
        let this = Arc::new(Self {
            controller: agent.controller,
            definitions: agent.definitions,
            dir,
            read: Mutex::default(),
            released: Notify::new(),
        });
        let mut served = BTreeMap::<NetworkId, JoinSet<Infallible>>::new();
        loop {
            let networks = this.definitions.network_store.known();
            // If two networks share a name, only the first gets the directory.
            let wanted = networks.iter().filter(|it| {
                it.options.discovery.is_some() && networks.find(it.name.as_str()) == Some(it)
            });
            let wanted: BTreeMap<_, _> = wanted.map(|it| (it.id(), it)).collect();
            let unwanted = served.extract_if(.., |id, _| !wanted.contains_key(id));
            for (_, mut task) in unwanted.collect::<Vec<_>>() {
                task.shutdown().await;
            }
            for (id, network) in &wanted {
                served.entry(id.clone()).or_insert_with(|| {
                    let mut task = JoinSet::new();
                    task.spawn(named(
                        "discovery-socket",
                        Arc::clone(&this).serve((*network).clone()),
                    ));
                    task
                });
            }
            let released = this
                .controller
                .release_listings(|id| this.read.lock().contains(id))
                .await;
            let forgotten = this
                .controller
                .forget_listings(|id| wanted.contains_key(id))
                .await;
            tokio::select! {
                changed = changes.changed() => if changed.is_err() {
                    return;
                },
                () = this.released.notified() => {}
                () = sleep(RETRY_PAUSE), if released.is_err() || forgotten.is_err() => {}
            }
        }
    }

    async fn serve(self: Arc<Self>, network: NetworkDefinition) -> Infallible {
        let path = self.dir.join(network.name.as_str()).join("docker.sock");
        let served = Served(Arc::clone(&self), network.id(), path);
        let listener = loop {
            let bound = self.bind(&served.2);
            self.report(
                &network,
                bound.as_ref().err().map(|it| self.explain(&network, it)),
            );
            match bound {
                Ok(listener) => break listener,
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        };
        let containers = watch::Sender::new(None);
        let clients = watch::Sender::new(false);
        let api = Api::new(
            &network,
            Some(self.definitions.clone()),
            containers.subscribe(),
        );
        tokio::select! {
            never = accept(listener, api, &clients) => never,
            never = self.follow(&network, clients.subscribe(), &containers) => never,
        }
    }

    /// Returns why a network has no socket.
    fn explain(&self, network: &NetworkDefinition, error: &anyhow::Error) -> Coded {
        let user = rustix::process::geteuid().as_raw();
        let is_foreign = |dir: &PathBuf, mode: u32| {
            fs::metadata(dir).is_ok_and(|it| it.uid() != user && it.mode() & 0o777 != mode)
        };
        let all = [
            (self.dir.clone(), 0o700),
            (self.dir.join(network.name.as_str()), 0o755),
        ];
        match all.into_iter().find(|(dir, mode)| is_foreign(dir, *mode)) {
            Some((dir, _)) => {
                codes::discovery_directory_foreign(&network.name, dir.display(), user)
            }
            None => codes::discovery_unavailable(&network.name, format!("{error:#}")),
        }
    }

    fn bind(&self, path: &Path) -> Result<UnixListener> {
        let set_mode = |path: &Path, mode: u32| {
            let is_set = fs::metadata(path)?.permissions().mode() & 0o777 == mode;
            let set = if is_set {
                Ok(())
            } else {
                fs::set_permissions(path, Permissions::from_mode(mode))
            };
            set.with_context(|| format!("cannot give {} the mode {mode:o}", path.display()))
        };
        let dir = path.parent().unwrap_or(path);
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)
            .with_context(|| format!("cannot create {}", dir.display()))?;
        set_mode(&self.dir, 0o700)?;
        set_mode(dir, 0o755)?;
        // A container may be able to write to `dir`, so create the socket and set its mode in a private directory.
        let private = tempfile::Builder::new().prefix(".").tempdir_in(&self.dir)?;
        let opened = fs::File::open(private.path())?;
        let new = private.path().join("new");
        // Bind through the descriptor of the directory, because the path of a socket can have at most 107 bytes.
        let short = format!("/proc/self/fd/{}/new", opened.as_raw_fd());
        let listener = UnixListener::bind(short)
            .with_context(|| format!("cannot listen on {}", path.display()))?;
        set_mode(&new, 0o666)?;
        // Remove a directory at the socket's path. Docker creates one if a container mounts the socket before the
        // socket exists.
        drop(fs::remove_dir(path));
        fs::rename(new, path).with_context(|| path.display().to_string())?;
        Ok(listener)
    }

    /// Keeps the containers current while there are clients.
    async fn follow(
        &self,
        network: &NetworkDefinition,
        mut clients: watch::Receiver<bool>,
        containers: &watch::Sender<Option<Listed>>,
    ) -> Infallible {
        let id = network.id();
        loop {
            drop(clients.wait_for(|it| *it).await);
            self.read.lock().insert(id.clone());
            let read = async {
                loop {
                    let since = unix_time();
                    let last = Mutex::new(Vec::new());
                    let publish = || {
                        let known = self.definitions.network_store.known();
                        let prefixes = known
                            .find(id.as_str())
                            .and_then(|it| it.options.discovery.clone())
                            .unwrap_or_default();
                        containers.send_if_modified(|it| {
                            Listed::update(it, (last.lock().clone(), prefixes), since, unix_time())
                        });
                    };
                    let report = |all| {
                        self.report(network, None);
                        *last.lock() = all;
                        publish();
                    };
                    let prefixes = async {
                        let mut networks = self.definitions.watch_networks().await?;
                        loop {
                            networks.changed().await?;
                            if containers.borrow().is_some() {
                                publish();
                            }
                        }
                    };
                    let Err::<Infallible, BoxError>(error) = tokio::select! {
                    ended = self.controller.follow_listings(&id, &self.definitions, report) => ended,
                    ended = prefixes => ended,
                    };
                    containers.send_replace(None);
                    self.report(
                        network,
                        Some(codes::discovery_unavailable(&network.name, error)),
                    );
                    sleep(RETRY_PAUSE).await;
                }
            };
            let idle = async {
                while clients.wait_for(|it| !*it).await.is_ok()
                    && timeout(LINGER, clients.wait_for(|it| *it)).await.is_ok()
                {}
            };
            tokio::select! {
                () = read => {}
                () = idle => {}
            }
            containers.send_replace(None);
            self.report(network, None);
            self.read.lock().remove(&id);
            self.released.notify_one();
        }
    }

    fn report(&self, network: &NetworkDefinition, cause: Option<Coded>) {
        let fault = cause.map(|it| it.of(Subject::Network(network.name.to_string())));
        self.definitions
            .faults
            .set(FAULTS, network.id().as_str(), fault);
    }
}

/// Answers the clients of a socket, and reports whether there are any.
async fn accept(listener: UnixListener, api: Api, clients: &watch::Sender<bool>) -> Infallible {
    let mut connections = Connections::new(CONNECTIONS_MAX);
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIME_MAX)
        .max_buf_size(HEAD_BYTES_MAX);
    loop {
        clients.send_replace(!connections.is_empty());
        tokio::select! {
            Some(()) = connections.ended() => {}
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => {
                    let api = api.of_process(stream.peer_cred().ok().and_then(|it| it.pid()));
                    let service = service_fn(move |request: hyper::Request<_>| {
                        let api = api.clone();
                        let (head, _) = request.into_parts();
                        async move { Ok::<_, Infallible>(api.answer(&head.method, &head.uri).await) }
                    });
                    let client = client_of(&stream);
                    let mut stream = TimeoutStream::new(stream);
                    stream.set_write_timeout(Some(WRITE_MAX));
                    let served = http.serve_connection(TokioIo::new(Box::pin(stream)), service);
                    // Ignore errors, which concern only this one client.
                    connections.serve(client, async { drop(served.await) });
                    // Yield, so that the request is read before further connections can replace this one.
                    yield_now().await;
                }
                Err(_) => sleep(RETRY_PAUSE).await,
            },
        }
    }
}

/// Returns the user id and the cgroups of a client. Together they identify the client's container, even if the
/// container connects from several processes.
fn client_of(stream: &UnixStream) -> Option<(u32, Vec<u8>)> {
    let peer = stream.peer_cred().ok()?;
    let groups = peer
        .pid()
        .and_then(|pid| fs::read(format!("/proc/{pid}/cgroup")).ok());
    Some((peer.uid(), groups.unwrap_or_default()))
}
