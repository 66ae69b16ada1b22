//! Connects the host to the namespaces of networks with published ports. A veth pair, the *uplink*, joins the host with
//! each such namespace, and rules forward the ports through the uplink. The ports are also reserved on the host.
//! Otherwise another program could listen on a forwarded port, and would never receive a packet.
//!
//! The rules are in [`firewall::ingress`](crate::kernel::firewall::ingress).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::AsFd as _;

use ipnet::IpNet;
use networkdb::NetworkId;
use rustix::io::Errno;

use crate::kernel::firewall::host::OUTSIDE;
use crate::kernel::firewall::ingress::{Forward, Ingress, are_host_settings_right, localnet};
use crate::kernel::firewall::{can_rewrite_headers, ports};
use crate::kernel::host::reserved::{self, ReservedPort};
use crate::kernel::host::uplink::{NAMESPACE_END, UplinkNumber, list_uplinks};
use crate::kernel::overlay::devices::{NO_IPV6, OpenNamespace};
use crate::kernel::sys::links::{self, Link};
use crate::kernel::sys::socket::{RequestError, Socket};
use crate::kernel::sys::{addresses, netns};
use crate::service::{PortScope, PortScopes, Published};

/// A network with its namespace.
type Place<'a> = (&'a NetworkId, &'a mut OpenNamespace);

/// Published ports of this host.
#[derive(Debug, Default)]
pub(super) struct Uplinks {
    numbers: BTreeMap<NetworkId, UplinkNumber>,
    reserved: BTreeMap<Published, (Forward, Vec<ReservedPort>)>,
    pub(super) scopes: BTreeMap<NetworkId, PortScopes>,
    pub(super) rules: Ingress,
}

impl Uplinks {
    /// Returns the number of a network's uplink, even if an earlier run has created the uplink.
    pub(super) fn number(
        &mut self,
        (network, namespace): Place<'_>,
    ) -> Result<Option<UplinkNumber>, RequestError> {
        if !self.numbers.contains_key(network)
            && let Some(link) = links::get_named(&mut namespace.socket, NAMESPACE_END)?
        {
            let held = addresses::list(&mut namespace.socket, Some(link.index))?;
            let mut held = held.iter().map(|(_, net)| net.addr());
            let found = held.find_map(UplinkNumber::of_inner);
            self.numbers.extend(found.map(|it| (network.clone(), it)));
        }
        Ok(self.numbers.get(network).copied())
    }

    /// Returns the ports that are forwarded into a namespace. Returns no ports if the uplink is not intact.
    pub(super) fn read(
        &mut self,
        host: &mut Socket,
        (network, namespace): Place<'_>,
    ) -> Result<BTreeSet<Published>, RequestError> {
        let Some(number) = self.number((network, namespace))? else {
            return Ok(BTreeSet::new());
        };
        if !is_link_intact(host, namespace, number, self.has_v6(number))?
            || !are_host_settings_right(&number.name())
        {
            return Ok(BTreeSet::new());
        }
        let ports = self.rules.read_ports()?;
        // Ports that this process has not reserved count as missing, so that a restarted process publishes them again.
        let is_held = |port: &Published| {
            let wanted = self
                .scope(network, *port)
                .map(|it| Forward::new(*port, number, &it));
            wanted.is_some_and(|it| ports.get(port) == Some(&it) && self.reserved[port].0 == it)
        };
        Ok(self.ports_of(number).filter(is_held).collect())
    }

    /// Forwards ports of the host into a namespace. Returns the positions and errors of those that failed.
    pub(super) fn publish(
        &mut self,
        host: &mut Socket,
        (network, namespace): Place<'_>,
        ports: &[Published],
    ) -> Vec<(usize, RequestError)> {
        let all = |error: RequestError| (0..ports.len()).map(|at| (at, error.clone())).collect();
        let number = match self.assign(host, (network, namespace)) {
            Ok(number) => number,
            Err(error) => return all(error),
        };
        let mut failures = Vec::new();
        let mut closed = BTreeMap::new();
        for (at, port) in ports.iter().enumerate() {
            let Some(scope) = self.scope(network, *port) else {
                continue;
            };
            let forward = Forward::new(*port, number, &scope);
            if scope.stands_by || scope.takes_over && self.is_elsewhere(*port, number) {
                continue;
            }
            if let Err(error) = self.reserve(*port, &forward, &scope) {
                failures.push((at, error));
                closed.insert(*port, forward);
            }
        }
        if closed.is_empty() && self.ports_of(number).next().is_none() {
            return failures;
        }
        self.pass_subnets(network, number);
        let reserved = self
            .reserved
            .iter()
            .map(|(port, (it, _))| (*port, it.clone()));
        // If a port cannot be reserved, its existing rules stay, unless the port's wanted addresses have changed.
        let is_closed = |port: &_, held: &Forward| {
            held.link == number && closed.get(port).is_some_and(|it| it != held)
        };
        let done = create_link(host, namespace, number, self.has_v6(number)).and_then(|is_new| {
            self.rules
                .publish((reserved.collect(), is_closed), is_new.then_some(number))
        });
        done.map_or_else(all, |()| failures)
    }

