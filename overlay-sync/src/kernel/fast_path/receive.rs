//! The BPF programs that receive VXLAN packets at the device of one carrier (the host's interface or WireGuard), with
//! their maps and their veth pairs.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;

use netlink_packet_route::link::InfoKind;
use netlink_sys::protocols::NETLINK_XFRM;
use networkdb::{BoxError, NetworkId};
use rustix::io::Errno;

use super::maps::{self, CONTAINER, Counts, PLACE, TUNNEL, Table};
use super::objects::{self, Loaded, Object, not_loaded};
use super::{LINK_PREFIX, filters};
use crate::fast_path::{Carrier, Found, Place, Port, ReceiveOp, Receiver};
use crate::kernel::sys::links::{self, Link, parse_u32};
use crate::kernel::sys::netns::{self, NamespaceId, Namespaces};
use crate::kernel::sys::socket::{Raw, RequestError, Socket, find_attribute};
use crate::kernel::sys::{addresses, gro};
use crate::model::vni::Vni;

// From linux/xfrm.h.
const XFRM_MSG_GETSPDINFO: u16 = 0x25;
const XFRMA_SPD_INFO: u16 = 1;

#[derive(Debug)]
pub(super) struct Receive {
    carrier: Carrier,
    /// A socket in the namespace of the carrier's device.
    host: Socket,
    /// True once the state that an earlier run has left in that namespace has been read.
    is_read: bool,
    /// The loaded programs, or the reason why they could not be loaded. `None` if the fast path is off.
    programs: Option<Result<Programs, String>>,
    /// The interface that has the filter of this run.
    attached: Option<u32>,
    /// The links that this run has set.
    links: BTreeMap<Vni, Pair>,
}

#[derive(Debug)]
struct Programs {
    receive: Loaded,
    deliver: Loaded,
    /// Address and port of the VXLAN devices.
    local: SocketAddr,
    /// A socket for querying the IPsec policies; `None` if the kernel has no IPsec.
    ipsec: Option<Socket>,
    tunnel: Table<4, TUNNEL>,
    members: Table<PLACE, 4>,
    ports: Table<PLACE, CONTAINER>,
    counts: Counts,
}

/// The veth pair of a segment.
#[derive(Debug)]
struct Pair {
    network: NetworkId,
    namespace: NamespaceId,
    /// A socket in the namespace of the network.
    inside: Socket,
    /// Index of the end in the namespace of the carrier's device.
    outer: u32,
    /// Index of the end in the namespace of the network.
    inner: u32,
}

impl Programs {
    fn load(carrier: Carrier, local: SocketAddr) -> Result<Self, BoxError> {
        let mut object = Object::open(objects::RECEIVE, None)?;
        Ok(Self {
            receive: object.program(match carrier {
                Carrier::Host => "ndb_receive",
                Carrier::WireGuard => "ndb_receive_wg",
            })?,
            deliver: object.program("ndb_deliver")?,
            local,
            ipsec: match Socket::open_for(NETLINK_XFRM) {
                Err(error) if Errno::from_io_error(&error) == Some(Errno::PROTONOSUPPORT) => None,
                socket => Some(socket?),
            },
            tunnel: object.table("ndb_tunnel")?,
            members: object.table("ndb_members")?,
            ports: object.table("ndb_ports")?,
            counts: object.counts()?,
        })
    }

    /// Returns true if the host has an IPsec policy for incoming packets. Same as `ip xfrm policy count`.
    fn has_ipsec(&mut self) -> Result<bool, RequestError> {
        let Some(socket) = &mut self.ipsec else {
            return Ok(false);
        };
        let count = socket.get(Raw(XFRM_MSG_GETSPDINFO, vec![0; 4]), |_, answer| {
            parse_u32(find_attribute(answer.get(4..)?, XFRMA_SPD_INFO)?)
        })?;
        Ok(count != Some(0))
    }
}

impl Receive {
    /// Opens the sockets in the namespace of the calling thread.
    pub(super) fn new(carrier: Carrier, tunnel: Option<SocketAddr>) -> io::Result<Self> {
        let load =
            |local| Programs::load(carrier, local).map_err(|error| objects::refusal(&*error));
        Ok(Self {
            carrier,
            host: Socket::open()?,
            is_read: false,
            programs: tunnel.map(load),
            attached: None,
            links: BTreeMap::new(),
        })
    }

    fn loaded(&self) -> Option<&Programs> {
        self.programs.as_ref()?.as_ref().ok()
    }

    fn loaded_mut(&mut self) -> Result<&mut Programs, RequestError> {
        let programs = self.programs.as_mut().and_then(|it| it.as_mut().ok());
        programs.ok_or_else(not_loaded)
    }

    /// Returns two counters: packets on the fast path, and packets on the ordinary path.
    pub(super) fn counts(&self) -> [u64; 2] {
        [0, 1].map(|counter| self.loaded().map_or(0, |it| it.counts.get(counter)))
    }

    /// Returns the reason why the kernel has not loaded the programs.
    pub(super) fn refusal(&self) -> Option<String> {
        self.programs.as_ref()?.as_ref().err().cloned()
    }

