//! Inputs and outputs of the engine: plain data, no callbacks.
//!
//! Outputs are ordered. A timer is opaque to the driver and may fire late, twice, or after it has lost its meaning: the
//! engine checks its state when a timer fires.
//!
//! The *driver* is the code that runs the engine and performs its I/O. It also *seals* outgoing payloads (adds the
//! header and, with keys, encrypts them) and checks the seal of incoming ones.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::consent::{Answers, ConsentError};
use super::membership::SwimTimer;
use super::requests::SeenError;
use crate::id::{Epoch, Key, LamportTime, NetworkId, NodeId, NodeTag, Stamp, TableName, Version};
use crate::record::{Standing, StateHash};

/// Identifies a stream between the engine and its driver.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum StreamId {
    /// Opened by this node, numbered by the engine.
    Outgoing(u64),
    /// Opened by another node, numbered by the driver.
    Incoming(u64),
}

/// Identifies a request to join the cluster through one address.
pub type JoinToken = u64;

/// Error message of a join through an address that belongs to this node itself.
pub(crate) const OWN_ADDRESS: &str = "the address belongs to this node";

/// Identifies a comparison with a peer. The engine returns this token to its caller with the result.
pub type InspectToken = u64;

/// Identifies a request to the nodes that are attached to a network. The engine returns this token to its caller with
/// the result.
pub type RequestToken = u64;

/// An input of the engine.
#[derive(Debug)]
pub enum Input {
    /// A received datagram whose seal was valid.
    Datagram {
        /// Its source address.
        from: SocketAddr,
        /// The payload.
        payload: Bytes,
    },
    /// A timer has fired. Late, repeated and outdated timers do no harm.
    Timer(Timer),
    /// Another node opened a stream.
    StreamAccepted {
        /// The stream, numbered by the driver.
        stream: StreamId,
        /// Address of the other node.
        peer: SocketAddr,
    },
    /// A received frame of a stream whose seal was valid.
    StreamFrame {
        /// The stream.
        stream: StreamId,
        /// The payload.
        payload: Bytes,
    },
    /// A frame has been handed to the kernel.
    FrameSent {
        /// The stream.
        stream: StreamId,
    },
    /// A stream was closed.
    StreamClosed {
        /// The stream.
        stream: StreamId,
        /// The error, unless one side closed the stream in good order.
        error: Option<String>,
    },
}

