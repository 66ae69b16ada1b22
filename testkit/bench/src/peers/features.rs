//! chitchat in the row `library`. Its listeners stand for watches, and run within the write.
//!
//! Its gossip task does not run during the turns, because it would add a scan of all keys every second.

use std::hint::black_box;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use chitchat::ListenerHandle;

use super::INTERVALS;
use super::chitchat::Peers;
use crate::features::{Contender, GROUP, Op, Shape, Subject, WATCHES};
use crate::features::{compare, key, new_group, prefix, runtime};
use crate::figure::Report;
use crate::load::cpu_time;
use crate::rows::Mode;

pub(super) fn library(mode: Mode, report: Report) -> Result<()> {
    let (runtime, mut contenders) = (runtime()?, Vec::new());
    for shape in Shape::all(mode) {
        let peers = runtime.block_on(Peers::start(1, INTERVALS[1].0))?;
        let entries = Vec::from_iter(shape.keys().zip(std::iter::repeat(shape.value())));
        runtime.block_on(peers.set(0, &entries));
        let subject = Box::new(Node {
            peers,
            shape,
            value: shape.value(),
            listeners: Vec::new(),
            events: Arc::default(),
            writes: 0,
        });
        contenders.push(Contender {
            subject,
            shape,
            interface: "Rust",
            rival: Some("chitchat"),
        });
    }
    compare(mode, report, &mut contenders)
}

struct Node {
    peers: Peers,
    shape: Shape,
    value: String,
    listeners: Vec<ListenerHandle>,
    events: Arc<AtomicUsize>,
    /// chitchat ignores a write of the same value, so each value ends with this number.
    writes: usize,
}

impl Subject for Node {
    fn prepare(&mut self, op: Op) -> Result<bool> {
        let chitchat = self.peers.nodes[0].chitchat();
        let chitchat = chitchat.blocking_lock();
        let listeners = (0..WATCHES).filter(|_| op == Op::Notify).map(|group| {
            let events = Arc::clone(&self.events);
            chitchat.subscribe_event(key(group, 0), move |_| {
                events.fetch_add(1, Ordering::Relaxed);
            })
        });
        self.listeners = listeners.collect();
        let reads = [Op::FirstPrefix, Op::Get, Op::Prefix, Op::Count, Op::List];
        let others = [Op::WatchKey, Op::Put, Op::CreateAndDelete, Op::Notify];
        Ok(reads.contains(&op) || others.contains(&op))
    }

    fn perform(&mut self, op: Op, group: usize) -> Result<()> {
        let chitchat = self.peers.nodes[0].chitchat();
        let mut chitchat = chitchat.blocking_lock();
        let _listener =
            (op == Op::WatchKey).then(|| chitchat.subscribe_event(key(group, 0), |_| {}));
        let state = chitchat.self_node_state();
        // Our reads return copies too.
        let copies = |prefix: &str| {
            let entries = state.iter_prefix(prefix);
            entries
                .map(|(key, it)| black_box((key.to_owned(), it.value.clone())))
                .count()
        };
        if [Op::Get, Op::WatchKey].contains(&op) {
            ensure!(black_box(state.get(&key(group, 0)).map(str::to_owned)).is_some());
        } else if [Op::FirstPrefix, Op::Prefix].contains(&op) {
            ensure!(copies(&prefix(group)) == GROUP);
        } else if op == Op::List {
            ensure!(copies("") == self.shape.entries);
        } else if op == Op::Count {
            ensure!(state.num_key_values() == self.shape.entries);
        } else if op == Op::CreateAndDelete {
            state.set(key(new_group(group), 0), &self.value);
            state.delete(&key(new_group(group), 0));
        } else {
            self.writes += 1;
            state.set(key(group, 0), format!("{}{}", self.value, self.writes));
            let events = self.events.swap(0, Ordering::Relaxed);
            ensure!(events == usize::from(op == Op::Notify));
        }
        Ok(())
    }

    fn cpu_time(&self) -> Result<Duration> {
        Ok(cpu_time())
    }
}
