//! The number of timers does not follow the number of events.

use super::net::{Net, addr};
use super::rules::{exchanged, member};
use super::*;
use crate::wire::PushPull;

/// Timers that a node with few members, streams and networks needs at most.
const FEW: usize = 40;

fn assert_few_timers(net: &mut Net) {
    net.run(0);
    let timers = net.timers(0);
    assert!(timers <= FEW, "{timers} timers are set");
}

fn put_for(net: &mut Net, key: &str, lifetime: Duration) {
    let (table, key) = place(key);
    let value = "v".into();
    let write = Write {
        network: network(),
        table,
        key,
        action: WriteAction::PutFor { value, lifetime },
    };
    net.engines[0].perform(write, net.now).unwrap();
}

fn lookup(net: &Net, key: &str) -> Lookup {
    let (table, key) = place(key);
    net.engines[0].store().lookup(&network(), &table, &key)
}

#[test]
fn closed_streams_leave_no_timers() {
    let mut net = Net::new(1, &Config::lan());
    for number in 0..200 {
        let (stream, peer, error) = (StreamId::Incoming(number), addr(1), None);
        net.engines[0].handle(Input::StreamAccepted { stream, peer }, net.now);
        net.run(1);
        net.engines[0].handle(Input::StreamClosed { stream, error }, net.now);
    }
    assert_few_timers(&mut net);
}

#[test]
fn answered_calls_leave_no_timers() {
    let mut net = Net::new(1 + FEW, &Config::lan());
    for number in 1..=FEW {
        let engine = &net.engines[number];
        let record = engine.cluster.exported_node(engine.id(), 0).unwrap();
        net.receive(0, &wire::Message::Node(record));
    }
    net.run(100);
    assert_eq!(net.engines[0].roster().members().len(), 1 + FEW);
    assert_few_timers(&mut net);
}

#[test]
fn answered_requests_leave_no_timers() {
    let mut net = Net::attached(2, &Config::lan());
    net.create(0, "t", "k", b"v");
    for token in 0..200 {
        let ((table, key), timeout) = (place("k"), Duration::from_secs(1));
        net.engines[0].await_seen((network(), table, key), None, timeout, token, net.now);
    }
    net.run(5);
    assert_few_timers(&mut net);
}

#[test]
fn short_times_to_live_beside_a_long_one_leave_no_timers() {
    let mut net = Net::attached(1, &Config::lan());
    put_for(&mut net, "long", Duration::from_secs(3_600));
    for _ in 0..200 {
        put_for(&mut net, "short", Duration::from_millis(5));
        net.run(5);
        assert_eq!(lookup(&net, "short"), Lookup::Deleted);
    }
    assert_few_timers(&mut net);
}

#[test]
fn time_to_live_that_is_shortened_again_and_again_needs_few_timers_and_ends_on_time() {
    let mut net = Net::attached(1, &Config::lan());
    for millis in (100..300).rev() {
        put_for(&mut net, "k", Duration::from_millis(millis));
    }
    assert_few_timers(&mut net);
    net.run(99);
    assert!(matches!(lookup(&net, "k"), Lookup::Visible { .. }));
    net.run(1);
    assert_eq!(lookup(&net, "k"), Lookup::Deleted);
}

#[test]
fn member_that_fails_again_and_again_leaves_no_timers() {
    let mut net = Net::attached(2, &Config::lan());
    for _ in 0..60 {
        for (is_lossy, members) in [(true, 1), (false, 2)] {
            net.is_lossy = is_lossy;
            net.run(10_000);
            assert_eq!(net.engines[0].roster().members().len(), members);
        }
    }
    assert_few_timers(&mut net);
}

#[test]
fn joining_a_network_again_and_again_leaves_no_timers() {
    let mut net = Net::attached(1, &Config::lan());
    for _ in 0..200 {
        net.engines[0].leave_network(&network(), net.now).unwrap();
        net.engines[0].join_network(&network(), net.now).unwrap();
        net.create(0, "t", "k", b"v");
        net.run(5);
    }
    assert_few_timers(&mut net);
}

#[test]
fn joining_the_cluster_again_and_again_leaves_no_timers() {
    let mut net = Net::new(2, &Config::lan());
    for _ in 0..60 {
        net.engines[0].leave(net.now);
        net.run(10);
        net.engines[0].join(addr(1), 0, net.now);
        net.run(200);
        assert_eq!(net.engines[0].roster().members().len(), 2);
    }
    net.run(60_000);
    assert_few_timers(&mut net);
}

#[test]
fn exchanges_that_bring_nothing_do_not_hasten_the_questions_of_a_first_read() {
    let mut net = Net::attached(2, &Config::lan());
    net.create(0, "t", "k", b"v");
    let peer = net.add(&Config::lan());
    net.engines[peer].join(addr(0), 0, net.now);
    net.run(1_000);
    // The peer's first sync hangs, so its answers leave out the network.
    (net.is_silent, net.is_stuck) = (Some(0), Some(1));
    net.engines[peer].join_network(&network(), net.now).unwrap();
    net.run(50);
    net.is_silent = None;
    net.engines[0].join(addr(peer), 0, net.now);
    net.run(50);
    // It has a member that no other node reaches, so its digest of the cluster differs after every exchange.
    let member = member("z", addr(9), 1);
    let part = PushPull {
        nodes: vec![NodeRecord::new(member.clone())],
        ..exchanged(member.node.clone())
    };
    net.engines[peer].import_cluster(&part, Some(member.addr), net.now);
    let before = net.stats(0).push_pulls_completed;
    let (sessions, view, io) = net.engines[0].sessions(net.now);
    sessions.start_first_read(&network(), view, io);
    net.run(1_000);
    let exchanges = net.stats(0).push_pulls_completed - before;
    assert!((5..30).contains(&exchanges), "{exchanges} exchanges");
}
