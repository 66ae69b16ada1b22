//! Reads the facts that findings are made from: the state of the node, of its members, tables and data path.
//!
//! Most of them cost microseconds and are read each time. The tables are only walked when they have changed. Checks that
//! take long are repeated less often, so that all of them take less than a hundredth of one core.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use libnetwork::cluster::rotation::{Keys, Mismatch};
use libnetwork::hosts::{Hosts, is_up};
use libnetwork::membership::HostWatch;
use libnetwork::membership::{HostMap, Membership};
use networkdb::internal::Epoch;
use networkdb::internal::engine::Digest;
use networkdb::internal::node::{
    Closed, JoinProgress, MemberState, MemberStatus, NetworkDb, NodeStatus,
};
use networkdb::internal::tasks;
use networkdb::{NetworkId, NodeId};

use overlay_sync::driver::{Balancing, Ended};
use overlay_sync::kernel::wireguard;
use overlay_sync::pace::host_factor;
use overlay_sync::probe::report::Coverage;
use overlay_sync::reconcile::report::NetworkReport;
use overlay_sync::reconcile::services::ServicesReport;
use tokio::sync::watch;
use tokio::time::timeout;

use super::address::AddressFacts;
use super::differences::{Difference, compare};
use super::firewall::{FirewallFacts, Inspector};
use super::flapping::Returns;
use super::history::History;
use super::newcomers::Newcomers;
use super::pause::{Check, PAUSE_FACTOR};
use super::silence::Silence;
use super::tables::{self, TableFacts};
use super::tcp::{TcpAnswer, TcpProbes};
use super::{checksums, now};
use crate::names::shown;
use crate::parts::DataPathParts;
use crate::shim::Health;
use libnetwork::membership::address::AddressState;

/// A search for leftovers that has found none pauses for this multiple of its duration.
const LEFTOVERS_FACTOR: u32 = 3_000;

/// Longest wait for the data path, which may be busy. Its last report is used until it answers.
const DATA_PATH_TIMEOUT: Duration = Duration::from_secs(1);

/// Number of seconds in the last half minute in which another program has changed the kernel state. Single acts are repaired
/// and forgotten.
const EXTERNAL_CHANGES: usize = 10;

/// Facts about this node and its host.
#[derive(Debug)]
pub(super) struct Facts {
    pub(super) me: NodeId,
    pub(super) node: NodeStatus,
    pub(super) unix_time: Duration,
    /// All known nodes, this one included, sorted by id.
    pub(super) members: Vec<MemberStatus>,
    /// Hosts of the cluster that have no gossip key in common with this one.
    pub(super) mismatches: BTreeMap<IpAddr, Mismatch>,
    /// Number of times that each node was declared down and came back within the last minutes.
    pub(super) returns: BTreeMap<NodeId, usize>,
    /// The members count as up, but this host hears none of them.
    pub(super) is_cut_off: bool,
    /// Members with which this host gossips inside the tunnels.
    pub(super) tunnelled: BTreeSet<NodeId>,
    /// Results of connections to gossip ports.
    pub(super) tcp: BTreeMap<SocketAddr, TcpAnswer>,
    /// The addresses that it was given, those of the members of its last run, and its own earlier ones. It calls them, although others
    /// may have them now. They are read only if a node is refused.
    pub(super) called: Vec<IpAddr>,
    /// Other nodes through which this one should join its cluster.
    pub(super) seeds: Vec<SocketAddr>,
    /// Names among them that have no address.
    pub(super) unresolved: Vec<String>,
    /// Another member that was up when this node last had one.
    pub(super) last_member: Option<SocketAddr>,
    pub(super) address: AddressFacts,
    /// First syncs that are not done.
    pub(super) syncs: Vec<(NetworkId, JoinProgress)>,
    /// Time for which a peer has held different data.
    pub(super) differing: Vec<(NetworkId, Duration)>,
    /// Limits of the tables that have refused writes within the last half minute.
    pub(super) limits: Vec<&'static str>,
    pub(super) tables: TableFacts,
    pub(super) firewall: FirewallFacts,
    /// `None` if the data path is off.
    pub(super) data_path: Option<DataPathFacts>,
}

