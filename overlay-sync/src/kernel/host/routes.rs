//! Reads the routes of this host, and the MTU of the path to an address.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

use ipnet::IpNet;
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteFlags, RouteMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::net::UnixDatagram;

use super::bare_links::BareLinks;
use super::watch;
use crate::kernel::KernelError;
use crate::kernel::sys::addresses;
use crate::kernel::sys::links::{self, Link, parse_ip, parse_u32};
use crate::kernel::sys::netns;
use crate::kernel::sys::socket::{Attributes, RequestError, Socket, find_attribute, kernel_error};

// Attributes and types of routes, from linux/rtnetlink.h.
const RTA_DST: u16 = 1;
const RTA_OIF: u16 = 4;
const RTA_METRICS: u16 = 8;
const RTAX_MTU: u16 = 2;
const RTN_UNICAST: u8 = 1;
const RTN_LOCAL: u8 = 2;
/// Types of notifications (`RTM_NEWROUTE`, `RTM_DELROUTE`).
pub(super) const ROUTE_CHANGES: [u16; 2] = [24, 25];
/// Flag of a cached route exception, such as a learned path MTU.
const RTM_F_CLONED: u32 = 0x200;

/// Multicast groups for links, and for addresses and routes of both families.
pub(in crate::kernel) const GROUPS: [u32; 5] = [1, 5, 7, 9, 11];

/// Multicast groups for policy routing rules, which select a routing table.
const RULE_GROUPS: [u32; 2] = [8, 19];

/// Addresses for documentation. Only a default route leads to them.
const OUTSIDE: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// A route of this host, of any table.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Route {
    /// The route's destination.
    pub net: IpNet,
    /// Name of its interface; empty if it has several.
    pub interface: String,
    /// The destination is an address of this host.
    pub is_local: bool,
}

/// Access to the routes in the namespace of this process.
#[derive(Debug)]
pub struct Routes(Socket);

/// Reports changes of routes, rules, addresses and links in the namespace of this process.
#[derive(Debug)]
pub struct RouteWatch {
    socket: UnixDatagram,
    bare: Mutex<BareLinks>,
}

/// The attributes of a route that are used here.
#[derive(Debug, Default)]
pub(super) struct Parsed {
    pub(super) net: Option<IpNet>,
    kind: u8,
    pub(super) link: Option<u32>,
    mtu: Option<u32>,
}

impl Routes {
    /// Opens a socket.
    pub fn open() -> Result<Self, KernelError> {
        let opened = Socket::open().map(Self);
        opened.map_err(|error| kernel_error("read the routes".to_owned(), error.into()))
    }

    /// Lists the routes, except for default routes and those to loopback, link-local and multicast addresses. Same as
    /// `ip route show table all`.
    pub fn list(&mut self) -> Result<Vec<Route>, KernelError> {
        let listed = self.try_list();
        listed.map_err(|error| kernel_error("read the routes".to_owned(), error))
    }

    fn try_list(&mut self) -> Result<Vec<Route>, RequestError> {
        let message = RouteNetlinkMessage::GetRoute(RouteMessage::default());
        let found = self.0.dump(message, |_, payload| {
            let route = parse(payload).filter(|it| [RTN_UNICAST, RTN_LOCAL].contains(&it.kind))?;
            let net = route.net.filter(|net| is_routable(net.addr()))?;
            Some((net, route.link.unwrap_or_default(), route.kind == RTN_LOCAL))
        })?;
        let mut names = BTreeMap::from([(0, String::new())]);
        let mut routes = Vec::new();
        for (net, link, is_local) in found {
            if let Entry::Vacant(entry) = names.entry(link) {
                let name = links::get_index(&mut self.0, link)?.map(|link| link.name);
                entry.insert(name.unwrap_or_default());
            }
            routes.push(Route {
                net,
                interface: names[&link].clone(),
                is_local,
            });
        }
        Ok(routes)
    }

    /// Returns the MTU that the data path finds for the tunnel address `local`; `None` if it finds none.
    pub fn mtu_of(&mut self, local: IpAddr) -> Option<u32> {
        addresses::mtu_of(&mut self.0, local).ok()
    }

    /// Returns the MTU of the path out of this host, `None` without a default route.
    pub fn default_mtu(&mut self) -> Option<u32> {
        OUTSIDE.into_iter().find_map(|ip| self.mtu_to(ip, None))
    }

    /// Returns true if this host has a default route of IPv6.
    pub fn has_ipv6(&mut self) -> bool {
        self.mtu_to(OUTSIDE[1], None).is_some()
    }

    /// Returns the MTU of the route to another host, or of its interface. Returns `None` if there is no such route.
    ///
    /// The `source` address selects among routing tables. It is ignored if this host does not have that address.
    pub fn mtu_to(&mut self, ip: IpAddr, source: Option<IpAddr>) -> Option<u32> {
        let source = source.filter(|source| source.is_ipv4() == ip.is_ipv4());
        let mut get = |flags| {
            let with_source = source.and_then(|_| self.get(ip, source, flags));
            with_source.or_else(|| self.get(ip, None, flags))
        };
        let used = get(RouteFlags::empty()).filter(|route| route.kind == RTN_UNICAST)?;
        // Query the configured route too, because the first answer can have a learned path MTU, which soon expires.
        let configured = get(RouteFlags::FibMatch).and_then(|route| route.mtu);
        let link = links::get_index(&mut self.0, used.link?).ok()??;
        Some(configured.map_or(link.mtu, |mtu| mtu.min(link.mtu)))
    }

