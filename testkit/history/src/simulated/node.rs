//! The program on one simulated node: it writes, reads and watches, and records the answers.

use std::collections::BTreeMap;
use std::time::Duration;

use networkdb::internal::Node;
use networkdb::internal::engine::{ConsentRule, Decision, Tenure, Write, WriteAction};
use networkdb::internal::node::{Position, Watch, WatchEvent, WatchFilter, WatchItem};
use networkdb::{Db, Entry, NetworkId, Removal, Table, TableName, TableOptions, WriteError};
use tokio::task::{JoinSet, yield_now};
use tokio::time::{sleep, timeout};

use crate::{Action, History, Holder, Place, Reader, WriteId};

/// The table of all clients.
const TABLE: &str = "t";
/// Time to live of the entries that have one.
const TTL: Duration = Duration::from_secs(4);

/// The use of one network by one process.
#[derive(Debug)]
pub(super) struct Client {
    db: Node,
    network: &'static str,
    pub reader: Reader,
    watcher: Reader,
    /// `None` while the watch is disconnected.
    watch: Option<Watch>,
    position: Option<Position>,
    watched: BTreeMap<Place, WriteId>,
    /// Tasks that end with the client.
    tasks: JoinSet<()>,
}

pub(super) fn network_id(network: &str) -> NetworkId {
    NetworkId::new(network).expect("a short name")
}

/// An interface through which a client writes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Interface {
    /// A table of the library with these options, or a lasting table.
    Library(Option<TableOptions>),
    /// The calls with which `/v1` writes, with the value of its parameter `lasting`.
    Api(Option<bool>),
}

impl Interface {
    /// Returns all interfaces.
    pub(super) fn all() -> [Self; 7] {
        let plain = TableOptions::default();
        [
            Self::Library(Some(plain)),
            Self::Library(Some(plain.stored())),
            Self::Library(Some(plain.cluster_owned())),
            Self::Library(None),
            Self::Api(None),
            Self::Api(Some(false)),
            Self::Api(Some(true)),
        ]
    }

    /// Returns true if the manual says that a write makes a lasting entry. `held` is the kind of the visible one.
    pub(super) fn is_lasting(self, held: Option<bool>) -> bool {
        match self {
            Self::Library(options) => {
                options.is_none_or(|it| it.is_cluster_owned) || held == Some(true)
            }
            Self::Api(named) => named.or(held).unwrap_or(true),
        }
    }
}

fn table_name() -> TableName {
    TableName::new(TABLE).expect("a short name")
}

/// Returns the table whose entries need the consent of all nodes.
pub(super) fn claims() -> TableName {
    TableName::new("claims").expect("a short name")
}

/// Returns the table with an entry that is never deleted.
pub(super) fn anchor() -> TableName {
    let options = TableOptions::default().stored().cluster_owned();
    TableName::with_options("anchor", options).expect("a short name")
}

pub(super) fn parse_value(bytes: &[u8]) -> WriteId {
    let text = String::from_utf8_lossy(bytes);
    text.parse().expect("each value is the number of its write")
}

impl Client {
    /// Begins to use a network that the node is attached to.
    pub(super) async fn new(
        db: &Node,
        network: &'static str,
        holder: Holder,
        history: &mut History,
    ) -> Self {
        let accept = ConsentRule::new(|_| Decision::Accept(Vec::new()));
        let set = db
            .set_consent_rule(&network_id(network), &claims(), accept)
            .await;
        set.expect("the node runs");
        Self {
            db: db.clone(),
            network,
            reader: history.reader(db.id().to_string(), holder),
            watcher: history.reader(format!("the watch of {}", db.id()), holder),
            watch: None,
            position: None,
            watched: BTreeMap::new(),
            tasks: JoinSet::new(),
        }
    }

    /// Waits for the entries of the others again and again, like a program that calls `Db::network` for each request.
    pub(super) fn keep_asking(&mut self, pause: Duration) {
        let (db, network) = (self.db.clone(), network_id(self.network));
        self.tasks.spawn(async move {
            loop {
                // The answer depends on the faults, and promises nothing that the other calls do not show.
                drop(db.synced(&network).await);
                sleep(pause).await;
            }
        });
    }

    /// Returns `None` while the node lacks the tables.
    fn table(&self, options: Option<TableOptions>) -> Option<Table<WriteId>> {
        let network = Db::from(self.db.clone()).attached(self.network)?;
        let table = match options {
            Some(options) => network.table_with(TABLE, options),
            None => network.lasting_table(TABLE),
        };
        Some(table.expect("a short name"))
    }

    fn place(&self, key: &str) -> Place {
        Place {
            network: self.network,
            key: key.to_owned(),
        }
    }

    /// Returns the value under a key and true if it is lasting, as `/v1` reads them. The value of a hidden entry is `None`.
    fn get(&self, key: &str) -> Option<(Option<WriteId>, bool)> {
        let tables = self.db.store().network(&network_id(self.network))?;
        let table = tables.merged(&table_name());
        table.inspect(key, |twin, record| {
            (record.value().map(parse_value), twin.is_lasting())
        })
    }

