//! Filters (tc) at the ports of gateway bridges, which the containers of all networks share.
//!
//! A filter sees what a container sends, survives a flush of the host's rules, and is removed with its port.
//!
//! Permanent neighbour entries on the host could also tie an address to its container, but they are not used. Such an
//! entry outlives its container. If no agent runs to remove it, it cuts off the next container with the same address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use netlink_packet_route::link::InfoKind;
use parking_lot::Mutex;
use rustix::io::Errno;

pub use crate::kernel::host::link_names::DOCKER_GATEWAY;
use crate::kernel::nft::sets::octets;
use crate::kernel::sys::links::{self, Link};
use crate::kernel::sys::socket::{RequestError, Socket};
use crate::kernel::sys::tc::{self, Match, Program, Verdict};
use crate::kernel::sys::{addresses, rows};
use crate::model::mac::{Mac, link_local};

/// The filters that this process has set, by link and priority. A lost filter is restored from this map and not rebuilt
/// from the container's addresses, so a container cannot influence its filter by changing its addresses.
static FILTERS: Mutex<BTreeMap<(u32, u16), Program>> = Mutex::new(BTreeMap::new());

/// Priority of the filter that checks source addresses.
pub(super) const SOURCES: u16 = 28_260;
/// Priority of the filter that checks destination addresses.
const DESTINATIONS: u16 = 28_261;

/// Mark of the packets that the host has translated for an uplink.
pub(super) const TRANSLATED: u32 = 0x6e64_0000;
/// Priority of the filter that requires the mark [`TRANSLATED`].
const MARKED: u16 = 28_262;

// Types of frames, and offsets in them.
const TYPE: u32 = 12;
const ARP: [u8; 2] = [8, 6];
const IPV4: [u8; 2] = [8, 0];
const IPV6: [u8; 2] = [0x86, 0xdd];
const ARP_SENDER: u32 = 28;
const NEXT_HEADER: u32 = 20;
const ICMPV6_TYPE: u32 = 54;
const ADVERTISED: u32 = 62;

// Messages of neighbour discovery (RFC 4861). They have the hop limit 255.
const ICMPV6: u8 = 58;
const ROUTER_ADVERTISEMENT: u8 = 134;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
const REDIRECT: u8 = 137;

/// Extension headers of IPv6, behind which a neighbour discovery message could hide.
const EXTENSIONS: [u8; 5] = [0, 43, 44, 51, 60];

/// The addresses that a container was given on a gateway bridge.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Assigned {
    /// The container's MAC address.
    pub mac: Mac,
    /// The container's IP addresses.
    pub addresses: Vec<IpAddr>,
}

/// Sets both filters of a port. Its container reaches nothing on the gateway `bridges` but the host.
pub(in crate::kernel) fn confine(
    socket: &mut Socket,
    port: &str,
    assigned: Option<&Assigned>,
    bridges: &[&str],
) -> Result<(), RequestError> {
    let Some(port) = links::get_named(socket, port)? else {
        return Ok(());
    };
    let mut gateways = Vec::new();
    let mut host = None;
    for name in bridges {
        if let Some(bridge) = links::get_named(socket, name)? {
            gateways.extend(global_addresses(socket, bridge.index, None)?);
            host = host.or(bridge.mac().filter(|_| bridge.index == port.master));
        }
    }
    let host = host.ok_or_else(|| RequestError::custom("it has left its bridge"))?;
    let program = only_to_host(host, &gateways);
    set(socket, port.index, DESTINATIONS, program)?;
    pin_sources(socket, &port, assigned).map(drop)
}

