//! Gossip keys. A keyring has one primary key that encrypts and any number of keys that decrypt.
//!
//! Gossip keys are never used directly. Every sender derives its own key with HKDF-SHA-256 (RFC 5869), so that two
//! senders never use the same nonce with the same key; see [`crate::wire::frame`].

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hkdf::Hkdf;
use sha2::{Digest as _, Sha256};

/// Maximum number of keys in a keyring.
pub const KEYS_MAX: usize = 16;

/// Invalid key file.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyFileError {
    /// A line is not base64.
    #[error("line {line} is not base64")]
    NotBase64 {
        /// Number of the line, starting at 1.
        line: usize,
    },
    /// A key has a length that AES does not support.
    #[error("the key on line {line} is {bytes} bytes long, it must be 16, 24 or 32")]
    Length {
        /// Number of the line, starting at 1.
        line: usize,
        /// Length of the key in bytes.
        bytes: usize,
    },
    /// The file has no keys.
    #[error("no key found, expected one base64 key per line")]
    Empty,
    /// A key occurs twice.
    #[error("the key on line {line} is a duplicate")]
    Duplicate {
        /// Number of the second occurrence's line, starting at 1.
        line: usize,
    },
    /// The file has more than [`KEYS_MAX`] keys.
    #[error("more than {KEYS_MAX} keys")]
    TooMany,
}

/// Identifies a key on the wire without revealing it.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
pub struct KeyId(pub [u8; 4]);

impl fmt::Debug for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", u32::from_be_bytes(self.0))
    }
}

/// Secret of 16, 24 or 32 bytes. `Debug` shows only its [`KeyId`].
#[derive(Clone, Eq, PartialEq)]
pub struct GossipKey {
    id: KeyId,
    secret: Box<[u8]>,
}

impl fmt::Debug for GossipKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GossipKey({:?})", self.id)
    }
}

impl GossipKey {
    fn new(secret: Box<[u8]>) -> Self {
        let mut hash = Sha256::new();
        hash.update(b"networkdb key id 1\0");
        hash.update(&secret);
        let hash = hash.finalize();
        Self {
            id: KeyId([hash[0], hash[1], hash[2], hash[3]]),
            secret,
        }
    }

    /// Generates a key of 32 random bytes.
    #[cfg(feature = "node")]
    #[must_use]
    pub fn generate() -> Self {
        Self::new(crate::node::random_bytes::<32>().into())
    }

    /// Generates a key from a source of random numbers.
    #[doc(hidden)]
    pub fn generate_from(rng: &mut impl rand::CryptoRng) -> Self {
        let mut bytes = [0; 32];
        rng.fill_bytes(&mut bytes);
        Self::new(bytes.into())
    }

    /// Returns the key as a line of a key file.
    #[must_use]
    pub fn to_base64(&self) -> String {
        STANDARD.encode(&self.secret)
    }

    /// Returns the id of the key: the first bytes of a hash with its own domain separator.
    #[doc(hidden)]
    #[must_use]
    pub fn id(&self) -> KeyId {
        self.id
    }

    /// Derives a key of 32 bytes for one purpose.
    pub(crate) fn derive(&self, salt: &[u8], purpose: &[u8]) -> [u8; 32] {
        let mut derived = [0; 32];
        Hkdf::<Sha256>::new(Some(salt), &self.secret)
            .expand(purpose, &mut derived)
            .expect("32 bytes are less than 255 hashes");
        derived
    }
}

/// Gossip keys of a cluster. The primary key encrypts, all keys decrypt.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Keyring {
    keys: Vec<GossipKey>,
}

impl Keyring {
    /// Returns a keyring with one key.
    #[must_use]
    pub fn new(primary: GossipKey) -> Self {
        Self {
            keys: vec![primary],
        }
    }

