//! The nodes of the cluster: their addresses, their states, and the changes of both.
//!
//! [`Known`] remembers which members were reported to a watcher. A watcher that applies all changes therefore has
//! exactly the live members, however slowly it reads.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Interval, MissedTickBehavior, interval};

use super::Db;
use crate::engine::{self, RemovalError, Roster};
use crate::id::{NodeId, NodeName, TableName};
use crate::node::{self, Closed, WatchEvent, WatchFilter, WatchItem};

/// Interval for polling the members' addresses. Polling is needed because the node emits no event when a live member
/// changes its address.
const ADDRESS_PERIOD: Duration = Duration::from_secs(1);

/// A node of the cluster, as this node knows it. Returned by [`Db::members`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Member {
    /// Id of the node.
    pub id: NodeId,
    /// Last known gossip address of the node.
    pub addr: SocketAddr,
    /// State of the node.
    pub state: MemberState,
}

/// State of a [`Member`].
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum MemberState {
    /// The node answers.
    Alive,
    /// The node has missed a probe, and has some seconds to answer. It still counts as live.
    Suspect,
    /// The node has failed, or has stopped with a state directory. Its entries are hidden until it returns.
    Down,
    /// The node has left the cluster, was removed from it, or was replaced by a node with its name.
    Left,
    /// Other nodes have reported the node, but the local node has not reached it yet.
    Heard,
}

/// A change of the live members.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum MemberChange {
    /// The node is live. Reported at the start of the watch, and when a node joins, returns or gets a new address.
    #[non_exhaustive]
    Up {
        /// Id of the node.
        id: NodeId,
        /// Gossip address of the node.
        addr: SocketAddr,
    },
    /// The node has failed, and may return.
    #[non_exhaustive]
    Down {
        /// Id of the node.
        id: NodeId,
    },
    /// The node has left the cluster, or was replaced by a node with its name. [`Up`](Self::Up) then follows for that one.
    #[non_exhaustive]
    Left {
        /// Id of the node.
        id: NodeId,
    },
}

