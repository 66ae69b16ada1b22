//! Endpoints that report changes as server-sent events.
//!
//! A stream starts with a snapshot: an event `snapshot` for each entry, then `synced`. After that, each change is an
//! event `create`, `update` or `delete`. `synced` and all later events have an id. A client that reconnects with the
//! last id in `Last-Event-ID` receives the events after that id. If these events are no longer available, or if the
//! client was too slow, the client receives `resync`. The client must then discard its state, and gets a new snapshot.
//! An id is valid only for the path and the keys that returned the id. The first event of a snapshot has an id that leads to
//! `resync`, so that a client that was interrupted there discards the part that it has.
//!
//! A client that reads the entries page by page can omit the snapshot. Its stream starts with `synced`, and `resync` is
//! followed by `synced` instead of a new snapshot.

use std::convert::Infallible;
use std::fmt::Write as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::State;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderValue, Uri};
use axum::response::Response;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Frame;
use networkdb::internal::engine::{Lifespan, Store, short_hash};
use networkdb::internal::node::{KeyFilter, Position, Watch, WatchEvent, WatchFilter, WatchItem};
use networkdb::{Key, Removal};
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, mpsc, watch};
use tokio::time::timeout;
use utoipa::{IntoParams, ToSchema};

use super::entries::seconds;
use super::extract::{Base64, NetworkPath, PathParams, QueryParams, TablePath, check_prefix};
use super::watch_budget::{self, Budget};
use super::{Api, readiness};
use crate::http::Problem;
use crate::http::endless::Endless;
use crate::http::shutdown::ShutdownSignal;

/// Idle time after which a comment is sent to keep the connection alive.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// Largest `Last-Event-ID` that is accepted.
const ID_BYTES_MAX: usize = 128;
/// Size up to which events are combined in one chunk.
const CHUNK_BYTES: usize = 32 << 10;
/// Longest wait for the first event of a chunk, after the watch has announced one.
const FILL_MAX: Duration = Duration::from_millis(100);

/// Options of a watch.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct WatchQuery {
    /// `false` ends the stream after the snapshot.
    #[param(default = true)]
    follow: Option<bool>,
    /// `false` omits the snapshot at the start and after `resync`: only `synced` is sent, then changes.
    #[param(default = true)]
    snapshot: Option<bool>,
    /// Reports only the entries with this key.
    #[param(min_length = 1, max_length = 255)]
    key: Option<String>,
    /// Reports only the entries whose keys begin with this text.
    #[param(max_length = 255)]
    prefix: Option<String>,
}

/// Header with the position of a client that reconnects.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "describes what last_event reads")]
pub(crate) struct LastEvent {
    /// Id of the last event that the client received.
    #[param(rename = "Last-Event-ID", max_length = 128)]
    last_event_id: Option<String>,
}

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

/// Writes server-sent events.
#[derive(Debug)]
struct Events {
    store: Arc<Store>,
    /// Identifies the path and the keys of this watch. Event ids are valid only for these.
    scope: u64,
    /// False if the client omitted the snapshot.
    sends_snapshot: bool,
    /// True if an event of this stream had an id.
    has_id: bool,
    text: String,
}

impl Events {
    fn push(&mut self, name: &str, id: Option<&str>, data: &impl Serialize) {
        let data = serde_json::to_string(data).expect("names and base64 are JSON");
        writeln!(self.text, "event: {name}").expect("writing to a string cannot fail");
        let first = (!self.has_id).then(|| self.id(Position::NOWHERE));
        if let Some(id) = id.or(first.as_deref()) {
            self.has_id = true;
            writeln!(self.text, "id: {id}").expect("writing to a string cannot fail");
        }
        write!(self.text, "data: {data}\n\n").expect("writing to a string cannot fail");
    }

    fn id(&self, position: Position) -> String {
        format!("{position}-{:x}", self.scope)
    }

    /// Writes an item of a watch. Returns true if it completes the snapshot.
    fn write_item(&mut self, item: WatchItem) -> bool {
        match item {
            WatchItem::Snapshot(event) => {
                if self.sends_snapshot || event == WatchEvent::Resync {
                    self.event(event, None, true);
                }
            }
            WatchItem::Event(event, position) => {
                let id = position.map(|position| self.id(position));
                self.event(event, id.as_deref(), false);
            }
            WatchItem::Synced(position) => {
                let id = self.id(position);
                self.push("synced", Some(&id), &serde_json::json!({}));
                return true;
            }
        }
        false
    }

