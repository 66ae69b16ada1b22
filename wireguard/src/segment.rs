//! The headers of a TCP segment, which is either an IP packet itself, or inside one as VXLAN.

use crate::ip::{self, Header, TCP, UDP};

/// Offsets of fields in the header of TCP.
const SEQUENCE: usize = 4;
const DATA_OFFSET: usize = 12;
pub(crate) const FLAGS: usize = 13;
pub(crate) const TCP_CHECKSUM: usize = 16;

/// Flags of TCP.
pub(crate) const FIN: u8 = 0x01;
pub(crate) const PSH: u8 = 0x08;
pub(crate) const ACK: u8 = 0x10;

/// Offsets of fields in the header of UDP.
const UDP_LENGTH: usize = 4;
pub(crate) const UDP_CHECKSUM: usize = 6;

/// Sizes of headers, in bytes.
const TCP_BYTES: usize = 20;
const UDP_BYTES: usize = 8;
const VXLAN_BYTES: usize = 8;
pub(crate) const ETHERNET_BYTES: usize = 14;

/// The first word of VXLAN's header, without extensions.
const VXLAN_FLAGS: [u8; 4] = [0x08, 0, 0, 0];

/// The offsets of a segment's headers in its packet.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Layout {
    /// The UDP header of VXLAN; `None` for plain TCP.
    pub(crate) udp: Option<usize>,
    /// The IP header that belongs to TCP; 0 for plain TCP.
    pub(crate) ip: usize,
    pub(crate) tcp: usize,
    pub(crate) payload: usize,
}

impl Layout {
    /// Checks the offsets that the kernel gives for a packet, and adds that of the payload.
    pub(crate) fn check(packet: &[u8], udp: Option<usize>, ip: usize, tcp: usize) -> Option<Self> {
        let outer = Header::parse(packet)?;
        let inner = Header::parse(packet.get(ip..)?)?;
        let size = usize::from(packet.get(tcp + DATA_OFFSET)? >> 4) * 4;
        // A checksum adds words, so the headers must be a whole number of words apart.
        let is_between = |udp: usize| {
            outer.size <= udp && udp + UDP_BYTES <= ip && tcp.abs_diff(udp).is_multiple_of(2)
        };
        let payload = tcp + size;
        let is_valid = udp.is_none_or(is_between)
            && ip + inner.size <= tcp
            && size >= TCP_BYTES
            && payload < packet.len();
        is_valid.then_some(Self {
            udp,
            ip,
            tcp,
            payload,
        })
    }

    /// Finds the headers in a packet of a peer. Returns `None` unless it is a whole segment with a payload.
    pub(crate) fn find(packet: &[u8]) -> Option<Self> {
        let whole =
            |at| Header::parse(packet.get(at..)?).filter(|it| at + it.length == packet.len());
        let outer = whole(0)?;
        let (udp, ip, inner) = match outer.protocol? {
            UDP => {
                let udp = outer.size;
                let ip = udp + UDP_BYTES + VXLAN_BYTES + ETHERNET_BYTES;
                let inner = whole(ip)?;
                // The port of VXLAN is a setting, so the datagram is recognized by its contents.
                let is_vxlan = udp + usize::from(ip::get(packet, udp + UDP_LENGTH)) == packet.len()
                    && packet[udp + UDP_BYTES..].starts_with(&VXLAN_FLAGS)
                    && ip::get(packet, ip - 2) == ether_type(&packet[ip..]);
                is_vxlan.then_some((Some(udp), ip, inner))?
            }
            _ => (None, 0, outer),
        };
        inner.protocol.filter(|it| *it == TCP)?;
        Self::check(packet, udp, ip, ip + inner.size)
    }

    /// Sets the lengths in the headers of a packet that has `length` bytes.
    pub(crate) fn set_lengths(&self, headers: &mut [u8], length: usize) {
        ip::set_length(&mut headers[self.ip..], length - self.ip);
        if let Some(udp) = self.udp {
            ip::set_length(headers, length);
            ip::put(headers, udp + UDP_LENGTH, ip::short(length - udp));
        }
    }

    /// Turns the headers of a segment with `size` bytes of payload into those of the next one.
    pub(crate) fn advance(&self, headers: &mut [u8], size: usize) {
        let field = headers[self.tcp + SEQUENCE..].first_chunk_mut();
        let sequence = field.expect("the layout was checked");
        let next = u32::from_be_bytes(*sequence).wrapping_add(ip::short(size).into());
        *sequence = next.to_be_bytes();
        ip::increment_id(&mut headers[self.ip..]);
        if self.udp.is_some() {
            ip::increment_id(headers);
        }
    }

    /// Clears the fields that [`Self::advance`] cannot predict: lengths, checksums, the flag PSH, and the id of the
    /// outer packet, whose counter other connections share.
    pub(crate) fn clear_variable(&self, headers: &mut [u8]) {
        ip::clear_length(&mut headers[self.ip..], false);
        ip::put(headers, self.tcp + TCP_CHECKSUM, 0);
        headers[self.tcp + FLAGS] &= !PSH;
        if let Some(udp) = self.udp {
            ip::clear_length(headers, true);
            ip::put(headers, udp + UDP_LENGTH, 0);
            ip::put(headers, udp + UDP_CHECKSUM, 0);
        }
    }
}

/// Returns the type that an Ethernet header has before an IP packet.
pub(crate) fn ether_type(packet: &[u8]) -> u16 {
    if ip::is_v6(packet) { 0x86dd } else { 0x0800 }
}

/// Builds a segment in VXLAN, with the checksums of TCP and UDP left 0. The flags are true for IPv6: first that of the
/// inner packet, and then that of the outer one.
pub(crate) fn sample([is_inner_v6, is_outer_v6]: [bool; 2], payload: &[u8]) -> Vec<u8> {
    let in_ip = |is_v6: bool, protocol: u8, message: &[u8]| {
        let mut packet = match is_v6 {
            true => [&[0x60, 0, 0, 0, 0, 0, protocol, 64][..], &[0xfd; 32]].concat(),
            false => [&[0x45, 0, 0, 0, 0, 0, 0x40, 0, 64, protocol][..], &[10; 10]].concat(),
        };
        packet.extend(message);
        let length = packet.len();
        ip::set_length(&mut packet, length);
        packet
    };
    let mut tcp = [0; TCP_BYTES];
    (tcp[DATA_OFFSET], tcp[FLAGS]) = (5 << 4, ACK);
    let inner = in_ip(is_inner_v6, TCP, &[&tcp, payload].concat());
    let mut datagram = vec![0; UDP_BYTES + VXLAN_BYTES + ETHERNET_BYTES - 2];
    datagram[UDP_BYTES] = VXLAN_FLAGS[0];
    datagram.extend(ether_type(&inner).to_be_bytes());
    datagram.extend(inner);
    let length = ip::short(datagram.len());
    ip::put(&mut datagram, UDP_LENGTH, length);
    in_ip(is_outer_v6, UDP, &datagram)
}
