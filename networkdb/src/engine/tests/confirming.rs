//! Tombstones that every attached node holds, and messages about them that arrive late, twice or from the wrong node.

use super::net::{Net, addr};
use super::rules::{live, node, records_of};
use super::*;
use crate::id::{Key, TableName};
use crate::wire::{ConfirmRequest, Message, Release};
use bytes::Bytes;

/// Time after which released tombstones are removed.
const REMOVED_MILLIS: u64 = 60_000;

fn config() -> Config {
    Config {
        confirm_from: 1,
        ..Config::lan()
    }
}

fn delete(net: &mut Net, by: usize, key: &str) {
    let (table, key) = (TableName::new("t").unwrap(), Key::new(key).unwrap());
    let deleted = net.engines[by].delete_entry(&network(), &table, &key, net.now);
    deleted.expect("the entry is visible");
}

/// Returns engines. The first has created some entries, and the last has deleted them.
fn deleted(engines: usize, entries: usize) -> Net {
    let mut net = Net::attached(engines, &config());
    for number in 0..entries {
        net.create(0, "t", &format!("k{number}"), b"v");
    }
    net.run(1_000);
    net.clear_messages();
    for number in 0..entries {
        delete(&mut net, engines - 1, &format!("k{number}"));
    }
    net
}

fn held(net: &Net, number: usize) -> usize {
    let stats = net.engines[number].network_stats(&network());
    stats.expect("attached").entries
}

fn request(message: &Message) -> Option<ConfirmRequest> {
    let Message::ConfirmRequest(request) = message else {
        return None;
    };
    Some(request.clone())
}

fn release(message: &Message) -> Option<Release> {
    let Message::Release(release) = message else {
        return None;
    };
    Some(release.clone())
}

#[test]
fn tombstones_that_all_nodes_hold_are_removed_early() {
    for engines in 1..=3 {
        let mut net = deleted(engines, 100);
        net.run(REMOVED_MILLIS);
        for number in 0..engines {
            assert_eq!(held(&net, number), 0, "n{number} of {engines}");
            assert_eq!(net.stats(number).tombstones_released, 100);
        }
        net.assert_equal();
        let requests = net.all(request);
        let expected = vec![0; engines - 1];
        let by: Vec<usize> = requests.iter().map(|(by, _)| *by).collect();
        assert_eq!(by, expected, "one request to each peer, by the first node");
        net.clear_messages();
        net.run(REMOVED_MILLIS);
        assert_eq!(net.all(request), [], "nothing is left to confirm");
    }
}

#[test]
fn few_tombstones_are_left_to_expire() {
    let config = Config {
        confirm_from: 2,
        ..config()
    };
    let mut net = Net::attached(2, &config);
    net.create(0, "t", "k", b"v");
    delete(&mut net, 0, "k");
    net.run(REMOVED_MILLIS);
    assert_eq!([held(&net, 0), held(&net, 1)], [1, 1]);
    assert_eq!(net.all(request), []);
}

#[test]
fn released_tombstone_beats_an_older_entry_and_is_sent_again() {
    let mut net = deleted(3, 1);
    while net.stats(1).tombstones_released == 0 {
        net.run(1_000);
    }
    let owner = &net.engines[0];
    let stamp = owner.cluster.own_stamp(&network(), &owner.io);
    let older = live("n0", stamp.expect("attached"), 1, "k0", "v");
    assert_eq!(held(&net, 1), 1);
    net.clear_messages();
    net.receive(1, &Message::Table(older));
    net.run(10);
    let is_tombstone = |record: &TableRecord| record.body == Body::Tombstone;
    let sent = net.all(|message| records_of(message).into_iter().find(is_tombstone));
    assert_eq!(sent.len(), 2, "to both peers");
    net.run(2 * REMOVED_MILLIS);
    assert_eq!([0, 1, 2].map(|number| held(&net, number)), [0; 3]);
    net.assert_equal();
}

#[test]
fn node_that_misses_a_release_does_not_keep_the_others_from_agreeing() {
    let mut net = deleted(3, 500);
    while net.all(release).is_empty() {
        net.run(1);
    }
    net.is_lossy = true;
    // Longer than the release is repeated, shorter than a failure takes.
    net.run(1_500);
    net.is_lossy = false;
    net.run(3 * REMOVED_MILLIS);
    assert_eq!([0, 1, 2].map(|number| held(&net, number)), [0; 3]);
    net.assert_equal();
}

#[test]
fn only_the_first_node_can_request_and_only_its_own_request_is_released() {
    let mut net = deleted(3, 1);
    while net.all(release).is_empty() {
        net.run(1);
    }
    let (_, genuine) = net.all(request).remove(0);
    let (_, released) = net.all(release).remove(0);
    net.run(REMOVED_MILLIS);
    let answer = |net: &mut Net, request: &ConfirmRequest| {
        net.clear_messages();
        net.receive(2, &Message::ConfirmRequest(request.clone()));
        net.run(0);
        let answers = net.all(|message| {
            let Message::ConfirmResponse(response) = message else {
                return None;
            };
            Some(response.ranges)
        });
        assert_eq!(answers.len(), 1);
        answers[0].1
    };
    assert_ne!(answer(&mut net, &genuine), 0);
    let forged = ConfirmRequest {
        node: node("n1"),
        ..genuine.clone()
    };
    assert_eq!(answer(&mut net, &forged), 0);
    let others = ConfirmRequest {
        attached: Digest(1),
        ..genuine
    };
    assert_eq!(answer(&mut net, &others), 0, "it knows other nodes");

    let before = net.stats(2).tombstones_released;
    net.create(0, "t", "another", b"v");
    net.run(100);
    delete(&mut net, 0, "another");
    net.run(100);
    let other_round = Release {
        round: released.round.wrapping_add(1),
        ranges: u64::MAX,
        ..released
    };
    net.receive(2, &Message::Release(other_round));
    assert_eq!(net.stats(2).tombstones_released, before);
    assert_eq!(net.engines[2].roster().addr(&node("n1")), Some(addr(1)));
}

#[test]
fn request_with_the_longest_names_fits_into_the_smallest_datagram() {
    let config = Config {
        datagram_bytes_max: 576,
        ..config()
    };
    let mut net = Net::attached(2, &config);
    net.create(0, "t", "k", b"v");
    delete(&mut net, 0, "k");
    net.run(REMOVED_MILLIS);
    let requests = net.all(request);
    assert!(!requests.is_empty());
    for (_, request) in requests {
        assert!(request.digests.len() < 64);
        assert!(Message::ConfirmRequest(request).encode().len() <= 576 - 47);
    }
    assert_eq!([held(&net, 0), held(&net, 1)], [0, 0]);
}

/// A peer deletes and creates one key again and again, at a higher rate than requests are answered.
#[test]
#[ignore = "takes long; a nightly step runs it"]
fn writes_to_other_keys_do_not_prevent_the_release() {
    let mut net = deleted(3, 200);
    for round in 0..30_000 {
        net.run(2);
        let value = Bytes::from(format!("{round}"));
        let (table, key) = (TableName::new("t").unwrap(), Key::new("busy").unwrap());
        let engine = &mut net.engines[1];
        if engine
            .delete_entry(&network(), &table, &key, net.now)
            .is_err()
        {
            let created = engine.create_entry(&network(), &table, &key, value, net.now);
            created.expect("it is deleted");
        }
    }
    assert!(held(&net, 2) <= 1, "{} are left", held(&net, 2));
}
