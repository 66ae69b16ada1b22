//! Sends UDP packets between two containers, and counts those that arrive. Both ends run the same code.
//!
//! Each packet holds two values. The first is the receiver's mark, a random number that identifies the check. The
//! second is the size of the largest packet that the sender has received so far. All sizes are sizes of IP packets.
//! Each end reports what it has received, so the two reports show in which direction packets are lost.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use base::tasks::now;
use overlay_sync::kernel::container::Namespace;
use serde::{Deserialize, Serialize};
use tokio::net::UdpSocket;
use tokio::time::{interval, sleep_until};

/// Interval between two attempts.
const PERIOD: Duration = Duration::from_millis(100);
/// Time limit for the whole exchange.
const EXCHANGE_MAX: Duration = Duration::from_secs(2);

/// Time limit for the first packets through a tunnel that is not known to be broken. The limit is long for two reasons.
/// WireGuard repeats a lost handshake only after 5 s. And the check also wants the result of the host's regular tunnel
/// probe, which takes about 5 s too.
const CONTACT_MAX: Duration = Duration::from_secs(7);

/// Size of a small packet.
const SMALL: u32 = 64;
/// Size of the largest packet that IP allows.
const LARGEST: u32 = 65_535;

/// The sockets of one end.
#[derive(Debug)]
pub(crate) struct Sockets {
    udp: UdpSocket,
    /// A packet socket, which also receives packets that the container's firewall drops. Fragmented packets are
    /// received only by `udp`.
    tap: UdpSocket,
    peer: IpAddr,
    mark: u32,
    mtu: u32,
}

/// The observations of one end.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Received {
    /// Size of the largest packet that has arrived, 0 if none has.
    pub(crate) largest: u32,
    /// Why this end could not send.
    pub(crate) send_error: Option<String>,
    /// True if the host of this end has also lost its own probes to the other host.
    pub(crate) loses_probes: bool,
}

/// The UDP socket and the tap, before they are registered with the async runtime.
pub(crate) type Opened = (std::net::UdpSocket, std::net::UdpSocket);

/// Opens the sockets in a container. Blocks.
pub(crate) fn open(namespace: &Namespace, own: IpAddr, mark: u32) -> io::Result<Opened> {
    let tap = namespace.packet_tap(own.is_ipv6(), mark)?;
    // The tap is wrapped as a UDP socket, because the runtime reads all datagram sockets alike.
    Ok((namespace.udp_socket(own)?, tap.into()))
}

impl Sockets {
    pub(crate) fn new((udp, tap): Opened, peer: IpAddr, mark: u32, mtu: u32) -> io::Result<Self> {
        Ok(Self {
            udp: UdpSocket::from_std(udp)?,
            tap: UdpSocket::from_std(tap)?,
            mtu: mtu.clamp(SMALL, LARGEST),
            peer,
            mark,
        })
    }

    pub(crate) fn port(&self) -> io::Result<u16> {
        Ok(self.udp.local_addr()?.port())
    }

    /// Exchanges packets until each end has received a packet as large as the other end's MTU, or until the time limit.
    ///
    /// If `is_patient` is true, that limit starts only when packets have passed in both directions.
    pub(crate) async fn exchange(
        self,
        (peer_port, peer_mark, peer_mtu): (u16, u32, u32),
        is_patient: bool,
    ) -> Received {
        let to = SocketAddr::new(self.peer, peer_port);
        let peer_mtu = peer_mtu.min(LARGEST);
        let mut received = Received::default();
        let mut confirmed = 0;
        let mut tick = interval(PERIOD);
        let mut waits = is_patient;
        let mut end = now() + if waits { CONTACT_MAX } else { EXCHANGE_MAX };
        while received.largest < peer_mtu || confirmed < self.mtu {
            let sizes = tokio::select! {
                // A timeout is no error: the received sizes show what was lost.
                () = sleep_until(end) => break,
                _ = tick.tick() => sizes(confirmed, self.mtu),
                Ok(Some((size, seen))) = self.receive() => {
                    let is_news = size > received.largest || seen > confirmed;
                    received.largest = received.largest.max(size);
                    confirmed = confirmed.max(seen);
                    Vec::from_iter(is_news.then_some(SMALL))
                }
            };
            for size in sizes {
                let sent = self.send(to, [peer_mark, received.largest], size).await;
                if size == SMALL {
                    received.send_error = sent.err().map(|error| error.to_string());
                }
            }
            if waits && confirmed > 0 {
                waits = false;
                end = now() + EXCHANGE_MAX;
            }
        }
        received
    }

    fn header_bytes(&self) -> usize {
        if self.peer.is_ipv6() { 48 } else { 28 }
    }

    async fn send(&self, to: SocketAddr, words: [u32; 2], size: u32) -> io::Result<usize> {
        let mut payload = words.map(u32::to_be_bytes).concat();
        payload.resize(size as usize - self.header_bytes(), 0);
        self.udp.send_to(&payload, to).await
    }

    /// Waits for a packet of this check. Returns its size, and the largest one that its sender has received.
    async fn receive(&self) -> io::Result<Option<(u32, u32)>> {
        let mut whole = vec![0; LARGEST as usize];
        let mut tapped = vec![0; LARGEST as usize];
        loop {
            let payload = tokio::select! {
                read = self.udp.recv(&mut whole) => &whole[..read?],
                read = self.tap.recv(&mut tapped) => {
                    tapped[..read?].get(self.header_bytes()..).unwrap_or_default()
                }
            };
            if let Some((mark, rest)) = payload.split_first_chunk()
                && let Some(seen) = rest.first_chunk()
                && u32::from_be_bytes(*mark) == self.mark
            {
                let size = u32::try_from(payload.len() + self.header_bytes());
                return Ok(size.ok().map(|size| (size, u32::from_be_bytes(*seen))));
            }
        }
    }
}

/// Returns the packet sizes of one attempt: a small packet, a packet of `mtu` bytes, and several sizes in between.
///
/// `confirmed` is the largest size that the peer has received so far. The sizes in between are `confirmed` plus each
/// power of two, so every attempt finds at least one more bit of the largest size that passes.
fn sizes(confirmed: u32, mtu: u32) -> Vec<u32> {
    let steps = (0..16).map(|bit| confirmed.saturating_add(1 << bit));
    let between = steps.filter(|size| confirmed >= SMALL && *size < mtu);
    [SMALL, mtu].into_iter().chain(between).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_find_the_largest_size_in_time() {
        for limit in [SMALL, 1_023, 1_350, 8_191, 8_950] {
            let mut confirmed = 0;
            for _ in 4..EXCHANGE_MAX.as_millis() / PERIOD.as_millis() {
                let passing = sizes(confirmed, 8_950)
                    .into_iter()
                    .filter(|size| *size <= limit);
                confirmed = passing.fold(confirmed, u32::max);
            }
            assert_eq!(confirmed, limit);
        }
    }
}
