//! Endpoints for single entries.

use axum::extract::{Request, State};
use axum::http::header::{ACCEPT, CONTENT_TYPE, ETAG, IF_NONE_MATCH};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use networkdb::internal::engine::{Lookup, RecordRef, Write, WriteAction, WriteKind};
use networkdb::{Key, NodeName, TableName};
use serde::{Deserialize, Serialize};
use utoipa::openapi::RefOr;
use utoipa::openapi::schema::{KnownFormat, ObjectBuilder, Schema, SchemaFormat, Type};
use utoipa::{IntoParams, PartialSchema, ToSchema};

use super::answer::{Answer, seconds};
use super::extract::{
    Base64, Condition, EntryPath, Flag, IfAbsent, IfMatch, IfNoneMatch, PathParams, QueryParams,
    body, parse, tags,
};
use super::prefix::Deleted;
use super::seen::{SeenBy, SeenQuery, Wait};
use super::span::{Timeout, Ttl};
use super::writes::{self, Lifetime, TableOption};
use super::{Api, Json, networks};
use crate::http::upload::media_type;
use crate::http::{Problem, etag};

/// Media type of a raw value.
const RAW: &str = "application/octet-stream";

/// Selects the representation of a value.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct RawQuery {
    /// Sends the raw value instead of JSON; `?raw` without a value is enough.
    #[serde(default)]
    #[param(inline)]
    raw: Flag,
}

/// Options of a write.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct PutQuery {
    /// Stores the body as it is, whatever its media type; `?raw` without a value is enough.
    #[serde(default)]
    #[param(inline)]
    raw: Flag,
    /// `true` or no value writes a lasting entry, which outlives this node. `false` writes an entry that this node owns.
    /// Without the parameter, a visible entry keeps its kind, and a new one is lasting.
    #[param(inline)]
    lasting: Option<Flag>,
    /// Another way to name the kind; use `lasting` instead.
    #[param(inline)]
    table_option: Option<TableOption>,
    /// Time after which the entry is removed, unless it is written again.
    #[param(inline)]
    ttl: Option<Ttl>,
    /// Waits until this many other nodes have the write, or `all` that are attached and up.
    #[param(inline)]
    seen_by: Option<SeenBy>,
    /// Longest wait for other nodes, 5 seconds by default.
    #[param(inline)]
    timeout: Option<Timeout>,
}

/// A raw value.
struct Raw;

impl PartialSchema for Raw {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new()
            .schema_type(Type::String)
            .format(Some(SchemaFormat::KnownFormat(KnownFormat::Binary)))
            .into()
    }
}

impl ToSchema for Raw {}

/// A visible entry.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct Entry {
    /// The key.
    #[schema(value_type = String)]
    pub key: Key,
    /// The value.
    pub value: Base64,
    /// The node that wrote this version.
    #[schema(value_type = String)]
    pub owner: NodeName,
    /// Lamport time of the write.
    pub time: u64,
    /// The version of the entry. The headers `ETag` and `If-Match` contain this value in quotes.
    #[schema(pattern = "^[0-9a-f]{32}$")]
    pub version: String,
    /// True if only a delete or its expiry ends the entry. Otherwise it can end with its owner.
    #[serde(default)]
    #[schema(required = true)]
    pub is_lasting: bool,
    /// Seconds until the entry expires; absent if it does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub ttl: Option<f64>,
}

/// Result of a successful write.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Written)]
pub(crate) struct WriteResult {
    /// The new version of the entry.
    #[schema(pattern = "^[0-9a-f]{32}$")]
    version: String,
    /// True if only a delete or its expiry ends the entry.
    is_lasting: bool,
    /// Seconds until the entry expires; absent if it does not.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    ttl: Option<f64>,
    /// True if the entry is on the disk of this node; false if the node has no state directory.
    is_stored: bool,
    /// With `seen_by`: the number of other nodes that have confirmed the write.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    seen_by: Option<usize>,
}

/// Value to write.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct NewValue {
    /// The new value.
    value: Base64,
}

/// Returns true if `Accept` gives raw values a higher weight than JSON (RFC 9110, section 12.5.1).
fn accepts_raw(headers: &HeaderMap) -> bool {
    let lines = headers
        .get_all(ACCEPT)
        .iter()
        .filter_map(|it| it.to_str().ok());
    let ranges = Vec::from_iter(
        lines
            .flat_map(|it| it.split(','))
            .map(str::to_ascii_lowercase),
    );
    let weight_of = |wanted: &str| {
        let mut ranges = ranges.iter().map(|it| it.split(';').map(str::trim));
        let mut parameters = ranges.find_map(|mut it| (it.next() == Some(wanted)).then_some(it))?;
        let weight = parameters.find_map(|it| it.strip_prefix("q=")?.parse().ok());
        Some(weight.unwrap_or(1.0_f32))
    };
    // The most specific range decides. Among equal weights, a type that is named wins over one that is not.
    let rank = |media| {
        let mut ranges = [media, "application/*", "*/*"].into_iter();
        let weight = ranges.find_map(weight_of).unwrap_or(0.0);
        (weight, weight > 0.0 && weight_of(media).is_some())
    };
    rank(RAW) > rank("application/json")
}

