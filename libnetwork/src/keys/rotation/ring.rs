//! The key file, and the steps that replace its keys. Does no I/O.
//!
//! A rotation *adds* a key on all hosts, then *promotes* it on all, and then *finishes* by removing the earlier keys.
//! Keys are ordered by generation and id, and a host's primary key only moves up in that order. Even if rotations stop
//! or overlap, every host therefore has the primary key of every other host.
//!
//! Generations, former keys and a failed rotation are comments in the file.

use std::fmt;

use networkdb::internal::keyring::KEYS_MAX;
use networkdb::{GossipKey, KeyFileError, Keyring};
use serde::{Deserialize, Serialize};

/// Start of the line before a key that a rotation has made.
const GENERATION: &str = "# generation ";

/// Start of the line with the ids of removed keys.
const FORMER: &str = "# former keys ";

/// Start of the line with the id of a key that a rotation has failed to replace.
const UNREPLACED: &str = "# not replaced ";

/// Limit on the ids of removed keys that a host remembers. The list must be short, because each join token contains it.
const FORMER_MAX: usize = 16;

/// Position of a key in the order.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct Rank {
    /// The generation that a rotation gave to the key. It is 0 for a key from a token or from the operator.
    pub(super) generation: u64,
    pub(super) id: u32,
}

/// Content of a key file.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Ring {
    /// The keys with their ranks, the primary key first.
    keys: Vec<(Rank, GossipKey)>,
    /// Ids of removed keys, the latest first. A host that missed a rotation uses them to recognise its cluster's
    /// tokens.
    pub former: Vec<u32>,
    /// Id of the primary key at the time when a rotation failed. It is ignored once that key is removed.
    unreplaced: Option<u32>,
}

/// The relation of the keys of a token to those of a host.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum TokenFit {
    /// The host has one of the token's keys.
    Current,
    /// The host's cluster has rotated its key without the host. The token's keys replace the host's keys.
    Newer,
    /// A rotation has removed the token's keys.
    Ended,
    /// The token's keys have nothing in common with the host's recent keys.
    Foreign,
}

/// Why a step is refused.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("another rotation has changed its keys")]
    Overtaken,
    #[error(
        "its key file has {KEYS_MAX} keys; remove those that are not the first one on any host"
    )]
    Full,
}

impl Rank {
    pub(super) fn of(key: &GossipKey, generation: u64) -> Self {
        let id = u32::from_be_bytes(key.id().0);
        Self { generation, id }
    }
}

impl Ring {
    /// Reads a key file.
    pub fn parse(text: &str) -> Result<Self, KeyFileError> {
        let keyring = Keyring::parse(text)?;
        let lines: Vec<&str> = text.lines().map(str::trim).collect();
        let keys = keyring.keys().map(|key| {
            let pair = lines.windows(2).find(|pair| pair[1] == key.to_base64());
            let generation = pair.and_then(|pair| pair[0].strip_prefix(GENERATION)?.parse().ok());
            (Rank::of(key, generation.unwrap_or_default()), key.clone())
        });
        let former = lines.iter().filter_map(|line| line.strip_prefix(FORMER));
        let former = former.flat_map(str::split_whitespace);
        let former = former.filter_map(|id| u32::from_str_radix(id, 16).ok());
        Ok(Self {
            keys: keys.collect(),
            former: former.take(FORMER_MAX).collect(),
            unreplaced: lines
                .iter()
                .find_map(|line| u32::from_str_radix(line.strip_prefix(UNREPLACED)?, 16).ok()),
        })
    }

    /// Returns the keys for a node.
    #[must_use]
    pub fn keyring(&self) -> Keyring {
        Keyring::parse(&self.to_string()).expect("each step keeps the keys valid")
    }

    /// Returns the ranks of the keys, the primary first.
    pub(super) fn ranks(&self) -> Vec<Rank> {
        self.keys.iter().map(|(rank, _)| *rank).collect()
    }

    /// Returns the ids of the keys.
    #[must_use]
    pub fn ids(&self) -> Vec<u32> {
        self.keys.iter().map(|(rank, _)| rank.id).collect()
    }

