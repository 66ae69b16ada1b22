//! Decides which published ports may lead to a backend, from the label `networkdb.publish` of its container.
//!
//! The label travels in the backend's record, and each balancer compares it with the service's definition. So a port
//! that becomes wider leaves a backend at once, even while the agent of that backend is down.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use crate::model::record::{PortConfig, Protocol};

/// Start of the name of an unpublished port that encodes a limit. Docker's format has no other place for it.
const NAME: &str = "=only";

/// The ports of a container's label. An empty list admits no published port.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct PortLimits(pub Vec<PortLimit>);

/// A port or a range of ports in a label.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct PortLimit {
    /// Transport protocol.
    pub protocol: Protocol,
    /// First port of the hosts.
    pub published: u16,
    /// First port of the container.
    pub target: u16,
    /// Number of ports.
    pub count: u16,
    /// The addresses of the hosts; `None` for all.
    pub addresses: Option<IpNet>,
}

impl PortLimits {
    /// Reads the limits in the ports of a record. Returns `None` if the record has none. A malformed limit admits
    /// nothing.
    #[must_use]
    pub fn of_record(ports: &[PortConfig]) -> Option<Self> {
        let mut limits = ports
            .iter()
            .filter_map(|it| Some((it.protocol, it.name.strip_prefix(NAME)?)))
            .peekable();
        limits.peek()?;
        Some(Self(limits.filter_map(PortLimit::parse).collect()))
    }

    /// Returns the ports that encode the limits in a record.
    #[must_use]
    pub fn for_record(&self) -> Vec<PortConfig> {
        let port = |protocol, name| PortConfig {
            name,
            protocol,
            target_port: 0,
            published_port: 0,
        };
        let each = self.0.iter().map(|it| {
            let addresses = it.addresses.map(|it| format!(" {it}")).unwrap_or_default();
            let name = format!("{NAME} {} {} {}", it.published, it.target, it.count);
            port(it.protocol, name + &addresses)
        });
        let none = self.0.is_empty().then(|| port(Protocol::Tcp, NAME.into()));
        each.chain(none).collect()
    }

    /// Returns true if a port may lead to the backend over one IP version. The port is open at the addresses in
    /// `subnets`, or at all if that is empty. With `last`, it begins a range whose ports keep their numbers.
    #[must_use]
    pub fn admit(
        &self,
        (port, last): (&PortConfig, Option<u16>),
        subnets: &BTreeSet<IpNet>,
        is_v6: bool,
    ) -> bool {
        let all = match is_v6 {
            false => IpNet::V4(Ipv4Net::default()),
            true => IpNet::V6(Ipv6Net::default()),
        };
        let open = subnets.iter().filter(|it| all.contains(*it));
        let open = Vec::from_iter(open.chain(subnets.is_empty().then_some(&all)));
        let first = port.published_port;
        let target = Some(port.target_port).filter(|it| *it != 0);
        // Within a range, the answer can change only where a limit begins or has ended.
        let ranges = self.0.iter().flat_map(|it| [it.hosts(), it.targets()]);
        let changes = ranges.flat_map(|it| [*it.start(), it.end().saturating_add(1)]);
        let mut changes = changes.filter(|it| (first..=last.unwrap_or(0)).contains(it));
        !open.is_empty()
            && self.admit_one(port.protocol, [first, target.unwrap_or(first)], &open)
            && changes.all(|it| self.admit_one(port.protocol, [it, it], &open))
    }

