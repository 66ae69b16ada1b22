//! Applies operations to the cluster and to the model.

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use networkdb::internal::engine::{Body, Engine, TableRecord, Unsaved, WriteKind, value_hash};
use networkdb::internal::wire::Message;
use networkdb::internal::{LamportTime, NodeTag, Stamp, Version};
use networkdb::{Key, NodeId, NodeName, TableName, WriteError};

use super::{Failure, World, key_number, versions_in};
use crate::op::{EntryRef, Op};
use crate::sim::{Conditions, Disk};

/// Table for the entries of bursts.
const BURST_TABLE: &str = "burst";

impl World {
    /// Applies one operation, adds it to the history, and checks the invariants.
    pub fn apply(&mut self, op: &Op) -> Result<(), Failure> {
        let line = self.history.len();
        let at = self.sim.elapsed().as_secs_f64();
        self.history.push(format!("[{at:11.6}] {op}"));
        self.steps += 1;
        if let Err(refused) = self.perform(op)? {
            self.history[line].push_str(" -> ");
            self.history[line].push_str(&refused);
        }
        for node in 0..self.held.len() {
            self.update_held(node);
            self.check_step(node)?;
        }
        Ok(())
    }

    /// Applies one operation. Returns the reason if a node refuses it.
    fn perform(&mut self, op: &Op) -> Result<Result<(), String>, Failure> {
        self.is_skewed |= matches!(op, Op::Rate(..) | Op::Suspend(_));
        let is_forging = matches!(
            op,
            Op::Replay(_) | Op::Forge(..) | Op::Weather(_, _, 1.., _)
        );
        self.is_tampered |= is_forging && !self.sim.is_sealed();
        self.claims.was_partitioned |= matches!(
            op,
            Op::Block(..)
                | Op::Clog(..)
                | Op::Split(_)
                | Op::Weather(6.., ..)
                | Op::Leave(_)
                | Op::Join(..)
        );
        match *op {
            Op::Create(entry, value) => return Ok(self.write(entry, Some(value), true)),
            Op::Update(entry, value) => return Ok(self.write(entry, Some(value), false)),
            Op::Delete(entry) => return Ok(self.write(entry, None, false)),
            Op::Store(entry, value) => return Ok(self.store(entry, Some(value))),
            Op::Erase(entry) => return Ok(self.store(entry, None)),
            Op::Claim(entry, value) => return Ok(self.claim(entry, value)),
            Op::Release(entry) => return Ok(self.release(entry)),
            Op::Burst(node, network, keys) => return Ok(self.burst(node, network, keys)),
            Op::Attach(node, network) => return Ok(self.attach(node, network)),
            Op::Detach(node, network) => return Ok(self.detach(node, network)),
            Op::Leave(node) => return Ok(self.leave(node)),
            Op::Join(node, through) => return Ok(self.join(node, through)),
            Op::Crash(node, disk) => return Ok(self.crash(node, disk)),
            Op::Stop(node) => return Ok(self.stop(node)),
            Op::SetBack(node, seconds) => self.sim.set_back(node, Duration::from_secs(seconds)),
            Op::Start(node) => {
                let started = self.start(node);
                self.check_restored(node)?;
                return Ok(started);
            }
            Op::Run(millis) => self.run_for(Duration::from_millis(millis))?,
            Op::Poison(node, network, power) => self.poison(node, network, power),
            Op::Pause(node) => self.sim.pause(node),
            Op::Suspend(node) => {
                self.claims.interrupt(node);
                self.sim.suspend(node);
            }
            Op::Resume(node) => self.sim.resume(node),
            Op::StopHost(node) => self.sim.stop_host(node),
            Op::Rate(node, rate) => self.sim.set_rate(node, rate),
            Op::Block(from, to) => self.sim.set_blocked(from, to, true),
            Op::Clog(from, to, growth) => self.sim.clog(from, to, Duration::from_millis(growth)),
            Op::Split(ref nodes) => {
                let others = (0..self.held.len()).filter(|node| !nodes.contains(node));
                self.sim.partition(nodes, &others.collect::<Vec<_>>());
            }
            Op::Heal => self.sim.heal(),
            Op::Weather(lost, doubled, changed, delay) => {
                let good = Conditions::good();
                self.sim.set_conditions(Conditions {
                    loss: f64::from(lost) / 100.0,
                    duplication: f64::from(doubled) / 100.0,
                    corruption: f64::from(changed) / 100.0,
                    delay_max: good.delay_min.max(Duration::from_millis(delay)),
                    ..good
                });
            }
            Op::Digests(lost) => self.sim.set_digest_loss(f64::from(lost) / 100.0),
            Op::Cut(node, frames) => self.sim.cut_after(node, frames),
            Op::Replay(seed) => self.sim.replay(seed),
            Op::Forge(node, seed) => self.sim.forge(node, seed),
            Op::Attack(node, seed) => self.sim.attack(node, seed),
        }
        Ok(Ok(()))
    }

