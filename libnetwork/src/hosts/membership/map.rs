//! The view of all hosts that the parts of an agent share. Does no I/O.
//!
//! A map is a snapshot. Unchanged entries are shared with the next map, so a reader finds the changes by comparing
//! pointers.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use networkdb::internal::NodeTag;
use networkdb::internal::engine::{MemberState, MemberStatus};
use networkdb::{NetworkId, NodeId};
use overlay_sync::relay::paths::Path;
use tokio::sync::watch;

use super::names::addresses_in;
use super::own::Own;
use crate::hosts::life::{Life, Lives};
use crate::hosts::list::{Hosts, is_up};
use crate::hosts::peers::{Conflict, Tunnel};
use crate::hosts::sites::{Neighbour, OwnSite, Site};

/// A round-trip time is replaced only when it changes by at least a quarter and by at least this time.
const ROUND_TRIP_STEP: Duration = Duration::from_millis(1);
/// The offset of a host's clock is replaced only when it changes by at least this many milliseconds.
const CLOCK_STEP_MS: u64 = 100;

/// All hosts by the tags of their nodes, including this host and former members.
#[derive(Clone, Debug)]
pub struct HostMap {
    pub(super) me: NodeId,
    pub(super) entries: BTreeMap<NodeTag, Arc<HostEntry>>,
    pub(super) lives: Arc<Lives>,
    /// The peers of this host's WireGuard device. `None` until this host has the table of the keys.
    pub(super) keys: Option<Arc<Peers>>,
    /// The site of this host. `None` if this host cannot reach hosts with inner addresses.
    pub(super) own_site: Option<OwnSite>,
    pub(super) own: Arc<Own>,
}

/// The tunnels that do not work, by the tunnel address of the other host. That host need not be a member.
pub type Troubles = BTreeMap<IpAddr, TunnelTrouble>;

/// The evidence about a tunnel that does not work.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum TunnelTrouble {
    /// No direct or relayed path leads to this WireGuard port of the host.
    NoPath(u16),
    /// No direct path works, and one of the two hosts refuses relays.
    NeedsRelay,
    /// The host answers join requests, and has its WireGuard device at this endpoint.
    AnswersAt(SocketAddr),
    /// The host keeps sending join requests from this address.
    CallsFrom(IpAddr),
}

/// The peers of this host's WireGuard device.
#[derive(Debug, Default, Eq, PartialEq)]
pub(super) struct Peers {
    pub(super) neighbours: Vec<Neighbour>,
    pub(super) conflicts: Vec<Conflict>,
    /// True if another host has this host's primary gossip key, but still has more gossip keys than this host.
    pub(super) has_lagging_keys: bool,
}

/// One host, as this host sees it.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct HostEntry {
    /// The host's node, with its gossip address and round-trip time. `None` if only the host's key or its revocation is
    /// known.
    pub member: Option<MemberStatus>,
    /// The host's membership state. `None` if its node is not attached to the tables of the cluster.
    pub life: Option<Life>,
    /// The address that others send VXLAN packets to. It is kept after the host has left.
    pub tunnel: Option<IpAddr>,
    /// The host's key and port, if it is a peer of the WireGuard device.
    pub(super) wireguard: Option<Tunnel>,
    /// The host had our primary gossip key when it last published its keys.
    pub(super) has_primary_key: Option<bool>,
    pub site: Option<Arc<Site>>,
    /// The path of the tunnel to the host. `None` if there is only the direct path.
    pub path: Option<Path>,
    /// The host's agent is down, and its containers answer.
    pub is_forwarding: bool,
    /// The networks in which the host answers no probes through the tunnel.
    pub broken_tunnels: BTreeSet<NetworkId>,
    /// The address that the host had when it was permanently removed.
    pub revoked_at: Option<IpAddr>,
}

/// The difference of one host between two maps.
#[derive(Clone, Debug)]
pub struct Change {
    pub before: Option<Arc<HostEntry>>,
    pub after: Option<Arc<HostEntry>>,
}

/// Follows the map.
#[derive(Debug)]
pub struct HostWatch {
    receiver: watch::Receiver<Arc<HostMap>>,
    seen: Arc<HostMap>,
}

impl HostEntry {
    #[must_use]
    pub fn id(&self) -> Option<&NodeId> {
        Some(&self.member.as_ref()?.id)
    }

