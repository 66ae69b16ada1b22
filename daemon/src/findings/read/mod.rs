//! The readers of the facts. They do the I/O, and judge nothing.
//!
//! [`Reader`] reads the node and the map of the hosts. Everything else is behind the trait [`Machine`], so a simulation
//! runs the same reader. Most facts cost microseconds and are read each time. Slow checks are rate-limited by a
//! [`Pace`].

mod checksums;
mod config_file;
mod datapath;
mod differences;
mod firewall;
mod history;
mod limits;
mod losses;
mod returns;
mod saved;
mod silence;
mod system;
mod tcp;
mod ways;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use async_trait::async_trait;
use base::tasks::{self, now};
use libnetwork::hosts::list::{Hosts, is_up};
use libnetwork::hosts::membership::address::AddressState;
use libnetwork::hosts::membership::{HostMap, HostWatch, Membership};
use libnetwork::keys::rotation::Keys;
use networkdb::internal::engine::{Digest, JoinProgress, MemberState, MemberStatus};
use networkdb::internal::node::NodeStatus;
use networkdb::internal::{Epoch, Node, NodeTag};
use networkdb::{Closed, NetworkId, NodeId};
use overlay_sync::pace::{Pace, Stopwatch, Turn};
use tokio::sync::watch;
use tokio::time::Instant;

pub(crate) use self::config_file::ConfigFile;
pub(super) use self::firewall::Files;
use self::history::History;
pub(crate) use self::losses::Losses;
use self::returns::Returns;
pub(super) use self::saved::Place;
use self::silence::Silence;
pub(crate) use self::system::System;
use self::tcp::TcpProbes;
use super::facts::{
    AddressFacts, Callee, DataPathFacts, Facts, MachineFacts, TcpAnswer, is_silent,
};
use super::tables::{self, TableFacts};
use crate::text::directory;

/// Longest pause between two runs of a slow check.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The pace of most slow checks.
const SLOW_CHECK: Pace = Pace::share(300, PAUSE_MAX);

/// Health score from which a node counts as starved of CPU time. A single late timer gives a score of 1.
const STARVED_SCORE: u32 = 2;

/// Time after the last high score at which a node no longer counts as starved.
const RECOVERY: Duration = Duration::from_secs(10);

/// Source of the facts outside the node: the kernel, the files, and the parts that serve containers.
#[async_trait]
pub trait Machine: fmt::Debug + Send + Sync {
    /// Reads the data path, unless it is off. With `is_full`, also compares the kernel with the tables.
    async fn read_data_path(&mut self, hosts: usize, is_full: bool) -> Option<DataPathFacts>;

    /// Reads the facts about the machine, which depend on the other facts.
    async fn read(&mut self, facts: &Facts) -> MachineFacts;

    /// Makes the tunnels look for another path to a host that does not answer.
    fn doubt(&self, host: IpAddr);

    /// Returns the name of the endpoint with an id.
    fn endpoint_name(&self, id: &str) -> Option<String>;

    /// Returns true if work may run on other threads. False in a simulation, which threads would make nondeterministic.
    fn has_threads(&self) -> bool;
}

/// The parts of an agent that findings are about.
#[derive(Debug)]
pub struct Sources {
    pub db: Node,
    pub membership: Membership,
    pub keys: Keys,
    /// The members through which the node joins its cluster, as configured.
    pub join: Vec<String>,
    pub address: watch::Receiver<AddressState>,
    pub machine: Box<dyn Machine>,
}

