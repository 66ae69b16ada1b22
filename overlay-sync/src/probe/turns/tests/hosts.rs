//! Simulates one host among many: what its probes cost, and how soon they find a fault.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

/// Bytes of the headers of a probe: Ethernet, VXLAN, UDP and IP.
const HEADERS: u32 = 50;

/// One network in simulated time.
struct Crowd {
    probes: Probes,
    hosts: Vec<IpAddr>,
    now: Instant,
    /// The largest probe that passes to each host with a fault.
    limits: BTreeMap<IpAddr, u32>,
    /// Share of the probes that get no answer by chance.
    loss: f64,
    rng: StdRng,
    /// Bytes of all probes so far, and of as many answers.
    bytes: u32,
    /// The host that got the last probe of the full size.
    last_large: Option<IpAddr>,
    /// The hosts that have got a probe.
    probed: BTreeSet<IpAddr>,
}

/// Why a host is probed more often.
#[derive(Clone, Copy, Debug)]
enum Role {
    Idle,
    Backends,
    Traffic,
    Suspect,
}

#[test]
fn idle_host_sends_as_much_among_300_as_among_ten() {
    let bytes = |hosts, with_backends: usize| {
        let mut crowd = Crowd::new(1, hosts);
        let some = crowd.hosts.iter().take(with_backends).copied();
        crowd.probes.set_backends(some.collect());
        crowd.bytes = 0;
        crowd.play(120);
        f64::from(crowd.bytes)
    };
    let of_ten = bytes(10, 3);
    for (hosts, with_backends) in [(11, 3), (100, 0), (100, 3), (100, 99), (300, 3), (300, 30)] {
        let ratio = bytes(hosts, with_backends) / of_ten;
        assert!(ratio < 1.5, "{hosts}, {with_backends}: {ratio}");
    }
}

/// The manual has these times.
#[test]
fn faults_are_found_in_time() {
    for (hosts, role, [lost, large_lost]) in [
        (10, Role::Idle, [6, 8]),
        (100, Role::Backends, [14, 24]),
        (100, Role::Idle, [44, 84]),
        (300, Role::Traffic, [6, 8]),
        (300, Role::Suspect, [6, 8]),
        (300, Role::Backends, [34, 64]),
        (300, Role::Idle, [124, 244]),
    ] {
        for (limit, state, seconds) in [
            (0, TunnelState::Unreachable, lost),
            (1_400, TunnelState::MtuMismatch, large_lost),
        ] {
            let mut crowd = Crowd::new(hosts.into(), hosts);
            let count = match role {
                Role::Idle => crowd.hosts.len(),
                Role::Traffic => 20,
                Role::Backends | Role::Suspect => 3,
            };
            let victims: BTreeSet<IpAddr> = crowd.hosts.iter().take(count).copied().collect();
            match role {
                Role::Backends => crowd.probes.set_backends(victims.clone()),
                Role::Traffic => crowd.probes.set_traffic(victims.clone()),
                Role::Idle | Role::Suspect => {}
            }
            crowd.play(10);
            // The worst moment is just after a beat.
            while !crowd.probes.is_beat_due(crowd.now) {
                crowd.step();
            }
            crowd.step();
            crowd.limits = victims.iter().map(|it| (*it, limit)).collect();
            let took = crowd.until(&victims, state, |probes| {
                if matches!(role, Role::Suspect) {
                    victims.iter().for_each(|it| probes.suspect(*it));
                }
            });
            assert!(took <= seconds, "{hosts}, {role:?}, {state:?}: {took} s");
        }
    }
}

