//! Simulates the paths of some hosts on a network whose links break, lose packets and take time.
//!
//! The oracle knows only the links: two hosts can talk if they have one, or if both have one to a third host that relays.

use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Interval and timeout of the probes of the tunnels, which cause the doubts.
const PROBE_PERIOD: Duration = Duration::from_secs(2);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
enum Event {
    Request { from: IpAddr },
    Reply { from: IpAddr, sent: Instant },
    Probe,
    Doubt(IpAddr),
}

struct World {
    now: Instant,
    rng: StdRng,
    sites: Vec<Site>,
    /// `None` while the agent of a host is stopped. Its kernel then keeps the routes.
    agents: Vec<Option<Paths>>,
    routes: Vec<BTreeMap<IpAddr, Route>>,
    cuts: BTreeSet<[usize; 2]>,
    /// Time of a packet on one link, and the share that is lost there.
    delay: Duration,
    loss: f64,
    events: BTreeMap<(Instant, u64), (usize, Event)>,
    count: u64,
    pings: u64,
}

impl World {
    /// Starts hosts. Each one is `r` if it is reachable or `i` if it has an inner address, and in upper case with `--relay=false`.
    fn new(seed: u64, kinds: &str) -> Self {
        let sites = (0..).zip(kinds.chars()).map(|(at, kind)| Site {
            number: kind.is_lowercase().then(|| Number::wrapping(at)),
            is_inner: kind.eq_ignore_ascii_case(&'i'),
            is_up: true,
            endpoints: vec![([203, 0, 113, 1], 1).into(), ([203, 0, 113, 2], 2).into()],
        });
        let mut world = Self {
            #[expect(
                clippy::disallowed_methods,
                reason = "only the origin of the virtual time"
            )]
            now: Instant::now(),
            rng: StdRng::seed_from_u64(seed),
            sites: sites.collect(),
            agents: kinds.chars().map(|_| None).collect(),
            routes: vec![BTreeMap::new(); kinds.len()],
            cuts: BTreeSet::new(),
            delay: Duration::from_millis(20),
            loss: 0.0,
            events: BTreeMap::new(),
            count: 0,
            pings: 0,
        };
        for host in world.hosts() {
            world.start(host);
            let phase = PROBE_PERIOD.mul_f64(world.rng.random());
            world.schedule(phase, host, Event::Probe);
        }
        world
    }

    fn hosts(&self) -> std::ops::Range<usize> {
        0..self.sites.len()
    }

    fn topology(&self, host: usize) -> Topology {
        let others = self.hosts().filter(|it| *it != host);
        Topology {
            address: address(host),
            own: self.sites[host].clone(),
            peers: others
                .map(|it| (address(it), self.sites[it].clone()))
                .collect(),
            relays_all: true,
        }
    }

    fn start(&mut self, host: usize) {
        let topology = self.topology(host);
        let relayed = self.routes[host]
            .iter()
            .filter_map(|(peer, route)| match route {
                Route::Via(relay) => Some((*peer, topology.alias(*peer, *relay)?)),
                Route::Direct => None,
            });
        self.agents[host] = Some(Paths::new(topology.clone(), &relayed.collect(), self.now));
    }

    fn set_up(&mut self, host: usize, is_up: bool) {
        self.sites[host].is_up = is_up;
        for host in self.hosts() {
            let topology = self.topology(host);
            self.agents[host]
                .iter_mut()
                .for_each(|it| it.set_topology(topology.clone(), self.now));
        }
    }

    fn cut(&mut self, one: usize, other: usize) {
        self.cuts.extend([[one, other], [other, one]]);
    }

    fn schedule(&mut self, after: Duration, host: usize, event: Event) {
        self.count += 1;
        self.events
            .insert((self.now + after, self.count), (host, event));
    }

    /// Returns true if the kernels pass a packet, unless it is lost by chance.
    fn passes(&self, from: usize, relay: Option<usize>, to: usize) -> bool {
        let is_linked = |one, other| one != other && !self.cuts.contains(&[one, other]);
        relay.map_or(is_linked(from, to), |relay| {
            let all_relay = [from, relay, to]
                .iter()
                .all(|it| self.sites[*it].number.is_some());
            all_relay && is_linked(from, relay) && is_linked(relay, to)
        })
    }

    fn carries(&self, from: usize, to: usize) -> bool {
        let relay = match self.routes[from].get(&address(to)) {
            Some(Route::Via(relay)) => self.hosts().find(|it| address(*it) == *relay),
            Some(Route::Direct) | None => None,
        };
        self.passes(from, relay, to)
    }

    fn ping(&mut self, from: usize, target: IpAddr) {
        self.pings += 1;
        let position = |number: Number| usize::from(u16::from(number)) - 1;
        let (relay, to) = match Number::in_alias(target) {
            Some((relay, to)) => (Some(position(relay)), position(to)),
            None => (
                None,
                self.hosts().find(|it| address(*it) == target).unwrap(),
            ),
        };
        let source = relay.map_or(Some(address(from)), |it| {
            self.topology(to).alias(address(from), address(it))
        });
        let hops = 1 + u32::from(relay.is_some());
        let mut survives = || (0..hops).all(|_| !self.rng.random_bool(self.loss));
        let (there, back, sent) = (survives(), survives(), self.now);
        if there && self.passes(from, relay, to) {
            self.schedule(
                self.delay * hops,
                to,
                Event::Request {
                    from: source.unwrap(),
                },
            );
            if back && self.passes(to, relay, from) {
                self.schedule(
                    self.delay * hops * 2,
                    from,
                    Event::Reply { from: target, sent },
                );
            }
        }
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            for host in self.hosts() {
                let Some(agent) = &mut self.agents[host] else {
                    continue;
                };
                let pings = agent.poll(self.now);
                assert!(
                    agent.deadline(self.now).is_none_or(|at| at > self.now),
                    "a busy loop"
                );
                self.routes[host] = agent.iter().map(|(ip, it)| (ip, it.route)).collect();
                pings.into_iter().for_each(|to| self.ping(host, to));
            }
            let deadlines = self
                .agents
                .iter()
                .flatten()
                .filter_map(|it| it.deadline(self.now));
            self.now = deadlines
                .chain(self.events.keys().take(1).map(|it| it.0))
                .fold(end, Instant::min);
            while let Some(next) = self
                .events
                .first_entry()
                .filter(|it| it.key().0 <= self.now)
            {
                let (host, event) = next.remove();
                self.handle(host, event);
            }
        }
    }

    fn handle(&mut self, host: usize, event: Event) {
        match (event, &mut self.agents[host]) {
            (Event::Request { from }, Some(agent)) => agent.pinged_from(from, self.now),
            (Event::Reply { from, sent }, Some(agent)) => agent.answered(from, sent, self.now),
            (Event::Doubt(peer), Some(agent)) => agent.doubt(peer, self.now),
            (Event::Probe, _) => {
                for peer in self.hosts().filter(|it| *it != host) {
                    if !self.carries(host, peer) || !self.carries(peer, host) {
                        self.schedule(PROBE_TIMEOUT, host, Event::Doubt(address(peer)));
                    }
                }
                self.schedule(PROBE_PERIOD, host, Event::Probe);
            }
            (_, None) => {}
        }
    }

    /// Returns the pairs that could talk and do not, and those that use a relay although they have a link.
    fn faults(&self) -> [Vec<(usize, usize)>; 2] {
        let both = |from, relay, to| self.passes(from, relay, to) && self.passes(to, relay, from);
        let pairs = || {
            self.hosts()
                .flat_map(|from| self.hosts().map(move |to| (from, to)))
                .filter(|(from, to)| from != to)
        };
        let can_talk = |from, to| {
            self.hosts()
                .map(Some)
                .chain([None])
                .any(|relay| both(from, relay, to))
        };
        let is_relayed = |from: usize, to| self.routes[from][&address(to)] != Route::Direct;
        [
            pairs()
                .filter(|(from, to)| can_talk(*from, *to) && !self.carries(*from, *to))
                .collect(),
            pairs()
                .filter(|(from, to)| both(*from, None, *to) && is_relayed(*from, *to))
                .collect(),
        ]
    }
}

