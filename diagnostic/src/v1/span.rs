//! Durations in requests. They have the same forms as in flags.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Deserializer};
use serde_json::Value;
use utoipa::openapi::RefOr;
use utoipa::openapi::schema::{AnyOfBuilder, ObjectBuilder, Schema, Type};
use utoipa::{PartialSchema, ToSchema};

/// Longest text of a [`Span`]. `humantime` panics if a sum is just too large, which takes a longer text.
const TEXT_BYTES_MAX: usize = 24;

/// A duration from a millisecond to `SECONDS_MAX`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Span<const SECONDS_MAX: u64>(pub(super) Duration);

/// A time to live. Gossip carries at most ten years.
pub type Ttl = Span<{ 10 * 365 * 24 * 3_600 }>;

/// The timeout of a wait for other nodes. It ends before clients and proxies give up, which many do after a minute.
pub type Timeout = Span<50>;

impl<const SECONDS_MAX: u64> Span<SECONDS_MAX> {
    /// The longest duration.
    pub const MAX: Duration = Duration::from_secs(SECONDS_MAX);
}

/// Parses a number of seconds, or numbers with units, such as `1m30s`.
pub fn parse_duration(text: &str, limit: Duration) -> Result<Duration, String> {
    if text.trim().len() > TEXT_BYTES_MAX {
        return Err(format!("a time has at most {TEXT_BYTES_MAX} characters"));
    }
    // Use lower case, because humantime reads `1M` as a month.
    let mut text = text.trim().trim_start_matches('+').to_ascii_lowercase();
    if text.bytes().all(|it| it.is_ascii_digit() || it == b'.') {
        text.push('s');
    }
    match humantime::parse_duration(&text) {
        Ok(time) if time <= limit => Ok(time),
        Ok(_) => Err(format!("the limit is {} seconds", limit.as_secs())),
        Err(_) => Err("expected seconds, or a time such as 30s, 1m30s or 2h".to_owned()),
    }
}

impl<const SECONDS_MAX: u64> FromStr for Span<SECONDS_MAX> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match parse_duration(text, Self::MAX)? {
            time if time.as_millis() == 0 => Err("the shortest time is 1ms".to_owned()),
            time => Ok(Self(time)),
        }
    }
}

impl<const SECONDS_MAX: u64> fmt::Display for Span<SECONDS_MAX> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}ms", self.0.as_millis())
    }
}

impl<'de, const SECONDS_MAX: u64> Deserialize<'de> for Span<SECONDS_MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = Value::deserialize(deserializer)?;
        let parsed = match value.as_f64() {
            // A computed number of seconds can have more digits than a duration.
            Some(seconds) => format!("{seconds:.3}").parse(),
            None => value.as_str().unwrap_or_default().parse(),
        };
        parsed.map_err(serde::de::Error::custom)
    }
}

impl<const SECONDS_MAX: u64> PartialSchema for Span<SECONDS_MAX> {
    fn schema() -> RefOr<Schema> {
        let seconds = ObjectBuilder::new()
            .schema_type(Type::Number)
            .description(Some("Seconds."))
            .minimum(Some(0.001))
            .maximum(Some(SECONDS_MAX));
        let text = ObjectBuilder::new()
            .schema_type(Type::String)
            .description(Some("A time with units, such as `500ms` or `1m30s`."));
        let either = AnyOfBuilder::new().item(seconds).item(text);
        RefOr::T(Schema::AnyOf(either.build()))
    }
}

impl<const SECONDS_MAX: u64> ToSchema for Span<SECONDS_MAX> {}
