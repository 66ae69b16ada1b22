//! The three kinds of records that nodes exchange, and their order.
//!
//! A [`TableRecord`] is one write of one key, an [`AttachmentRecord`] one join or leave of a network by a node, and a
//! [`NodeRecord`] a node and its address. Attachment records and node records are signed by the node that they
//! describe. The records of one subject are totally ordered, and the higher one wins on every node. So nodes that have
//! received the same records are equal, whatever the order of arrival. A *dead* record carries its remaining retention
//! time. Dead records are tombstones, ended attachments, nodes that left, and the entries that were written under such
//! attachments or by such nodes.
//!
//! Implements `docs/internals/protocol.md`, section "Records".

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use twox_hash::{XxHash3_64, XxHash3_128};

use crate::id::{Key, LamportTime, NetworkId, NodeId, Stamp, TableName, Version};
use crate::identity::{NodeKey, Purpose, Signature, SignedNode, is_signed};

/// A sum of record hashes. Equal sums mean equal sets of records, whatever the order of arrival.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub struct Digest(pub u128);

impl Digest {
    /// Hashes several parts, separated by their lengths.
    #[must_use]
    pub(crate) fn of(parts: &[&[u8]]) -> Self {
        let bytes: usize = parts.iter().map(|part| 8 + part.len()).sum();
        // Use a buffer on the stack for small inputs, because this runs for every write.
        let (mut small, mut large);
        let buffer: &mut [u8] = if bytes <= 256 {
            small = [0; 256];
            &mut small[..bytes]
        } else {
            large = vec![0; bytes];
            &mut large
        };
        let mut at = 0;
        for part in parts {
            let length = at + 8;
            let end = at + 8 + part.len();
            buffer[at..length].copy_from_slice(&(part.len() as u64).to_le_bytes());
            buffer[length..end].copy_from_slice(part);
            at = end;
        }
        Self(XxHash3_128::oneshot(buffer))
    }

    /// Returns the low half of the digest. Half a digest is enough to locate differences. Whole digests are compared to
    /// confirm that no difference is left.
    #[must_use]
    pub(crate) fn half(self) -> u64 {
        u64::from_le_bytes(self.0.to_le_bytes()[..8].try_into().expect("8 of 16 bytes"))
    }

    /// Adds the hash of a record.
    #[must_use]
    pub(crate) fn plus(self, other: Self) -> Self {
        Self(self.0.wrapping_add(other.0))
    }

    /// Removes the hash of a record.
    #[must_use]
    pub(crate) fn minus(self, other: Self) -> Self {
        Self(self.0.wrapping_sub(other.0))
    }
}

/// Largest size of the extra fields of a record.
pub(crate) const EXTRA_BYTES_MAX: usize = 255;

/// Hashes a value and its extra fields for its [`Version`]: the first 16 bytes of SHA-256 over the length of the extra
/// fields as one byte, the extra fields and the value.
///
/// The hash has to resist collisions. Otherwise a node could send different values with one version, and no digest
/// would show the difference.
#[must_use]
pub fn value_hash(extra: &[u8], value: &[u8]) -> u128 {
    let length = u8::try_from(extra.len()).unwrap_or(u8::MAX);
    let hash = Sha256::new().chain_update([length]);
    let hash = hash.chain_update(extra).chain_update(value).finalize();
    u128::from_be_bytes(hash[..16].try_into().expect("16 of 32 bytes"))
}

/// Value hash that marks a tombstone as the result of an expired time to live. Other tombstones have the hash 0.
pub(crate) const EXPIRED: u128 = 1;

/// Hashes some bytes quickly. The hash does not resist deliberate collisions.
#[must_use]
pub fn short_hash(bytes: &[u8]) -> u64 {
    XxHash3_64::oneshot(bytes)
}

/// Hashes a key. The leading bits of the hash select the key's range in a table.
#[must_use]
pub(crate) fn key_hash(key: &str) -> u64 {
    short_hash(key.as_bytes())
}

