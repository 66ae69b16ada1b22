//! The result of a write, with which a caller waits for other nodes.

use std::time::Duration;

use crate::engine::{RecordName, SeenError};
use crate::id::{Version, VersionTag};
use crate::node::SeenRequests;

/// A write that was made. Readers on this node see it already.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Written {
    /// True if there was no entry under the key.
    pub is_new: bool,
    pub(super) version: Version,
    pub(super) name: RecordName,
    pub(super) requests: SeenRequests,
}

impl Written {
    /// Returns the version of the new entry. For a delete, returns the version of the tombstone.
    #[must_use]
    pub fn version(&self) -> VersionTag {
        self.version.tag()
    }

    /// Waits until all other live nodes of the network have this write, or a later one of the same key.
    ///
    /// This normally takes one round trip. A node that fails in the meantime no longer counts, so the call also succeeds
    /// on a node that is alone or cut off. [`Written::seen_count`] and [`Written::seen_by`] detect those cases. The
    /// timeout is at most a day.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use networkdb::{BoxError, Db};
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), BoxError> {
    /// # let db = Db::builder().start().await?;
    /// let flags = db.network("app").await?.table::<bool>("flags")?;
    /// let written = flags.put("read-only", &true).await?;
    /// written.seen_by_all(Duration::from_secs(5)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn seen_by_all(&self, timeout: Duration) -> Result<(), SeenError> {
        self.seen_count(timeout).await.map(drop)
    }

    /// Waits like [`Written::seen_by_all`], and returns the number of other live nodes that have confirmed the write.
    /// With 0, the write may exist only on this node.
    pub async fn seen_count(&self, timeout: Duration) -> Result<usize, SeenError> {
        self.requests.wait(self.name.clone(), None, timeout).await
    }

    /// Waits like [`Written::seen_by_all`], but only for `nodes` other nodes. If the network has too few nodes, this
    /// method waits for more to attach.
    pub async fn seen_by(&self, nodes: usize, timeout: Duration) -> Result<(), SeenError> {
        let name = self.name.clone();
        self.requests
            .wait(name, Some(nodes), timeout)
            .await
            .map(drop)
    }
}
