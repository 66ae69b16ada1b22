//! Configuration of an overlay network: its segments with their subnets, and its MTU.
//!
//! The same JSON is the value of the table `networks` and the configuration of an agent. Example: `{"segments":
//! [{"vni": 4097, "subnets": ["10.0.1.0/24", "fd00:1::/64"]}], "mtu": 1400}`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use crate::model::record::{cidr, unusable_reason};
use crate::model::scheduler::{Forwarding, Scheduler};
use crate::model::underlay::{Underlay, overhead};
use crate::model::vni::Vni;

/// Limit on the subnets of a network, so that no table value can keep a host busy creating devices.
pub(crate) const SUBNETS_MAX: usize = 1_024;

/// Limit on the text of a JSON error, in characters; the JSON is untrusted.
const JSON_ERROR_MAX: usize = 200;

/// Smallest MTU of IPv4, in bytes (RFC 791).
const MTU_MIN: u32 = 68;
/// Smallest MTU of IPv6, in bytes (RFC 8200, section 5).
const MTU_MIN_V6: u32 = 1_280;
/// Largest value of the IP length field, in bytes.
const MTU_MAX: u32 = 65_535;

/// Encapsulation overhead in bytes: Ethernet 14, VXLAN 8, UDP 8 and IPv4 20 (RFC 7348, section 5).
const OVERHEAD_V4: u32 = 50;
/// Encapsulation overhead in bytes with an IPv6 header, which has 40 bytes.
const OVERHEAD_V6: u32 = 70;

/// Configuration of an overlay network.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct NetworkConfig {
    /// The network's segments, each a VXLAN device and a bridge. Containers of different segments reach each other
    /// through a gateway.
    pub segments: Vec<SegmentConfig>,
    /// MTU of the containers, in bytes. Default: the MTU of the underlay minus the encapsulation overhead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// Encrypts packets between hosts.
    #[serde(default)]
    pub encrypted: bool,
    /// Load balancing of its services.
    #[serde(default, skip_serializing_if = "ServicesConfig::is_default")]
    pub services: ServicesConfig,
    /// Opens the published ports in the records of its services on every host.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ingress: bool,
}

/// Load balancing of a network's services.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct ServicesConfig {
    /// Scheduler: `rr` round robin, `sh` by source address, `lc` least connections (IPVS only). Default `rr`.
    #[serde(default)]
    pub scheduler: Scheduler,
    /// `nat`: endpoints see the balancer's address and answer through it; they need no configuration. `direct` (IPVS
    /// only): they see the client's address and answer it directly, and each needs the VIP on its loopback device.
    /// Default `nat`.
    #[serde(default)]
    pub forwarding: Forwarding,
}

impl ServicesConfig {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// One segment of an overlay network.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct SegmentConfig {
    /// VXLAN network identifier, unique among all VXLAN devices of a host.
    pub vni: Vni,
    /// The segment's subnets, for instance one of IPv4 and one of IPv6.
    #[serde(deserialize_with = "deserialize_nets")]
    pub subnets: Vec<IpNet>,
    /// Addresses of the bridge, with the prefix length of their subnet. By default the first address of each subnet.
    #[serde(
        default,
        deserialize_with = "deserialize_optional_nets",
        skip_serializing_if = "Option::is_none"
    )]
    pub gateways: Option<Vec<IpNet>>,
}

