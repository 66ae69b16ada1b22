//! Keeps three copies of each network that has lasting entries of users.
//!
//! A *copy* is an attached node with a disk. In each digest round, every node that holds such entries ranks the copies
//! and the members that offer one, and asks those among the first three that are not attached. All nodes compute the
//! same order, so they choose the same members. A member without room does not attach, and is passed over for a while.
//!
//! Implements `docs/internals/protocol.md`, section "Copies".

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::cluster::Keeper;
use super::{Engine, Output};
use crate::config::Storage;
use crate::id::{NetworkId, NodeId};
use crate::record::short_hash;
use crate::wire::{CopyRequest, Message};

/// Time for which a copy that is down is not replaced.
const DOWN_MAX: Duration = Duration::from_secs(10 * 60);
/// Time after the first request within which a member has to attach.
const ATTACH_TIME: Duration = Duration::from_secs(5);
/// Time after the first request until a member that has not attached is asked again.
const RETRY_TIME: Duration = Duration::from_secs(30);
/// Maximum number of received requests that the program has not taken. Senders repeat further ones.
const REQUESTS_MAX: usize = 1_024;

/// The copies of a network.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Copies {
    /// The attached nodes with a disk that are up, sorted.
    pub up: Vec<NodeId>,
    /// Those that are down, sorted.
    pub down: Vec<NodeId>,
    /// True if one of those exists, or a host that is down and may be one.
    pub has_down: bool,
    /// Three, or the number of nodes that could have a copy if that is less.
    pub wanted: usize,
    /// The members that are to attach now.
    pub recruits: Vec<NodeId>,
    /// The attached members that are up, and offer only their memory. They stand in where too few nodes have a disk.
    pub volatile: Vec<NodeId>,
}

impl Copies {
    /// Number of copies that the cluster keeps. With three, the loss of a host leaves no single one.
    pub const MAX: usize = 3;
}

/// The requests for copies that this node has sent and received.
#[derive(Debug, Default)]
pub(super) struct Recruiting {
    /// The networks that had lasting entries in the last round, and the time of the first request to each member.
    asked: BTreeMap<NetworkId, BTreeMap<NodeId, Instant>>,
    /// The networks that were requested from this node, with their memory.
    received: BTreeMap<NetworkId, usize>,
}

/// Returns the place of a node in the order in which copies are chosen.
fn rank(network: &NetworkId, keeper: &Keeper) -> impl Ord + use<> {
    let tag = keeper.id.tag().0.to_le_bytes();
    (
        !keeper.storage.has_disk(),
        keeper.storage == Storage::Ephemeral,
        !keeper.is_attached,
        keeper.has_detached,
        short_hash(&[network.as_str().as_bytes(), &tag].concat()),
    )
}

/// Decides about the copies of a network. `has_refused` is true for a member that was asked in vain.
fn plan(network: &NetworkId, keepers: &[Keeper], has_refused: impl Fn(&NodeId) -> bool) -> Copies {
    let with_disk = keepers.iter().filter(|it| it.storage.has_disk());
    let mut copies = Copies {
        wanted: with_disk.count().min(Copies::MAX),
        ..Copies::default()
    };
    let mut ranked = BTreeMap::new();
    for keeper in keepers {
        match (keeper.is_attached, keeper.down_for) {
            (true, None) if !keeper.storage.has_disk() => copies.volatile.push(keeper.id.clone()),
            (true, Some(_)) if !keeper.storage.has_disk() => continue,
            (true, None) => copies.up.push(keeper.id.clone()),
            (true, Some(_)) => copies.down.push(keeper.id.clone()),
            (false, _) if has_refused(&keeper.id) => continue,
            (false, _) => {}
        }
        if keeper.down_for.is_none_or(|it| it < DOWN_MAX) {
            ranked.insert(rank(network, keeper), keeper);
        }
    }
    let chosen = ranked.values().take(Copies::MAX);
    let recruits = chosen.filter(|it| !it.is_attached);
    copies.recruits = recruits.map(|it| it.id.clone()).collect();
    copies.up.sort();
    copies.down.sort();
    copies
}

impl Engine {
    /// Returns the copies of a network. This node need not be attached.
    #[must_use]
    pub fn copies(&self, network: &NetworkId, now: Instant) -> Copies {
        let asked = self.recruiting.asked.get(network);
        let has_refused = |node: &NodeId| {
            let since = asked.and_then(|it| it.get(node));
            since.is_some_and(|at| now.saturating_duration_since(*at) >= ATTACH_TIME)
        };
        let mut copies = plan(network, &self.cluster.keepers(network, now), has_refused);
        copies.wanted = Copies::MAX.min(copies.wanted + usize::from(self.has_forgotten_hosts()));
        copies.has_down = !copies.down.is_empty() || self.has_forgotten_hosts();
        copies
    }