/// Keeps the container of a port from using the addresses of others. Returns false if the filter cannot be set yet,
/// because the container's interface is not up.
///
/// Without `assigned` addresses, the port keeps its filter, even one from an earlier run. If the port never had a
/// filter, it gets one for the addresses that its container has now.
pub(super) fn pin_sources(
    socket: &mut Socket,
    port: &Link,
    assigned: Option<&Assigned>,
) -> Result<bool, RequestError> {
    // Hold the lock throughout. Otherwise a filter built from the addresses found in the container could overwrite a
    // filter that another call has just built from the assigned addresses.
    let mut filters = FILTERS.lock();
    let key = (port.index, SOURCES);
    let held = tc::read(socket, port.index, tc::INGRESS, SOURCES)?;
    let program = match (assigned, filters.get(&key).or(held.as_ref())) {
        (Some(assigned), _) => only_assigned(socket, port, assigned)?,
        (None, Some(known)) => known.clone(),
        (None, None) => match found_inside(socket, port)? {
            Some(found) => only_assigned(socket, port, &found)?,
            None => return Ok(false),
        },
    };
    if held.as_ref() != Some(&program) {
        let set = program
            .clone()
            .set(socket, port.index, tc::INGRESS, SOURCES);
        set.map_err(explained)?;
        forget_neighbours(socket, port.master)?;
    }
    filters.insert(key, program);
    Ok(true)
}

/// Returns the addresses that the container of a port has now; `None` until its interface is up. A container with
/// `CAP_NET_ADMIN` can change them.
fn found_inside(socket: &mut Socket, port: &Link) -> Result<Option<Assigned>, RequestError> {
    let peer = links::peer(socket, port)?.filter(|it| it.is_up);
    let Some(mac) = peer.and_then(|it| it.mac()) else {
        return Ok(None);
    };
    let own = global_addresses(socket, port.peer, port.peer_namespace)?;
    let addresses = Vec::from_iter(own.iter().map(IpNet::addr));
    Ok((!addresses.is_empty()).then_some(Assigned { mac, addresses }))
}

/// Returns the filter of sources for a port of a gateway bridge.
fn only_assigned(
    socket: &mut Socket,
    port: &Link,
    assigned: &Assigned,
) -> Result<Program, RequestError> {
    let subnets = global_addresses(socket, port.master, None)?;
    Ok(only_from(assigned.mac, &assigned.addresses, &subnets))
}

/// Drops packets from a bridge to the subnets of other `gateways`, unless `bit` is set in their mark. Without gateways,
/// removes the filter.
pub(super) fn keep_from(
    socket: &mut Socket,
    bridge: u32,
    gateways: &[IpNet],
    bit: u32,
) -> Result<(), RequestError> {
    if gateways.is_empty() {
        FILTERS.lock().remove(&(bridge, DESTINATIONS));
        if tc::has(socket, bridge, tc::INGRESS, DESTINATIONS)? {
            tc::remove(socket, bridge, DESTINATIONS)?;
            // An error is ignored: the qdisc may be another program's `ingress`, which the kernel then keeps.
            drop(tc::remove_unused_qdisc(socket, bridge));
        }
        return Ok(());
    }
    let mut program = Program::default();
    program.pass_marked(bit);
    drop_subnets(&mut program, gateways, &[]);
    program.rule(&[], Verdict::Pass);
    let is_set = FILTERS.lock().get(&(bridge, DESTINATIONS)) == Some(&program);
    match is_set {
        true => Ok(()),
        false => set(socket, bridge, DESTINATIONS, program),
    }
}

/// Forgets the filters of removed links. With `is_doubtful`, also restores the filters that another program has
/// removed.
pub(super) fn restore(socket: &mut Socket, is_doubtful: bool) -> Result<(), RequestError> {
    let mut filters = FILTERS.lock();
    let mut masters = BTreeMap::new();
    for kind in [InfoKind::Veth, InfoKind::Bridge] {
        masters.extend(
            links::list(socket, kind)?
                .iter()
                .map(|it| (it.index, it.master)),
        );
    }
    filters.retain(|(link, _), _| masters.contains_key(link));
    let mut outcome = Ok(());
    let mut opened = BTreeSet::new();
    for (&(link, priority), program) in filters.iter().filter(|_| is_doubtful) {
        if !tc::has(socket, link, side(priority), priority)? {
            opened.extend((priority == SOURCES).then_some(masters[&link]));
            let set = program.clone().set(socket, link, side(priority), priority);
            if set.is_err() && links::get_index(socket, link)?.is_some() {
                outcome = outcome.and(set.map_err(explained));
            }
        }
    }
    let mut bridges = opened.into_iter().filter(|it| *it != 0);
    outcome.and(bridges.try_for_each(|it| forget_neighbours(socket, it)))
}

