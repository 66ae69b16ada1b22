//! Conversion between bytes and checked message types.
//!
//! Received messages are validated here and nowhere else: a [`Message`] cannot have an empty name, a missing stamp or a
//! digest of the wrong length. Unknown message types and fields are skipped and counted, so nodes of different versions
//! can share a cluster. `proto/networkdb.proto` documents the messages.
//!
//! A *statement* is the record that a node signs about itself: name, public key, epoch and address. A *tag* is a short
//! hash of a node's public key. An *attachment* is a node's membership in a network.

use bytes::Bytes;
use prost::Message as _;
use prost::encoding::decode_varint;

pub(crate) use batch::{BatchWriter, encode as encode_records};
pub use cluster::sign_node;
pub(crate) use compress::{compressed, decode_frame};
pub use confirm::{ConfirmRequest, ConfirmResponse, CopyRequest, Release};
pub use consent::{Decision, StoreRequest, StoreResponse};
pub use refusal::{Counted, Refusal};
pub(crate) use route::{ROUTE_BYTES, Route, Tree};

use crate::id::{Epoch, Key, LamportTime, NameError, NetworkId, NodeId, NodeTag, Stamp, TableName};
use crate::identity::{Signature, SignedNode};
use crate::record::{
    AttachmentRecord, Body, Digest, NodeRecord, StateHash, TableRecord, WriteKind,
};

mod batch;
mod cluster;
mod compress;
mod confirm;
mod consent;
mod convert;
pub mod frame;
mod refusal;
mod route;
mod sync;

#[expect(missing_docs, reason = "generated from the documented .proto file")]
pub mod proto;

use proto::MessageType;

/// Invalid message. Nothing has changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WireError {
    /// The bytes are not a protobuf message of the announced type.
    #[error("not a protobuf message: {0}")]
    Protobuf(#[from] prost::DecodeError),
    /// A name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// A field is invalid.
    #[error("field {field} is invalid")]
    Field {
        /// Name of the field.
        field: &'static str,
    },
}

/// Validated message between nodes.
#[derive(Clone, Debug, PartialEq)]
pub enum Message {
    /// Write of one entry.
    Table(TableRecord),
    /// Join or leave of a network by a node.
    Attachment(AttachmentRecord),
    /// Join or leave of the cluster by a node.
    Node(NodeRecord),
    /// Digest of one network.
    NetworkDigest {
        /// The network.
        network: NetworkId,
        /// Id of the sender.
        node: NodeId,
        /// Digest of the sender's records.
        digest: Digest,
    },
    /// Digest of the sender's node records and attachments.
    ClusterDigest {
        /// Id of the sender.
        node: NodeId,
        /// Digest of the sender's records.
        digest: Digest,
    },
    /// Digests of the cluster and of several networks.
    Digests(Digests),
    /// Cluster state, or part of it.
    PushPull(PushPull),
    /// First message of a sync.
    Offer(Offer),
    /// Differing ranges, split into smaller ones.
    Narrow(Narrow),
    /// Answer to an offer.
    Ranges(Ranges),
    /// Attachments that the receiver may lack, sent when the digests of attachments differ.
    Attachments {
        /// Network of the sync.
        network: NetworkId,
        /// The attachments.
        attachments: Vec<AttachmentRecord>,
    },
    /// Request to compare a network without changing it.
    Inspect {
        /// The network.
        network: NetworkId,
        /// Id of the sender.
        node: NodeId,
        /// Table to hash.
        hash_table: Option<TableName>,
    },
    /// Records of one network, at least one.
    Records(Vec<TableRecord>),
    /// Direct request to a node. The caller uses it to verify a third node's report about the called node.
    Call(Call),
    /// Answer to a call.
    Answer(Answer),
    /// End of the sender's records in the differing ranges.
    SyncEnd {
        /// Network of the sync.
        network: NetworkId,
    },
    /// Request to confirm tombstones.
    ConfirmRequest(ConfirmRequest),
    /// Answer to a request or a release.
    ConfirmResponse(ConfirmResponse),
    /// Notice that all attached nodes have confirmed tombstones.
    Release(Release),
    /// Request to keep a copy of a network.
    CopyRequest(CopyRequest),
    /// Request to hold a record.
    StoreRequest(StoreRequest),
    /// Answer to a request to hold a record.
    StoreResponse(StoreResponse),
    /// Notice that the sender has no room for the node that has opened an exchange.
    Refusal(Refusal),
}

