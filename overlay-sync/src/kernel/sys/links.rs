//! Parses network interfaces (links) and builds the requests that create and change them.
//!
//! Our links have the alias `networkdb NETWORK` (`IFLA_IFALIAS`, shown by `ip link`). The kernel accepts an alias only
//! for a link that already exists, so this program can be interrupted between creating a link and setting its alias.
//! A link with our name and no alias therefore counts as ours, too.

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsRawFd as _, BorrowedFd};

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{
    BridgeStpState, InfoBridge, InfoBridgePort, InfoData, InfoKind, InfoPortData, InfoPortKind,
    InfoVeth, InfoVxlan, LinkAttribute, LinkExtentMask, LinkFlags, LinkInfo, LinkMessage,
};
use netlink_packet_route::nsid::{NsidAttribute, NsidMessage};
use networkdb::NetworkId;
use rustix::io::Errno;

use super::addresses;
use super::settings::BridgeSettings;
use super::socket::{Attributes, Request, RequestError, Socket, find_attribute, parse_text};
use crate::kernel::{Device, Flavour};
use crate::model::mac::Mac;
use crate::model::vni::Vni;

/// Index of the loopback device in every namespace (`LOOPBACK_IFINDEX` in linux/net.h).
pub(crate) const LOOPBACK: u32 = 1;

/// Longest alias in bytes (`IFALIASZ` in linux/if.h, which includes the terminating zero).
const ALIAS_MAX: usize = 255;

// Types of messages and attributes, from linux/rtnetlink.h and linux/if_link.h.
pub(crate) const RTM_NEWLINK: u16 = 16;
pub(crate) const RTM_DELLINK: u16 = 17;
const IFLA_ADDRESS: u16 = 1;
const IFLA_IFNAME: u16 = 3;
const IFLA_MTU: u16 = 4;
const IFLA_LINK: u16 = 5;
const IFLA_MASTER: u16 = 10;
const IFLA_LINKINFO: u16 = 18;
const IFLA_IFALIAS: u16 = 20;
const IFLA_AF_SPEC: u16 = 26;
const IFLA_LINK_NETNSID: u16 = 37;
const IFLA_INFO_KIND: u16 = 1;
const IFLA_INFO_DATA: u16 = 2;
const IFLA_BR_STP_STATE: u16 = 5;
const IFLA_BR_VLAN_FILTERING: u16 = 7;
const IFLA_BR_MCAST_SNOOPING: u16 = 23;
const IFLA_VXLAN_ID: u16 = 1;
const IFLA_VXLAN_LOCAL: u16 = 4;
const IFLA_VXLAN_LEARNING: u16 = 7;
const IFLA_VXLAN_PROXY: u16 = 11;
const IFLA_VXLAN_L2MISS: u16 = 13;
const IFLA_VXLAN_L3MISS: u16 = 14;
const IFLA_VXLAN_PORT: u16 = 15;
const IFLA_VXLAN_LOCAL6: u16 = 17;

const AF_UNSPEC: u8 = 0;
const ARPHRD_ETHER: u16 = 1;

/// Flag of a link that is up (`IFF_UP`).
const UP: u32 = 1;

/// Network interface, with the attributes used here.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Link {
    pub(crate) index: u32,
    pub(crate) is_up: bool,
    pub(crate) is_ethernet: bool,
    pub(crate) mtu: u32,
    /// Index of the bridge that the link is a port of; 0 for none.
    pub(crate) master: u32,
    pub(crate) settings: BridgeSettings,
    /// The link is a bridge with options that keep it from forwarding every frame.
    pub(crate) has_wrong_options: bool,
    pub(crate) name: String,
    alias: Option<String>,
    address: Vec<u8>,
    pub(crate) kind: Option<String>,
    vxlan: Option<Vxlan>,
    /// Index of the other end of a veth pair.
    pub(crate) peer: u32,
    /// Id (nsid) of the namespace that has the other end of a veth pair, or the UDP socket of a VXLAN device. `None` if
    /// that is the link's own namespace.
    pub(crate) peer_namespace: Option<i32>,
}