    fn version_at(&self, entry: EntryRef) -> Option<Version> {
        let held = self.held[entry.node].get(&entry.network)?;
        versions_in(&held.tables).remove(&entry.key)
    }

    fn write(&mut self, entry: EntryRef, value: Option<u64>, is_new: bool) -> Result<(), String> {
        let before = self.version_at(entry);
        let before = before.and_then(|v| self.model.find(entry.network, entry.key, &v));
        let (network, table) = (&self.networks[entry.network], &self.tables[entry.key % 2]);
        let key = Key::new(format!("k{}", entry.key)).expect("a short name");
        let value = value.map(|value| Bytes::from(format!("w{value}")));
        outcome(self.sim.with(entry.node, |engine, now| match value {
            Some(value) if is_new => engine.create_entry(network, table, &key, value, now),
            Some(value) => engine.update_entry(network, table, &key, value, now),
            None => engine.delete_entry(network, table, &key, now),
        }))?;
        let version = self.version_at(entry).ok_or("the write left no record")?;
        let at = self.sim.elapsed();
        self.model.write(entry, before, &version, at);
        Ok(())
    }

    fn attach(&mut self, node: usize, network: usize) -> Result<(), String> {
        let peers = self.peers_of_join(node, network);
        let name = &self.networks[network];
        let joined = |engine: &mut Engine, now| engine.join_network(name, now);
        outcome(self.sim.with(node, joined))?;
        self.joins.begin(node, network, peers);
        self.model.attach(node, network);
        Ok(())
    }

    fn detach(&mut self, node: usize, network: usize) -> Result<(), String> {
        let name = &self.networks[network];
        let left = |engine: &mut Engine, now| engine.leave_network(name, now);
        outcome(self.sim.with(node, left))?;
        self.model.detach(node, network, self.sim.elapsed(), true);
        self.claims.end(node, Some(network));
        Ok(())
    }

    fn detach_all(&mut self, node: usize, is_lasting: bool) {
        let at = self.sim.elapsed();
        self.claims.end(node, None);
        for network in 0..self.networks.len() {
            self.model.detach(node, network, at, is_lasting);
        }
    }

    fn join(&mut self, node: usize, through: usize) -> Result<(), String> {
        if !self.sim.is_running(node) {
            return Err("not running".to_owned());
        }
        self.in_cluster[node] = true;
        self.sim.join(node, through);
        Ok(())
    }

    fn leave(&mut self, node: usize) -> Result<(), String> {
        if !self.sim.is_running(node) {
            return Err("not running".to_owned());
        }
        self.in_cluster[node] = false;
        self.detach_all(node, true);
        self.sim.leave(node);
        Ok(())
    }

