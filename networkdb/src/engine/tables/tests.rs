//! The tables by themselves: no peer, no clock, no other part.

use std::time::Duration;

use bytes::Bytes;

use super::*;
use crate::config::Config;
use crate::engine::Output;
use crate::id::{LamportTime, Version};
use crate::record::value_hash;

const KEEP: Duration = Duration::from_secs(60);

const LIVE: OwnerState = state(Standing::Live);
const HIDDEN: OwnerState = state(Standing::Hidden);
const OVER: OwnerState = state(Standing::Over);

const fn state(standing: Standing) -> OwnerState {
    OwnerState {
        standing,
        end_expires: None,
    }
}

fn stamp() -> Stamp {
    Stamp(LamportTime(1))
}

fn network() -> NetworkId {
    NetworkId::new("net").unwrap()
}

fn record(owner: &str, time: u64, value: Option<&'static str>) -> TableRecord {
    let body = value.map_or(Body::Tombstone, |value| Body::Value(value.into()));
    TableRecord {
        network: network(),
        table: TableName::new("t").unwrap(),
        key: Key::new("k").unwrap(),
        version: Version {
            time: LamportTime(time),
            owner: NodeId::of_test(owner),
            stamp: stamp(),
            tombstone: value.is_none(),
            value_hash: value.map_or(0, |value| value_hash(b"", value.as_bytes())),
        },
        kind: WriteKind::Create,
        body,
        extra: Bytes::new(),
        lifetime: None,
        residual: value.is_none().then_some(KEEP),
    }
}

/// Access for other tests.
impl Tables {
    /// Returns the number of times to live that are being counted down.
    pub(crate) fn lifetimes_of(&self, network: &NetworkId) -> usize {
        self.networks[network].lifetimes.len()
    }
}

/// [`Tables`] with one network and one key.
struct TestTables {
    part: Tables,
    now: Instant,
    io: Io,
}

impl TestTables {
    fn new() -> Self {
        #[expect(clippy::disallowed_methods, reason = "some instant to start at")]
        let now = Instant::now();
        let config = Config {
            reap_interval: KEEP,
            ..Config::lan()
        };
        let config = config.check().unwrap();
        let me = NodeId::of_test("me");
        let io = Io::of_test(me, &config, now);
        let mut part = Tables::new(config.clone(), Retention::new(config, now));
        part.open(&network());
        part.set_watched(true);
        Self { part, now, io }
    }

    fn apply(&mut self, record: &TableRecord, state: OwnerState) -> Option<Applied> {
        let target = self.part.target(record, state, self.now)?;
        let (part, io) = (&mut self.part, &mut self.io);
        Some(part.apply(&target, record, Expected::Anything, self.now, io))
    }

    fn set_owner(&mut self, state: OwnerState) {
        let (network, node) = (network(), NodeId::of_test("z"));
        let owner = (&network, &node, stamp());
        self.part
            .set_owner_state(owner, state, self.now, &mut self.io);
    }

    fn renew(&mut self, older: &TableRecord) -> Option<WriteRef> {
        self.part.renew(older, self.now, &mut self.io)
    }

    fn pass(&mut self, time: Duration) -> u64 {
        self.now += time;
        self.part.expire(self.now)
    }

    fn value(&self) -> Option<Bytes> {
        let record = record("z", 1, None);
        let tables = self.part.store().network(&network()).unwrap();
        let table = tables.table(&record.table)?;
        table.inspect("k", |held| held.value().map(Bytes::copy_from_slice))?
    }

    /// Returns the values that watchers were notified of.
    fn changes(&mut self) -> Vec<Option<Bytes>> {
        let outputs = std::iter::from_fn(|| self.io.next_output());
        let changes = outputs.filter_map(|output| {
            let Output::Notify(change) = output else {
                return None;
            };
            Some(change.value)
        });
        changes.collect()
    }
}

