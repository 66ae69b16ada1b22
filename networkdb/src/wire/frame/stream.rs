//! Handshake and framing of a stream: the hellos, the proofs of the gossip key, and the sealed (encrypted) frames.

use bytes::Bytes;

use super::cipher::Cipher;
use super::{
    FRAME_BYTES_MAX, HELLO_BYTES, MODE_PLAIN, MODE_REFUSED, MODE_SEALED, PROTOCOL_VERSION,
    SealError, TAG_BYTES, check_version, cluster_tag,
};
use crate::id::NodeTag;
use crate::keyring::{KeyId, Keyring};

/// Purpose in the derivation of stream keys. The direction and the cluster name follow.
const PURPOSE: &[u8] = b"networkdb 2 stream";
/// Direction of the frames that the opening side sends.
const FROM_OPENER: u8 = 1;
/// Direction of the frames that the answering side sends.
const FROM_ANSWERER: u8 = 2;

/// First message that each side of a stream sends.
#[derive(Debug)]
pub struct Hello([u8; HELLO_BYTES]);

impl Hello {
    /// Creates a hello. `nonce` must be random. The opening side selects `key`, and the other side repeats it.
    fn new(cluster: &str, key: Option<KeyId>, called: NodeTag, nonce: [u8; 16]) -> Self {
        let mut bytes = [0; HELLO_BYTES];
        bytes[0] = PROTOCOL_VERSION;
        bytes[1] = if key.is_some() {
            MODE_SEALED
        } else {
            MODE_PLAIN
        };
        // The highest version that this node speaks.
        bytes[2] = PROTOCOL_VERSION;
        bytes[4..8].copy_from_slice(&key.map_or([0; 4], |key| key.0));
        bytes[8..16].copy_from_slice(&cluster_tag(cluster));
        bytes[16..24].copy_from_slice(&called.0.to_be_bytes());
        bytes[24..].copy_from_slice(&nonce);
        Self(bytes)
    }

    /// Creates the hello that opens a stream to the node with the tag `called`, or to any node if the tag is 0.
    #[must_use]
    pub fn opening(
        cluster: &str,
        keyring: Option<&Keyring>,
        called: NodeTag,
        nonce: [u8; 16],
    ) -> Self {
        let key = keyring.map(|ring| ring.primary().id());
        Self::new(cluster, key, called, nonce)
    }

    /// Creates the hello that refuses a stream and states the reason.
    #[must_use]
    pub(crate) fn refusing(why: SealError) -> Self {
        let mut bytes = [0; HELLO_BYTES];
        bytes[0] = PROTOCOL_VERSION;
        bytes[1] = MODE_REFUSED;
        bytes[2] = PROTOCOL_VERSION;
        bytes[24] = why.code();
        Self(bytes)
    }

    /// Wraps the received bytes of a hello.
    #[must_use]
    pub fn from_bytes(bytes: [u8; HELLO_BYTES]) -> Self {
        Self(bytes)
    }

    /// Returns the bytes to send.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Checks the version in the first byte of a received hello. Call this before reading the rest, because the hello
    /// of another version may have another length.
    pub(crate) fn check_version(first: u8) -> Result<(), SealError> {
        check_version(first)
    }

    pub(crate) fn key_id(&self) -> KeyId {
        KeyId(self.0[4..8].try_into().expect("4 bytes"))
    }

    pub(crate) fn is_of(&self, cluster: &str) -> bool {
        self.0[8..16] == cluster_tag(cluster)
    }

    pub(crate) fn called(&self) -> NodeTag {
        NodeTag(u64::from_be_bytes(
            self.0[16..24].try_into().expect("8 bytes"),
        ))
    }

    /// Checks a received hello against the local cluster name and keys.
    fn check(&self, cluster: &str, keyring: Option<&Keyring>) -> Result<(), SealError> {
        check_version(self.0[0])?;
        match (self.0[1], keyring) {
            (MODE_REFUSED, _) => return Err(SealError::from_peer(self.0[24])),
            (MODE_PLAIN, Some(_)) => return Err(SealError::Plain),
            (MODE_SEALED, None) => return Err(SealError::Sealed),
            (MODE_SEALED, Some(ring)) if ring.key(self.key_id()).is_none() => {
                return Err(SealError::Key);
            }
            (MODE_PLAIN, None) | (MODE_SEALED, Some(_)) => {}
            (_, _) => return Err(SealError::NotOurs),
        }
        if !self.is_of(cluster) {
            return Err(SealError::Cluster);
        }
        Ok(())
    }

    /// Answers an opening hello as the node with the tag `me`. Returns the answer and the seals for sending and
    /// receiving.
    pub fn answer(
        opening: &Self,
        me: NodeTag,
        cluster: &str,
        keyring: Option<&Keyring>,
        nonce: [u8; 16],
    ) -> Result<(Self, StreamSeal, StreamSeal), SealError> {
        // Report a wrong receiver before a key mismatch. Otherwise the caller would conclude that the called node has
        // other keys, although a different node has answered.
        let checked = opening.check(cluster, keyring);
        let is_readable = !matches!(checked, Err(SealError::Version(_) | SealError::NotOurs));
        if is_readable && ![NodeTag(0), me].contains(&opening.called()) {
            return Err(SealError::Receiver);
        }
        checked?;
        let answer = Self::new(cluster, keyring.map(|_| opening.key_id()), me, nonce);
        let (from_opener, from_answerer) = stream_seals(opening, &answer, cluster, keyring)?;
        Ok((answer, from_answerer, from_opener))
    }

