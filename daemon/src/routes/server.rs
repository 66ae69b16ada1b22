//! Diagnostic server of an agent: its TCP address and its Unix socket, at start and on reload.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use diagnostic::{Access, Extras, Running, Server, Tls, TlsFiles, Tokens, UnixSocketError};
use futures_util::future::OptionFuture;
use networkdb::internal::Node;
use tracing::{info, warn};

use crate::process::print_line;
use crate::settings::args::{AgentArgs, DiagnosticChanges};
use crate::settings::system_hostname;
use crate::state::private_file::read_secret;

/// Address, access rules and TLS settings of a diagnostic server.
#[derive(Clone, Debug)]
pub struct ServerSettings {
    /// Port 0 selects a free port.
    pub(crate) addr: SocketAddr,
    access: Access,
    changes: DiagnosticChanges,
    tls: Option<Tls>,
    /// True if every client that can reach the address has access.
    is_open: bool,
}

/// The Unix socket of a diagnostic server.
#[derive(Clone, Debug)]
pub(crate) struct SocketSettings {
    /// Path of the socket; `None` if neither a flag nor a runtime directory provides one.
    path: Option<PathBuf>,
    /// True if a flag sets the path.
    is_explicit: bool,
    is_read_only: bool,
}

/// The diagnostic server of one node.
#[derive(Debug)]
pub(crate) struct DiagnosticServer {
    db: Node,
    extras: Extras,
    /// True if changes can redirect the traffic of containers.
    controls_data_path: bool,
    socket: Option<Running<PathBuf>>,
    /// The settings of the TCP address; `None` if it is off.
    settings: Option<ServerSettings>,
    running: Option<Running>,
}

impl SocketSettings {
    pub(crate) fn read(args: &AgentArgs) -> Self {
        Self {
            path: args.diagnostic_socket(),
            is_explicit: args.diagnostic_socket.is_some(),
            is_read_only: args.diagnostic_read_only.unwrap_or(false),
        }
    }

    /// Binds the socket. If another agent has the socket, logs that and returns `None`.
    pub(crate) fn bind(&self) -> Result<Option<Server<PathBuf>>> {
        let Some(path) = &self.path else {
            info!("no Unix socket: neither --diagnostic-socket nor XDG_RUNTIME_DIR is set");
            return Ok(None);
        };
        match Server::bind_unix(path.clone()) {
            Ok(server) => Ok(Some(server.with_access(self.access()))),
            Err(UnixSocketError::Io { reason, .. }) if self.is_explicit => {
                Err(reason).with_context(|| format!("--diagnostic-socket {}", path.display()))
            }
            Err(error) => {
                warn!(%error, "continuing without a Unix socket; --diagnostic-socket sets another path");
                Ok(None)
            }
        }
    }

    fn access(&self) -> Access {
        match self.is_read_only {
            true => Access::local().read_only(),
            false => Access::local(),
        }
    }
}

impl ServerSettings {
    /// Creates settings for loopback without tokens and TLS.
    pub fn local(addr: SocketAddr) -> Self {
        Self {
            addr,
            access: Access::local(),
            changes: DiagnosticChanges::Root,
            tls: None,
            is_open: false,
        }
    }

