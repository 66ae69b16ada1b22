//! Tables with one name and different options, read and written as one.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::net::{Net, addr};
use super::rules::{REAP, Rig, dead, live, other, stamp};
use super::*;
use crate::id::{Key, TableName, TableOptions};
use crate::wire::Message;

const OWNED: usize = 0;
const CLUSTER_OWNED: usize = 2;
const LASTING: usize = 3;

const PLAIN: TableOptions = TableOptions {
    is_stored: false,
    is_cluster_owned: false,
};
const KEEP_KIND: Tenure = Tenure::IfNew(PLAIN);
const AS_OWNED: Tenure = Tenure::Always(PLAIN);
const AS_LASTING: Tenure = Tenure::Always(PLAIN.stored().cluster_owned());

fn twin(options: usize) -> TableName {
    place("k").0.twins().nth(options).unwrap()
}

fn put(value: &str) -> WriteAction {
    WriteAction::Put(value.to_owned().into())
}

fn merged(action: WriteAction, tenure: Tenure) -> WriteAction {
    WriteAction::Merged(Box::new(action), tenure)
}

fn write(options: usize, key: &str, action: WriteAction) -> Write {
    Write {
        network: network(),
        table: twin(options),
        key: Key::new(key).unwrap(),
        action,
    }
}

fn text(found: Lookup) -> Option<String> {
    let Lookup::Visible { value, .. } = found else {
        return None;
    };
    String::from_utf8(value.to_vec()).ok()
}

/// Returns the value of a key in the merged table.
fn shown(engine: &Engine, key: &str) -> Option<String> {
    let tables = engine.store().network(&network()).unwrap();
    text(
        tables
            .merged(&twin(OWNED))
            .inspect(key, |_, it| it.lookup())?,
    )
}

/// Returns the value of the key `k` in one twin.
fn shown_in(engine: &Engine, options: usize) -> Option<String> {
    text(
        engine
            .store()
            .lookup(&network(), &twin(options), &place("k").1),
    )
}

/// Returns the changes that a watcher of merged tables gets.
fn merged_changes<'a>(outputs: impl IntoIterator<Item = &'a Output>) -> Vec<TableChange> {
    let changes = outputs.into_iter().filter_map(|output| {
        let Output::Notify(change) = output else {
            return None;
        };
        (change.audience != Audience::Twin).then(|| change.clone())
    });
    changes.collect()
}

impl Rig {
    fn with_peer() -> Self {
        let mut rig = Self::new();
        rig.engine.set_watching(true);
        rig.meet_attached(&other(1));
        rig
    }

    fn write(&mut self, options: usize, action: WriteAction) -> Result<Accepted, WriteError> {
        self.engine.perform(write(options, "k", action), self.now)
    }
}

#[test]
fn write_without_a_choice_keeps_the_twin_of_a_visible_entry() {
    let mut rig = Rig::new();
    let unchanged = |value| merged(put(value), KEEP_KIND);
    rig.write(CLUSTER_OWNED, put("10")).unwrap();
    let accepted = rig.write(OWNED, unchanged("50")).unwrap();
    assert_eq!(accepted.kind, WriteKind::Update);
    assert_eq!(shown_in(&rig.engine, CLUSTER_OWNED).unwrap(), "50");
    assert_eq!(shown_in(&rig.engine, OWNED), None);
    let delete = merged(WriteAction::DeleteKept, KEEP_KIND);
    rig.write(OWNED, delete).unwrap();
    assert_eq!(shown_in(&rig.engine, CLUSTER_OWNED), None);
    let accepted = rig.write(OWNED, unchanged("new")).unwrap();
    assert_eq!(accepted.kind, WriteKind::Create);
    assert_eq!(shown_in(&rig.engine, OWNED).unwrap(), "new");
}

#[test]
fn conditions_apply_to_the_newest_record() {
    let mut rig = Rig::new();
    let old = rig.write(OWNED, put("old")).unwrap().version.tag();
    let new = rig.write(LASTING, put("new")).unwrap().version.tag();
    let mut attempt = |action| rig.write(OWNED, merged(action, AS_OWNED));
    let created = attempt(WriteAction::Create("v".into()));
    assert!(matches!(created, Err(WriteError::Exists { .. })));
    let delete = |version| WriteAction::DeleteIf {
        versions: vec![version],
    };
    let deleted = attempt(delete(old));
    assert!(matches!(deleted, Err(WriteError::Changed { .. })));
    attempt(delete(new)).unwrap();
    let updated = attempt(WriteAction::Update("v".into()));
    assert!(matches!(updated, Err(WriteError::Missing { .. })));
    assert_eq!(shown_in(&rig.engine, OWNED), None);
}

