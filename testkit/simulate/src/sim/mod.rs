//! A deterministic cluster: engines, a virtual network and a virtual clock in one thread.
//!
//! The simulator is one loop over a heap of events, ordered by (time, sequence number). Datagrams are encrypted and decrypted
//! by the real code. The only clock and random generator are those of the simulation, so the same seed gives the same run,
//! byte for byte.
//!
//! | module | content |
//! |---|---|
//! | `queue` | future events |
//! | `node` | one host: engine, clock, disk, waiting events |
//! | `net` | delays, losses, far and blocked links, corrupted and recorded datagrams |
//! | `intercept` | loses or rewrites single messages |
//! | `data_path` | probes of hosts whose nodes do not answer |
//! | `drive` | delivers inputs to the engines and executes their outputs |
//! | `hostile` | a member that attacks the others |
//! | `lifecycle` | start, crash, pause, join, leave |
//! | `swarm` | random choice of faults and operations for a seed |

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use networkdb::internal::engine::{
    Answers, ConsentError, Engine, Inspected, Lookup, Question, RequestToken,
};
use networkdb::internal::wire::frame::DatagramSeal;
use networkdb::internal::{Config, NodeKey};
use networkdb::{Key, Keyring, NetworkId, NodeId, NodeName, TableName};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

mod data_path;
mod drive;
mod hostile;
mod intercept;
mod lifecycle;
mod net;
mod node;
mod queue;
pub mod swarm;
#[cfg(test)]
mod tests;

pub use intercept::{InFlight, Interceptor, KIND_GOSSIP};
pub use net::{Conditions, FarLink};
pub use node::{Disk, RATE_TRUE};

use net::{Network, Recorder};
use node::{Clock, Node, RunState};
use queue::{Event, Queue};

/// Settings of a simulation.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Seed of all random choices.
    pub seed: u64,
    /// Delays and faults of the network.
    pub conditions: Conditions,
    /// Settings of every node.
    pub config: Config,
    /// Gossip keys of every node; `None` for unencrypted gossip.
    pub keyring: Option<Keyring>,
    /// Hosts probe each other when a node does not answer.
    pub has_data_path: bool,
}

impl Setup {
    /// Returns settings with a good network, the default protocol settings and no keys.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            conditions: Conditions::good(),
            config: Config::lan(),
            keyring: None,
            has_data_path: false,
        }
    }
}

/// Entries that a watcher has after applying all its events.
pub type Seen = BTreeMap<(NetworkId, TableName, Key), Bytes>;

/// First interval between two checks of [`Sim::run_until`]; later intervals are 5 % of the time that has passed.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A running simulation.
#[derive(Debug)]
pub struct Sim {
    setup: Setup,
    start: Instant,
    now: Instant,
    queue: Queue,
    next_stream: u64,
    nodes: Vec<Node>,
    by_addr: BTreeMap<SocketAddr, usize>,
    network: Network,
    recorder: Option<Recorder>,
    interceptor: Option<Interceptor>,
    rng: StdRng,
    steps: u64,
    /// CPU time of each event, and the time at which the core that all nodes share is free.
    event_cost: Duration,
    busy_until: Instant,
    /// First violation of an invariant by an engine.
    violation: Option<String>,
    /// If set, collects all sent datagrams: sender, receiver, unencrypted payload.
    pub sent: Option<Vec<(usize, usize, Bytes)>>,
    /// If set, collects all accepted datagrams in the same way.
    pub received: Option<Vec<(usize, usize, Bytes)>>,
}

#[expect(
    clippy::disallowed_methods,
    reason = "the virtual clock needs a start; only differences count"
)]
pub(crate) fn arbitrary_instant() -> Instant {
    Instant::now()
}

impl Sim {
    /// Creates a simulation without nodes.
    #[must_use]
    pub fn new(setup: Setup) -> Self {
        let now = arbitrary_instant();
        Self {
            rng: StdRng::seed_from_u64(setup.seed),
            network: Network::new(setup.conditions),
            setup,
            start: now,
            now,
            queue: Queue::default(),
            next_stream: 0,
            nodes: Vec::new(),
            by_addr: BTreeMap::new(),
            recorder: None,
            interceptor: None,
            steps: 0,
            event_cost: Duration::ZERO,
            busy_until: now,
            violation: None,
            sent: None,
            received: None,
        }
    }

