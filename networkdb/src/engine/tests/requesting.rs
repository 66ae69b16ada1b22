//! Requests to hold a record and to consent to it, with nodes that fail, do not reply or reject.

mod readiness;

use super::net::Net;
use super::rules::node;
use super::*;
use crate::id::Key;
use crate::wire::{Message, StoreResponse};
use std::collections::BTreeMap;

/// Time after which a node that does not reply was declared down, and every request has ended.
const ENDED_MILLIS: u64 = 6_000;

fn name(key: &str) -> RecordName {
    let (table, key) = place(key);
    (network(), table, key)
}

/// Returns members whose rule allows one owner for each first part of a key. They accept with the number of other entries.
fn with_rule(engines: usize) -> Net {
    let mut net = Net::attached(engines, &Config::lan());
    for number in 0..engines {
        set_rule(&mut net, number);
    }
    net
}

fn set_rule(net: &mut Net, number: usize) {
    let first = |key: &Key| key.as_str().split('/').next().map(str::to_owned);
    let rule = ConsentRule::new(move |new| {
        let mut others = new.others();
        match others.find(|(key, ..)| first(key) == first(&new.key)) {
            Some((.., version)) => Decision::Reject(format!("{} has it", version.owner)),
            None => Decision::Accept(vec![u8::try_from(new.others().count()).unwrap_or(u8::MAX)]),
        }
    });
    net.engines[number].set_consent_rule(&network(), &name("k").1, rule);
}

fn await_seen(net: &mut Net, nodes: Option<usize>, millis: u64) {
    net.clear_messages();
    let timeout = Duration::from_millis(millis);
    let now = net.now;
    net.engines[0].await_seen(name("k"), nodes, timeout, 7, now);
}

fn seen(net: &Net) -> Option<&Result<usize, SeenError>> {
    net.notices.iter().find_map(|notice| match notice {
        (0, Output::Seen { token: 7, result }) => Some(result),
        _ => None,
    })
}

/// Begins to create an entry. The token is the number of the node.
fn propose(net: &mut Net, by: usize, key: &str) {
    let (now, value) = (net.now, Bytes::from_static(b"v"));
    net.engines[by].create_with_consent(name(key), value, by as u64, now);
}

/// Removes and returns the result of the last proposal of a node.
fn result(net: &mut Net, by: usize) -> Option<Result<Answers, ConsentError>> {
    let is_it = |notice: &(usize, Output)| matches!(notice, (number, Output::Consent { .. }) if *number == by);
    let at = net.notices.iter().position(is_it)?;
    match net.notices.remove(at) {
        (_, Output::Consent { token, result }) if token == by as u64 => Some(result),
        other => panic!("{other:?}"),
    }
}

fn is_visible(net: &Net, number: usize, key: &str) -> bool {
    let (network, table, key) = name(key);
    let found = net.engines[number].store().lookup(&network, &table, &key);
    matches!(found, Lookup::Visible { .. })
}

#[test]
fn write_is_seen_in_one_round_trip_even_if_its_broadcast_is_lost() {
    let mut net = Net::attached(3, &Config::lan());
    net.is_lossy = true;
    net.create(0, "t", "k", b"v");
    net.run(1);
    net.is_lossy = false;
    await_seen(&mut net, None, 1_000);
    net.run(1);
    assert_eq!(seen(&net), None);
    net.run(1);
    assert_eq!(seen(&net), Some(&Ok(2)));
    assert!(is_visible(&net, 1, "k") && is_visible(&net, 2, "k"));
}

#[test]
fn large_value_is_seen_after_a_sync() {
    let mut net = Net::attached(2, &Config::lan());
    net.create(0, "t", "k", &[1; 9_000]);
    await_seen(&mut net, None, 1_000);
    net.run(2);
    assert_eq!(seen(&net), None, "the peer fetches the value");
    net.run(100);
    assert_eq!(seen(&net), Some(&Ok(1)));
    assert!(is_visible(&net, 1, "k"));
}

#[test]
fn later_version_counts_as_seen() {
    let mut net = Net::attached(2, &Config::lan());
    net.create(0, "t", "k", b"v");
    let (table, key) = place("k");
    net.run(10);
    let now = net.now;
    net.engines[1]
        .delete_entry(&network(), &table, &key, now)
        .unwrap();
    await_seen(&mut net, None, 1_000);
    net.run(3);
    assert_eq!(seen(&net), Some(&Ok(1)));
}

/// Makes a node say that it stops. Afterwards it gets no datagram, and its streams hang.
fn stop(net: &mut Net, number: usize) {
    let now = net.now;
    net.engines[number].flush(now);
    net.clear_messages();
    (net.is_silent, net.is_stuck) = (Some(number), Some(number));
    net.run(2);
}

