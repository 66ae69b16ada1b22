//! Conversion of messages about nodes and attachments between protobuf and checked types.
//!
//! A *statement* is the record that a node signs about itself: name, public key, epoch and address.

use std::net::{IpAddr, SocketAddr};

use prost::Message as _;

use super::convert::{Converted, digest, digests_bytes, node_id, remaining, remaining_millis};
use super::proto;
use super::{
    Answer, AttachmentRecord, Bytes, Call, Digest, LamportTime, NODE_RANGE_BITS_MAX, NetworkId,
    NodeDigests, NodeRanges, NodeRecord, Proof, PushPull, Stamp, WireError,
};
use crate::config::Storage;
use crate::id::{Epoch, NodeName, NodeTag};
use crate::identity::{NodeKey, NodeStatement, Signature, SignedNode, tag_of};

/// Maximum size of an encoded statement in bytes.
const STATEMENT_BYTES_MAX: usize = 1_024;

fn invalid<T>(field: &'static str) -> Converted<T> {
    Err(WireError::Field { field })
}

fn array<const N: usize>(bytes: &[u8], field: &'static str) -> Converted<[u8; N]> {
    bytes.try_into().or(invalid(field))
}

/// Encodes and signs a statement of this node.
#[must_use]
pub fn sign_node(statement: NodeStatement, key: &NodeKey, cluster: &str) -> SignedNode {
    let address: Vec<u8> = match statement.addr.ip() {
        IpAddr::V4(ip) => ip.octets().into(),
        IpAddr::V6(ip) => ip.octets().into(),
    };
    let encoded = proto::NodeStatement {
        id: statement.node.to_string(),
        public_key: Bytes::copy_from_slice(&statement.public),
        epoch: statement.epoch.0,
        address: address.into(),
        port: statement.addr.port().into(),
        left: statement.left,
        protocol: statement.protocol.into(),
        storage: statement.storage as u32,
        trees: true,
        tells_all: true,
    };
    SignedNode::sign(statement, encoded.encode_to_vec().into(), key, cluster)
}

/// Decodes a statement without checking its signature. The check is expensive, so the engine does it only if needed.
fn signed(encoded: Bytes, signature: &[u8]) -> Converted<SignedNode> {
    if encoded.len() > STATEMENT_BYTES_MAX {
        return invalid("statement");
    }
    let statement = proto::NodeStatement::decode(encoded.clone())?;
    let public = array(&statement.public_key, "public_key")?;
    let ip = match statement.address.len() {
        4 => IpAddr::from(array::<4>(&statement.address, "address")?),
        _ => IpAddr::from(array::<16>(&statement.address, "address")?),
    };
    let port = u16::try_from(statement.port).or(invalid("port"))?;
    if port == 0 || ip.is_unspecified() || ip.is_multicast() {
        return invalid("address");
    }
    if statement.epoch >= Epoch::END.0 {
        return invalid("epoch");
    }
    let statement = NodeStatement {
        node: node_id(NodeName::new(statement.id)?.as_str(), tag_of(&public).0)?,
        public,
        epoch: Epoch(statement.epoch),
        addr: SocketAddr::new(ip, port),
        left: statement.left,
        protocol: u8::try_from(statement.protocol).or(invalid("protocol"))?,
        storage: match statement.storage {
            0 => Storage::Memory,
            2 => Storage::Ephemeral,
            3 => Storage::Offered,
            4 => Storage::Volatile,
            _ => Storage::Disk,
        },
    };
    let signature: Signature = array(signature, "signature")?;
    Ok(SignedNode::new(statement, encoded, signature))
}

fn signed_if_set(encoded: Bytes, signature: &[u8]) -> Converted<Option<SignedNode>> {
    (!encoded.is_empty())
        .then(|| signed(encoded, signature))
        .transpose()
}

fn parts_of(signed: Option<&SignedNode>) -> (Bytes, Bytes) {
    signed.map_or_else(Default::default, |signed| {
        let signature = Bytes::copy_from_slice(signed.signature());
        (signed.encoded().clone(), signature)
    })
}