/// Reads the facts.
#[derive(Debug)]
pub(super) struct Reader {
    pub(super) db: Node,
    membership: Membership,
    keys: Keys,
    join: Vec<String>,
    address: watch::Receiver<AddressState>,
    pub(super) machine: Box<dyn Machine>,
    last_member: Option<SocketAddr>,
    /// True if a member has answered a probe during this run.
    was_reached: bool,
    /// The last time at which this node was starved, with its score.
    starved: Option<(Instant, u32)>,
    returns: Returns,
    silence: Silence,
    tcp: TcpProbes,
    history: History,
    /// Networks whose first sync is done.
    synced: BTreeSet<NetworkId>,
    tables: TableFacts,
    /// The table digests and the member states at the last walk through the tables.
    walked: (Vec<Digest>, Vec<(NodeId, MemberState, Epoch)>),
    /// The hosts of the map at the last walk.
    walked_hosts: Hosts,
    walk_due: Option<Instant>,
}

impl Reader {
    pub(super) fn new(sources: Sources) -> Self {
        Self {
            tcp: TcpProbes::default(),
            db: sources.db,
            membership: sources.membership,
            keys: sources.keys,
            join: sources.join,
            address: sources.address,
            machine: sources.machine,
            last_member: None,
            was_reached: false,
            starved: None,
            returns: Returns::default(),
            silence: Silence::default(),
            history: History::default(),
            synced: BTreeSet::new(),
            tables: TableFacts::default(),
            walked: Default::default(),
            walked_hosts: Hosts::default(),
            walk_due: None,
        }
    }

    pub(super) fn watch_hosts(&self) -> HostWatch {
        self.membership.watch()
    }

    /// Reads the facts. With `is_full`, also runs the slow checks.
    pub(super) async fn read(&mut self, is_full: bool) -> Result<Facts, Closed> {
        let map = match is_full {
            true => self.membership.refresh().await?,
            false => self.membership.map(),
        };
        let me = self.db.id().clone();
        let node = self.read_node(&map).await?;
        let members = map.members();
        let others: Vec<&MemberStatus> = members
            .iter()
            .filter(|member| member.id != me && member.state != MemberState::Left)
            .collect();
        let up = others.iter().find(|member| !is_silent(member));
        self.last_member = up.and_then(|it| it.addr).or(self.last_member);
        let (is_cut_off, tcp) = self.call_members(&others).await?;
        let mut mismatches = self.keys.mismatches(&node.refused, map.lives());
        // Ignore a key mismatch at a member's address if another node now answers there. The mismatch then concerns
        // that other node, not the member.
        for (callee, _) in tcp.iter().filter(|it| *it.1 == TcpAnswer::Displaced) {
            mismatches.remove(&callee.addr.ip());
        }
        let (seeds, unresolved) = self.resolve_seeds(others.is_empty()).await;
        let data_path = self.machine.read_data_path(members.len(), is_full).await;
        self.walk_tables(&map, &members, data_path.as_ref(), is_full)
            .await;
        let late_timers = self.db.stats().await?.timers_late;
        self.returns.note_late_timers(late_timers, now());
        let mut facts = Facts {
            syncs: self.read_syncs(is_full).await,
            machine: MachineFacts::default(),
            unix_time: self.db.unix_time(),
            starved: self.read_starvation(&node),
            is_searching: map.is_searching(),
            has_only_new_members: self.membership.has_only_new_members(),
            misses_lost_tables: self.membership.misses_lost_tables(),
            awaits_invitation: self.membership.awaits_invitation(),
            is_rotation_unfinished: self.keys.is_unfinished(),
            returns: self.returns.update(&me, &members, now()),
            down_since: map.lives().outages().collect(),
            drained: self.read_drained(&members),
            tunnel_addresses: (map
                .others()
                .filter_map(|it| Some((it.id()?.tag(), it.tunnel?))))
            .collect(),
            troubles: map.troubles().clone(),
            last_member: self.last_member,
            address: self.read_address(&map),
            tunnelled: map.tunnelled().cloned().collect(),
            outsiders: map.lives().outsiders().cloned().collect(),
            called: self.called(&map, &node),
            differing: self.db.timings().await?.differing,
            limits: self.read_limits().await?,
            copies: self.db.missing_copies(),
            usages: match node.room() {
                0 => self.db.store().usages(),
                _ => Vec::new(),
            },
            tables: self.tables.clone(),
            is_full,
            mismatches,
            is_cut_off,
            tcp,
            seeds,
            unresolved,
            data_path,
            me,
            node,
            members,
        };
        facts.machine = self.machine.read(&facts).await;
        Ok(facts)
    }

