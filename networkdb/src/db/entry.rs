//! A decoded entry.

use std::time::{Duration, Instant};

use serde::Serialize;

use super::{Codec, ReadError};
use crate::engine::{Lifespan, Store};
use crate::id::{Key, LamportTime, NodeId, Stamp, Version, VersionTag};
use crate::node::now;

/// An entry of a table. Its serialized form has the key, the value and the owner.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Entry<T> {
    /// Key of the entry.
    pub key: Key,
    /// Value of the entry.
    pub value: T,
    /// Node that wrote the entry last.
    pub owner: NodeId,
    #[serde(skip)]
    time: LamportTime,
    #[serde(skip)]
    stamp: Stamp,
    #[serde(skip)]
    value_hash: u128,
    #[serde(skip)]
    end: End,
}

/// The kind and the expiry of an entry.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct End {
    is_lasting: bool,
    expires: Option<Instant>,
}

impl End {
    pub(super) fn of(lifespan: Lifespan, store: &Store) -> Self {
        Self {
            is_lasting: lifespan.is_lasting(),
            expires: store.expires(lifespan),
        }
    }
}

impl<T> Entry<T> {
    /// Decodes an entry.
    pub(super) fn decode<C: Codec<Value = T>>(
        key: Key,
        bytes: &[u8],
        version: Version,
        end: End,
    ) -> Result<Self, ReadError> {
        match C::decode(bytes) {
            Ok(value) => Ok(Self {
                key,
                value,
                owner: version.owner,
                time: version.time,
                stamp: version.stamp,
                value_hash: version.value_hash,
                end,
            }),
            Err(source) => Err(ReadError::Decode { key, source }),
        }
    }

    /// Returns true if the entry stays when its writer leaves or fails.
    #[must_use]
    pub fn is_lasting(&self) -> bool {
        self.end.is_lasting
    }

    /// Returns the time from now until the entry expires, or `None` if it does not.
    #[must_use]
    pub fn ttl(&self) -> Option<Duration> {
        Some(self.end.expires?.saturating_duration_since(now()))
    }

    /// Returns the version, which is equal on all nodes and changes with each write.
    #[must_use]
    pub fn version(&self) -> VersionTag {
        self.full_version().tag()
    }

    /// Returns the version with its parts. Of two versions of a key, the higher one wins.
    #[doc(hidden)]
    #[must_use]
    pub fn full_version(&self) -> Version {
        Version {
            time: self.time,
            owner: self.owner.clone(),
            stamp: self.stamp,
            tombstone: false,
            value_hash: self.value_hash,
        }
    }
}