    /// Returns the host's gossip address.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.member.as_ref()?.addr
    }

    /// Returns the round-trip time to the host. The time is known only after that host's agent has reached our address,
    /// and has answered a probe.
    #[must_use]
    pub(crate) fn round_trip(&self) -> Option<Duration> {
        self.member.as_ref()?.round_trip
    }

    /// Returns the shortest of the last round trips.
    pub(crate) fn shortest_round_trip(&self) -> Option<Duration> {
        self.member.as_ref()?.shortest_round_trip
    }

    /// Returns true if the host's agent is a live member.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.member.as_ref().is_some_and(is_up)
    }

    /// Returns true if the host has left, was removed or was replaced.
    #[must_use]
    pub fn has_left(&self) -> bool {
        self.member
            .as_ref()
            .is_some_and(|it| it.state == MemberState::Left)
    }

    /// Returns true if the host's containers run, with or without an agent.
    #[must_use]
    pub fn is_present(&self) -> bool {
        self.is_up() || self.is_forwarding
    }

    /// Returns true if the packets of a network reach its containers.
    #[must_use]
    pub(crate) fn is_reachable_in(&self, network: &NetworkId) -> bool {
        self.is_present() && !self.broken_tunnels.contains(network)
    }

    /// Returns true if the host's address exists only inside the tunnels.
    #[must_use]
    pub fn is_inner(&self) -> bool {
        self.site.as_deref().is_some_and(Site::has_inner_address)
    }

    /// Returns true if other hosts reach the host only through the tunnels.
    #[must_use]
    pub fn is_hidden(&self) -> bool {
        self.site.as_ref().is_some_and(|it| it.is_inner)
    }

    /// Keeps each measurement of the entry `before` if the new value has hardly changed. This avoids changes of the
    /// map, each of which wakes all readers.
    pub(super) fn smooth(&mut self, before: &Self) {
        let Some((new, old)) = self.member.as_mut().zip(before.member.as_ref()) else {
            return;
        };
        for (new, old) in [
            (&mut new.round_trip, old.round_trip),
            (&mut new.shortest_round_trip, old.shortest_round_trip),
        ] {
            if new
                .zip(old)
                .is_some_and(|(new, old)| new.abs_diff(old) < ROUND_TRIP_STEP.max(old / 4))
            {
                *new = old;
            }
        }
        let clocks = new.clock_ahead_ms.zip(old.clock_ahead_ms);
        if clocks.is_some_and(|(new, old)| new.abs_diff(old) < CLOCK_STEP_MS) {
            new.clock_ahead_ms = old.clock_ahead_ms;
        }
    }
}

impl HostMap {
    pub fn iter(&self) -> impl Iterator<Item = &HostEntry> + Clone {
        self.entries.values().map(|it| &**it)
    }

    /// Returns true if another host has this host's primary gossip key, but still has more keys than this host.
    pub(crate) fn has_lagging_keys(&self) -> bool {
        self.keys.as_ref().is_some_and(|it| it.has_lagging_keys)
    }

    /// Returns all hosts but this one.
    pub fn others(&self) -> impl Iterator<Item = &HostEntry> + Clone {
        let others = self
            .entries
            .iter()
            .filter(|(tag, _)| **tag != self.me.tag());
        others.map(|(_, it)| &**it)
    }

    #[must_use]
    pub fn get(&self, node: &NodeId) -> Option<&HostEntry> {
        self.entries.get(&node.tag()).map(|it| &**it)
    }

    #[must_use]
    pub(crate) fn is_up(&self, node: &NodeId) -> bool {
        self.get(node).is_some_and(HostEntry::is_up)
    }

    pub(super) fn is_up_by_tag(&self, tag: NodeTag) -> bool {
        self.entries.get(&tag).is_some_and(|it| it.is_up())
    }