    fn read_drained(&self, members: &[MemberStatus]) -> BTreeMap<NodeTag, String> {
        let tags = self.membership.drained();
        let drained = members.iter().filter(|it| tags.contains(&it.id.tag()));
        let name = |id: &NodeId| directory::current().host(id.as_str()).to_owned();
        drained.map(|it| (it.id.tag(), name(&it.id))).collect()
    }

    fn read_address(&mut self, map: &HostMap) -> AddressFacts {
        let state = self.address.borrow().clone();
        self.was_reached |= !map.is_alone();
        AddressFacts {
            advertised: self.db.advertised_addr(),
            seen_at: self.db.seen_at(),
            was_reached: self.was_reached,
            is_hidden: map.needs_tunnels() && !state.is_inner,
            is_choosing: map.is_choosing_address(),
            state,
        }
    }

    fn read_starvation(&mut self, node: &NodeStatus) -> Option<u32> {
        let score = node.health_score.max(self.db.slowdown() - 1);
        self.starved.take_if(|(at, _)| now() >= *at + RECOVERY);
        if score >= STARVED_SCORE {
            self.starved = Some((now(), score));
        }
        self.starved.map(|(_, score)| score)
    }

    /// Returns two values: true if this host is cut off, and the results of its TCP probes. A host that is cut off
    /// probes no member, because the results would say nothing about the members' ports.
    async fn call_members(
        &mut self,
        others: &[&MemberStatus],
    ) -> Result<(bool, BTreeMap<Callee, TcpAnswer>), Closed> {
        let received = self.db.stats().await?.datagrams_received;
        let up = 1 + others.iter().filter(|it| is_up(it)).count();
        let is_cut_off = self.silence.is_cut_off(received, up, now());
        // A host that was removed from the cluster (revoked) sends no probes either. The members ignore such a host by
        // its last known address. If its router gets a new address, the members no longer recognize the host, and would
        // report its probes as refused messages of a stranger.
        let is_quiet = is_cut_off || self.tables.revoked.contains(self.db.id());
        let called = if is_quiet { &[] } else { others };
        let doubt = |ip| self.machine.doubt(ip);
        Ok((is_cut_off, self.tcp.update(&self.db, called, doubt)))
    }

    /// Returns the first syncs that are not done. Unless `is_full` is true, skips the networks whose first sync was
    /// already seen to be done.
    async fn read_syncs(&mut self, is_full: bool) -> Vec<(NetworkId, JoinProgress)> {
        let networks = self.db.networks();
        let mut syncs = Vec::new();
        let before = std::mem::take(&mut self.synced);
        for network in networks {
            let progress = match before.contains(&network) && !is_full {
                true => None,
                false => self.db.join_progress(&network).await,
            };
            match progress.filter(|sync| !sync.is_done) {
                Some(sync) => syncs.push((network, sync)),
                None => drop(self.synced.insert(network)),
            }
        }
        syncs
    }

    /// Returns the state of the node. A member that has an IPv4 and an IPv6 address appears twice in the list of
    /// refused nodes, so the second entry is removed.
    async fn read_node(&self, map: &HostMap) -> Result<NodeStatus, Closed> {
        let mut node = self.db.status().await?;
        let is_member = |ip| {
            map.others()
                .any(|it| it.address().is_some_and(|it| it.ip() == ip))
        };
        let members = node.refused.iter().filter(|it| is_member(it.addr));
        let members: Vec<_> = members
            .map(|it| (it.addr.is_ipv4(), it.reason.clone()))
            .collect();
        node.refused.retain(|it| {
            is_member(it.addr) || !members.contains(&(it.addr.is_ipv6(), it.reason.clone()))
        });
        Ok(node)
    }

