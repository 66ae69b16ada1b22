//! Published ports that a [`PortConfig`] cannot describe: ports that are open only on certain host addresses, and long
//! ranges.
//!
//! A service definition stores these ports in a separate field.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::str::FromStr;

use ipnet::IpNet;
use overlay_sync::model::record::{PortConfig, Protocol};
use overlay_sync::service::{PortLimit, PortLimits};
use serde::{Deserialize, Serialize};

use super::ports::{PORTS_MAX, PortsError, shorten};
use super::{excerpt, host_port, host_port_text};
use crate::model::ports::PortRange;

/// Limit on the ports of a service, with all those in its ranges.
const EXPANDED_MAX: usize = 20_000;

/// Smallest length of a range whose ports a server is assumed to open only on demand.
const ON_DEMAND: u16 = 4;

/// A port or a range of ports, written as `[ADDRESS:]HOST_PORT:PORT[/PROTOCOL]`. The address can be a subnet.
/// As in Docker, `0.0.0.0` and `[::]` stand for all addresses of one IP version.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(try_from = "String", into = "String")]
pub struct PortRule {
    /// The first port.
    first: Port,
    count: u16,
}

/// One published port on some addresses.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Port {
    /// The host addresses on which the port is open, `None` for all.
    pub addresses: Option<IpNet>,
    /// The port.
    pub config: PortConfig,
}

/// All published ports of a service.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Ports {
    /// The ports that every release opens.
    pub plain: Vec<PortConfig>,
    /// The ports with an address, and the long ranges.
    pub rules: Vec<PortRule>,
}

impl Port {
    /// Returns the port of the containers.
    #[must_use]
    pub(crate) fn target(&self) -> u16 {
        match self.config.target_port {
            0 => self.config.published_port,
            target => target,
        }
    }

    fn after(&self, offset: u16) -> Option<Self> {
        let mut port = self.clone();
        port.config.published_port = self.config.published_port.checked_add(offset)?;
        port.config.target_port = self.config.target_port.checked_add(offset)?;
        Some(port)
    }
}

impl From<Port> for PortRule {
    fn from(first: Port) -> Self {
        Self { first, count: 1 }
    }
}

impl PortRule {
    /// Returns the last host port of the range.
    fn last(&self) -> u16 {
        self.first.config.published_port + (self.count - 1)
    }

    /// Returns the distance from each host port to its target port.
    fn shift(&self) -> u16 {
        let config = &self.first.config;
        config.target_port.wrapping_sub(config.published_port)
    }

    fn ports(&self) -> impl Iterator<Item = Port> + use<> {
        let first = self.first.clone();
        (0..self.count).filter_map(move |offset| first.after(offset))
    }

    /// Returns the rule's host ports as text, such as `8000-8002/tcp`.
    pub(crate) fn host_ports(&self) -> String {
        let ports = self.range(self.first.config.published_port);
        format!("{ports}/{}", self.first.config.protocol.name())
    }

    /// Returns the text for records and for other hosts. It has `0.0.0.0/0` and `[::/0]`, as in the records
    /// that the last release writes.
    pub(super) fn stored(&self) -> String {
        self.text(|net| net.prefix_len() == net.max_prefix_len())
    }

    /// Returns the rule as text. A subnet for which `is_short` returns true has no prefix length.
    fn text(&self, is_short: fn(&IpNet) -> bool) -> String {
        let address = self.first.addresses.map(|net| {
            let text = match is_short(&net) {
                true => net.addr().to_string(),
                false => net.to_string(),
            };
            match net {
                IpNet::V4(_) => format!("{text}:"),
                IpNet::V6(_) => format!("[{text}]:"),
            }
        });
        let address = address.unwrap_or_default();
        let config = &self.first.config;
        let [published, target] =
            [config.published_port, config.target_port].map(|it| self.range(it));
        format!("{address}{published}:{target}/{}", config.protocol.name())
    }

    /// Returns true if the port is open only on some addresses.
    pub(super) fn has_address(&self) -> bool {
        self.first.addresses.is_some()
    }

    fn range(&self, first: u16) -> String {
        match self.count - 1 {
            0 => first.to_string(),
            more => format!("{first}-{}", first + more),
        }
    }
}