/// An instruction or notice for the driver. Outputs are ordered.
#[derive(Debug)]
pub enum Output {
    /// Seal the payload and send it.
    SendDatagram {
        /// Address of the receiver.
        to: SocketAddr,
        /// Tag (key hash) of the receiver, or 0 if any node at the address may accept the datagram.
        node: NodeTag,
        /// The payload.
        payload: Bytes,
    },
    /// Return the timer as an input after some time.
    SetTimer {
        /// Time until it fires.
        after: Duration,
        /// The timer.
        timer: Timer,
    },
    /// Connect to an address. Frames may follow at once and wait for the connection.
    OpenStream {
        /// The stream, numbered by the engine.
        stream: StreamId,
        /// The address.
        to: SocketAddr,
        /// The called node, or the tag 0 if any node at the address may answer.
        node: NodeTag,
    },
    /// Seal the payload, send it and report [`Input::FrameSent`].
    SendFrame {
        /// The stream.
        stream: StreamId,
        /// The payload.
        payload: Bytes,
    },
    /// Close a stream after its frames have been sent.
    CloseStream {
        /// The stream.
        stream: StreamId,
    },
    /// The value that readers see under a key has changed.
    Notify(TableChange),
    /// A join through one address has ended.
    Joined {
        /// The request to join.
        join: JoinToken,
        /// Success, or the reason of the failure.
        result: Result<(), String>,
    },
    /// A network that this node has joined can be read.
    NetworkReady {
        /// The network.
        network: NetworkId,
        /// True if this node has every entry that the live attached peers had when the caller began to wait. False if a
        /// peer has not answered in time.
        is_synced: bool,
    },
    /// A comparison has ended.
    Inspected {
        /// The comparison.
        token: InspectToken,
        /// The differences, or the reason of the failure.
        result: Result<Inspected, String>,
    },
    /// A wait until other nodes hold a write has succeeded or failed.
    Seen {
        /// The request.
        token: RequestToken,
        /// The number of other live nodes that have confirmed the write, or the nodes that have not replied.
        result: Result<usize, SeenError>,
    },
    /// An entry was created because all nodes have accepted it, or was not created.
    Consent {
        /// The request.
        token: RequestToken,
        /// The answers of the nodes, or the reason of the failure.
        result: Result<Answers, ConsentError>,
    },
    /// The first sync of a network is slow, or a slow one has finished.
    JoinProgress {
        /// The network.
        network: NetworkId,
        /// Progress of the sync.
        progress: JoinProgress,
    },
    /// A member is up.
    MemberUp {
        /// The node.
        node: NodeId,
        /// Its address.
        addr: SocketAddr,
    },
    /// A member has failed or left.
    MemberDown {
        /// The node.
        node: NodeId,
        /// True if the node left, false if it failed.
        left: bool,
    },
    /// Another node has replaced or deleted a visible entry of this node.
    Lost(LostEntry),
    /// Another process uses this node's key pair or name, and has had its address for longer. This process has to stop.
    DuplicateId {
        /// Address of the other process.
        addr: SocketAddr,
    },
    /// [`super::Engine::persistent`] has changed and should be stored.
    Persist,
    /// Another node has asked this one to keep a copy of a network. [`super::Engine::take_copy_requests`] lists them.
    CopyRequested,
    /// Records or member addresses that this node keeps on disk have changed. [`super::Engine::take_unsaved`] lists the
    /// records.
    SaveRecords,
    /// Seal datagrams under a new boot id, because no other node answers.
    RenewBootId,
}

/// A timer of the engine, opaque to the driver.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Timer(pub(super) TimerKind);

/// Purpose of a timer. A timer cannot be cancelled, so timers could pile up. Timeouts that events can start at an
/// unbounded rate therefore use deadlines (`deadlines.rs`) instead.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum TimerKind {
    /// Handle the deadlines that are due. The time identifies the alarm.
    Alarm(Instant),
    /// A timer of the failure detector that has no slot, and the time at which it is due.
    Swim(SwimTimer, Instant),
    /// A member will soon be declared down: probe it once more.
    ProbeSuspect(SwimTimer),
    /// Flush the broadcast queues.
    Flush,
    /// Send the digests of all networks and of the cluster.
    DigestRound,
    /// Send the digest of the cluster after an exchange that changed it.
    ClusterDigest,
    /// Try an address of the bootstrap list.
    Rejoin,
    /// Probe members that failed.
    Reconnect,
    /// Remove dead records that have expired.
    Expire,
}

/// A change of the value that readers see under a key.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct TableChange {
    /// The network.
    pub network: NetworkId,
    /// The table.
    pub table: TableName,
    /// The key.
    pub key: Key,
    /// The value before, `None` if the entry was created or has become visible.
    pub previous: Option<Bytes>,
    /// The value now, `None` if the entry was removed.
    pub value: Option<Bytes>,
    /// Version of the new value. For a removal, the version of the record that removed the value. An entry that is only
    /// hidden keeps its version.
    pub version: Version,
    /// The kind and the expiry of the new value.
    pub lifespan: super::Lifespan,
    /// Reason of the removal, `None` if there is a value.
    pub removal: Option<Removal>,
    /// Owner of the removed value, if that is not the owner in `version`. The box keeps all other changes small.
    pub removed_owner: Option<Box<NodeId>>,
    /// The watchers that see this change.
    pub audience: Audience,
}

/// Watchers of a table that see a change. They differ only while its name has twins.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Audience {
    /// All watchers.
    All,
    /// Those of one twin, which only the agents have.
    Twin,
    /// Those that watch the merged table.
    Merged,
}

