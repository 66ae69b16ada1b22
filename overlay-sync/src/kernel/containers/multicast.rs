//! Routes the multicast and broadcast packets of a container whose programs do not choose an interface.
//!
//! Without these routes, the packets follow the default route, which leads to the outside and not into a network.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::{fs, io};

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::InfoKind;
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use rustix::io::Errno;

use super::namespace::Namespace;
use crate::kernel::KernelError;
use crate::kernel::sys::socket::{Request, RequestError, kernel_error};
use crate::kernel::sys::{addresses, links, netns};
use crate::model::mac::Mac;

const GROUPS: [&str; 3] = ["224.0.0.0/4", "255.255.255.255/32", "ff00::/8"];

/// Metric of our routes. A route that the container adds has the metric 0, and wins over ours. The kernel's own IPv6
/// multicast route, in the local table, has the metric 256 and loses.
const METRIC: u32 = 110;
const LOCAL_TABLE: u8 = 255;

impl Namespace {
    /// Returns the MAC address of the interface with the default route. Returns `None` without a default route, and
    /// `Some(None)` if that interface has no MAC address.
    pub fn way_out(&mut self) -> Option<Option<Mac>> {
        // Look up an external address. Without a default route, the lookup fails and the result is `None`.
        let outside = Ipv4Addr::new(192, 0, 2, 1).into();
        let index = addresses::outgoing_link(&mut self.socket, outside).ok()??;
        Some(links::get_index(&mut self.socket, index).ok()??.mac())
    }

    /// Returns a multicast group that programs have joined only on the interface with the default route.
    pub fn group_on_way_out(&mut self) -> io::Result<Option<IpAddr>> {
        let outside = Ipv4Addr::new(192, 0, 2, 1).into();
        let Ok(Some(link)) = addresses::outgoing_link(&mut self.socket, outside) else {
            return Ok(None);
        };
        let read = |name| match fs::read_to_string(format!("/proc/thread-self/net/{name}")) {
            // The kernel lacks that IP version.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
            read => read,
        };
        let (v4, v6) = netns::inside(self.file(), || Ok((read("igmp")?, read("igmp6")?)))?;
        Ok(only_on(link, &memberships(&v4, &v6)))
    }

    /// Routes multicast and broadcast through the interface with the MAC address `through`. `None` removes the routes.
    /// Returns false if the interface is not up yet.
    pub fn route_multicast(
        &mut self,
        through: Option<Mac>,
        has_v6: bool,
    ) -> Result<bool, KernelError> {
        let mut set = || -> Result<_, RequestError> {
            let mut all = links::list(&mut self.socket, InfoKind::Veth)?.into_iter();
            let link = all.find(|it| it.is_up && through.is_some() && it.mac() == through);
            if through.is_some() && link.is_none() {
                return Ok(false);
            }
            let groups = GROUPS
                .iter()
                .map(|it| it.parse::<IpNet>().expect("a subnet"));
            let requests = groups.map(|group| {
                let link = link
                    .as_ref()
                    .filter(|it| group.addr().is_ipv4() || has_v6 && it.settings.has_ipv6);
                request(group, link.map(|it| it.index))
            });
            self.socket.request_all(requests).map(|()| true)
        };
        set().map_err(|error| kernel_error("route the multicast of a container".to_owned(), error))
    }
}

/// Parses `/proc/net/igmp` and `/proc/net/igmp6`. Returns the groups, each with the index of a link.
fn memberships(v4: &str, v6: &str) -> BTreeSet<(IpAddr, u32)> {
    let mut found = BTreeSet::new();
    let mut link = None;
    for line in v4.lines() {
        let first = line.split_whitespace().next().unwrap_or_default();
        if !line.starts_with('\t') {
            link = first.parse().ok();
        } else if let Ok(word) = u32::from_str_radix(first, 16) {
            found.extend(link.map(|link| (IpAddr::from(word.to_ne_bytes()), link)));
        }
    }
    found.extend(v6.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        let link = words.next()?.parse::<u32>().ok()?;
        let group = words.nth(1)?;
        let group = Ipv6Addr::from(u128::from_str_radix(group, 16).ok()?);
        Some((IpAddr::V6(group), link))
    }));
    found
}

