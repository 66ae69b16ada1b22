//! The life of a host: member, down, removed or replaced. Does no I/O.
//!
//! Every host stores a `Profile` of every other host. A profile outlives the failure of the described host, and all
//! restarts. A silent host therefore counts as down until an `End` is stored for it. A host that is up is a member
//! regardless of what is stored, unless a person has revoked it. So if a host has expired on the other side of a
//! partition, that is undone when the host answers. No rule compares clocks.
//!
//! `Lives::new` decides the state of each host. `Planner` returns the writes that bring the tables in line with these
//! states.
//!
//! Tests: `simulate-containers --only years`, `hosts/life.bats`.

mod plan;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use networkdb::internal::engine::{MemberState, MemberStatus};
use networkdb::internal::{Epoch, LamportTime, NodeTag};
use networkdb::{NodeId, NodeName};
use serde::{Deserialize, Serialize};

pub(crate) use self::plan::{Planner, Step};
use crate::hosts::list::{Capabilities, Host, HostRecord, Hosts, UNKNOWN_VERSION, is_up};

/// The state of a host.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Life {
    /// The host's agent answers.
    Member,
    /// The host does not answer, and may return.
    Down,
    /// The host has left, has expired, or an operator has removed it.
    Removed,
    /// A new host has its address or its id.
    Replaced,
}

/// Description of a member, which all hosts store.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) struct Profile {
    pub(crate) node: NodeName,
    pub(crate) name: Option<String>,
    pub(crate) address: Option<SocketAddr>,
    /// The address that the host had when it joined, or its previous one if it has returned there. It shows whether the
    /// host has ever moved. A host that has moved to the address of another one does not count as its replacement.
    pub(crate) origin: Option<SocketAddr>,
    pub(crate) version: String,
    pub(crate) capabilities: Capabilities,
    /// Downtime in seconds after which the host is removed. `None` if only an operator removes it.
    pub(crate) expires_after: Option<u64>,
}

/// Why a host is no longer a member.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(tag = "cause", rename_all = "kebab-case")]
pub(crate) enum End {
    /// The host was down for too long. It may only be cut off by a partition, so hosts keep trying to contact it while
    /// they may have expired themselves (see [`Lives::may_be_expired`]).
    Expired {
        address: Option<SocketAddr>,
    },
    Replaced,
    #[serde(other)]
    Removed,
}

/// The time at which a host went down. The first member that notices the outage stores this entry.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Outage {
    /// The last epoch of the host. A later epoch shows that the host has returned since.
    pub(crate) epoch: Epoch,
    /// Unix time, by the clock of the member that has stored it. It is used only for display.
    pub(crate) since: u64,
}

/// All that a host knows about another host, or about itself.
#[derive(Clone, Debug, Default)]
pub(crate) struct Facts {
    /// The host's status as a node. `None` if the host failed before this host started, or more than a day ago.
    pub(crate) member: Option<MemberStatus>,
    pub(crate) record: Option<Arc<HostRecord>>,
    /// The profile, with the time of its entry.
    pub(crate) profile: Option<(Arc<Profile>, LamportTime)>,
    pub(crate) end: Option<End>,
    pub(crate) outage: Option<Outage>,
    /// True if the host's `End` was deleted, because the host has answered some member since its removal.
    pub(crate) is_restored: bool,
    /// The host is revoked for good.
    pub(crate) is_revoked: bool,
    /// The host is revoked until it uses an invitation.
    pub(crate) is_barred: bool,
    /// The host is not up, and has leases.
    pub(crate) has_leases: bool,
    pub(crate) has_key: bool,
}

/// The hosts that have an entry in a table of the cluster, or are attached to it.
#[derive(Clone, Debug)]
pub struct Lives {
    me: NodeId,
    hosts: BTreeMap<NodeId, (Life, Facts)>,
    /// Tags of WireGuard keys and outages that belong to no known node.
    stray_keys: BTreeSet<NodeTag>,
    /// Addresses of the hosts that have expired.
    expired: Vec<SocketAddr>,
    /// The hosts for which an `End` is stored. Most of them have no other entry.
    former: Vec<NodeTag>,
}