/// Attributes of a VXLAN device used here.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
struct Vxlan {
    id: u32,
    port: u16,
    local: Option<IpAddr>,
    learns: bool,
    is_proxy: bool,
    reports_l2: bool,
    reports_l3: bool,
}

impl Link {
    /// Returns the hardware address of an Ethernet device.
    pub(crate) fn mac(&self) -> Option<Mac> {
        let bytes: [u8; 6] = self.address.as_slice().try_into().ok()?;
        Mac::new(bytes).ok()
    }

    /// Parses a link. Returns `None` for messages about a bridge port (`AF_BRIDGE`), which lack most attributes.
    pub(crate) fn parse(kind: u16, payload: &[u8]) -> Option<Self> {
        let header: &[u8; 16] = payload.first_chunk()?;
        let u32_at = |at: usize| header.get(at..)?.first_chunk().copied();
        if kind != RTM_NEWLINK || header[0] != AF_UNSPEC {
            return None;
        }
        let mut link = Self {
            index: u32::from_ne_bytes(u32_at(4)?),
            is_ethernet: u16::from_ne_bytes([header[2], header[3]]) == ARPHRD_ETHER,
            is_up: u32::from_ne_bytes(u32_at(8)?) & UP != 0,
            ..Self::default()
        };
        for (kind, value) in Attributes(&payload[16..]) {
            match kind {
                IFLA_ADDRESS => link.address = value.to_vec(),
                IFLA_IFNAME => link.name = parse_text(value)?,
                IFLA_MTU => link.mtu = parse_u32(value)?,
                IFLA_MASTER => link.master = parse_u32(value)?,
                IFLA_IFALIAS => link.alias = parse_text(value),
                IFLA_LINK => link.peer = parse_u32(value)?,
                IFLA_LINK_NETNSID => {
                    link.peer_namespace = value.first_chunk().copied().map(i32::from_ne_bytes);
                }
                IFLA_AF_SPEC => link.settings = BridgeSettings::parse(value),
                IFLA_LINKINFO => link.read_info(value),
                _ => {}
            }
        }
        Some(link)
    }

    fn read_info(&mut self, value: &[u8]) {
        for (attribute, value) in Attributes(value) {
            match (attribute, self.kind.as_deref()) {
                (IFLA_INFO_KIND, _) => self.kind = parse_text(value),
                (IFLA_INFO_DATA, Some("vxlan")) => self.vxlan = Some(Vxlan::parse(value)),
                (IFLA_INFO_DATA, Some("bridge")) => {
                    let options = [
                        IFLA_BR_STP_STATE,
                        IFLA_BR_VLAN_FILTERING,
                        IFLA_BR_MCAST_SNOOPING,
                    ];
                    self.has_wrong_options = Attributes(value).any(|(option, value)| {
                        options.contains(&option) && value.first() != Some(&0)
                    });
                }
                _ => {}
            }
        }
    }

    /// Returns the VNI if this is a VXLAN device that we created for the network.
    pub(crate) fn vni(&self, network: &NetworkId) -> Option<Vni> {
        let vni = Vni::new(self.vxlan.as_ref()?.id)?;
        self.is_ours(network, &vxlan_name(vni)).then_some(vni)
    }

    /// Returns the VNI if this is a bridge that we created for the network.
    pub(crate) fn bridge_vni(&self, network: &NetworkId) -> Option<Vni> {
        let number = self.name.strip_prefix(BRIDGE_PREFIX)?.parse().ok()?;
        let vni = Vni::new(number)?;
        let is_ours = self.is_bridge() && self.is_ours(network, &bridge_name(vni));
        is_ours.then_some(vni)
    }

    /// Returns the UDP port of a VXLAN device.
    pub(crate) fn port(&self) -> Option<u16> {
        Some(self.vxlan.as_ref()?.port)
    }

