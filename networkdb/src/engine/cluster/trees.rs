//! Broadcast trees: they decide which nodes relay a write, if a network is too large for the writer to reach each node
//! directly.
//!
//! Each node has a position in each of two trees. The position follows from the node's *tag*, a short hash of its
//! public key. A message names a range of positions, its *route*. The receiver splits that range into parts, based on
//! the nodes that it knows, and sends the message to one node of each part. The writer begins with all positions. So
//! the nodes need not agree on the list of members.
//!
//! Invariants:
//! * The parts of a route do not overlap, and no part contains the node that has split the route. So a node gets at
//!   most one copy in each tree, and every path ends, whatever the nodes know.
//! * A node has children in only one tree, which one bit of its tag selects. So a dead node breaks the paths of only
//!   one tree.
//!
//! Implements `docs/internals/protocol.md`, section "Push".

use std::net::SocketAddr;

use crate::id::NodeTag;
use crate::wire::{Route, Tree};

/// The bit of a tag that selects the tree in which the node has children. This bit is far from the bits that dominate
/// the node's position in either tree, so the choice is independent of the positions.
const SIDE_BIT: u64 = 1 << 31;
/// Multiplier for Fibonacci hashing: an odd number near 2^64 divided by the golden ratio.
const MIX: u64 = 0x9e37_79b9_7f4a_7c15;

/// A live node that is attached to the network.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Peer {
    pub tag: NodeTag,
    pub addr: SocketAddr,
}

/// A receiver, and the positions for which it is responsible.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Branch {
    pub to: Peer,
    pub route: Route,
}

/// The nodes of one network, in the order of each tree.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Trees {
    first: Vec<Peer>,
    second: Vec<Peer>,
}

impl Trees {
    pub(crate) fn new(mut first: Vec<Peer>) -> Self {
        let mut second = first.clone();
        first.sort_unstable_by_key(|peer| position(Tree::First, peer.tag));
        second.sort_unstable_by_key(|peer| position(Tree::Second, peer.tag));
        Self { first, second }
    }

    /// Adds a node, replaces it, or removes it.
    pub(super) fn set(&mut self, tag: NodeTag, peer: Option<Peer>) {
        for (tree, order) in [
            (Tree::First, &mut self.first),
            (Tree::Second, &mut self.second),
        ] {
            let found =
                order.binary_search_by_key(&position(tree, tag), |it| position(tree, it.tag));
            order.splice(found.map_or_else(|at| at..at, |at| at..at + 1), peer);
        }
    }

    /// Returns true if a node is live and attached.
    pub(crate) fn contains(&self, tag: NodeTag) -> bool {
        let found = self.first.binary_search_by_key(&tag, |peer| peer.tag);
        found.is_ok()
    }

    /// Splits a route into about `fanout_max` parts at most, and chooses a receiver for each.
    ///
    /// Nodes that `is_usable` rejects are not chosen as receivers, but their positions still belong to a part.
    pub(crate) fn branches(
        &self,
        route: Route,
        me: NodeTag,
        fanout_max: usize,
        is_usable: impl Fn(&Peer) -> bool,
    ) -> Vec<Branch> {
        let sides = without(route, position(route.tree, me));
        let count = sides.clone().map(|side| self.within(side).len()).sum();
        let size = part_size(count, fanout_max);
        let mut branches = Vec::new();
        for side in sides {
            for (route, peers) in split(side, self.within(side), size) {
                let usable = peers.iter().filter(|peer| is_usable(peer));
                let relays = usable.filter(|peer| tree_of(peer.tag) == route.tree);
                // The choice depends on the sender's tag, so that different senders spread the load over the relays.
                match relays.max_by_key(|peer| (peer.tag.0 ^ me.0).wrapping_mul(MIX)) {
                    Some(&to) => branches.push(Branch { to, route }),
                    None => {
                        let leaves = split(route, peers, 1).filter(|(_, one)| is_usable(&one[0]));
                        branches.extend(leaves.map(|(route, one)| Branch { to: one[0], route }));
                    }
                }
            }
        }
        branches
    }

    /// Returns the partner of `me`: the node that is some steps after `me` in the order of the first tree. `seed`
    /// selects the number of steps. If all nodes use the same seed, each node is the partner of exactly one other node.
    pub(crate) fn partner(&self, me: NodeTag, seed: u64) -> Option<Peer> {
        let own = self.first.binary_search_by_key(&me, |peer| peer.tag).ok()?;
        let others = self.first.len() as u64 - 1;
        let distance = 1 + (seed.wrapping_mul(MIX) >> 32).checked_rem(others)?;
        let distance = usize::try_from(distance).expect("below the number of nodes");
        Some(self.first[(own + distance) % self.first.len()])
    }

