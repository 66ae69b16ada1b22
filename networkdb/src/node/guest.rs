//! Guests: programs without a gossip key that may send one request over the gossip port.
//!
//! A guest has a number and a key. The key is derived from the guest's number, the tag (key hash) of the called node,
//! and all gossip keys of that node. So a node stores no guest keys, and only a holder of all gossip keys can make a
//! guest key. The guest's handshake (hello) has the number in place of the called node's tag, and [`CLUSTER`] as the
//! cluster name.
//!
//! The connection never reaches the engine. For the connection limits, a guest's connection always counts as
//! unauthenticated. The program decides what to answer.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::driver::Command;
use super::host::Stream;
use super::tcp::{self, ConnectionError, Context};
use super::{Closed, Node};
use crate::id::NodeTag;
use crate::keyring::{GossipKey, Keyring};
use crate::wire::frame::{Hello, SealError, StreamSeal};

/// Cluster in the hello of a guest.
pub(super) const CLUSTER: &str = "\0guest";

/// Largest request in bytes.
const REQUEST_BYTES_MAX: usize = 1 << 10;
/// Largest response in bytes.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Timeout for a guest's whole connection: the proof of its key, its request and the response.
const VISIT_MAX: Duration = Duration::from_secs(10);

/// Capacity of the queue of requests. When it is full, guests wait.
const REQUESTS_MAX: usize = 16;

/// The credentials of a guest of one node.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Guest {
    /// Identifies the guest. The number is not secret.
    pub number: u64,
    /// The secret.
    pub key: GossipKey,
}

/// A request of a guest that has proved its key. Dropping the request closes the connection.
#[derive(Debug)]
#[non_exhaustive]
pub struct GuestRequest {
    /// The guest that sent the request. Its key may be outdated by the time the request is served, because the gossip
    /// keys can change.
    pub guest: Guest,
    /// Content of the request.
    pub body: Bytes,
    /// Source address of the request's connection.
    pub from: SocketAddr,
    response: oneshot::Sender<Bytes>,
}

/// Why a guest has no response.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GuestError {
    /// Another node is at the address, or the node has other gossip keys. This answer is not authenticated.
    #[error("the node does not accept the key")]
    Refused,
    /// No response arrived. The node may have received the request.
    #[error("{0}")]
    NoAnswer(String),
}

impl Guest {
    /// Wraps credentials that a guest has received.
    #[must_use]
    pub fn new(number: u64, key: GossipKey) -> Self {
        Self { number, key }
    }

    /// Derives the credentials of guest `number` for a node with these gossip keys.
    #[must_use]
    pub fn of(number: u64, node: NodeTag, keyring: &Keyring) -> Self {
        let salt = [number, node.0].map(u64::to_be_bytes).concat();
        Self::new(number, keyring.derive(&salt, b"networkdb 2 guest"))
    }

    /// Sends a request to `HOST:PORT`, and returns its response. The caller has to apply a timeout.
    pub async fn request(&self, node: &str, body: &[u8]) -> Result<Bytes, GuestError> {
        self.request_if(node, body, || true).await
    }

    /// Sends a request like [`Guest::request`], but first calls `may_send` when the node has proved the key. If
    /// `may_send` returns false, sends nothing and reports a refusal.
    pub async fn request_if(
        &self,
        node: &str,
        body: &[u8],
        may_send: impl FnOnce() -> bool,
    ) -> Result<Bytes, GuestError> {
        let connecting = TcpStream::connect(node);
        let nonce = super::random_bytes();
        self.exchange(connecting, nonce, body, may_send)
            .await
            .map_err(failed)
    }

    /// Sends a request like [`Guest::request`] from the host of the node `from`, which may belong to a test cluster.
    #[cfg(feature = "test-util")]
    pub async fn request_from(
        &self,
        from: &Node,
        node: SocketAddr,
        body: &[u8],
    ) -> Result<Bytes, GuestError> {
        let super::host::Host::Memory(host) = &*from.host else {
            return self.request(&node.to_string(), body).await;
        };
        let connecting = async {
            let context = from
                .request(Command::Context)
                .await
                .map_err(io::Error::other)?;
            host.connect(node, false, &context.source).await
        };
        self.exchange(connecting, host.random_bytes(), body, || true)
            .await
            .map_err(failed)
    }

