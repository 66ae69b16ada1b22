//! Requests to all nodes of a network: how long they take, in large clusters and while nodes fail.

use std::time::Duration;

use bytes::Bytes;
use networkdb::internal::engine::{Answers, ConsentError, ConsentRule, Decision};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use simulate::check::{Failure, World};
use simulate::op::{EntryRef, Op};
use simulate::sim::{Conditions, Disk, Setup, Sim};

use crate::common::{attached, key, network, table};

/// Lets all nodes accept everything.
pub(crate) fn set_rules(sim: &mut Sim) {
    for node in 0..sim.count() {
        let rule = ConsentRule::new(|_| Decision::Accept(Vec::new()));
        sim.with(node, |engine, _| {
            engine.set_consent_rule(&network(), &table(), rule)
        });
    }
}

pub(crate) fn propose(sim: &mut Sim, node: usize, number: usize) {
    let (name, value) = ((network(), table(), key(number)), Bytes::from_static(b"v"));
    sim.with(node, |engine, now| {
        engine.create_with_consent(name, value, 0, now)
    });
}

pub(crate) fn result(sim: &mut Sim, node: usize) -> Option<Result<Answers, ConsentError>> {
    sim.take_consents(node).pop().map(|(_, result)| result)
}

#[test]
fn hundred_nodes_consent_within_one_round_trip() {
    let mut sim = attached(Setup::new(1), 100);
    set_rules(&mut sim);
    for (number, node) in [0, 42, 99].into_iter().enumerate() {
        propose(&mut sim, node, number);
        sim.run_for(2 * Conditions::good().delay_max);
        let answers = result(&mut sim, node).expect("in time").expect("accepted");
        assert_eq!(answers.len(), 99);
    }
}

/// Each node remembers the others, so none has to wait for unknown ones.
#[test]
fn nodes_that_have_all_restarted_consent_as_soon_as_they_have_found_each_other() {
    let mut sim = attached(Setup::new(1), 5);
    sim.run_for(Duration::from_secs(1));
    for node in 0..5 {
        sim.crash(node);
    }
    for node in 0..5 {
        sim.start(node);
        sim.run_for(Duration::from_millis(200));
    }
    set_rules(&mut sim);
    propose(&mut sim, 2, 1);
    sim.run_for(Duration::from_secs(2));
    let result = result(&mut sim, 2).expect("it has ended");
    assert!(result.is_ok(), "{result:?}");
}

/// The detection time of a cluster of ten is 3.7 s. If half of the nodes fail at the same time, it can take longer.
#[test]
fn request_ends_in_time_however_many_nodes_fail() {
    for failing in 1..10 {
        for pause in [0, 400] {
            let mut sim = attached(Setup::new(failing), 10);
            set_rules(&mut sim);
            propose(&mut sim, 0, 1);
            let mut left = Duration::from_millis(4_700);
            for node in 1..=usize::try_from(failing).expect("a small number") {
                sim.crash(node);
                sim.run_for(Duration::from_millis(pause));
                left -= Duration::from_millis(pause);
            }
            sim.run_for(left);
            let result = result(&mut sim, 0).expect("it has ended");
            if failing < 3 && pause == 0 {
                assert!(result.is_ok(), "{failing} nodes failed: {result:?}");
            }
        }
    }
}

/// Five nodes claim and release three keys. They crash, stop and pause, but there is no partition.
fn claim_at_random(world: &mut World, rng: &mut StdRng) -> Result<(), Failure> {
    for node in 0..5 {
        world.apply(&Op::Attach(node, 0))?;
    }
    world.run_for(Duration::from_secs(20))?;
    for value in 0..300 {
        let node = rng.random_range(0..5);
        let entry = EntryRef {
            node,
            network: 0,
            key: rng.random_range(0..3),
        };
        let accepted = world.accepted_claims();
        let op = match rng.random_range(0..16) {
            0..4 => Op::Release(*accepted.choose(rng).unwrap_or(&entry)),
            4..11 => Op::Claim(entry, value),
            11 => Op::Crash(node, Disk::Kept),
            12 => Op::Stop(node),
            13 => Op::Pause(node),
            14 => Op::Resume(node),
            _ => Op::Start(node),
        };
        world.apply(&op)?;
        world.run_for(Duration::from_millis(rng.random_range(0..6_000)))?;
    }
    Ok(())
}

/// Most random runs of [`simulate::sim::swarm`] have a partition, in which two nodes can have one claim.
#[test]
fn claims_exclude_each_other_while_nodes_restart() {
    let mut accepted = 0;
    for seed in 0..20 {
        let mut world = World::new(Setup::new(seed), 5, 1).expect("a cluster");
        let mut rng = StdRng::seed_from_u64(seed);
        if let Err(failure) = claim_at_random(&mut world, &mut rng) {
            panic!("seed {seed}: {failure}\n{}", world.history.join("\n"));
        }
        let lines = world.history.iter();
        accepted += lines.filter(|line| line.ends_with(": accepted")).count();
    }
    assert!(accepted > 200, "{accepted}");
}