    /// Same as `ip route get IP from SOURCE`.
    fn get(&mut self, ip: IpAddr, source: Option<IpAddr>, flags: RouteFlags) -> Option<Parsed> {
        let mut message = addresses::route_query(ip);
        message.header.flags = flags;
        if let Some(source) = source {
            message.header.source_prefix_length = message.header.destination_prefix_length;
            let source = RouteAttribute::Source(RouteAddress::from(source));
            message.attributes.push(source);
        }
        let message = RouteNetlinkMessage::GetRoute(message);
        self.0.look_up(message, |_, payload| parse(payload)).ok()?
    }
}

impl RouteWatch {
    /// Reports the changes from now on.
    pub fn open() -> io::Result<Self> {
        Self::new(&watch::subscribe(&[&GROUPS[..], &RULE_GROUPS].concat())?)
    }

    /// Reports only the changes of links, in the namespace at a path. The watch keeps that namespace alive.
    pub fn of_links_in(path: &Path) -> io::Result<Self> {
        let subscribe = || watch::subscribe(&[watch::LINKS]);
        Self::new(&netns::inside(&File::open(path)?, subscribe)?)
    }

    fn new(socket: &netlink_sys::Socket) -> io::Result<Self> {
        Ok(Self {
            socket: watch::asynchronous(socket)?,
            bare: Mutex::default(),
        })
    }

    /// Waits for a change since the last call, and ignores the links of containers. Safe to cancel. Returns false if only routes have changed,
    /// and none of them leads to a subnet with a `used` address.
    pub async fn changed_for(&self, used: &BTreeSet<IpAddr>) -> bool {
        let is_used = |net: IpNet| {
            used.range(net.network()..=net.broadcast()).next().is_some()
                || OUTSIDE.iter().any(|it| net.contains(it))
        };
        let mut has_changed = false;
        let mut matters = false;
        while !has_changed {
            let each = |kind, payload: &[u8]| {
                if self.bare.lock().follow(kind, payload).is_none() {
                    has_changed = true;
                    matters |= destination(kind, payload).is_none_or(is_used);
                }
            };
            // An error means that messages were lost.
            if !watch::read(&self.socket, each).await.unwrap_or_default() {
                self.discard();
                return true;
            }
        }
        matters
    }

    /// Waits until a link is up that is not among the `known` ones, and adds it. Safe to cancel.
    pub async fn link_is_up(&self, known: &mut BTreeSet<u32>) {
        let before = known.len();
        let mut is_complete = true;
        while is_complete && known.len() == before {
            let up = |kind, payload: &[u8]| Link::parse(kind, payload).filter(|it| it.is_up);
            let read = watch::read(&self.socket, |kind, it| {
                known.extend(up(kind, it).map(|it| it.index))
            });
            is_complete = read.await.unwrap_or_default();
        }
    }

    /// Drops the waiting messages. Also resets the set of bare links, because a dropped message may have given any link
    /// an address.
    fn discard(&self) {
        let is_overflow = |it: io::Error| Errno::from_io_error(&it) == Some(Errno::NOBUFS);
        while self.socket.try_recv(&mut [0]).err().is_none_or(is_overflow) {}
        *self.bare.lock() = BareLinks::default();
    }
}

/// Returns the destination of the route that a notification is about; `None` for other notifications, default routes
/// and local routes.
pub(super) fn destination(kind: u16, payload: &[u8]) -> Option<IpNet> {
    let route = parse(payload).filter(|it| ROUTE_CHANGES.contains(&kind) && it.kind != RTN_LOCAL);
    route?.net
}

/// Parses a route of IPv4 or IPv6 (`struct rtmsg`). A default route has no `net`.
pub(super) fn parse(payload: &[u8]) -> Option<Parsed> {
    let ([family, prefix, .., kind], rest) = payload.split_first_chunk::<8>()?;
    let (flags, attributes) = rest.split_first_chunk()?;
    let families = [AddressFamily::Inet, AddressFamily::Inet6];
    if !families.contains(&AddressFamily::from(*family)) {
        return None;
    }
    let is_cached = u32::from_ne_bytes(*flags) & RTM_F_CLONED != 0;
    let mut route = Parsed {
        kind: *kind,
        ..Parsed::default()
    };
    for (attribute, value) in Attributes(attributes) {
        match attribute {
            RTA_DST if !is_cached => route.net = IpNet::new(parse_ip(value)?, *prefix).ok(),
            RTA_OIF => route.link = parse_u32(value),
            RTA_METRICS => route.mtu = find_attribute(value, RTAX_MTU).and_then(parse_u32),
            _ => {}
        }
    }
    Some(route)
}

pub(super) fn is_routable(ip: IpAddr) -> bool {
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !is_link_local && !ip.is_loopback() && !ip.is_multicast()
}