/// Returns a multicast group that is joined only on `link`. The groups that the kernel joins by itself do not count.
fn only_on(link: u32, all: &BTreeSet<(IpAddr, u32)>) -> Option<IpAddr> {
    let is_of_kernel = |group: &IpAddr| match group {
        IpAddr::V4(ip) => matches!(ip.octets(), [224, 0, 0, 1]),
        // All nodes, all routers, and the solicited nodes (RFC 4291).
        IpAddr::V6(ip) => matches!(
            ip.segments(),
            [_, 0, 0, 0, 0, 0, 0, 1 | 2] | [0xff02, 0, 0, 0, 0, 1, 0xff00..=0xffff, _]
        ),
    };
    let is_elsewhere = |group: &IpAddr| {
        all.range((*group, 0)..=(*group, u32::MAX))
            .any(|it| it.1 != link)
    };
    let mut groups = all.iter().map(|(group, _)| *group);
    groups.find(|it| !is_of_kernel(it) && !is_elsewhere(it))
}

/// Returns the request that routes a group through `link`, or that removes the route if `link` is `None`.
fn request(group: IpNet, link: Option<u32>) -> Request {
    let mut route = RouteMessage::default();
    let header = &mut route.header;
    header.address_family = addresses::family(group.addr().is_ipv6());
    (header.table, header.kind) = match group {
        IpNet::V4(_) => (RouteHeader::RT_TABLE_MAIN, RouteType::Unicast),
        IpNet::V6(_) => (LOCAL_TABLE, RouteType::Multicast),
    };
    header.protocol = RouteProtocol::Static;
    header.scope = RouteScope::Link;
    header.destination_prefix_length = group.prefix_len();
    route.attributes = vec![
        RouteAttribute::Destination(RouteAddress::from(group.addr())),
        RouteAttribute::Priority(METRIC),
    ];
    route.attributes.extend(link.map(RouteAttribute::Oif));
    match link {
        Some(_) => Request::new(
            RouteNetlinkMessage::NewRoute(route),
            NLM_F_CREATE | NLM_F_REPLACE,
        ),
        None => Request::new(RouteNetlinkMessage::DelRoute(route), 0).ignoring(&[
            Errno::SRCH,
            Errno::NOENT,
            Errno::OPNOTSUPP,
        ]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_counts_if_a_program_has_joined_it_on_one_link_only() {
        let line = |group: [u8; 4]| {
            format!(
                "\t\t\t\t{:08X}     1 0:00000000\t\t0\n",
                u32::from_ne_bytes(group)
            )
        };
        let [all, mdns, jgroups] = [[224, 0, 0, 1], [224, 0, 0, 251], [228, 8, 8, 8]].map(line);
        let v4 = format!(
            "Idx\tDevice    : Count Querier\tGroup    Users Timer\tReporter\n5\teth0      :     1      V3\n{mdns}7\teth1      :     2      V3\n{all}{mdns}"
        );
        let v6 = "7    eth1            ff0200000000000000000001ff120002     1 00000004 0\n";
        assert_eq!(only_on(7, &memberships(&v4, v6)), None);
        assert_eq!(
            only_on(7, &memberships(&(v4.clone() + &jgroups), v6)),
            "228.8.8.8".parse().ok()
        );
        assert_eq!(only_on(5, &memberships(&(v4.clone() + &jgroups), v6)), None);
        let v6 = "7    eth1            ff050000000000000000000000000123     1 00000004 0\n";
        assert_eq!(only_on(7, &memberships(&v4, v6)), "ff05::123".parse().ok());
    }
}
