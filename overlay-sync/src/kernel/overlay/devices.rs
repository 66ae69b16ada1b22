//! Creates, repairs and removes the devices of a segment.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::sync::Arc;

use ipnet::IpNet;
use netlink_packet_route::link::{InfoKind, LinkAttribute};
use networkdb::NetworkId;
use rustix::io::Errno;
use tracing::info;

use super::announcements::Unusual;
use crate::kernel::Device;
use crate::kernel::containers::kept::Kept;
use crate::kernel::firewall::rules::{Held, Rules};
use crate::kernel::sys::addresses::unspecified;
use crate::kernel::sys::links::{self, LOOPBACK, Link, bridge_name, vxlan_name};
use crate::kernel::sys::netns::{self, NamespaceId, Namespaces};
use crate::kernel::sys::socket::{Request, RequestError, Socket};
use crate::kernel::sys::{addresses, gro};
use crate::model::mac::Mac;
use crate::model::vni::Vni;

/// Smallest MTU of IPv6. A link with a smaller MTU has no IPv6, and some kernels refuse IPv6 addresses on such a link
/// with `EINVAL`.
const IPV6_MTU_MIN: u32 = 1_280;

/// Errors for IPv6 settings and link-local addresses if the kernel has no IPv6 or has set them already.
pub(in crate::kernel) const NO_IPV6: &[Errno] = &[
    Errno::AFNOSUPPORT,
    Errno::OPNOTSUPP,
    Errno::ACCESS,
    Errno::EXIST,
];

/// Open network namespace.
#[derive(Debug)]
pub(in crate::kernel) struct OpenNamespace {
    pub(in crate::kernel) id: NamespaceId,
    pub(in crate::kernel) socket: Socket,
    /// Forwarding rows that name a group of hosts, as of the last dump. Such a row must be removed before it is set to
    /// a single host, because the kernel would report a successful replacement without performing it.
    pub(in crate::kernel) groups: BTreeSet<(Vni, Mac)>,
    pub(super) unusual: Unusual,
    rules: Held,
    kept: Arc<Kept>,
}

/// The namespace in which the VXLAN devices of a network have their UDP socket.
#[derive(Debug)]
pub(in crate::kernel) enum Carrier {
    /// The namespace of the host. `translated` is the tunnel address if no interface has it, as behind a 1:1 NAT.
    Host { translated: Option<IpAddr> },
    /// The namespace whose only path to other hosts is the WireGuard device.
    WireGuard(File),
}

/// Error of setting up a device.
#[derive(Debug, derive_more::From)]
pub(in crate::kernel) enum DeviceError {
    /// Another device of this host uses the same VNI and port.
    Taken,
    /// The kernel rejected the request.
    Refused(RequestError),
}

impl OpenNamespace {
    /// Opens the namespace of a network; returns `None` if it does not exist.
    pub(in crate::kernel) fn new(
        namespaces: &Namespaces,
        network: &NetworkId,
    ) -> io::Result<Option<Self>> {
        let Some(file) = namespaces.open(network)? else {
            return Ok(None);
        };
        let (socket, kept) = netns::inside(&file, || Ok((Socket::open()?, Kept::current()?)))?;
        Ok(Some(Self {
            id: kept.id,
            socket,
            groups: BTreeSet::new(),
            unusual: Unusual::default(),
            rules: Held::default(),
            kept,
        }))
    }

    pub(super) fn set_rules(&mut self, rules: &Rules<'_>) -> Result<(), RequestError> {
        self.rules.set((&self.kept.file, &mut self.socket), rules)
    }

    /// Returns the file that refers to the namespace.
    pub(in crate::kernel) fn file(&self) -> &File {
        &self.kept.file
    }

    /// Brings the loopback device up. Without it, the namespace cannot reach its own addresses.
    pub(in crate::kernel) fn set_up_loopback(&mut self) -> Result<(), RequestError> {
        self.socket.request(links::set_up(LOOPBACK, Vec::new()))
    }

    /// Returns true if the loopback device is up.
    pub(in crate::kernel) fn is_loopback_up(&mut self) -> Result<bool, RequestError> {
        let found = links::get_index(&mut self.socket, LOOPBACK)?;
        Ok(found.is_some_and(|link| link.is_up))
    }

