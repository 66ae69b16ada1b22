//! Connects the host to the namespace of its ingress network. A pair of links joins the two, and rules forward
//! published ports through it. The ports are reserved on the host, so that no other program can listen on a port that
//! it would never receive packets for.
//! The rules are in [`firewall::ingress`](super::super::firewall::ingress).

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsFd as _;

use ipnet::IpNet;
use rustix::io::Errno;

use super::super::devices::OpenNamespace;
use super::super::firewall::forwarding;
use super::super::firewall::host::OUTSIDE;
use super::super::firewall::ingress::Ingress;
use super::super::links::{self, Link};
use super::super::reserved::ReservedPort;
use super::super::socket::{RequestError, Socket};
use super::super::{addresses, netns, settings};
use crate::service::{Published, UPLINK};

/// Name of the link on the host.
pub(in crate::kernel) const HOST_END: &str = "networkdb0";

/// Name of the link in the namespace.
pub(in crate::kernel) const NAMESPACE_END: &str = "uplink";

/// Published ports of this host.
#[derive(Debug, Default)]
pub(super) struct Uplink {
    reserved: BTreeMap<Published, ReservedPort>,
    pub(super) rules: Ingress,
}

impl Uplink {
    /// Returns the ports that are forwarded into a namespace. There are none if the link does not end there.
    pub(super) fn read(
        &self,
        host: &mut Socket,
        namespace: &mut OpenNamespace,
    ) -> Result<BTreeSet<Published>, RequestError> {
        if !is_link_intact(host, namespace)? || !are_host_settings_right() {
            return Ok(BTreeSet::new());
        }
        let ports = self.rules.read_ports()?.unwrap_or_default();
        // Ports that this process has not reserved count as missing, so that a restarted process publishes them again.
        let is_reserved = |port: &Published| self.reserved.contains_key(port);
        Ok(ports.into_iter().filter(is_reserved).collect())
    }

    /// Forwards ports of the host into a namespace. Returns the positions and errors of those that failed.
    pub(super) fn publish(
        &mut self,
        host: &mut Socket,
        namespace: &mut OpenNamespace,
        ports: &[Published],
    ) -> Vec<(usize, RequestError)> {
        let mut failures = Vec::new();
        for (at, port) in ports.iter().enumerate() {
            if let Entry::Vacant(entry) = self.reserved.entry(*port) {
                match reserve(*port) {
                    Ok(reserved) => drop(entry.insert(reserved)),
                    Err(error) => failures.push((at, error)),
                }
            }
        }
        let reserved = self.reserved.keys().copied().collect();
        let done = create_link(host, namespace).and_then(|()| self.rules.publish(&reserved));
        if let Err(error) = done {
            return (0..ports.len()).map(|at| (at, error.clone())).collect();
        }
        failures
    }

    /// Stops forwarding ports.
    pub(super) fn withdraw(&mut self, ports: &[Published]) -> Result<(), RequestError> {
        self.rules.withdraw(ports)?;
        self.reserved.retain(|port, _| !ports.contains(port));
        Ok(())
    }

    /// Removes the link and the rules if the link ends in this namespace.
    pub(super) fn clear(
        &mut self,
        host: &mut Socket,
        namespace: &mut OpenNamespace,
    ) -> Result<(), RequestError> {
        if links::get_named(&mut namespace.socket, NAMESPACE_END)?.is_none() {
            return Ok(());
        }
        self.clear_host(host)
    }

    /// Removes the link and the rules.
    pub(super) fn clear_host(&mut self, host: &mut Socket) -> Result<(), RequestError> {
        self.reserved.clear();
        if let Some(link) = links::get_named(host, HOST_END)? {
            host.request(links::remove(link.index))?;
        }
        Ingress::remove()
    }
}

/// Returns true if both ends of the link are up and have their addresses, and the namespace reaches the outside through
/// it.
fn is_link_intact(host: &mut Socket, namespace: &mut OpenNamespace) -> Result<bool, RequestError> {
    let [v4, v6] = [UPLINK.v4.map(IpAddr::from), UPLINK.v6.map(IpAddr::from)];
    let socket = &mut namespace.socket;
    if find_end(host, HOST_END, [v4[0], v6[0]])?.is_none() {
        return Ok(false);
    }
    let Some(inner) = find_end(socket, NAMESPACE_END, [v4[1], v6[1]])? else {
        return Ok(false);
    };
    let mut outside = OUTSIDE.into_iter();
    Ok(outside.all(|ip| {
        // Without a route, the kernel returns an error.
        let link = addresses::outgoing_link(socket, ip).ok().flatten();
        link == Some(inner.index) || (ip.is_ipv6() && !inner.settings.has_ipv6)
    }))
}