    fn is_ours(&self, network: &NetworkId, name: &str) -> bool {
        match &self.alias {
            Some(found) => *found == alias(network),
            None => self.name == name,
        }
    }

    /// Returns true if a bridge has the MAC address that other hosts derive for it.
    pub(crate) fn has_derived_address(&self, device: &Device) -> bool {
        self.address == Mac::of_bridge(device.vni, device.local).bytes()
    }

    pub(crate) fn has_alias_text(&self, text: &str) -> bool {
        self.alias.as_deref() == Some(text)
    }

    pub(crate) fn is_bridge(&self) -> bool {
        self.kind.as_deref() == Some("bridge")
    }

    pub(crate) fn is_wireguard(&self) -> bool {
        self.kind.as_deref() == Some("wireguard")
    }

    pub(crate) fn has_alias(&self) -> bool {
        self.alias.is_some()
    }

    /// Returns true if this is the bridge of a segment under another name.
    pub(crate) fn is_renamed_bridge(&self, network: &NetworkId, device: &Device) -> bool {
        self.alias.as_ref() == Some(&alias(network)) && self.has_derived_address(device)
    }

    /// Returns the settings of a VXLAN device without its bridge; `None` if it has settings that this program never
    /// uses. Behind a NAT, the device has no source address, and `translated` supplies the tunnel address.
    pub(crate) fn device(&self, vni: Vni, translated: Option<IpAddr>) -> Option<Device> {
        let vxlan = self.vxlan.as_ref()?;
        let all = [vxlan.learns, vxlan.reports_l2, vxlan.reports_l3];
        let flavour = match (vxlan.is_proxy, all) {
            (true, [false, false, false]) => Flavour::Quiet,
            (true, [true, true, true]) => Flavour::Docker,
            _ => return None,
        };
        Some(Device {
            vni,
            port: vxlan.port,
            local: vxlan.local.xor(translated)?,
            mtu: self.mtu,
            flavour,
            gateways: [].into(),
        })
    }

    /// Returns true if the kernel derived this address from the MAC address of the link.
    pub(crate) fn is_link_local_address(&self, ip: IpAddr) -> bool {
        self.link_local_address()
            .is_some_and(|own| own.addr() == ip)
    }

    /// Returns the link-local address that the kernel derives from the MAC address of the link.
    pub(crate) fn link_local_address(&self) -> Option<IpNet> {
        addresses::link_local(&self.address)
    }
}

impl Vxlan {
    fn parse(value: &[u8]) -> Self {
        let mut vxlan = Self::default();
        for (kind, value) in Attributes(value) {
            let is_set = value.first().is_some_and(|byte| *byte != 0);
            match kind {
                IFLA_VXLAN_ID => vxlan.id = parse_u32(value).unwrap_or_default(),
                IFLA_VXLAN_LOCAL | IFLA_VXLAN_LOCAL6 => vxlan.local = parse_ip(value),
                IFLA_VXLAN_LEARNING => vxlan.learns = is_set,
                IFLA_VXLAN_PROXY => vxlan.is_proxy = is_set,
                IFLA_VXLAN_L2MISS => vxlan.reports_l2 = is_set,
                IFLA_VXLAN_L3MISS => vxlan.reports_l3 = is_set,
                IFLA_VXLAN_PORT => {
                    let port = value.first_chunk().copied();
                    vxlan.port = port.map(u16::from_be_bytes).unwrap_or_default();
                }
                _ => {}
            }
        }
        vxlan
    }
}

/// Parses a number of four bytes.
pub(crate) fn parse_u32(value: &[u8]) -> Option<u32> {
    value.first_chunk().copied().map(u32::from_ne_bytes)
}