    /// Makes a link a port of a segment's bridge.
    pub(in crate::kernel) fn set_port(
        &mut self,
        network: &NetworkId,
        vni: Vni,
        index: u32,
    ) -> Result<(), RequestError> {
        let bridge = self.bridges(network)?.remove(&vni);
        let bridge = bridge.ok_or_else(|| RequestError::custom("the segment has no bridge"))?;
        self.socket.request(links::set_master(index, bridge.index))
    }

    /// Lists our VXLAN devices.
    pub(in crate::kernel) fn vxlans(
        &mut self,
        network: &NetworkId,
    ) -> Result<BTreeMap<Vni, Link>, RequestError> {
        let links = links::list(&mut self.socket, InfoKind::Vxlan)?.into_iter();
        Ok(links.filter_map(|l| Some((l.vni(network)?, l))).collect())
    }

    /// Returns the settings of a VXLAN device; `None` if the device is unusable, or has its socket outside the
    /// namespace of `carrier`.
    pub(in crate::kernel) fn device(
        &mut self,
        link: &Link,
        vni: Vni,
        carrier: &Carrier,
    ) -> Result<Option<Device>, RequestError> {
        Ok(match carrier {
            Carrier::Host { translated } => link.device(vni, *translated),
            Carrier::WireGuard(file) if self.is_carried(link, file)? => link.device(vni, None),
            Carrier::WireGuard(_) => None,
        })
    }

    /// Returns true if a VXLAN device has its socket in the namespace `by`.
    pub(in crate::kernel) fn is_carried(
        &mut self,
        link: &Link,
        by: &File,
    ) -> Result<bool, RequestError> {
        let number = links::namespace_number(&mut self.socket, by)?;
        Ok(number.is_some() && link.peer_namespace == number)
    }

    /// Lists our bridges.
    pub(in crate::kernel) fn bridges(
        &mut self,
        network: &NetworkId,
    ) -> Result<BTreeMap<Vni, Link>, RequestError> {
        let links = links::list(&mut self.socket, InfoKind::Bridge)?.into_iter();
        let ours = links.filter_map(|l| Some((l.bridge_vni(network)?, l)));
        Ok(ours.collect())
    }

    /// Lists the ends of the containers' veth pairs that are ports of our bridges.
    pub(in crate::kernel) fn ports(
        &mut self,
        network: &NetworkId,
    ) -> Result<Vec<Link>, RequestError> {
        let bridges = self.bridges(network)?;
        let mut links = links::list(&mut self.socket, InfoKind::Veth)?;
        links.retain(|link| bridges.values().any(|bridge| bridge.index == link.master));
        Ok(links)
    }

    /// Removes the devices of a segment.
    pub(in crate::kernel) fn remove(
        &mut self,
        network: &NetworkId,
        vni: Vni,
    ) -> Result<(), RequestError> {
        let [vxlans, bridges] = [self.vxlans(network)?, self.bridges(network)?];
        let all = vxlans.into_iter().chain(bridges);
        let selected = all.filter(|(of, _)| vni == *of);
        let requests = selected.map(|(_, link)| links::remove(link.index));
        self.socket.request_all(requests)
    }

    /// Removes all VXLAN devices and bridges. Call this before the namespace is removed: the kernel deletes a namespace
    /// some time after its last user is gone, and until then its devices would occupy their VNIs.
    pub(in crate::kernel) fn clear(&mut self) -> Result<(), RequestError> {
        let mut requests = Vec::new();
        for kind in [InfoKind::Vxlan, InfoKind::Bridge] {
            let links = links::list(&mut self.socket, kind)?.into_iter();
            requests.extend(links.map(|link| links::remove(link.index)));
        }
        self.socket.request_all(requests)
    }