fn address(host: usize) -> IpAddr {
    [192, 0, 2, u8::try_from(host).unwrap()].into()
}

#[test]
fn hosts_that_can_talk_do_so_within_five_seconds_and_directly_if_possible() {
    check_random_faults(0..40);
}

#[test]
#[ignore = "takes long; a nightly step runs it"]
fn same_holds_for_more_seeds() {
    check_random_faults(40..300);
}

fn check_random_faults(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut rng = StdRng::seed_from_u64(seed);
        let kinds = (0..rng.random_range(3..=5))
            .map(|_| ['r', 'r', 'i', 'i', 'i', 'R', 'I'][rng.random_range(0..7)]);
        let kinds: String = kinds.collect();
        let mut world = World::new(seed, &kinds);
        world.delay = Duration::from_millis(rng.random_range(1..40));
        for step in 0..12 {
            let [one, other] = [(); 2].map(|()| rng.random_range(world.hosts()));
            match rng.random_range(0..7) {
                0 | 1 => world.cut(one, other),
                2 => drop(world.cuts.insert([one, other])),
                3 => world.hosts().for_each(|it| world.cut(one, it)),
                4 => world.cuts.retain(|it| !it.contains(&one)),
                5 => world.cuts.clear(),
                _ => world.start(one),
            }
            world.run(5 * SECOND);
            let [silent, _] = world.faults();
            assert!(
                silent.is_empty(),
                "seed {seed}, step {step}, {kinds}: {silent:?} with {:?}",
                world.cuts
            );
            world.run(5 * SECOND);
            assert_eq!(
                world.faults(),
                [[], []],
                "seed {seed}, step {step}, {kinds}"
            );
        }
    }
}

