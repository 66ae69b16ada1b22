//! The WireGuard devices of the machines. They choose their paths with the code of the agent.
//!
//! A packet passes only between two devices that have each other as peers and have made a handshake. A device sends to the source of its
//! peer's last packet. It outlasts its agent, and then still answers pings and relays packets.

use std::collections::BTreeMap;
use std::future::pending;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use libnetwork::hosts::membership::Device;
use networkdb::internal::test::{Arrival, Packet};
use overlay_sync::kernel::wireguard::{self, Config, Implementation, PublicKey, WireGuardError};
use overlay_sync::relay::paths::{Path, Paths, Route};
use overlay_sync::relay::{self, Number, Topology};
use rand::RngExt as _;
use tokio::sync::{Notify, watch};
use tokio::time::sleep_until;

use super::{MTU, Net, State, now, outer_packet, size};

/// Times of WireGuard: between two handshakes, without an answer before a new one, and the age at which a session is renewed.
const HANDSHAKE_PAUSE: Duration = Duration::from_secs(5);
const UNANSWERED_MAX: Duration = Duration::from_secs(15);
const SESSION_MAX: Duration = Duration::from_secs(120);

/// Bytes that WireGuard adds to a packet, and those of a handshake or a ping.
const OVERHEAD: usize = 32;
const SMALL: usize = 148;

/// The state that the kernel of a machine has.
#[derive(Debug, Default)]
pub(super) struct Kernel {
    config: Option<Arc<Config>>,
    peers: BTreeMap<PublicKey, Peer>,
    /// The alias by which each relayed peer is reached.
    aliases: BTreeMap<IpAddr, IpAddr>,
    /// The state of the agent, while it runs and has paths to choose.
    paths: Option<Paths>,
    /// The paths may need a ping earlier than they have said.
    due: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Peer {
    endpoint: Option<SocketAddr>,
    /// The current session and the one before it.
    sessions: [Option<u64>; 2],
    /// Time of the last handshake that this device has begun or answered.
    greeted: Option<Instant>,
    /// Time of the first packet that this device has sent since it last heard the peer.
    unanswered_since: Option<Instant>,
}

/// A packet inside the tunnels of its receiver.
struct Received {
    host: IpAddr,
    /// The tunnel address of its sender, or the alias of that.
    source: IpAddr,
    delay: Duration,
}

/// The device of a machine, as one run of its agent has it.
#[derive(Debug)]
pub(in crate::years) struct WireGuard {
    net: Arc<Net>,
    host: IpAddr,
    paths: watch::Sender<BTreeMap<IpAddr, Path>>,
    observed: watch::Sender<BTreeMap<IpAddr, SocketAddr>>,
}

impl Kernel {
    pub(super) fn carries_gossip(&self, to: IpAddr) -> bool {
        self.paths.as_ref().is_some_and(|it| it.carries_gossip(to))
    }

    fn doubt(&mut self, peer: IpAddr) {
        if let Some(paths) = &mut self.paths {
            paths.doubt(peer, now());
            self.due.notify_one();
        }
    }

    fn topology(&self) -> Option<&Topology> {
        self.config
            .as_ref()?
            .topology
            .as_ref()
            .filter(|it| it.has_choices())
    }

    /// Returns the tunnel address of the peer with a number.
    fn numbered(&self, number: Number) -> Option<IpAddr> {
        Some(self.topology()?.numbered().find(|it| it.1 == number)?.0)
    }

