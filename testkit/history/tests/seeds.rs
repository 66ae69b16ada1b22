//! Some seeds pass, and the checker notices when a rule of the protocol is missing.

use history::Guarantee;
use history::simulated::run;
use networkdb::internal::Rule;

const STEPS: usize = 80;

#[test]
fn first_seeds_keep_all_guarantees() {
    for seed in 1..=12 {
        let outcome = run(seed, STEPS, &[]);
        assert!(outcome.violations.is_empty(), "seed {seed}: {outcome:#?}");
    }
}

#[test]
fn missing_rules_break_guarantees() {
    for (rule, guarantee) in [
        (Rule::ClockFloor, Guarantee::Stays),
        (Rule::ClockFloor, Guarantee::LaterWins),
        (Rule::SetAside, Guarantee::NoReturn),
    ] {
        let mut violations = (1..=500).flat_map(|seed| run(seed, STEPS, &[rule]).violations);
        assert!(
            violations.any(|it| it.of == guarantee),
            "{rule:?}: {guarantee:?}"
        );
    }
}
