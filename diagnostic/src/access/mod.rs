//! Access control: allowed hosts, bearer tokens, cross-site requests, and who may change data.
//!
//! On a Unix socket, the file permissions decide who has access. Tokens, host names and users are not checked there.
//!
//! Any web page that the operator opens can send requests to this server from the operator's browser. Two checks defend
//! against that:
//! * The server sends no CORS headers, so the page normally cannot read the responses. The page could read them if its
//!   own host name resolved to this server (DNS rebinding). To prevent that, `Host` must be an address or an allowed
//!   name.
//! * The page can change data without reading the response, because Docker's writes are plain GETs. So a change is
//!   refused when the browser reports another site as its origin (`Sec-Fetch-Site`, `Origin`; Fetch Metadata, W3C).
//!   Clients other than browsers send neither header, so this check does not affect them.
//!
//! A change is authorized when its request is complete. Until then a client could pass its connection to another
//! process. The kernel reports user 0 for a closed socket, so only an established one counts.

pub(crate) mod socket_owner;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use base::quote::{shell_word, shorten};
use hyper::header::{AUTHORIZATION, HOST, HeaderName, HeaderValue, ORIGIN};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, StatusCode};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use utoipa::ToSchema;

use self::socket_owner::socket_owner;

/// Relation between this server and the page that sent the request; set by all current browsers.
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// A header that proves that a request does not come from a page of another site. Such a page needs the server's
/// permission to set the header, and this server never gives it (Fetch Standard, CORS-preflight request).
pub(crate) const REQUESTED_WITH: HeaderName = HeaderName::from_static("x-requested-with");

/// Minimum length of a token in characters. For comparison, 16 random bytes are 22 characters in base64.
const TOKEN_CHARS_MIN: usize = 16;

/// Maximum length of the reason of a rejection. The limit is needed because the reason can quote a header of the
/// request.
const REASON_BYTES_MAX: usize = 1_024;

/// The paths that Prometheus and health checks read.
const MONITORING: [&str; 3] = ["/metrics", "/v1/prometheus/targets", "/ready"];

/// Access rules of one server.
#[derive(Clone, Debug, Default)]
pub struct Access {
    any_host: bool,
    hosts: Vec<String>,
    tokens: Option<Tokens>,
    read_tokens: Option<Tokens>,
    is_read_only: bool,
    trusts_the_network: bool,
    guard: Option<Guard>,
    clients: Clients,
}

/// The TCP clients that the other rules apply to. All others are refused.
#[derive(Clone, Copy, Debug, Default)]
enum Clients {
    #[default]
    All,
    /// Those on loopback, and those with a certificate.
    Machine,
    /// Root and this user on loopback. Other users there get only the paths for monitoring.
    User(u32),
}

/// Limits the changes of TCP clients that have neither a token nor a certificate.
#[derive(Clone, Debug)]
struct Guard {
    /// True if root may change data over loopback.
    admits_root: bool,
    /// Path of the Unix socket through which other users can be allowed to change data.
    socket: Option<PathBuf>,
}

/// The client of a connection.
#[derive(Clone, Debug)]
pub(crate) enum Remote {
    /// A TCP client.
    Tcp {
        /// The address of the client.
        addr: SocketAddr,
        /// The address of the server.
        local: SocketAddr,
        /// The inode of the server's socket.
        inode: u64,
        /// True if the connection is encrypted.
        is_tls: bool,
        /// True if the client has presented a valid certificate.
        has_certificate: bool,
    },
    /// A process on this host that has access to the Unix socket.
    Unix {
        /// The user id of the process.
        uid: u32,
    },
}

/// Accepted bearer tokens, stored as hashes.
#[derive(Clone, Eq, PartialEq, derive_more::Debug)]
#[debug("Tokens({})", _0.len())]
pub struct Tokens(Vec<[u8; 32]>);

