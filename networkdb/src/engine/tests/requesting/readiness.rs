//! A node that is not ready keeps the others from creating entries, so that must end soon, or be reported.

use super::*;

/// Returns three members. The second one has been paused and is not ready.
fn with_unready_node() -> Net {
    let mut net = with_rule(3);
    net.engines[1].sessions.reset_ready();
    net
}

#[test]
fn callers_that_wait_for_a_network_do_not_keep_a_node_from_becoming_ready() {
    let mut net = with_unready_node();
    propose(&mut net, 0, "k");
    for _ in 0..100 {
        net.run(1);
        net.engines[1].await_network(&network(), net.now).unwrap();
    }
    assert_eq!(result(&mut net, 0).unwrap().unwrap().len(), 2);
}

#[test]
fn entries_of_one_ready_peer_are_enough_when_the_read_times_out() {
    let mut net = with_unready_node();
    // The third node has an entry that it cannot send.
    (net.is_stuck, net.is_lossy) = (Some(2), true);
    net.create(2, "other", "k", b"v");
    net.run(2);
    net.is_lossy = false;
    propose(&mut net, 0, "a");
    net.run(ENDED_MILLIS);
    let missing = vec![net.engines[1].id().clone()];
    assert_eq!(
        result(&mut net, 0),
        Some(Err(ConsentError::Timeout { missing }))
    );
    assert_eq!(net.engines[1].unready_networks(), []);
    propose(&mut net, 0, "b");
    net.run(10);
    assert_eq!(result(&mut net, 0).unwrap().unwrap().len(), 2);
}

#[test]
fn node_that_cannot_become_ready_is_reported_on_both_sides_until_it_is() {
    let mut net = with_unready_node();
    // It has an entry that it cannot send, so its digests differ from all others.
    (net.is_stuck, net.is_lossy) = (Some(1), true);
    net.create(1, "other", "k", b"v");
    net.run(2);
    net.is_lossy = false;
    propose(&mut net, 0, "k");
    net.run(ENDED_MILLIS);
    assert!(result(&mut net, 0).unwrap().is_err());
    net.create(0, "t", "k", b"v");
    await_seen(&mut net, None, 1_000);
    net.run(20_000);
    assert!(matches!(seen(&net), Some(Ok(_))));
    assert_eq!(
        net.engines[0].silent_nodes(net.now),
        [net.engines[1].id().clone()]
    );
    assert_eq!(net.engines[1].unready_networks(), [network()]);

    net.is_stuck = None;
    net.run(20_000);
    assert_eq!(net.engines[1].unready_networks(), []);
    propose(&mut net, 0, "b");
    net.run(10);
    assert!(result(&mut net, 0).unwrap().is_ok());
    assert_eq!(net.engines[0].silent_nodes(net.now), []);
}
