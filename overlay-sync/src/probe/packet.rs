//! Format of a probe.
//!
//! ```text
//! 6 to | 6 from | 2 type 0x88b5 | 4 "NDBP" | 1 kind | 1 IP version | 4 MTU | 8 number | 16 host | padding
//! ```
//!
//! Numbers are big-endian. The MTU is that of the sender's VXLAN device. The host is the sender's underlay address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::model::mac::Mac;
use crate::model::vni::Vni;

/// EtherType for local experiments (IEEE Std 802, `ETH_P_802_EX1` in linux/if_ether.h).
pub(crate) const ETHER_TYPE: u16 = 0x88b5;

/// Size of an Ethernet header, which is not part of the MTU.
pub(crate) const HEADER_BYTES: usize = 14;

/// Smallest payload of an Ethernet frame. All fields of a probe fit into it.
pub(crate) const PAYLOAD_MIN: usize = 46;

const MAGIC: [u8; 4] = *b"NDBP";

/// Direction of a probe.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum PacketKind {
    Request,
    Reply,
    /// Asks the receiver to probe a third host. The packet's number is the [`subject`] of that host.
    Question,
    /// Reply to a question: the third host has answered.
    Confirmation,
}

/// Probe request or reply.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct ProbePacket {
    pub kind: PacketKind,
    /// Random number of the request; the reply repeats it.
    pub number: u64,
    /// MTU of the sender's VXLAN device.
    pub mtu: u32,
    /// Underlay address of the sender.
    pub host: IpAddr,
}

impl ProbePacket {
    /// Returns the frame with a payload of at least [`PAYLOAD_MIN`] bytes.
    pub(crate) fn encode(&self, [to, from]: [Mac; 2], payload: usize) -> Vec<u8> {
        let mut frame = Vec::with_capacity(HEADER_BYTES + payload);
        frame.extend(to.bytes());
        frame.extend(from.bytes());
        frame.extend(ETHER_TYPE.to_be_bytes());
        frame.extend(MAGIC);
        frame.push(match self.kind {
            PacketKind::Request => 1,
            PacketKind::Reply => 2,
            PacketKind::Question => 3,
            PacketKind::Confirmation => 4,
        });
        let (version, host) = match self.host {
            IpAddr::V4(ip) => (4, ip.to_ipv6_mapped()),
            IpAddr::V6(ip) => (6, ip),
        };
        frame.push(version);
        frame.extend(self.mtu.to_be_bytes());
        frame.extend(self.number.to_be_bytes());
        frame.extend(host.octets());
        frame.resize(HEADER_BYTES + payload.max(PAYLOAD_MIN), 0);
        frame
    }

    /// Parses a frame; returns `None` if it is not a probe.
    pub(crate) fn decode(frame: &[u8]) -> Option<Self> {
        let (header, payload) = frame.split_at_checked(HEADER_BYTES)?;
        if header[12..] != ETHER_TYPE.to_be_bytes() {
            return None;
        }
        let payload = payload.strip_prefix(&MAGIC)?;
        let (&[kind, version], rest) = payload.split_first_chunk()?;
        let (mtu, rest) = rest.split_first_chunk()?;
        let (number, rest) = rest.split_first_chunk()?;
        let host: &[u8; 16] = rest.first_chunk()?;
        let ip = Ipv6Addr::from(*host);
        Some(Self {
            kind: match kind {
                1 => PacketKind::Request,
                2 => PacketKind::Reply,
                3 => PacketKind::Question,
                4 => PacketKind::Confirmation,
                _ => return None,
            },
            number: u64::from_be_bytes(*number),
            mtu: u32::from_be_bytes(*mtu),
            host: match version {
                4 => ip.to_ipv4_mapped().map(Ipv4Addr::into)?,
                6 => ip.into(),
                _ => return None,
            },
        })
    }
}

/// Returns the number by which a question names a host: the MAC address of its bridge.
pub(crate) fn subject(vni: Vni, host: IpAddr) -> u64 {
    let bytes = Mac::of_bridge(vni, host).bytes().into_iter();
    bytes.fold(0, |number, byte| number << 8 | u64::from(byte))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn packet(host: &str) -> ProbePacket {
        ProbePacket {
            kind: PacketKind::Request,
            number: 0x0102_0304_0506_0708,
            mtu: 1_450,
            host: host.parse().unwrap(),
        }
    }

    fn macs() -> [Mac; 2] {
        ["02:00:00:00:00:01", "02:00:00:00:00:02"].map(|mac| mac.parse().unwrap())
    }

    #[test]
    fn probes_of_any_size_survive_a_round_trip() {
        for host in ["192.0.2.1", "2001:db8::1"] {
            for payload in [0, 46, 1_450, 9_000] {
                let frame = packet(host).encode(macs(), payload);
                assert_eq!(frame.len(), HEADER_BYTES + payload.max(PAYLOAD_MIN));
                assert_eq!(ProbePacket::decode(&frame), Some(packet(host)));
            }
        }
    }

    #[test]
    fn frames_that_are_not_probes_are_ignored() {
        let frame = packet("192.0.2.1").encode(macs(), 0);
        for cut in 0..HEADER_BYTES + 34 {
            assert_eq!(ProbePacket::decode(&frame[..cut]), None, "{cut} bytes");
        }
        for (at, byte) in [(12, 0), (14, 0), (18, 5), (19, 5), (19, 0), (42, 0)] {
            let mut frame = frame.clone();
            frame[at] = byte;
            assert_eq!(ProbePacket::decode(&frame), None, "byte {at}");
        }
    }

    proptest! {
        #[test]
        fn decoder_does_not_panic(bytes: Vec<u8>) {
            ProbePacket::decode(&bytes);
            let mut frame = packet("192.0.2.1").encode(macs(), 0);
            frame.truncate(18);
            frame.extend(bytes);
            ProbePacket::decode(&frame);
        }
    }
}