    pub(super) fn obstacle(&mut self) -> Option<String> {
        match self.programs.as_mut()?.as_mut().map(Programs::has_ipsec) {
            Err(reason) => Some(reason.clone()),
            Ok(Err(error)) => Some(format!("cannot read the IPsec policies: {error}")),
            Ok(Ok(true)) => Some("the host has IPsec policies, which it would bypass".to_owned()),
            Ok(Ok(false)) => self.interface().err().map(|error| error.to_string()),
        }
    }

    /// Returns the interface at which VXLAN packets arrive, and their destination address. Behind 1:1 NAT, no interface
    /// has the tunnel address. The result is then the interface and the source address of the route to that address.
    fn interface(&mut self) -> Result<(Link, SocketAddr), RequestError> {
        let local = self.loaded().ok_or_else(not_loaded)?.local;
        let own = addresses::list(&mut self.host, None)?.into_iter();
        let mut own = own.map(|(index, net)| (index, net.addr()));
        let missing = || RequestError::custom(&format!("no interface has {}", local.ip()));
        let (index, ip) = match own.find(|(_, ip)| *ip == local.ip()) {
            Some(found) => found,
            None => match addresses::route_to(&mut self.host, local.ip()) {
                Ok(Some((index, Some(source)))) => (index, source),
                Ok(_) | Err(_) => return Err(missing()),
            },
        };
        let link = links::get_index(&mut self.host, index)?.ok_or_else(missing)?;
        let fault = match self.carrier {
            Carrier::Host if !link.is_ethernet => "has no Ethernet headers",
            Carrier::WireGuard if !link.is_wireguard() => "is not the kernel's WireGuard",
            Carrier::Host | Carrier::WireGuard => {
                return Ok((link, SocketAddr::new(ip, local.port())));
            }
        };
        let text = format!("{ip} is on the interface {:?}, which {fault}", link.name);
        Err(RequestError::custom(&text))
    }

    pub(super) fn read(
        &mut self,
        namespaces: &Namespaces,
        state: &mut Receiver,
    ) -> Result<(), RequestError> {
        let filtered = self.filtered()?;
        state.filter = match filtered[..] {
            [] => None,
            [only] if self.attached == Some(only) && self.is_receiver_intact()? => {
                Some(Found::Current(()))
            }
            _ => Some(Found::Stale),
        };
        self.attached = self
            .attached
            .filter(|_| state.filter == Some(Found::Current(())));
        let all = links::list(&mut self.host, InfoKind::Veth)?;
        let all = all.iter().filter_map(vni_of);
        state.links = all.map(|vni| (vni, Found::Stale)).collect();
        for (vni, mut pair) in std::mem::take(&mut self.links) {
            if self.is_pair_intact(namespaces, &mut pair)? {
                state
                    .links
                    .insert(vni, Found::Current(pair.network.clone()));
                self.links.insert(vni, pair);
            }
        }
        if let Some(Ok(programs)) = &mut self.programs {
            state.members = programs.members.entries()?.iter().map(|it| it.0).collect();
            for (place, value) in programs.ports.entries()? {
                let pair = self.links.get(&place.0);
                let port = pair.and_then(|it| maps::read_container(place.1, it.outer, &value));
                state
                    .ports
                    .insert(place, port.map_or(Found::Stale, Found::Current));
            }
        }
        self.is_read = true;
        Ok(())
    }

    /// Lists the interfaces that have a filter of ours.
    fn filtered(&mut self) -> Result<Vec<u32>, RequestError> {
        let mut found = Vec::new();
        for link in filters::candidates(&mut self.host)? {
            found.extend(filters::find(&mut self.host, link)?.map(|_| link));
        }
        Ok(found)
    }

    pub(super) fn is_intact(&mut self, namespaces: &Namespaces) -> bool {
        let mut links = std::mem::take(&mut self.links);
        let mut pairs = links.values_mut();
        let is_intact =
            self.is_read && pairs.all(|it| self.is_pair_intact(namespaces, it).unwrap_or(false));
        self.links = links;
        is_intact && (self.attached.is_none() || self.is_receiver_intact().unwrap_or(false))
    }

    fn is_receiver_intact(&mut self) -> Result<bool, RequestError> {
        let Ok((link, local)) = self.interface() else {
            return Ok(false);
        };
        let filter = filters::find(&mut self.host, link.index)?;
        let programs = self.loaded_mut()?;
        Ok(filter.is_some_and(|it| it.program == programs.receive.id)
            && programs.tunnel.get([0; 4])? == Some(maps::tunnel(local)))
    }

    fn is_pair_intact(
        &mut self,
        namespaces: &Namespaces,
        pair: &mut Pair,
    ) -> Result<bool, RequestError> {
        let is_usable = |it: Option<Link>| it.is_some_and(|it| it.is_up && it.master == 0);
        Ok(namespaces.id(&pair.network)? == Some(pair.namespace)
            && is_usable(links::get_index(&mut self.host, pair.outer)?)
            && is_usable(links::get_index(&mut pair.inside, pair.inner)?)
            && filters::find(&mut pair.inside, pair.inner)?.map(|it| it.program)
                == self.loaded().map(|it| it.deliver.id))
    }

