//! Chooses the path to each peer: directly, or through a relay. Uses no clock and no sockets.
//!
//! A ping to a peer's address tests the direct path. A ping to an alias (an address for "this peer via that relay")
//! tests the relayed path. The peer's kernel answers on the same path, even while its agent is stopped. After two lost
//! pings a path is *broken*: some relays are pinged too, and the traffic moves to the first path that answers.
//!
//! A *doubt* is a sign that a path may have failed, such as a lost packet. Two hosts without inner addresses (that is,
//! not behind a NAT) ping each other only while the direct path is in doubt.
//!
//! In a large cluster, a working path is pinged less often, so that a host handles no more pings than in a cluster of
//! ten. The tunnel probes then watch the paths that carry traffic, and a lost probe raises a doubt. Paths to relays in
//! use keep the full rate. The module `patience` limits the search for a relay in such a cluster.

mod patience;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use self::patience::Patience;
use super::{Number, Site, Topology};

/// Interval between two pings of a path.
const PERIOD: Duration = Duration::from_secs(1);
/// Longest interval between two pings of a peer that is down.
const PERIOD_MAX: Duration = Duration::from_secs(10);

/// Number of peers whose working paths are pinged at the full rate.
const PEERS_PER_PERIOD: usize = 9;

/// A ping is lost after one and a half round trips plus this time.
const SLACK: Duration = Duration::from_millis(100);

/// Round trip that is assumed before the first answer.
const FIRST_ROUND_TRIP: Duration = Duration::from_millis(150);

/// Age above which an answer is ignored. Its ping has waited for a handshake, so the answer is outdated.
const ANSWER_AGE_MAX: Duration = Duration::from_secs(3);

/// Lost pings in a row after which a path is broken.
const LOSSES_MAX: u32 = 2;

/// Answers in a row after which the direct path replaces a relay that works.
const ANSWERS_MIN: u32 = 2;

/// Relays that are tried at once.
const RELAYS_MAX: usize = 3;

/// Time for which the direct path is pinged after a doubt.
const DOUBT_TIME: Duration = Duration::from_secs(3);

/// Time for which an endpoint is tried. WireGuard repeats a handshake after 5 s.
const ENDPOINT_TIME: Duration = Duration::from_secs(6);

/// Delay between a break and the first try of another endpoint, so that the peer's packets can correct the endpoint.
const ROAMING_TIME: Duration = Duration::from_secs(2);

/// The route of the packets to a peer.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Route {
    /// The packets go directly to the peer.
    #[default]
    Direct,
    /// The host with this tunnel address relays the packets.
    Via(IpAddr),
}

/// The path to a peer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Path {
    /// The route that the traffic takes.
    pub route: Route,
    /// `Some(false)` if the route is broken, otherwise `Some(true)`. `None` before the first result.
    pub works: Option<bool>,
}

/// The paths of this host.
#[derive(Debug)]
pub struct Paths {
    topology: Topology,
    links: BTreeMap<IpAddr, Link>,
    /// New endpoints of peers, each of which must be set on the WireGuard device once.
    endpoints: BTreeMap<IpAddr, SocketAddr>,
    has_changed: bool,
    /// Time at which all peers were last pinged because this host may have another endpoint.
    announced: Option<Instant>,
    patience: Patience,
}

/// State of the path to one peer.
#[derive(Debug)]
struct Link {
    route: Route,
    has_answered: bool,
    /// The peer is the relay of another path.
    is_relay: bool,
    /// Pings of the route in a row without an answer.
    losses: u32,
    /// Direct pings in a row with an answer, while the route has a relay.
    direct_answers: u32,
    is_direct_pending: bool,
    /// The last two round trips of the route.
    round_trips: [Duration; 2],
    /// Time of the ping of the route that awaits its answer.
    pending: Option<Instant>,
    last_ping: Option<Instant>,
    /// Time at which the route broke. Answers to earlier pings through other relays do not count.
    broken_at: Instant,
    /// Time until which the route is in doubt.
    doubted_until: Instant,
    /// Time until which the route is in doubt because the peer has pinged this host through a relay.
    called_until: Instant,
    /// Number of ping rounds since the last packet from the peer.
    unheard: u32,
    /// Position of the next relays to try.
    next_relay: usize,
    /// Number of endpoints that were tried, and the time at which the next one may be tried.
    next_endpoint: (usize, Instant),
}