/// Removes duplicates, and merges consecutive unnamed ports into ranges.
fn ranges(given: impl Iterator<Item = PortRule>) -> Vec<PortRule> {
    let line = |it: &PortRule| {
        let Port { addresses, config } = &it.first;
        (*addresses, config.protocol, is_bare(config), it.shift())
    };
    let mut given = Vec::from_iter(given);
    let mut rules = Vec::<PortRule>::new();
    given.sort_by_cached_key(|it| (line(it), it.first.config.published_port, it.clone()));
    given.dedup();
    for rule in given {
        let config = &rule.first.config;
        match rules.last_mut() {
            Some(last)
                if is_bare(config)
                    && line(last) == line(&rule)
                    && config.published_port - 1 <= last.last()
                    && config.target_port >= last.first.config.target_port =>
            {
                last.count += rule.last().saturating_sub(last.last());
            }
            Some(_) | None => rules.push(rule),
        }
    }
    rules.sort_by_key(|it| (it.first.addresses, host_port(&it.first.config)));
    rules
}

/// Replaces each pair of rules for all IPv4 and for all IPv6 addresses by a rule without an address, which also suits a
/// network with one IP version.
fn join_versions(mut rules: Vec<PortRule>) -> Vec<PortRule> {
    let is_for_all = |it: &PortRule| it.first.addresses.is_some_and(|it| it.prefix_len() == 0);
    let ports = |it: &PortRule| (it.first.config.clone(), it.count);
    let of_version = |is_v6| {
        let all = rules.iter().filter(|it| is_for_all(it));
        let all = all.filter(|it| matches!(it.first.addresses, Some(IpNet::V6(_))) == is_v6);
        BTreeSet::from_iter(all.map(ports))
    };
    let both = &of_version(false) & &of_version(true);
    for rule in &mut rules {
        if is_for_all(rule) && both.contains(&ports(rule)) {
            rule.first.addresses = None;
        }
    }
    rules
}

/// Returns the limits that the rules of a container's label set.
pub(super) fn limits(rules: Vec<PortRule>) -> PortLimits {
    let limit = |it: PortRule| PortLimit {
        protocol: it.first.config.protocol,
        published: it.first.config.published_port,
        target: it.first.target(),
        count: it.count,
        addresses: it.first.addresses,
    };
    PortLimits(ranges(rules.into_iter()).into_iter().map(limit).collect())
}

/// Refuses a host port that has two targets, or that is given both with and without an address.
fn check_meanings(rules: &[PortRule]) -> Result<(), PortsError> {
    let mut rules = Vec::from_iter(rules.iter().filter(|it| it.last() != 0));
    rules.sort_by_key(|it| host_port(&it.first.config));
    // The earlier rule whose range ends last.
    let mut longest: Option<&PortRule> = None;
    for rule in rules {
        let (protocol, port) = host_port(&rule.first.config);
        longest = longest.filter(|it| it.first.config.protocol == protocol && it.last() >= port);
        let fault = match longest {
            Some(it) if it.shift() != rule.shift() => "has two targets",
            Some(it) if it.first.addresses.is_some() != rule.first.addresses.is_some() => {
                "is given with an address and without"
            }
            Some(_) | None => {
                longest = longest.filter(|it| it.last() > rule.last()).or(Some(rule));
                continue;
            }
        };
        return Err(PortsError(format!(
            "port {} {fault}",
            host_port_text((protocol, port))
        )));
    }
    Ok(())
}

/// Returns true if the text form can express the port: it has no name, and both of its numbers are set.
fn is_bare(port: &PortConfig) -> bool {
    port.name.is_empty() && port.published_port != 0 && port.target_port != 0
}

impl Ports {
    /// Removes duplicates. Refuses too many ports, and conflicting rules for one host port.
    pub fn new(ports: impl IntoIterator<Item = Port>) -> Result<Self, PortsError> {
        Self::of_rules(ports.into_iter().map(PortRule::from).collect())
    }