#[test]
fn conditional_write_keeps_an_expiry() {
    for tenure in [KEEP_KIND, AS_LASTING, AS_OWNED] {
        let mut rig = Rig::new();
        let timed = WriteAction::PutFor {
            value: "1".into(),
            lifetime: REAP,
        };
        rig.write(CLUSTER_OWNED, timed).unwrap();
        let update = merged(WriteAction::Update("2".into()), tenure);
        assert_eq!(rig.write(OWNED, update).unwrap().ttl, Some(REAP));
        rig.engine.end_lifetimes(rig.now + REAP);
        assert_eq!(shown(&rig.engine, "k"), None, "{tenure:?}");
    }
}

#[test]
fn longest_name_has_no_lasting_twin() {
    let mut rig = Rig::new();
    let mut attempt = |tenure| {
        let write = Write {
            table: TableName::new("x".repeat(255)).unwrap(),
            ..write(OWNED, "k", merged(put("v"), tenure))
        };
        rig.engine.perform(write, rig.now)
    };
    assert!(matches!(attempt(AS_LASTING), Err(WriteError::Name(_))));
    assert!(attempt(AS_OWNED).is_ok());
}

#[test]
fn moved_key_is_one_update_on_every_node() {
    for bytes in [1, 5_000] {
        let mut net = Net::attached(3, &Config::lan());
        net.engines.iter_mut().for_each(|it| it.set_watching(true));
        let tenures = [AS_OWNED, AS_LASTING, AS_LASTING];
        for (step, tenure) in tenures.into_iter().cycle().take(7).enumerate() {
            let value = step.to_string().repeat(bytes);
            net.clear_messages();
            let write = write(OWNED, "k", merged(put(&value), tenure));
            net.engines[step % 2].perform(write, net.now).unwrap();
            net.run(4_000);
            net.assert_equal();
            let changes = merged_changes(net.notices.iter().map(|it| &it.1));
            assert_eq!(changes.len(), 3, "step {step} of {bytes}: {changes:?}");
            for change in changes {
                assert_eq!(change.previous.is_some(), step > 0);
                assert_eq!(change.value.unwrap(), value);
            }
        }
    }
}

#[test]
fn lasting_value_that_was_overwritten_elsewhere_does_not_return() {
    // A node that counts its writes takes the very next tick.
    for ticks in [0, 1, 2, 1_000] {
        let mut rig = Rig::with_peer();
        let lasting = rig.write(OWNED, merged(put("old"), AS_LASTING));
        let time = lasting.unwrap().version.time.0 + ticks;
        rig.receive(&Message::Table(live("z", stamp(1), time, "k", "new")));
        assert_eq!(shown(&rig.engine, "k").unwrap(), "new", "{ticks}");
        rig.receive(&Message::Table(dead("z", stamp(1), time + 1, "k")));
        rig.pass(2 * REAP);
        assert_eq!(shown(&rig.engine, "k"), None, "{ticks}");
    }
}

#[test]
fn lasting_write_ends_an_entry_that_arrives_later() {
    let mut rig = Rig::with_peer();
    rig.write(OWNED, merged(put("new"), AS_LASTING)).unwrap();
    assert_eq!(rig.engine.network_stats(&network()).unwrap().entries, 1);
    rig.receive(&Message::Table(live("z", stamp(1), 3, "k", "stale")));
    assert_eq!(rig.lookup("k"), Lookup::Deleted);
    assert_eq!(shown(&rig.engine, "k").unwrap(), "new");
}

#[test]
fn older_of_two_values_from_before_the_upgrade_is_set_aside() {
    for (older, newer) in [(LASTING, OWNED), (OWNED, CLUSTER_OWNED), (1, LASTING)] {
        let mut rig = Rig::with_peer();
        rig.write(older, put("first")).unwrap();
        rig.write(newer, put("second")).unwrap();
        assert_eq!(shown(&rig.engine, "k").unwrap(), "second");
        rig.write(newer, WriteAction::Delete).unwrap();
        rig.pass(2 * REAP);
        assert_eq!(shown(&rig.engine, "k"), None);
        let aside = twin(OWNED).set_aside();
        let found = rig.engine.store().lookup(&network(), &aside, &place("k").1);
        assert_eq!(text(found).unwrap(), "first");
    }
}

