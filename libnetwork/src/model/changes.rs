//! Merges the commands that have changed one service or network.
//!
//! When two hosts write a record concurrently, the higher version replaces the whole record, so one command would be
//! lost. Each command therefore also stores a [`Change`] in a table entry of its own, and the record lists the changes
//! that it includes. A host applies each change that the record does not list.
//!
//! A host never applies a listed change again. So an edit that stores no change, such as one by the labels of a
//! container, is not undone.
//!
//! A change supersedes the changes that its host had seen. Among concurrent changes, a removal wins over a value;
//! otherwise the later change wins.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::model::addresses::defaults::RemovedNetwork;
use crate::model::protection::Protection;

/// Field of a record with the ids of the changes that it includes.
pub(crate) const INCLUDED: &str = "changes";

/// Number of changes that a definition keeps while every host has its record. The record keeps the effect of older ones.
const CHANGES_MAX: usize = 64;

/// Ids of changes, or names of settings.
pub(crate) type Set = BTreeSet<String>;

/// A definition whose settings merge.
pub(crate) trait Mergeable:
    Clone + Debug + DeserializeOwned + PartialEq + Serialize
{
    /// Returns the values of its settings by their names.
    fn settings(&self) -> BTreeMap<String, String>;

    fn copy_setting(&mut self, name: &str, from: &Self);

    /// Returns true if the definition comes from container labels. A command replaces such a definition as a whole.
    fn is_implicit(&self) -> bool;

    /// Returns true if the record of this definition is kept even when a concurrent command removes the definition.
    fn outlives_removal(&self) -> bool;

    /// Copies the irreversible settings from the `earlier` record that this definition replaces.
    fn inherit(&mut self, _earlier: &Self) {}

    /// Returns the ids of the changes that its record includes, or `None` if an agent before 0.1.3 has created the
    /// record.
    fn included(&mut self) -> &mut Option<Set>;

    /// Returns this definition with the ids of the changes that its record includes.
    fn including(mut self, ids: &Set) -> Self {
        *self.included() = Some(ids.clone());
        self
    }
}

/// A setting that a command changes, with its values as the operator sees them.
#[doc(hidden)]
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Difference {
    /// The name of the setting in files and in the API.
    pub key: String,
    /// The value before the command.
    pub old: String,
    /// The value after the command.
    pub new: String,
}

/// The effect of one command.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct Change<T> {
    pub(crate) id: String,
    /// Table time of its entry.
    #[serde(skip)]
    pub(crate) time: u64,
    pub(crate) host: String,
    /// True if the command has created the definition, or has replaced a definition that came from container labels.
    pub(crate) is_creation: bool,
    /// The ids of the changes that the host knew when it ran the command.
    pub(crate) seen: Set,
    /// The names of the settings that the command has set or removed.
    pub(crate) named: Set,
    /// The definition afterwards, `None` if it was removed.
    pub(crate) after: Option<T>,
    /// The network that the command has removed, if that was created through an engine. Earlier releases lack this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) removed: Option<RemovedNetwork>,
    /// The protection that the creation of a network has requested, if it got more from a removed network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) asked: Option<Protection>,
}

/// The changes of one definition, oldest first.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Changes<T> {
    all: Vec<Change<T>>,
    /// For each id, the positions of the changes that have seen it.
    successors: BTreeMap<String, Vec<usize>>,
}

/// Two concurrent commands that conflict.
#[derive(Debug, PartialEq)]
pub(crate) struct Dispute<'a, T> {
    /// The setting on which the commands disagree. `None` if the winner has removed the definition.
    pub(crate) setting: Option<&'a String>,
    pub(crate) winner: &'a Change<T>,
    pub(crate) loser: &'a Change<T>,
}

impl Difference {
    /// Compares the old values of a setting with the new ones, in any order. Returns `None` if they are equal.
    pub(crate) fn new<T: IntoIterator<Item: ToString>>(key: &str, old: T, new: T) -> Option<Self> {
        let [old, new] = [old, new].map(|values| {
            let texts = Set::from_iter(values.into_iter().map(|it| it.to_string()));
            match texts.is_empty() {
                true => "(none)".to_owned(),
                false => Vec::from_iter(texts).join(", "),
            }
        });
        let key = key.to_owned();
        (old != new).then_some(Self { key, old, new })
    }
}