/// Direct request to a node. The caller uses it to verify a third node's report about the called node.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Call {
    /// Random number, repeated in the answer.
    pub nonce: u64,
    /// Tag of the called node. No other node answers.
    pub tag: NodeTag,
    /// Epoch of the called node's statement, as far as the caller knows.
    pub epoch: Epoch,
    /// True if the called node has to prove that it has its private key.
    pub prove: bool,
    /// The caller's own statement, if the called node may not know it.
    pub caller: Option<SignedNode>,
}

/// Answer to a [`Call`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Answer {
    /// The number from the call.
    pub nonce: u64,
    /// The answering node's current statement. It is sent only if the caller has a different statement of this node.
    pub statement: Option<SignedNode>,
    /// Proof that the node has its key, if it was requested.
    pub proof: Option<Proof>,
    /// Source address of the call as it arrived.
    pub caller_address: Option<std::net::IpAddr>,
}

/// Signature over the nonce of a call and the time since which the answering node has had its address.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Proof {
    /// Time since which the node has had its address, in microseconds since the Unix epoch.
    pub started: u64,
    /// The signature.
    pub signature: Signature,
}

/// Purpose of [`Digests`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum DigestsKind {
    /// The receiver compares the digests with its own.
    Notice,
    /// The receiver answers with its own digests of the cluster and of the same networks. The number identifies the question.
    Question(u64),
    /// Answer to the receiver's question with this number.
    Answer(u64),
}

/// Digests that a node sends to one member. They are sent periodically, as a question, or as the answer to a question.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Digests {
    /// Id of the sender.
    pub node: NodeId,
    /// Purpose of the message.
    pub kind: DigestsKind,
    /// Digest of the cluster state.
    pub cluster: Option<Digest>,
    /// Digests of networks.
    pub networks: Vec<(NetworkId, Digest)>,
    /// Wall-clock time of the sender in milliseconds since the Unix epoch, 0 if it is not known.
    pub unix_ms: u64,
    /// True if the sender knows these networks well enough to decide about new entries. Only an answer sets this field.
    pub is_ready: bool,
    /// True if the sender has neither found nor founded its cluster.
    pub is_searching: bool,
    /// True if the sender has not had the tables of these networks yet. Only an answer sets this field.
    pub is_incomplete: bool,
    /// True if it lacks them because an attached node is down.
    pub awaits_holder: bool,
}

/// Part of the cluster state.
#[derive(Clone, Debug, PartialEq)]
pub struct PushPull {
    /// Id of the sender.
    pub node: NodeId,
    /// Network time of the sender.
    pub network_time: LamportTime,
    /// Table time of the sender.
    pub table_time: LamportTime,
    /// Node records. The sender's own record comes first.
    pub nodes: Vec<NodeRecord>,
    /// Attachments.
    pub attachments: Vec<AttachmentRecord>,
    /// Digests of the sender's records, for comparison.
    pub compare: Option<NodeDigests>,
    /// Ranges that differ. This message and the previous ones carry the sender's records in these ranges.
    pub differing: Option<NodeRanges>,
    /// True if another part follows.
    pub more: bool,
}

/// Digests of the cluster state, one for each of 2^`bits` ranges of nodes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct NodeDigests {
    /// Number of leading bits of the hash of a node id that select its range.
    pub bits: u8,
    /// Digest of each range.
    pub ranges: Vec<Digest>,
}