#[test]
fn older_record_never_replaces_a_newer_one() {
    let mut tables = TestTables::new();
    let newer = tables.apply(&record("z", 2, Some("new")), LIVE);
    assert!(matches!(newer, Some(Applied::Newer(_))));
    let older = tables.apply(&record("z", 1, Some("old")), LIVE);
    assert_eq!(older, Some(Applied::Older));
    assert_eq!(tables.value(), Some("new".into()));
}

#[test]
fn nodes_agree_on_one_of_two_values_with_the_same_time_and_fast_hash() {
    let (first, second) = crate::record::tests::colliding_values();
    let forged = |value: [u8; 16]| {
        let mut record = record("z", 1, Some("v"));
        record.version.value_hash = value_hash(b"", &value);
        record.body = Body::Value(Bytes::copy_from_slice(&value));
        record
    };
    let held = |values: [[u8; 16]; 2]| {
        let mut tables = TestTables::new();
        tables.apply(&forged(values[0]), LIVE);
        let digest = tables.part.digest(&network());
        tables.apply(&forged(values[1]), LIVE);
        (digest, tables.value(), tables.part.digest(&network()))
    };
    let (one, other) = (held([first, second]), held([second, first]));
    assert_ne!(one.0, other.0, "a sync finds the difference");
    assert_eq!((one.1, one.2), (other.1, other.2));
}

#[test]
fn entries_of_a_failed_owner_are_hidden_until_it_returns() {
    let mut tables = TestTables::new();
    tables.apply(&record("z", 1, Some("v")), LIVE);
    tables.set_owner(HIDDEN);
    assert_eq!(tables.value(), None);
    tables.set_owner(LIVE);
    assert_eq!(tables.value(), Some("v".into()));
    let expected = [Some("v".into()), None, Some("v".into())];
    assert_eq!(tables.changes(), expected);
}

#[test]
fn stub_of_an_ended_attachment_beats_older_values_until_it_expires() {
    let mut tables = TestTables::new();
    tables.apply(&record("z", 2, Some("v")), LIVE);
    tables.set_owner(OVER);
    let older = record("a", 1, Some("old"));
    assert_eq!(tables.apply(&older, LIVE), Some(Applied::Older));
    assert_eq!(tables.pass(KEEP), 1);
    assert!(matches!(
        tables.apply(&older, LIVE),
        Some(Applied::Newer(_))
    ));
}

#[test]
fn faded_tombstone_that_meets_an_older_live_entry_is_renewed_and_returned() {
    let mut tables = TestTables::new();
    tables.apply(&record("z", 2, None), LIVE);
    tables.pass(KEEP * 5 / 6);
    assert_eq!(tables.part.digest(&network()), Some(Digest::default()));
    let older = record("z", 1, Some("v"));
    let renewed = tables.renew(&older).expect("has faded");
    let sent = tables.part.read(&network(), &renewed, tables.now);
    assert_eq!(sent.and_then(|record| record.residual), Some(KEEP));
    assert!(tables.renew(&older).is_none());
}

#[test]
fn faded_tombstone_is_only_accepted_where_the_key_is_held() {
    let mut tables = TestTables::new();
    let faded = TableRecord {
        residual: Some(KEEP / 7),
        ..record("z", 2, None)
    };
    assert_eq!(tables.apply(&faded, LIVE), None);
    tables.apply(&record("z", 1, Some("v")), LIVE);
    assert!(matches!(
        tables.apply(&faded, LIVE),
        Some(Applied::Newer(_))
    ));
}

#[test]
fn remaining_time_of_a_tombstone_is_sent_in_milliseconds() {
    let mut tables = TestTables::new();
    let tombstone = record("z", 2, None);
    let target = tables.part.target(&tombstone, LIVE, tables.now).unwrap();
    tables.apply(&tombstone, LIVE);
    let write = target.into_write(&tombstone);
    let passed = Duration::from_millis(12_345);
    let sent = tables.part.read(&network(), &write, tables.now + passed);
    assert_eq!(sent.unwrap().residual, Some(KEEP - passed));
}