/// A token file is invalid.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum TokenError {
    /// The file contains no token.
    #[error("the file contains no token; expected one per line")]
    Empty,
    /// A token is short enough to be guessed.
    #[error("line {line}: the token has fewer than {TOKEN_CHARS_MIN} characters")]
    Short {
        /// The line, from 1.
        line: usize,
    },
    /// A token cannot be sent in a header.
    #[error("line {line}: the token contains spaces or non-ASCII characters")]
    Character {
        /// The line, from 1.
        line: usize,
    },
}

/// Rejection of a request, with the status and reason of the response.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct AccessDenied {
    pub(crate) status: StatusCode,
    pub(crate) reason: String,
    /// A `curl` command that would succeed. It contains the values of the request, so it is not logged.
    pub(crate) advice: String,
    pub(crate) needs: Option<Needs>,
}

/// The credential that a refused request lacks.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Needs {
    /// A token.
    Token,
    /// A connection that belongs to root.
    Root,
    /// The Unix socket, or a token.
    Socket,
}

impl Access {
    /// Accepts requests addressed to an IP address or `localhost`. Every client that can reach the port may read and write.
    #[must_use]
    pub fn local() -> Self {
        Self::default()
    }

    /// Accepts only clients on loopback or with a certificate.
    pub(crate) fn machine() -> Self {
        Self {
            clients: Clients::Machine,
            ..Self::default()
        }
    }

    /// Accepts only root and one user on loopback. Other users of the machine can read the metrics.
    pub(crate) fn user(uid: u32) -> Self {
        Self {
            clients: Clients::User(uid),
            ..Self::default()
        }
    }

    /// Accepts requests for any host name. A web page whose host name resolves to this server can then read all data.
    /// So use this only for servers that are open by design.
    #[must_use]
    pub fn open() -> Self {
        Self {
            any_host: true,
            ..Self::default()
        }
    }

    /// Allows a host name, given without port.
    #[must_use]
    pub fn allow_host(mut self, name: &str) -> Self {
        self.hosts.push(name.to_ascii_lowercase());
        self
    }

    /// Requires a token in every request, in the header `Authorization: Bearer TOKEN`.
    #[must_use]
    pub fn require(mut self, tokens: Tokens) -> Self {
        self.tokens = Some(tokens);
        self
    }

    /// Requires a token like [`Self::require`], and accepts these tokens only for requests that change nothing. From
    /// another machine and without TLS, they read only the metrics, because anyone on the path can copy them.
    #[must_use]
    pub fn allow_reading(mut self, tokens: Tokens) -> Self {
        self.read_tokens = Some(tokens);
        self
    }

    /// Lets a token of [`Self::allow_reading`] read everything, also from another machine and without TLS.
    #[must_use]
    pub fn trust_the_network(mut self) -> Self {
        self.trusts_the_network = true;
        self
    }

    /// Refuses all requests that change data.
    #[must_use]
    pub fn read_only(mut self) -> Self {
        self.is_read_only = true;
        self
    }

    /// Accepts changes only from root, from clients with a token or certificate, and from clients of a Unix socket. Use
    /// this if the server controls the kernel of a host that has other users.
    #[must_use]
    pub fn changes_by_root(mut self, socket: Option<PathBuf>) -> Self {
        let admits_root = true;
        self.guard = Some(Guard {
            admits_root,
            socket,
        });
        self
    }

    /// Accepts changes only from clients with a token or certificate, and from clients of a Unix socket. Root on
    /// loopback can only read, because that client may be root in a container that shares the host's network.
    #[must_use]
    pub fn changes_by_socket(mut self, socket: Option<PathBuf>) -> Self {
        let admits_root = false;
        self.guard = Some(Guard {
            admits_root,
            socket,
        });
        self
    }

