//! Turns the events of successive watch streams into one series of changes.
//!
//! Each stream and each resync begins with a snapshot. [`Fold`] compares the snapshot with the entries that were
//! already reported, so the reported changes always add up to the current tables. To save memory, only a hash of each
//! value and its version is kept.

use std::collections::BTreeMap;

use bytes::Bytes;
use diagnostic::api::Base64;
use diagnostic::{ClientError, Event};
use serde::Deserialize;
use sha2::{Digest as _, Sha256};

/// The reason for a removal that happened while the watch was interrupted.
const MISSED: &str = "unknown";

/// Table and key of an entry.
type Name = (String, String);

/// An event of a watch.
#[derive(Clone, Debug)]
pub(super) enum Step {
    /// A new snapshot begins.
    Resync,
    /// An entry of the snapshot.
    Existing(Change),
    /// A change, which can also come during a snapshot.
    Changed(Change),
    /// The snapshot is complete.
    Synced,
}

/// The new state of an entry.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq)]
pub(super) struct Change {
    pub(super) table: String,
    pub(super) key: String,
    /// The new value; `None` if the entry was removed.
    value: Option<Base64>,
    pub(super) owner: Option<String>,
    pub(super) version: Option<String>,
    pub(super) is_lasting: Option<bool>,
    /// Seconds until the entry expires, as the agent has written them.
    pub(super) ttl: Option<serde_json::Number>,
    /// Why the entry was removed.
    pub(super) reason: Option<String>,
}

/// The entries that were reported to a watcher.
#[derive(Debug)]
pub(super) struct Fold {
    reported: BTreeMap<Name, [u8; 32]>,
    /// Reported entries that the current snapshot has not contained so far.
    unconfirmed: BTreeMap<Name, [u8; 32]>,
    /// True during the first snapshot if the watcher wants only changes.
    is_silent: bool,
}

impl Step {
    /// Parses an event. Returns `None` for an event that says nothing about the entries.
    pub(super) fn parse(event: &Event) -> Result<Option<Self>, ClientError> {
        let change = || {
            serde_json::from_str(&event.data).map_err(|reason| ClientError::Unexpected {
                target: "the watch".to_owned(),
                reason,
            })
        };
        Ok(Some(match event.name.as_str() {
            "resync" => Self::Resync,
            "snapshot" => Self::Existing(change()?),
            "create" | "update" | "delete" => Self::Changed(change()?),
            "synced" => Self::Synced,
            _ => return Ok(None),
        }))
    }

    pub(super) fn change(&self) -> Option<&Change> {
        match self {
            Self::Existing(change) | Self::Changed(change) => Some(change),
            Self::Resync | Self::Synced => None,
        }
    }
}

impl Change {
    pub(super) fn value(&self) -> Option<&Bytes> {
        self.value.as_ref().map(|value| &value.0)
    }

    /// Returns true for a removal, unless its reason is another one than that the node has left the network.
    pub(super) fn may_be_detach(&self) -> bool {
        self.value.is_none() && self.reason.as_ref().is_none_or(|it| it == "detached")
    }
}

impl Fold {
    pub(super) fn new(reports_existing: bool) -> Self {
        Self {
            reported: BTreeMap::new(),
            unconfirmed: BTreeMap::new(),
            is_silent: !reports_existing,
        }
    }

    /// Returns the changes to report for an event.
    pub(super) fn apply(&mut self, step: Step) -> Vec<Change> {
        match step {
            Step::Resync => self.unconfirmed.append(&mut self.reported),
            Step::Existing(change) => {
                if self.replace(&change) && !self.is_silent {
                    return vec![change];
                }
            }
            Step::Changed(change) => {
                // Report a write even if the value is unchanged, because programs use such writes as a signal.
                if self.replace(&change) || change.value.is_some() {
                    return vec![change];
                }
            }
            Step::Synced => {
                self.is_silent = false;
                let gone = std::mem::take(&mut self.unconfirmed).into_keys();
                let gone = gone.map(|(table, key)| Change {
                    table,
                    key,
                    reason: Some(MISSED.to_owned()),
                    ..Change::default()
                });
                return gone.collect();
            }
        }
        Vec::new()
    }

    /// Stores the state of an entry. Returns true if it differs from the state that was last reported.
    fn replace(&mut self, change: &Change) -> bool {
        let name = (change.table.clone(), change.key.clone());
        let unconfirmed = self.unconfirmed.remove(&name);
        let version = Sha256::new_with_prefix(change.version.as_deref().unwrap_or_default());
        let hash = (change.value()).map(|value| version.chain_update(value).finalize().into());
        let reported = match hash {
            Some(hash) => self.reported.insert(name, hash),
            None => self.reported.remove(&name),
        };
        unconfirmed.or(reported) != hash
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::option;
    use proptest::prelude::*;

    use super::*;

    fn change(key: u8, value: Option<u8>) -> Change {
        Change {
            table: "t".into(),
            key: key.to_string(),
            value: value.map(|value| Base64(vec![value].into())),
            reason: value.is_none().then(|| MISSED.to_owned()),
            ..Change::default()
        }
    }

    #[test]
    fn only_the_first_snapshot_is_silent() {
        let mut fold = Fold::new(false);
        let existing = |key, value| Step::Existing(change(key, Some(value)));
        let first = [existing(1, 0), existing(2, 0), existing(3, 0), Step::Synced];
        let second = [Step::Resync, existing(1, 0), existing(2, 1), Step::Synced];
        let steps = first.into_iter().chain(second);
        let changes: Vec<_> = steps.flat_map(|step| fold.apply(step)).collect();
        assert_eq!(changes, [change(2, Some(1)), change(3, None)]);
    }

    proptest! {
        /// Each stream has a snapshot of any content, may break within it, and has changes before and after its end.
        #[test]
        fn changes_add_up_to_the_table(streams in vec(
            (btree_map(0..6_u8, 0..3_u8, 0..6), vec((0..6_u8, option::of(0..3_u8)), 0..6), 0..8_usize), 1..6
        )) {
            let mut fold = Fold::new(true);
            let mut shown = BTreeMap::new();
            for (mut table, changes, synced_after) in streams {
                let mut steps = vec![Step::Resync];
                steps.extend(table.iter().map(|(key, value)| Step::Existing(change(*key, Some(*value)))));
                let synced_at = steps.len() + synced_after;
                for (key, value) in changes {
                    match value {
                        Some(value) => table.insert(key, value),
                        None => table.remove(&key),
                    };
                    steps.push(Step::Changed(change(key, value)));
                }
                let is_complete = synced_at <= steps.len();
                if is_complete {
                    steps.insert(synced_at, Step::Synced);
                }
                for change in steps.into_iter().flat_map(|step| fold.apply(step)) {
                    let key: u8 = change.key.parse().unwrap();
                    match change.value() {
                        Some(value) => drop(shown.insert(key, value[0])),
                        None => prop_assert!(shown.remove(&key).is_some()),
                    }
                }
                prop_assert!(!is_complete || shown == table);
            }
        }
    }
}