impl Life {
    /// Returns true if the host was removed or replaced. It then holds no addresses, and nothing waits for it.
    #[must_use]
    pub fn has_ended(self) -> bool {
        matches!(self, Self::Removed | Self::Replaced)
    }
}

impl Facts {
    fn state(&self) -> Option<MemberState> {
        self.member.as_ref().map(|it| it.state)
    }

    fn is_up(&self) -> bool {
        self.member.as_ref().is_some_and(is_up)
    }

    fn profile(&self) -> Option<&Profile> {
        self.profile.as_ref().map(|(profile, _)| &**profile)
    }

    fn address(&self) -> Option<SocketAddr> {
        let known = self.member.as_ref().and_then(|it| it.addr);
        known.or_else(|| self.profile()?.address)
    }

    fn has_moved(&self) -> bool {
        self.origin().is_some_and(|it| Some(it) != self.address())
    }

    /// Returns the value for [`Profile::origin`] that suits the host's present address.
    fn origin(&self) -> Option<SocketAddr> {
        let profile = self.profile()?;
        match profile.origin == self.address() {
            true => profile.address.or(profile.origin),
            false => profile.origin,
        }
    }

    /// Returns the start of its outage, unless the stored entry belongs to an earlier outage.
    fn down_since(&self) -> Option<u64> {
        let known = self.member.as_ref().map(|it| it.epoch);
        let last = known.max(self.record.as_ref().map(|it| it.epoch));
        Some(self.outage.filter(|it| Some(it.epoch) >= last)?.since)
    }

    fn expires_after(&self) -> Option<u64> {
        self.profile()?.expires_after
    }
}

impl Lives {
    pub(crate) fn new(
        me: NodeId,
        all: BTreeMap<NodeId, Facts>,
        stray_keys: BTreeSet<NodeTag>,
    ) -> Self {
        let mut by_name = BTreeSet::new();
        let mut by_address = BTreeMap::<_, Vec<_>>::new();
        if all.values().any(|it| !it.is_up()) {
            by_name.extend(all.iter().filter(|it| it.1.is_up()).map(|it| it.0.name()));
            for (id, facts) in all.iter().filter(|it| it.1.address().is_some()) {
                by_address
                    .entry(facts.address())
                    .or_default()
                    .push((id, facts));
            }
        }
        let life = |id: &NodeId, facts: &Facts| {
            if *id == me || facts.is_up() && !facts.is_revoked && !facts.is_barred {
                return Life::Member;
            }
            let there = by_address.get(&facts.address()).into_iter().flatten();
            let there = there.filter(|(other, _)| *other != id).map(|(_, it)| it);
            // A clone first runs at the address of its original, and then moves to an address of its own. The database
            // may still list the clone at the first address, while its profile has the new one. The original, which is
            // up at the first address, must then not count as the clone's replacement.
            let has_other_address = |it: &Profile| it.address != facts.address();
            let is_elsewhere = facts.is_restored && facts.profile().is_some_and(has_other_address);
            let is_replaced = || {
                by_name.contains(id.name()) && !facts.is_restored
                    || !is_elsewhere && there.clone().any(|it| it.is_up() && !it.has_moved())
            };
            // The database marks a node as left not only when it leaves, but also when another member takes over its
            // address, for example through DHCP. In the second case, the node may still be a member.
            // The other member may have moved on since. So a host without an expiry stays until its removal is stored.
            let is_displaced = || {
                let is_removed = facts.member.as_ref().is_some_and(|it| it.is_removed);
                is_removed && facts.profile().is_some_and(|it| it.expires_after.is_none())
                    || there.clone().any(|it| it.has_moved())
            };
            // A host whose removal was undone counts as down, even if the database still marks it as left. The database
            // clears that mark only when the host answers. But a removed host has no tunnel or relay, so a host that
            // needs one could never answer if it kept counting as removed.
            let may_be_member = || is_displaced() || facts.is_restored;
            match facts.end {
                Some(End::Replaced) => Life::Replaced,
                Some(End::Removed | End::Expired { .. }) => Life::Removed,
                None if facts.is_revoked || facts.is_barred => Life::Removed,
                None if is_replaced() => Life::Replaced,
                None if facts.state() == Some(MemberState::Left) && !may_be_member() => {
                    Life::Removed
                }
                None => Life::Down,
            }
        };
        let lives: Vec<Life> = all.iter().map(|(id, facts)| life(id, facts)).collect();
        let hosts = all.into_iter().zip(lives);
        Self {
            hosts: hosts.map(|((id, it), life)| (id, (life, it))).collect(),
            me,
            stray_keys,
            expired: Vec::new(),
            former: Vec::new(),
        }
    }

