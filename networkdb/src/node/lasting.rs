//! Answers whether writes are safe: on this node's disk, and on another node.

use super::NetworkDb;
use crate::engine::WriteError;

impl NetworkDb {
    /// Returns when the disk has this node's attachments and all its writes so far, or at once if it keeps no records.
    /// Concurrent callers share one transaction.
    pub async fn flush_to_disk(&self) -> Result<(), WriteError> {
        self.disk.wait().await
    }
}
