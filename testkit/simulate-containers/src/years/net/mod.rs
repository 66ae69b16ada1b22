//! The network between the machines: servers with public addresses, homes behind routers, and name servers.

mod router;
mod wireguard;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use ipnet::IpNet;
use libnetwork::hosts::membership::address::{HostView, Interfaces, Local};
use networkdb::BoxError;
use networkdb::internal::test::{Arrival, Fabric, NameAnswer, Packet};
use parking_lot::Mutex;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::sync::Notify;

use self::router::{Flow, Router};
pub(super) use self::router::{Model, Translation};
pub(super) use self::wireguard::WireGuard;

/// The ports of an agent.
pub(super) const GOSSIP_PORT: u16 = 7_946;
pub(super) const WIREGUARD_PORT: u16 = 4_788;

/// MTU of all interfaces.
const MTU: usize = 1_500;

/// Time that the line of a home takes.
const LINE_DELAY: Duration = Duration::from_millis(8);

/// The behaviour of a machine's name server.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Resolver {
    Prompt,
    Late,
    /// It answers with an address that no machine has.
    Outdated,
    Silent,
}

/// The network. Each machine is named by its address in the [`Cluster`](networkdb::test::Cluster).
#[derive(Debug)]
pub(super) struct Net(Mutex<State>);

#[derive(Debug)]
struct State {
    rng: StdRng,
    hosts: BTreeMap<IpAddr, Host>,
    routers: Vec<Router>,
    /// Number of the addresses that were given out.
    addresses: u32,
    /// Two machines between which no packet passes.
    broken: Option<[IpAddr; 2]>,
}

#[derive(Debug)]
struct Host {
    address: IpAddr,
    /// Position of its router; `None` for a server.
    home: Option<usize>,
    /// It is a server, and has that router for a while.
    has_obstacle: bool,
    /// Its router forwards ports to it.
    is_forwarded: bool,
    is_on: bool,
    /// It is on the smaller side of the partition.
    is_cut_off: bool,
    resolver: Resolver,
    device: wireguard::Kernel,
    moved: Arc<Notify>,
}

/// The interface of a machine.
#[derive(Debug)]
pub(super) struct Interface {
    pub net: Arc<Net>,
    pub host: IpAddr,
}

impl Net {
    pub(super) fn new(seed: u64, homes: &[Model]) -> Self {
        let mut state = State {
            rng: StdRng::seed_from_u64(seed),
            hosts: BTreeMap::new(),
            routers: Vec::new(),
            addresses: 0,
            broken: None,
        };
        for model in homes {
            let router = Router::new(*model, state.public_address());
            state.routers.push(router);
        }
        Self(Mutex::new(state))
    }

    /// Adds a machine that is off.
    pub(super) fn add(&self, host: IpAddr, home: Option<usize>, is_cut_off: bool) {
        let mut state = self.0.lock();
        let is_first = state.hosts.values().all(|it| it.home != home);
        let new = Host {
            address: state.new_address(home),
            is_forwarded: is_first && home.is_some_and(|it| state.routers[it].model.forwards),
            home,
            has_obstacle: false,
            is_on: false,
            is_cut_off,
            resolver: Resolver::Prompt,
            device: wireguard::Kernel::default(),
            moved: Arc::default(),
        };
        state.hosts.insert(host, new);
    }

    /// Turns a machine on, or off. Its kernel then loses the WireGuard device.
    pub(super) fn set_power(&self, host: IpAddr, is_on: bool) {
        let mut state = self.0.lock();
        let host = state.host(host);
        host.is_on = is_on;
        if !is_on {
            host.device = wireguard::Kernel::default();
        }
    }

    pub(super) fn set_cut_off(&self, host: IpAddr, is_cut_off: bool) {
        self.0.lock().host(host).is_cut_off = is_cut_off;
    }

    pub(super) fn set_resolver(&self, host: IpAddr, resolver: Resolver) {
        self.0.lock().host(host).resolver = resolver;
    }

    /// Gives a machine another address, and returns it.
    pub(super) fn move_host(&self, host: IpAddr) -> IpAddr {
        let mut state = self.0.lock();
        let known = state.host(host);
        let home = known.home.filter(|_| !known.has_obstacle);
        let address = state.new_address(home);
        state.host(host).address = address;
        state.host(host).moved.notify_one();
        if let Some(home) = home.filter(|_| state.host(host).is_forwarded) {
            // Its operator changes the rule, which ends all flows.
            state.routers[home] =
                Router::new(state.routers[home].model, state.routers[home].public);
        }
        address
    }

    /// Gives a server a router of its own, at which it keeps its address, or removes that. Returns whether it has one, unless it is in a home.
    pub(super) fn toggle_obstacle(&self, host: IpAddr, translation: Translation) -> Option<bool> {
        let mut state = self.0.lock();
        let model = Model {
            translation,
            forwards: false,
            has_hairpin: false,
            mtu: MTU,
        };
        let (router, position) = (
            Router::new(model, state.public_address()),
            state.routers.len(),
        );
        state.routers.push(router);
        let host = Some(state.host(host)).filter(|it| it.home.is_none() || it.has_obstacle)?;
        host.has_obstacle = !host.has_obstacle;
        host.home = host.has_obstacle.then_some(position);
        Some(host.has_obstacle)
    }