    /// Parses a key file with one base64 key per line. The first key is the primary key, which encrypts. Empty lines
    /// and `#` comments are skipped.
    pub fn parse(text: &str) -> Result<Self, KeyFileError> {
        let mut keys: Vec<GossipKey> = Vec::new();
        // `read_to_string` keeps the byte order mark of a file.
        let text = text.trim_start_matches('\u{feff}');
        for (index, line) in text.lines().enumerate() {
            let line = line.split('#').next().unwrap_or("").trim();
            let number = index + 1;
            if line.is_empty() {
                continue;
            }
            let bytes = STANDARD
                .decode(line)
                .map_err(|_| KeyFileError::NotBase64 { line: number })?;
            if !matches!(bytes.len(), 16 | 24 | 32) {
                return Err(KeyFileError::Length {
                    line: number,
                    bytes: bytes.len(),
                });
            }
            let key = GossipKey::new(bytes.into());
            if keys.contains(&key) {
                return Err(KeyFileError::Duplicate { line: number });
            }
            keys.push(key);
        }
        match keys.len() {
            0 => Err(KeyFileError::Empty),
            1..=KEYS_MAX => Ok(Self { keys }),
            _ => Err(KeyFileError::TooMany),
        }
    }

    /// Derives a key of 16 bytes from all keys of the keyring. The result does not depend on their order.
    #[cfg(feature = "node")]
    pub(crate) fn derive(&self, salt: &[u8], purpose: &[u8]) -> GossipKey {
        let mut parts: Vec<_> = self.keys().map(|key| key.derive(salt, purpose)).collect();
        parts.sort_unstable();
        GossipKey::new(Sha256::digest(parts.as_flattened())[..16].into())
    }
}

/// Methods that the other crates of this repository need.
#[doc(hidden)]
impl Keyring {
    /// Returns the key that encrypts.
    #[must_use]
    pub fn primary(&self) -> &GossipKey {
        &self.keys[0]
    }

    /// Returns the key with this id, if the keyring has it.
    #[must_use]
    pub fn key(&self, id: KeyId) -> Option<&GossipKey> {
        self.keys.iter().find(|key| key.id == id)
    }

    /// Lists all keys, the primary first.
    pub fn keys(&self) -> impl Iterator<Item = &GossipKey> {
        self.keys.iter()
    }

    /// Lists the ids of all keys, the primary first.
    pub fn ids(&self) -> impl Iterator<Item = KeyId> + '_ {
        self.keys.iter().map(GossipKey::id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_empty_lines_are_skipped() {
        let text =
            "# primary\nAAAAAAAAAAAAAAAAAAAAAA==\n\n  //////////////////////////////// # old\n";
        let ring = Keyring::parse(text).unwrap();
        assert_eq!(ring.ids().count(), 2);
        assert_eq!(ring.primary().secret.len(), 16);
    }

    #[test]
    fn file_from_windows_has_the_same_keys() {
        let text = "# primary\nAAAAAAAAAAAAAAAAAAAAAA==\n";
        let saved = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        assert_eq!(
            Keyring::parse(&saved).unwrap(),
            Keyring::parse(text).unwrap()
        );
    }

    #[test]
    fn error_names_the_line() {
        let message = |text| Keyring::parse(text).unwrap_err().to_string();
        assert_eq!(message("\n!"), "line 2 is not base64");
        assert_eq!(
            message("AAAA"),
            "the key on line 1 is 3 bytes long, it must be 16, 24 or 32"
        );
        assert_eq!(
            message("# only a comment"),
            "no key found, expected one base64 key per line"
        );
        let twice = "AAAAAAAAAAAAAAAAAAAAAA==\nAAAAAAAAAAAAAAAAAAAAAA==";
        assert_eq!(message(twice), "the key on line 2 is a duplicate");
    }

    #[test]
    fn debug_does_not_show_the_secret() {
        let ring = Keyring::parse("AAAAAAAAAAAAAAAAAAAAAA==").unwrap();
        assert!(!format!("{ring:?}").contains("AAAA"));
        assert!(!format!("{ring:?}").contains("0, 0"));
    }
}
