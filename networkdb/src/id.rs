//! Names and versions.
//!
//! Every name is non-empty UTF-8 of at most [`NAME_BYTES_MAX`] bytes. Names are compared as a whole and never joined
//! into a path, so `a/b/c` is an ordinary key and `net1` never matches `net10`. Versions are totally ordered, and the
//! highest [`Version`] wins on every node (`docs/internals/protocol.md`, section "Versions").

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_128;

mod table_name;

pub use table_name::{TableName, TableOptions};

/// Maximum length of a name in bytes.
pub const NAME_BYTES_MAX: usize = 255;

/// Invalid name.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum NameError {
    /// The name is empty.
    #[error("{what} is empty")]
    Empty {
        /// Kind of the name, as in `table name`.
        what: &'static str,
    },
    /// The name is longer than [`NAME_BYTES_MAX`].
    #[error("{what} is {bytes} bytes long, the limit is {NAME_BYTES_MAX}")]
    TooLong {
        /// Kind of the name, as in `table name`.
        what: &'static str,
        /// Length of the name in bytes.
        bytes: usize,
    },
    /// The name begins with a character below the space.
    #[error("{what} begins with a control character")]
    ControlCharacter {
        /// Kind of the name, as in `table name`.
        what: &'static str,
    },
}

macro_rules! name {
    ($(#[$doc:meta])* $type:ident, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $type(Arc<str>);

        impl $type {
            /// Validates a name.
            pub fn new(text: impl AsRef<str>) -> Result<Self, NameError> {
                let text = text.as_ref();
                match text.len() {
                    0 => Err(NameError::Empty { what: $what }),
                    1..=NAME_BYTES_MAX => Ok(Self(text.into())),
                    bytes => Err(NameError::TooLong { what: $what, bytes }),
                }
            }

            /// Returns the name as a string slice.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, f)
            }
        }

        impl std::borrow::Borrow<str> for $type {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl AsRef<str> for $type {
            fn as_ref(&self) -> &str {
                &self.0
            }
        }

        impl TryFrom<String> for $type {
            type Error = NameError;

            fn try_from(text: String) -> Result<Self, NameError> {
                Self::new(text)
            }
        }

        impl From<$type> for String {
            fn from(name: $type) -> Self {
                name.0.as_ref().into()
            }
        }

        impl std::str::FromStr for $type {
            type Err = NameError;

            fn from_str(text: &str) -> Result<Self, NameError> {
                Self::new(text)
            }
        }
    };
}

name!(
    /// Id of a node as its operator chose it. Two live nodes can have the same name, so only a [`NodeId`] is unique.
    NodeName,
    "node id"
);
name!(
    /// Identifies a network, the scope in which writes are replicated.
    NetworkId,
    "network id"
);
name!(
    /// Names an entry of a table.
    Key,
    "key"
);

impl PartialEq<str> for Key {
    fn eq(&self, other: &str) -> bool {
        self.as_str() == other
    }
}

impl PartialEq<&str> for Key {
    fn eq(&self, other: &&str) -> bool {
        self.as_str() == *other
    }
}

/// Time of a Lamport clock.
#[derive(
    Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize, Deserialize,
)]
#[serde(try_from = "u64")]
pub struct LamportTime(pub u64);

impl LamportTime {
    /// Exclusive upper limit of Lamport times. Later times are never accepted, so that a tick cannot overflow.
    pub(crate) const END: Self = Self(1 << 63);

    /// Returns the following time.
    #[must_use]
    pub(crate) fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl TryFrom<u64> for LamportTime {
    type Error = String;

    fn try_from(time: u64) -> Result<Self, String> {
        match time < Self::END.0 {
            true => Ok(Self(time)),
            false => Err(format!("{time} is too high for a Lamport time")),
        }
    }
}

impl fmt::Display for LamportTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Short name of a node's key: the first 8 bytes of the SHA-256 hash of its public key.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct NodeTag(pub u64);

impl fmt::Display for NodeTag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Identifies a node: its name and the tag of its key. Displayed as the name.
///
/// Only the holder of the key can sign records for the node. A node without a state directory gets a new key at each
/// start, and is then a different node. The debug output and the serialized form have both parts, as in
/// `web-0#5f0e3a9c41d27b86`.
#[derive(Clone, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(try_from = "String", into = "String")]
pub struct NodeId {
    name: NodeName,
    tag: NodeTag,
}

impl NodeId {
    /// Returns the id of the node with this name and key.
    #[doc(hidden)]
    #[must_use]
    pub fn new(name: NodeName, tag: NodeTag) -> Self {
        Self { name, tag }
    }

    /// Returns the name.
    #[must_use]
    pub fn name(&self) -> &NodeName {
        &self.name
    }

    /// Returns the tag of the node's key.
    #[doc(hidden)]
    #[must_use]
    pub fn tag(&self) -> NodeTag {
        self.tag
    }

    /// Returns the name as a string slice.
    #[must_use]
    pub fn as_str(&self) -> &str {
        self.name.as_str()
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name.fmt(f)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.name, self.tag)
    }
}

impl From<NodeId> for String {
    fn from(id: NodeId) -> Self {
        format!("{}#{:016x}", id.name, id.tag.0)
    }
}

impl TryFrom<String> for NodeId {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let id = text.rsplit_once('#').and_then(|(name, tag)| {
            let tag = u64::from_str_radix(tag, 16)
                .ok()
                .filter(|_| tag.len() == 16)?;
            Some(Self::new(NodeName::new(name).ok()?, NodeTag(tag)))
        });
        id.ok_or_else(|| format!("{text:?} is no node id, which is a name, `#` and 16 hex digits"))
    }
}

