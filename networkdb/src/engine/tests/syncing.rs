//! Syncs: their messages, their cost, and what they do not accept.

use super::net::{Net, addr};
use super::rules::{Rig, live, node, other, stamp};
use super::*;
use crate::wire::{Message, Narrow, Offer, Ranges};
use bytes::Bytes;
use std::time::Duration;

/// Returns the kind of a message, and its number of ranges, digests or records.
fn gist(message: &Message) -> Option<(&'static str, usize)> {
    match message {
        Message::Offer(offer) => {
            let ranges = offer.tables.iter().map(|table| table.ranges.len());
            Some(("offer", ranges.sum()))
        }
        Message::Narrow(narrow) => {
            let digests = narrow.tables.iter().map(|table| table.digests.len());
            Some(("narrow", digests.sum()))
        }
        Message::Ranges(ranges) => {
            let ranges = ranges.tables.iter().map(|table| table.ranges.len());
            Some(("ranges", ranges.sum()))
        }
        Message::Records(records) => Some(("records", records.len())),
        Message::Table(_) => Some(("records", 1)),
        Message::SyncEnd { .. } => Some(("end", 0)),
        Message::Attachment(_)
        | Message::Node(_)
        | Message::Call(_)
        | Message::Answer(_)
        | Message::NetworkDigest { .. }
        | Message::ClusterDigest { .. }
        | Message::Digests(_)
        | Message::Attachments { .. }
        | Message::Inspect { .. }
        | Message::PushPull(_)
        | Message::ConfirmRequest(_)
        | Message::ConfirmResponse(_)
        | Message::Release(_)
        | Message::CopyRequest(_)
        | Message::StoreRequest(_)
        | Message::StoreResponse(_)
        | Message::Refusal(_) => None,
    }
}

/// Two attached nodes with the same entries in some tables.
fn pair(tables: usize, entries: usize) -> Net {
    let config = Config {
        feed_from: 1 << 20,
        push_queue_max: 2 << 20,
        ..Config::lan()
    };
    let mut net = Net::attached(2, &config);
    for table in 0..tables {
        for entry in 0..entries {
            net.create(0, &format!("t{table}"), &format!("k{entry}"), b"v");
        }
    }
    net.run(10_000);
    net.assert_equal();
    net.clear_messages();
    net
}

/// Lets a node write entries that are not broadcast.
fn differ(net: &mut Net, by: usize, table: &str, keys: &[&str], value: &[u8]) {
    net.is_lossy = true;
    for key in keys {
        net.create(by, table, key, value);
    }
    net.run(100);
    net.clear_messages();
    net.is_lossy = false;
}