impl<T: Mergeable> Change<T> {
    pub(crate) fn value(&self, setting: &str) -> Option<String> {
        self.after.as_ref()?.settings().remove(setting)
    }
}

impl<T: Mergeable> FromIterator<Change<T>> for Changes<T> {
    fn from_iter<I: IntoIterator<Item = Change<T>>>(changes: I) -> Self {
        let mut all = Vec::from_iter(changes);
        all.sort_by(|one, two| (one.time, &one.id).cmp(&(two.time, &two.id)));
        all.dedup();
        let mut successors = BTreeMap::from_iter(all.iter().map(|it| (it.id.clone(), Vec::new())));
        for (position, change) in all.iter().enumerate() {
            for id in &change.seen {
                if let Some(positions) = successors.get_mut(id) {
                    positions.push(position);
                }
            }
        }
        Self { all, successors }
    }
}

impl<T: Mergeable> Changes<T> {
    pub(crate) fn ids(&self) -> Set {
        self.before(u64::MAX)
    }

    /// Returns the latest change.
    pub(crate) fn last(&self) -> Option<&Change<T>> {
        self.all.last()
    }

    /// Returns the latest creation.
    pub(crate) fn creation(&self) -> Option<&Change<T>> {
        self.all.iter().rfind(|it| it.is_creation)
    }

    /// Returns the ids of the changes before a table time.
    pub(crate) fn before(&self, time: u64) -> Set {
        let earlier = self.all.iter().filter(|it| it.time < time);
        earlier.map(|it| it.id.clone()).collect()
    }

    /// Returns the ids that an update of the settings `named` need not list as seen, because it does not supersede them.
    /// Without them, the size of an update does not depend on the number of earlier changes.
    pub(crate) fn unaffected_by(&self, named: &Set) -> Set {
        let unaffected = self.all.iter().filter(|it| {
            let is_latest = self.successors(it).next().is_none();
            it.after.is_some() && it.named.is_disjoint(named) && !is_latest
        });
        unaffected.map(|it| it.id.clone()).collect()
    }

    fn successors(&self, change: &Change<T>) -> impl Iterator<Item = &Change<T>> {
        self.successors[&change.id].iter().map(|it| &self.all[*it])
    }

    /// Returns the changes that no later creation or removal has superseded.
    fn current(&self) -> impl DoubleEndedIterator<Item = &Change<T>> + Clone {
        self.all.iter().filter(|change| {
            let ends =
                |it: &Change<T>| it.is_creation || it.after.is_none() || change.after.is_none();
            !self.successors(change).any(ends)
        })
    }

    /// Returns, for each setting, the changes that set it and are not superseded. The last change in a list wins.
    fn writers(&self) -> BTreeMap<&String, Vec<&Change<T>>> {
        let mut all: BTreeMap<_, Vec<&Change<T>>> = BTreeMap::new();
        for change in self.current() {
            for name in &change.named {
                if !self.successors(change).any(|it| it.named.contains(name)) {
                    all.entry(name).or_default().push(change);
                }
            }
        }
        for (name, writers) in all.iter_mut().filter(|(_, it)| it.len() > 1) {
            writers.sort_by_key(|it| it.value(name).is_none());
        }
        all
    }

    /// Returns the definition `held` after applying the changes that its record lacks. `included` has the ids of the
    /// changes that the record already includes.
    pub(crate) fn merge(&self, held: Option<T>, included: &Set) -> Option<T> {
        let missing = self.current().filter(|it| !included.contains(&it.id));
        let of_command = held.as_ref().filter(|it| !it.is_implicit());
        if missing.clone().any(|it| it.after.is_none()) {
            return held.filter(T::outlives_removal);
        }
        let is_removed = self.current().any(|it| it.after.is_none());
        let Some(newest) = missing.clone().next_back().filter(|_| !is_removed) else {
            return held;
        };
        let creation = missing.clone().rfind(|it| it.is_creation);
        let base = creation.or(of_command.is_none().then_some(newest));
        let mut merged = base.map_or(of_command, |it| it.after.as_ref())?.clone();
        let named = BTreeSet::from_iter(missing.flat_map(|it| &it.named));
        for (name, writers) in self.writers() {
            if base.is_some() || named.contains(name) {
                merged.copy_setting(name, writers.last()?.after.as_ref()?);
            }
        }
        held.iter().for_each(|it| merged.inherit(it));
        Some(merged)
    }

