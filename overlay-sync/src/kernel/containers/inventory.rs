//! Lists the interfaces and routes of a container, for a runtime that must know what a plugin has created.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::RouteMessage;

use super::namespace::Namespace;
use crate::kernel::KernelError;
use crate::kernel::sys::addresses;
use crate::kernel::sys::links::{self, parse_ip};
use crate::kernel::sys::socket::{Attributes, RequestError, Socket, kernel_error};
use crate::model::mac::Mac;

// Attributes of routes, the main table, and the origin of the routes that belong to addresses (linux/rtnetlink.h).
const RTA_DST: u16 = 1;
const RTA_GATEWAY: u16 = 5;
const RT_TABLE_MAIN: u8 = 254;
const RTPROT_KERNEL: u8 = 2;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;

/// The interfaces and routes of a namespace.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Inventory {
    /// The namespace's Ethernet interfaces.
    pub interfaces: Vec<ListedInterface>,
    /// Destinations and gateways of the routes that a program has added.
    pub routes: Vec<(IpNet, Option<IpAddr>)>,
}

/// An Ethernet interface.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ListedInterface {
    /// The interface's name.
    pub name: String,
    /// The interface's hardware address.
    pub mac: Mac,
    /// The interface's addresses, without link-local ones of IPv6.
    pub addresses: Vec<IpNet>,
    /// Name and hardware address of the other end of the veth pair, if that end is in the namespace of this process.
    pub host_end: Option<(String, Mac)>,
}

impl Namespace {
    /// Lists the namespace's interfaces and routes.
    pub fn inventory(&self) -> Result<Inventory, KernelError> {
        let read = || read(&mut self.inside(Socket::open)?, &mut Socket::open()?);
        read().map_err(|error| kernel_error("list the interfaces of a container".to_owned(), error))
    }
}

fn read(inside: &mut Socket, host: &mut Socket) -> Result<Inventory, RequestError> {
    let message = RouteNetlinkMessage::GetRoute(RouteMessage::default());
    let routes = inside.dump(message, |_, payload| parse_route(payload))?;
    let all = addresses::list(inside, None)?;
    let mut interfaces = Vec::new();
    for link in links::list_all(inside)? {
        let Some(mac) = link.mac() else {
            continue;
        };
        let is_local =
            |net: &IpNet| matches!(net, IpNet::V6(it) if it.addr().is_unicast_link_local());
        let own = all
            .iter()
            .filter(|(index, net)| *index == link.index && !is_local(net));
        let other = match link.peer_namespace {
            Some(_) => links::get_index(host, link.peer)?,
            None => None,
        };
        // Interface indices are per namespace, so the host's link with this index may be unrelated. Compare the MAC
        // address.
        let other = other.filter(|it| links::peer_address(host, it) == Some(mac));
        interfaces.push(ListedInterface {
            addresses: own.map(|(_, net)| *net).collect(),
            host_end: other.and_then(|it| Some((it.name.clone(), it.mac()?))),
            name: link.name,
            mac,
        });
    }
    Ok(Inventory { interfaces, routes })
}

/// Parses a route (`struct rtmsg`).
fn parse_route(payload: &[u8]) -> Option<(IpNet, Option<IpAddr>)> {
    let ([family, prefix, _, _, table, origin, ..], attributes) =
        payload.split_first_chunk::<12>()?;
    let any = match *family {
        AF_INET => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        AF_INET6 => Ipv6Addr::UNSPECIFIED.into(),
        _ => return None,
    };
    let find = |wanted| parse_ip(Attributes(attributes).find(|(it, _)| *it == wanted)?.1);
    let net = IpNet::new(find(RTA_DST).unwrap_or(any), *prefix).ok()?;
    (*table == RT_TABLE_MAIN && *origin != RTPROT_KERNEL).then(|| (net, find(RTA_GATEWAY)))
}