    /// Makes a write. Returns false if the node has refused it.
    pub(super) async fn write(
        &self,
        (interface, key): (Interface, &str),
        action: Action,
        clock: impl Fn() -> Duration,
        history: &mut History,
    ) -> bool {
        // Yield first, so that no other task runs between the read and the write.
        yield_now().await;
        let (value, began) = (history.next_write(), clock());
        let before = self.get(key);
        let visible = before.and_then(|(value, is_lasting)| Some((value?, is_lasting)));
        if let Some((before, _)) = visible {
            history.show(self.reader, before);
        }
        if self.perform((interface, key), action, value).await.is_err() {
            return false;
        }
        let is_lasting = match action {
            Action::Delete => before.is_some_and(|it| it.1),
            Action::Put | Action::PutFor => interface.is_lasting(visible.map(|it| it.1)),
        };
        if self.get(key) == Some((Some(value), !is_lasting)) {
            let what = format!("write {value} through {interface:?} has the wrong kind");
            history.mismatches.push(what);
        }
        let (place, times) = (self.place(key), [began, clock()]);
        history.confirm(self.reader, place, (action, is_lasting), times);
        true
    }

    async fn perform(
        &self,
        (interface, key): (Interface, &str),
        action: Action,
        value: WriteId,
    ) -> Result<(), WriteError> {
        let named = match interface {
            Interface::Api(named) => named,
            Interface::Library(options) => {
                let table = self.table(options).ok_or(WriteError::Closed)?;
                let written = match action {
                    Action::Put => table.put(key, &value).await,
                    Action::PutFor => table.put_for(key, &value, TTL).await,
                    Action::Delete => table.delete(key).await,
                };
                return written.map(drop);
            }
        };
        let (value, lifetime) = (value.to_string().into(), TTL);
        let action = match action {
            Action::Put => WriteAction::Put(value),
            Action::PutFor => WriteAction::PutFor { value, lifetime },
            Action::Delete => WriteAction::DeleteKept,
        };
        let lasting = TableOptions::default().stored().cluster_owned();
        let tenure = match named {
            None => Tenure::IfNew(lasting),
            Some(true) => Tenure::Always(lasting),
            Some(false) => Tenure::Always(TableOptions::default()),
        };
        let write = Write {
            network: network_id(self.network),
            table: table_name(),
            key: key.parse()?,
            action: WriteAction::Merged(Box::new(action), tenure),
        };
        self.db.perform(write).await.map(drop)
    }

    /// Reads all entries, and records the interfaces that show others.
    pub(super) fn read(&self, history: &mut History) -> BTreeMap<Place, WriteId> {
        let mut entries = BTreeMap::new();
        let tables = self.db.store().network(&network_id(self.network));
        tables
            .expect("it is attached")
            .merged(&table_name())
            .walk(|_, record| {
                let value = record.value().map(parse_value);
                entries.extend(value.map(|it| (self.place(record.key()), it)));
            });
        for interface in Interface::all() {
            let Interface::Library(options) = interface else {
                continue;
            };
            let Some(table) = self.table(options) else {
                continue;
            };
            let entry = |it: Entry<WriteId>| (self.place(it.key.as_str()), it.value);
            let got = entries.keys().filter_map(|it| table.get(&it.key).ok()?);
            let reads = [
                BTreeMap::from_iter(table.iter().map(entry)),
                BTreeMap::from_iter(table.prefix("").map(entry)),
                BTreeMap::from_iter(got.map(entry)),
            ];
            if reads.iter().any(|it| *it != entries) || table.len() != entries.len() {
                let what = format!("{interface:?} reads {reads:?} instead of {entries:?}");
                history.mismatches.push(what);
            }
        }
        entries
    }

    pub(super) fn disconnect(&mut self) {
        self.watch = None;
    }

    /// Reads up to `events` events of the watch. A watch that is disconnected resumes at the last position that it has received.
    pub(super) async fn watch(&mut self, events: usize, history: &mut History) {
        let mut watch = match self.watch.take() {
            Some(watch) => watch,
            None => self.connect().await,
        };
        for _ in 0..events {
            let Ok(Some(item)) = timeout(Duration::from_millis(1), watch.next_told()).await else {
                break;
            };
            match item {
                WatchItem::Synced(position) => self.position = Some(position),
                WatchItem::Snapshot(event) => {
                    self.position = None;
                    self.apply(event, history);
                }
                WatchItem::Event(event, position) => {
                    self.position = position.or(self.position);
                    self.apply(event, history);
                }
            }
        }
        self.watch = Some(watch);
    }

    async fn connect(&mut self) -> Watch {
        if self.position.is_none() {
            self.watched.clear();
        }
        let filter = WatchFilter {
            network: Some(network_id(self.network)),
            is_merged: true,
            ..WatchFilter::default()
        };
        let watch = self.db.watch_from(filter, self.position).await;
        watch.expect("the node runs")
    }

    fn apply(&mut self, event: WatchEvent, history: &mut History) {
        match event {
            WatchEvent::Change(change) if change.table.as_str() == TABLE => {
                let place = self.place(change.key.as_str());
                if let Some(previous) = change
                    .previous
                    .filter(|_| change.removal == Some(Removal::Deleted))
                {
                    history.show_delete(self.watcher, parse_value(&previous));
                }
                match change.value.as_deref().map(parse_value) {
                    Some(value) => {
                        history.show(self.watcher, value);
                        self.watched.insert(place, value)
                    }
                    None => self.watched.remove(&place),
                };
            }
            WatchEvent::Resync => self.watched.clear(),
            WatchEvent::Change(_)
            | WatchEvent::Lost(_)
            | WatchEvent::MemberUp { .. }
            | WatchEvent::MemberDown { .. } => {}
        }
    }

    /// Records what the reads and the watch show at the end.
    pub(super) async fn finish(&mut self, history: &mut History) {
        self.watch(usize::MAX, history).await;
        let entries = self.read(history);
        history.show_finally(self.reader, self.network, &entries);
        history.show_finally(self.watcher, self.network, &self.watched);
    }
}