/// Facts about the data path of this host.
#[derive(Clone, Debug, Default)]
pub(super) struct DataPathFacts {
    pub(super) has_ended: bool,
    /// It has not answered, so the other facts are those of an earlier reading.
    pub(super) is_busy: bool,
    /// UDP port of VXLAN.
    pub(super) port: u16,
    pub(super) wireguard: wireguard::State,
    pub(super) wireguard_port: u16,
    /// The networks that WireGuard carries.
    pub(super) encrypted: BTreeSet<String>,
    /// Why services cannot be balanced, if so.
    pub(super) no_balancer: Option<String>,
    pub(super) networks: Vec<NetworkReport>,
    pub(super) coverage: Coverage,
    /// They list only the services that lack something.
    pub(super) services: Vec<ServicesReport>,
    /// Networks with a namespace on this host, but without a data path.
    pub(super) leftovers: BTreeSet<NetworkId>,
    /// Networks whose kernel state another program keeps changing.
    pub(super) changed_externally: BTreeSet<String>,
    pub(super) differences: Vec<Difference>,
    /// The tunnel address, if this host has tunnels and keeps receiving UDP packets with wrong checksums.
    pub(super) wrong_checksums: Option<IpAddr>,
    pub(super) shim: Health,
    /// Log file of the shim, `None` if it logs to the journal.
    pub(super) shim_log: Option<PathBuf>,
}

/// Reads the facts.
#[derive(Debug)]
pub(super) struct Reader {
    db: NetworkDb,
    membership: Membership,
    /// `None` in tests without keys.
    pub(super) keys: Option<Keys>,
    /// Members to join, as configured.
    join: Vec<String>,
    seeds: Vec<SocketAddr>,
    unresolved: Vec<String>,
    last_member: Option<SocketAddr>,
    address: watch::Receiver<AddressState>,
    /// A member has answered a probe during this run.
    was_reached: bool,
    returns: Returns,
    silence: Silence,
    /// `None` in tests without sockets.
    tcp: Option<TcpProbes>,
    firewall: Inspector,
    history: History,
    /// Networks whose first sync is done.
    synced: BTreeSet<NetworkId>,
    tables: TableFacts,
    /// The tables and members at the last walk.
    walked: (Vec<Digest>, Vec<(NodeId, MemberState, Epoch)>),
    /// The hosts of the map at that time.
    walked_hosts: Hosts,
    newcomers: Newcomers,
    walk_due: Option<Instant>,
    source: Option<DataPathParts>,
    data_path: DataPathFacts,
    services_due: Option<Instant>,
    leftovers_due: Option<Instant>,
}

/// Returns true if a member is not up.
pub(super) fn is_silent(member: &MemberStatus) -> bool {
    !is_up(member)
}

impl Facts {
    /// Returns the other nodes that have not left.
    pub(super) fn others(&self) -> impl Iterator<Item = &MemberStatus> {
        let others = self.members.iter().filter(|member| member.id != self.me);
        others.filter(|member| member.state != MemberState::Left)
    }

    /// Returns the name and the address of a host.
    pub(super) fn host(&self, ip: IpAddr) -> String {
        let is_there = |member: &&MemberStatus| member.addr.is_some_and(|addr| addr.ip() == ip);
        match self.others().find(is_there) {
            Some(member) => format!("{} at {ip}", shown(member.id.as_str())),
            None => format!("the host at {ip}"),
        }
    }
}

impl Reader {
    pub(super) fn new(
        db: NetworkDb,
        membership: Membership,
        join: Vec<String>,
        source: Option<DataPathParts>,
    ) -> Self {
        let tcp = Some(TcpProbes::new(
            db.clone(),
            source.as_ref().map(|it| it.wireguard.clone()),
        ));
        Self {
            db,
            membership,
            keys: None,
            join,
            seeds: Vec::new(),
            unresolved: Vec::new(),
            address: watch::channel(AddressState::default()).1,
            last_member: None,
            was_reached: false,
            returns: Returns::default(),
            silence: Silence::default(),
            tcp,
            firewall: Inspector::default(),
            history: History::default(),
            synced: BTreeSet::new(),
            tables: TableFacts::default(),
            walked: Default::default(),
            walked_hosts: Hosts::default(),
            newcomers: Newcomers::default(),
            walk_due: None,
            data_path: DataPathFacts::default(),
            services_due: None,
            leftovers_due: None,
            source,
        }
    }

    /// Also reads the state of this host's address.
    pub(super) fn with_address(self, address: watch::Receiver<AddressState>) -> Self {
        Self { address, ..self }
    }

    /// Calls no gossip ports.
    #[cfg(test)]
    pub(super) fn without_tcp(self) -> Self {
        Self { tcp: None, ..self }
    }

    /// Leaves the cluster and stops the node.
    #[cfg(test)]
    pub(super) async fn depart(&self) {
        self.db.depart().await;
    }

    pub(super) fn slowdown(&self) -> u32 {
        self.db.slowdown()
    }

    pub(super) fn watch_hosts(&self) -> HostWatch {
        self.membership.watch()
    }

    pub(super) fn source(&self) -> Option<&DataPathParts> {
        self.source.as_ref()
    }

