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

/// A key of a table.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Place {
    /// The network.
    pub network: &'static str,
    /// True for the table that the cluster owns and stores, false for the ordinary one.
    pub is_lasting: bool,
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
    pub holder: Holder,
    pub began: Duration,
    pub ended: Duration,
    /// The last write of the key that the node had made or shown before.
    pub after: Option<WriteId>,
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
    /// True if the history is longer than deletes are kept.
    pub forgets_deletes: bool,
    /// The values that a node offers to restore at the end.
    pub set_aside: BTreeSet<WriteId>,
    /// The state at the end.
    pub settled: Settled,
    pub(crate) writes: Vec<Write>,
    /// For each reader its name, its holder, and the writes that it has shown or made, in order.
    pub(crate) readers: Vec<(String, Holder, Vec<WriteId>)>,
    /// For each holder, true if it has detached, left the cluster or lost its state.
    pub(crate) has_ended: Vec<bool>,
    /// For each write, the number of writes that had begun when a holder first showed it.
    pub(crate) first_shown: Vec<BTreeMap<Holder, usize>>,
    /// The entries that the readers show at the end.
    pub(crate) finals: BTreeMap<Place, Vec<(Reader, Option<WriteId>)>>,
    last_shown: BTreeMap<(Holder, Place), WriteId>,
}

impl History {
    /// Records that a node attaches to a network.
    pub fn attach(&mut self) -> Holder {
        self.has_ended.push(false);
        Holder(self.has_ended.len() - 1)
    }

    /// Records that a node has detached, has left the cluster, or has lost its state.
    pub fn end(&mut self, holder: Holder) {
        self.has_ended[holder.0] = true;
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

    /// Records a write that the node of a reader has confirmed.
    pub fn confirm(&mut self, by: Reader, place: Place, action: Action, times: [Duration; 2]) {
        let holder = self.readers[by.0].1;
        self.writes.push(Write {
            after: self.last_shown.get(&(holder, place.clone())).copied(),
            place,
            action,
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
        self.has_ended[holder.0]
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table = if self.is_lasting { "lasting" } else { "owned" };
        write!(f, "{}/{table}/{}", self.network, self.key)
    }
}
