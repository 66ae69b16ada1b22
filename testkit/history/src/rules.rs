//! The guarantees of `docs/reference/database.md` as rules over a [`History`].

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use crate::record::{Action, Fate, History, Holder, Place, ShownDelete, WriteId};

/// A line of the manual's table of guarantees.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Guarantee {
    /// All interfaces of a node show the same entries, a write keeps the kind of an entry unless it names one, and a change of
    /// the kind is no delete.
    OneTable,
    /// A node that lacks the tables of its peers does not answer that an entry is absent.
    Complete,
    /// A confirmed write stays until a later write, a delete, its expiry or the end of its owner, also after an orderly stop.
    Stays,
    /// Of two writes that are further apart than the clocks differ, the later one wins. So does a write whose node had shown
    /// the other one. A single wrong clock counts only for the keys that it writes.
    LaterWins,
    /// A deleted entry does not return, nor does one that has expired or has ended with its owner.
    NoReturn,
    /// Reads and watches of one node never go backwards.
    Forwards,
    /// After the faults end, all nodes and watches show the same entries, the digests are equal, and the nodes are quiet.
    Converges,
    /// After the faults end, every node can create entries that need the consent of all.
    Ready,
}

/// A broken guarantee.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The guarantee.
    pub of: Guarantee,
    /// Description of the violation.
    pub what: String,
}

/// The writes of one key.
struct Writes<'a> {
    history: &'a History,
    /// The result of [`History::spans`].
    spans: &'a [Range<usize>],
    ids: Vec<WriteId>,
}

impl Guarantee {
    /// All guarantees, each with its name in the manual.
    pub const ALL: [(Self, &str); 8] = [
        (Self::OneTable, "A name is one table"),
        (Self::Complete, "A node without its tables says so"),
        (Self::Stays, "A confirmed write stays"),
        (Self::LaterWins, "The later write wins"),
        (Self::NoReturn, "A deleted entry does not return"),
        (Self::Forwards, "Reads and watches never go backwards"),
        (Self::Converges, "All nodes agree"),
        (Self::Ready, "No node blocks the others"),
    ];

    fn broken(self, what: String) -> Violation {
        Violation { of: self, what }
    }
}

impl History {
    /// Returns the guarantees that the history breaks.
    #[must_use]
    pub fn violations(&self) -> Vec<Violation> {
        let spans = self.spans();
        let mut places: BTreeMap<&Place, Writes<'_>> = BTreeMap::new();
        for (id, write) in self.writes.iter().enumerate() {
            let new = || Writes {
                history: self,
                spans: &spans,
                ids: Vec::new(),
            };
            places.entry(&write.place).or_insert_with(new).ids.push(id);
        }
        let mut found = Vec::new();
        for (place, shown) in &self.finals {
            let (first, value) = shown[0];
            match shown.iter().find(|(_, other)| *other != value) {
                None => found.extend(places[place].judge_final(value)),
                Some((second, other)) => found.push(Guarantee::Converges.broken(format!(
                    "{} shows {value:?} for {place}, and {} shows {other:?}",
                    self.name_of(first),
                    self.name_of(*second)
                ))),
            }
        }
        for (name, _, shown) in &self.readers {
            found.extend(self.judge_order(name, shown, &places));
        }
        for shown in &self.shown_deletes {
            found.extend(places[&self.writes[shown.value].place].judge_delete(shown));
        }
        let mismatches = self.mismatches.iter().cloned();
        found.extend(mismatches.map(|it| Guarantee::OneTable.broken(it)));
        found.extend(
            self.denials
                .iter()
                .map(|it| Guarantee::Complete.broken(it.clone())),
        );
        let missing = self.missing_copies.iter().cloned();
        found.extend(missing.map(|it| Guarantee::Stays.broken(it)));
        let settled = &self.settled;
        let unequal = settled.differing.iter().chain(&settled.busy);
        found.extend(unequal.map(|it| Guarantee::Converges.broken(it.clone())));
        found.extend(
            settled
                .refusals
                .iter()
                .map(|it| Guarantee::Ready.broken(it.clone())),
        );
        found
    }

    /// Checks that a reader shows no write after one that has replaced it.
    fn judge_order(
        &self,
        name: &str,
        shown: &[WriteId],
        places: &BTreeMap<&Place, Writes<'_>>,
    ) -> Option<Violation> {
        let mut latest: BTreeMap<&Place, WriteId> = BTreeMap::new();
        for id in shown.iter().copied() {
            let place = &self.writes[id].place;
            let before = latest.entry(place).or_insert(id);
            if places[place].is_replaced_by(id, *before) {
                let what = format!(
                    "{name} shows {} after {}",
                    self.show_write(id),
                    self.show_write(*before)
                );
                return Some(Guarantee::Forwards.broken(what));
            }
            *before = id.max(*before);
        }
        None
    }

