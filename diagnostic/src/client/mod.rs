//! HTTP client for diagnostic servers, ours and Docker's, over TCP, TLS or a Unix socket.
//!
//! [`Client::call`] sends a typed request to `/v1/`, and [`Client::get`] sends a GET request to any path. Each request
//! has its own connection unless connections are kept alive.
//!
//! The client uses hyper directly. Higher libraries resolve `%2E%2E` like browsers, so the key `..` could not be read.

mod call;
mod events;
mod page;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use base::input::SmallFile;
use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue};
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::net::{TcpStream, UnixStream};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

pub use self::call::Call;
pub use self::events::{Event, Events};
use crate::access::REQUESTED_WITH;
use crate::http::Problem;
use crate::transport::tls::{ClientFiles, TlsError, client_config};
use crate::transport::unix::GROUP;
use crate::transport::{Stream, restart};

/// Timeout for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest time without data from the server.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Largest response body: enough for a table with millions of entries.
const BODY_BYTES_MAX: usize = 2 << 30;

/// Largest number of idle connections; further ones are closed after their response.
const IDLE_CONNECTIONS_MAX: usize = 8;

/// Client of one diagnostic server.
#[derive(Clone)]
pub struct Client {
    server: ServerAddr,
    token: Option<HeaderValue>,
    tls: Option<TlsConnector>,
    /// Idle connections, shared by all clones; `None` without keep-alive.
    idle: Option<Arc<Mutex<Vec<Connection>>>>,
}

/// Address of a server.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ServerAddr {
    /// IP address or host name without brackets, and port.
    Tcp(String, u16),
    /// Path of a Unix socket.
    Unix(PathBuf),
}

/// Response of a server.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Answer {
    /// The status code; Docker's API returns 200 for nearly every request.
    pub status: u16,
    /// The header `Content-Type`.
    pub content_type: String,
    /// The complete body.
    pub body: Bytes,
}

/// A request failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The connection could not be established. Nothing was sent.
    #[error("connect to {addr}: {reason}")]
    Connect {
        /// The server.
        addr: ServerAddr,
        /// The operating system's error.
        reason: io::Error,
    },
    /// The target is not a valid request target. Nothing was sent.
    #[error("request for {target:?}: {reason}")]
    Request {
        /// The requested target.
        target: String,
        /// The parser's error.
        reason: hyper::http::Error,
    },
    /// The connection was lost, or the response is not valid HTTP. The server may have processed the request.
    #[error("{addr}: {reason}")]
    Broken {
        /// The server.
        addr: ServerAddr,
        /// The HTTP error.
        reason: hyper::Error,
    },
    /// The server did not respond in time. It may still process the request.
    #[error("{addr}: no data received for {} s", READ_TIMEOUT.as_secs())]
    Timeout {
        /// The server.
        addr: ServerAddr,
    },
    /// The response body exceeds the size limit.
    #[error("{addr}: response larger than {BODY_BYTES_MAX} bytes")]
    TooLarge {
        /// The server.
        addr: ServerAddr,
    },
    /// The server refused the request.
    #[error("{0}")]
    Refused(Box<Problem>),
    /// The response is not that of a networkdb agent of a compatible version.
    #[error("{target}: unexpected response: {reason}")]
    Unexpected {
        /// The requested target.
        target: String,
        /// The parser's error.
        reason: serde_json::Error,
    },
}

/// A token or TLS file of the client cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientFileError {
    /// The token file cannot be read.
    #[error("token file {}: {reason}", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        reason: io::Error,
    },
    /// The token file contains no token that can be sent in a header.
    #[error("token file {}: contains no token", path.display())]
    NoToken {
        /// The file.
        path: PathBuf,
    },
    /// The TLS files cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

impl Client {
    /// Creates a client for a server.
    #[must_use]
    pub fn new(server: ServerAddr) -> Self {
        Self {
            server,
            token: None,
            tls: None,
            idle: None,
        }
    }

    /// Reuses connections. All requests must then run in the same Tokio runtime.
    #[must_use]
    pub fn with_keep_alive(mut self) -> Self {
        self.idle = Some(Arc::default());
        self
    }

