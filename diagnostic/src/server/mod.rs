//! Listeners: binding, limits on connections, and shutdown.
//!
//! Tests: `networkdb-test`.

pub(crate) mod connections;
pub(crate) mod extras;
mod secrets;
mod service;

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use axum::Router;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use networkdb::Db;
use parking_lot::RwLock;
use socket2::SockRef;
use tokio::net::TcpListener;
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_io_timeout::TimeoutStream;
use tracing::{debug, warn};

use self::connections::{Connection, Connections, limit_free_memory};
use self::extras::Extras;
use self::service::Site;
use crate::access::socket_owner::inode;
use crate::access::{Access, Remote};
use crate::http::shutdown::{Shutdown, ShutdownSignal};
use crate::transport::tls::Tls;
use crate::transport::unix::{UnixSocket, UnixSocketError};
use crate::transport::{BACKLOG, Stream};
use crate::{docker, metrics, ui, v1};

/// Maximum size of a request line together with the headers. The HTTP library also limits the URI to 64 KiB, so a
/// client has to send larger parameters in a form.
const HEAD_BYTES_MAX: usize = 96 << 10;

/// Longest wait for the head of a request on an open connection.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout of a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Longest time without progress while a response is sent.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Pause after the system refused to accept, for example without free file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Pause before a retry while all connection slots are taken and none can be replaced. The pause is short, because in
/// this situation most open connections were just accepted and soon become replaceable.
const SLOT_PAUSE: Duration = Duration::from_millis(1);

/// The server could not bind its address.
#[derive(Debug, thiserror::Error)]
#[error("bind diagnostic server to {addr}")]
pub struct BindError {
    /// The requested address.
    pub addr: SocketAddr,
    /// The operating system's error.
    #[source]
    pub source: io::Error,
}

/// A server that has bound its address but does not accept connections yet. `A` is the address: a [`SocketAddr`] or the path
/// of a Unix socket.
#[derive(Debug)]
pub struct Server<A = SocketAddr> {
    listener: Listener,
    addr: A,
    access: Access,
    tls: Option<Tls>,
    extras: Extras,
}

/// A running server. Dropping this handle leaves the server running until the process exits.
#[derive(Debug)]
pub struct Running<A = SocketAddr> {
    addr: A,
    access: Arc<RwLock<Arc<Access>>>,
    tls: Arc<RwLock<Option<Tls>>>,
    shutdown: watch::Sender<Option<Shutdown>>,
    /// Completes when the address is released.
    released: oneshot::Receiver<()>,
    task: JoinHandle<()>,
}

#[derive(Debug)]
enum Listener {
    Tcp(TcpListener),
    Unix(UnixSocket),
}

/// Serves an embedded node at a port of 127.0.0.1; port 0 selects a free one. Docker's tools expect port 2000.
///
/// Only root and the user of this process can read and change data. Other users of the machine get `/metrics` and
/// `/ready`. For other rules or addresses, use [`Server`].
pub async fn serve(db: &Db, port: u16) -> Result<Running, BindError> {
    let server = Server::bind((Ipv4Addr::LOCALHOST, port).into()).await?;
    let access = Access::user(rustix::process::geteuid().as_raw());
    Ok(server.with_access(access).serve(db.clone()))
}

impl Server {
    /// Binds a TCP address; port 0 selects a free port.
    pub async fn bind(addr: SocketAddr) -> Result<Self, BindError> {
        let refused = |source| BindError { addr, source };
        let listener = TcpListener::bind(addr).await.map_err(refused)?;
        SockRef::from(&listener).listen(BACKLOG).map_err(refused)?;
        let addr = listener.local_addr().map_err(refused)?;
        Ok(Self::new(Listener::Tcp(listener), addr))
    }

    /// Enables TLS.
    #[must_use]
    pub fn with_tls(self, tls: Tls) -> Self {
        let tls = Some(tls);
        Self { tls, ..self }
    }
}

impl Server<PathBuf> {
    /// Binds a Unix socket. If the process runs as root and the group `networkdb` exists, that group gets access too.
    pub fn bind_unix(path: PathBuf) -> Result<Self, UnixSocketError> {
        let socket = UnixSocket::bind(&path)?;
        Ok(Self::new(Listener::Unix(socket), path))
    }
}

impl<A: Clone> Server<A> {
    fn new(listener: Listener, addr: A) -> Self {
        Self {
            listener,
            addr,
            access: Access::machine(),
            tls: None,
            extras: Extras::default(),
        }
    }