    /// Loads the files that the flags name. Returns `None` if the server is off, and an error if it would accidentally be
    /// open to the network.
    pub(crate) fn read(args: &AgentArgs) -> Result<Option<Self>> {
        let Some(addr) = args.diagnostic_addr() else {
            return Ok(None);
        };
        let mut access = args
            .diagnostic_host
            .iter()
            .chain(&args.hostname)
            .chain([&system_hostname()])
            .fold(Access::local(), |access, name| access.allow_host(name));
        let full = read_tokens(args.diagnostic_token_file.as_deref())?;
        let readers = read_tokens(args.diagnostic_read_token_file.as_deref())?;
        if full
            .as_ref()
            .zip(readers.as_ref())
            .is_some_and(|(full, readers)| full.overlaps(readers))
        {
            bail!(
                "a token of --diagnostic-read-token-file is also in --diagnostic-token-file, so it could change data: remove it there"
            );
        }
        let has_tokens = full.is_some() || readers.is_some();
        access = full.into_iter().fold(access, Access::require);
        access = readers.into_iter().fold(access, Access::allow_reading);
        if args.diagnostic_read_only.unwrap_or(false) {
            access = access.read_only();
        }
        if args.diagnostic_insecure.unwrap_or(false) {
            access = access.trust_the_network();
        }
        let tls = tls_files(args)?;
        let is_protected = has_tokens
            || tls
                .as_ref()
                .is_some_and(|files| files.client_roots.is_some());
        let is_open = !addr.ip().is_loopback() && !is_protected;
        if is_open && !args.diagnostic_insecure.unwrap_or(false) {
            bail!(
                "--diagnostic-addr {} is not a loopback address, so any host that reaches it could read and change the cluster: \
                 use --diagnostic-token-file FILE or --diagnostic-read-token-file FILE, or --diagnostic-tls-client-ca FILE with certificate and key, or \
                 --diagnostic-insecure to allow access without authentication",
                addr.ip()
            );
        }
        Ok(Some(Self {
            addr,
            access,
            changes: args.diagnostic_changes(),
            tls: tls.as_ref().map(Tls::load).transpose()?,
            is_open,
        }))
    }

    /// Binds the port, so that errors are reported before anything else starts.
    pub async fn bind(&self) -> Result<Server> {
        let addr = self.addr;
        let server = Server::bind(addr).await.map_err(|error| {
            let port = addr.port();
            let kind = error.source.kind();
            let advice = if kind == ErrorKind::AddrInUse {
                format!("port {port} is in use; select another with --network-diagnostic-port (0 for a free port)")
            } else if kind == ErrorKind::PermissionDenied {
                format!("no permission to bind port {port}; select another with --network-diagnostic-port")
            } else {
                format!("check --diagnostic-addr {}", addr.ip())
            };
            anyhow::Error::new(error.source)
                .context(format!("diagnostic server on {addr}: {advice}"))
        })?;
        Ok(match &self.tls {
            Some(tls) => server.with_tls(tls.clone()),
            None => server,
        })
    }

    fn warn(&self) {
        if self.is_open {
            let addr = self.addr;
            warn!(%addr, "The diagnostic server accepts requests without authentication (--diagnostic-insecure)");
        }
    }
}

impl DiagnosticServer {
    /// Serves `db` on listeners that were bound before. A listener that is `None` stays off.
    pub(crate) fn start(
        db: Node,
        extras: Extras,
        controls_data_path: bool,
        socket: Option<Server<PathBuf>>,
        tcp: Option<(&ServerSettings, Server)>,
    ) -> Self {
        let socket = socket.map(|server| {
            print_line(&format!(
                "diagnostic socket {}",
                server.local_addr().display()
            ));
            server.with_extras(extras.clone()).serve(db.clone())
        });
        let mut server = Self {
            db,
            extras,
            controls_data_path,
            socket,
            settings: None,
            running: None,
        };
        if let Some((settings, listener)) = tcp {
            server.serve(settings, listener);
        }
        server
    }

    fn serve(&mut self, settings: &ServerSettings, listener: Server) {
        settings.warn();
        let server = listener
            .with_access(self.access(settings))
            .with_extras(self.extras.clone());
        self.running = Some(serve(server, &self.db));
        self.settings = Some(settings.clone());
    }

    /// Returns the access rules for TCP clients.
    fn access(&self, settings: &ServerSettings) -> Access {
        let access = settings.access.clone();
        let socket = self.socket.as_ref().map(Running::local_addr);
        match settings.changes {
            DiagnosticChanges::Socket => access.changes_by_socket(socket),
            DiagnosticChanges::Root if self.controls_data_path => access.changes_by_root(socket),
            DiagnosticChanges::Root => access,
        }
    }