/// Parses an IPv4 or IPv6 address, depending on the length.
pub(crate) fn parse_ip(value: &[u8]) -> Option<IpAddr> {
    let v4 = || <[u8; 4]>::try_from(value).map(|bytes| Ipv4Addr::from(bytes).into());
    let v6 = || <[u8; 16]>::try_from(value).map(|bytes| Ipv6Addr::from(bytes).into());
    v4().or_else(|_| v6()).ok()
}

/// Prefix of the names of our bridges. With the largest VNI a name has 13 bytes; the limit is 15.
const BRIDGE_PREFIX: &str = "br";

/// Returns the name of a segment's VXLAN device.
pub(crate) fn vxlan_name(vni: Vni) -> String {
    format!("vxlan{}", vni.number())
}

/// Returns the name of a segment's bridge.
#[must_use]
pub fn bridge_name(vni: Vni) -> String {
    format!("{BRIDGE_PREFIX}{}", vni.number())
}

/// Returns the alias of a network's links. A network id that is too long is truncated.
pub(crate) fn alias(network: &NetworkId) -> String {
    let mut alias = format!("networkdb {network}");
    alias.truncate(alias.floor_char_boundary(ALIAS_MAX));
    alias
}

/// Lists the links of one kind.
pub(crate) fn list(socket: &mut Socket, kind: InfoKind) -> Result<Vec<Link>, RequestError> {
    let mut message = LinkMessage::default();
    // The kernel filters by kind; containers may have many links.
    message.attributes = vec![LinkAttribute::LinkInfo(vec![LinkInfo::Kind(kind)])];
    socket.dump(without_counters(message), Link::parse)
}

/// Lists all links.
pub(crate) fn list_all(socket: &mut Socket) -> Result<Vec<Link>, RequestError> {
    socket.dump(without_counters(LinkMessage::default()), Link::parse)
}

/// Returns a request for links without their statistics. The kernel would otherwise add up the counters of all
/// processors for each link.
fn without_counters(mut message: LinkMessage) -> RouteNetlinkMessage {
    let mask = vec![LinkExtentMask::SkipStats];
    message.attributes.push(LinkAttribute::ExtMask(mask));
    RouteNetlinkMessage::GetLink(message)
}

/// Returns the MAC address of the other end of a veth pair. Returns `None` for other links, and if the namespace of the
/// other end cannot be read.
pub(crate) fn peer_address(socket: &mut Socket, link: &Link) -> Option<Mac> {
    peer(socket, link).ok().flatten()?.mac()
}

/// Returns the other end of a veth pair, `None` for other links.
pub(crate) fn peer(socket: &mut Socket, link: &Link) -> Result<Option<Link>, RequestError> {
    if link.kind.as_deref() != Some("veth") {
        return Ok(None);
    }
    let namespace = link.peer_namespace.map(LinkAttribute::IfNetnsId);
    get(socket, message(link.peer, namespace))
}

/// Returns the link with a name; `None` if it does not exist.
pub(crate) fn get_named(socket: &mut Socket, name: &str) -> Result<Option<Link>, RequestError> {
    get(socket, message(0, [LinkAttribute::IfName(name.to_owned())]))
}

/// Returns the link with an index; `None` if it does not exist.
pub(crate) fn get_index(socket: &mut Socket, index: u32) -> Result<Option<Link>, RequestError> {
    get(socket, message(index, []))
}

fn get(socket: &mut Socket, message: LinkMessage) -> Result<Option<Link>, RequestError> {
    match socket.look_up(without_counters(message), Link::parse) {
        Err(error) if error.is(Errno::NODEV) => Ok(None),
        outcome => outcome,
    }
}

/// Returns the id (nsid) by which the links in the socket's namespace refer to the namespace `of`. A namespace has no
/// such id until a link refers to it.
pub(crate) fn namespace_number(
    socket: &mut Socket,
    of: &File,
) -> Result<Option<i32>, RequestError> {
    const NSID_HEADER: usize = 4;
    const NETNSA_NSID: u16 = 1;
    let mut message = NsidMessage::default();
    message.attributes = vec![NsidAttribute::Fd(of.as_raw_fd().cast_unsigned())];
    socket.get(RouteNetlinkMessage::GetNsId(message), |_, answer| {
        let value = find_attribute(answer.get(NSID_HEADER..)?, NETNSA_NSID)?;
        Some(i32::from_ne_bytes(*value.first_chunk()?)).filter(|it| *it >= 0)
    })
}

