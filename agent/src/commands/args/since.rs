//! The values of `--since` and `--until`, in the forms that `docker events` takes.
//!
//! The value names the time at which a list of events starts or ends. It is a duration before now (`1h30m`), a Unix time in
//! seconds (`1799020800.25`), or a date and time of RFC 3339. A *zone* is the offset from UTC at the end of such a
//! time. A time without one is local, so it becomes a Unix time only when the local offset at that date is known.

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Limit on the length of a duration. A Unix time with nanoseconds and a unit fits.
const DURATION_BYTES_MAX: usize = 21;

/// The start or the end of a list of events.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Since {
    /// Milliseconds before now. A negative number is in the future.
    Ago(i64),
    /// A Unix time in milliseconds.
    Unix(i64),
    /// A date and time without a zone, as if it were in UTC.
    Local(i64),
}

impl Since {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let parsed = unix(text).or_else(|| duration(text)).or_else(|| date(text));
        parsed.ok_or_else(|| {
            "expected a duration such as 1h30m, a time such as 2027-01-04 or 2027-01-04T03:00:00+01:00, or a Unix time".to_owned()
        })
    }

    /// Returns the Unix time in milliseconds. `offset` returns the seconds by which the local zone is ahead of UTC at a time.
    pub(crate) fn unix_ms(self, now_ms: i64, offset: impl Fn(i64) -> i32) -> u64 {
        let utc = |local: i64, at| local - i64::from(offset(at)) * 1_000;
        let time = match self {
            Self::Ago(ms) => now_ms.saturating_sub(ms),
            Self::Unix(ms) => ms,
            // The first result is close enough to select the right offset on a day on which that changes.
            Self::Local(ms) => utc(ms, utc(ms, ms)),
        };
        time.max(0).cast_unsigned()
    }
}

/// Parses a number of seconds without a sign, such as `1799020800.25`.
fn unix(text: &str) -> Option<Since> {
    let is_number = text.bytes().all(|it| it.is_ascii_digit() || it == b'.');
    let ms = millis(&format!("{text}s")).filter(|_| is_number);
    ms.map(Since::Unix)
}

/// Parses a duration with an optional sign, such as `1h30m` or `-1.5h`.
fn duration(text: &str) -> Option<Since> {
    let sign = if text.starts_with('-') { -1 } else { 1 };
    let ms = millis(text.strip_prefix(['+', '-']).unwrap_or(text))?;
    Some(Since::Ago(sign * ms))
}

/// Returns the milliseconds of a duration without a sign.
fn millis(text: &str) -> Option<i64> {
    // Docker also takes `.5s`, and the Greek letter in the place of the micro sign.
    let zero = if text.starts_with('.') { "0" } else { "" };
    let text = format!("{zero}{text}").replace('\u{3bc}', "\u{b5}");
    // For `humantime`, a mistyped `90M` would be 90 months. It also panics if a sum is just too large.
    if text.contains('M') || text.len() > DURATION_BYTES_MAX {
        return None;
    }
    let duration = humantime::parse_duration(&text).ok()?;
    duration.as_millis().try_into().ok()
}

/// Parses a time of RFC 3339. The zone, the seconds, the minutes or the whole time of day can be missing.
fn date(text: &str) -> Option<Since> {
    let (day, rest) = text.split_at_checked("2027-01-04".len())?;
    let (clock, zone) = rest.split_at(rest.find(['Z', '+', '-']).unwrap_or(rest.len()));
    let missing = "T00:00:00".get(clock.len()..).unwrap_or_default();
    let (zone, since): (_, fn(i64) -> Since) = match zone {
        "" => ("Z", Since::Local),
        zone => (zone, Since::Unix),
    };
    let time = OffsetDateTime::parse(&format!("{day}{clock}{missing}{zone}"), &Rfc3339).ok();
    let time = time.filter(|_| missing.len() % 3 == 0)?;
    let ms = time.unix_timestamp() * 1_000 + i64::from(time.millisecond());
    Some(since(ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2027-01-04T00:00:00Z.
    const DAY: u64 = 1_799_020_800_000;
    const HOUR: u64 = 3_600_000;

    #[test]
    fn each_form_of_docker_is_read() {
        for (text, expected) in [
            ("10m", DAY - 600_000),
            ("1h30m", DAY - 90 * 60_000),
            ("1.5h", DAY - 90 * 60_000),
            (".5s300ms", DAY - 800),
            ("2000µs", DAY - 2),
            ("2000\u{3bc}s", DAY - 2),
            ("-1h", DAY + HOUR),
            ("7d", DAY - 168 * HOUR),
            ("999999h", 0),
            ("0", 0),
            ("1799020800", DAY),
            ("1799020800.25", DAY + 250),
            ("2027-01-04", DAY - 2 * HOUR),
            ("2027-01-04Z", DAY),
            ("2027-01-04-00:30", DAY + HOUR / 2),
            ("2027-01-04T03", DAY + HOUR),
            ("2027-01-04T03:30", DAY + HOUR * 3 / 2),
            ("2027-01-04T03:00:01.999999999", DAY + HOUR + 1_999),
            ("2027-01-04T03Z", DAY + 3 * HOUR),
            ("2027-01-04T03:00:00+01:00", DAY + 2 * HOUR),
        ] {
            let since = Since::parse(text).unwrap();
            assert_eq!(
                since.unix_ms(DAY.cast_signed(), |_| 7_200),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn other_texts_are_refused() {
        let long = "9".repeat(40) + "h";
        let words =
            "yesterday . h 1x 1h30 -5 2027-13-01 2027-01-04T3 2027-01-04T 2027-01-04+1 2027-01-0é";
        let others = [
            "",
            "90M",
            "18446744073709551615s1000ms",
            &long,
            "2027-01-04+99:00",
            "2027-01-04+01:99",
        ];
        for text in words.split(' ').chain(others) {
            assert!(Since::parse(text).is_err(), "{text}");
        }
    }
}