    /// Returns a range for each write. It holds the ranges of all writes that were made in the knowledge of that write.
    ///
    /// Each write names the one that it has followed, so they form trees. A walk along a burst for each comparison would take hours.
    fn spans(&self) -> Vec<Range<usize>> {
        let mut sizes = vec![1; self.writes.len()];
        for (id, write) in self.writes.iter().enumerate().rev() {
            if let Some(after) = write.after {
                sizes[after] += sizes[id];
            }
        }
        let (mut spans, mut next_root, mut next_child) = (Vec::new(), 0, Vec::new());
        for (write, size) in self.writes.iter().zip(sizes) {
            let next = write.after.map_or(&mut next_root, |it| &mut next_child[it]);
            let start = *next;
            *next += size;
            spans.push(start..start + size);
            next_child.push(start + 1);
        }
        spans
    }

    /// Returns the holders that have shown a write, each with the number of writes that had begun by then.
    fn holders_of(&self, id: WriteId) -> impl Iterator<Item = (Holder, usize)> {
        let holders = self.first_shown[id].iter();
        holders.map(|(holder, begun)| (*holder, *begun))
    }

    fn show_write(&self, id: WriteId) -> String {
        let write = &self.writes[id];
        format!(
            "write {id} ({:?} {} at {:.3?}, lasting: {})",
            write.action, write.place, write.began, write.is_lasting
        )
    }
}