/// Creates a VXLAN device in a namespace. The device keeps its UDP socket in the namespace that the request is sent
/// from. Same as `ip link add vxlanVNI netns NAMESPACE type vxlan id VNI dstport PORT local LOCAL proxy nolearning`.
pub(crate) fn create_vxlan(device: &Device, namespace: BorrowedFd<'_>) -> Request {
    let is_docker = device.flavour == Flavour::Docker;
    let local = match device.local {
        IpAddr::V4(ip) => InfoVxlan::Local(ip),
        IpAddr::V6(ip) => InfoVxlan::Local6(ip),
    };
    let info = vec![
        InfoVxlan::Id(device.vni.number()),
        local,
        InfoVxlan::Port(device.port),
        InfoVxlan::Proxy(true),
        InfoVxlan::Learning(is_docker),
        InfoVxlan::L2Miss(is_docker),
        InfoVxlan::L3Miss(is_docker),
    ];
    let attributes = vec![
        LinkAttribute::IfName(vxlan_name(device.vni)),
        LinkAttribute::Mtu(device.mtu),
        LinkAttribute::NetNsFd(namespace.as_raw_fd()),
        link_info(InfoKind::Vxlan, InfoData::Vxlan(info)),
    ];
    create(attributes)
}

/// Creates the bridge of a segment.
///
/// The caller sets the MTU later, because a bridge adopts the MTU of its ports unless its own was changed after its
/// creation (`BROPT_MTU_SET_BY_USER` in net/bridge/br_private.h). The MAC address is fixed, or the bridge would take
/// that of a port. It differs on each host, because a bridge does not learn from frames whose source is the bridge's
/// own address. Same as
/// `ip link add brVNI type bridge stp_state 0 forward_delay 0 vlan_default_pvid 0 mcast_snooping 0`.
pub(crate) fn create_bridge(device: &Device) -> Request {
    let attributes = vec![
        LinkAttribute::IfName(bridge_name(device.vni)),
        bridge_address(device),
        bridge_options(vec![
            InfoBridge::ForwardDelay(0),
            InfoBridge::VlanDefaultPvid(0),
        ]),
    ];
    create(attributes)
}

/// Creates a bridge on the host. Without a fixed `mac`, the bridge's address changes with its ports. Same as
/// `ip link add NAME address MAC type bridge forward_delay 0`.
pub(crate) fn create_host_bridge(name: &str, mac: Option<Mac>) -> Request {
    let mut attributes = vec![
        LinkAttribute::IfName(name.to_owned()),
        bridge_options(vec![InfoBridge::ForwardDelay(0)]),
    ];
    attributes.extend(mac.map(|mac| LinkAttribute::Address(mac.bytes().to_vec())));
    create(attributes)
}

/// Makes a bridge forward every frame again. Same as `ip link set DEV type bridge vlan_filtering 0`, and the same with
/// `stp_state 0 mcast_snooping 0`.
pub(crate) fn restore_bridge_options(index: u32) -> [Request; 2] {
    let request = |options, ignored_errors| {
        let message = message(index, [bridge_options(options)]);
        Request::new(RouteNetlinkMessage::NewLink(message), 0).ignoring(ignored_errors)
    };
    // VLAN filtering is a separate request, because a kernel without that feature refuses the whole request.
    let filtering = vec![InfoBridge::VlanFiltering(false)];
    [
        request(filtering, &[Errno::OPNOTSUPP]),
        request(Vec::new(), &[]),
    ]
}