/// Returns an entry from this node.
#[utoipa::path(get, path = "/v1/networks/{network}/tables/{table}/entries/{*key}", tag = "entries",
    operation_id = "getEntry",
    params(EntryPath, RawQuery, IfNoneMatch),
    responses(
    (status = 200, description = "The entry, or only its raw value with `?raw` or `Accept: application/octet-stream`.",
        headers(("ETag" = String, description = "The version, in quotes."),
            ("Networkdb-Ttl" = f64, description = "With a raw value that expires: the seconds until then.")),
        content((Entry = "application/json"), (Raw = "application/octet-stream"))),
    (status = 304, description = "The entry still has a version of `If-None-Match`.",
        headers(("ETag" = String, description = "The version, in quotes."))),
    (status = 404, response = Problem),
))]
pub(crate) async fn get(
    State(api): State<Api>,
    PathParams(names): PathParams<EntryPath>,
    QueryParams(query): QueryParams<RawQuery>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let known = tags(&headers, &IF_NONE_MATCH)?;
    super::readiness::require(&api.db, &names.network, Some(&names.table)).await?;
    let tables = networks::tables_in(&api.db, &names.network)?;
    let is_raw = query.raw.is_on() || accepts_raw(&headers);
    let answer = |twin: &TableName, record: &RecordRef<'_>| {
        let Some(value) = record.value() else {
            return Err(record.lookup());
        };
        let (tag, store) = (record.version().tag(), api.db.store());
        let etag = [(ETAG, etag(tag))];
        if known.is_some_and(|known| known.contains(tag)) {
            return Ok((StatusCode::NOT_MODIFIED, etag).into_response());
        }
        if is_raw {
            let raw = [(CONTENT_TYPE, HeaderValue::from_static(RAW))];
            let ttl = store.time_left(record.lifespan(twin)).map(seconds);
            let ttl = ttl.map(|it| [("networkdb-ttl", it.to_string())]);
            return Ok((etag, raw, ttl, value.to_vec()).into_response());
        }
        let mut entry = Answer::new();
        entry.push_entry(store, twin, record, value);
        Ok((etag, entry).into_response())
    };
    let table = tables.merged(&names.table);
    let found = table.inspect(names.key.as_str(), answer);
    let found = found.unwrap_or(Err(Lookup::Absent));
    found.map_err(|it| Problem::read(it).expect_err("no entry is visible"))
}

/// Creates or updates an entry.
///
/// A node with a state directory answers when its disk has the entry. The other nodes receive it by gossip. With the
/// problems `not-stored` and `not-seen`, the entry is written nevertheless.
///
/// With `If-Match: "VERSION"` (one or more versions, or `*` for any), the request updates an existing entry that has
/// one of these versions, keeps its expiry unless `ttl` sets a new one, and never creates an entry. With `If-None-Match: *`, the request creates an entry and never
/// updates one. If the condition fails, nothing is written and the status is 412.
#[utoipa::path(put, path = "/v1/networks/{network}/tables/{table}/entries/{*key}", tag = "entries",
    operation_id = "putEntry",
    params(EntryPath, PutQuery, IfMatch, IfAbsent),
    request_body(content((NewValue = "application/json"), (Raw = "application/octet-stream"))),
    responses(
    (status = 200, description = "The entry was updated.", body = WriteResult,
        headers(("ETag" = String, description = "The new version, in quotes."))),
    (status = 201, description = "The entry was created.", body = WriteResult,
        headers(("ETag" = String, description = "The new version, in quotes."))),
    (status = 404, response = Problem), (status = 408, response = Problem), (status = 409, response = Problem),
    (status = 412, response = Problem), (status = 413, response = Problem), (status = 415, response = Problem),
    (status = 422, response = Problem), (status = 504, response = Problem), (status = 507, response = Problem),
))]
pub(crate) async fn put(
    State(api): State<Api>,
    PathParams(names): PathParams<EntryPath>,
    QueryParams(query): QueryParams<PutQuery>,
    condition: Condition,
    request: Request,
) -> Result<Response, Problem> {
    let value = read_value(request, query.raw.is_on()).await?;
    let is_conditional = condition != Condition::Always;
    let action = match condition {
        Condition::Always => WriteAction::Put(value),
        Condition::Absent => WriteAction::Create(value),
        Condition::Present => WriteAction::Update(value),
        Condition::Versions(versions) => WriteAction::UpdateIf { value, versions },
    };
    let lasting = query.lasting.map(Flag::is_on);
    let lifetime = Lifetime::new(lasting, query.table_option, query.ttl);
    let lifetime = lifetime.map_err(Problem::bad_request)?;
    let wait = Wait::new(&api, query.seen_by, query.timeout)?;
    if is_conditional {
        super::readiness::require(&api.db, &names.network, Some(&names.table)).await?;
    }
    let accepted = writes::perform(&api.db, new_write(&names, action), lifetime)
        .await
        .map_err(|error| write_problem(error, is_conditional))?;
    let status = match accepted.kind {
        WriteKind::Create => StatusCode::CREATED,
        WriteKind::Update | WriteKind::Delete => StatusCode::OK,
    };
    let tag = accepted.version.tag();
    let with_version = |it: Problem| it.with_made(|made| made.version = Some(tag.to_string()));
    let keys = [names.key];
    let seen = wait.until_seen((&names.network, &names.table), &keys);
    let result = WriteResult {
        seen_by: seen.await.map_err(with_version)?,
        version: tag.to_string(),
        is_lasting: accepted.table.is_lasting(),
        ttl: accepted.ttl.map(seconds),
        is_stored: api.db.keeps_records(),
    };
    Ok((status, [(ETAG, etag(tag))], Json(result)).into_response())
}