    pub(crate) fn with_expired(self, expired: Vec<SocketAddr>) -> Self {
        Self { expired, ..self }
    }

    pub(crate) fn with_former(self, former: Vec<NodeTag>) -> Self {
        Self { former, ..self }
    }

    /// Returns the hosts that are removed or replaced, including those without any other entry in the cluster's tables.
    #[must_use]
    pub fn ended(&self) -> BTreeSet<NodeTag> {
        let mut ended = BTreeSet::from_iter(self.former.iter().copied());
        for (id, life) in self.iter() {
            match life.has_ended() {
                true => ended.insert(id.tag()),
                false => ended.remove(&id.tag()),
            };
        }
        ended
    }

    /// Returns the hosts that have ended, each with its state and with true if it was revoked. Of two items for a host, the later
    /// one is more exact.
    pub fn ends(&self) -> impl Iterator<Item = (NodeTag, Life, bool)> {
        let swept = self.former.iter().map(|it| (*it, Life::Removed, false));
        let ended = self.hosts.iter().filter(|(_, it)| it.0.has_ended());
        let ended = ended.map(|(id, (life, facts))| (id.tag(), *life, facts.is_revoked));
        swept.chain(ended)
    }

    pub(crate) fn expired(&self) -> &[SocketAddr] {
        &self.expired
    }

    pub(crate) fn is_revoked(&self, node: &NodeId) -> bool {
        self.hosts.get(node).is_some_and(|(_, it)| it.is_revoked)
    }

    /// Returns true if the other hosts remove a host by themselves after some downtime.
    pub(crate) fn can_expire(&self, node: &NodeId) -> bool {
        self.hosts.get(node).is_some_and(|(_, facts)| {
            let of_record = facts.record.as_ref().and_then(|it| it.expires_after);
            facts.expires_after().or(of_record).is_some()
        })
    }

    pub(crate) fn record_of(&self, node: &NodeId) -> Option<&HostRecord> {
        self.hosts.get(node)?.1.record.as_deref()
    }

    pub(crate) fn address_of(&self, node: &NodeId) -> Option<SocketAddr> {
        self.hosts.get(node)?.1.address()
    }

    /// Returns the hosts that are not up, and have leases.
    pub(crate) fn with_leases(&self) -> BTreeSet<NodeId> {
        let found = self.hosts.iter().filter(|(_, it)| it.1.has_leases);
        found.map(|(id, _)| id.clone()).collect()
    }

    /// Returns this host's extra delay before a write. The delay grows with the number of members that have a lower id,
    /// so that not all hosts write the same entry.
    pub(crate) fn turn(&self) -> Duration {
        let before = self.iter().take_while(|(id, _)| **id != self.me);
        plan::turn(before.filter(|(_, life)| *life == Life::Member).count())
    }

    /// Returns all hosts, each with the tunnel address in its record.
    pub(crate) fn with_tunnels(&self) -> impl Iterator<Item = (NodeTag, Life, Option<IpAddr>)> {
        let tunnel = |it: &Facts| it.record.as_ref()?.underlay.as_ref()?.address;
        self.hosts
            .iter()
            .map(move |(id, (life, facts))| (id.tag(), *life, tunnel(facts)))
    }

