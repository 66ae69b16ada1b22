//! Requests of one program to another, over the gossip port.
//!
//! A channel is a stream whose first frame is [`OPENING`]. Each further frame from the opening node is a request. The
//! other node responds to each request with one frame. The database does not interpret these frames. Handshake,
//! encryption and limits are the same as for all other streams.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::driver::{Command, now};
use super::host::{Host, Stream};
use super::tcp::{self, ConnectionError, Context, Seals};
use super::{Closed, Node, Peer};
use crate::engine::StreamId;
use crate::id::NodeTag;
use crate::keyring::KeyId;
use crate::wire::frame::{FRAME_BYTES_MAX, SealError};

/// First frame of a channel: a gossip message of type 140 without data.
pub(super) const OPENING: &[u8] = &[8, 140, 1];

/// Time without a request after which the responding node closes a channel.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Capacity of the queue of requests. When it is full, channels wait.
const REQUESTS_MAX: usize = 16;

/// A connection to another node, for one request at a time.
pub struct Channel {
    socket: Box<dyn AnyStream>,
    seals: Seals,
    context: Arc<Context>,
}

/// A request of another node. Dropping the request closes the channel.
#[derive(Debug)]
#[non_exhaustive]
pub struct ChannelRequest {
    /// Content of the request.
    pub body: Bytes,
    /// Id of the gossip key that encrypted the request, `None` without keys. The key may have been removed from the
    /// keyring by the time the request is served.
    pub key: Option<KeyId>,
    /// Source address of the request's connection.
    pub from: SocketAddr,
    response: oneshot::Sender<Bytes>,
}

/// Why a request got no response. The other node may still have received the request.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct ChannelError {
    reason: String,
    /// True if the other host has accepted the connection.
    is_accepted: bool,
    /// The reason for which either node has refused the other one.
    refusal: Option<SealError>,
}

/// A TCP stream of the operating system, or an in-memory stream of a test cluster.
pub(super) trait AnyStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> AnyStream for T {}

impl Node {
    /// Connects to another node.
    pub async fn open_channel(&self, peer: &Peer) -> Result<Channel, ChannelError> {
        self.open_channel_to(peer.addr, peer.id.tag(), true).await
    }

    /// Connects to the node at an address without the [tunnel](super::Tunnel). Without a tag (key hash), any node of
    /// the cluster may answer.
    pub async fn open_channel_outside(
        &self,
        addr: SocketAddr,
        tag: Option<NodeTag>,
    ) -> Result<Channel, ChannelError> {
        let tag = tag.unwrap_or_default();
        self.open_channel_to(addr, tag, false).await
    }

    async fn open_channel_to(
        &self,
        addr: SocketAddr,
        tag: NodeTag,
        with_tunnel: bool,
    ) -> Result<Channel, ChannelError> {
        let context = self.request(Command::Context).await.map_err(failed)?;
        let is_accepted = AtomicBool::new(false);
        let accept = || is_accepted.store(true, Ordering::Relaxed);
        let (mut socket, mut seals): (Box<dyn AnyStream>, Seals) = match &context.host {
            Host::System => {
                let connecting = async {
                    match with_tunnel {
                        true => context.source.connect(addr).await,
                        false => context.source.connect_outside(addr).await,
                    }
                    .inspect(|_| accept())
                };
                let opened = tcp::open(connecting, tag, &context).await;
                opened.map(|(socket, seals)| (Box::new(socket) as _, seals))
            }
            #[cfg(feature = "test-util")]
            Host::Memory(host) => {
                let connecting = async {
                    let connected = host.connect(addr, with_tunnel, &context.source).await;
                    connected.inspect(|_| accept())
                };
                let opened = tcp::open(connecting, tag, &context).await;
                opened.map(|(socket, seals)| (Box::new(socket) as _, seals))
            }
        }
        .inspect_err(|error| {
            if let ConnectionError::Seal(error) = error {
                // Report why the other node has refused this node. If the cluster has replaced its gossip key without
                // this host, the tunnels of this host no longer work. A connection outside the tunnel is then the only
                // way in which this host can learn the reason.
                if !with_tunnel && tag == NodeTag::default() {
                    context.refusals.report(addr, *error, now());
                }
                context.refusals.note_called((addr, tag), *error);
            }
        })
        .map_err(|error| ChannelError {
            is_accepted: is_accepted.load(Ordering::Relaxed),
            refusal: if let ConnectionError::Seal(it) = error {
                Some(it)
            } else {
                None
            },
            reason: error.to_string(),
        })?;
        let opening = seals.0.seal(OPENING);
        socket.write_all(&opening).await.map_err(failed)?;
        Ok(Channel {
            socket,
            seals,
            context,
        })
    }

    /// Returns a receiver for the requests of other nodes. It replaces the receiver of an earlier call. While there is
    /// no receiver, incoming channels are closed.
    pub async fn accept_requests(&self) -> Result<mpsc::Receiver<ChannelRequest>, Closed> {
        let (sender, receiver) = mpsc::channel(REQUESTS_MAX);
        *self.request(Command::Context).await?.requests.write() = Some(sender);
        Ok(receiver)
    }
}

impl Channel {
    /// Largest request or response, in bytes.
    pub(crate) const BYTES_MAX: usize = FRAME_BYTES_MAX;

    /// Sends a request, and returns its response together with the channel. The caller has to apply a timeout.
    pub async fn request(mut self, body: &[u8]) -> Result<(Bytes, Self), ChannelError> {
        if body.len() > Self::BYTES_MAX {
            return Err(failed("the request is too large"));
        }
        let frame = self.seals.0.seal(body);
        self.socket.write_all(&frame).await.map_err(failed)?;
        let read = tcp::read_frame(&mut self.socket, &mut self.seals.1, &self.context).await;
        match read.map_err(failed)? {
            Some((response, _)) => Ok((response, self)),
            None => Err(failed("it has closed the connection")),
        }
    }
}

