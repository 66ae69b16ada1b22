//! The hosts that a node of a large cluster has probed while it hears no member.

use std::collections::BTreeSet;

use super::net::Net;
use super::*;

/// Returns the number of hosts that the first node wants probed in some seconds.
fn probed(net: &mut Net, seconds: u64) -> usize {
    let all = (0..4 * seconds).flat_map(|_| {
        net.run(250);
        net.engines[0].hosts_to_probe(net.now)
    });
    all.collect::<BTreeSet<_>>().len()
}

fn awaits_link(net: &Net) -> bool {
    let engine = &net.engines[0];
    engine.cluster.awaits_link(net.now, &engine.io)
}

#[test]
fn few_hosts_are_probed_in_each_short_outage_and_all_in_a_long_one() {
    let mut net = Net::attached(16, &Config::lan());
    for _ in 0..2 {
        net.is_lossy = true;
        let count = probed(&mut net, 20);
        assert!(count <= 3, "{count} hosts");
        net.is_lossy = false;
        probed(&mut net, 45);
    }
    net.is_lossy = true;
    assert_eq!(probed(&mut net, 70), 15);
    assert!(!awaits_link(&net));
}

#[test]
fn link_that_keeps_failing_is_awaited_for_one_minute() {
    let mut net = Net::attached(16, &Config::lan());
    let awaited = [(); 6].map(|()| {
        net.is_lossy = false;
        net.run(6_000);
        net.is_lossy = true;
        net.run(12_000);
        awaits_link(&net)
    });
    assert_eq!(awaited, [true, true, true, true, false, false]);
}