    /// Makes the peers and the aliases follow the configuration and the paths.
    fn apply(&mut self, config: &Config) {
        let tries = self
            .paths
            .as_mut()
            .map(Paths::take_endpoints)
            .unwrap_or_default();
        self.peers.retain(|key, _| config.peers.contains_key(key));
        for (key, tunnel) in &config.peers {
            let peer = self.peers.entry(*key).or_default();
            peer.endpoint =
                config.endpoint(*tunnel, tries.get(&tunnel.ip()).copied().or(peer.endpoint));
        }
        let relayed = self.paths.iter().flat_map(|paths| {
            paths.iter().filter_map(|(peer, path)| match path.route {
                Route::Via(relay) => Some((peer, paths.topology().alias(peer, relay)?)),
                Route::Direct => None,
            })
        });
        self.aliases = relayed.collect();
    }
}

impl Net {
    /// Returns true if packets pass between two machines inside the tunnels, in both directions. Reports a loss as the data path does.
    pub(in crate::years) fn has_tunnel(&self, one: IpAddr, other: IpAddr) -> bool {
        let mut state = self.0.lock();
        [(one, other), (other, one)].map(|(from, to)| {
            let config = state.host(to).device.config.as_ref();
            let Some(address) = config.map(|it| it.local.ip()) else {
                return false;
            };
            let has_passed = state
                .route(from, address, SMALL)
                .is_some_and(|it| it.host == to);
            if !has_passed {
                state.host(from).device.doubt(address);
            }
            has_passed
        }) == [true; 2]
    }
}

impl State {
    /// Carries a packet of gossip inside the tunnels.
    pub(super) fn deliver_inside(&mut self, packet: &Packet) -> Option<Arrival> {
        let mtu = relay::inner_mtu(MTU.try_into().ok()?) as usize;
        let received = self.route(packet.host, packet.to.ip(), size(packet, mtu))?;
        // Its agent has sockets there only while it has paths.
        self.host(received.host).device.paths.as_ref()?;
        Some(Arrival {
            at: (received.host, packet.to.port()).into(),
            from: (received.source, packet.source_port).into(),
            delay: received.delay,
        })
    }

    /// Carries a packet on the chosen path. Both ends translate between tunnel addresses and aliases.
    fn route(&mut self, host: IpAddr, to: IpAddr, bytes: usize) -> Option<Received> {
        let alias = self.host(host).device.aliases.get(&to).copied();
        let mut received = self.carry(host, alias.unwrap_or(to), bytes)?;
        if let Some((_, sender)) = Number::in_alias(received.source) {
            let device = &self.host(received.host).device;
            received.source = device.numbered(sender)?;
            device
                .topology()
                .filter(|it| it.may_relay(&it.peers[&received.source]))?;
        }
        Some(received)
    }

    /// Carries a packet to a tunnel address, or to an alias.
    fn carry(&mut self, host: IpAddr, to: IpAddr, bytes: usize) -> Option<Received> {
        let Some((relay, target)) = Number::in_alias(to) else {
            return self.hop(host, to, bytes);
        };
        let address = self.host(host).device.numbered(relay)?;
        let first = self.hop(host, address, bytes)?;
        let device = &self.host(first.host).device;
        let topology = device
            .topology()
            .filter(|it| it.own.number == Some(relay))?;
        let source = topology
            .peers
            .get(&first.source)?
            .number?
            .alias(relay, first.source);
        let target = device.numbered(target)?;
        let second = self.hop(first.host, target, bytes)?;
        let device = &self.host(second.host).device;
        let is_allowed = device.topology()?.own.number.is_some()
            && device.numbered(relay) == Some(second.source);
        is_allowed.then_some(Received {
            host: second.host,
            source,
            delay: first.delay + second.delay,
        })
    }

