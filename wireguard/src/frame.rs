//! The frames of the TAP device. Each has a header of virtio, one of Ethernet, and an IP packet.
//!
//! The header of virtio is `struct virtio_net_hdr_v1_hash_tunnel` of linux/virtio_net.h. It names the work that the
//! reader of the frame must still do. Its offsets count from the Ethernet header.

use crate::ip::{self, PACKET_MAX};
use crate::segment::{ETHERNET_BYTES, Layout, TCP_CHECKSUM, ether_type};

/// Ethernet address of the device. The kernel drops frames for any other address.
pub const MAC: [u8; 6] = [0x02, 0x6e, 0x64, 0x62, 0x77, 0x67];

/// Size of the header of virtio, in bytes.
pub(crate) const VIRTIO_BYTES: usize = 24;

/// Offset of the IP packet in a frame.
pub(crate) const PACKET: usize = VIRTIO_BYTES + ETHERNET_BYTES;

/// Offsets of fields in the header of virtio.
const FLAGS: usize = 0;
const GSO_TYPE: usize = 1;
const HDR_LEN: usize = 2;
const GSO_SIZE: usize = 4;
const CSUM_START: usize = 6;
const CSUM_OFFSET: usize = 8;
const OUTER_TH_OFFSET: usize = 20;
const INNER_NH_OFFSET: usize = 22;

/// Values of `FLAGS`.
const NEEDS_CSUM: u8 = 0x01;
const UDP_TUNNEL_CSUM: u8 = 0x08;

/// Values of `GSO_TYPE`, each for IPv4 and for IPv6.
const GSO_TCP: [u8; 2] = [0x01, 0x04];
const GSO_UDP_TUNNEL: [u8; 2] = [0x20, 0x40];

/// The work that is left to do on a packet. Offsets count from the start of the IP packet.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Offload {
    None,
    /// The field of a checksum has only the sum of the pseudo-header. The checksum covers all from `start` on.
    Checksum {
        start: usize,
        field: usize,
    },
    Segments(Segments),
}

/// A packet whose payload of TCP is to be split. The fields of its checksums have only the sums of the pseudo-headers.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Segments {
    pub(crate) layout: Layout,
    /// Size of each payload but the last, in bytes.
    pub(crate) size: usize,
    pub(crate) has_udp_checksum: bool,
}

/// Returns the packet of a frame and its offload; `None` if the frame is malformed, or has no IP packet.
pub(crate) fn decode(frame: &mut [u8]) -> Option<(&mut [u8], Offload)> {
    let (headers, packet) = frame.split_at_mut_checked(PACKET)?;
    if !(1..=PACKET_MAX).contains(&packet.len())
        || ip::get(headers, PACKET - 2) != ether_type(packet)
    {
        return None;
    }
    let number = |at: usize| usize::from(u16::from_le_bytes([headers[at], headers[at + 1]]));
    let offset = |at| number(at).checked_sub(ETHERNET_BYTES);
    let tunnel = headers[GSO_TYPE] & (GSO_UDP_TUNNEL[0] | GSO_UDP_TUNNEL[1]);
    let offload = match (headers[GSO_TYPE] & !tunnel, headers[FLAGS] & NEEDS_CSUM) {
        (0, 0) => Offload::None,
        (0, _) => {
            let start = offset(CSUM_START)?;
            let field = Some(start + number(CSUM_OFFSET)).filter(|it| it + 2 <= packet.len())?;
            Offload::Checksum { start, field }
        }
        (kind, NEEDS_CSUM) if GSO_TCP.contains(&kind) => {
            let (udp, ip) = match tunnel {
                0 => (None, 0),
                _ => (Some(offset(OUTER_TH_OFFSET)?), offset(INNER_NH_OFFSET)?),
            };
            Offload::Segments(Segments {
                layout: Layout::check(packet, udp, ip, offset(CSUM_START)?)?,
                size: Some(number(GSO_SIZE)).filter(|it| *it > 0)?,
                has_udp_checksum: headers[FLAGS] & UDP_TUNNEL_CSUM != 0,
            })
        }
        _ => return None,
    };
    Some((packet, offload))
}

/// Writes the headers of a frame that already has its packet. Without `segments`, the packet is complete.
pub(crate) fn encode(frame: &mut [u8], segments: Option<Segments>) {
    let (headers, packet) = frame.split_at_mut(PACKET);
    headers.fill(0);
    headers[VIRTIO_BYTES..][..MAC.len()].copy_from_slice(&MAC);
    ip::put(headers, PACKET - 2, ether_type(packet));
    let Some(segments @ Segments { layout, .. }) = segments else {
        return;
    };
    let version = |at: usize| usize::from(ip::is_v6(&packet[at..]));
    let put = |headers: &mut [u8], at: usize, value| {
        headers[at..at + 2].copy_from_slice(&ip::short(value).to_le_bytes());
    };
    headers[FLAGS] = NEEDS_CSUM | (UDP_TUNNEL_CSUM * u8::from(segments.has_udp_checksum));
    headers[GSO_TYPE] = GSO_TCP[version(layout.ip)];
    put(headers, HDR_LEN, ETHERNET_BYTES + layout.payload);
    put(headers, GSO_SIZE, segments.size);
    put(headers, CSUM_START, ETHERNET_BYTES + layout.tcp);
    put(headers, CSUM_OFFSET, TCP_CHECKSUM);
    if let Some(udp) = layout.udp {
        headers[GSO_TYPE] |= GSO_UDP_TUNNEL[version(0)];
        put(headers, OUTER_TH_OFFSET, ETHERNET_BYTES + udp);
        put(headers, INNER_NH_OFFSET, ETHERNET_BYTES + layout.ip);
    }
}
