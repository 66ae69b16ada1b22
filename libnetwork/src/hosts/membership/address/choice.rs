//! Selects the address that this host advertises, from the addresses of its interfaces. Does no I/O.
//!
//! A host keeps its address for as long as an interface has it. A lost address is replaced by another address of the
//! same interface. The host moves to another interface only if the move cannot send private traffic into a public
//! network.

use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// Longest name of an interface (`IFNAMSIZ` without its zero).
const NAME_MAX: usize = 15;

/// Limit on the addresses in a list for the operator.
const LISTED_MAX: usize = 6;

/// Name prefixes of the links that lead to the containers, services and virtual machines of a host. Other hosts cannot
/// reach the addresses of these links.
const GUEST_BRIDGES: [&str; 11] = [
    "docker",
    "br-",
    "podman",
    "cni",
    "virbr",
    "lxcbr",
    "lxdbr",
    "incusbr",
    "flannel",
    "ndb-",
    "networkdb",
];

/// Value of `--advertise-addr`.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, derive_more::Display)]
#[serde(try_from = "String", into = "String")]
pub enum Wanted {
    /// This address, also if the host does not have it (1:1 NAT).
    Ip(IpAddr),
    /// An interface, or else a DNS name. [`Named::resolve`](super::Named::resolve) turns a DNS name into an address.
    Name(String),
    Subnet(IpNet),
}

/// An address that this host has.
#[derive(Clone, Debug, Eq, PartialEq, derive_more::Display)]
#[display("{} ({})", net.addr(), interface.escape_debug())]
pub struct Local {
    pub net: IpNet,
    pub interface: String,
    /// False for secondary, temporary and deprecated addresses.
    pub is_primary: bool,
    pub has_default_route: bool,
}

/// The addresses of this host, and its routes to the cluster.
#[derive(Clone, Debug, Default)]
pub struct HostView {
    pub addresses: Vec<Local>,
    /// Members to which there is a route, each with the source address of the route.
    pub routes: Vec<(IpAddr, IpAddr)>,
    /// Source addresses that the kernel selects for the outside.
    pub default_sources: Vec<IpAddr>,
}

/// The address of this host in its cluster.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Address {
    /// Address at which the other hosts reach this one.
    pub ip: IpAddr,
    /// The interface that has the address. `None` if a NAT router translates the address.
    pub interface: Option<String>,
    /// The interface had the default route.
    pub has_default_route: bool,
    /// The value of `--advertise-addr` that selected the address.
    pub wanted: Option<Wanted>,
}

/// Result of a selection.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Choice {
    Usable(Address),
    /// The host has lost this address, and no other one can replace it.
    Lost(Address),
}

impl FromStr for Wanted {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let bare = text.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
        if let Ok(ip) = bare.unwrap_or(text).parse::<IpAddr>() {
            return match ip.is_unspecified() || ip.is_multicast() {
                true => Err(format!("{ip} is not the address of one host")),
                false => Ok(Self::Ip(ip.to_canonical())),
            };
        }
        if let Ok(net) = text.parse::<IpNet>() {
            return Ok(Self::Subnet(net));
        }
        // The rules are those of dev_valid_name() in Linux. In addition, a name of only digits and dots is refused as a
        // mistyped address.
        let is_name = text.len() <= NAME_MAX
            && text.contains(|it: char| !it.is_ascii_digit() && it != '.')
            && !text
                .contains(|it: char| "/:".contains(it) || it.is_whitespace() || it.is_control());
        match is_name || is_domain(text) {
            true => Ok(Self::Name(text.to_owned())),
            false => Err(
                "expected an IP address without a port, a name, an interface or a subnet, as in 192.0.2.1, host1.example.com, eth1 or 192.0.2.0/24"
                    .to_owned(),
            ),
        }
    }
}

crate::model::text_form::string_conversions!(Wanted, String);

impl Local {
    /// Returns true if the address's interface only leads to the containers or virtual machines of this host.
    pub fn is_for_guests(&self) -> bool {
        let mut prefixes = GUEST_BRIDGES.iter();
        !self.has_default_route && prefixes.any(|prefix| self.interface.starts_with(prefix))
    }

    /// Returns true for an address without a subnet, as floating addresses are.
    fn is_single(&self) -> bool {
        self.net.prefix_len() == self.net.max_prefix_len()
    }

    fn matches(&self, wanted: Option<&Wanted>) -> bool {
        match wanted {
            None => true,
            Some(Wanted::Ip(ip)) => self.net.addr() == *ip,
            Some(Wanted::Name(name)) => self.interface == *name,
            Some(Wanted::Subnet(net)) => net.contains(&self.net.addr()),
        }
    }
}

impl HostView {
    /// Returns the interface and the subnet of an address, if this host has it.
    pub fn find(&self, ip: IpAddr) -> Option<&Local> {
        self.addresses.iter().find(|it| it.net.addr() == ip)
    }

    /// Returns true if an address is in a subnet of this host.
    pub(crate) fn is_on_link(&self, ip: IpAddr) -> bool {
        self.addresses
            .iter()
            .any(|it| !it.is_for_guests() && it.net.contains(&ip))
    }

    /// Returns the addresses that other hosts may reach, as a list for the operator.
    pub fn list(&self, is_wanted: impl Fn(&Local) -> bool) -> String {
        let all = self.addresses.iter();
        let wanted = all.filter(|it| !it.is_for_guests() && is_wanted(it));
        let listed: Vec<String> = wanted.take(LISTED_MAX).map(Local::to_string).collect();
        listed.join(", ")
    }

