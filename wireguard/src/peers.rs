//! Finds the peer of each packet, and passes the packet through that peer's `Tunn`, which has the sessions and timers.
//!
//! A packet leaves only as a datagram of `Tunn`. A datagram yields a packet only if `Tunn` has authenticated it, and its
//! source address is allowed for that peer. Only an authenticated datagram changes the path to a peer.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use gotatun::noise::errors::WireGuardError;
use gotatun::noise::handshake::parse_handshake_anon;
use gotatun::noise::index_table::IndexTable;
use gotatun::noise::rate_limiter::RateLimiter;
use gotatun::noise::{Tunn, TunnResult};
use gotatun::packet::{Packet, WgKind};
use gotatun::tun::MtuWatcher;
use gotatun::x25519::{PublicKey, StaticSecret};

use crate::frame::PACKET;
use crate::ip::Header;
use crate::routes::{Key, Routes};
use crate::split::split;

/// Handshakes in a second from one address, above which the sender must first answer a cookie.
pub(crate) const HANDSHAKES_MAX: u64 = 100;

/// WireGuard pads a packet to a multiple of this size, but not beyond the MTU.
const PADDING: usize = 16;

/// A step of the clock that is larger than this renews a peer whose handshake fails.
const STEP: Duration = Duration::from_secs(1);

/// A reading of the wall clock.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Clock {
    pub(crate) unix: Duration,
    /// The Unix time of the host's boot. It changes only if the clock is set.
    pub(crate) boot: Duration,
}

/// The addresses of the datagrams of a peer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Path {
    pub(crate) endpoint: SocketAddr,
    /// An address of this host, and the index of a link. With the index 0, the routes choose the link.
    pub(crate) source: Option<(IpAddr, u32)>,
}

/// A way to answer the datagrams of a peer. The attempts at each handshake try all of them, in this order, and the
/// session uses the one that has worked.
#[derive(Clone, Copy, Debug)]
enum Way {
    /// From the address to which the peer has sent, because a NAT admits no other one.
    SameAddress,
    /// From the address that the routes choose.
    AnyAddress,
    /// Also by the link of arrival, because a VPN that has taken over the routes drops that address.
    SameLink,
}

impl Way {
    /// Returns the way of an attempt. The first one has the number 1.
    fn of_attempt(number: usize) -> Self {
        [Self::SameAddress, Self::AnyAddress, Self::SameLink][number.saturating_sub(1) % 3]
    }

    fn answering(self, arrived: Path) -> Path {
        let source = match self {
            Self::SameAddress => arrived.source.map(|(ip, _)| (ip, 0)),
            Self::AnyAddress => None,
            Self::SameLink => arrived.source,
        };
        Path { source, ..arrived }
    }
}

/// The receiver of the datagrams to send.
pub(crate) trait Wire {
    fn send(&mut self, path: Path, datagram: &[u8]);
}

/// The state of a WireGuard device.
pub(crate) struct Peers {
    identity: Option<Identity>,
    pub(crate) all: BTreeMap<Key, Peer>,
    pub(crate) routes: Routes,
    indexes: Indexes,
    mtu: MtuWatcher,
    /// The memory of the current packet, which is used again for the next one.
    buffer: BytesMut,
    /// The time of the last tick.
    now: Clock,
    /// Set at each change of the settings or of an endpoint.
    pub(crate) has_changed: bool,
}

struct Identity {
    secret: StaticSecret,
    public: PublicKey,
    limiter: Arc<RateLimiter>,
}

pub(crate) struct Peer {
    key: Key,
    pub(crate) tunn: Tunn,
    pub(crate) path: Option<Path>,
    /// Unix time of the last handshake that has worked in both directions.
    pub(crate) handshake: Option<Duration>,
    /// Index of a session that the peer has asked for, and has not used yet.
    unconfirmed: Option<u32>,
    /// The initiations that were sent since the last handshake.
    initiations: usize,
    /// The responses that were sent since the last handshake.
    responses: usize,
    way: Way,
    /// [`Clock::boot`] at the creation of `tunn`, which reads the wall clock only then.
    boot: Duration,
}

/// The numbers by which peers refer to their sessions and handshakes with this host.
struct Indexes {
    table: IndexTable,
    peers: BTreeMap<u32, Key>,
}

impl Peers {
    pub(crate) fn new(mtu: u16, now: Clock) -> Self {
        Self {
            identity: None,
            all: BTreeMap::new(),
            routes: Routes::default(),
            indexes: Indexes {
                table: IndexTable::from_os_rng(),
                peers: BTreeMap::new(),
            },
            mtu: MtuWatcher::new(mtu),
            buffer: BytesMut::new(),
            now,
            has_changed: false,
        }
    }