    /// Redirects to this network the ports that it takes over from another network. The namespace of this network must
    /// already have the rules for these ports.
    pub(super) fn take_over(
        &mut self,
        host: &mut Socket,
        (network, namespace): Place<'_>,
        ports: &[Published],
    ) -> Result<(), RequestError> {
        let Some(number) = self.numbers.get(network).copied() else {
            return Ok(());
        };
        let taken = ports
            .iter()
            .filter(|it| self.is_elsewhere(**it, number))
            .filter_map(|port| {
                let scope = self.scope(network, *port).filter(|it| it.takes_over)?;
                Some((*port, Forward::new(*port, number, &scope)))
            });
        let taken: BTreeMap<Published, Forward> = taken.collect();
        if taken.is_empty() {
            return Ok(());
        }
        self.pass_subnets(network, number);
        let has_v6 = self.has_v6(number) || taken.keys().any(|it| it.is_v6);
        create_link(host, namespace, number, has_v6)?;
        self.rules.redirect(&taken)?;
        for (port, forward) in taken {
            self.reserved.entry(port).and_modify(|it| it.0 = forward);
        }
        Ok(())
    }

    /// Tells `self.rules` which subnets are behind an uplink.
    fn pass_subnets(&mut self, network: &NetworkId, uplink: UplinkNumber) {
        let subnets = self.scopes.get(network).map(|it| it.subnets.clone());
        *self.rules.subnets.entry(uplink).or_default() = subnets.unwrap_or_default();
    }

    fn is_elsewhere(&self, port: Published, number: UplinkNumber) -> bool {
        self.reserved
            .get(&port)
            .is_some_and(|it| it.0.link != number)
    }

    /// Returns the scope of a port, `None` if it is unknown.
    pub(super) fn scope(&self, network: &NetworkId, port: Published) -> Option<PortScope> {
        let scopes = self.scopes.get(network);
        let defined = scopes.and_then(|it| it.defined.get(&(port.protocol, port.port)));
        defined.cloned().or_else(|| {
            scopes
                .is_none_or(|it| it.opens_others)
                .then(PortScope::default)
        })
    }

    /// Reserves a port on the addresses of `forward`, unless the port is already reserved in that way.
    fn reserve(
        &mut self,
        port: Published,
        forward: &Forward,
        scope: &PortScope,
    ) -> Result<(), RequestError> {
        match self.reserved.get(&port).map(|(it, _)| it) {
            Some(held) if held == forward => return Ok(()),
            Some(held) if held.link != forward.link => {
                let name = port.protocol.name();
                let port = port.port;
                let text = format!("port {port}/{name} is published by another network");
                return Err(RequestError::explained(Errno::ADDRINUSE, &text));
            }
            Some(_) | None => drop(self.reserved.remove(&port)),
        }
        let any = addresses::unspecified(port.is_v6);
        if scope.spared.contains(&any) {
            return Err(reserved::in_use(port.protocol, port.port));
        }
        let addresses = match (scope.is_unreserved, forward.is_on_all()) {
            (true, _) => BTreeSet::new(),
            (false, true) => [any].into(),
            (false, false) => {
                let local = addresses::list(&mut Socket::open()?, None)?.into_iter();
                // Skip link-local addresses, because binding to one requires an interface.
                let is_link_local =
                    |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
                let local = local.map(|(_, net)| net.addr());
                local
                    .filter(|ip| forward.has(*ip) && !is_link_local(ip))
                    .collect()
            }
        };
        let sockets = addresses
            .into_iter()
            .map(|ip| ReservedPort::for_service(port.protocol, (ip, port.port).into()));
        self.reserved
            .insert(port, (forward.clone(), sockets.collect::<Result<_, _>>()?));
        Ok(())
    }