    /// Returns the keys in base64, the primary first.
    #[must_use]
    pub fn lines(&self) -> Vec<String> {
        self.keys.iter().map(|(_, key)| key.to_base64()).collect()
    }

    /// Returns the ring that a host gets from a token.
    pub fn of_token(keys: &[String], former: &[u32]) -> Result<Self, KeyFileError> {
        let mut ring = Self::parse(&keys.join("\n"))?;
        ring.former = former.iter().copied().take(FORMER_MAX).collect();
        Ok(ring)
    }

    /// Returns the id of a key that an unfinished rotation has yet to replace. A token passes it on, because its keys
    /// have no generations.
    #[must_use]
    pub fn unreplaced(&self) -> Option<u32> {
        let noted = self.unreplaced.filter(|id| self.has_any(&[*id]));
        let oldest = self.ranks().into_iter().min().map(|rank| rank.id);
        noted.or(oldest).filter(|_| self.is_unfinished())
    }

    /// Adds the [unreplaced](Self::unreplaced) key of a token.
    #[must_use]
    pub fn with_unreplaced(self, unreplaced: Option<u32>) -> Self {
        Self { unreplaced, ..self }
    }

    /// Compares the keys of a token with the keys of this host. If both sides of a partition have rotated their keys, a
    /// host on either side treats a token from the opposite side as newer.
    #[must_use]
    pub fn fit(&self, token: &Self) -> TokenFit {
        let is_shared = |(_, key): &(Rank, GossipKey)| token.keys.iter().any(|it| it.1 == *key);
        let has_ended = self.has_any(&token.former);
        // If the token lists a key of this host as former, and this host lists a key of the token as former, then the
        // primary key with the higher id counts as newer.
        let yields = has_ended && token.keys[0].0.id > self.keys[0].0.id;
        // If the token has this host's primary key, but its own primary key is unknown here, then an unfinished
        // rotation has left this host out. We conclude that only if the token lists former keys. Without former keys,
        // an operator may simply have removed the unknown key from this host by hand.
        let primary = token.keys[0].0.id;
        let is_unknown = !self.has_any(&[primary]) && !self.former.contains(&primary);
        if is_unknown && is_shared(&self.keys[0]) && !token.former.is_empty() {
            TokenFit::Newer
        } else if self.keys.iter().any(is_shared) {
            TokenFit::Current
        } else if token.has_any(&self.former) && !yields {
            TokenFit::Ended
        } else if has_ended || self.former.iter().any(|it| token.former.contains(it)) {
            TokenFit::Newer
        } else {
            TokenFit::Foreign
        }
    }

    /// Returns the keys that this host has after it accepts a [newer](TokenFit::Newer) token.
    ///
    /// The host merges its own list of former keys into that of the token. If the host forgot its former keys, an old
    /// token could look newer again, and the host could cycle through three keys for ever.
    #[must_use]
    pub fn replaced_by(&self, mut token: Self) -> Self {
        let mut at = token.former.len();
        for id in self.former.iter().rev() {
            match token.former.iter().position(|it| it == id) {
                Some(known) => at = known,
                None => token.former.insert(at, *id),
            }
        }
        token.former.truncate(FORMER_MAX);
        token
    }

    /// Returns true if one of the keys has one of these ids.
    pub(super) fn has_any(&self, ids: &[u32]) -> bool {
        self.keys.iter().any(|(rank, _)| ids.contains(&rank.id))
    }

    /// Returns true if a rotation has added a key without removing the old keys, or has failed before adding it.
    pub(super) fn is_unfinished(&self) -> bool {
        self.keys.len() > 1 && self.keys.iter().any(|(rank, _)| rank.generation > 0)
            || self.has_any(self.unreplaced.as_slice())
    }

    /// Notes that a rotation to `generation` has failed, unless another rotation has reached that generation.
    pub(super) fn note_failure(&mut self, generation: u64) {
        let primary = self.keys[0].0;
        if generation > primary.generation {
            self.unreplaced = Some(primary.id);
        }
    }

