//! Sealing of datagrams: encryption, replay protection, and the challenges by which a sender becomes trusted.
//!
//! A *boot id* identifies one run of one node. A *tag* is a short hash of a node's public key.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::challenge::Challenges;
use super::cipher::Cipher;
use super::window::ReplayWindow;
use super::{
    DATAGRAM_OVERHEAD, MODE_CHALLENGE, MODE_PLAIN, MODE_RESPONSE, MODE_SEALED, MODE_SEALED_FOR_ANY,
    PROTOCOL_VERSION, SealError, check_version, cluster_tag,
};
use crate::id::NodeTag;
use crate::keyring::{KeyId, Keyring};
use crate::record::short_hash;

/// Returns the checksum of a plain payload. An extra checksum is needed because UDP's own checksum misses one damaged
/// datagram in 65,536.
fn checksum(payload: &[u8]) -> [u8; 8] {
    short_hash(payload).to_be_bytes()
}

/// Size of a challenge's nonce in bytes. With this size, a challenge or a response is never longer than the datagram
/// that triggers it, so neither can amplify traffic.
pub(crate) const CHALLENGE_NONCE_BYTES: usize = 8;
/// Size of the header of an encrypted datagram in bytes.
const HEADER_BYTES: usize = 2 + 4 + 16 + 8;
/// Size of the header and the receiver in bytes.
const CONTEXT_BYTES: usize = HEADER_BYTES + 16 + CHALLENGE_NONCE_BYTES;
/// Maximum number of trusted boot ids. The boot id that was silent for longest is dropped first.
pub(super) const SENDERS_MAX: usize = 4_096;
/// Time without a datagram after which a boot id is no longer trusted, and has to answer a new challenge. So an
/// attacker who holds back a sender's datagrams cannot deliver them after more than this time.
pub(super) const SENDER_IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Freshness limit for the first datagrams of a sender. A datagram that is at most this old is always accepted. A
/// datagram that is more than twice this old is never accepted.
pub(super) const FRESH: Duration = Duration::from_millis(500);
/// Purpose in the derivation of datagram keys. The cluster name follows.
const PURPOSE: &[u8] = b"networkdb 2 datagram";

/// Identifies one run of a node: the tag of the node, followed by random bytes.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct BootId(pub(super) [u8; 16]);

impl BootId {
    fn new(node: NodeTag, random: [u8; 8]) -> Self {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&node.0.to_be_bytes());
        bytes[8..].copy_from_slice(&random);
        Self(bytes)
    }

    /// Returns the tag of the node.
    fn node(&self) -> NodeTag {
        NodeTag(u64::from_be_bytes(self.0[..8].try_into().expect("8 bytes")))
    }

    /// Returns the range of all boot ids of the same node, which share the tag.
    fn runs_of_node(&self) -> RangeInclusive<Self> {
        let mut first = *self;
        let mut last = *self;
        first.0[8..].fill(0);
        last.0[8..].fill(u8::MAX);
        first..=last
    }
}

/// State of a trusted boot id.
struct Sender {
    /// Cipher derived from the gossip key that the sender used last. `None` if that key was removed.
    cipher: Option<(KeyId, Cipher)>,
    window: ReplayWindow,
    last_heard: Instant,
}

/// Remembers roughly when this node sent which counter, so that it can tell a challenger which datagrams are recent.
///
/// Time is divided into intervals of [`FRESH`]. The struct holds the start time and the first counter of the last two
/// intervals in which this node has sent datagrams.
#[derive(Clone, Copy, Debug, Default)]
struct RecentCounters {
    before: Option<(Instant, u64)>,
    last: Option<(Instant, u64)>,
}

impl RecentCounters {
    fn record(&mut self, counter: u64, now: Instant) {
        let is_new = |(at, _)| now.saturating_duration_since(at) >= FRESH;
        if self.last.is_none_or(is_new) {
            self.before = self.last;
            self.last = Some((now, counter));
        }
    }

    /// Returns a counter that separates recent datagrams from old ones. Datagrams that were sent within the last
    /// [`FRESH`] have at least this counter. Datagrams that are more than twice as old have lower counters.
    fn floor(&self, counter: u64, now: Instant) -> u64 {
        let spans = [self.before, self.last].into_iter().flatten();
        let mut fresh = spans.filter(|(at, _)| now.saturating_duration_since(*at) <= FRESH * 2);
        fresh.next().map_or(counter, |(_, first)| first)
    }
}