pub(super) fn node(event: proto::NodeEvent) -> Converted<NodeRecord> {
    Ok(NodeRecord {
        signed: signed(event.statement, &event.signature)?,
        removed: event.removed,
        residual: remaining(event.residual_ms),
    })
}

pub(super) fn node_of(record: &NodeRecord) -> proto::NodeEvent {
    use proto::node_event::Type;
    let is_gone = record.signed.left || record.removed;
    let kind = if is_gone { Type::Leave } else { Type::Join };
    let (statement, signature) = parts_of(Some(&record.signed));
    proto::NodeEvent {
        r#type: kind.into(),
        l_time: record.signed.epoch.0,
        node_name: record.signed.node.to_string(),
        residual_ms: remaining_millis(record.residual),
        statement,
        signature,
        removed: record.removed,
    }
}

pub(super) fn attachment(event: &proto::NetworkEvent) -> Converted<AttachmentRecord> {
    use proto::network_event::Type;
    let left = match Type::try_from(event.r#type) {
        Ok(Type::Join) => false,
        Ok(Type::Leave) => true,
        Ok(Type::Invalid) | Err(_) => return invalid("type"),
    };
    Ok(AttachmentRecord {
        network: NetworkId::new(&event.network_id)?,
        node: node_id(&event.node_name, event.tag)?,
        stamp: Stamp(LamportTime(event.joined)),
        left,
        signature: array(&event.signature, "signature")?,
        residual: remaining(event.residual_ms),
    })
}

pub(super) fn attachment_of(record: &AttachmentRecord) -> proto::NetworkEvent {
    use proto::network_event::Type;
    let kind = if record.left { Type::Leave } else { Type::Join };
    proto::NetworkEvent {
        r#type: kind.into(),
        l_time: record.stamp.0.0,
        node_name: record.node.to_string(),
        network_id: record.network.to_string(),
        joined: record.stamp.0.0,
        residual_ms: remaining_millis(record.residual),
        tag: record.node.tag().0,
        signature: Bytes::copy_from_slice(&record.signature),
    }
}

pub(super) fn attachments(entries: Vec<proto::NetworkEntry>) -> Converted<Vec<AttachmentRecord>> {
    let record = |entry: proto::NetworkEntry| {
        Ok(AttachmentRecord {
            network: NetworkId::new(entry.network_id)?,
            node: node_id(entry.node_name, entry.tag)?,
            stamp: Stamp(LamportTime(entry.joined)),
            left: entry.leaving,
            signature: array(&entry.signature, "signature")?,
            residual: remaining(entry.residual_ms),
        })
    };
    entries.into_iter().map(record).collect()
}

pub(super) fn attachments_of(records: &[AttachmentRecord]) -> Vec<proto::NetworkEntry> {
    let entry = |record: &AttachmentRecord| proto::NetworkEntry {
        network_id: record.network.to_string(),
        node_name: record.node.to_string(),
        leaving: record.left,
        joined: record.stamp.0.0,
        residual_ms: remaining_millis(record.residual),
        tag: record.node.tag().0,
        signature: Bytes::copy_from_slice(&record.signature),
    };
    records.iter().map(entry).collect()
}

pub(super) fn call(message: proto::Call) -> Converted<Call> {
    Ok(Call {
        nonce: message.nonce,
        tag: NodeTag(message.tag),
        epoch: Epoch(message.epoch),
        prove: message.prove,
        caller: signed_if_set(message.statement, &message.signature)?,
    })
}

pub(super) fn call_of(call: &Call) -> proto::Call {
    let (statement, signature) = parts_of(call.caller.as_ref());
    proto::Call {
        nonce: call.nonce,
        tag: call.tag.0,
        epoch: call.epoch.0,
        prove: call.prove,
        statement,
        signature,
    }
}

pub(super) fn answer(message: proto::Answer) -> Converted<Answer> {
    let proof = match message.proof.is_empty() {
        true => None,
        false => Some(Proof {
            started: message.started,
            signature: array(&message.proof, "proof")?,
        }),
    };
    let caller_address = match message.caller_address.len() {
        0 => None,
        4 => Some(array::<4>(&message.caller_address, "caller_address")?.into()),
        _ => Some(array::<16>(&message.caller_address, "caller_address")?.into()),
    };
    Ok(Answer {
        caller_address,
        nonce: message.nonce,
        statement: signed_if_set(message.statement, &message.signature)?,
        proof,
    })
}