    /// Creates the devices of a segment, or repairs what differs. If another device occupies the VNI, calls `free_vni`,
    /// and tries again if that returns true.
    pub(in crate::kernel) fn set(
        &mut self,
        host: &mut Socket,
        network: &NetworkId,
        device: &Device,
        carrier: &Carrier,
        free_vni: impl FnOnce() -> bool,
    ) -> Result<(), DeviceError> {
        let bridge = self.bridge(network, device)?;
        let vxlan = match self.vxlan(host, network, device, carrier) {
            Err(DeviceError::Taken) if free_vni() => self.vxlan(host, network, device, carrier)?,
            outcome => outcome?,
        };
        if bridge.settings.are_wrong() {
            // IPv6 must be on before addresses are added.
            let restored = bridge.settings.restore(&self.kept.file, &bridge.name);
            restored.map_err(RequestError::from)?;
        }
        let mut requests = Vec::new();
        if bridge.has_wrong_options {
            requests.extend(links::restore_bridge_options(bridge.index));
        }
        let mut repair = |link: &Link, name: String, change: Option<LinkAttribute>| {
            let mut changes = Vec::from_iter(change);
            if link.name != name {
                changes.push(LinkAttribute::IfName(name));
            }
            if link.mtu != device.mtu {
                changes.push(LinkAttribute::Mtu(device.mtu));
            }
            if !link.has_alias() {
                changes.push(LinkAttribute::IfAlias(links::alias(network)));
            }
            if !changes.is_empty() || !link.is_up {
                requests.push(links::set_up(link.index, changes));
            }
        };
        let is_moved = !bridge.has_derived_address(device);
        let address = is_moved.then(|| links::bridge_address(device));
        repair(&bridge, bridge_name(device.vni), address);
        let is_port = vxlan.master == bridge.index;
        let enslave = (!is_port).then_some(LinkAttribute::Controller(bridge.index));
        repair(&vxlan, vxlan_name(device.vni), enslave);
        requests.extend(self.update_link_local(&bridge, device)?);
        requests.extend(self.update_gateways(&bridge, device)?);
        self.socket.request_all(requests)?;
        if is_moved {
            let mac = Mac::of_bridge(device.vni, device.local);
            let own = addresses::list(&mut self.socket, Some(bridge.index))?;
            let own = Vec::from_iter(own.iter().map(|(_, net)| (net.addr(), mac)));
            self.announce(network, &bridge, &own);
        }
        Ok(())
    }

    /// Returns requests that give a bridge the link-local address derived from its MAC address. The kernel answers
    /// probes from that address. By itself, the kernel would keep the old address when the MAC address changes, and
    /// would not restore a removed one.
    fn update_link_local(
        &mut self,
        bridge: &Link,
        device: &Device,
    ) -> Result<Vec<Request>, RequestError> {
        let index = bridge.index;
        let found = addresses::list(&mut self.socket, Some(index))?;
        let has = |wanted: &IpNet| found.iter().any(|(_, net)| net == wanted);
        let own = addresses::link_local(&Mac::of_bridge(device.vni, device.local).bytes());
        let old = bridge.link_local_address();
        let old = old.filter(|old| Some(*old) != own && has(old));
        let mut requests = Vec::from_iter(old.map(|old| addresses::remove_address(index, old)));
        if let Some(missing) = own.filter(|own| !has(own) && device.mtu >= IPV6_MTU_MIN) {
            requests.push(addresses::add_address(index, missing).ignoring(NO_IPV6));
        }
        Ok(requests)
    }

    /// Returns the bridge of a segment; creates it if it is missing.
    fn bridge(&mut self, network: &NetworkId, device: &Device) -> Result<Link, DeviceError> {
        let vni = device.vni;
        let mut all = links::list(&mut self.socket, InfoKind::Bridge)?;
        let mut links = all.iter();
        let found = links.position(|link| link.bridge_vni(network) == Some(vni));
        let renamed = || {
            all.iter()
                .position(|link| link.is_renamed_bridge(network, device))
        };
        if let Some(position) = found.or_else(renamed) {
            return Ok(all.swap_remove(position));
        }
        let created = self.socket.request(links::create_bridge(device));
        created.map_err(|error| name_conflict(error, &bridge_name(vni)))?;
        let created = self
            .bridges(network)?
            .remove(&vni)
            .ok_or_else(removed_meanwhile)?;
        let eui64 = links::set_up(created.index, vec![addresses::eui64_addresses()]);
        self.socket.request(eui64.ignoring(NO_IPV6))?;
        Ok(created)
    }

