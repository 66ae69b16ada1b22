//! Containers whose label `networkdb.allow` would have no effect.

use overlay_sync::model::isolation::Isolation;

use super::*;
use crate::engine::restrictions::existing;
use crate::model::services::access::Claimed;

fn claimed(key: &str, value: &str) -> Option<Claimed> {
    let mut labels = [(key.to_owned(), value.to_owned())].into();
    Some(Claimed::take(&mut labels, Ok(&BTreeMap::new())))
}

/// Returns a host that has just started `db` with a label.
fn started(key: &str) -> Host {
    let mut host = Host::new();
    host.run("db", &["app"]);
    host.snapshot.containers[0].claimed = claimed(key, "none");
    host
}

fn is_closed(host: &Host) -> bool {
    let key = containers::key(&host.endpoints[0].0.id);
    matches!(host.step(&key), Some(Action::RemoveEndpoint(_)))
}

#[test]
fn new_container_is_closed_until_its_network_is_watched() {
    let mut host = started("networkdb.allow");
    assert!(is_closed(&host));
    host.endpoints.clear();
    let reclaim = format!("address/{}/10.1.0.2", host.app.id());
    assert_eq!(host.step(&reclaim), None);
    assert!(host.step("closed/db").is_some());
    host.app.options.isolated = Isolation::Watch;
    assert!(host.step(&reclaim).is_some());
    assert_eq!(host.step("closed/db"), None);
}

#[test]
fn exempt_or_accepted_container_stays_connected() {
    let mut host = started("networkdb.allow");
    host.memory.exempt = Some(["db".to_owned()].into());
    assert!(!is_closed(&host));
    host.memory.exempt = Some(BTreeSet::new());
    assert!(is_closed(&host));
    host.endpoints[0].0.claimed = claimed("networkdb.allow", "none");
    assert!(!is_closed(&host));
}

#[test]
fn first_snapshot_exempts_containers_only_if_the_engine_has_our_networks() {
    let mut host = started("networkdb.allow");
    host.memory.exempt = Some(existing(&host.snapshot));
    assert!(!is_closed(&host));
    host.snapshot.networks.clear();
    assert_eq!(existing(&host.snapshot), BTreeSet::new());
}

#[test]
fn container_that_docker_is_starting_is_neither_closed_nor_accepted() {
    let mut host = started("networkdb.allow");
    host.snapshot.containers[0].details.is_entering = true;
    assert_eq!(host.step(&containers::key(&host.endpoints[0].0.id)), None);
}

#[test]
fn isolation_does_not_help_a_mistyped_label_or_that_of_a_sidecar() {
    let mut host = started("networkdb.alow");
    host.app.options.isolated = Isolation::On;
    assert!(is_closed(&host));
    host.snapshot.containers[0].claimed = claimed("networkdb.allow", "web");
    host.run("side", &[]);
    host.snapshot.containers[1].details.shares = Some("db".to_owned());
    for (value, expected) in [("web", false), ("all", false), ("none", true)] {
        host.snapshot.containers[1].claimed = claimed("networkdb.allow", value);
        assert_eq!(is_closed(&host), expected, "{value}");
    }
}