    /// Turns the TCP address on or off, rebinds it, or changes its access rules. Requests in flight complete. After an error
    /// the server keeps its previous settings; if the old address had to be released first, it is bound again.
    pub(crate) async fn reconfigure(
        &mut self,
        socket: &SocketSettings,
        settings: Option<&ServerSettings>,
    ) -> Result<()> {
        if let Some(running) = &self.socket {
            running.set_access(socket.access());
            if socket.path != Some(running.local_addr()) {
                warn!("changing --diagnostic-socket requires a restart; setting unchanged");
            }
        }
        let addr = |settings: Option<&ServerSettings>| settings.map(|it| it.addr);
        let before = self.settings.clone();
        if addr(settings) == addr(before.as_ref()) {
            if let (Some(running), Some(settings)) = (&self.running, settings) {
                running.set_access(self.access(settings));
                running.set_tls(settings.tls.clone());
                info!(
                    "Reloaded access settings of the diagnostic server on port {}",
                    running.local_addr().port()
                );
                settings.warn();
                self.settings = Some(settings.clone());
            }
            return Ok(());
        }
        let port = |settings| addr(settings).map(|addr| addr.port());
        // A wildcard address and a specific one cannot both be bound on one port, so close the old listener first.
        if port(settings) == port(before.as_ref()) {
            self.drain().await;
        }
        let Some(settings) = settings else {
            self.drain().await;
            return Ok(());
        };
        match settings.bind().await {
            Ok(listener) => {
                self.drain().await;
                self.serve(settings, listener);
                Ok(())
            }
            Err(error) => Err(self.restore(before, error).await),
        }
    }

    /// Binds the previous address again if it was released. Returns the original error, extended if the server is now off.
    async fn restore(
        &mut self,
        before: Option<ServerSettings>,
        error: anyhow::Error,
    ) -> anyhow::Error {
        let Some(settings) = before.filter(|_| self.running.is_none()) else {
            return error;
        };
        match settings.bind().await {
            Ok(listener) => {
                self.serve(&settings, listener);
                error
            }
            Err(again) => error.context(format!("the server is now off: {again:#}")),
        }
    }

    /// Releases the TCP address while the node keeps running.
    async fn drain(&mut self) {
        self.settings = None;
        if let Some(running) = self.running.take() {
            info!("Disabling the diagnostic server");
            running.drain().await;
        }
    }

    /// Shuts the server down before the process exits.
    pub(crate) async fn stop(&mut self) {
        let running = self.running.take();
        let socket = self.socket.take();
        if running.is_some() {
            info!("Disabling the diagnostic server");
        }
        let running = OptionFuture::from(running.map(Running::stop));
        let socket = OptionFuture::from(socket.map(Running::stop));
        tokio::join!(running, socket);
    }
}

/// Starts a server, and logs and prints its address.
pub fn serve(server: Server, db: &Node) -> Running {
    let addr = server.local_addr();
    info!(
        "Starting the diagnostic server listening on {} for commands",
        addr.port()
    );
    print_line(&format!("diagnostic server listening on {addr}"));
    server.serve(db.clone())
}

/// Reads a token file, if there is one.
fn read_tokens(path: Option<&Path>) -> Result<Option<Tokens>> {
    let read = |path: &Path| {
        let name = format!("token file {}", path.display());
        Tokens::parse(&read_secret(&name, path)?).context(name)
    };
    path.map(read).transpose()
}

/// Returns the TLS files, or an error if only some of them are given.
fn tls_files(args: &AgentArgs) -> Result<Option<TlsFiles>> {
    match (
        &args.diagnostic_tls_cert,
        &args.diagnostic_tls_key,
        &args.diagnostic_tls_client_ca,
    ) {
        (None, None, None) => Ok(None),
        (Some(certificate), Some(key), client_roots) => Ok(Some(TlsFiles {
            certificate: certificate.clone(),
            key: key.clone(),
            client_roots: client_roots.clone(),
        })),
        _ => bail!("TLS needs both --diagnostic-tls-cert and --diagnostic-tls-key"),
    }
}