    pub(crate) fn secret(&self) -> Option<Key> {
        self.identity.as_ref().map(|it| it.secret.to_bytes())
    }

    /// Sets the private key. Another key ends all sessions.
    pub(crate) fn set_secret(&mut self, secret: Key) {
        if self.secret() == Some(secret) {
            return;
        }
        let secret = StaticSecret::from(secret);
        let public = PublicKey::from(&secret);
        let limiter = Arc::new(RateLimiter::new(&public, HANDSHAKES_MAX));
        for Peer { tunn, .. } in self.all.values_mut() {
            tunn.set_static_private(secret.clone(), public, Arc::clone(&limiter));
            tunn.reset();
        }
        self.identity = Some(Identity {
            secret,
            public,
            limiter,
        });
    }

    /// Returns a peer, and adds it if it is new. Returns `None` while there is no private key.
    pub(crate) fn add(&mut self, key: Key) -> Option<&mut Peer> {
        let identity = self.identity.as_ref()?;
        let table = &self.indexes.table;
        Some(self.all.entry(key).or_insert_with(|| Peer {
            key,
            tunn: identity.tunn(key, None, table),
            path: None,
            handshake: None,
            unconfirmed: None,
            initiations: 0,
            responses: 0,
            way: Way::SameAddress,
            boot: self.now.boot,
        }))
    }

    pub(crate) fn remove(&mut self, key: &Key) {
        self.all.remove(key);
        self.routes.remove(key);
    }

    /// Starts a handshake with a peer, unless one is under way.
    pub(crate) fn initiate(&mut self, key: &Key, wire: &mut impl Wire) {
        if let Some(peer) = self.all.get_mut(key)
            && let Some(message) = peer.tunn.format_handshake_initiation(false)
        {
            peer.send(message.into(), &mut self.indexes, wire);
        }
    }

    /// Encrypts the packets of a frame for the peer that has their destination. Without a session, they wait for a
    /// handshake.
    pub(crate) fn seal(&mut self, frame: &mut [u8], wire: &mut impl Wire) {
        let header = frame.get(PACKET..).and_then(Header::parse);
        let key = header.and_then(|it| self.routes.find(it.destination));
        let peer = key.and_then(|key| self.all.get_mut(key));
        let Some(peer) = peer.filter(|it| it.path.is_some()) else {
            return;
        };
        let mtu = self.mtu.get().into();
        split(frame, |headers, payload| {
            self.buffer.extend_from_slice(headers);
            self.buffer.extend_from_slice(payload);
            // `Tunn` could pad the packet, but would allocate for that.
            let length = self.buffer.len();
            let padded = length.next_multiple_of(PADDING).min(mtu);
            self.buffer.resize(padded.max(length), 0);
            let packet = Packet::from_bytes(self.buffer.split());
            if let Some(message) = peer.tunn.handle_outgoing_packet(packet, None) {
                peer.send(message, &mut self.indexes, wire);
            }
        });
    }

    /// Handles a datagram. Returns the packet in it, without its padding.
    pub(crate) fn open(
        &mut self,
        from: Path,
        datagram: &[u8],
        wire: &mut impl Wire,
    ) -> Option<Packet> {
        let identity = self.identity.as_ref()?;
        self.buffer.extend_from_slice(datagram);
        let datagram = Packet::from_bytes(self.buffer.split());
        let message = match identity.limiter.verify_packet(from.endpoint, datagram) {
            Ok(message) => message,
            Err(TunnResult::WriteToNetwork(cookie)) => {
                wire.send(Way::SameAddress.answering(from), &Packet::from(cookie));
                return None;
            }
            Err(_) => return None,
        };
        let index = receiver_index(&message);
        let key = match &message {
            WgKind::HandshakeInit(initiation) => {
                let half = parse_handshake_anon(&identity.secret, &identity.public, initiation);
                half.ok()?.peer_static_public
            }
            WgKind::HandshakeResp(_) | WgKind::CookieReply(_) | WgKind::Data(_) => {
                *self.indexes.peers.get(&index?)?
            }
        };
        let peer = self.all.get_mut(&key)?;
        let endpoint = peer.path.map(|it| it.endpoint);
        let (packet, is_established) = match peer.tunn.handle_incoming_packet(message) {
            // Anyone who has seen a handshake can make a cookie reply, so that one does not change the path.
            TunnResult::Done | TunnResult::Err(_) => return None,
            TunnResult::WriteToNetwork(answer) => {
                peer.path = Some(from);
                // The answer to a response is the first datagram of the session.
                let is_established = matches!(answer, WgKind::Data(_));
                if is_established {
                    peer.establish(peer.initiations, self.now);
                }
                peer.send(answer, &mut self.indexes, wire);
                (None, is_established)
            }
            TunnResult::WriteToTunnel(packet) => {
                peer.path = Some(from);
                let confirmed = peer.unconfirmed.take_if(|it| Some(*it) == index);
                if confirmed.is_some() {
                    peer.establish(peer.responses, self.now);
                }
                (Some(packet), confirmed.is_some())
            }
        };
        self.has_changed |= endpoint != Some(from.endpoint);
        if is_established {
            for message in Vec::from_iter(peer.tunn.get_queued_packets(&mut self.mtu)) {
                peer.send(message, &mut self.indexes, wire);
            }
        }
        let mut packet = packet?;
        let header = Header::parse(&packet).filter(|it| it.length <= packet.len())?;
        packet.truncate(header.length);
        (self.routes.find(header.source) == Some(&key)).then_some(packet)
    }

