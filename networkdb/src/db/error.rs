//! The error into which all others of this crate convert.

use super::{ReadError, SetKeysError};
use crate::engine::{NetworkError, NotReady, RemovalError, SeenError, WriteError};
use crate::id::NameError;
use crate::keyring::KeyFileError;
use crate::node::{CloseError, Closed, StartError, StopReason};

/// A result with the [`Error`] of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Any error of this crate. Each method returns only the errors that it can have, and `?` converts them into this one.
///
/// ```
/// use networkdb::{Db, Error, WriteError};
///
/// async fn create_default(db: &Db) -> networkdb::Result<()> {
///     db.lasting_table::<u32>("limits").await?.create("users", &100).await?;
///     Ok(())
/// }
///
/// # #[tokio::main]
/// # async fn main() -> networkdb::Result<()> {
/// let db = Db::builder().start().await?;
/// create_default(&db).await?;
/// assert!(matches!(create_default(&db).await, Err(Error::Write(WriteError::Exists { .. }))));
/// # Ok(())
/// # }
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The node has not started.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The node may lack entries.
    #[error(transparent)]
    NotReady(#[from] NotReady),
    /// A network was not joined or left.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// A name or a key is not valid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// An entry could not be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A write has failed.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// Other nodes have not confirmed a write.
    #[error(transparent)]
    Seen(#[from] SeenError),
    /// A member was not removed.
    #[error(transparent)]
    RemoveMember(#[from] RemovalError),
    /// A text is no list of gossip keys.
    #[error(transparent)]
    KeyFile(#[from] KeyFileError),
    /// The gossip keys were not changed.
    #[error(transparent)]
    SetKeys(#[from] SetKeysError),
    /// The node has stopped without handing its writes over.
    #[error(transparent)]
    Close(#[from] CloseError),
    /// The node has stopped on its own.
    #[error(transparent)]
    Stopped(#[from] StopReason),
    /// The node has been closed.
    #[error(transparent)]
    Closed(#[from] Closed),
}