/// Result of opening a datagram.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Opened {
    /// Payloads for the engine, in the order in which they were sent. There is normally one payload, or none. The
    /// response to a challenge releases all payloads that were held for its sender.
    pub payloads: Vec<Bytes>,
    /// Datagram to send back to the source address unchanged.
    pub reply: Option<Bytes>,
}

/// Header of an encrypted datagram.
#[derive(Clone, Copy)]
struct Header {
    mode: u8,
    key: KeyId,
    boot: BootId,
    counter: u64,
}

impl Header {
    /// Splits a datagram into header and encrypted payload.
    fn parse(datagram: &[u8]) -> Result<(Self, &[u8]), SealError> {
        let (header, body) = datagram
            .split_first_chunk::<HEADER_BYTES>()
            .ok_or(SealError::NotOurs)?;
        let header = Self {
            mode: header[1],
            key: KeyId(header[2..6].try_into().expect("4 bytes")),
            boot: BootId(header[6..22].try_into().expect("16 bytes")),
            counter: u64::from_be_bytes(header[22..].try_into().expect("8 bytes")),
        };
        Ok((header, body))
    }

    fn to_bytes(self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[0] = PROTOCOL_VERSION;
        bytes[1] = self.mode;
        bytes[2..6].copy_from_slice(&self.key.0);
        bytes[6..22].copy_from_slice(&self.boot.0);
        bytes[22..].copy_from_slice(&self.counter.to_be_bytes());
        bytes
    }
}

/// Receiver of a datagram. These fields are covered by the authentication tag, but are not sent.
#[derive(Clone, Copy)]
struct Receiver {
    /// Boot id of the receiver in a challenge or a response. Other datagrams have the receiver's tag, followed by
    /// zeros.
    boot: BootId,
    /// Nonce of the challenge that the datagram answers, otherwise zeros.
    nonce: [u8; CHALLENGE_NONCE_BYTES],
}

impl Receiver {
    fn node(node: NodeTag) -> Self {
        Self::run(BootId::new(node, [0; 8]))
    }

    fn run(boot: BootId) -> Self {
        let nonce = [0; CHALLENGE_NONCE_BYTES];
        Self { boot, nonce }
    }

    /// Returns all that a datagram with this header and receiver authenticates in addition to its payload.
    fn context(&self, header: Header) -> [u8; CONTEXT_BYTES] {
        let mut context = [0; CONTEXT_BYTES];
        let (start, receiver) = context.split_at_mut(HEADER_BYTES);
        start.copy_from_slice(&header.to_bytes());
        receiver[..16].copy_from_slice(&self.boot.0);
        receiver[16..].copy_from_slice(&self.nonce);
        context
    }
}

/// Seals and opens the datagrams of one node.
///
/// A valid datagram proves that its sender had a gossip key, but not that it was sent recently. It may be a recording
/// of an earlier run, or of the time before this node started. A boot id is therefore trusted only after it has
/// answered a *challenge*:
///
/// 1. A valid datagram of an unknown boot id is held. A challenge with a random nonce is sent to its source address.
/// 2. The owner of the boot id answers every challenge. The response is bound to the nonce and to both boot ids, and
///    has the lowest counter of the datagrams that the owner sent within about a second.
/// 3. The receiver trusts the boot id from that counter on. Held datagrams are delivered unless their counter is below
///    that counter.
///
/// There are no timers: after a lost challenge, the next datagram triggers another one. Challenges and responses are
/// never longer than the datagram that triggered them, and a response triggers nothing, so they cannot amplify traffic.
/// A trusted boot id is dropped, and must answer a new challenge, when another boot id of the same node has answered,
/// when the boot id was silent for too long, or when too many boot ids are trusted.
pub struct DatagramSeal {
    cluster_tag: [u8; 8],
    /// Purpose of the derived keys: [`PURPOSE`] and the cluster name.
    purpose: Vec<u8>,
    keyring: Option<Keyring>,
    boot: BootId,
    cipher: Option<(KeyId, Cipher)>,
    counter: u64,
    recent: RecentCounters,
    senders: BTreeMap<BootId, Sender>,
    challenges: Challenges,
}

