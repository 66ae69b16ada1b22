//! Parses addresses and routes, and builds the requests that change them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::address::{
    AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage,
};
use netlink_packet_route::link::{AfSpecInet6, AfSpecUnspec, In6AddrGenMode, LinkAttribute};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteMetric,
    RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rustix::io::Errno;

use super::links::{self, parse_ip, parse_u32};
use super::socket::{Attributes, Request, RequestError, Socket, find_attribute};
use crate::model::mac;

// Types of messages and attributes, from linux/rtnetlink.h and linux/if_addr.h.
pub(crate) const RTM_NEWADDR: u16 = 20;
pub(crate) const RTM_DELADDR: u16 = 21;
const IFA_ADDRESS: u16 = 1;
const IFA_LOCAL: u16 = 2;
const RTM_NEWROUTE: u16 = 24;
pub(crate) const RTM_DELROUTE: u16 = 25;
const RTA_OIF: u16 = 4;
const RTA_GATEWAY: u16 = 5;
const RTA_PREFSRC: u16 = 7;

/// Lists addresses with the indices of their links, optionally of one link only.
pub(crate) fn list(
    socket: &mut Socket,
    link: Option<u32>,
) -> Result<Vec<(u32, IpNet)>, RequestError> {
    list_in(socket, link, None)
}

/// Same as [`list`], but in another namespace, which is given by its id (nsid) in the socket's namespace.
pub(crate) fn list_in(
    socket: &mut Socket,
    link: Option<u32>,
    namespace: Option<i32>,
) -> Result<Vec<(u32, IpNet)>, RequestError> {
    let mut message = AddressMessage::default();
    message.header.index = link.unwrap_or_default();
    message
        .attributes
        .extend(namespace.map(AddressAttribute::TargetNetNsId));
    let found = socket.dump(RouteNetlinkMessage::GetAddress(message), |kind, payload| {
        parse_address(payload).filter(|_| kind == RTM_NEWADDR)
    })?;
    // Filter again, because the kernel may ignore the filter in the request.
    let is_wanted = |(index, _): &(u32, IpNet)| link.is_none_or(|link| link == *index);
    Ok(found.into_iter().filter(is_wanted).collect())
}

/// Returns the MTU of the link that has an address. If no link has the address, a router is assumed to translate it to
/// this host. The result is then the MTU of the link through which the address is routed.
pub(crate) fn mtu_of(socket: &mut Socket, ip: IpAddr) -> Result<u32, RequestError> {
    let found = list(socket, None)?;
    let owner = found.iter().find(|(_, net)| net.addr() == ip);
    let index = match owner {
        Some((index, _)) => Some(*index),
        None => outgoing_link(socket, ip)?,
    };
    let index =
        index.ok_or_else(|| RequestError::custom("no interface has a route to the address"))?;
    let link = links::get_index(socket, index)?;
    let link = link.ok_or_else(|| RequestError::custom("the interface was removed"))?;
    Ok(link.mtu)
}

/// Returns the index of the outgoing link for packets to an address. Same as `ip route get IP`.
pub(crate) fn outgoing_link(socket: &mut Socket, ip: IpAddr) -> Result<Option<u32>, RequestError> {
    Ok(route_to(socket, ip)?.map(|(link, _)| link))
}

/// Returns the index of the outgoing link for packets to an address, and the source address that the route selects.
pub(crate) fn route_to(
    socket: &mut Socket,
    ip: IpAddr,
) -> Result<Option<(u32, Option<IpAddr>)>, RequestError> {
    Ok(find_route(socket, route_query(ip))?.map(|it| (it.link, it.source)))
}

/// The route that the kernel selects for a packet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Route {
    pub(crate) link: u32,
    pub(crate) source: Option<IpAddr>,
    pub(crate) gateway: Option<IpAddr>,
}

/// Returns the answer to a [`route_query`] or a [`forwarding_query`].
pub(crate) fn find_route(
    socket: &mut Socket,
    query: RouteMessage,
) -> Result<Option<Route>, RequestError> {
    socket.look_up(RouteNetlinkMessage::GetRoute(query), |kind, payload| {
        let attributes = payload.get(12..).filter(|_| kind == RTM_NEWROUTE)?;
        let find = |wanted| find_attribute(attributes, wanted);
        Some(Route {
            link: parse_u32(find(RTA_OIF)?)?,
            source: find(RTA_PREFSRC).and_then(parse_ip),
            gateway: find(RTA_GATEWAY).and_then(parse_ip),
        })
    })
}

