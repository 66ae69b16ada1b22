//! Nodes that do not answer while their hosts run.

use std::time::Duration;

use networkdb::internal::Rule;
use simulate::sim::{Setup, Sim};

use crate::common::{BUDGET, agree, attached, is_visible, members_agree, write};

/// Time in which a node that has failed is detected.
const DETECTION: Duration = Duration::from_secs(4);

/// Starts five nodes with a data path. Each has an entry under its own number.
fn populated(seed: u64, disabled: &[Rule]) -> Sim {
    let mut setup = Setup::new(seed);
    setup.has_data_path = true;
    setup.config.disabled_rules = disabled.to_vec();
    let mut sim = attached(setup, 5);
    for node in 0..5 {
        write(&mut sim, node, [node], "v");
    }
    agree(&mut sim);
    sim
}

/// Returns true if the running nodes other than its owner show the entry of a node.
fn others_show(sim: &Sim, owner: usize) -> bool {
    let mut others = sim.up().into_iter().filter(|node| *node != owner);
    others.all(|node| is_visible(sim, node, owner))
}

#[test]
fn entries_of_a_crashed_node_stay_visible_while_its_host_runs() {
    let hidden = |seed, disabled: &[Rule]| {
        let mut sim = populated(seed, disabled);
        sim.crash(2);
        members_agree(&mut sim);
        let hidden = sim.run_until(Duration::from_secs(60), |sim| !others_show(sim, 2));
        let violation = sim.take_violation();
        sim.start(2);
        members_agree(&mut sim);
        agree(&mut sim);
        hidden.is_some() || violation.is_some()
    };
    for seed in 0..5 {
        assert!(!hidden(seed, &[]), "seed {seed}");
        assert!(hidden(seed, &[Rule::SilentNodes]), "seed {seed}");
    }
}

#[test]
fn entries_stay_visible_while_gossip_is_blocked() {
    for seed in 0..5 {
        let mut sim = populated(seed, &[]);
        sim.partition(&[0, 1], &[2, 3, 4]);
        sim.partition(&[0], &[1]);
        sim.run_for(Duration::from_secs(60));
        assert!((0..5).all(|owner| others_show(&sim, owner)), "seed {seed}");
        assert_eq!(sim.take_violation(), None, "seed {seed}");
        sim.heal();
        members_agree(&mut sim);
        assert!((0..5).all(|owner| others_show(&sim, owner)), "seed {seed}");
    }
}

#[test]
fn entries_of_a_dead_host_are_hidden_in_time() {
    let is_hidden = |sim: &Sim| !(0..4).any(|node| is_visible(sim, node, 4));
    for seed in 0..10 {
        let mut sim = populated(seed, &[]);
        sim.crash(4);
        sim.stop_host(4);
        let took = sim.run_until(BUDGET, is_hidden).expect("hidden");
        assert!(took <= DETECTION, "seed {seed}: {took:?}");
        sim.start(4);
        agree(&mut sim);
        sim.crash(4);
        sim.run_for(Duration::from_secs(10) + Duration::from_millis(100 * seed));
        assert!(others_show(&sim, 4), "seed {seed}");
        sim.stop_host(4);
        let took = sim.run_until(BUDGET, is_hidden).expect("hidden");
        assert!(took <= Duration::from_secs(6), "seed {seed}: {took:?}");
    }
}

#[test]
fn restarted_node_shows_the_entries_of_a_silent_one() {
    for seed in 0..5 {
        let mut sim = populated(seed, &[]);
        sim.crash(4);
        sim.run_for(Duration::from_secs(10));
        sim.crash(1);
        sim.start(1);
        let shown = sim.run_until(Duration::from_secs(10), |sim| is_visible(sim, 1, 4));
        assert!(shown.is_some(), "seed {seed}");
    }
}
