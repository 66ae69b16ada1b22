//! Endpoint that deletes the entries whose keys begin with a prefix.

use axum::extract::State;
use networkdb::internal::engine::{KeyRange, NetworkTables, Write, WriteAction};
use networkdb::{Key, TableName, WriteError};
use serde::{Deserialize, Serialize};
use tokio::task::yield_now;
use utoipa::{IntoParams, ToSchema};

use super::extract::{Condition, Flag, PathParams, QueryParams, TablePath, check_prefix};
use super::seen::{SeenBy, Wait};
use super::span::Timeout;
use super::writes::{self, Lifetime};
use super::{Api, Json, networks};
use crate::http::Problem;

/// Number of deletes that share one wait for the disk.
const STEP_KEYS: usize = 10_000;

/// Selects the entries to delete.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct PrefixQuery {
    /// Deletes the entries whose keys begin with this text.
    #[param(min_length = 1, max_length = 255)]
    prefix: Option<String>,
    /// Deletes all entries of the table; `?all` without a value is enough.
    #[serde(default)]
    #[param(inline)]
    all: Flag,
    /// Waits until this many other nodes have the deletes, or `all` that are attached and up.
    #[param(inline)]
    seen_by: Option<SeenBy>,
    /// Longest wait for other nodes, 5 seconds by default.
    #[param(inline)]
    timeout: Option<Timeout>,
}

/// Result of a delete.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
pub struct Deleted {
    /// Number of deleted entries.
    pub deleted: usize,
    /// With `seen_by`: the number of other nodes that have confirmed. Absent if this node knows no delete of such a key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub seen_by: Option<usize>,
}

/// The state of a request between its steps.
#[derive(Debug, Default)]
struct Progress {
    deleted: usize,
    /// The first failure. It does not stop the later steps.
    problem: Option<Problem>,
}

impl Progress {
    async fn delete(&mut self, api: &Api, names: &TablePath, keys: &[Key]) {
        let write = |key: &Key| Write {
            network: names.network.clone(),
            table: names.table.clone(),
            key: key.clone(),
            action: WriteAction::DeleteKept,
        };
        let direct = |key| writes::direct(&api.db, write(key), Lifetime::default());
        let results = async {
            let all = keys.iter().map(direct).collect::<Result<_, _>>()?;
            writes::perform_all(&api.db, all).await
        };
        let results = match results.await {
            Ok(results) => results,
            Err(problem) => return self.fail(problem),
        };
        for result in results {
            if matches!(result, Ok(_) | Err(WriteError::NotStored { .. })) {
                self.deleted += 1;
            }
            match result {
                Ok(_) | Err(WriteError::Missing { .. }) => {}
                Err(error) => self.fail(error),
            }
        }
    }

    fn fail(&mut self, problem: impl Into<Problem>) {
        self.problem.get_or_insert_with(|| problem.into());
    }
}

/// Returns the keys with a prefix that have a tombstone. Those of earlier requests are included, so that a repeated
/// request waits again.
fn deleted_keys(tables: &NetworkTables, name: &TableName, prefix: &str) -> Vec<Key> {
    let mut keys = Vec::new();
    let mut twins = tables.tables();
    twins.retain(|twin| twin.name().merged().as_ref() == Some(name));
    for twin in twins {
        twin.walk_prefix(prefix, |record| {
            let key = || Key::new(record.key()).expect("written from a key");
            // A tombstone that all nodes have long had is no longer sent, so no node could confirm it.
            keys.extend((record.version().tombstone && record.is_exchanged()).then(key));
        });
    }
    keys
}

/// Deletes the entries whose keys begin with `prefix`, or with `all` every entry of the table. Includes hidden entries.
///
/// This is not a transaction: an entry that is written in the meantime can stay, and so does one that this node has not
/// received. A problem has the number of entries that were deleted nevertheless in `made`.
#[utoipa::path(delete, path = "/v1/networks/{network}/tables/{table}/entries", tag = "entries",
    operation_id = "deleteEntries", params(TablePath, PrefixQuery), responses(
    (status = 200, description = "The entries were deleted, if there were any.", body = Deleted),
    (status = 404, response = Problem), (status = 409, response = Problem),
    (status = 504, response = Problem), (status = 507, response = Problem),
))]
pub(crate) async fn delete(
    State(api): State<Api>,
    PathParams(names): PathParams<TablePath>,
    QueryParams(query): QueryParams<PrefixQuery>,
    condition: Condition,
) -> Result<Json<Deleted>, Problem> {
    condition.check_absent()?;
    // An empty prefix is refused, so that an unset variable cannot empty the table.
    let prefix = match (query.prefix.as_deref(), query.all.is_on()) {
        (Some(prefix), false) if !prefix.is_empty() => check_prefix(prefix)?,
        (None, true) => "",
        _ => {
            return Err(Problem::bad_request(
                "give either a prefix that is not empty, or `all` to delete all entries of the table",
            ));
        }
    };
    let wait = Wait::new(&api, query.seen_by, query.timeout)?;
    super::readiness::require(&api.db, &names.network, Some(&names.table)).await?;
    let tables = networks::tables_in(&api.db, &names.network)?;
    let mut progress = Progress::default();
    let table = tables.merged(&names.table);
    let mut range = KeyRange::prefix(prefix);
    loop {
        while !table.sort_some() {
            yield_now().await;
        }
        let keys = table.keys_in(&range, STEP_KEYS);
        progress.delete(&api, &names, &keys).await;
        match keys.get(STEP_KEYS - 1) {
            Some(last) => range.skip_through(last.as_str()),
            None => break,
        }
    }
    let deleted = progress.deleted;
    let place = (&names.network, &names.table);
    let seen_by = match progress.problem {
        None if wait.is_wanted() => {
            let keys = deleted_keys(&tables, &names.table, prefix);
            wait.until_seen(place, &keys).await
        }
        None => Ok(None),
        Some(problem) => Err(problem),
    };
    let seen_by = seen_by.map_err(|it| it.with_made(|made| made.deleted = Some(deleted)))?;
    Ok(Json(Deleted { deleted, seen_by }))
}