    /// Stops forwarding ports. Removes the uplink when its last port is withdrawn.
    pub(super) fn withdraw(
        &mut self,
        host: &mut Socket,
        (network, namespace): Place<'_>,
        ports: &[Published],
    ) -> Result<(), RequestError> {
        let Some(number) = self.number((network, namespace))? else {
            return Ok(());
        };
        let ports = BTreeSet::from_iter(ports);
        let left = self.rules.withdraw(number, |port| ports.contains(port))?;
        if ports.iter().any(|it| self.is_elsewhere(**it, number)) {
            Ingress::end_former_flows(number)?;
        }
        self.reserved
            .retain(|port, (it, _)| it.link != number || !ports.contains(port));
        match left == 0 && self.ports_of(number).next().is_none() {
            true => self.clear(host, (network, namespace)),
            false => Ok(()),
        }
    }

    /// Removes the link of a network and its ports.
    pub(super) fn clear(
        &mut self,
        host: &mut Socket,
        (network, namespace): Place<'_>,
    ) -> Result<(), RequestError> {
        let Some(number) = self.number((network, namespace))? else {
            return Ok(());
        };
        self.rules.subnets.remove(&number);
        self.rules.withdraw(number, |_| true)?;
        self.reserved.retain(|_, (it, _)| it.link != number);
        links::remove_named(host, &number.name())?;
        self.numbers.remove(network);
        match list_uplinks(host)?.is_empty() {
            true => Ingress::remove(),
            false => Ingress::link_removed(),
        }
    }

    /// Removes all links and the rules.
    pub(super) fn clear_host(&mut self, host: &mut Socket) -> Result<(), RequestError> {
        self.reserved.clear();
        self.numbers.clear();
        for link in list_uplinks(host)? {
            host.request(links::remove(link.index))?;
        }
        Ingress::remove()
    }

    /// Returns the uplink number of a network. A network without a number gets the lowest free number.
    fn assign(
        &mut self,
        host: &mut Socket,
        (network, namespace): Place<'_>,
    ) -> Result<UplinkNumber, RequestError> {
        if let Some(number) = self.number((network, namespace))? {
            return Ok(number);
        }
        // No number was found, so any uplink that still exists has lost its addresses. Remove that uplink.
        links::remove_named(&mut namespace.socket, NAMESPACE_END)?;
        let links = list_uplinks(host)?;
        let existing = links
            .iter()
            .filter_map(|it| UplinkNumber::of_name(&it.name));
        let taken: BTreeSet<_> = existing.chain(self.numbers.values().copied()).collect();
        let free = UplinkNumber::all().find(|number| !taken.contains(number));
        let free = free.ok_or_else(|| RequestError::custom("too many networks publish ports"))?;
        self.numbers.insert(network.clone(), free);
        Ok(free)
    }

    fn ports_of(&self, number: UplinkNumber) -> impl Iterator<Item = Published> {
        let own = self
            .reserved
            .iter()
            .filter(move |(_, it)| it.0.link == number);
        own.map(|(port, _)| *port)
    }

    fn has_v6(&self, number: UplinkNumber) -> bool {
        self.ports_of(number).any(|port| port.is_v6)
    }
}

/// Returns the addresses of both ends of an uplink: first the host's end, then the namespace's end. IPv6 addresses are
/// included only if `has_v6` is true, because they make the host forward IPv6.
fn ends(number: UplinkNumber, has_v6: bool) -> [Vec<IpAddr>; 2] {
    let versions = [false].into_iter().chain(has_v6.then_some(true));
    [0, 1].map(|end| versions.clone().map(|it| number.ends(it)[end]).collect())
}

/// Returns true if both ends of the uplink are up and have their addresses, and the namespace routes external
/// destinations through the uplink.
fn is_link_intact(
    host: &mut Socket,
    namespace: &mut OpenNamespace,
    number: UplinkNumber,
    has_v6: bool,
) -> Result<bool, RequestError> {
    let [outer, inner] = ends(number, has_v6);
    let socket = &mut namespace.socket;
    if find_end(host, &number.name(), &outer)?.is_none() {
        return Ok(false);
    }
    let Some(inner) = find_end(socket, NAMESPACE_END, &inner)? else {
        return Ok(false);
    };
    let has_v6 = has_v6 && inner.settings.has_ipv6;
    let mut outside = OUTSIDE.into_iter().filter(|ip| ip.is_ipv4() || has_v6);
    // Without a route, the kernel returns an error.
    Ok(outside.all(|ip| addresses::outgoing_link(socket, ip).ok().flatten() == Some(inner.index)))
}

