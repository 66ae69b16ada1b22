//! Remembers the networks that were removed from Docker, and the commands that have removed them.

use std::collections::{BTreeSet, VecDeque};

/// Number of removed networks that are remembered.
const REMOVED_MAX: usize = 1_024;

/// The command that has removed a network.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Remover {
    Unknown,
    Rm,
    Prune,
}

/// The ids of the removed networks, the latest first.
#[derive(Debug, Default)]
pub(super) struct Removals(VecDeque<(String, Remover)>);

impl Removals {
    pub(super) fn add(&mut self, id: String) {
        self.0.truncate(REMOVED_MAX - 1);
        self.0.push_front((id, Remover::Unknown));
    }

    /// Attributes all unexplained removals to a command.
    pub(super) fn blame(&mut self, remover: Remover) {
        let unknown = self.0.iter_mut().filter(|it| it.1 == Remover::Unknown);
        unknown.for_each(|it| it.1 = remover);
    }

    pub(super) fn last(&self) -> Option<&String> {
        self.0.front().map(|it| &it.0)
    }

    pub(super) fn all(&self) -> BTreeSet<String> {
        self.0.iter().map(|it| it.0.clone()).collect()
    }

    pub(super) fn by(&self, remover: Remover) -> BTreeSet<String> {
        let removed = self.0.iter().filter(|it| it.1 == remover);
        removed.map(|it| it.0.clone()).collect()
    }
}
