//! Sizes, durations and other values as people type them. Flags and the config file share these parsers.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use diagnostic::api::parse_duration;
use serde::de::{self, DeserializeOwned, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

/// Longest duration, chosen so that no clock overflows.
const TIME_MAX: Duration = Duration::from_secs(u32::MAX as u64);

/// A duration: a number of seconds, or numbers with units, such as `1m30s`. JSON shows it in seconds.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct TimeSpan(pub Duration);

impl FromStr for TimeSpan {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        parse_duration(text, TIME_MAX).map(Self)
    }
}

impl Serialize for TimeSpan {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0.subsec_nanos() {
            0 => serializer.serialize_u64(self.0.as_secs()),
            _ => serializer.serialize_f64(self.0.as_secs_f64()),
        }
    }
}

impl<'de> Deserialize<'de> for TimeSpan {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        like_flag(deserializer, "seconds, or a time such as \"1m30s\"")
    }
}

/// Parses a number of bytes with an optional unit. As in Docker, `m`, `MB` and `MiB` all mean 2^20.
pub(crate) fn size(text: &str) -> Option<u64> {
    let text = text.trim().trim_start_matches('+').to_ascii_lowercase();
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let shift = match text.as_bytes()[number.len()..] {
        [] | [b'b'] => 0,
        [unit] | [unit, b'b' | b'i'] | [unit, b'i', b'b'] => {
            10 + 10 * b"kmgt".iter().position(|it| *it == unit)?
        }
        _ => return None,
    };
    let number = Some(number.trim_end()).filter(|number| is_decimal(number))?;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = [whole, fraction].concat().parse().ok()?;
    let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    u64::try_from(digits.checked_mul(1 << shift)? / divisor).ok()
}

/// Reads a number or a string of the config file with the parser of its flag.
pub(crate) fn like_flag<'de, D: Deserializer<'de>, T: FromStr<Err: fmt::Display>>(
    deserializer: D,
    expected: &'static str,
) -> Result<T, D::Error> {
    let text = deserializer.deserialize_any(NumberOrText(expected))?;
    text.parse().map_err(de::Error::custom)
}

/// Reads a number, a switch or a keyword, even if it is quoted or has another case. An error describes the value as it
/// was written.
pub fn lenient<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    deserializer: D,
) -> Result<T, D::Error> {
    let value = Value::deserialize(deserializer)?;
    T::deserialize(&value).or_else(|error| {
        let mut others = spellings(&value).into_iter();
        others
            .find_map(|it| T::deserialize(&it).ok())
            .ok_or_else(|| de::Error::custom(error))
    })
}

/// Returns other JSON values that mean the same as `value`.
fn spellings(value: &Value) -> Vec<Value> {
    let text = value
        .as_str()
        .map_or_else(|| value.to_string(), |it| it.trim().to_ascii_lowercase());
    match text.as_str() {
        "true" | "yes" | "on" => vec![true.into(), "on".into()],
        "false" | "no" | "off" => vec![false.into(), "off".into()],
        text => {
            let number = text.strip_suffix(".0").unwrap_or(text).parse::<u64>();
            vec![number.map_or_else(|_| text.into(), Value::from)]
        }
    }
}

/// Returns true for digits with at most one point between them.
fn is_decimal(text: &str) -> bool {
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|it| it.is_ascii_digit());
    text.splitn(2, '.').all(is_digits)
}

/// A visitor that accepts a number or a string. The field describes the expected input for errors.
struct NumberOrText(&'static str);

impl Visitor<'_> for NumberOrText {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }

    fn visit_u64<E>(self, number: u64) -> Result<String, E> {
        Ok(number.to_string())
    }

    fn visit_f64<E>(self, number: f64) -> Result<String, E> {
        Ok(number.to_string())
    }

    fn visit_str<E>(self, text: &str) -> Result<String, E> {
        Ok(text.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_the_units_of_docker() {
        for text in [
            "512m",
            "512M",
            "512MB",
            "512MiB",
            "512Mi",
            " 512 mb",
            "0.5G",
            "536870912b",
        ] {
            assert_eq!(size(text), Some(512 << 20), "{text}");
        }
        assert_eq!(size("1.5G"), Some(3 << 29));
        assert_eq!(size("2t"), Some(2 << 40));
        assert_eq!(size("18446744073709551615"), Some(u64::MAX));
        for text in [
            "",
            "M",
            "1MM",
            "1ib",
            "-1G",
            "1,5G",
            "1.2.3",
            "1e3",
            "1X",
            "16777216T",
            "1é",
        ] {
            assert_eq!(size(text), None, "{text}");
        }
    }

    #[test]
    fn durations_are_seconds_or_have_units() {
        let millis = |text: &str| Some(text.parse::<TimeSpan>().ok()?.0.as_millis());
        for text in [
            "90",
            "90s",
            "1m30s",
            "1m 30s",
            "1.5m",
            "1M30S",
            "90 seconds",
            "90000ms",
        ] {
            assert_eq!(millis(text), Some(90_000), "{text}");
        }
        assert_eq!([millis("0"), millis("0.5")], [Some(0), Some(500)]);
        for text in ["", "s", "-1", "1,5", "1m30", "1:30", "30x", "4294967296"] {
            assert_eq!(millis(text), None, "{text}");
        }
    }

    #[test]
    fn config_file_has_numbers_or_strings_and_shows_seconds() {
        let shown = |text| serde_json::to_string(&serde_json::from_str::<TimeSpan>(text).ok());
        for (text, expected) in [
            ("60", "60"),
            ("\"1m\"", "60"),
            ("0.5", "0.5"),
            ("-1", "null"),
        ] {
            assert_eq!(shown(text).unwrap(), expected);
        }
    }
}