#[test]
fn superseded_write_is_not_read() {
    let mut tables = TestTables::new();
    let first = record("z", 1, Some("a"));
    let target = tables.part.target(&first, LIVE, tables.now).unwrap();
    tables.apply(&first, LIVE);
    let write = target.into_write(&first);
    assert!(tables.part.read(&network(), &write, tables.now).is_some());
    tables.apply(&record("z", 2, Some("b")), LIVE);
    assert!(tables.part.read(&network(), &write, tables.now).is_none());
}

#[test]
fn key_that_is_deleted_repeatedly_has_one_tombstone() {
    let mut tables = TestTables::new();
    for round in 0..100 {
        tables.now += Duration::from_secs(1);
        tables.apply(&record("z", 2 * round, Some("v")), LIVE);
        tables.apply(&record("z", 2 * round + 1, None), LIVE);
    }
    assert_eq!(tables.part.tombstones(&network(), false), 1);
    tables.apply(&record("z", 1_000, Some("v")), LIVE);
    assert_eq!(tables.part.tombstones(&network(), false), 0);
}

#[test]
fn entry_of_this_run_that_it_does_not_hold_is_vetoed_at_its_own_time() {
    let tables = TestTables::new();
    let unknown = record("me", 7, Some("v"));
    let refute = |is_trusted| {
        tables
            .part
            .refute(&unknown, (stamp(), is_trusted), tables.now, &tables.io)
    };
    let veto = refute(false).unwrap();
    assert_eq!(veto.body, Body::Tombstone);
    assert_eq!(veto.version.time, LamportTime(7));
    assert!(veto.version > unknown.version);
    assert_eq!(refute(true), None, "accepted for a while after a resume");
}

#[test]
fn memory_is_free_again_when_all_records_are_gone() {
    let mut tables = TestTables::new();
    let memory = |tables: &TestTables| tables.part.store().memory();
    assert_eq!(memory(&tables), 0);
    tables.apply(&record("z", 1, Some("v")), LIVE);
    let small = memory(&tables);
    tables.apply(
        &record("z", 2, Some("a value of more than a few bytes")),
        LIVE,
    );
    assert!(memory(&tables) > small);
    tables.apply(&record("z", 3, None), LIVE);
    let deleted = memory(&tables);
    assert!(deleted > small, "a tombstone has an index");
    tables.pass(KEEP);
    let empty = memory(&tables);
    assert!(empty < small);
    tables.apply(&record("z", 4, Some("v")), LIVE);
    tables.set_owner(OVER);
    tables.pass(KEEP);
    assert!(memory(&tables) < small);
    tables.part.close(&network(), &mut tables.io);
    assert_eq!(memory(&tables), 0);
}

#[test]
fn tombstones_of_stored_tables_are_kept_for_30_days_and_fade_in_the_last_4_hours() {
    const HOUR: Duration = Duration::from_secs(3_600);
    let mut tables = TestTables::new();
    let options = crate::id::TableOptions::default().stored();
    let deleted = TableRecord {
        table: TableName::with_options("t", options).unwrap(),
        residual: Some(100 * 24 * HOUR),
        ..record("z", 2, None)
    };
    tables.apply(&deleted, LIVE);
    assert_eq!(
        tables.part.tombstones(&network(), false),
        0,
        "none to remove early"
    );
    let is_exchanged =
        |tables: &TestTables| tables.part.digest(&network()) != Some(Digest::default());
    assert_eq!(tables.pass((30 * 24 - 5) * HOUR), 0);
    assert!(is_exchanged(&tables));
    assert_eq!(tables.pass(HOUR), 0);
    assert!(!is_exchanged(&tables));
    let older = TableRecord {
        table: deleted.table.clone(),
        ..record("z", 1, Some("v"))
    };
    assert!(tables.renew(&older).is_some());
    assert_eq!(tables.pass((30 * 24 - 5) * HOUR), 0);
    assert!(is_exchanged(&tables));
    assert_eq!(tables.pass(5 * HOUR), 1);
}
