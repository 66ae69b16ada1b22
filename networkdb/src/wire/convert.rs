//! Conversion between protobuf messages and checked types, with one function per message and direction.

use std::time::Duration;

use bytes::{BufMut as _, BytesMut};
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint, int32};

use super::cluster::{
    answer, answer_of, attachment, attachment_of, attachments, attachments_of, call, call_of, node,
    node_of, push_pull, push_pull_of,
};
use super::confirm::{self, release_of, request_of, response_of};
use super::proto::{self, MessageType};
use super::refusal::{refusal, refusal_of};
use super::sync::{narrow, narrow_of, offer, offer_of, ranges, ranges_of};
use super::{
    Body, Bytes, Digest, Digests, DigestsKind, Key, LamportTime, Message, NetworkId, NodeId, Stamp,
    TableName, TableRecord, WireError, WriteKind,
};
use super::{batch, consent};
use crate::id::{NodeName, NodeTag, Version};
use crate::record::{EXPIRED, EXTRA_BYTES_MAX, value_hash};

pub(super) type Converted<T> = Result<T, WireError>;

fn decode<T: prost::Message + Default>(data: Bytes) -> Converted<T> {
    Ok(T::decode(data)?)
}

pub(super) fn from_proto(kind: MessageType, data: Bytes) -> Converted<Message> {
    Ok(match kind {
        MessageType::TableEvent => Message::Table(table_record(proto::TableEvent::decode(data)?)?),
        MessageType::NetworkEvent => {
            Message::Attachment(attachment(&proto::NetworkEvent::decode(data)?)?)
        }
        MessageType::NodeEvent => Message::Node(node(proto::NodeEvent::decode(data)?)?),
        MessageType::NetworkDigest => {
            let message = proto::NetworkDigest::decode(data)?;
            Message::NetworkDigest {
                network: NetworkId::new(message.network_id)?,
                node: node_id(message.node_name, message.tag)?,
                digest: digest(&message.digest)?,
            }
        }
        MessageType::ClusterDigest => {
            let message = proto::ClusterDigest::decode(data)?;
            Message::ClusterDigest {
                node: node_id(message.node_name, message.tag)?,
                digest: digest(&message.digest)?,
            }
        }
        MessageType::Digests => Message::Digests(digests(proto::Digests::decode(data)?)?),
        MessageType::PushPull => {
            Message::PushPull(push_pull(proto::NetworkPushPull::decode(data)?)?)
        }
        MessageType::TableBatch => Message::Records(batch::decode(data)?),
        MessageType::SyncOffer => Message::Offer(offer(proto::SyncOffer::decode(data)?)?),
        MessageType::SyncNarrow => Message::Narrow(narrow(proto::SyncNarrow::decode(data)?)?),
        MessageType::SyncRanges => Message::Ranges(ranges(proto::SyncRanges::decode(data)?)?),
        MessageType::SyncAttachments => {
            let message = proto::SyncAttachments::decode(data)?;
            Message::Attachments {
                network: NetworkId::new(message.network_id)?,
                attachments: attachments(message.attachments)?,
            }
        }
        MessageType::Inspect => {
            let message = proto::Inspect::decode(data)?;
            Message::Inspect {
                network: NetworkId::new(message.network_id)?,
                node: node_id(message.node_name, message.tag)?,
                hash_table: match message.hash_table.is_empty() {
                    true => None,
                    false => Some(TableName::decode(message.hash_table)?),
                },
            }
        }
        MessageType::Call => Message::Call(call(proto::Call::decode(data)?)?),
        MessageType::Answer => Message::Answer(answer(proto::Answer::decode(data)?)?),
        MessageType::SyncEnd => Message::SyncEnd {
            network: NetworkId::new(proto::SyncEnd::decode(data)?.network_id)?,
        },
        MessageType::ConfirmRequest => Message::ConfirmRequest(confirm::request(&decode(data)?)?),
        MessageType::ConfirmResponse => {
            Message::ConfirmResponse(confirm::response(&proto::ConfirmResponse::decode(data)?)?)
        }
        MessageType::Release => Message::Release(confirm::release(&proto::Release::decode(data)?)?),
        MessageType::CopyRequest => Message::CopyRequest(confirm::copy_request(&decode(data)?)?),
        MessageType::StoreRequest => {
            Message::StoreRequest(consent::request(proto::StoreRequest::decode(data)?)?)
        }
        MessageType::StoreResponse => {
            Message::StoreResponse(consent::response(proto::StoreResponse::decode(data)?)?)
        }
        MessageType::Refusal => Message::Refusal(refusal(&proto::Refusal::decode(data)?)?),
        MessageType::Invalid | MessageType::Compound | MessageType::Compressed => {
            return Err(WireError::Field { field: "type" });
        }
    })
}