    /// Adds endpoints and metrics of other layers.
    #[must_use]
    pub fn with_extras(self, extras: Extras) -> Self {
        Self { extras, ..self }
    }

    /// Sets the access rules. Without them, the server accepts every client on loopback or with a certificate, and no other.
    #[must_use]
    pub fn with_access(self, access: Access) -> Self {
        Self { access, ..self }
    }

    /// Returns the bound address, with the actual port.
    #[must_use]
    pub fn local_addr(&self) -> A {
        self.addr.clone()
    }

    /// Starts to serve a node in a new task. The server keeps the node running until it is stopped.
    #[must_use]
    pub fn serve(self, db: impl Into<Db>) -> Running<A> {
        self.serve_db(db.into())
    }

    /// Is not generic over the handle, so that it is compiled once for each kind of address.
    fn serve_db(self, db: Db) -> Running<A> {
        let db = db.into_node();
        limit_free_memory();
        let (shutdown, stopped) = watch::channel(None);
        let mut routes = self.extras.routes();
        docker::add_endpoints(&mut routes, &db);
        let routes = Arc::new(routes);
        let app = Router::new()
            .fallback(docker::answer)
            .with_state(Arc::clone(&routes))
            .merge(v1::router(
                &db,
                ShutdownSignal(stopped.clone()),
                self.extras.endpoints(),
            ))
            .merge(metrics::router(&db, self.extras.metrics()))
            .merge(ui::router());
        let access = Arc::new(RwLock::new(Arc::new(self.access)));
        let tls = Arc::new(RwLock::new(self.tls));
        let site = Site {
            app,
            routes,
            access: Arc::clone(&access),
            uploads: Default::default(),
            is_closing: Arc::default(),
        };
        let (release, released) = oneshot::channel();
        let serving = run(self.listener, site, Arc::clone(&tls), stopped, release);
        let task = base::tasks::spawn("api", serving);
        Running {
            addr: self.addr,
            access,
            tls,
            shutdown,
            released,
            task,
        }
    }
}

impl<A: Clone> Running<A> {
    /// Returns the bound address, with the actual port.
    #[must_use]
    pub fn local_addr(&self) -> A {
        self.addr.clone()
    }

    /// Replaces the access rules; applies from the next request.
    pub fn set_access(&self, access: Access) {
        *self.access.write() = Arc::new(access);
    }

    /// Replaces the TLS settings; applies from the next connection. `None` disables TLS.
    pub fn set_tls(&self, tls: Option<Tls>) {
        *self.tls.write() = tls;
    }

    /// Releases the address at once, then waits at most one second for requests in flight.
    pub async fn stop(self) {
        self.shutdown.send_replace(Some(Shutdown {
            grace: Duration::from_millis(50),
            requests: Duration::from_secs(1),
        }));
        join_task(self.task).await;
    }

    /// Shuts down gracefully: releases the address and lets requests in flight finish within 30 seconds. Returns when the
    /// address is free; a background task waits for the requests.
    pub async fn drain(self) {
        self.shutdown.send_replace(Some(Shutdown {
            grace: Duration::from_secs(1),
            requests: Duration::from_secs(30),
        }));
        // Nothing is ever sent: the sender is dropped when the address is released.
        drop(self.released.await);
        tokio::spawn(join_task(self.task));
    }
}

/// Waits for the accept task, which ends after the last connection.
async fn join_task(task: JoinHandle<()>) {
    if let Err(error) = task.await {
        warn!(%error, "diagnostic server task failed");
    }
}

/// Accepts connections until the shutdown, then waits for them.
async fn run(
    listener: Listener,
    site: Site,
    tls: Arc<RwLock<Option<Tls>>>,
    mut stopped: watch::Receiver<Option<Shutdown>>,
    release: oneshot::Sender<()>,
) {
    let graceful = GracefulShutdown::new();
    let mut tasks = JoinSet::new();
    let accept_all = async {
        let connections = Arc::default();
        loop {
            let (stream, remote, tls) = tokio::select! {
                accepted = listener.accept(&tls) => accepted,
                Some(_) = tasks.join_next() => continue,
            };
            let connection = open(&connections, &remote).await;
            let id = connection.id();
            let task = serve_connection(site.clone(), stream, tls, connection, graceful.watcher());
            connections.set_task(id, tasks.spawn(task));
        }
    };
    let shutdown = tokio::select! {
        shutdown = requested(&mut stopped) => shutdown,
        never = accept_all => never,
    };
    site.is_closing.store(true, Ordering::Relaxed);
    drop((listener, release));
    let all = async { while tasks.join_next().await.is_some() {} };
    drop(timeout(shutdown.grace, all).await);
    if timeout(shutdown.requests, graceful.shutdown())
        .await
        .is_err()
    {
        debug!("closing connections whose requests take too long");
    }
    tasks.shutdown().await;
}