    async fn exchange(
        &self,
        connecting: impl Future<Output = io::Result<impl Stream>>,
        nonce: [u8; 16],
        body: &[u8],
        may_send: impl FnOnce() -> bool,
    ) -> Result<Bytes, ConnectionError> {
        let mut socket = connecting.await?;
        let keyring = Keyring::new(self.key.clone());
        let opening = Hello::opening(CLUSTER, Some(&keyring), NodeTag(self.number), nonce);
        socket.write_all(opening.as_bytes()).await?;
        let answer = tcp::read_hello(&mut socket).await?;
        let (mut outgoing, mut incoming) =
            opening.accept_answer(&answer, CLUSTER, Some(&keyring))?;
        tcp::read_proof(&mut socket, &mut incoming).await?;
        if !may_send() {
            return Err(SealError::Key.into());
        }
        socket.write_all(&outgoing.seal(body)).await?;
        read_frame(&mut socket, &mut incoming, RESPONSE_BYTES_MAX).await
    }
}

impl GuestRequest {
    /// Sends the response.
    pub fn respond(self, body: Bytes) {
        // Ignore a failure to send, because the connection may have ended.
        drop(self.response.send(body));
    }
}

impl Node {
    /// Returns a receiver for the requests of guests. It replaces the receiver of an earlier call. While there is no
    /// receiver, the connections of guests are closed.
    pub async fn accept_guests(&self) -> Result<mpsc::Receiver<GuestRequest>, Closed> {
        let (sender, receiver) = mpsc::channel(REQUESTS_MAX);
        *self.request(Command::Context).await?.guests.write() = Some(sender);
        Ok(receiver)
    }
}

/// Serves the connection of a guest after its hello. A failure is only logged, and not counted as a refused node.
pub(super) async fn serve(
    opening: &Hello,
    from: SocketAddr,
    socket: impl Stream,
    context: &Context,
) {
    let served = timeout(VISIT_MAX, answer(opening, from, socket, context)).await;
    if !matches!(served, Ok(Ok(()))) {
        tracing::debug!(%from, ?served, "connection of a guest failed");
    }
}

async fn answer(
    opening: &Hello,
    from: SocketAddr,
    mut socket: impl Stream,
    context: &Context,
) -> Result<(), ConnectionError> {
    let number = opening.called();
    let requests = context.guests.read().clone();
    let guest = context
        .keyring
        .borrow()
        .as_ref()
        .map(|it| Guest::of(number.0, context.tag, it));
    let (Some(guest), Some(requests)) = (guest, requests) else {
        return Ok(());
    };
    let keyring = Keyring::new(guest.key.clone());
    let nonce = context.host.random_bytes();
    let answered = Hello::answer(opening, number, CLUSTER, Some(&keyring), nonce);
    let (mut outgoing, mut incoming) =
        tcp::send_answer(&mut socket, answered.map_err(Into::into)).await?;
    let body = read_frame(&mut socket, &mut incoming, REQUEST_BYTES_MAX).await?;
    let (response, responded) = oneshot::channel();
    // A failure to pass the request on needs no handling here. The request is then dropped, so the wait for its
    // response below fails.
    drop(
        requests
            .send(GuestRequest {
                guest,
                body,
                from,
                response,
            })
            .await,
    );
    if let Ok(body) = responded.await {
        socket.write_all(&outgoing.seal(&body)).await?;
    }
    Ok(())
}

/// Reads a frame without using the memory budget that the members' streams share.
async fn read_frame(
    socket: &mut impl Stream,
    seal: &mut StreamSeal,
    bytes_max: usize,
) -> Result<Bytes, ConnectionError> {
    let mut length = [0; 4];
    socket.read_exact(&mut length).await?;
    let bytes = seal.body_bytes(length)?;
    if bytes > bytes_max {
        return Err(SealError::NotOurs.into());
    }
    let mut body = vec![0; bytes];
    socket.read_exact(&mut body).await?;
    Ok(seal.open(body)?)
}

fn failed(error: ConnectionError) -> GuestError {
    match matches!(error, ConnectionError::Seal(SealError::Key)) {
        true => GuestError::Refused,
        false => GuestError::NoAnswer(error.to_string()),
    }
}