    pub(super) fn apply(
        &mut self,
        namespaces: &Namespaces,
        op: &ReceiveOp,
    ) -> Result<(), RequestError> {
        match op {
            ReceiveOp::Filter(is_set) => self.set_filter(namespaces, *is_set),
            ReceiveOp::Link(vni, Some(to)) => self.set_link(namespaces, *vni, to),
            ReceiveOp::Link(vni, None) => self.remove_link(*vni),
            ReceiveOp::Member(host, is_set) => self.set_member(*host, *is_set),
            ReceiveOp::Port(place, to) => self.set_port(*place, *to),
        }
    }

    fn set_filter(&mut self, namespaces: &Namespaces, is_set: bool) -> Result<(), RequestError> {
        self.attached = None;
        if !is_set {
            let mut all = self.filtered()?.into_iter();
            return all.try_for_each(|link| filters::remove(&mut self.host, link));
        }
        let (link, local) = self.interface()?;
        // Let the WireGuard device merge packets (GRO). The VXLAN device would normally merge them, but the fast path
        // bypasses that device.
        if self.carrier == Carrier::WireGuard
            && let Some(file) = namespaces.open(&netns::wireguard_name())?
        {
            gro::set_timeout(&file, &link.name)?;
        }
        let Some(Ok(programs)) = &mut self.programs else {
            return Err(not_loaded());
        };
        programs.tunnel.set([0; 4], Some(maps::tunnel(local)))?;
        filters::set(&mut self.host, link.index, &programs.receive)?;
        self.attached = Some(link.index);
        Ok(())
    }

    /// Sets up the veth pair of a segment. An existing pair into the namespace is reused, because the kernel takes long
    /// to remove one.
    fn set_link(
        &mut self,
        namespaces: &Namespaces,
        vni: Vni,
        network: &NetworkId,
    ) -> Result<(), RequestError> {
        self.links.remove(&vni);
        let file = namespaces.open(network)?;
        let file = file.ok_or_else(|| RequestError::custom("the network has no namespace"))?;
        let mut inside = netns::inside(&file, Socket::open)?;
        let name = link_name(vni);
        let ends = |host: &mut Socket, inside: &mut Socket| -> Result<_, RequestError> {
            let both = links::get_named(host, &name)?.zip(links::get_named(inside, &name)?);
            let are_peers = |(a, b): &(Link, Link)| (a.peer, b.peer) == (b.index, a.index);
            Ok(both.filter(are_peers).map(|(a, b)| (a.index, b.index)))
        };
        if ends(&mut self.host, &mut inside)?.is_none() {
            remove_end(&mut self.host, vni)?;
            remove_end(&mut inside, vni)?;
            let create = links::create_veth(&name, &name, file.as_fd());
            self.host.request(create)?;
        }
        let (outer, inner) = ends(&mut self.host, &mut inside)?.ok_or(Errno::NODEV)?;
        let deliver = &self.loaded().ok_or_else(not_loaded)?.deliver;
        filters::set(&mut inside, inner, deliver)?;
        for (socket, index) in [(&mut self.host, outer), (&mut inside, inner)] {
            socket.request(addresses::without_link_local(index))?;
            socket.request(links::set_master(index, 0))?;
            socket.request(links::set_up(index, Vec::new()))?;
        }
        let pair = Pair {
            network: network.clone(),
            namespace: netns::id_of(&file)?,
            inside,
            outer,
            inner,
        };
        self.links.insert(vni, pair);
        Ok(())
    }

    fn remove_link(&mut self, vni: Vni) -> Result<(), RequestError> {
        self.links.remove(&vni);
        remove_end(&mut self.host, vni)
    }

    fn set_member(&mut self, host: Place, is_set: bool) -> Result<(), RequestError> {
        let members = &mut self.loaded_mut()?.members;
        members.set(maps::place(host), is_set.then_some([0; 4]))
    }

    fn set_port(&mut self, place: Place, port: Option<Port>) -> Result<(), RequestError> {
        let value = match (port, self.links.get(&place.0)) {
            (Some(port), Some(pair)) => Some(maps::container(place.1, pair.outer, port)),
            (Some(_), None) => return Err(RequestError::custom("its link is missing")),
            (None, _) => None,
        };
        self.loaded_mut()?.ports.set(maps::place(place), value)
    }
}

fn link_name(vni: Vni) -> String {
    format!("{LINK_PREFIX}{}", vni.number())
}

/// Returns the segment of one of our links.
fn vni_of(link: &Link) -> Option<Vni> {
    let vni = Vni::new(link.name.strip_prefix(LINK_PREFIX)?.parse().ok()?)?;
    (link.name == link_name(vni) && link.kind.as_deref() == Some("veth")).then_some(vni)
}

fn remove_end(socket: &mut Socket, vni: Vni) -> Result<(), RequestError> {
    match links::get_named(socket, &link_name(vni))?.filter(|it| vni_of(it).is_some()) {
        Some(link) => socket.request(links::remove(link.index)),
        None => Ok(()),
    }
}