    /// Applies the rules for every request. `needs_token` is false for static pages and the readiness probe, which
    /// contain no data of the node.
    pub(crate) fn check(
        &self,
        head: &Parts,
        remote: &Remote,
        needs_token: bool,
    ) -> Result<(), AccessDenied> {
        if matches!(remote, Remote::Unix { .. }) {
            return Ok(());
        }
        let is_private = needs_token && !MONITORING.contains(&head.uri.path());
        self.clients.check(remote, is_private)?;
        let mut lists = self.tokens.iter().chain(&self.read_tokens).peekable();
        let has_lists = lists.peek().is_some();
        let has_token = lists.any(|it| it.accept(&head.headers));
        // A request with a valid token may name any host, because a page that uses DNS rebinding has no token.
        if let Some(host) = host_of(head).filter(|host| !has_token && !self.allows_host(host)) {
            return Err(AccessDenied::forbidden(format!(
                "the host {host:?} is not allowed: use an IP address, or allow the name with --diagnostic-host"
            )));
        }
        if needs_token && has_lists && !has_token {
            return Err(AccessDenied {
                status: StatusCode::UNAUTHORIZED,
                reason: "a token is required in the header \"Authorization: Bearer TOKEN\"".into(),
                advice: String::new(),
                needs: Some(Needs::Token),
            });
        }
        let is_reader = has_token && !self.tokens.iter().any(|it| it.accept(&head.headers));
        let is_exposed = !self.trusts_the_network && remote.is_in_clear_text();
        if is_private && is_reader && is_exposed {
            return Err(AccessDenied::forbidden(
                "without TLS, this token reads only the metrics from another machine: set --diagnostic-tls-cert and --diagnostic-tls-key".into(),
            ));
        }
        Ok(())
    }

    /// Applies the additional rules for requests that change data.
    ///
    /// Call this only after the whole request was received. Otherwise a process could send the start of a request and
    /// pass the check, and then hand its connection to another process, which would send the rest.
    pub(crate) fn check_change(&self, head: &Parts, remote: &Remote) -> Result<(), AccessDenied> {
        if self.is_read_only {
            return Err(AccessDenied::forbidden("this server is read-only".into()));
        }
        // Check the site on Unix sockets too, because a browser can reach a Unix socket through a forwarded port.
        check_site(head)?;
        let Remote::Tcp {
            addr,
            local,
            inode,
            is_tls,
            has_certificate,
        } = remote
        else {
            return Ok(());
        };
        let may_change = self
            .tokens
            .as_ref()
            .is_some_and(|it| it.accept(&head.headers));
        if self.read_tokens.is_some() && !may_change {
            return Err(AccessDenied::forbidden(
                "this token can only read: a change needs one of --diagnostic-token-file, or the Unix socket".into(),
            ));
        }
        if self.any_host || self.tokens.is_some() || *has_certificate {
            return Ok(());
        }
        let is_loopback = is_loopback(*addr, *local);
        match &self.guard {
            None if is_loopback || head.headers.contains_key(REQUESTED_WITH) => Ok(()),
            None => Err(AccessDenied::forbidden(format!(
                "a change needs the header {REQUESTED_WITH}, because web pages cannot set it"
            ))
            .advise(&format!("curl -H '{REQUESTED_WITH}: curl'"), &url(*is_tls, *local), head)),
            Some(rule) if !rule.admits_root => Err(rule.refuse_tcp(head)),
            Some(_) if !is_loopback => Err(AccessDenied::forbidden(
                "this server controls the data path of its host: changes from other addresses need a token \
                 (--diagnostic-token-file)"
                    .into(),
            )),
            Some(rule) => {
                let owner = socket_owner(*addr, *local, *inode);
                rule.check(head, owner, &url(*is_tls, *local))
            }
        }
    }

    fn allows_host(&self, host: &str) -> bool {
        let name = host.strip_suffix('.').unwrap_or(host);
        let is_named = |allowed: &str| allowed.eq_ignore_ascii_case(name);
        let is_address = || {
            let bare = host
                .strip_prefix('[')
                .and_then(|host| host.strip_suffix(']'));
            bare.unwrap_or(host).parse::<IpAddr>().is_ok()
        };
        self.any_host
            || is_named("localhost")
            || self.hosts.iter().any(|host| is_named(host))
            || is_address()
    }
}

