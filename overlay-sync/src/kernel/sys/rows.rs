//! Requests and parsers for *rows*: the entries of the forwarding and neighbour tables.
//!
//! The kernel does not record who owns a row. So we mark our rows in a field that the kernel stores but does not use
//! for our devices:
//!
//! * Forwarding rows of a VXLAN device: the flag `NTF_STICKY` (linux/neighbour.h). It has a meaning for bridges only.
//!   Each write sets or clears it (`vxlan_fdb_update_existing` in drivers/net/vxlan/vxlan_core.c), so it shows who
//!   wrote the row last. `NTF_EXT_LEARNED` is unsuitable: the kernel refuses to set it on an existing row that lacks
//!   it.
//! * Neighbours: the originator `NDA_PROTOCOL` (linux/neighbour.h, kernel 5.2), a number as in routes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::RouteProtocol;
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rustix::io::Errno;

use super::addresses::family;
use super::links::parse_ip;
use super::socket::{Attributes, Request, RequestError, Socket, find_attribute};
use crate::kernel::{FdbRow, NeighbourRow, Op, RowKey};
use crate::model::mac::Mac;
use crate::model::vni::Vni;

/// Originator of our neighbour rows. No routing protocol uses this number (rt_protos of iproute2).
const ORIGINATOR: u8 = 110;

// From linux/rtnetlink.h and linux/neighbour.h.
pub(crate) const RTM_NEWNEIGH: u16 = 28;
pub(crate) const RTM_DELNEIGH: u16 = 29;
const NDA_DST: u16 = 1;
const NDA_LLADDR: u16 = 2;
const NDA_CACHEINFO: u16 = 3;
const NDA_PORT: u16 = 6;
const NDA_VNI: u16 = 7;
const NDA_IFINDEX: u16 = 8;
const NDA_PROTOCOL: u16 = 12;
const NDA_NH_ID: u16 = 13;
const NTF_SELF: u8 = 1 << 1;
const NTF_STICKY: u8 = 1 << 6;
const NUD_INCOMPLETE: u16 = 0x01;
const NUD_FAILED: u16 = 0x20;
const NUD_NOARP: u16 = 0x40;
const NUD_PERMANENT: u16 = 0x80;
const AF_BRIDGE: u8 = 7;

/// Unit of the times in `struct nda_cacheinfo` (`USER_HZ`).
const TICK: Duration = Duration::from_millis(10);

/// Errors for a row that does not exist.
const ABSENT: &[Errno] = &[Errno::NOENT, Errno::SRCH, Errno::NODEV];

/// Errors for an address that the bridge has not learned, or a device that is not a port of a bridge.
const NOT_LEARNED: &[Errno] = &[
    Errno::NOENT,
    Errno::SRCH,
    Errno::NODEV,
    Errno::OPNOTSUPP,
    Errno::INVAL,
];

/// Row as reported by the kernel.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Row {
    /// Row of the VXLAN device's forwarding table.
    Fdb(Mac, FdbRow),
    /// Address that the bridge has learned on the port of the device.
    Learned(Mac),
    /// Row of the neighbour table.
    Neighbour(IpAddr, NeighbourRow),
}

impl Row {
    /// Parses a row and the index of its link. Returns `None` for rows that do not matter, such as group addresses.
    pub(crate) fn parse(payload: &[u8]) -> Option<(u32, Self)> {
        let [family, _, _, _, a, b, c, d, e, f, flags, _] = *payload.first_chunk()?;
        let link = u32::from_ne_bytes([a, b, c, d]);
        let state = u16::from_ne_bytes([e, f]);
        let mut has_extras = false;
        let mut ip = None;
        let mut mac = None;
        let mut originator = None;
        for (kind, value) in Attributes(&payload[12..]) {
            match kind {
                NDA_DST => ip = parse_ip(value),
                NDA_LLADDR => mac = <[u8; 6]>::try_from(value).ok().map(Mac::new),
                NDA_PROTOCOL => originator = value.first().copied(),
                // The kernel omits values that equal those of the device.
                NDA_PORT | NDA_VNI | NDA_IFINDEX | NDA_NH_ID => has_extras = true,
                _ => {}
            }
        }
        let mac = mac.and_then(Result::ok);
        let is_permanent = state & (NUD_PERMANENT | NUD_NOARP) != 0;
        if family != AF_BRIDGE {
            // Skip rows in the state `NUD_NOARP`, which the kernel itself creates for group addresses.
            let is_of_kernel = state & NUD_NOARP != 0;
            let row = NeighbourRow {
                mac: mac.filter(|_| state & (NUD_INCOMPLETE | NUD_FAILED) == 0),
                is_ours: originator == Some(ORIGINATOR),
                is_permanent,
            };
            return Some((link, Self::Neighbour(ip.filter(|_| !is_of_kernel)?, row)));
        }
        if flags & NTF_SELF == 0 {
            // A permanent entry is the address of the device itself, and not a learned one.
            let is_learned = !is_permanent;
            return Some((link, Self::Learned(mac.filter(|_| is_learned)?)));
        }
        let row = FdbRow {
            vtep: ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()),
            is_ours: flags & NTF_STICKY != 0 && state & NUD_PERMANENT != 0,
            is_permanent,
            has_extras,
        };
        Some((link, Self::Fdb(mac?, row)))
    }
}

