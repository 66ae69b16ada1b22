//! A steady load of creates and deletes.

use std::time::Duration;

use simulate::churn::Churn;

/// If every tombstone were kept for its retention time, the limit would be reached after a minute.
#[test]
#[ignore = "takes long; a nightly step runs it"]
fn steady_creates_and_deletes_stay_below_the_memory_limit() {
    let churn = Churn {
        nodes: 3,
        per_second: 200,
        time: Duration::from_secs(90),
        memory_max: 4 << 20,
    };
    let outcome = churn.run(1, |_, _| {});
    assert_eq!(outcome.refused, 0, "{outcome:?}");
    assert!(outcome.memory < churn.memory_max, "{outcome:?}");
}