    /// Returns true if this node has lately refused records of a network for lack of memory.
    pub(crate) fn is_short(&self, network: &NetworkId, now: Instant) -> bool {
        self.tables.is_short(network, now)
    }

    /// Takes the networks that other nodes have asked this one to keep, each with the memory that it needs.
    pub fn take_copy_requests(&mut self) -> BTreeMap<NetworkId, usize> {
        std::mem::take(&mut self.recruiting.received)
    }

    /// Requests the missing copies of all networks.
    pub(super) fn recruit_all(&mut self, now: Instant) {
        let store = self.tables.store();
        let mut networks = BTreeSet::from_iter(store.networks());
        networks.retain(|it| store.has_lasting_entries(it));
        let asked = &mut self.recruiting.asked;
        asked.retain(|network, _| networks.contains(network));
        // A node that has just started does not know yet which of the others are attached.
        if self.cluster.has_searched(now) {
            for network in &networks {
                self.recruit(network, now);
            }
        }
    }

    /// Requests the copies of a network that has just got its first lasting entry.
    pub(super) fn recruit_if_new(&mut self, network: &NetworkId, now: Instant) {
        if !self.recruiting.asked.contains_key(network)
            && self.tables.store().has_lasting_entries(network)
        {
            self.recruit(network, now);
        }
    }

    fn recruit(&mut self, network: &NetworkId, now: Instant) {
        let cluster = &self.cluster;
        let asked = self.recruiting.asked.entry(network.clone()).or_default();
        asked.retain(|node, at| {
            now.saturating_duration_since(*at) < RETRY_TIME && !cluster.is_attached(network, node)
        });
        let Some(tables) = self.tables.store().network(network) else {
            return;
        };
        let request = Message::CopyRequest(CopyRequest {
            network: network.clone(),
            node: self.io.me.clone(),
            bytes: tables.memory(),
        });
        for node in self.copies(network, now).recruits {
            let asked = self.recruiting.asked.entry(network.clone()).or_default();
            asked.entry(node.clone()).or_insert(now);
            self.io.send_to_member(&node, &request);
        }
    }

    pub(super) fn receive_copy_request(&mut self, request: CopyRequest) {
        let CopyRequest { network, bytes, .. } = request;
        let is_member = self.io.roster.addr(&request.node).is_some();
        let received = &mut self.recruiting.received;
        if is_member
            && self.cluster.offers_copies()
            && !network.is_of_agents()
            && received.len() < REQUESTS_MAX
        {
            received.insert(network, bytes);
            self.io.push(Output::CopyRequested);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plans for nodes that are named by what they are: `a` attached, `d` down for a minute, `g` down for an hour, `e`
    /// ephemeral, `m` only memory, `l` has detached, `r` has refused. Returns the wanted number and the recruits.
    fn plan_for(names: &str) -> (usize, String) {
        let keeper = |name: &str| Keeper {
            id: NodeId::of_test(name),
            storage: match name {
                _ if name.contains('e') => Storage::Ephemeral,
                _ if name.contains('m') => Storage::Volatile,
                _ => Storage::Offered,
            },
            is_attached: name.contains('a'),
            has_detached: name.contains('l'),
            down_for: [('d', 60), ('g', 3_600)]
                .into_iter()
                .find(|it| name.contains(it.0))
                .map(|it| Duration::from_secs(it.1)),
        };
        let keepers = Vec::from_iter(names.split(' ').map(keeper));
        let network = NetworkId::new("n").unwrap();
        let copies = plan(&network, &keepers, |it| it.as_str().contains('r'));
        let mut recruits = Vec::from_iter(copies.recruits.iter().map(NodeId::as_str));
        recruits.sort_unstable();
        (copies.wanted, recruits.join(" "))
    }

    #[test]
    fn missing_copies_go_to_the_best_members() {
        for (nodes, wanted, recruits) in [
            ("a1", 1, ""),
            ("a1 2", 2, "2"),
            ("a1 2 3", 3, "2 3"),
            ("a1 a2 a3 4", 3, ""),
            ("a1 a2 ad3 4", 3, ""),
            ("a1 a2 ag3 4", 3, "4"),
            ("a1 a2 r3 4", 3, "4"),
            ("a1 a2 r3", 3, ""),
            ("a1 a2 l3 4 l5", 3, "4"),
            ("a1 a2 l3", 3, "l3"),
            ("a1 a2 ae3 4", 3, "4"),
            ("a1 a2 ae3 e4", 3, ""),
            ("a1 e2 3", 3, "3 e2"),
            ("a1 a2 am3 e4", 3, "e4"),
            ("a1 a2 m3", 2, "m3"),
        ] {
            assert_eq!(plan_for(nodes), (wanted, recruits.to_owned()), "{nodes}");
        }
    }
}