impl Remote {
    /// Returns true if the requests of this client cross a network without encryption.
    fn is_in_clear_text(&self) -> bool {
        matches!(self, Self::Tcp { addr, local, is_tls: false, .. } if addr.ip() != local.ip() && !addr.ip().to_canonical().is_loopback())
    }
}

impl Clients {
    fn check(self, remote: &Remote, is_private: bool) -> Result<(), AccessDenied> {
        let Remote::Tcp {
            addr,
            local,
            inode,
            has_certificate,
            ..
        } = *remote
        else {
            return Ok(());
        };
        let reason = match self {
            Self::Machine | Self::User(_) if !is_loopback(addr, local) && !has_certificate => {
                "this server has no access rules, so it accepts only clients on loopback".to_owned()
            }
            Self::User(uid) if is_private => {
                let Some(why) = objection(socket_owner(addr, local, inode), uid) else {
                    return Ok(());
                };
                format!("this server accepts only root and user {uid}: {why}")
            }
            Self::All | Self::Machine | Self::User(_) => return Ok(()),
        };
        Err(AccessDenied::forbidden(reason))
    }
}

impl Guard {
    fn check(
        &self,
        head: &Parts,
        owner: io::Result<Option<u32>>,
        url: &str,
    ) -> Result<(), AccessDenied> {
        let is_known = owner.is_ok();
        let Some(why) = objection(owner, 0) else {
            return Ok(());
        };
        let mut denied = AccessDenied::forbidden(format!(
            "this server controls the data path of its host, so only root may change data: {why}"
        ))
        .advise("sudo curl", url, head);
        // An unknown owner may be root already.
        if is_known {
            denied = denied.needing(Needs::Root);
        }
        Err(self.advise_socket(denied, "curl", head))
    }

    fn refuse_tcp(&self, head: &Parts) -> AccessDenied {
        let way = match self.socket {
            Some(_) => {
                "use its Unix socket, as `networkdb` commands of root and of the group networkdb do, or a token"
            }
            None => "it has no Unix socket (--diagnostic-socket), so use a token",
        };
        let mut denied = AccessDenied::forbidden(format!(
            "this server lets TCP clients only read (--diagnostic-changes socket): {way} (--diagnostic-token-file)"
        ));
        if self.socket.is_some() {
            denied = denied.needing(Needs::Socket);
        }
        self.advise_socket(denied, "sudo curl", head)
    }

    fn advise_socket(&self, denied: AccessDenied, curl: &str, head: &Parts) -> AccessDenied {
        let Some(path) = &self.socket else {
            return denied;
        };
        let command = format!(
            "{curl} --unix-socket {}",
            shell_word(&path.to_string_lossy())
        );
        denied.advise(&command, "http://localhost", head)
    }
}

/// Returns the reason if a connection belongs neither to root nor to the user `allowed`.
fn objection(owner: io::Result<Option<u32>>, allowed: u32) -> Option<String> {
    Some(match owner {
        Ok(Some(uid)) if [0, allowed].contains(&uid) => return None,
        Ok(Some(uid)) => format!("the connection belongs to user {uid}"),
        Ok(None) => "the client has closed its connection".to_owned(),
        Err(error) => format!("cannot read the owner of the connection: {error}"),
    })
}

fn is_loopback(client: SocketAddr, server: SocketAddr) -> bool {
    [client, server].map(|addr| addr.ip().to_canonical().is_loopback()) == [true; 2]
}

fn url(is_tls: bool, local: SocketAddr) -> String {
    format!("http{}://{local}", if is_tls { "s" } else { "" })
}

