//! Starts, stops, pauses, joins and leaves of nodes.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use networkdb::Keyring;
use networkdb::internal::engine::{Engine, Identity, Persistent, TableRecord, Unsaved};
use networkdb::internal::{NodeKey, Rule};
use rand::RngExt as _;

use super::Sim;
use super::node::{Disk, RunState, SavedRecord};
use super::queue::Event;

/// Wall-clock time at which every simulation starts: 2027-01-15.
const UNIX_START: Duration = Duration::from_secs(1_800_000_000);

impl Sim {
    /// Starts a node that is down, without the state of its earlier runs.
    pub fn restart(&mut self, number: usize) {
        self.nodes[number].disk = None;
        self.start(number);
    }

    /// Starts a node that is down with the state on its disk. It joins the addresses of its last bootstrap list.
    pub fn start(&mut self, number: usize) {
        let (secret, seed) = (self.rng.random(), self.rng.random());
        let unix = UNIX_START + self.elapsed() - self.nodes[number].set_back;
        let ages_while_stopped = self
            .setup
            .config
            .disabled_rules
            .contains(&Rule::RunningTime);
        let config = self.setup.config.clone().check();
        let config = config.expect("the settings of a simulation are valid");
        let node = &mut self.nodes[number];
        if node.disk.is_none() {
            node.key = NodeKey::from_secret(secret);
            node.id = node.key.id(node.id.name().clone());
            node.records = Arc::default();
        }
        let id = node.id.clone();
        let seal = self.new_seal(&id);
        let node = &mut self.nodes[number];
        node.run += 1;
        let identity = Identity {
            name: id.name().clone(),
            key: node.key.clone(),
            advertise: node.addr,
            unix,
            last_run: node.disk.clone(),
        };
        let now = node.clock.read(self.now);
        let mut engine = Engine::new(config, &identity, seed, now);
        engine.set_watching(true);
        let mut has_surplus = false;
        for SavedRecord { record, at, ran } in node.records.values() {
            let age = match ages_while_stopped || record.ages_while_stopped() {
                true => self.now - *at,
                false => node.ran.saturating_sub(*ran),
            };
            let record = record.clone().aged(age);
            has_surplus |= !record.is_some_and(|record| engine.restore(&record, now));
        }
        engine.list_unsaved(has_surplus, now);
        node.seal = seal;
        node.seen.clear();
        node.consents.clear();
        node.timers = 0;
        node.is_duplicate = false;
        node.run_state = RunState::Running;
        node.engine = Some(engine);
        node.started = now;
        (node.steady_since, node.is_host_up) = (self.now, true);
        let bootstrap = node.bootstrap.clone();
        self.drain(number);
        if self.setup.has_data_path {
            self.schedule(self.now, number, Event::ProbeHosts);
        }
        self.with(number, |engine, now| engine.set_bootstrap(bootstrap, now));
    }

    /// Starts a second node with a copy of a node's disk, including its key. Returns its number.
    pub fn start_copy_of(&mut self, number: usize) -> usize {
        let copy = self.add_node_as(self.nodes[number].id.name().clone());
        self.crash_with(copy, Disk::Lost);
        self.nodes[copy].disk = self.nodes[number].disk.clone();
        self.nodes[copy].records = Arc::clone(&self.nodes[number].records);
        self.nodes[copy].key = self.nodes[number].key.clone();
        self.nodes[copy].id = self.nodes[number].id.clone();
        self.start(copy);
        copy
    }

    /// Saves the changed records of a node.
    pub fn save(&mut self, number: usize) {
        let (node, now) = (&mut self.nodes[number], self.now);
        let ran = node.running_time(now);
        let Some(state) = node.engine.as_ref().map(Engine::persistent) else {
            return;
        };
        if node.disk.as_ref() != Some(&state) {
            node.store(state);
        }
        let engine = node
            .engine
            .as_mut()
            .expect("it has just returned its state");
        let saved = |record| SavedRecord {
            record,
            at: now,
            ran,
        };
        let unsaved = engine.take_unsaved(node.clock.read(now));
        let records = Arc::make_mut(&mut node.records);
        let (store, taken) = (engine.store(), unsaved.taken);
        records.retain(|name, _| !unsaved.detached.contains(&name.0));
        for name in unsaved.names {
            match store.saved_record(&node.id, &name, taken) {
                Some(record) => records.insert(name, saved(record)),
                None => records.remove(&name),
            };
        }
        if unsaved.is_all {
            records.clear();
            let all = store.each_saved_record(&node.id, taken, |record: TableRecord| {
                let (network, table) = (record.network.clone(), record.table.clone());
                records.insert((network, table, record.key.clone()), saved(record));
                Ok::<(), Infallible>(())
            });
            all.expect("nothing can fail");
        }
        self.with(number, Engine::note_saved);
    }

    /// Returns the changes that are not on the disk of a node, and would be lost in a crash.
    pub fn take_unsaved(&mut self, number: usize) -> Unsaved {
        let node = &mut self.nodes[number];
        let now = node.clock.read(self.now);
        let engine = node.engine.as_mut();
        engine.map_or_else(Unsaved::default, |engine| engine.take_unsaved(now))
    }

    /// Stops a running node. It sends what is queued, and saves everything.
    pub fn stop(&mut self, number: usize) {
        self.with(number, Engine::flush);
        self.save(number);
        self.crash(number);
    }

    /// Sets the wall clock of a node back. It reads the clock at its next start.
    pub fn set_back(&mut self, number: usize, by: Duration) {
        self.nodes[number].set_back = by;
    }

