//! Endpoint that lists the entries of a table in pages.
//!
//! Tables are not ordered by key. Each page therefore walks the whole table, keeping only the keys of one page, and
//! then reads the values of these keys. The cursor is the last key of a page, and the next page starts after it. So
//! concurrent creates and deletes never make a page skip or repeat an entry that exists throughout.

use std::cell::RefCell;
use std::collections::BinaryHeap;

use axum::extract::State;
use networkdb::Key;
use networkdb::internal::engine::{MergedTable, RecordRef};
use serde::{Deserialize, Deserializer, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::entries::Entry;
use super::extract::{PathParams, QueryParams, TablePath};
use super::{Api, Json, networks, run_blocking};
use crate::client::Call;
use crate::http::Problem;

/// Default number of entries in a page.
const LIMIT: u16 = 100;
/// Largest number of entries in a page.
const LIMIT_MAX: u16 = 1_000;
/// Largest number of characters in a prefix.
const PREFIX_MAX: usize = 255;
/// Total size of values after which a page ends early.
const VALUE_BYTES_MAX: usize = 4 << 20;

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
        Call::get(&["networks", network, "tables", table, "entries"]).with_query("limit", limit)
    }
}

/// Key after which a page starts; hexadecimal in the query.
#[derive(Debug)]
struct Cursor(Vec<u8>);

impl<'de> Deserialize<'de> for Cursor {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let is_lowercase = !text.bytes().any(|it| it.is_ascii_uppercase());
        let bytes = hex::decode(text).ok().filter(|_| is_lowercase);
        let bytes = bytes.filter(|bytes| (1..=255).contains(&bytes.len()));
        let no_cursor =
            || serde::de::Error::custom("invalid cursor: use `next` of the previous page");
        bytes.map(Self).ok_or_else(no_cursor)
    }
}

/// Returns the cursor for the page after a key.
fn cursor(key: &str) -> String {
    hex::encode(key)
}

/// Collects the keys of one page: the smallest keys that start with a prefix and sort after a given key.
#[derive(Debug)]
struct FirstKeys<'a> {
    after: Option<&'a [u8]>,
    prefix: &'a str,
    limit: usize,
    keys: BinaryHeap<Box<str>>,
}

impl FirstKeys<'_> {
    /// Returns true if a key belongs to the page, as far as the keys so far show.
    fn wants(&self, key: &str) -> bool {
        let is_after = self.after.is_none_or(|after| key.as_bytes() > after);
        let last = self.keys.peek().filter(|_| self.keys.len() >= self.limit);
        is_after && key.starts_with(self.prefix) && last.is_none_or(|last| key < &**last)
    }

    fn offer(&mut self, key: &str) {
        if !self.wants(key) {
            return;
        }
        if self.keys.len() >= self.limit {
            self.keys.pop();
        }
        self.keys.push(key.into());
    }
}

impl PageQuery {
    /// Returns the value of a record if the page lists such records.
    fn value_of<'a>(&self, record: &'a RecordRef<'_>) -> Option<&'a [u8]> {
        match self.hidden.unwrap_or(false) {
            true => record.hidden_value(),
            false => record.value(),
        }
    }
}

fn page(table: &MergedTable<'_>, query: &PageQuery) -> Page {
    let limit = usize::from(query.limit.unwrap_or(LIMIT));
    let first = RefCell::new(FirstKeys {
        after: query.cursor.as_ref().map(|cursor| &cursor.0[..]),
        prefix: query.prefix.as_deref().unwrap_or_default(),
        // Collect one extra key to find out whether there is a next page.
        limit: limit + 1,
        keys: BinaryHeap::new(),
    });
    table.walk(
        |key| first.borrow().wants(key),
        |_, record| {
            if query.value_of(record).is_some() {
                first.borrow_mut().offer(record.key());
            }
        },
    );
    let mut keys = first.into_inner().keys.into_sorted_vec();
    let mut has_more = keys.len() > limit;
    keys.truncate(limit);
    let mut entries = Vec::new();
    let mut bytes = 0;
    let mut last = None;
    for name in &keys {
        if bytes >= VALUE_BYTES_MAX {
            has_more = true;
            break;
        }
        last = Some(name);
        let entry = table.inspect(name, |twin, record| {
            let key = Key::new(name).expect("copied from a valid key");
            let value = query.value_of(record)?.to_vec().into();
            Some(Entry::new(key, value, &record.version(), twin.is_lasting()))
        });
        // Skip an entry that was deleted since the walk.
        if let Some(entry) = entry.flatten() {
            bytes += entry.value.0.len();
            entries.push(entry);
        }
    }
    let next = last.filter(|_| has_more).map(|key| cursor(key));
    Page { entries, next }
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
) -> Result<Json<Page>, Problem> {
    if !(1..=LIMIT_MAX).contains(&query.limit.unwrap_or(LIMIT)) {
        return Err(Problem::bad_request(format!(
            "limit must be 1 to {LIMIT_MAX}"
        )));
    }
    if query
        .prefix
        .as_ref()
        .is_some_and(|it| it.chars().count() > PREFIX_MAX)
    {
        return Err(Problem::bad_request(format!(
            "prefix is longer than {PREFIX_MAX} characters"
        )));
    }
    let tables = networks::tables_in(&api.db, &names.network)?;
    let page = run_blocking(move || page(&tables.merged(&names.table), &query)).await;
    Ok(Json(page))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_keys_after_the_cursor_are_kept() {
        let mut first = FirstKeys {
            after: Some(b"b"),
            prefix: "",
            limit: 2,
            keys: BinaryHeap::new(),
        };
        for key in ["e", "a", "d", "b", "c", "f"] {
            first.offer(key);
            assert!(first.keys.len() <= 2);
        }
        assert_eq!(first.keys.into_sorted_vec(), ["c".into(), "d".into()]);
    }

    #[test]
    fn cursor_round_trips() {
        let read = |text: &str| {
            let value = serde_json::Value::from(text);
            serde_json::from_value::<Cursor>(value).ok().map(|it| it.0)
        };
        assert_eq!(read(&cursor("é/x")), Some("é/x".into()));
        for text in ["", "0", "0g", "+1", "AA", &"00".repeat(256)] {
            assert_eq!(read(text), None, "{text}");
        }
    }
}
