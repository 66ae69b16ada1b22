//! The data path of each host, as far as the database depends on it: it probes hosts whose nodes do not answer.
//!
//! A host answers while its kernel runs, whether its node runs or not. Faults of the network between nodes do not concern
//! probes, as if only the gossip port were blocked.

use std::time::Duration;

use networkdb::internal::engine::{Engine, RecordRef, TableChange};
use networkdb::{NetworkId, NodeId, Removal};

use super::Sim;
use super::queue::Event;

/// Interval between a data path's requests for the hosts to probe.
const PERIOD: Duration = Duration::from_millis(100);

/// Time after a start or a pause in which a node may hide entries of running hosts.
const SETTLE_TIME: Duration = Duration::from_secs(3);

impl Sim {
    /// Returns true if nodes probe the hosts of others.
    #[must_use]
    pub fn has_data_path(&self) -> bool {
        self.setup.has_data_path
    }

    /// Stops the kernel of a host whose node is down. The next start of the node starts it again.
    pub fn stop_host(&mut self, number: usize) {
        let node = &mut self.nodes[number];
        if node.engine.is_none() {
            (node.is_host_up, node.may_be_hidden) = (false, true);
        }
    }

    /// Returns true if a node still has the value that readers saw before a change, and hides it.
    fn holds_hidden(&self, number: usize, change: &TableChange) -> bool {
        let store = self.engine(number).store();
        let tables = store.network(&change.network);
        let table = tables.and_then(|tables| tables.table(&change.table));
        let is_same = |held: &RecordRef<'_>| held.hidden_value() == change.previous.as_deref();
        table.and_then(|table| table.inspect(change.key.as_str(), is_same)) == Some(true)
    }

    /// Returns the number of a node whose host runs and forwards packets of a network. It stops that when its node leaves the network.
    fn running_host(&self, network: &NetworkId, node: &NodeId) -> Option<usize> {
        let mut nodes = self.nodes.iter();
        let host = nodes.position(|other| other.id == *node && other.is_host_up)?;
        let engine = self.engine_if_up(host);
        let is_attached = engine.is_none_or(|engine| engine.store().networks().contains(network));
        is_attached.then_some(host)
    }

    /// Probes the hosts that are due, and sets the time of the next probes.
    pub(super) fn probe_hosts(&mut self, number: usize) {
        let due = self.with(number, Engine::hosts_to_probe);
        for (network, node) in due.unwrap_or_default() {
            if let Some(host) = self.running_host(&network, &node)
                && !self.network.loses_far(number, host, &mut self.rng)
                && !self.network.loses_far(host, number, &mut self.rng)
            {
                let delay = 2 * self.network.delay(number, host, &mut self.rng);
                let answer = Event::HostAnswered(network, node);
                self.schedule(self.now + delay, number, answer);
            }
        }
        self.schedule(self.now + PERIOD, number, Event::ProbeHosts);
    }

    pub(super) fn host_answered(&mut self, number: usize, network: &NetworkId, node: &NodeId) {
        self.with(number, |engine, now| {
            engine.host_answered(network, node, now);
        });
    }

    /// Returns true if a node has started or was resumed a short time ago.
    fn is_settling(&self, number: usize) -> bool {
        self.now - self.nodes[number].steady_since <= SETTLE_TIME
    }

    /// Reports a violation if a node hides an entry whose host runs.
    ///
    /// A new entry that replaces a visible one may be hidden first: if its owner is no member, its host has to answer a probe.
    /// So may entries of a host that has just started, if it was down or has an old disk. In the second case its node replaces
    /// its attachments, and entries can arrive before the new ones.
    pub(super) fn check_removal(&mut self, number: usize, change: &TableChange) {
        let owner = &change.version.owner;
        if self.setup.has_data_path
            && change.removal == Some(Removal::OwnerFailed)
            && !self.is_settling(number)
            && self.holds_hidden(number, change)
            && let Some(host) = self.running_host(&change.network, owner)
            && !(self.nodes[host].may_be_hidden && self.is_settling(host))
        {
            let key = &change.key;
            self.report_violation(format!(
                "invariant 10: n{number} hides {key} of n{host}, whose host runs"
            ));
        }
    }
}