/// Lets only translated packets enter an uplink. On a host that cannot rewrite the hop limit, this filter replaces the
/// hop limit check in the network's namespace.
pub(in crate::kernel) fn guard_uplink(socket: &mut Socket, link: u32) -> Result<(), RequestError> {
    let mut program = only_discovery();
    let mark = Match::at(tc::MARK, &TRANSLATED.to_be_bytes());
    program.rule(&[&mark], Verdict::Pass);
    set(socket, link, MARKED, program)
}

/// Removes the filters of a port.
pub(super) fn release(socket: &mut Socket, port: &Link) -> Result<(), RequestError> {
    forget(port.index);
    tc::remove(socket, port.index, SOURCES).and(tc::remove(socket, port.index, DESTINATIONS))
}

/// Forgets the filters of a link.
pub(super) fn forget(index: u32) {
    FILTERS.lock().retain(|(link, _), _| *link != index);
}

fn set(
    socket: &mut Socket,
    link: u32,
    priority: u16,
    program: Program,
) -> Result<(), RequestError> {
    // Hold the lock from the start, so that `restore` cannot run between setting the filter and recording it.
    let mut filters = FILTERS.lock();
    program
        .clone()
        .set(socket, link, side(priority), priority)
        .map_err(explained)?;
    filters.insert((link, priority), program);
    Ok(())
}

/// Returns the side of a link that has the filter with a priority.
fn side(priority: u16) -> u32 {
    match priority {
        MARKED => tc::EGRESS,
        _ => tc::INGRESS,
    }
}

/// Makes the host resolve the addresses on a bridge again, because a container without its filter may have claimed any
/// address.
fn forget_neighbours(socket: &mut Socket, bridge: u32) -> Result<(), RequestError> {
    let mut learned = rows::neighbours(socket, bridge)?;
    learned.retain(|_, row| !row.is_permanent && row.mac.is_some());
    let removals = learned
        .into_keys()
        .map(|ip| rows::remove_neighbour(bridge, ip));
    socket.request_all(removals)
}

fn explained(error: RequestError) -> RequestError {
    match error.is(Errno::NOENT) || error.is(Errno::OPNOTSUPP) {
        true => RequestError::custom("the kernel lacks the module sch_ingress or cls_bpf"),
        false => error,
    }
}

pub(super) fn global_addresses(
    socket: &mut Socket,
    link: u32,
    namespace: Option<i32>,
) -> Result<Vec<IpNet>, RequestError> {
    let all = addresses::list_in(socket, Some(link), namespace)?
        .into_iter()
        .map(|(_, net)| net);
    Ok(all
        .filter(|it| !matches!(it, IpNet::V6(it) if it.addr().is_unicast_link_local()))
        .collect())
}