    /// Works like [`Ports::new`], but takes ranges. The running time does not depend on the lengths of the ranges.
    pub fn of_rules(given: Vec<PortRule>) -> Result<Self, PortsError> {
        let count =
            |rules: &[PortRule]| rules.iter().map(|it| usize::from(it.count)).sum::<usize>();
        let given = join_versions(given);
        let all = ranges(given.iter().cloned());
        check_meanings(&all)?;
        if count(&all) > EXPANDED_MAX {
            return Err(too_many());
        }
        let (open, mut rules): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|it| it.first.addresses.is_none());
        let plain: Vec<Port> = if count(&open) + rules.len() <= PORTS_MAX {
            let mut seen = BTreeSet::new();
            let given = given.into_iter().filter(|it| it.first.addresses.is_none());
            given
                .flat_map(|it| it.ports())
                .filter(|it| seen.insert(it.clone()))
                .collect()
        } else {
            let (single, long): (Vec<_>, Vec<_>) = open.into_iter().partition(|it| it.count == 1);
            rules.extend(long);
            single.into_iter().map(|it| it.first).collect()
        };
        match plain.len() + rules.len() <= PORTS_MAX {
            true => Ok(Self {
                plain: plain.into_iter().map(|it| it.config).collect(),
                rules,
            }),
            false => Err(PortsError(format!(
                "a service has at most {PORTS_MAX} ports; a range counts once"
            ))),
        }
    }

    /// Returns each port. The number of returned ports is limited, because any host may write anything into a
    /// definition.
    pub fn iter(&self) -> impl Iterator<Item = Port> {
        let plain = self.plain.iter().map(|it| Port {
            addresses: None,
            config: it.clone(),
        });
        plain.chain(
            self.rules
                .iter()
                .flat_map(PortRule::ports)
                .take(EXPANDED_MAX),
        )
    }

    /// Returns all ports as rules.
    pub fn to_rules(&self) -> Vec<PortRule> {
        let plain = self.iter().take(self.plain.len()).map(PortRule::from);
        plain.chain(self.rules.iter().cloned()).collect()
    }

    /// Returns the ranges of ports that hosts open. They can overlap.
    pub fn host_ranges(&self) -> impl Iterator<Item = (Protocol, RangeInclusive<u16>)> + use<> {
        let rules = self.to_rules().into_iter().filter(|it| it.last() != 0);
        rules.map(|it| {
            (
                it.first.config.protocol,
                it.first.config.published_port..=it.last(),
            )
        })
    }

    /// Returns the ports that hosts open.
    pub fn published(&self) -> impl Iterator<Item = Port> {
        self.iter().filter(|it| it.config.published_port != 0)
    }

    /// Returns the ports on which a server is expected to listen at all times.
    pub(crate) fn permanent(&self) -> impl Iterator<Item = Port> + use<> {
        let short = ranges(self.to_rules().into_iter().filter(|it| it.last() != 0))
            .into_iter()
            .filter(|it| it.count < ON_DEMAND);
        short.flat_map(|it| it.ports())
    }

    /// Returns the ports in ranges that are too long to be reserved one by one.
    pub(crate) fn numerous(&self) -> impl Iterator<Item = Port> {
        self.rules
            .iter()
            .filter(|it| it.count >= ON_DEMAND)
            .flat_map(PortRule::ports)
            .take(EXPANDED_MAX)
    }

    /// Returns true if there are no ports.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.plain.is_empty() && self.rules.is_empty()
    }

    /// Returns the ports for which `keep` returns true. Fails if that splits the ranges into too many pieces.
    pub fn filter(&self, keep: impl FnMut(&Port) -> bool) -> Result<Self, PortsError> {
        Self::new(self.iter().filter(keep))
    }

    /// Returns one text for each port or range, in the format of [`Ports::from_str`].
    pub fn texts(&self) -> impl Iterator<Item = String> {
        self.plain
            .chunks(1)
            .map(super::ports_text)
            .chain(self.rules.iter().map(PortRule::to_string))
    }
}

impl FromStr for Ports {
    type Err = PortsError;