pub(super) fn answer_of(answer: &Answer) -> proto::Answer {
    let (statement, signature) = parts_of(answer.statement.as_ref());
    let proof = answer.proof.as_ref();
    proto::Answer {
        nonce: answer.nonce,
        statement,
        signature,
        started: proof.map_or(0, |proof| proof.started),
        proof: proof.map_or(Bytes::new(), |proof| {
            Bytes::copy_from_slice(&proof.signature)
        }),
        caller_address: match answer.caller_address {
            None => Bytes::new(),
            Some(IpAddr::V4(ip)) => Bytes::copy_from_slice(&ip.octets()),
            Some(IpAddr::V6(ip)) => Bytes::copy_from_slice(&ip.octets()),
        },
    }
}

pub(super) fn push_pull(message: proto::NetworkPushPull) -> Converted<PushPull> {
    let node = |entry: proto::NodeEntry| {
        Ok(NodeRecord {
            signed: signed(entry.statement, &entry.signature)?,
            removed: entry.removed,
            residual: remaining(entry.residual_ms),
        })
    };
    Ok(PushPull {
        node: node_id(message.node_name, message.tag)?,
        network_time: LamportTime(message.l_time),
        table_time: LamportTime(message.table_time),
        nodes: message
            .nodes
            .into_iter()
            .map(node)
            .collect::<Converted<_>>()?,
        attachments: attachments(message.networks)?,
        compare: node_digests(message.bits, &message.ranges)?,
        differing: message
            .compared
            .then(|| node_ranges(message.bits, message.differing))
            .transpose()?,
        more: message.more,
    })
}

fn node_bits(bits: u32) -> Converted<u8> {
    match u8::try_from(bits) {
        Ok(bits) if bits <= NODE_RANGE_BITS_MAX => Ok(bits),
        Ok(_) | Err(_) => Err(WireError::Field { field: "bits" }),
    }
}

fn node_digests(bits: u32, ranges: &Bytes) -> Converted<Option<NodeDigests>> {
    if ranges.is_empty() {
        return Ok(None);
    }
    let bits = node_bits(bits)?;
    let ranges: Vec<Digest> = ranges.chunks(16).map(digest).collect::<Converted<_>>()?;
    if ranges.len() != 1 << bits {
        return Err(WireError::Field { field: "ranges" });
    }
    Ok(Some(NodeDigests { bits, ranges }))
}

fn node_ranges(bits: u32, ranges: Vec<u32>) -> Converted<NodeRanges> {
    let bits = node_bits(bits)?;
    let is_within = ranges.last().is_none_or(|last| last >> bits == 0);
    if !is_within || !ranges.is_sorted_by(|a, b| a < b) {
        return Err(WireError::Field { field: "differing" });
    }
    Ok(NodeRanges { bits, ranges })
}

pub(super) fn push_pull_of(part: &PushPull) -> proto::NetworkPushPull {
    let node = |record: &NodeRecord| proto::NodeEntry {
        statement: record.signed.encoded().clone(),
        signature: Bytes::copy_from_slice(record.signed.signature()),
        removed: record.removed,
        residual_ms: remaining_millis(record.residual),
    };
    let compare = part.compare.as_ref();
    let differing = part.differing.as_ref();
    let bits = compare
        .map(|all| all.bits)
        .or(differing.map(|some| some.bits));
    proto::NetworkPushPull {
        bits: bits.unwrap_or(0).into(),
        ranges: compare.map_or(Bytes::new(), |all| digests_bytes(&all.ranges)),
        compared: differing.is_some(),
        differing: differing.map_or(Vec::new(), |some| some.ranges.clone()),
        l_time: part.network_time.0,
        networks: attachments_of(&part.attachments),
        node_name: part.node.to_string(),
        table_time: part.table_time.0,
        tag: part.node.tag().0,
        nodes: part.nodes.iter().map(node).collect(),
        more: part.more,
    }
}