    /// Creates a simulation of `count` nodes that all join the first.
    #[must_use]
    pub fn cluster(setup: Setup, count: usize) -> Self {
        let mut sim = Self::new(setup);
        for node in 0..count {
            sim.add_node();
            if node > 0 {
                sim.join(node, 0);
            }
        }
        sim
    }

    /// Creates a simulation of nodes that know each other from the start and are attached to a network. The nodes do not
    /// probe each other, so clusters can be larger than the failure detector could simulate.
    #[must_use]
    pub fn acquainted(setup: Setup, count: usize, network: &NetworkId) -> Self {
        let mut sim = Self::new(setup);
        for _ in 0..count {
            let node = sim.add_node();
            let joined = sim.with(node, |engine, now| engine.join_network(network, now));
            joined
                .expect("the node is up")
                .expect("it is not attached yet");
        }
        let engines = sim.nodes.iter_mut().filter_map(|node| node.engine.as_mut());
        Engine::acquaint(&mut engines.collect::<Vec<_>>(), sim.now);
        for node in 0..count {
            sim.drain(node);
        }
        sim
    }

    /// Starts a new node that knows no other. Returns its number.
    pub fn add_node(&mut self) -> usize {
        let name = NodeName::new(format!("n{:04}", self.nodes.len())).expect("a short name");
        self.add_node_as(name)
    }

    /// Starts a new node with a given name, which may be that of another node. Returns its number.
    pub fn add_node_as(&mut self, name: NodeName) -> usize {
        let number = self.nodes.len();
        let low = u32::try_from(number).expect("fewer than 2^32 nodes") + 1;
        let addr = SocketAddr::new(Ipv4Addr::from(0x0a00_0000 + low).into(), 7_946);
        self.by_addr.insert(addr, number);
        let key = NodeKey::from_secret(self.rng.random());
        let id = key.id(name);
        let seal = self.new_seal(&id);
        self.nodes.push(Node {
            id,
            key,
            addr,
            engine: None,
            seal,
            run: 0,
            started: self.now,
            ran: Duration::ZERO,
            streams: BTreeMap::new(),
            seen: Seen::new(),
            ready: Vec::new(),
            consents: Vec::new(),
            inspected: None,
            clock: Clock::new(self.now),
            rate: RATE_TRUE,
            run_state: RunState::Running,
            steady_since: self.now,
            is_host_up: true,
            disk: None,
            disk_before: None,
            may_be_hidden: false,
            records: Arc::default(),
            records_before: Arc::default(),
            set_back: Duration::ZERO,
            bootstrap: Vec::new(),
            timers: 0,
            is_duplicate: false,
            frames_until_reset: None,
        });
        self.restart(number);
        number
    }

    fn new_seal(&mut self, id: &NodeId) -> DatagramSeal {
        let (cluster, keyring) = (&self.setup.config.cluster, self.setup.keyring.clone());
        DatagramSeal::new(cluster, id.tag(), keyring, self.rng.random())
    }

    /// Calls a node's engine and executes its outputs. Returns `None` if the node is down or paused.
    pub fn with<T>(
        &mut self,
        number: usize,
        call: impl FnOnce(&mut Engine, Instant) -> T,
    ) -> Option<T> {
        if !self.is_running(number) {
            return None;
        }
        let node = &mut self.nodes[number];
        let now = node.clock.read(self.now);
        let result = call(node.engine.as_mut()?, now);
        self.drain(number);
        Some(result)
    }

    /// Returns a node's engine; panics while it is down.
    #[must_use]
    pub fn engine(&self, number: usize) -> &Engine {
        self.nodes[number].engine.as_ref().expect("the node is up")
    }

    /// Returns a node's engine, or `None` while it is down.
    #[must_use]
    pub fn engine_if_up(&self, number: usize) -> Option<&Engine> {
        self.nodes[number].engine.as_ref()
    }

    /// Returns a node's id.
    #[must_use]
    pub fn id(&self, number: usize) -> &NodeId {
        &self.nodes[number].id
    }

    /// Returns the number of nodes, up or not.
    #[must_use]
    pub fn count(&self) -> usize {
        self.nodes.len()
    }

