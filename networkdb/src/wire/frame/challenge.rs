//! Unanswered challenges, and the datagrams held until their sender answers.
//!
//! A node challenges the sender of each unknown *boot id* (one run of one node) to prove that its datagrams are not
//! replayed; see `datagram.rs`.
//!
//! The number of challenges, the datagrams held for each and their total size are bounded. Dropped datagrams are
//! counted.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::datagram::{BootId, CHALLENGE_NONCE_BYTES};

/// Time in which a challenge can be answered. The time is long, because on an overloaded host the challenge and the
/// response wait for seconds in socket queues. With a short time, such a node would refuse every response and never
/// trust a new member. The members would keep retrying, and their retries would keep the node overloaded.
pub(super) const CHALLENGE_LIFETIME: Duration = Duration::from_secs(10);
/// Minimum interval between two challenges sent to the same address for one boot id.
pub(super) const CHALLENGE_PERIOD: Duration = Duration::from_millis(100);
/// Maximum number of unanswered challenges. The oldest is dropped first.
pub(super) const CHALLENGES_MAX: usize = 1_024;
/// Maximum number of datagrams held for one boot id. The lowest counter is dropped first, because replayed datagrams
/// have low counters.
pub(super) const HELD_DATAGRAMS_MAX: usize = 32;
/// Maximum size of all held datagrams in bytes. Further datagrams are dropped.
pub(super) const HELD_BYTES_MAX: usize = 4 << 20;

type Nonce = [u8; CHALLENGE_NONCE_BYTES];

struct Challenge {
    nonce: Nonce,
    since: Instant,
    /// Destination and time of the last transmission.
    last_sent: Option<(SocketAddr, Instant)>,
    /// Held datagrams, sorted by counter.
    held: Vec<(u64, Bytes)>,
}

impl Challenge {
    fn is_expired(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.since) > CHALLENGE_LIFETIME
    }

    fn bytes(&self) -> usize {
        self.held.iter().map(|(_, payload)| payload.len()).sum()
    }
}

/// Unanswered challenges by boot id.
#[derive(Default)]
pub(super) struct Challenges {
    challenges: BTreeMap<BootId, Challenge>,
    held_bytes: usize,
    dropped: u64,
}

impl Challenges {
    /// Creates a challenge for a boot id unless a current one exists.
    pub(super) fn start(&mut self, boot: BootId, now: Instant, nonce: impl FnOnce() -> Nonce) {
        let current = self.challenges.get(&boot);
        if current.is_some_and(|challenge| !challenge.is_expired(now)) {
            return;
        }
        self.make_room(now);
        let challenge = Challenge {
            nonce: nonce(),
            since: now,
            last_sent: None,
            held: Vec::new(),
        };
        self.challenges.insert(boot, challenge);
    }

    /// Holds a datagram until its sender answers. Returns false if the same datagram is already held.
    pub(super) fn hold(&mut self, boot: &BootId, counter: u64, payload: Bytes) -> bool {
        let Some(challenge) = self.challenges.get_mut(boot) else {
            return false;
        };
        let at = challenge
            .held
            .binary_search_by_key(&counter, |(held, _)| *held);
        let Err(at) = at else {
            return false;
        };
        if self.held_bytes + payload.len() > HELD_BYTES_MAX {
            self.dropped += 1;
            return true;
        }
        self.held_bytes += payload.len();
        challenge.held.insert(at, (counter, payload));
        if challenge.held.len() > HELD_DATAGRAMS_MAX {
            let (_, lowest) = challenge.held.remove(0);
            self.held_bytes -= lowest.len();
            self.dropped += 1;
        }
        true
    }

    /// Returns the nonce if the challenge should be sent to this address now.
    ///
    /// [`CHALLENGE_PERIOD`] delays only a further challenge to the same address. Otherwise an attacker could replay a
    /// recorded datagram from its own address in every period. All challenges would then go to the attacker, and none
    /// to the real sender.
    pub(super) fn nonce_to_send(
        &mut self,
        boot: &BootId,
        to: SocketAddr,
        now: Instant,
    ) -> Option<Nonce> {
        let challenge = self.challenges.get_mut(boot)?;
        if let Some((last, at)) = challenge.last_sent
            && last == to
            && now.saturating_duration_since(at) < CHALLENGE_PERIOD
        {
            return None;
        }
        challenge.last_sent = Some((to, now));
        Some(challenge.nonce)
    }

    /// Returns the nonce that the response must contain, or `None` if the challenge has expired.
    pub(super) fn expected_nonce(&self, boot: &BootId, now: Instant) -> Option<Nonce> {
        let challenge = self.challenges.get(boot)?;
        (!challenge.is_expired(now)).then_some(challenge.nonce)
    }

    /// Removes a challenge and returns the held datagrams, sorted by counter.
    pub(super) fn finish(&mut self, boot: &BootId) -> Vec<(u64, Bytes)> {
        let Some(challenge) = self.challenges.remove(boot) else {
            return Vec::new();
        };
        self.held_bytes -= challenge.bytes();
        challenge.held
    }

    /// Drops the challenges of some boot ids, with their datagrams.
    pub(super) fn cancel(&mut self, boots: RangeInclusive<BootId>) {
        let boots = Vec::from_iter(self.challenges.range(boots).map(|(boot, _)| *boot));
        for boot in boots {
            self.dropped += self.finish(&boot).len() as u64;
        }
    }

    /// Counts a held datagram that was dropped because it was too old.
    pub(super) fn count_dropped(&mut self) {
        self.dropped += 1;
    }

    /// Returns the number of dropped datagrams.
    pub(super) fn dropped(&self) -> u64 {
        self.dropped
    }

    /// Returns the number of unanswered challenges and the size of the held datagrams in bytes.
    pub(super) fn held(&self) -> (usize, usize) {
        (self.challenges.len(), self.held_bytes)
    }

    /// Drops expired challenges, or the oldest one if the limit is reached.
    fn make_room(&mut self, now: Instant) {
        let mut dropped: Vec<BootId> = self
            .challenges
            .iter()
            .filter(|(_, challenge)| challenge.is_expired(now))
            .map(|(boot, _)| *boot)
            .collect();
        if dropped.is_empty() && self.challenges.len() >= CHALLENGES_MAX {
            let oldest = self.challenges.iter().min_by_key(|(_, c)| c.since);
            dropped.extend(oldest.map(|(boot, _)| *boot));
        }
        for boot in dropped {
            self.dropped += self.finish(&boot).len() as u64;
        }
    }
}
