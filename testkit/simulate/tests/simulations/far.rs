//! Far and lossy links, with the default settings.

use std::time::Duration;

use networkdb::internal::Epoch;
use networkdb::internal::engine::{MemberState, MemberStatus};
use networkdb::{GossipKey, Keyring};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use simulate::sim::{FarLink, Setup, Sim};

use crate::common::{BUDGET, agree, attach, attached, is_visible, write};
use crate::consent::{propose, result, set_rules};

/// Round trips in milliseconds: another continent, and two such ways through a relay.
const ROUND_TRIPS: [u64; 2] = [300, 700];

#[test]
fn far_node_joins_at_its_first_attempt() {
    for (millis, seed) in cases(20) {
        let mut sim = attached(sealed(seed), 3);
        let new = sim.add_node();
        sim.set_far(&[new], &[0, 1, 2], lossy(millis));
        sim.join(new, 0);
        // A stream and a first contact take three round trips each. The rest is for losses.
        let budget = Duration::from_millis(3_000 + 10 * millis);
        let joined = sim.run_until(budget, Sim::members_agree);
        assert!(joined.is_some(), "{millis} ms, seed {seed}");
        let before = epochs(&sim);
        sim.run_for(Duration::from_secs(20));
        assert_eq!(epochs(&sim), before, "{millis} ms, seed {seed}");
    }
}

#[test]
fn far_members_stay_up_and_are_rarely_suspected() {
    for ((millis, seed), nodes) in cases(4).zip([2, 3].into_iter().cycle()) {
        let mut sim = spread(sealed(seed), nodes, lossy(millis));
        let before = epochs(&sim);
        let mut suspected = 0;
        for _ in 0..1_000 {
            sim.run_for(Duration::from_millis(500));
            suspected += u32::from(member(&sim, 0, 1).state != MemberState::Alive);
        }
        let case = format!("{millis} ms, seed {seed}");
        assert_eq!(epochs(&sim), before, "{case}");
        assert!(suspected < 10, "{case}: {suspected} of 1,000 looks");
        let measured = member(&sim, 0, 1).round_trip.expect("it has answered");
        assert!(measured.as_millis().abs_diff(millis.into()) < 10, "{case}");
    }
}

#[test]
fn refuted_suspicion_is_no_failure() {
    for seed in 0..5 {
        let mut sim = attached(Setup::new(seed), 2);
        let before = epochs(&sim);
        for _ in 0..6 {
            sim.partition(&[0], &[1]);
            sim.run_for(Duration::from_millis(900));
            sim.heal();
            sim.run_for(Duration::from_secs(5));
        }
        assert_eq!(epochs(&sim), before, "seed {seed}");
        assert!(member(&sim, 0, 1).incarnation > Some(0), "seed {seed}");
    }
}

#[test]
fn first_read_over_a_far_link_is_complete() {
    for (millis, seed) in cases(10) {
        let mut sim = attached(sealed(seed), 2);
        write(&mut sim, 0, 0..2_000, "v");
        let new = sim.add_node();
        sim.set_far(&[new], &[0, 1], lossy(millis));
        sim.join(new, 0);
        sim.run_until(BUDGET, |sim| sim.engine(new).roster().members().len() > 1);
        attach(&mut sim, new);
        sim.run_until(BUDGET, |sim| !sim.ready(new).is_empty());
        assert!(sim.ready(new)[0].1, "{millis} ms, seed {seed}");
        assert!(is_visible(&sim, new, 1_999), "{millis} ms, seed {seed}");
    }
}

#[test]
fn consent_outlasts_the_detection_of_a_far_member() {
    for (millis, seed) in cases(10) {
        let mut sim = spread(sealed(seed), 3, lossy(millis));
        set_rules(&mut sim);
        for number in 0..2 {
            propose(&mut sim, 0, number);
            sim.run_for(Duration::from_secs(15));
            let result = result(&mut sim, 0).expect("it has ended");
            assert!(result.is_ok(), "{millis} ms, seed {seed}: {result:?}");
            if number == 0 {
                sim.crash(2);
            }
        }
    }
}

#[test]
fn entries_of_a_far_host_stay_visible_without_its_node() {
    for seed in 0..5 {
        let mut setup = sealed(seed);
        setup.has_data_path = true;
        let mut sim = spread(setup, 2, lossy(1_000));
        write(&mut sim, 1, [1], "v");
        agree(&mut sim);
        sim.crash(1);
        sim.run_for(Duration::from_secs(300));
        assert_eq!(sim.take_violation(), None, "seed {seed}");
        assert!(is_visible(&sim, 0, 1), "seed {seed}");
    }
}

