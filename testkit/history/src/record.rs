//! The requests of the clients of a cluster, and the answers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

/// Number of a write, in the order in which the writes began. Each write of a value uses its number as the value.
pub type WriteId = usize;

/// One attachment of one node to a network. It lasts over restarts with a state directory.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Holder(usize);

/// The reads of one process, or one watch with all its resumptions.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Reader(usize);

/// A key of the table that all clients of a network use.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Place {
    /// The network.
    pub network: &'static str,
    /// The key.
    pub key: String,
}

/// The effect of a write.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Action {
    /// Writes a value.
    Put,
    /// Writes a value with a time to live, which has passed at the end of the history.
    PutFor,
    /// Deletes the entry.
    Delete,
}

/// A confirmed write.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    pub place: Place,
    pub action: Action,
    /// True if the entry that was written or deleted is lasting.
    pub is_lasting: bool,
    /// Number of restarts and ends of nodes before the write.
    pub losses: usize,
    pub holder: Holder,
    pub began: Duration,
    pub ended: Duration,
    /// The last write of the key that the node had made or shown before.
    pub after: Option<WriteId>,
}

/// The fate of a holder.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Fate {
    Stays,
    /// Its node has got the state of a backup. Its entries from before may be there or not.
    Restored,
    /// Its node has detached, has left the cluster, or has lost its state.
    Ended,
}

/// A watch has reported that a value was deleted.
#[derive(Clone, Debug)]
pub(crate) struct ShownDelete {
    pub by: Reader,
    pub value: WriteId,
    /// Number of writes by then.
    pub writes: usize,
    /// Number of restarts and ends of nodes by then.
    pub losses: usize,
}

/// The state of a cluster some time after its last fault.
#[derive(Clone, Debug, Default)]
pub struct Settled {
    /// The reasons why nodes cannot create an entry that needs the consent of all.
    pub refusals: Vec<String>,
    /// The networks whose digests differ between nodes.
    pub differing: Vec<String>,
    /// The nodes that still find differences, or repair some.
    pub busy: Vec<String>,
}

/// The writes of clients and what readers have shown. Times are those of a true clock.
#[derive(Debug, Default)]
pub struct History {
    /// Largest difference between the wall clocks of two nodes.
    pub skew: Duration,
    /// The keys that a wrong clock has written. With `None`, `skew` holds for all keys.
    pub skewed: Option<BTreeSet<Place>>,
    /// The nodes that have taken incomplete tables for complete.
    pub denials: Vec<String>,
    /// True if the history is longer than deletes are kept.
    pub forgets_deletes: bool,
    /// The values that a node offers to restore at the end.
    pub set_aside: BTreeSet<WriteId>,
    /// The state at the end.
    pub settled: Settled,
    /// The answers in which two interfaces of one node have differed, or an entry had the wrong kind.
    pub mismatches: Vec<String>,
    /// The networks that had too few copies in a calm cluster.
    pub missing_copies: Vec<String>,
    pub(crate) writes: Vec<Write>,
    pub(crate) shown_deletes: Vec<ShownDelete>,
    losses: usize,
    /// For each reader its name, its holder, and the writes that it has shown or made, in order.
    pub(crate) readers: Vec<(String, Holder, Vec<WriteId>)>,
    pub(crate) fates: Vec<Fate>,
    /// For each write, the number of writes that had begun when a holder first showed it.
    pub(crate) first_shown: Vec<BTreeMap<Holder, usize>>,
    /// The entries that the readers show at the end.
    pub(crate) finals: BTreeMap<Place, Vec<(Reader, Option<WriteId>)>>,
    last_shown: BTreeMap<(Holder, Place), WriteId>,
}

impl History {
    /// Records that a node attaches to a network.
    pub fn attach(&mut self) -> Holder {
        self.fates.push(Fate::Stays);
        Holder(self.fates.len() - 1)
    }

    /// Records that a node has detached, has left the cluster, or has lost its state.
    pub fn end(&mut self, holder: Holder) {
        self.fates[holder.0] = Fate::Ended;
        self.losses += 1;
    }