#[test]
fn far_and_lossy_path_rarely_has_a_relay() {
    let mut world = World::new(1, "rii");
    (world.delay, world.loss) = (Duration::from_millis(150), 0.02);
    let relayed = (0..3_600).filter(|_| {
        world.run(SECOND);
        world.routes[1][&address(2)] != Route::Direct
    });
    assert!(relayed.count() <= 5);
}

#[test]
fn late_answer_does_not_delay_the_detection_of_a_break() {
    let mut world = World::new(1, "rii");
    world.run(5 * SECOND + SECOND / 2);
    let (agent, now) = (world.agents[1].as_mut().unwrap(), world.now);
    agent.answered(address(2), now - ANSWER_AGE_MAX, now);
    world.cut(1, 2);
    world.run(2 * SECOND);
    assert!(world.carries(1, 2));
}

#[test]
fn the_one_relay_that_works_is_found_among_many() {
    let mut world = World::new(1, "iirrrrrrrrrr");
    (1..11).for_each(|it| world.cut(if it % 2 == 0 { 1 } else { 0 }, it));
    world.run(6 * SECOND);
    assert_eq!(world.routes[0][&address(1)], Route::Via(address(11)));
}

#[test]
fn reachable_hosts_send_no_ping_while_all_is_well() {
    let mut world = World::new(1, "rrrr");
    world.run(60 * SECOND);
    assert_eq!(world.pings, 0);
    world.cut(0, 1);
    world.run(10 * SECOND);
    assert!(world.carries(0, 1) && world.carries(1, 0));
    world.cuts.clear();
    world.run(10 * SECOND);
    world.pings = 0;
    world.run(60 * SECOND);
    assert_eq!(world.pings, 0);
}

#[test]
fn dead_host_costs_few_pings_and_is_found_as_soon_as_it_is_back() {
    let mut world = World::new(1, "rri");
    (0..2).for_each(|it| world.cut(it, 2));
    world.agents[2] = None;
    world.set_up(2, false);
    world.run(300 * SECOND);
    world.pings = 0;
    world.run(100 * SECOND);
    assert!(world.pings <= 2 * 2 * 11, "{} pings", world.pings);
    world.cuts.retain(|it| it.contains(&0));
    world.start(2);
    world.run(3 * SECOND);
    assert!(world.carries(0, 2) && world.carries(2, 0));
}

#[test]
fn agent_that_starts_keeps_its_relay() {
    let mut world = World::new(1, "rii");
    world.cut(1, 2);
    world.run(5 * SECOND);
    world.start(1);
    for _ in 0..500 {
        world.run(SECOND / 100);
        assert!(world.carries(1, 2));
    }
}

#[test]
fn endpoints_are_tried_in_turn_until_the_direct_path_works() {
    let mut world = World::new(1, "rii");
    world.cut(1, 2);
    let tried = |world: &mut World| {
        let all = (0..200).filter_map(|_| {
            world.run(SECOND / 10);
            world.agents[1]
                .as_mut()
                .unwrap()
                .take_endpoints()
                .into_iter()
                .next()
        });
        all.map(|(peer, at)| (peer, at.port())).collect::<Vec<_>>()
    };
    assert_eq!(
        tried(&mut world)[..3],
        [1, 2, 1].map(|port| (address(2), port))
    );
    world.cuts.clear();
    world.run(2 * SECOND);
    world.agents[1].as_mut().unwrap().take_endpoints();
    assert_eq!(tried(&mut world), []);
}

/// Returns the pings of all hosts in one period of calm paths.
fn idle_pings(world: &mut World) -> u64 {
    world.run(15 * SECOND);
    world.pings = 0;
    world.run(12 * SECOND);
    world.pings
}