    fn within(&self, route: Route) -> &[Peer] {
        let order = match route.tree {
            Tree::First => &self.first,
            Tree::Second => &self.second,
        };
        let from = order.partition_point(|peer| position(route.tree, peer.tag) < route.first);
        let rest = &order[from..];
        &rest[..rest.partition_point(|peer| position(route.tree, peer.tag) <= route.last)]
    }
}

/// Returns the tree in which a node has children.
pub(crate) fn tree_of(tag: NodeTag) -> Tree {
    match tag.0 & SIDE_BIT {
        0 => Tree::First,
        _ => Tree::Second,
    }
}

/// Returns the position of a node in a tree. The two orders are unrelated, so neighbours in one tree are not neighbours
/// in the other.
fn position(tree: Tree, tag: NodeTag) -> u64 {
    match tree {
        Tree::First => tag.0,
        Tree::Second => tag.0.reverse_bits(),
    }
}

/// Returns the parts of a route below and above a position.
fn without(route: Route, own: u64) -> impl Iterator<Item = Route> + Clone {
    let below = own.checked_sub(1).map(|end| Route {
        last: end.min(route.last),
        ..route
    });
    let above = own.checked_add(1).map(|start| Route {
        first: start.max(route.first),
        ..route
    });
    let sides = below.into_iter().chain(above);
    sides.filter(|side| side.first <= side.last)
}

/// Returns the number of nodes in each part of a route. The number is chosen so that the tree has the fewest levels,
/// and nodes on all levels have about the same number of children.
fn part_size(nodes: usize, fanout_max: usize) -> usize {
    let fanout_max = fanout_max.max(2);
    let mut levels = 1;
    while fanout_max.saturating_pow(levels) < nodes {
        levels += 1;
    }
    let is_enough = |fanout: &usize| fanout.saturating_pow(levels) >= nodes;
    let fanout = (1..fanout_max).find(is_enough).unwrap_or(fanout_max);
    nodes.div_ceil(fanout).max(1)
}

