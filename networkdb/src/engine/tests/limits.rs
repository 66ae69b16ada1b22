//! Limits: every refusal names its limit, and every dropped record is counted.

use super::net::{Net, addr};
use super::rules::{Rig, attachment_to, live, member, other, other_addr, stamp};
use super::*;
use crate::id::{Epoch, Key, TableName};
use crate::wire::Message;
use bytes::Bytes;
use std::time::Duration;

fn limited(limit: impl FnOnce(&mut Config)) -> Rig {
    let mut config = Config::lan();
    limit(&mut config);
    Rig::with_config(config)
}

fn write(rig: &mut Rig, table: &str, key: &str, value: &str) -> Result<(), WriteError> {
    let (table, key) = (TableName::new(table).unwrap(), Key::new(key).unwrap());
    let value = Bytes::copy_from_slice(value.as_bytes());
    rig.engine
        .create_entry(&network(), &table, &key, value, rig.now)
}

#[test]
fn write_beyond_the_value_limit_names_both_sizes() {
    let mut rig = limited(|config| config.value_bytes_max = 8);
    let refused = write(&mut rig, "t", "k", "123456789").unwrap_err();
    let text = "the value has 9 bytes, the limit is 8";
    assert_eq!(refused.to_string(), text);
}

#[test]
fn write_beyond_the_entry_limit_names_the_limit() {
    let mut rig = limited(|config| config.entries_max = 1);
    write(&mut rig, "t", "a", "v").unwrap();
    let refused = write(&mut rig, "t", "b", "v").unwrap_err();
    let text = "the network holds 1 entries, which is the limit";
    assert_eq!(refused.to_string(), text);
    assert_eq!(rig.engine.stats().refused_entries, 1);
}

#[test]
fn write_beyond_the_table_limit_names_the_limit() {
    let mut rig = limited(|config| config.tables_max = 1);
    write(&mut rig, "t", "a", "v").unwrap();
    let refused = write(&mut rig, "another", "a", "v").unwrap_err();
    let text = "the network holds 1 tables, which is the limit";
    assert_eq!(refused.to_string(), text);
    assert_eq!(rig.engine.stats().refused_tables, 1);
}

#[test]
fn emptied_tables_count_only_against_a_higher_limit() {
    let mut rig = limited(|config| config.tables_max = 2);
    write(&mut rig, "kept", "k", "v").unwrap();
    let empty = |rig: &mut Rig, table: &str| {
        let (table, key) = (TableName::new(table).unwrap(), Key::new("k").unwrap());
        rig.engine
            .delete_entry(&network(), &table, &key, rig.now)
            .unwrap();
    };
    for table in (1..32).map(|number| number.to_string()) {
        write(&mut rig, &table, "k", "v").unwrap();
        empty(&mut rig, &table);
    }
    let refused = write(&mut rig, "new", "k", "v").unwrap_err().to_string();
    assert!(
        refused.contains("32 tables with entries or recent deletes"),
        "{refused}"
    );
    write(&mut rig, "1", "k", "v").unwrap();
    let refused = write(&mut rig, "2", "k", "v").unwrap_err().to_string();
    assert!(refused.contains("2 tables, "), "{refused}");
}

#[test]
fn sync_brings_more_tables_than_the_limit_if_most_are_emptied() {
    let config = Config {
        tables_max: 1,
        ..Config::lan()
    };
    let mut net = Net::attached(2, &config);
    net.is_lossy = true;
    for table in ["a", "b", "c"] {
        net.create(0, table, "k", b"v");
        let (table, key) = (TableName::new(table).unwrap(), Key::new("k").unwrap());
        net.engines[0]
            .delete_entry(&network(), &table, &key, net.now)
            .unwrap();
    }
    net.create(0, "d", "k", b"v");
    net.run(2);
    net.is_lossy = false;
    net.run(10_000);
    net.assert_equal();
    assert_eq!(net.stats(0).syncs_failed + net.stats(1).syncs_failed, 0);
}

#[test]
fn write_beyond_the_memory_limit_is_refused_until_others_are_deleted() {
    let mut rig = limited(|config| {
        config.value_bytes_max = 4_096;
        config.memory_max = 64 << 10;
    });
    let value = "v".repeat(2_000);
    let refused = (0..).find_map(|number| {
        let refused = write(&mut rig, "t", &format!("k{number}"), &value).err()?;
        Some((number, refused))
    });
    let (count, refused) = refused.expect("there is a limit");
    assert!((25..32).contains(&count), "{count} entries");
    let text = "the tables have reached the memory limit of 65536 bytes (--memory-max)";
    assert_eq!(refused.to_string(), text);
    assert_eq!(rig.engine.stats().refused_memory, 1);

    let (table, key) = (TableName::new("t").unwrap(), Key::new("k0").unwrap());
    let (network, now) = (network(), rig.now);
    let engine = &mut rig.engine;
    let mut update = |value: &str| {
        let value = Bytes::copy_from_slice(value.as_bytes());
        engine.update_entry(&network, &table, &key, value, now)
    };
    assert!(update(&"v".repeat(4_000)).is_err(), "larger than before");
    update(&"w".repeat(2_000)).expect("as large as before");
    for number in 0..3 {
        let key = Key::new(format!("k{number}")).unwrap();
        let deleted = engine.delete_entry(&network, &table, &key, now);
        deleted.expect("deletes always work");
    }
    write(&mut rig, "t", "another", &value).expect("there is room again");
}