/// Returns the position at which a table walk finds a key: the part of its hash that slots keep.
#[cfg(feature = "node")]
#[must_use]
pub(crate) fn key_position(key: &Key) -> u64 {
    key_hash(key.as_str()) >> 32 << 32
}

/// Content of a key after a write.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Body {
    /// A value.
    Value(Bytes),
    /// A value that was dropped, because the owner's attachment has ended. The version still contains the hash of the
    /// value.
    Stub,
    /// No value: the key was deleted.
    Tombstone,
}

/// Kind of a write, as chosen by its writer. The kind does not affect conflict resolution. It is sent only because
/// decoders of Docker's protocol expect it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum WriteKind {
    /// There was no visible entry before.
    Create,
    /// There was a visible entry before.
    Update,
    /// The entry was deleted.
    Delete,
}

/// One write of one key.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct TableRecord {
    /// The network of the table.
    pub network: NetworkId,
    /// The table.
    pub table: TableName,
    /// The key.
    pub key: Key,
    /// Version of the write. It also says whether the record is a tombstone.
    pub version: Version,
    /// Kind of the write.
    pub kind: WriteKind,
    /// Content of the key after the write.
    pub body: Body,
    /// Extra fields that a later version of the protocol has sent with the value. This node stores and relays them
    /// without reading them.
    pub extra: Bytes,
    /// Remaining time to live of a value, `None` if it is not limited.
    pub lifetime: Option<Duration>,
    /// Remaining retention time of a dead record.
    pub residual: Option<Duration>,
}

impl TableRecord {
    /// Returns true if the remaining time of a record on disk keeps running while the node is stopped.
    ///
    /// Retention times in stored tables pause instead. Otherwise a tombstone could expire while all nodes are stopped,
    /// and an older copy of its entry on another node would return.
    #[must_use]
    pub fn ages_while_stopped(&self) -> bool {
        !self.table.is_stored() || self.residual.is_none()
    }

    /// Returns the record as it is after some time on disk, `None` if it is dead and has expired.
    ///
    /// An entry whose time to live is over is returned with one millisecond left. The entry thus expires in the normal
    /// way, and its owner writes the tombstone.
    #[must_use]
    pub fn aged(mut self, by: Duration) -> Option<Self> {
        if self.residual.is_some_and(|residual| residual <= by) {
            return None;
        }
        let left = |time: Duration| time.saturating_sub(by).max(Duration::from_millis(1));
        self.residual = self.residual.map(left);
        self.lifetime = self.lifetime.map(left);
        Some(self)
    }
}

/// Hashes the table, key and version of a record for digests.
#[must_use]
pub(crate) fn record_digest(table: &TableName, key: &str, version: &Version) -> Digest {
    let fixed = fixed_digest_part(
        version.time,
        (&version.owner, version.stamp),
        version.tombstone,
        version.value_hash,
    );
    record_digest_of(table, key.as_bytes(), &version.owner, &fixed)
}

/// Computes the same hash as [`record_digest`] from the parts of a version.
#[must_use]
pub(crate) fn record_digest_of(
    table: &TableName,
    key: &[u8],
    owner: &NodeId,
    fixed: &[u8; FIXED_BYTES],
) -> Digest {
    let table = table.encoded().as_bytes();
    let owner = owner.as_str().as_bytes();
    Digest::of(&[table, key, owner, fixed])
}

const FIXED_BYTES: usize = 41;

/// Encodes the fixed-size fields of a version for [`record_digest_of`]. These are all fields except the owner's name.
#[must_use]
pub(crate) fn fixed_digest_part(
    time: LamportTime,
    (owner, stamp): (&NodeId, Stamp),
    tombstone: bool,
    value_hash: u128,
) -> [u8; FIXED_BYTES] {
    let mut fixed = [0; FIXED_BYTES];
    fixed[..8].copy_from_slice(&time.0.to_le_bytes());
    fixed[8..16].copy_from_slice(&owner.tag().0.to_le_bytes());
    fixed[16..24].copy_from_slice(&stamp.0.0.to_le_bytes());
    fixed[24..40].copy_from_slice(&value_hash.to_le_bytes());
    fixed[40] = u8::from(tombstone);
    fixed
}