/// Splits a route into parts that each contain `size` of the `peers`. The parts leave no gaps, because a gap could
/// contain a node that this node does not know yet.
fn split(route: Route, peers: &[Peer], size: usize) -> impl Iterator<Item = (Route, &[Peer])> {
    let start = move |at: usize| Some(position(route.tree, peers.get(at * size)?.tag));
    peers.chunks(size).enumerate().map(move |(at, part)| {
        let first = start(at).filter(|_| at > 0).unwrap_or(route.first);
        let last = start(at + 1).map_or(route.last, |next| next.saturating_sub(1));
        let tree = route.tree;
        (Route { tree, first, last }, part)
    })
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::collection::btree_set;
    use proptest::prelude::*;

    use super::*;

    const TREES: [Tree; 2] = [Tree::First, Tree::Second];

    /// Copies that each node has received, the nodes with children, and the most hops and children.
    #[derive(Default)]
    struct Spread {
        copies: BTreeMap<u64, u32>,
        inner: BTreeSet<u64>,
        hops: u32,
        children: usize,
    }

    fn trees(tags: impl IntoIterator<Item = u64>) -> Trees {
        let peer = |tag| Peer {
            tag: NodeTag(tag),
            addr: ([127, 0, 0, 1], 1).into(),
        };
        Trees::new(tags.into_iter().map(peer).collect())
    }

    fn spread<'a>(
        writer: u64,
        tree: Tree,
        fanout: usize,
        view: impl Fn(u64) -> &'a Trees,
    ) -> Spread {
        let mut spread = Spread::default();
        let mut queue = vec![(writer, Route::whole(tree), 0)];
        while let Some((node, route, hops)) = queue.pop() {
            let branches = view(node).branches(route, NodeTag(node), fanout, |_| true);
            spread.hops = spread.hops.max(hops);
            spread.children = spread.children.max(branches.len());
            spread
                .inner
                .extend((!branches.is_empty() && node != writer).then_some(node));
            for branch in branches {
                *spread.copies.entry(branch.to.tag.0).or_default() += 1;
                queue.push((branch.to.tag.0, branch.route, hops + 1));
            }
        }
        spread
    }

    fn tag() -> impl Strategy<Value = u64> {
        prop_oneof![20 => any::<u64>(), 1 => 0..4_u64, 1 => u64::MAX - 3..=u64::MAX]
    }

    proptest! {
        #[test]
        fn each_tree_reaches_each_node_once_through_inner_nodes_of_its_own(
            tags in btree_set(tag(), 1..300), writer: prop::sample::Index, fanout in 0..40_usize,
        ) {
            let writer = *tags.iter().nth(writer.index(tags.len())).unwrap();
            let all = trees(tags.iter().copied());
            let [first, second] = TREES.map(|tree| spread(writer, tree, fanout, |_| &all));
            let others = tags.iter().filter(|tag| **tag != writer);
            let once: BTreeMap<u64, u32> = others.map(|tag| (*tag, 1)).collect();
            prop_assert_eq!(&first.copies, &once);
            prop_assert_eq!(&second.copies, &once);
            prop_assert!(first.inner.is_disjoint(&second.inner));
        }

        #[test]
        fn nodes_that_disagree_send_no_second_copy_and_miss_only_nodes_that_one_of_them_lacks(
            tags in btree_set(tag(), 2..100), seed: u64, fanout in 2..12_usize,
        ) {
            // A fifth of the nodes are new, and each of the others knows half of them.
            let is_new = |tag: u64| (tag ^ seed).wrapping_mul(MIX) >> 40 & 0xff < 51;
            let knows = |node: u64, tag: u64| !is_new(tag) || (tag ^ node).wrapping_mul(MIX) >> 63 == 0;
            let view = |node| (node, trees(tags.iter().copied().filter(|tag| knows(node, *tag))));
            let views: BTreeMap<u64, Trees> = tags.iter().copied().map(view).collect();
            let writer = *tags.first().unwrap();
            for tree in TREES {
                let copies = spread(writer, tree, fanout, |node| &views[&node]).copies;
                prop_assert!(copies.values().all(|copies| *copies == 1));
                prop_assert!(!copies.contains_key(&writer));
                prop_assert!(tags.iter().all(|tag| *tag == writer || is_new(*tag) || copies.contains_key(tag)));
            }
        }

        #[test]
        fn node_that_only_the_writer_lacks_is_reached(tags in btree_set(tag(), 3..100), new: prop::sample::Index, fanout in 2..12_usize) {
            let writer = *tags.first().unwrap();
            let new = *tags.iter().nth(1 + new.index(tags.len() - 1)).unwrap();
            let all = trees(tags.iter().copied());
            let known = trees(tags.iter().copied().filter(|tag| *tag != new));
            // Only a node on the same side of the writer can pass the message on.
            for tree in TREES {
                let side = |tag: u64| position(tree, NodeTag(tag)).cmp(&position(tree, NodeTag(writer)));
                let has_relay = tags.iter().any(|tag| *tag != new && side(*tag) == side(new));
                let copies = spread(writer, tree, fanout, |node| if node == writer { &known } else { &all }).copies;
                prop_assert_eq!(copies.contains_key(&new), has_relay);
            }
        }

        #[test]
        fn each_node_is_the_partner_of_one_other(tags in btree_set(tag(), 2..100), seed: u64) {
            let all = trees(tags.iter().copied());
            let partner = |tag: &u64| all.partner(NodeTag(*tag), seed).unwrap().tag.0;
            prop_assert!(tags.iter().all(|tag| partner(tag) != *tag));
            prop_assert_eq!(&tags.iter().map(partner).collect::<BTreeSet<u64>>(), &tags);
        }
    }

    #[test]
    fn thousand_nodes_need_two_hops_and_ten_thousand_three() {
        let tag = |number: u64| crate::record::short_hash(&number.to_le_bytes());
        for (nodes, hops, children) in [(100, 2, 12), (1_000, 2, 34), (10_000, 3, 26)] {
            let all = trees((0..nodes).map(tag));
            let spread = spread(tag(7), Tree::Second, 32, |_| &all);
            assert_eq!(spread.hops, hops, "{nodes} nodes");
            assert!(spread.children <= children, "{}", spread.children);
        }
    }

    #[test]
    fn unusable_nodes_get_no_children() {
        let peer = |number: u64| Peer {
            tag: NodeTag(number << 40),
            addr: ([127, 0, 0, 1], 1).into(),
        };
        let all = Trees::new((1..=90).map(peer).collect());
        let is_usable = |peer: &Peer| (peer.tag.0 >> 40) % 3 == 2;
        let branches = all.branches(Route::whole(Tree::First), NodeTag(1), 32, is_usable);
        assert_eq!(branches.len(), 10);
        assert!(
            branches
                .iter()
                .all(|branch| (branch.to.tag.0 >> 40) % 3 == 2)
        );
    }
}
