//! The text encoding of tokens and invitations: one character for the version, then the data and a checksum in base64.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest as _, Sha256};

/// Length in bytes of the checksum, which detects texts that were copied incompletely.
const CHECKSUM: usize = 3;

/// Longest text that is accepted.
const LENGTH_MAX: usize = 4_096;

pub(super) fn write(version: char, mut bytes: Vec<u8>) -> String {
    bytes.extend(checksum(&bytes));
    format!("{version}{}", URL_SAFE_NO_PAD.encode(bytes))
}

/// Returns the version, and the data if it is complete. The text may be wrapped or quoted, or may be the whole printed
/// command.
pub(super) fn read(text: &str) -> (Option<char>, Option<Vec<u8>>) {
    let text = ["--join", "networkdb join"]
        .iter()
        .fold(text, |text, command| {
            text.rsplit(command).next().unwrap_or_default()
        });
    let is_separator = |it: char| !it.is_ascii_alphanumeric() && !"-_".contains(it);
    let parts = text.split(is_separator).filter(|it| !it.is_empty());
    let mut joined = String::new();
    for part in parts.clone() {
        joined += part;
        if joined.len() > LENGTH_MAX {
            break;
        }
        if let Some(data) = decode(&joined) {
            return (joined.chars().next(), Some(data));
        }
    }
    // Try each word alone, because the token may follow flags or be a member of a JSON object.
    let mut words = parts.filter(|it| it.len() <= LENGTH_MAX);
    let word = words.find_map(|it| Some((it.chars().next(), Some(decode(it)?))));
    word.unwrap_or((joined.chars().next(), None))
}

fn decode(text: &str) -> Option<Vec<u8>> {
    let bytes = URL_SAFE_NO_PAD.decode(text.get(1..)?).ok()?;
    let (data, end) = bytes.split_last_chunk::<CHECKSUM>()?;
    (checksum(data) == *end).then(|| data.to_vec())
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM] {
    let digest = Sha256::digest(bytes);
    *digest.first_chunk().expect("a digest has 32 bytes")
}
