//! The events of a watch as the text of server-sent events. A change is encoded once for all watches.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::sync::Arc;

use networkdb::Removal;
use networkdb::internal::engine::{Lifespan, Store, TableChange};
use networkdb::internal::node::{Position, WatchEvent, WatchItem};
use parking_lot::Mutex;
use serde::Serialize;
use utoipa::ToSchema;

use super::answer::seconds;
use super::extract::Base64;

/// Number of changes whose text is kept. Watches that are further behind encode their changes themselves.
const ENCODED_MAX: usize = 8;

/// An event of a stream.
#[derive(Debug, ToSchema)]
#[expect(dead_code, reason = "describes what is written as text")]
pub(crate) struct ServerEvent {
    /// The kind of event.
    event: EventName,
    /// Value for `Last-Event-ID` to continue after this event. Within a snapshot and among merged events, the value leads
    /// to `resync`.
    #[schema(nullable = false)]
    id: Option<String>,
    /// JSON text: a Change, LostEntry or MemberChange, or `{}`.
    data: String,
}

/// Kind of event.
#[derive(Debug, ToSchema)]
#[schema(rename_all = "lowercase")]
#[expect(dead_code, reason = "describes what is written as text")]
pub(crate) enum EventName {
    /// An existing entry (Change).
    Snapshot,
    /// The snapshot is complete.
    Synced,
    /// A new entry (Change).
    Create,
    /// A new value of an entry (Change).
    Update,
    /// A removed entry (Change).
    Delete,
    /// An entry of this node that another node replaced or deleted (LostEntry).
    Lost,
    /// A member and its state (MemberChange).
    Member,
    /// Events were lost: discard all state. A new snapshot follows.
    Resync,
}

/// The data of `snapshot`, `create`, `update` and `delete`.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Change {
    /// The network.
    network: String,
    /// The table.
    table: String,
    /// The key.
    key: String,
    /// The new value; absent if the entry was removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    value: Option<Base64>,
    /// The previous value; absent for a new entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    previous: Option<Base64>,
    /// The node that wrote the value, or the removed value.
    owner: String,
    /// The version of the value, as for `If-Match`. For a removal, the version of the record that causes it.
    #[schema(pattern = "^[0-9a-f]{32}$")]
    version: String,
    /// True if only a delete or its expiry ends the entry; absent if the entry was removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    is_lasting: Option<bool>,
    /// Seconds until the entry expires; absent if it does not.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    ttl: Option<f64>,
    /// Why the entry was removed; only in `delete`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false, inline)]
    reason: Option<Reason>,
}

/// Why an entry was removed.
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
enum Reason {
    /// A node has deleted the entry.
    Deleted,
    /// Its time to live is over.
    Expired,
    /// Its owner is down. The entry returns with its owner.
    OwnerFailed,
    /// Its owner has left the network or the cluster.
    OwnerLeft,
    /// This node has left the network.
    Detached,
}

impl From<Removal> for Reason {
    fn from(removal: Removal) -> Self {
        match removal {
            Removal::Expired => Self::Expired,
            Removal::OwnerFailed => Self::OwnerFailed,
            Removal::OwnerLeft => Self::OwnerLeft,
            Removal::Detached => Self::Detached,
            // Only typed watches find a value unreadable.
            Removal::Deleted | Removal::Unreadable | _ => Self::Deleted,
        }
    }
}

/// The data of `lost`: another node has replaced or deleted an entry of this node.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct LostEntry {
    /// The network.
    network: String,
    /// The table.
    table: String,
    /// The key.
    key: String,
    /// The node that replaced or deleted the entry.
    by: String,
}

/// The data of `member`, which only `/v1/watch` sends.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct MemberChange {
    /// The node.
    node: String,
    /// The state of the node: `up`, `down` or `left`.
    state: &'static str,
    /// The address of the node, if it is up.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    addr: Option<String>,
}

/// A change with its time to live and its JSON text.
#[derive(Debug)]
struct EncodedChange {
    change: TableChange,
    ttl: Option<f64>,
    text: Arc<str>,
}

/// The last changes.
#[derive(Debug, Default)]
pub(crate) struct Encoded(Mutex<VecDeque<EncodedChange>>);

