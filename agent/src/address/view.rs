//! Reads the addresses of this host and its routes to the cluster.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use anyhow::{Context as _, Result};
use overlay_sync::kernel::host_addresses;

use super::choice::{HostView, Local};

/// Addresses for documentation (RFC 5737, RFC 3849), which have no routes of their own.
const OUTSIDE: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// Members whose routes are looked up.
const MEMBERS_MAX: usize = 16;

/// Addresses in a list for the operator.
const LISTED_MAX: usize = 6;

impl HostView {
    /// Reads the state of this host. Members at its own addresses are ignored.
    pub(crate) fn read(members: impl IntoIterator<Item = IpAddr>) -> Result<Self> {
        let found = host_addresses::list().context("cannot list the addresses of this host")?;
        let addresses = found.into_iter().map(|it| Local {
            net: it.net,
            interface: it.interface,
            is_primary: it.is_primary,
            has_default_route: it.has_default_route,
        });
        let mut view = Self {
            addresses: addresses.collect(),
            routes: Vec::new(),
            default_sources: OUTSIDE.into_iter().filter_map(source_for).collect(),
        };
        let others = members.into_iter().filter(|ip| view.find(*ip).is_none());
        let routes = others.filter_map(|ip| Some((ip, source_for(ip)?)));
        let routes = routes.filter(|(_, source)| view.find(*source).is_some());
        view.routes = routes.take(MEMBERS_MAX).collect();
        Ok(view)
    }

    /// Returns the addresses that other hosts may reach, as a list for the operator.
    pub(crate) fn list(&self, is_wanted: impl Fn(&Local) -> bool) -> String {
        let all = self.addresses.iter();
        let wanted = all.filter(|it| !it.is_for_guests() && is_wanted(it));
        let listed: Vec<String> = wanted.take(LISTED_MAX).map(Local::to_string).collect();
        listed.join(", ")
    }
}

/// Returns the source address of the route to an address. Sends nothing.
fn source_for(to: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = match to {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((to, 1)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
