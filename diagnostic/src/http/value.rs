//! Base64 encoding of values, standard alphabet with padding, compatible with Go's decoder.
//!
//! Line breaks are skipped, unused bits of the last symbol are ignored, and the offset in an error is the one that Docker's
//! server reports.

use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::GeneralPurposeConfig;

const CONFIG: GeneralPurposeConfig =
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true);

#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
static ENGINE: LazyLock<base64::engine::Simd> =
    LazyLock::new(|| base64::engine::Simd::standard(CONFIG));
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
static ENGINE: LazyLock<base64::engine::GeneralPurpose> =
    LazyLock::new(|| base64::engine::GeneralPurpose::new(&base64::alphabet::STANDARD, CONFIG));

/// Symbols of a complete group.
const GROUP: usize = 4;

/// A text is not valid base64.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("illegal base64 data at input byte {offset}")]
pub(crate) struct Base64Error {
    /// Offset of the first invalid byte, or of the start of an incomplete last group.
    offset: usize,
}

/// Encodes a value.
pub(crate) fn encode(value: &[u8]) -> String {
    ENGINE.encode(value)
}

/// Appends a value as a string of JSON. Base64 needs no escapes.
pub(crate) fn push_quoted(value: &[u8], json: &mut Vec<u8>) {
    let start = json.len() + 1;
    json.resize(start + value.len().div_ceil(3) * GROUP + 1, b'"');
    let written = ENGINE.encode_slice(value, &mut json[start..]);
    written.expect("there is room");
}

/// Decodes a value.
pub(crate) fn decode(text: &[u8]) -> Result<Vec<u8>, Base64Error> {
    ENGINE.decode(text).or_else(|_| {
        check(text)?;
        let symbols = Vec::from_iter(text.iter().copied().filter(|it| !is_line_break(*it)));
        Ok(ENGINE.decode(symbols).expect("the text is checked"))
    })
}

/// Finds the first error in a text, as Go does.
fn check(text: &[u8]) -> Result<(), Base64Error> {
    let mut filled = 0;
    for (offset, &byte) in text.iter().enumerate() {
        match byte {
            b'=' => return check_padding(text, offset, filled),
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'+' | b'/' => filled = (filled + 1) % GROUP,
            _ if is_line_break(byte) => {}
            _ => return Err(Base64Error { offset }),
        }
    }
    if filled == 0 {
        return Ok(());
    }
    // Counted from the end, so that line breaks inside the last group shift the offset, as in Go.
    let offset = text.len() - filled;
    Err(Base64Error { offset })
}

/// Validates the text from the first `=` to the end; `filled` symbols of the group precede it.
fn check_padding(text: &[u8], first: usize, filled: usize) -> Result<(), Base64Error> {
    if filled < 2 {
        return Err(Base64Error { offset: first });
    }
    let mut last = first;
    if filled == 2 {
        last = match next_symbol(text, first + 1) {
            Some(second) if text[second] == b'=' => second,
            Some(other) => return Err(Base64Error { offset: other - 1 }),
            None => return Err(Base64Error { offset: text.len() }),
        };
    }
    match next_symbol(text, last + 1) {
        Some(offset) => Err(Base64Error { offset }),
        None => Ok(()),
    }
}

/// Returns the offset of the first byte at or after `from` that is not a line break.
fn next_symbol(text: &[u8], from: usize) -> Option<usize> {
    (from..text.len()).find(|&offset| !is_line_break(text[offset]))
}

fn is_line_break(byte: u8) -> bool {
    matches!(byte, b'\r' | b'\n')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn offset(text: &str) -> usize {
        decode(text.as_bytes()).unwrap_err().offset
    }

    #[test]
    fn padded_text_is_decoded() {
        for (text, value) in [
            ("", ""),
            ("aGVsbG8=", "hello"),
            ("aGk=", "hi"),
            ("aA==", "h"),
        ] {
            assert_eq!(decode(text.as_bytes()).unwrap(), value.as_bytes());
        }
    }

    #[test]
    fn line_breaks_and_unused_bits_are_ignored() {
        assert_eq!(decode(b"\naG\r\nk=\n\n").unwrap(), b"hi");
        assert_eq!(decode(b"aA=\n=\r").unwrap(), b"h");
        assert_eq!(decode(b"aB==").unwrap(), b"h");
    }

    #[test]
    fn incomplete_group_is_reported_at_its_start() {
        assert_eq!(offset("v"), 0);
        assert_eq!(offset("aGk"), 0);
        assert_eq!(offset("aGVsbG8"), 4);
        assert_eq!(offset("aGVsb\n"), 5);
    }

    #[test]
    fn bad_byte_is_reported_at_its_offset() {
        assert_eq!(offset("!AAA"), 0);
        assert_eq!(offset("AAAAA-AA"), 5);
        assert_eq!(offset("AA A"), 2);
        assert_eq!(offset("AAAA\u{e9}"), 4);
    }

    #[test]
    fn wrong_padding_is_reported_at_the_offset_of_go() {
        assert_eq!(offset("="), 0);
        assert_eq!(offset("AAAA="), 4);
        assert_eq!(offset("A==="), 1);
        assert_eq!(offset("AA="), 3);
        assert_eq!(offset("AA=A"), 2);
        assert_eq!(offset("AA=\nA"), 3);
        assert_eq!(offset("AAA=A"), 4);
        assert_eq!(offset("AA==\nAAAA"), 5);
    }

    proptest! {
        #[test]
        fn encoded_value_round_trips(value: Vec<u8>) {
            prop_assert_eq!(decode(encode(&value).as_bytes()).unwrap(), value);
        }

        #[test]
        fn any_bytes_are_decoded_or_refused_within_the_text(text: Vec<u8>) {
            if let Err(error) = decode(&text) {
                prop_assert!(error.offset <= text.len());
            }
        }

        #[test]
        fn any_symbols_are_decoded_or_refused(text in "[A-D=\r\n]{0,12}") {
            let expected = base64::prelude::BASE64_STANDARD.decode(text.replace(['\r', '\n'], "")).is_ok();
            prop_assert!(!expected || decode(text.as_bytes()).is_ok());
        }
    }
}