impl Path {
    /// Returns true if gossip between two hosts without inner addresses takes this path through the tunnel, instead of
    /// the host's network. `is_hidden` means that one of the hosts is not reachable at its own address.
    #[must_use]
    pub fn carries_gossip(self, is_hidden: bool) -> bool {
        (is_hidden || self.route != Route::Direct) && self.works != Some(false)
    }

    /// Returns true if the direct path is known to work.
    #[must_use]
    pub(crate) fn is_direct(self) -> bool {
        (self.route, self.works) == (Route::Direct, Some(true))
    }
}

impl Paths {
    /// Creates the paths. `relayed` lists the peers that an earlier run reached through relays, each with its alias.
    #[must_use]
    pub fn new(topology: Topology, relayed: &BTreeMap<IpAddr, IpAddr>, now: Instant) -> Self {
        let mut paths = Self {
            topology: topology.clone(),
            links: BTreeMap::new(),
            endpoints: BTreeMap::new(),
            has_changed: true,
            announced: None,
            patience: Patience::default(),
        };
        for (peer, alias) in relayed {
            if let Some((to, route)) = paths.path_of(*alias).filter(|it| it.0 == *peer) {
                paths.links.entry(to).or_insert(Link::new(now)).route = route;
            }
        }
        paths.set_topology(topology, now);
        paths
    }

    /// Returns the hosts.
    #[must_use]
    pub fn topology(&self) -> &Topology {
        &self.topology
    }

    /// Replaces the hosts.
    pub fn set_topology(&mut self, topology: Topology, now: Instant) {
        let before = std::mem::replace(&mut self.topology, topology);
        let topology = &self.topology;
        self.links.retain(|ip, _| topology.peers.contains_key(ip));
        self.endpoints
            .retain(|ip, _| topology.peers.contains_key(ip));
        for (ip, site) in &topology.peers {
            let link = self.links.entry(*ip).or_insert_with(|| Link::new(now));
            if let Route::Via(relay) = link.route
                && !(topology.may_relay(site) && topology.alias(*ip, relay).is_some())
            {
                link.route = Route::Direct;
                link.losses = LOSSES_MAX;
                link.broken_at = now;
            }
            if let Some(known) = before.peers.get(ip) {
                if known.endpoints != site.endpoints {
                    link.next_endpoint = (0, now);
                    link.unheard = 0;
                }
                if known.is_up != site.is_up {
                    link.unheard = 0;
                }
            }
        }
        self.has_changed |= before != *topology;
        self.mark_relays();
    }

    /// Sets the factor by which this host has slowed down, because it gets too little CPU time.
    pub(crate) fn set_slowdown(&mut self, factor: u32) {
        self.patience.slowdown = factor;
    }

    /// Sets whether the node receives nothing from any member. A relay is unlikely to help in that case.
    pub(crate) fn set_awaits_link(&mut self, awaits_link: bool) {
        self.patience.awaits_link = awaits_link;
    }

    /// Notes that a packet for a peer was lost.
    pub fn doubt(&mut self, peer: IpAddr, now: Instant) {
        let is_up = self.topology.peers.get(&peer).is_some_and(|it| it.is_up);
        if let Some(link) = self.links.get_mut(&peer).filter(|_| is_up) {
            link.doubted_until = now + DOUBT_TIME;
        }
    }

    /// Notes a ping from a peer. A ping through a relay shows that the peer doubts the direct path.
    pub fn pinged_from(&mut self, source: IpAddr, now: Instant) {
        if let Some((peer, route)) = self.path_of(source)
            && let Some(link) = self.links.get_mut(&peer)
        {
            link.unheard = 0;
            // If the path is already relayed, pings through the relay are normal and raise no doubt.
            if route != Route::Direct && link.route == Route::Direct {
                link.doubted_until = now + DOUBT_TIME;
                link.called_until = now + DOUBT_TIME;
                if link.has_answered && link.is_direct() {
                    self.announce(now);
                }
            }
        }
    }

    /// Pings all peers once. If this host's router has a new public address, peers learn it only from such a packet.
    fn announce(&mut self, now: Instant) {
        let pause = calm_period(&self.topology);
        let is_due = self.announced.is_none_or(|at| now >= at + pause);
        if self.topology.own.is_inner && pause > PERIOD && is_due {
            self.announced = Some(now);
            for link in self.links.values_mut().filter(|it| it.pending.is_none()) {
                link.last_ping = None;
            }
        }
    }