pub(super) fn compound(messages: Vec<Bytes>) -> proto::CompoundMessage {
    let messages = messages
        .into_iter()
        .map(|payload| proto::compound_message::SimpleMessage { payload })
        .collect();
    proto::CompoundMessage { messages }
}

/// Wraps encoded data in a gossip message of the given type.
pub(super) fn pack_bytes(kind: MessageType, data: &[u8]) -> Bytes {
    let mut packed = BytesMut::with_capacity(data.len() + 12);
    int32::encode(1, &kind.into(), &mut packed);
    encode_key(2, WireType::LengthDelimited, &mut packed);
    encode_varint(data.len() as u64, &mut packed);
    packed.put_slice(data);
    packed.freeze()
}

/// Encodes a message and wraps it in a gossip message of the given type.
pub(super) fn pack(kind: MessageType, message: &impl prost::Message) -> Bytes {
    pack_bytes(kind, &message.encode_to_vec())
}

pub(super) fn encode(message: &Message) -> Bytes {
    match message {
        Message::Records(records) => batch::encode(records),
        Message::Table(record) => pack(MessageType::TableEvent, &table_event(record)),
        Message::Attachment(record) => pack(MessageType::NetworkEvent, &attachment_of(record)),
        Message::Node(record) => pack(MessageType::NodeEvent, &node_of(record)),
        Message::NetworkDigest {
            network,
            node,
            digest,
        } => pack(
            MessageType::NetworkDigest,
            &proto::NetworkDigest {
                network_id: network.to_string(),
                node_name: node.to_string(),
                tag: node.tag().0,
                digest: digest_bytes(*digest),
            },
        ),
        Message::ClusterDigest { node, digest } => pack(
            MessageType::ClusterDigest,
            &proto::ClusterDigest {
                node_name: node.to_string(),
                tag: node.tag().0,
                digest: digest_bytes(*digest),
            },
        ),
        Message::Digests(all) => pack(MessageType::Digests, &digests_of(all)),
        Message::PushPull(part) => pack(MessageType::PushPull, &push_pull_of(part)),
        Message::Offer(offer) => pack(MessageType::SyncOffer, &offer_of(offer)),
        Message::Narrow(narrow) => pack(MessageType::SyncNarrow, &narrow_of(narrow)),
        Message::Ranges(ranges) => pack(MessageType::SyncRanges, &ranges_of(ranges)),
        Message::Attachments {
            network,
            attachments,
        } => pack(
            MessageType::SyncAttachments,
            &proto::SyncAttachments {
                network_id: network.to_string(),
                attachments: attachments_of(attachments),
            },
        ),
        Message::Inspect {
            network,
            node,
            hash_table,
        } => pack(
            MessageType::Inspect,
            &inspect_of(network, node, hash_table.as_ref()),
        ),
        Message::Refusal(refusal) => pack(MessageType::Refusal, &refusal_of(*refusal)),
        Message::Call(call) => pack(MessageType::Call, &call_of(call)),
        Message::Answer(answer) => pack(MessageType::Answer, &answer_of(answer)),
        Message::SyncEnd { network } => pack(
            MessageType::SyncEnd,
            &proto::SyncEnd {
                network_id: network.to_string(),
            },
        ),
        Message::ConfirmRequest(request) => pack(MessageType::ConfirmRequest, &request_of(request)),
        Message::ConfirmResponse(it) => pack(MessageType::ConfirmResponse, &response_of(it)),
        Message::CopyRequest(it) => pack(MessageType::CopyRequest, &confirm::copy_request_of(it)),
        Message::Release(release) => pack(MessageType::Release, &release_of(release)),
        Message::StoreRequest(request) => {
            pack(MessageType::StoreRequest, &consent::request_of(request))
        }
        Message::StoreResponse(response) => {
            pack(MessageType::StoreResponse, &consent::response_of(response))
        }
    }
}

