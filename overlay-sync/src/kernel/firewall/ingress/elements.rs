//! The maps and sets of the ingress table. They hold the published ports, and are read back after a restart.
//!
//! Ports that are open on all addresses are in `ports4` and `ports6`. Each subnet to which ports are limited has a map
//! and a chain, both named after the subnet. A port range appears in these maps with its first port only. A rule
//! translates the rest of the range, and `ranges4` or `ranges6` stores its last port.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

use super::TABLE;
use crate::kernel::host::uplink::UplinkNumber;
use crate::kernel::nft::netlink::{INET, chains, elements_if_any, held_elements};
use crate::kernel::nft::table::{element_changes, element_scripts, header, set_for};
use crate::kernel::sys::links::parse_ip;
use crate::kernel::sys::socket::RequestError;
use crate::model::record::Protocol;
use crate::service::{PortScope, Published};

const FIXED: &str = "map ports4 { type inet_proto . inet_service : ipv4_addr; }
map ports6 { type inet_proto . inet_service : ipv6_addr; }
set spared4 { type inet_proto . inet_service . ipv4_addr; }
set spared6 { type inet_proto . inet_service . ipv6_addr; }
map ranges4 { type inet_proto . inet_service : inet_service; }
map ranges6 { type inet_proto . inet_service : inet_service; }
set refused6 { type inet_proto . inet_service; }
set virtual4 { type ipv4_addr; }
set virtual6 { type ipv6_addr; }
set inside4 { type ipv4_addr . ipv4_addr; flags interval; }
set inside6 { type ipv6_addr . ipv6_addr; flags interval; }";

/// Published ports.
pub(in crate::kernel) type Ports = BTreeMap<Published, Forward>;

/// An element of a map or a set: the port, the bytes of the key after the port, and the bytes of the value.
type Element = (Published, [Vec<u8>; 2]);

/// The forwarding of a published port.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(in crate::kernel) struct Forward {
    pub(in crate::kernel) link: UplinkNumber,
    /// The port is open at the host's addresses in these subnets.
    pub(in crate::kernel) subnets: BTreeSet<IpNet>,
    /// Addresses at which the port is left to another program.
    spared: BTreeSet<IpAddr>,
    /// Connections to `::1` are refused.
    refuses_loopback: bool,
    /// Last port of the range, if the port begins a range.
    pub(in crate::kernel) last: Option<u16>,
}

impl Forward {
    pub(in crate::kernel) fn new(port: Published, link: UplinkNumber, scope: &PortScope) -> Self {
        let is_of_version = |ip: &IpAddr| ip.is_ipv6() == port.is_v6;
        let subnets = scope.subnets.iter().filter(|it| is_of_version(&it.addr()));
        let spared = scope
            .spared
            .iter()
            .filter(|it| is_of_version(it) && !it.is_unspecified());
        let mut forward = Self {
            link,
            subnets: subnets
                .map(IpNet::trunc)
                .chain(scope.subnets.is_empty().then(|| all(port.is_v6)))
                .collect(),
            spared: spared.copied().collect(),
            refuses_loopback: false,
            last: scope.last,
        };
        forward.refuses_loopback = port.is_v6 && forward.is_on_all() && !scope.is_unreserved;
        forward
    }

    pub(in crate::kernel) fn is_on_all(&self) -> bool {
        self.spared.is_empty() && self.subnets.iter().any(|it| it.prefix_len() == 0)
    }

    /// Returns true if the port is open at an address of the host.
    pub(in crate::kernel) fn has(&self, ip: IpAddr) -> bool {
        ip != Ipv6Addr::LOCALHOST
            && !self.spared.contains(&ip)
            && self.subnets.iter().any(|it| it.contains(&ip))
    }
}

/// Returns the subnet of all addresses.
pub(super) fn all(is_v6: bool) -> IpNet {
    match is_v6 {
        false => IpNet::V4(ipnet::Ipv4Net::default()),
        true => IpNet::V6(ipnet::Ipv6Net::default()),
    }
}