impl ChannelError {
    /// Returns true if no connection was established.
    #[must_use]
    pub fn is_unconnected(&self) -> bool {
        !self.is_accepted
    }

    /// Returns true if an unexpected node has answered, for example a node of another cluster.
    #[must_use]
    pub fn is_refused(&self) -> bool {
        self.refusal.is_some()
    }

    /// Returns true if the node at the address has said that it is not the called one.
    #[must_use]
    pub fn is_other_node(&self) -> bool {
        self.refusal == Some(SealError::Receiver)
    }
}

impl ChannelRequest {
    /// Sends the response. A response above `Channel::BYTES_MAX` closes the channel instead.
    pub fn respond(self, body: Bytes) {
        if body.len() <= Channel::BYTES_MAX {
            // Ignore a failure to send, because the channel may have ended.
            drop(self.response.send(body));
        }
    }
}

impl fmt::Debug for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Channel").finish_non_exhaustive()
    }
}

fn failed(error: impl ToString) -> ChannelError {
    ChannelError {
        reason: error.to_string(),
        is_accepted: true,
        refusal: None,
    }
}

/// Passes the requests of a channel to the program, until either side closes the channel or this node stops.
pub(super) async fn serve(
    (id, from): (StreamId, SocketAddr),
    mut socket: impl Stream,
    mut seals: Seals,
    context: &Context,
) {
    let key = seals.1.key();
    loop {
        let served = tokio::select! {
            biased;
            () = context.events.closed() => return,
            () = context.key_removed(key) => return,
            served = timeout(IDLE_TIMEOUT, serve_one(&mut socket, from, &mut seals, context)) => served,
        };
        // If another stream has taken the channel's connection slot, close the channel after this request.
        if !matches!(served, Ok(Ok(true))) || !context.admission.lock().frame(id, now()) {
            return;
        }
    }
}

/// Serves one request. Returns false if no request arrived, or if the program gave no response.
async fn serve_one(
    socket: &mut impl Stream,
    from: SocketAddr,
    (outgoing, incoming): &mut Seals,
    context: &Context,
) -> Result<bool, ConnectionError> {
    let Some((body, _permit)) = tcp::read_frame(socket, incoming, context).await? else {
        return Ok(false);
    };
    let (response, responded) = oneshot::channel();
    let requests = context.requests.read().clone();
    if let Some(requests) = requests {
        // A failure to pass the request on needs no handling here. The request is then dropped, so the wait for its
        // response below fails.
        let key = incoming.key();
        let request = ChannelRequest {
            body,
            key,
            from,
            response,
        };
        drop(requests.send(request).await);
        if let Ok(body) = responded.await {
            socket.write_all(&outgoing.seal(&body)).await?;
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(all(test, feature = "test-util"))]
mod tests {
    use super::*;
    use crate::keyring::{GossipKey, Keyring};
    use crate::node::NodeConfig;
    use crate::node::test::Cluster;

    #[tokio::test]
    async fn open_channel_ends_with_its_gossip_key() {
        let [old, new] = [(); 2].map(|()| GossipKey::generate().to_base64());
        let ring = |text: &str| Keyring::parse(text).unwrap();
        let config = NodeConfig {
            bind: ([127, 0, 0, 1], 0).into(),
            keyring: Some(ring(&old)),
            ..NodeConfig::default()
        };
        let thief = Node::start(config.clone()).await.unwrap();
        let host = Node::start(config).await.unwrap();
        let mut requests = host.accept_requests().await.unwrap();
        tokio::spawn(async move {
            while let Some(request) = requests.recv().await {
                request.respond(Bytes::new());
            }
        });
        let id = host.id().clone();
        let addr = host.advertised_addr();
        let channel = thief.open_channel(&Peer { id, addr }).await.unwrap();
        host.set_keyring(ring(&format!("{new}\n{old}")))
            .await
            .unwrap();
        let (_, channel) = channel.request(b"x").await.unwrap();
        host.set_keyring(ring(&new)).await.unwrap();
        assert!(channel.request(b"x").await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn requests_reach_the_program_of_another_node() {
        let cluster = Cluster::new(1);
        let a = cluster.start_agent("a").await;
        let b = cluster.start_agent("b").await;
        let a = a.into_node();
        let b = b.into_node();
        let id = b.id().clone();
        let addr = b.advertised_addr();
        let open = async || {
            let id = id.clone();
            a.open_channel(&Peer { id, addr }).await.unwrap()
        };
        assert!(open().await.request(b"x").await.is_err(), "nothing accepts");

        let mut requests = b.accept_requests().await.unwrap();
        tokio::spawn(async move {
            while let Some(request) = requests.recv().await {
                let twice = request.body.repeat(2);
                request.respond(twice.into());
            }
        });
        let mut channel = open().await;
        for body in [&b"a"[..], b"", OPENING, &vec![7; Channel::BYTES_MAX / 2]] {
            let response;
            (response, channel) = channel.request(body).await.unwrap();
            assert!(response == body.repeat(2));
        }
        let too_large = vec![0; Channel::BYTES_MAX / 2 + 1];
        assert!(channel.request(&too_large).await.is_err());

        let idle = open().await;
        tokio::time::sleep(IDLE_TIMEOUT * 2).await;
        assert!(idle.request(b"x").await.is_err());
        assert_eq!(b.stats().await.unwrap().skipped_unknown, 0);
    }
}
