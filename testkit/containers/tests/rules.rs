//! The simulation finds what goes wrong without a rule.

use clap::ValueEnum as _;
use networkdb::internal::engine::Rule;
use simulate_containers::{Fault, run, run_years};

/// Operations of a seed.
const STEPS: usize = 40;

/// Returns true if a seed breaks an invariant. With all rules, none does: `.ci/run` simulates hundreds.
fn breaks(faults: &[Fault], disabled: Rule) -> bool {
    (1..=100).any(|seed| run(seed, STEPS, faults, &[disabled]).is_err())
}

#[test]
fn addresses_are_given_out_twice_without_consent() {
    assert!(breaks(&[], Rule::Consent));
}

#[test]
fn addresses_are_given_out_twice_if_hosts_forget_those_of_others() {
    assert!(breaks(&[Fault::Crash, Fault::CrashAll], Rule::StoredTables));
}

#[test]
fn addresses_are_given_out_twice_if_hosts_decide_before_they_are_ready() {
    assert!(breaks(&[Fault::Crash, Fault::CrashAll], Rule::Ready));
}

#[test]
fn same_seed_gives_the_same_run() {
    let faults = [Fault::Loss, Fault::Delay, Fault::Crash, Fault::Partition];
    let runs = [3, 3].map(|seed| run(seed, STEPS, &faults, &[]).ok());
    assert!(runs[0].is_some());
    assert_eq!(runs[0], runs[1]);
}

/// A creation meets another creation, an early change, a removal, and a change on the other side of a partition.
#[test]
fn concurrent_commands_merge_or_are_reported() {
    for seed in [344, 1_778, 6_827, 7_053] {
        let done = run(seed, STEPS, Fault::value_variants(), &[]);
        assert_eq!(done.err().map(|it| it.why), None);
    }
}

/// The creator of the service takes the host of the container for down, and lacks its lease.
#[test]
fn service_gets_no_address_that_only_other_members_know_to_be_leased() {
    let done = run(19_320, STEPS, Fault::value_variants(), &[]);
    assert_eq!(done.err().map(|it| it.why), None);
}

/// In the first two an operator wants the token of a host that has never joined. In the last one a host without its tables
/// rotates the key.
#[test]
fn hosts_without_the_tables_do_not_split_their_cluster() {
    for seed in [913, 1_529, 929] {
        assert_eq!(run_years(seed, STEPS, false).err().map(|it| it.why), None);
    }
}

#[test]
fn copies_of_all_hosts_find_their_originals_after_a_partition() {
    assert_eq!(run_years(1_963, STEPS, false).err().map(|it| it.why), None);
}

#[test]
fn ephemeral_hosts_leave_nothing_behind() {
    let done = simulate_containers::run_autoscaling(200);
    assert_eq!(
        done.map_err(|it| it.why),
        Ok("200 hosts have left nothing".to_owned())
    );
}
