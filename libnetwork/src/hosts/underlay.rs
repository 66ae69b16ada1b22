//! The physical networks of the hosts, and the limits that these put on the networks of containers.
//!
//! Each host publishes an [`Underlay`] in its [record](crate::hosts::list). A subnet *hides* a route of a host if the subnet
//! and the route have common addresses. Containers then send packets for these addresses into their own network,
//! instead of along the route. Default subnets are chosen so that they hide no routes. The default MTU is the largest
//! MTU that fits all hosts.

use ipnet::IpNet;
use overlay_sync::kernel::routes::Route;
use overlay_sync::kernel::{exposed, wireguard};
use overlay_sync::model::network::overlay_mtu;
use overlay_sync::relay::is_inner;

#[doc(inline)]
use crate::hosts::list::Underlay;
use crate::hosts::list::{Host, Hosts};
use crate::model::addresses::defaults::{CLUSTER_RANGES, SUBNET_PREFIX, is_default_route};
use crate::model::addresses::{Subnets, overlap};
use crate::model::networks::NetworkDefinition;

/// Limit on each list of routes in a record.
const ROUTES_MAX: usize = 128;

/// A route with at most this prefix length is *wide*. Such a route usually leads to a VPN or a router, and few of its
/// addresses are in use.
const WIDE_PREFIX: u8 = 8;

/// Label with which the operator confirms that a network may hide routes. The label's value does not matter.
pub const HIDES_ROUTES: &str = "networkdb.hides-routes";

/// A route of a host that containers of a network cannot use.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct HiddenRoute<'a> {
    /// The subnet of the network.
    pub subnet: IpNet,
    /// The host.
    pub host: &'a Host,
    /// The host's route.
    pub route: IpNet,
}

impl Underlay {
    /// Returns the largest MTU of a container in a network, in bytes. Returns `None` for an unencrypted network on a
    /// host with an inner address, because such a host can use only encrypted networks.
    pub(crate) fn mtu_for(&self, network: &NetworkDefinition) -> Option<u32> {
        let mtu = self
            .mtu
            .filter(|_| network.options.encrypted || !self.address.is_some_and(is_inner))?;
        Some(mtu.saturating_sub(self.encryption(network)))
    }

    /// Returns the largest MTU whose packets reach this host also from a host with a larger MTU, which pads them.
    pub(crate) fn padded_mtu_for(&self, network: &NetworkDefinition) -> Option<u32> {
        let mtu = self.mtu_for(network)?;
        if !network.options.encrypted {
            return Some(mtu);
        }
        let is_v6 = self.address.is_some_and(|ip| ip.is_ipv6());
        let vxlan = u32::MAX - overlay_mtu(u32::MAX, is_v6, 0);
        let padding = mtu.saturating_add(vxlan) % wireguard::PADDING;
        // Fragments are better than a network that cannot exist.
        let min = network.subnets.mtu_min().min(mtu);
        Some(mtu.saturating_sub(padding).max(min))
    }

    /// Returns the bytes that encryption adds to the packets of a network.
    pub(crate) fn encryption(&self, network: &NetworkDefinition) -> u32 {
        let is_v6 = self.address.is_some_and(|ip| ip.is_ipv6());
        let overhead = network
            .options
            .encrypted
            .then(|| wireguard::overhead(is_v6));
        overhead.unwrap_or_default()
    }

    /// Sets the routes. If there are too many, some are replaced by a summary. Routes that overlap one of the `subnets`
    /// are the last to be replaced.
    pub(crate) fn set_routes(&mut self, all: &[Route], subnets: &[IpNet]) {
        let (bridges, own): (Vec<&Route>, Vec<&Route>) = all
            .iter()
            .partition(|it| is_container_bridge(&it.interface));
        let remote = own.iter().filter(|it| !it.is_local).map(|it| it.net);
        let mut routes: Vec<IpNet> = remote.collect();
        // Add the host's addresses that no route covers, such as floating addresses. IPv6 addresses are left out,
        // because they change often.
        let addresses = own
            .iter()
            .filter(|it| it.is_local && it.net.addr().is_ipv4());
        let is_alone = |net: &IpNet| !routes.iter().any(|it| !is_wide(it) && it.contains(net));
        let addresses: Vec<IpNet> = addresses.map(|it| it.net).filter(is_alone).collect();
        routes.extend(addresses);
        routes.sort_unstable();
        routes.dedup();
        let mut avoided: Vec<IpNet> = bridges.iter().map(|it| it.net).collect();
        if routes.len() > ROUTES_MAX {
            routes.sort_by_cached_key(|route| !subnets.iter().any(|it| overlap(it, route)));
            avoided.extend(routes.split_off(ROUTES_MAX));
        }
        avoided.retain(|net| CLUSTER_RANGES.iter().any(|it| overlap(&(*it).into(), net)));
        self.routes = routes;
        self.avoided = summary(&avoided);
    }
}

impl NetworkDefinition {
    /// Gives a network without an MTU the largest one that all hosts allow.
    pub fn choose_default_mtu(&mut self, hosts: &Hosts) {
        self.recorded_mtu = self.room_among(hosts).filter(|_| self.mtu.is_none());
    }

