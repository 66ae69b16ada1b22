//! Keys of nodes, and what nodes sign with them.
//!
//! A node is identified by its Ed25519 key pair. The node signs a record that contains its address ([`SignedNode`]). It
//! also signs each of its attachments to networks. Other nodes store and forward these records unchanged. So no other
//! node, not even a member of the cluster, can forge a node's address, its leave or the end of its attachments.
//!
//! A signature covers its purpose, the cluster's name and the signed parts with their lengths. It is therefore valid for
//! one purpose in one cluster only.

mod attestation;

use std::cmp::Ordering;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use ed25519_compact::{KeyPair, PublicKey, Seed};
use sha2::{Digest as _, Sha256};

pub use self::attestation::{Attestation, ExchangeKey};
use crate::config::Storage;
use crate::id::{Epoch, NodeId, NodeName, NodeTag};

/// Ed25519 signature.
pub type Signature = [u8; 64];

/// Purpose of a signature.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Purpose {
    /// A record that a node signs about itself.
    Node,
    /// An attachment of a node to a network, or its end.
    Attachment,
    /// The answer to another process that uses the same key.
    Proof,
    /// An [`Attestation`].
    Attestation,
}

impl Purpose {
    fn as_bytes(self) -> &'static [u8] {
        match self {
            Self::Node => b"networkdb 2 node",
            Self::Attachment => b"networkdb 2 attachment",
            Self::Proof => b"networkdb 2 proof",
            Self::Attestation => b"networkdb 2 attestation",
        }
    }

    /// Returns the signed bytes: purpose, cluster and parts, each with its length.
    fn message(self, cluster: &str, parts: &[&[u8]]) -> Vec<u8> {
        let mut message = Vec::new();
        for part in [self.as_bytes(), cluster.as_bytes()].iter().chain(parts) {
            message.extend_from_slice(&(part.len() as u64).to_le_bytes());
            message.extend_from_slice(part);
        }
        message
    }
}

/// Key pair of a node. `Debug` shows only its tag.
#[derive(Clone, Eq, PartialEq)]
pub struct NodeKey(KeyPair);

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeKey({})", self.tag())
    }
}

impl NodeKey {
    /// Returns the key pair that belongs to a random secret. Panics if the secret consists of zeros.
    #[must_use]
    pub fn from_secret(secret: [u8; 32]) -> Self {
        Self(KeyPair::from_seed(Seed::new(secret)))
    }

    /// Returns the secret.
    #[must_use]
    pub(crate) fn secret(&self) -> [u8; 32] {
        *self.0.sk.seed()
    }

    /// Returns the public key.
    #[must_use]
    pub fn public(&self) -> [u8; 32] {
        *self.0.pk
    }

    /// Returns the short name of the public key.
    #[must_use]
    pub fn tag(&self) -> NodeTag {
        tag_of(&self.0.pk)
    }

    /// Returns the id of the node with this key and a name.
    #[must_use]
    pub fn id(&self, name: NodeName) -> NodeId {
        NodeId::new(name, self.tag())
    }

    pub(crate) fn sign(&self, purpose: Purpose, cluster: &str, parts: &[&[u8]]) -> Signature {
        *self.0.sk.sign(purpose.message(cluster, parts), None)
    }
}

/// Returns the tag of a public key.
pub(crate) fn tag_of(public: &[u8; 32]) -> NodeTag {
    let hash = Sha256::digest(public);
    NodeTag(u64::from_be_bytes(
        hash[..8].try_into().expect("8 of 32 bytes"),
    ))
}

/// Returns true if the owner of a public key has signed the parts.
pub(crate) fn is_signed(
    public: &[u8; 32],
    signature: &Signature,
    purpose: Purpose,
    cluster: &str,
    parts: &[&[u8]],
) -> bool {
    let message = purpose.message(cluster, parts);
    let check = || {
        let signature = ed25519_compact::Signature::new(*signature);
        PublicKey::new(*public).verify(&message, &signature).is_ok()
    };
    #[cfg(feature = "simulation")]
    return checked::once([&public[..], signature, &message].concat(), check);
    #[cfg(not(feature = "simulation"))]
    check()
}

/// Cache of signature checks that simulated nodes share. Without it, each of a thousand nodes would check the same
/// record.
#[cfg(feature = "simulation")]
mod checked {
    use std::collections::BTreeMap;
    use std::sync::{Mutex, MutexGuard};

    use twox_hash::XxHash3_128;

    const RESULTS_MAX: usize = 1 << 20;

    static RESULTS: Mutex<BTreeMap<u128, bool>> = Mutex::new(BTreeMap::new());

    fn results() -> MutexGuard<'static, BTreeMap<u128, bool>> {
        RESULTS.lock().expect("no check panics")
    }

    pub(super) fn once(subject: Vec<u8>, check: impl FnOnce() -> bool) -> bool {
        let subject = XxHash3_128::oneshot(&subject);
        if let Some(result) = results().get(&subject) {
            return *result;
        }
        let result = check();
        let mut results = results();
        if results.len() >= RESULTS_MAX {
            results.clear();
        }
        results.insert(subject, result);
        result
    }
}

