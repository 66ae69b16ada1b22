//! Turns the packets of peers into frames for the device. Consecutive segments of a TCP connection become one frame,
//! which crosses the kernel once. The order of the packets stays.
//!
//! The kernel does not verify the checksums of a merged frame. WireGuard has verified each packet.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use crate::frame::{self, PACKET, Segments};
use crate::ip::{self, Header, PACKET_MAX, TCP, UDP};
use crate::segment::{ACK, FLAGS, Layout, PSH, TCP_CHECKSUM, UDP_CHECKSUM};

/// Longest time that a segment waits for its successors. The socket is often empty in the middle of a sender's frame,
/// and each part that is written alone costs a pass through the kernel and an acknowledgement. Linux ends each frame
/// and each write with the flag PSH, so complete messages do not wait.
pub(crate) const WAIT_MAX: Duration = Duration::from_micros(100);

/// Collects the segments of one frame.
#[derive(Debug)]
pub(crate) struct Merger {
    /// The address of this host. Packets for others are relayed, and stay single, because the rules for relays rewrite
    /// their headers.
    local: IpAddr,
    /// True if the kernel accepts merged VXLAN.
    has_tunnel_offload: bool,
    frame: Vec<u8>,
    /// The segments in `frame`; `None` if it is empty.
    run: Option<Run>,
    /// The headers that the next segment must have, without their variable fields.
    expected: Vec<u8>,
    /// The same form of the headers of the latest packet.
    found: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
struct Run {
    layout: Layout,
    /// Size of the first payload in bytes. Only the last one may be smaller.
    size: usize,
    /// The time at which the frame is written even if it is not complete.
    due: Instant,
}

impl Merger {
    pub(crate) fn new(local: IpAddr, has_tunnel_offload: bool) -> Self {
        Self {
            local,
            has_tunnel_offload,
            frame: vec![0; PACKET],
            run: None,
            expected: Vec::new(),
            found: Vec::new(),
        }
    }

    /// Takes a packet with a valid IP header, and calls `write` with the frames that are complete.
    pub(crate) fn push(&mut self, packet: &[u8], now: Instant, mut write: impl FnMut(&[u8])) {
        let Some(layout) = Layout::find(packet).filter(|it| self.may_merge(packet, it)) else {
            self.flush(&mut write);
            self.frame.extend_from_slice(packet);
            return self.finish(None, write);
        };
        let (headers, payload) = packet.split_at(layout.payload);
        headers.clone_into(&mut self.found);
        layout.clear_variable(&mut self.found);
        let continues = |run: &Run| {
            self.found == self.expected
                && payload.len() <= run.size
                && self.frame.len() + payload.len() <= PACKET + PACKET_MAX
        };
        let run = self.run.filter(continues).unwrap_or_else(|| {
            self.flush(&mut write);
            self.frame.extend_from_slice(headers);
            let (size, due) = (payload.len(), now + WAIT_MAX);
            *self.run.insert(Run { layout, size, due })
        });
        self.frame.extend_from_slice(payload);
        let push = headers[layout.tcp + FLAGS] & PSH;
        self.frame[PACKET + layout.tcp + FLAGS] |= push;
        if push != 0 || payload.len() < run.size {
            return self.flush(write);
        }
        std::mem::swap(&mut self.expected, &mut self.found);
        layout.advance(&mut self.expected, payload.len());
        layout.clear_variable(&mut self.expected);
    }

    /// Calls `write` with the segments that have waited too long. Returns the time for which others may still wait.
    pub(crate) fn flush_if_due(
        &mut self,
        now: Instant,
        write: impl FnMut(&[u8]),
    ) -> Option<Duration> {
        let due = self.run?.due;
        if now < due {
            return Some(due - now);
        }
        self.flush(write);
        None
    }

    /// Calls `write` with the segments that wait for a successor, if there are any.
    fn flush(&mut self, write: impl FnMut(&[u8])) {
        let Some(Run { layout, size, .. }) = self.run.take() else {
            return;
        };
        let packet = &mut self.frame[PACKET..];
        let length = packet.len();
        if length == layout.payload + size {
            return self.finish(None, write);
        }
        layout.set_lengths(packet, length);
        let pseudo = ip::pseudo_sum(&packet[layout.ip..], TCP, length - layout.tcp);
        ip::put(packet, layout.tcp + TCP_CHECKSUM, pseudo);
        let checked = layout
            .udp
            .filter(|udp| ip::get(packet, udp + UDP_CHECKSUM) != 0);
        if let Some(udp) = checked {
            let pseudo = ip::pseudo_sum(packet, UDP, length - udp);
            ip::put(packet, udp + UDP_CHECKSUM, pseudo);
        }
        let segments = Segments {
            layout,
            size,
            has_udp_checksum: checked.is_some(),
        };
        self.finish(Some(segments), write);
    }

    fn may_merge(&self, packet: &[u8], layout: &Layout) -> bool {
        packet[layout.tcp + FLAGS] & !PSH == ACK
            && packet.len() <= PACKET_MAX
            && (self.has_tunnel_offload || layout.udp.is_none())
            && Header::parse(packet).is_some_and(|it| it.destination == self.local)
    }

    fn finish(&mut self, segments: Option<Segments>, mut write: impl FnMut(&[u8])) {
        frame::encode(&mut self.frame, segments);
        write(&self.frame);
        self.frame.truncate(PACKET);
    }
}
