//! Packets of the failure detector on the wire.
//!
//! A packet consists of 8 bytes that identify the receiver, then the sender, the sender's incarnation, the message and
//! any number of updates about members. All parts have fixed sizes. A member is encoded as its tag (key hash) and its
//! epoch.
//!
//! The codec is our own, so that the engine can remove the updates that it does not believe before `foca` sees them.

use bytes::{Buf, BufMut, TryGetError};
use foca::{Header, Message, State};

use super::Member;
use crate::id::{Epoch, NodeTag};

/// Bytes that identify the receiver of a packet.
pub(super) const RECEIVER_BYTES: usize = 8;
/// Bytes of a member in a packet.
pub(super) const MEMBER_BYTES: usize = 8 + EPOCH_BYTES;
/// Bytes of an epoch, which is below 2^48.
const EPOCH_BYTES: usize = 6;

impl Member {
    /// Returns the short form of the member as the receiver of a packet: the first bytes of its tag and the last bytes
    /// of its epoch. The short form is enough for the receiver to recognize itself. It saves bytes in the probes, which
    /// make up most of the idle traffic.
    pub(super) fn as_receiver(self) -> [u8; RECEIVER_BYTES] {
        let tag = self.tag.0.to_be_bytes();
        let epoch = self.epoch.0.to_be_bytes();
        let mut receiver = [0; RECEIVER_BYTES];
        receiver[..4].copy_from_slice(&tag[..4]);
        receiver[4..].copy_from_slice(&epoch[4..]);
        receiver
    }
}

/// Role of a packet in a probe, with the number of the probe.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Turn {
    Ping(u8),
    Ack(u8),
    /// The sender considers this node down.
    Down,
    Other,
}

#[derive(Debug)]
pub(super) struct Codec;

#[derive(Debug, thiserror::Error)]
pub(super) enum CodecError {
    #[error("packet is too short")]
    Short(#[from] TryGetError),
    #[error("packet is full")]
    Full,
    #[error("unknown message or state")]
    Unknown,
}

pub(super) fn put_member(member: Member, buf: &mut impl BufMut) {
    buf.put_u64(member.tag.0);
    buf.put_uint(member.epoch.0, EPOCH_BYTES);
}

fn take_member(buf: &mut impl Buf) -> Result<Member, CodecError> {
    Ok(Member {
        tag: NodeTag(buf.try_get_u64()?),
        epoch: Epoch(buf.try_get_uint(EPOCH_BYTES)?),
    })
}

/// Returns the message's type number on the wire, its probe number, and the third member of an indirect probe.
fn parts_of(message: &Message<Member>) -> (u8, Option<u8>, Option<Member>) {
    match message {
        Message::Ping(probe) => (0, Some(*probe), None),
        Message::Ack(probe) => (1, Some(*probe), None),
        Message::PingReq {
            target,
            probe_number,
        } => (2, Some(*probe_number), Some(*target)),
        Message::IndirectPing {
            origin,
            probe_number,
        } => (3, Some(*probe_number), Some(*origin)),
        Message::IndirectAck {
            target,
            probe_number,
        } => (4, Some(*probe_number), Some(*target)),
        Message::ForwardedAck {
            origin,
            probe_number,
        } => (5, Some(*probe_number), Some(*origin)),
        Message::Announce => (6, None, None),
        Message::Feed => (7, None, None),
        Message::Gossip => (8, None, None),
        Message::Broadcast => (9, None, None),
        Message::TurnUndead => (10, None, None),
    }
}

fn take_message(buf: &mut impl Buf) -> Result<Message<Member>, CodecError> {
    let kind = buf.try_get_u8()?;
    let probe_number = if kind <= 5 { buf.try_get_u8()? } else { 0 };
    Ok(match kind {
        0 => Message::Ping(probe_number),
        1 => Message::Ack(probe_number),
        2 => Message::PingReq {
            target: take_member(buf)?,
            probe_number,
        },
        3 => Message::IndirectPing {
            origin: take_member(buf)?,
            probe_number,
        },
        4 => Message::IndirectAck {
            target: take_member(buf)?,
            probe_number,
        },
        5 => Message::ForwardedAck {
            origin: take_member(buf)?,
            probe_number,
        },
        6 => Message::Announce,
        7 => Message::Feed,
        8 => Message::Gossip,
        10 => Message::TurnUndead,
        _ => return Err(CodecError::Unknown),
    })
}

impl foca::Codec<Member> for Codec {
    type Error = CodecError;

    fn encode_header(
        &mut self,
        header: &Header<Member>,
        mut buf: impl BufMut,
    ) -> Result<(), CodecError> {
        let (kind, probe, member) = parts_of(&header.message);
        let bytes = 2 * MEMBER_BYTES + 3 + usize::from(probe.is_some());
        if buf.remaining_mut() < bytes + member.map_or(0, |_| MEMBER_BYTES) {
            return Err(CodecError::Full);
        }
        // The receiver comes first, so that the caller can replace this prefix by the short form (`as_receiver`).
        put_member(header.dst, &mut buf);
        put_member(header.src, &mut buf);
        buf.put_u16(header.src_incarnation);
        buf.put_u8(kind);
        if let Some(probe) = probe {
            buf.put_u8(probe);
        }
        if let Some(member) = member {
            put_member(member, &mut buf);
        }
        Ok(())
    }