/// Returns one end of the link if it is up and has its addresses.
fn find_end(socket: &mut Socket, name: &str, ips: &[IpAddr]) -> Result<Option<Link>, RequestError> {
    let Some(link) = links::get_named(socket, name)?.filter(|link| link.is_up) else {
        return Ok(None);
    };
    let held = addresses::list(socket, Some(link.index))?;
    let mut missing = ips
        .iter()
        .filter(|ip| !held.iter().any(|(_, net)| net.addr() == **ip));
    let is_intact = missing.all(|ip| ip.is_ipv6() && !link.settings.has_ipv6);
    let needs_link_local = link.settings.has_ipv6 && ips.iter().any(IpAddr::is_ipv6);
    let can_resolve = !needs_link_local || addresses::has_link_local(&held);
    Ok((is_intact && can_resolve).then_some(link))
}

/// Creates the uplink, or repairs its missing parts. Returns true if the veth pair was created.
fn create_link(
    host: &mut Socket,
    namespace: &mut OpenNamespace,
    number: UplinkNumber,
    has_v6: bool,
) -> Result<bool, RequestError> {
    let name = number.name();
    let inner = links::get_named(&mut namespace.socket, NAMESPACE_END)?;
    let outer = links::get_named(host, &name)?;
    match (&outer, &inner) {
        // The host's end leads to a deleted namespace.
        (Some(outer), None) => host.request(links::remove(outer.index))?,
        // The host's end was renamed.
        (None, Some(inner)) => namespace.socket.request(links::remove(inner.index))?,
        (Some(_), Some(_)) | (None, None) => {}
    }
    let is_new = outer.is_none() || inner.is_none();
    if is_new {
        let file = namespace.file().as_fd();
        host.request(links::create_veth(&name, NAMESPACE_END, file))?;
    }
    let [outer_ips, inner_ips] = ends(number, has_v6);
    let outer = configure_end(host, &name, &outer_ips)?;
    // A new uplink carries no packet before this filter is set, because the namespace's end is still down.
    if !can_rewrite_headers() {
        ports::guard_uplink(host, outer.index)?;
    }
    if !has_v6 {
        // An address that is left from a withdrawn IPv6 port would keep the host forwarding IPv6.
        let net = with_prefix(number.ends(true)[0]);
        let mut remove = addresses::remove_address(outer.index, net);
        remove.ignored_errors = &[Errno::ADDRNOTAVAIL, Errno::OPNOTSUPP, Errno::NXIO];
        host.request(remove)?;
    }
    let inner = configure_end(&mut namespace.socket, NAMESPACE_END, &inner_ips)?;
    for gateway in outer_ips {
        let mut route = addresses::default_route(inner.index, gateway);
        route.ignored_errors = &[Errno::EXIST, Errno::AFNOSUPPORT, Errno::OPNOTSUPP];
        namespace.socket.request(route)?;
    }
    netns::set_sysctl(&localnet(&name), "1")?;
    Ok(is_new)
}

fn with_prefix(ip: IpAddr) -> IpNet {
    IpNet::new_assert(ip, if ip.is_ipv4() { 30 } else { 126 })
}

/// Brings one end of the link up and adds its addresses.
fn configure_end(socket: &mut Socket, name: &str, ips: &[IpAddr]) -> Result<Link, RequestError> {
    let found = links::get_named(socket, name)?;
    let link = found
        .ok_or_else(|| RequestError::custom("link was removed externally while it was created"))?;
    socket.request(links::set_up(link.index, Vec::new()))?;
    let lacks_link_local = ips.iter().any(IpAddr::is_ipv6)
        && !addresses::has_link_local(&addresses::list(socket, Some(link.index))?);
    let link_local = link.link_local_address().filter(|_| lacks_link_local);
    for net in ips.iter().copied().map(with_prefix).chain(link_local) {
        let add = addresses::add_address(link.index, net);
        socket.request(add.ignoring(NO_IPV6))?;
    }
    Ok(link)
}