    pub(super) fn break_link(&self, hosts: [IpAddr; 2]) {
        self.0.lock().broken = Some(hosts);
    }

    pub(super) fn is_broken(&self, one: IpAddr, other: IpAddr) -> bool {
        self.0.lock().is_broken(one, other)
    }

    pub(super) fn mend_link(&self) {
        self.0.lock().broken = None;
    }

    /// Restarts a router, which forgets its flows. Returns its public address.
    pub(super) fn restart_router(&self, home: usize, with_new_address: bool) -> IpAddr {
        let mut state = self.0.lock();
        let public = match with_new_address {
            true => state.public_address(),
            false => state.routers[home].public,
        };
        state.routers[home] = Router::new(state.routers[home].model, public);
        public
    }

    pub(super) fn address(&self, host: IpAddr) -> IpAddr {
        self.0.lock().host(host).address
    }

    /// Returns the source that the packets of a machine have outside of its LAN.
    pub(super) fn outer_address(&self, host: IpAddr) -> IpAddr {
        let state = self.0.lock();
        let host = &state.hosts[&host];
        let router = host.home.map(|it| &state.routers[it]);
        router
            .filter(|it| it.model.translation != Translation::None)
            .map_or(host.address, |it| it.public)
    }

    /// Returns the position of a machine's router.
    pub(super) fn home(&self, host: IpAddr) -> Option<usize> {
        self.0.lock().host(host).home
    }

    pub(super) fn is_forwarded(&self, host: IpAddr) -> bool {
        self.0.lock().host(host).is_forwarded
    }

    pub(super) fn share_a_home(&self, one: IpAddr, other: IpAddr) -> bool {
        let state = self.0.lock();
        state.hosts[&one].home.is_some() && state.hosts[&one].home == state.hosts[&other].home
    }

    /// Returns true if other sites can connect to a machine.
    pub(super) fn is_reachable(&self, host: IpAddr) -> bool {
        let host = &self.0.lock().hosts[&host];
        host.home.is_none() || host.is_forwarded
    }

    /// Returns the address at which one machine can connect to another, if there is any.
    pub(super) fn way(&self, from: IpAddr, to: IpAddr) -> Option<IpAddr> {
        if self.is_broken(from, to) {
            return None;
        }
        match self.share_a_home(from, to) {
            true => Some(self.address(to)),
            false => self.is_reachable(to).then(|| self.outer_address(to)),
        }
    }

    /// Returns the address that DNS has for a name.
    pub(super) fn address_of_name(&self, name: &str) -> Option<IpAddr> {
        let host = self
            .0
            .lock()
            .hosts
            .keys()
            .copied()
            .find(|it| name_of(*it) == name)?;
        Some(self.outer_address(host))
    }
}

/// Returns the name of a machine in DNS.
pub(super) fn name_of(host: IpAddr) -> String {
    format!("host-{}.example", host.to_string().replace('.', "-"))
}

impl State {
    fn host(&mut self, host: IpAddr) -> &mut Host {
        self.hosts.get_mut(&host).expect("the machine was added")
    }

    fn is_broken(&self, one: IpAddr, other: IpAddr) -> bool {
        self.broken
            .is_some_and(|it| it == [one, other] || it == [other, one])
    }

    fn public_address(&mut self) -> IpAddr {
        self.addresses += 1;
        // The range for benchmarks (RFC 2544), with a /24 for each.
        Ipv4Addr::from_bits(Ipv4Addr::new(198, 18, 0, 1).to_bits() + (self.addresses << 8)).into()
    }

    /// Returns an address that the machines of a home, or the servers, have never had. All homes have the same subnet.
    fn new_address(&mut self, home: Option<usize>) -> IpAddr {
        match home.map(|it| &mut self.routers[it]) {
            Some(router) if router.model.translation != Translation::None => {
                let hosts = self.hosts.values().filter(|it| it.home == home);
                let highest = hosts.map(|it| it.address).max();
                let mut lan = "192.168.1.0/24"
                    .parse::<IpNet>()
                    .expect("a subnet")
                    .hosts()
                    .skip(9);
                lan.find(|it| Some(*it) > highest)
                    .expect("a home has few machines")
            }
            Some(_) | None => self.public_address(),
        }
    }

    fn find(&self, is_wanted: impl Fn(&Host) -> bool) -> Option<IpAddr> {
        self.hosts
            .iter()
            .find(|(_, it)| is_wanted(it))
            .map(|(id, _)| *id)
    }

    /// Carries a packet outside of the tunnels.
    fn deliver(&mut self, packet: &Packet) -> Option<Arrival> {
        let sender = self.hosts.get(&packet.host).filter(|it| it.is_on)?;
        let (home, is_cut_off) = (sender.home, sender.is_cut_off);
        let mut arrival = Arrival {
            at: packet.to,
            from: (sender.address, packet.source_port).into(),
            delay: Duration::ZERO,
        };
        let neighbour = self.find(|it| it.home == home && it.address == packet.to.ip());
        let receiver = neighbour.or_else(|| self.cross_routers(packet, home, &mut arrival))?;
        arrival.at.set_ip(receiver);
        let (is_broken, receiver) = (
            self.is_broken(packet.host, receiver),
            &self.hosts[&receiver],
        );
        (receiver.is_on && !is_broken && receiver.is_cut_off == is_cut_off).then_some(arrival)
    }

