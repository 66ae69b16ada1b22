//! Publishes the record of this host, and reads those of the others. The rules are in [`hosts`](crate::hosts::list).

use std::collections::BTreeSet;
use std::time::Duration;

use networkdb::internal::{Node, node::NodeStatus};
use networkdb::{Closed, NodeId, Raw, Table, TableName, WriteError};
use tokio::time::sleep;

use super::own::Own;
use super::owner::Precision;
use super::{Membership, life};
use crate::hosts::life::Lives;
use crate::hosts::list::{Host, HostRecord, Hosts, UnfitHosts};
use crate::model::tables::{cluster, stored_table};

/// Version in the record of a program that sets none.
pub(super) const LIBRARY_VERSION: &str = env!("CARGO_PKG_VERSION");

/// Number of pauses to wait for a host's record. A host that has just started, or was declared down, publishes its
/// record within that time.
const PUBLISH_PAUSES: u32 = 15;
/// Number of round trips to wait in addition for a distant host's record, because that host first reads the tables of
/// the cluster.
const PUBLISH_TRIPS: u32 = 12;
/// Pause between two looks at the records.
const PAUSE: Duration = Duration::from_millis(100);

impl Membership {
    /// Returns the hosts of the cluster.
    pub(crate) async fn hosts(&self) -> Result<Hosts, Closed> {
        let map = self.current_map(Precision::Smoothed).await?;
        with_own(&self.0.node, &map.lives, &map.own.version).await
    }

    /// Fails unless all hosts are known to have all capabilities. Waits up to 1.5 s for the records of hosts that are
    /// up, and longer if a host has a long round-trip time.
    pub async fn require_fit(&self) -> Result<Result<(), UnfitHosts>, Closed> {
        let mut pauses = 0;
        loop {
            let result = self.hosts().await?.require_fit();
            let may_pass = result.as_ref().is_err_and(UnfitHosts::may_pass);
            if !may_pass || has_waited(&self.0.node, pauses).await? {
                return Ok(result);
            }
            pauses += 1;
            sleep(PAUSE).await;
        }
    }

    /// Returns the hosts, for a decision that depends on their underlays. Waits like [`Self::require_fit`] for the
    /// records of hosts that have just joined. It waits only once per host, because a node that is no agent never
    /// publishes a record.
    pub(crate) async fn settled_hosts(&self) -> Result<Hosts, Closed> {
        let me = self.0.node.id();
        let mut pauses = 0;
        loop {
            let mut hosts: Vec<Host> = self.hosts().await?.iter().cloned().collect();
            let Some(own) = self.map().own.underlay.clone() else {
                return Ok(hosts.into_iter().collect());
            };
            let with_record = hosts.iter().filter(|host| host.name.is_some());
            let with_record: BTreeSet<&NodeId> = with_record.map(|host| &host.id).collect();
            // Wait for all live nodes, because a new member attaches to the tables a moment after it has joined.
            let live = self.0.node.cluster_peers().into_iter().map(|peer| peer.id);
            let missing: BTreeSet<NodeId> = live.filter(|id| !with_record.contains(id)).collect();
            let is_awaited = missing.is_subset(&self.map().own.awaited);
            if is_awaited || has_waited(&self.0.node, pauses).await? {
                self.note(|it| it.own.awaited = missing);
                if let Some(host) = hosts.iter_mut().find(|host| host.id == *me) {
                    host.underlay = Some(own);
                }
                return Ok(hosts.into_iter().collect());
            }
            pauses += 1;
            sleep(PAUSE).await;
        }
    }

    /// Writes the record of this host, unless the table has it.
    pub(crate) async fn publish_host(&self, status: &NodeStatus) -> Result<(), WriteError> {
        let Some(record) = outdated_record(&self.0.node, &self.map().own, status) else {
            return Ok(());
        };
        records(&self.0.node)
            .unsynced()
            .put(&key(self.0.node.id()), &encode(&record))
            .await
            .map(drop)
    }

    /// Sends a request to all hosts. A host that once answered late counts as silent until it answers a new request, so
    /// this call lets such a host count as responsive again.
    pub(super) async fn call_silent_hosts(&self) {
        let records = records(&self.0.node);
        let own = key(self.0.node.id());
        drop(
            records
                .await_creation(&own, Duration::from_millis(500))
                .await,
        );
    }
}

/// Returns the current record of this host if it needs to be published, or `None` if the table already has it.
pub(super) fn outdated_record(db: &Node, own: &Own, status: &NodeStatus) -> Option<HostRecord> {
    let mut record = HostRecord::new(status.hostname.clone(), own.version.clone(), status.epoch);
    record.underlay.clone_from(&own.underlay);
    record.expires_after = own.expiry.map(|it| it.as_secs());
    record.bootstrap = Some(own.known.bootstrap);
    let stored = records(db).get(&key(db.id())).ok().flatten();
    stored
        .is_none_or(|it| it.value != encode(&record) || it.owner != *db.id())
        .then_some(record)
}

/// Returns the hosts that a node knows.
pub(crate) async fn hosts(db: &Node) -> Result<Hosts, Closed> {
    with_own(db, &life::lives(db).await?, LIBRARY_VERSION).await
}

/// Returns true if `pauses` is long enough for the most distant host to have published its record.
async fn has_waited(db: &Node, pauses: u32) -> Result<bool, Closed> {
    let Some(more) = pauses.checked_sub(PUBLISH_PAUSES) else {
        return Ok(false);
    };
    let members = db.members().await?.into_iter();
    let longest = members.filter_map(|it| it.round_trip).max();
    Ok(PAUSE * (more + 1) > longest.unwrap_or_default() * PUBLISH_TRIPS)
}

/// Returns the name of the table with the records of the hosts. Each host writes its own record.
pub(crate) fn table() -> TableName {
    stored_table("hosts")
}

/// Returns the hosts. This host is listed with `version` until it has published its record.
async fn with_own(db: &Node, lives: &Lives, version: &str) -> Result<Hosts, Closed> {
    let hosts = lives.hosts();
    if hosts
        .iter()
        .any(|it| it.id == *db.id() && it.name.is_some())
    {
        return Ok(hosts);
    }
    let status = db.status().await?;
    let record = HostRecord::new(status.hostname, version.to_owned(), status.epoch);
    let own = Host {
        address: Some(db.advertised_addr().ip()),
        is_up: true,
        ..Host::new(db.id().clone(), None, Some(record))
    };
    let others = hosts.iter().filter(|it| it.id != *db.id()).cloned();
    Ok(others.chain([own]).collect())
}

/// Deletes the record of a host.
pub(super) async fn delete(db: &Node, host: &NodeId) -> Result<(), WriteError> {
    crate::model::tables::delete(&records(db), &key(host)).await
}

fn encode(record: &HostRecord) -> Vec<u8> {
    serde_json::to_vec(record).expect("texts and numbers are JSON")
}

fn records(db: &Node) -> Table<Raw> {
    db.typed_table(&cluster(), &table())
}

/// Returns the table key of a host's record, which is the tag of the host's node.
fn key(host: &NodeId) -> String {
    host.tag().to_string()
}
