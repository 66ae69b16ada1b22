//! A hash of what readers see of one table, for people and tools that compare nodes by one value.
//!
//! The hash is SHA-256 over all visible entries in the order of their keys. Each entry contributes the length of its
//! key as 8 bytes big-endian, the key, the length of its value and the value. Owners, versions, dead records and hidden
//! entries are not included, so nodes with equal hashes answer every read alike. Two nodes can have equal digests but
//! different hashes. This happens if they hold the same records, but disagree about which members have failed. A table
//! that does not exist has the hash of an empty table.
//!
//! Implements `docs/internals/protocol.md`, section "Anti-entropy".

use sha2::{Digest as _, Sha256};

use super::{MergedTable, NetworkTables};
use crate::id::TableName;
use crate::record::StateHash;

/// Largest number of records in a table that is hashed. The limit keeps hashing from blocking the engine for more than
/// about 0.1 s.
const HASHED_RECORDS_MAX: usize = 50_000;
/// Largest size of the keys and values of a table that is hashed. The limit is needed because keys and values are
/// copied for sorting.
const HASHED_BYTES_MAX: usize = 16 << 20;

impl StateHash {
    /// Hashes the twins of a name as one table, unless that is too large.
    pub(crate) fn of(network: &NetworkTables, table: &TableName) -> Option<Self> {
        Self::of_table(&network.merged(table), HASHED_RECORDS_MAX, HASHED_BYTES_MAX)
    }

    pub(crate) fn of_table(
        table: &MergedTable<'_>,
        records_max: usize,
        bytes_max: usize,
    ) -> Option<Self> {
        if table.twins().iter().any(|twin| twin.len() > records_max) {
            return None;
        }
        let mut entries = Vec::new();
        let mut bytes = 0;
        table.walk(|_, record| {
            let Some(value) = record.value() else { return };
            bytes += record.key().len() + value.len();
            if bytes <= bytes_max {
                entries.push((record.key().to_owned(), value.to_vec()));
            }
        });
        if bytes > bytes_max {
            return None;
        }
        entries.sort_unstable();
        Some(Self::of_entries(&entries))
    }

    fn of_entries(entries: &[(String, Vec<u8>)]) -> Self {
        let mut hash = Sha256::new();
        for (key, value) in entries {
            for part in [key.as_bytes(), value] {
                hash.update((part.len() as u64).to_be_bytes());
                hash.update(part);
            }
        }
        Self(hash.finalize().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(entries: &[(&str, &str)]) -> StateHash {
        let owned = |(key, value): &(&str, &str)| ((*key).to_owned(), value.as_bytes().to_vec());
        StateHash::of_entries(&entries.iter().map(owned).collect::<Vec<_>>())
    }

    #[test]
    fn empty_table_has_the_hash_of_no_bytes() {
        assert_eq!(
            hash(&[]).to_string(),
            "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
        );
    }

    #[test]
    fn keys_and_values_are_separated_by_their_lengths() {
        let all = [
            hash(&[("ab", "c")]),
            hash(&[("a", "bc")]),
            hash(&[("a", "b"), ("c", "")]),
            hash(&[("a", ""), ("b", "c")]),
        ];
        for (at, one) in all.iter().enumerate() {
            assert!(!all[at + 1..].contains(one));
        }
    }
}