/// Sends the digest of the first node to the second, and returns the messages until they are equal.
fn sync(net: &mut Net) -> Vec<(usize, (&'static str, usize))> {
    net.engines[0].send_network_digest(addr(1));
    net.run(200);
    net.assert_equal();
    net.all(gist)
}

#[test]
fn small_table_is_synced_without_cutting_it() {
    let mut net = pair(1, 1);
    differ(&mut net, 0, "t0", &["a", "b"], b"v");
    let before = [net.stats(0), net.stats(1)];
    let messages = sync(&mut net);
    let expected = [
        (1, ("offer", 1)),
        (0, ("ranges", 1)),
        (0, ("records", 3)),
        (0, ("end", 0)),
        (1, ("end", 0)),
    ];
    assert_eq!(messages, expected);
    let (sender, receiver) = (net.stats(0), net.stats(1));
    assert_eq!(sender.sync_records_sent - before[0].sync_records_sent, 3);
    let received = receiver.sync_records_received - before[1].sync_records_received;
    let stale = receiver.sync_records_stale - before[1].sync_records_stale;
    assert_eq!((received, stale), (3, 1));
    for (after, before) in [(sender, before[0]), (receiver, before[1])] {
        assert_eq!(after.syncs_completed - before.syncs_completed, 1);
        assert_eq!(after.syncs_failed, before.syncs_failed);
    }
}

#[test]
fn large_table_is_cut_twice_and_only_differing_ranges_are_sent() {
    let mut net = pair(1, 3_000);
    differ(&mut net, 0, "t0", &["a"], b"v");
    differ(&mut net, 1, "t0", &["b"], b"v");
    let messages = sync(&mut net);
    let [offer, first, second, ranges, theirs, end, ours, last] = messages[..] else {
        panic!("{messages:?}");
    };
    assert_eq!(offer, (1, ("offer", 64)));
    // Two of 64 ranges are cut by 2 bits, twice.
    assert_eq!(first, (0, ("narrow", 8)));
    assert_eq!(second, (1, ("narrow", 8)));
    assert_eq!(ranges, (0, ("ranges", 2)));
    assert_eq!((theirs.0, theirs.1.0, end), (0, "records", (0, ("end", 0))));
    assert!(theirs.1.1 <= 16, "{theirs:?}");
    assert_eq!(ours, (1, ("records", 1)), "all others were just received");
    assert_eq!(last, (1, ("end", 0)));
}

#[test]
fn only_differing_tables_are_synced() {
    // One offer does not hold 70 tables of 64 ranges.
    let mut net = pair(70, 150);
    differ(&mut net, 0, "t3", &["a"], b"v");
    differ(&mut net, 0, "t69", &["a"], b"v");
    differ(&mut net, 0, "new", &["a", "b"], b"v");
    let messages = sync(&mut net);
    let offers = &messages[..2];
    assert_eq!(offers, [(1, ("offer", 4_096)), (1, ("offer", 6 * 64))]);
    let records: usize = messages
        .iter()
        .map(|(_, (what, count))| if *what == "records" { *count } else { 0 })
        .sum();
    assert!((4..=24).contains(&records), "{messages:?}");
    let ranges = net.all(|message| {
        let Message::Ranges(ranges) = message else {
            return None;
        };
        Some(ranges.tables.len())
    });
    assert_eq!(ranges, [(0, 3)]);
}

#[test]
fn table_that_only_the_opener_has_is_sent_completely() {
    let mut net = pair(1, 1);
    differ(&mut net, 1, "new", &["a", "b", "c"], b"v");
    let messages = sync(&mut net);
    let expected = [
        (1, ("offer", 2)),
        (0, ("ranges", 0)),
        (0, ("end", 0)),
        (1, ("records", 3)),
        (1, ("end", 0)),
    ];
    assert_eq!(messages, expected);
}

#[test]
fn records_are_sent_in_frames_of_some_64_kilobytes() {
    let mut net = pair(1, 1);
    let keys: Vec<String> = (0..400).map(|number| format!("large{number}")).collect();
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    differ(&mut net, 0, "t0", &keys, &[7; 1_000]);
    sync(&mut net);
    let sizes = net.all(|message| {
        let Message::Records(records) = message else {
            return None;
        };
        Some(records.len() * 1_060)
    });
    let (last, full) = sizes.split_last().unwrap();
    assert!(last.1 < 64 * 1_024 + 17 * 1_060, "{sizes:?}");
    assert!(full.len() >= 5, "{sizes:?}");
    for (_, bytes) in full {
        // A frame ends with a bucket of 16 entries.
        let most = 64 * 1_024 + 17 * 1_060;
        assert!((64 * 1_024 - 1_060..most).contains(bytes), "{sizes:?}");
    }
}

#[test]
fn at_most_eight_frames_wait_for_a_peer_that_does_not_read() {
    let mut net = pair(1, 1);
    let keys: Vec<String> = (0..1_000).map(|number| format!("large{number}")).collect();
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    differ(&mut net, 0, "new", &keys, &[7; 1_000]);
    net.is_stuck = Some(0);
    net.engines[0].send_network_digest(addr(1));
    net.run(200);
    let by_sender = net.all(gist).into_iter().filter(|(by, _)| *by == 0);
    assert_eq!(by_sender.count(), 8);
    assert_eq!(net.stats(0).syncs_failed, 0);
    // Both sides close the stream after the timeout.
    let timeout = Config::lan().stream_timeout;
    net.run(u64::try_from(timeout.as_millis()).unwrap() - 300);
    assert_eq!(
        (net.stats(0).syncs_failed, net.stats(1).syncs_failed),
        (0, 0)
    );
    net.run(200);
    assert_eq!(
        (net.stats(0).syncs_failed, net.stats(1).syncs_failed),
        (1, 1)
    );
}

#[test]
fn one_sync_of_a_network_runs_at_a_time_and_its_digest_is_sent_afterwards() {
    let mut net = pair(1, 1);
    let third = net.add(&Config::lan());
    net.engines[third].join(addr(0), 0, net.now);
    net.run(5_000);
    net.engines[third]
        .join_network(&network(), net.now)
        .unwrap();
    net.run(5_000);
    net.assert_equal();
    differ(&mut net, 0, "t0", &["a"], b"v");
    let opened = |net: &Net| {
        net.all(gist)
            .iter()
            .filter(|(_, messages)| messages.0 == "offer")
            .count()
    };
    let digest = net.digest(0);
    for by in [0, third] {
        let id = node(&format!("n{by}"));
        net.engines[1].receive_network_digest(&id, digest, net.now);
    }
    net.run(1);
    assert_eq!(opened(&net), 1);
    let digests = |net: &Net| {
        let all = net.all(|message| matches!(message, Message::NetworkDigest { .. }).then_some(()));
        all.iter().filter(|(by, ())| *by == 1).count()
    };
    assert_eq!(digests(&net), 0);
    net.run(30);
    assert_eq!(net.digest(1), digest);
    assert_eq!(digests(&net), 1);
}

/// Returns true if a stream stays open after these messages of its peer.
fn stays_open(rig: &mut Rig, stream: StreamId, messages: &[Message]) -> bool {
    if let StreamId::Incoming(_) = stream {
        let peer = other(1).addr;
        let input = Input::StreamAccepted { stream, peer };
        rig.engine.handle(input, rig.now);
    }
    for message in messages {
        let payload = message.encode();
        let input = Input::StreamFrame { stream, payload };
        rig.engine.handle(input, rig.now);
    }
    !rig.outputs()
        .iter()
        .any(|output| matches!(output, Output::CloseStream { stream: closed } if *closed == stream))
}

/// A node that knows `z`, which is attached too.
fn two() -> Rig {
    two_with(Config::lan())
}

fn two_with(config: Config) -> Rig {
    let mut rig = Rig::with_config(config);
    rig.meet_attached(&other(1));
    rig.create("k", "v");
    rig.outputs();
    rig
}

fn offer(by: &str, more: bool) -> Offer {
    Offer {
        network: network(),
        node: node(by),
        network_time: LamportTime(50),
        table_time: LamportTime(50),
        attachments: Vec::new(),
        attachments_digest: Digest(0),
        tables: Vec::new(),
        more,
        state_hash: None,
    }
}

fn ranges() -> Ranges {
    Ranges {
        network: network(),
        node: node("z"),
        network_time: LamportTime(50),
        table_time: LamportTime(50),
        tables: Vec::new(),
    }
}

fn narrow() -> Message {
    Message::Narrow(Narrow {
        network: network(),
        tables: Vec::new(),
        more: false,
    })
}

fn elsewhere() -> NetworkId {
    NetworkId::new("elsewhere").unwrap()
}

#[test]
fn only_expected_offers_of_attached_nodes_are_accepted() {
    let good = Message::Offer(offer("z", false));
    let cases = [
        (vec![good.clone()], true, "good"),
        (
            vec![Message::Offer(offer("y", false))],
            false,
            "not attached",
        ),
        (
            vec![Message::Offer(Offer {
                network: elsewhere(),
                ..offer("z", false)
            })],
            false,
            "of a network that this node is not attached to",
        ),
        (vec![good.clone(), good.clone()], false, "twice"),
        (
            vec![
                Message::Offer(offer("z", true)),
                Message::Offer(Offer {
                    network: elsewhere(),
                    ..offer("z", false)
                }),
            ],
            false,
            "of two networks",
        ),
        (
            vec![Message::Offer(offer("z", true)), good],
            true,
            "in parts",
        ),
    ];
    for (messages, is_taken, case) in cases {
        let mut rig = two();
        let stream = StreamId::Incoming(1);
        assert_eq!(stays_open(&mut rig, stream, &messages), is_taken, "{case}");
    }
}

#[test]
fn offer_with_too_many_tables_is_refused() {
    let mut rig = two_with(Config {
        tables_max: 2,
        ..Config::lan()
    });
    let table = |name: &str| wire::TableDigest {
        table: crate::id::TableName::new(name).unwrap(),
        digest: Digest(1),
        bits: 0,
        ranges: vec![1],
    };
    let part = |names: &[&str], more| {
        Message::Offer(Offer {
            tables: names.iter().map(|name| table(name)).collect(),
            ..offer("z", more)
        })
    };
    let all = [part(&["a"; 16], true), part(&["b"; 16], false)];
    assert!(stays_open(&mut rig, StreamId::Incoming(1), &all));
    let more = [part(&["a"; 32], true), part(&["b"], false)];
    assert!(!stays_open(&mut rig, StreamId::Incoming(2), &more));
}

#[test]
fn opener_of_a_sync_accepts_only_expected_answers() {
    let end = Message::SyncEnd { network: network() };
    let good = Message::Ranges(ranges());
    let of_another = Message::Ranges(Ranges {
        network: elsewhere(),
        ..ranges()
    });
    let narrow_of_another = Message::Narrow(Narrow {
        network: elsewhere(),
        tables: Vec::new(),
        more: false,
    });
    let records = Message::Records(vec![live("z", stamp(1), 60, "x", "v")]);
    let cases = [
        (vec![good.clone()], true, "ranges"),
        (vec![narrow(), good.clone()], true, "narrow, ranges"),
        (vec![of_another], false, "ranges of another network"),
        (vec![narrow_of_another], false, "narrow of another network"),
        (vec![good.clone(), good.clone()], false, "ranges twice"),
        (vec![good.clone(), narrow()], false, "narrow after ranges"),
        (vec![end.clone()], false, "the end at once"),
        (
            vec![
                good.clone(),
                Message::SyncEnd {
                    network: elsewhere(),
                },
            ],
            false,
            "the end of another network",
        ),
        (vec![Message::Offer(offer("z", false))], false, "an offer"),
        (vec![good, records, end], true, "all of it"),
    ];
    for (messages, goes, case) in cases {
        let mut rig = two();
        rig.engine
            .receive_network_digest(&node("z"), Digest(1), rig.now);
        rig.outputs();
        let (stream, _) = rig.engine.sessions.opened()[0];
        assert_eq!(stays_open(&mut rig, stream, &messages), goes, "{case}");
    }
}

#[test]
fn answerer_of_a_sync_accepts_no_answers() {
    let good = Message::Offer(offer("z", false));
    let cases = [
        (vec![Message::Ranges(ranges())], "ranges"),
        (
            vec![good.clone(), Message::Ranges(ranges())],
            "ranges after it",
        ),
        (vec![narrow()], "narrow"),
        (vec![good, narrow()], "narrow when nothing was cut"),
        (
            vec![
                Message::Offer(offer("z", true)),
                Message::SyncEnd { network: network() },
            ],
            "the end in an offer",
        ),
        (vec![Message::SyncEnd { network: network() }], "the end"),
    ];
    for (messages, case) in cases {
        let mut rig = two();
        assert!(
            !stays_open(&mut rig, StreamId::Incoming(1), &messages),
            "{case}"
        );
    }
}

#[test]
fn sync_does_not_accept_records_of_another_network() {
    let mut rig = two();
    let theirs = TableRecord {
        network: elsewhere(),
        ..live("z", stamp(1), 60, "x", "v")
    };
    let messages = [
        Message::Offer(offer("z", true)),
        Message::Records(vec![theirs]),
        Message::Records(vec![live("z", stamp(1), 60, "y", "v")]),
    ];
    stays_open(&mut rig, StreamId::Incoming(1), &messages);
    let stats = rig.engine.stats();
    assert_eq!(stats.refused_network, 0, "it is not even looked at");
    assert_eq!(stats.sync_records_received, 1);
    assert!(matches!(rig.lookup("y"), Lookup::Visible { .. }));
}

#[test]
fn malformed_frame_closes_its_stream_and_misplaced_message_is_skipped() {
    let mut rig = two();
    let stream = StreamId::Incoming(1);
    let stray = Message::ClusterDigest {
        node: node("z"),
        digest: Digest(1),
    };
    assert!(stays_open(&mut rig, stream, &[stray]));
    assert_eq!(rig.engine.stats().skipped_unknown, 1);
    let payload = Bytes::from_static(b"\xff\xff\xff");
    let input = Input::StreamFrame { stream, payload };
    rig.engine.handle(input, rig.now);
    assert_eq!(rig.engine.stats().refused_malformed, 1);
    assert!(matches!(rig.outputs()[..], [Output::CloseStream { .. }]));
}

#[test]
fn convergence_time_and_difference_of_a_change_are_measured() {
    let mut net = pair(1, 1);
    let counted = net.engines[1].convergence().count();
    let differs = |net: &Net, node: usize| {
        let engine = &net.engines[node];
        let found = engine.differing(net.now).map(|(_, since)| since).max();
        found.expect("a network")
    };
    // An equal digest soon after a change shows how long the change took.
    net.create(0, "t0", "confirmed", b"v");
    net.run(1_000);
    net.assert_equal();
    assert!(net.engines[1].convergence().count() > counted);
    let before = *net.engines[1].convergence();
    // Nodes that have been equal for long are not counted.
    net.run(30_000);
    net.engines[0].send_network_digest(addr(1));
    net.run(100);
    assert_eq!(*net.engines[1].convergence(), before);
    // A difference is counted from the change to the end of the sync. Nothing arrives for the first 100 ms.
    differ(&mut net, 1, "t0", &["kept"], b"v");
    assert_eq!(differs(&net, 1), Duration::ZERO);
    net.engines[0].send_network_digest(addr(1));
    net.run(1_000);
    net.assert_equal();
    let after = *net.engines[1].convergence();
    assert_eq!(after.count(), before.count() + 1);
    assert!(after.sum() - before.sum() >= Duration::from_millis(100));
    assert_eq!(differs(&net, 1), Duration::ZERO);
}
