//! Performs the writes of all endpoints. They go to the merged table, and are confirmed when the disk has them.

use networkdb::internal::Node;
use networkdb::internal::engine::{Accepted, Tenure, Write, WriteAction};
use networkdb::{TableOptions, WriteError};
use serde::Deserialize;
use utoipa::ToSchema;

use super::span::Ttl;
use crate::http::Problem;

/// The client's choice of what ends an entry.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct Lifetime {
    /// `None` if the client names no kind.
    tenure: Option<Tenure>,
    ttl: Option<Ttl>,
}

/// A kind of entry, named like the option of the library.
#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub(super) enum TableOption {
    /// An owned entry that each attached node stores.
    Stored,
    /// A lasting entry.
    ClusterOwned,
}

impl Lifetime {
    pub(super) fn new(
        lasting: Option<bool>,
        option: Option<TableOption>,
        ttl: Option<Ttl>,
    ) -> Result<Self, &'static str> {
        let plain = TableOptions::default();
        let options = match (lasting, option) {
            (None, None) => None,
            (Some(false), None) => Some(plain),
            (Some(true), None) => Some(plain.stored().cluster_owned()),
            (None, Some(TableOption::Stored)) => Some(plain.stored()),
            (None, Some(TableOption::ClusterOwned)) => Some(plain.cluster_owned()),
            (Some(_), Some(_)) => return Err("lasting and table_option cannot be combined"),
        };
        let tenure = options.map(Tenure::Always);
        Ok(Self { tenure, ttl })
    }
}

/// Directs a write to the merged table. A new entry is lasting, except in the tables that the agents read.
///
/// A write to the state of the agents reaches only tables without options.
pub(super) fn direct(db: &Node, mut write: Write, lifetime: Lifetime) -> Result<Write, Problem> {
    let Lifetime { tenure, ttl } = lifetime;
    let plain = TableOptions::default();
    if let Some(ttl) = ttl {
        write.action = WriteAction::Expiring(Box::new(write.action), ttl.0);
    }
    if write.table.is_reserved(&write.network, write.key.as_str()) {
        let mut tables = db.tables(&write.network).into_iter();
        let has_twin = tables.any(|it| it != write.table && it.as_str() == write.table.as_str());
        if has_twin || tenure.is_some_and(|it| it != Tenure::Always(plain)) {
            return Err(Problem::read_only(format!(
                "only the agents write stored entries in table {} of network {}",
                write.table, write.network
            )));
        }
        return Ok(write);
    }
    let new = match write.table.is_read_by_agents(&write.network) {
        true => plain,
        false => plain.stored().cluster_owned(),
    };
    let tenure = tenure.unwrap_or(Tenure::IfNew(new));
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
    let accepted = db.perform(write).await?;
    if !accepted.table.is_lasting() {
        db.flush_to_disk().await?;
    }
    Ok(accepted)
}

/// Performs writes that [`direct`] has returned, and returns the result of each.
pub(super) async fn perform_all(
    db: &Node,
    writes: Vec<Write>,
) -> Result<Vec<Result<Accepted, WriteError>>, Problem> {
    let mut results = db.unsynced().write_batch(writes).await?;
    if let Err(error) = db.flush_to_disk().await {
        for result in results.iter_mut().filter(|it| it.is_ok()) {
            *result = Err(error.clone());
        }
    }
    Ok(results)
}