/// Returns the subnets to which ports are limited.
pub(super) fn subnets(ports: &Ports) -> BTreeSet<IpNet> {
    let all = ports.values().flat_map(|it| &it.subnets);
    all.filter(|it| it.prefix_len() > 0).copied().collect()
}

/// Returns the rules for the ranges on the addresses in exactly this subnet.
pub(super) fn range_rules(ports: &Ports, subnet: IpNet) -> impl Iterator<Item = String> {
    let own = ports
        .iter()
        .filter(move |(_, it)| it.subnets.contains(&subnet));
    own.filter_map(|(port, it)| {
        let first = port.port;
        let last = it.last?;
        let to = it.link.inner(port.is_v6);
        let version = if port.is_v6 {
            "ip6 daddr != ::1"
        } else {
            "meta nfproto ipv4"
        };
        let protocol = port.protocol.name();
        let ip = header(to);
        Some(format!(
            "{version} {protocol} dport {first}-{last} fib daddr type local dnat {ip} to {to}"
        ))
    })
}

/// Returns true if a port refuses connections to `::1`.
pub(super) fn has_refusal(ports: &Ports) -> bool {
    ports.values().any(|it| it.refuses_loopback)
}

/// Returns the name of the map with the ports in a subnet, such as `at4-a000000-8`.
pub(super) fn map_of(subnet: IpNet) -> String {
    match (subnet.addr(), subnet.prefix_len()) {
        (ip, 0) => set_for("ports", ip),
        (IpAddr::V4(ip), length) => format!("at4-{:x}-{length}", ip.to_bits()),
        (IpAddr::V6(ip), length) => format!("at6-{:x}-{length}", ip.to_bits()),
    }
}

fn subnet_of(map: &str) -> Option<IpNet> {
    let (version, rest) = map.split_once('-')?;
    let (bits, length) = rest.split_once('-')?;
    let ip = match version {
        "at4" => Ipv4Addr::from_bits(u32::from_str_radix(bits, 16).ok()?).into(),
        "at6" => Ipv6Addr::from_bits(u128::from_str_radix(bits, 16).ok()?).into(),
        _ => return None,
    };
    IpNet::new(ip, length.parse().ok()?).ok()
}

/// Returns the definitions of all maps and sets.
pub(super) fn definitions(subnets: &BTreeSet<IpNet>) -> String {
    let maps = subnets.iter().map(|it| {
        let name = map_of(*it);
        let version = set_for("ipv", it.addr());
        format!("\nmap {name} {{ type inet_proto . inet_service : {version}_addr; }}")
    });
    FIXED.to_owned() + &maps.collect::<String>()
}

/// Reads the elements of a map or a set whose keys begin with a protocol and a port. Each of the two takes four bytes.
fn read(name: &str, is_v6: bool) -> Result<Vec<Element>, RequestError> {
    elements_if_any((TABLE, name), |key, value| {
        let ([protocol, _, _, _, high, low, _, _], rest) = key.split_first_chunk()?;
        let port = Published {
            is_v6,
            protocol: Protocol::from_number(*protocol)?,
            port: u16::from_be_bytes([*high, *low]),
        };
        Some((port, [rest, value].map(<[u8]>::to_vec)))
    })
}

/// Reads the ports.
pub(super) fn held() -> Result<Ports, RequestError> {
    let mut ports = Ports::new();
    let chains = chains(INET, TABLE)?;
    let of_chains = chains.iter().filter_map(|it| subnet_of(it));
    for subnet in of_chains.chain([false, true].map(all)) {
        for (port, [_, to]) in read(&map_of(subnet), subnet.addr().is_ipv6())? {
            if let Some(link) = parse_ip(&to).and_then(UplinkNumber::of_inner) {
                let forward = ports.entry(port).or_default();
                forward.link = link;
                forward.subnets.insert(subnet);
            }
        }
    }
    for (name, is_v6) in [("spared4", false), ("spared6", true), ("refused6", true)] {
        for (port, [address, _]) in read(name, is_v6)? {
            if let Some(forward) = ports.get_mut(&port) {
                forward.spared.extend(parse_ip(&address));
                forward.refuses_loopback |= address.is_empty();
            }
        }
    }
    for (name, is_v6) in [("ranges4", false), ("ranges6", true)] {
        for (port, [_, last]) in read(name, is_v6)? {
            if let Some(forward) = ports.get_mut(&port) {
                forward.last = last.first_chunk().copied().map(u16::from_be_bytes);
            }
        }
    }
    Ok(ports)
}