    /// Parses ports in the syntax of `docker run -p` or `docker service create -p`. Several ports are separated by
    /// commas or spaces.
    fn from_str(text: &str) -> Result<Self, PortsError> {
        let refusal = |reason: &str| PortsError(format!("{:?} {reason}", excerpt(text)));
        let short = match text.contains('=') {
            true => shorten(text).map_err(refusal)?,
            false => text.to_owned(),
        };
        let parts = short
            .split([',', ' ', '\t', '\n'])
            .filter(|it| !it.is_empty());
        let mut seen = BTreeSet::new();
        let mut rules = Vec::new();
        for part in parts.filter(|it| seen.insert(*it)).take(EXPANDED_MAX + 1) {
            rules.push(part.parse::<PortRule>()?);
        }
        if rules.len() > EXPANDED_MAX {
            return Err(too_many());
        }
        match rules.is_empty() {
            true => Err(refusal("has no port; write for example 8080:80")),
            false => Self::of_rules(rules),
        }
    }
}

fn too_many() -> PortsError {
    PortsError(format!(
        "a service has at most {EXPANDED_MAX} ports, with all those in its ranges"
    ))
}

impl fmt::Display for Ports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.texts().collect::<Vec<_>>().join(","))
    }
}

impl FromStr for PortRule {
    type Err = PortsError;

    fn from_str(text: &str) -> Result<Self, PortsError> {
        let text = excerpt(text.trim());
        let refusal = |reason: &str| PortsError(format!("{text:?} {reason}"));
        let (address, ports) = match text.rmatch_indices(':').nth(1) {
            Some((at, _)) => (&text[..at], &text[at + 1..]),
            None => ("", text.as_str()),
        };
        let range =
            PortRange::up_to(ports, usize::MAX).map_err(|error| PortsError(error.to_string()))?;
        let (first, count) = range
            .span()
            .ok_or_else(|| refusal("needs one port of the hosts, as in 8080:80"))?;
        let config = PortConfig {
            name: String::new(),
            protocol: first.protocol,
            target_port: first.port,
            published_port: first.host_port,
        };
        let addresses = parse_addresses(address).map_err(refusal)?;
        Ok(Self {
            first: Port { addresses, config },
            count,
        })
    }
}

/// Parses an address or a subnet. An IPv6 subnet is written as `[fd00::/8]` or as `[fd00::]/8`.
fn parse_addresses(text: &str) -> Result<Option<IpNet>, &'static str> {
    let bare = text.replace(['[', ']'], "");
    let single = || {
        bare.parse()
            .ok()
            .map(|ip: IpAddr| IpNet::from(ip.to_canonical()))
    };
    match bare.parse::<IpNet>().ok().or_else(single) {
        _ if text.is_empty() => Ok(None),
        None => Err(
            "has no valid address; write for example 127.0.0.1:8080:80, 10.0.0.0/8:8080:80 or [fd00::/8]:8080:80",
        ),
        Some(net)
            if net.addr().is_ipv6() != text.starts_with('[') && !bare.starts_with("::ffff:") =>
        {
            Err("needs brackets around an IPv6 address, and only there, as in [fd00::1]:8080:80")
        }
        Some(net) if net == IpNet::from(IpAddr::from(Ipv6Addr::LOCALHOST)) => {
            Err("has the address ::1, which Linux cannot forward; use 127.0.0.1")
        }
        Some(net) if net.addr().is_unspecified() && !bare.contains('/') => {
            Ok(Some(IpNet::new_assert(net.addr(), 0)))
        }
        Some(net) => Ok(Some(net.trunc())),
    }
}

impl fmt::Display for PortRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text(|net| [0, net.max_prefix_len()].contains(&net.prefix_len())))
    }
}

impl TryFrom<String> for PortRule {
    type Error = PortsError;

    fn try_from(text: String) -> Result<Self, PortsError> {
        text.parse()
    }
}

