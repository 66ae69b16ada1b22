//! Writes entries as JSON straight from their records, without a copy of a key or a value.

use std::time::Duration;

use axum::http::HeaderValue;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use networkdb::TableName;
use networkdb::internal::engine::{RecordRef, Store};
use serde::Serialize;

use crate::http::value;

/// Returns a time to live in seconds, in whole milliseconds. So a write accepts it again.
pub(super) fn seconds(ttl: Duration) -> f64 {
    (ttl.as_secs_f64() * 1_000.0).round().max(1.0) / 1_000.0
}

/// The text of a JSON response.
#[derive(Debug)]
pub(super) struct Answer(Vec<u8>);

impl Answer {
    pub(super) fn new() -> Self {
        Self(Vec::with_capacity(1_000))
    }

    /// Appends JSON text.
    pub(super) fn push(&mut self, text: &str) {
        self.0.extend_from_slice(text.as_bytes());
    }

    /// Appends JSON text, and then a value.
    pub(super) fn push_after(&mut self, text: &str, value: impl Serialize) {
        self.push(text);
        serde_json::to_writer(&mut self.0, &value).expect("texts and numbers are JSON");
    }

    /// Appends a record with its value, in the form of an [`Entry`](super::Entry).
    pub(super) fn push_entry(
        &mut self,
        store: &Store,
        twin: &TableName,
        record: &RecordRef<'_>,
        value: &[u8],
    ) {
        let (version, lifespan) = (record.version(), record.lifespan(twin));
        self.push_after(r#"{"key":"#, record.key());
        self.push(r#","value":"#);
        value::push_quoted(value, &mut self.0);
        self.push_after(r#","owner":"#, version.owner.as_str());
        self.push_after(r#","time":"#, version.time.0);
        self.push(r#","version":""#);
        let mut tag = [0; 32];
        hex::encode_to_slice(version.tag().0.to_be_bytes(), &mut tag).expect("two digits a byte");
        self.0.extend_from_slice(&tag);
        self.push_after(r#"","is_lasting":"#, lifespan.is_lasting());
        if let Some(ttl) = store.time_left(lifespan) {
            self.push_after(r#","ttl":"#, seconds(ttl));
        }
        self.push("}");
    }
}

impl IntoResponse for Answer {
    fn into_response(self) -> Response {
        let mut response = Response::new(self.0.into());
        let json = HeaderValue::from_static("application/json");
        response.headers_mut().insert(CONTENT_TYPE, json);
        response
    }
}