    /// Takes a packet out of its sender's home and into another one, as far as there are any. Returns its receiver.
    fn cross_routers(
        &mut self,
        packet: &Packet,
        home: Option<usize>,
        arrival: &mut Arrival,
    ) -> Option<IpAddr> {
        let (is_tcp, to, size) = (packet.is_stream, packet.to, size(packet, MTU));
        if let Some(router) = home.map(|it| &mut self.routers[it]) {
            let is_hairpin = to.ip() == router.public;
            if size > router.model.mtu || is_hairpin && !router.model.has_hairpin {
                return None;
            }
            let flow = Flow {
                is_tcp,
                local: arrival.from,
                remote: to,
            };
            arrival.from = router.leave(flow, &mut self.rng, now());
            arrival.delay += LINE_DELAY;
        }
        let is_public = |it: &Host| {
            it.home
                .is_none_or(|it| self.routers[it].model.translation == Translation::None)
        };
        let direct = self.find(|it| it.address == to.ip() && is_public(it));
        let home = match direct.map(|it| self.hosts[&it].home) {
            Some(None) => return direct,
            Some(Some(home)) => home,
            None => self.routers.iter().position(|it| it.public == to.ip())?,
        };
        let server = self.find(|it| it.home == Some(home) && it.is_forwarded);
        let server = server.filter(|_| [GOSSIP_PORT, WIREGUARD_PORT].contains(&to.port()));
        let server = server.map(|it| self.hosts[&it].address);
        let flow = Flow {
            is_tcp,
            local: to,
            remote: arrival.from,
        };
        let router = Some(&mut self.routers[home]).filter(|it| size <= it.model.mtu)?;
        arrival.at = router.enter(flow, server, now())?;
        arrival.delay += LINE_DELAY;
        self.find(|it| it.home == Some(home) && it.address == arrival.at.ip())
    }
}

impl Net {
    /// Returns the homes whose routers give a forwarded port to another host, which has used it before it had an inner address.
    pub(super) fn misleading_routers(&self) -> Vec<usize> {
        let state = self.0.lock();
        let servers = state.hosts.values().filter(|it| it.is_forwarded);
        let misleads = |server: &Host| {
            let ports = [GOSSIP_PORT, WIREGUARD_PORT];
            server
                .home
                .filter(|it| state.routers[*it].misleads(&ports, server.address, now()))
        };
        servers.filter_map(misleads).collect()
    }
}

impl Fabric for Net {
    fn is_tunnelled(&self, host: IpAddr, to: IpAddr) -> bool {
        self.0.lock().host(host).device.carries_gossip(to)
    }

    fn send(&self, packet: &Packet) -> Option<Arrival> {
        match packet.is_tunnelled {
            true => self.0.lock().deliver_inside(packet),
            false => self.0.lock().deliver(packet),
        }
    }

    fn look_up(&self, host: IpAddr, name: &str) -> NameAnswer {
        let right = self.address_of_name(name);
        let (millis, address) = match self.0.lock().hosts[&host].resolver {
            Resolver::Prompt => (5, right),
            Resolver::Late => (3_000, right),
            Resolver::Outdated => (5, Some([198, 18, 0, 1].into())),
            Resolver::Silent => (10_000, None),
        };
        let delay = Duration::from_millis(millis);
        NameAnswer { delay, address }
    }
}

#[async_trait]
impl Interfaces for Interface {
    fn read(&self, members: &[IpAddr]) -> Result<HostView, BoxError> {
        let own = self.net.address(self.host);
        let local = Local {
            net: IpNet::new(own, 24)?,
            interface: "eth0".to_owned(),
            is_primary: true,
            has_default_route: true,
        };
        let others = members.iter().filter(|it| **it != own);
        Ok(HostView {
            addresses: vec![local],
            routes: others.map(|it| (*it, own)).collect(),
            default_sources: vec![own],
        })
    }

    fn look_up(&self, name: &str) -> Vec<IpAddr> {
        Vec::from_iter(self.net.address_of_name(name))
    }

    async fn changed(&self) {
        let moved = Arc::clone(&self.net.0.lock().host(self.host).moved);
        moved.notified().await;
    }
}

/// Returns the bytes of a packet with its headers, at an interface with an MTU.
fn size(packet: &Packet, mtu: usize) -> usize {
    mtu.min(packet.bytes + if packet.is_stream { 52 } else { 28 })
}

fn now() -> Instant {
    crate::agent::now().into_std()
}

/// Returns the packet in which a host sends some bytes of WireGuard.
fn outer_packet((host, source_port): (IpAddr, u16), to: SocketAddr, bytes: usize) -> Packet {
    Packet {
        host,
        source_port,
        to,
        is_stream: false,
        is_tunnelled: false,
        bytes,
    }
}