/// Deletes an entry, regardless of its owner, and also if it is hidden.
///
/// A node with a state directory answers when its disk has the delete.
///
/// With `If-Match: "VERSION"` (one or more versions, or `*` for any), the entry is only deleted if it has one of these
/// versions; otherwise the status is 412.
#[utoipa::path(delete, path = "/v1/networks/{network}/tables/{table}/entries/{*key}", tag = "entries",
    operation_id = "deleteEntry",
    params(EntryPath, SeenQuery, IfMatch),
    responses(
    (status = 200, description = "With `seen_by`: the entry was deleted, and the other nodes have confirmed that.", body = Deleted),
    (status = 204, description = "The entry was deleted."),
    (status = 404, response = Problem), (status = 409, response = Problem), (status = 412, response = Problem),
    (status = 504, response = Problem), (status = 507, response = Problem),
))]
pub(crate) async fn delete(
    State(api): State<Api>,
    PathParams(names): PathParams<EntryPath>,
    QueryParams(query): QueryParams<SeenQuery>,
    condition: Condition,
) -> Result<Response, Problem> {
    let is_conditional = condition != Condition::Always;
    let action = match condition {
        Condition::Always => WriteAction::DeleteKept,
        Condition::Present => WriteAction::Delete,
        Condition::Versions(versions) => WriteAction::DeleteIf { versions },
        Condition::Absent => {
            return Err(Problem::bad_request(
                "If-None-Match is not supported for DELETE",
            ));
        }
    };
    let wait = Wait::new(&api, query.seen_by, query.timeout)?;
    super::readiness::require(&api.db, &names.network, Some(&names.table)).await?;
    let deleted = writes::perform(&api.db, new_write(&names, action), Lifetime::default()).await;
    deleted.map_err(|error| write_problem(error, is_conditional))?;
    let keys = [names.key];
    let seen = wait.until_seen((&names.network, &names.table), &keys);
    Ok(match seen.await? {
        None => StatusCode::NO_CONTENT.into_response(),
        seen_by => Json(Deleted {
            deleted: 1,
            seen_by,
        })
        .into_response(),
    })
}

/// Converts the error of a conditional or unconditional write.
fn write_problem(problem: Problem, is_conditional: bool) -> Problem {
    if is_conditional {
        return problem.conditional();
    }
    problem
}

fn new_write(names: &EntryPath, action: WriteAction) -> Write {
    Write {
        network: names.network.clone(),
        table: names.table.clone(),
        key: names.key.clone(),
        action,
    }
}

/// Reads the value from a raw or JSON body.
async fn read_value(request: Request, is_raw: bool) -> Result<Bytes, Problem> {
    let media_type = media_type(request.headers());
    let is_json = !is_raw && media_type == "application/json";
    if !is_json && !is_raw && media_type != RAW {
        return Err(Problem::media_type(format!(
            "the body must be application/json or {RAW}"
        )));
    }
    let body = body(request).await;
    if is_json {
        return parse::<NewValue>(&body).map(|body| body.value.0);
    }
    Ok(body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raw_value_is_sent_if_its_media_type_is_accepted_by_name() {
        for (accept, is_raw) in [
            ("application/octet-stream", true),
            ("text/plain, application/octet-stream;q=0.5", true),
            ("*/*", false),
            ("application/json", false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(ACCEPT, HeaderValue::from_static(accept));
            assert_eq!(accepts_raw(&headers), is_raw, "{accept}");
        }
    }
}