    /// Returns true if no counter of faults has grown lately.
    pub(super) fn is_idle(&self) -> bool {
        self.history.is_idle()
    }

    /// Reads the facts. With `is_full`, also makes the checks that take long.
    pub(super) async fn read(&mut self, is_full: bool) -> Result<Facts, Closed> {
        let map = match is_full {
            true => self.membership.refresh().await?,
            false => self.membership.map(),
        };
        let (me, node, members) = (
            self.db.id().clone(),
            self.read_node(&map).await?,
            map.members(),
        );
        let others: Vec<&MemberStatus> = members
            .iter()
            .filter(|member| member.id != me && member.state != MemberState::Left)
            .collect();
        let up = others.iter().find(|member| !is_silent(member));
        self.last_member = up.and_then(|it| it.addr).or(self.last_member);
        let (is_cut_off, tcp) = self.call_members(&others).await?;
        let mismatches = self
            .keys
            .as_ref()
            .map(|it| it.mismatches(&node.refused, map.lives()));
        let mut mismatches = mismatches.unwrap_or_default();
        // The key of another node says nothing about that of a member.
        for (addr, _) in tcp.iter().filter(|it| *it.1 == TcpAnswer::Displaced) {
            mismatches.remove(&addr.ip());
        }
        self.resolve_seeds(others.is_empty()).await;
        let data_path = self.read_data_path(is_full).await;
        self.walk_tables(&map, &members, is_full).await;
        let syncs = self.read_syncs(is_full).await;
        let state = self.address.borrow().clone();
        self.was_reached |= !map.is_alone();
        let mut facts = Facts {
            firewall: FirewallFacts::default(),
            unix_time: self.db.unix_time(),
            mismatches,
            returns: self.returns.update(&me, &members, now()),
            unresolved: self.unresolved.clone(),
            last_member: self.last_member,
            address: AddressFacts {
                advertised: self.db.advertised_addr(),
                seen_at: self.db.seen_at(),
                was_reached: self.was_reached,
                is_hidden: map.needs_tunnels() && !state.is_inner,
                is_choosing: self.membership.is_choosing_address(),
                state,
            },
            is_cut_off,
            tunnelled: map.tunnelled().cloned().collect(),
            tcp,
            called: self.called(&map, &node),
            seeds: self.seeds.clone(),
            syncs,
            differing: self.db.timings().await?.differing,
            limits: self.read_limits().await?,
            tables: self.tables.clone(),
            data_path,
            me,
            node,
            members,
        };
        if self.tcp.is_some() {
            let of = (&self.db, self.source.as_ref());
            facts.firewall = self.firewall.read(of, &facts, is_full).await;
        }
        Ok(facts)
    }

    /// Returns true if this host is cut off, and the results of its connections. Those from such a time say nothing about a port.
    async fn call_members(
        &mut self,
        others: &[&MemberStatus],
    ) -> Result<(bool, BTreeMap<SocketAddr, TcpAnswer>), Closed> {
        let received = self.db.stats().await?.datagrams_received;
        let is_cut_off = self
            .silence
            .is_cut_off(received, self.db.member_count(), now());
        // Members would report the calls of a revoked host once its router has another address.
        let is_quiet = is_cut_off || self.tables.revoked.contains(self.db.id());
        let called = if is_quiet { &[] } else { others };
        let answers = self.tcp.as_mut().map(|tcp| tcp.update(called));
        Ok((is_cut_off, answers.unwrap_or_default()))
    }

    /// Returns the first syncs that are not done. Asks only about networks that are new or were not done, unless `is_full`.
    async fn read_syncs(&mut self, is_full: bool) -> Vec<(NetworkId, JoinProgress)> {
        let (networks, mut syncs) = (self.db.networks(), Vec::new());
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

    /// Returns the state of the node. A member that is refused also calls with the other IP version, and is listed only once.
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
        let given = self.membership.given_addresses().into_iter();
        let members = given.chain(self.db.remembered_members());
        let former = site.into_iter().flat_map(|it| it.former.iter().copied());
        former.chain(members.map(|it| it.ip())).collect()
    }

