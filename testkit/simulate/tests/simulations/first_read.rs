//! First reads: what a program sees when it has joined a network.
//!
//! All nodes start at once and do the same: join through the first node, join the network, read it, write an entry.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use networkdb::internal::Rule;
use networkdb::internal::wire::{self, DigestsKind, Message};
use simulate::check::{Failure, World};
use simulate::sim::{Conditions, Setup, Sim};

use crate::common::{agree, attach, attached, cluster, len, members_agree, network, table, write};

const NODES: usize = 5;
/// Time in which all programs have to be done.
const BUDGET: Duration = Duration::from_secs(60);

/// Progress of the program on a node.
#[derive(Clone, Debug, PartialEq)]
enum Step {
    /// It waits for a seed.
    Starting,
    /// It has joined the network. The entries that the others had at that time must be in its first read.
    Joining(BTreeSet<String>),
    Done,
}

fn keys(sim: &Sim, node: usize) -> BTreeSet<String> {
    sim.table(node, &network(), &table()).into_keys().collect()
}

/// Runs the programs. Returns the number of first reads that lack an entry.
fn incomplete(seed: u64, conditions: Conditions, disabled: &[Rule]) -> usize {
    let mut setup = Setup::new(seed);
    setup.conditions = conditions;
    setup.config.disabled_rules = disabled.to_vec();
    // No answer takes as long, however many datagrams are lost.
    setup.config.join_network_timeout = BUDGET;
    let mut sim = Sim::cluster(setup, NODES);
    let mut steps = vec![Step::Starting; NODES];
    let mut incomplete = 0;
    let done = |steps: &[Step]| steps.iter().all(|step| *step == Step::Done);
    while !done(&steps) {
        assert!(sim.elapsed() < BUDGET, "seed {seed}: {steps:?}");
        sim.run_for(Duration::from_micros(100));
        for (node, step) in steps.iter_mut().enumerate() {
            let has_seed = node == 0 || sim.engine(node).roster().members().len() > 1;
            match step {
                Step::Starting if has_seed => {
                    let had = (0..NODES).flat_map(|other| keys(&sim, other)).collect();
                    attach(&mut sim, node);
                    *step = Step::Joining(had);
                }
                Step::Joining(had) if !sim.ready(node).is_empty() => {
                    assert!(
                        sim.ready(node)[0].1,
                        "seed {seed}: n{node} was not answered"
                    );
                    incomplete += usize::from(!had.is_subset(&keys(&sim, node)));
                    write(&mut sim, node, [node], "v");
                    *step = Step::Done;
                }
                Step::Starting | Step::Joining(_) | Step::Done => {}
            }
        }
    }
    incomplete
}

fn conditions() -> [Conditions; 3] {
    let good = Conditions::good();
    let slow = Conditions {
        delay_max: Duration::from_millis(50),
        ..good
    };
    [good, slow, Conditions { loss: 0.2, ..slow }]
}

#[test]
fn first_read_has_the_entries_of_all_peers_despite_loss_and_delay() {
    let mut without_rule = 0;
    for conditions in conditions() {
        let all = (0..60).map(|seed| incomplete(seed, conditions, &[]));
        assert_eq!(all.sum::<usize>(), 0, "{conditions:?}");
        let one_sync = (0..60).map(|seed| incomplete(seed, conditions, &[Rule::FirstRead]));
        without_rule += one_sync.sum::<usize>();
    }
    assert!(without_rule > 0, "nothing breaks without the rule");
}

/// n1 holds the entry, and n2 has just attached when n3 does.
const SCENARIO: &str = "
    weather 30 0 0 50
    n1 attach net0
    run 1000
    n1 create net0 k0 1
    n2 attach net0
    run 20
    n3 attach net0
    run 20
    n0 attach net0
    run 8000
";

#[test]
fn checker_finds_first_reads_that_lack_an_entry() {
    let play = |disabled: &[Rule], seed| -> Result<(), Failure> {
        let mut setup = Setup::new(seed);
        setup.config.disabled_rules = disabled.to_vec();
        World::new(setup, 4, 1)?.run_scenario(SCENARIO)
    };
    for seed in 0..20 {
        if let Err(failure) = play(&[], seed) {
            panic!("seed {seed}: {failure}");
        }
    }
    let broken = (0..20).filter_map(|seed| play(&[Rule::FirstRead], seed).err());
    let broken: BTreeSet<u8> = broken.map(|failure| failure.invariant).collect();
    assert_eq!(broken, BTreeSet::from([9]));
}