#[test]
fn node_without_memory_neither_syncs_in_circles_nor_misses_anything_in_the_end() {
    let large = Config {
        value_bytes_max: 1_024,
        memory_max: 1 << 20,
        ..Config::lan()
    };
    let small = Config {
        memory_max: 48 << 10,
        ..large.clone()
    };
    let mut net = Net::new(1, &large);
    net.add(&small);
    net.engines[1].join(addr(0), 0, net.now);
    net.run(1_000);
    for number in 0..2 {
        let joined = net.engines[number].join_network(&network(), net.now);
        joined.expect("not attached yet");
        net.run(1_000);
    }
    for number in 0..100 {
        net.create(0, "t", &format!("k{number}"), &[7; 1_000]);
    }
    net.run(10_000);
    let (used, limit) = net.engines[1].memory();
    assert!(used > limit && used <= limit * 9 / 8, "{used} of {limit}");
    assert!(net.stats(1).refused_memory > 0);
    let before = net.stats(1).sync_records_received;
    net.run(120_000);
    let received = net.stats(1).sync_records_received - before;
    assert!(
        received <= 100 * 120 / 9,
        "more than a sync in 9 s: {received}"
    );

    for number in 10..100 {
        let (table, key) = (
            TableName::new("t").unwrap(),
            Key::new(format!("k{number}")).unwrap(),
        );
        let deleted = net.engines[0].delete_entry(&network(), &table, &key, net.now);
        deleted.expect("deletes always work");
    }
    net.run(10 * 60_000);
    net.assert_equal();
}

#[test]
fn join_beyond_the_network_limit_names_the_limit() {
    let mut rig = limited(|config| config.networks_max = 1);
    let another = NetworkId::new("another").unwrap();
    let refused = rig.engine.join_network(&another, rig.now).unwrap_err();
    let text = "the cluster knows 1 networks, which is the limit";
    assert_eq!(refused.to_string(), text);
}

#[test]
fn records_of_others_beyond_a_limit_are_dropped_and_counted() {
    let theirs = || Message::Table(live("z", stamp(1), 60, "k", "123456789"));
    let mut rig = limited(|config| config.value_bytes_max = 8);
    rig.receive(&theirs());
    assert_eq!(rig.engine.stats().refused_limit, 1, "a value");

    let mut rig = limited(|config| config.entries_max = 1);
    rig.create("mine", "v");
    rig.receive(&theirs());
    assert_eq!(rig.engine.stats().refused_entries, 1);

    let mut rig = limited(|config| config.tables_max = 1);
    write(&mut rig, "another", "mine", "v").unwrap();
    rig.receive(&theirs());
    assert_eq!(rig.engine.stats().refused_tables, 1);

    let mut rig = limited(|config| config.networks_max = 1);
    rig.meet(&other(1));
    let another = NetworkId::new("another").unwrap();
    let joined = attachment_to(&another, "z", stamp(1), false);
    rig.receive(&Message::Attachment(joined));
    assert_eq!(rig.engine.stats().refused_limit, 1, "a network");

    let mut rig = limited(|config| config.nodes_max = 1);
    rig.meet(&other(1));
    assert_eq!(rig.engine.stats().refused_limit, 1, "a member");
    assert_eq!(rig.engine.roster().members().len(), 1);
}

#[test]
fn malformed_datagrams_are_dropped_and_counted() {
    let mut rig = Rig::new();
    let mut take = |payload: &'static [u8]| {
        let (from, payload) = (other_addr(), Bytes::from_static(payload));
        let input = Input::Datagram { from, payload };
        rig.engine.handle(input, rig.now);
        *rig.engine.stats()
    };
    assert_eq!(take(b"").refused_malformed, 1);
    assert_eq!(take(b"\x02\xff\xff").refused_malformed, 2);
    assert_eq!(take(b"\x09what").skipped_unknown, 1);
    assert_eq!(take(b"\x03noise").swim_errors, 1);
}

#[test]
fn old_records_and_those_of_other_networks_are_counted() {
    let mut rig = Rig::new();
    let event = live("z", stamp(1), 60, "k", "v");
    rig.receive(&Message::Table(event.clone()));
    rig.receive(&Message::Table(event.clone()));
    assert_eq!(rig.engine.stats().events_received, 2);
    assert_eq!(rig.engine.stats().events_stale, 1);
    let elsewhere = NetworkId::new("elsewhere").unwrap();
    rig.receive(&Message::Table(TableRecord {
        network: elsewhere,
        ..event
    }));
    assert_eq!(rig.engine.stats().refused_network, 1);
}