    /// Sends the first token of a file with every request. The file has the same format as the server's token file, so
    /// one file can serve both.
    pub fn with_token_file(mut self, path: &Path) -> Result<Self, ClientFileError> {
        let unreadable = |reason| ClientFileError::Unreadable {
            path: path.to_owned(),
            reason,
        };
        let text = SmallFile::open(path).and_then(SmallFile::text_lossy);
        let text = text.map_err(unreadable)?;
        let mut lines = text.lines().map(str::trim);
        let token = lines.find(|line| !line.is_empty() && !line.starts_with('#'));
        let mut value = token
            .and_then(|token| HeaderValue::from_str(&format!("Bearer {token}")).ok())
            .ok_or_else(|| ClientFileError::NoToken {
                path: path.to_owned(),
            })?;
        value.set_sensitive(true);
        self.token = Some(value);
        Ok(self)
    }

    /// Enables TLS.
    pub fn with_tls(mut self, files: &ClientFiles) -> Result<Self, ClientFileError> {
        self.tls = Some(TlsConnector::from(Arc::new(client_config(files)?)));
        Ok(self)
    }

    /// Returns the address of the server.
    #[must_use]
    pub fn addr(&self) -> &ServerAddr {
        &self.server
    }

    /// Sends a request to `/v1/` and returns its typed response.
    pub async fn call<T: DeserializeOwned>(&self, call: &Call<T>) -> Result<T, ClientError> {
        let media_type = if call.body.is_empty() {
            ""
        } else {
            "application/json"
        };
        let method = call.method.clone();
        loop {
            let mut request =
                self.request(method.clone(), &call.target, media_type, call.body.clone())?;
            request.headers_mut().extend(call.headers.clone());
            let sent = async { self.exchange(self.connection().await?, request).await };
            match sent.await.and_then(|it| call.parse(it.status, &it.body)) {
                Err(error) if method == Method::GET && self.is_restart(&error) => {
                    sleep(restart::PAUSE).await;
                }
                result => return result,
            }
        }
    }

    /// Returns true if a request has failed because the agent is restarting. The agent may still have executed the
    /// request.
    #[must_use]
    pub fn is_restart(&self, error: &ClientError) -> bool {
        let is_closed = matches!(error, ClientError::Refused(it) if it.code() == "closed");
        (is_closed || matches!(error, ClientError::Broken { .. }))
            && matches!(&self.server, ServerAddr::Unix(path) if restart::is_expected(path))
    }

    /// Sends a GET request for a path with optional query.
    pub async fn get(&self, target: &str) -> Result<Answer, ClientError> {
        self.send(Method::GET, target, "", Bytes::new()).await
    }

    /// Sends a request with a body.
    pub async fn send(
        &self,
        method: Method,
        target: &str,
        content_type: &str,
        body: Bytes,
    ) -> Result<Answer, ClientError> {
        let request = self.request(method, target, content_type, body)?;
        self.exchange(self.connection().await?, request).await
    }

    fn request(
        &self,
        method: Method,
        target: &str,
        content_type: &str,
        body: Bytes,
    ) -> Result<Request<Full<Bytes>>, ClientError> {
        let mut request = Request::builder()
            .method(method)
            .uri(target)
            .header(HOST, self.server.authority())
            .header(REQUESTED_WITH, "networkdb");
        if !content_type.is_empty() {
            request = request.header(CONTENT_TYPE, content_type);
        }
        if let Some(token) = &self.token {
            request = request.header(AUTHORIZATION, token);
        }
        request
            .body(Full::new(body))
            .map_err(|reason| ClientError::Request {
                target: target.to_owned(),
                reason,
            })
    }

    /// Returns an idle connection or a new one.
    async fn connection(&self) -> Result<Connection, ClientError> {
        while let Some(mut connection) = self.take_idle() {
            // The server may have closed an idle connection. Nothing was sent yet, so the next connection can be tried.
            if connection.sender.ready().await.is_ok() {
                return Ok(connection);
            }
        }
        let connected = loop {
            // Read the agent's restart marker before connecting, not after a failure. The agent could come back and
            // remove the marker in between, and we would then report the failure instead of retrying.
            let is_expected =
                matches!(&self.server, ServerAddr::Unix(it) if restart::is_expected(it));
            match timeout(CONNECT_TIMEOUT, self.connect()).await {
                Ok(Err(_)) if is_expected => sleep(restart::PAUSE).await,
                Ok(connected) => break connected,
                Err(_) => break Err(io::ErrorKind::TimedOut.into()),
            }
        };
        let stream = connected.map_err(|reason| ClientError::Connect {
            addr: self.server.clone(),
            reason,
        })?;
        let connection = handshake(TokioIo::new(stream)).await;
        let (sender, connection) = connection.map_err(|reason| self.broken(reason))?;
        // Ignore the result of the connection, because the request reports connection errors too.
        let task = tokio::spawn(async move { drop(connection.await) });
        Ok(Connection { sender, task })
    }