/// The manual has these times, too.
#[test]
fn fault_of_a_single_unused_tunnel_is_found_in_time() {
    for (hosts, limit, state, seconds) in [
        (100, 0, TunnelState::Unreachable, 104),
        (100, 1_400, TunnelState::MtuMismatch, 204),
        (300, 0, TunnelState::Unreachable, 304),
        (300, 1_400, TunnelState::MtuMismatch, 604),
    ] {
        let mut crowd = Crowd::new(1, hosts);
        crowd.play(10);
        // The worst moment is just after a large probe.
        crowd.last_large = None;
        while crowd.last_large.is_none() {
            crowd.step();
        }
        let victim = crowd.last_large.unwrap();
        crowd.limits.insert(victim, limit);
        let took = crowd.until(&[victim].into(), state, |_| ());
        assert!(
            (seconds - 6..=seconds).contains(&took),
            "{hosts}, {state:?}: {took} s"
        );
    }
}

#[test]
fn repair_of_all_tunnels_is_found_as_soon_as_that_of_one() {
    for (limit, state, seconds) in [
        (0, TunnelState::Unreachable, 3),
        (1_400, TunnelState::MtuMismatch, 21),
    ] {
        let mut crowd = Crowd::new(1, 300);
        let all: BTreeSet<IpAddr> = crowd.hosts.iter().copied().collect();
        crowd.limits = all.iter().map(|it| (*it, limit)).collect();
        crowd.until(&all, state, |_| ());
        crowd.play(40);
        crowd.limits.clear();
        let took = crowd.until(&all, TunnelState::Passing, |_| ());
        assert!(took <= seconds + 1, "{state:?}: {took} s");
    }
}

#[test]
fn dead_hosts_cost_a_fixed_amount_and_delay_no_live_one() {
    let mut crowd = Crowd::new(1, 300);
    let dead: BTreeSet<IpAddr> = crowd.hosts[9..].iter().copied().collect();
    crowd.limits = dead.iter().map(|it| (*it, 0)).collect();
    crowd.until(&dead, TunnelState::Unreachable, |_| ());
    crowd.bytes = 0;
    crowd.play(60);
    assert!(crowd.bytes / 60 < 5_200, "{} B/s", crowd.bytes / 60);
    let live = crowd.hosts[0];
    crowd.limits.insert(live, 0);
    assert!(crowd.until(&[live].into(), TunnelState::Unreachable, |_| ()) <= 6);
}

/// `status` waits 4 s for a tunnel that is unreachable.
#[test]
fn lossy_links_among_300_hosts_are_no_finding() {
    let mut crowd = Crowd::new(1, 300);
    crowd.loss = 0.04;
    let mut before = BTreeSet::new();
    for _ in 0..150 {
        crowd.play(4);
        let hosts = crowd.hosts.iter().copied();
        let is_lost = |it: &IpAddr| crowd.state(*it) == TunnelState::Unreachable;
        let lost: BTreeSet<IpAddr> = hosts.filter(is_lost).collect();
        assert!(lost.is_disjoint(&before), "{lost:?}");
        before = lost;
    }
}

#[test]
fn coverage_names_old_and_missing_results() {
    for (hosts, oldest) in [(10, None), (300, Some(298))] {
        let mut crowd = Crowd::new(1, hosts);
        crowd.play(300);
        let coverage = crowd.probes.coverage(crowd.now);
        let found = (coverage.unchecked, coverage.oldest.map(|it| it.as_secs()));
        assert_eq!(found, (0, oldest));
        // Another MTU discards the results.
        let network = (id(0), MTU - 1, crowd.hosts.clone());
        crowd.probes.set([network].into_iter(), crowd.now);
        crowd.probes.set_paused(&id(0), true);
        assert_eq!(crowd.probes.coverage(crowd.now).unchecked, 0);
        crowd.play(10);
        assert_eq!(
            crowd.probes.coverage(crowd.now).unchecked,
            crowd.hosts.len()
        );
    }
}

#[test]
fn deaf_socket_is_noticed_before_all_hosts_have_had_a_turn() {
    let mut crowd = Crowd::new(1, 300);
    crowd.loss = 1.0;
    crowd.play(5);
    assert!(crowd.probes.table(&id(0)).unwrap().unanswered().is_some());
}