fn inspect_of(network: &NetworkId, node: &NodeId, table: Option<&TableName>) -> proto::Inspect {
    proto::Inspect {
        network_id: network.to_string(),
        node_name: node.to_string(),
        tag: node.tag().0,
        hash_table: table.map_or(String::new(), |table| table.encoded().to_owned()),
    }
}

/// Largest remaining time that a received record may state: ten years, in milliseconds. Receivers limit the retention
/// further.
const REMAINING_MAX: u64 = 10 * 365 * 24 * 3_600 * 1_000;

/// Converts milliseconds on the wire to a remaining retention or time to live. 0 means that there is none.
pub(super) fn remaining(millis: u64) -> Option<Duration> {
    (millis > 0).then(|| Duration::from_millis(millis.min(REMAINING_MAX)))
}

/// Converts a remaining time to milliseconds, never 0 if there is one.
pub(super) fn remaining_millis(remaining: Option<Duration>) -> u64 {
    remaining.map_or(0, |left| {
        let millis = u64::try_from(left.as_millis()).unwrap_or(u64::MAX);
        millis.clamp(1, REMAINING_MAX)
    })
}

/// Checks the extra fields and the hash of a record, and returns the hash for its version.
pub(super) fn checked_hash(
    body: &Body,
    extra: &[u8],
    sent: &[u8],
    has_expired: bool,
) -> Converted<u128> {
    if extra.len() > EXTRA_BYTES_MAX {
        return Err(WireError::Field { field: "extra" });
    }
    match body {
        // Compute the hash instead of trusting the sender. A wrong hash would make replicas with different values have
        // equal digests.
        Body::Value(value) => Ok(value_hash(extra, value)),
        Body::Stub => {
            let field = "value_hash";
            let hash = sent.try_into().map(u128::from_be_bytes);
            hash.map_err(|_| WireError::Field { field })
        }
        Body::Tombstone if has_expired => Ok(EXPIRED),
        Body::Tombstone => Ok(0),
    }
}

/// Returns the value hash to send with a record. The hash is sent only if the value is left out. Otherwise the result
/// is empty, because the receiver computes the hash from the value.
pub(super) fn sent_hash(record: &TableRecord) -> Bytes {
    match record.body {
        Body::Stub => record.version.value_hash.to_be_bytes().to_vec().into(),
        Body::Value(_) | Body::Tombstone => Bytes::new(),
    }
}

/// Returns the id of a node from its name and its tag.
pub(super) fn node_id(name: impl AsRef<str>, tag: u64) -> Converted<NodeId> {
    if tag == 0 {
        return Err(WireError::Field { field: "tag" });
    }
    Ok(NodeId::new(NodeName::new(name)?, NodeTag(tag)))
}

pub(super) fn digest(bytes: &[u8]) -> Converted<Digest> {
    let bytes = bytes
        .try_into()
        .map_err(|_| WireError::Field { field: "digest" })?;
    Ok(Digest(u128::from_be_bytes(bytes)))
}

pub(super) fn digest_bytes(digest: Digest) -> Bytes {
    digest.0.to_be_bytes().to_vec().into()
}

fn digests(message: proto::Digests) -> Converted<Digests> {
    let network =
        |sum: proto::digests::Network| Ok((NetworkId::new(sum.network_id)?, digest(&sum.digest)?));
    let networks = message.networks.into_iter().map(network);
    Ok(Digests {
        node: node_id(message.node_name, message.tag)?,
        kind: match (message.question, message.answer) {
            (0, 0) => DigestsKind::Notice,
            (question, 0) => DigestsKind::Question(question),
            (_, answer) => DigestsKind::Answer(answer),
        },
        cluster: match message.cluster.is_empty() {
            true => None,
            false => Some(digest(&message.cluster)?),
        },
        networks: networks.collect::<Converted<_>>()?,
        unix_ms: message.unix_ms,
        is_ready: message.ready,
        is_searching: message.searching,
        is_incomplete: message.incomplete,
        awaits_holder: message.awaits_holder,
    })
}

