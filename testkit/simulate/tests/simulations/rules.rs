//! The rules of the data model. Each test has a scenario that breaks an invariant if the rule is disabled.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use networkdb::internal::engine::MemberState;
use networkdb::internal::{Config, Rule};
use networkdb::{NetworkId, TableName, TableOptions};
use simulate::check::{Failure, World};
use simulate::sim::{Conditions, Setup, Sim};

/// Retention of dead records. Failed nodes are kept for twice this time.
const REAP: Duration = Duration::from_secs(60);

/// Attaches three nodes to one network; n0 creates k0, and all receive it.
const START: &str = "
    n0 attach net0
    n1 attach net0
    n2 attach net0
    run 1000
    n0 create net0 k0 1
    run 1000
";

fn setup(disabled: &[Rule], seed: u64) -> Setup {
    let mut setup = Setup::new(seed);
    setup.config.reap_interval = REAP;
    setup.config.node_reap_interval = 2 * REAP;
    setup.config.stored_reap_interval = 2 * REAP;
    setup.config.disabled_rules = disabled.to_vec();
    setup
}

fn play(scenario: &str, disabled: &[Rule], seed: u64) -> Result<World, Failure> {
    play_in(setup(disabled, seed), scenario)
}

fn play_in(setup: Setup, scenario: &str) -> Result<World, Failure> {
    let mut world = World::new(setup, 3, 1)?;
    world.run_scenario(START)?;
    world.run_scenario(scenario)?;
    world.end_faults()?;
    world.check_recovery()?;
    Ok(world)
}

/// Checks that all invariants hold after [`START`] and the scenario, with any seed.
fn holds(scenario: &str) {
    for seed in 0..5 {
        if let Err(failure) = play(scenario, &[], seed) {
            panic!("seed {seed}: {failure}");
        }
    }
}

/// Checks the same, and that the scenario breaks an invariant with at least one seed if the rule is disabled. Returns the
/// broken invariants.
fn needs(rule: Rule, scenario: &str) -> Vec<u8> {
    holds(scenario);
    breaks(&[rule], scenario)
}

/// Returns the invariants that the scenario breaks without some rules, with any of five seeds.
fn breaks(disabled: &[Rule], scenario: &str) -> Vec<u8> {
    // A panic breaks invariant 8.
    let play = |seed| catch_unwind(AssertUnwindSafe(|| play(scenario, disabled, seed)));
    let broken: Vec<u8> = (0..5)
        .filter_map(|seed| play(seed).map_or(Some(8), |run| run.err().map(|f| f.invariant)))
        .collect();
    assert!(!broken.is_empty(), "nothing breaks without {disabled:?}");
    broken
}

/// n0 misses n1's update, and n1 detaches. n2 must not accept n0's old value.
#[test]
fn overwritten_value_does_not_return_when_the_new_owner_leaves() {
    let broken = needs(
        Rule::Stubs,
        "split n0
         n1 update net0 k0 2
         run 300
         n1 detach net0
         run 300
         heal",
    );
    assert!(broken.contains(&2), "{broken:?}");
}

/// n0 deletes its entry, the tombstone expires, and n1 creates the key. Then n0 meets n2, which still has the old entry.
#[test]
fn veto_does_not_delete_a_later_write_of_another_node() {
    let broken = needs(
        Rule::RefuteAtOwnTime,
        "split n2
         n0 delete net0 k0
         run 75000
         split n1
         n1 create net0 k0 2
         n0 create net0 k1 3
         n0 update net0 k1 4
         n0 update net0 k1 5
         n0 update net0 k1 6
         run 100
         heal
         split n1
         run 15000
         heal",
    );
    assert!(broken.contains(&3), "{broken:?}");
}

