//! Decodes text as editors save it: UTF-8 with or without a byte order mark, or UTF-16 with one, with any line ends.

use std::char::REPLACEMENT_CHARACTER;
use std::io::{self, ErrorKind};

const ZERO_BYTES: &str = "it contains zero bytes, so it is UTF-32, UTF-16 without a byte order mark, or damaged; save it as UTF-8";

/// Returns the text without its byte order mark, with a line feed for each line end. An error names the first invalid
/// line, or the encodings that are not supported.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let (text, has_errors) = to_text(bytes);
    let text = refuse_zeros(text)?;
    if !has_errors {
        return Ok(text);
    }
    let valid = text.split(REPLACEMENT_CHARACTER).next().unwrap_or_default();
    let line = valid.matches('\n').count() + 1;
    let reason = format!("line {line} is not valid Unicode; save the file as UTF-8");
    Err(io::Error::new(ErrorKind::InvalidData, reason))
}

/// Decodes like [`decode`], but replaces invalid bytes. Use it for formats whose values are ASCII, where a replacement
/// can only affect comments.
pub fn decode_lossy(bytes: &[u8]) -> io::Result<String> {
    refuse_zeros(decode_unchecked(bytes))
}

/// Decodes like [`decode_lossy`], but keeps zero bytes. Use it for formats whose readers must skip every invalid line.
#[must_use]
pub fn decode_unchecked(bytes: &[u8]) -> String {
    to_text(bytes).0
}

/// Returns the text, and true if it has replacements for invalid bytes.
fn to_text(bytes: &[u8]) -> (String, bool) {
    // A byte order mark overrides the encoding, and is removed.
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(bytes);
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    // Files that `cat` has joined have further marks.
    (text.replace("\n\u{feff}", "\n"), has_errors)
}

/// Refuses a text with a zero. The unsupported encodings decode without an error, but with zeros next to each ASCII
/// character.
fn refuse_zeros(text: String) -> io::Result<String> {
    match text.contains('\0') {
        true => Err(io::Error::new(ErrorKind::InvalidData, ZERO_BYTES)),
        false => Ok(text),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TEXT: &str = "[!-~][ -~\né€🦀]{0,40}";

    fn utf16(text: &str) -> [Vec<u8>; 2] {
        [u16::to_le_bytes, u16::to_be_bytes].map(|it| text.encode_utf16().flat_map(it).collect())
    }

    fn utf32(text: &str) -> [Vec<u8>; 2] {
        let units = || text.chars().map(u32::from);
        [u32::to_le_bytes, u32::to_be_bytes].map(|it| units().flat_map(it).collect())
    }

    proptest! {
        #[test]
        fn every_supported_way_to_save_a_text_gives_that_text(text in TEXT) {
            for end in ["\n", "\r\n", "\r"] {
                let plain = text.replace('\n', end);
                let marked = format!("\u{feff}{plain}");
                for bytes in utf16(&marked).into_iter().chain([plain, marked].map(String::into_bytes)) {
                    prop_assert_eq!(&decode(&bytes).unwrap(), &text);
                }
            }
        }

        #[test]
        fn other_encodings_are_refused_with_their_names(text in TEXT) {
            for bytes in [utf16(&text), utf32(&text), utf32(&format!("\u{feff}{text}"))].concat() {
                prop_assert_eq!(decode(&bytes).unwrap_err().to_string(), ZERO_BYTES);
                prop_assert_eq!(decode_lossy(&bytes).unwrap_err().to_string(), ZERO_BYTES);
            }
        }

        #[test]
        fn decoders_agree_on_any_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..20)) {
            let all = decode_unchecked(&bytes);
            let is_suspect = all.contains([REPLACEMENT_CHARACTER, '\0']);
            prop_assert!(decode(&bytes).map_or(is_suspect, |text| text == all));
            prop_assert!(decode_lossy(&bytes).map_or(all.contains('\0'), |text| text == all));
        }
    }

    #[test]
    fn joined_files_lose_each_mark() {
        let joined = "\u{feff}a\r\n\u{feff}b\r\n";
        for bytes in utf16(joined).into_iter().chain([joined.into()]) {
            assert_eq!(decode(&bytes).unwrap(), "a\nb\n");
        }
    }

    #[test]
    fn error_names_the_line() {
        for bytes in [&b"a\r\nb\rcaf\xe9"[..], b"\xff\xfe\n\0\n\0a"] {
            let error = decode(bytes).unwrap_err().to_string();
            assert!(error.starts_with("line 3 "), "{error}");
        }
    }
}
