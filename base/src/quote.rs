//! Formats untrusted text for safe display: on one line, as one word of a shell command, or at a limited length.

use std::borrow::Cow;

/// Returns true unless a character controls the terminal or the direction of text.
#[must_use]
pub fn is_plain(c: char) -> bool {
    let turns = matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}');
    !c.is_control() && !turns
}

/// Returns true if all characters of a text are [plain](is_plain).
#[must_use]
pub fn is_plain_text(text: &str) -> bool {
    // Without an early exit, the compiler checks many bytes at once.
    let is_ascii = (text.bytes()).fold(true, |all, it| all & (b' '..=b'~').contains(&it));
    is_ascii || text.chars().all(is_plain)
}

/// Returns a text on one line; control characters are escaped.
#[must_use]
pub fn one_line(text: &str) -> String {
    let mut line = String::with_capacity(text.len());
    for c in text.chars() {
        match is_plain(c) {
            true => line.push(c),
            false => line.extend(c.escape_unicode()),
        }
    }
    line
}

/// Returns a text as one word of a shell command, on one line.
#[must_use]
pub fn shell_word(text: &str) -> String {
    let is_safe = |byte: u8| byte.is_ascii_alphanumeric() || b"._-/".contains(&byte);
    if !text.is_empty() && text.bytes().all(is_safe) {
        return text.to_owned();
    }
    let mut word = String::from("'");
    for c in text.chars() {
        if c == '\'' {
            word.push_str(r"'\''");
        } else if is_plain(c) {
            word.push(c);
        } else {
            // Escape the bytes as `$'\NNN'`. This is safe even in a shell without this syntax: the command gets a wrong
            // argument, but no part of the text is executed.
            for byte in c.encode_utf8(&mut [0; 4]).bytes() {
                word.push_str(&format!(r"'$'\{byte:03o}''"));
            }
        }
    }
    word + "'"
}

/// Leaves out the middle of a text that has more than `bytes_max` bytes. The start and the end are kept, because error
/// texts have their location and their cause there.
#[must_use]
pub fn shorten(text: &str, bytes_max: usize) -> Cow<'_, str> {
    if text.len() <= bytes_max {
        return text.into();
    }
    let is_boundary = |at: &usize| text.is_char_boundary(*at);
    let head = (0..=bytes_max / 4).rfind(is_boundary).unwrap_or_default();
    let tail = (text.len() - bytes_max / 4 * 3..text.len()).find(is_boundary);
    let tail = tail.unwrap_or(text.len());
    let omitted = tail - head;
    format!("{}[{omitted} more bytes]{}", &text[..head], &text[tail..]).into()
}

/// Joins the first `max` items with commas, and counts the others: `a, b and 3 more`.
pub fn abridged(items: impl IntoIterator<Item = impl ToString>, max: usize) -> String {
    let mut items = items.into_iter();
    let named = Vec::from_iter(items.by_ref().take(max).map(|it| it.to_string())).join(", ");
    match items.count() {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn shell_reads_each_word_as_the_text() {
        let texts = [
            "net-1",
            "",
            "a b",
            "a'; false",
            "$(false)`false`\\",
            "~*!{a,b}\"",
            "a\n1\u{1b}[0m\u{202e}é",
        ];
        let words = texts.map(shell_word).join(" ");
        assert!(words.starts_with("net-1 '' ") && words.chars().all(is_plain));
        let script = format!("printf '%s|' {words}");
        let printed = Command::new("bash").args(["-c", &script]).output().unwrap();
        assert_eq!(printed.stdout, (texts.join("|") + "|").into_bytes());
    }

    #[test]
    fn long_text_keeps_its_ends() {
        assert_eq!(shorten("12345678", 8), "12345678");
        assert_eq!(shorten("123456789", 8), "12[1 more bytes]456789");
        assert_eq!(shorten("1ééééé2", 8), "1[6 more bytes]éé2");
        assert_eq!(shorten("é", 0), "[2 more bytes]");
    }
}
