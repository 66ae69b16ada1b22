//! Turns a frame of the device into complete packets, as a network card would.

use crate::checksum::{add, finish, sum};
use crate::frame::{self, Offload, Segments};
use crate::ip::{self, UDP};
use crate::segment::{FIN, FLAGS, PSH, TCP_CHECKSUM, UDP_CHECKSUM};

/// Calls `emit` for each packet of a frame, with its two parts. The first part has at least the IP header. A frame that
/// is malformed or has no IP packet yields nothing.
pub(crate) fn split(frame: &mut [u8], mut emit: impl FnMut(&[u8], &[u8])) {
    let Some((packet, offload)) = frame::decode(frame) else {
        return;
    };
    let Segments {
        layout,
        size,
        has_udp_checksum,
    } = match offload {
        Offload::None => return emit(packet, &[]),
        Offload::Checksum { start, field } => {
            ip::put(packet, field, finish(sum(&packet[start..])));
            return emit(packet, &[]);
        }
        Offload::Segments(segments) => segments,
    };
    let (tcp, checksum) = (layout.tcp, layout.tcp + TCP_CHECKSUM);
    // The sum of the pseudo-header, without the length.
    let addresses = add([ip::get(packet, checksum), !ip::short(packet.len() - tcp)]);
    let (headers, payload) = packet.split_at_mut(layout.payload);
    let flags = headers[tcp + FLAGS];
    let mut segments = payload.chunks(size).peekable();
    while let Some(data) = segments.next() {
        let length = layout.payload + data.len();
        layout.set_lengths(headers, length);
        headers[tcp + FLAGS] = match segments.peek() {
            Some(_) => flags & !(FIN | PSH),
            None => flags,
        };
        let pseudo = add([addresses, ip::short(length - tcp)]);
        ip::put(headers, checksum, pseudo);
        ip::put(headers, checksum, !add([sum(&headers[tcp..]), sum(data)]));
        if let Some(udp) = layout.udp {
            ip::put(headers, udp + UDP_CHECKSUM, 0);
            if has_udp_checksum {
                // With its checksum, a segment sums to the complement of its pseudo-header. So the payload need not be
                // read again.
                let outer = ip::pseudo_sum(headers, UDP, length - udp);
                let total = add([outer, sum(&headers[udp..tcp]), !pseudo]);
                ip::put(headers, udp + UDP_CHECKSUM, finish(total));
            }
        }
        emit(headers, data);
        layout.advance(headers, data.len());
    }
}
