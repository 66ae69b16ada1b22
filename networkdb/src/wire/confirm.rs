//! Conversion of the messages that confirm tombstones and request copies, between protobuf and checked types.

use super::convert::{Converted, digest, digest_bytes, node_id};
use super::sync::{halves, halves_bytes};
use super::{Digest, LamportTime, NetworkId, NodeId, WireError, proto};

/// Maximum number of ranges in a [`ConfirmRequest`].
const RANGES_MAX: usize = 64;

/// Request to confirm that the receiver holds the same tombstones of one network as the sender.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ConfirmRequest {
    /// The network.
    pub network: NetworkId,
    /// Id of the sender.
    pub node: NodeId,
    /// Random number that identifies the request.
    pub round: u64,
    /// Digest of the attachments to the network.
    pub attached: Digest,
    /// Exclusive lower bound of the tombstones' times.
    pub after: LamportTime,
    /// Inclusive upper bound of the tombstones' times.
    pub until: LamportTime,
    /// Low half of the digest of the tombstones for each range of key hashes.
    pub digests: Vec<u64>,
    /// True if the request is about lasting entries. The digests then cover all their records up to `until`.
    pub is_lasting: bool,
}

/// Answer to a [`ConfirmRequest`] or a [`Release`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ConfirmResponse {
    /// The network.
    pub network: NetworkId,
    /// Id of the sender.
    pub node: NodeId,
    /// Number of the request.
    pub round: u64,
    /// One bit for each range in which the sender holds the same tombstones.
    pub ranges: u64,
    /// True in the answer to a [`Release`].
    pub is_released: bool,
}

/// Notice that all attached nodes have confirmed the tombstones of a [`ConfirmRequest`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Release {
    /// The network.
    pub network: NetworkId,
    /// Id of the sender.
    pub node: NodeId,
    /// Number of the request.
    pub round: u64,
    /// One bit for each range that all nodes have confirmed.
    pub ranges: u64,
    /// For lasting entries: the time up to which all nodes have had the same records in all ranges.
    pub lasting_until: Option<LamportTime>,
}

/// Request to attach to a network, because its lasting entries have too few copies.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct CopyRequest {
    /// The network.
    pub network: NetworkId,
    /// Id of the sender.
    pub node: NodeId,
    /// Memory that the tables of the network take on the sender.
    pub bytes: usize,
}

pub(super) fn request(message: &proto::ConfirmRequest) -> Converted<ConfirmRequest> {
    let digests = halves(&message.digests)?;
    if !digests.len().is_power_of_two() || digests.len() > RANGES_MAX {
        return Err(WireError::Field { field: "digests" });
    }
    if message.after > message.until {
        return Err(WireError::Field { field: "after" });
    }
    Ok(ConfirmRequest {
        network: NetworkId::new(&message.network_id)?,
        node: node_id(&message.node_name, message.tag)?,
        round: message.round,
        attached: digest(&message.attached)?,
        after: LamportTime(message.after),
        until: LamportTime(message.until),
        digests,
        is_lasting: message.lasting,
    })
}

pub(super) fn request_of(request: &ConfirmRequest) -> proto::ConfirmRequest {
    proto::ConfirmRequest {
        network_id: request.network.to_string(),
        node_name: request.node.to_string(),
        tag: request.node.tag().0,
        round: request.round,
        attached: digest_bytes(request.attached),
        after: request.after.0,
        until: request.until.0,
        digests: halves_bytes(&request.digests),
        lasting: request.is_lasting,
    }
}

pub(super) fn response(message: &proto::ConfirmResponse) -> Converted<ConfirmResponse> {
    Ok(ConfirmResponse {
        network: NetworkId::new(&message.network_id)?,
        node: node_id(&message.node_name, message.tag)?,
        round: message.round,
        ranges: message.ranges,
        is_released: message.released,
    })
}

pub(super) fn response_of(response: &ConfirmResponse) -> proto::ConfirmResponse {
    proto::ConfirmResponse {
        network_id: response.network.to_string(),
        node_name: response.node.to_string(),
        tag: response.node.tag().0,
        round: response.round,
        ranges: response.ranges,
        released: response.is_released,
    }
}

pub(super) fn release(message: &proto::Release) -> Converted<Release> {
    Ok(Release {
        network: NetworkId::new(&message.network_id)?,
        node: node_id(&message.node_name, message.tag)?,
        round: message.round,
        ranges: message.ranges,
        lasting_until: message.lasting.then_some(LamportTime(message.until)),
    })
}

pub(super) fn release_of(release: &Release) -> proto::Release {
    proto::Release {
        network_id: release.network.to_string(),
        node_name: release.node.to_string(),
        tag: release.node.tag().0,
        round: release.round,
        ranges: release.ranges,
        lasting: release.lasting_until.is_some(),
        until: release.lasting_until.unwrap_or_default().0,
    }
}

pub(super) fn copy_request(message: &proto::CopyRequest) -> Converted<CopyRequest> {
    Ok(CopyRequest {
        network: NetworkId::new(&message.network_id)?,
        node: node_id(&message.node_name, message.tag)?,
        bytes: usize::try_from(message.bytes).unwrap_or(usize::MAX),
    })
}

pub(super) fn copy_request_of(request: &CopyRequest) -> proto::CopyRequest {
    proto::CopyRequest {
        network_id: request.network.to_string(),
        node_name: request.node.to_string(),
        tag: request.node.tag().0,
        bytes: request.bytes as u64,
    }
}