/// Why a configuration cannot be used.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum NetworkConfigError {
    /// The text is not valid JSON, or has unknown fields.
    #[error("{0}")]
    Json(String),
    /// There is no segment.
    #[error("a network needs at least one segment")]
    NoSegment,
    /// A segment has no subnet.
    #[error("the segment with VNI {0} needs at least one subnet")]
    NoSubnet(u32),
    /// The network has more than `SUBNETS_MAX` subnets.
    #[error("a network has at most {SUBNETS_MAX} subnets")]
    TooManySubnets,
    /// Two segments have the same VNI.
    #[error("VNI {0} is used twice")]
    DuplicateVni(u32),
    /// Two subnets overlap.
    #[error("subnets {0} and {1} overlap")]
    Overlap(IpNet, IpNet),
    /// A subnet is too small for endpoints.
    #[error("subnet {0} is too small for endpoints")]
    SubnetTooSmall(IpNet),
    /// A subnet has addresses that no endpoint can have.
    #[error("subnet {0} is unusable: {1} is {2}")]
    Unusable(IpNet, IpAddr, &'static str),
    /// A gateway has a reserved address.
    #[error("gateway {0} is {1}")]
    Reserved(IpNet, &'static str),
    /// A gateway is in no subnet of its segment, or has another prefix length.
    #[error("gateway {0} is in no subnet of its segment; it needs the prefix length of its subnet")]
    Gateway(IpNet),
    /// The MTU is out of range.
    #[error("MTU {mtu} is not between {min} and {max}")]
    Mtu {
        /// The configured MTU.
        mtu: u32,
        /// The minimum, which is larger with IPv6 subnets.
        min: u32,
        /// The maximum.
        max: u32,
    },
}

impl<'de> Deserialize<'de> for Vni {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let number = u32::deserialize(deserializer)?;
        Self::new(number).ok_or_else(|| {
            let min = Self::MIN;
            let max = Self::MAX;
            D::Error::custom(format!("VNI {number} is not between {min} and {max}"))
        })
    }
}

/// A subnet or a gateway, parsed like the addresses in records.
struct Net(IpNet);

impl<'de> Deserialize<'de> for Net {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let net = cidr(&text).map(Self);
        net.ok_or_else(|| {
            D::Error::custom(format!(
                "{text:?} is not an address with a prefix length, as in 10.0.1.0/24"
            ))
        })
    }
}

fn deserialize_nets<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<IpNet>, D::Error> {
    let nets = Vec::<Net>::deserialize(deserializer)?;
    Ok(nets.into_iter().map(|net| net.0).collect())
}

fn deserialize_optional_nets<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Vec<IpNet>>, D::Error> {
    deserialize_nets(deserializer).map(Some)
}

impl NetworkConfig {
    /// Parses and checks a configuration.
    pub fn from_json(text: &[u8]) -> Result<Self, NetworkConfigError> {
        let parsed: Self = serde_json::from_slice(text)
            .map_err(|error| NetworkConfigError::Json(shorten_error(&error)))?;
        parsed.check()
    }

    /// Returns the configuration as JSON.
    #[must_use]
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("texts and numbers are JSON")
    }

    /// Checks the rules that the types do not enforce.
    pub fn check(self) -> Result<Self, NetworkConfigError> {
        if self.segments.is_empty() {
            return Err(NetworkConfigError::NoSegment);
        }
        let mut vnis = BTreeSet::new();
        let mut subnets: Vec<IpNet> = Vec::new();
        for segment in &self.segments {
            let vni = segment.vni.number();
            if !vnis.insert(vni) {
                return Err(NetworkConfigError::DuplicateVni(vni));
            }
            if segment.subnets.is_empty() {
                return Err(NetworkConfigError::NoSubnet(vni));
            }
            for subnet in &segment.subnets {
                check_subnet(subnet, &subnets)?;
                subnets.push(*subnet);
            }
            for gateway in segment.gateways.iter().flatten() {
                segment.check_gateway(gateway)?;
            }
        }
        self.check_mtu()
    }

    fn check_mtu(self) -> Result<Self, NetworkConfigError> {
        let min = self.mtu_min();
        let max = MTU_MAX;
        match self.mtu {
            Some(mtu) if !(min..=max).contains(&mtu) => {
                Err(NetworkConfigError::Mtu { mtu, min, max })
            }
            _ => Ok(self),
        }
    }

    /// Returns the MTU of the network's devices, in bytes.
    pub(crate) fn effective_mtu(&self, underlay: &Underlay) -> u32 {
        self.mtu.unwrap_or_else(|| self.available_mtu(underlay))
    }

    /// Returns the largest MTU that an underlay allows, in bytes.
    pub(crate) fn available_mtu(&self, underlay: &Underlay) -> u32 {
        let is_v6 = underlay.local.is_ipv6();
        let encryption = self.encrypted.then(|| overhead(is_v6));
        overlay_mtu(underlay.mtu, is_v6, encryption.unwrap_or_default())
    }

    /// Returns the smallest allowed MTU, in bytes.
    pub(crate) fn mtu_min(&self) -> u32 {
        if self.subnets().any(|subnet| subnet.addr().is_ipv6()) {
            MTU_MIN_V6
        } else {
            MTU_MIN
        }
    }

    /// Returns all subnets.
    pub(crate) fn subnets(&self) -> impl Iterator<Item = &IpNet> {
        self.segments.iter().flat_map(|segment| &segment.subnets)
    }

    /// Returns each subnet without host bits, with the VNI of its segment.
    pub(crate) fn subnets_with_vni(&self) -> impl Iterator<Item = (IpNet, Vni)> {
        self.segments.iter().flat_map(|segment| {
            let subnets = segment.subnets.iter();
            subnets.map(|subnet| (subnet.trunc(), segment.vni))
        })
    }

    /// Returns the subnet that contains an address, with the VNI of its segment.
    pub(crate) fn subnet_of(&self, ip: IpAddr) -> Option<(IpNet, Vni)> {
        self.subnets_with_vni()
            .find(|(subnet, _)| subnet.contains(&ip))
    }

    /// Returns the purpose of an address that a segment reserves.
    pub(crate) fn reserved(&self, ip: IpAddr) -> Option<&'static str> {
        self.segments
            .iter()
            .find_map(|segment| segment.reserved(ip))
    }

    /// Returns the segment of an endpoint's address. As in Docker, a subnet of the segment must contain the address and
    /// have the same prefix length.
    #[must_use]
    pub(crate) fn segment_of(&self, endpoint: IpNet) -> Option<&SegmentConfig> {
        self.segments
            .iter()
            .find(|segment| segment.contains(&endpoint))
    }

    /// Returns an address with the prefix length of its subnet, `None` if no subnet of the segment contains it.
    #[must_use]
    pub(crate) fn with_prefix(&self, vni: Vni, ip: IpAddr) -> Option<IpNet> {
        let segment = self.segments.iter().find(|segment| segment.vni == vni)?;
        let subnet = segment.subnets.iter().find(|subnet| subnet.contains(&ip))?;
        IpNet::new(ip, subnet.prefix_len()).ok()
    }
}