    fn called(&self, map: &HostMap, node: &NodeStatus) -> Vec<IpAddr> {
        if node.refused.is_empty() {
            return Vec::new();
        }
        let site = map.get(self.db.id()).and_then(|it| it.site.as_ref());
        let given = map.given_addresses().into_iter();
        let members = given.chain(self.db.remembered_members());
        let former = site.into_iter().flat_map(|it| it.former.iter().copied());
        former.chain(members.map(|it| it.ip())).collect()
    }

    /// Returns the addresses of the members to join, and the names that do not resolve. Both are empty unless
    /// `is_alone`.
    async fn resolve_seeds(&self, is_alone: bool) -> (Vec<SocketAddr>, Vec<String>) {
        let mut seeds = Vec::new();
        let mut unresolved = Vec::new();
        if is_alone {
            let own = [self.db.advertised_addr(), self.db.gossip_addr()];
            let addresses = self.membership.addresses_of(&self.join).await;
            for (member, found) in self.join.iter().zip(addresses) {
                unresolved.extend(found.is_empty().then(|| member.clone()));
                seeds.extend(found.into_iter().filter(|addr| !own.contains(addr)));
            }
        }
        (seeds, unresolved)
    }

    /// Returns the limits that have refused writes.
    async fn read_limits(&mut self) -> Result<Vec<&'static str>, Closed> {
        let stats = self.db.stats().await?;
        let limits = [
            (
                "the memory of the tables (--memory-max)",
                stats.refused_memory,
            ),
            ("the entries of a network", stats.refused_entries),
            ("the tables of a network", stats.refused_tables),
        ];
        let limits = limits.into_iter();
        let reached = limits.filter(|(name, count)| self.history.growths(*name, *count, now()) > 0);
        Ok(reached.map(|(name, _)| name).collect())
    }

    /// Walks the tables if they have changed.
    async fn walk_tables(
        &mut self,
        map: &HostMap,
        members: &[MemberStatus],
        path: Option<&DataPathFacts>,
        is_full: bool,
    ) {
        let stopwatch = Stopwatch::start();
        if !is_full && self.walk_due.is_some_and(|due| now() < due) {
            return;
        }
        let state = |it: &MemberStatus| {
            if is_up(it) {
                MemberState::Alive
            } else {
                it.state
            }
        };
        let states = members
            .iter()
            .map(|it| (it.id.clone(), state(it), it.epoch));
        let networks = self.db.networks().into_iter();
        let digests = networks.filter_map(|network| self.db.digest(&network));
        let walked = (digests.collect(), states.collect());
        // The host map lags behind the tables. The last walk may have judged a host by a record that the host has
        // replaced since. So walk again if the hosts have changed.
        let is_quiet = self.tables.causes.is_empty() && self.tables.stranded.is_empty();
        let is_confirmed = || is_quiet || map.hosts() == self.walked_hosts;
        // A full reading always walks, because the entries of a host without an agent can become visible without
        // changing a digest.
        if !is_full && walked == self.walked && is_confirmed() && !self.tables.has_set_aside {
            return;
        }
        let db = self.db.clone();
        let members = members.to_vec();
        let hosts = map.hosts();
        let reports = path.iter().flat_map(|it| &it.networks);
        let running = reports.filter(|report| report.syncs.is_some());
        let running: BTreeSet<String> = running.map(|report| report.network.clone()).collect();
        let walk = move || (tables::walk(&db, (&members, &hosts), &running), hosts);
        (self.tables, self.walked_hosts) = match self.machine.has_threads() {
            true => tasks::blocking(walk).await,
            false => walk(),
        };
        self.walked = walked;
        let turn = Turn::among(self.walked.1.len(), self.tables.causes.is_empty());
        self.walk_due = Some(SLOW_CHECK.next(turn.with_cost(stopwatch.cost())));
    }
}