    /// Returns the live hosts whose record is from an earlier run, each with the epoch of that record.
    pub(crate) fn stale_records(&self) -> impl Iterator<Item = (&NodeId, Epoch)> {
        self.hosts.iter().filter_map(|(id, (_, facts))| {
            let (member, record) = facts.member.as_ref().zip(facts.record.as_ref())?;
            (is_up(member) && record.is_stale(member)).then_some((id, record.epoch))
        })
    }

    /// Returns all hosts, also those that have ended and still have an entry.
    pub fn iter(&self) -> impl Iterator<Item = (&NodeId, Life)> {
        self.hosts.iter().map(|(id, (life, _))| (id, *life))
    }

    /// Returns the state of a node, `None` if it is not a known host.
    #[must_use]
    pub fn of(&self, node: &NodeId) -> Option<Life> {
        self.hosts.get(node).map(|(life, _)| *life)
    }

    /// Returns true if a node is removed or replaced.
    #[must_use]
    pub fn has_ended(&self, node: &NodeId) -> bool {
        self.of(node).is_some_and(Life::has_ended)
    }

    /// Returns the hosts that are down, with their last addresses.
    pub fn down(&self) -> impl Iterator<Item = (&NodeId, Option<SocketAddr>)> {
        let down = self.hosts.iter().filter(|(_, it)| it.0 == Life::Down);
        down.map(|(id, (_, facts))| (id, facts.address()))
    }

    /// Returns the hosts that are down, each with the Unix time at which it went down, if a member has stored that.
    pub fn outages(&self) -> impl Iterator<Item = (NodeId, u64)> {
        let down = self.hosts.iter().filter(|(_, it)| it.0 == Life::Down);
        down.filter_map(|(id, (_, facts))| Some((id.clone(), facts.down_since()?)))
    }

    /// Returns the hosts that count as down here, although the database marks their nodes as left.
    pub fn outsiders(&self) -> impl Iterator<Item = &NodeId> {
        let down = self.down().map(|(id, _)| id);
        down.filter(|id| self.hosts[*id].1.state() == Some(MemberState::Left))
    }

    /// Returns the members and the hosts that are down.
    #[must_use]
    pub(crate) fn hosts(&self) -> Hosts {
        let hosts = self.hosts.iter().filter(|(_, it)| !it.0.has_ended());
        let described = hosts.map(|(id, (life, facts))| {
            // Keep the record of a host that is down even if it is stale, because that host cannot renew it.
            let member = facts.member.as_ref().filter(|_| *life == Life::Member);
            let mut host = Host::new(id.clone(), member, facts.record.as_deref().cloned());
            host.address = facts.address().map(|it| it.ip());
            match (life, facts.profile()) {
                // The version in a profile without a name is no fact: earlier releases have stored a guess there.
                (Life::Down, Some(profile)) if profile.name.is_some() => {
                    host.name.clone_from(&profile.name);
                    host.version.clone_from(&profile.version);
                    host.capabilities = profile.capabilities.clone().into();
                }
                // This host may not have published its record yet.
                (_, _) if *id == self.me => host.capabilities = Capabilities::own().into(),
                (_, _) => {}
            }
            host
        });
        described.collect()
    }

    /// Corrects the database's sorted list of nodes: removed and replaced hosts are shown as left, and hosts that the
    /// database has forgotten are added as down.
    #[must_use]
    pub(crate) fn members(&self, mut members: Vec<MemberStatus>) -> Vec<MemberStatus> {
        for member in members.iter_mut().filter(|it| !is_up(it)) {
            member.state = match (self.of(&member.id), member.state) {
                (Some(Life::Down), MemberState::Left) => MemberState::Down,
                (Some(life), MemberState::Down | MemberState::Heard) if life.has_ended() => {
                    MemberState::Left
                }
                (_, state) => state,
            };
        }
        if self.down().next().is_none() {
            return members;
        }
        let known: BTreeSet<NodeId> = members.iter().map(|it| it.id.clone()).collect();
        let forgotten = self.down().filter(|(id, _)| !known.contains(id));
        members.extend(forgotten.map(|(id, addr)| MemberStatus {
            id: id.clone(),
            addr,
            state: MemberState::Down,
            is_removed: false,
            incarnation: None,
            epoch: Epoch(0),
            shortest_round_trip: None,
            round_trip: None,
            clock_ahead_ms: None,
        }));
        members.sort_by(|one, other| one.id.cmp(&other.id));
        members
    }