    fn mark_relays(&mut self) {
        let relays = self.links.values().filter_map(|link| match link.route {
            Route::Via(relay) => Some(relay),
            Route::Direct => None,
        });
        let relays: BTreeSet<IpAddr> = relays.collect();
        for (ip, link) in &mut self.links {
            link.is_relay = relays.contains(ip);
        }
    }

    /// Notes the answer to a ping that was sent to `source` (an address or an alias) at the time `sent`.
    pub fn answered(&mut self, source: IpAddr, sent: Instant, now: Instant) {
        let age = now.checked_duration_since(sent);
        if let Some(age) = age.filter(|it| *it <= ANSWER_AGE_MAX)
            && let Some((peer, route)) = self.path_of(source)
            && let Some(link) = self.links.get_mut(&peer)
        {
            let before = link.path();
            link.answered(route, (sent, age));
            self.has_changed |= link.path() != before;
            if link.route != before.route {
                self.mark_relays();
            }
        }
    }

    /// Returns the addresses and aliases to ping now.
    pub fn poll(&mut self, now: Instant) -> Vec<IpAddr> {
        let is_searching = self.count_losses(now);
        let mut pings = Vec::new();
        let relays = is_searching.then(|| self.relays());
        let mut failed = Vec::new();
        for ((ip, site), link) in self.topology.peers.iter().zip(self.links.values_mut()) {
            if link
                .deadline(&self.topology, site, self.patience, now)
                .is_none_or(|at| at > now)
            {
                continue;
            }
            let before = link.path();
            link.note_loss(now);
            if link.is_relay && link.losses > 0 {
                failed.push(Route::Via(*ip));
            }
            self.has_changed |= link.path() != before;
            if link
                .deadline(&self.topology, site, self.patience, now)
                .is_none_or(|at| at > now)
            {
                continue;
            }
            let mut through: Vec<IpAddr> = Vec::new();
            if link.is_broken() && self.topology.may_relay(site) {
                through = link.next_relays(
                    relays
                        .iter()
                        .flatten()
                        .copied()
                        .filter(|it| it != ip)
                        .collect(),
                );
            }
            if let Route::Via(relay) = link.route
                && !through.contains(&relay)
            {
                through.push(relay);
            }
            pings.push(*ip);
            pings.extend(
                through
                    .iter()
                    .filter_map(|it| self.topology.alias(*ip, *it)),
            );
            link.pinged(now);
            let roams = site.is_inner
                || self.topology.own.is_inner
                || link.losses > 0
                || link.route != Route::Direct;
            if let Some(endpoint) = link.next_endpoint(site, now).filter(|_| roams) {
                self.endpoints.insert(*ip, endpoint);
                self.has_changed = true;
            }
        }
        if self.doubt_routes(&failed, now) {
            pings.extend(self.poll(now));
        }
        pings
    }

    /// Counts the paths that have lost a ping. Returns true if one of them is due for a ping, and so may need relays.
    fn count_losses(&mut self, now: Instant) -> bool {
        let links = self.links.values().zip(self.topology.peers.values());
        let lossy = links.filter(|(link, _)| link.losses > 0);
        self.patience.lossy_and_up = lossy.clone().filter(|(_, site)| site.is_up).count();
        self.patience.lossy = lossy.clone().count();
        lossy
            .filter_map(|(link, site)| link.deadline(&self.topology, site, self.patience, now))
            .any(|at| at <= now)
    }

    /// Raises a doubt for each path on one of `routes`, whose relays have lost a ping. Returns true if there are any.
    fn doubt_routes(&mut self, routes: &[Route], now: Instant) -> bool {
        let links = self.links.values_mut();
        let relayed = links.filter(|link| routes.contains(&link.route));
        relayed
            .map(|it| it.doubted_until = now + DOUBT_TIME)
            .count()
            > 0
    }

    /// Returns the time at which [`Self::poll`] has work.
    #[must_use]
    pub fn deadline(&self, now: Instant) -> Option<Instant> {
        let links = self.links.values().zip(self.topology.peers.values());
        links
            .filter_map(|(link, site)| link.deadline(&self.topology, site, self.patience, now))
            .min()
            // Wake up early during a slowdown, because the slowdown may end before the deadline.
            .map(|at| {
                if self.patience.slowdown > 1 {
                    at.min(now + DOUBT_TIME)
                } else {
                    at
                }
            })
    }

