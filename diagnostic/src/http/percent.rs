//! Percent escapes in paths, queries and forms. They are decoded as Go does.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC};

/// Characters to escape in a segment of a path and in a value of a query: all except the unreserved characters (RFC
/// 3986, 2.3).
pub const UNRESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Decodes `name=value`; without an equals sign, the part is a name. Returns `None` if the part is empty or invalid.
pub(crate) fn decode_part(part: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    // Go ignores parts with a semicolon, because some servers treat a semicolon as a separator.
    if part.is_empty() || part.contains(&b';') {
        return None;
    }
    let mut halves = part.splitn(2, |&byte| byte == b'=');
    let mut next = || unescape(halves.next().unwrap_or_default(), b' ');
    Some((next()?, next()?))
}

/// Decodes the percent escapes of a path. Returns `None` if an escape is invalid.
pub(crate) fn decode_path(path: &str) -> Option<Vec<u8>> {
    unescape(path.as_bytes(), b'+')
}

/// Decodes percent escapes, and replaces each `+` with the byte `plus`. Returns `None` if an escape is invalid.
fn unescape(text: &[u8], plus: u8) -> Option<Vec<u8>> {
    // Fast path for text without escapes: these searches are many times faster than the loop, and a body can have
    // megabytes.
    if !text.contains(&b'%') && !text.contains(&b'+') {
        return Some(text.to_vec());
    }
    let mut decoded = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((&byte, after)) = rest.split_first() {
        rest = after;
        match byte {
            b'%' => {
                let (digits, after) = rest.split_at_checked(2)?;
                let digit = |at: usize| char::from(digits[at]).to_digit(16);
                decoded.push(u8::try_from(digit(0)? << 4 | digit(1)?).ok()?);
                rest = after;
            }
            b'+' => decoded.push(plus),
            byte => decoded.push(byte),
        }
    }
    Some(decoded)
}