/// Attaches a node to the network again, and returns true if its first read succeeds within a time.
fn is_read_within(net: &mut Net, number: usize, millis: u64) -> bool {
    let now = net.now;
    net.engines[number].join_network(&network(), now).unwrap();
    net.run(millis);
    let mut notices = net.notices.iter().filter(|(of, _)| *of == number);
    notices.any(|(_, it)| {
        matches!(
            it,
            Output::NetworkReady {
                is_synced: true,
                ..
            }
        )
    })
}

/// Returns members with only some attached. The second one has written an entry.
fn partly_attached(engines: usize, attached: &[usize]) -> Net {
    let mut net = Net::attached(engines, &Config::lan());
    net.create(1, "t", "k", b"v");
    for number in (0..engines).filter(|number| !attached.contains(number)) {
        let now = net.now;
        net.engines[number].leave_network(&network(), now).unwrap();
    }
    net.run(5_000);
    net
}

#[test]
fn stopped_node_delays_no_consent_and_keeps_its_entries() {
    let mut net = with_rule(3);
    net.create(2, "t", "other", b"v");
    stop(&mut net, 2);
    propose(&mut net, 0, "k");
    net.run(50);
    let answers = result(&mut net, 0).unwrap().unwrap();
    assert_eq!(answers.keys().collect::<Vec<_>>(), [net.engines[1].id()]);
    assert!(is_visible(&net, 0, "other"));
}

#[test]
fn node_that_runs_after_its_stop_notice_counts_again() {
    let mut net = with_rule(2);
    stop(&mut net, 1);
    (net.is_silent, net.is_stuck) = (None, None);
    net.run(2_000);
    net.is_silent = Some(1);
    propose(&mut net, 0, "k");
    net.run(500);
    assert!(result(&mut net, 0).is_none());
}

#[test]
fn stopped_node_delays_a_first_read_only_if_no_other_has_its_entries() {
    let mut net = partly_attached(3, &[1]);
    stop(&mut net, 2);
    assert!(is_read_within(&mut net, 0, 100) && is_visible(&net, 0, "k"));

    let mut net = partly_attached(3, &[1, 2]);
    stop(&mut net, 1);
    assert!(is_read_within(&mut net, 0, 100) && is_visible(&net, 0, "k"));

    let mut net = partly_attached(3, &[1]);
    stop(&mut net, 1);
    assert!(!is_read_within(&mut net, 0, 100));
}

#[test]
fn node_that_does_not_reply_is_named_and_no_longer_counts_when_it_has_failed() {
    let mut net = Net::attached(3, &Config::lan());
    net.is_silent = Some(2);
    net.create(0, "t", "k", b"v");
    await_seen(&mut net, Some(1), 1_000);
    net.run(2);
    assert_eq!(seen(&net), Some(&Ok(1)));
    await_seen(&mut net, None, 300);
    net.run(301);
    let missing = vec![net.engines[2].id().clone()];
    let late = SeenError::Timeout { seen: 1, missing };
    assert_eq!(
        late.to_string(),
        "1 other nodes have the write, no reply from n2"
    );
    assert_eq!(seen(&net), Some(&Err(late)));
    await_seen(&mut net, None, 60_000);
    net.run(ENDED_MILLIS);
    assert_eq!(seen(&net), Some(&Ok(1)));
    await_seen(&mut net, Some(2), 300);
    net.run(301);
    let missing = Vec::new();
    let late = SeenError::Timeout { seen: 1, missing };
    assert!(late.to_string().ends_with("no reply from further nodes"));
    assert_eq!(seen(&net), Some(&Err(late)));
}

#[test]
fn creation_of_a_paused_node_fails_although_all_have_accepted() {
    let mut net = with_rule(2);
    propose(&mut net, 0, "a/0");
    net.now += Duration::from_millis(ENDED_MILLIS);
    let number = *net.engines[0].requests.open.keys().next().unwrap();
    let response = StoreResponse {
        node: net.engines[1].id().clone(),
        number,
        decision: Decision::Accept(Vec::new()),
    };
    net.receive(0, &Message::StoreResponse(response));
    net.run(1);
    assert_eq!(result(&mut net, 0), Some(Err(ConsentError::NotReady)));
}

#[test]
fn entry_that_conflicts_with_another_is_rejected_and_leaves_nothing() {
    let mut net = with_rule(3);
    propose(&mut net, 0, "a/0");
    net.run(2);
    let answers = result(&mut net, 0).unwrap().unwrap();
    let expected = [1, 2].map(|number| (net.engines[number].id().clone(), vec![0]));
    assert_eq!(answers, BTreeMap::from(expected));
    propose(&mut net, 1, "a/1");
    net.run(2);
    let rejected = result(&mut net, 1).unwrap().unwrap_err();
    assert_eq!(rejected.to_string(), "node n1 rejects the entry: n0 has it");
    propose(&mut net, 1, "b/1");
    net.run(2);
    assert!(result(&mut net, 1).unwrap().is_ok());
    net.run(100);
    for number in 0..3 {
        let keys = ["a/0", "a/1", "b/1"].map(|key| is_visible(&net, number, key));
        assert_eq!(keys, [true, false, true], "n{number}");
    }
}

