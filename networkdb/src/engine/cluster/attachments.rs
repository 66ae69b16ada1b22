//! The last known attachment of each node to each network.
//!
//! There is one record for each network and node, and two versions of it are compared by the pair (stamp, left). The
//! higher version wins, whatever the order of arrival. An attachment is stored only if its node is known, so the
//! signature of every stored attachment was checked.
//!
//! A *stamp* is the Lamport time at which a node joined a network. The stamp identifies the attachment. The record of
//! an ended attachment *fades* near the end of its retention time: the record leaves the digests and is no longer sent.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::id::{NetworkId, NodeId, Stamp};
use crate::identity::Signature;
use crate::record::{AttachmentRecord, Digest};

/// The last known attachment of a node to a network.
#[derive(Clone, Debug)]
pub(super) struct Attachment {
    pub stamp: Stamp,
    pub left: bool,
    pub signature: Signature,
    /// Time at which the record of an ended attachment expires, in milliseconds since the engine started.
    pub expires: Option<u64>,
    pub is_faded: bool,
}

impl Attachment {
    fn is_exchanged(&self, now: u64) -> bool {
        !self.is_faded && self.expires.is_none_or(|at| at > now)
    }

    /// Returns the record as it is sent to other nodes.
    pub(super) fn record(&self, network: &NetworkId, node: &NodeId, now: u64) -> AttachmentRecord {
        let residual = |at: u64| Duration::from_millis(at.saturating_sub(now).max(1));
        AttachmentRecord {
            network: network.clone(),
            node: node.clone(),
            stamp: self.stamp,
            left: self.left,
            signature: self.signature,
            residual: self.expires.map(residual),
        }
    }
}

/// All known attachments.
#[derive(Clone, Debug, Default)]
pub(super) struct Attachments {
    networks: BTreeMap<NetworkId, BTreeMap<NodeId, Attachment>>,
    by_node: BTreeMap<NodeId, OfNode>,
}

/// The attachments of one node.
#[derive(Clone, Debug, Default)]
struct OfNode {
    networks: BTreeSet<NetworkId>,
    /// Sum of the hashes of the records that have not faded.
    digest: Digest,
}

impl Attachments {
    pub(super) fn get(&self, network: &NetworkId, node: &NodeId) -> Option<&Attachment> {
        self.networks.get(network)?.get(node)
    }

    /// Returns true if the last record of the node says that the node is attached. The node may be down.
    pub(super) fn is_attached(&self, network: &NetworkId, node: &NodeId) -> bool {
        self.get(network, node).is_some_and(|known| !known.left)
    }

    /// Lists the nodes whose last record says that they are attached to a network. They may be down.
    pub(super) fn attached_to(&self, network: &NetworkId) -> impl Iterator<Item = &NodeId> {
        let nodes = self.networks.get(network).into_iter().flatten();
        nodes.filter(|(_, known)| !known.left).map(|(node, _)| node)
    }

    /// Returns true if there is no room for the attachments of another network.
    pub(super) fn is_full_for(&self, network: &NetworkId, networks_max: usize) -> bool {
        self.networks.len() >= networks_max && !self.networks.contains_key(network)
    }

    /// Lists the networks that have an attachment, ended ones included.
    pub(super) fn networks(&self) -> impl Iterator<Item = &NetworkId> {
        self.networks.keys()
    }

    /// Lists the networks of a node, ended attachments included.
    pub(super) fn networks_of(&self, node: &NodeId) -> Vec<NetworkId> {
        let networks = self.by_node.get(node).map(|of_node| &of_node.networks);
        networks.map_or(Vec::new(), |networks| networks.iter().cloned().collect())
    }

    /// Returns the number of attachments of a node, ended ones included.
    pub(super) fn count_of(&self, node: &NodeId) -> usize {
        let of_node = self.by_node.get(node);
        of_node.map_or(0, |of_node| of_node.networks.len())
    }

    /// Returns the digest of the attachments of a node.
    pub(super) fn digest_of(&self, node: &NodeId) -> Digest {
        let of_node = self.by_node.get(node);
        of_node.map_or(Digest::default(), |of_node| of_node.digest)
    }

    /// Returns the number of attachments, ended ones included.
    pub(super) fn len(&self) -> usize {
        self.networks.values().map(BTreeMap::len).sum()
    }