    /// The label must name the port of the hosts or that of the container, and be wide enough for each that it names.
    /// So the label `9090:80` admits `8080:80`, which lets a service move to another port.
    fn admit_one(
        &self,
        protocol: Protocol,
        [published, target]: [u16; 2],
        open: &[&IpNet],
    ) -> bool {
        let own = self.0.iter().filter(|it| it.protocol == protocol);
        let naming = [
            Vec::from_iter(own.clone().filter(|it| it.hosts().contains(&published))),
            Vec::from_iter(own.filter(|it| it.targets().contains(&target))),
        ];
        let is_wide = |limits: &Vec<&PortLimit>| {
            let has = |net: &IpNet, it: &PortLimit| it.addresses.is_none_or(|it| it.contains(net));
            open.iter().all(|net| limits.iter().any(|it| has(net, it)))
        };
        let mut naming = naming.iter().filter(|it| !it.is_empty()).peekable();
        naming.peek().is_some() && naming.all(is_wide)
    }
}

impl PortLimit {
    fn parse((protocol, text): (Protocol, &str)) -> Option<Self> {
        let mut words = text.split_whitespace();
        let mut number = || words.next()?.parse().ok().filter(|it| *it > 0);
        Some(Self {
            protocol,
            published: number()?,
            target: number()?,
            count: number()?,
            addresses: words.next().map(str::parse).transpose().ok()?,
        })
    }

    fn hosts(&self) -> RangeInclusive<u16> {
        self.published..=self.published.saturating_add(self.count - 1)
    }

    fn targets(&self) -> RangeInclusive<u16> {
        self.target..=self.target.saturating_add(self.count - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(name: &str, published_port: u16, target_port: u16) -> PortConfig {
        PortConfig {
            name: name.to_owned(),
            protocol: Protocol::Tcp,
            target_port,
            published_port,
        }
    }

    fn limits(texts: &str) -> PortLimits {
        let ports = texts
            .split(',')
            .map(|it| port(&format!("{NAME} {it}"), 0, 0));
        let limits = PortLimits::of_record(&Vec::from_iter(ports)).unwrap();
        assert_eq!(
            PortLimits::of_record(&limits.for_record()).as_ref(),
            Some(&limits)
        );
        limits
    }

    #[test]
    fn port_leads_only_to_a_label_that_is_at_least_as_wide() {
        for (label, open, expected) in [
            ("5432 80 1", "", [true, true]),
            ("5432 80 1", "127.0.0.1/32", [true, false]),
            ("9090 80 1", "", [true, true]),
            ("5432 81 1", "", [true, true]),
            ("9090 81 1", "", [false, false]),
            ("5432 80 1 127.0.0.1/32", "", [false, false]),
            ("5433 80 1 127.0.0.1/32", "", [false, false]),
            ("5432 81 1,1 80 1 127.0.0.1/32", "", [false, false]),
            ("8080 80 1,5432 80 1 127.0.0.1/32", "", [false, false]),
            ("5430 78 3 0.0.0.0/0", "", [true, false]),
            ("5432 80 1 10.0.0.0/8", "10.1.0.0/16", [true, false]),
            ("5432 80 1 10.1.0.0/16", "10.0.0.0/8", [false, false]),
            ("5432 80 1 ::/0", "10.0.0.0/8 fd00::/8", [false, true]),
            ("5432 80 1 nonsense", "", [false, false]),
            ("", "", [false, false]),
        ] {
            let subnets = open.split_whitespace().map(|it| it.parse().unwrap());
            let subnets = subnets.collect();
            let admit = |is_v6| limits(label).admit((&port("", 5432, 80), None), &subnets, is_v6);
            assert_eq!([false, true].map(admit), expected, "{label} at {open}");
        }
        assert_eq!(PortLimits::of_record(&[port("http", 80, 80)]), None);
    }

    #[test]
    fn range_needs_each_of_its_ports() {
        for (label, expected) in [
            ("100 100 100", true),
            ("100 100 50,150 150 99", true),
            ("100 100 99", false),
            ("100 100 50,151 151 99", false),
            ("100 100 50,150 150 1 127.0.0.1/32,151 151 99", false),
        ] {
            let range = (&port("", 100, 100), Some(199));
            let is_admitted = limits(label).admit(range, &BTreeSet::new(), false);
            assert_eq!(is_admitted, expected, "{label}");
        }
    }
}
