//! The simulation finds what goes wrong without a rule.

use clap::ValueEnum as _;
use networkdb::internal::Rule;
use simulate_containers::{Fault, run, run_years};

/// Operations of a seed.
const STEPS: usize = 40;

/// Returns true if a seed breaks an invariant. With all rules, none does: `.ci/nightly` simulates thousands.
fn breaks(faults: &[Fault], disabled: Rule) -> bool {
    (1..=100).any(|seed| run(seed, None, STEPS, faults, &[disabled]).is_err())
}

#[test]
fn addresses_are_given_out_twice_without_consent() {
    assert!(breaks(&[], Rule::Consent));
}

#[test]
#[ignore = "takes long; a nightly step runs it"]
fn addresses_are_given_out_twice_if_hosts_forget_those_of_others() {
    assert!(breaks(&[Fault::Crash, Fault::CrashAll], Rule::StoredTables));
}

#[test]
#[ignore = "takes long; a nightly step runs it"]
fn addresses_are_given_out_twice_if_hosts_decide_before_they_are_ready() {
    assert!(breaks(&[Fault::Crash, Fault::CrashAll], Rule::Ready));
}

#[test]
fn same_seed_gives_the_same_run() {
    let faults = [Fault::Loss, Fault::Delay, Fault::Crash, Fault::Partition];
    let runs = [3, 3].map(|seed| run(seed, None, STEPS, &faults, &[]).ok());
    assert!(runs[0].is_some());
    assert_eq!(runs[0], runs[1]);
}

/// A creation meets another creation, an early change, a removal, and a change on the other side of a partition.
#[test]
fn concurrent_commands_merge_or_are_reported() {
    for seed in [344, 1_778, 6_827, 7_053] {
        let done = run(seed, None, STEPS, Fault::value_variants(), &[]);
        assert_eq!(done.err().map(|it| it.why), None);
    }
}

/// The creator of the service takes the host of the container for down, and lacks its lease.
#[test]
fn service_gets_no_address_that_only_other_members_know_to_be_leased() {
    let done = run(19_320, None, STEPS, Fault::value_variants(), &[]);
    assert_eq!(done.err().map(|it| it.why), None);
}

/// A removed host returns through a tunnel, and one that takes an inner address has a neighbour that still knows its outer one.
#[test]
fn hosts_behind_routers_return_and_keep_their_identity() {
    assert_eq!(
        run_years(6, None, STEPS, false).err().map(|it| it.why),
        None
    );
}

#[test]
#[ignore = "takes long; a nightly step runs it"]
fn copy_of_a_host_without_its_tables_founds_no_cluster() {
    assert_eq!(
        run_years(431, None, STEPS, false).err().map(|it| it.why),
        None
    );
}

#[test]
#[ignore = "takes long; a nightly step runs it"]
fn ephemeral_hosts_leave_nothing_behind() {
    let done = simulate_containers::run_autoscaling(200);
    assert_eq!(
        done.map_err(|it| it.why),
        Ok("200 hosts have left nothing".to_owned())
    );
}