    /// Records that a node restarts, and so loses the entries that other nodes own.
    pub fn restart(&mut self) {
        self.losses += 1;
    }

    /// Records that a node gets the state of a backup. Returns the holder that it is from then on.
    pub fn restore(&mut self, holder: Holder) -> Holder {
        self.fates[holder.0] = Fate::Restored;
        self.attach()
    }

    /// Records that the holders of a network have agreed. So each has all lasting writes and deletes that one had.
    pub fn agree(&mut self, network: &str, holders: &[Holder]) {
        let begun = self.writes.len();
        for (write, shown) in self.writes.iter().zip(&mut self.first_shown) {
            let is_held = holders.iter().any(|it| shown.contains_key(it));
            if write.place.network == network && write.is_lasting && is_held {
                for holder in holders {
                    shown.entry(*holder).or_insert(begun);
                }
            }
        }
    }

    /// Records that a holder has stopped in order, so that the others have its lasting writes and deletes.
    pub fn hand_over(&mut self, holder: Holder, others: &[Holder]) {
        let begun = self.writes.len();
        for (write, shown) in self.writes.iter().zip(&mut self.first_shown) {
            for other in others
                .iter()
                .filter(|_| write.holder == holder && write.is_lasting)
            {
                shown.entry(*other).or_insert(begun);
            }
        }
    }

    /// Adds a reader.
    pub fn reader(&mut self, name: String, holder: Holder) -> Reader {
        self.readers.push((name, holder, Vec::new()));
        Reader(self.readers.len() - 1)
    }

    /// Returns the value for the next write.
    #[must_use]
    pub fn next_write(&self) -> WriteId {
        self.writes.len()
    }

    /// Records a write that the node of a reader has confirmed. `is_lasting` is the kind of its entry.
    pub fn confirm(
        &mut self,
        by: Reader,
        place: Place,
        (action, is_lasting): (Action, bool),
        times: [Duration; 2],
    ) {
        let holder = self.readers[by.0].1;
        self.writes.push(Write {
            after: self.last_shown.get(&(holder, place.clone())).copied(),
            place,
            action,
            is_lasting,
            losses: self.losses,
            holder,
            began: times[0],
            ended: times[1],
        });
        self.first_shown.push(BTreeMap::new());
        self.show(by, self.writes.len() - 1);
    }

    /// Records that a reader has shown a value.
    pub fn show(&mut self, by: Reader, value: WriteId) {
        let (_, holder, shown) = &mut self.readers[by.0];
        shown.push(value);
        let begun = self.writes.len();
        self.first_shown[value].entry(*holder).or_insert(begun);
        let place = self.writes[value].place.clone();
        let last = self.last_shown.entry((*holder, place)).or_insert(value);
        *last = value.max(*last);
    }

    /// Records that a watch has reported the delete of a value.
    pub fn show_delete(&mut self, by: Reader, value: WriteId) {
        self.shown_deletes.push(ShownDelete {
            by,
            value,
            writes: self.writes.len(),
            losses: self.losses,
        });
    }

    /// Records all entries of a network that a reader shows at the end.
    pub fn show_finally(&mut self, by: Reader, network: &str, entries: &BTreeMap<Place, WriteId>) {
        let places = self.writes.iter().map(|write| &write.place);
        let places: BTreeSet<&Place> = places.filter(|it| it.network == network).collect();
        for place in places {
            let shown = self.finals.entry(place.clone()).or_default();
            shown.push((by, entries.get(place).copied()));
        }
        for value in entries.values() {
            self.show(by, *value);
        }
    }

    pub(crate) fn name_of(&self, reader: Reader) -> &str {
        &self.readers[reader.0].0
    }

    pub(crate) fn has_ended(&self, holder: Holder) -> bool {
        self.fate(holder) != Fate::Stays
    }

    pub(crate) fn fate(&self, holder: Holder) -> Fate {
        self.fates[holder.0]
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.network, self.key)
    }
}
