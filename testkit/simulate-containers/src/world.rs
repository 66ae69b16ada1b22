//! Hosts, their containers, and the calls that operators have made.

mod containers;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use libnetwork::store::leases::end_leases;
use networkdb::internal::test::Disk;
use networkdb::internal::{Config, NodeConfig, Rule};
use networkdb::test::Cluster;
use networkdb::{Db, Key, NetworkId};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::agent::{Agent, Assigned, now};
use crate::definitions::{Change, Definition, RecordName, Written};

/// Time for which the others keep the leases of a failed host. Agents have 24 h.
pub(crate) const REAP: Duration = Duration::from_secs(200);

/// Time after which a paused host with peers certainly knows that. It runs on until it has something to send.
const PAUSE_MIN: Duration = Duration::from_secs(4);
/// Time for which a host that has restarted or was paused searches for the others.
const SEARCH_MAX: Duration = Duration::from_secs(10);

/// A broken invariant, with all operations until then.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The invariant, as in the documentation of this crate, and what breaks it.
    pub why: String,
    /// The operations and their results.
    pub history: Vec<String>,
}

/// State of a host's agent.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum State {
    Down,
    Starting,
    Up,
    Paused,
}

/// Copy of a host's disk, with the containers that it had.
#[derive(Clone, Debug)]
pub(crate) struct Image {
    disk: Disk,
    containers: BTreeMap<Key, Container>,
}

#[derive(Debug)]
pub(crate) struct Host {
    pub name: String,
    pub state: State,
    /// The last agent with this disk. `None` if the disk is new.
    pub agent: Option<Agent>,
    /// Number of starts and crashes. Results of earlier runs are ignored.
    run: u32,
    /// Time at which the agent started or continued after a pause.
    since: Instant,
    /// Time from which on the agent decides about leases although it has not found all others.
    decides_from: Instant,
    /// An operator has removed it, and it has not met another host since.
    is_removed: bool,
    pub image: Option<Image>,
    /// Seconds by which its clock is fast.
    pub clock_error: i64,
    /// Number of containers that have requested an address.
    requests: u32,
}

impl Host {
    /// Returns the agent if it answers requests.
    pub(crate) fn up(&self) -> Option<&Agent> {
        self.agent.as_ref().filter(|_| self.state == State::Up)
    }
}

/// Life of a container. In all states but one, its host keeps its address.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Life {
    Starting,
    Running,
    Stopping,
    Stopped,
    Deleting,
    /// Its address belongs to a container of another host, and its own host has reported that.
    Disconnected,
}

#[derive(Clone, Debug)]
pub(crate) struct Container {
    pub host: usize,
    pub network: NetworkId,
    /// Its address, and the distance from the start of the subnet.
    pub address: Option<(IpAddr, u32)>,
    pub life: Life,
}

/// Result of a call to an agent.
#[derive(Debug)]
enum Done {
    Started(Option<Box<Agent>>),
    Synced,
    /// A container runs or does not. The number is that of the requests that had ended when it started.
    Run(Key, u32, Result<Assigned, String>),
    Stopped(Key, bool),
    Deleted(Key, bool),
    Changed(Change, Result<Written, String>),
}

/// A cluster with all that is known about it.
#[derive(Debug)]
pub(crate) struct World {
    pub cluster: Arc<Cluster>,
    pub hosts: Vec<Host>,
    calls: JoinSet<(usize, u32, Done)>,
    pub containers: BTreeMap<Key, Container>,
    pub definitions: BTreeMap<RecordName, Definition>,
    /// Changes of definitions that have not returned, by number.
    pub changing: BTreeMap<u32, Change>,
    /// Names of definitions that may have been created since the last check.
    pub open: BTreeSet<String>,
    /// Since the last check, two parts of the cluster could decide without each other.
    pub is_apart: bool,
    /// Since the last check, a host has started with an old copy of its disk.
    pub is_restored: bool,
    /// Hosts that cannot reach each other directly, the lower number first.
    cuts: BTreeSet<(usize, usize)>,
    /// Addresses whose lease no running host knew for a moment. They can be given out again.
    pub forgotten: BTreeSet<(NetworkId, IpAddr)>,
    /// Networks that share a name, a VNI or addresses since a partition.
    pub conflicts: BTreeSet<(String, String)>,
    /// VIPs that were given out twice, and whose services cannot move.
    pub shared_vips: BTreeSet<(NetworkId, IpAddr)>,
    pub history: Vec<String>,
    /// Protocol rules that the nodes do not follow.
    disabled: Vec<Rule>,
    started: Instant,
    numbers: u32,
}

