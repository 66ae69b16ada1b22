//! Interception of gossip messages: loses digests, and rewrites messages to imitate other versions of the protocol.

use bytes::Bytes;
use networkdb::internal::wire::{self, Message};
use rand::RngExt as _;

use super::Sim;

/// First byte of a datagram with a packet of the failure detector.
pub(super) const KIND_SWIM: u8 = 3;
/// First byte of a datagram with a gossip message.
pub const KIND_GOSSIP: u8 = 2;

/// A gossip message between two nodes.
#[derive(Clone, Debug)]
pub struct InFlight {
    /// Sender.
    pub from: usize,
    /// Receiver.
    pub to: usize,
    /// The message is a frame of a stream, not a datagram.
    pub is_frame: bool,
    /// Encoded message.
    pub bytes: Bytes,
}

/// Returns the message that the receiver gets, or `None` if it is lost.
pub type Interceptor = fn(&InFlight) -> Option<Bytes>;

impl Sim {
    /// Sets the function that all gossip messages pass from now on.
    pub fn set_interceptor(&mut self, interceptor: Option<Interceptor>) {
        self.interceptor = interceptor;
    }

    /// Returns the payload that the receiver of a datagram gets.
    pub(super) fn intercept_datagram(
        &mut self,
        (from, to): (usize, usize),
        payload: &Bytes,
    ) -> Option<Bytes> {
        let is_unchanged = self.interceptor.is_none() && self.network.conditions.digest_loss == 0.0;
        if is_unchanged || payload.first() != Some(&KIND_GOSSIP) {
            return Some(payload.clone());
        }
        let message = InFlight {
            from,
            to,
            is_frame: false,
            bytes: payload.slice(1..),
        };
        if is_digest(&message.bytes) && self.loses_digest() {
            return None;
        }
        let Some(interceptor) = self.interceptor else {
            return Some(payload.clone());
        };
        let message = interceptor(&message)?;
        Some(gossip_payload(&message))
    }

    /// Returns the frame that the receiver gets.
    pub(super) fn intercept_frame(
        &self,
        (from, to): (usize, usize),
        bytes: Bytes,
    ) -> Option<Bytes> {
        let Some(interceptor) = self.interceptor else {
            return Some(bytes);
        };
        interceptor(&InFlight {
            from,
            to,
            is_frame: true,
            bytes,
        })
    }

    fn loses_digest(&mut self) -> bool {
        let share = self.network.conditions.digest_loss;
        share > 0.0 && self.rng.random_bool(share)
    }
}

/// Returns the payload of a datagram with a gossip message.
pub(super) fn gossip_payload(message: &[u8]) -> Bytes {
    [&[KIND_GOSSIP], message].concat().into()
}

fn is_digest(message: &Bytes) -> bool {
    let messages = wire::decode(message.clone()).messages;
    messages.iter().any(|message| {
        matches!(
            message,
            Message::NetworkDigest { .. } | Message::ClusterDigest { .. } | Message::Digests(_)
        )
    })
}
