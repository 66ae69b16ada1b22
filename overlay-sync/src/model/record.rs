//! Records of Docker's tables: `overlay_peer_table` locates endpoints, `endpoint_table` assigns them to services.
//!
//! Fields and numbers are those of libnetwork's `overlay.proto` and `agent.proto`. Any node may write anything into
//! these tables, so each field is checked, and an error names the invalid one.

use std::net::IpAddr;

use ipnet::IpNet;
use prost::Message;

use crate::model::mac::{Mac, MacError};

mod endpoint;

pub use endpoint::Rootless;
pub use endpoint::{
    EndpointMessage, EndpointRecord, EndpointRecordError, PortConfig, PortMessage, Protocol,
};

/// Table of the endpoints' locations.
pub const PEER_TABLE: &str = "overlay_peer_table";

/// Table of the endpoints' services.
pub const ENDPOINT_TABLE: &str = "endpoint_table";

/// Separator in the keys of [`ENDPOINT_TABLE`]. An endpoint has one record per service. The key of each further record
/// is the key of the first record, this separator, and a number.
pub const FURTHER: char = '+';

/// Returns the key of an endpoint's first record, given the key of any of its records.
#[must_use]
pub fn first_key(key: &str) -> &str {
    key.split_once(FURTHER).map_or(key, |(first, _)| first)
}

/// Location of an endpoint.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct PeerRecord {
    /// The endpoint's address, with the prefix length of its subnet.
    pub endpoint: IpNet,
    /// The endpoint's hardware address.
    pub mac: Mac,
    /// Tunnel endpoint of its host.
    pub vtep: IpAddr,
    /// Number of times that the endpoint's addresses were taken over on request. If several records have one address,
    /// the record with the largest number wins.
    pub moves: u32,
}

/// Why a value is not a valid record.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum RecordError {
    /// The value is not the protobuf message of the table.
    #[error("not a record of this table")]
    Message,
    /// The endpoint's address is not an address with a prefix length.
    #[error("endpoint address {0:?} is not an address with a prefix length, as in 10.0.1.5/24")]
    Cidr(String),
    /// No endpoint can have this address.
    #[error("endpoint address {0} is {1}")]
    Endpoint(IpAddr, &'static str),
    /// The hardware address is invalid.
    #[error("endpoint MAC {text:?}: {reason}")]
    Mac {
        /// The text in the record.
        text: String,
        /// The reason.
        reason: MacError,
    },
    /// The tunnel endpoint is not an IP address.
    #[error("tunnel endpoint {0:?} is not an address")]
    Vtep(String),
    /// No host can have this tunnel endpoint.
    #[error("tunnel endpoint {0} is {1}")]
    Host(IpAddr, &'static str),
}

/// `PeerRecord` of `overlay.proto`, with unchecked fields.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct PeerMessage {
    /// The endpoint's address, with the prefix length of its subnet.
    #[prost(string, tag = "1")]
    pub endpoint_ip: String,
    /// The endpoint's hardware address.
    #[prost(string, tag = "2")]
    pub endpoint_mac: String,
    /// Tunnel endpoint of its host.
    #[prost(string, tag = "3")]
    pub tunnel_endpoint_ip: String,
    /// Number of takeovers. Docker has no such field and ignores it.
    #[prost(uint32, tag = "100")]
    pub moves: u32,
}

impl PeerRecord {
    /// Decodes a value of [`PEER_TABLE`]. IPv4-mapped IPv6 addresses become IPv4 addresses.
    pub fn decode(value: &[u8]) -> Result<Self, RecordError> {
        crate::model::work::count_decoded();
        let message = PeerMessage::decode(value).map_err(|_| RecordError::Message)?;
        let text = &message.endpoint_ip;
        let endpoint = cidr(text).ok_or_else(|| RecordError::Cidr(truncated(text)))?;
        if let Some(what) = unusable_reason(endpoint.addr()) {
            return Err(RecordError::Endpoint(endpoint.addr(), what));
        }
        let text = &message.endpoint_mac;
        let mac = text.parse().map_err(|reason| RecordError::Mac {
            text: truncated(text),
            reason,
        })?;
        let text = &message.tunnel_endpoint_ip;
        let vtep: IpAddr = text
            .parse()
            .map_err(|_| RecordError::Vtep(truncated(text)))?;
        let vtep = vtep.to_canonical();
        match unusable_reason(vtep).or_else(|| unreachable_reason(vtep)) {
            Some(what) => Err(RecordError::Host(vtep, what)),
            None => Ok(Self {
                endpoint,
                mac,
                vtep,
                moves: message.moves,
            }),
        }
    }