/// Differing ranges of nodes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct NodeRanges {
    /// Number of leading bits of the hash of a node id that select its range.
    pub bits: u8,
    /// Ranges in ascending order. Empty if nothing differs.
    pub ranges: Vec<u32>,
}

/// Digests of one table, one for each of 2^`bits` ranges of keys.
#[derive(Clone, Debug, PartialEq)]
pub struct TableDigest {
    /// The table.
    pub table: TableName,
    /// Digest of the whole table.
    pub digest: Digest,
    /// Number of leading bits of a key's hash that select its range.
    pub bits: u8,
    /// Low half of the digest of each range.
    pub ranges: Vec<u64>,
}

/// Differing ranges of one table, split into smaller ones.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct TableNarrow {
    /// Ranges that differ.
    pub differing: TableRanges,
    /// Each range is split into 2^`step` smaller ranges.
    pub step: u8,
    /// Low half of the digest of each smaller range, in order.
    pub digests: Vec<u64>,
}

/// Differing ranges of a network, split into smaller ones.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Narrow {
    /// The network.
    pub network: NetworkId,
    /// Tables with differing ranges.
    pub tables: Vec<TableNarrow>,
    /// True if another part follows.
    pub more: bool,
}

/// First message of a sync.
#[derive(Clone, Debug, PartialEq)]
pub struct Offer {
    /// The network.
    pub network: NetworkId,
    /// Id of the sender.
    pub node: NodeId,
    /// Network time of the sender.
    pub network_time: LamportTime,
    /// Table time of the sender.
    pub table_time: LamportTime,
    /// The sender's own attachment.
    pub attachments: Vec<AttachmentRecord>,
    /// Digest of all attachments known to the sender.
    pub attachments_digest: Digest,
    /// Digests of the sender's tables.
    pub tables: Vec<TableDigest>,
    /// True if another part follows.
    pub more: bool,
    /// Hash over the visible entries of a table, if requested.
    pub state_hash: Option<StateHash>,
}

/// Differing ranges of one table.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct TableRanges {
    /// The table.
    pub table: TableName,
    /// Number of leading bits of a key's hash that select its range.
    pub bits: u8,
    /// Ranges that differ. Empty means all ranges.
    pub ranges: Vec<u32>,
}

/// Answer to an offer.
#[derive(Clone, Debug, PartialEq)]
pub struct Ranges {
    /// The network.
    pub network: NetworkId,
    /// Id of the sender.
    pub node: NodeId,
    /// Network time of the sender.
    pub network_time: LamportTime,
    /// Table time of the sender.
    pub table_time: LamportTime,
    /// Tables with differing ranges.
    pub tables: Vec<TableRanges>,
}

/// Decoded messages of one datagram or frame.
#[derive(Debug, Default)]
pub struct Decoded {
    /// Valid messages, in order.
    pub messages: Vec<Message>,
    /// Number of messages of an unknown type.
    pub unknown: u64,
    /// Number of invalid messages.
    pub malformed: u64,
}

/// Maximum number of ranges per table in an offer, as a power of two.
pub(crate) const RANGE_BITS_MAX: u8 = 12;
/// Maximum number of ranges per table, as a power of two.
pub(crate) const NARROW_BITS_MAX: u8 = 24;
/// Maximum number of smaller ranges that a range is split into at once, as a power of two.
pub(crate) const STEP_BITS_MAX: u8 = 6;

/// Maximum number of ranges of nodes, as a power of two.
pub(crate) const NODE_RANGE_BITS_MAX: u8 = 8;

/// Maximum number of rows in a batch. A received batch with more rows is malformed.
pub(crate) const ROWS_MAX: usize = 8_192;
/// Maximum number of names, values and enclosed messages in one datagram or frame. The limit bounds memory: each part
/// takes as little as two bytes on the wire, but up to some hundred bytes when decoded.
const PARTS_MAX: usize = 2 * ROWS_MAX;

