//! The limits on the numbers of entries and of tables in a network.
//!
//! A table counts while it has a value. Tables that hold only dead records have a higher limit of their own, because each
//! of them makes every sync longer. The tables of users cannot keep out the records of the agents.

use super::{Network, Tables, WriteError};
use crate::id::TableName;

/// Name of the limit on entries in [`WriteError::Full`].
pub(super) const ENTRIES: &str = "entries";
/// Name of the limit on tables in [`WriteError::Full`].
const TABLES: &str = "tables";
/// Name of the limit that includes emptied tables.
const ALL_TABLES: &str = "tables with entries or recent deletes";

impl Tables {
    /// Refuses a new record that would exceed a limit. `is_value` is false for a dead record.
    pub(super) fn check_room(
        &self,
        network: &Network,
        table: &TableName,
        is_value: bool,
    ) -> Result<(), WriteError> {
        let id = network.tables.id();
        if !id.is_of_agents() && table.is_of_agents(id) && network.tables.has_reserve(&self.config)
        {
            return Ok(());
        }
        let full = |what, limit| Err(WriteError::Full { what, limit });
        if network.entries >= self.config.entries_max {
            return full(ENTRIES, self.config.entries_max);
        }
        if network.tables.table_count() < self.config.tables_max {
            return Ok(());
        }
        let held = network.tables.table(table);
        if held.as_ref().is_some_and(|it| !is_value || it.has_values()) {
            return Ok(());
        }
        let all_max = self.config.all_tables_max();
        let tables = network.tables.tables();
        if is_value && tables.iter().filter(|it| it.has_values()).count() >= self.config.tables_max
        {
            return full(TABLES, self.config.tables_max);
        }
        if held.is_none() && tables.len() >= all_max {
            return full(ALL_TABLES, all_max);
        }
        Ok(())
    }
}
