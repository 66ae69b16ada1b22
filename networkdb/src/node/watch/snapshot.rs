//! Reads the entries that a watch selects, a few at a time.
//!
//! A whole table is read in the order of the hashes, and a prefix in the order of the keys. In both orders, a place
//! stays valid across writes.

use super::{KeyFilter, WatchFilter};
use crate::engine::{Audience, KeyRange, MergedTable, RecordRef, Store, TableChange, key_position};
use crate::id::{Key, NetworkId, TableName};

/// Number of keys that one step reads of a prefix.
const KEYS_PER_STEP: usize = 16;

/// Progress of a snapshot.
#[derive(Debug, Default, Eq, PartialEq)]
pub(super) enum Walk {
    #[default]
    NotStarted,
    /// Everything before this place in the table has been read.
    At(NetworkId, TableName, Place),
    Done,
}

/// The point up to which a table has been read.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Place {
    Start,
    BeforeHash(u64),
    AfterKey(Key),
    End,
}

impl Walk {
    /// Returns true if a change affects an entry that the snapshot has not reached yet. The change then needs no event.
    pub(super) fn is_ahead(&self, change: &TableChange) -> bool {
        match self {
            Self::NotStarted => true,
            Self::At(network, table, place) => {
                let order = (&change.network, &change.table).cmp(&(network, table));
                order.is_gt() || order.is_eq() && place.is_before(&change.key)
            }
            Self::Done => false,
        }
    }

    /// Passes the next entries to `queue`, until that returns false or the snapshot is done. Also pauses while the keys
    /// of a table are being sorted.
    pub(super) fn advance(
        &mut self,
        filter: &WatchFilter,
        store: &Store,
        mut queue: impl FnMut(Vec<TableChange>) -> bool,
    ) {
        for network in filter.networks_of(store) {
            let Some(tables) = store.network(&network) else {
                continue;
            };
            for name in &filter.tables_of(&tables) {
                let mut place = match &*self {
                    Self::At(at, of, _) if (&network, name) < (at, of) => continue,
                    Self::At(at, of, place) if (&network, name) == (at, of) => place.clone(),
                    Self::At(..) | Self::NotStarted | Self::Done => Place::Start,
                };
                let table = match filter.is_merged {
                    true => tables.merged(name),
                    false => tables.unmerged(name),
                };
                while place != Place::End {
                    let mut entries = Vec::new();
                    let next = place.step(&table, &filter.keys, |record| {
                        entries.extend(creation(&network, name, record));
                    });
                    let is_sorting = next == place;
                    place = next;
                    if !queue(entries) || is_sorting {
                        *self = Self::At(network, name.clone(), place);
                        return;
                    }
                }
            }
        }
        *self = Self::Done;
    }
}

impl Place {
    fn is_before(&self, key: &Key) -> bool {
        match self {
            Self::Start => true,
            Self::BeforeHash(position) => key_position(key) >= *position,
            Self::AfterKey(last) => key > last,
            Self::End => false,
        }
    }

    /// Calls `each` for a few records after this place, and returns the place after them.
    fn step(
        &self,
        table: &MergedTable<'_>,
        keys: &KeyFilter,
        mut each: impl FnMut(&RecordRef<'_>),
    ) -> Self {
        let mut each = |_: &TableName, record: &RecordRef<'_>| each(record);
        match keys {
            KeyFilter::Exact(key) => {
                table.inspect(key.as_str(), each);
                Self::End
            }
            KeyFilter::Prefix(prefix) if !prefix.is_empty() => {
                if !table.sort_some() {
                    return self.clone();
                }
                let mut range = KeyRange::prefix(prefix);
                if let Self::AfterKey(last) = self {
                    range.skip_through(last.as_str());
                }
                let keys = table.keys_in(&range, KEYS_PER_STEP);
                for key in &keys {
                    table.inspect(key.as_str(), &mut each);
                }
                let last = keys.into_iter().nth(KEYS_PER_STEP - 1);
                last.map_or(Self::End, Self::AfterKey)
            }
            KeyFilter::Prefix(_) | KeyFilter::All => {
                let from = match self {
                    Self::BeforeHash(position) => *position,
                    Self::Start | Self::AfterKey(_) | Self::End => 0,
                };
                let next = table.walk_from(from, each);
                next.map_or(Self::End, Self::BeforeHash)
            }
        }
    }
}

/// Returns the change that creates a visible entry.
fn creation(network: &NetworkId, table: &TableName, record: &RecordRef<'_>) -> Option<TableChange> {
    Some(TableChange {
        value: Some(record.value()?.to_vec().into()),
        network: network.clone(),
        table: table.clone(),
        key: Key::new(record.key()).expect("written from a key"),
        previous: None,
        removal: None,
        removed_owner: None,
        version: record.version(),
        audience: Audience::All,
    })
}