#[test]
fn networks_that_are_joined_at_once_share_their_questions() {
    const MEMBERS: usize = 40;
    const NETWORKS: usize = 20;
    let mut sim = cluster(Setup::new(1), MEMBERS);
    sim.run_for(Duration::from_secs(5));
    let sent = |sim: &Sim| sim.engine(1).stats().push_pulls_completed;
    let before = sent(&sim);
    sim.sent = Some(Vec::new());
    sim.with(1, |engine, now| {
        for number in 0..NETWORKS {
            let network = networkdb::NetworkId::new(format!("net-{number}"));
            let joined = engine.join_network(&network.expect("a valid name"), now);
            joined.expect("not attached yet");
        }
    });
    let is_ready = |sim: &Sim| sim.ready(1).len() == NETWORKS;
    let took = sim.run_until(BUDGET, is_ready).expect("all members answer");
    assert!(took < Duration::from_millis(20), "{took:?}");
    assert!(sim.ready(1).iter().all(|(_, is_synced)| *is_synced));
    // Broadcasts, questions, answers and a few digests. One round for each network would take 20 times as many.
    let datagrams = sim.sent.take().map_or(0, |sent| sent.len());
    assert!(datagrams < 10 * MEMBERS, "{datagrams}");
    assert!(sent(&sim) - before < 5);
}

#[test]
fn questions_about_the_cluster_slow_down_while_many_members_do_not_agree() {
    let other = networkdb::NetworkId::new("other").expect("a valid name");
    let mut setup = Setup::new(1);
    setup.config.join_network_timeout = BUDGET;
    let mut sim = Sim::acquainted(setup, 100, &other);
    sim.run_for(Duration::from_secs(1));
    sim.partition(&[0], &Vec::from_iter(1..100));
    sim.sent = Some(Vec::new());
    attach(&mut sim, 0);
    sim.run_for(Duration::from_secs(3));
    // Three for each member, a hundred per second, and the digests of the others. Each 80 ms would be 4,000.
    let datagrams = sim.sent.take().map_or(0, |sent| sent.len());
    assert!((500..900).contains(&datagrams), "{datagrams}");
    sim.heal();
    let is_ready = |sim: &Sim| sim.ready(0).contains(&(network(), true));
    let took = sim.run_until(BUDGET, is_ready).expect("all members answer");
    assert!(took < Duration::from_secs(5), "{took:?}");
}

#[test]
fn questions_to_many_members_share_their_rounds() {
    static ROUNDS: AtomicU64 = AtomicU64::new(0);
    let other = networkdb::NetworkId::new("other").expect("a valid name");
    let mut sim = Sim::acquainted(Setup::new(1), 265, &other);
    sim.set_conditions(Conditions {
        delay_max: Duration::from_millis(100),
        ..Conditions::good()
    });
    sim.set_interceptor(Some(|message| {
        for part in wire::decode(message.bytes.clone()).messages {
            if let Message::Digests(digests) = part
                && let DigestsKind::Question(round) = digests.kind
            {
                ROUNDS.fetch_max(round, Ordering::Relaxed);
            }
        }
        Some(message.bytes.clone())
    }));
    sim.run_for(Duration::from_secs(3));
    let before = ROUNDS.load(Ordering::Relaxed);
    (0..20).for_each(|node| attach(&mut sim, node));
    sim.run_for(Duration::from_millis(500));
    // The quick ones, and then one each 10 ms.
    let rounds = ROUNDS.load(Ordering::Relaxed) - before;
    assert!((10..=60).contains(&rounds), "{rounds}");
    let are_ready = |sim: &Sim| (0..20).all(|node| sim.ready(node).contains(&(network(), true)));
    assert!(sim.run_until(Duration::from_secs(4), are_ready).is_some());
}

#[test]
fn entries_are_received_once_however_many_peers_hold_them() {
    const ENTRIES: usize = 5_000;
    let mut sim = attached(Setup::new(1), 5);
    write(&mut sim, 0, 0..ENTRIES, "v");
    agree(&mut sim);
    sim.run_for(Duration::from_secs(1));
    let late = sim.add_node();
    sim.join(late, 0);
    members_agree(&mut sim);
    attach(&mut sim, late);
    let is_ready = |sim: &Sim| sim.ready(late) == [(network(), true)];
    sim.run_until(BUDGET, is_ready).expect("all answer");
    assert_eq!(len(&sim, late), ENTRIES);
    let received = sim.engine(late).stats().sync_records_received;
    assert_eq!(received, ENTRIES as u64);
}

#[test]
fn first_sync_is_done_if_its_only_peer_fails() {
    let mut sim = cluster(Setup::new(1), 2);
    let is_done = |sim: &mut Sim| {
        let progress = sim.with(0, |engine, now| engine.join_progress(&network(), now));
        progress.flatten().expect("n0 is attached").is_done
    };
    attach(&mut sim, 0);
    sim.run_for(Duration::from_secs(1));
    assert!(is_done(&mut sim), "n0 is alone");
    attach(&mut sim, 1);
    while sim.engine(0).roster().attached(&network()).len() < 2 {
        assert!(sim.elapsed() < BUDGET, "n1 is not attached");
        sim.run_for(Duration::from_micros(100));
    }
    sim.crash(1);
    sim.run_for(Duration::from_secs(1));
    assert!(!is_done(&mut sim), "n0 waits for n1");
    while !is_done(&mut sim) {
        assert!(sim.elapsed() < BUDGET, "n0 still waits for n1");
        sim.run_for(Duration::from_secs(1));
    }
}