/// The owner deletes its entry while n2 is away for longer than the tombstone is kept. n2 must not restore the entry.
#[test]
fn entry_deleted_by_its_owner_does_not_return_after_a_long_partition() {
    let broken = needs(
        Rule::Veto,
        "split n2
         n0 delete net0 k0
         run 80000
         heal",
    );
    assert!(broken.contains(&2), "{broken:?}");
}

/// n2 misses how the entry of n0 ends, and n0 has restarted when n2 returns.
#[test]
fn resumed_owner_does_not_restore_an_entry_that_has_ended() {
    for end in [
        "n0 crash kept
         run 300
         n1 delete net0 k0
         run 300
         n0 start",
        "n0 delete net0 k0
         run 300
         n0 crash kept
         run 200
         n0 start",
        "n0 detach net0
         run 300
         n0 crash kept
         n0 start
         run 300
         n0 attach net0",
    ] {
        holds(&format!("split n2\n{end}\nrun 300\nheal"));
    }
}

/// The counterpart of the test above: a restart must not lose entries that were not on disk.
#[test]
fn resumed_node_accepts_its_own_entries_from_peers() {
    let scenario = "
         n0 crash kept
         run 500
         n0 start
         run 5000";
    for seed in 0..5 {
        play(scenario, &[Rule::RecordsOnDisk], seed).expect("every invariant holds");
    }
    let broken = breaks(&[Rule::RecordsOnDisk, Rule::AdoptOwnEntries], scenario);
    assert!(broken.contains(&3), "{broken:?}");
}

/// All nodes are stopped at the same time, so no other one has the entries.
#[test]
fn own_entries_survive_a_stop_of_all_nodes() {
    let broken = needs(
        Rule::RecordsOnDisk,
        "n1 create net0 k1 2
         n2 create net0 k2 3
         n0 create net0 k3 4
         run 1000
         n0 delete net0 k3
         n0 stop
         n1 stop
         n2 stop
         run 120000
         n2 start
         n1 start
         run 1000
         n0 start
         run 5000",
    );
    assert!(broken.contains(&3), "{broken:?}");
}

/// The writer loses its disk, and the others are stopped at the same time.
#[test]
fn stored_entries_survive_while_one_disk_has_them() {
    let broken = needs(
        Rule::StoredTables,
        "n0 store net0 k1 2
         run 1000
         n0 crash lost
         n1 stop
         n2 stop
         run 1000
         n2 start
         n0 start
         n1 start
         run 5000",
    );
    assert!(broken.contains(&11), "{broken:?}");
}

/// n2 returns with the entry after other tombstones would have expired.
#[test]
fn delete_of_a_stored_entry_holds_for_longer_than_others() {
    let broken = needs(
        Rule::StoredTombstones,
        "n0 store net0 k1 2
         run 1000
         n2 stop
         n1 erase net0 k1
         run 70000
         n2 start
         run 5000",
    );
    assert!(broken.contains(&11), "{broken:?}");
}

/// All nodes are stopped for longer than tombstones are kept, and n2 has not heard of the delete.
#[test]
fn stored_deletes_do_not_expire_while_all_nodes_are_stopped() {
    let broken = needs(
        Rule::RunningTime,
        "n0 store net0 k1 2
         run 1000
         n2 stop
         n0 erase net0 k1
         run 1000
         n0 stop
         n1 stop
         run 300000
         n2 start
         n0 start
         n1 start
         run 5000",
    );
    assert!(broken.contains(&11), "{broken:?}");
}