#[test]
fn streams_beyond_the_limit_are_closed_and_counted() {
    let mut rig = limited(|config| config.streams_max = 1);
    for number in 1..=2 {
        let (stream, peer) = (StreamId::Incoming(number), ([127, 0, 0, 1], 1).into());
        let input = Input::StreamAccepted { stream, peer };
        rig.engine.handle(input, rig.now);
    }
    assert_eq!(rig.engine.stats().refused_streams, 1);
    let second = StreamId::Incoming(2);
    let is_close =
        |output: &Output| matches!(output, Output::CloseStream { stream } if *stream == second);
    assert!(rig.outputs().iter().any(is_close));
}

#[test]
fn record_beyond_a_full_queue_is_counted_and_left_to_digests() {
    let mut rig = limited(|config| config.push_queue_max = 1);
    rig.meet_attached(&other(1));
    for key in ["a", "b", "c"] {
        rig.create(key, "v");
    }
    // The first is queued and the others are dropped, but the tables have them all.
    assert_eq!(rig.engine.stats().dropped_push, 2);
    assert!(matches!(rig.lookup("c"), Lookup::Visible { .. }));
}

#[test]
fn own_records_are_sent_before_relayed_ones() {
    let mut rig = limited(|config| config.push_direct_max = 1);
    let peers = ["p", "q", "r"];
    for (number, peer) in (1..).zip(peers) {
        let addr = ([127, 0, 0, 1], number).into();
        rig.meet_attached(&member(peer, addr, 1));
    }
    rig.pass(Duration::from_secs(1));
    rig.engine
        .handle(Input::Timer(Timer(TimerKind::Flush)), rig.now);
    rig.create("first", "v");
    rig.outputs();
    for number in 0..200 {
        let key = format!("relayed{number}");
        rig.receive(&Message::Table(live("p", stamp(1), 60, &key, "v")));
    }
    rig.create("mine", "v");
    rig.now += Duration::from_millis(1);
    rig.engine
        .handle(Input::Timer(Timer(TimerKind::Flush)), rig.now);
    let sent: Vec<Bytes> = rig
        .outputs()
        .into_iter()
        .filter_map(|output| {
            let Output::SendDatagram { payload, .. } = output else {
                return None;
            };
            Some(payload)
        })
        .collect();
    let first_with = |text: &[u8]| {
        let holds = |payload: &Bytes| payload.windows(text.len()).any(|part| part == text);
        sent.iter().position(holds).expect("it is sent")
    };
    assert!(first_with(b"mine") <= first_with(b"relayed"));
    assert!(
        first_with(b"mine") < first_with(b"relayed199"),
        "in the first of many packets"
    );
}

#[test]
fn table_beyond_the_size_limits_is_not_hashed() {
    let (mut engine, now) = engine();
    engine.join_network(&network(), now).expect("not joined");
    for key in ["k1", "k2"] {
        create(&mut engine, key, "12345678", now).expect("there is room");
    }
    let network = engine.store().network(&network()).expect("joined");
    let name = place("k1").0;
    let table = network.merged(&name);
    let hash = StateHash::of(&network, &name);
    assert!(hash.is_some());
    assert_eq!(StateHash::of_table(&table, 2, 20), hash);
    assert_eq!(StateHash::of_table(&table, 1, 20), None);
    assert_eq!(StateHash::of_table(&table, 2, 19), None);
}

#[test]
fn node_with_damaged_state_writes_with_possible_times() {
    let last = LamportTime(u64::MAX);
    let (mut rig, now) = engine_with(|identity| {
        identity.last_run = Some(Persistent {
            epoch: Epoch(1),
            network_time_ceiling: last,
            table_time_ceiling: last,
            attachments: vec![(network(), Stamp(last))],
            ..Persistent::default()
        });
    });
    create(&mut rig, "k", "v", now).expect("a write is never refused for its time");
    let (table, key) = place("k");
    let found = rig.store().lookup(&network(), &table, &key);
    let Lookup::Visible { version, .. } = found else {
        panic!("{found:?}");
    };
    assert!(version.time.0 < 1 << 52);
    assert!(version.stamp.0.0 < 1 << 52);
}

#[test]
fn largest_numbers_in_all_fields_do_not_stop_a_node() {
    let mut rig = Rig::new();
    rig.meet_attached(&other(1));
    let (most, long) = (u64::MAX, Some(Duration::MAX));
    for owner in ["n", "z", "unknown"] {
        for time in [1 << 51, most - 1, most] {
            for (joined, residual) in [(1, None), (1 << 51, long), (most, None), (most, long)] {
                let record = TableRecord {
                    lifetime: long,
                    residual,
                    ..live(owner, stamp(joined), time, "k", "forged")
                };
                rig.receive(&Message::Table(record));
                let joined = attachment_to(&network(), owner, stamp(joined), residual.is_some());
                rig.receive(&Message::Attachment(joined));
            }
        }
    }
    rig.pass(Duration::from_secs(10));
    rig.create("mine", "v");
    let Lookup::Visible { version, .. } = rig.lookup("mine") else {
        panic!("it is not visible");
    };
    assert!(version.time.0 < 1 << 52);
    assert!(version.stamp.0.0 < 1 << 52);
}
