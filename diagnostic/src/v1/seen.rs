//! Waits until other nodes have a write: the parameters `seen_by` and `timeout`, and the endpoint that only waits.
//!
//! A wait gets its slot before the write. So a refusal means that nothing was written, and `not-seen` that it was.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use base::tasks::now;
use networkdb::internal::Node;
use networkdb::{Key, NetworkId, SeenError, TableName};
use serde::{Deserialize, Deserializer, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use utoipa::openapi::RefOr;
use utoipa::openapi::schema::{ObjectBuilder, Schema, Type};
use utoipa::{IntoParams, PartialSchema, ToSchema};

use super::extract::{EntryPath, PathParams, QueryParams};
use super::span::Timeout;
use super::{Api, Json, networks};
use crate::http::Problem;

/// Timeout of a wait without the parameter `timeout`.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Largest number of requests that wait. They cannot be displaced, so they may take only half of the connections.
const WAITS_MAX: usize = 256;
/// Number of further keys that all requests together wait for at one time. This leaves room for the agent's own
/// questions among the 1,024 of a node.
const FURTHER_KEYS_MAX: usize = 256;
/// The part of [`FURTHER_KEYS_MAX`] that one request takes.
const FURTHER_KEYS: usize = 127;

/// The other nodes that a write waits for.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SeenBy {
    /// All that are attached and up.
    All,
    /// This many.
    Nodes(u16),
}

/// Options of a wait.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct SeenQuery {
    /// Waits until this many other nodes have the change, or `all` that are attached and up.
    #[param(inline)]
    pub(super) seen_by: Option<SeenBy>,
    /// Longest wait for other nodes, 5 seconds by default.
    #[param(inline)]
    pub(super) timeout: Option<Timeout>,
}

/// Result of a wait.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
pub struct Seen {
    /// Number of other nodes that have confirmed the change. With 0, it may exist only on this node.
    pub seen_by: usize,
}

/// Slots for waits.
#[derive(Debug)]
pub(crate) struct WaitSlots {
    requests: Arc<Semaphore>,
    further_keys: Semaphore,
}

/// A wait that has a slot, or none if the client does not want to wait.
#[derive(Debug)]
pub(super) struct Wait<'a> {
    api: &'a Api,
    nodes: Option<usize>,
    timeout: Duration,
    slot: Option<OwnedSemaphorePermit>,
}

impl<'a> Wait<'a> {
    /// Takes a slot if the client wants to wait.
    pub(super) fn new(
        api: &'a Api,
        seen_by: Option<SeenBy>,
        timeout: Option<Timeout>,
    ) -> Result<Self, Problem> {
        if seen_by.is_none() && timeout.is_some() {
            return Err(Problem::bad_request("timeout needs seen_by"));
        }
        let slot = seen_by.map(|_| Arc::clone(&api.waits.requests).try_acquire_owned());
        let slot = slot.transpose().map_err(|_| {
            Problem::busy(format!(
                "{WAITS_MAX} requests wait for other nodes, which is the limit; this one has changed nothing"
            ))
        })?;
        Ok(Self {
            api,
            nodes: match seen_by {
                Some(SeenBy::Nodes(nodes)) => Some(nodes.into()),
                Some(SeenBy::All) | None => None,
            },
            timeout: timeout.map_or(TIMEOUT, |it| it.0),
            slot,
        })
    }

    pub(super) fn is_wanted(&self) -> bool {
        self.slot.is_some()
    }

