//! Finds the tokens and invitations of `networkdb join` in any text, so that a secret that was pasted in place of a
//! name is never stored, logged or shown.
//!
//! A token and an invitation both consist of a version digit and a protobuf message in base64, in which the secret is
//! followed by an address. A truncated copy lacks the checksum but can still contain the secret, so the checksum is not
//! used. A word counts as a secret if it starts like a token or an invitation, or if it decodes to binary data followed
//! by an address.
//!
//! The callers are at the edges of the programs: `diagnostic/src/flags/secrets.rs`, `diagnostic/src/server/secrets.rs`,
//! `daemon/src/settings/secrets.rs` and `daemon/src/process/log.rs`.
//!
//! Tests: `setup/init.bats`.

use std::borrow::Cow;
use std::ops::Range;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

/// The text that replaces a secret.
pub const HIDDEN: &str = "<secret>";

/// Error text for input that contains a secret. The caller puts the name of the flag, setting or request before it.
pub const SECRET_REFUSED: &str =
    "contains a token or an invitation. It is secret, and belongs only after `networkdb join`";

/// Number of leading characters by which a token or an invitation is recognized. A copy that was cut off before this
/// length is not detected, but such a copy reveals at most 9 bytes of the secret.
const START: usize = 17;

/// Minimum number of bytes that must precede an address for these bytes to count as a secret.
const SECRET_MIN: usize = 12;

/// Returns true if a text contains a token or an invitation. A fragment counts too, if it includes the secret.
#[must_use]
pub fn has_secret(text: &str) -> bool {
    secrets(text).next().is_some()
}

/// Replaces each token and invitation in a text by [`HIDDEN`].
#[must_use]
pub fn hide_secrets(text: &str) -> Cow<'_, str> {
    let mut clean = String::new();
    let mut end = 0;
    for secret in secrets(text) {
        clean.extend([&text[end..secret.start], HIDDEN]);
        end = secret.end;
    }
    match end {
        0 => text.into(),
        _ => (clean + &text[end..]).into(),
    }
}

/// Returns the byte ranges of the words that contain a secret, without the leading dashes of a flag.
fn secrets(text: &str) -> impl Iterator<Item = Range<usize>> {
    let is_base64 = |it: &u8| it.is_ascii_alphanumeric() || b"-_".contains(it);
    let mut next = 0;
    let words = text.as_bytes().split(move |it| !is_base64(it));
    words.filter_map(move |word| {
        let start = next;
        let end = next + word.len();
        next = end + 1;
        let may_be = word.len() >= START && word.iter().any(u8::is_ascii_uppercase);
        (may_be && (has_start(word) || has_address(word)))
            .then(|| start + word.iter().take_while(|it| **it == b'-').count()..end)
    })
}

/// Returns true if a token or an invitation starts the word, or follows a dash or an underscore.
fn has_start(word: &[u8]) -> bool {
    word.windows(START).enumerate().any(|(at, start)| {
        (at == 0 || !word[at - 1].is_ascii_alphanumeric())
            && match start[0] {
                // A token starts with the length of its gossip key, which can be 16, 24 or 32. The length 24 is not
                // matched, because its base64 encoding also occurs at the start of ordinary words.
                b'1' => matches!(decode(&start[1..])[..], [0x0a, 16 | 32, ..]),
                b'2' => matches!(decode(&start[1..])[..], [0x09, .., 0x12, 16 | 32, _]),
                _ => false,
            }
    })
}

/// Returns true if the word, decoded from any offset, has binary data followed by protobuf field 2 or 3 with
/// `HOST:PORT`.
fn has_address(word: &[u8]) -> bool {
    let is_address = |bytes: &[u8]| {
        let is_plain = |it: &u8| it.is_ascii_alphanumeric() || b".:[]-_".contains(it);
        let parts = bytes
            .iter()
            .all(is_plain)
            .then(|| str::from_utf8(bytes).ok()?.rsplit_once(':'));
        parts
            .flatten()
            .is_some_and(|(host, port)| host.len() > 3 && port.parse::<u16>().is_ok())
    };
    (0..4).any(|skipped| {
        let bytes = decode(&word[skipped..]);
        (SECRET_MIN..bytes.len()).any(|at| match &bytes[at..] {
            [0x12 | 0x1a, length, rest @ ..] => {
                rest.get(..usize::from(*length)).is_some_and(is_address)
                    && !bytes[at.saturating_sub(32)..at].is_ascii()
            }
            _ => false,
        })
    })
}

/// Decodes the whole groups of four characters.
fn decode(word: &[u8]) -> Vec<u8> {
    let whole = &word[..word.len() / 4 * 4];
    URL_SAFE_NO_PAD.decode(whole).unwrap_or_default()
}