impl Writes<'_> {
    /// Checks the value that all nodes show at the end.
    fn judge_final(&self, value: Option<WriteId>) -> Option<Violation> {
        let history = self.history;
        let latest_first = self.ids.iter().rev().copied();
        let kept: Vec<WriteId> = latest_first.filter(|id| self.is_kept(*id)).collect();
        let mut kept = kept.into_iter();
        let Some(value) = value else {
            let is_last = |id| !kept.as_slice().iter().any(|it| self.is_before(id, *it));
            let is_explained = self
                .ids
                .iter()
                .rev()
                .any(|id| self.may_vanish(*id) && is_last(*id));
            let lost = kept.next().filter(|_| !is_explained)?;
            return Some(Guarantee::Stays.broken(format!("{} is lost", history.show_write(lost))));
        };
        let shown = history.show_write(value);
        if self.has_run_out(value) {
            return Some(Guarantee::NoReturn.broken(format!("{shown} has outlived its end")));
        }
        let later = kept.find(|later| self.is_replaced_by(value, *later))?;
        let of = match history.writes[later].action {
            Action::Delete => Guarantee::NoReturn,
            Action::Put | Action::PutFor => Guarantee::LaterWins,
        };
        Some(of.broken(format!(
            "{shown} has won over {}",
            history.show_write(later)
        )))
    }

    /// Checks that a client has deleted a value whose delete a watch has reported.
    ///
    /// An owned entry that has replaced the value is a reason too, if the node that reports that can have lost it since.
    fn judge_delete(&self, shown: &ShownDelete) -> Option<Violation> {
        let history = self.history;
        let explains = |id: &WriteId| {
            let write = &history.writes[*id];
            let is_lost = !write.is_lasting && write.losses < shown.losses;
            *id < shown.writes
                && !self.is_before(*id, shown.value)
                && (write.action != Action::Put || is_lost)
        };
        let is_explained = history.forgets_deletes || self.ids.iter().any(explains);
        (!is_explained).then(|| {
            Guarantee::OneTable.broken(format!(
                "{} reports that {} is deleted",
                history.name_of(shown.by),
                history.show_write(shown.value)
            ))
        })
    }

    /// Returns true if the manual promises that `later` wins over `earlier`.
    fn is_before(&self, earlier: WriteId, later: WriteId) -> bool {
        let History { writes, skew, .. } = self.history;
        let skewed = self.history.skewed.as_ref();
        let is_skewed = skewed.is_none_or(|it| it.contains(&writes[later].place));
        writes[earlier].ended + *skew * u32::from(is_skewed) < writes[later].began
            || earlier != later && self.spans[earlier].contains(&self.spans[later].start)
    }

    /// Returns true if a write cannot have ended together with the nodes that held it.
    ///
    /// Every node that has shown a lasting entry stores it. An owned entry is stored only by its owner, and only until another
    /// node replaces it.
    fn is_kept(&self, id: WriteId) -> bool {
        let history = self.history;
        if history.writes[id].is_lasting {
            return history.holders_of(id).any(|(it, _)| !history.has_ended(it));
        }
        let mut rivals = self.ids.iter().filter(|it| !self.is_before(**it, id));
        !rivals.any(|it| history.has_ended(history.writes[*it].holder))
    }

    /// Returns true if an entry has expired, or has ended with its owner.
    fn has_run_out(&self, id: WriteId) -> bool {
        let write = &self.history.writes[id];
        write.action == Action::PutFor
            || !write.is_lasting && self.history.fate(write.holder) == Fate::Ended
    }

    /// Returns true if the key may have no entry although this write has won.
    fn may_vanish(&self, id: WriteId) -> bool {
        let history = self.history;
        // Only a delete that is forgotten can be the reason to set an older entry aside.
        let may_be_deleted = || {
            let mut others = history.writes.iter().enumerate();
            others.any(|(other, it)| it.action == Action::Delete && !self.is_before(other, id))
        };
        let write = &history.writes[id];
        write.action != Action::Put
            || !write.is_lasting && history.has_ended(write.holder)
            || history.forgets_deletes && history.set_aside.contains(&id) && may_be_deleted()
    }

    /// Returns true if `id` must not be shown after `later`.
    ///
    /// A delete that is forgotten holds only against the entries that its node has had. What another node wrote while it was away
    /// spreads as usual.
    fn is_replaced_by(&self, id: WriteId, later: WriteId) -> bool {
        let history = self.history;
        if id >= later || !self.is_before(id, later) {
            return false;
        }
        let is_delete = |it: WriteId| history.writes[it].action == Action::Delete;
        let may_be_forgotten = || {
            self.ids
                .iter()
                .any(|it| is_delete(*it) && !self.is_before(*it, later))
        };
        let deleter = history.writes[later].holder;
        let was_known = || {
            history
                .holders_of(id)
                .any(|(it, begun)| it == deleter && begun <= later)
        };
        !history.forgets_deletes
            || !may_be_forgotten()
            || is_delete(later) && !history.has_ended(deleter) && was_known()
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.of, self.what)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Judges the history of the nodes `a` and `b`, whose clocks differ by a second. A step is `NODE SECOND put|delete`,
    /// `NODE shows|misses VALUE` or `NODE ends|restores|agrees`. At the end `b` shows `last`.
    fn judge(is_lasting: bool, steps: &str, last: Option<WriteId>) -> Vec<Guarantee> {
        let mut history = History::default();
        history.skew = Duration::from_secs(1);
        let holders = [history.attach(), history.attach()];
        let readers = holders.map(|it| history.reader(String::new(), it));
        let place = Place {
            network: "net",
            key: "k".to_owned(),
        };
        for step in steps.split(", ") {
            let words: Vec<&str> = step.split(' ').collect();
            let node = usize::from(words[0] == "b");
            match words[1..] {
                ["ends"] => history.end(holders[node]),
                ["restores"] => _ = history.restore(holders[node]),
                ["agrees"] => history.agree("net", &holders),
                ["misses", value] => history.show_delete(readers[node], value.parse().unwrap()),
                ["shows", value] => history.show(readers[node], value.parse().unwrap()),
                [second, action] => {
                    let action = if action == "put" {
                        Action::Put
                    } else {
                        Action::Delete
                    };
                    let time = Duration::from_secs(second.parse().unwrap());
                    history.confirm(
                        readers[node],
                        place.clone(),
                        (action, is_lasting),
                        [time; 2],
                    );
                }
                _ => panic!("{step}"),
            }
        }
        let end = history.reader(String::new(), holders[1]);
        history.show_finally(
            end,
            "net",
            &last.map(|it| (place, it)).into_iter().collect(),
        );
        history.violations().iter().map(|it| it.of).collect()
    }

    #[test]
    fn each_rule_accepts_what_is_promised_and_nothing_else() {
        use Guarantee::{Forwards, LaterWins, NoReturn, OneTable, Stays};
        for (is_lasting, steps, last, broken) in [
            (false, "a 0 put", Some(0), None),
            (false, "a 0 put", None, Some(Stays)),
            (false, "a 0 put, a ends", None, None),
            (false, "a 0 put, a ends", Some(0), Some(NoReturn)),
            (false, "a 0 put, a ends, b 5 put", None, Some(Stays)),
            (true, "a 0 put, a ends", None, None),
            (true, "a 0 put, b shows 0, a ends", None, Some(Stays)),
            (true, "a 0 put, a agrees, a ends", None, Some(Stays)),
            (true, "a 0 put, a 1 delete, a restores", Some(0), None),
            (
                true,
                "a 0 put, a 1 delete, a agrees, a restores",
                Some(0),
                Some(NoReturn),
            ),
            (
                true,
                "a 0 put, a 1 put, b misses 0",
                Some(1),
                Some(OneTable),
            ),
            (true, "a 0 put, a 1 delete, b misses 0", None, None),
            (true, "a 0 put, b 1 put", Some(0), None),
            (true, "a 0 put, b 2 put", Some(0), Some(LaterWins)),
            (
                true,
                "a 0 put, b shows 0, b 0 put",
                Some(0),
                Some(LaterWins),
            ),
            (true, "a 0 put, b 2 delete", Some(0), Some(NoReturn)),
            (true, "a 0 put, a 1 delete, b 2 put", None, None),
            (true, "a 0 put, a 1 delete, b 3 put", None, Some(Stays)),
            (
                true,
                "a 0 put, a 0 put, b shows 1, b shows 0",
                Some(1),
                Some(Forwards),
            ),
        ] {
            assert_eq!(
                judge(is_lasting, steps, last),
                Vec::from_iter(broken),
                "{steps}: {last:?}"
            );
        }
    }

    #[test]
    fn manual_lists_exactly_these_guarantees() {
        let manual = include_str!("../../../docs/reference/database.md");
        let rows = manual.lines().filter_map(|line| line.strip_prefix("| **"));
        let names: Vec<&str> = rows
            .filter_map(|row| Some(row.split_once(".**")?.0))
            .collect();
        assert_eq!(names, Guarantee::ALL.map(|(_, name)| name));
    }
}