#[test]
fn moved_key_is_no_delete_for_a_node_that_gets_it_by_sync_or_refuses_it() {
    for (first, second) in [(AS_OWNED, AS_LASTING), (AS_LASTING, AS_OWNED)] {
        for is_full in [false, true] {
            let mut net = Net::attached(1, &Config::lan());
            net.add(&Config {
                memory_max: 512 << 10,
                ..Config::lan()
            });
            net.engines[1].join(addr(0), 0, net.now);
            net.run(100);
            net.engines[1].join_network(&network(), net.now).unwrap();
            let large = "x".repeat(60_000);
            let put_all = |net: &mut Net, value: &str, tenure| {
                for key in 0..if is_full { 40 } else { 8 } {
                    let write = write(OWNED, &key.to_string(), merged(put(value), tenure));
                    net.engines[0].perform(write, net.now).unwrap();
                }
                net.run(30_000);
            };
            put_all(&mut net, "old", first);
            net.engines[1].set_watching(true);
            put_all(&mut net, &large, second);
            let changes = merged_changes(net.notices.iter().map(|it| &it.1));
            assert!(changes.len() >= 8, "{} changes", changes.len());
            assert!(changes.iter().all(|it| it.value.is_some()), "{second:?}");
            assert_eq!(net.stats(1).refused_memory > 0, is_full);
        }
    }
}

#[test]
fn deleted_hidden_entry_does_not_return_with_its_owner() {
    let entry = Message::Table(live("z", stamp(1), 60, "k", "v"));
    let of_library = WriteAction::DeleteKept;
    for delete in [of_library.clone(), merged(of_library, KEEP_KIND)] {
        let mut rig = Rig::with_peer();
        rig.receive(&entry);
        rig.lose(&other(1));
        let refused = rig.write(OWNED, WriteAction::Delete);
        assert!(matches!(refused, Err(WriteError::Missing { .. })));
        rig.write(OWNED, delete).unwrap();
        rig.pass(10 * REAP);
        rig.meet(&other(2));
        rig.receive(&entry);
        assert_eq!(rig.lookup("k"), Lookup::Deleted);
    }
}

#[test]
fn walk_meets_each_key_once() {
    let mut rig = Rig::new();
    let mut expected = BTreeMap::new();
    for (options, step) in [(OWNED, 1), (LASTING, 7), (CLUSTER_OWNED, 90)] {
        for key in (0..900).step_by(step).map(|it| it.to_string()) {
            let write = write(options, &key, put(&options.to_string()));
            rig.engine.perform(write, rig.now).unwrap();
            expected.insert(key, twin(options));
        }
    }
    let tables = rig.engine.store().network(&network()).unwrap();
    let mut found = Vec::new();
    let name = TableName::with_options("t", TableOptions::default().stored()).unwrap();
    tables
        .merged(&name)
        .walk(|twin, record| found.push((record.key().to_owned(), twin.clone())));
    found.sort();
    assert_eq!(found, Vec::from_iter(expected));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Nodes write through the merged table and to the ordinary twin, while datagrams are lost at times.
    #[test]
    fn newest_write_wins_and_watchers_follow(
        steps in prop::collection::vec((0..3_usize, 0..5_u8, any::<bool>(), 0..3_u64), 1..25),
    ) {
        let mut net = Net::attached(3, &Config::lan());
        net.engines.iter_mut().for_each(|it| it.set_watching(true));
        let mut written = BTreeMap::new();
        for (step, (node, kind, is_lossy, pause)) in steps.into_iter().enumerate() {
            let value = step.to_string();
            let action = match kind {
                0 => put(&value),
                1 => merged(put(&value), AS_OWNED),
                2 => merged(put(&value), AS_LASTING),
                3 => merged(put(&value), KEEP_KIND),
                _ => merged(WriteAction::DeleteKept, KEEP_KIND),
            };
            if let Ok(made) = net.engines[node].perform(write(OWNED, "k", action), net.now) {
                written.insert(made.version, (kind < 4).then_some(value));
            }
            net.is_lossy = is_lossy;
            net.run(pause * 5);
        }
        net.is_lossy = false;
        net.run(10_000);
        net.assert_equal();
        let newest = written.pop_last().and_then(|it| it.1);
        for (number, engine) in net.engines.iter().enumerate() {
            prop_assert_eq!(&shown(engine, "k"), &newest);
            let outputs = net.notices.iter().filter(|it| it.0 == number);
            let mut last: Option<TableChange> = None;
            for change in merged_changes(outputs.map(|it| &it.1)) {
                prop_assert_eq!(&change.previous, &last.as_ref().and_then(|it| it.value.clone()));
                prop_assert!(last.is_none_or(|last| last.version < change.version));
                last = Some(change);
            }
            prop_assert_eq!(last.and_then(|it| it.value), newest.clone().map(Bytes::from));
        }
    }
}