    fn crash(&mut self, node: usize, disk: Disk) -> Result<(), String> {
        let Some(engine) = self.sim.engine_if_up(node) else {
            return Err("not up".to_owned());
        };
        let state = engine.persistent();
        let unsaved = self.sim.take_unsaved(node);
        if unsaved.is_all || !unsaved.detached.is_empty() {
            self.model.mark_uncertain(node, None);
        }
        for (network, table, key) in &unsaved.names {
            let network = self.by_name.get(network).copied();
            let place = network.zip(key_number(table, key.as_str()));
            if place.is_some() {
                self.model.mark_uncertain(node, place);
            }
        }
        match disk {
            Disk::Kept => self.note_disk(node, &unsaved),
            Disk::Stale | Disk::Lost => self.forget_disk(node),
        }
        self.joins.forget(node);
        self.claims.interrupt(node);
        if disk != Disk::Kept {
            self.claims.end(node, None);
        }
        self.sim.crash_with(node, disk);
        self.model.forget(node, None);
        let kept = self.sim.disk(node);
        let is_same = kept.is_some_and(|kept| kept.attachments == state.attachments);
        if !is_same {
            if disk != Disk::Lost {
                self.model.mark_uncertain(node, None);
            }
            self.detach_all(node, false);
        }
        Ok(())
    }

    fn stop(&mut self, node: usize) -> Result<(), String> {
        if !self.sim.is_running(node) {
            return Err("not running".to_owned());
        }
        self.joins.forget(node);
        self.note_disk(node, &Unsaved::default());
        self.claims.interrupt(node);
        self.sim.stop(node);
        self.model.stop(node);
        self.stopped.insert(node);
        Ok(())
    }

    fn start(&mut self, node: usize) -> Result<(), String> {
        if self.sim.engine_if_up(node).is_some() {
            return Err("already up".to_owned());
        }
        self.sim.start(node);
        self.set_rule(node);
        let networks = self.sim.engine(node).store().networks();
        for network in 0..self.networks.len() {
            let is_attached = networks.contains(&self.networks[network]);
            match (is_attached, self.model.is_attached(node, network)) {
                (true, false) => self.model.attach(node, network),
                (false, true) => {
                    let at = self.sim.elapsed();
                    self.model.detach(node, network, at, false);
                }
                (true, true) | (false, false) => {}
            }
        }
        if !self.in_cluster[node] {
            // It is a new run, so a member that has missed its leave would make it a member again.
            return self.leave(node);
        }
        Ok(())
    }

    /// Writes many keys, so that they are sent by feeds. The model does not track them.
    fn burst(&mut self, node: usize, network: usize, keys: usize) -> Result<(), String> {
        let network = &self.networks[network];
        let table = TableName::new(BURST_TABLE).expect("a short name");
        let value = Bytes::from(format!("n{node} at step {}", self.steps));
        outcome(self.sim.with(node, |engine, now| {
            (0..keys).try_for_each(|number| {
                let key = Key::new(format!("burst-{number}")).expect("a short name");
                match engine.update_entry(network, &table, &key, value.clone(), now) {
                    Err(WriteError::Missing { .. }) => {
                        engine.create_entry(network, &table, &key, value.clone(), now)
                    }
                    result => result,
                }
            })
        }))
    }

    /// Delivers a record of an unknown node with a time far ahead of this node's clock.
    fn poison(&mut self, node: usize, network: usize, power: u32) {
        let Some(engine) = self.sim.engine_if_up(node) else {
            return;
        };
        let ahead = engine.persistent().table_time_ceiling.0;
        let body = Bytes::from_static(b"poison");
        let record = TableRecord {
            network: self.networks[network].clone(),
            table: self.tables[0].clone(),
            key: Key::new("poison").expect("a short name"),
            version: Version {
                time: LamportTime(match power {
                    0..63 => ahead.saturating_add(1 << power),
                    _ => u64::MAX,
                }),
                owner: NodeId::new(NodeName::new("ghost").expect("a short name"), NodeTag(1)),
                stamp: Stamp(LamportTime(1)),
                tombstone: false,
                value_hash: value_hash(b"", &body),
            },
            kind: WriteKind::Create,
            body: Body::Value(body),
            extra: Bytes::new(),
            lifetime: None,
            residual: None,
        };
        self.sim.deliver(node, &Message::Table(record));
    }
}

/// Returns why a node did not execute a call.
fn outcome(result: Option<Result<(), impl Display>>) -> Result<(), String> {
    let result = result.ok_or("not running")?;
    result.map_err(|error| error.to_string())
}
