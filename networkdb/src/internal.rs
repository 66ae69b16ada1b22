//! Items that the other crates of this repository need, beyond those at the top of this crate. They can change in each
//! version.
//!
//! * This module has the handle [`NetworkDb`], which [`Db`](crate::Db) uses, and the settings, versions, keys and metrics of
//!   a node.
//! * `node` has the sockets and the clock.
//! * `engine` is the protocol without I/O: plain inputs and outputs, with the time as an argument.
//! * `wire` converts between bytes and checked types, and encrypts datagrams and streams.
//! * `tasks` starts long-running tasks and threads, and reports their panics.
//! * `input` reads files that users supply, and displays their text safely.

pub use crate::config::{CheckedConfig, Config, ConfigError};
pub use crate::histogram::Histogram;
pub use crate::id::{Epoch, LamportTime, NAME_BYTES_MAX, NodeTag, Stamp, Version, VersionTagError};
pub use crate::identity::{
    Attestation, ExchangeKey, NodeKey, NodeStatement, Signature, SignedNode,
};
pub use crate::keyring::{KEYS_MAX, KeyId};
#[cfg(feature = "node")]
pub use crate::node::{NetworkDb, NodeConfig};
pub use crate::stats::Stats;

pub mod engine {
    #[cfg(feature = "simulation")]
    pub use crate::engine::forged_packet;
    pub use crate::engine::{
        Accepted, Answers, AttachmentRecord, Audience, Barred, Body, Bookmark, ConsentError,
        ConsentRule, Decision, Difference, Digest, Engine, HostProbe, Identity, Input,
        InspectToken, Inspected, JoinProgress, JoinToken, Lookup, LostEntry, Member, MemberState,
        MemberStatus, MergedStats, MergedTable, NetworkStats, NetworkTables, NodeRecord,
        OWN_ADDRESS, Output, Owner, Persistent, Proposal, Question, RecordName, RecordRef,
        RemovalError, RequestToken, Roster, Rule, Standing, StateHash, Store, StreamId, SwimTimer,
        Table, TableChange, TableRecord, TableStats, Tenure, Timer, Unsaved, Write, WriteAction,
        WriteKind, short_hash, value_hash,
    };
}
pub mod input {
    pub use crate::input::*;
}
#[cfg(feature = "node")]
pub mod node {
    // Only the crate `diagnostic` imports these from here.
    pub use crate::engine::{
        Accepted, Difference, JoinProgress, MemberState, MemberStatus, TableStats, Write,
        WriteAction,
    };
    pub use crate::node::{Closed, NetworkDb, NodeConfig};

    pub use crate::node::{
        AdvertiseError, BindError, Channel, ChannelError, ChannelRequest, CheckError, CheckOutcome,
        GOSSIP_PORT, Guest, GuestError, GuestRequest, HISTORY_BYTES, HISTORY_EVENTS, JoinError,
        JoinFailure, LastingRecords, Leaving, NodeStatus, PENDING_BYTES_MAX, PENDING_EXACT,
        PENDING_MAX, Peer, PeerCheck, Position, PositionError, RefusedNode, SetAside,
        StateDirError, Timings, Tunnel, Watch, WatchEvent, WatchFilter, WatchItem, renew_identity,
        resolve,
    };
}
#[cfg(feature = "node")]
pub mod tasks {
    pub use crate::tasks::{
        TaskFailure, blocking, failed, joined, named, now, spawn, spawn_request, spawn_thread,
    };
}
pub mod wire {
    pub use crate::wire::{
        Answer, COMPOUND_OVERHEAD, Call, ConfirmRequest, ConfirmResponse, Counted, Decoded,
        Digests, DigestsKind, Message, NARROW_BITS_MAX, NODE_RANGE_BITS_MAX, Narrow, NodeDigests,
        NodeRanges, Offer, Proof, PushPull, RANGE_BITS_MAX, ROWS_MAX, Ranges, Refusal, Release,
        STEP_BITS_MAX, StoreRequest, StoreResponse, TableDigest, TableNarrow, TableRanges,
        WireError, compound, compressed, decode, decode_frame, frame, proto, sign_node,
    };
}