    pub(super) fn key(&self, rank: Rank) -> Result<&GossipKey, Refusal> {
        let found = self.keys.iter().find(|(other, _)| *other == rank);
        found.map(|(_, key)| key).ok_or(Refusal::Overtaken)
    }

    pub(super) fn add(&mut self, key: GossipKey, generation: u64) -> Result<(), Refusal> {
        let rank = Rank::of(&key, generation);
        if rank < self.keys[0].0 || self.has_any(&[rank.id]) {
            return Err(Refusal::Overtaken);
        }
        if self.keys.len() == KEYS_MAX {
            return Err(Refusal::Full);
        }
        self.keys.push((rank, key));
        Ok(())
    }

    /// Removes a key that was not added everywhere.
    pub(super) fn withdraw(&mut self, rank: Rank) {
        let primary = self.keys[0].0;
        self.keys
            .retain(|(other, _)| *other != rank || *other == primary);
        self.note_failure(rank.generation);
    }

    /// Makes a key the primary one. All hosts must have it.
    pub(super) fn promote(&mut self, rank: Rank) -> Result<(), Refusal> {
        let position = self.keys.iter().position(|(other, _)| *other == rank);
        let position = position.filter(|_| rank >= self.keys[0].0);
        self.keys.swap(0, position.ok_or(Refusal::Overtaken)?);
        Ok(())
    }

    /// Removes the keys that rank below `rank`. All hosts must have promoted that key.
    pub(super) fn finish(&mut self, rank: Rank) -> Result<(), Refusal> {
        if self.keys[0].0 < rank {
            return Err(Refusal::Overtaken);
        }
        for (earlier, _) in self.keys.extract_if(.., |(other, _)| *other < rank) {
            self.former.insert(0, earlier.id);
        }
        self.former.truncate(FORMER_MAX);
        self.unreplaced = self.unreplaced.filter(|id| self.has_any(&[*id]));
        Ok(())
    }
}