    /// Checks the answer to this opening hello. Returns the seals for sending and receiving.
    pub fn accept_answer(
        &self,
        answer: &Self,
        cluster: &str,
        keyring: Option<&Keyring>,
    ) -> Result<(StreamSeal, StreamSeal), SealError> {
        answer.check(cluster, keyring)?;
        stream_seals(self, answer, cluster, keyring)
    }
}

fn stream_seals(
    opening: &Hello,
    answer: &Hello,
    cluster: &str,
    keyring: Option<&Keyring>,
) -> Result<(StreamSeal, StreamSeal), SealError> {
    let Some(keyring) = keyring else {
        return Ok((StreamSeal::default(), StreamSeal::default()));
    };
    let key = keyring.key(opening.key_id()).ok_or(SealError::Key)?;
    let salt = [opening.0, answer.0].concat();
    let seal = |direction| {
        let purpose = [PURPOSE, &[direction], cluster.as_bytes()].concat();
        StreamSeal {
            cipher: Some(Cipher::new(key, &salt, &purpose)),
            key: Some(key.id()),
            counter: 0,
        }
    };
    Ok((seal(FROM_OPENER), seal(FROM_ANSWERER)))
}

/// Seals or opens the frames of one direction of a stream.
///
/// The first message in each direction is the proof that the sender has the gossip key: an empty sealed message without
/// a length. Without gossip keys, no proof is sent.
#[derive(Default)]
pub struct StreamSeal {
    cipher: Option<Cipher>,
    /// The gossip key that the cipher is derived from.
    key: Option<KeyId>,
    /// Number of messages so far, the proof included.
    counter: u64,
}

impl std::fmt::Debug for StreamSeal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StreamSeal")
            .field("sealed", &self.cipher.is_some())
            .field("counter", &self.counter)
            .finish()
    }
}

impl StreamSeal {
    /// Returns the id of the gossip key that this stream uses.
    #[must_use]
    pub(crate) fn key(&self) -> Option<KeyId> {
        self.key
    }

    /// Returns the proof of the gossip key. The result is empty if the proof was already returned, or if this node has
    /// no gossip keys. [`Self::seal`] puts a proof that was not sent yet before the first frame.
    pub fn prove(&mut self) -> Vec<u8> {
        let mut proof = Vec::new();
        if let Some(cipher) = &self.cipher
            && self.counter == 0
        {
            cipher.encrypt(0, &[], &[], &mut proof);
            self.counter = 1;
        }
        proof
    }

    /// Returns the size of the proof in bytes.
    #[must_use]
    pub fn proof_bytes(&self) -> usize {
        if self.cipher.is_some() { TAG_BYTES } else { 0 }
    }

    /// Checks the proof of the other node. This has to be done before the first frame is opened.
    pub fn check_proof(&mut self, proof: &[u8]) -> Result<(), SealError> {
        if let Some(cipher) = &self.cipher {
            cipher.decrypt(0, &[], proof.to_vec())?;
            self.counter = 1;
        }
        Ok(())
    }

    /// Returns the next frame: the length, then the payload, encrypted if there are gossip keys.
    pub fn seal(&mut self, payload: &[u8]) -> Bytes {
        assert!(
            payload.len() <= FRAME_BYTES_MAX,
            "local frames are within the limit"
        );
        let mut frame = self.prove();
        let bytes = payload.len() + self.proof_bytes();
        frame.reserve_exact(4 + bytes);
        let length = u32::try_from(bytes).expect("a frame is below 4 GiB");
        frame.extend_from_slice(&length.to_be_bytes());
        match &self.cipher {
            None => frame.extend_from_slice(payload),
            Some(cipher) => cipher.encrypt(self.counter, &[], payload, &mut frame),
        }
        self.counter += 1;
        frame.into()
    }

    /// Returns the number of bytes after a frame's length field. Fails if the frame is too large.
    pub fn body_bytes(&self, length: [u8; 4]) -> Result<usize, SealError> {
        let bytes = usize::try_from(u32::from_be_bytes(length)).map_err(|_| SealError::NotOurs)?;
        if bytes > FRAME_BYTES_MAX + TAG_BYTES {
            return Err(SealError::NotOurs);
        }
        Ok(bytes)
    }

    /// Opens the body of the next frame.
    pub fn open(&mut self, body: Vec<u8>) -> Result<Bytes, SealError> {
        let Some(cipher) = &self.cipher else {
            return Ok(body.into());
        };
        let payload = cipher.decrypt(self.counter, &[], body)?;
        self.counter += 1;
        Ok(payload)
    }
}