    /// Sends the keepalives and handshakes that are due, and ends old sessions. Call it several times a second.
    pub(crate) fn tick(&mut self, now: Clock, wire: &mut impl Wire) {
        self.now = now;
        let Some(identity) = &self.identity else {
            return;
        };
        identity.limiter.try_reset_count();
        for peer in self.all.values_mut() {
            let message = match peer.tunn.update_timers() {
                // A peer ignores an initiation whose time is before that of an earlier one. So a clock that was set back
                // must not reach `Tunn`.
                Ok(Some(WgKind::HandshakeInit(_)))
                    if peer.initiations > 0 && now.boot > peer.boot + STEP =>
                {
                    let keepalive = peer.tunn.persistent_keepalive();
                    peer.tunn = identity.tunn(peer.key, keepalive, &self.indexes.table);
                    peer.boot = now.boot;
                    peer.tunn
                        .format_handshake_initiation(false)
                        .map(WgKind::from)
                }
                Ok(message) => message,
                // `Tunn` gives up on a peer after 90 s. But that peer cannot begin a handshake through this host's NAT.
                Err(WireGuardError::ConnectionExpired)
                    if peer.tunn.persistent_keepalive().is_some() =>
                {
                    peer.tunn
                        .format_handshake_initiation(false)
                        .map(WgKind::from)
                }
                Err(_) => None,
            };
            if let Some(message) = message {
                peer.send(message, &mut self.indexes, wire);
            }
        }
        let Indexes { table, peers } = &mut self.indexes;
        peers.retain(|index, _| table.in_use(*index));
    }
}

impl Identity {
    fn tunn(&self, peer: Key, keepalive: Option<u16>, table: &IndexTable) -> Tunn {
        let (secret, limiter) = (self.secret.clone(), Arc::clone(&self.limiter));
        Tunn::new(secret, peer.into(), None, keepalive, table.clone(), limiter)
    }
}

impl Peer {
    fn send(&mut self, message: WgKind, indexes: &mut Indexes, wire: &mut impl Wire) {
        let way = match &message {
            WgKind::HandshakeInit(initiation) => {
                indexes.peers.insert(initiation.sender_idx.get(), self.key);
                self.initiations += 1;
                Way::of_attempt(self.initiations)
            }
            WgKind::HandshakeResp(response) => {
                let index = self.unconfirmed.insert(response.sender_idx.get());
                indexes.peers.insert(*index, self.key);
                self.responses += 1;
                Way::of_attempt(self.responses)
            }
            WgKind::CookieReply(_) | WgKind::Data(_) => self.way,
        };
        if let Some(path) = self.path {
            wire.send(way.answering(path), &Packet::from(message));
        }
    }

    /// Notes that an attempt at a handshake has worked.
    fn establish(&mut self, attempt: usize, now: Clock) {
        self.way = Way::of_attempt(attempt);
        (self.initiations, self.responses) = (0, 0);
        self.handshake = Some(now.unix);
    }
}

/// Returns the index that this host has given to the session of a message. An initiation has none yet.
fn receiver_index(message: &WgKind) -> Option<u32> {
    match message {
        WgKind::HandshakeInit(_) => None,
        WgKind::HandshakeResp(response) => Some(response.receiver_idx.get()),
        WgKind::CookieReply(reply) => Some(reply.receiver_idx.get()),
        WgKind::Data(data) => Some(data.header.receiver_idx.get()),
    }
}
