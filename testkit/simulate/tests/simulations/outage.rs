//! The switch of a large cluster fails.

use std::time::Duration;

use simulate::sim::{Setup, Sim};

const NODES: usize = 40;

fn cut_all_links(seed: u64) -> Sim {
    let mut sim = Sim::cluster(Setup::new(seed), NODES);
    sim.run_for(Duration::from_secs(10));
    let all = Vec::from_iter(0..NODES);
    for node in 1..NODES {
        sim.partition(&all[..node], &[node]);
    }
    sim
}

fn failures(sim: &Sim) -> Vec<u64> {
    let up = sim.up().into_iter();
    up.map(|it| sim.engine(it).stats().members_failed).collect()
}

#[test]
fn short_outage_costs_no_member_and_hides_no_crash() {
    for seed in 1..=3 {
        let mut sim = cut_all_links(seed);
        sim.run_for(Duration::from_secs(20));
        sim.crash(NODES - 1);
        sim.heal();
        sim.run_for(Duration::from_secs(30));
        assert_eq!(failures(&sim), [1; NODES - 1], "seed {seed}");
        assert!(sim.members_agree(), "seed {seed}");
    }
}

#[test]
fn outage_during_which_the_nodes_begin_to_lag_costs_no_member() {
    for seed in 1..=3 {
        let mut sim = cut_all_links(seed);
        sim.run_for(Duration::from_secs(2));
        for _ in 0..36 {
            (0..NODES).for_each(|node| sim.pause(node));
            sim.run_for(Duration::from_millis(190));
            (0..NODES).for_each(|node| sim.resume(node));
            sim.run_for(Duration::from_millis(310));
        }
        sim.heal();
        sim.run_for(Duration::from_secs(60));
        assert_eq!(failures(&sim), [0; NODES], "seed {seed}");
    }
}

#[test]
fn long_outage_is_noticed_and_ends() {
    let mut sim = cut_all_links(1);
    sim.run_for(Duration::from_secs(90));
    assert_eq!(failures(&sim), [NODES as u64 - 1; NODES]);
    sim.heal();
    assert!(
        sim.run_until(Duration::from_secs(30), Sim::members_agree)
            .is_some()
    );
}