impl std::fmt::Debug for DatagramSeal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DatagramSeal")
            .field("node", &self.boot.node())
            .field("keyring", &self.keyring)
            .field("trusted", &self.senders.len())
            .field("held", &self.held())
            .finish_non_exhaustive()
    }
}

impl DatagramSeal {
    /// Returns the key that a sealed datagram names.
    #[cfg(feature = "node")]
    pub(crate) fn key_of(datagram: &[u8]) -> Option<KeyId> {
        Some(Header::parse(datagram).ok()?.0.key)
    }

    /// Creates the seal of a node that starts now. `random` must differ for each start.
    #[must_use]
    pub fn new(cluster: &str, node: NodeTag, keyring: Option<Keyring>, random: [u8; 8]) -> Self {
        let mut seal = Self {
            cluster_tag: cluster_tag(cluster),
            purpose: [PURPOSE, cluster.as_bytes()].concat(),
            keyring,
            boot: BootId::new(node, random),
            cipher: None,
            counter: 0,
            recent: RecentCounters::default(),
            senders: BTreeMap::new(),
            challenges: Challenges::default(),
        };
        seal.derive_cipher();
        seal
    }

    /// Continues under a new boot id. `random` must differ from that of earlier boot ids.
    ///
    /// This is needed after a machine was reset to an earlier state: the machine then repeats counters, so other nodes
    /// refuse its datagrams as replays. The other nodes challenge the new boot id when they receive its first datagram.
    /// Trusted boot ids of other nodes stay trusted.
    pub fn renew(&mut self, random: [u8; 8]) {
        self.boot = BootId::new(self.boot.node(), random);
        self.counter = 0;
        self.recent = RecentCounters::default();
        self.derive_cipher();
    }

    /// Replaces the keyring. The new primary key encrypts, and only keys of the new keyring decrypt.
    ///
    /// To change the key of a cluster without loss, complete each of these steps on all nodes before the next one: add
    /// the new key after the primary, make it the primary, remove the old key. Boot ids stay trusted, because their
    /// counters continue.
    pub fn set_keyring(&mut self, keyring: Keyring) {
        for sender in self.senders.values_mut() {
            sender
                .cipher
                .take_if(|(key, _)| keyring.key(*key).is_none());
        }
        self.keyring = Some(keyring);
        self.derive_cipher();
    }

    fn derive_cipher(&mut self) {
        self.cipher = self.keyring.as_ref().map(|keyring| {
            let key = keyring.primary();
            (key.id(), Cipher::new(key, &self.boot.0, &self.purpose))
        });
    }

    /// Returns the number of datagrams dropped because their sender did not answer a challenge in time, or because they
    /// were too old.
    #[must_use]
    pub(crate) fn unverified(&self) -> u64 {
        self.challenges.dropped()
    }

    /// Returns the number of unanswered challenges and the size of the held datagrams in bytes.
    #[must_use]
    pub(crate) fn held(&self) -> (usize, usize) {
        self.challenges.held()
    }

    /// Adds header and seal to a payload. Only the node with the tag `to` accepts the datagram. If the tag is 0, any
    /// node accepts it.
    pub fn seal(&mut self, payload: &[u8], to: NodeTag, now: Instant) -> Bytes {
        let Some((key, cipher)) = &self.cipher else {
            let header = [PROTOCOL_VERSION, MODE_PLAIN];
            let checksum = checksum(payload);
            return [&header[..], &self.cluster_tag, &checksum, payload]
                .concat()
                .into();
        };
        let mode = match to {
            NodeTag(0) => MODE_SEALED_FOR_ANY,
            _ => MODE_SEALED,
        };
        let header = Header {
            mode,
            key: *key,
            boot: self.boot,
            counter: self.counter,
        };
        let datagram = encrypt(cipher, header, Receiver::node(to), payload);
        self.recent.record(self.counter, now);
        self.counter += 1;
        datagram
    }