impl SegmentConfig {
    fn contains(&self, endpoint: &IpNet) -> bool {
        let mut subnets = self.subnets.iter();
        subnets.any(|subnet| {
            subnet.prefix_len() == endpoint.prefix_len() && subnet.contains(&endpoint.addr())
        })
    }

    fn check_gateway(&self, gateway: &IpNet) -> Result<(), NetworkConfigError> {
        if !self.contains(gateway) {
            return Err(NetworkConfigError::Gateway(*gateway));
        }
        match self.boundary_reason(gateway.addr()) {
            Some(what) => Err(NetworkConfigError::Reserved(*gateway, what)),
            None => Ok(()),
        }
    }

    /// Returns the addresses of the bridge.
    #[must_use]
    pub fn gateways(&self) -> BTreeSet<IpNet> {
        match &self.gateways {
            Some(gateways) => gateways.iter().copied().collect(),
            None => self.subnets.iter().filter_map(first_address).collect(),
        }
    }

    /// Returns why no endpoint of this segment can have an address; `None` if one can.
    pub(crate) fn reserved(&self, ip: IpAddr) -> Option<&'static str> {
        let is_gateway = match &self.gateways {
            Some(gateways) => gateways.iter().any(|gateway| gateway.addr() == ip),
            None => {
                let mut firsts = self.subnets.iter().filter_map(first_address);
                firsts.any(|gateway| gateway.addr() == ip)
            }
        };
        match is_gateway {
            true => Some("the address of the gateway"),
            false => self.boundary_reason(ip),
        }
    }

    /// Returns a description if an address is the network or broadcast address of its subnet; `None` otherwise.
    fn boundary_reason(&self, ip: IpAddr) -> Option<&'static str> {
        let subnet = self.subnets.iter().find(|subnet| subnet.contains(&ip))?;
        if ip == subnet.network() {
            Some("the network address of the subnet")
        } else if ip.is_ipv4() && ip == subnet.broadcast() {
            Some("the broadcast address of the subnet")
        } else {
            None
        }
    }
}

