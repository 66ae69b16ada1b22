//! Selects the events and the tables of a watch.

use super::WatchEvent;
use crate::engine::{Audience, NetworkTables, Store};
use crate::id::{Key, NetworkId, TableName};

/// Selects the events of a watch. The default selects the changes of all tables.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct WatchFilter {
    /// Limits the watch to one network.
    pub network: Option<NetworkId>,
    /// Limits the watch to tables with this name.
    pub table: Option<TableName>,
    /// Limits the watch to some keys.
    pub keys: KeyFilter,
    /// True if the watch also reports members: first the members that are up, then each member that comes up or goes
    /// down.
    pub members: bool,
    /// True if the twins of a name are reported as one table without options.
    pub is_merged: bool,
    /// True if each snapshot has no entries, for a watcher that reads them itself.
    pub omits_entries: bool,
}

/// Selects the keys of a watch.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub enum KeyFilter {
    /// All keys.
    #[default]
    All,
    /// One key.
    Exact(Key),
    /// The keys that begin with a text.
    Prefix(String),
}

impl KeyFilter {
    pub(super) fn selects(&self, key: &Key) -> bool {
        match self {
            Self::All => true,
            Self::Exact(only) => key == only,
            Self::Prefix(prefix) => key.as_str().starts_with(prefix),
        }
    }
}

impl WatchFilter {
    /// Returns an event as the watch reports it, or `None` if the watch does not select it.
    pub(super) fn select(&self, event: &WatchEvent) -> Option<WatchEvent> {
        let foreign = match self.is_merged {
            true => Audience::Twin,
            false => Audience::Merged,
        };
        let (network, table, key) = match event {
            WatchEvent::Change(change) if change.audience == foreign => return None,
            WatchEvent::Change(change) => (&change.network, &change.table, &change.key),
            WatchEvent::Lost(entry) => (&entry.network, &entry.table, &entry.key),
            WatchEvent::MemberUp { .. } | WatchEvent::MemberDown { .. } => {
                return self.members.then(|| event.clone());
            }
            WatchEvent::Resync => return Some(WatchEvent::Resync),
        };
        if self.network.as_ref().is_some_and(|only| only != network) || !self.keys.selects(key) {
            return None;
        }
        let table = self.shown(table)?;
        let mut event = event.clone();
        match &mut event {
            WatchEvent::Change(change) => change.table = table,
            WatchEvent::Lost(entry) => entry.table = table,
            WatchEvent::MemberUp { .. } | WatchEvent::MemberDown { .. } | WatchEvent::Resync => {}
        }
        Some(event)
    }

    /// Lists the networks that the watch selects, sorted.
    pub(super) fn networks_of(&self, store: &Store) -> Vec<NetworkId> {
        match &self.network {
            Some(only) => vec![only.clone()],
            None => store.networks(),
        }
    }

    /// Lists the tables of a network that the watch selects, sorted by name. They need not exist.
    pub(super) fn tables_of(&self, tables: &NetworkTables) -> Vec<TableName> {
        if let Some(only) = &self.table {
            return Vec::from_iter(self.shown(only).filter(|it| !it.is_internal()));
        }
        let tables = tables.tables();
        let names = tables.iter().filter_map(|it| self.shown(it.name()));
        let mut names: Vec<TableName> = names.collect();
        names.sort_unstable();
        names.dedup();
        names
    }

    /// Returns the name under which the watch reports a table, or `None` if it does not select the table.
    fn shown(&self, table: &TableName) -> Option<TableName> {
        if !self.is_merged {
            let is_selected = self.table.as_ref().is_none_or(|only| only == table);
            return (is_selected && !table.is_internal()).then(|| table.clone());
        }
        let only = self.table.as_ref();
        let is_selected = only.is_none_or(|only| only.as_str() == table.as_str());
        is_selected.then(|| table.merged())?
    }
}