fn digests_of(all: &Digests) -> proto::Digests {
    let network = |(network, digest): &(NetworkId, Digest)| proto::digests::Network {
        network_id: network.to_string(),
        digest: digest_bytes(*digest),
    };
    let (question, answer) = match all.kind {
        DigestsKind::Notice => (0, 0),
        DigestsKind::Question(number) => (number, 0),
        DigestsKind::Answer(number) => (0, number),
    };
    proto::Digests {
        node_name: all.node.to_string(),
        tag: all.node.tag().0,
        cluster: all.cluster.map_or(Bytes::new(), digest_bytes),
        networks: all.networks.iter().map(network).collect(),
        question,
        answer,
        unix_ms: all.unix_ms,
        ready: all.is_ready,
        searching: all.is_searching,
        incomplete: all.is_incomplete,
        awaits_holder: all.awaits_holder,
    }
}

pub(super) fn digests_bytes(digests: &[Digest]) -> Bytes {
    let bytes = digests.iter().flat_map(|digest| digest.0.to_be_bytes());
    bytes.collect::<Vec<u8>>().into()
}

pub(super) fn table_record(event: proto::TableEvent) -> Converted<TableRecord> {
    use proto::table_event::{Reason, Type};
    let has_expired = event.reason == Reason::Expired as i32;
    let kind = Type::try_from(event.r#type).unwrap_or(Type::Invalid);
    let (kind, body) = match (kind, event.stub) {
        (Type::Create, false) => (WriteKind::Create, Body::Value(event.value)),
        (Type::Update, false) => (WriteKind::Update, Body::Value(event.value)),
        (Type::Create, true) => (WriteKind::Create, Body::Stub),
        (Type::Update, true) => (WriteKind::Update, Body::Stub),
        (Type::Delete, _) => (WriteKind::Delete, Body::Tombstone),
        (Type::Invalid, _) => return Err(WireError::Field { field: "type" }),
    };
    let value_hash = checked_hash(&body, &event.extra, &event.value_hash, has_expired)?;
    let seconds = u64::try_from(event.residual_reap_time).unwrap_or(0);
    let residual = remaining(event.residual_ms).or(remaining(seconds * 1_000));
    if residual.is_none() && !matches!(body, Body::Value(_)) {
        return Err(WireError::Field {
            field: "residual_reap_time",
        });
    }
    Ok(TableRecord {
        network: NetworkId::new(event.network_id)?,
        table: TableName::decode(event.table_name)?,
        key: Key::new(event.key)?,
        version: Version {
            time: LamportTime(event.l_time),
            owner: node_id(event.node_name, event.tag)?,
            stamp: Stamp(LamportTime(event.joined)),
            tombstone: body == Body::Tombstone,
            value_hash,
        },
        kind,
        body,
        extra: event.extra,
        lifetime: remaining(event.expiry_ms),
        residual,
    })
}

pub(super) fn table_event(record: &TableRecord) -> proto::TableEvent {
    use proto::table_event::{Reason, Type};
    let kind = match record.kind {
        WriteKind::Create => Type::Create,
        WriteKind::Update => Type::Update,
        WriteKind::Delete => Type::Delete,
    };
    let value = match &record.body {
        Body::Value(value) => value.clone(),
        Body::Stub | Body::Tombstone => Bytes::new(),
    };
    let reason = match record.version.has_expired() {
        true => Reason::Expired,
        false => Reason::Deleted,
    };
    let residual_ms = remaining_millis(record.residual);
    proto::TableEvent {
        r#type: kind.into(),
        l_time: record.version.time.0,
        node_name: record.version.owner.to_string(),
        network_id: record.network.to_string(),
        table_name: record.table.encoded().to_owned(),
        key: record.key.to_string(),
        value,
        residual_reap_time: i32::try_from(residual_ms.div_ceil(1_000)).unwrap_or(i32::MAX),
        joined: record.version.stamp.0.0,
        residual_ms,
        stub: record.body == Body::Stub,
        tag: record.version.owner.tag().0,
        expiry_ms: remaining_millis(record.lifetime),
        reason: reason.into(),
        extra: record.extra.clone(),
        value_hash: sent_hash(record),
    }
}