/// Writes the file.
impl fmt::Display for Ring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (rank, key) in &self.keys {
            if rank.generation > 0 {
                writeln!(f, "{GENERATION}{}", rank.generation)?;
            }
            writeln!(f, "{}", key.to_base64())?;
        }
        if let Some(id) = self.unreplaced {
            writeln!(f, "{UNREPLACED}{id:08x}")?;
        }
        let former: Vec<String> = self.former.iter().map(|id| format!("{id:08x}")).collect();
        match former.is_empty() {
            true => Ok(()),
            false => writeln!(f, "{FORMER}{}", former.join(" ")),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const HOSTS: usize = 3;

    fn key(number: usize) -> GossipKey {
        let line = format!("{number}{}A==", "A".repeat(20));
        Keyring::parse(&line).unwrap().primary().clone()
    }

    #[test]
    fn rotation_is_unfinished_also_for_hosts_that_join_meanwhile() {
        let join = |ring: &Ring| {
            let new = Ring::of_token(&ring.lines(), &ring.former).unwrap();
            Ring::parse(&new.with_unreplaced(ring.unreplaced()).to_string()).unwrap()
        };
        let by_hand = Ring::of_token(&[key(0).to_base64(), key(1).to_base64()], &[]).unwrap();
        assert!(!join(&by_hand).is_unfinished());
        let mut ring = Ring::parse(&key(0).to_base64()).unwrap();
        ring.add(key(1), 1).unwrap();
        let mut new = join(&join(&ring));
        assert!(new.is_unfinished());
        new.add(key(2), 2).unwrap();
        new.promote(Rank::of(&key(2), 2)).unwrap();
        new.finish(Rank::of(&key(2), 2)).unwrap();
        assert!(!join(&new).is_unfinished());
    }

    /// A rotation as `rotation` runs it: each step on all hosts, in any order, before the next one.
    #[derive(Default)]
    struct Run {
        /// 0 read, 1 add, 2 promote, 3 finish, 4 done, 5 withdraw, 6 failed.
        step: u8,
        answered: [bool; HOSTS],
        generation: u64,
    }

    impl Run {
        fn advance(&mut self, key: &GossipKey, host: usize, ring: &mut Ring) {
            if std::mem::replace(&mut self.answered[host], true) {
                return;
            }
            let rank = Rank::of(key, self.generation);
            let done = match self.step {
                0 => {
                    let seen = ring.ranks().into_iter().map(|it| it.generation + 1);
                    self.generation = seen.fold(self.generation, u64::max);
                    Ok(())
                }
                1 => ring.add(key.clone(), self.generation),
                2 => ring.promote(rank),
                3 => ring.finish(rank),
                5 => return ring.withdraw(rank),
                _ => return,
            };
            if done.is_err() || self.answered == [true; HOSTS] {
                self.answered = [false; HOSTS];
                self.step = match (done, self.step) {
                    (Ok(()), step) => step + 1,
                    (Err(_), 1) => 5,
                    (Err(_), _) => 6,
                };
            }
        }
    }

    #[test]
    fn token_replaces_only_keys_that_are_outdated_or_have_diverged() {
        let rotated = |mut ring: Ring, number: usize| {
            let rank = Rank::of(&key(number), number as u64);
            ring.add(key(number), rank.generation).unwrap();
            ring.promote(rank).and_then(|()| ring.finish(rank)).unwrap();
            ring
        };
        let [first, foreign] = [0, 9].map(|it| Ring::parse(&key(it).to_base64()).unwrap());
        let left = rotated(first.clone(), 1);
        let right = rotated(first.clone(), 2);
        let later = rotated(left.clone(), 3);
        let of = |keys: [usize; 2], former| {
            Ring::of_token(&keys.map(|it| key(it).to_base64()), former).unwrap()
        };
        for (own, token, fit) in [
            (&left, &of([3, 1], &left.former), TokenFit::Newer),
            (&later, &of([1, 3], &left.former), TokenFit::Current),
            (&first, &of([9, 0], &[]), TokenFit::Current),
            (&left, &left, TokenFit::Current),
            (&first, &later, TokenFit::Newer),
            (&left, &right, TokenFit::Newer),
            (&right, &later, TokenFit::Newer),
            (&later, &left, TokenFit::Ended),
            (&later, &foreign, TokenFit::Foreign),
        ] {
            assert_eq!(own.fit(token), fit);
        }
        // Each has taken an ended key from a host that did not know better.
        let one = later.replaced_by(right.clone());
        let other = rotated(right, 4).replaced_by(left);
        let fits = [one.fit(&other), other.fit(&one)];
        assert!(fits.contains(&TokenFit::Newer) && fits.contains(&TokenFit::Ended));
    }

    #[test]
    fn host_that_takes_a_token_keeps_the_latest_former_keys_of_both() {
        let ring = |former: Vec<u32>| Ring::of_token(&[key(0).to_base64()], &former).unwrap();
        let shared = || (0..14).rev();
        let own = ring([31, 30].into_iter().chain(shared()).collect());
        let token = ring([21, 20].into_iter().chain(shared()).collect());
        let expected: Vec<u32> = [21, 20, 31, 30].into_iter().chain((2..14).rev()).collect();
        assert_eq!(own.replaced_by(token).former, expected);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(500))]

        #[test]
        fn rotations_that_stop_or_overlap_split_no_cluster(steps in vec((0..3_usize, 0..HOSTS), 0..150)) {
            let mut rings = vec![Ring::parse(&key(9).to_base64()).unwrap(); HOSTS];
            let (mut runs, keys): ([Run; 4], _) = (Default::default(), [0, 1, 2, 3].map(key));
            let last = (0..4 * HOSTS).map(|step| (3, step % HOSTS));
            for (run, host) in steps.into_iter().chain(last) {
                runs[run].advance(&keys[run], host, &mut rings[host]);
                // The agent restarts.
                rings[host] = Ring::parse(&rings[host].to_string()).unwrap();
                for ring in &rings {
                    prop_assert!(rings.iter().all(|other| other.key(ring.keys[0].0).is_ok()));
                }
            }
            // One more rotation mends all.
            for ring in &rings {
                prop_assert_eq!(ring.lines(), [keys[3].to_base64()]);
                prop_assert!(!ring.is_unfinished() && ring.former.contains(&Rank::of(&key(9), 0).id));
            }
        }
    }
}