    /// Returns the path to a peer.
    #[must_use]
    pub(crate) fn path(&self, peer: IpAddr) -> Option<Path> {
        self.links.get(&peer).map(Link::path)
    }

    /// Returns true if the gossip for an address takes the tunnels.
    #[must_use]
    pub fn carries_gossip(&self, to: IpAddr) -> bool {
        let has_inner_address =
            super::is_inner(self.topology.address) || super::is_inner(to) && self.is_inner(to);
        let is_hidden = self.topology.own.is_inner || self.is_inner(to);
        has_inner_address || self.path(to).is_some_and(|it| it.carries_gossip(is_hidden))
    }

    /// Returns true if a peer behind a NAT is reached directly, so that other hosts can try its router's endpoint.
    #[must_use]
    pub fn observes(&self, peer: IpAddr) -> bool {
        self.is_inner(peer) && self.path(peer).is_some_and(Path::is_direct)
    }

    fn is_inner(&self, peer: IpAddr) -> bool {
        self.topology.peers.get(&peer).is_some_and(|it| it.is_inner)
    }

    /// Returns the paths to all peers.
    pub fn iter(&self) -> impl Iterator<Item = (IpAddr, Path)> {
        self.links.iter().map(|(ip, link)| (*ip, link.path()))
    }

    /// Returns the endpoints to try, each only once. WireGuard later adopts the source of the peer's next packet.
    pub fn take_endpoints(&mut self) -> BTreeMap<IpAddr, SocketAddr> {
        std::mem::take(&mut self.endpoints)
    }

    /// Returns true if the hosts, a path or an endpoint have changed since the last call.
    pub fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Returns the peer and the route that an address or an alias stands for.
    fn path_of(&self, ip: IpAddr) -> Option<(IpAddr, Route)> {
        if self.topology.peers.contains_key(&ip) {
            return Some((ip, Route::Direct));
        }
        let find = |number| Some(self.topology.numbered().find(|it| it.1 == number)?.0);
        let (relay, peer) = Number::in_alias(ip)?;
        let relay = find(relay)?;
        let peer = find(peer)?;
        let is_allowed = relay != peer && self.topology.may_relay(&self.topology.peers[&peer]);
        is_allowed.then_some((peer, Route::Via(relay)))
    }

    /// Returns the peers that can relay now, the best one first.
    fn relays(&self) -> Vec<IpAddr> {
        let numbered = self.topology.numbered().map(|(ip, _)| ip);
        let mut relays: Vec<IpAddr> = numbered.filter(|ip| self.links[ip].is_direct()).collect();
        relays.sort_by_cached_key(|ip| {
            let site = &self.topology.peers[ip];
            (!site.is_up, site.is_inner, self.links[ip].round_trip())
        });
        relays
    }
}

/// Returns the interval between two pings of a healthy path.
fn calm_period(topology: &Topology) -> Duration {
    let factor = topology.peers.len().div_ceil(PEERS_PER_PERIOD).max(1);
    PERIOD * u32::try_from(factor).unwrap_or(u32::MAX)
}

impl Link {
    fn new(now: Instant) -> Self {
        Self {
            route: Route::Direct,
            has_answered: false,
            is_relay: false,
            losses: 0,
            direct_answers: 0,
            is_direct_pending: false,
            round_trips: [FIRST_ROUND_TRIP; 2],
            pending: None,
            last_ping: None,
            broken_at: now,
            doubted_until: now,
            called_until: now,
            unheard: 0,
            next_relay: 0,
            next_endpoint: (0, now + ROAMING_TIME),
        }
    }

    /// Returns the shorter of the last two round trips, so that one late answer does not delay detecting a break.
    fn round_trip(&self) -> Duration {
        self.round_trips[0].min(self.round_trips[1])
    }

    fn is_broken(&self) -> bool {
        self.losses >= LOSSES_MAX
    }

    fn is_direct(&self) -> bool {
        self.route == Route::Direct && !self.is_broken()
    }

    fn path(&self) -> Path {
        let is_known = self.has_answered || self.is_broken();
        Path {
            route: self.route,
            works: is_known.then_some(!self.is_broken()),
        }
    }