fn check_subnet(subnet: &IpNet, others: &[IpNet]) -> Result<(), NetworkConfigError> {
    if others.len() == SUBNETS_MAX {
        return Err(NetworkConfigError::TooManySubnets);
    }
    if subnet.prefix_len() + 2 > subnet.max_prefix_len() {
        return Err(NetworkConfigError::SubnetTooSmall(*subnet));
    }
    let first = subnet.network();
    if let Some(what) = unusable_reason(first) {
        return Err(NetworkConfigError::Unusable(*subnet, first, what));
    }
    match others.iter().find(|other| overlap(other, subnet)) {
        Some(other) => Err(NetworkConfigError::Overlap(*other, *subnet)),
        None => Ok(()),
    }
}

/// Returns the first address after the network address.
fn first_address(subnet: &IpNet) -> Option<IpNet> {
    let first = match subnet.network() {
        IpAddr::V4(ip) => IpAddr::V4((ip.to_bits() + 1).into()),
        IpAddr::V6(ip) => IpAddr::V6((ip.to_bits() + 1).into()),
    };
    IpNet::new(first, subnet.prefix_len()).ok()
}

fn overlap(one: &IpNet, two: &IpNet) -> bool {
    one.contains(&two.network()) || two.contains(&one.network())
}

/// Returns the MTU that an underlay leaves for the overlay, in bytes. `encryption` is the overhead of encryption.
#[must_use]
pub fn overlay_mtu(underlay_mtu: u32, is_v6: bool, encryption: u32) -> u32 {
    let overhead = if is_v6 { OVERHEAD_V6 } else { OVERHEAD_V4 };
    underlay_mtu.saturating_sub(overhead.saturating_add(encryption))
}