#[test]
fn at_most_one_of_two_simultaneous_entries_is_created() {
    for pause in 0..4 {
        let mut net = with_rule(3);
        propose(&mut net, 0, "a/0");
        net.run(pause);
        propose(&mut net, 1, "a/1");
        net.run(100);
        let results = [0, 1].map(|by| result(&mut net, by).unwrap().is_ok());
        assert_ne!(results, [true, true], "after {pause} ms");
        assert_eq!(
            results,
            [0, 1].map(|by| is_visible(&net, 2, ["a/0", "a/1"][by]))
        );
        // A node that asks before any other one always succeeds.
        assert_eq!(results[0], pause >= 1);
    }
}

#[test]
fn entry_of_a_failed_node_counts() {
    let mut net = with_rule(3);
    propose(&mut net, 2, "a/2");
    net.run(10);
    net.is_silent = Some(2);
    net.run(ENDED_MILLIS);
    assert!(!is_visible(&net, 0, "a/2"));
    propose(&mut net, 0, "a/0");
    net.run(2);
    let rejected = result(&mut net, 0).unwrap().unwrap_err();
    assert!(
        matches!(rejected, ConsentError::Rejected { .. }),
        "{rejected}"
    );
    propose(&mut net, 0, "a/2");
    net.run(2);
    let rejected = result(&mut net, 0).unwrap().unwrap_err();
    assert!(
        matches!(rejected, ConsentError::Write(WriteError::Exists { .. })),
        "{rejected}"
    );
    // The program knows that the node does not return.
    let (table, key) = place("a/2");
    net.create(0, "t", "a/2", b"");
    let now = net.now;
    let deleted = net.engines[0].delete_entry(&network(), &table, &key, now);
    deleted.unwrap();
    net.run(10);
    propose(&mut net, 0, "a/0");
    net.run(2);
    assert!(result(&mut net, 0).unwrap().is_ok());
}

#[test]
fn failed_node_delays_an_entry_and_a_silent_one_prevents_it() {
    let mut net = with_rule(3);
    net.is_silent = Some(2);
    propose(&mut net, 0, "a/0");
    net.run(ENDED_MILLIS);
    assert!(result(&mut net, 0).unwrap().is_ok());

    let mut net = Net::attached(3, &Config::lan());
    propose(&mut net, 0, "a/0");
    net.run(0);
    let refused = result(&mut net, 0).unwrap();
    assert!(matches!(refused, Err(ConsentError::NoRule { .. })));
    set_rule(&mut net, 0);
    set_rule(&mut net, 1);
    propose(&mut net, 0, "a/0");
    net.run(ENDED_MILLIS);
    let missing = vec![net.engines[2].id().clone()];
    let silent = |net: &Net| net.engines[0].silent_nodes(net.now);
    assert_eq!(silent(&net), missing);
    let late = Some(Err(ConsentError::Timeout { missing }));
    assert_eq!(result(&mut net, 0), late);
    assert!((0..3).all(|number| !is_visible(&net, number, "a/0")));
    set_rule(&mut net, 2);
    propose(&mut net, 0, "a/0");
    net.run(10);
    assert_eq!(silent(&net), []);
}

#[test]
fn open_requests_and_answers_are_limited() {
    let mut net = with_rule(2);
    net.is_silent = Some(1);
    for number in 0..=1_024 {
        propose(&mut net, 0, &format!("{number}/0"));
    }
    net.run(0);
    let refused = result(&mut net, 0).unwrap().unwrap_err();
    assert_eq!(refused, ConsentError::Busy { limit: 1_024 });

    let mut net = with_rule(2);
    let too_large = "the answer of the node does not fit into a datagram".to_owned();
    for (decision, expected) in [
        (Decision::Accept(vec![0; 5_000]), too_large),
        (Decision::Reject("é".repeat(5_000)), "é".repeat(100)),
    ] {
        let rule = ConsentRule::new(move |_| decision.clone());
        net.engines[1].set_consent_rule(&network(), &name("k").1, rule);
        propose(&mut net, 0, "a/0");
        net.run(2);
        match result(&mut net, 0) {
            Some(Err(ConsentError::Rejected { reason, .. })) => assert_eq!(reason, expected),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn replies_of_unknown_nodes_and_to_unknown_requests_are_ignored() {
    let mut net = with_rule(2);
    net.is_silent = Some(1);
    net.clear_messages();
    propose(&mut net, 0, "a/0");
    net.run(1);
    let numbers = net.all(|message| {
        let Message::StoreRequest(request) = message else {
            return None;
        };
        Some(request.number)
    });
    let (_, number) = numbers[0];
    let peer = net.engines[1].id().clone();
    for (node, number) in [(node("stranger"), number), (peer, number.wrapping_add(1))] {
        let decision = Decision::Reject("forged".to_owned());
        let response = StoreResponse {
            node,
            number,
            decision,
        };
        net.receive(0, &Message::StoreResponse(response));
    }
    net.run(10);
    assert!(result(&mut net, 0).is_none());
}