/// Reads the forwarding rows of a device and the addresses that its bridge has learned on it. Each row has one host:
/// the kernel allows more for group addresses only (`vxlan_fdb_update_existing`).
pub(crate) fn fdb(
    socket: &mut Socket,
    link: u32,
) -> Result<(BTreeMap<Mac, FdbRow>, BTreeSet<Mac>), RequestError> {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    message.header.ifindex = link;
    let mut fdb = Vec::new();
    let mut learned = BTreeSet::new();
    for row in dump(socket, message, link)? {
        match row {
            Row::Fdb(mac, row) => fdb.push((mac, row)),
            Row::Learned(mac) => {
                learned.insert(mac);
            }
            Row::Neighbour(..) => {}
        }
    }
    // Collecting sorted rows builds the map in one pass.
    fdb.sort_unstable_by_key(|(mac, _)| *mac);
    Ok((fdb.into_iter().collect(), learned))
}

/// Reads the forwarding rows of all VXLAN devices that were used or added `within` some time, with their hosts. Same as
/// `bridge -statistics fdb show`.
pub(crate) fn used_fdb(
    socket: &mut Socket,
    within: Duration,
) -> Result<Vec<(Mac, IpAddr)>, RequestError> {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    socket.dump(RouteNetlinkMessage::GetNeighbour(message), |_, payload| {
        let attributes = payload.get(12..)?;
        let find = |wanted| find_attribute(attributes, wanted);
        // `ndm_used` is the second field.
        let ticks = u32::from_ne_bytes(*find(NDA_CACHEINFO)?.get(4..)?.first_chunk()?);
        let host = parse_ip(find(NDA_DST).filter(|_| TICK * ticks <= within)?)?;
        Some((Mac::new(find(NDA_LLADDR)?.try_into().ok()?).ok()?, host))
    })
}

/// Makes a device flood each frame that matches no row to exactly these hosts. With `is_partial`, only adds hosts and
/// removes none. Same as `bridge fdb append 00:00:00:00:00:00 dev VXLAN dst HOST`.
pub(crate) fn set_flooding(
    socket: &mut Socket,
    link: u32,
    hosts: &BTreeSet<IpAddr>,
    is_partial: bool,
) -> Result<(), RequestError> {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    message.header.ifindex = link;
    let held = socket.dump(
        RouteNetlinkMessage::GetNeighbour(message.clone()),
        |_, payload| {
            let [_, _, _, _, a, b, c, d, _, _, flags, _] = *payload.first_chunk()?;
            let find = |wanted| find_attribute(&payload[12..], wanted);
            let is_ours = u32::from_ne_bytes([a, b, c, d]) == link && flags & NTF_STICKY != 0;
            parse_ip(find(NDA_DST)?).filter(|_| is_ours && find(NDA_LLADDR) == Some(&[0; 6]))
        },
    )?;
    let held = BTreeSet::from_iter(held);
    message.header.state = NeighbourState::Permanent;
    message.header.flags = NeighbourFlags::Own | NeighbourFlags::Sticky;
    let row = |host: &IpAddr| {
        let mut row = message.clone();
        row.attributes = vec![
            NeighbourAttribute::LinkLayerAddress(vec![0; 6]),
            NeighbourAttribute::Destination(NeighbourAddress::from(*host)),
        ];
        row
    };
    let added = hosts.difference(&held).map(|host| Request {
        flags: NLM_F_CREATE | NLM_F_APPEND,
        ..set(row(host))
    });
    let stale = held.difference(hosts).filter(|_| !is_partial);
    socket.request_all(added.chain(stale.map(|host| remove(row(host), ABSENT))))
}