impl Encoded {
    fn text_of(&self, change: TableChange, ttl: Option<f64>) -> Arc<str> {
        let mut last = self.0.lock();
        let is_same = |it: &TableChange| it.version == change.version && *it == change;
        if let Some(known) = last.iter().find(|it| is_same(&it.change) && it.ttl == ttl) {
            return Arc::clone(&known.text);
        }
        let text = Arc::from(encode(&Change::new(change.clone(), ttl)));
        last.truncate(ENCODED_MAX - 1);
        last.push_front(EncodedChange { change, ttl, text });
        Arc::clone(&last[0].text)
    }
}

impl Change {
    fn new(change: TableChange, ttl: Option<f64>) -> Self {
        let owner = change.removed_owner.as_deref();
        let owner = owner.unwrap_or(&change.version.owner);
        let lifespan = change.value.as_ref().map(|_| change.lifespan);
        Self {
            is_lasting: lifespan.map(Lifespan::is_lasting),
            ttl,
            network: change.network.into(),
            table: change.table.into(),
            key: change.key.into(),
            value: change.value.map(Base64),
            previous: change.previous.map(Base64),
            owner: owner.as_str().to_owned(),
            version: change.version.tag().to_string(),
            reason: change.removal.map(Reason::from),
        }
    }
}

fn encode(data: &impl Serialize) -> String {
    serde_json::to_string(data).expect("names and base64 are JSON")
}

/// Writes server-sent events.
#[derive(Debug)]
pub(super) struct Events {
    pub store: Arc<Store>,
    pub encoded: Arc<Encoded>,
    /// Identifies the path and the keys of this watch. Event ids are valid only for these.
    pub scope: u64,
    /// False if the client omitted the snapshot.
    pub sends_snapshot: bool,
    /// True if an event of this stream had an id.
    pub has_id: bool,
    pub text: String,
}

impl Events {
    fn push(&mut self, name: &str, id: Option<Position>, data: &str) {
        self.text.reserve(data.len() + 96);
        self.text.extend(["event: ", name, "\n"]);
        if let Some(position) = id.or((!self.has_id).then_some(Position::NOWHERE)) {
            self.has_id = true;
            let written = writeln!(self.text, "id: {position}-{:x}", self.scope);
            written.expect("writing to a string cannot fail");
        }
        self.text.extend(["data: ", data, "\n\n"]);
    }

    /// Writes an item of a watch. Returns true if it completes the snapshot.
    pub(super) fn write_item(&mut self, item: WatchItem) -> bool {
        match item {
            WatchItem::Snapshot(event) => {
                if self.sends_snapshot || event == WatchEvent::Resync {
                    self.event(event, None, true);
                }
            }
            WatchItem::Event(event, position) => self.event(event, position, false),
            WatchItem::Synced(position) => {
                self.push("synced", Some(position), "{}");
                return true;
            }
        }
        false
    }

    pub(super) fn event(&mut self, event: WatchEvent, id: Option<Position>, is_snapshot: bool) {
        match event {
            WatchEvent::Change(change) => {
                let name = match (&change.previous, &change.value) {
                    _ if is_snapshot => "snapshot",
                    (None, _) => "create",
                    (Some(_), Some(_)) => "update",
                    (Some(_), None) => "delete",
                };
                let lifespan = change.value.as_ref().map(|_| change.lifespan);
                let ttl = lifespan
                    .and_then(|it| self.store.time_left(it))
                    .map(seconds);
                match is_snapshot {
                    true => self.push(name, id, &encode(&Change::new(change, ttl))),
                    false => self.push(name, id, &self.encoded.text_of(change, ttl)),
                }
            }
            WatchEvent::Lost(entry) => {
                let data = LostEntry {
                    network: entry.network.into(),
                    table: entry.table.into(),
                    key: entry.key.into(),
                    by: entry.by.to_string(),
                };
                self.push("lost", id, &encode(&data));
            }
            WatchEvent::MemberUp { node, addr } => {
                self.member(node.to_string(), "up", Some(addr.to_string()), id);
            }
            // Events name a member only by its name, which its successor has.
            WatchEvent::MemberDown {
                is_replaced: true, ..
            } => {}
            WatchEvent::MemberDown { node, left, .. } => {
                let state = if left { "left" } else { "down" };
                self.member(node.to_string(), state, None, id);
            }
            // Replace the client's last id, which no longer describes its state.
            WatchEvent::Resync => self.push("resync", Some(Position::NOWHERE), "{}"),
        }
    }

    fn member(
        &mut self,
        node: String,
        state: &'static str,
        addr: Option<String>,
        id: Option<Position>,
    ) {
        self.push("member", id, &encode(&MemberChange { node, state, addr }));
    }
}
