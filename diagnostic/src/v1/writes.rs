//! Performs the writes of all endpoints. They go to the merged table, and are confirmed when the disk has them.

use networkdb::internal::Node;
use networkdb::internal::engine::{Accepted, Tenure, Write, WriteAction};
use networkdb::{NetworkId, TableName, TableOptions, WriteError};
use serde::Deserialize;
use utoipa::ToSchema;

use super::span::Ttl;
use crate::http::Problem;

/// The client's choice of what ends an entry.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct Lifetime {
    tenure: Tenure,
    ttl: Option<Ttl>,
}

/// The one option of a table that a Rust program has opened. A table with both options is lasting.
#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub(super) enum TableOption {
    /// Each node stores the entries, but they end with their owner.
    Stored,
    /// The entries outlive their writer, but the other nodes keep them only in memory.
    ClusterOwned,
}

impl Lifetime {
    pub(super) fn new(
        lasting: Option<bool>,
        option: Option<TableOption>,
        ttl: Option<Ttl>,
    ) -> Result<Self, &'static str> {
        let plain = TableOptions::default();
        let tenure = match (lasting, option) {
            (None, None) => Tenure::Unchanged,
            (Some(false), None) => Tenure::Owned,
            (Some(true), None) => Tenure::Lasting,
            (None, Some(TableOption::Stored)) => Tenure::In(plain.stored()),
            (None, Some(TableOption::ClusterOwned)) => Tenure::In(plain.cluster_owned()),
            (Some(_), Some(_)) => return Err("lasting and table_option cannot be combined"),
        };
        Ok(Self { tenure, ttl })
    }
}

/// Returns true for a network in which the agents keep their own state.
#[must_use]
pub fn is_agent_network(network: &str) -> bool {
    network == "_cluster" || network.starts_with("_host-")
}

/// Returns true for the key under which the agents keep a copy of a network's definition in that network.
pub(super) fn is_definition(network: &NetworkId, table: &TableName, key: &str) -> bool {
    table.as_str() == "definition" && key == network.as_str()
}

/// Directs a write to the merged table.
///
/// A write to the state of the agents reaches only tables without options, and ends no entry of a twin.
pub(super) fn direct(db: &Node, mut write: Write, lifetime: Lifetime) -> Result<Write, Problem> {
    let Lifetime { tenure, ttl } = lifetime;
    if let Some(ttl) = ttl {
        write.action = WriteAction::Expiring(Box::new(write.action), ttl.0);
    }
    if is_agent_network(write.network.as_str())
        || is_definition(&write.network, &write.table, write.key.as_str())
    {
        let mut tables = db.tables(&write.network).into_iter();
        let has_twin = tables.any(|it| it != write.table && it.as_str() == write.table.as_str());
        if has_twin || !matches!(tenure, Tenure::Unchanged | Tenure::Owned) {
            return Err(Problem::read_only(format!(
                "only the agents write stored entries in table {} of network {}",
                write.table, write.network
            )));
        }
        return Ok(write);
    }
    let action = WriteAction::Merged(Box::new(write.action), tenure);
    Ok(Write { action, ..write })
}

/// Performs one write.
pub(super) async fn perform(
    db: &Node,
    write: Write,
    lifetime: Lifetime,
) -> Result<Accepted, Problem> {
    let write = direct(db, write, lifetime)?;
    let needs_flush = needs_flush(&write);
    let accepted = db.perform(write).await?;
    if needs_flush {
        db.flush_to_disk().await?;
    }
    Ok(accepted)
}

/// Performs writes that [`direct`] has returned, and returns the result of each.
pub(super) async fn perform_all(
    db: &Node,
    writes: Vec<Write>,
) -> Result<Vec<Result<Accepted, WriteError>>, Problem> {
    let needs_flush = writes.iter().any(needs_flush);
    let mut results = db.write_batch(writes).await?;
    if needs_flush && let Err(error) = db.flush_to_disk().await {
        for result in results.iter_mut().filter(|it| it.is_ok()) {
            *result = Err(error.clone());
        }
    }
    Ok(results)
}

/// Returns true if the node does not wait for the disk by itself.
fn needs_flush(write: &Write) -> bool {
    !matches!(write.action, WriteAction::Merged(..))
}
