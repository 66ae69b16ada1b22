//! The parts of requests and responses that the server, the client and both APIs share.

use axum::http::HeaderValue;
use networkdb::VersionTag;

pub(crate) mod endless;
mod outcome;
pub(crate) mod percent;
mod problem;
pub(crate) mod shutdown;
pub(crate) mod upload;
pub(crate) mod value;
pub(crate) mod web;

pub(crate) use outcome::{Outcome, Refused};
pub use problem::Problem;

/// Returns the entity tag of a version.
pub(crate) fn etag(version: VersionTag) -> HeaderValue {
    HeaderValue::from_str(&format!("\"{version}\"")).expect("quotes and hex digits")
}
