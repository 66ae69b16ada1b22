//! Format of datagrams and streams: protocol version, cluster, key and *seal* (encryption and replay protection).
//!
//! A node's *tag* is the first 8 bytes of the hash of its public key.
//!
//! A datagram without gossip keys is `version | 0x00 | cluster tag 8 | checksum 8 | payload`. A datagram with gossip
//! keys is `version | mode | key id 4 | boot id 16 | counter 8 | AES-256-GCM-SIV(payload)`. Numbers after names are
//! sizes in bytes. The modes are 0x01 for a payload of the engine, 0x02 for a challenge, 0x03 for a response, and 0x04
//! for a payload whose sender does not know the tag of the receiver.
//!
//! A boot id identifies one run of a node. It consists of the node's tag (8 bytes) and 8 random bytes. The sender
//! encrypts with HKDF(gossip key, boot id, cluster name). The counter is the nonce, and is not reused under one boot id.
//! The header and the receiver are authenticated. The receiver rejects replays with a window of counters for each boot
//! id. [`DatagramSeal`] describes how a receiver learns to trust a boot id.
//!
//! A stream starts with a hello of 40 bytes from each side: `version | mode | highest version | 0 | key id 4 | cluster
//! tag 8 | tag of the called node 8 | nonce 16`. The tag is 0 if it is not known. An answer contains the tag of the
//! node that answers. Each direction has its own key, HKDF(gossip key, both hellos, cluster name), so a recorded stream
//! cannot be replayed. Each side proves that it has the gossip key by sending an empty sealed message (16 bytes). The
//! answering side sends this proof with its hello. The opening side sends its proof before its first frame. Frames are
//! `length 4 | payload`, encrypted if there are gossip keys, with a counter as the nonce.
//!
//! A node refuses a hello by answering with mode 0xff and the reason in the nonce field. The reason is not
//! authenticated and only used in log lines and error texts. A hello of another version may have another length, so
//! both sides check the first byte of a hello before they wait for the rest.

use crate::record::Digest;

mod challenge;
mod cipher;
mod datagram;
mod stream;
#[cfg(test)]
mod tests;
mod window;

pub use datagram::{DatagramSeal, Opened};
pub use stream::{Hello, StreamSeal};

/// Protocol version, the first byte of every datagram and stream.
pub const PROTOCOL_VERSION: u8 = 2;
/// Highest first byte that is read as a protocol version. Higher bytes come from other programs, such as HTTP clients.
const VERSION_MAX: u8 = 15;
/// Maximum number of bytes that header and seal add to a datagram.
pub const DATAGRAM_OVERHEAD: usize = 2 + 4 + 16 + 8 + 16;
/// Size of a hello in bytes.
pub const HELLO_BYTES: usize = 4 + 4 + 8 + 8 + 16;
/// Maximum size of a frame's payload in bytes: a value of 1 MiB with its names, or a batch of small values.
pub const FRAME_BYTES_MAX: usize = 2 << 20;
/// Number of bytes that encryption adds to a frame.
pub const TAG_BYTES: usize = 16;

const MODE_PLAIN: u8 = 0;
const MODE_SEALED: u8 = 1;
const MODE_CHALLENGE: u8 = 2;
const MODE_RESPONSE: u8 = 3;
const MODE_SEALED_FOR_ANY: u8 = 4;
const MODE_REFUSED: u8 = 0xff;

/// Refused datagram or stream. Nothing has changed.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum SealError {
    /// The message is too short or does not belong to this protocol.
    #[error("not a message of this protocol")]
    NotOurs,
    /// The protocol version differs.
    #[error("protocol version {0}, this node speaks {PROTOCOL_VERSION}")]
    Version(u8),
    /// The cluster name differs.
    #[error("the other node belongs to another cluster")]
    Cluster,
    /// The message is not encrypted, but this node has gossip keys.
    #[error("the other node has no gossip keys, but this one does")]
    Plain,
    /// The message is encrypted, but this node has no gossip keys.
    #[error("the other node has gossip keys and this one has none")]
    Sealed,
    /// The message is encrypted with a key that is not in the keyring.
    #[error("the other node uses a gossip key that this one does not have")]
    Key,
    /// The message was damaged or forged, or comes from another cluster.
    #[error("message is damaged or forged")]
    Broken,
    /// The message was received before, or is too old.
    #[error("message was replayed")]
    Replayed,
    /// The stream was opened to a node that is no longer at this address.
    #[error("the called node is not at this address")]
    Receiver,
}

impl SealError {
    /// Returns the code of the reason in a refusing hello.
    fn code(self) -> u8 {
        match self {
            Self::NotOurs => 0,
            Self::Version(_) => 1,
            Self::Cluster => 2,
            Self::Plain => 3,
            Self::Sealed => 4,
            Self::Key => 5,
            Self::Broken => 6,
            Self::Replayed => 7,
            Self::Receiver => 8,
        }
    }

    /// Decodes the reason with which another node has refused this node. `Plain` and `Sealed` are swapped, because each
    /// node describes the mismatch from its own side. The code for a version mismatch needs no case, because the caller
    /// has already detected that mismatch from the first byte of the hello.
    fn from_peer(code: u8) -> Self {
        match code {
            2 => Self::Cluster,
            3 => Self::Sealed,
            4 => Self::Plain,
            5 => Self::Key,
            6 => Self::Broken,
            8 => Self::Receiver,
            _ => Self::NotOurs,
        }
    }
}

/// Checks the first byte of a message.
fn check_version(first: u8) -> Result<(), SealError> {
    if first == PROTOCOL_VERSION {
        Ok(())
    } else if (1..=VERSION_MAX).contains(&first) {
        Err(SealError::Version(first))
    } else {
        Err(SealError::NotOurs)
    }
}

fn cluster_tag(cluster: &str) -> [u8; 8] {
    let digest = Digest::of(&[b"cluster", cluster.as_bytes()]).0;
    digest.to_be_bytes()[..8].try_into().expect("8 of 16 bytes")
}
