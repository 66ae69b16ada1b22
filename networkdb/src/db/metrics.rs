//! The figures that a program reports about its node.

use super::{Db, MemberState};
use crate::node::Closed;

/// The state of a node, and its counters since it started. Returned by [`Db::metrics`].
#[derive(Clone, Copy, Debug, Eq, PartialEq, serde::Serialize)]
#[non_exhaustive]
pub struct Metrics {
    /// Live members, this node included.
    pub members_live: usize,
    /// Members that are [down](MemberState::Down).
    pub members_down: usize,
    /// 0 is healthy. A higher score, up to 8, means that the node runs late, for example because its runtime is blocked.
    pub health_score: u32,
    /// Bytes that the tables of all networks use.
    pub memory: usize,
    /// Bytes that they may use; see [`Builder::memory_max`](crate::Builder::memory_max).
    pub memory_max: usize,
    /// Entries of all networks, hidden and recently deleted ones included.
    pub records: usize,
    /// Changes that wait to be sent. It grows if the program writes faster than the node can send.
    pub queued: usize,
    /// Counter of this node's writes and deletes that changed a table.
    pub changes_written: u64,
    /// Counter of the writes and deletes of other nodes that changed a table here.
    pub changes_received: u64,
    /// Counter of the bytes of gossip that were sent, over UDP and TCP.
    pub bytes_sent: u64,
    /// Counter of the bytes of gossip that were received.
    pub bytes_received: u64,
    /// Counter of failed comparisons with other nodes. It keeps growing if the gossip port is closed for TCP.
    pub syncs_failed: u64,
    /// Counter of the writes and received entries that were refused at the limit of memory, entries or tables.
    pub refused_full: u64,
    /// Counter of the packets and connections that were refused, mostly for another gossip key or cluster name.
    pub refused_foreign: u64,
}

impl Db {
    /// Returns the metrics of this node. The call reads no entries, so it is cheap also with large tables.
    ///
    /// The server of the crate `diagnostic` has these and more at `/metrics`, for Prometheus.
    pub async fn metrics(&self) -> Result<Metrics, Closed> {
        let (mut records, mut queued) = (0, 0);
        for network in self.node.networks() {
            // The node may have detached in the meantime.
            if let Some(size) = self.node.network_stats(&network).await {
                records += size.entries;
                queued += size.queue;
            }
        }
        let members = self.members().await?;
        let states = || members.iter().map(|member| member.state);
        let status = self.node.status().await?;
        let stats = self.node.stats().await?;
        let pushed = stats.pushed_creates + stats.pushed_updates + stats.pushed_deletes;
        let synced = stats.synced_creates + stats.synced_updates + stats.synced_deletes;
        Ok(Metrics {
            members_live: states().filter(|state| state.is_live()).count(),
            members_down: states().filter(|state| *state == MemberState::Down).count(),
            health_score: status.health_score,
            memory: status.memory,
            memory_max: status.memory_max,
            records,
            queued,
            changes_written: stats.local_creates + stats.local_updates + stats.local_deletes,
            changes_received: pushed + synced,
            bytes_sent: stats.datagram_bytes_sent + stats.frame_bytes_sent,
            bytes_received: stats.datagram_bytes_received + stats.frame_bytes_received,
            syncs_failed: stats.syncs_failed,
            refused_full: stats.refused_memory + stats.refused_entries + stats.refused_tables,
            refused_foreign: stats.refused_seal,
        })
    }
}
