//! Attachments: which node is attached to which network.
//!
//! All nodes know all attachments, but only attached nodes hold the entries of a network. An attachment is identified
//! by its *stamp*, the Lamport time of the join. Leaving a network writes a single record, the *leave*. A node that
//! receives the leave removes all entries that the leaving node wrote under that stamp, so the entries need no
//! tombstones. A node signs its attachments, so no other node can end or replace them.
//!
//! Implements `docs/internals/protocol.md`, section "Attachments".

use std::collections::BTreeSet;
use std::time::Instant;

use super::ClusterState;
use super::nodes::Status;
use crate::config::Rule;
use crate::engine::clocks::LamportClock;
use crate::engine::context::{Class, ClusterRecord, Event, Io, Renewal};
use crate::engine::io::{Output, Persistent};
use crate::id::{LamportTime, NameError, NetworkId, NodeId, Stamp};
use crate::record::{AttachmentRecord, Digest, Standing};

/// Why a network was not joined or left. State is unchanged except in the cases of [`NetworkError::Incomplete`] and
/// [`NetworkError::NotReady`].
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum NetworkError {
    /// This node is already attached to the network.
    #[error("network {network} is already joined")]
    AlreadyAttached {
        /// The network.
        network: NetworkId,
    },
    /// This node is attached to the network, but not all attached peers have answered in time. The entries of these
    /// peers can be missing until the peers answer.
    #[error("network {network} is joined, but some peers have not answered yet")]
    Incomplete {
        /// The network.
        network: NetworkId,
    },
    /// This node is attached to the network, but lacks its tables.
    #[error(transparent)]
    NotReady(#[from] crate::engine::NotReady),
    /// This node was never attached to the network.
    #[error("network {network} was never joined")]
    Unknown {
        /// The network.
        network: NetworkId,
    },
    /// This node has lasting entries or deletes that no other node is known to keep. It stays attached.
    #[error("no other node that is up keeps all lasting entries of network {network}")]
    LastCopy {
        /// The network.
        network: NetworkId,
    },
    /// A limit of the configuration is reached.
    #[error("the cluster knows {limit} {what}, which is the limit")]
    Full {
        /// The kind of thing that is limited.
        what: &'static str,
        /// The limit.
        limit: usize,
    },
    /// The name of the network is not valid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The node has been closed.
    #[error("the node is closed")]
    Closed,
}

impl ClusterState {
    /// Returns this node's stamp in a network that it is attached to.
    pub(crate) fn own_stamp(&self, network: &NetworkId, io: &Io) -> Option<Stamp> {
        let known = self.attachments.get(network, &io.me)?;
        (!known.left).then_some(known.stamp)
    }

    /// Lists the networks that this node is attached to, with the network time of the join.
    fn own_attachments(&self, io: &Io) -> Vec<(NetworkId, Stamp)> {
        let networks = self.attachments.networks_of(&io.me).into_iter();
        let attached =
            networks.filter_map(|network| Some((self.own_stamp(&network, io)?, network)));
        attached.map(|(stamp, network)| (network, stamp)).collect()
    }

    /// Returns the state that this node has to keep over restarts.
    pub(crate) fn persistent(&self, io: &Io) -> Persistent {
        let is_stored = self.config.is_enabled(Rule::StoredCeilings);
        let ceiling = |clock: &LamportClock| {
            if is_stored {
                clock.ceiling()
            } else {
                LamportTime::default()
            }
        };
        Persistent {
            epoch: self.own.epoch,
            network_time_ceiling: ceiling(&io.clocks.network),
            table_time_ceiling: ceiling(&io.clocks.table),
            attachments: self.own_attachments(io),
            awaits_failed: self.awaits_until.is_some()
                || self.nodes.with(&[Status::Failed]).next().is_some(),
            members: self.members_to_remember(io),
            settled: Some((self.own.addr, self.settled)),
            ..Persistent::default()
        }
    }

    /// Attaches this node to a network.
    pub(crate) fn attach(
        &mut self,
        network: &NetworkId,
        now: Instant,
        io: &mut Io,
    ) -> Result<(), NetworkError> {
        if self.own_stamp(network, io).is_some() {
            let network = network.clone();
            return Err(NetworkError::AlreadyAttached { network });
        }
        let limit = self.config.networks_max;
        if self.attachments.is_full_for(network, limit) {
            let what = "networks";
            return Err(NetworkError::Full { what, limit });
        }
        let stamp = Stamp(io.clocks.network.tick());
        self.write_attachment(network, stamp, false, now, io);
        Ok(())
    }

    /// Returns the stamp of the attachment that a leave would end, `None` if this node has already left the network.
    pub(crate) fn check_detach(
        &self,
        network: &NetworkId,
        io: &Io,
    ) -> Result<Option<Stamp>, NetworkError> {
        match self.attachments.get(network, &io.me) {
            Some(known) => Ok((!known.left).then_some(known.stamp)),
            None => Err(NetworkError::Unknown {
                network: network.clone(),
            }),
        }
    }

    /// Ends an attachment of this node on all nodes.
    pub(crate) fn detach(&mut self, network: &NetworkId, stamp: Stamp, now: Instant, io: &mut Io) {
        self.write_attachment(network, stamp, true, now, io);
    }

    /// Records and broadcasts that this node has joined or left a network.
    pub(crate) fn write_attachment(
        &mut self,
        network: &NetworkId,
        stamp: Stamp,
        left: bool,
        now: Instant,
        io: &mut Io,
    ) {
        let keep = self.config.reap_interval;
        let subject = (network, &io.me, stamp);
        let mut record = AttachmentRecord::sign(subject, left, &self.key, &self.config.cluster);
        record.residual = left.then_some(keep);
        let expires = left.then(|| self.retention.expires_at(record.residual, keep, now));
        self.attachments.apply(&record, expires);
        self.update_sum(&record.node);
        self.update_owner_in(network, &record.node, io);
        io.broadcast(ClusterRecord::Attachment(record), Class::Own);
        io.emit(Event::Output(Output::Persist));
    }

    /// Gives this node another stamp in a network. The tables then rewrite those entries of the old stamp that remain.
    pub(crate) fn renew_stamp(
        &mut self,
        network: &NetworkId,
        (new, why): (Stamp, Renewal),
        now: Instant,
        io: &mut Io,
    ) {
        let Some(old) = self.own_stamp(network, io) else {
            return;
        };
        io.clocks.network.note(new.0);
        io.emit(Event::StampRenewed {
            network: network.clone(),
            old,
            new,
            why,
        });
        self.write_attachment(network, new, false, now, io);
    }

    /// Applies a record of another node's attachment. Returns true if it was new.
    ///
    /// `is_requested` is true if this node has requested the record.
    pub(crate) fn apply_attachment(
        &mut self,
        record: &AttachmentRecord,
        is_requested: bool,
        now: Instant,
        io: &mut Io,
    ) -> bool {
        if io.clocks.network.witness(record.stamp.0).is_err() {
            io.stats.refused_clock += 1;
            return false;
        }
        if record.node == io.me {
            self.refute_attachment(record, now, io);
            return false;
        }
        let keep = self.config.reap_interval;
        let Some(public) = self.nodes.get(&record.node).map(|node| node.signed.public) else {
            return false;
        };
        let known = self.attachments.get(&record.network, &record.node);
        let held = known.map(|known| (known.stamp, known.left));
        let order = held.cmp(&Some((record.stamp, record.left)));
        let is_faded = known.is_some_and(|known| known.left && known.is_faded);
        let is_late = known.is_none() && self.retention.is_last_part(record.residual, keep);
        let is_reversed = held == Some((record.stamp, true))
            && !record.left
            && !self.config.is_enabled(Rule::LeaveOrder);
        let is_news = (order.is_lt() || is_reversed) && !is_late;
        let is_renewed = is_faded && !record.left;
        if !is_news && !is_renewed {
            return false;
        }
        let cluster = &self.config.cluster;
        if !is_requested && !self.checks.allow(now) || !record.is_valid(&public, cluster) {
            io.stats.refused_signature += 1;
            return false;
        }
        if !is_news {
            self.renew_attachment(record, now, io);
            return false;
        }
        self.insert_attachment(record, now, io)
    }

    pub(super) fn insert_attachment(
        &mut self,
        record: &AttachmentRecord,
        now: Instant,
        io: &mut Io,
    ) -> bool {
        let networks_max = self.config.networks_max;
        let keep = self.config.reap_interval;
        let is_full = self.attachments.is_full_for(&record.network, networks_max)
            || !self.has_room_for_attachment(&record.node);
        if is_full {
            io.stats.refused_limit += 1;
            return false;
        }
        let expires = record
            .left
            .then(|| self.retention.expires_at(record.residual, keep, now));
        if !self.config.is_enabled(Rule::LeaveOrder) {
            self.attachments.remove(&record.network, &record.node);
        }
        self.attachments.apply(record, expires);
        self.update_sum(&record.node);
        self.update_owner_in(&record.network, &record.node, io);
        if !record.left && self.nodes.standing(&record.node) == Standing::Live {
            io.emit(Event::Attached {
                network: record.network.clone(),
            });
        }
        true
    }

    /// Restarts the retention time of a leave that is about to expire, and broadcasts the leave again. This is needed
    /// when an older join arrives, because some node still lacks the leave.
    fn renew_attachment(&mut self, older: &AttachmentRecord, now: Instant, io: &mut Io) {
        let network = &older.network;
        let node = &older.node;
        if !self.config.is_enabled(Rule::Renewal) {
            return;
        }
        let keep = self.config.reap_interval;
        let expires = self.retention.expires_at(None, keep, now);
        self.attachments.renew(network, node, expires);
        self.update_sum(node);
        if let Some(known) = self.attachments.get(network, node) {
            let record = known.record(network, node, self.retention.millis(now));
            io.broadcast(ClusterRecord::Attachment(record), Class::Relay);
        }
    }

    /// Returns true if the last record of a node says that it is attached. The node may be down.
    pub(crate) fn is_attached(&self, network: &NetworkId, node: &NodeId) -> bool {
        self.attachments.is_attached(network, node)
    }

    /// Returns the attachments to a network as they are sent to other nodes.
    pub(crate) fn attachments_to(
        &self,
        network: &NetworkId,
        now: Instant,
    ) -> Vec<AttachmentRecord> {
        let now = self.retention.millis(now);
        let mut records = self.attachments.export(network, now);
        records.retain(|record| self.nodes.is_exchanged(&record.node));
        records
    }

    /// Returns the digest of the attachments to a network.
    pub(crate) fn attachments_digest(&self, network: &NetworkId, now: Instant) -> Digest {
        let records = self.attachments_to(network, now);
        let digests = records.iter().map(AttachmentRecord::digest);
        digests.fold(Digest::default(), Digest::plus)
    }

    /// Returns a digest that changes whenever a node attached to a network restarts.
    pub(crate) fn runs_digest(&self, network: &NetworkId) -> Digest {
        let attached = self.attachments.attached_to(network);
        let digests = attached.filter_map(|node| self.nodes.digest(node));
        digests.fold(Digest::default(), Digest::plus)
    }

    /// Returns true if a node attached to a network is not up and may return with older entries.
    ///
    /// A failed node counts until its record expires. A node that was removed does not count. After a restart, this
    /// node knows only whether any nodes had failed, but not which ones. If some had failed, this method therefore
    /// returns true for all networks for a while.
    pub(crate) fn awaits_attached(&self, network: &NetworkId) -> bool {
        let mut attached = self.attachments.attached_to(network);
        let is_awaited = |node| match self.nodes.get(node).map(|node| node.status) {
            Some(Status::Failed | Status::Heard) => true,
            Some(Status::Up | Status::Removed | Status::Left) | None => false,
        };
        self.config.is_enabled(Rule::AwaitFailed)
            && (self.awaits_until.is_some() || attached.any(is_awaited))
    }

    /// Lists the nodes attached to a network, sorted by id. Includes failed ones, which may return.
    pub(crate) fn attached_nodes(&self, network: &NetworkId) -> Vec<NodeId> {
        let may_be_there = |node: &&NodeId| match self.nodes.get(node).map(|node| node.status) {
            Some(Status::Up | Status::Failed | Status::Heard) => true,
            Some(Status::Removed | Status::Left) | None => false,
        };
        let attached = self.attachments.attached_to(network);
        attached.filter(may_be_there).cloned().collect()
    }

    /// Lists the networks with an attached node that is up or may return.
    pub(crate) fn networks(&self) -> Vec<NetworkId> {
        let networks = self.attachments.networks();
        let used = networks.filter(|it| !self.attached_nodes(it).is_empty());
        used.cloned().collect()
    }

    /// Lists the networks that one of the `nodes` is attached to, and no other node that may return.
    pub(crate) fn networks_only_of(&self, nodes: &[NodeId]) -> BTreeSet<NetworkId> {
        let networks = nodes.iter().flat_map(|it| self.attachments.networks_of(it));
        let is_only_theirs = |network: &NetworkId| {
            let attached = self.attached_nodes(network);
            !attached.is_empty() && attached.iter().all(|it| nodes.contains(it))
        };
        networks.filter(is_only_theirs).collect()
    }

    /// Broadcasts this node's attachments, because some members may not know them.
    pub(super) fn announce_attachments(&self, now: Instant, io: &mut Io) {
        let now = self.retention.millis(now);
        let own = self.attachments.export_of(&io.me, now).into_iter();
        for record in own.filter(|record| !record.left) {
            io.broadcast(ClusterRecord::Attachment(record), Class::Own);
        }
    }
}
