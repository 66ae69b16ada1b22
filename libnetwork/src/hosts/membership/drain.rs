//! The hosts that an operator has drained for maintenance.
//!
//! Any host can set the mark, and all hosts store it, so it outlasts reboots and can change while its host is down. The
//! drained host disables its own records of services. So the balancers and the name servers need not know the mark.
//!
//! Tests: `hosts/drain.bats`, `hosts/maintenance.bats`.

use std::collections::BTreeSet;

use networkdb::internal::{Node, NodeTag};
use networkdb::{Closed, Mirror, NodeId, WriteError};

use super::Membership;
use crate::model::tables::{delete, table, tag_in};

/// Table with an empty entry under the tag of each drained host.
const DRAINED: &str = "drained";

impl Membership {
    /// Returns true if a host is drained.
    #[must_use]
    pub fn is_drained(&self, host: &NodeId) -> bool {
        let found = table(&self.0.node, DRAINED).get(&host.tag().to_string());
        found.is_ok_and(|it| it.is_some())
    }

    /// Returns the tags of the drained hosts. They can include hosts that are no longer in the cluster.
    #[must_use]
    pub fn drained(&self) -> BTreeSet<NodeTag> {
        drained(&self.0.node)
    }

    /// Drains or resumes a host. Also deletes the marks of the hosts that are no longer in the cluster.
    pub async fn set_drained(&self, host: &NodeId, is_drained: bool) -> Result<(), WriteError> {
        let marks = table(&self.0.node, DRAINED);
        for tag in self.drained().intersection(&self.map().lives().ended()) {
            delete(&marks, &tag.to_string()).await?;
        }
        let key = host.tag().to_string();
        match is_drained {
            true => marks.put(&key, &Vec::new()).await.map(drop),
            false => delete(&marks, &key).await,
        }
    }

    /// Returns a copy of the marks, in order to wait for their changes.
    pub(crate) async fn watch_drains(&self) -> Result<Mirror<Vec<u8>>, Closed> {
        table(&self.0.node, DRAINED).mirror("").await
    }
}

pub(crate) fn drained(db: &Node) -> BTreeSet<NodeTag> {
    let marks = table(db, DRAINED);
    let tags = marks.iter().filter_map(|it| tag_in(it.key.as_str()));
    tags.collect()
}
