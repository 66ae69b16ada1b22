//! Selects the events and the tables of a watch.

use super::WatchEvent;
use crate::engine::{Audience, NetworkTables, RecordRef};
use crate::id::{NetworkId, TableName};

/// Selects the events of a watch. The default selects the changes of all tables.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct WatchFilter {
    /// Limits the watch to one network.
    pub network: Option<NetworkId>,
    /// Limits the watch to tables with this name.
    pub table: Option<TableName>,
    /// True if the watch also reports members: first the members that are up, then each member that comes up or goes
    /// down.
    pub members: bool,
    /// True if the twins of a name are reported as one table without options.
    pub is_merged: bool,
}

impl WatchFilter {
    /// Returns an event as the watch reports it, or `None` if the watch does not select it.
    pub(super) fn select(&self, event: &WatchEvent) -> Option<WatchEvent> {
        let foreign = match self.is_merged {
            true => Audience::Twin,
            false => Audience::Merged,
        };
        let table = match event {
            WatchEvent::Change(change) if change.audience == foreign => return None,
            WatchEvent::Change(change) => self.shown(&change.network, &change.table)?,
            WatchEvent::Lost(entry) => self.shown(&entry.network, &entry.table)?,
            WatchEvent::MemberUp { .. } | WatchEvent::MemberDown { .. } => {
                return self.members.then(|| event.clone());
            }
            WatchEvent::Resync => return Some(WatchEvent::Resync),
        };
        let mut event = event.clone();
        match &mut event {
            WatchEvent::Change(change) => change.table = table,
            WatchEvent::Lost(entry) => entry.table = table,
            WatchEvent::MemberUp { .. } | WatchEvent::MemberDown { .. } | WatchEvent::Resync => {}
        }
        Some(event)
    }

    /// Lists the tables of a network that the watch selects, sorted by name.
    pub(super) fn tables_of(&self, network: &NetworkId, tables: &NetworkTables) -> Vec<TableName> {
        let tables = tables.tables();
        let names = tables
            .iter()
            .filter_map(|it| self.shown(network, it.name()));
        let mut names: Vec<TableName> = names.collect();
        names.sort_unstable();
        names.dedup();
        names
    }

    /// Calls `each` for the records of one step of a walk. Returns the next position, `None` at the end.
    pub(super) fn walk_from(
        &self,
        (tables, name): (&NetworkTables, &TableName),
        position: u64,
        mut each: impl FnMut(&RecordRef<'_>),
    ) -> Option<u64> {
        if !self.is_merged {
            return tables.table(name)?.walk_from(position, each);
        }
        let merged = tables.merged(name);
        merged.walk_from(position, |_| true, |_, record| each(record))
    }

    /// Returns the name under which the watch reports a table, or `None` if it does not select the table.
    fn shown(&self, network: &NetworkId, table: &TableName) -> Option<TableName> {
        if self.network.as_ref().is_some_and(|only| only != network) {
            return None;
        }
        if !self.is_merged {
            let is_selected = self.table.as_ref().is_none_or(|only| only == table);
            return is_selected.then(|| table.clone());
        }
        let only = self.table.as_ref();
        let is_selected = only.is_none_or(|only| only.as_str() == table.as_str());
        is_selected.then(|| table.merged())?
    }
}