/// Returns the message of `ip route get TO from FROM iif LINK`.
pub(crate) fn forwarding_query(to: IpAddr, from: IpAddr, link: u32) -> RouteMessage {
    let mut message = route_query(to);
    message.header.source_prefix_length = IpNet::from(from).prefix_len();
    let source = RouteAttribute::Source(from.into());
    message
        .attributes
        .extend([source, RouteAttribute::Iif(link)]);
    message
}

/// Returns the message of `ip route get IP`.
pub(crate) fn route_query(ip: IpAddr) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = family(ip.is_ipv6());
    message.header.destination_prefix_length = IpNet::from(ip).prefix_len();
    message.attributes = vec![RouteAttribute::Destination(RouteAddress::from(ip))];
    message
}

/// Returns the address family of an IP version.
pub(crate) fn family(is_v6: bool) -> AddressFamily {
    match is_v6 {
        false => AddressFamily::Inet,
        true => AddressFamily::Inet6,
    }
}

/// Parses an address and the index of its link.
pub(crate) fn parse_address(payload: &[u8]) -> Option<(u32, IpNet)> {
    let [_, prefix, _, _, a, b, c, d] = *payload.first_chunk()?;
    let mut address = None;
    let mut local = None;
    for (kind, value) in Attributes(&payload[8..]) {
        match kind {
            IFA_ADDRESS => address = parse_ip(value),
            IFA_LOCAL => local = parse_ip(value),
            _ => {}
        }
    }
    // On point-to-point links, `IFA_ADDRESS` is the address of the peer.
    let net = IpNet::new(local.or(address)?, prefix).ok()?;
    Some((u32::from_ne_bytes([a, b, c, d]), net))
}

/// Returns the MTU of the interface that sends from a tunnel address. `is_translated` means that a NAT router has the
/// address.
///
/// Sometimes the interface cannot be found: before DHCP has answered, or behind a NAT without a default route.
/// Containers must be able to start even then. So the function then returns the `last` result, or without one the
/// largest MTU among the links of the host.
pub(crate) fn underlay_mtu(
    socket: &mut Socket,
    local: IpAddr,
    is_translated: bool,
    last: &mut Option<u32>,
) -> Result<u32, RequestError> {
    if let Some(mtu) = crate::relay::assumed_mtu(local).filter(|_| is_translated) {
        return Ok(mtu);
    }
    match (mtu_of(socket, local), *last) {
        (Ok(mtu), _) | (Err(_), Some(mtu)) => Ok(*last.insert(mtu)),
        (Err(error), None) => {
            let links = links::list_all(socket)?.into_iter();
            let links = links.filter(|link| link.index != links::LOOPBACK);
            let largest = links.map(|link| (link.is_up, link.mtu)).max();
            largest.map(|(_, mtu)| mtu).ok_or(error)
        }
    }
}

/// Adds an address that is usable at once. Same as `ip addr replace NET dev DEV nodad`.
pub(crate) fn add_address(index: u32, net: IpNet) -> Request {
    let message = RouteNetlinkMessage::NewAddress(address(index, net));
    Request::new(message, NLM_F_CREATE | NLM_F_REPLACE).ignoring(&[Errno::EXIST])
}

/// Removes an address. Same as `ip addr del NET dev DEV`.
pub(crate) fn remove_address(index: u32, net: IpNet) -> Request {
    let message = RouteNetlinkMessage::DelAddress(address(index, net));
    Request::new(message, 0).ignoring(&[Errno::ADDRNOTAVAIL])
}

fn address(index: u32, net: IpNet) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.index = index;
    message.header.prefix_len = net.prefix_len();
    message.header.family = family(net.addr().is_ipv6());
    message.attributes = vec![
        AddressAttribute::Local(net.addr()),
        AddressAttribute::Address(net.addr()),
    ];
    if matches!(net, IpNet::V6(_)) {
        message.header.flags = AddressHeaderFlags::Nodad;
        let flags = AddressAttribute::Flags(AddressFlags::Nodad);
        message.attributes.push(flags);
    }
    message
}

/// Returns the link-local address for a MAC address (RFC 4291, appendix A).
pub(crate) fn link_local(address: &[u8]) -> Option<IpNet> {
    let own = mac::link_local(address.try_into().ok()?);
    IpNet::new(own.into(), 64).ok()
}

/// Returns true if a link has a link-local address. Without one, the link cannot resolve IPv6 neighbours for forwarded
/// packets.
pub(crate) fn has_link_local(held: &[(u32, IpNet)]) -> bool {
    let mut nets = held.iter().map(|(_, net)| net);
    nets.any(|it| matches!(it, IpNet::V6(it) if it.addr().is_unicast_link_local()))
}

