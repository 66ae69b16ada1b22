//! Additional sockets of a node, for members that its ordinary sockets cannot reach.
//!
//! A program can give its node a [`Tunnel`]: another network stack in which the node has the same address. The node
//! then opens its ports in both stacks, and the tunnel decides which stack is used for each destination. Messages,
//! encryption and limits are the same in both.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::{fmt, io};

use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};

use super::channel::AnyStream;
use super::driver::Command;
use super::host::{DatagramSocket, Host};
use super::source::{SMALL_SEGMENT, Source};
use super::{Closed, Node, tcp, udp};

/// Maximum number of connections that wait to be accepted.
const BACKLOG: i32 = 128;

/// Size of a TCP segment that fits the smallest MTU of IPv6. [`Node::fit_path`] never allows larger segments, even
/// for a large MTU, because a new node does not know yet whether the path to some peer has a smaller MTU.
const SAFE_SEGMENT: u32 = 1_220;

/// Another network stack, such as a namespace with a WireGuard device.
pub trait Tunnel: fmt::Debug + Send + Sync {
    /// Returns true if packets for an address take the tunnel now.
    fn carries(&self, to: IpAddr) -> bool;

    /// Creates a socket in the tunnel.
    fn socket(&self, domain: Domain, kind: Type) -> io::Result<Socket>;
}

/// A tunnel with the node's socket for datagrams.
#[derive(Clone, Debug)]
pub(super) struct OpenTunnel {
    tunnel: Arc<dyn Tunnel>,
    udp: Arc<Socket>,
}

/// Guard that removes the tunnel from the node when it is dropped.
struct InUse<'a>(&'a Source);

impl Node {
    /// Opens the ports of this node in a tunnel, and uses the tunnel until the future is dropped or the node stops.
    pub async fn serve_tunnel(&self, tunnel: Arc<dyn Tunnel>) -> io::Result<()> {
        let context = self.context().await?;
        let any: IpAddr = match self.advertised {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let addr = SocketAddr::new(any, self.bound.port());
        let udp = udp::bind_socket(tunnel.socket(Domain::for_address(addr), Type::DGRAM)?, addr)?;
        let listener = listen(stream_socket(&*tunnel, addr)?, addr)?;
        let receiver = DatagramSocket::Udp(UdpSocket::from_std(udp.try_clone()?.into())?);
        let udp = Arc::new(udp);
        *context.source.tunnel.write() = Some(OpenTunnel { tunnel, udp });
        let _in_use = InUse(&context.source);
        tokio::select! {
            () = udp::receive(&context.socket, &receiver, &context.events) => {}
            () = tcp::accept(listener, Arc::clone(&context), None) => {}
        }
        Ok(())
    }

    /// Lets a node that listens on IPv4 accept streams over IPv6, too, until the future is dropped or the node stops.
    pub async fn serve_ipv6(&self) -> io::Result<()> {
        let socket = Socket::new(Domain::IPV6, Type::STREAM, None)?;
        socket.set_only_v6(true)?;
        let listener = listen(socket, (Ipv6Addr::UNSPECIFIED, self.bound.port()).into())?;
        tcp::accept(listener, self.context().await?, None).await;
        Ok(())
    }

    /// Connects to a port on the path that the streams of this node take, also in a simulated network.
    pub async fn connect_stream(
        &self,
        to: SocketAddr,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<>> {
        let context = self.context().await?;
        let stream: Box<dyn AnyStream> = match &context.host {
            Host::System => Box::new(context.source.connect(to).await?),
            #[cfg(feature = "test-util")]
            Host::Memory(host) => Box::new(host.connect(to, true, &context.source).await?),
        };
        Ok(stream)
    }

    /// Makes the packets of this node fit a path with an MTU, as far as the protocol allows.
    pub async fn fit_path(&self, mtu: u32) -> Result<(), Closed> {
        let ip = if self.advertised.is_ipv4() { 20 } else { 40 };
        let datagram = mtu.saturating_sub(ip + 8);
        let segment = mtu.saturating_sub(ip + 20);
        let context = self.request(Command::Context).await?;
        *context.source.segment.lock() = Some(segment.clamp(SMALL_SEGMENT, SAFE_SEGMENT));
        self.engine.lock().limit_datagrams(datagram as usize);
        Ok(())
    }

    async fn context(&self) -> io::Result<Arc<tcp::Context>> {
        let context = self.request(Command::Context).await;
        context.map_err(io::Error::other)
    }
}

impl OpenTunnel {
    pub(super) fn carries(&self, to: SocketAddr) -> bool {
        self.tunnel.carries(to.ip().to_canonical())
    }

    /// Sends a datagram. If the socket buffer is full, the datagram is dropped with an error other than `WouldBlock`,
    /// because `WouldBlock` would make the caller wait for the wrong socket: the node's ordinary socket instead of the
    /// tunnel's.
    pub(super) fn send(&self, datagram: &[u8], to: SocketAddr) -> io::Result<usize> {
        let sent = self.udp.send_to(datagram, &to.into());
        sent.map_err(io::Error::other)
    }

    pub(super) async fn connect(&self, to: SocketAddr) -> io::Result<TcpStream> {
        let socket = stream_socket(&*self.tunnel, to)?;
        socket.set_nonblocking(true)?;
        TcpSocket::from_std_stream(socket.into()).connect(to).await
    }
}

impl Drop for InUse<'_> {
    fn drop(&mut self) {
        *self.0.tunnel.write() = None;
    }
}

/// Creates a TCP socket in the tunnel with a small maximum segment size. TCP announces that size to the peer, so the
/// peer sends small segments too.
fn stream_socket(tunnel: &dyn Tunnel, addr: SocketAddr) -> io::Result<Socket> {
    let socket = tunnel.socket(Domain::for_address(addr), Type::STREAM)?;
    #[cfg(unix)]
    socket.set_tcp_mss(SMALL_SEGMENT)?;
    Ok(socket)
}

fn listen(socket: Socket, addr: SocketAddr) -> io::Result<TcpListener> {
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}
