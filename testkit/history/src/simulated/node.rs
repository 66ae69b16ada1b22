//! The program on one simulated node: it writes, reads and watches, and records the answers.

use std::collections::BTreeMap;
use std::time::Duration;

use networkdb::internal::Node;
use networkdb::internal::engine::{ConsentRule, Decision};
use networkdb::internal::node::{Position, Watch, WatchEvent, WatchFilter, WatchItem};
use networkdb::{NetworkId, Table, TableName, TableOptions};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::{Action, History, Holder, Place, Reader, WriteId};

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

pub(super) fn table_name(is_lasting: bool) -> TableName {
    let name = match is_lasting {
        true => {
            TableName::with_options("lasting", TableOptions::default().stored().cluster_owned())
        }
        false => TableName::new("owned"),
    };
    name.expect("a short name")
}

/// Returns the table whose entries need the consent of all nodes.
pub(super) fn claims() -> TableName {
    TableName::new("claims").expect("a short name")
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

    fn table(&self, is_lasting: bool) -> Table<WriteId> {
        self.db
            .typed_table(&network_id(self.network), &table_name(is_lasting))
    }

    fn place(&self, is_lasting: bool, key: &str) -> Place {
        Place {
            network: self.network,
            is_lasting,
            key: key.to_owned(),
        }
    }

    /// Makes a write. Returns false if the node has refused it.
    pub(super) async fn write(
        &self,
        (is_lasting, key): (bool, &str),
        action: Action,
        clock: impl Fn() -> Duration,
        history: &mut History,
    ) -> bool {
        let (table, value, began) = (self.table(is_lasting), history.next_write(), clock());
        if let Ok(Some(before)) = table.get(key) {
            history.show(self.reader, before.value);
        }
        let written = match action {
            Action::Put => table.put(key, &value).await,
            Action::PutFor => table.put_for(key, &value, TTL).await,
            Action::Delete => table.delete(key).await,
        };
        if written.is_ok() {
            history.confirm(
                self.reader,
                self.place(is_lasting, key),
                action,
                [began, clock()],
            );
        }
        written.is_ok()
    }

    /// Reads all entries.
    pub(super) fn read(&self) -> BTreeMap<Place, WriteId> {
        let entries = |is_lasting| {
            let entries = self.table(is_lasting).iter();
            entries.map(move |it| (self.place(is_lasting, it.key.as_str()), it.value))
        };
        entries(false).chain(entries(true)).collect()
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
            ..WatchFilter::default()
        };
        let watch = self.db.watch_from(filter, self.position).await;
        watch.expect("the node runs")
    }

    fn apply(&mut self, event: WatchEvent, history: &mut History) {
        match event {
            WatchEvent::Change(change) if change.table != claims() => {
                let place = self.place(change.table == table_name(true), change.key.as_str());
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
        history.show_finally(self.reader, self.network, &self.read());
        history.show_finally(self.watcher, self.network, &self.watched);
    }
}
