//! Routes the multicast and broadcast of a container whose programs choose no interface.
//!
//! Without these routes they follow the default route, which leads to the outside and not into a network.

use std::net::Ipv4Addr;

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::link::InfoKind;
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rustix::io::Errno;

use super::namespace::Namespace;
use crate::kernel::KernelError;
use crate::kernel::sys::policy::send;
use crate::kernel::sys::socket::{Request, RequestError, kernel_error};
use crate::kernel::sys::{addresses, links};
use crate::mac::Mac;

const GROUPS: [&str; 3] = ["224.0.0.0/4", "255.255.255.255/32", "ff00::/8"];

/// A route that the container adds has the metric 0, and wins. The kernel's own one for IPv6 has 256, in the local table.
const METRIC: u32 = 110;
const LOCAL_TABLE: u8 = 255;

impl Namespace {
    /// Returns the MAC address of the interface with the default route; `Some(None)` if that has none.
    #[doc(hidden)]
    pub fn way_out(&mut self) -> Option<Option<Mac>> {
        // Without a route, the kernel returns an error.
        let outside = Ipv4Addr::new(192, 0, 2, 1).into();
        let index = addresses::outgoing_link(&mut self.socket, outside).ok()??;
        Some(links::get_index(&mut self.socket, index).ok()??.mac())
    }

    /// Routes them through the interface with a MAC address, or removes the routes. Returns false if that is not up yet.
    #[doc(hidden)]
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
            send(&mut self.socket, requests.collect()).map(|()| true)
        };
        set().map_err(|error| kernel_error("route the multicast of a container".to_owned(), error))
    }
}

/// Sets the route to a group, or removes it.
fn request(group: IpNet, link: Option<u32>) -> Request {
    let mut route = RouteMessage::default();
    let header = &mut route.header;
    (header.address_family, header.table, header.kind) = match group {
        IpNet::V4(_) => (
            AddressFamily::Inet,
            RouteHeader::RT_TABLE_MAIN,
            RouteType::Unicast,
        ),
        IpNet::V6(_) => (AddressFamily::Inet6, LOCAL_TABLE, RouteType::Multicast),
    };
    (header.protocol, header.scope) = (RouteProtocol::Static, RouteScope::Link);
    header.destination_prefix_length = group.prefix_len();
    route.attributes = vec![
        RouteAttribute::Destination(RouteAddress::from(group.addr())),
        RouteAttribute::Priority(METRIC),
    ];
    route.attributes.extend(link.map(RouteAttribute::Oif));
    match link {
        Some(_) => Request {
            message: RouteNetlinkMessage::NewRoute(route),
            flags: NLM_F_CREATE | NLM_F_REPLACE,
            ignored_errors: &[],
        },
        None => Request {
            message: RouteNetlinkMessage::DelRoute(route),
            flags: 0,
            ignored_errors: &[Errno::SRCH, Errno::NOENT, Errno::OPNOTSUPP],
        },
    }
}
