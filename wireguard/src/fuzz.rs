//! The fuzz target `wireguard`, and the pair of devices that it shares with the tests.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use gotatun::x25519::{PublicKey, StaticSecret};

use crate::control;
use crate::frame::{self, Offload, PACKET};
use crate::ip::Header;
use crate::merge::{Merger, WAIT_MAX};
use crate::peers::{Clock, Path, Peers, Wire};
use crate::segment::Layout;
use crate::split::split;

/// The MTU of the devices.
pub(crate) const MTU: u16 = 1_420;

/// Datagrams that a device has sent.
pub(crate) type Sent = Vec<(Path, Vec<u8>)>;

impl Wire for Sent {
    fn send(&mut self, path: Path, datagram: &[u8]) {
        self.push((path, datagram.to_vec()));
    }
}

/// Two devices that know each other as peers.
pub(crate) struct Pair(pub(crate) [Peers; 2]);

impl Pair {
    /// Creates the devices. Each allows the other one some prefixes.
    pub(crate) fn new(allowed: &[&str]) -> Self {
        Self([0, 1].map(|host| {
            let mut peers = Peers::new(MTU, at(1));
            let allowed = String::from_iter(allowed.iter().map(|it| format!("allowed_ip={it}\n")));
            let (secret, peer) = (hex::encode([host + 1; 32]), hex::encode(key(1 - host)));
            let endpoint = path(1 - host).endpoint;
            let request = format!(
                "set=1\nprivate_key={secret}\npublic_key={peer}\nendpoint={endpoint}\n{allowed}"
            );
            assert_eq!(
                control::answer(&request, 1, &mut peers, &mut Sent::new()),
                "errno=0\n\n"
            );
            peers
        }))
    }

    /// Delivers the datagrams of a host, and all answers to them. Returns the packets that come out.
    pub(crate) fn deliver(&mut self, from: u8, sent: Sent) -> Vec<Vec<u8>> {
        let mut packets = Vec::new();
        for (_, datagram) in sent {
            let mut answers = Sent::new();
            let packet = self.0[usize::from(1 - from)].open(path(from), &datagram, &mut answers);
            packets.extend(packet.map(|it| it.to_vec()));
            packets.extend(self.deliver(1 - from, answers));
        }
        packets
    }

    /// Returns the datagrams with which a host sends a packet.
    pub(crate) fn seal(&mut self, from: u8, packet: &[u8]) -> Sent {
        let (mut frame, mut sent) = ([&[0; PACKET], packet].concat(), Sent::new());
        frame::encode(&mut frame, None);
        self.0[usize::from(from)].seal(&mut frame, &mut sent);
        sent
    }
}

/// Returns a Unix time in seconds, of a clock that was never set.
pub(crate) fn at(seconds: u64) -> Clock {
    Clock {
        unix: Duration::from_secs(seconds),
        ..Clock::default()
    }
}

/// Returns the public key of a host.
pub(crate) fn key(host: u8) -> [u8; 32] {
    PublicKey::from(&StaticSecret::from([host + 1; 32])).to_bytes()
}

/// Returns the path to a host.
pub(crate) fn path(host: u8) -> Path {
    Path {
        endpoint: SocketAddr::from(([192, 0, 2, host], 4_788)),
        source: None,
    }
}

/// Merges packets, and returns the frames.
pub(crate) fn merge(packets: &[Vec<u8>], local: IpAddr, has_tunnel_offload: bool) -> Vec<Vec<u8>> {
    let (mut frames, now) = (Vec::new(), crate::process::now());
    let mut merger = Merger::new(local, has_tunnel_offload);
    for packet in packets {
        merger.push(packet, now, |it| frames.push(it.to_vec()));
    }
    merger.flush_if_due(now + WAIT_MAX, |it| frames.push(it.to_vec()));
    frames
}

/// Splits frames, and returns the packets.
pub(crate) fn split_all(frames: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let mut packets = Vec::new();
    for frame in frames {
        split(&mut frame.clone(), |headers, payload| {
            packets.push([headers, payload].concat())
        });
    }
    packets
}

/// Checks that merged packets are split into the same packets again, except for the fields that a split computes.
pub(crate) fn check_merge(packets: &[Vec<u8>]) {
    let Some(first) = packets.first().and_then(|it| Header::parse(it)) else {
        return;
    };
    let frames = merge(packets, first.destination, true);
    for frame in &frames {
        let offload = frame::decode(&mut frame.clone()).map(|it| it.1);
        assert!(matches!(
            offload,
            Some(Offload::None | Offload::Segments(_))
        ));
    }
    let essence = |packet: &Vec<u8>| {
        let mut essence = packet.clone();
        let flags = Layout::find(packet).map(|layout| {
            layout.clear_variable(&mut essence);
            packet[layout.tcp + crate::segment::FLAGS]
        });
        (essence, flags)
    };
    assert!(
        split_all(&frames)
            .iter()
            .map(essence)
            .eq(packets.iter().map(essence))
    );
}

/// Cuts the input into pieces, each after one byte with its length. Passes them to a device as datagrams of a stranger,
/// as packets of a peer, and as frames of the kernel.
pub fn wireguard(mut bytes: &[u8]) {
    let mut pieces = Vec::new();
    while let Some((length, rest)) = bytes.split_first() {
        let piece;
        (piece, bytes) = rest.split_at(rest.len().min((*length).into()));
        pieces.push(piece.to_vec());
    }
    split_all(&pieces);
    let mut pair = Pair::new(&["0.0.0.0/0", "::/0"]);
    let mut sent = Sent::new();
    pair.0[0].initiate(&key(1), &mut sent);
    pair.deliver(0, sent);
    let mut packets = Vec::new();
    for piece in &pieces {
        assert!(pair.0[1].open(path(9), piece, &mut Sent::new()).is_none());
        assert_eq!(pair.0[1].all[&key(0)].path, Some(path(0)));
        // A peer can encrypt anything, also what our own device would not send.
        let tunn = &mut pair.0[0].all.get_mut(&key(1)).expect("a peer").tunn;
        let message = tunn.handle_outgoing_packet(gotatun::packet::Packet::copy_from(piece), None);
        let datagram = gotatun::packet::Packet::from(message.expect("a session"));
        packets.extend(pair.deliver(0, vec![(path(1), datagram.to_vec())]));
    }
    check_merge(&packets);
}
