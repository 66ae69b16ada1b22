//! Items that the other crates of this repository need. They can change in each version.
//!
//! Each item has one path. The documented items are only at the root of the crate. The types that most crates need are
//! here, and the rest is in the module that defines it.

pub use crate::config::{CheckedConfig, Config, ConfigError, Rule, Storage};
pub use crate::histogram::Histogram;
pub use crate::id::{Epoch, LamportTime, NAME_BYTES_MAX, NodeTag, Stamp, Version, VersionTagError};
pub use crate::identity::NodeKey;
#[cfg(feature = "node")]
pub use crate::node::{Node, NodeConfig};
pub use crate::stats::Stats;

/// The protocol without I/O: plain inputs and outputs, with the time as an argument.
pub mod engine {
    #[cfg(feature = "simulation")]
    pub use crate::engine::forged_packet;
    pub use crate::engine::{
        Accepted, Answers, AttachmentRecord, Audience, Barred, Body, Bookmark, ConsentError,
        ConsentRule, Copies, Decision, Difference, Digest, Engine, HostProbe, Identity, Input,
        InspectToken, Inspected, JoinProgress, JoinToken, KeyRange, Lifespan, Lookup, LostEntry,
        Member, MemberState, MemberStatus, MergedStats, MergedTable, NetworkStats, NetworkTables,
        NodeRecord, Output, Owner, Persistent, Proposal, Question, RecordName, RecordRef,
        RequestToken, Roster, StateHash, Store, StreamId, Table, TableChange, TableRecord,
        TableStats, Tenure, Timer, Unsaved, Usage, Write, WriteAction, WriteKind, short_hash,
        value_hash,
    };
}

/// The statements that nodes sign with their [`NodeKey`].
pub mod identity {
    pub use crate::identity::{Attestation, ExchangeKey, NodeStatement, Signature, SignedNode};
}

/// The ids and the limit of gossip keys.
pub mod keyring {
    pub use crate::keyring::{KEYS_MAX, KeyId};
}

/// The arguments and results of the handle [`Node`], which has the sockets and the clock. [`Db`](crate::Db) wraps it.
#[cfg(feature = "node")]
pub mod node {
    pub use crate::node::{
        Channel, ChannelError, ChannelRequest, CheckError, CheckOutcome, GOSSIP_PORT, Guest,
        GuestError, GuestRequest, HISTORY_EVENTS, JoinError, JoinFailure, KeyFilter,
        LastingRecords, Leaving, NodeStatus, Peer, PeerCheck, Position, PositionError, RefusedNode,
        SetAside, Timings, Tunnel, Watch, WatchEvent, WatchFilter, WatchItem, renew_identity,
    };
}

/// Simulated networks and copies of disks for a [`Cluster`](crate::test::Cluster).
#[cfg(feature = "test-util")]
pub mod test {
    pub use crate::node::fabric::{Arrival, Fabric, NameAnswer, Packet};
    pub use crate::node::test::simulation::Disk;
}

/// Converts between bytes and checked types, and encrypts datagrams and streams.
pub mod wire {
    pub use crate::wire::{
        Answer, Call, ConfirmRequest, ConfirmResponse, CopyRequest, Counted, Decoded, Digests,
        DigestsKind, Message, Narrow, NodeDigests, NodeRanges, Offer, Proof, PushPull, Ranges,
        Refusal, Release, StoreRequest, StoreResponse, TableDigest, TableNarrow, TableRanges,
        compound, decode, frame, proto, sign_node,
    };
}

#[cfg(all(fuzzing, feature = "disk"))]
pub use crate::node::state_file::fuzz::state_file as fuzz_state_file;
