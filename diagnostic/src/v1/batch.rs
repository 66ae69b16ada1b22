//! Endpoint for several writes in one request.

use axum::extract::State;
use axum::http::StatusCode;
use networkdb::internal::engine::{Accepted, Write, WriteAction, WriteKind};
use networkdb::{Key, VersionTag};
use serde::{Deserialize, Deserializer, Serialize};
use utoipa::{PartialSchema, ToSchema};

use super::extract::{Base64, Condition, JsonBody, PathParams, QueryParams, TablePath};
use super::seen::{SeenQuery, Wait};
use super::span::Ttl;
use super::writes::{self, Lifetime, TableOption};
use super::{Api, Json, networks};
use crate::http::Problem;

/// Largest number of writes in a request.
const WRITES_MAX: usize = 10_000;

/// Writes to perform in order.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Batch {
    /// The writes to perform, in order.
    #[schema(max_items = 10000)]
    writes: Vec<BatchWrite>,
}

/// One write of a batch.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct BatchWrite {
    /// The operation.
    op: Op,
    /// The key, 1 to 255 bytes of UTF-8. A write with an invalid key fails; the other writes are still performed.
    key: String,
    /// The value; required except for `delete`, which must not have one.
    value: Option<Base64>,
    /// For `update` and `delete`: the version that the entry must have.
    version: Option<Version>,
    /// True writes a lasting entry, and false one that this node owns. Without it, a visible entry keeps its kind, and
    /// a new one is lasting. A `delete` must not have it.
    lasting: Option<bool>,
    /// Another way to name the kind; use `lasting` instead.
    #[schema(inline)]
    table_option: Option<TableOption>,
    /// Time after which the entry is removed, unless it is written again. A `delete` must not have it.
    #[schema(inline)]
    ttl: Option<Ttl>,
}

/// Operation of a write.
#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum Op {
    /// Creates an entry; fails if it exists.
    Create,
    /// Updates an existing entry.
    Update,
    /// Creates or updates an entry.
    Put,
    /// Deletes an entry.
    Delete,
}

/// Version given by a client.
#[derive(Clone, Copy, Debug)]
struct Version(VersionTag);

/// Results of a batch.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Results {
    /// One result for each write, in the same order.
    results: Vec<Outcome>,
    /// Number of successful writes.
    accepted: usize,
    /// With `seen_by`: the smallest number of other nodes that have confirmed a write. Absent if the wait has failed, or
    /// nothing was written.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    seen_by: Option<usize>,
}

/// Result of one write.
#[derive(Debug, Serialize, ToSchema)]
struct Outcome {
    /// HTTP status that the write would get as a single request.
    #[schema(minimum = 200, maximum = 599)]
    status: u16,
    /// The new version of the entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false, pattern = "^[0-9a-f]{32}$")]
    version: Option<String>,
    /// The error, if the write failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    problem: Option<Problem>,
}

impl<'de> Deserialize<'de> for Version {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map(Self).map_err(serde::de::Error::custom)
    }
}

impl PartialSchema for Version {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
        utoipa::openapi::ObjectBuilder::new()
            .schema_type(utoipa::openapi::schema::Type::String)
            .description(Some("Version of an entry, as returned with it."))
            // Limit the length too, because in some regex dialects `$` also matches before a trailing line break.
            .max_length(Some(32))
            .pattern(Some("^[0-9a-f]{32}$"))
            .into()
    }
}

impl ToSchema for Version {}

impl BatchWrite {
    /// Returns the key, the action and the lifetime of this write. Returns a problem if its fields contradict each other.
    fn action(self) -> Result<(Key, WriteAction, Lifetime), Problem> {
        let lifetime = Lifetime::new(self.lasting, self.table_option, self.ttl);
        let lifetime = lifetime.map_err(Problem::shape)?;
        let key = Key::new(self.key).map_err(Problem::name)?;
        let value = self.value.map(|value| value.0);
        let versions = self.version.map(|version| vec![version.0]);
        let action = match (self.op, value, versions) {
            (Op::Create, Some(value), None) => WriteAction::Create(value),
            (Op::Put, Some(value), None) => WriteAction::Put(value),
            (Op::Update, Some(value), None) => WriteAction::Update(value),
            (Op::Update, Some(value), Some(versions)) => WriteAction::UpdateIf { value, versions },
            (Op::Delete, _, _) if lifetime != Lifetime::default() => {
                return Err(Problem::shape(
                    "a delete must not have lasting, table_option or ttl",
                ));
            }
            (Op::Delete, None, None) => WriteAction::DeleteKept,
            (Op::Delete, None, Some(versions)) => WriteAction::DeleteIf { versions },
            (Op::Create | Op::Put, _, Some(_)) => {
                return Err(Problem::shape("only update and delete accept a version"));
            }
            (Op::Create | Op::Put | Op::Update, None, _) => {
                return Err(Problem::shape("the write needs a value"));
            }
            (Op::Delete, Some(_), _) => {
                return Err(Problem::shape("a delete must not have a value"));
            }
        };
        Ok((key, action, lifetime))
    }
}

