//! All nodes of a large cluster share a core that is too slow for a burst of their work.

use std::time::Duration;

use simulate::sim::{Setup, Sim};

use crate::common::{agree, attach, attached, members_agree, sum};
use crate::consent::{propose, result, set_rules};

const NODES: usize = 70;

/// Returns an idle cluster that takes half of its core, and the cost of an event.
fn half_busy(seed: u64) -> (Sim, Duration) {
    let mut sim = attached(Setup::new(seed), NODES);
    sim.run_for(Duration::from_secs(10));
    let cost = Duration::from_millis(500) / events_per_second(&mut sim);
    sim.share_core(cost);
    (sim, cost)
}

fn events_per_second(sim: &mut Sim) -> u32 {
    let before = sim.steps();
    sim.run_for(Duration::from_secs(5));
    u32::try_from((sim.steps() - before) / 5).expect("a small number")
}

/// Repeats the proposals of some nodes until all have consent, as hosts do for their addresses.
fn get_consent(sim: &mut Sim, mut nodes: Vec<usize>) {
    set_rules(sim);
    nodes.iter().for_each(|node| propose(sim, *node, *node));
    for _ in 0..90 {
        sim.run_for(Duration::from_secs(1));
        nodes.retain(|node| match result(sim, *node) {
            Some(Ok(_)) => false,
            Some(Err(_)) => {
                propose(sim, *node, *node);
                true
            }
            None => true,
        });
        if nodes.is_empty() {
            return;
        }
    }
    panic!("no consent for {nodes:?}");
}

fn assert_recovered(sim: &mut Sim, cost: Duration) {
    agree(sim);
    sim.run_for(Duration::from_secs(20));
    let busy = cost * events_per_second(sim);
    assert!(
        busy < Duration::from_millis(700),
        "busy for {busy:?} a second"
    );
    assert_eq!(sum(sim, |it| it.members_failed), 0);
}

#[test]
fn joins_that_overload_the_core_end_and_cost_no_member() {
    let (mut sim, cost) = half_busy(1);
    let new = Vec::from_iter((0..16).map(|_| sim.add_node()));
    for node in &new {
        sim.join(*node, 0);
        attach(&mut sim, *node);
    }
    members_agree(&mut sim);
    get_consent(&mut sim, new);
    assert_recovered(&mut sim, cost);
}

/// After a pause, each node has to ask each other one before it consents.
#[test]
fn machine_that_has_stalled_recovers() {
    let (mut sim, cost) = half_busy(2);
    (0..NODES).for_each(|node| sim.pause(node));
    sim.run_for(Duration::from_secs(5));
    (0..NODES).for_each(|node| sim.resume(node));
    get_consent(&mut sim, vec![0]);
    assert_recovered(&mut sim, cost);
}

#[test]
fn core_that_is_too_slow_for_idle_nodes_hides_no_crash_and_invents_none() {
    let (mut sim, cost) = half_busy(3);
    sim.share_core(cost * 3);
    sim.run_for(Duration::from_secs(30));
    sim.crash(0);
    members_agree(&mut sim);
    get_consent(&mut sim, vec![1]);
    assert_eq!(sum(&sim, |it| it.members_failed), NODES as u64 - 1);
}