#[test]
fn host_that_awaits_its_link_probes_only_the_tunnels_in_use() {
    let mut crowd = Crowd::new(1, 100);
    let used: BTreeSet<IpAddr> = crowd.hosts[..4].iter().copied().collect();
    crowd.probes.set_traffic(used.clone());
    crowd.probes.set_awaits_link(true);
    (crowd.loss, crowd.probed) = (1.0, BTreeSet::new());
    assert!(crowd.until(&used, TunnelState::Unreachable, |_| ()) <= 6);
    crowd.play(20);
    assert_eq!(crowd.probed, used);
}

/// WireGuard gives up a handshake after 90 s without a packet for the peer.
#[test]
fn starved_host_lets_most_handshakes_end_and_still_finds_the_repair() {
    let mut crowd = Crowd::new(1, 100);
    crowd.loss = 1.0;
    crowd.play(20);
    crowd.probes.set_slowdown(9, crowd.now);
    crowd.play(40);
    crowd.probed.clear();
    crowd.play(90);
    assert!(crowd.probed.len() <= 25, "{} hosts", crowd.probed.len());
    crowd.loss = 0.0;
    let all = crowd.hosts.iter().copied().collect();
    assert!(crowd.until(&all, TunnelState::Passing, |_| ()) <= 30);
}

#[test]
fn short_peak_of_the_load_does_not_delay_the_news_of_a_repair() {
    let mut crowd = Crowd::new(1, 12);
    let all = crowd.hosts.iter().copied().collect();
    crowd.loss = 1.0;
    crowd.until(&all, TunnelState::Unreachable, |_| ());
    crowd.probes.set_slowdown(9, crowd.now);
    crowd.play(2);
    crowd.loss = 0.0;
    crowd.probes.set_slowdown(1, crowd.now);
    assert!(crowd.until(&all, TunnelState::Passing, |_| ()) <= 3);
}

impl Crowd {
    /// Returns a host of a cluster in which all tunnels are known to work.
    #[expect(clippy::disallowed_methods, reason = "start of simulated time")]
    fn new(seed: u64, hosts: u16) -> Self {
        let hosts = (1..hosts).map(|it| [0xfd00, 0, 0, 0, 0, 0, 0, it].into());
        let mut crowd = Self {
            probes: Probes::new(seed),
            hosts: hosts.collect(),
            now: Instant::now(),
            limits: BTreeMap::new(),
            loss: 0.0,
            rng: StdRng::seed_from_u64(seed),
            bytes: 0,
            last_large: None,
            probed: BTreeSet::new(),
        };
        let network = (id(0), MTU, crowd.hosts.clone());
        crowd.probes.set([network].into_iter(), crowd.now);
        let all = crowd.hosts.iter().copied().collect();
        assert!(crowd.until(&all, TunnelState::Passing, |_| ()) <= 2);
        crowd
    }

    fn step(&mut self) {
        for (network, due) in self.probes.start_due(self.now, 32, || 7) {
            self.bytes += due.bytes + 46 + 2 * HEADERS;
            self.last_large = (due.bytes == MTU).then_some(due.host).or(self.last_large);
            self.probed.insert(due.host);
            let fits = self.limits.get(&due.host).is_none_or(|it| due.bytes <= *it);
            if fits && !self.rng.random_bool(self.loss) {
                let tunnel = (&network, due.host);
                self.probes.record_reply(tunnel, due.number, MTU, self.now);
            }
        }
        self.now += STEP;
    }

    fn play(&mut self, seconds: u32) {
        (0..20 * seconds).for_each(|_| self.step());
    }

    fn state(&self, host: IpAddr) -> TunnelState {
        let table = self.probes.table(&id(0)).unwrap();
        table.report(host).unwrap().state
    }

    /// Returns the seconds until the tunnels to some hosts have a state. Calls a function each second.
    fn until(
        &mut self,
        hosts: &BTreeSet<IpAddr>,
        state: TunnelState,
        each: impl Fn(&mut Probes),
    ) -> u32 {
        let reached = (1..700).find(|_| {
            each(&mut self.probes);
            self.play(1);
            hosts.iter().all(|it| self.state(*it) == state)
        });
        reached.unwrap()
    }
}