    fn decode_header(&mut self, mut buf: impl Buf) -> Result<Header<Member>, CodecError> {
        Ok(Header {
            dst: take_member(&mut buf)?,
            src: take_member(&mut buf)?,
            src_incarnation: buf.try_get_u16()?,
            message: take_message(&mut buf)?,
        })
    }

    fn encode_member(
        &mut self,
        member: &foca::Member<Member>,
        mut buf: impl BufMut,
    ) -> Result<(), CodecError> {
        if buf.remaining_mut() < MEMBER_BYTES + 3 {
            return Err(CodecError::Full);
        }
        put_member(*member.id(), &mut buf);
        buf.put_u16(member.incarnation());
        buf.put_u8(match member.state() {
            State::Alive => 0,
            State::Suspect => 1,
            State::Down => 2,
        });
        Ok(())
    }

    fn decode_member(&mut self, mut buf: impl Buf) -> Result<foca::Member<Member>, CodecError> {
        let id = take_member(&mut buf)?;
        let incarnation = buf.try_get_u16()?;
        let state = match buf.try_get_u8()? {
            0 => State::Alive,
            1 => State::Suspect,
            2 => State::Down,
            _ => return Err(CodecError::Unknown),
        };
        Ok(foca::Member::new(id, incarnation, state))
    }
}

/// Returns a packet as a hostile member can forge it. `message` is the number of a message on the wire, and `updates` are
/// members with their incarnation and state.
#[cfg(feature = "simulation")]
#[must_use]
pub fn forged_packet(
    (sender, receiver): (Member, Member),
    message: u8,
    updates: &[(Member, u16, u8)],
) -> bytes::Bytes {
    let mut bytes = receiver.as_receiver().to_vec();
    put_member(sender, &mut bytes);
    bytes.put_u16(u16::MAX);
    bytes.put_u8(message);
    if message <= 5 {
        bytes.put_u8(0);
    }
    if (2..=5).contains(&message) {
        put_member(sender, &mut bytes);
    }
    bytes.put_u16(u16::try_from(updates.len()).unwrap_or(u16::MAX));
    for (member, incarnation, state) in updates {
        put_member(*member, &mut bytes);
        bytes.put_u16(*incarnation);
        bytes.put_u8(*state);
    }
    bytes.into()
}

/// A packet that is addressed to this node.
#[derive(Debug)]
pub(crate) struct Packet {
    header: Header<Member>,
    updates: Vec<foca::Member<Member>>,
}

impl Packet {
    pub(super) fn decode(mut bytes: &[u8]) -> Result<Self, CodecError> {
        use foca::Codec as _;
        let header = Codec.decode_header(&mut bytes)?;
        let mut updates = Vec::new();
        if !bytes.is_empty() {
            for _ in 0..bytes.try_get_u16()? {
                updates.push(Codec.decode_member(&mut bytes)?);
            }
        }
        if !bytes.is_empty() {
            return Err(CodecError::Unknown);
        }
        Ok(Self { header, updates })
    }

    pub(super) fn encode(&self) -> Result<Vec<u8>, CodecError> {
        use foca::Codec as _;
        let mut bytes = Vec::new();
        Codec.encode_header(&self.header, &mut bytes)?;
        if !self.updates.is_empty() {
            bytes.put_u16(u16::try_from(self.updates.len()).or(Err(CodecError::Full))?);
        }
        for update in &self.updates {
            Codec.encode_member(update, &mut bytes)?;
        }
        Ok(bytes)
    }

    /// Returns the claimed sender.
    pub(crate) fn sender(&self) -> Member {
        self.header.src
    }

    /// Returns the role of the packet in a probe.
    pub(crate) fn turn(&self) -> Turn {
        match self.header.message {
            Message::Ping(number) => Turn::Ping(number),
            Message::Ack(number) => Turn::Ack(number),
            Message::TurnUndead => Turn::Down,
            Message::Announce
            | Message::PingReq { .. }
            | Message::IndirectPing { .. }
            | Message::IndirectAck { .. }
            | Message::ForwardedAck { .. }
            | Message::Feed
            | Message::Gossip
            | Message::Broadcast => Turn::Other,
        }
    }

    /// Returns the third member of an indirect probe: its target or its origin.
    pub(crate) fn third(&self) -> Option<Member> {
        parts_of(&self.header.message).2
    }

    /// Keeps only the updates for which `is_believed` returns true. The first argument of `is_believed` is the member
    /// that the update is about. The second argument is true if the update declares that member down.
    pub(crate) fn retain(&mut self, mut is_believed: impl FnMut(Member, bool) -> bool) {
        self.updates
            .retain(|update| is_believed(*update.id(), update.state() == State::Down));
    }
}

/// Returns the probe number of an outgoing ping. Returns `None` for any other packet.
pub(crate) fn ping_number(packet: &[u8]) -> Option<u8> {
    let message = packet.get(RECEIVER_BYTES + MEMBER_BYTES + 2..)?;
    match message {
        [0, number, ..] => Some(*number),
        _ => None,
    }
}