fn bridge_options(mut options: Vec<InfoBridge>) -> LinkAttribute {
    options.extend([
        InfoBridge::StpState(BridgeStpState::Disabled),
        // Snooping needs a multicast querier, and the segment has none.
        InfoBridge::MulticastSnooping(false),
    ]);
    link_info(InfoKind::Bridge, InfoData::Bridge(options))
}

/// Makes a link a port of a bridge. Same as `ip link set DEV master BRIDGE`.
pub(crate) fn set_master(index: u32, bridge: u32) -> Request {
    change(index, LinkAttribute::Controller(bridge))
}

/// Changes an attribute of a link, which stays up or down.
pub(crate) fn change(index: u32, attribute: LinkAttribute) -> Request {
    Request::new(RouteNetlinkMessage::SetLink(message(index, [attribute])), 0)
}

/// Returns the MAC address of a segment's bridge on this host.
pub(crate) fn bridge_address(device: &Device) -> LinkAttribute {
    let mac = Mac::of_bridge(device.vni, device.local);
    LinkAttribute::Address(mac.bytes().to_vec())
}

/// The end of a veth pair that a container gets.
#[derive(Debug)]
pub(crate) struct ContainerEnd<'a> {
    /// Name of the interface.
    pub(crate) name: &'a str,
    /// The interface's MAC address.
    pub(crate) mac: Mac,
    /// Namespace of the container.
    pub(crate) namespace: BorrowedFd<'a>,
}

/// Creates a veth pair between a bridge and a container. Both ends have the MTU of the bridge. The kernel cannot bring the end of
/// the container up in the same request. Same as
/// `ip link add PORT mtu MTU master BRIDGE up type veth peer name NAME mtu MTU address MAC netns NAMESPACE`.
pub(crate) fn connect_container(port: &str, bridge: &Link, end: &ContainerEnd<'_>) -> Request {
    let mut peer = LinkMessage::default();
    peer.attributes = vec![
        LinkAttribute::IfName(end.name.to_owned()),
        LinkAttribute::Mtu(bridge.mtu),
        LinkAttribute::Address(end.mac.bytes().to_vec()),
        LinkAttribute::NetNsFd(end.namespace.as_raw_fd()),
    ];
    let mut message = up_message();
    message.attributes = vec![
        LinkAttribute::IfName(port.to_owned()),
        LinkAttribute::Mtu(bridge.mtu),
        LinkAttribute::Controller(bridge.index),
        link_info(InfoKind::Veth, InfoData::Veth(InfoVeth::Peer(peer))),
    ];
    let message = RouteNetlinkMessage::NewLink(message);
    Request::new(message, NLM_F_CREATE | NLM_F_EXCL)
}

/// Turns hairpin mode on for a bridge port. With `is_isolated`, the port cannot send to other isolated ports. Same as
/// `ip link set PORT type bridge_slave hairpin on isolated on`.
pub(crate) fn configure_port(port: &str, is_isolated: bool) -> Request {
    let mut message = LinkMessage::default();
    let options = vec![
        InfoBridgePort::HairpinMode(true),
        InfoBridgePort::Isolated(is_isolated),
    ];
    message.attributes = vec![
        LinkAttribute::IfName(port.to_owned()),
        LinkAttribute::LinkInfo(vec![
            LinkInfo::PortKind(InfoPortKind::Bridge),
            LinkInfo::PortData(InfoPortData::BridgePort(options)),
        ]),
    ];
    Request::new(RouteNetlinkMessage::NewLink(message), 0).ignoring(&[Errno::NODEV])
}

/// Creates a pair of connected links; the peer is in another namespace.
/// Same as `ip link add NAME type veth peer name PEER netns NAMESPACE`.
pub(crate) fn create_veth(name: &str, peer: &str, namespace: BorrowedFd<'_>) -> Request {
    let mut other = LinkMessage::default();
    other.attributes = vec![
        LinkAttribute::IfName(peer.to_owned()),
        LinkAttribute::NetNsFd(namespace.as_raw_fd()),
    ];
    create(vec![
        LinkAttribute::IfName(name.to_owned()),
        link_info(InfoKind::Veth, InfoData::Veth(InfoVeth::Peer(other))),
    ])
}