/// A record that a node has joined or left a network, signed by that node. Records of the same node and network are
/// ordered by (stamp, left).
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct AttachmentRecord {
    /// The network.
    pub network: NetworkId,
    /// The node.
    pub node: NodeId,
    /// Id of the attachment: the Lamport time of the join.
    pub stamp: Stamp,
    /// True when the node has left.
    pub left: bool,
    /// Signature of the node.
    pub signature: Signature,
    /// Remaining retention time of the end of an attachment.
    pub residual: Option<Duration>,
}

impl AttachmentRecord {
    /// Creates an attachment record and signs it with the node's key.
    #[must_use]
    pub fn sign(
        (network, node, stamp): (&NetworkId, &NodeId, Stamp),
        left: bool,
        key: &NodeKey,
        cluster: &str,
    ) -> Self {
        let stamp_bytes = stamp.0.0.to_le_bytes();
        let end = [u8::from(left)];
        let parts: [&[u8]; 3] = [network.as_str().as_bytes(), &stamp_bytes, &end];
        Self {
            network: network.clone(),
            node: node.clone(),
            stamp,
            left,
            signature: key.sign(Purpose::Attachment, cluster, &parts),
            residual: None,
        }
    }

    /// Returns true if the owner of a public key has signed this record.
    pub(crate) fn is_valid(&self, public: &[u8; 32], cluster: &str) -> bool {
        let stamp = self.stamp.0.0.to_le_bytes();
        let end = [u8::from(self.left)];
        let parts: [&[u8]; 3] = [self.network.as_str().as_bytes(), &stamp, &end];
        is_signed(
            public,
            &self.signature,
            Purpose::Attachment,
            cluster,
            &parts,
        )
    }

    /// Hashes the record for the cluster's digest.
    #[must_use]
    pub(crate) fn digest(&self) -> Digest {
        Digest::of(&[
            b"attachment",
            self.network.as_str().as_bytes(),
            self.node.as_str().as_bytes(),
            &self.node.tag().0.to_le_bytes(),
            &self.stamp.0.0.to_le_bytes(),
            &[u8::from(self.left)],
        ])
    }
}

/// Record of a node as nodes exchange it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct NodeRecord {
    /// The record that the node has signed about itself.
    pub signed: SignedNode,
    /// True if the node did not leave, but another node answers at its address or an operator has removed it.
    pub removed: bool,
    /// Remaining retention time of the record of a node that left or was removed.
    pub residual: Option<Duration>,
}

impl NodeRecord {
    /// Returns the record of a node that is up or has left.
    #[must_use]
    pub fn new(signed: SignedNode) -> Self {
        Self {
            signed,
            removed: false,
            residual: None,
        }
    }

    /// Hashes the record for the cluster's digest.
    #[must_use]
    pub(crate) fn digest(&self) -> Digest {
        Digest::of(&[b"node", self.signed.encoded(), &[u8::from(self.removed)]])
    }
}

/// Visibility of the entries that a node wrote under one attachment.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
pub(crate) enum Standing {
    /// The owner is up and attached with this stamp: its entries are visible.
    Live = 0,
    /// The owner failed or is not known: its entries are hidden until it returns.
    Hidden = 1,
    /// The attachment has ended: its entries are dead.
    Over = 2,
}

/// Hash of everything that readers see of a table: 32 bytes, written as 64 hex digits.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct StateHash(pub [u8; 32]);

impl fmt::Display for StateHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// Returns which of the 2^`bits` ranges a hash belongs to.
pub(crate) fn range_of(hash: u64, bits: u8) -> usize {
    let index = hash.checked_shr(64 - u32::from(bits)).unwrap_or(0);
    usize::try_from(index).expect("at most 24 bits")
}