    /// Waits until the nodes have this node's records under some keys. Returns the smallest number of nodes that have
    /// confirmed a key, or `None` if there was nothing to wait for.
    ///
    /// Each key needs a confirmation of its own, because writes can arrive in any order.
    pub(super) async fn until_seen(
        &self,
        (network, table): (&NetworkId, &TableName),
        keys: &[Key],
    ) -> Result<Option<usize>, Problem> {
        if !self.is_wanted() || keys.is_empty() {
            return Ok(None);
        }
        let deadline = now() + self.timeout;
        let shared = &self.api.waits.further_keys;
        let further = shared.available_permits().min(FURTHER_KEYS);
        let further = u32::try_from(further.min(keys.len() - 1)).expect("a small number");
        let further = shared.try_acquire_many(further);
        let at_once = 1 + further.as_ref().map_or(0, |it| it.num_permits());
        let mut fewest = usize::MAX;
        for keys in keys.chunks(at_once) {
            let left = deadline.saturating_duration_since(now());
            let mut waits = JoinSet::new();
            for key in keys {
                let (db, nodes) = (self.api.db.clone(), self.nodes);
                let twin = twin_of(&db, network, table, key).unwrap_or_else(|| table.clone());
                let name = (network.clone(), twin, key.clone());
                waits.spawn(async move { db.await_seen(name, nodes, left).await });
            }
            for seen in waits.join_all().await {
                fewest = fewest.min(seen.map_err(|error| self.problem(error))?);
            }
        }
        Ok(Some(fewest))
    }

    fn problem(&self, error: SeenError) -> Problem {
        const MADE: &str = "the change is made and spreads";
        let SeenError::Timeout { seen, missing } = error else {
            return Problem::not_seen(format!("{MADE}, but the wait has failed: {error}"));
        };
        let missing = Vec::from_iter(missing.iter().map(|it| it.as_str().to_owned()));
        let lack = match missing.is_empty() {
            true => "no further node is attached and up".to_owned(),
            false => format!("{} did not confirm it", missing.join(", ")),
        };
        let time = humantime::format_duration(self.timeout);
        let detail = format!(
            "{MADE}, but after {time}, {lack}; other nodes that have confirmed all of it: {seen}"
        );
        Problem::not_seen(detail).with_made(|made| {
            made.seen_by = Some(seen);
            made.missing = Some(missing);
        })
    }
}

impl Default for WaitSlots {
    fn default() -> Self {
        Self {
            requests: Arc::new(Semaphore::new(WAITS_MAX)),
            further_keys: Semaphore::new(FURTHER_KEYS_MAX),
        }
    }
}

impl FromStr for SeenBy {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match (text, text.parse()) {
            ("all", _) => Ok(Self::All),
            (_, Ok(nodes @ 1..)) => Ok(Self::Nodes(nodes)),
            _ => Err("expected `all`, or a number of other nodes from 1 to 65535"),
        }
    }
}

impl fmt::Display for SeenBy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.write_str("all"),
            Self::Nodes(nodes) => nodes.fmt(f),
        }
    }
}

impl<'de> Deserialize<'de> for SeenBy {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

impl PartialSchema for SeenBy {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new()
            .schema_type(Type::String)
            .pattern(Some("^(all|[1-9][0-9]{0,4})$"))
            .into()
    }
}

impl ToSchema for SeenBy {}

/// Returns the twin that has the newest record under a key.
fn twin_of(db: &Node, network: &NetworkId, table: &TableName, key: &Key) -> Option<TableName> {
    let tables = db.store().network(network)?;
    let merged = tables.merged(table);
    merged.inspect(key.as_str(), |twin, _| twin.clone())
}

/// Waits until other nodes have this node's latest write or delete of a key, or a later one.
///
/// Without `seen_by`, waits for all nodes that are attached and up. Use it to go on waiting after `not-seen`.
#[utoipa::path(get, path = "/v1/networks/{network}/tables/{table}/seen/{*key}", tag = "entries",
    operation_id = "awaitSeen", params(EntryPath, SeenQuery), responses(
    (status = 200, description = "The nodes have confirmed.", body = Seen),
    (status = 404, response = Problem), (status = 504, response = Problem),
))]
pub(crate) async fn get(
    State(api): State<Api>,
    PathParams(names): PathParams<EntryPath>,
    QueryParams(query): QueryParams<SeenQuery>,
) -> Result<Json<Seen>, Problem> {
    networks::check_attached(&api.db, &names.network)?;
    twin_of(&api.db, &names.network, &names.table, &names.key)
        .ok_or_else(|| Problem::unknown_entry("no such entry"))?;
    let wait = Wait::new(&api, query.seen_by.or(Some(SeenBy::All)), query.timeout)?;
    let keys = [names.key];
    let seen = wait.until_seen((&names.network, &names.table), &keys);
    let seen_by = seen.await?.unwrap_or_default();
    Ok(Json(Seen { seen_by }))
}