impl From<PortRule> for String {
    fn from(rule: PortRule) -> Self {
        rule.stored()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_addresses_and_long_ranges_need_rules() {
        for (text, plain, rules) in [
            ("8080:80 1-200:1-200", 201, ""),
            ("0.0.0.0:1:2 [::]:3:4", 0, "0.0.0.0:1:2/tcp [::]:3:4/tcp"),
            ("0.0.0.0:1:2 [::]:1:2", 1, ""),
            (
                "127.0.0.1:5432:5432,10.1.2.3/8:5432:5432",
                0,
                "10.0.0.0/8:5432:5432/tcp 127.0.0.1:5432:5432/tcp",
            ),
            (
                "[fd00::]/8:1:2/UDP [fd00::/8]:1:2/udp [::ffff:10.0.0.1]:3:4",
                0,
                "10.0.0.1:3:4/tcp [fd00::/8]:1:2/udp",
            ),
            (
                "80:80,49152-65535:49152-65535/udp",
                1,
                "49152-65535:49152-65535/udp",
            ),
        ] {
            let ports: Ports = text.parse().unwrap();
            let texts: Vec<String> = ports.rules.iter().map(PortRule::to_string).collect();
            assert_eq!(
                (ports.plain.len(), texts.join(" ").as_str()),
                (plain, rules)
            );
        }
        for (text, reason) in [
            ("80:80,127.0.0.1:80:80", "with an address and without"),
            ("127.0.0.1:80:80,10.0.0.1:80:81", "two targets"),
            ("127.0.0.1::80", "needs one port"),
            ("localhost:80:80", "no valid address"),
            ("10.0.0.0/33:80:80", "no valid address"),
            ("fd00::1:80:80", "brackets"),
            ("[::1]:80:80", "use 127.0.0.1"),
            ("1-65535:1-65535", "at most 20000"),
        ] {
            let error = text.parse::<Ports>().unwrap_err().to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }

    #[test]
    fn all_addresses_of_a_version_are_stored_as_a_subnet() {
        for (text, stored) in [
            ("0.0.0.0:1:2", "0.0.0.0/0:1:2/tcp"),
            ("[::ffff:0.0.0.0]:1:2", "0.0.0.0/0:1:2/tcp"),
            ("[::]:1:2", "[::/0]:1:2/tcp"),
            ("127.0.0.1:1:2", "127.0.0.1:1:2/tcp"),
        ] {
            let rule: PortRule = text.parse().unwrap();
            assert_eq!(serde_json::to_value(&rule).unwrap(), stored);
            assert_eq!(stored.parse(), Ok(rule));
        }
    }

    proptest! {
        #[test]
        fn text_has_the_same_ports(parts in prop::collection::vec((0..3_usize, 0..400_u16, 0..200_u16), 1..5)) {
            let parts = parts.iter().map(|(at, first, more)| {
                let range = format!("{}-{}", 1_000 * at + 1 + usize::from(*first), 1_000 * at + 1 + usize::from(first + more));
                format!("{}{range}:{range}", ["", "10.0.0.0/8:", "[fd00::1]:"][*at])
            });
            let parts: Vec<String> = parts.collect();
            let wanted: BTreeSet<Port> = parts.iter().flat_map(|it| it.parse::<PortRule>().unwrap().ports()).collect();
            let ports: Ports = parts.join(",").parse::<Ports>().unwrap().to_string().parse().unwrap();
            prop_assert_eq!(ports.iter().count(), wanted.len());
            prop_assert_eq!(BTreeSet::from_iter(ports.iter()), wanted);
        }
    }

    proptest! {
        #[test]
        fn ranges_mean_the_same_as_their_ports(given in prop::collection::vec((1_u16..600, 1_u16..200, 0_u16..12, 0_usize..12), 1..6)) {
            let rules = given.iter().map(|(first, count, shift, kind)| {
                let last = first + count - 1;
                let shift = shift / 11;
                let address = ["10.0.0.1:", "10.0.0.2:"].get(*kind).unwrap_or(&"");
                let protocol = ["tcp", "udp"][kind / 9];
                format!("{address}{first}-{last}:{}-{}/{protocol}", first + shift, last + shift).parse().unwrap()
            });
            let rules: Vec<PortRule> = rules.collect();
            let each = BTreeSet::from_iter(rules.iter().flat_map(PortRule::ports));
            let meanings = BTreeSet::from_iter(each.iter().map(|it| (host_port(&it.config), it.target(), it.addresses.is_some())));
            let is_valid = meanings.len() == BTreeSet::from_iter(meanings.iter().map(|it| it.0)).len();
            let ports = Ports::of_rules(rules).ok();
            prop_assert_eq!(ports.as_ref().map(|it| it.iter().count()), is_valid.then_some(each.len()));
            prop_assert_eq!(ports.map(|it| it.iter().collect()), is_valid.then_some(each));
        }
    }
}
