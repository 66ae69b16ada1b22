mod hosts;

use std::cell::RefCell;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::probe::report::TunnelReport;

const HOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));
const MTU: u32 = 1_450;
const STEP: Duration = Duration::from_millis(50);

/// Probes in simulated time. A host replies after one millisecond.
struct Rig {
    probes: Probes,
    hosts: Vec<IpAddr>,
    now: Instant,
    mtu_of_host: u32,
    /// Payload of all probes so far.
    bytes: u32,
}

#[test]
fn tunnel_that_carries_the_mtu_is_passing() {
    let mut rig = Rig::new(1, &[HOST]);
    assert_eq!(rig.path_mtu(), None);
    rig.play(60, |_, _| true);
    let report = rig.reports().remove(0);
    assert_eq!(report.state, TunnelState::Passing);
    assert_eq!(rig.path_mtu(), Some(MTU));
    assert_eq!((report.mtu_passes, report.mtu_lost), (Some(MTU), None));
    assert_eq!((report.round_trip_ms, report.lost), (Some(1.0), 0));
    assert!((15..20).contains(&report.sent), "{report:?}");
}

#[test]
fn hundred_networks_cost_as_much_as_one() {
    let bytes = |networks| {
        let mut rig = Rig::new(networks, &[HOST]);
        assert!(rig.until(TunnelState::Passing, |_, _| true) <= 1);
        rig.bytes = 0;
        rig.play(400, |_, _| true);
        assert!(rig.reports().iter().all(|report| report.sent >= 2));
        rig.bytes
    };
    assert_eq!(bytes(100), bytes(1));
}

#[test]
fn blocked_host_is_found_in_all_networks_and_keeps_its_rate() {
    for (networks, seconds) in [(1, 6), (100, 10)] {
        for phase in 0..4 {
            let mut rig = Rig::new(networks, &[HOST]);
            rig.play(10 + phase, |_, _| true);
            assert!(rig.until(TunnelState::Unreachable, |_, _| false) <= seconds);
            rig.bytes = 0;
            rig.play(60, |_, _| false);
            assert!((29..=31).contains(&(rig.bytes / 46)), "{}", rig.bytes);
            assert!(rig.until(TunnelState::Passing, |_, _| true) <= 3);
        }
    }
}

#[test]
fn fault_of_one_network_is_found_in_its_turn_and_its_repair_at_once() {
    for broken in [0, 7, 19] {
        let mut rig = Rig::new(20, &[HOST]);
        rig.play(10, |_, _| true);
        rig.play(2 * 21 + 4, |network, _| *network != id(broken));
        assert_eq!(rig.count(TunnelState::Unreachable), 1);
        assert_eq!(rig.count(TunnelState::Passing), 19);
        assert!(rig.until(TunnelState::Passing, |_, _| true) <= 3);
    }
}

#[test]
fn lost_probe_is_repeated_at_once_and_wakes_no_other_network() {
    let mut rig = Rig::new(100, &[HOST]);
    rig.play(9, |_, _| true);
    let lost = 46;
    while rig.bytes != lost {
        rig.bytes = 0;
        rig.step(|_, bytes| bytes > lost);
    }
    for _ in 0..21 {
        rig.step(|_, _| true);
    }
    assert_eq!(rig.bytes, 2 * lost);
    let tables = rig.probes.tables.values();
    assert_eq!(tables.filter(|it| it.deadline().is_some()).count(), 1);
    assert_eq!(rig.count(TunnelState::Passing), 100);
}

/// Plays for some seconds in which a share of the probes is lost. Returns the state of the first tunnel in each second.
fn lose(rig: &mut Rig, seconds: u32, (share, seed): (f64, u64)) -> Vec<TunnelState> {
    let rng = RefCell::new(StdRng::seed_from_u64(seed));
    let second = |_| {
        rig.play(1, |_, _| !rng.borrow_mut().random_bool(share));
        rig.reports()[0].state
    };
    (0..seconds).map(second).collect()
}

#[test]
fn heavy_loss_is_a_state_of_its_own_that_lasts_as_long_as_its_cause() {
    // 0.64 is a loss of 40 % in each direction.
    for (share, seed) in [0.4, 0.64].into_iter().cycle().zip(0..100) {
        let mut rig = Rig::new(1, &[HOST]);
        rig.play(10, |_, _| true);
        let states = lose(&mut rig, 180, (share, seed));
        let lossy = states[60..].iter().filter(|it| **it == TunnelState::Lossy);
        assert!(lossy.count() >= 100, "{share} {seed}: {states:?}");
        // A mismatch becomes a finding after 2 s.
        let is_blamed = |it: &[TunnelState]| it == [TunnelState::MtuMismatch; 3];
        assert!(!states.windows(3).any(is_blamed), "{seed}: {states:?}");
        assert!(rig.until(TunnelState::Passing, |_, _| true) <= 20);
    }
}