    /// Carries a packet to a peer.
    fn hop(&mut self, host: IpAddr, to: IpAddr, bytes: usize) -> Option<Received> {
        let (config, now) = (self.host(host).device.config.clone()?, now());
        let (own, key) = (
            config.key.public(),
            *config.peers.iter().find(|it| it.1.ip() == to)?.0,
        );
        let peer = self.peer(host, &key)?;
        let is_older = |time: Option<Instant>, age| time.is_some_and(|it| now >= it + age);
        let needs_session = peer.sessions[0].is_none()
            || is_older(peer.unanswered_since, UNANSWERED_MAX)
            || is_older(peer.greeted, SESSION_MAX);
        if needs_session && (peer.greeted.is_none() || is_older(peer.greeted, HANDSHAKE_PAUSE)) {
            peer.greeted = Some(now);
            self.shake_hands(host, &own, &key);
        }
        let peer = self.peer(host, &key)?;
        peer.unanswered_since.get_or_insert(now);
        let (session, endpoint) = (peer.sessions[0]?, peer.endpoint?);
        let arrival = self.send(host, endpoint, bytes + OVERHEAD)?;
        let receiver = arrival.at.ip();
        let sender = self
            .peer(receiver, &own)
            .filter(|it| it.sessions.contains(&Some(session)))?;
        (sender.endpoint, sender.unanswered_since) = (Some(arrival.from), None);
        let (theirs, source) = (
            self.host(receiver).device.config.as_ref()?,
            config.local.ip(),
        );
        let is_allowed = theirs.local.ip() == to && theirs.peers[&own].ip() == source;
        is_allowed.then_some(Received {
            host: receiver,
            source,
            delay: arrival.delay,
        })
    }

    /// Carries some bytes from the port of one device to that of another.
    fn send(&mut self, host: IpAddr, to: SocketAddr, bytes: usize) -> Option<Arrival> {
        let port =
            |state: &mut Self, host| Some(state.host(host).device.config.as_ref()?.local.port());
        let source = (host, port(self, host)?);
        let arrival = self.deliver(&outer_packet(source, to, bytes))?;
        (port(self, arrival.at.ip())? == arrival.at.port()).then_some(arrival)
    }

    fn shake_hands(&mut self, host: IpAddr, own: &PublicKey, key: &PublicKey) -> Option<()> {
        let endpoint = self.peer(host, key)?.endpoint?;
        let request = self.send(host, endpoint, SMALL)?;
        let other = request.at.ip();
        self.host(other)
            .device
            .config
            .as_ref()
            .filter(|it| it.key.public() == *key)?;
        self.peer(other, own)?.endpoint = Some(request.from);
        let response = self
            .send(other, request.from, SMALL)
            .filter(|it| it.at.ip() == host)?;
        self.peer(host, key)?.endpoint = Some(response.from);
        let session = self.rng.random();
        for (end, key) in [(host, key), (other, own)] {
            let peer = self.peer(end, key)?;
            peer.sessions = [Some(session), peer.sessions[0]];
            (peer.greeted, peer.unanswered_since) = (Some(now()), None);
        }
        Some(())
    }

    fn peer(&mut self, host: IpAddr, key: &PublicKey) -> Option<&mut Peer> {
        self.host(host).device.peers.get_mut(key)
    }

    fn ping(&mut self, host: IpAddr, to: IpAddr) -> Option<()> {
        let (request, sent) = (self.carry(host, to, SMALL)?, now());
        let other = &mut self.host(request.host).device;
        if let Some(paths) = &mut other.paths {
            paths.pinged_from(request.source, sent);
            other.due.notify_one();
        }
        let reply = self
            .carry(request.host, request.source, SMALL)
            .filter(|it| it.host == host)?;
        let paths = self.host(host).device.paths.as_mut()?;
        paths.answered(reply.source, sent, sent + request.delay + reply.delay);
        Some(())
    }
}

impl WireGuard {
    pub(in crate::years) fn new(net: &Arc<Net>, host: IpAddr) -> Self {
        net.0.lock().host(host).device.paths = None;
        Self {
            net: Arc::clone(net),
            host,
            paths: watch::Sender::default(),
            observed: watch::Sender::default(),
        }
    }

    /// Has the paths test the one to a peer.
    pub(in crate::years) fn doubt(&self, peer: IpAddr) {
        self.net.0.lock().host(self.host).device.doubt(peer);
    }

    /// Returns true if a probe of the data path reaches a tunnel address, and its answer returns.
    pub(in crate::years) fn probe(&self, to: IpAddr) -> bool {
        let mut state = self.net.0.lock();
        let request = state.route(self.host, to, SMALL);
        let reply = request.and_then(|it| state.route(it.host, it.source, SMALL));
        reply.is_some_and(|it| it.host == self.host)
    }

