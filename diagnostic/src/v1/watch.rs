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
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderValue, Uri};
use axum::response::Response;
use bytes::Bytes;
use futures_util::{FutureExt as _, stream};
use networkdb::Key;
use networkdb::internal::engine::short_hash;
use networkdb::internal::node::{KeyFilter, Position, Watch, WatchEvent, WatchFilter};
use serde::Deserialize;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::{Interval, MissedTickBehavior, interval_at, timeout};
use utoipa::IntoParams;

use super::extract::{NetworkPath, PathParams, QueryParams, TablePath, check_prefix};
use super::watch_budget::{Budget, Sent};
use super::watch_events::{Events, ServerEvent};
use super::{Api, readiness};
use crate::http::Problem;
use crate::http::endless::Endless;
use crate::http::shutdown::ShutdownSignal;

/// Interval at which a comment is sent to keep the connection alive.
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

/// The body of a stream of events. The task of the connection drives it.
struct Pump {
    watch: Watch,
    events: Events,
    follows: bool,
    has_ended: bool,
    keep_alive: Interval,
    /// Requests to probe the client.
    probes: watch::Receiver<()>,
    stopped: ShutdownSignal,
    budget: Arc<Budget>,
    connection: Endless,
    /// The chunk that the connection may still be sending.
    sending: Option<Sent>,
    /// The slot of this watch. It is released when the connection no longer sends the stream.
    _slot: OwnedSemaphorePermit,
}

impl Pump {
    /// Returns the next chunk. The stream ends when the node or server stops, or when the snapshot is complete and the
    /// client wants no changes.
    async fn next_chunk(&mut self) -> Option<Bytes> {
        while !self.has_ended {
            let has_events = self.await_events().await?;
            if let Some(sending) = self.sending.take() {
                sending.wait().await;
            }
            let memory = self.budget.reserve().await;
            self.has_ended = has_events && self.fill_chunk().await;
            let text = std::mem::take(&mut self.events.text);
            if !text.is_empty() {
                let (chunk, sent) = self.budget.chunk(text, memory, &self.connection);
                self.sending = Some(sent);
                return Some(chunk);
            }
        }
        None
    }

    /// Waits until there is something to send. Returns false if that is only a comment, and `None` if the server stops.
    async fn await_events(&mut self) -> Option<bool> {
        if self.stopped.is_signalled() {
            return None;
        }
        if !self.events.text.is_empty() {
            return Some(true);
        }
        tokio::select! {
            biased;
            () = self.watch.readable() => return Some(true),
            () = self.stopped.wait() => return None,
            _ = self.keep_alive.tick() => {}
            // The sender lives as long as the server, so this is always a probe request.
            _ = self.probes.changed() => {}
        }
        self.events.text.push_str(": keep-alive\n\n");
        Some(false)
    }

    /// Collects the available events. Returns true if the stream ends after them.
    async fn fill_chunk(&mut self) -> bool {
        while self.events.text.len() < CHUNK_BYTES {
            // Wait for an event only while there is nothing to send.
            let item = match self.watch.next_told().now_or_never() {
                None if self.events.text.is_empty() => {
                    timeout(FILL_MAX, self.watch.next_told()).await.ok()
                }
                item => item,
            };
            match item {
                Some(Some(item)) => {
                    let is_synced = self.events.write_item(item);
                    if is_synced && !self.follows {
                        return true;
                    }
                }
                Some(None) => return true,
                None => return false,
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
    let sends_snapshot = query.snapshot.unwrap_or(true);
    let filter = WatchFilter {
        is_merged: true,
        omits_entries: !sends_snapshot,
        keys,
        ..filter
    };
    let watch = api.db.watch_from(filter, from).await?;
    let mut events = Events {
        store: Arc::clone(api.db.store()),
        encoded: Arc::clone(&api.encoded),
        scope,
        sends_snapshot,
        has_id: false,
        text: String::new(),
    };
    if is_unknown {
        events.event(WatchEvent::Resync, None, true);
    }
    // Send an empty comment at once, so that the client sees that the watch is open.
    events.text.push_str(":\n\n");
    let mut keep_alive = interval_at(base::tasks::now() + KEEP_ALIVE, KEEP_ALIVE);
    keep_alive.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let connection = Endless::default();
    let pump = Box::new(Pump {
        budget: Arc::clone(&api.budget),
        connection: connection.clone(),
        watch,
        events,
        follows: query.follow.unwrap_or(true),
        has_ended: false,
        keep_alive,
        probes: api.watches.probes.subscribe(),
        stopped: api.stopped.clone(),
        sending: None,
        _slot: slot,
    });
    let chunks = stream::unfold(pump, |mut pump| async {
        let chunk = pump.next_chunk().await?;
        Some((Ok::<_, Infallible>(chunk), pump))
    });
    let mut response = Response::new(Body::from_stream(chunks));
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