#[test]
fn slight_loss_and_repeated_outages_are_no_heavy_loss() {
    let mut rig = Rig::new(1, &[HOST]);
    assert!(!lose(&mut rig, 3_600, (0.04, 1)).contains(&TunnelState::Lossy));
    for seconds in 1..20 {
        let states = [(seconds, 1.0), (4, 0.0)].map(|it| lose(&mut rig, it.0, (it.1, 0)));
        assert!(!states.concat().contains(&TunnelState::Lossy));
    }
}

#[test]
fn lossy_tunnel_that_fails_is_unreachable() {
    let mut rig = Rig::new(1, &[HOST]);
    assert!(lose(&mut rig, 60, (0.4, 1)).contains(&TunnelState::Lossy));
    assert!(rig.until(TunnelState::Unreachable, |_, _| false) <= 35);
}

#[test]
fn largest_passing_size_is_exact_and_follows_changes() {
    for networks in [1, 10] {
        let mut rig = Rig::new(networks, &[HOST]);
        rig.play(10, |_, _| true);
        assert!(rig.until(TunnelState::MtuMismatch, |_, bytes| bytes <= 1_400) <= 11);
        for limit in [1_400, 1_399, 900] {
            rig.play(60, |_, bytes| bytes <= limit);
            for report in rig.reports() {
                assert_eq!(report.state, TunnelState::MtuMismatch);
                let sizes = (report.mtu_passes, report.mtu_lost);
                assert_eq!((sizes, report.lost), ((Some(limit), Some(limit + 1)), 0));
            }
            assert_eq!(rig.path_mtu(), Some(limit));
        }
        assert!(rig.until(TunnelState::Passing, |_, _| true) <= 25);
    }
}

#[test]
fn different_mtu_of_the_other_host_is_reported() {
    let mut rig = Rig::new(1, &[HOST]);
    rig.mtu_of_host = 1_430;
    rig.until(TunnelState::MtuMismatch, |_, _| true);
    assert_eq!(rig.reports()[0].mtu_of_host, Some(1_430));
}

#[test]
fn all_tunnels_are_probed_under_the_rate_limit() {
    let hosts: Vec<IpAddr> = (0..200).map(|last| [10, 0, 0, last].into()).collect();
    let mut rig = Rig::new(10, &hosts);
    assert!(rig.until(TunnelState::Passing, |_, _| true) <= 10);
}

fn id(number: usize) -> NetworkId {
    NetworkId::new(format!("n{number:03}")).unwrap()
}

impl Rig {
    #[expect(clippy::disallowed_methods, reason = "start of simulated time")]
    fn new(networks: usize, hosts: &[IpAddr]) -> Self {
        let (mut probes, now) = (Probes::new(7), Instant::now());
        probes.set((0..networks).map(|it| (id(it), MTU, hosts.to_vec())), now);
        Self {
            probes,
            hosts: hosts.to_vec(),
            now,
            mtu_of_host: MTU,
            bytes: 0,
        }
    }

    /// Sends a burst. The host replies to the probes whose network and size `passes` accepts.
    fn step(&mut self, passes: impl Fn(&NetworkId, u32) -> bool) {
        for (network, due) in self.probes.start_due(self.now, 32, || 7) {
            self.bytes += due.bytes;
            if passes(&network, due.bytes) {
                let (later, mtu) = (self.now + Duration::from_millis(1), self.mtu_of_host);
                let tunnel = (&network, due.host);
                self.probes.record_reply(tunnel, due.number, mtu, later);
            }
        }
        self.now += STEP;
    }

    fn play(&mut self, seconds: u32, passes: impl Fn(&NetworkId, u32) -> bool) {
        for _ in 0..20 * seconds {
            self.step(&passes);
        }
    }

    /// Returns the seconds until all tunnels have a state.
    fn until(&mut self, state: TunnelState, passes: impl Fn(&NetworkId, u32) -> bool) -> u32 {
        let reached = (1..600).find(|_| {
            self.play(1, &passes);
            self.count(state) == self.reports().len()
        });
        reached.unwrap()
    }

    fn reports(&self) -> Vec<TunnelReport> {
        let tables = self.probes.tables.values();
        let reports = tables.flat_map(|table| self.hosts.iter().filter_map(|it| table.report(*it)));
        reports.collect()
    }

    fn count(&self, state: TunnelState) -> usize {
        self.reports().iter().filter(|it| it.state == state).count()
    }

    fn path_mtu(&self) -> Option<u32> {
        self.probes.table(&id(0)).unwrap().path_mtu()
    }
}