#[test]
fn far_member_does_not_slow_the_detection_of_a_near_one() {
    for seed in 0..20 {
        let mut sim = attached(sealed(seed), 3);
        let link = FarLink {
            loss: 0.0,
            ..lossy(300)
        };
        sim.set_far(&[2], &[0, 1], link);
        sim.run_for(Duration::from_millis(20_000 + 70 * seed));
        sim.crash(1);
        let is_down = |sim: &Sim| member(sim, 0, 1).state == MemberState::Down;
        let took = sim.run_until(BUDGET, is_down).expect("it is detected");
        assert!(took < Duration::from_millis(4_400), "seed {seed}: {took:?}");
    }
}

#[test]
fn far_member_is_detected_in_the_time_that_the_manual_gives() {
    for (millis, seed) in cases(20) {
        let mut sim = spread(sealed(seed), 3, lossy(millis));
        sim.run_for(Duration::from_millis(70 * seed));
        sim.crash(1);
        let limit = Duration::from_secs(if millis == 300 { 6 } else { 11 });
        let detected = sim.run_until(limit, Sim::members_agree);
        assert!(detected.is_some(), "{millis} ms, seed {seed}");
    }
}

#[test]
fn far_link_costs_no_more_idle_datagrams() {
    let datagrams = |millis| {
        let link = FarLink {
            loss: 0.0,
            ..lossy(millis)
        };
        let mut sim = spread(sealed(1), 3, link);
        sim.sent = Some(Vec::new());
        sim.run_for(Duration::from_secs(120));
        sim.sent.map_or(0, |sent| sent.len())
    };
    let near = datagrams(0);
    assert!(near > 1_000, "{near}");
    for millis in ROUND_TRIPS {
        let far = datagrams(millis);
        assert!(far <= near + near / 100, "{millis} ms: {far}, not {near}");
    }
}

#[test]
fn member_that_answers_only_through_others_has_no_round_trip() {
    for seed in 0..5 {
        let mut sim = attached(Setup::new(seed), 3);
        sim.run_for(Duration::from_secs(3));
        sim.partition(&[0], &[1]);
        sim.run_for(Duration::from_secs(3));
        assert_eq!(member(&sim, 0, 1).state, MemberState::Alive, "seed {seed}");
        assert_eq!(member(&sim, 0, 1).round_trip, None, "seed {seed}");
        assert!(member(&sim, 0, 2).round_trip.is_some(), "seed {seed}");
        sim.heal();
        sim.run_for(Duration::from_secs(3));
        assert!(member(&sim, 0, 1).round_trip.is_some(), "seed {seed}");
    }
}

/// Lists each round trip with some seeds.
fn cases(seeds: u64) -> impl Iterator<Item = (u64, u64)> {
    let with_seeds = move |millis| (0..seeds).map(move |seed| (millis, seed));
    ROUND_TRIPS.into_iter().flat_map(with_seeds)
}

fn lossy(millis: u64) -> FarLink {
    FarLink {
        round_trip: Duration::from_millis(millis),
        loss: 0.02,
    }
}

/// Returns settings with a gossip key. Its challenges lengthen the first contact of two nodes.
fn sealed(seed: u64) -> Setup {
    let mut setup = Setup::new(seed);
    let key = GossipKey::generate_from(&mut StdRng::seed_from_u64(seed));
    setup.keyring = Some(Keyring::new(key));
    setup
}

/// Starts attached nodes on a local network, moves them apart, and lets them measure that.
fn spread(setup: Setup, nodes: usize, link: FarLink) -> Sim {
    let mut sim = attached(setup, nodes);
    let all = sim.up();
    sim.set_far(&all, &all, link);
    sim.run_for(Duration::from_secs(30));
    sim
}

/// Returns the epoch of each node. It rises when the node returns from a failure.
fn epochs(sim: &Sim) -> Vec<Epoch> {
    let up = sim.up().into_iter();
    up.map(|node| sim.engine(node).epoch()).collect()
}

/// Returns a node as another one sees it.
fn member(sim: &Sim, by: usize, node: usize) -> MemberStatus {
    let mut members = sim.engine(by).members().into_iter();
    let member = members.find(|member| member.id == *sim.id(node));
    member.expect("the node is known")
}