    /// Checks header and seal. Returns payloads for the engine and a reply for the sender.
    ///
    /// An error changes nothing. `nonce` must return random bytes; it is called only for a new challenge.
    pub fn open(
        &mut self,
        datagram: &[u8],
        from: SocketAddr,
        now: Instant,
        nonce: impl FnOnce() -> [u8; CHALLENGE_NONCE_BYTES],
    ) -> Result<Opened, SealError> {
        let [version, mode, rest @ ..] = datagram else {
            return Err(SealError::NotOurs);
        };
        check_version(*version)?;
        match (*mode, &self.keyring) {
            (MODE_PLAIN, None) => self.open_plain(rest),
            (MODE_PLAIN, Some(_)) => Err(SealError::Plain),
            (MODE_SEALED..=MODE_SEALED_FOR_ANY, None) => Err(SealError::Sealed),
            (MODE_SEALED..=MODE_SEALED_FOR_ANY, Some(_)) => {
                let (header, body) = Header::parse(datagram)?;
                self.open_sealed(header, body, (from, now), nonce)
            }
            _ => Err(SealError::NotOurs),
        }
    }

    fn open_plain(&self, rest: &[u8]) -> Result<Opened, SealError> {
        let (tag, rest) = rest.split_first_chunk().ok_or(SealError::NotOurs)?;
        if *tag != self.cluster_tag {
            return Err(SealError::Cluster);
        }
        let (sum, payload) = rest.split_first_chunk().ok_or(SealError::NotOurs)?;
        if *sum != checksum(payload) {
            return Err(SealError::Broken);
        }
        Ok(Opened {
            payloads: vec![Bytes::copy_from_slice(payload)],
            reply: None,
        })
    }

    fn open_sealed(
        &mut self,
        header: Header,
        body: &[u8],
        (from, now): (SocketAddr, Instant),
        nonce: impl FnOnce() -> [u8; CHALLENGE_NONCE_BYTES],
    ) -> Result<Opened, SealError> {
        if header.boot == self.boot || header.counter == u64::MAX {
            return Err(SealError::Replayed);
        }
        let receiver = match header.mode {
            MODE_CHALLENGE => return self.answer_challenge(header, body, now),
            MODE_RESPONSE => return self.accept_response(header, body, now),
            MODE_SEALED => Receiver::node(self.boot.node()),
            _ => Receiver::node(NodeTag(0)),
        };
        let payload = self.decrypt(header, receiver, body)?;
        if let Some(sender) = self.sender(&header.boot, now) {
            if !sender.window.accept(header.counter) {
                return Err(SealError::Replayed);
            }
            sender.last_heard = now;
            return Ok(Opened {
                payloads: vec![payload],
                reply: None,
            });
        }
        self.challenges.start(header.boot, now, nonce);
        if !self.challenges.hold(&header.boot, header.counter, payload) {
            return Err(SealError::Replayed);
        }
        // Challenge only a datagram that is at least as long as the challenge, so that an attacker cannot amplify
        // traffic.
        let is_long = HEADER_BYTES + body.len() >= DATAGRAM_OVERHEAD + CHALLENGE_NONCE_BYTES;
        let reply = if is_long {
            self.challenge(header, from, now)
        } else {
            None
        };
        Ok(Opened {
            payloads: Vec::new(),
            reply,
        })
    }

    /// Returns the challenge for an unknown boot id, if one is due.
    fn challenge(&mut self, header: Header, to: SocketAddr, now: Instant) -> Option<Bytes> {
        let nonce = self.challenges.nonce_to_send(&header.boot, to, now)?;
        // Encrypt the challenge with the gossip key that the sender has used, because the sender may lack our primary
        // key.
        self.seal_reply(
            MODE_CHALLENGE,
            header.key,
            Receiver::run(header.boot),
            &nonce,
        )
    }

    /// Answers a challenge, even if the challenger is not trusted. That is safe, because answering does not make this
    /// node trust the challenger, and the response reveals only that this run is alive.
    fn answer_challenge(
        &mut self,
        header: Header,
        body: &[u8],
        now: Instant,
    ) -> Result<Opened, SealError> {
        let nonce = self.decrypt(header, Receiver::run(self.boot), body)?;
        let nonce = nonce[..].try_into().map_err(|_| SealError::NotOurs)?;
        if let Some(sender) = self.sender(&header.boot, now)
            && !sender.window.accept(header.counter)
        {
            return Err(SealError::Replayed);
        }
        let floor = self.recent.floor(self.counter, now).to_be_bytes();
        let receiver = Receiver {
            boot: header.boot,
            nonce,
        };
        Ok(Opened {
            payloads: Vec::new(),
            reply: self.seal_reply(MODE_RESPONSE, header.key, receiver, &floor),
        })
    }

