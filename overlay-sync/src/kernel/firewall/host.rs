//! Our links on the host, and the state that all of them share: the forwarding settings and our chain in iptables.
//! That state is derived from the links that exist.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use netlink_packet_route::link::{InfoKind, LinkAttribute};
use parking_lot::Mutex;

use super::{bridge, exposed, forwarding, iptables};
use crate::kernel::host::uplink::{UplinkNumber, list_uplinks};
use crate::kernel::sys::socket::{RequestError, Socket};
use crate::kernel::sys::{addresses, links};

/// Addresses outside all networks (RFC 5737, RFC 3849), which the default route leads to.
pub(in crate::kernel) const OUTSIDE: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// Two further addresses of each IP version, from other ranges for documentation (RFC 5737, RFC 9637).
const ALSO_OUTSIDE: [[IpAddr; 2]; 2] = [
    [
        IpAddr::V4(Ipv4Addr::new(198, 51, 100, 1)),
        IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)),
    ],
    [
        IpAddr::V6(Ipv6Addr::new(0x3fff, 0, 0, 0, 0, 0, 0, 1)),
        IpAddr::V6(Ipv6Addr::new(0x3fff, 0xfff, 0, 0, 0, 0, 0, 1)),
    ],
];

/// Interface alias that marks our bridges, because their names look like those of Docker's bridges.
const MARK: &str = "networkdb";

/// Held while the shared state is compared and changed.
static SHARED: Mutex<()> = Mutex::new(());

/// A link through which this host forwards packets of containers.
#[derive(Clone, Debug)]
pub(super) struct OwnLink {
    pub(super) name: String,
    /// The link's addresses, of the IP versions that it forwards.
    pub(super) subnets: Vec<IpNet>,
    pub(super) is_internal: bool,
    pub(super) has_outbound_path: bool,
    pub(super) has_ports: bool,
}

/// Returns an address that takes the route of real traffic to the outside. An operator can give a range for
/// documentation to a bridge, so [`OUTSIDE`] is passed over if two other addresses agree on another route.
pub(super) fn outside(socket: &mut Socket, is_v6: bool) -> IpAddr {
    let usual = OUTSIDE[usize::from(is_v6)];
    let [second, third] = ALSO_OUTSIDE[usize::from(is_v6)];
    // The kernel reports a missing route as an error.
    let links =
        [usual, second, third].map(|it| addresses::outgoing_link(socket, it).ok().flatten());
    match links[0] != links[1] && links[1] == links[2] {
        true => second,
        false => usual,
    }
}

/// Returns the attribute that marks a bridge as ours.
pub(in crate::kernel) fn mark() -> LinkAttribute {
    LinkAttribute::IfAlias(MARK.to_owned())
}

/// Returns true if a bridge has our mark.
pub(in crate::kernel) fn is_own_bridge(bridge: &links::Link) -> bool {
    bridge.has_alias_text(MARK)
}

/// Lists our links, also those of an earlier run.
pub(super) fn own_links(socket: &mut Socket) -> Result<Vec<OwnLink>, RequestError> {
    let mut found = links::list(socket, InfoKind::Bridge)?;
    found.retain(is_own_bridge);
    found.extend(list_uplinks(socket)?);
    let mut own = Vec::new();
    for link in found {
        let is_uplink = UplinkNumber::of_name(&link.name).is_some();
        let subnets = addresses::list(socket, Some(link.index))?.into_iter();
        let subnets = subnets.map(|(_, net)| net).filter(|net| match net {
            IpNet::V4(_) => true,
            IpNet::V6(net) => !net.addr().is_unicast_link_local(),
        });
        let (is_internal, has_ports) = match is_uplink {
            true => (false, true),
            false => bridge::read_purpose(&link.name)?,
        };
        own.push(OwnLink {
            name: link.name,
            subnets: subnets.collect(),
            is_internal,
            has_outbound_path: !is_uplink,
            has_ports,
        });
    }
    Ok(own)
}

/// Updates the forwarding of the host and our chain in iptables to match our links. Without links, both are undone.
pub(in crate::kernel) fn reconcile() -> Result<(), RequestError> {
    reconcile_with(iptables::reconcile)
}

/// Runs [`reconcile`] without the chain in iptables. This part depends on the links and settings of other programs, and
/// rarely starts an external program.
pub(in crate::kernel) fn reconcile_forwarding() -> Result<(), RequestError> {
    reconcile_with(|_| Ok(()))
}

/// Runs [`reconcile_forwarding`], or all of [`reconcile`] if `with_rules` is true. Returns an error if the host then
/// does not forward although our links need it.
pub(super) fn reconcile_and_check(with_rules: bool) -> Result<(), RequestError> {
    reconcile_with(|own| {
        if with_rules {
            iptables::reconcile(own)?;
        }
        forwarding::check(own)
    })
}

/// Sets the forwarding, and then calls `rest` with our links, even if the first step has failed.
fn reconcile_with(
    rest: impl FnOnce(&[OwnLink]) -> Result<(), RequestError>,
) -> Result<(), RequestError> {
    let _shared = SHARED.lock();
    let mut socket = Socket::open()?;
    let own = own_links(&mut socket)?;
    let forwarded = forwarding::reconcile(&mut socket, &own);
    forwarded
        .and(exposed::reconcile(&mut socket))
        .and(rest(&own))
}