/// Reason why readers no longer see an entry.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Removal {
    /// A node has deleted the entry.
    Deleted,
    /// The time to live of the entry was over.
    Expired,
    /// The owner of the entry has failed. The entry becomes visible again when the owner returns.
    OwnerFailed,
    /// The owner of the entry has left the network or the cluster.
    OwnerLeft,
    /// This node has left the network.
    Detached,
    /// The entry has a new value that the codec of the table cannot decode. Only typed watches report this.
    Unreadable,
}

impl Removal {
    /// Returns why readers no longer see the entries of an owner, `None` if they see them.
    pub(crate) fn by_owner(standing: Standing) -> Option<Self> {
        match standing {
            Standing::Live => None,
            Standing::Hidden => Some(Self::OwnerFailed),
            Standing::Over => Some(Self::OwnerLeft),
        }
    }
}

/// An entry of this node that another node has replaced or deleted.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct LostEntry {
    /// The network.
    pub network: NetworkId,
    /// The table.
    pub table: TableName,
    /// The key.
    pub key: Key,
    /// The node that wrote the new version.
    pub by: NodeId,
}

/// State that a node keeps over restarts.
#[derive(Clone, Debug, Default, Eq, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct Persistent {
    /// Epoch of the node's last statement.
    pub epoch: Epoch,
    /// Upper bound for the network times of all attachments of this run.
    pub network_time_ceiling: LamportTime,
    /// Upper bound for the table times of all writes of this run.
    pub table_time_ceiling: LamportTime,
    /// The networks that the node is attached to, with the stamps of the attachments.
    pub attachments: Vec<(NetworkId, Stamp)>,
    /// True if other nodes had failed. These nodes may return with older entries.
    #[serde(default)]
    pub awaits_failed: bool,
    /// Addresses of other members, which the node joins at its next start.
    #[serde(default)]
    pub members: Vec<SocketAddr>,
    /// The address of the node, and the wall-clock time at which the node got this address, in microseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settled: Option<(SocketAddr, u64)>,
    /// The time of the clock of writes.
    #[serde(default)]
    pub write_time: LamportTime,
    /// The attached networks whose tables the node has not had yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub incomplete: Vec<NetworkId>,
}

impl Persistent {
    /// Returns a state that has the given epoch and is otherwise empty.
    #[must_use]
    pub(crate) fn beginning_at(epoch: Epoch) -> Self {
        Self {
            epoch,
            ..Self::default()
        }
    }

    /// Returns true if two states are equal, apart from the times that change with each write, or by themselves.
    #[cfg(feature = "node")]
    pub(crate) fn differs_only_in_times(&self, other: &Self) -> bool {
        let with_own_times = Self {
            table_time_ceiling: self.table_time_ceiling,
            write_time: self.write_time,
            ..other.clone()
        };
        *self == with_own_times
    }
}

/// Progress of the first sync of a network.
#[derive(Clone, Copy, Debug, Eq, PartialEq, serde::Serialize)]
pub struct JoinProgress {
    /// Records received, including those that changed nothing.
    pub records: u64,
    /// Time since the sync began, or the time that it took.
    pub elapsed: Duration,
    /// True if no first sync is running any more.
    pub is_done: bool,
}

/// A request to compare a network with the state of one peer.
#[derive(Clone, Debug)]
pub struct Question {
    /// The network.
    pub network: NetworkId,
    /// A table whose hash is requested as well.
    pub hash_table: Option<TableName>,
}

/// A key under which two nodes hold different versions.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Difference {
    /// The table.
    pub table: TableName,
    /// The key.
    pub key: Key,
    /// The version that this node holds.
    pub here: Option<Version>,
    /// The version that the other node holds.
    pub there: Option<Version>,
}

/// Result of a comparison.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Inspected {
    /// The keys that differ, sorted by table and key. The list has at most a thousand items.
    pub differences: Vec<Difference>,
    /// True if more keys differ than are listed.
    pub is_cut: bool,
    /// Hash of the visible entries of the requested table on the other node. `None` if that node does not support the
    /// request or the table is too large.
    pub hash: Option<StateHash>,
    /// True if both nodes hold the same records of the requested table, but their readers see different entries.
    pub is_hash_different: bool,
}
