//! Roster: a shared list of the live members, and of the nodes that are attached to each network.
//!
//! The cluster state is the only writer. Broadcasts, digests and syncs choose their peers here. A *tag* is a short hash
//! of a node's public key.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use super::trees::{Peer, Trees};
use crate::id::{NetworkId, NodeId, NodeTag};
use crate::sync::RwLock;

/// A group of nodes that receive the same broadcasts.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Scope {
    /// All members.
    Cluster,
    /// The nodes attached to a network.
    Network(NetworkId),
}

/// The live members, and the nodes that are attached to each network. Code outside the engine can read the roster too.
#[derive(Debug, Default)]
pub struct Roster {
    inner: RwLock<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    members: BTreeMap<NodeId, SocketAddr>,
    /// The member at each address.
    tags: BTreeMap<SocketAddr, NodeTag>,
    attached: BTreeMap<NetworkId, BTreeSet<NodeId>>,
    /// The nodes of each scope as a list, for drawing random nodes. A list is sorted by id, and is built at its first
    /// use.
    lists: BTreeMap<Scope, Vec<(NodeId, SocketAddr)>>,
    /// The broadcast trees of each network. They are built at their first use.
    trees: BTreeMap<NetworkId, Arc<Trees>>,
}

impl Inner {
    /// Updates a node in the cached list and trees of a scope. If `addr` is `None`, removes the node from them.
    fn update(&mut self, scope: &Scope, node: &NodeId, addr: Option<SocketAddr>) {
        if let Some(list) = self.lists.get_mut(scope) {
            let found = list.binary_search_by(|(id, _)| id.cmp(node));
            let entry = addr.map(|addr| (node.clone(), addr));
            list.splice(found.map_or_else(|at| at..at, |at| at..at + 1), entry);
        }
        if let Scope::Network(network) = scope
            && let Some(trees) = self.trees.get_mut(network)
        {
            let tag = node.tag();
            Arc::make_mut(trees).set(tag, addr.map(|addr| Peer { tag, addr }));
        }
    }
}

impl Roster {
    /// Lists the members that are up with their addresses, this node included.
    #[must_use]
    pub fn members(&self) -> Vec<(NodeId, SocketAddr)> {
        let inner = self.inner.read();
        let members = inner.members.iter();
        members.map(|(id, addr)| (id.clone(), *addr)).collect()
    }

    /// Returns the address of a member that is up.
    #[must_use]
    pub fn addr(&self, node: &NodeId) -> Option<SocketAddr> {
        self.inner.read().members.get(node).copied()
    }

    /// Returns the tag of the member at an address, or 0 if there is none.
    pub(crate) fn tag_at(&self, addr: SocketAddr) -> NodeTag {
        let inner = self.inner.read();
        inner.tags.get(&addr).copied().unwrap_or_default()
    }

    /// Lists the live nodes that are attached to a network, including this node if it is attached.
    #[must_use]
    pub fn attached(&self, network: &NetworkId) -> Vec<NodeId> {
        let inner = self.inner.read();
        let nodes = inner.attached.get(network);
        nodes.map_or(Vec::new(), |nodes| nodes.iter().cloned().collect())
    }

    /// Returns the node with the lowest id among those that are up and attached to a network.
    pub(crate) fn first_attached(&self, network: &NetworkId) -> Option<NodeId> {
        self.inner.read().attached.get(network)?.first().cloned()
    }

    /// Returns the number of nodes in a scope, this node included.
    pub(crate) fn count(&self, scope: &Scope) -> usize {
        let inner = self.inner.read();
        match scope {
            Scope::Cluster => inner.members.len(),
            Scope::Network(network) => inner.attached.get(network).map_or(0, BTreeSet::len),
        }
    }

    /// Returns the number of members that are up, this node included.
    pub(crate) fn count_members(&self) -> usize {
        self.count(&Scope::Cluster)
    }

    /// Returns true if the cluster has more than ten members. In such a cluster, an idle node lengthens the intervals
    /// of its less important timers.
    pub(crate) fn is_large(&self) -> bool {
        self.count_members() > 10
    }

    /// Returns the number of live nodes that are attached to a network.
    pub(crate) fn count_attached(&self, network: &NetworkId) -> usize {
        let inner = self.inner.read();
        inner.attached.get(network).map_or(0, BTreeSet::len)
    }

    /// Returns the live nodes that are attached to a network, with their addresses. The node `me` is left out.
    pub(crate) fn peers(&self, network: &NetworkId, me: &NodeId) -> BTreeMap<NodeId, SocketAddr> {
        let inner = self.inner.read();
        let nodes = inner.attached.get(network).into_iter().flatten();
        let others = nodes.filter(|id| *id != me);
        let peers = others.filter_map(|id| Some((id.clone(), *inner.members.get(id)?)));
        peers.collect()
    }

    /// Returns the addresses of all nodes in a scope except `me`.
    pub(crate) fn others(&self, scope: &Scope, me: &NodeId) -> Vec<SocketAddr> {
        let inner = self.inner.read();
        match scope {
            Scope::Cluster => {
                let others = inner.members.iter().filter(|(id, _)| *id != me);
                others.map(|(_, addr)| *addr).collect()
            }
            Scope::Network(network) => {
                let nodes = inner.attached.get(network).into_iter().flatten();
                let others = nodes.filter(|id| *id != me);
                let addrs = others.filter_map(|id| inner.members.get(id).copied());
                addrs.collect()
            }
        }
    }

