//! The checksum of TCP and ICMP (RFC 1071).

use std::net::IpAddr;

/// Returns the checksum of a message, including the pseudo-header with its source and destination addresses.
pub(crate) fn checksum(addresses: [IpAddr; 2], protocol: u8, message: &[u8]) -> u16 {
    let addresses = addresses.map(|ip| match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    });
    let length = u16::try_from(message.len()).expect("a short message");
    let header = [length.to_be_bytes(), [0, protocol]].concat();
    plain_checksum(&[&addresses.concat(), &header, message].concat())
}

/// Returns the checksum of some bytes, without a pseudo-header.
pub(crate) fn plain_checksum(bytes: &[u8]) -> u16 {
    !wireguard_process::checksum::sum(bytes)
}