/// Number of parts that the rest of a datagram or frame may still have; see [`PARTS_MAX`].
#[derive(Debug)]
struct Room(usize);

impl Room {
    /// Subtracts the parts of an encoded message, before memory is allocated for them.
    fn take(&mut self, mut message: &[u8]) -> Result<(), WireError> {
        let too_long = || WireError::Field { field: "length" };
        while !message.is_empty() {
            let key = decode_varint(&mut message)?;
            let length = match key & 7 {
                0 => {
                    decode_varint(&mut message)?;
                    0
                }
                1 => 8,
                5 => 4,
                2 => {
                    self.0 = self.0.checked_sub(1).ok_or_else(too_long)?;
                    let length = decode_varint(&mut message)?;
                    usize::try_from(length).map_err(|_| too_long())?
                }
                _ => return Err(WireError::Field { field: "type" }),
            };
            message = message.get(length..).ok_or_else(too_long)?;
        }
        Ok(())
    }
}

/// Decodes a gossip message. A compound is flattened. A compound within a compound is malformed.
#[must_use]
pub fn decode(bytes: Bytes) -> Decoded {
    decode_unless(bytes, |_| false)
}

/// Decodes like [`decode`], but skips events about nodes and attachments if `skip` returns true for their bytes.
pub(crate) fn decode_unless(bytes: Bytes, mut skip: impl FnMut(&[u8]) -> bool) -> Decoded {
    let mut decoded = Decoded::default();
    let mut room = Room(PARTS_MAX);
    match proto::GossipMessage::decode(bytes) {
        Ok(message) if message.r#type == MessageType::Compound as i32 => {
            decode_compound(message.data, &mut room, &mut decoded, &mut skip);
        }
        Ok(message) => decode_one(&message, &mut room, &mut decoded, &mut skip),
        Err(_) => decoded.malformed += 1,
    }
    decoded
}

fn decode_compound(
    data: Bytes,
    room: &mut Room,
    decoded: &mut Decoded,
    skip: &mut impl FnMut(&[u8]) -> bool,
) {
    let fits = room.take(&data).is_ok();
    let compound = fits.then(|| proto::CompoundMessage::decode(data).ok());
    let Some(compound) = compound.flatten() else {
        decoded.malformed += 1;
        return;
    };
    for simple in compound.messages {
        match proto::GossipMessage::decode(simple.payload) {
            Ok(message) => decode_one(&message, room, decoded, skip),
            Err(_) => decoded.malformed += 1,
        }
    }
}

fn decode_one(
    message: &proto::GossipMessage,
    room: &mut Room,
    decoded: &mut Decoded,
    skip: &mut impl FnMut(&[u8]) -> bool,
) {
    let Ok(kind) = MessageType::try_from(message.r#type) else {
        decoded.unknown += 1;
        return;
    };
    if matches!(kind, MessageType::NetworkEvent | MessageType::NodeEvent) && skip(&message.data) {
        return;
    }
    let message = room
        .take(&message.data)
        .and_then(|()| convert::from_proto(kind, message.data.clone()));
    match message {
        Ok(message) => decoded.messages.push(message),
        Err(_) => decoded.malformed += 1,
    }
}

impl Message {
    /// Encodes the message as a gossip message of its type.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        convert::encode(self)
    }
}

/// Maximum number of bytes that [`compound`] adds to each message: two tags and two lengths.
pub(crate) const COMPOUND_OVERHEAD: usize = 12;

/// Packs encoded messages into one gossip message. A single message is returned unchanged.
#[must_use]
pub fn compound(mut messages: Vec<Bytes>) -> Bytes {
    if messages.len() == 1 {
        return messages.remove(0);
    }
    convert::pack(MessageType::Compound, &convert::compound(messages))
}

#[cfg(test)]
mod tests;