    /// Selects the address. `last` is the previous address. `is_overdue` means that `last` was lost some time ago and
    /// is unlikely to return. Returns `None` if the host never had a suitable address.
    pub fn choose(
        &self,
        wanted: Option<&Wanted>,
        last: Option<&Address>,
        is_overdue: bool,
    ) -> Option<Choice> {
        let usable = |local: &Local| {
            Choice::Usable(Address {
                ip: local.net.addr(),
                interface: Some(local.interface.clone()),
                has_default_route: local.has_default_route,
                wanted: wanted.cloned(),
            })
        };
        let kept = last.and_then(|last| self.find(last.ip));
        // Search all interfaces, because several of them can have the same address.
        let is_kept =
            |it: &&Local| last.is_some_and(|last| last.ip == it.net.addr()) && it.matches(wanted);
        if let Some(kept) = self.addresses.iter().find(is_kept) {
            return Some(usable(kept));
        }
        // Do not wait for the previous address to return if it was selected under different settings.
        let last = last.filter(|it| it.wanted.as_ref() == wanted);
        let translated = last.filter(|it| it.interface.is_none());
        let last = last.filter(|it| it.interface.is_some());
        let matching = self.addresses.iter().filter(|it| it.matches(wanted));
        let found = match (wanted, last) {
            (Some(Wanted::Ip(ip)), None) if self.find(*ip).is_none() => {
                return Some(Choice::Usable(Address {
                    ip: translated.map_or(*ip, |it| it.ip),
                    interface: None,
                    has_default_route: false,
                    wanted: wanted.cloned(),
                }));
            }
            (Some(_), None) => self.best(matching),
            (None, None) => {
                self.best(matching.filter(|it| !it.is_for_guests() || self.is_source(it)))
            }
            (Some(Wanted::Ip(ip)), Some(last)) => {
                let successor = || self.successor(last, is_overdue);
                self.find(*ip).or(kept).or_else(successor)
            }
            (Some(_), Some(last)) => self.best(matching.filter(|it| follows(it, last, is_overdue))),
            (None, Some(last)) => self
                .successor(last, is_overdue)
                .or_else(|| self.elsewhere(last, is_overdue)),
        };
        found.map(usable).or(last.cloned().map(Choice::Lost))
    }

    /// Returns a new address on the interface that had the lost address.
    fn successor(&self, last: &Address, is_overdue: bool) -> Option<&Local> {
        let is_there = |it: &&Local| Some(&it.interface) == last.interface.as_ref();
        let there = self.addresses.iter().filter(is_there);
        self.best(there.filter(|it| follows(it, last, is_overdue)))
    }

    /// Returns an address of another interface that can replace a lost one.
    fn elsewhere(&self, last: &Address, is_overdue: bool) -> Option<&Local> {
        let is_safe = |it: &&Local| {
            let mut routes = self.routes.iter();
            let has_member = routes.any(|(to, from)| *from == it.net.addr() && it.net.contains(to));
            has_member || (is_overdue && last.has_default_route && it.has_default_route)
        };
        let candidates = self.addresses.iter().filter(is_safe);
        self.best(candidates.filter(|it| follows(it, last, is_overdue) && !it.is_for_guests()))
    }

    /// Returns true if the route to a member has this source address.
    fn is_source(&self, local: &Local) -> bool {
        let mut sources = self.routes.iter();
        sources.any(|(_, source)| *source == local.net.addr())
    }

    /// Returns true for a /32 or /128 address inside the subnet of another address. With IPv6, the kernel often prefers
    /// such a floating address as the source of packets.
    fn is_floating(&self, local: &Local) -> bool {
        let mut others = self.addresses.iter().filter(|it| !it.is_single());
        local.is_single() && others.any(|it| it.net.contains(&local.net.addr()))
    }

    /// Returns the candidate that leads to the cluster, or else to the outside. Ties go to the first candidate.
    fn best<'a>(&self, candidates: impl Iterator<Item = &'a Local>) -> Option<&'a Local> {
        candidates.min_by_key(|it| {
            let ip = it.net.addr();
            // The kernel prefers temporary IPv6 addresses as sources, so any address of the same interface matches.
            let is_beside = |from: IpAddr| {
                let from = self.find(from).filter(|_| from.is_ipv4() == ip.is_ipv4());
                from.is_some_and(|from| from.interface == it.interface)
            };
            let route = self.routes.iter().position(|(_, from)| is_beside(*from));
            let mut members = self.routes.iter();
            let has_family = members.any(|(to, _)| to.is_ipv4() == ip.is_ipv4());
            (
                (route.unwrap_or(usize::MAX), !has_family),
                (!it.has_default_route, ip.is_ipv6()),
                (ip.is_ipv6() && !it.is_primary, self.is_floating(it)),
                (!self.is_source(it), !self.default_sources.contains(&ip)),
                (!it.is_primary, it.is_single()),
            )
        })
    }
}

/// Returns true for a DNS name with several labels. The name of a VLAN interface, such as `eth0.5`, does not match,
/// because it ends in a number.
#[must_use]
pub fn is_domain(text: &str) -> bool {
    let is_label = |it: &str| {
        (1..=63).contains(&it.len())
            && it
                .bytes()
                .all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it))
    };
    let name = text.strip_suffix('.').unwrap_or(text);
    let has_top = name
        .rsplit_once('.')
        .is_some_and(|(_, it)| it.starts_with(char::is_alphabetic));
    name.len() <= 253 && has_top && name.split('.').all(is_label)
}

/// Returns true if `local` may replace the lost address `last`. A floating address may do so only once `last` is
/// overdue, because between two DHCP leases the floating address may briefly be the only one left.
fn follows(local: &Local, last: &Address, is_overdue: bool) -> bool {
    local.net.addr().is_ipv4() == last.ip.is_ipv4() && (is_overdue || !local.is_single())
}

#[cfg(test)]
mod tests;