    /// Takes an idle connection.
    fn take_idle(&self) -> Option<Connection> {
        self.idle.as_ref()?.lock().pop()
    }

    async fn connect(&self) -> io::Result<Box<dyn Stream>> {
        let (host, port) = match &self.server {
            ServerAddr::Tcp(host, port) => (host, *port),
            ServerAddr::Unix(path) => return Ok(Box::new(UnixStream::connect(path).await?)),
        };
        let stream = TcpStream::connect((&**host, port)).await?;
        stream.set_nodelay(true)?;
        let Some(tls) = &self.tls else {
            return Ok(Box::new(stream));
        };
        let name = ServerName::try_from(host.clone()).map_err(io::Error::other)?;
        Ok(Box::new(tls.connect(name, stream).await?))
    }

    async fn exchange(
        &self,
        mut connection: Connection,
        request: Request<Full<Bytes>>,
    ) -> Result<Answer, ClientError> {
        let response = self.read(connection.sender.send_request(request)).await?;
        let (head, mut body) = response.into_parts();
        let body = self.read_all(&mut body).await?;
        if let Some(idle) = &self.idle {
            let mut idle = idle.lock();
            if idle.len() < IDLE_CONNECTIONS_MAX && !connection.sender.is_closed() {
                idle.push(connection);
            }
        }
        let content_type = head
            .headers
            .get(CONTENT_TYPE)
            .map(|it| String::from_utf8_lossy(it.as_bytes()));
        Ok(Answer {
            status: head.status.as_u16(),
            content_type: content_type.unwrap_or_default().into_owned(),
            body,
        })
    }

    /// Waits for a part of a response.
    async fn read<T>(
        &self,
        part: impl Future<Output = hyper::Result<T>>,
    ) -> Result<T, ClientError> {
        let timed_out = |_| ClientError::Timeout {
            addr: self.server.clone(),
        };
        let part = timeout(READ_TIMEOUT, part).await.map_err(timed_out)?;
        part.map_err(|reason| self.broken(reason))
    }

    /// Waits for the next data of a body. Returns `None` at its end.
    async fn read_data(&self, body: &mut Incoming) -> Result<Option<Bytes>, ClientError> {
        let frame = self.read(async { body.frame().await.transpose() }).await?;
        Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
    }

    async fn read_all(&self, body: &mut Incoming) -> Result<Bytes, ClientError> {
        let mut bytes = BytesMut::new();
        while let Some(data) = self.read_data(body).await? {
            if bytes.len() + data.len() > BODY_BYTES_MAX {
                let addr = self.server.clone();
                return Err(ClientError::TooLarge { addr });
            }
            bytes.extend_from_slice(&data);
        }
        Ok(bytes.freeze())
    }

    fn broken(&self, reason: hyper::Error) -> ClientError {
        let addr = self.server.clone();
        ClientError::Broken { addr, reason }
    }
}

impl Answer {
    /// Returns the body as text; invalid UTF-8 is replaced.
    #[must_use]
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

impl ClientError {
    /// Returns true if no server listens at the address.
    #[must_use]
    pub fn is_absent(&self) -> bool {
        let kinds = [io::ErrorKind::ConnectionRefused, io::ErrorKind::NotFound];
        matches!(self, Self::Connect { reason, .. } if kinds.contains(&reason.kind()))
    }

    /// Returns advice for the user of a command if the agent could not be reached.
    #[must_use]
    pub fn advice(&self) -> Option<String> {
        let Self::Connect { addr, reason } = self else {
            return None;
        };
        match (reason.kind(), addr) {
            (io::ErrorKind::PermissionDenied, ServerAddr::Unix(_)) => Some(format!(
                "run the command as root or as a member of the group {GROUP}"
            )),
            (io::ErrorKind::ConnectionRefused, ServerAddr::Tcp(_, port)) => Some(format!(
                "start the agent with `networkdb up`, and open its port with `networkdb config set network-diagnostic-port {port}`"
            )),
            (io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound, _) => Some(
                "start the agent with `networkdb up`, or name the address of one with --agent"
                    .to_owned(),
            ),
            _ => None,
        }
    }
}

impl ServerAddr {
    /// Creates the address of a TCP server; an IPv6 address may have brackets.
    #[must_use]
    pub fn tcp(host: &str, port: u16) -> Self {
        let bare = host
            .strip_prefix('[')
            .and_then(|host| host.strip_suffix(']'));
        Self::Tcp(bare.unwrap_or(host).to_owned(), port)
    }