impl From<Result<Accepted, Problem>> for Outcome {
    fn from(result: Result<Accepted, Problem>) -> Self {
        match result {
            Ok(accepted) => Self {
                status: match accepted.kind {
                    WriteKind::Create => StatusCode::CREATED,
                    WriteKind::Update => StatusCode::OK,
                    WriteKind::Delete => StatusCode::NO_CONTENT,
                }
                .as_u16(),
                version: (accepted.kind != WriteKind::Delete)
                    .then(|| accepted.version.tag().to_string()),
                problem: None,
            },
            Err(problem) => Self {
                status: problem.status().as_u16(),
                version: None,
                problem: Some(problem),
            },
        }
    }
}

/// Performs several writes in order and returns a result for each.
///
/// A failed write does not stop the others. The batch is not a transaction: writes of other clients may come in between.
/// A node with a state directory answers when its disk has all of them. If the wait of `seen_by` fails, each write
/// that was made has its `version` and the problem `not-seen`.
#[utoipa::path(post, path = "/v1/networks/{network}/tables/{table}/batch", tag = "entries",
    operation_id = "writeBatch", params(TablePath, SeenQuery), request_body = Batch, responses(
    (status = 200, description = "The result of each write.", body = Results),
    (status = 404, response = Problem), (status = 408, response = Problem), (status = 413, response = Problem),
    (status = 415, response = Problem), (status = 422, response = Problem),
))]
pub(crate) async fn write(
    State(api): State<Api>,
    PathParams(names): PathParams<TablePath>,
    QueryParams(query): QueryParams<SeenQuery>,
    condition: Condition,
    JsonBody(batch): JsonBody<Batch>,
) -> Result<Json<Results>, Problem> {
    condition.check_absent()?;
    if batch.writes.len() > WRITES_MAX {
        let count = batch.writes.len();
        return Err(Problem::shape(format!(
            "{count} writes exceed the limit of {WRITES_MAX}"
        )));
    }
    networks::check_attached(&api.db, &names.network)?;
    let wait = Wait::new(&api, query.seen_by, query.timeout)?;
    let mut refused = Vec::new();
    let mut valid = Vec::new();
    for write in batch.writes {
        let write = write.action().and_then(|(key, action, lifetime)| {
            let write = Write {
                network: names.network.clone(),
                table: names.table.clone(),
                key,
                action,
            };
            writes::direct(&api.db, write, lifetime)
        });
        refused.push(write.map(|write| valid.push(write)).err());
    }
    if valid.iter().any(|it| it.action.reads_entry()) {
        super::readiness::require(&api.db, &names.network, Some(&names.table)).await?;
    }
    let awaited = valid.iter().filter(|_| wait.is_wanted());
    let awaited = Vec::from_iter(awaited.map(|it| it.key.clone()));
    let written = writes::perform_all(&api.db, valid).await?;
    let made = awaited.into_iter().zip(&written).filter(|it| it.1.is_ok());
    let made = Vec::from_iter(made.map(|it| it.0));
    let seen = wait.until_seen((&names.network, &names.table), &made).await;
    let mut written = written.into_iter();
    let outcomes = refused.into_iter().filter_map(|refused| match refused {
        Some(problem) => Some(Outcome::from(Err(problem))),
        None => written.next().map(|it| it.map_err(Problem::from).into()),
    });
    let mut results: Vec<Outcome> = outcomes.collect();
    let seen_by = seen.unwrap_or_else(|problem| {
        for outcome in results.iter_mut().filter(|it| it.problem.is_none()) {
            outcome.status = problem.status().as_u16();
            outcome.problem = Some(problem.clone());
        }
        None
    });
    let accepted = results.iter().filter(|it| it.problem.is_none()).count();
    Ok(Json(Results {
        results,
        accepted,
        seen_by,
    }))
}