    /// Makes a plain network encrypted, and lowers its MTU so that the headers of encryption fit on all hosts.
    pub fn encrypt(&mut self, hosts: &Hosts) {
        if std::mem::replace(&mut self.options.encrypted, true) {
            return;
        }
        if let Some(room) = self.room_among(hosts) {
            self.mtu = self.mtu.map(|own| own.min(room));
        }
        self.choose_default_mtu(hosts);
    }

    /// Returns the largest MTU that all hosts allow, but not less than the subnets need.
    fn room_among(&self, hosts: &Hosts) -> Option<u32> {
        let (_, mtu) = hosts.smallest_mtu(self)?;
        Some(mtu.max(self.subnets.mtu_min()))
    }
}

impl Hosts {
    /// Returns the host that allows the smallest MTU for a network, with that MTU. Returns `None` if no host has published one.
    #[must_use]
    pub fn smallest_mtu(&self, network: &NetworkDefinition) -> Option<(&Host, u32)> {
        let hosts = self.iter();
        let all = hosts.filter_map(|it| Some((it, it.underlay.as_ref()?.padded_mtu_for(network)?)));
        all.min_by_key(|(_, mtu)| *mtu)
    }

    /// Finds a host whose MTU is too small for a network. Returns the host that allows the smallest MTU, and that MTU,
    /// if the operator has set a larger MTU or another host sends larger packets.
    #[must_use]
    pub fn too_small_for(&self, network: &NetworkDefinition) -> Option<(&Host, u32)> {
        let (narrowest, widest) = (self.mtus(network).min()?, self.mtus(network).max()?);
        let largest = network.mtu.unwrap_or_else(|| network.mtu_within(widest));
        let (host, fitting) = self.smallest_mtu(network)?;
        // No host pads beyond its own MTU.
        let limit = if narrowest == widest {
            narrowest
        } else {
            fitting
        };
        (limit < largest).then_some((host, fitting))
    }

    /// Returns the routes that subnets hide. A wide route around a subnet is included only if `with_wide` is true.
    #[must_use]
    pub fn hidden_routes(&self, subnets: Subnets, with_wide: bool) -> Vec<HiddenRoute<'_>> {
        let mut hidden = Vec::new();
        for host in self.iter() {
            let routes = host.underlay.iter().flat_map(|it| &it.routes);
            for (route, subnet) in routes.flat_map(|it| subnets.iter().map(|subnet| (*it, subnet)))
            {
                if hides(subnet, route, with_wide) {
                    hidden.push(HiddenRoute {
                        subnet,
                        host,
                        route,
                    });
                }
            }
        }
        hidden
    }

    /// Returns the VXLAN port of the cluster, and the hosts that use another port. The cluster's port is the one that
    /// most hosts use. In a tie, `usual` wins, and then the lowest port.
    #[must_use]
    pub fn other_ports(&self, usual: u16) -> Option<(u16, Vec<(&Host, u16)>)> {
        let ports = self.iter();
        let ports = ports.filter_map(|host| Some((host, host.underlay.as_ref()?.port?)));
        let mut ports: Vec<(&Host, u16)> = ports.collect();
        let others = |port| ports.iter().filter(|(_, other)| *other != port).count();
        let all = ports.iter().map(|(_, port)| *port);
        let common = all.min_by_key(|port| (others(*port), *port != usual, *port))?;
        ports.retain(|(_, port)| *port != common);
        (!ports.is_empty()).then_some((common, ports))
    }

    /// Returns the addresses that default subnets avoid.
    pub(crate) fn occupied(&self) -> impl Iterator<Item = IpNet> {
        let underlays = self.iter().filter_map(|host| host.underlay.as_ref());
        underlays.flat_map(|it| it.routes.iter().chain(&it.avoided).copied())
    }

    fn mtus(&self, network: &NetworkDefinition) -> impl Iterator<Item = u32> {
        let hosts = self.iter();
        hosts.filter_map(|host| host.underlay.as_ref()?.mtu_for(network))
    }
}

/// Returns true if a subnet hides a route, or a part of it. A part of a wide route counts only if `with_wide` is true.
pub(crate) fn hides(subnet: IpNet, route: IpNet, with_wide: bool) -> bool {
    let counts = !is_default_route(&route) && (with_wide || !is_wide(&route));
    subnet.contains(&route) || (counts && route.contains(&subnet))
}

fn is_wide(route: &IpNet) -> bool {
    route.prefix_len() <= WIDE_PREFIX
}

/// Returns true for a bridge of Docker, or an interface of this program. Hiding the route to such an interface does no
/// harm, because containers of other networks cannot reach its addresses anyway.
fn is_container_bridge(name: &str) -> bool {
    let is_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    ["docker0", "docker_gwbridge"].contains(&name)
        || name.strip_prefix("br-").is_some_and(is_id)
        || name.starts_with(exposed::PREFIX)
}

/// Returns at most [`ROUTES_MAX`] subnets that contain all routes. No subnet is smaller than a default subnet, so most
/// changes of single routes leave the summary unchanged.
fn summary(routes: &[IpNet]) -> Vec<IpNet> {
    let mut summary = routes.to_vec();
    for prefix in (0..=SUBNET_PREFIX).rev() {
        let widen = |net: &IpNet| IpNet::new(net.addr(), net.prefix_len().min(prefix)).ok();
        let wider = summary.iter().filter_map(widen).map(|net| net.trunc());
        summary = IpNet::aggregate(&wider.collect());
        if summary.len() <= ROUTES_MAX {
            break;
        }
    }
    summary
}

#[cfg(test)]
mod tests;