    /// Returns the value of the header `Host`.
    fn authority(&self) -> String {
        match self {
            Self::Tcp(..) => self.to_string(),
            Self::Unix(_) => "localhost".to_owned(),
        }
    }
}

impl From<SocketAddr> for ServerAddr {
    fn from(addr: SocketAddr) -> Self {
        Self::Tcp(addr.ip().to_string(), addr.port())
    }
}

impl fmt::Display for ServerAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(host, port) if host.contains(':') => write!(f, "[{host}]:{port}"),
            Self::Tcp(host, port) => write!(f, "{host}:{port}"),
            Self::Unix(path) => path.display().fmt(f),
        }
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("server", &self.server)
            .finish_non_exhaustive()
    }
}

/// A connection, and the task that serves it.
struct Connection {
    sender: SendRequest<Full<Bytes>>,
    task: JoinHandle<()>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_address_is_written_as_host_and_port() {
        for (host, addr) in [
            ("192.0.2.1", "192.0.2.1:2000"),
            ("::1", "[::1]:2000"),
            ("[::1]", "[::1]:2000"),
            ("node-1", "node-1:2000"),
        ] {
            assert_eq!(ServerAddr::tcp(host, 2000).to_string(), addr);
        }
    }

    #[test]
    fn first_token_of_a_file_is_sent() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        let client = || Client::new(ServerAddr::tcp("127.0.0.1", 1)).with_token_file(&path);
        assert!(matches!(client(), Err(ClientFileError::Unreadable { .. })));
        std::fs::write(&path, "# for the night shift\n\n").unwrap();
        assert!(matches!(client(), Err(ClientFileError::NoToken { .. })));
        std::fs::write(&path, "# x\n first-token-of-two \nsecond\n").unwrap();
        let client = client().unwrap();
        assert_eq!(client.token.as_ref().unwrap(), "Bearer first-token-of-two");
        assert!(!format!("{client:?}").contains("first"));
    }

    #[tokio::test]
    async fn refused_connection_is_reported_with_the_address() {
        // Bound but not listening, so that connections are refused.
        let taken = tokio::net::TcpSocket::new_v4().unwrap();
        taken.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let port = taken.local_addr().unwrap().port();
        let error = Client::new(ServerAddr::tcp("127.0.0.1", port))
            .get("/ready")
            .await
            .unwrap_err();
        assert!(matches!(error, ClientError::Connect { .. }));
        assert!(error.to_string().contains(&format!("127.0.0.1:{port}")));
    }

    #[tokio::test]
    async fn idle_connections_are_reused_and_closed_ones_replaced() {
        use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        // Each connection answers two requests with its number, then closes.
        let server = tokio::spawn(async move {
            for number in 0..2 {
                let (stream, _) = listener.accept().await.unwrap();
                let mut stream = BufReader::new(stream);
                for _ in 0..2 {
                    let mut line = String::new();
                    while line != "\r\n" {
                        line.clear();
                        stream.read_line(&mut line).await.unwrap();
                    }
                    let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n{number}");
                    stream.write_all(answer.as_bytes()).await.unwrap();
                }
            }
        });
        let client = Client::new(ServerAddr::tcp("127.0.0.1", port)).with_keep_alive();
        for number in ["0", "1"] {
            for _ in 0..2 {
                assert_eq!(client.get("/ready").await.unwrap().text(), number);
            }
            // The client detects the closed connection when its task runs.
            let is_open = || {
                let idle = client.idle.as_ref().unwrap().lock();
                idle.iter().any(|it| !it.sender.is_closed())
            };
            while is_open() {
                tokio::task::yield_now().await;
            }
        }
        server.await.unwrap();
    }

    #[test]
    fn names_are_escaped_in_paths_and_queries() {
        let call = Call::<()>::get(&["networks", "a/b", "tables", ".."]);
        let call = call.with_query("limit", 7).with_query("cursor", "é&");
        assert_eq!(
            call.target(),
            "/v1/networks/a%2Fb/tables/%2E%2E?limit=7&cursor=%C3%A9%26"
        );
    }

    #[tokio::test]
    async fn invalid_target_is_not_sent() {
        let error = Client::new(ServerAddr::tcp("127.0.0.1", 1))
            .get("/ x")
            .await
            .unwrap_err();
        assert!(matches!(error, ClientError::Request { .. }), "{error}");
    }
}
