//! Networks that are too large for direct pushes: broadcast trees and their feeds.

use std::time::Duration;

use networkdb::Keyring;
use simulate::sim::{Setup, Sim};
use simulate::spread::spread;

use crate::common::{agree, attached, is_visible, len, network, sum, write};

/// Ten times the writes that start feeds here.
const BURST: usize = 1_000;

fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn large(seed: u64) -> Sim {
    let mut setup = Setup::new(seed);
    setup.config.feed_from = BURST / 10;
    let mut sim = Sim::acquainted(setup, 100, &network());
    sim.run_for(millis(1_000));
    sim
}

/// Trees with two children per node, so that they have several levels.
fn deep(seed: u64) -> Setup {
    let mut setup = Setup::new(seed);
    setup.config.push_direct_max = 4;
    setup.config.feed_from = BURST / 10;
    setup
}

fn received(sim: &Sim) -> u64 {
    sum(sim, |it| it.events_received + it.sync_records_received)
}

/// Returns the nodes that have passed on writes.
fn relays(sim: &Sim) -> Vec<usize> {
    let is_relay = |node: &usize| sim.engine(*node).stats().events_relayed > 0;
    sim.up().into_iter().filter(is_relay).collect()
}

fn holds_the_targets(setup: &Setup, nodes: usize, writes: usize) {
    for it in spread(setup.clone(), nodes, 0.0, 3) {
        assert!(it.copies <= 2.5 && it.reached[2] < millis(20), "{it:?}");
    }
    for it in spread(setup.clone(), nodes, 0.05, writes) {
        let limits = [100, 1_000, 5_000].map(millis);
        let is_in_time = it
            .reached
            .iter()
            .zip(limits)
            .all(|(at, limit)| *at <= limit);
        assert!(is_in_time, "seed {}, {nodes} nodes: {it:?}", setup.seed);
    }
}

#[test]
fn write_needs_two_copies_and_survives_losses_and_failed_nodes() {
    for seed in 1..=3 {
        holds_the_targets(&Setup::new(seed), 100, 10);
    }
    holds_the_targets(&Setup::new(1), 1_000, 2);
}

#[test]
#[ignore = "takes minutes"]
fn same_holds_for_many_writes_and_for_ten_thousand_nodes() {
    for seed in 1..=20 {
        let key = Keyring::parse("AAAAAAAAAAAAAAAAAAAAAA==").unwrap();
        let keyring = (seed % 2 == 0).then_some(key);
        holds_the_targets(
            &Setup {
                keyring,
                ..Setup::new(seed)
            },
            100,
            20,
        );
    }
    holds_the_targets(&Setup::new(2), 1_000, 20);
    holds_the_targets(&Setup::new(1), 10_000, 3);
}

/// More would take a key above 2.5 times its bytes in a network with direct pushes.
#[test]
fn key_costs_two_digests_at_two_keys_a_second_and_five_when_it_is_alone() {
    for (pause, most) in [(500, 2), (3_000, 5)] {
        let mut sim = large(8);
        let mut digests = |has_writes: bool| {
            let before = sum(&sim, |it| it.digests_equal + it.digests_different);
            for key in 0..10 {
                write(&mut sim, key, has_writes.then_some(key), "v");
                sim.run_for(millis(pause));
            }
            sum(&sim, |it| it.digests_equal + it.digests_different) - before
        };
        let (idle, busy) = (digests(false), digests(true));
        let per_key = (busy - idle + 500) / 1_000;
        assert!((1..=most).contains(&per_key), "{pause} ms: {per_key}");
    }
}

#[test]
fn no_single_dead_relay_keeps_a_write_from_any_node() {
    let mut sim = large(1);
    write(&mut sim, 0, [0], "v");
    agree(&mut sim);
    let relays = relays(&sim);
    assert!(relays.len() >= 18, "{relays:?}");
    for (number, relay) in (1..).zip(relays) {
        sim.run_for(millis(2_000));
        sim.pause(relay);
        write(&mut sim, 0, [number], "v");
        // Before the first digest.
        sim.run_for(millis(9));
        let missing: Vec<usize> = (0..100)
            .filter(|node| !is_visible(&sim, *node, number))
            .collect();
        assert_eq!(missing, [relay]);
        sim.resume(relay);
    }
}

#[test]
fn burst_follows_one_tree_in_streams() {
    let mut sim = large(2);
    write(&mut sim, 0, 0..BURST, "v");
    let took = agree(&mut sim);
    assert!(took < millis(100), "{took:?}");
    sim.run_for(millis(5_000));
    let copies = received(&sim) as f64 / (99 * BURST) as f64;
    assert!(copies < 1.1, "{copies}");
    assert!(sim.engine(0).stats().feeds_opened <= 12);
    assert_eq!((0..100).map(|node| sim.streams(node)).sum::<usize>(), 0);
}

#[test]
fn burst_passes_several_levels() {
    let mut sim = attached(deep(3), 20);
    write(&mut sim, 0, 0..BURST, "v");
    agree(&mut sim);
    assert_eq!(sum(&sim, |it| it.sync_records_received), 0);
    assert!(sim.engine(0).stats().feeds_opened <= 3);
}

#[test]
#[ignore = "takes long; a nightly step runs it"]
fn long_burst_gets_around_a_relay_that_has_died() {
    let mut sim = large(4);
    write(&mut sim, 0, 0..200, "v");
    agree(&mut sim);
    let bulk = |node: &usize| sim.engine(*node).stats().events_relayed > 200;
    let relay = (0..100).find(bulk).expect("a relay of the feed");
    sim.run_for(millis(5_000));
    sim.crash(relay);
    // A write each millisecond leaves no pause for digests.
    for step in 0..20 {
        write(&mut sim, 0, 200 + step * 110..200 + (step + 1) * 110, "v");
        sim.run_for(millis(1));
    }
    sim.run_for(millis(5));
    let least = sim.up().into_iter().map(|node| len(&sim, node)).min();
    assert!(least > Some(1_500), "{least:?}");
    agree(&mut sim);
}

#[test]
fn paused_leaf_delays_no_other_node_and_catches_up() {
    let mut sim = large(5);
    write(&mut sim, 0, [0], "v");
    agree(&mut sim);
    let relays = relays(&sim);
    let leaf = (1..100).find(|node| !relays.contains(node)).unwrap();
    sim.pause(leaf);
    write(&mut sim, 0, 0..400, vec![7; 5_000]);
    sim.run_for(millis(200));
    let behind: Vec<usize> = (0..100).filter(|node| len(&sim, *node) < 400).collect();
    assert_eq!(behind, [leaf]);
    sim.run_for(millis(8_000));
    sim.resume(leaf);
    agree(&mut sim);
}

#[test]
fn members_that_most_others_cannot_reach_lose_no_write() {
    let mut sim = attached(deep(7), 20);
    // They stay members, and so in the trees, because the others reach them through these four.
    let (detached, far) = ([0, 1, 2], Vec::from_iter(7..20));
    sim.partition(&detached, &far);
    for node in 0..20 {
        write(&mut sim, node, [node], "v");
        sim.run_for(millis(100));
    }
    write(&mut sim, 10, 20..BURST, "v");
    agree(&mut sim);
    assert!((0..20).all(|node| len(&sim, node) == BURST));
}