impl World {
    /// Starts the first hosts.
    pub(crate) async fn new(seed: u64, hosts: usize, disabled: &[Rule]) -> Result<Self, Failure> {
        let mut world = Self {
            cluster: Arc::new(Cluster::new(seed)),
            hosts: Vec::new(),
            calls: JoinSet::new(),
            containers: BTreeMap::new(),
            definitions: BTreeMap::new(),
            changing: BTreeMap::new(),
            open: BTreeSet::new(),
            is_apart: false,
            is_restored: false,
            cuts: BTreeSet::new(),
            forgotten: BTreeSet::new(),
            conflicts: BTreeSet::new(),
            shared_vips: BTreeSet::new(),
            history: Vec::new(),
            disabled: disabled.to_vec(),
            started: now(),
            numbers: 0,
        };
        for number in 0..hosts {
            world.hosts.push(Host {
                name: format!("h{number}"),
                state: State::Down,
                agent: None,
                run: 0,
                since: now(),
                decides_from: now(),
                is_removed: false,
                image: None,
                clock_error: 0,
                requests: 0,
            });
            world.start(number);
            world.finish_calls().await?;
        }
        Ok(world)
    }

    /// Adds a line to the history.
    pub(crate) fn note(&mut self, line: impl fmt::Display) {
        let at = (now() - self.started).as_secs_f64();
        self.history.push(format!("[{at:9.3}] {line}"));
    }

    pub(crate) fn failure(&self, why: impl fmt::Display) -> Failure {
        Failure {
            why: why.to_string(),
            history: self.history.clone(),
        }
    }

    pub(crate) fn next_number(&mut self) -> u32 {
        self.numbers += 1;
        self.numbers
    }

    /// Makes a call on a host in the background.
    fn call(&mut self, host: usize, call: impl Future<Output = Done> + Send + 'static) {
        let run = self.hosts[host].run;
        self.calls.spawn(async move { (host, run, call.await) });
    }

    /// Starts a node, and then the agent on it.
    fn start_agent(&mut self, host: usize, node: impl Future<Output = Db> + Send + 'static) {
        let mut others = self.hosts.iter().enumerate();
        let is_expected =
            |(other, it): (usize, &Host)| other != host && it.agent.is_some() && !it.is_removed;
        let has_others = others.any(is_expected);
        let started = &mut self.hosts[host];
        started.state = State::Starting;
        // A new host does not search if it is alone, and no host searches for removed ones.
        let search = match started.agent.is_some() && has_others {
            true => SEARCH_MAX,
            false => Duration::ZERO,
        };
        started.decides_from = now() + search;
        let start = async { Agent::start(node.await).await.map(Box::new) };
        self.call(host, async { Done::Started(start.await) });
    }

    /// Starts the agent of a host that is down.
    pub(crate) fn start(&mut self, host: usize) {
        let (cluster, name) = (Arc::clone(&self.cluster), self.hosts[host].name.clone());
        if self.hosts[host].agent.is_some() {
            self.note(format_args!("h{host} starts"));
            return self.start_agent(host, async move { cluster.restart(&name).await });
        }
        self.note(format_args!("h{host} starts with an empty disk"));
        let protocol = Config {
            reap_interval: REAP / 2,
            node_reap_interval: REAP,
            disabled_rules: self.disabled.clone(),
            ..Config::lan()
        };
        let config = NodeConfig {
            protocol,
            ..NodeConfig::default()
        };
        self.start_agent(host, async move {
            let node = cluster.start_node(&name, config).await;
            node.expect("the settings are valid").into()
        });
    }

    /// Crashes the agent of a host. Its containers run on.
    pub(crate) async fn crash(&mut self, host: usize) {
        self.note(format_args!("h{host} crashes"));
        let name = self.hosts[host].name.clone();
        self.cluster.crash(&name).await;
        self.hosts[host].run += 1;
        self.hosts[host].state = State::Down;
        self.note_forgotten();
    }

    /// Takes the disk and the containers from a host that is down.
    pub(crate) fn lose_disk(&mut self, host: usize) {
        self.note(format_args!("h{host} loses its disk and its containers"));
        self.note_lost_definitions(host);
        self.containers
            .retain(|_, container| container.host != host);
        self.hosts[host].agent = None;
        self.hosts[host].image = None;
    }

    /// Copies the disk of a host.
    pub(crate) fn copy_disk(&mut self, host: usize) {
        self.note(format_args!("the disk of h{host} is copied"));
        let containers = self.containers.iter();
        let own = containers.filter(|(_, container)| container.host == host);
        let own = own.map(|(key, container)| (key.clone(), container.clone()));
        self.hosts[host].image = Some(Image {
            disk: self.cluster.disk(&self.hosts[host].name),
            containers: own.collect(),
        });
    }