    /// Returns true if the commands agree that the definition is removed, and a record with `included` does not know that.
    pub(crate) fn has_missed_removal(&self, included: &Set) -> bool {
        self.current().all(|it| it.after.is_none())
            && self.current().any(|it| !included.contains(&it.id))
    }

    /// Returns the commands that have lost against a concurrent one.
    pub(crate) fn disputes(&self) -> Vec<Dispute<'_, T>> {
        if let Some(winner) = self.current().find(|it| it.after.is_none()) {
            let losers = self.current().filter(|it| it.after.is_some());
            return losers
                .map(|loser| Dispute {
                    setting: None,
                    winner,
                    loser,
                })
                .collect();
        }
        let mut disputes = Vec::new();
        for (name, mut writers) in self.writers() {
            let winner = writers.pop().expect("each setting has a writer");
            writers.retain(|it| it.value(name) != winner.value(name));
            let setting = Some(name);
            disputes.extend(writers.into_iter().map(|loser| Dispute {
                setting,
                winner,
                loser,
            }));
        }
        disputes
    }

    /// Returns the ids of the changes that later ones have superseded, oldest first.
    pub(crate) fn obsolete(&self) -> Vec<&String> {
        let needed = self.needed();
        let ids = self.all.iter().map(|it| &it.id);
        ids.filter(|id| !needed.contains(id)).collect()
    }

    /// Returns the ids of the oldest changes that still have an effect. They may be dropped only if every host has a
    /// record that includes them. Otherwise the record of a host that lacks them could win.
    pub(crate) fn excess(&self) -> Vec<&String> {
        let needed = self.needed();
        let ids = self.all.iter().map(|it| &it.id);
        let excess = needed.len().saturating_sub(CHANGES_MAX);
        ids.filter(|id| needed.contains(id)).take(excess).collect()
    }

    fn needed(&self) -> BTreeSet<&String> {
        let writers = self.writers().into_values().flatten().map(|it| &it.id);
        let marks = self.current().filter(|it| {
            it.is_creation || it.after.is_none() || self.successors(it).next().is_none()
        });
        writers.chain(marks.map(|it| &it.id)).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::model::services::ServiceDefinition;

    fn web(ports: &[(u16, u16)]) -> ServiceDefinition {
        let ports = ports.iter().map(|(port, target)| json!({"protocol": "tcp", "published_port": port, "target_port": target}));
        serde_json::from_value(
            json!({"network": "0123", "name": "web", "ports": Vec::from_iter(ports)}),
        )
        .unwrap()
    }

    proptest! {
        /// Each command sets a port to a target or closes it, and has seen the earlier ones of its side.
        #[test]
        fn order_grouping_and_repetition_do_not_matter(
            commands in prop::collection::vec((0..3_u8, 1..4_u16, 0..3_u16), 1..9),
            batches in prop::collection::vec(prop::collection::vec(0..9_usize, 0..4), 0..6),
        ) {
            let all = commands.iter().enumerate().map(|(at, (side, port, target))| Change {
                id: at.to_string(),
                time: at as u64,
                host: side.to_string(),
                is_creation: false,
                removed: None,
                asked: None,
                seen: (0..at).filter(|it| commands[*it].0 == *side).map(|it| it.to_string()).collect(),
                named: [format!("port {port}/tcp")].into(),
                after: Some(web(&[(*port, *target)][..usize::from(*target > 0)])),
            });
            let all: Vec<Change<_>> = all.collect();
            let base = Some(web(&[(1, 9), (2, 9)]));
            let mut held = base.clone();
            let mut known = Changes::from_iter([]);
            for batch in batches.into_iter().chain([(0..9).collect()]) {
                let included = known.ids();
                known = known.all.into_iter().chain(batch.iter().filter_map(|at| all.get(*at).cloned())).collect();
                held = known.merge(held, &included);
            }
            let settings = held.unwrap().settings();
            prop_assert_eq!(&settings, &known.merge(base, &Set::new()).unwrap().settings());
            for port in 1..4 {
                let last = |side| commands.iter().rfind(|it| (it.0, it.1) == (side, port)).map(|it| it.2);
                let (targets, name): (BTreeSet<u16>, _) = ((0..3).filter_map(last).collect(), format!("port {port}/tcp"));
                prop_assert!(targets.is_empty() || settings.contains_key(&name) != targets.contains(&0));
                prop_assert_eq!(known.disputes().iter().any(|it| it.setting == Some(&name)), targets.len() > 1);
            }
        }
    }
}