    /// Handles the response to a challenge of this node: the boot id becomes trusted.
    fn accept_response(
        &mut self,
        header: Header,
        body: &[u8],
        now: Instant,
    ) -> Result<Opened, SealError> {
        let expected = self.challenges.expected_nonce(&header.boot, now);
        let receiver = Receiver {
            boot: self.boot,
            nonce: expected.ok_or(SealError::Replayed)?,
        };
        let floor = self.decrypt(header, receiver, body)?;
        let floor: [u8; 8] = floor[..].try_into().map_err(|_| SealError::NotOurs)?;
        let mut window = ReplayWindow::starting_at(u64::from_be_bytes(floor).min(header.counter));
        let mut payloads = Vec::new();
        for (counter, payload) in self.challenges.finish(&header.boot) {
            if window.accept(counter) {
                payloads.push(payload);
            } else {
                self.challenges.count_dropped();
            }
        }
        window.accept(header.counter);
        self.trust(header.boot, window, now);
        Ok(Opened {
            payloads,
            reply: None,
        })
    }

    /// Adds a trusted boot id. It replaces other boot ids of the same node.
    fn trust(&mut self, boot: BootId, window: ReplayWindow, now: Instant) {
        // Otherwise the late response of an ended run would replace this run, which would then get a new replay window.
        self.challenges.cancel(boot.runs_of_node());
        let earlier = self.senders.range(boot.runs_of_node());
        let earlier: Vec<BootId> = earlier.map(|(boot, _)| *boot).collect();
        for boot in earlier {
            self.senders.remove(&boot);
        }
        if self.senders.len() >= SENDERS_MAX {
            let silent = self
                .senders
                .iter()
                .min_by_key(|(_, sender)| sender.last_heard);
            if let Some(silent) = silent.map(|(boot, _)| *boot) {
                self.senders.remove(&silent);
            }
        }
        let sender = Sender {
            cipher: None,
            window,
            last_heard: now,
        };
        self.senders.insert(boot, sender);
    }

    /// Returns the state of a trusted boot id. If the idle timeout has expired, drops the boot id and returns `None`.
    fn sender(&mut self, boot: &BootId, now: Instant) -> Option<&mut Sender> {
        let last_heard = self.senders.get(boot)?.last_heard;
        if now.saturating_duration_since(last_heard) > SENDER_IDLE_TIMEOUT {
            self.senders.remove(boot);
        }
        self.senders.get_mut(boot)
    }

    /// Seals a challenge or a response. Returns `None` if the key has been removed.
    fn seal_reply(
        &mut self,
        mode: u8,
        key: KeyId,
        to: Receiver,
        payload: &[u8; CHALLENGE_NONCE_BYTES],
    ) -> Option<Bytes> {
        let gossip_key = self.keyring.as_ref()?.key(key)?;
        let cipher = Cipher::new(gossip_key, &self.boot.0, &self.purpose);
        let header = Header {
            mode,
            key,
            boot: self.boot,
            counter: self.counter,
        };
        self.counter += 1;
        Some(encrypt(&cipher, header, to, payload))
    }

    fn decrypt(&mut self, header: Header, to: Receiver, body: &[u8]) -> Result<Bytes, SealError> {
        let keyring = self.keyring.as_ref().ok_or(SealError::Sealed)?;
        let key = keyring.key(header.key).ok_or(SealError::Key)?;
        let context = to.context(header);
        let sender = self.senders.get_mut(&header.boot);
        if let Some(Sender { cipher, .. }) = &sender
            && let Some((id, cipher)) = cipher
            && *id == header.key
        {
            return cipher.decrypt(header.counter, &context, body.to_vec());
        }
        let cipher = Cipher::new(key, &header.boot.0, &self.purpose);
        let payload = cipher.decrypt(header.counter, &context, body.to_vec())?;
        if let Some(sender) = sender {
            sender.cipher = Some((header.key, cipher));
        }
        Ok(payload)
    }
}

fn encrypt(cipher: &Cipher, header: Header, to: Receiver, payload: &[u8]) -> Bytes {
    let mut datagram = Vec::with_capacity(DATAGRAM_OVERHEAD + payload.len());
    datagram.extend_from_slice(&header.to_bytes());
    let context = to.context(header);
    cipher.encrypt(header.counter, &context, payload, &mut datagram);
    datagram.into()
}
