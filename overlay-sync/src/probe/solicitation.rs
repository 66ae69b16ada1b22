//! Neighbour solicitations, which the kernel of the other host answers without an agent.
//!
//! ```text
//! 6 to | 6 from | 2 type 0x8100 | 2 VLAN 0 | 2 type 0x86dd | 40 IPv6 | 24 solicitation | 8 link-layer address of the sender
//! ```
//!
//! The frame asks for the link-local address of the other host's bridge (RFC 4861, section 4.3). It has a VLAN tag,
//! because a VXLAN device with the flag `proxy` answers or drops untagged solicitations itself. Receivers treat VLAN 0
//! as no VLAN. The sender uses its own link-local address as the source, because solicitations from `::` are answered
//! to a multicast address.

use crate::model::checksum::checksum;
use crate::model::mac::{Mac, link_local};

/// Size of the received part of an advertisement: Ethernet header, IPv6 header, and message without options.
pub(crate) const ADVERTISEMENT_BYTES: usize = 14 + 40 + 24;

/// Protocol number of ICMPv6.
const ICMPV6: u8 = 58;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;

/// Returns a frame that requests the link-local address of `to`.
pub(crate) fn solicitation(to: Mac, from: Mac) -> Vec<u8> {
    let [target, source] = [to, from].map(|mac| link_local(mac.bytes()));
    let mut message = vec![SOLICITATION, 0, 0, 0, 0, 0, 0, 0];
    message.extend(target.octets());
    // Option 1, of 8 bytes: link-layer address of the sender.
    message.extend([1, 1]);
    message.extend(from.bytes());
    let sum = checksum([source.into(), target.into()], ICMPV6, &message);
    message[2..4].copy_from_slice(&sum.to_be_bytes());

    let mut frame = Vec::new();
    frame.extend(to.bytes());
    frame.extend(from.bytes());
    frame.extend([0x81, 0x00, 0, 0, 0x86, 0xdd]);
    // Version 6, length 32, hop limit 255.
    frame.extend([0x60, 0, 0, 0, 0, 32, ICMPV6, 255]);
    frame.extend(source.octets());
    frame.extend(target.octets());
    frame.extend(message);
    frame
}

/// Returns the sender of a neighbour advertisement for its own link-local address, `None` for any other frame.
pub(crate) fn advertiser(frame: &[u8]) -> Option<Mac> {
    let (ethernet, packet) = frame.split_first_chunk::<14>()?;
    let (ip, message) = packet.split_first_chunk::<40>()?;
    let message = message.first_chunk::<24>()?;
    let [_, _, _, _, _, _, a, b, c, d, e, f, 0x86, 0xdd] = *ethernet else {
        return None;
    };
    let sender = [a, b, c, d, e, f];
    let is_answer = ip[6] == ICMPV6 && ip[7] == 255 && message[0] == ADVERTISEMENT;
    let is_own = message[8..] == link_local(sender).octets();
    (is_answer && is_own).then(|| Mac::new(sender).ok())?
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use proptest::prelude::*;

    use super::*;

    fn macs() -> [Mac; 2] {
        [[2, 0, 0, 0, 0, 2], [2, 0, 0, 0, 0, 1]].map(|bytes| Mac::new(bytes).unwrap())
    }

    #[test]
    fn solicitation_has_the_layout_of_rfc_4861() {
        let [to, from] = macs();
        let frame = solicitation(to, from);
        assert_eq!(frame.len(), 18 + 40 + 32);
        let message = &frame[18 + 40..];
        let target: Ipv6Addr = "fe80::ff:fe00:2".parse().unwrap();
        assert_eq!(message[8..24], target.octets());
        assert_eq!(message[26..], from.bytes());
        // The sum of a message with its checksum is 0xffff, whose complement is 0.
        let source: Ipv6Addr = "fe80::ff:fe00:1".parse().unwrap();
        assert_eq!(checksum([source.into(), target.into()], ICMPV6, message), 0);
    }

    #[test]
    fn only_advertisements_of_the_own_address_are_answers() {
        let [host, own] = macs();
        // The answer has the addresses in reverse order, and no VLAN tag.
        let mut frame = solicitation(own, host);
        frame.drain(12..16);
        let message = 14 + 40;
        frame[message] = ADVERTISEMENT;
        frame[message + 8..message + 24].copy_from_slice(&link_local(host.bytes()).octets());
        assert_eq!(advertiser(&frame), Some(host));
        assert_eq!(advertiser(&frame[..ADVERTISEMENT_BYTES]), Some(host));
        assert_eq!(advertiser(&frame[..ADVERTISEMENT_BYTES - 1]), None);
        for (at, value) in [
            (12, 0x08),
            (20, 17),
            (21, 64),
            (message, SOLICITATION),
            (message + 23, 9),
        ] {
            let mut other = frame.clone();
            other[at] = value;
            assert_eq!(advertiser(&other), None, "byte {at}");
        }
    }

    proptest! {
        #[test]
        fn no_frame_panics(frame: Vec<u8>) {
            advertiser(&frame);
        }
    }
}
