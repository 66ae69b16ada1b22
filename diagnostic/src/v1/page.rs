//! Endpoint that lists the entries of a table in pages.
//!
//! The cursor is the last key of a page, and the next page starts after it. So concurrent creates and deletes never make
//! a page skip or repeat an entry that exists throughout.

use std::ops::Bound;

use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use networkdb::Key;
use networkdb::internal::Node;
use networkdb::internal::engine::{KeyRange, MergedTable, RecordRef};
use serde::{Deserialize, Deserializer, Serialize};
use tokio::task::yield_now;
use utoipa::{IntoParams, ToSchema};

use super::answer::Answer;
use super::entries::Entry;
use super::extract::{PathParams, QueryParams, TablePath, check_prefix};
use super::{Api, Json, networks};
use crate::client::Call;
use crate::http::Problem;

/// Default number of entries in a page.
const LIMIT: u16 = 100;
/// Largest number of entries in a page.
const LIMIT_MAX: u16 = 1_000;
/// Total size of values after which a page ends early.
const VALUE_BYTES_MAX: usize = 4 << 20;
/// Number of keys that are read under one lock.
const KEYS_PER_STEP: usize = 32;

/// Selects a page of a table.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct PageQuery {
    /// Largest number of entries to return. A page with large values can be shorter.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<u16>,
    /// Start of the page: `next` of the previous page.
    #[param(value_type = Option<String>, min_length = 2, max_length = 510, pattern = "^([0-9a-f]{2}){1,255}$")]
    cursor: Option<Cursor>,
    /// Returns only keys with this prefix.
    #[param(max_length = 255)]
    prefix: Option<String>,
    /// Instead of `prefix`: returns only this key and later ones, compared by their bytes.
    from: Option<String>,
    /// Instead of `prefix`: returns only the keys before this one.
    to: Option<String>,
    /// `true` lists the entries that are hidden because their owner is down, instead of the visible ones.
    #[param(default = false)]
    hidden: Option<bool>,
}

/// A page of entries, sorted by key.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct Page {
    /// The entries.
    pub entries: Vec<Entry>,
    /// The cursor of the next page, or null on the last page.
    pub next: Option<String>,
}

impl Page {
    /// Requests the first page of a table, of at most 1,000 entries. Add `cursor` to the query for the next one.
    #[must_use]
    pub fn get(network: &str, table: &str, limit: u16) -> Call<Self> {
        Call::get(&["networks", network, "tables", table, "entries"])
            .with_query("limit", limit)
            .with_parser(|it| serde_json::from_slice(it))
    }
}

/// Key after which a page starts; hexadecimal in the query.
#[derive(Debug)]
struct Cursor(Key);

impl<'de> Deserialize<'de> for Cursor {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let is_lowercase = !text.bytes().any(|it| it.is_ascii_uppercase());
        let bytes = hex::decode(text).ok().filter(|_| is_lowercase);
        let key = bytes.and_then(|bytes| Key::new(String::from_utf8(bytes).ok()?).ok());
        let no_cursor =
            || serde::de::Error::custom("invalid cursor: use `next` of the previous page");
        key.map(Self).ok_or_else(no_cursor)
    }
}

/// Returns the cursor for the page after a key.
fn cursor(key: &str) -> String {
    hex::encode(key)
}

impl PageQuery {
    /// Returns the keys of this page and of the later ones.
    fn range(&self) -> Result<KeyRange, Problem> {
        let mut range = match (&self.prefix, self.from.as_deref(), self.to.as_deref()) {
            (Some(prefix), None, None) => KeyRange::prefix(check_prefix(prefix)?),
            (Some(_), ..) => {
                return Err(Problem::bad_request(
                    "prefix cannot be combined with from or to",
                ));
            }
            (None, from, to) => KeyRange::between(&(
                from.map_or(Bound::Unbounded, Bound::Included),
                to.map_or(Bound::Unbounded, Bound::Excluded),
            )),
        };
        if let Some(Cursor(after)) = &self.cursor {
            range.skip_through(after.as_str());
        }
        Ok(range)
    }

    /// Returns the value of a record if the page lists such records.
    fn value_of<'a>(&self, record: &'a RecordRef<'_>) -> Option<&'a [u8]> {
        match self.hidden.unwrap_or(false) {
            true => record.hidden_value(),
            false => record.value(),
        }
    }
}

/// Writes a [`Page`]. Lets other tasks run while it sorts the keys, or passes over entries that it does not list.
async fn page(db: &Node, table: &MergedTable<'_>, range: KeyRange, query: &PageQuery) -> Answer {
    let limit = usize::from(query.limit.unwrap_or(LIMIT));
    let (mut count, mut bytes, mut last, mut has_next) = (0, 0, String::new(), false);
    let (mut page, mut rest) = (Answer::new(), Some(range));
    page.push(r#"{"entries":["#);
    while let Some(range) = rest.filter(|_| !has_next) {
        while !table.sort_some() {
            yield_now().await;
        }
        // One more key shows whether there is a next page.
        let (keys, before) = (KEYS_PER_STEP.min(limit + 1), count);
        rest = table.step_through(range, keys, &mut |twin, record| {
            let Some(value) = query.value_of(record) else {
                return;
            };
            has_next = count == limit || bytes >= VALUE_BYTES_MAX;
            if !has_next {
                page.push(if count == 0 { "" } else { "," });
                page.push_entry(db.store(), twin, record, value);
                record.key().clone_into(&mut last);
                (count, bytes) = (count + 1, bytes + value.len());
            }
        });
        if count == before && rest.is_some() && !has_next {
            yield_now().await;
        }
    }
    page.push_after(r#"],"next":"#, has_next.then(|| cursor(&last)));
    page.push("}");
    page
}

/// Lists the entries of a table in pages, sorted by key.
#[utoipa::path(get, path = "/v1/networks/{network}/tables/{table}/entries", tag = "entries",
    operation_id = "listEntries", params(TablePath, PageQuery), responses(
    (status = 200, description = "The page.", body = Page), (status = 404, response = Problem),
))]
pub(crate) async fn list(
    State(api): State<Api>,
    PathParams(names): PathParams<TablePath>,
    QueryParams(query): QueryParams<PageQuery>,
) -> Result<Response, Problem> {
    if !(1..=LIMIT_MAX).contains(&query.limit.unwrap_or(LIMIT)) {
        return Err(Problem::bad_request(format!(
            "limit must be 1 to {LIMIT_MAX}"
        )));
    }
    let range = query.range()?;
    super::readiness::require(&api.db, &names.network, Some(&names.table)).await?;
    let tables = networks::tables_in(&api.db, &names.network)?;
    if query.hidden == Some(true) && !tables.has_hidden_owners() {
        let (entries, next) = (Vec::new(), None);
        return Ok(Json(Page { entries, next }).into_response());
    }
    let table = tables.merged(&names.table);
    Ok(page(&api.db, &table, range, &query).await.into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_round_trips() {
        let read = |text: &str| {
            let value = serde_json::Value::from(text);
            serde_json::from_value::<Cursor>(value).ok().map(|it| it.0)
        };
        assert_eq!(read(&cursor("é/x")), Key::new("é/x").ok());
        for text in ["", "0", "0g", "+1", "AA", "ff", &"00".repeat(256)] {
            assert_eq!(read(text), None, "{text}");
        }
    }
}