    /// Returns true if no other host answers the probes of this one.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.others().all(|it| it.round_trip().is_none())
    }

    /// Returns true if a host is down, and may return.
    #[must_use]
    pub(crate) fn has_down_hosts(&self) -> bool {
        self.lives.down().next().is_some()
    }

    #[must_use]
    pub fn lives(&self) -> &Lives {
        &self.lives
    }

    #[must_use]
    pub fn troubles(&self) -> &Troubles {
        &self.own.troubles
    }

    /// Returns true until join requests have shown whether this host keeps its address.
    #[must_use]
    pub fn is_choosing_address(&self) -> bool {
        self.own.is_choosing_address
    }

    /// Returns the last addresses of the seeds of this host, and of the other members that it was given.
    #[must_use]
    pub fn given_addresses(&self) -> Vec<SocketAddr> {
        addresses_in(&self.own.names, &self.own.given)
    }

    /// Returns the nodes, sorted by id.
    #[must_use]
    pub fn members(&self) -> Vec<MemberStatus> {
        let mut members: Vec<_> = self.iter().filter_map(|it| it.member.as_ref()).collect();
        members.sort_unstable_by_key(|it| &it.id);
        members.into_iter().cloned().collect()
    }

    /// Returns the members and the hosts that are down, with their versions.
    #[must_use]
    pub fn hosts(&self) -> Hosts {
        self.lives.hosts()
    }

    /// Returns the addresses at which a new host can join. This host's addresses come first, and then those of live
    /// hosts.
    #[must_use]
    pub fn join_addresses(&self) -> Vec<SocketAddr> {
        let mut peers: Vec<&Neighbour> = self.neighbours().iter().collect();
        peers.sort_by_key(|it| !it.is_up);
        let sites = self
            .site()
            .into_iter()
            .chain(peers.iter().filter_map(|it| it.site.as_deref()));
        sites.flat_map(Site::join_addresses).collect()
    }

    /// Returns the members with which this host gossips inside the tunnels.
    pub fn tunnelled(&self) -> impl Iterator<Item = &NodeId> {
        let has_inner_address = self.site().is_some_and(Site::has_inner_address);
        let is_tunnelled = move |host: &&HostEntry| {
            let is_hidden = self.needs_tunnels() || host.is_hidden();
            has_inner_address
                || host.is_inner()
                || host.path.is_some_and(|it| it.carries_gossip(is_hidden))
        };
        self.others().filter(is_tunnelled).filter_map(HostEntry::id)
    }

    /// Returns true if the others reach this host only through the tunnels.
    #[must_use]
    pub fn needs_tunnels(&self) -> bool {
        self.site().is_some_and(|it| it.is_inner)
    }

    /// Returns the site that this host publishes.
    pub(super) fn site(&self) -> Option<&Site> {
        Some(&self.own_site.as_ref()?.site)
    }

    pub(super) fn neighbours(&self) -> &[Neighbour] {
        self.keys.as_ref().map_or(&[], |it| &it.neighbours)
    }

    /// Lists the live members that cannot reach a host with an inner address, if there are any.
    pub(super) fn without_site(&self, counts: impl Fn(NodeTag) -> bool) -> Option<String> {
        const NAMED_MAX: usize = 16;
        let unable = self
            .entries
            .iter()
            .filter(|(tag, it)| it.is_up() && it.site.is_none() && counts(**tag));
        let named = unable.filter_map(|(_, it)| Some(it.address()?.ip().to_string()));
        let named: Vec<String> = named.take(NAMED_MAX).collect();
        (!named.is_empty()).then(|| named.join(", "))
    }

    /// Returns true if both maps result in the same WireGuard configuration.
    pub(super) fn has_peers_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.lives, &other.lives)
            && self.own_site == other.own_site
            && self.keys == other.keys
    }

    /// Returns true if the two maps have no differences.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.has_peers_of(other) && self.changes_since(other).is_empty()
    }

    fn changes_since(&self, earlier: &Self) -> Vec<Change> {
        let mut changes = Vec::new();
        let mut before = earlier.entries.iter().peekable();
        let gone = |(_, it): (_, &Arc<HostEntry>)| Change {
            before: Some(Arc::clone(it)),
            after: None,
        };
        for (tag, after) in &self.entries {
            while let Some(ended) = before.next_if(|it| it.0 < tag) {
                changes.push(gone(ended));
            }
            let before = before.next_if(|it| it.0 == tag).map(|it| it.1);
            if before.is_none_or(|it| !Arc::ptr_eq(it, after)) {
                let before = before.cloned();
                let after = Some(Arc::clone(after));
                changes.push(Change { before, after });
            }
        }
        changes.extend(before.map(gone));
        changes
    }
}

impl HostWatch {
    pub(super) fn new(mut receiver: watch::Receiver<Arc<HostMap>>) -> Self {
        let seen = Arc::clone(&receiver.borrow_and_update());
        Self { receiver, seen }
    }

    /// Returns the map after the last changes that were reported.
    #[must_use]
    pub fn map(&self) -> &HostMap {
        &self.seen
    }

    /// Waits until hosts have changed, and returns them. It is safe to cancel.
    pub async fn changed(&mut self) -> Vec<Change> {
        loop {
            if self.receiver.changed().await.is_err() {
                return pending().await;
            }
            let new = Arc::clone(&self.receiver.borrow_and_update());
            let changes = new.changes_since(&self.seen);
            self.seen = new;
            if !changes.is_empty() {
                return changes;
            }
        }
    }

    /// Waits until the value of `part` changes for any host. A host for which `part` returns `None` counts as absent.
    pub async fn changed_in<T: PartialEq>(&mut self, part: impl Fn(&HostEntry) -> Option<T>) {
        let differs = |it: &Change| {
            it.before.as_deref().and_then(&part) != it.after.as_deref().and_then(&part)
        };
        while !self.changed().await.iter().any(differs) {}
    }
}
