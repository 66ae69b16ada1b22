//! ICMP echo requests in the namespace of WireGuard (RFC 792; RFC 4443, section 4).

use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;

use crate::kernel::sys::netns;
use crate::model::checksum::plain_checksum;

/// Size of a message in bytes: the ICMP header, and the send time in microseconds since the socket was opened.
const BYTES: usize = 16;

/// Size of the receive buffer, which must hold an answer from each peer.
const BUFFER_BYTES: usize = 1 << 20;

/// A raw ICMP socket for pings. It also receives the requests of peers, which the kernel answers.
#[derive(Debug)]
pub(super) struct Pinger {
    /// The raw socket, wrapped as a `UdpSocket`, because all datagram sockets take the same calls.
    socket: UdpSocket,
    is_v6: bool,
    /// Identifier and sequence number of all requests.
    mark: [u8; 4],
    opened: Instant,
}

/// A message of a peer.
#[derive(Clone, Copy, Debug)]
pub(super) enum Echo {
    Request,
    /// The answer to the request that was sent at this time.
    Reply(Instant),
}

impl Pinger {
    pub(super) fn open(namespace: &File, is_v6: bool, now: Instant) -> io::Result<Self> {
        let (domain, protocol) = match is_v6 {
            true => (Domain::IPV6, Protocol::ICMPV6),
            false => (Domain::IPV4, Protocol::ICMPV4),
        };
        let socket = netns::inside(namespace, || Socket::new(domain, Type::RAW, Some(protocol)))?;
        socket.set_nonblocking(true)?;
        socket.set_recv_buffer_size(BUFFER_BYTES)?;
        Ok(Self {
            socket: UdpSocket::from_std(socket.into())?,
            is_v6,
            mark: std::process::id().to_be_bytes(),
            opened: now,
        })
    }

    /// Makes this socket and the one that chooses the paths ignore each other's replies.
    pub(super) fn apart(mut self) -> Self {
        self.mark = self.mark.map(|it| !it);
        self
    }

    /// Sends a request.
    pub(super) fn send(&self, to: IpAddr, now: Instant) -> io::Result<usize> {
        let micros = u64::try_from((now - self.opened).as_micros()).unwrap_or(u64::MAX);
        let header = [self.types().0, 0, 0, 0];
        let mut message = [&header[..], &self.mark, &micros.to_be_bytes()].concat();
        // This checksum is for IPv4. For ICMPv6, the kernel computes the checksum itself.
        let sum = plain_checksum(&message).to_be_bytes();
        message[2..4].copy_from_slice(&sum);
        socket2::SockRef::from(&self.socket).send_to(&message, &SocketAddr::new(to, 0).into())
    }

    /// Waits for a request from a peer, or for the answer to a request that this socket has sent.
    pub(super) async fn receive(&self) -> io::Result<(IpAddr, Echo)> {
        let mut buffer = [0; 60 + BYTES];
        loop {
            let (bytes, from) = self.socket.recv_from(&mut buffer).await?;
            if let Some(echo) = self.decode(&buffer[..bytes]) {
                return Ok((from.ip(), echo));
            }
        }
    }

    /// Decodes a packet. An IPv4 packet begins with its IP header, an IPv6 packet does not.
    fn decode(&self, packet: &[u8]) -> Option<Echo> {
        let header = if self.is_v6 {
            0
        } else {
            usize::from(packet.first()? & 0xf) * 4
        };
        let message: &[u8; BYTES] = packet.get(header..)?.try_into().ok()?;
        let (request, reply) = self.types();
        if message[0] == request {
            return Some(Echo::Request);
        }
        let micros = u64::from_be_bytes(*message.last_chunk()?);
        let sent = self.opened.checked_add(Duration::from_micros(micros))?;
        (message[0] == reply && message[4..8] == self.mark).then_some(Echo::Reply(sent))
    }

    /// Returns the types of a request and of a reply.
    fn types(&self) -> (u8, u8) {
        if self.is_v6 { (128, 129) } else { (8, 0) }
    }
}