    /// Starts a host that is down with an earlier copy of its disk. Its containers are started again.
    pub(crate) fn restore_disk(&mut self, host: usize) {
        let Some(Image { disk, containers }) = self.hosts[host].image.clone() else {
            return;
        };
        self.lose_disk(host);
        self.note(format_args!("h{host} starts with a copy of its disk"));
        // The other hosts have continued without it.
        (self.is_apart, self.is_restored) = (true, true);
        self.containers.extend(containers);
        let (cluster, name) = (Arc::clone(&self.cluster), self.hosts[host].name.clone());
        self.start_agent(host, async move { cluster.restore(&name, disk).await });
    }

    pub(crate) fn set_paused(&mut self, host: usize, is_paused: bool) {
        let (state, what) = match is_paused {
            true => (State::Paused, "is paused"),
            false => (State::Up, "continues"),
        };
        self.note(format_args!("h{host} {what}"));
        self.cluster.set_paused(&self.hosts[host].name, is_paused);
        let host = &mut self.hosts[host];
        let has_peers = |agent: &Agent| agent.db.cluster_peers().len() > 1;
        if !is_paused
            && now() - host.since > PAUSE_MIN
            && host.agent.as_ref().is_some_and(has_peers)
        {
            host.decides_from = now() + SEARCH_MAX;
        }
        (host.state, host.since) = (state, now());
        self.note_forgotten();
    }

    /// Sets the error of a host's clock, in seconds.
    pub(crate) fn set_clock(&mut self, host: usize, error: i64) {
        self.note(format_args!("the clock of h{host} is {error} s fast"));
        self.hosts[host].clock_error = error;
        let name = &self.hosts[host].name;
        self.cluster.set_clock_error(name, error);
    }

    /// Cuts the link between two hosts, or one direction of it.
    pub(crate) fn cut(&mut self, from: usize, to: usize, is_one_way: bool) {
        let (one, two) = (&self.hosts[from].name, &self.hosts[to].name);
        match is_one_way {
            true => self.cluster.cut_one_way(one, two),
            false => self.cluster.cut(one, two),
        }
        self.cuts.insert((from.min(to), from.max(to)));
    }

    /// Returns true if a running host can reach no other one, not even through a third one, or only some of them.
    pub(crate) fn is_split(&self) -> bool {
        let is_up = |host: &usize| matches!(self.hosts[*host].state, State::Up | State::Starting);
        let mut rest: Vec<usize> = (0..self.hosts.len()).filter(is_up).collect();
        let mut reached: Vec<usize> = rest.pop().into_iter().collect();
        while let Some(one) = reached.pop() {
            let is_cut = |two: &usize| self.cuts.contains(&(one.min(*two), one.max(*two)));
            let (cut, direct): (Vec<_>, Vec<_>) = rest.into_iter().partition(is_cut);
            reached.extend(direct);
            rest = cut;
        }
        !rest.is_empty()
    }

    /// Repairs all links.
    pub(crate) fn heal(&mut self) {
        self.note("all links heal");
        self.cuts.clear();
        for (number, one) in self.hosts.iter().enumerate() {
            for two in &self.hosts[..number] {
                self.cluster.heal(&one.name, &two.name);
            }
        }
    }

    /// An operator removes a host that does not answer. Its containers may still run.
    pub(crate) async fn remove_host(&mut self, by: usize, host: usize) {
        let agent = |host: usize| self.hosts[host].agent.clone();
        let (Some(by), Some(removed)) = (agent(by), agent(host)) else {
            return;
        };
        let (name, leased) = (removed.db.id().name(), removed.leased_addresses());
        let removed = by.db.remove_failed(name, false).await;
        self.note(format_args!("h{host} is removed: {removed:?}"));
        if removed.is_ok() {
            let ended = end_leases(&by.db, name).await;
            self.note(format_args!("# leases that ended: {ended:?}"));
            self.hosts[host].is_removed = true;
            // If it returns, it gives out addresses of its blocks until it learns of the removal.
            self.forgotten.extend(leased);
            // No host searches for the removed one.
            for host in &mut self.hosts {
                host.decides_from = host.decides_from.min(now());
            }
        }
        self.note_forgotten();
    }

    /// A host without containers leaves the cluster for good.
    pub(crate) async fn leave(&mut self, host: usize) {
        let is_used = self.containers.values().any(|it| it.host == host);
        if let Some(agent) = self.hosts[host].up().filter(|_| !is_used) {
            let db = agent.db.clone();
            self.note(format_args!("h{host} leaves"));
            self.note_lost_definitions(host);
            db.depart().await;
            self.crash(host).await;
            self.lose_disk(host);
        }
    }