    /// Draws up to `count` random nodes of a scope, never `me`.
    pub(crate) fn draw(
        &self,
        scope: &Scope,
        count: usize,
        me: &NodeId,
        rng: &mut StdRng,
    ) -> Vec<(NodeId, SocketAddr)> {
        let mut inner = self.inner.write();
        let inner = &mut *inner;
        if !inner.lists.contains_key(scope) {
            let list = match scope {
                Scope::Cluster => {
                    let members = inner.members.iter();
                    members.map(|(id, addr)| (id.clone(), *addr)).collect()
                }
                Scope::Network(network) => {
                    let ids = inner.attached.get(network).into_iter().flatten();
                    ids.filter_map(|id| Some((id.clone(), *inner.members.get(id)?)))
                        .collect()
                }
            };
            inner.lists.insert(scope.clone(), list);
        }
        let all = &inner.lists[scope];
        // Draw one extra node, because the sample may contain this node.
        let drawn = all.sample(rng, count + 1).filter(|(id, _)| id != me);
        drawn.take(count).cloned().collect()
    }

    /// Returns the broadcast trees of a network.
    pub(crate) fn trees(&self, network: &NetworkId) -> Arc<Trees> {
        let mut inner = self.inner.write();
        if let Some(trees) = inner.trees.get(network) {
            return Arc::clone(trees);
        }
        let peer = |id: &NodeId| {
            Some(Peer {
                tag: id.tag(),
                addr: *inner.members.get(id)?,
            })
        };
        let Some(ids) = inner.attached.get(network) else {
            return Arc::new(Trees::new(Vec::new()));
        };
        let trees = Arc::new(Trees::new(ids.iter().filter_map(peer).collect()));
        inner.trees.insert(network.clone(), Arc::clone(&trees));
        trees
    }

    /// Adds a member that is up, or removes it when `addr` is `None`.
    pub(super) fn set_member(&self, node: &NodeId, addr: Option<SocketAddr>) {
        let mut inner = self.inner.write();
        let attached = inner.attached.iter().filter(|(_, it)| it.contains(node));
        let scopes = attached.map(|(network, _)| Scope::Network(network.clone()));
        for scope in Vec::from_iter(scopes.chain([Scope::Cluster])) {
            inner.update(&scope, node, addr);
        }
        let before = match addr {
            Some(addr) => inner.members.insert(node.clone(), addr),
            None => inner.members.remove(node),
        };
        if let Some(before) = before
            && inner.tags.get(&before) == Some(&node.tag())
        {
            inner.tags.remove(&before);
        }
        if let Some(addr) = addr {
            inner.tags.insert(addr, node.tag());
        }
    }

    /// Adds a node to the live attached nodes of a network, or removes it.
    pub(super) fn set_attached(&self, network: &NetworkId, node: &NodeId, is_live: bool) {
        let mut inner = self.inner.write();
        let scope = Scope::Network(network.clone());
        let addr = inner.members.get(node).copied();
        let nodes = inner.attached.entry(network.clone()).or_default();
        let is_changed = match is_live {
            true => nodes.insert(node.clone()),
            false => nodes.remove(node),
        };
        if nodes.is_empty() {
            inner.attached.remove(network);
            inner.lists.remove(&scope);
            inner.trees.remove(network);
        } else if is_changed {
            inner.update(&scope, node, addr.filter(|_| is_live));
        }
    }

    /// Removes everything.
    pub(super) fn clear(&self) {
        *self.inner.write() = Inner::default();
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId::of_test(format!("n{number}"))
    }

    fn addr(number: u8) -> SocketAddr {
        ([127, 0, 0, number], 1).into()
    }

    proptest::proptest! {
        #[test]
        fn updated_lists_and_trees_equal_new_ones(steps in proptest::collection::vec((0..2, 1..6_u8, 0..3_u8), 0..60)) {
            let roster = Roster::default();
            let network = NetworkId::new("net").unwrap();
            let read = || {
                let draw = |scope| roster.draw(&scope, 9, &node(0), &mut StdRng::seed_from_u64(1));
                (roster.trees(&network), [Scope::Cluster, Scope::Network(network.clone())].map(draw))
            };
            for (kind, number, value) in steps {
                match kind {
                    0 => roster.set_member(&node(number), (value > 0).then(|| addr(10 * value + number))),
                    _ => roster.set_attached(&network, &node(number), value > 0),
                }
                let updated = read();
                roster.inner.write().lists.clear();
                roster.inner.write().trees.clear();
                assert_eq!(updated, read());
            }
        }
    }

    #[test]
    fn attached_node_that_is_down_is_neither_listed_nor_drawn() {
        let roster = Roster::default();
        let network = NetworkId::new("net").unwrap();
        for number in 1..=3 {
            roster.set_attached(&network, &node(number), true);
        }
        roster.set_member(&node(1), Some(addr(1)));
        roster.set_member(&node(2), Some(addr(2)));
        let scope = Scope::Network(network);
        assert_eq!(roster.others(&scope, &node(1)), [addr(2)]);
        let mut rng = StdRng::seed_from_u64(1);
        let drawn = roster.draw(&scope, 9, &node(1), &mut rng);
        assert_eq!(drawn, [(node(2), addr(2))]);
        roster.set_member(&node(2), None);
        assert_eq!(roster.draw(&scope, 9, &node(1), &mut rng), []);
    }

    #[test]
    fn address_belongs_to_the_member_that_came_up_there_last() {
        let roster = Roster::default();
        roster.set_member(&node(1), Some(addr(1)));
        roster.set_member(&node(2), Some(addr(1)));
        roster.set_member(&node(1), None);
        assert_eq!(roster.tag_at(addr(1)), node(2).tag());
        roster.set_member(&node(2), Some(addr(2)));
        assert_eq!(roster.tag_at(addr(1)), NodeTag(0));
        assert_eq!(roster.tag_at(addr(2)), node(2).tag());
    }
}