    /// Encodes a value of [`PEER_TABLE`].
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let message = PeerMessage {
            endpoint_ip: self.endpoint.to_string(),
            endpoint_mac: self.mac.to_string(),
            tunnel_endpoint_ip: self.vtep.to_string(),
            moves: self.moves,
        };
        message.encode_to_vec()
    }

    /// Encodes a value of [`PEER_TABLE`], followed by the extra fields of an isolated network.
    #[must_use]
    pub fn encode_with(&self, access: Option<&impl Message>) -> Vec<u8> {
        let further = access.map(Message::encode_to_vec);
        [self.encode(), further.unwrap_or_default()].concat()
    }
}

/// Parses an address with a prefix length. As in Go, leading zeros are refused, because some parsers read them as
/// octal. An IPv4-mapped IPv6 address becomes an IPv4 address, and its prefix length shrinks by 96.
pub fn cidr(text: &str) -> Option<IpNet> {
    let (ip, prefix) = text.split_once('/')?;
    let is_number = prefix.bytes().all(|digit| digit.is_ascii_digit());
    if !is_number || (prefix.len() > 1 && prefix.starts_with('0')) {
        return None;
    }
    let (ip, prefix): (IpAddr, u8) = (ip.parse().ok()?, prefix.parse().ok()?);
    let plain = ip.to_canonical();
    let is_plain = plain == ip;
    let prefix = if is_plain {
        prefix
    } else {
        prefix.checked_sub(96)?
    };
    IpNet::new(plain, prefix).ok()
}

/// Returns why neither an endpoint nor a host can have an address; `None` if they can.
pub(crate) fn unusable_reason(ip: IpAddr) -> Option<&'static str> {
    if ip.is_unspecified() {
        Some("the unspecified address")
    } else if ip.is_multicast() {
        Some("a group address")
    } else if ip.is_loopback() {
        Some("a loopback address")
    } else if ip == IpAddr::from([255, 255, 255, 255]) {
        Some("the broadcast address")
    } else if matches!(ip, IpAddr::V4(ip) if ip.octets()[0] == 0) {
        Some("in 0.0.0.0/8, which reaches no host")
    } else {
        None
    }
}

/// Returns why an address is not enough to reach a host; `None` if it is enough.
fn unreachable_reason(ip: IpAddr) -> Option<&'static str> {
    let is_of_link = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    is_of_link.then_some("a link-local address without its link")
}

/// Limit on the text that an error quotes, in characters.
const QUOTED_MAX: usize = 64;