    /// Returns what the kernel reports. The wall clock shows `unix`.
    pub(in crate::years) fn state(&self, unix: Duration) -> wireguard::State {
        let mut net = self.net.0.lock();
        let (device, mut state) = (&net.host(self.host).device, wireguard::State::default());
        let Some(config) = &device.config else {
            return state;
        };
        state.device = Some(Ok(Implementation::Kernel));
        for (key, tunnel) in &config.peers {
            let (peer, known) = (
                state.peers.entry(tunnel.ip()).or_default(),
                &device.peers[key],
            );
            (peer.port, peer.endpoint) = (tunnel.port(), known.endpoint);
            peer.handshake = known.sessions[0]
                .and(known.greeted)
                .map(|at| unix - (now() - at));
        }
        state
    }

    /// Sends the pings, as the agent does.
    pub(in crate::years) async fn keep_paths(&self) {
        let due = Arc::clone(&self.net.0.lock().host(self.host).device.due);
        loop {
            let deadline = self.send_pings();
            let timer = async {
                match deadline {
                    Some(at) => sleep_until(at.into()).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                () = due.notified() => {}
                () = timer => {}
            }
        }
    }

    /// Sends the pings that are due, publishes the paths, and returns the time of the next ping.
    fn send_pings(&self) -> Option<Instant> {
        let mut state = self.net.0.lock();
        let pings = state
            .host(self.host)
            .device
            .paths
            .as_mut()
            .map(|it| it.poll(now()));
        for to in pings.into_iter().flatten() {
            state.ping(self.host, to);
        }
        let device = &mut state.host(self.host).device;
        let config = device.config.clone()?;
        if device.paths.as_mut().is_some_and(Paths::take_changed) {
            device.apply(&config);
        }
        let paths = device.paths.as_ref();
        let observed = config
            .peers
            .iter()
            .filter(|(_, at)| paths.is_some_and(|it| it.observes(at.ip())));
        let observed =
            observed.filter_map(|(key, at)| Some((at.ip(), device.peers[key].endpoint?)));
        replace(&self.observed, observed.collect());
        replace(
            &self.paths,
            paths.into_iter().flat_map(Paths::iter).collect(),
        );
        paths?.deadline(now())
    }
}

impl Device for WireGuard {
    fn configure(&self, config: Result<Config, WireGuardError>) {
        let mut state = self.net.0.lock();
        let (host, Ok(config)) = (state.host(self.host), config) else {
            return;
        };
        let device = &mut host.device;
        if !config.is_needed {
            // An agent removes an unused device after a while. That matters if the device has the key of another host.
            if device.config.take_if(|it| it.key != config.key).is_some() {
                device.peers.clear();
            }
            device.paths = None;
            return device.due.notify_one();
        }
        let config = Arc::new(config);
        if device
            .config
            .replace(Arc::clone(&config))
            .is_some_and(|it| it.key != config.key)
        {
            device.peers.clear();
        }
        device.paths = device.topology().cloned().map(|topology| {
            let new = || Paths::new(topology.clone(), &device.aliases, now());
            let mut paths = device.paths.take().unwrap_or_else(new);
            paths.set_topology(topology, now());
            paths
        });
        device.apply(&config);
        device.due.notify_one();
    }

    fn paths(&self) -> watch::Receiver<BTreeMap<IpAddr, Path>> {
        self.paths.subscribe()
    }

    fn observed(&self) -> watch::Receiver<BTreeMap<IpAddr, SocketAddr>> {
        self.observed.subscribe()
    }

    fn has_peer(&self, peer: IpAddr) -> bool {
        let mut state = self.net.0.lock();
        let config = state.host(self.host).device.config.as_ref();
        config.is_some_and(|it| it.peers.values().any(|it| it.ip() == peer))
    }

    fn errors(&self) -> Vec<String> {
        Vec::new()
    }
}

fn replace<T: PartialEq>(watched: &watch::Sender<T>, new: T) {
    watched.send_if_modified(|held| std::mem::replace(held, new) != *held);
}