    fn event(&mut self, event: WatchEvent, id: Option<&str>, is_snapshot: bool) {
        match event {
            WatchEvent::Change(change) => {
                let name = match (&change.previous, &change.value) {
                    _ if is_snapshot => "snapshot",
                    (None, _) => "create",
                    (Some(_), Some(_)) => "update",
                    (Some(_), None) => "delete",
                };
                let owner = change.removed_owner.as_deref();
                let owner = owner.unwrap_or(&change.version.owner);
                let lifespan = change.value.as_ref().map(|_| change.lifespan);
                let data = Change {
                    is_lasting: lifespan.map(Lifespan::is_lasting),
                    ttl: lifespan
                        .and_then(|it| self.store.time_left(it))
                        .map(seconds),
                    network: change.network.into(),
                    table: change.table.into(),
                    key: change.key.into(),
                    value: change.value.map(Base64),
                    previous: change.previous.map(Base64),
                    owner: owner.as_str().to_owned(),
                    version: change.version.tag().to_string(),
                    reason: change.removal.map(Reason::from),
                };
                self.push(name, id, &data);
            }
            WatchEvent::Lost(entry) => {
                let data = LostEntry {
                    network: entry.network.into(),
                    table: entry.table.into(),
                    key: entry.key.into(),
                    by: entry.by.to_string(),
                };
                self.push("lost", id, &data);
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
            WatchEvent::Resync => {
                let id = self.id(Position::NOWHERE);
                self.push("resync", Some(&id), &serde_json::json!({}));
            }
        }
    }

    fn member(
        &mut self,
        node: String,
        state: &'static str,
        addr: Option<String>,
        id: Option<&str>,
    ) {
        self.push("member", id, &MemberChange { node, state, addr });
    }
}

/// The body of a stream of events.
struct Stream {
    chunks: mpsc::Receiver<Bytes>,
    /// The slot of this watch. It is released when the connection no longer sends the stream.
    _slot: OwnedSemaphorePermit,
}

impl HttpBody for Stream {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.chunks
            .poll_recv(context)
            .map(|chunk| chunk.map(|chunk| Ok(Frame::data(chunk))))
    }
}

/// Sends the events of a watch to a client.
struct Pump {
    watch: Watch,
    events: Events,
    chunks: mpsc::Sender<Bytes>,
    follows: bool,
    /// Requests to probe the client.
    probes: watch::Receiver<()>,
    budget: Arc<Budget>,
    connection: Endless,
}

impl Pump {
    /// Runs until the client disconnects, the node or server stops, or the snapshot is complete and the client wants no
    /// changes.
    async fn run(mut self, mut stopped: ShutdownSignal) {
        let chunks = self.chunks.clone();
        tokio::select! {
            () = self.send_all() => {}
            () = chunks.closed() => {}
            () = stopped.wait() => {}
        }
    }

    async fn send_all(&mut self) {
        // Send an empty comment at once, so that the client sees that the watch is open.
        self.events.text.push_str(":\n\n");
        loop {
            let has_events = self.await_events().await;
            let memory = self.budget.reserve().await;
            let is_last = has_events && self.fill_chunk().await;
            let text = std::mem::take(&mut self.events.text);
            if !text.is_empty() {
                let (chunk, sent) = watch_budget::chunk(text, memory);
                if self.chunks.send(chunk).await.is_err() {
                    return;
                }
                if !self.budget.await_sent(sent).await {
                    return self.connection.close();
                }
            }
            if is_last {
                return;
            }
        }
    }

    /// Waits until there is something to send. Returns false if that is only a comment.
    async fn await_events(&mut self) -> bool {
        if !self.events.text.is_empty() {
            return true;
        }
        let has_events = tokio::select! {
            biased;
            ready = timeout(KEEP_ALIVE, self.watch.readable()) => ready.is_ok(),
            // The sender lives as long as the server, so this is always a probe request.
            _ = self.probes.changed() => false,
        };
        if !has_events {
            self.events.text.push_str(": keep-alive\n\n");
        }
        has_events
    }

    /// Collects the available events. Returns true if the stream ends after them.
    async fn fill_chunk(&mut self) -> bool {
        while self.events.text.len() < CHUNK_BYTES {
            // Wait for an event only while there is nothing to send. The items of an omitted snapshot add no text, so
            // the loop keeps waiting after such an item.
            let wait_max = match self.events.text.is_empty() {
                true => FILL_MAX,
                false => Duration::ZERO,
            };
            match timeout(wait_max, self.watch.next_told()).await {
                Ok(Some(item)) => {
                    let is_synced = self.events.write_item(item);
                    if is_synced && !self.follows {
                        return true;
                    }
                }
                Ok(None) => return true,
                Err(_) => return false,
            }
        }
        false
    }
}

