//! Changes the gossip keys of a running node.

use super::Db;
use crate::keyring::Keyring;
use crate::node::Closed;

/// Why [`Db::set_keys`] has changed nothing.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum SetKeysError {
    /// The node gossips in plain text. With keys, it would lose all other members.
    #[error("the node was started without gossip keys: restart all nodes with keys")]
    Plain,
    /// The node has been closed.
    #[error("the node is closed")]
    Closed,
}

impl Db {
    /// Replaces the gossip keys of this node. It then encrypts with the first key, and accepts only the given ones.
    ///
    /// To change the key of a running cluster, finish each of these steps on all nodes before you begin the next:
    ///
    /// 1. Set the old key and the new one, so that every node accepts both.
    /// 2. Set the new key and the old one, so that every node sends with the new key.
    /// 3. Set only the new key. A node that has only the old key is then locked out.
    ///
    /// The node does not store keys, so pass the current ones to [`Builder::keys`](crate::Builder::keys) at its next
    /// start.
    ///
    /// ```
    /// use networkdb::{BoxError, Db, GossipKey, Keyring};
    ///
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), BoxError> {
    /// let [old, new] = [(); 2].map(|()| GossipKey::generate().to_base64());
    /// let db = Db::builder().keys(Keyring::parse(&old)?).start().await?;
    /// for keys in [format!("{old}\n{new}"), format!("{new}\n{old}"), new] {
    ///     db.set_keys(Keyring::parse(&keys)?).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn set_keys(&self, keys: Keyring) -> Result<(), SetKeysError> {
        if self.node.keyring().borrow().is_none() {
            return Err(SetKeysError::Plain);
        }
        let set = self.node.set_keyring(keys).await;
        set.map_err(|Closed| SetKeysError::Closed)
    }
}