    /// Crashes a node; its disk is kept.
    pub fn crash(&mut self, number: usize) {
        self.crash_with(number, Disk::Kept);
    }

    /// Crashes a node.
    pub fn crash_with(&mut self, number: usize, disk: Disk) {
        let node = &mut self.nodes[number];
        node.ran = node.running_time(self.now);
        node.engine = None;
        node.run_state = RunState::Running;
        node.clock.set_rate(node.rate, self.now);
        node.may_be_hidden = disk == Disk::Stale;
        if disk == Disk::Stale {
            node.disk = node.disk_before.take();
            node.records = Arc::clone(&node.records_before);
        } else if disk == Disk::Lost {
            node.disk = None;
        }
        node.disk_before = None;
        node.frames_until_reset = None;
        self.reset_streams(number);
    }

    /// Resets all connections of a node after `frames` more frames sent.
    pub fn cut_after(&mut self, number: usize, frames: u32) {
        if frames == 0 {
            self.reset_streams(number);
        } else {
            self.nodes[number].frames_until_reset = Some(frames);
        }
    }

    /// Returns the state on a node's disk.
    #[must_use]
    pub fn disk(&self, number: usize) -> Option<&Persistent> {
        self.nodes[number].disk.as_ref()
    }

    /// Returns true if a node is up and not paused or suspended.
    #[must_use]
    pub fn is_running(&self, number: usize) -> bool {
        let node = &self.nodes[number];
        node.engine.is_some() && matches!(node.run_state, RunState::Running)
    }

    /// Returns true if a node has been running for some time without a pause.
    #[must_use]
    pub fn is_steady(&self, number: usize, time: Duration) -> bool {
        self.is_running(number) && self.now - self.nodes[number].steady_since >= time
    }

    /// Returns the time by the clock of a node.
    #[must_use]
    pub fn local_time(&self, number: usize) -> Instant {
        self.nodes[number].clock.read(self.now)
    }

    /// Pauses a node, as SIGSTOP does. Its clock continues, and messages wait.
    pub fn pause(&mut self, number: usize) {
        if self.is_running(number) {
            self.nodes[number].run_state = RunState::Paused(VecDeque::new());
        }
    }

    /// Suspends a node and its clock, like a virtual machine.
    pub fn suspend(&mut self, number: usize) {
        if self.is_running(number) {
            self.nodes[number].run_state = RunState::Suspended(VecDeque::new());
            self.nodes[number].clock.set_rate(0, self.now);
        }
    }

    /// Resumes a paused or suspended node, which handles all waiting events at once.
    ///
    /// Timers come first. A real driver may use any order, and this is the worst one for peers whose answers wait.
    pub fn resume(&mut self, number: usize) {
        let node = &mut self.nodes[number];
        let waiting = match std::mem::replace(&mut node.run_state, RunState::Running) {
            RunState::Running => return,
            RunState::Paused(waiting) | RunState::Suspended(waiting) => waiting,
        };
        node.clock.set_rate(node.rate, self.now);
        node.steady_since = self.now;
        let is_timer = |event: &Event| matches!(event, Event::Timer(..));
        let (timers, others): (Vec<_>, Vec<_>) = waiting.into_iter().partition(is_timer);
        for event in timers.into_iter().chain(others) {
            self.handle_event(number, event);
        }
    }

    /// Sets the rate of a node's clock, in thousandths.
    pub fn set_rate(&mut self, number: usize, rate: u32) {
        let node = &mut self.nodes[number];
        node.rate = rate;
        if !matches!(node.run_state, RunState::Suspended(_)) {
            node.clock.set_rate(rate, self.now);
        }
    }

    /// Gives a node that is down a new address, and returns it.
    pub fn change_address(&mut self, number: usize) -> SocketAddr {
        assert!(self.nodes[number].engine.is_none(), "the node is down");
        let low = u32::try_from(self.by_addr.len()).expect("fewer than 2^32 addresses") + 1;
        let addr = SocketAddr::new(Ipv4Addr::from(0x0b00_0000 + low).into(), 7_946);
        self.by_addr.remove(&self.nodes[number].addr);
        self.by_addr.insert(addr, number);
        self.nodes[number].addr = addr;
        addr
    }

    /// Changes the keys of a running node. Its next run starts with the keys of the setup.
    pub fn set_keyring(&mut self, number: usize, keyring: Keyring) {
        self.nodes[number].seal.set_keyring(keyring);
    }

    /// Starts a boot id of a running node from its first datagram. The second time, the node repeats the numbers of its
    /// datagrams, as a virtual machine does that returns to a snapshot.
    pub fn start_boot_id(&mut self, number: usize, random: [u8; 8]) {
        self.nodes[number].seal.renew(random);
    }

    /// Makes a node leave the cluster. It continues as a cluster of one.
    pub fn leave(&mut self, number: usize) {
        self.nodes[number].bootstrap.clear();
        self.with(number, Engine::leave);
    }

    /// Makes a node join through another.
    pub fn join(&mut self, number: usize, through: usize) {
        self.join_all(number, &[through]);
    }

    /// Sets the bootstrap list of a node.
    pub fn join_all(&mut self, number: usize, through: &[usize]) {
        let addrs = through.iter().map(|other| self.nodes[*other].addr);
        let addrs: Vec<SocketAddr> = addrs.collect();
        self.nodes[number].bootstrap.clone_from(&addrs);
        self.with(number, |engine, now| engine.set_bootstrap(addrs, now));
    }
}