/// Truncates untrusted text.
fn truncated(text: &str) -> String {
    match text.char_indices().nth(QUOTED_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decoded(ip: &str, mac: &str, vtep: &str) -> Result<PeerRecord, RecordError> {
        let message = PeerMessage {
            endpoint_ip: ip.into(),
            endpoint_mac: mac.into(),
            tunnel_endpoint_ip: vtep.into(),
            moves: 0,
        };
        PeerRecord::decode(&message.encode_to_vec())
    }

    const MAC: &str = "02:42:0a:00:01:04";
    const VTEP: &str = "192.168.77.12";

    #[test]
    fn docker_record_round_trips() {
        // Captured from a Docker engine.
        let bytes = b"\x0a\x0b10.0.1.4/24\x12\x1102:42:0a:00:01:04\x1a\x0d192.168.77.12";
        let record = PeerRecord::decode(bytes).unwrap();
        assert_eq!(record.endpoint.to_string(), "10.0.1.4/24");
        assert_eq!(record.mac.to_string(), MAC);
        assert_eq!(record.vtep.to_string(), VTEP);
        assert_eq!(record.encode(), bytes);
    }

    #[test]
    fn invalid_endpoint_address_is_reported() {
        for text in [
            "",
            "10.0.1.4",
            "10.0.1.4/",
            "10.0.1.4/33",
            "10.0.1.4/+24",
            "10.0.1.4/024",
            "010.0.1.4/24",
            "10.0.1.4/24/24",
            " 10.0.1.4/24",
            "fd00::1/129",
            "fe80::1%eth0/64",
            // The prefix covers more than the IPv4 part.
            "::ffff:10.0.1.4/64",
        ] {
            let error = format!(
                "endpoint address {text:?} is not an address with a prefix length, as in 10.0.1.5/24"
            );
            assert_eq!(decoded(text, MAC, VTEP).unwrap_err().to_string(), error);
        }
        for (text, what) in [
            ("0.0.0.0/0", "the unspecified address"),
            ("0.0.0.4/24", "in 0.0.0.0/8, which reaches no host"),
            ("::/64", "the unspecified address"),
            ("224.0.0.1/4", "a group address"),
            ("127.0.0.1/8", "a loopback address"),
            ("::ffff:127.0.0.1/120", "a loopback address"),
            ("255.255.255.255/8", "the broadcast address"),
        ] {
            let ip = cidr(text).unwrap().addr();
            let error = format!("endpoint address {ip} is {what}");
            assert_eq!(decoded(text, MAC, VTEP).unwrap_err().to_string(), error);
        }
    }

    #[test]
    fn invalid_mac_is_reported() {
        for (text, what) in [
            ("", "not six hexadecimal bytes separated by colons"),
            (
                "x\n\u{202e}",
                "not six hexadecimal bytes separated by colons",
            ),
            (
                "ff:ff:ff:ff:ff:ff",
                "a group address, which no endpoint can have",
            ),
            (
                "00:00:00:00:00:00",
                "all zeros, which the kernel treats as a wildcard",
            ),
        ] {
            let refused = decoded("10.0.1.4/24", text, VTEP).unwrap_err().to_string();
            assert_eq!(refused, format!("endpoint MAC {text:?}: {what}"));
            assert!(!refused.contains(['\n', '\u{202e}']));
        }
    }

    #[test]
    fn invalid_tunnel_endpoint_is_reported() {
        for text in ["", "host", "192.0.2.1/24", "192.0.2.1:4789", "192.000.2.1"] {
            let refused = decoded("10.0.1.4/24", MAC, text).unwrap_err();
            let error = format!("tunnel endpoint {text:?} is not an address");
            assert_eq!(refused.to_string(), error);
        }
        for (text, what) in [
            ("::", "the unspecified address"),
            ("::ffff:0.0.0.0", "the unspecified address"),
            ("ff02::1", "a group address"),
            ("127.0.0.1", "a loopback address"),
            ("255.255.255.255", "the broadcast address"),
            ("fe80::1", "a link-local address without its link"),
        ] {
            let refused = decoded("10.0.1.4/24", MAC, text).unwrap_err();
            let ip = text.parse::<IpAddr>().unwrap().to_canonical();
            let error = format!("tunnel endpoint {ip} is {what}");
            assert_eq!(refused.to_string(), error);
        }
    }

    #[test]
    fn errors_quote_limited_text() {
        for bytes in [&b"\xff"[..], b"\x0a\x02\xff\xfe", b"\x0a\x7f"] {
            assert_eq!(PeerRecord::decode(bytes), Err(RecordError::Message));
        }
        let long = "\u{1b}".repeat(10_000);
        for (ip, mac, vtep) in [
            (&*long, MAC, VTEP),
            ("10.0.1.4/24", &long, VTEP),
            ("10.0.1.4/24", MAC, &long),
        ] {
            let refused = decoded(ip, mac, vtep).unwrap_err().to_string();
            assert!(refused.len() < 600, "{refused}");
        }
    }

    #[test]
    fn ipv4_mapped_addresses_become_ipv4() {
        let record = decoded("::ffff:10.0.1.4/120", MAC, "::ffff:192.168.77.12").unwrap();
        assert_eq!(record.endpoint.to_string(), "10.0.1.4/24");
        assert_eq!(record.vtep.to_string(), VTEP);
    }

    proptest! {
        #[test]
        fn any_bytes_are_decoded_or_refused(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(record) = PeerRecord::decode(&bytes) {
                prop_assert_eq!(PeerRecord::decode(&record.encode()), Ok(record));
            }
        }

        #[test]
        fn any_texts_are_decoded_or_refused(ip in "[0-9a-f.:/]{0,20}", mac in "[0-9a-f]{2}(:[0-9a-f]{2}){5}", vtep in "[0-9.:f]{0,16}") {
            if let Ok(record) = decoded(&ip, &mac, &vtep) {
                prop_assert_eq!(PeerRecord::decode(&record.encode()), Ok(record));
            }
        }
    }
}