/// Sequence number of the records that a node signs about itself. Later records have higher numbers. Displayed in
/// hexadecimal.
#[derive(
    Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize, Deserialize,
)]
#[serde(try_from = "u64")]
pub struct Epoch(pub u64);

impl TryFrom<u64> for Epoch {
    type Error = String;

    fn try_from(epoch: u64) -> Result<Self, String> {
        match epoch < Self::END.0 {
            true => Ok(Self(epoch)),
            false => Err(format!("{epoch} is too high for an epoch")),
        }
    }
}

impl Epoch {
    /// Exclusive upper limit of epochs. 48 bits hold the milliseconds until the year 10889.
    pub(crate) const END: Self = Self(1 << 48);

    /// Minimum increase of the epoch at a restart. A running node that refutes a report of its failure raises its epoch
    /// by a smaller step. So other nodes can tell a restart from a refutation, even if the wall clock was set back.
    pub const RESTART: u64 = 1_000;

    /// Returns an epoch above `last`. The result is the wall-clock time in milliseconds, if that time is high enough.
    #[must_use]
    pub(crate) fn after(last: Self, unix: Duration) -> Self {
        let millis = u64::try_from(unix.as_millis()).unwrap_or(0);
        let next = last.0.saturating_add(1);
        Self(millis.max(next).min(Self::END.0 - 1))
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// Network time at which a node joined a network. Together with the node, it identifies the attachment.
#[derive(
    Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Stamp(pub LamportTime);

/// Version of an entry. The order of the fields is their precedence: the higher version wins.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Version {
    /// Table time of the write.
    pub time: LamportTime,
    /// Node that wrote the entry.
    pub owner: NodeId,
    /// Attachment of the owner at the time of the write.
    pub stamp: Stamp,
    /// True for a delete.
    pub tombstone: bool,
    /// Hash of the value. For a delete, a code for the reason instead. This field breaks the last ties, so that the
    /// order of versions is total.
    pub value_hash: u128,
}

impl Version {
    /// Returns true for the tombstone of an entry whose time to live was over.
    #[must_use]
    pub(crate) fn has_expired(&self) -> bool {
        self.tombstone && self.value_hash == crate::record::EXPIRED
    }

    /// Returns a short identifier of the version.
    #[must_use]
    pub fn tag(&self) -> VersionTag {
        let owner = self.owner.as_str().as_bytes();
        let mut bytes = smallvec::SmallVec::<[u8; 128]>::new();
        for number in [self.time.0, self.owner.tag.0, self.stamp.0.0] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        bytes.extend_from_slice(&self.value_hash.to_le_bytes());
        bytes.push(u8::from(self.tombstone));
        bytes.extend_from_slice(owner);
        VersionTag(XxHash3_128::oneshot(&bytes))
    }
}

/// Short identifier of a [`Version`]: equal on all nodes, and different for any two writes of a key. Displayed as 32
/// hex digits.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct VersionTag(pub u128);

impl fmt::Display for VersionTag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// Text that is not a [`VersionTag`].
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("a version is 32 lower-case hex digits")]
pub struct VersionTagError;

impl std::str::FromStr for VersionTag {
    type Err = VersionTagError;

    fn from_str(text: &str) -> Result<Self, VersionTagError> {
        let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        if text.len() != 32 || !text.bytes().all(is_digit) {
            return Err(VersionTagError);
        }
        let number = u128::from_str_radix(text, 16);
        number.map(Self).map_err(|_| VersionTagError)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_non_empty_and_bounded() {
        assert!(Key::new("a/b c\"é").is_ok());
        assert_eq!(Key::new("").unwrap_err().to_string(), "key is empty");
        let long = "x".repeat(NAME_BYTES_MAX + 1);
        assert_eq!(
            NetworkId::new(long).unwrap_err().to_string(),
            "network id is 256 bytes long, the limit is 255"
        );
    }

    fn node(name: &str) -> NodeId {
        NodeId::new(NodeName::new(name).unwrap(), NodeTag(7))
    }

    #[test]
    fn epoch_rises_even_when_the_clock_steps_back() {
        let first = Epoch::after(Epoch(0), Duration::from_millis(1_000));
        assert_eq!(first, Epoch(1_000));
        let second = Epoch::after(first, Duration::from_millis(10));
        assert_eq!(second, Epoch(1_001));
        let last = Epoch(Epoch::END.0 - 1);
        assert_eq!(Epoch::after(last, Duration::MAX), last);
    }

    #[test]
    fn time_decides_before_owner_and_tombstone_before_hash() {
        let version = |time, owner: &str, tombstone, value_hash| Version {
            time: LamportTime(time),
            owner: node(owner),
            stamp: Stamp::default(),
            tombstone,
            value_hash,
        };
        assert!(version(2, "a", false, 0) > version(1, "b", true, 9));
        assert!(version(1, "b", false, 0) > version(1, "a", true, 9));
        assert!(version(1, "a", true, 0) > version(1, "a", false, 9));
        assert!(version(1, "a", false, 9) > version(1, "a", false, 8));
    }

    #[test]
    fn tag_differs_between_versions_and_survives_parsing() {
        let version = Version {
            time: LamportTime(1),
            owner: node("a"),
            stamp: Stamp::default(),
            tombstone: false,
            value_hash: 7,
        };
        let tag = version.tag();
        assert_eq!(tag.to_string().parse(), Ok(tag));
        let mut others = vec![version; 5];
        others[0].time = LamportTime(2);
        others[1].owner = node("b");
        others[2].stamp = Stamp(LamportTime(1));
        others[3].tombstone = true;
        others[4].value_hash = 8;
        assert!(others.iter().all(|other| other.tag() != tag));
        for text in ["", "+0000000000000000000000000000001", &"A".repeat(32)] {
            assert_eq!(text.parse::<VersionTag>(), Err(VersionTagError));
        }
    }
}
