//! A typed request to `/v1/`.

use bytes::Bytes;
use hyper::Method;
use hyper::header::{HeaderMap, HeaderValue, IF_MATCH, IF_NONE_MATCH};
use networkdb::VersionTag;
use percent_encoding::utf8_percent_encode;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::ClientError;
use crate::http::percent::UNRESERVED;
use crate::http::{Problem, etag};

type Parser<T> = fn(&[u8]) -> serde_json::Result<T>;

/// A request to `/v1/`, and the type of its response.
#[derive(Clone, Debug)]
pub struct Call<T> {
    pub(super) method: Method,
    pub(super) target: String,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
    /// The parser for a large response. It is compiled in this crate, for speed.
    parser: Option<Parser<T>>,
}

impl<T> Call<T> {
    /// Creates a GET request for the path `/v1/` with the given segments, which are escaped.
    #[must_use]
    pub fn get(segments: &[&str]) -> Self {
        Self::new(Method::GET, segments)
    }

    /// Creates a request for the path `/v1/` with the given segments, which are escaped.
    #[must_use]
    pub fn new(method: Method, segments: &[&str]) -> Self {
        let mut target = "/v1".to_owned();
        for segment in segments {
            // Escape the names `.` and `..`, because they would otherwise be treated as relative path segments.
            let escaped = match *segment {
                "." | ".." => segment.replace('.', "%2E"),
                segment => utf8_percent_encode(segment, UNRESERVED).to_string(),
            };
            target = target + "/" + &escaped;
        }
        Self {
            method,
            target,
            headers: HeaderMap::new(),
            body: Bytes::new(),
            parser: None,
        }
    }

    /// Adds a query parameter.
    #[must_use]
    pub fn with_query(mut self, name: &str, value: impl ToString) -> Self {
        let separator = if self.target.contains('?') { '&' } else { '?' };
        let value = value.to_string();
        let value = utf8_percent_encode(&value, UNRESERVED);
        self.target += &format!("{separator}{name}={value}");
        self
    }

    /// Adds a query parameter if there is a value.
    #[must_use]
    pub fn with_optional(self, name: &str, value: Option<impl ToString>) -> Self {
        match value {
            Some(value) => self.with_query(name, value),
            None => self,
        }
    }

    /// Makes a write fail unless the entry has this version. `None` stands for no entry.
    #[must_use]
    pub fn if_version(mut self, version: Option<VersionTag>) -> Self {
        match version {
            Some(version) => self.headers.insert(IF_MATCH, etag(version)),
            None => (self.headers).insert(IF_NONE_MATCH, HeaderValue::from_static("*")),
        };
        self
    }

    /// Adds a JSON body.
    #[must_use]
    pub fn with_body(self, body: &impl Serialize) -> Self {
        let body = serde_json::to_vec(body).expect("requests are JSON").into();
        Self { body, ..self }
    }

    /// Returns the method.
    #[must_use]
    pub fn method(&self) -> &Method {
        &self.method
    }

    /// Returns the path with the query.
    #[must_use]
    pub fn target(&self) -> &str {
        &self.target
    }

    /// Returns the JSON body; empty if there is none.
    #[must_use]
    pub fn body(&self) -> &Bytes {
        &self.body
    }
}

impl<T: DeserializeOwned> Call<T> {
    pub(crate) fn with_parser(mut self, parser: Parser<T>) -> Self {
        self.parser = Some(parser);
        self
    }

    /// Parses a response, given by status and body.
    pub fn parse(&self, status: u16, body: &[u8]) -> Result<T, ClientError> {
        if !(200..300).contains(&status) {
            let problem = Problem::parse(status, body);
            return Err(ClientError::Refused(problem.into()));
        }
        // Parse an empty body as `null`, which deserializes to the type `()`.
        let body = if body.is_empty() { &b"null"[..] } else { body };
        let parse = self.parser.unwrap_or(|it| serde_json::from_slice(it));
        parse(body).map_err(|reason| ClientError::Unexpected {
            target: self.target.clone(),
            reason: match body.starts_with(b"not implemented\n") {
                true => serde::de::Error::custom(
                    "this is the diagnostic server of Docker, not a networkdb agent",
                ),
                false => reason,
            },
        })
    }
}
