//! The early release of the tombstones of lasting entries, and the memory that it frees.

use super::net::{Net, addr};
use super::*;
use crate::id::{Key, NetworkId, TableName};
use crate::wire::Message;

/// Time after which released tombstones are removed.
const REMOVED_MILLIS: u64 = 70_000;
/// Number of tombstones from which they are released.
const MANY: usize = 256;

fn table() -> TableName {
    TableName::new("t").unwrap().lasting().unwrap()
}

fn small() -> Config {
    Config {
        memory_max: 1 << 20,
        ..Config::lan()
    }
}

impl Net {
    fn write(&mut self, by: usize, key: &str, action: WriteAction) -> Result<(), WriteError> {
        let write = Write {
            network: network(),
            table: table(),
            key: Key::new(key).unwrap(),
            action,
        };
        self.engines[by].perform(write, self.now).map(drop)
    }

    /// Creates and deletes many entries. Returns the record of one, as a backup has it.
    fn churn(&mut self, by: usize) -> TableRecord {
        for key in 0..MANY {
            self.write(by, &key.to_string(), WriteAction::Put("v".into()))
                .unwrap();
        }
        self.run(1_000);
        let (tables, name) = (&self.engines[by].tables, table());
        let export = |held: &RecordRef<'_>| tables.export(&network(), &name, held, self.now);
        let saved = tables
            .table(&network(), &name)
            .unwrap()
            .inspect("0", export);
        for key in 0..MANY {
            self.write(by, &key.to_string(), WriteAction::Delete)
                .unwrap();
        }
        saved.flatten().unwrap()
    }

    fn lookup(&self, number: usize, key: &str) -> Lookup {
        let store = self.engines[number].store();
        store.lookup(&network(), &table(), &Key::new(key).unwrap())
    }

    fn is_visible(&self, number: usize, key: &str) -> bool {
        matches!(self.lookup(number, key), Lookup::Visible { .. })
    }

    fn attach_new(&mut self, config: &Config) -> usize {
        let new = self.add(config);
        self.engines[new].join(addr(0), 0, self.now);
        self.run(100);
        self.engines[new]
            .join_network(&network(), self.now)
            .unwrap();
        self.run(15_000);
        new
    }
}

#[test]
fn released_delete_holds_against_a_backup_also_on_a_later_node() {
    let mut net = Net::attached(3, &Config::lan());
    for key in 0..2_000 {
        net.write(1, &format!("kept{key}"), WriteAction::Put("v".into()))
            .unwrap();
    }
    let saved = net.churn(1);
    net.run(REMOVED_MILLIS);
    assert!((0..3).all(|it| net.lookup(it, "0") == Lookup::Absent));
    let new = net.attach_new(&Config::lan());
    net.assert_equal();
    assert!((0..2_000).all(|key| net.is_visible(new, &format!("kept{key}"))));
    for number in [new, 0] {
        net.receive(number, &Message::Table(saved.clone()));
        assert_eq!(net.lookup(number, "0"), Lookup::Deleted, "n{number}");
    }
}

#[test]
fn nothing_is_released_while_a_node_lacks_an_earlier_write() {
    let mut net = Net::attached(1, &Config::lan());
    let full = net.attach_new(&small());
    let large = Bytes::from(vec![0; 60_000]);
    for key in 0..30 {
        net.write(0, &format!("large{key}"), WriteAction::Put(large.clone()))
            .unwrap();
    }
    net.churn(0);
    net.run(REMOVED_MILLIS);
    assert_eq!(net.stats(0).tombstones_released, 0);
    let is_held = |key: &usize| net.is_visible(full, &format!("large{key}"));
    let (held, late): (Vec<_>, Vec<_>) = (0..30).partition(is_held);
    net.is_lossy = true;
    for key in held {
        net.write(0, &format!("large{key}"), WriteAction::Delete)
            .unwrap();
    }
    net.run(100);
    net.is_lossy = false;
    net.run(40_000);
    assert!(
        late.iter()
            .all(|key| net.is_visible(full, &format!("large{key}")))
    );
    net.run(REMOVED_MILLIS);
    assert_eq!(net.lookup(0, "0"), Lookup::Absent);
}

#[test]
fn nothing_is_released_until_each_disk_has_it_and_each_host_is_known() {
    let mut net = Net::attached(2, &Config::lan());
    net.engines[1].list_unsaved(false, net.now);
    net.engines[0].set_forgotten_hosts(true);
    net.churn(0);
    let run_saving = |net: &mut Net| {
        for _ in 0..30 {
            net.engines[1].take_unsaved(net.now);
            net.engines[1].note_saved(net.now);
            net.run(1_000);
        }
    };
    run_saving(&mut net);
    net.engines[0].set_forgotten_hosts(false);
    net.run(REMOVED_MILLIS);
    assert_eq!(net.stats(0).tombstones_released, 0);
    run_saving(&mut net);
    assert_eq!(net.stats(1).tombstones_released, MANY as u64);
}

#[test]
fn nothing_is_released_while_a_node_is_down_or_outdated() {
    let mut net = Net::attached(3, &Config::lan());
    net.is_silent = Some(2);
    net.churn(0);
    net.run(REMOVED_MILLIS);
    net.is_silent = None;
    let outdated = crate::id::NodeTag(7);
    net.engines[1].io.outdated.insert(outdated);
    net.run(REMOVED_MILLIS);
    assert_eq!(net.stats(0).tombstones_released, 0);
    net.engines[1].io.outdated.remove(&outdated);
    net.run(REMOVED_MILLIS);
    assert_eq!(net.lookup(2, "0"), Lookup::Absent);
}

#[test]
fn steady_stream_of_short_and_long_lifetimes_fits_a_small_limit() {
    for lifetime in [1, 20].map(Duration::from_secs) {
        let mut net = Net::attached(3, &small());
        for key in 0..6_000 {
            let value = "v".into();
            let put = WriteAction::PutFor { value, lifetime };
            net.write(key % 3, &format!("session-{key}"), put).unwrap();
            net.run(33);
            net.clear_messages();
        }
    }
}

#[test]
fn agents_can_write_when_users_have_filled_the_memory() {
    let mut net = Net::attached(2, &small());
    let put = || WriteAction::Put(vec![0; 1_000].into());
    let mut keys = (0..).map(|key: u32| key.to_string());
    assert!(keys.any(|key| net.write(0, &key, put()).is_err()));
    let cluster = NetworkId::new("_cluster").unwrap();
    net.engines[0].join_network(&cluster, net.now).unwrap();
    for (network, table) in [(network(), "endpoint_table"), (cluster, "leases")] {
        for key in 0..80 {
            let write = Write {
                network: network.clone(),
                table: TableName::new(table).unwrap(),
                key: Key::new(key.to_string()).unwrap(),
                action: put(),
            };
            net.engines[0].perform(write, net.now).unwrap();
        }
    }
    net.run(10_000);
    net.assert_equal();
}
