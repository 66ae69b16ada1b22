//! The checksum of TCP and ICMPv6 (RFC 1071).

use std::net::IpAddr;

/// Returns the checksum of a message from one address to another.
pub(crate) fn checksum(addresses: [IpAddr; 2], protocol: u8, message: &[u8]) -> u16 {
    let addresses = addresses.map(|ip| match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    });
    let bytes = [&addresses.concat(), message].concat();
    let words = bytes
        .chunks(2)
        .map(|word| u16::from_be_bytes([word[0], *word.get(1).unwrap_or(&0)]));
    let length = u32::try_from(message.len()).expect("a short message");
    let mut sum = words.map(u32::from).sum::<u32>() + length + u32::from(protocol);
    while let carry @ 1.. = sum >> 16 {
        sum = (sum & 0xffff) + carry;
    }
    !u16::try_from(sum).expect("folded above")
}