pub(crate) fn create(attributes: Vec<LinkAttribute>) -> Request {
    let message = RouteNetlinkMessage::NewLink(message(0, attributes));
    Request::new(message, NLM_F_CREATE | NLM_F_EXCL)
}

/// Brings a link up and sets attributes. Same as `ip link set DEV up ...`.
pub(crate) fn set_up(index: u32, attributes: Vec<LinkAttribute>) -> Request {
    let mut message = up_message();
    message.header.index = index;
    message.attributes = attributes;
    Request::new(RouteNetlinkMessage::SetLink(message), 0)
}

/// Same as [`set_up`], with `arp off`.
pub(crate) fn set_up_without_arp(index: u32, attributes: Vec<LinkAttribute>) -> Request {
    let mut message = message(index, attributes);
    message.header.flags = LinkFlags::Up | LinkFlags::Noarp;
    message.header.change_mask = message.header.flags;
    Request::new(RouteNetlinkMessage::SetLink(message), 0)
}

/// Returns a message that brings a link up.
fn up_message() -> LinkMessage {
    let mut message = LinkMessage::default();
    message.header.flags = LinkFlags::Up;
    message.header.change_mask = LinkFlags::Up;
    message
}

/// Returns a message about a link. With the index 0, the attributes name the link.
fn message(index: u32, attributes: impl IntoIterator<Item = LinkAttribute>) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.header.index = index;
    message.attributes.extend(attributes);
    message
}

/// Moves a link into another namespace, where it is down. Same as `ip link set DEV down netns NAMESPACE name NAME`.
pub(crate) fn move_to(index: u32, name: &str, namespace: BorrowedFd<'_>) -> Request {
    let mut message = LinkMessage::default();
    message.header.index = index;
    message.header.change_mask = LinkFlags::Up;
    message.attributes = vec![
        LinkAttribute::IfName(name.to_owned()),
        LinkAttribute::NetNsFd(namespace.as_raw_fd()),
    ];
    Request::new(RouteNetlinkMessage::SetLink(message), 0)
}

/// Removes a link. Same as `ip link del DEV`.
pub(crate) fn remove(index: u32) -> Request {
    Request::new(RouteNetlinkMessage::DelLink(message(index, [])), 0).ignoring(&[Errno::NODEV])
}

/// Removes the link called `name`, if there is one.
pub(crate) fn remove_named(socket: &mut Socket, name: &str) -> Result<(), RequestError> {
    get_named(socket, name)?.map_or(Ok(()), |link| socket.request(remove(link.index)))
}

/// The attribute that gives a new link its kind and the options of that kind.
fn link_info(kind: InfoKind, data: InfoData) -> LinkAttribute {
    LinkAttribute::LinkInfo(vec![LinkInfo::Kind(kind), LinkInfo::Data(data)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_fit_and_aliases_are_truncated_between_characters() {
        let vni = Vni::new(Vni::MAX).unwrap();
        assert_eq!(vxlan_name(vni), "vxlan16777215");
        assert_eq!(bridge_name(vni), "br16777215");
        let long = NetworkId::new("ä".repeat(127)).unwrap();
        let alias = alias(&long);
        assert_eq!(alias.len(), 254);
        assert!(alias.ends_with('ä'), "{alias}");
    }

    #[test]
    fn link_local_address_is_not_a_gateway() {
        let link = Link {
            address: vec![0x02, 0x42, 0x0a, 0, 1, 2],
            ..Link::default()
        };
        let own: IpAddr = "fe80::42:aff:fe00:102".parse().unwrap();
        assert!(link.is_link_local_address(own));
        assert!(!link.is_link_local_address("fe80::1".parse().unwrap()));
        assert!(!Link::default().is_link_local_address(own));
    }
}
