//! Reports about nodes, and nodes with the key or the name of another one.

use super::net::{Net, addr};
use super::rules::node;
use super::*;
use crate::wire::Message;

/// Returns a node's own record.
fn record_of(net: &Net, number: usize) -> NodeRecord {
    let id = node(&format!("n{number}"));
    let record = net.engines[number].cluster.exported_node(&id, 0);
    record.expect("a node knows itself")
}

/// Returns the address at which the first node knows another one as a member.
fn member_addr(net: &Net, number: usize) -> Option<SocketAddr> {
    let id = node(&format!("n{number}"));
    net.engines[0].roster().addr(&id)
}

/// Lists the nodes that have found another process with their key or name, with its address.
fn duplicates(net: &Net) -> Vec<(usize, SocketAddr)> {
    let notices = net.notices.iter().filter_map(|(by, notice)| {
        let Output::DuplicateId { addr } = notice else {
            return None;
        };
        Some((*by, *addr))
    });
    notices.collect()
}

#[test]
fn reported_node_becomes_a_member_when_it_answers() {
    let mut net = Net::new(2, &Config::lan());
    let record = record_of(&net, 1);
    net.is_silent = Some(1);
    net.receive(0, &Message::Node(record.clone()));
    assert_eq!(net.engines[0].cluster_records().0, 2);
    net.run(1_000);
    assert_eq!(net.engines[0].cluster_records().0, 1, "it was silent");
    // The overdue call ends.
    net.run(3_000);
    net.is_silent = None;
    net.run(1_000);
    net.receive(0, &Message::Node(record));
    assert_eq!(member_addr(&net, 1), None);
    net.run(10);
    assert_eq!(member_addr(&net, 1), Some(addr(1)));
}

#[test]
fn failed_member_returns_only_when_its_datagrams_arrive() {
    let mut net = Net::attached(2, &Config::lan());
    net.is_lossy = true;
    net.run(60_000);
    assert_eq!(member_addr(&net, 1), None);
    // It answers over streams.
    net.engines[0].join(addr(1), 0, net.now);
    for _ in 0..60 {
        net.run(1_000);
        assert_eq!(member_addr(&net, 1), None);
    }
    net.is_lossy = false;
    net.engines[0].join(addr(1), 0, net.now);
    net.run(1_000);
    assert_eq!(member_addr(&net, 1), Some(addr(1)));
    net.is_lossy = true;
    net.run(60_000);
    assert_eq!(member_addr(&net, 1), None, "it is probed again");
}

#[test]
fn member_reported_as_gone_is_removed_only_if_it_does_not_answer() {
    let mut net = Net::attached(2, &Config::lan());
    let report = Message::Node(NodeRecord {
        removed: true,
        ..record_of(&net, 1)
    });
    net.receive(0, &report);
    net.run(2_000);
    assert_eq!(member_addr(&net, 1), Some(addr(1)));
    net.is_silent = Some(1);
    // Within a second of its last packet the report is ignored.
    net.run(1_100);
    net.receive(0, &report);
    net.run(300);
    assert_eq!(member_addr(&net, 1), None, "long before its suspicion ends");
}

#[test]
fn of_two_processes_with_one_key_the_later_one_stops() {
    for joined in [0, 1] {
        let mut net = Net::attached(2, &Config::lan());
        let copy = net.start(Identity::of_test("n1", addr(2)), &Config::lan());
        net.engines[copy].join(addr(joined), 7, net.now);
        net.run(5_000);
        assert_eq!(duplicates(&net)[0], (copy, addr(1)), "through n{joined}");
        assert!(duplicates(&net).iter().all(|(by, _)| *by == copy));
        assert_eq!(member_addr(&net, 1), Some(addr(1)));
    }
}

#[test]
fn process_with_a_new_key_and_the_name_of_a_live_node_stops() {
    let mut net = Net::attached(2, &Config::lan());
    let identity = Identity {
        key: NodeKey::of_test("another"),
        ..Identity::of_test("n1", addr(2))
    };
    let other = net.start(identity, &Config::lan());
    net.engines[other].join(addr(0), 7, net.now);
    net.run(5_000);
    assert_eq!(duplicates(&net), [(other, addr(1))]);
}

#[test]
fn node_that_starts_at_another_address_moves_there_if_the_old_one_is_silent() {
    let mut net = Net::attached(2, &Config::lan());
    net.is_silent = Some(1);
    let moved = net.start(Identity::of_test("n1", addr(2)), &Config::lan());
    net.engines[moved].join(addr(0), 7, net.now);
    net.run(5_000);
    assert_eq!(duplicates(&net), []);
    assert_eq!(member_addr(&net, 1), Some(addr(2)));
}
