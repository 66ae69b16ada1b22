//! Makes names and texts from other nodes safe for file names and terminals.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use sha2::{Digest, Sha256};

/// Longest file name; the end of a longer one is replaced by a hash.
const FILE_BYTES_MAX: usize = 100;

/// The bytes that are percent-encoded in a file name.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'_').remove(b'-');

/// Returns a number of seconds as a person would say it.
pub fn span(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Returns the end of a sentence about a host that is down. It is empty if the duration is not known.
pub fn down_for(seconds: Option<u64>) -> String {
    seconds.map_or(String::new(), |it| format!(" (down for {})", span(it)))
}

/// Converts any name to a file name.
pub fn file(name: &str) -> String {
    let escaped = utf8_percent_encode(name, ESCAPED).to_string();
    if escaped.len() <= FILE_BYTES_MAX && !escaped.bytes().all(|byte| byte == b'.') {
        return escaped;
    }
    if escaped.len() <= FILE_BYTES_MAX {
        // Escape "", "." and "..", which are not valid file names.
        return format!("%{}", escaped.replace('.', "%2E"));
    }
    // The escaped name is ASCII, so it can be cut anywhere.
    let mut cut = escaped[..FILE_BYTES_MAX - 17].to_owned();
    cut.push('-');
    cut += &hex::encode(&Sha256::digest(name)[..8]);
    cut
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use base::quote::{one_line, shell_word};
    use libnetwork::fault::shown;

    use super::*;

    #[test]
    fn any_name_becomes_a_file_name() {
        let long = "a".repeat(101);
        let longer = "a".repeat(255);
        let names = [
            "",
            ".",
            "..",
            "...",
            "%",
            "%2E",
            "%2E%2E",
            "/etc/passwd",
            "../x",
            "a\nb",
            "é",
            "a b",
            &long,
            &longer,
        ];
        let files: BTreeSet<_> = names.iter().map(|name| file(name)).collect();
        assert_eq!(files.len(), names.len(), "{files:?}");
        for file in &files {
            assert!((1..=FILE_BYTES_MAX).contains(&file.len()), "{file}");
            assert!(!file.starts_with('.') || file.contains('x'), "{file}");
            let is_safe = |byte: u8| byte.is_ascii_alphanumeric() || b"%._-".contains(&byte);
            assert!(file.bytes().all(is_safe), "{file}");
        }
        assert_eq!(file("net-1_x.y"), "net-1_x.y");
        assert_eq!(file("a/b"), "a%2Fb");
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(
            shown("a\nFLAG \x1b[31m\"\\"),
            r#""a\u{a}FLAG \u{1b}[31m\"\\""#
        );
        assert_eq!(shown("\u{202e}x\u{200b}"), r#""\u{202e}x\u{200b}""#);
        assert_eq!(shown(&"x".repeat(200)).len(), 128 + 5);
        assert_eq!(one_line("é ok\r"), "é ok\\u{d}");
        assert_eq!(shell_word("net-1"), "net-1");
        assert_eq!(shell_word("a'; reboot"), r"'a'\''; reboot'");
    }
}