/// Refuses changes that a page of another site requests.
fn check_site(head: &Parts) -> Result<(), AccessDenied> {
    let header = |name: &HeaderName| head.headers.get(name).map(text);
    let site = header(&SEC_FETCH_SITE).unwrap_or("none");
    if !["same-origin", "none"].contains(&site) {
        return Err(AccessDenied::forbidden(format!(
            "change requested by a page of another site (Sec-Fetch-Site: {site})"
        )));
    }
    let is_own = |origin: &&str| {
        let authority = origin.split_once("://").map(|(_, authority)| authority);
        authority.is_some_and(|it| header(&HOST).is_some_and(|host| it.eq_ignore_ascii_case(host)))
    };
    match header(&ORIGIN).filter(|origin| !is_own(origin)) {
        Some(origin) => Err(AccessDenied::forbidden(format!(
            "change requested by a page of another site (Origin: {origin})"
        ))),
        None => Ok(()),
    }
}

impl Tokens {
    /// Parses tokens, one per line. Empty lines and lines that start with `#` are skipped.
    pub fn parse(text: &str) -> Result<Self, TokenError> {
        let mut tokens = Vec::new();
        for (line, token) in (1..).zip(text.lines().map(str::trim)) {
            if token.is_empty() || token.starts_with('#') {
                continue;
            }
            if token.len() < TOKEN_CHARS_MIN {
                return Err(TokenError::Short { line });
            }
            if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
                return Err(TokenError::Character { line });
            }
            tokens.push(hash(token.as_bytes()));
        }
        if tokens.is_empty() {
            return Err(TokenError::Empty);
        }
        Ok(Self(tokens))
    }

    /// Returns true if a token is in both lists.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.0.iter().any(|token| other.0.contains(token))
    }

    /// Returns true if the request has a valid token. Compares hashes, so that the timing reveals nothing about a token.
    pub(crate) fn accept(&self, headers: &HeaderMap) -> bool {
        let value = headers
            .get(AUTHORIZATION)
            .map_or(&b""[..], |value| value.as_bytes());
        let token = value
            .split_at_checked(7)
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case(b"bearer "))
            .map(|(_, token)| token.trim_ascii());
        token.is_some_and(|token| self.0.contains(&hash(token)))
    }
}

impl AccessDenied {
    fn forbidden(reason: String) -> Self {
        Self {
            status: StatusCode::FORBIDDEN,
            reason: shorten(&reason, REASON_BYTES_MAX).into_owned(),
            advice: String::new(),
            needs: None,
        }
    }

    fn needing(mut self, needs: Needs) -> Self {
        self.needs = Some(needs);
        self
    }

    /// Adds advice to the rejection: a command that repeats the request in an allowed way.
    fn advise(mut self, command: &str, url: &str, head: &Parts) -> Self {
        let method = match &head.method {
            &Method::GET => String::new(),
            method => format!(" -X {method}"),
        };
        let target = head
            .uri
            .path_and_query()
            .map_or("/", |target| target.as_str());
        // Escape single quotes, because they would end the quoted shell argument.
        let target = target.replace('\'', "%27");
        let advice = format!("\n  {command}{method} '{url}{target}'");
        self.advice.push_str(&advice);
        self
    }
}

/// Returns the value of a header as text. A value that is not ASCII becomes `?`, which no rule allows.
fn text(value: &HeaderValue) -> &str {
    value.to_str().unwrap_or("?")
}

/// Returns the requested host without its port. Returns `None` if the request names no host, which happens only with
/// old clients and never with browsers.
fn host_of(head: &Parts) -> Option<&str> {
    let header = head.headers.get(HOST).map(text);
    let host = header.or_else(|| head.uri.host())?;
    let port = host.rfind(':').filter(|at| !host[*at..].contains(']'));
    Some(port.map_or(host, |at| &host[..at]))
}

fn hash(token: &[u8]) -> [u8; 32] {
    Sha256::digest(token).into()
}

#[cfg(test)]
mod tests;