/// Each fault hits one node, and all nodes stop and start in another order. k1 exists and k2 is deleted in the end.
#[test]
fn stored_entries_survive_faults_of_disks_and_clocks() {
    let orders = [[0, 1, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];
    for fault in ["n0 crash lost", "n0 crash stale", "n0 clock 630000000"] {
        for (stops, starts) in orders.iter().zip(orders.iter().rev()) {
            let all = |order: &[i32], word: &str| {
                let lines = order.iter().map(|node| format!("n{node} {word}\nrun 50\n"));
                lines.collect::<String>()
            };
            let scenario = format!(
                "n0 store net0 k1 2
                 n0 store net0 k2 3
                 run 300
                 n1 erase net0 k2
                 run 300
                 {fault}
                 {}
                 run 1000
                 {}
                 run 5000",
                all(stops, "stop"),
                all(starts, "start"),
            );
            let world = play(&scenario, &[], 1).expect("every invariant holds");
            let options = TableOptions::default().stored().cluster_owned();
            let table = TableName::with_options("stored", options).expect("a valid name");
            for node in [1, 2] {
                let entries = world.sim.table(node, &net0(), &table);
                assert!(entries.keys().eq(["k1"]), "{scenario}: {entries:?}");
            }
        }
    }
}

/// Other nodes change the entry while its owner is stopped. Their records are newer than the one on the owner's disk.
#[test]
fn entries_on_disk_do_not_replace_later_ones() {
    for change in [
        "n1 delete net0 k0",
        "n1 update net0 k0 2",
        "run 20000
         n1 create net0 k0 2",
        "run 20000
         n1 create net0 k0 2
         n1 delete net0 k0",
    ] {
        holds(&format!("n0 stop\n{change}\nrun 300\nn0 start\nrun 3000"));
    }
}

/// n1 deletes the entry of n0, and n2 overwrites it before it receives the delete. When n0 returns, no node has these records:
/// n2 has left the network, and n1 has restarted.
#[test]
fn entry_on_disk_returns_if_all_later_records_are_lost() {
    holds(
        "n0 stop
         n1 delete net0 k0
         n2 update net0 k0 2
         n2 update net0 k0 3
         run 1000
         n1 stop
         n2 detach net0
         n1 start
         n0 start
         run 3000",
    );
}

/// The epoch of a run is above that of the last one, whatever the clock shows.
#[test]
fn restarted_node_is_up_within_five_seconds_although_its_clock_was_set_back() {
    let years = Duration::from_secs(20 * 365 * 24 * 3_600);
    for set_back in [Duration::ZERO, Duration::from_secs(600), years] {
        for down in [Duration::from_millis(100), Duration::from_secs(30)] {
            let mut sim = Sim::cluster(setup(&[], 1), 5);
            for node in 0..5 {
                sim.with(node, |engine, now| engine.join_network(&net0(), now));
            }
            sim.run_for(Duration::from_secs(5));
            sim.stop(2);
            sim.run_for(down);
            sim.set_back(2, set_back);
            sim.start(2);
            let all: Vec<_> = (0..5).map(|node| sim.id(node).clone()).collect();
            let is_up = |sim: &Sim| {
                let attached = |node| sim.engine(node).roster().attached(&net0());
                sim.members_agree() && (0..5).all(|node| attached(node) == all)
            };
            let took = sim.run_until(Duration::from_secs(5), is_up);
            assert!(took.is_some(), "set back {set_back:?}, down {down:?}");
        }
    }
}

/// n1's tombstone is in its last sixth when n2 returns with the entry. n0 would veto the entry, but has restarted.
#[test]
fn delete_holds_until_its_retention_ends() {
    needs(
        Rule::Renewal,
        "split n2
         n1 delete net0 k0
         run 500
         n0 crash kept
         run 53000
         heal
         run 1500
         n0 start
         run 500",
    );
}

/// Settings with which tombstones are removed as early as possible.
fn early(disabled: &[Rule], seed: u64) -> Setup {
    let mut setup = setup(disabled, seed);
    setup.config.confirm_from = 1;
    setup.config.digest_period = Duration::from_millis(200);
    setup
}

/// Does the same as [`needs`] with tombstones that are removed early, and nodes that keep no records on disk.
fn needs_early(rule: Rule, scenario: &str) {
    let play = |disabled: &[Rule], seed| play_in(early(disabled, seed), scenario);
    for seed in 0..5 {
        if let Err(failure) = play(&[Rule::RecordsOnDisk], seed) {
            panic!("seed {seed}: {failure}");
        }
    }
    // Only some orders of messages need the rule. It must hold in the first of them.
    let breaks = |seed: &u64| {
        play(&[Rule::RecordsOnDisk, rule], *seed).is_err_and(|failure| failure.invariant == 2)
    };
    let Some(seed) = (0..40).find(breaks) else {
        panic!("nothing breaks without {rule:?}");
    };
    if let Err(failure) = play(&[Rule::RecordsOnDisk], seed) {
        panic!("seed {seed}: {failure}");
    }
}

/// n2 has failed and returns with the entry. n0 would veto it, but has restarted.
#[test]
fn tombstone_is_kept_while_an_attached_node_has_failed() {
    needs_early(
        Rule::AwaitFailed,
        "split n2
         n1 delete net0 k0
         run 500
         n0 crash kept
         n0 start
         run 40000
         heal",
    );
}

/// All nodes that knew of the failure of n2 have restarted when it returns.
#[test]
fn node_remembers_over_a_restart_that_others_had_failed() {
    needs_early(
        Rule::AwaitFailed,
        "split n2
         n1 delete net0 k0
         run 500
         n0 crash kept
         n0 start
         run 5000
         n1 crash kept
         n1 start
         run 45000
         heal",
    );
}

/// n2 receives n1's entry five seconds after its tombstone. n1 would veto it, but has restarted.
#[test]
fn tombstone_that_all_nodes_hold_is_kept_for_messages_on_their_way() {
    needs_early(
        Rule::KeepReleased,
        "n1 crash kept
         n1 start
         run 3000
         clog n1 n2 5000
         n1 create net0 k1 9
         run 5
         n0 delete net0 k1
         run 8000
         heal",
    );
}

/// Two nodes claim one key at the same time.
#[test]
fn two_nodes_do_not_get_the_same_claim() {
    let broken = needs(
        Rule::Consent,
        "run 10000
         n0 claim net0 k1 2
         n1 claim net0 k1 3
         run 1000",
    );
    assert!(broken.contains(&12), "{broken:?}");
}

/// n0 has failed and returns with its claim.
#[test]
fn claim_of_a_failed_node_counts() {
    let broken = needs(
        Rule::CountHidden,
        "run 10000
         n0 claim net0 k1 2
         run 1000
         n0 crash kept
         run 10000
         n1 claim net0 k1 3
         run 1000
         n0 start",
    );
    assert!(broken.contains(&12), "{broken:?}");
}

/// n0 and n1 have failed and miss a claim. n0 claims the same key before it knows n2 again.
#[test]
fn node_that_has_just_started_does_not_decide() {
    let broken = needs(
        Rule::Ready,
        "run 10000
         n0 crash kept
         n1 crash kept
         run 10000
         n2 claim net0 k1 2
         run 1000
         n0 start
         n1 start
         n0 claim net0 k1 3
         run 5000",
    );
    assert!(broken.contains(&12), "{broken:?}");
}

/// A live record of an unknown node.
#[test]
fn entries_of_unknown_nodes_expire() {
    holds("n0 poisoned net0 5");
}

/// A dead record would circulate for ever if each receiver kept it for the full retention.
///
/// Docker, Quickwit: nodes kept sending each other expired tombstones (libnetwork#1944, quickwit#5135).
#[test]
fn dead_records_expire_although_clocks_differ() {
    holds(
        "n0 rate 900
         n1 rate 1100
         n2 rate 1000
         n0 delete net0 k0
         n1 detach net0",
    );
    let broken = needs(
        Rule::Residual,
        "split n0
         n1 delete net0 k0
         run 45000
         heal",
    );
    assert!(broken.contains(&1), "{broken:?}");
}

/// The same on a slow network. n0 leaves. A node that has forgotten the record must not accept it again from a node that
/// is about to forget it.
///
/// The record does not circulate for ever, because an exchange takes at least as long as the record gains by it. With 60
/// nodes and delays of 2.5 s, a forgotten record returned up to 14 times.
#[test]
fn nodes_do_not_accept_forgotten_records_that_are_about_to_expire() {
    const NODES: usize = 12;
    let reaped = |disabled: &[Rule], seed| {
        let mut setup = setup(disabled, seed);
        setup.config = Config {
            digest_period: Duration::from_millis(100),
            reap_interval: REAP,
            node_reap_interval: 2 * REAP,
            disabled_rules: disabled.to_vec(),
            ..Config::wan()
        };
        let mut sim = Sim::cluster(setup, NODES);
        sim.run_for(Duration::from_secs(10));
        sim.with(0, |engine, now| engine.join_network(&net0(), now));
        sim.run_for(Duration::from_secs(10));
        sim.set_conditions(Conditions {
            delay_max: Duration::from_millis(2_500),
            ..Conditions::good()
        });
        sim.with(0, |engine, now| engine.leave_network(&net0(), now));
        sim.run_for(3 * REAP);
        let counts = (0..NODES).map(|node| sim.engine(node).stats().reaped);
        counts.max().unwrap_or_default()
    };
    for seed in 0..3 {
        assert_eq!(reaped(&[], seed), 1, "seed {seed}");
    }
    let without = (0..3).map(|seed| reaped(&[Rule::LastSixth], seed)).max();
    assert!(without > Some(1), "nothing breaks without the rule");
}

/// Two runs of n0 share no state, and only n2 sees the first. The second is resumed, so it accepts its own entries from
/// peers.
#[test]
fn node_without_state_is_another_node() {
    let scenario = "
         split n0 n2
         n0 crash lost
         n0 start
         n0 join n2
         run 1500
         n0 attach net0
         run 300
         n0 create net0 k1 2
         run 300
         n0 crash lost
         heal
         split n2
         n0 start
         n0 join n1
         run 3000
         n0 attach net0
         run 300
         n0 crash kept
         n0 start
         run 300
         heal";
    holds(scenario);
}

/// n0 loses its state, and writes with low times while it is alone.
#[test]
fn write_that_loses_to_an_earlier_run_of_its_node_is_repeated() {
    let scenario = "
         n0 update net0 k0 2
         n0 update net0 k0 3
         n0 update net0 k0 4
         run 500
         n0 crash lost
         split n0
         n0 start
         n0 attach net0
         n0 create net0 k0 5
         run 500
         heal";
    holds(scenario);
    // The floor alone would prevent the fault, but not with a wrong clock.
    for seed in 0..5 {
        play(scenario, &[Rule::ClockFloor], seed).expect("every invariant holds");
    }
    let broken = breaks(&[Rule::ClockFloor, Rule::Restore], scenario);
    assert!(broken.contains(&3), "{broken:?}");
}

/// Two processes have the same name, or even the same key because one has a copy of the other's state directory.
#[test]
fn later_of_two_processes_with_one_id_stops() {
    let start_another = |sim: &mut Sim| sim.add_node_as(sim.id(2).name().clone());
    let start_copy = |sim: &mut Sim| sim.start_copy_of(2);
    for start in [start_another, start_copy] {
        let mut sim = Sim::cluster(Setup::new(1), 3);
        sim.run_for(Duration::from_secs(5));
        let second = start(&mut sim);
        sim.join(second, 0);
        let stopped = sim.run_until(Duration::from_secs(60), |sim| sim.is_duplicate(second));
        assert!(stopped.is_some(), "the later one continues");
        sim.run_for(Duration::from_secs(30));
        assert!(!sim.is_duplicate(2), "the earlier one stopped as well");
        assert!(sim.members_agree());
    }
}

/// A copy of the state directory ran at another address, and has stopped.
#[test]
fn node_signs_above_a_stopped_copy_of_itself() {
    let mut sim = Sim::cluster(Setup::new(2), 3);
    sim.run_for(Duration::from_secs(5));
    sim.partition(&[2], &[0, 1]);
    let elsewhere = sim.start_copy_of(2);
    sim.partition(&[2], &[elsewhere]);
    sim.join(elsewhere, 0);
    sim.run_for(Duration::from_secs(10));
    sim.crash(elsewhere);
    sim.heal();
    let agreed = sim.run_until(Duration::from_secs(60), Sim::members_agree);
    assert!(agreed.is_some(), "the remaining node is not a member");
    assert!(!sim.is_duplicate(2));
}

/// A delete by another node holds for the retention of tombstones. Later the owner may restore the entry.
#[test]
fn delete_by_another_node_holds_for_its_retention_only() {
    let world = play(
        "split n0
         n1 delete net0 k0
         run 80000
         heal
         run 20000
         n1 create net0 k0 2",
        &[],
        1,
    )
    .expect("every invariant holds");
    assert!(world.history.last().is_some());
    let refused = world
        .history
        .iter()
        .any(|line| line.contains("already exists"));
    assert!(
        refused,
        "the owner did not restore the entry: {:#?}",
        world.history
    );
}

/// n0 resumes from an older disk, and finds a later record of itself.
#[test]
fn node_takes_a_higher_stamp_than_a_later_record_of_itself() {
    let broken = needs(
        Rule::SelfRefutation,
        "n0 detach net0
         run 1000
         n0 crash stale
         n0 start
         run 3000
         n0 create net0 k2 7
         run 1000",
    );
    assert!(broken.contains(&3) || broken.contains(&1), "{broken:?}");
}

/// Two nodes write one key at the same Lamport time.
///
/// Docker: the tables of two nodes differed permanently (moby#47728).
#[test]
fn one_of_two_writes_with_equal_times_wins_on_all_nodes() {
    let broken = needs(
        Rule::TotalOrder,
        "n1 create net0 k1 2
         n2 create net0 k1 3",
    );
    assert!(broken.contains(&1), "{broken:?}");
}

/// After a packet with the highest possible time, the node would have no time for the next records of its agent.
#[test]
fn forged_time_does_not_exhaust_the_clocks() {
    let is_exhausted = |disabled: &[Rule]| {
        let scenario = "
             n1 poisoned net0 63
             n1 update net0 k0 2
             n1 update net0 k0 3";
        let world = play(scenario, disabled, 1).expect("every invariant holds");
        assert!(!world.history.iter().any(|line| line.contains("->")));
        let state = world.sim.engine_if_up(1).unwrap().persistent();
        state.table_time_ceiling.0 > 1 << 62
    };
    assert!(!is_exhausted(&[]));
    assert!(is_exhausted(&[Rule::ClockCap]));
}

/// n0 resumes without records on disk, and writes before it receives its earlier writes from peers.
#[test]
fn resumed_node_writes_with_higher_times_than_before() {
    let scenario = "
         n0 update net0 k0 2
         n0 update net0 k0 3
         run 300
         n0 crash kept
         n0 start
         n0 create net0 k0 4";
    // The floor alone would prevent the fault, but not with a wrong clock.
    let others = [Rule::RecordsOnDisk, Rule::ClockFloor];
    for seed in 0..5 {
        play(scenario, &others, seed).expect("every invariant holds");
    }
    let broken = breaks(&[&others[..], &[Rule::StoredCeilings]].concat(), scenario);
    assert!(broken.contains(&3), "{broken:?}");
}

/// n2 has lost its state, attaches and writes at once. Its write is later than n1's delete and has to win. The invariants do
/// not require this, because n2 has not seen the delete, but the user of n2 expects it.
#[test]
fn node_without_state_writes_with_higher_times_than_the_cluster() {
    let scenario = "
         n1 update net0 k0 2
         n1 update net0 k0 3
         n1 delete net0 k0
         n2 crash lost
         n2 start
         run 3000
         n2 attach net0
         n2 create net0 k0 4
         run 3000";
    for seed in 0..5 {
        let world = play(scenario, &[], seed).expect("every invariant holds");
        let table = TableName::new("even").expect("a valid name");
        let entries = world.sim.table(0, &net0(), &table);
        assert!(entries.contains_key("k0"), "seed {seed}");
    }
}

/// n0 returns with a disk from before its detach. n1 knows the detach and has dropped the value, but cannot tell n0 for a
/// moment. n2 does not know it. If n1 accepted the join of n0 again, it would have no value to show.
#[test]
fn join_after_the_leave_of_the_same_stamp_is_ignored() {
    let broken = needs(
        Rule::LeaveOrder,
        "split n2
         n0 detach net0
         run 20
         n0 crash stale
         heal
         block n1 n0
         n0 start
         run 100
         heal
         run 3000",
    );
    assert!(broken.contains(&1), "{broken:?}");
}

/// n0's entry arrives before the attachment under which it was written.
#[test]
fn entry_that_arrives_before_its_attachment_is_kept() {
    holds(
        "n0 detach net0
         n0 attach net0
         n0 create net0 k0 2",
    );
}

/// n0 is declared failed and returns with the same generation. Its entries are not sent again.
#[test]
fn entries_of_a_failed_node_are_hidden_until_it_returns() {
    let broken = needs(
        Rule::Hiding,
        "split n0
         run 20000
         heal",
    );
    assert!(broken.contains(&1), "{broken:?}");
}

/// A new node starts at the address of a crashed one. The crashed node is removed at once, instead of being remembered for a day.
#[test]
fn new_node_at_the_same_address_removes_the_old_one() {
    let state = |disabled: &[Rule], seed| {
        let mut sim = Sim::cluster(setup(disabled, seed), 4);
        sim.run_for(Duration::from_secs(3));
        let old = sim.id(2).clone();
        sim.crash(2);
        sim.restart(2);
        sim.join(2, 0);
        sim.run_for(Duration::from_secs(1));
        let members = sim.engine(1).members().into_iter();
        let old = members.filter(|member| member.id == old);
        old.map(|member| member.state).next()
    };
    for seed in 0..5 {
        assert_eq!(state(&[], seed), Some(MemberState::Left), "seed {seed}");
        let without = state(&[Rule::ReusedAddress], seed);
        assert_ne!(without, Some(MemberState::Left), "seed {seed}");
    }
}

/// A node runs for less than a round trip every two seconds. It misses the answers of its peers, and must not declare them
/// failed. If it runs long enough to answer, it has not failed either.
///
/// Docker, Consul: nodes flapped when the CPU was busy (moby#32195, consul#1212).
#[test]
fn starved_node_declares_no_peer_failed() {
    let failures = |disabled: &[Rule], seed, running_millis| {
        let mut setup = setup(disabled, seed);
        setup.conditions.delay_min = Duration::from_millis(5);
        setup.conditions.delay_max = Duration::from_millis(20);
        let mut sim = Sim::cluster(setup, 10);
        sim.run_for(Duration::from_secs(10));
        for _ in 0..20 {
            sim.pause(1);
            sim.run_for(Duration::from_secs(2));
            sim.resume(1);
            sim.run_for(Duration::from_millis(running_millis));
        }
        // Counted by the starved node and by one of its peers.
        [1, 0].map(|node| sim.engine(node).stats().members_failed)
    };
    assert!((0..5).all(|seed| failures(&[], seed, 20)[0] == 0));
    assert!((0..5).all(|seed| failures(&[], seed, 100) == [0, 0]));
    let mut without = (0..40).map(|seed| failures(&[Rule::LateTimers], seed, 20));
    assert!(
        without.any(|[by_starved, _]| by_starved > 0),
        "nothing breaks without the rule"
    );
}

fn net0() -> NetworkId {
    NetworkId::new("net0").expect("a valid name")
}