/// Statement of a node about itself.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct NodeStatement {
    /// The node. Its tag is that of the public key.
    pub node: NodeId,
    /// Its public key.
    pub public: [u8; 32],
    /// Sequence number of the statement. Only the node's statement with the highest number counts.
    pub epoch: Epoch,
    /// The address at which other nodes reach it.
    pub addr: SocketAddr,
    /// True if the node has left the cluster.
    pub left: bool,
    /// The highest protocol version that the node supports.
    pub protocol: u8,
    /// The node's storage of lasting entries.
    pub storage: Storage,
}

impl NodeStatement {
    /// The protocol version of this node. Version 4 has the frames of version 3. It adds requests for copies, and the
    /// release of the tombstones of lasting entries.
    pub(crate) const PROTOCOL: u8 = 4;

    /// Returns true if the node has an earlier protocol version than this one.
    pub(crate) fn is_outdated(&self) -> bool {
        self.protocol < Self::PROTOCOL
    }
}

/// A [`NodeStatement`] with its encoding and signature. Cheap to clone.
#[derive(Clone, Eq, PartialEq)]
pub struct SignedNode(Arc<Signed>);

#[derive(Eq, PartialEq)]
struct Signed {
    statement: NodeStatement,
    encoded: Bytes,
    signature: Signature,
}

impl fmt::Debug for SignedNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.statement.fmt(f)
    }
}

impl std::ops::Deref for SignedNode {
    type Target = NodeStatement;

    fn deref(&self) -> &NodeStatement {
        &self.0.statement
    }
}

impl SignedNode {
    /// Combines a statement with its encoding and a signature, which may be wrong; see [`Self::is_valid`].
    pub(crate) fn new(statement: NodeStatement, encoded: Bytes, signature: Signature) -> Self {
        Self(Arc::new(Signed {
            statement,
            encoded,
            signature,
        }))
    }

    /// Signs an encoded statement.
    pub(crate) fn sign(
        statement: NodeStatement,
        encoded: Bytes,
        key: &NodeKey,
        cluster: &str,
    ) -> Self {
        let signature = key.sign(Purpose::Node, cluster, &[&encoded]);
        Self::new(statement, encoded, signature)
    }

    /// Returns true if the statement was signed by the node that it describes, for the given cluster.
    pub(crate) fn is_valid(&self, cluster: &str) -> bool {
        let Signed {
            statement,
            encoded,
            signature,
        } = &*self.0;
        let parts: &[&[u8]] = &[encoded];
        is_signed(&statement.public, signature, Purpose::Node, cluster, parts)
    }

    /// Returns the signed bytes.
    pub(crate) fn encoded(&self) -> &Bytes {
        &self.0.encoded
    }

    /// Returns the signature.
    pub(crate) fn signature(&self) -> &Signature {
        &self.0.signature
    }

    /// Compares two statements of one node. The higher one counts.
    pub(crate) fn precedence(&self, other: &Self) -> Ordering {
        let order = |signed: &Self| (signed.epoch, signed.left);
        let order = order(self).cmp(&order(other));
        // Break ties by the encoding, so that all nodes choose the same statement if a node signs two with one epoch.
        order.then_with(|| self.encoded().cmp(other.encoded()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Access for other tests.
    impl NodeKey {
        /// Returns the key of a test's node, which is derived from its name.
        pub(crate) fn of_test(name: impl AsRef<str>) -> Self {
            Self::from_secret(Sha256::digest(name.as_ref()).into())
        }
    }

    /// Access for other tests.
    impl NodeId {
        /// Returns the id of a test's node, whose key is derived from its name.
        pub(crate) fn of_test(name: impl AsRef<str>) -> Self {
            let name = NodeName::new(name).expect("a valid name");
            NodeKey::of_test(name.as_str()).id(name)
        }
    }

    #[test]
    fn signature_is_valid_for_its_key_purpose_cluster_and_parts_only() {
        let key = NodeKey::from_secret([1; 32]);
        let other = NodeKey::from_secret([2; 32]);
        let signature = key.sign(Purpose::Node, "c", &[b"ab", b"c"]);
        let is_valid = |key: &NodeKey, purpose, cluster, parts: &[&[u8]]| {
            is_signed(&key.public(), &signature, purpose, cluster, parts)
        };
        assert!(is_valid(&key, Purpose::Node, "c", &[b"ab", b"c"]));
        assert!(!is_valid(&other, Purpose::Node, "c", &[b"ab", b"c"]));
        assert!(!is_valid(&key, Purpose::Attachment, "c", &[b"ab", b"c"]));
        assert!(!is_valid(&key, Purpose::Node, "d", &[b"ab", b"c"]));
        assert!(!is_valid(&key, Purpose::Node, "c", &[b"a", b"bc"]));
    }

    #[test]
    fn debug_does_not_show_the_secret() {
        let key = NodeKey::from_secret([7; 32]);
        assert_eq!(key.secret(), [7; 32]);
        assert_eq!(format!("{key:?}"), format!("NodeKey({})", key.tag()));
    }
}