    /// Reads the addresses of the members to join while there is no other member.
    async fn resolve_seeds(&mut self, is_alone: bool) {
        self.seeds.clear();
        self.unresolved.clear();
        if is_alone {
            let own = [self.db.advertised_addr(), self.db.gossip_addr()];
            for (member, found) in self
                .join
                .iter()
                .zip(self.membership.addresses_of(&self.join).await)
            {
                self.unresolved
                    .extend(found.is_empty().then(|| member.clone()));
                self.seeds
                    .extend(found.into_iter().filter(|addr| !own.contains(addr)));
            }
        }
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
    async fn walk_tables(&mut self, map: &HostMap, members: &[MemberStatus], is_full: bool) {
        let check = Check::start();
        if !is_full && self.walk_due.is_some_and(|due| check.start < due) {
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
        // The map lags behind the tables, so it may have lacked the record of a host that the last walk has called old.
        let is_confirmed = || self.tables.causes.is_empty() || map.hosts() == self.walked_hosts;
        // Entries of a host without an agent can become visible, which changes no digest.
        if !is_full && walked == self.walked && self.newcomers.is_empty() && is_confirmed() {
            return;
        }
        let (db, members, hosts) = (self.db.clone(), members.to_vec(), map.hosts());
        let reports = self.data_path.networks.iter();
        let running = reports.filter(|report| report.syncs.is_some());
        let running: BTreeSet<String> = running.map(|report| report.network.clone()).collect();
        let new = self.newcomers.update(&hosts, check.start);
        let encrypts =
            self.membership.is_encryption_due() || self.membership.encrypts_new_networks();
        // A host whose ports are closed cannot learn the setting, and must know which ones to open.
        let is_expected = self.membership.is_new()
            && self.source.as_ref().is_some_and(|it| it.expects_encryption);
        let walk = move || {
            (
                tables::walk(&db, (&members, &hosts, &new), &running, encrypts),
                hosts,
            )
        };
        ((self.tables, self.walked_hosts), self.walked) = (tasks::blocking(walk).await, walked);
        self.tables.is_all_encrypted |= is_expected;
        self.walk_due = match self.tables.causes.is_empty() {
            true => check.next_by(PAUSE_FACTOR * host_factor(self.db.member_count()).pow(2)),
            false => check.next(false),
        };
    }

    async fn read_data_path(&mut self, is_full: bool) -> Option<DataPathFacts> {
        let source = self.source.clone()?;
        let (path, facts) = (&source.path, &mut self.data_path);
        (facts.port, facts.wireguard_port) = (source.port, source.wireguard_port);
        facts.wireguard = source.wireguard.state();
        facts.coverage = path.probe_coverage().unwrap_or_default();
        facts.shim = source.shim.borrow().clone();
        facts.shim_log = Some(source.dir.join("shim.log")).filter(|file| file.exists());
        facts.no_balancer = match path.balancing() {
            Balancing::Unavailable(reason) => Some(reason.clone()),
            Balancing::On | Balancing::Off => None,
        };
        let reports = timeout(DATA_PATH_TIMEOUT, path.reports()).await;
        facts.is_busy = reports.is_err();
        match reports {
            Ok(Ok(networks)) => facts.networks = networks,
            Ok(Err(Ended)) => facts.has_ended = true,
            Err(_) => return Some(facts.clone()),
        }
        let ids = facts
            .networks
            .iter()
            .filter_map(|it| NetworkId::new(it.network.as_str()).ok());
        facts.encrypted = ids
            .filter(|id| source.wireguard.carries(id))
            .map(Into::into)
            .collect();
        let check = Check::start();
        if is_full || self.services_due.is_none_or(|due| due <= check.start) {
            if let Ok(Ok(services)) = timeout(DATA_PATH_TIMEOUT, path.incomplete_services()).await {
                facts.services = services;
            }
            let is_well = facts
                .services
                .iter()
                .all(|it| it.services.is_empty() && it.rejected.is_empty() && it.reason.is_none());
            self.services_due = check.next(is_well);
        }
        let (check, has_none) = (Check::start(), facts.leftovers.is_empty());
        if is_full || !has_none || self.leftovers_due.is_none_or(|due| due <= check.start) {
            if let Ok(Ok(leftovers)) = timeout(DATA_PATH_TIMEOUT, path.leftovers()).await {
                facts.leftovers = leftovers;
            }
            self.leftovers_due = check.next_by(LEFTOVERS_FACTOR);
        }
        let start = check.start;
        facts.changed_externally.clear();
        for report in &facts.networks {
            let drift = &report.counts.drift;
            let count = drift.fdb + drift.neighbours + drift.devices + drift.learned;
            let name = format!("drift of {}", report.network);
            if self.history.growths(name, count, start) >= EXTERNAL_CHANGES {
                facts.changed_externally.insert(report.network.clone());
            }
        }
        let mut tunnels = facts
            .networks
            .iter()
            .flat_map(|it| it.tunnels.iter().flatten());
        let wrong = tunnels.next().and_then(|_| checksums::count(path.local()));
        let seconds = wrong.map(|count| self.history.growths("checksums", count, start));
        facts.wrong_checksums = (seconds >= Some(checksums::SECONDS_MIN)).then(|| path.local());
        facts.forget_repaired(start);
        if is_full {
            facts.differences = compare(path, facts).await;
        }
        Some(facts.clone())
    }
}
