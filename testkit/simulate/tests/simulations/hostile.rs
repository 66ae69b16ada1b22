//! A member that attacks the others with the gossip key. Its messages are in `sim/hostile.rs`.

use std::time::Duration;

use networkdb::internal::Rule;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use simulate::sim::{Seen, Setup, Sim};

use crate::common::{attached, network, write};

const NODES: usize = 5;
/// Keys that each node writes.
const KEYS: usize = 10;
const ATTACKS: usize = 1_000;
/// Interval between two attacks, of 20 messages each.
const INTERVAL: Duration = Duration::from_millis(10);
/// Time in which the cluster has to recover.
const RECOVERY_MAX: Duration = Duration::from_secs(30);
/// Datagrams that the nodes may send for each message of the attacker.
const ANSWERS_MAX: usize = 6;

/// Returns the entries that readers of each node see.
fn shown(sim: &Sim) -> Vec<Seen> {
    (0..NODES).map(|node| sim.seen(node).clone()).collect()
}

/// Returns why the cluster does not recover from the attacks of a seed.
fn attack(seed: u64, disabled: &[Rule]) -> Result<(), String> {
    let mut setup = Setup::new(seed);
    setup.config.disabled_rules = disabled.to_vec();
    let mut sim = attached(setup, NODES);
    for node in 0..NODES {
        write(&mut sim, node, node * KEYS..(node + 1) * KEYS, "v");
    }
    sim.run_for(Duration::from_secs(5));
    let before = shown(&sim);
    assert_eq!(before[0].len(), NODES * KEYS);
    sim.sent = Some(Vec::new());
    let mut rng = StdRng::seed_from_u64(seed);
    for _ in 0..ATTACKS {
        let victim = rng.random_range(0..NODES);
        sim.attack(victim, rng.random());
        sim.run_for(INTERVAL);
    }
    let sent = sim.sent.take().map_or(0, |sent| sent.len());
    if sent > 20 * ATTACKS * ANSWERS_MAX {
        return Err(format!("{sent} datagrams"));
    }
    let recovered = sim.run_until(RECOVERY_MAX, |sim| {
        sim.members_agree() && shown(sim) == before && sim.network_agrees(&network())
    });
    let entries: Vec<usize> = shown(&sim).iter().map(Seen::len).collect();
    let state = format!(
        "members agree: {}, entries: {entries:?}",
        sim.members_agree()
    );
    recovered.map(drop).ok_or(state)
}

#[test]
#[ignore = "takes long; a nightly step runs it"]
fn cluster_recovers_from_a_hostile_member_within_seconds() {
    for seed in 1..=4 {
        if let Err(why) = attack(seed, &[]) {
            panic!("seed {seed}: {why}");
        }
    }
    let lost = attack(1, &[Rule::Restore]);
    assert!(lost.is_err(), "forged records replace entries for good");
}