/// Returns the address that stands for all addresses of an IP version.
pub(crate) fn unspecified(is_v6: bool) -> IpAddr {
    match is_v6 {
        false => Ipv4Addr::UNSPECIFIED.into(),
        true => Ipv6Addr::UNSPECIFIED.into(),
    }
}

/// Adds a default route. Same as `ip route add default via GATEWAY dev DEV`.
pub(crate) fn default_route(index: u32, gateway: IpAddr) -> Request {
    new_default_route(index, gateway.is_ipv6(), Some(gateway))
}

/// Adds a default route without a gateway, unless it exists. Same as `ip route add default dev DEV`.
pub(crate) fn link_route(index: u32, is_v6: bool) -> Request {
    new_default_route(index, is_v6, None).ignoring(&[Errno::EXIST])
}

/// Same as [`link_route`] for an Ethernet link without ARP. Its gateway is made up, so that all destinations share one
/// row of the neighbour table, whose size is limited. Same as `ip route add default via 169.254.0.1 dev DEV onlink`.
pub(crate) fn route_with_one_neighbour(index: u32, is_v6: bool) -> Request {
    let gateway = match is_v6 {
        true => IpAddr::from([0xfe80, 0, 0, 0, 0, 0, 0, 1]),
        false => IpAddr::from([169, 254, 0, 1]),
    };
    let mut request = default_route(index, gateway).ignoring(&[Errno::EXIST]);
    if let RouteNetlinkMessage::NewRoute(route) = &mut request.message {
        route.header.flags = RouteFlags::Onlink;
    }
    request
}

/// Gives the packets that the host sends to the subnet of an address the largest hop limit. Same as
/// `ip route replace SUBNET dev DEV src ADDRESS hoplimit 255`. For IPv6, the kernel's own route stays, with a lower
/// preference.
pub(crate) fn route_with_largest_hop_limit(index: u32, net: IpNet) -> Request {
    let mut request = link_route(index, net.addr().is_ipv6());
    if let RouteNetlinkMessage::NewRoute(route) = &mut request.message {
        route.header.destination_prefix_length = net.prefix_len();
        route.header.protocol = RouteProtocol::Kernel;
        route.attributes.extend([
            RouteAttribute::Destination(net.network().into()),
            RouteAttribute::Metrics(vec![RouteMetric::Hoplimit(255)]),
        ]);
        match net {
            IpNet::V4(_) => {
                route.header.scope = RouteScope::Link;
                request.flags = NLM_F_CREATE | NLM_F_REPLACE;
                route
                    .attributes
                    .push(RouteAttribute::PrefSource(net.addr().into()));
            }
            IpNet::V6(_) => route.attributes.push(RouteAttribute::Priority(255)),
        }
    }
    request
}

fn new_default_route(index: u32, is_v6: bool, gateway: Option<IpAddr>) -> Request {
    let mut message = RouteMessage::default();
    message.header.address_family = family(is_v6);
    message.header.table = RouteHeader::RT_TABLE_MAIN;
    message.header.protocol = RouteProtocol::Static;
    message.header.scope = RouteScope::Universe;
    message.header.kind = RouteType::Unicast;
    let gateway = gateway.map(|ip| RouteAttribute::Gateway(RouteAddress::from(ip)));
    message.attributes = gateway
        .into_iter()
        .chain([RouteAttribute::Oif(index)])
        .collect();
    let message = RouteNetlinkMessage::NewRoute(message);
    Request::new(message, NLM_F_CREATE | NLM_F_EXCL)
}

/// Returns the setting that derives the link-local address from the MAC address. Neighbour probes are sent from that
/// address. Same as `ip link set DEV addrgenmode eui64`.
pub(crate) fn eui64_addresses() -> LinkAttribute {
    let mode = AfSpecInet6::AddrGenMode(In6AddrGenMode::Eui64);
    LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet6(vec![mode])])
}

/// Keeps a link from getting an IPv6 address when it comes up. Same as `ip link set DEV addrgenmode none`.
pub(crate) fn without_link_local(index: u32) -> Request {
    let mode = AfSpecUnspec::Inet6(vec![AfSpecInet6::AddrGenMode(In6AddrGenMode::None)]);

    links::change(index, LinkAttribute::AfSpecUnspec(vec![mode])).ignoring(&[Errno::AFNOSUPPORT])
}