/// Returns the filter that lets a container send only from `mac`, and within `subnets` only from its `own` addresses.
/// Sources outside the subnets pass, so the container may act as a router.
fn only_from(mac: Mac, own: &[IpAddr], subnets: &[IpNet]) -> Program {
    let mut program = Program::default();
    let sender = Match::at(6, &mac.bytes());
    let [arp, v4, v6] = [ARP, IPV4, IPV6].map(|it| Match::at(TYPE, &it));
    for header in EXTENSIONS {
        program.rule(
            &[&v6, &Match::at(NEXT_HEADER, &[header, 255])],
            Verdict::Drop,
        );
    }
    let icmp = Match::at(NEXT_HEADER, &[ICMPV6]);
    for kind in [ROUTER_ADVERTISEMENT, REDIRECT] {
        program.rule(
            &[&v6, &icmp, &Match::at(ICMPV6_TYPE, &[kind])],
            Verdict::Drop,
        );
    }
    let advertisement = Match::at(ICMPV6_TYPE, &[ADVERTISEMENT]);
    for (frame, offset, is_v6) in [
        (&[&v4][..], 26, false),
        (&[&arp], ARP_SENDER, false),
        (&[&v6, &icmp, &advertisement], ADVERTISED, true),
        (&[&v6], 22, true),
    ] {
        for ip in own.iter().filter(|it| it.is_ipv6() == is_v6) {
            program.rule(
                &[frame, &[&sender, &prefix(offset, (*ip).into())]].concat(),
                Verdict::Pass,
            );
        }
        for net in subnets.iter().filter(|it| it.addr().is_ipv6() == is_v6) {
            program.rule(&[frame, &[&prefix(offset, *net)]].concat(), Verdict::Drop);
        }
    }
    for frame in [arp, v4, v6] {
        program.rule(&[&frame, &sender], Verdict::Pass);
    }
    program
}

/// Returns the filter for a container that sends only from its own addresses, and from the link-local one of its MAC address.
pub(super) fn only_own(mac: Mac, ips: &[IpAddr]) -> Program {
    let own = ips.iter().copied().chain([link_local(mac.bytes()).into()]);
    let all = [IpNet::V4(Ipv4Net::default()), IpNet::V6(Ipv6Net::default())];
    only_from(mac, &Vec::from_iter(own), &all)
}

/// Returns the filter that passes ARP and neighbour discovery.
fn only_discovery() -> Program {
    let mut program = Program::default();
    let [arp, v6] = [ARP, IPV6].map(|it| Match::at(TYPE, &it));
    program.rule(&[&arp], Verdict::Pass);
    let icmp = Match::at(NEXT_HEADER, &[ICMPV6]);
    for kind in [SOLICITATION, ADVERTISEMENT] {
        program.rule(
            &[&v6, &icmp, &Match::at(ICMPV6_TYPE, &[kind])],
            Verdict::Pass,
        );
    }
    program
}

/// Returns the filter that passes only frames addressed to the host's MAC address. The filter drops even these frames
/// if the host would route them into the subnets of its `gateways`.
///
/// ARP and neighbour discovery pass too, so that the container can answer when another port of the bridge resolves its
/// address. The published ports of swarm need these answers, because they send replies directly to the container.
fn only_to_host(host: Mac, gateways: &[IpNet]) -> Program {
    let mut program = only_discovery();
    let receiver = Match::at(0, &host.bytes());
    let [v4, v6] = [IPV4, IPV6].map(|it| Match::at(TYPE, &it));
    drop_subnets(&mut program, gateways, &[&receiver]);
    for frame in [&v4, &v6] {
        program.rule(&[frame, &receiver], Verdict::Pass);
    }
    program
}

/// Appends the rules that drop packets for the subnets of `gateways`. Packets for a gateway address itself pass if they
/// also match `receiver`.
fn drop_subnets(program: &mut Program, gateways: &[IpNet], receiver: &[&Match]) {
    let place = |net: IpNet| match net {
        IpNet::V4(_) => [Match::at(TYPE, &IPV4), prefix(30, net)],
        IpNet::V6(_) => [Match::at(TYPE, &IPV6), prefix(38, net)],
    };
    for net in gateways {
        let own = place(net.addr().into());
        program.rule(&[&own.each_ref(), receiver].concat(), Verdict::Pass);
    }
    for net in gateways {
        program.rule(&place(*net).each_ref(), Verdict::Drop);
    }
}

/// Returns the match for an address in a subnet.
fn prefix(offset: u32, net: IpNet) -> Match {
    Match {
        offset,
        bytes: octets(net.addr()),
        bits: net.prefix_len().into(),
    }
}