    /// Changes a definition on a host.
    pub(crate) fn change(
        &mut self,
        host: usize,
        change: Change,
        call: impl Future<Output = Result<Written, String>> + Send + 'static,
    ) {
        self.note(format_args!("h{host}: {change}"));
        self.begin_change(change.clone());
        self.call(host, async move { Done::Changed(change, call.await) });
    }

    /// Lets time pass.
    pub(crate) async fn wait(&mut self, time: Duration) -> Result<(), Failure> {
        sleep(time).await;
        self.observe().await
    }

    /// Waits for all calls.
    pub(crate) async fn finish_calls(&mut self) -> Result<(), Failure> {
        while let Some(done) = self.calls.join_next().await {
            let done = done.expect("no call panics");
            self.handle(done).await?;
        }
        self.observe().await
    }

    /// Looks at what has happened.
    async fn observe(&mut self) -> Result<(), Failure> {
        self.note_forgotten();
        while let Some(done) = self.calls.try_join_next() {
            let done = done.expect("no call panics");
            self.handle(done).await?;
        }
        self.note_disconnected()?;
        self.check_new_vips().map_err(|why| self.failure(why))
    }

    async fn handle(&mut self, (host, run, done): (usize, u32, Done)) -> Result<(), Failure> {
        if self.hosts[host].run != run {
            if let Done::Changed(change, _) = done {
                self.note_interrupted(&change);
            }
            return Ok(());
        }
        match done {
            Done::Started(agent) => self.note_started(host, agent.map(|agent| *agent)),
            Done::Synced => self.update_records(host).await?,
            Done::Run(endpoint, before, result) => {
                self.note_run(host, (&endpoint, before), result)?;
            }
            Done::Stopped(endpoint, true) => {
                if let Some(container) = self.containers.get_mut(&endpoint) {
                    container.life = Life::Stopped;
                }
            }
            Done::Deleted(endpoint, true) => {
                self.containers.remove(&endpoint);
                self.leave_unused(host).await;
            }
            Done::Stopped(endpoint, false) | Done::Deleted(endpoint, false) => {
                return Err(self.failure(format_args!("h{host} cannot end {endpoint}")));
            }
            Done::Changed(change, result) => self.note_changed(host, &change, result),
        }
        Ok(())
    }

    /// The agent ends what it had begun before the crash, as it has written that to its disk.
    fn note_started(&mut self, host: usize, agent: Option<Agent>) {
        self.note(format_args!("# h{host} is up"));
        if let Some(agent) = agent.clone() {
            self.call(host, async move {
                agent.synced().await;
                Done::Synced
            });
        }
        let started = &mut self.hosts[host];
        started.agent = agent;
        (started.state, started.since) = (State::Up, now());
        if self.hosts.iter().filter_map(Host::up).count() > 1 {
            // A removed host that has met another one is a member again.
            let up = self.hosts.iter_mut().filter(|it| it.state == State::Up);
            up.for_each(|it| it.is_removed = false);
        }
        let own = self.containers.iter();
        let own = own.filter(|(_, container)| container.host == host);
        let own: Vec<_> = own.map(|(key, it)| (key.clone(), it.life)).collect();
        for (endpoint, life) in own {
            match life {
                Life::Starting | Life::Deleting => self.end_container(&endpoint, true),
                Life::Stopping => self.end_container(&endpoint, false),
                Life::Running | Life::Stopped | Life::Disconnected => {}
            }
        }
        // The engine starts a container as soon as the agent is up. In half of the cases, it requests the address that another
        // host has given out last.
        let others = self.containers.iter().filter(|(_, it)| it.host != host);
        let newest = others.max_by_key(|(key, _)| (key.as_str().len(), key.as_str()));
        if let Some((_, newest)) = newest {
            let (network, address) = (newest.network.clone(), newest.address);
            let endpoint = self.add_container(host, network);
            let offset = address.map(|(_, offset)| offset);
            let offset = offset.filter(|_| self.numbers.is_multiple_of(2));
            self.run_container(host, &endpoint, offset);
        }
    }

    /// Detaches a host from the networks in which it has no containers.
    async fn leave_unused(&mut self, host: usize) {
        let Some(agent) = self.hosts[host].up() else {
            return;
        };
        let containers = self.containers.values();
        let used = containers.filter(|container| container.host == host);
        let used: BTreeSet<&NetworkId> = used.map(|container| &container.network).collect();
        for network in agent.db.networks() {
            let is_internal = network.as_str().starts_with('_');
            if !is_internal && !used.contains(&network) {
                // The node may stop at this moment.
                drop(agent.db.leave_network(&network).await);
            }
        }
    }
}
