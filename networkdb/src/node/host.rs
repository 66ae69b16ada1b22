//! Host of a node: its sockets, its random numbers and its wall clock.
//!
//! A node runs on the host of its process. Nodes of a test cluster run on hosts in memory, see `memory.rs`. Everything
//! above the sockets is the same code, encryption and framing included.

use std::io;
use std::net::SocketAddr;
#[cfg(feature = "test-util")]
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

#[cfg(feature = "test-util")]
use super::memory::{Connections, MemoryHost};
use super::source::Source;
use super::state_dir::LastRun;
use super::{BindError, udp};
use crate::engine::TableRecord;

/// Maximum number of attempts to find a port that is free for both UDP and TCP.
const PORT_TRIES: usize = 16;

/// Host that a node runs on.
#[derive(Clone, Debug)]
pub(crate) enum Host {
    /// The host of this process.
    System,
    /// Host of a test cluster.
    #[cfg(feature = "test-util")]
    Memory(Arc<MemoryHost>),
}

/// The state that an in-memory host of a test cluster keeps for its node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Keeps {
    /// The node stops without leaving.
    pub state: bool,
    /// The node has a disk for its records.
    pub records: bool,
}

impl Host {
    /// Returns random bytes.
    pub(crate) fn random_bytes<const N: usize>(&self) -> [u8; N] {
        match self {
            Self::System => super::random_bytes(),
            #[cfg(feature = "test-util")]
            Self::Memory(host) => host.random_bytes(),
        }
    }

    /// Returns the wall-clock time since the Unix epoch.
    pub(crate) fn unix_time(&self) -> Duration {
        match self {
            Self::System => unix_time(),
            #[cfg(feature = "test-util")]
            Self::Memory(host) => host.unix_time(),
        }
    }

    /// Returns what the host keeps for its node apart from a state directory.
    pub(crate) fn keeps(&self) -> Keeps {
        match self {
            Self::System => Keeps::default(),
            #[cfg(feature = "test-util")]
            Self::Memory(host) => host.keeps,
        }
    }

    /// Returns the key and the state of the node's last run. Only an in-memory host of a test cluster has them.
    pub(crate) fn last_run(&self) -> LastRun {
        match self {
            Self::System => (None, None),
            #[cfg(feature = "test-util")]
            Self::Memory(host) => host.last_run(),
        }
    }

    /// Returns the records of the node's last run. Only an in-memory host of a test cluster has them.
    pub(crate) fn records(&self) -> &[TableRecord] {
        match self {
            Self::System => &[],
            #[cfg(feature = "test-util")]
            Self::Memory(host) => host.records(),
        }
    }

    /// Resolves `HOST[:PORT]` to at least one address.
    pub(crate) async fn resolve(&self, member: &str) -> io::Result<Vec<SocketAddr>> {
        match self {
            Self::System => super::resolve(member).await,
            #[cfg(feature = "test-util")]
            Self::Memory(host) => host.resolve(member).await,
        }
    }

    /// Binds both sockets to the same port.
    pub(crate) async fn bind(
        &self,
        addr: SocketAddr,
    ) -> Result<(DatagramSocket, StreamListener, SocketAddr), BindError> {
        match self {
            Self::System => {
                let (udp, tcp, bound) = bind(addr).await?;
                Ok((DatagramSocket::Udp(udp), StreamListener::Tcp(tcp), bound))
            }
            #[cfg(feature = "test-util")]
            Self::Memory(host) => {
                let connections = host.listen()?;
                let socket = DatagramSocket::Memory(Arc::clone(host));
                Ok((socket, StreamListener::Memory(connections), addr))
            }
        }
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the one place where the wall clock is read"
)]
pub(super) fn unix_time() -> Duration {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    since_epoch.unwrap_or_default()
}

async fn bind(addr: SocketAddr) -> Result<(UdpSocket, TcpListener, SocketAddr), BindError> {
    let mut tries = 0;
    loop {
        let failed = |source| BindError { addr, source };
        let udp = udp::bind(addr).map_err(failed)?;
        let bound = udp.local_addr().map_err(failed)?;
        match TcpListener::bind(bound).await {
            Ok(tcp) => return Ok((udp, tcp, bound)),
            Err(error)
                if addr.port() == 0
                    && error.kind() == io::ErrorKind::AddrInUse
                    && tries < PORT_TRIES =>
            {
                tries += 1;
            }
            Err(source) => return Err(failed(source)),
        }
    }
}

/// Socket for datagrams. Its methods do the same as those of [`UdpSocket`].
#[derive(Debug)]
pub(crate) enum DatagramSocket {
    Udp(UdpSocket),
    #[cfg(feature = "test-util")]
    Memory(Arc<MemoryHost>),
}

impl DatagramSocket {
    pub(crate) fn try_send_to(
        &self,
        datagram: &[u8],
        from: &Source,
        to: SocketAddr,
    ) -> io::Result<usize> {
        match self {
            Self::Udp(socket) => from.try_send(socket, datagram, to),
            #[cfg(feature = "test-util")]
            Self::Memory(host) => host.try_send(datagram, from, to),
        }
    }

    pub(crate) async fn send_to(
        &self,
        datagram: &[u8],
        from: &Source,
        to: SocketAddr,
    ) -> io::Result<usize> {
        match self {
            Self::Udp(socket) => loop {
                socket.writable().await?;
                match from.try_send(socket, datagram, to) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    sent => return sent,
                }
            },
            #[cfg(feature = "test-util")]
            Self::Memory(host) => host.send(datagram, from, to).await,
        }
    }

    pub(crate) async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        match self {
            Self::Udp(socket) => socket.recv_from(buffer).await,
            #[cfg(feature = "test-util")]
            Self::Memory(host) => Ok(host.receive(buffer).await),
        }
    }
}

/// Listener for streams.
#[derive(Debug)]
pub(crate) enum StreamListener {
    Tcp(TcpListener),
    #[cfg(feature = "test-util")]
    Memory(Connections),
}

/// Source of incoming streams.
pub(crate) trait Listener: Send + 'static {
    type Stream: Stream;

    /// Waits for the next stream.
    fn accept(&mut self) -> impl Future<Output = io::Result<(Self::Stream, SocketAddr)>> + Send;
}

impl Listener for TcpListener {
    type Stream = TcpStream;

    fn accept(&mut self) -> impl Future<Output = io::Result<(TcpStream, SocketAddr)>> + Send {
        Self::accept(self)
    }
}

/// Stream between two nodes.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {
    /// Sets `TCP_NODELAY`, so that data is sent without waiting for more.
    fn set_nodelay(&self) -> io::Result<()>;

    /// Returns both directions, to read and write at the same time.
    fn split(
        &mut self,
    ) -> (
        impl AsyncRead + Send + Unpin,
        impl AsyncWrite + Send + Unpin,
    );
}

impl Stream for TcpStream {
    fn set_nodelay(&self) -> io::Result<()> {
        Self::set_nodelay(self, true)
    }

    fn split(
        &mut self,
    ) -> (
        impl AsyncRead + Send + Unpin,
        impl AsyncWrite + Send + Unpin,
    ) {
        Self::split(self)
    }
}