    /// Returns true if gossip is encrypted.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        self.setup.keyring.is_some()
    }

    /// Returns the settings of every node.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.setup.config
    }

    /// Returns the entries that a watcher of a node has.
    #[must_use]
    pub fn seen(&self, number: usize) -> &Seen {
        &self.nodes[number].seen
    }

    /// Returns the networks whose join a node has answered, and if they were synced by then.
    #[must_use]
    pub fn ready(&self, number: usize) -> &[(NetworkId, bool)] {
        &self.nodes[number].ready
    }

    /// Removes and returns the results of a node's entries that needed consent, with their tokens.
    pub fn take_consents(
        &mut self,
        number: usize,
    ) -> Vec<(RequestToken, Result<Answers, ConsentError>)> {
        std::mem::take(&mut self.nodes[number].consents)
    }

    /// Starts a comparison of a network with a peer. [`Self::inspected`] returns its result.
    pub fn inspect(&mut self, number: usize, question: Question, peer: usize) {
        self.nodes[number].inspected = None;
        let peer = self.id(peer).clone();
        self.with(number, |engine, now| {
            engine.inspect(question, &peer, 0, now)
        });
    }

    /// Returns the result of the last comparison, or `None` while it runs.
    #[must_use]
    pub fn inspected(&self, number: usize) -> Option<&Result<Inspected, String>> {
        self.nodes[number].inspected.as_ref()
    }

    /// Returns the number of pending timers of a node, including those that its engine keeps itself.
    #[must_use]
    pub fn timers(&self, number: usize) -> usize {
        let node = &self.nodes[number];
        node.timers + node.engine.as_ref().map_or(0, Engine::deadline_count)
    }

    /// Returns the number of open streams of a node.
    #[must_use]
    pub fn streams(&self, number: usize) -> usize {
        self.nodes[number].streams.len()
    }

    /// Returns true if a node stopped because another one has the same id.
    #[must_use]
    pub fn is_duplicate(&self, number: usize) -> bool {
        self.nodes[number].is_duplicate
    }

    /// Removes and returns the first violation of an invariant by an engine.
    pub fn take_violation(&mut self) -> Option<String> {
        self.violation.take()
    }

    fn report_violation(&mut self, what: String) {
        self.violation.get_or_insert(what);
    }

    /// Returns the nodes that are up.
    #[must_use]
    pub fn up(&self) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|number| self.nodes[*number].engine.is_some())
            .collect()
    }

    /// Blocks all links between two groups, in both directions.
    pub fn partition(&mut self, left: &[usize], right: &[usize]) {
        for a in left {
            for b in right {
                self.network.set_blocked(*a, *b, true);
                self.network.set_blocked(*b, *a, true);
            }
        }
    }

    /// Blocks or opens one direction between two nodes.
    pub fn set_blocked(&mut self, from: usize, to: usize, is_blocked: bool) {
        self.network.set_blocked(from, to, is_blocked);
    }

    /// Makes all links between two groups far, in both directions. They stay so after [`Self::heal`].
    pub fn set_far(&mut self, left: &[usize], right: &[usize], link: FarLink) {
        for one in left {
            for other in right.iter().filter(|other| *other != one) {
                self.network.set_far(*one, *other, link);
            }
        }
    }

    /// Makes the delay of a link grow with each message.
    pub fn clog(&mut self, from: usize, to: usize, growth: Duration) {
        self.network.clog(from, to, growth);
    }

    /// Opens all links and cancels pending resets of connections.
    pub fn heal(&mut self) {
        self.network.heal();
        for node in &mut self.nodes {
            node.frames_until_reset = None;
        }
    }

    /// Sets the share of digests that are lost in addition to other losses.
    pub fn set_digest_loss(&mut self, share: f64) {
        self.network.conditions.digest_loss = share;
    }

    /// Changes the delays and faults of the network.
    pub fn set_conditions(&mut self, conditions: Conditions) {
        self.network.conditions = conditions;
    }

    /// Puts all nodes on one core, which needs some time for each event. The other events wait, timers included.
    pub fn share_core(&mut self, event_cost: Duration) {
        self.event_cost = event_cost;
    }

    /// Returns the virtual time since the start.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.now - self.start
    }

    /// Returns the number of events so far.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.steps
    }

    /// Runs for a virtual time.
    pub fn run_for(&mut self, time: Duration) {
        let until = self.now + time;
        while self.step(until).is_some() {}
        self.now = until;
    }

    /// Handles the next event before a virtual time after the start. Returns its node.
    pub fn step_until(&mut self, elapsed: Duration) -> Option<usize> {
        let until = self.start + elapsed;
        let node = self.step(until);
        if node.is_none() {
            self.now = self.now.max(until);
        }
        node
    }

    /// Runs until a condition holds. Returns the time that passed, or `None` if the budget was exceeded.
    pub fn run_until(
        &mut self,
        budget: Duration,
        mut holds: impl FnMut(&Self) -> bool,
    ) -> Option<Duration> {
        let (from, until) = (self.now, self.now + budget);
        loop {
            if holds(self) {
                return Some(self.now - from);
            }
            if self.now >= until {
                return None;
            }
            let pause = POLL_INTERVAL.max((self.now - from) / 20);
            self.run_for(pause.min(until - self.now));
        }
    }

    /// Handles the next event, unless it is later than `until`. Returns its node.
    fn step(&mut self, until: Instant) -> Option<usize> {
        if self.busy_until > until {
            return None;
        }
        let next = self.queue.pop(until)?;
        self.now = next.at.max(self.busy_until);
        self.busy_until = self.now + self.event_cost;
        self.steps += 1;
        if self.nodes[next.node].run == next.run {
            self.handle_event(next.node, next.event);
        }
        Some(next.node)
    }

    fn schedule(&mut self, at: Instant, number: usize, event: Event) {
        let run = self.nodes[number].run;
        self.queue.push(at, (number, run), event);
    }

    /// Executes the outputs of a node's engine.
    fn drain(&mut self, number: usize) {
        loop {
            let engine = self.nodes[number].engine.as_mut();
            let Some(output) = engine.and_then(Engine::poll_output) else {
                return;
            };
            self.perform(number, output);
        }
    }

    /// Returns the visible entries of a table on a node.
    #[must_use]
    pub fn table(
        &self,
        number: usize,
        network: &NetworkId,
        table: &TableName,
    ) -> BTreeMap<String, Bytes> {
        let mut entries = BTreeMap::new();
        let tables = self.engine(number).store().network(network);
        if let Some(table) = tables.and_then(|tables| tables.table(table)) {
            table.walk(|record| {
                if let Some(value) = record.value() {
                    let value = Bytes::copy_from_slice(value);
                    entries.insert(record.key().to_owned(), value);
                }
            });
        }
        entries
    }

    /// Looks up a key on a node.
    #[must_use]
    pub fn lookup(
        &self,
        number: usize,
        network: &NetworkId,
        table: &TableName,
        key: &Key,
    ) -> Lookup {
        self.engine(number).store().lookup(network, table, key)
    }

    /// Returns true if all running nodes list exactly the running nodes as members.
    #[must_use]
    pub fn members_agree(&self) -> bool {
        self.lists_exactly(&self.up())
    }

    /// Returns true if each of the nodes lists exactly these nodes as members.
    #[must_use]
    pub fn lists_exactly(&self, nodes: &[usize]) -> bool {
        let expected: Vec<&NodeId> = nodes.iter().map(|number| &self.nodes[*number].id).collect();
        nodes.iter().all(|number| {
            let members = self.engine(*number).roster().members();
            members
                .iter()
                .map(|(id, _)| id)
                .eq(expected.iter().copied())
        })
    }

    /// Returns true if all nodes attached to a network hold the same records and show the same entries.
    #[must_use]
    pub fn network_agrees(&self, network: &NetworkId) -> bool {
        let up = self.up();
        let mut attached = up
            .iter()
            .filter_map(|number| Some((*number, self.engine(*number).store().network(network)?)));
        let Some((first, tables)) = attached.next() else {
            return true;
        };
        let digest = tables.digest();
        let names: Vec<TableName> = tables.tables().iter().map(|t| t.name().clone()).collect();
        attached.all(|(number, tables)| {
            tables.digest() == digest
                && names.iter().all(|name| {
                    self.table(number, network, name) == self.table(first, network, name)
                })
        })
    }
}