/// A watch that reports the live members, and then every change of the membership. Returned by [`Db::watch_members`].
///
/// A program that applies every change to a map has the live members with their addresses, this node included.
/// Suspicions are not reported. A program that falls 65,536 changes behind gets only the net difference to the current
/// state. In that difference, a node that has left is reported as [`Down`](MemberChange::Down).
///
/// The watch does not keep the node running. It is also a [`Stream`](futures_core::Stream).
///
/// ```
/// use networkdb::{BoxError, Db, MemberChange};
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), BoxError> {
/// let db = Db::builder().start().await?;
/// let mut changes = db.watch_members().await?;
/// # let _closing = tokio::spawn(async move { db.close().await });
/// while let Some(change) = changes.next().await {
///     match change {
///         MemberChange::Up { id, addr, .. } => println!("{id} is at {addr}"),
///         MemberChange::Down { id, .. } | MemberChange::Left { id, .. } => println!("{id} is down or has left"),
///         _ => {}
///     }
/// }
/// # Ok(())
/// # }
/// ```
pub struct MemberWatch {
    watch: node::Watch,
    roster: Arc<Roster>,
    tick: Interval,
    known: Known,
}

/// The members that were reported to a watcher, and the changes that it has not read yet.
#[derive(Debug, Default)]
struct Known {
    live: BTreeMap<NodeId, SocketAddr>,
    /// Reported members that have not yet appeared in the snapshot that is being read.
    unconfirmed: BTreeSet<NodeId>,
    /// Changes that the watcher has not read yet. All come from the same watch item or the same poll of the addresses,
    /// so there is at most one change for each member.
    changes: VecDeque<MemberChange>,
}

impl Db {
    /// Lists all known nodes, the local node included, sorted by id.
    ///
    /// A node that has failed stays in the list for a day, and one that has left for half an hour. A node without a state
    /// directory has a new id after each start, so a name can appear more than once.
    pub async fn members(&self) -> Result<Vec<Member>, Closed> {
        let known = self.node.members().await?.into_iter();
        let members = known.filter_map(|status| {
            Some(Member {
                addr: status.addr?,
                state: MemberState::of(status.state),
                id: status.id,
            })
        });
        let mut members = Vec::from_iter(members);
        let live = members.iter().filter(|it| it.state.is_live());
        let names = BTreeSet::from_iter(live.map(|it| it.id.name().clone()));
        for member in &mut members {
            if member.state == MemberState::Down && names.contains(member.id.name()) {
                member.state = MemberState::Left;
            }
        }
        Ok(members)
    }

    /// Returns the gossip address of a live node, such as the owner of an entry. Never waits.
    #[must_use]
    pub fn addr_of(&self, node: &NodeId) -> Option<SocketAddr> {
        self.node.roster().addr(node)
    }

    /// Removes the members with a name that are [down](MemberState::Down) and will not return. Returns their number.
    ///
    /// All nodes then list them as [left](MemberState::Left), and stop trying to reach them. Their entries stay hidden
    /// until they expire. A removed node that has a valid gossip key can join again; [`Db::set_keys`] prevents that.
    ///
    /// Fails if only a live member has the name.
    pub async fn remove_member(&self, name: impl AsRef<str>) -> Result<usize, RemovalError> {
        match NodeName::new(name) {
            Ok(name) => self.node.remove_failed(&name, false).await,
            Err(_) => Ok(0),
        }
    }

    /// Reports the live members, and then each node that joins, moves, fails or leaves.
    pub async fn watch_members(&self) -> Result<MemberWatch, Closed> {
        let filter = WatchFilter {
            // Only member events are wanted. A filter cannot exclude all tables, so this filter selects an unused
            // table.
            table: Some(TableName::new("_no-table").expect("a short name")),
            members: true,
            ..WatchFilter::default()
        };
        let mut tick = interval(ADDRESS_PERIOD);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(MemberWatch {
            watch: self.node.watch(filter).await?,
            roster: Arc::clone(self.node.roster()),
            tick,
            known: Known::default(),
        })
    }
}

impl MemberState {
    /// Returns true for a node that is alive or suspect.
    #[must_use]
    pub fn is_live(self) -> bool {
        matches!(self, Self::Alive | Self::Suspect)
    }

    fn of(state: engine::MemberState) -> Self {
        match state {
            engine::MemberState::Alive => Self::Alive,
            engine::MemberState::Suspect => Self::Suspect,
            engine::MemberState::Down => Self::Down,
            engine::MemberState::Left => Self::Left,
            engine::MemberState::Heard => Self::Heard,
        }
    }
}

impl MemberWatch {
    /// Waits for the next change. Returns `None` when the node has stopped.
    ///
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<MemberChange> {
        poll_fn(|context| self.poll_change(context)).await
    }

    fn poll_change(&mut self, context: &mut Context<'_>) -> Poll<Option<MemberChange>> {
        loop {
            if let Some(change) = self.known.changes.pop_front() {
                return Poll::Ready(Some(change));
            }
            match self.watch.poll_next_told(context) {
                Poll::Ready(Some(item)) => self.known.handle(item),
                Poll::Ready(None) => return Poll::Ready(None),
                Poll::Pending => {
                    ready!(self.tick.poll_tick(context));
                    self.known.update_addresses(self.roster.members());
                }
            }
        }
    }
}

impl Known {
    fn handle(&mut self, item: WatchItem) {
        let event = match item {
            WatchItem::Snapshot(event) | WatchItem::Event(event, _) => event,
            WatchItem::Synced(_) => {
                for id in std::mem::take(&mut self.unconfirmed) {
                    self.remove(id, false);
                }
                return;
            }
        };
        match event {
            WatchEvent::MemberUp { node, addr } => self.insert(node, addr),
            WatchEvent::MemberDown {
                node,
                left,
                is_replaced,
            } => {
                self.remove(node.clone(), left || is_replaced);
                // A program that keeps the members by their names must end with the successor.
                let successors = self.live.iter().filter(|(id, _)| id.name() == node.name());
                self.changes
                    .extend(successors.map(|(id, addr)| MemberChange::Up {
                        id: id.clone(),
                        addr: *addr,
                    }));
            }
            WatchEvent::Resync => self.unconfirmed = self.live.keys().cloned().collect(),
            WatchEvent::Change(_) | WatchEvent::Lost(_) => {}
        }
    }

    /// Updates the addresses of the members that were already reported. New members are skipped, because watch events
    /// report them.
    fn update_addresses(&mut self, members: Vec<(NodeId, SocketAddr)>) {
        for (id, addr) in members {
            if self.live.contains_key(&id) {
                self.insert(id, addr);
            }
        }
    }

    fn insert(&mut self, id: NodeId, addr: SocketAddr) {
        self.unconfirmed.remove(&id);
        if self.live.insert(id.clone(), addr) != Some(addr) {
            self.changes.push_back(MemberChange::Up { id, addr });
        }
    }

    fn remove(&mut self, id: NodeId, has_left: bool) {
        if self.live.remove(&id).is_some() {
            self.changes.push_back(match has_left {
                true => MemberChange::Left { id },
                false => MemberChange::Down { id },
            });
        }
    }
}

impl futures_core::Stream for MemberWatch {
    type Item = MemberChange;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_change(context)
    }
}

impl fmt::Debug for MemberWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemberWatch").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{NodeName, NodeTag};

    fn id(name: &str) -> NodeId {
        NodeId::new(NodeName::new(name).unwrap(), NodeTag::default())
    }

    #[test]
    fn new_snapshot_becomes_the_missed_changes() {
        let addr = SocketAddr::from(([127, 0, 0, 1], 1));
        let up = |name| {
            let node = id(name);
            WatchItem::Snapshot(WatchEvent::MemberUp { node, addr })
        };
        let mut known = Known::default();
        known.handle(up("stays"));
        known.handle(up("goes"));
        known.changes.clear();
        known.handle(WatchItem::Snapshot(WatchEvent::Resync));
        known.handle(up("stays"));
        known.handle(up("comes"));
        known.handle(WatchItem::Synced("1-1".parse().unwrap()));
        let comes = id("comes");
        let goes = id("goes");
        let missed = [
            MemberChange::Up { id: comes, addr },
            MemberChange::Down { id: goes },
        ];
        assert_eq!(known.changes, missed);
    }
}