#[test]
fn host_among_many_sends_and_answers_as_many_pings_as_one_among_ten() {
    for (first, others) in [("i", "r"), ("r", "i"), ("i", "i")] {
        let [few, many] = [9, 27].map(|count| {
            let mut world = World::new(1, &(first.to_owned() + &others.repeat(count)));
            // With one inner address, all pings are those of its host.
            let hosts = if others == "i" { count + 1 } else { 1 };
            idle_pings(&mut world) / hosts as u64
        });
        assert!(
            few > 0 && many <= few,
            "{first} with {others}: {few}, {many}"
        );
    }
}

#[test]
fn relayed_paths_among_many_are_calm_until_their_relay_fails() {
    let mut world = World::new(1, &("iiii".to_owned() + &"r".repeat(33)));
    let direct = idle_pings(&mut world);
    (1..4).for_each(|it| world.cut(0, it));
    // Six paths have a second ping every 4 s, and at most six relays have one every second.
    assert!(idle_pings(&mut world) <= direct + 6 * 3 + 6 * 9);
    let Route::Via(relay) = world.routes[0][&address(1)] else {
        panic!("no relay");
    };
    let relay = world.hosts().find(|it| address(*it) == relay).unwrap();
    // No probe of a tunnel notices it.
    world.events.retain(|_, it| !matches!(it.1, Event::Probe));
    world.hosts().for_each(|it| world.cut(relay, it));
    world.run(2 * SECOND);
    assert!((1..4).all(|it| world.carries(0, it) && world.carries(it, 0)));
}

#[test]
fn host_that_a_peer_has_lost_pings_all_others_once() {
    let mut world = World::new(1, &("i".to_owned() + &"r".repeat(27)));
    world.run(SECOND);
    let alias = world.topology(0).alias(address(1), address(2)).unwrap();
    let (agent, now) = (world.agents[0].as_mut().unwrap(), world.now);
    for count in [27, 0] {
        agent.pinged_from(alias, now);
        let pings = agent.poll(now);
        assert_eq!(pings.len(), count);
        pings.iter().for_each(|it| agent.answered(*it, now, now));
    }
}

#[test]
fn outage_of_many_reachable_hosts_costs_few_pings_and_leaves_no_relay() {
    let mut world = World::new(1, &"r".repeat(24));
    for one in world.hosts() {
        (0..one).for_each(|other| world.cut(one, other));
    }
    let each_second = idle_pings(&mut world) / 24 / 12;
    assert!(each_second <= 3, "{each_second} pings");
    world.cuts.clear();
    world.run(30 * SECOND);
    assert_eq!(world.faults(), [[], []]);
    world.cut(0, 1);
    world.run(6 * SECOND);
    assert!(world.carries(0, 1) && world.carries(1, 0));
}

/// WireGuard gives up a handshake after 90 s without a packet for the peer.
#[test]
fn starved_host_with_many_broken_paths_lets_their_handshakes_end() {
    let mut world = World::new(1, &"r".repeat(30));
    world.agents[1..].fill_with(|| None);
    world.hosts().for_each(|it| world.cut(0, it));
    world.run(10 * SECOND);
    world.agents[0].as_mut().unwrap().set_slowdown(9);
    world.pings = 0;
    world.run(100 * SECOND);
    assert_eq!(world.pings, 0);
    world.run(30 * SECOND);
    assert_eq!(world.pings, 29);
    let wakes = world.agents[0].as_ref().unwrap().deadline(world.now);
    assert_eq!(wakes, Some(world.now + 3 * SECOND));
}

#[test]
fn host_that_awaits_its_link_looks_for_a_relay_only_after_a_relayed_ping() {
    let mut world = World::new(1, &"r".repeat(12));
    world.agents[1..].fill_with(|| None);
    world.agents[0].as_mut().unwrap().set_awaits_link(true);
    (2..12).for_each(|it| world.cut(0, it));
    world.run(20 * SECOND);
    assert_eq!(world.pings, 0);
    (1..12).for_each(|it| world.start(it));
    world.run(10 * SECOND);
    assert_eq!(world.faults(), [[], []]);
}

#[test]
fn dead_hosts_do_not_slow_the_pings_of_a_live_one() {
    let mut world = World::new(1, &"r".repeat(24));
    for dead in 4..24 {
        world.agents[dead] = None;
        world.hosts().for_each(|it| world.cut(it, dead));
        world.set_up(dead, false);
    }
    world.run(60 * SECOND);
    world.cut(0, 1);
    world.run(6 * SECOND);
    assert_ne!(world.routes[0][&address(1)], Route::Direct);
    world.cuts.retain(|it| it.iter().any(|host| *host >= 4));
    world.run(8 * SECOND);
    assert_eq!(world.faults(), [[], []]);
}
