//! The headers of IPv4 and IPv6.
//!
//! [`Header::parse`] checks that a packet is as long as its header. The other functions rely on that.

use std::net::IpAddr;
use std::ops::Range;

use crate::checksum::{add, sum};

pub(crate) const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;

/// Largest packet, in bytes.
pub(crate) const PACKET_MAX: usize = 65_535;

/// Sizes of the headers without options.
const V4_BYTES: usize = 20;
const V6_BYTES: usize = 40;

/// Offsets of fields in the header of IPv4.
const V4_LENGTH: usize = 2;
const V4_ID: usize = 4;
const V4_FRAGMENT: usize = 6;
const V4_CHECKSUM: usize = 10;

/// Offset of the payload's length in the header of IPv6.
const V6_LENGTH: usize = 4;

/// The fields of a header that decide where a packet goes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Header {
    pub(crate) source: IpAddr,
    pub(crate) destination: IpAddr,
    /// Size of this header in bytes, without the extension headers of IPv6.
    pub(crate) size: usize,
    /// Length of the packet in bytes, as the header states it.
    pub(crate) length: usize,
    /// The protocol that follows. `None` for a fragment of IPv4.
    pub(crate) protocol: Option<u8>,
}

impl Header {
    pub(crate) fn parse(packet: &[u8]) -> Option<Self> {
        let header = match packet.first()? >> 4 {
            4 => Self {
                source: IpAddr::from(*packet.get(12..)?.first_chunk::<4>()?),
                destination: IpAddr::from(*packet.get(16..)?.first_chunk::<4>()?),
                size: Some(v4_size(packet)).filter(|it| *it >= V4_BYTES)?,
                length: get(packet, V4_LENGTH).into(),
                protocol: (get(packet, V4_FRAGMENT) & 0x3fff == 0).then_some(packet[9]),
            },
            6 => Self {
                source: IpAddr::from(*packet.get(8..)?.first_chunk::<16>()?),
                destination: IpAddr::from(*packet.get(24..)?.first_chunk::<16>()?),
                size: V6_BYTES,
                length: V6_BYTES + usize::from(get(packet, V6_LENGTH)),
                protocol: Some(packet[6]),
            },
            _ => return None,
        };
        (header.size <= header.length.min(packet.len())).then_some(header)
    }
}

pub(crate) fn is_v6(packet: &[u8]) -> bool {
    packet[0] >> 4 == 6
}

/// Sets the length of a packet, and the checksum of its header.
pub(crate) fn set_length(header: &mut [u8], length: usize) {
    if is_v6(header) {
        return put(header, V6_LENGTH, short(length - V6_BYTES));
    }
    put(header, V4_LENGTH, short(length));
    put(header, V4_CHECKSUM, 0);
    put(header, V4_CHECKSUM, !sum(&header[..v4_size(header)]));
}

/// Gives a header of IPv4 the id of the next packet.
pub(crate) fn increment_id(header: &mut [u8]) {
    if !is_v6(header) {
        put(header, V4_ID, get(header, V4_ID).wrapping_add(1));
    }
}

/// Clears the fields that [`set_length`] sets, and the id if `with_id` is true.
pub(crate) fn clear_length(header: &mut [u8], with_id: bool) {
    if is_v6(header) {
        return put(header, V6_LENGTH, 0);
    }
    put(header, V4_LENGTH, 0);
    put(header, V4_CHECKSUM, 0);
    if with_id {
        put(header, V4_ID, 0);
    }
}

/// Returns the sum of the pseudo-header for a message of TCP or UDP that has `length` bytes.
pub(crate) fn pseudo_sum(header: &[u8], protocol: u8, length: usize) -> u16 {
    let addresses: Range<usize> = if is_v6(header) { 8..40 } else { 12..20 };
    add([sum(&header[addresses]), protocol.into(), short(length)])
}

/// Reads a field of 16 bits.
pub(crate) fn get(bytes: &[u8], offset: usize) -> u16 {
    u16::from_be_bytes([bytes[offset], bytes[offset + 1]])
}

/// Writes a field of 16 bits.
pub(crate) fn put(bytes: &mut [u8], offset: usize, value: u16) {
    bytes[offset..offset + 2].copy_from_slice(&value.to_be_bytes());
}

/// Converts a length or an offset within a packet.
pub(crate) fn short(value: usize) -> u16 {
    u16::try_from(value).expect("no packet exceeds PACKET_MAX")
}

fn v4_size(header: &[u8]) -> usize {
    usize::from(header[0] & 0xf) * 4
}
