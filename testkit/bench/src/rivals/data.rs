//! The entries of the servers. Keys have 40 to 120 random letters, in groups of ten and of a thousand.

use rand::distr::{Alphanumeric, SampleString as _};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

/// A key and its value.
pub(super) type Entry = (String, String);

/// Length of each of the two parts of a prefix, with its dot.
const PART: usize = 9;

/// The keys in a random order, each with the size of its value.
pub(super) struct Data(Vec<(String, usize)>);

impl Data {
    /// Returns thousands of entries with values of 16 bytes to 4 KB.
    pub(super) fn mixed(thousands: usize) -> Self {
        Self::new(thousands, |rng| {
            rng.random_range(16..32) << rng.random_range(0..8)
        })
    }

    /// Returns thousands of entries with values of 64 to 192 bytes.
    pub(super) fn small(thousands: usize) -> Self {
        Self::new(thousands, |rng| rng.random_range(64..=192))
    }

    fn new(thousands: usize, size: fn(&mut StdRng) -> usize) -> Self {
        let (mut all, rng) = (Vec::new(), &mut StdRng::seed_from_u64(3));
        for _ in 0..thousands {
            let thousand = letters(PART - 1, rng);
            for _ in 0..100 {
                let prefix = format!("{thousand}.{}.", letters(PART - 1, rng));
                all.extend((0..10).map(|_| (key(&prefix, rng), size(rng))));
            }
        }
        all.shuffle(rng);
        Self(all)
    }

    pub(super) fn len(&self) -> f64 {
        self.0.len() as f64
    }

    pub(super) fn key(&self, number: usize) -> &str {
        &self.0[number].0
    }

    pub(super) fn random_key(&self, rng: &mut StdRng) -> &str {
        &self.0.choose(rng).expect("there are entries").0
    }

    /// Returns all entries in batches.
    pub(super) fn batches(&self, size: usize) -> impl Iterator<Item = Vec<Entry>> {
        let text = letters(8 << 10, &mut StdRng::seed_from_u64(4));
        self.0.chunks(size).map(move |batch| {
            let entry = |(key, size): &(String, usize)| {
                (key.clone(), text[key.len()..][..*size].to_owned())
            };
            batch.iter().map(entry).collect()
        })
    }
}

pub(super) fn letters(count: usize, rng: &mut StdRng) -> String {
    Alphanumeric.sample_string(rng, count)
}

fn key(prefix: &str, rng: &mut StdRng) -> String {
    let count = rng.random_range(40..=120) - prefix.len();
    prefix.to_owned() + &letters(count, rng)
}

/// Returns an entry outside all groups.
pub(super) fn new_entry(value_bytes: usize, rng: &mut StdRng) -> Entry {
    (key("", rng), letters(value_bytes, rng))
}

pub(super) fn prefix_of_thousand(key: &str) -> &str {
    &key[..PART]
}

pub(super) fn prefix_of_ten(key: &str) -> &str {
    &key[..2 * PART]
}
