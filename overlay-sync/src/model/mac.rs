//! Hardware addresses of endpoints.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::model::vni::Vni;

/// A unicast Ethernet address.
#[derive(Clone, Copy, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(try_from = "[u8; 6]", into = "[u8; 6]")]
pub struct Mac([u8; 6]);

/// Why an address cannot belong to an endpoint.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum MacError {
    /// The text is not six hexadecimal bytes separated by colons.
    #[error("not six hexadecimal bytes separated by colons")]
    Format,
    /// The group bit is set, as in multicast and broadcast addresses.
    #[error("a group address, which no endpoint can have")]
    Group,
    /// All bytes are zero, which the kernel treats as a wildcard.
    #[error("all zeros, which the kernel treats as a wildcard")]
    Zero,
}

impl Mac {
    /// Checks the bytes of an address.
    pub fn new(bytes: [u8; 6]) -> Result<Self, MacError> {
        match bytes {
            [0, 0, 0, 0, 0, 0] => Err(MacError::Zero),
            [first, ..] if first & 1 == 1 => Err(MacError::Group),
            _ => Ok(Self(bytes)),
        }
    }

    /// Returns the address of a segment's bridge on a host. Each host has a different address, which all hosts can
    /// compute.
    #[must_use]
    pub(crate) fn of_bridge(vni: Vni, host: IpAddr) -> Self {
        let hash = Sha256::digest(format!("{} {host}", vni.number()));
        // Locally administered (IEEE Std 802, 8.4).
        Self([0x02, hash[0], hash[1], hash[2], hash[3], hash[4]])
    }

    /// Returns the address of an endpoint, as Docker derives it: `02:42` followed by the IPv4 address. Of an IPv6
    /// address, the last four bytes are used.
    #[must_use]
    pub fn of_endpoint(ip: IpAddr) -> Self {
        let [a, b, c, d] = match ip {
            IpAddr::V4(ip) => ip.octets(),
            IpAddr::V6(ip) => ip.octets().last_chunk().copied().unwrap_or_default(),
        };
        Self([0x02, 0x42, a, b, c, d])
    }

    /// Returns the bytes in transmission order.
    #[must_use]
    pub fn bytes(self) -> [u8; 6] {
        self.0
    }
}

/// Cache for [`Mac::of_bridge`], because each probe needs two of these hashes.
#[derive(Debug, Default)]
pub(crate) struct BridgeMacs(BTreeMap<(Vni, IpAddr), Mac>);

impl BridgeMacs {
    pub(crate) fn get(&mut self, vni: Vni, host: IpAddr) -> Mac {
        *self
            .0
            .entry((vni, host))
            .or_insert_with(|| Mac::of_bridge(vni, host))
    }

    pub(crate) fn retain(&mut self, is_kept: impl Fn(&IpAddr) -> bool) {
        self.0.retain(|(_, host), _| is_kept(host));
    }
}

impl TryFrom<[u8; 6]> for Mac {
    type Error = MacError;

    fn try_from(bytes: [u8; 6]) -> Result<Self, MacError> {
        Self::new(bytes)
    }
}

impl From<Mac> for [u8; 6] {
    fn from(mac: Mac) -> Self {
        mac.0
    }
}

/// Returns the link-local address that the kernel derives from a hardware address (RFC 4291, appendix A).
pub(crate) fn link_local([a, b, c, d, e, f]: [u8; 6]) -> Ipv6Addr {
    let interface = [a ^ 2, b, c, 0xff, 0xfe, d, e, f];
    Ipv6Addr::from_bits(0xfe80 << 112 | u128::from(u64::from_be_bytes(interface)))
}

impl FromStr for Mac {
    type Err = MacError;

    fn from_str(text: &str) -> Result<Self, MacError> {
        let mut bytes = [0; 6];
        let mut parts = text.split(':');
        for byte in &mut bytes {
            let part = parts.next().filter(|part| part.len() == 2);
            let digits = part.filter(|part| part.bytes().all(|digit| digit.is_ascii_hexdigit()));
            let value = digits.and_then(|part| u8::from_str_radix(part, 16).ok());
            *byte = value.ok_or(MacError::Format)?;
        }
        match parts.next() {
            None => Self::new(bytes),
            Some(_) => Err(MacError::Format),
        }
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

impl fmt::Debug for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_round_trips_through_text() {
        let mac: Mac = "02:42:0A:00:01:ff".parse().unwrap();
        assert_eq!(mac.to_string(), "02:42:0a:00:01:ff");
        assert_eq!(mac.bytes(), [2, 0x42, 10, 0, 1, 255]);
    }

    #[test]
    fn address_of_an_endpoint_is_that_of_docker() {
        for ip in ["10.0.1.5", "fd00::a00:105"] {
            let mac = Mac::of_endpoint(ip.parse().unwrap());
            assert_eq!(mac.to_string(), "02:42:0a:00:01:05");
        }
    }

    #[test]
    fn invalid_addresses_are_refused() {
        for (text, error) in [
            ("", MacError::Format),
            ("02:42:0a:00:01", MacError::Format),
            ("02:42:0a:00:01:02:03", MacError::Format),
            ("2:42:0a:00:01:02", MacError::Format),
            ("+2:42:0a:00:01:02", MacError::Format),
            ("0242.0a00.0102", MacError::Format),
            ("03:42:0a:00:01:02", MacError::Group),
            ("ff:ff:ff:ff:ff:ff", MacError::Group),
            ("00:00:00:00:00:00", MacError::Zero),
        ] {
            assert_eq!(text.parse::<Mac>(), Err(error), "{text}");
        }
    }
}
