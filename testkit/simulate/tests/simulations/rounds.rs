//! Rounds of random faults: soon after each fault all nodes know each other, suspect no member and hold the same records.
//!
//! `testkit soak` does the same with real hosts. Users of other databases have reported such faults: the parts of a split
//! cluster never merged again (libnetwork#2134, moby#42459, moby#53715), a restarted bootstrap node stayed alone (moby#33346,
//! libnetwork#1734), and entries were missing for hours after a disconnect of a few seconds (moby#53141).

use std::time::Duration;

use networkdb::internal::Rule;
use networkdb::internal::engine::MemberState;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use simulate::sim::{Conditions, Disk, Setup, Sim};

use crate::common::{attach, cluster, key, network, table};

const NODES: usize = 5;
/// Rounds of each seed.
const ROUNDS: usize = 250;
/// Time in which the cluster has to recover from a fault.
const RECOVERY_MAX: Duration = Duration::from_secs(15);
/// Interval between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The fault of a round.
#[derive(Debug)]
enum Fault {
    /// The directions between two nodes that are blocked.
    Blocked(Vec<(usize, usize)>),
    Paused(Vec<usize>),
    Crashed(Vec<usize>, Disk),
    Loss(f64),
}

impl Fault {
    fn random(rng: &mut StdRng) -> Self {
        let mut nodes: Vec<usize> = (0..NODES).collect();
        nodes.shuffle(rng);
        let others = nodes.split_off(rng.random_range(1..NODES));
        let between = nodes
            .iter()
            .flat_map(|from| others.iter().map(|to| (*from, *to)));
        match rng.random_range(0..6) {
            0 => Self::Blocked(between.flat_map(|(a, b)| [(a, b), (b, a)]).collect()),
            1 => Self::Blocked(between.collect()),
            2 => Self::Paused(nodes),
            3 => {
                let disk = [Disk::Kept, Disk::Lost][rng.random_range(0..2)];
                Self::Crashed(nodes, disk)
            }
            4 => Self::Loss(rng.random_range(0.05..0.4)),
            _ => {
                let count = rng.random_range(1..NODES * 2);
                let mut node = || rng.random_range(0..NODES);
                let links = (0..count).map(|_| (node(), node()));
                Self::Blocked(links.filter(|(from, to)| from != to).collect())
            }
        }
    }

    fn begin(&self, sim: &mut Sim) {
        match self {
            Self::Blocked(links) => {
                for (from, to) in links {
                    sim.set_blocked(*from, *to, true);
                }
            }
            Self::Paused(nodes) => nodes.iter().for_each(|node| sim.pause(*node)),
            Self::Crashed(nodes, disk) => {
                nodes.iter().for_each(|node| sim.crash_with(*node, *disk));
            }
            Self::Loss(share) => sim.set_conditions(Conditions::lossy(*share)),
        }
    }

    fn end(&self, sim: &mut Sim) {
        sim.heal();
        match self {
            Self::Blocked(_) => {}
            Self::Paused(nodes) => nodes.iter().for_each(|node| sim.resume(*node)),
            Self::Crashed(nodes, _) => {
                for node in nodes {
                    sim.start(*node);
                    // Fails if the node has restored the attachment from its disk.
                    drop(sim.with(*node, |engine, now| engine.join_network(&network(), now)));
                }
            }
            Self::Loss(_) => sim.set_conditions(Conditions::good()),
        }
    }
}

/// Makes random writes on random nodes for a while.
fn write_for(sim: &mut Sim, rng: &mut StdRng, time: Duration) {
    let end = sim.elapsed() + time;
    while sim.elapsed() < end {
        let node = rng.random_range(0..NODES);
        let (network, table, key) = (network(), table(), key(rng.random_range(0..40)));
        let value = rng.random::<u64>().to_le_bytes().to_vec();
        let action = rng.random_range(0..3);
        // Fails if the node is down, or if the key exists or is missing.
        drop(sim.with(node, |engine, now| match action {
            0 => engine.create_entry(&network, &table, &key, value.into(), now),
            1 => engine.update_entry(&network, &table, &key, value.into(), now),
            _ => engine.delete_entry(&network, &table, &key, now),
        }));
        sim.run_for(Duration::from_millis(rng.random_range(1..400)));
    }
}

/// Returns the deviations from a healthy cluster.
fn deviations(sim: &Sim) -> Vec<String> {
    let mut deviations = Vec::new();
    for node in 0..NODES {
        let mut members = sim.engine(node).members();
        // A node that has lost its disk is another one. Its predecessor at the address is listed for a while.
        members.retain(|member| member.state != MemberState::Left);
        let are_alive = members.iter().all(|it| it.state == MemberState::Alive);
        let attached = sim.engine(node).roster().attached(&network()).len();
        if !are_alive || (members.len(), attached) != (NODES, NODES) {
            deviations.push(format!("n{node}: {attached} attached, {members:?}"));
        }
    }
    if !sim.network_agrees(&network()) {
        deviations.push("tables differ".to_owned());
    }
    deviations
}

/// Plays rounds of a fault and its end. Returns the deviations if the cluster does not recover in time.
fn play(seed: u64, disabled: &[Rule]) -> Result<(), String> {
    let mut setup = Setup::new(seed);
    setup.config.disabled_rules = disabled.to_vec();
    let mut sim = cluster(setup, NODES);
    for node in 0..NODES {
        attach(&mut sim, node);
    }
    sim.run_for(RECOVERY_MAX);
    let mut rng = StdRng::seed_from_u64(seed);
    for round in 0..ROUNDS {
        let fault = Fault::random(&mut rng);
        fault.begin(&mut sim);
        let time = Duration::from_millis(rng.random_range(500..25_000));
        write_for(&mut sim, &mut rng, time);
        fault.end(&mut sim);
        let until = sim.elapsed() + RECOVERY_MAX;
        loop {
            let deviations = deviations(&sim);
            if deviations.is_empty() {
                break;
            }
            if sim.elapsed() > until {
                return Err(format!("round {round}, {fault:?}: {deviations:#?}"));
            }
            sim.run_for(POLL_INTERVAL);
        }
    }
    Ok(())
}

#[test]
#[ignore = "takes minutes; a nightly step runs it"]
fn cluster_recovers_from_each_fault_within_seconds() {
    for seed in 1..=8 {
        if let Err(late) = play(seed, &[]) {
            panic!("seed {seed}, {late}");
        }
    }
}

/// A node that is declared failed loses the timers of its suspicions, and old suspicions are not gossiped again.
#[test]
#[ignore = "takes long; a nightly step runs it"]
fn suspicions_stay_unless_they_are_repeated() {
    let stays = (1..=4).filter_map(|seed| play(seed, &[Rule::RepeatedSuspicion]).err());
    assert!(stays.filter(|late| late.contains("Suspect")).count() > 0);
}