/// Reads the neighbour rows of a device.
pub(crate) fn neighbours(
    socket: &mut Socket,
    link: u32,
) -> Result<BTreeMap<IpAddr, NeighbourRow>, RequestError> {
    let mut message = NeighbourMessage::default();
    message.attributes = vec![NeighbourAttribute::IfIndex(link)];
    let rows = dump(socket, message, link)?.into_iter();
    let neighbours = rows.filter_map(|row| match row {
        Row::Neighbour(ip, row) => Some((ip, row)),
        Row::Fdb(..) | Row::Learned(_) => None,
    });
    let mut found: Vec<_> = neighbours.collect();
    found.sort_unstable_by_key(|(ip, _)| *ip);
    Ok(found.into_iter().collect())
}

fn dump(
    socket: &mut Socket,
    message: NeighbourMessage,
    link: u32,
) -> Result<Vec<Row>, RequestError> {
    socket.dump(RouteNetlinkMessage::GetNeighbour(message), |kind, row| {
        let (of, row) = Row::parse(row).filter(|_| kind == RTM_NEWNEIGH)?;
        (of == link).then_some(row)
    })
}

/// Returns the request for an operation on a row; `None` for other operations.
pub(crate) fn request(link: u32, op: &Op) -> Option<Request> {
    match op {
        Op::SetFdb { mac, vtep, .. } => Some(set_fdb(link, *mac, *vtep)),
        Op::RemoveFdb { mac, .. } => Some(remove_fdb(link, *mac)),
        Op::SetNeighbour { ip, mac, .. } => Some(set_neighbour(link, *ip, *mac)),
        Op::RemoveNeighbour { ip, .. } => Some(remove_neighbour(link, *ip)),
        Op::Unlearn { mac, .. } => Some(unlearn(link, *mac)),
        Op::CreateNamespace
        | Op::RepairNamespace(_)
        | Op::RemoveNamespace
        | Op::SetDevice(_)
        | Op::RemoveDevice(_)
        | Op::SetPort { .. } => None,
    }
}

fn set_fdb(link: u32, mac: Mac, vtep: IpAddr) -> Request {
    let flags = NeighbourFlags::Own | NeighbourFlags::Sticky;
    let mut message = fdb_message(link, mac, flags);
    let vtep = NeighbourAttribute::Destination(NeighbourAddress::from(vtep));
    message.attributes.push(vtep);
    set(message)
}

pub(crate) fn remove_fdb(link: u32, mac: Mac) -> Request {
    remove(fdb_message(link, mac, NeighbourFlags::Own), ABSENT)
}

fn unlearn(link: u32, mac: Mac) -> Request {
    let message = fdb_message(link, mac, NeighbourFlags::Controller);
    remove(message, NOT_LEARNED)
}

fn set_neighbour(link: u32, ip: IpAddr, mac: Mac) -> Request {
    let mut message = neighbour_message(link, ip);
    message.header.state = NeighbourState::Permanent;
    let originator = NeighbourAttribute::Protocol(RouteProtocol::from(ORIGINATOR));
    let mac = NeighbourAttribute::LinkLayerAddress(mac.bytes().to_vec());
    message.attributes.extend([mac, originator]);
    set(message)
}

pub(crate) fn remove_neighbour(link: u32, ip: IpAddr) -> Request {
    remove(neighbour_message(link, ip), ABSENT)
}

fn fdb_message(link: u32, mac: Mac, flags: NeighbourFlags) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    message.header.ifindex = link;
    message.header.state = NeighbourState::Permanent;
    message.header.flags = flags;
    let mac = NeighbourAttribute::LinkLayerAddress(mac.bytes().to_vec());
    message.attributes = vec![mac];
    message
}

fn neighbour_message(link: u32, ip: IpAddr) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = family(ip.is_ipv6());
    message.header.ifindex = link;
    let ip = NeighbourAttribute::Destination(NeighbourAddress::from(ip));
    message.attributes = vec![ip];
    message
}

fn set(message: NeighbourMessage) -> Request {
    let message = RouteNetlinkMessage::NewNeighbour(message);
    Request::new(message, NLM_F_CREATE | NLM_F_REPLACE)
}

fn remove(message: NeighbourMessage, ignored_errors: &'static [Errno]) -> Request {
    Request::new(RouteNetlinkMessage::DelNeighbour(message), 0).ignoring(ignored_errors)
}

/// Returns the segment of an operation on a row; `None` for other operations.
pub(crate) fn segment(op: &Op) -> Option<Vni> {
    let (RowKey::Fdb(vni, _) | RowKey::Neighbour(vni, _)) = op.row_key()?;
    Some(vni)
}
