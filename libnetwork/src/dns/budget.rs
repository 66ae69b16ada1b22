//! The memory that the queries of one container may take.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Bytes of a container. They suffice for the 1,024 ordinary queries that Docker lets wait.
const BYTES_MAX: usize = 2_400_000;

/// Bytes of the task of a query that waits, and the number of copies of that query.
const TASK_BYTES: usize = 2_048;
const COPIES: usize = 4;

/// Size up to which an answer counts as a part of its task or its connection.
const SMALL_ANSWER: usize = 1_232;

/// The bytes that a container has left. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Budget(Arc<Semaphore>);

/// Bytes that return to their budget when this is dropped.
pub(super) type Taken = OwnedSemaphorePermit;

impl Budget {
    /// Takes the bytes for a query that has to wait. Returns `None` if there are too few.
    pub(super) fn for_query(&self, length: usize) -> Option<Taken> {
        self.take(TASK_BYTES + COPIES * length)
    }

    /// Does the same for an answer that is being received or sent.
    pub(super) fn for_answer(&self, length: usize) -> Option<Taken> {
        self.take(if length > SMALL_ANSWER { length } else { 0 })
    }

    fn take(&self, bytes: usize) -> Option<Taken> {
        Arc::clone(&self.0)
            .try_acquire_many_owned(bytes.try_into().ok()?)
            .ok()
    }
}

impl Default for Budget {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(BYTES_MAX)))
    }
}
