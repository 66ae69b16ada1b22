//! Methods of a table that only the other crates of this repository need.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Codec, End, Entry, Table, encode};
use crate::engine::{
    ConsentError, ConsentRule, Decision, Proposal, SeenError, WriteAction, WriteError,
};
use crate::id::{Key, NodeId, Version};
use crate::node::Closed;

#[doc(hidden)]
impl<C: Codec> Table<C> {
    /// Works like [`Table::update_if`], but the entry keeps its place among the writes of its key. So a correction that
    /// a program makes by itself never undoes a write or a delete that it has not seen. Only for the cluster-owned tables
    /// of `libnetwork`, like [`internal`](crate::internal).
    pub async fn amend(&self, read: &Entry<C::Value>, value: &C::Value) -> Result<(), WriteError> {
        assert!(self.inner.name.options().is_cluster_owned);
        let action = WriteAction::Amend {
            value: encode::<C>(value)?,
            version: Box::new(read.full_version()),
        };
        self.inner.write(read.key.clone(), action).await.map(drop)
    }

    /// Returns a handle to the same table whose writes do not wait for the disk. Such a write reaches the disk at the
    /// latest with the next write that does wait. Only for `libnetwork`, like [`internal`](crate::internal).
    #[must_use]
    pub fn unsynced(&self) -> Self {
        let it = &self.inner;
        it.node.unsynced().typed_table(&it.network, &it.name)
    }

    /// Creates an entry if all live nodes of the network accept it. Returns the answers of the nodes. Only for
    /// `libnetwork`, like [`internal`](crate::internal).
    ///
    /// Each node decides by the rule that its program has set with [`Table::set_consent_rule`]. So if two entries
    /// conflict, such as two claims of one address, at most one of them is created. During a partition of the network,
    /// both can be created.
    ///
    /// This normally takes one round trip, and some seconds if a node fails at that moment. After an error there is no entry,
    /// except after [`WriteError::NotStored`]. If this node stops before the call returns, an entry can remain that not all
    /// nodes have accepted.
    pub async fn create_with_consent(
        &self,
        key: &str,
        value: &C::Value,
    ) -> Result<BTreeMap<NodeId, Vec<u8>>, ConsentError> {
        let key = Key::new(key).map_err(WriteError::from)?;
        let value = encode::<C>(value)?;
        self.inner.check_disk()?;
        let name = self.inner.record(key);
        self.inner.node.create_with_consent(name, value).await
    }

    /// Waits for the outcome of a [`Table::create_with_consent`] that is running for this key on any node. The wait
    /// ends when all live nodes of the network hold the record under the key, and the creating node has their
    /// decisions. Afterwards the entry exists only if all nodes have accepted it.
    pub async fn await_creation(&self, key: &str, timeout: Duration) -> Result<(), SeenError> {
        let Ok(key) = Key::new(key) else {
            return Ok(());
        };
        let requests = self.inner.node.seen_requests();
        let name = self.inner.record(key);
        requests.wait(name, None, timeout).await.map(drop)
    }

    /// Sets the rule by which this node decides about new entries of the table, those of other nodes included.
    ///
    /// The rule is called with the new entry and all other entries. Entries of failed nodes are included, because these
    /// nodes may return. The rule must be fast, because the node handles nothing else in the meantime. Set the rule on
    /// every node of the network: a node without a rule does not answer. While a value cannot be decoded, every new
    /// entry is rejected, because it might conflict with that value.
    ///
    /// ```
    /// # use networkdb::{BoxError, Db, internal::engine::Decision};
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), BoxError> {
    /// # let db = Db::builder().start().await?;
    /// // Each service has a port of its own.
    /// let ports = db.network("app").await?.table::<u16>("ports")?;
    /// ports
    ///     .set_consent_rule(|new, others| {
    ///         match others.iter().any(|other| other.value == new.value) {
    ///             true => Decision::Reject("another service has the port".to_owned()),
    ///             false => Decision::Accept(Vec::new()),
    ///         }
    ///     })
    ///     .await?;
    /// ports.create_with_consent("web", &8080).await?;
    /// assert!(ports.create_with_consent("mail", &8080).await.is_err());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn set_consent_rule(
        &self,
        rule: impl Fn(&Entry<C::Value>, &[Entry<C::Value>]) -> Decision + Send + Sync + 'static,
    ) -> Result<(), Closed> {
        let decode = |(key, value, version): (Key, Vec<u8>, Version)| {
            Entry::<C::Value>::decode::<C>(key, &value, version, End::default())
        };
        let rule = ConsentRule::new(move |new: &Proposal| {
            let entry = decode((new.key.clone(), new.value.to_vec(), new.version.clone()));
            let others: Result<Vec<_>, _> = new.others().map(decode).collect();
            match (entry, others) {
                (Ok(entry), Ok(others)) => rule(&entry, &others),
                (Err(error), _) | (_, Err(error)) => Decision::Reject(error.to_string()),
            }
        });
        let it = &self.inner;
        it.node.set_consent_rule(&it.network, &it.name, rule).await
    }
}