    /// Returns the time of the next ping or loss; `None` while the path needs no pings.
    fn deadline(
        &self,
        topology: &Topology,
        site: &Site,
        patience: Patience,
        now: Instant,
    ) -> Option<Instant> {
        let has_inner = site.is_inner || topology.own.is_inner;
        let is_crowded = !has_inner && topology.peers.len() > PEERS_PER_PERIOD;
        if let Some(sent) = self.pending.filter(|_| !self.is_broken()) {
            return Some(
                sent + self.round_trip() * 3 / 2 + SLACK * patience.for_answers(is_crowded),
            );
        }
        let is_suspect = self.losses > 0 || self.route != Route::Direct || now < self.doubted_until;
        // Also ping a peer that is not up. It may only lack a direct path to this host, and pings find it a relay.
        if !has_inner && !(topology.may_relay(site) && (is_suspect || !site.is_up)) {
            return None;
        }
        let may_wait = is_crowded && site.is_up && self.route == Route::Direct;
        if patience.awaits_link && may_wait && now >= self.called_until {
            return Some(now + PERIOD);
        }
        let Some(last) = self.last_ping else {
            return Some(now);
        };
        if self.losses > 0 && self.pending.is_none() {
            return Some(last);
        }
        let pause = if site.is_up && self.is_calm(site, has_inner, now) {
            calm_period(topology)
        } else if site.is_up || !self.is_broken() && (has_inner || is_suspect) {
            PERIOD
        } else if self.is_broken() {
            PERIOD_MAX.min(PERIOD * (1 + self.unheard / 4))
        } else {
            PERIOD_MAX
        };
        Some(last + pause.max(PERIOD * patience.for_pauses(is_crowded, site.is_up)))
    }

    /// Returns true if the path works and no better path is being tried.
    fn is_calm(&self, site: &Site, roams: bool, now: Instant) -> bool {
        let has_tried_all = !roams || self.next_endpoint.0 >= site.endpoints.len();
        let is_final = self.route == Route::Direct || self.direct_answers == 0 && has_tried_all;
        self.losses == 0 && now >= self.doubted_until && !self.is_relay && is_final
    }

    /// Counts the pending ping as lost. Call it at the deadline.
    fn note_loss(&mut self, now: Instant) {
        if !self.is_broken() && self.pending.take().is_some() {
            self.losses += 1;
            if self.is_broken() {
                self.broken_at = now;
                self.next_relay = 0;
                if self.route == Route::Direct && self.has_answered {
                    self.next_endpoint = (0, now + ROAMING_TIME);
                }
            }
        }
    }

    fn pinged(&mut self, now: Instant) {
        self.pending = Some(now);
        self.last_ping = Some(now);
        self.unheard = self.unheard.saturating_add(1);
        if std::mem::replace(&mut self.is_direct_pending, true) {
            self.direct_answers = 0;
        }
    }

    fn answered(&mut self, route: Route, (sent, round_trip): (Instant, Duration)) {
        self.unheard = 0;
        if route == Route::Direct {
            self.is_direct_pending = false;
            self.direct_answers = self.direct_answers.saturating_add(1);
        }
        let is_better = match route {
            Route::Direct => self.is_broken() || self.direct_answers >= ANSWERS_MIN,
            Route::Via(_) => self.is_broken() && sent >= self.broken_at,
        };
        if route != self.route {
            if !is_better {
                return;
            }
            self.route = route;
            self.round_trips = [round_trip; 2];
            self.direct_answers = 0;
        }
        self.round_trips = [self.round_trips[1], round_trip];
        self.has_answered = true;
        self.losses = 0;
        self.pending = None;
    }

    /// Returns the next relays to try, rotating through `all`.
    fn next_relays(&mut self, all: Vec<IpAddr>) -> Vec<IpAddr> {
        let start = self.next_relay % all.len().max(1);
        let count = all.len().min(RELAYS_MAX);
        self.next_relay = start + count;
        all.into_iter().cycle().skip(start).take(count).collect()
    }

    /// Returns the next endpoint to try, if the direct path is broken and the current endpoint was tried long enough.
    fn next_endpoint(&mut self, site: &Site, now: Instant) -> Option<SocketAddr> {
        let (position, at) = self.next_endpoint;
        if self.is_direct() || self.direct_answers > 0 || now < at {
            return None;
        }
        let endpoint = site.endpoints[position.checked_rem(site.endpoints.len())?];
        self.next_endpoint = (position + 1, now + ENDPOINT_TIME);
        Some(endpoint)
    }
}