/// Shortens a JSON error to one line of printable characters.
fn shorten_error(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let mut chars = text.chars();
    // Quotes and backslashes stay as they are; invisible characters are escaped.
    let shown = chars.by_ref().take(JSON_ERROR_MAX).map(|char| match char {
        '"' | '\'' | '\\' => char.to_string(),
        _ => char.escape_debug().to_string(),
    });
    shown.collect::<String>() + chars.next().map_or("", |_| "...")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(text: &str) -> Result<NetworkConfig, NetworkConfigError> {
        NetworkConfig::from_json(text.as_bytes())
    }

    #[test]
    fn config_round_trips_through_json() {
        let text = r#"{"segments":[{"vni":4097,"subnets":["10.0.1.0/24","fd00:1::/64"]}],"mtu":1400,"encrypted":false}"#;
        let config = parse(text).unwrap();
        assert_eq!(String::from_utf8(config.to_json()).unwrap(), text);
        let gateways: Vec<String> = config.segments[0]
            .gateways()
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(gateways, ["10.0.1.1/24", "fd00:1::1/64"]);
    }

    fn check(cases: &[(&str, &str)]) {
        for (text, error) in cases {
            assert_eq!(parse(text).unwrap_err().to_string(), *error);
        }
    }

    #[test]
    fn invalid_json_is_refused_with_its_position() {
        check(&[
            ("{}", "missing field `segments` at line 1 column 2"),
            (
                r#"{"segments":[],"mut":1}"#,
                "unknown field `mut`, expected one of `segments`, `mtu`, `encrypted`, `services`, `ingress` at line 1 column 20",
            ),
            (
                r#"{"segments":[{"vni":1,"subnets":[]}]}"#,
                "VNI 1 is not between 4096 and 16777215 at line 1 column 21",
            ),
            (
                r#"{"segments":[{"vni":16777216,"subnets":[]}]}"#,
                "VNI 16777216 is not between 4096 and 16777215 at line 1 column 28",
            ),
            (
                r#"{"segments":[{"vni":4096,"subnets":["10.0.0.0"]}]}"#,
                "\"10.0.0.0\" is not an address with a prefix length, as in 10.0.1.0/24 at line 1 column 47",
            ),
            (
                r#"{"segments":[{"vni":4096,"subnets":["010.0.0.0/24"]}]}"#,
                "\"010.0.0.0/24\" is not an address with a prefix length, as in 10.0.1.0/24 at line 1 column 51",
            ),
            (
                r#"{"segments":[{"vni":4096,"subnets":["10.0.0.0/24"],"gateway":[]}]}"#,
                "unknown field `gateway`, expected one of `vni`, `subnets`, `gateways` at line 1 column 60",
            ),
        ]);
    }

    #[test]
    fn invalid_configs_are_refused_with_a_reason() {
        check(&[
            (r#"{"segments":[]}"#, "a network needs at least one segment"),
            (
                r#"{"segments":[{"vni":4096,"subnets":[]}]}"#,
                "the segment with VNI 4096 needs at least one subnet",
            ),
            (
                r#"{"segments":[{"vni":4096,"subnets":["10.0.0.0/0"]}]}"#,
                "subnet 10.0.0.0/0 is unusable: 0.0.0.0 is the unspecified address",
            ),
            (
                r#"{"segments":[{"vni":4096,"subnets":["ff05::/64"]}]}"#,
                "subnet ff05::/64 is unusable: ff05:: is a group address",
            ),
            (
                r#"{"segments":[{"vni":4096,"subnets":["10.0.0.0/24"],"gateways":["10.0.0.0/24"]}]}"#,
                "gateway 10.0.0.0/24 is the network address of the subnet",
            ),
            (
                r#"{"segments":[{"vni":4096,"subnets":["10.0.0.0/24"],"gateways":["10.0.0.255/24"]}]}"#,
                "gateway 10.0.0.255/24 is the broadcast address of the subnet",
            ),
            (
                r#"{"segments":[{"vni":4096,"subnets":["10.0.0.0/31"]}]}"#,
                "subnet 10.0.0.0/31 is too small for endpoints",
            ),
            (
                r#"{"segments":[{"vni":4096,"subnets":["10.0.0.0/24","10.0.0.128/25"]}]}"#,
                "subnets 10.0.0.0/24 and 10.0.0.128/25 overlap",
            ),
            (
                r#"{"segments":[{"vni":4096,"subnets":["10.0.0.0/24"]},{"vni":4096,"subnets":["10.0.1.0/24"]}]}"#,
                "VNI 4096 is used twice",
            ),
            (
                r#"{"segments":[{"vni":4096,"subnets":["10.0.0.0/24"],"gateways":["10.0.0.1/16"]}]}"#,
                "gateway 10.0.0.1/16 is in no subnet of its segment; it needs the prefix length of its subnet",
            ),
            (
                r#"{"segments":[{"vni":4096,"subnets":["10.0.0.0/24"]}],"mtu":67}"#,
                "MTU 67 is not between 68 and 65535",
            ),
            (
                r#"{"segments":[{"vni":4096,"subnets":["fd00::/64"]}],"mtu":1279}"#,
                "MTU 1279 is not between 1280 and 65535",
            ),
        ]);
    }

    #[test]
    fn json_error_is_one_short_line() {
        let text = format!("{{\"\u{202e}\\n{}\":1}}", "x".repeat(9_999));
        let message = parse(&text).unwrap_err().to_string();
        assert!(
            message.starts_with("unknown field `\\u{202e}\\nxxx"),
            "{message}"
        );
        assert!(message.len() < 300);
    }

    #[test]
    fn gateways_can_be_omitted_or_replaced() {
        let of = |gateways: &str| {
            let text = format!(
                r#"{{"segments":[{{"vni":4096,"subnets":["10.0.0.0/24"],"gateways":{gateways}}}]}}"#
            );
            let config = parse(&text).unwrap();
            assert_eq!(
                NetworkConfig::from_json(&config.to_json()),
                Ok(config.clone())
            );
            let gateways = config.segments[0].gateways();
            gateways.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(of("[]"), [""; 0]);
        assert_eq!(of(r#"["10.0.0.254/24"]"#), ["10.0.0.254/24"]);
    }

    #[test]
    fn number_of_subnets_is_limited() {
        let config = |count: usize| {
            let subnets: Vec<String> = (0..count)
                .map(|at| format!("\"10.{}.{}.0/24\"", at / 256, at % 256))
                .collect();
            let subnets = subnets.join(",");
            parse(&format!(
                r#"{{"segments":[{{"vni":4096,"subnets":[{subnets}]}}]}}"#
            ))
        };
        assert!(config(SUBNETS_MAX).is_ok());
        let refused = config(SUBNETS_MAX + 1);
        assert_eq!(refused, Err(NetworkConfigError::TooManySubnets));
    }

    #[test]
    fn ipv4_mapped_subnet_becomes_ipv4() {
        let config =
            parse(r#"{"segments":[{"vni":4096,"subnets":["::ffff:10.0.0.0/120"]}]}"#).unwrap();
        assert_eq!(config.segments[0].subnets[0].to_string(), "10.0.0.0/24");
        assert_eq!(config.mtu_min(), MTU_MIN);
    }

    #[test]
    fn endpoint_belongs_to_segment_with_matching_subnet_and_prefix() {
        let config = parse(r#"{"segments":[{"vni":4096,"subnets":["10.0.0.0/24"]},{"vni":4097,"subnets":["10.0.1.0/24","fd00::/64"]}]}"#).unwrap();
        let vni = |text: &str| {
            let segment = config.segment_of(text.parse().unwrap());
            segment.map(|segment| segment.vni.number())
        };
        assert_eq!(vni("10.0.0.7/24"), Some(4096));
        assert_eq!(vni("10.0.1.7/24"), Some(4097));
        assert_eq!(vni("fd00::7/64"), Some(4097));
        assert_eq!(vni("10.0.1.7/16"), None);
        assert_eq!(vni("10.0.2.7/24"), None);
        let reserved = |text: &str| config.segments[1].reserved(text.parse().unwrap());
        assert_eq!(reserved("10.0.1.1"), Some("the address of the gateway"));
        assert_eq!(
            reserved("10.0.1.0"),
            Some("the network address of the subnet")
        );
        assert_eq!(
            reserved("10.0.1.255"),
            Some("the broadcast address of the subnet")
        );
        assert_eq!(reserved("10.0.1.254"), None);
    }

    #[test]
    fn overlay_mtu_excludes_headers() {
        assert_eq!(overlay_mtu(1_500, false, 0), 1_450);
        assert_eq!(overlay_mtu(1_500, true, 0), 1_430);
        assert_eq!(overlay_mtu(1_500, false, 26), 1_424);
        assert_eq!(overlay_mtu(20, false, 0), 0);
    }

    /// Returns JSON that is almost a valid configuration.
    fn almost_valid_json() -> impl Strategy<Value = String> {
        let number = prop_oneof![
            (0..3_u32).prop_map(|vni| (4_095 + vni).to_string()),
            any::<i64>().prop_map(|number| number.to_string()),
            Just("\"x\"".to_owned()),
        ];
        let net = prop_oneof![
            (0..4_u8, 0..3_u8, 20..34_u8)
                .prop_map(|(net, ip, prefix)| format!("\"10.0.{net}.{ip}/{prefix}\"")),
            (0..3_u8, 60..130_u8).prop_map(|(net, prefix)| format!("\"fd00:{net}::/{prefix}\"")),
            "\"[0-9a-f:./]{0,12}\"",
        ];
        let nets = prop::collection::vec(net, 0..4).prop_map(|nets| nets.join(","));
        let segment = (number, nets.clone(), prop::option::of(nets));
        let segment = segment.prop_map(|(vni, subnets, gateways)| {
            let gateways = gateways.map(|nets| format!(",\"gateways\":[{nets}]"));
            let gateways = gateways.unwrap_or_default();
            format!("{{\"vni\":{vni},\"subnets\":[{subnets}]{gateways}}}")
        });
        let mtu = prop::option::of(0..70_000_u32);
        (prop::collection::vec(segment, 0..3), mtu).prop_map(|(segments, mtu)| {
            let mtu = mtu.map(|mtu| format!(",\"mtu\":{mtu}"));
            let segments = segments.join(",");
            let mtu = mtu.unwrap_or_default();
            format!("{{\"segments\":[{segments}]{mtu}}}")
        })
    }

    proptest! {
        #[test]
        fn any_text_is_parsed_or_refused(text in "\\PC{0,60}", almost_valid_json in almost_valid_json()) {
            for text in [text, almost_valid_json] {
                let Ok(config) = parse(&text) else { continue };
                prop_assert_eq!(NetworkConfig::from_json(&config.to_json()), Ok(config.clone()));
                for segment in &config.segments {
                    for subnet in &segment.subnets {
                        prop_assert_eq!(config.segment_of(*subnet), Some(segment));
                    }
                    for gateway in segment.gateways() {
                        prop_assert_eq!(config.segment_of(gateway), Some(segment));
                        prop_assert_eq!(segment.reserved(gateway.addr()), Some("the address of the gateway"));
                    }
                }
            }
        }

        #[test]
        fn any_bytes_are_parsed_or_refused(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            drop(NetworkConfig::from_json(&bytes));
        }
    }
}
