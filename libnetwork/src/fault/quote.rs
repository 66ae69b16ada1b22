//! Quotes *foreign* text, which comes from images, containers or other hosts, so that it cannot pass for our own words.

use base::quote::{is_plain, one_line};

/// Largest number of characters of a name in a line.
const SHOWN_MAX: usize = 128;

/// Returns a name in quotes, at a limited length.
#[must_use]
pub fn shown(name: &str) -> String {
    match name.char_indices().nth(SHOWN_MAX) {
        Some((end, _)) => quoted(&format!("{}...", &name[..end])),
        None => quoted(name),
    }
}

/// Returns a foreign text in quotes. A single name, path or address gets no quotes, even if an id in parentheses
/// follows it.
#[must_use]
pub fn foreign(text: &str) -> String {
    let is_id = |it: &str| it.bytes().all(|it| it.is_ascii_hexdigit());
    let with_id = text.strip_suffix(')').and_then(|it| it.split_once(" ("));
    let word = with_id.filter(|it| is_id(it.1)).map_or(text, |it| it.0);
    let is_bare = |c: char| c.is_alphanumeric() || "._-/:@,[]".contains(c);
    match !word.is_empty() && !word.ends_with(':') && word.chars().all(is_bare) {
        true => text.to_owned(),
        false => quoted(text),
    }
}

/// Prepares a part of a sentence in which foreign texts are already quoted. The part is returned on one line, without
/// further quotes. But if it contains a command or an unclosed quote, the whole part is put in quotes.
#[must_use]
pub fn phrase(text: &str) -> String {
    let outside = mask_quoted(&format!("{text} "));
    match outside.ends_with(' ') && !outside.contains("run: ") && !outside.contains('`') {
        true => one_line(text),
        false => quoted(text),
    }
}

/// Masks the quoted parts of a text, by replacing each quoted byte with the quotation mark. A search in the result
/// finds only our own words, and finds them at the same positions as in the original text.
#[must_use]
pub fn mask_quoted(text: &str) -> String {
    let mut masked = String::new();
    let mut open = None;
    let mut is_escaped = false;
    for c in text.chars() {
        // A `'` after a letter is an apostrophe, and opens no quote.
        let opens = c == '"' || c == '\'' && !masked.ends_with(char::is_alphanumeric);
        let mark = open.or(is_escaped.then_some('\\')).or(opens.then_some(c));
        match mark {
            Some(mark) => masked.extend(std::iter::repeat_n(mark, c.len_utf8())),
            None => masked.push(c),
        }
        if !is_escaped && mark == Some(c) {
            open = open.xor(mark);
        }
        is_escaped = c == '\\' && !is_escaped && open != Some('\'');
    }
    masked
}

/// Returns a text in quotes; control characters are escaped.
fn quoted(text: &str) -> String {
    let mut written = String::from("\"");
    for c in text.chars() {
        match c {
            '"' | '\\' => written.extend(['\\', c]),
            _ if is_plain(c) => written.push(c),
            _ => written.extend(c.escape_unicode()),
        }
    }
    written + "\""
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_single_words_lack_quotes() {
        for text in ["web-1", "db (0a1b)", "nginx:1.27", "[fd00::1]:80", "büro"] {
            assert_eq!(foreign(text), text);
        }
        for text in ["", "a b", "run:", "a=b", "a;b", "`a`", "a (b c)", "it's"] {
            assert_eq!(foreign(text), format!("\"{text}\""));
        }
    }

    #[test]
    fn phrase_has_no_command_and_no_open_quote() {
        for text in ["Docker's port", r#"label "a\"; run: `b`" of 'c\'"#] {
            assert_eq!(phrase(text), text);
        }
        for text in ["a; run: b", "a run:", "`a`", "a \"b", "a 'b", "a\\"] {
            assert_eq!(phrase(text), quoted(text));
        }
    }
}
