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
    /// of a table are being sorted. One call of `queue` gets at most `room` bytes of values, or one entry.
    pub(super) fn advance(
        &mut self,
        filter: &WatchFilter,
        store: &Store,
        room: usize,
        mut queue: impl FnMut(Vec<TableChange>) -> bool,
    ) {
        let networks = filter.networks_of(store).into_iter();
        for network in networks.filter(|_| !filter.omits_entries) {
            let Some(tables) = store.network(&network) else {
                continue;
            };
            for name in &filter.tables_of(&tables) {
                let mut place = match &*self {
                    Self::At(at, of, _) if (&network, name) < (at, of) => continue,
                    Self::At(at, of, place) if (&network, name) == (at, of) => place.clone(),
                    Self::At(..) | Self::NotStarted | Self::Done => Place::Start,
                };
                let table = tables.view(name, filter.is_merged);
                while place != Place::End {
                    let mut entries = Vec::new();
                    let next = place.step(&table, &filter.keys, |twin, record| {
                        entries.extend(creation(&network, name, twin, record));
                    });
                    let is_sorting = next == place;
                    let cut = cut(&mut entries, &filter.keys, room);
                    let is_full = cut.is_some();
                    place = cut.unwrap_or(next);
                    if !queue(entries) || is_sorting || is_full {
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
        mut each: impl FnMut(&TableName, &RecordRef<'_>),
    ) -> Self {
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

/// Drops the last entries of a step if its values have more than `room` bytes. Returns the place after the others.
fn cut(entries: &mut Vec<TableChange>, keys: &KeyFilter, room: usize) -> Option<Place> {
    let bytes = |entry: &TableChange| entry.value.as_ref().map_or(0, |it| it.len());
    if entries.iter().map(bytes).sum::<usize>() <= room {
        return None;
    }
    let is_by_key = matches!(keys, KeyFilter::Prefix(prefix) if !prefix.is_empty());
    if !is_by_key {
        entries.sort_unstable_by_key(|it| key_position(&it.key));
    }
    let mut sum = 0;
    let last = entries.windows(2).position(|pair| {
        sum += bytes(&pair[0]);
        let has_gap = is_by_key || key_position(&pair[0].key) < key_position(&pair[1].key);
        has_gap && sum + bytes(&pair[1]) > room
    })?;
    let place = match is_by_key {
        true => Place::AfterKey(entries[last].key.clone()),
        false => Place::BeforeHash(key_position(&entries[last + 1].key)),
    };
    entries.truncate(last + 1);
    Some(place)
}

/// Returns the change that creates a visible entry.
fn creation(
    network: &NetworkId,
    table: &TableName,
    twin: &TableName,
    record: &RecordRef<'_>,
) -> Option<TableChange> {
    Some(TableChange {
        value: Some(record.value()?.to_vec().into()),
        network: network.clone(),
        table: table.clone(),
        key: Key::new(record.key()).expect("written from a key"),
        previous: None,
        removal: None,
        removed_owner: None,
        version: record.version(),
        lifespan: record.lifespan(twin),
        audience: Audience::All,
    })
}