/// Returns the bounds of a range: its first hash, and the first hash of the next range. The second value is `None` for
/// the last range.
pub(crate) fn range_bounds(range: u32, bits: u8) -> (u64, Option<u64>) {
    let shift = 64 - u32::from(bits);
    let at = |range: u64| range.checked_shl(shift).unwrap_or(0);
    let next = u64::from(range) + 1;
    (at(range.into()), (next < 1 << bits).then(|| at(next)))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::id::NodeName;

    /// Returns two different values with the same XXH3-64 hash. For an input of 16 bytes, XXH3 XORs both halves with
    /// constants and multiplies the results. A collision is easy to construct by making one factor 0.
    pub(crate) fn colliding_values() -> ([u8; 16], [u8; 16]) {
        const FLIPS: u128 = 0xb939_42ea_7b73_8267_3a52_9609_3bbc_56af;
        let moved = 0x0123_4567_89ab_cdef_u64;
        let first = FLIPS ^ u128::from(moved);
        let second = FLIPS ^ u128::from(moved.swap_bytes()) << 64;
        (first.to_be_bytes(), second.to_be_bytes())
    }

    #[test]
    fn value_hash_is_the_start_of_sha_256_and_separates_extra_fields() {
        // `printf '\0abc' | sha256sum`
        let expected = 0x609f_6e36_d240_5585_188d_5cfd_761f_407c;
        assert_eq!(value_hash(b"", b"abc"), expected);
        assert_ne!(value_hash(b"a", b"bc"), value_hash(b"ab", b"c"));
        assert_ne!(value_hash(b"", b"abc"), value_hash(b"abc", b""));
    }

    #[test]
    fn values_with_equal_fast_hashes_have_different_versions() {
        let (first, second) = colliding_values();
        assert_eq!(short_hash(&first), short_hash(&second));
        assert_ne!(value_hash(b"", &first), value_hash(b"", &second));
    }

    #[test]
    fn digest_does_not_depend_on_the_order() {
        let a = Digest::of(&[b"a"]);
        let b = Digest::of(&[b"b"]);
        assert_eq!(a.plus(b), b.plus(a));
        assert_eq!(a.plus(b).minus(a), b);
    }

    #[test]
    fn parts_are_separated_by_their_lengths() {
        assert_ne!(Digest::of(&[b"ab", b"c"]), Digest::of(&[b"a", b"bc"]));
    }

    #[test]
    fn names_of_any_length_can_be_hashed() {
        let long = [7; 255];
        let parts: [&[u8]; 4] = [&long, &long, &long, b"x"];
        assert_ne!(Digest::of(&parts), Digest::of(&[&long, &long, &long, b"y"]));
        // The largest size that is hashed on the stack, and a byte more.
        assert_ne!(Digest::of(&[&long[..248]]), Digest::of(&[&long[..249]]));
    }

    #[test]
    fn attachments_with_different_contents_have_different_digests_and_signatures() {
        let key = NodeKey::from_secret([1; 32]);
        let other = NodeKey::from_secret([2; 32]);
        let record = |network: &str, name: &str, joined, left, key: &NodeKey| {
            let network = NetworkId::new(network).unwrap();
            let node = key.id(NodeName::new(name).unwrap());
            let subject = (&network, &node, Stamp(LamportTime(joined)));
            AttachmentRecord::sign(subject, left, key, "c")
        };
        let all = [
            record("a", "a", 1, false, &key),
            record("b", "a", 1, false, &key),
            record("a", "b", 1, false, &key),
            record("a", "a", 2, false, &key),
            record("a", "a", 1, true, &key),
            record("a", "a", 1, false, &other),
        ];
        let digests: std::collections::BTreeSet<_> =
            all.iter().map(AttachmentRecord::digest).collect();
        assert_eq!(digests.len(), all.len());
        assert!(all[0].is_valid(&key.public(), "c"));
        assert!(!all[0].is_valid(&other.public(), "c"));
        let forged = AttachmentRecord {
            left: true,
            ..all[0].clone()
        };
        assert!(!forged.is_valid(&key.public(), "c"));
    }
}