/// Returns commands that turn the `known` ports into the `wanted` ones.
pub(super) fn script(known: &Ports, wanted: &Ports) -> String {
    let flatten = |ports: &Ports, others: &Ports| {
        let mut all = BTreeMap::new();
        for (port, it) in ports
            .iter()
            .filter(|(port, it)| others.get(port) != Some(it))
        {
            let key = format!("{} . {}", port.protocol.name(), port.port);
            let to = it.link.inner(port.is_v6);
            all.extend(
                it.subnets
                    .iter()
                    .map(|it| ((map_of(*it), key.clone()), to.to_string())),
            );
            all.extend(
                it.last
                    .map(|last| ((set_for("ranges", to), key.clone()), last.to_string())),
            );
            let spared = it
                .spared
                .iter()
                .map(|ip| (set_for("spared", *ip), format!("{key} . {ip}")));
            let refused = it
                .refuses_loopback
                .then(|| ("refused6".to_owned(), key.clone()));
            all.extend(spared.chain(refused).map(|it| (it, String::new())));
        }
        all
    };
    let describe =
        |(map, key): &(String, String), value: &String| [map, key, value].map(String::clone);
    element_changes(
        TABLE,
        &flatten(known, wanted),
        &flatten(wanted, known),
        describe,
    )
}

/// Returns the two scripts of [`Table::update`](crate::kernel::nft::table::Table::update) for the subnets behind the links.
pub(super) fn inside(
    subnets: &BTreeMap<UplinkNumber, Vec<IpNet>>,
) -> Result<[String; 2], RequestError> {
    let pair = |key: &[u8]| {
        let (link, address) = key.split_at(key.len() / 2);
        parse_ip(link).zip(parse_ip(address))
    };
    let held = held_elements(TABLE, "inside", |start, end| {
        let (link, first) = pair(start)?;
        let (_, last) = pair(end)?;
        Some(((link, first, last), ()))
    })?;
    let mut wanted = BTreeMap::new();
    for (link, subnets) in subnets {
        let element = |it: &IpNet| {
            (
                link.inner(it.addr().is_ipv6()),
                it.network(),
                it.broadcast(),
            )
        };
        wanted.extend(subnets.iter().map(|it| (element(it), ())));
    }
    Ok(element_scripts(
        TABLE,
        &held,
        &wanted,
        |(link, first, last), ()| {
            [
                set_for("inside", *link),
                format!("{link} . {first}-{last}"),
                String::new(),
            ]
        },
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn narrower_port_leaves_the_map_of_all_addresses() {
        let port = Published {
            is_v6: false,
            protocol: Protocol::Tcp,
            port: 5432,
        };
        let ports = |subnets: &[&str]| {
            let subnets = subnets.iter().map(|it| it.parse().unwrap()).collect();
            let scope = PortScope {
                subnets,
                ..PortScope::default()
            };
            Ports::from([(port, Forward::new(port, UplinkNumber::default(), &scope))])
        };
        let narrow = ports(&["10.0.0.0/8", "fd00::/8"]);
        let expected = "delete element inet networkdb-ingress ports4 { tcp . 5432 }\n\
            add element inet networkdb-ingress at4-a000000-8 { tcp . 5432 : 169.254.254.2 }\n";
        assert_eq!(script(&ports(&[]), &narrow), expected);
        assert_eq!(script(&ports(&["fd00::/8"]), &Ports::new()), "");
        for subnet in ["10.0.0.0/8", "127.0.0.1/32", "fd00::/8"].map(|it| it.parse().unwrap()) {
            assert_eq!(subnet_of(&map_of(subnet)), Some(subnet));
        }
    }
}