/// Returns one end of the link if it is up and has its addresses.
fn find_end(
    socket: &mut Socket,
    name: &str,
    ips: [IpAddr; 2],
) -> Result<Option<Link>, RequestError> {
    let Some(link) = links::get_named(socket, name)?.filter(|link| link.is_up) else {
        return Ok(None);
    };
    let held = addresses::list(socket, Some(link.index))?;
    let mut missing = ips
        .iter()
        .filter(|ip| !held.iter().any(|(_, net)| net.addr() == **ip));
    let is_intact = missing.all(|ip| ip.is_ipv6() && !link.settings.has_ipv6);
    Ok(is_intact.then_some(link))
}

/// Returns the setting that lets packets of the host to its own 127.0.0.1 use the link.
fn localnet() -> String {
    format!("ipv4/conf/{HOST_END}/route_localnet")
}

/// Returns false if the link exists and a setting of the host that it needs has another value.
pub(in crate::kernel) fn are_host_settings_right() -> bool {
    let is_off = || forwarding::is_off(false) && settings::is_restorable("ipv4/ip_forward", "1");
    !settings::exists(&localnet()) || !(settings::is_restorable(&localnet(), "1") || is_off())
}

/// Creates the link, or the missing parts of it.
fn create_link(host: &mut Socket, namespace: &mut OpenNamespace) -> Result<(), RequestError> {
    let inner = links::get_named(&mut namespace.socket, NAMESPACE_END)?;
    let outer = links::get_named(host, HOST_END)?;
    if let (Some(outer), None) = (&outer, &inner) {
        // The link leads to the namespace of another network or to a deleted one.
        host.request(links::remove(outer.index))?;
    }
    if outer.is_none() || inner.is_none() {
        host.request(links::create_veth(
            HOST_END,
            NAMESPACE_END,
            namespace.file().as_fd(),
        ))?;
    }
    let [v4, v6] = [UPLINK.v4.map(IpAddr::from), UPLINK.v6.map(IpAddr::from)];
    configure_end(host, HOST_END, [v4[0], v6[0]])?;
    let inner = configure_end(&mut namespace.socket, NAMESPACE_END, [v4[1], v6[1]])?;
    for gateway in [v4[0], v6[0]] {
        let mut route = addresses::default_route(inner.index, gateway);
        route.ignored_errors = &[Errno::EXIST, Errno::AFNOSUPPORT, Errno::OPNOTSUPP];
        namespace.socket.request(route)?;
    }
    Ok(netns::set_sysctl(&localnet(), "1")?)
}

/// Brings one end of the link up and adds its addresses.
fn configure_end(socket: &mut Socket, name: &str, ips: [IpAddr; 2]) -> Result<Link, RequestError> {
    let found = links::get_named(socket, name)?;
    let link = found
        .ok_or_else(|| RequestError::custom("link was removed externally while it was created"))?;
    socket.request(links::set_up(link.index, Vec::new()))?;
    for ip in ips {
        let prefix = if ip.is_ipv4() { 30 } else { 126 };
        let net =
            IpNet::new(ip, prefix).map_err(|_| RequestError::custom("invalid prefix length"))?;
        let mut add = addresses::add_address(link.index, net);
        add.ignored_errors = &[
            Errno::EXIST,
            Errno::AFNOSUPPORT,
            Errno::OPNOTSUPP,
            Errno::ACCESS,
        ];
        socket.request(add)?;
    }
    Ok(link)
}

/// Reserves a port on all addresses of the host with one version.
fn reserve(published: Published) -> Result<ReservedPort, RequestError> {
    let any: IpAddr = match published.is_v6 {
        false => Ipv4Addr::UNSPECIFIED.into(),
        true => Ipv6Addr::UNSPECIFIED.into(),
    };
    ReservedPort::new(published.protocol, (any, published.port).into())
}
