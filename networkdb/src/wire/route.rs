//! Routes: the part of a broadcast tree for which the receiver of a message is responsible.
//!
//! A route is appended to an encoded message as further fields of its envelope. So the message is encoded only once for
//! all branches of the tree.

use bytes::{BufMut as _, Bytes, BytesMut};
use prost::Message as _;

use super::proto;

/// Largest number of bytes that a route adds to a message.
pub(crate) const ROUTE_BYTES: usize = 23;

/// One of the two broadcast trees of a network.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Tree {
    First,
    Second,
}

/// The positions `first..=last` of a tree.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Route {
    pub tree: Tree,
    pub first: u64,
    pub last: u64,
}

impl Route {
    /// Returns the route to all nodes.
    pub(crate) fn whole(tree: Tree) -> Self {
        Self {
            tree,
            first: 0,
            last: u64::MAX,
        }
    }

    /// Returns the route of an encoded message, `None` if it has no route or names an unknown tree.
    pub(crate) fn read(message: &Bytes) -> Option<Self> {
        let proto::Route { tree, first, last } = proto::Route::decode(message.clone()).ok()?;
        let tree = match tree {
            1 => Tree::First,
            2 => Tree::Second,
            _ => return None,
        };
        Some(Self { tree, first, last })
    }

    /// Returns an encoded message with this route.
    pub(crate) fn append_to(self, message: &[u8]) -> Bytes {
        let route = proto::Route {
            tree: match self.tree {
                Tree::First => 1,
                Tree::Second => 2,
            },
            first: self.first,
            last: self.last,
        };
        let mut routed = BytesMut::with_capacity(message.len() + ROUTE_BYTES);
        routed.put_slice(message);
        route.encode_raw(&mut routed);
        routed.freeze()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::{Message, compound, compressed, decode_frame};
    use super::*;
    use crate::id::NetworkId;

    proptest! {
        #[test]
        fn route_is_read_back_and_leaves_the_message_as_it_is(is_first: bool, first: u64, last: u64, copies in 1..9_usize) {
            let tree = if is_first { Tree::First } else { Tree::Second };
            let route = Route { tree, first, last };
            let end = Message::SyncEnd { network: NetworkId::new("n".repeat(200)).unwrap() };
            let message = compressed(compound(vec![end.encode(); copies]));
            let routed = route.append_to(&message);
            prop_assert!(routed.len() <= message.len() + ROUTE_BYTES);
            prop_assert_eq!(Route::read(&message), None);
            prop_assert_eq!(Route::read(&routed), Some(route));
            prop_assert_eq!(decode_frame(routed).messages, vec![end; copies]);
        }
    }
}