    /// Applies a record if it is newer than the known one. Returns true if the record was applied.
    pub(super) fn apply(&mut self, record: &AttachmentRecord, expires: Option<u64>) -> bool {
        let known = self.get(&record.network, &record.node);
        let known = known.map(|known| (known.stamp, known.left));
        if known >= Some((record.stamp, record.left)) {
            return false;
        }
        self.remove(&record.network, &record.node);
        let attachment = Attachment {
            stamp: record.stamp,
            left: record.left,
            signature: record.signature,
            expires,
            is_faded: false,
        };
        let nodes = self.networks.entry(record.network.clone()).or_default();
        nodes.insert(record.node.clone(), attachment);
        let of_node = self.by_node.entry(record.node.clone()).or_default();
        of_node.networks.insert(record.network.clone());
        of_node.digest = of_node.digest.plus(record.digest());
        true
    }

    pub(super) fn remove(&mut self, network: &NetworkId, node: &NodeId) {
        let Some(nodes) = self.networks.get_mut(network) else {
            return;
        };
        let removed = nodes.remove(node);
        if nodes.is_empty() {
            self.networks.remove(network);
        }
        if let Some(removed) = removed
            && let Some(of_node) = self.by_node.get_mut(node)
        {
            if !removed.is_faded {
                let digest = removed.record(network, node, 0).digest();
                of_node.digest = of_node.digest.minus(digest);
            }
            of_node.networks.remove(network);
            if of_node.networks.is_empty() {
                self.by_node.remove(node);
            }
        }
    }

    /// Marks ended attachments as faded if `has_faded` is true for their expiry time. Returns the nodes of these
    /// attachments.
    pub(super) fn fade(&mut self, has_faded: impl Fn(u64) -> bool) -> BTreeSet<NodeId> {
        let mut faded = BTreeSet::new();
        for (network, nodes) in &mut self.networks {
            for (node, known) in nodes {
                if !known.is_faded && known.expires.is_some_and(&has_faded) {
                    known.is_faded = true;
                    let digest = known.record(network, node, 0).digest();
                    if let Some(of_node) = self.by_node.get_mut(node) {
                        of_node.digest = of_node.digest.minus(digest);
                    }
                    faded.insert(node.clone());
                }
            }
        }
        faded
    }

    /// Gives a faded record a new expiry time and includes it in the digest again.
    pub(super) fn renew(&mut self, network: &NetworkId, node: &NodeId, expires: u64) {
        let nodes = self.networks.get_mut(network);
        if let Some(known) = nodes.and_then(|nodes| nodes.get_mut(node))
            && known.is_faded
        {
            known.is_faded = false;
            known.expires = Some(expires);
            let digest = known.record(network, node, 0).digest();
            if let Some(of_node) = self.by_node.get_mut(node) {
                of_node.digest = of_node.digest.plus(digest);
            }
        }
    }

    /// Lists the attachments that have expired.
    pub(super) fn expired(&self, now: u64) -> Vec<(NetworkId, NodeId)> {
        let mut expired = Vec::new();
        for (network, nodes) in &self.networks {
            let due = nodes
                .iter()
                .filter(|(_, known)| known.expires.is_some_and(|at| at <= now));
            expired.extend(due.map(|(node, _)| (network.clone(), node.clone())));
        }
        expired
    }

    /// Returns the attachments to a network as they are sent to other nodes.
    pub(super) fn export(&self, network: &NetworkId, now: u64) -> Vec<AttachmentRecord> {
        let nodes = self.networks.get(network).into_iter().flatten();
        nodes
            .filter(|(_, known)| known.is_exchanged(now))
            .map(|(node, known)| known.record(network, node, now))
            .collect()
    }

    /// Returns the attachments of a node as they are sent to other nodes.
    pub(super) fn export_of(&self, node: &NodeId, now: u64) -> Vec<AttachmentRecord> {
        let of_node = self.by_node.get(node).into_iter();
        of_node
            .flat_map(|of_node| &of_node.networks)
            .filter_map(|network| Some((network, self.get(network, node)?)))
            .filter(|(_, known)| known.is_exchanged(now))
            .map(|(network, known)| known.record(network, node, now))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attachment_is_exchanged_until_it_fades_or_expires() {
        let attachment = |expires, is_faded| Attachment {
            stamp: Stamp::default(),
            left: true,
            signature: [0; 64],
            expires,
            is_faded,
        };
        let cases = [
            (None, false, true),
            (Some(11), false, true),
            (Some(10), false, false),
            (Some(9), false, false),
            (None, true, false),
            (Some(11), true, false),
        ];
        for (expires, is_faded, is_exchanged) in cases {
            let known = attachment(expires, is_faded);
            assert_eq!(known.is_exchanged(10), is_exchanged, "{known:?}");
        }
    }
}
