//! Performs the writes of all endpoints. They go to the merged table, and are confirmed when the disk has them.

use networkdb::internal::Node;
use networkdb::internal::engine::{Accepted, Tenure, Write, WriteAction};
use networkdb::{NetworkId, TableName, WriteError};

use crate::http::Problem;

/// Returns true for a network in which the agents keep their own state.
#[must_use]
pub fn is_agent_network(network: &str) -> bool {
    network == "_cluster" || network.starts_with("_host-")
}

/// Returns true for the key under which the agents keep a copy of a network's definition in that network.
pub(super) fn is_definition(network: &NetworkId, table: &TableName, key: &str) -> bool {
    table.as_str() == "definition" && key == network.as_str()
}

/// Directs a write to the merged table. `lasting` is the client's choice.
///
/// A write to the state of the agents reaches only tables without options, and ends no entry of a twin.
pub(super) fn direct(db: &Node, write: Write, lasting: Option<bool>) -> Result<Write, Problem> {
    if is_agent_network(write.network.as_str())
        || is_definition(&write.network, &write.table, write.key.as_str())
    {
        let mut tables = db.tables(&write.network).into_iter();
        let has_twin = tables.any(|it| it != write.table && it.as_str() == write.table.as_str());
        if has_twin || lasting == Some(true) {
            return Err(Problem::read_only(format!(
                "only the agents write stored entries in table {} of network {}",
                write.table, write.network
            )));
        }
        return Ok(write);
    }
    let tenure = match lasting {
        None => Tenure::Unchanged,
        Some(false) => Tenure::Owned,
        Some(true) => Tenure::Lasting,
    };
    let action = WriteAction::Merged(Box::new(write.action), tenure);
    Ok(Write { action, ..write })
}

/// Performs one write.
pub(super) async fn perform(
    db: &Node,
    write: Write,
    lasting: Option<bool>,
) -> Result<Accepted, Problem> {
    let write = direct(db, write, lasting)?;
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