/// Opens a stream for a filter.
async fn open(
    api: Api,
    filter: WatchFilter,
    query: &WatchQuery,
    path: &str,
    headers: &HeaderMap,
) -> Result<Response, Problem> {
    let (keys, scope) = match (&query.key, &query.prefix) {
        (None, None) => (KeyFilter::All, path.to_owned()),
        (Some(key), None) => (
            KeyFilter::Exact(Key::new(key).map_err(Problem::name)?),
            format!("{path}?key={key}"),
        ),
        (None, Some(prefix)) => (
            KeyFilter::Prefix(check_prefix(prefix)?.to_owned()),
            format!("{path}?prefix={prefix}"),
        ),
        (Some(_), Some(_)) => {
            return Err(Problem::bad_request("key and prefix cannot be combined"));
        }
    };
    let slot = api.watches.take().await?;
    let scope = short_hash(scope.as_bytes());
    let (from, is_unknown) = last_event(headers, scope)?;
    let filter = WatchFilter {
        is_merged: true,
        keys,
        ..filter
    };
    let watch = api.db.watch_from(filter, from).await?;
    let mut events = Events {
        store: Arc::clone(api.db.store()),
        scope,
        sends_snapshot: query.snapshot.unwrap_or(true),
        has_id: false,
        text: String::new(),
    };
    if is_unknown {
        events.event(WatchEvent::Resync, None, true);
    }
    let (chunks, receiver) = mpsc::channel(1);
    let connection = Endless::default();
    let pump = Pump {
        budget: api.budget,
        connection: connection.clone(),
        watch,
        events,
        chunks,
        follows: query.follow.unwrap_or(true),
        probes: api.watches.probes.subscribe(),
    };
    tokio::spawn(pump.run(api.stopped));
    let stream = Stream {
        chunks: receiver,
        _slot: slot,
    };
    let mut response = Response::new(Body::new(stream.boxed_unsync()));
    response.extensions_mut().insert(connection);
    let headers = response.headers_mut();
    let content_type = HeaderValue::from_static("text/event-stream; charset=utf-8");
    headers.insert(CONTENT_TYPE, content_type);
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    // nginx would buffer the events.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    Ok(response)
}

/// Returns the position in the header `Last-Event-ID`. The second value is true if the client has sent an id that is
/// not valid for this watch.
fn last_event(headers: &HeaderMap, scope: u64) -> Result<(Option<Position>, bool), Problem> {
    let Some(text) = headers.get("last-event-id").filter(|id| !id.is_empty()) else {
        return Ok((None, false));
    };
    if text.len() > ID_BYTES_MAX {
        return Err(Problem::bad_request("Last-Event-ID is too long"));
    }
    let text = text.to_str().unwrap_or_default();
    let position = text.rsplit_once('-').and_then(|(position, of)| {
        let is_same_path = u64::from_str_radix(of, 16) == Ok(scope);
        position.parse().ok().filter(|_| is_same_path)
    });
    Ok((position, position.is_none()))
}

/// Watches all networks that this node is attached to, and the members of the cluster.
#[utoipa::path(get, path = "/v1/watch", tag = "watch", operation_id = "watch",
    params(WatchQuery, LastEvent),
    responses((status = 200, body = ServerEvent, content_type = "text/event-stream",
        description = "Server-sent events: `snapshot` (Change), `synced`, `create`, `update`, `delete` (Change), `lost` (LostEntry), `member` (MemberChange), `resync`."),
        (status = 404, response = Problem))
)]
pub(crate) async fn everything(
    State(api): State<Api>,
    uri: Uri,
    QueryParams(query): QueryParams<WatchQuery>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    readiness::require_all(&api.db).await?;
    let filter = WatchFilter {
        members: true,
        ..WatchFilter::default()
    };
    open(api, filter, &query, uri.path(), &headers).await
}

/// Watches a network.
///
/// The watch stays open if this node is detached, and continues when it is attached again.
#[utoipa::path(get, path = "/v1/networks/{network}/watch", tag = "watch", operation_id = "watchNetwork",
    params(NetworkPath, WatchQuery, LastEvent),
    responses((status = 200, body = ServerEvent, content_type = "text/event-stream",
        description = "Server-sent events as for `/v1/watch`, except `member`."), (status = 404, response = Problem))
)]
pub(crate) async fn network(
    State(api): State<Api>,
    uri: Uri,
    PathParams(names): PathParams<NetworkPath>,
    QueryParams(query): QueryParams<WatchQuery>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    readiness::require(&api.db, &names.network, None).await?;
    let filter = WatchFilter {
        network: Some(names.network),
        ..WatchFilter::default()
    };
    open(api, filter, &query, uri.path(), &headers).await
}

/// Watches a table, which may be empty.
#[utoipa::path(get, path = "/v1/networks/{network}/tables/{table}/watch", tag = "watch",
    operation_id = "watchTable",
    params(TablePath, WatchQuery, LastEvent),
    responses((status = 200, body = ServerEvent, content_type = "text/event-stream",
        description = "Server-sent events as for `/v1/watch`, except `member`."), (status = 404, response = Problem))
)]
pub(crate) async fn table(
    State(api): State<Api>,
    uri: Uri,
    PathParams(names): PathParams<TablePath>,
    QueryParams(query): QueryParams<WatchQuery>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    readiness::require(&api.db, &names.network, Some(&names.table)).await?;
    let filter = WatchFilter {
        network: Some(names.network),
        table: Some(names.table),
        ..WatchFilter::default()
    };
    open(api, filter, &query, uri.path(), &headers).await
}