    /// Returns the VXLAN device of a segment; creates it if it is missing or has another port, local address,
    /// flavour or carrier.
    fn vxlan(
        &mut self,
        host: &mut Socket,
        network: &NetworkId,
        device: &Device,
        carrier: &Carrier,
    ) -> Result<Link, DeviceError> {
        let vni = device.vni;
        if let Some(found) = self.vxlans(network)?.remove(&vni) {
            if !device.requires_recreation(self.device(&found, vni, carrier)?.as_ref()) {
                return Ok(found);
            }
            self.socket.request(links::remove(found.index))?;
        }
        let mut device = device.clone();
        let mut isolated = None;
        match carrier {
            Carrier::Host { translated } => {
                device.local = translated.map_or(device.local, |it| unspecified(it.is_ipv6()));
            }
            Carrier::WireGuard(file) => {
                isolated = Some(netns::inside(file, Socket::open).map_err(RequestError::from)?);
            }
        }
        let request = links::create_vxlan(&device, self.kept.file.as_fd());
        match isolated.as_mut().unwrap_or(host).request(request) {
            Err(error) if error.is(Errno::EXIST) => {
                let name = vxlan_name(vni);
                return match links::get_named(&mut self.socket, &name)? {
                    Some(_) => Err(name_conflict(error, &name)),
                    None => Err(DeviceError::Taken),
                };
            }
            outcome => outcome?,
        }
        if isolated.is_some()
            && let Err(error) = gro::set_timeout(&self.kept.file, &vxlan_name(vni))
        {
            info!(%network, %error, "cannot set gro_flush_timeout; receiving is slower");
        }
        let created = self.vxlans(network)?.remove(&vni);
        Ok(created.ok_or_else(removed_meanwhile)?)
    }

    /// Returns the gateway addresses of a bridge, and true if its link-local address is missing.
    pub(in crate::kernel) fn gateways(
        &mut self,
        bridge: &Link,
    ) -> Result<(Vec<IpNet>, bool), RequestError> {
        let found = addresses::list(&mut self.socket, Some(bridge.index))?;
        let mut nets: Vec<IpNet> = found.into_iter().map(|(_, net)| net).collect();
        let own = bridge.link_local_address();
        let has_own = nets.iter().any(|net| Some(*net) == own);
        nets.retain(|net| Some(*net) != own && !is_host_address(net));
        Ok((nets, bridge.is_up && bridge.settings.has_ipv6 && !has_own))
    }

    /// Returns the host addresses (/32 and /128) of a bridge. Services use them.
    pub(in crate::kernel) fn host_addresses(
        &mut self,
        bridge: &Link,
    ) -> Result<BTreeSet<IpAddr>, RequestError> {
        let found = addresses::list(&mut self.socket, Some(bridge.index))?;
        let nets = found.into_iter().map(|(_, net)| net);
        Ok(nets.filter(is_host_address).map(|net| net.addr()).collect())
    }

    /// Returns requests that give a bridge exactly the wanted gateway addresses.
    fn update_gateways(
        &mut self,
        bridge: &Link,
        device: &Device,
    ) -> Result<Vec<Request>, RequestError> {
        let index = bridge.index;
        let (found, _) = self.gateways(bridge)?;
        let surplus = found.iter().filter(|net| !device.gateways.contains(net));
        let mut requests: Vec<_> = surplus
            .map(|n| addresses::remove_address(index, *n))
            .collect();
        // After a removal, add all gateways again, because removing an address also removes the later addresses of the
        // same subnet.
        let has_removed = !requests.is_empty();
        let wanted = device.gateways.iter();
        let missing = wanted.filter(|net| has_removed || !found.contains(net));
        requests.extend(missing.map(|net| addresses::add_address(index, *net)));
        Ok(requests)
    }
}

/// Returns true if the prefix covers a single address. Gateways never have such a prefix (see `check_subnet` of the
/// layout).
fn is_host_address(net: &IpNet) -> bool {
    net.prefix_len() == net.max_prefix_len()
}

/// Replaces "file exists" by an error that names the conflicting link.
fn name_conflict(error: RequestError, name: &str) -> DeviceError {
    if !error.is(Errno::EXIST) {
        return DeviceError::Refused(error);
    }
    let text = format!("link {name} exists and was not created by networkdb");
    DeviceError::Refused(RequestError::custom(&text))
}

fn removed_meanwhile() -> RequestError {
    RequestError::custom("device was removed externally while it was created")
}