/// Takes a slot for a connection. Waits if no slot is free and no connection can be replaced. The wait is short,
/// because connections soon become replaceable.
async fn open(connections: &Arc<Connections>, remote: &Remote) -> Arc<Connection> {
    loop {
        match connections.open(remote.clone()) {
            Some(connection) => return connection,
            None => sleep(SLOT_PAUSE).await,
        }
    }
}

/// Waits for a shutdown request. Never completes if the handle of the server was dropped.
async fn requested(stopped: &mut watch::Receiver<Option<Shutdown>>) -> Shutdown {
    match stopped.wait_for(Option::is_some).await.map(|it| *it) {
        Ok(Some(shutdown)) => shutdown,
        Ok(None) | Err(_) => std::future::pending().await,
    }
}

impl Listener {
    /// Accepts a connection; returns it with its client and its TLS settings.
    async fn accept(&self, tls: &RwLock<Option<Tls>>) -> (Box<dyn Stream>, Remote, Option<Tls>) {
        loop {
            match self.try_accept(tls).await {
                Ok(accepted) => return accepted,
                // The client has already closed its connection, so wait for the next one.
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    debug!(%error, "could not accept a connection");
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    async fn try_accept(
        &self,
        tls: &RwLock<Option<Tls>>,
    ) -> io::Result<(Box<dyn Stream>, Remote, Option<Tls>)> {
        match self {
            Self::Tcp(listener) => {
                let (stream, addr) = listener.accept().await?;
                let closed = |_| ErrorKind::ConnectionAborted;
                stream.set_nodelay(true).map_err(closed)?;
                let tls = tls.read().clone();
                let remote = Remote::Tcp {
                    addr,
                    local: stream.local_addr().map_err(closed)?,
                    inode: inode(&stream).map_err(closed)?,
                    is_tls: tls.is_some(),
                    has_certificate: tls.as_ref().is_some_and(|tls| tls.requires_certificate),
                };
                Ok((Box::new(stream), remote, tls))
            }
            Self::Unix(socket) => {
                let (stream, uid) = socket.accept().await?;
                Ok((Box::new(stream), Remote::Unix { uid }, None))
            }
        }
    }
}

/// Serves a connection until it closes.
async fn serve_connection(
    site: Site,
    stream: Box<dyn Stream>,
    tls: Option<Tls>,
    connection: Arc<Connection>,
    watcher: Watcher,
) {
    let remote = connection.remote.clone();
    let stream: Box<dyn Stream> = match tls {
        None => stream,
        Some(tls) => {
            connection.was_read();
            match timeout(HANDSHAKE_TIMEOUT, tls.acceptor.accept(stream)).await {
                Ok(Ok(stream)) => Box::new(stream),
                Ok(Err(error)) => return debug!(?remote, %error, "TLS handshake failed"),
                Err(_) => return debug!(?remote, "TLS handshake timed out"),
            }
        }
    };
    let mut stream = TimeoutStream::new(stream);
    stream.set_write_timeout(Some(WRITE_TIMEOUT));
    let answer = |request| site.clone().answer(request, Arc::clone(&connection));
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        // Keep a half-closed connection open, because some scripts close their side right after sending the request.
        .half_close(true)
        .title_case_headers(true)
        .serve_connection(TokioIo::new(Box::pin(stream)), service_fn(answer));
    let mut served = pin!(watcher.watch(served));
    // Poll once before the connection becomes replaceable, because a request may already be waiting in the socket.
    let first = poll_fn(|context| Poll::Ready(served.as_mut().poll(context))).await;
    let result = match first {
        Poll::Ready(result) => result,
        Poll::Pending => {
            connection.was_read();
            served.await
        }
    };
    if let Err(error) = result {
        debug!(?remote, %error, "diagnostic connection failed");
    }
}

#[cfg(test)]
mod tests;