    /// Returns true if the database no longer calls a host that is down.
    pub(crate) fn is_forgotten(&self, node: &NodeId) -> bool {
        let state = self.hosts.get(node).and_then(|(_, facts)| facts.state());
        state != Some(MemberState::Down)
    }

    /// Returns true if every live member, including this host, has an expiry time. These members may then be one side
    /// of a partition whose other side has removed them all. The other side would never contact them again, so they
    /// must contact the other side.
    pub(crate) fn may_be_expired(&self) -> bool {
        let mut members = self.hosts.values().filter(|it| it.0 == Life::Member);
        members.all(|(_, facts)| facts.expires_after().is_some())
    }

    /// Returns the address that this host had when it joined, if this host should try to contact a member there.
    ///
    /// It should if it has other live members, and every live member has changed its address since it joined. All these
    /// members may be clones that have found each other, but not the rest of the cluster, which does not know them. The
    /// first address of a clone is that of its original, so it leads back to the cluster.
    pub(crate) fn origin_to_call(&self) -> Option<SocketAddr> {
        let mut members = self.hosts.values().filter(|it| it.0 == Life::Member);
        let origin = self.hosts.get(&self.me)?.1.profile()?.origin;
        origin.filter(|_| members.clone().count() > 1 && members.all(|(_, it)| it.has_moved()))
    }

    /// Returns true if the tables of this host have the profile of another host.
    pub(crate) fn has_stored_others(&self) -> bool {
        let mut others = self.hosts.iter().filter(|it| *it.0 != self.me);
        others.any(|(_, it)| it.1.profile().is_some())
    }

    /// Returns the profile that a host should have, or `None` if nothing new is known.
    fn wanted_profile(&self, id: &NodeId, facts: &Facts) -> Option<Profile> {
        let stored = facts.profile();
        let member = facts.member.as_ref();
        let is_current =
            |it: &&HostRecord| !facts.is_up() || member.is_none_or(|m| !it.is_stale(m));
        let record = facts.record.as_deref().filter(is_current);
        if !facts.is_up() && (stored.is_some() || record.is_none()) {
            return None;
        }
        // A host that failed before its profile was stored has no known gossip address. Assume the tunnel
        // address from its record, with the gossip port of this host.
        let address = facts.address().or_else(|| {
            let tunnel = record?.underlay.as_ref()?.address?;
            Some((tunnel, self.hosts.get(&self.me)?.1.address()?.port()).into())
        });
        let is_stored = stored.zip(record).is_some_and(|(it, record)| {
            (it.name.as_ref(), it.address, it.expires_after)
                == (Some(&record.name), address, record.expires_after)
                && (&it.version, &it.capabilities) == (&record.version, &record.capabilities)
                && it.origin.is_some()
        });
        if is_stored {
            return None;
        }
        // Keep the version of a stored profile without a name. Otherwise this host and a host that stores another text
        // there would overwrite each other's entry forever.
        let unnamed = stored.filter(|it| it.name.is_none());
        let unknown = unnamed.map_or(UNKNOWN_VERSION, |it| &it.version);
        let wanted = Profile {
            node: id.name().clone(),
            name: record.map(|it| it.name.clone()),
            address,
            origin: facts.origin().or(address),
            version: record.map_or(unknown, |it| &it.version).to_owned(),
            capabilities: record.map(|it| it.capabilities.clone()).unwrap_or_default(),
            expires_after: record.and_then(|it| it.expires_after),
        };
        (stored != Some(&wanted)).then_some(wanted)
    }
}
