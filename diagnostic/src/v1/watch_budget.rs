//! Limits the memory of the events that all watches together are sending.
//!
//! A watch has one chunk on its way at a time. If another watch has to wait for memory, those whose clients have stopped
//! reading are closed. Their clients can resume.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{sleep, timeout};

/// Upper bound for the size of a chunk: many small events, and one with two of the largest values.
const CHUNK_BYTES_MAX: u32 = 256 << 10;
/// Bounds of the budget.
const BUDGET_BYTES: (usize, usize) = (2 << 20, 64 << 20);
/// Time for which a client may not read, while others wait for memory.
const STALL_MAX: Duration = Duration::from_millis(500);
/// Pause between two signals of a watch that waits for memory.
const SIGNAL_PAUSE: Duration = Duration::from_millis(100);

/// The memory for chunks.
#[derive(Debug)]
pub(crate) struct Budget {
    free: Arc<Semaphore>,
    /// Signals that a watch waits for memory.
    is_short: Notify,
}

/// A chunk that holds its memory until the connection has sent it.
struct Chunk {
    text: String,
    _memory: OwnedSemaphorePermit,
    _unsent: oneshot::Sender<()>,
}

/// Signals that a chunk is sent.
pub(super) struct Sent(oneshot::Receiver<()>);

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

/// Returns a chunk, and frees the reserved memory that it does not need.
pub(super) fn chunk(text: String, mut memory: OwnedSemaphorePermit) -> (Bytes, Sent) {
    drop(memory.split(memory.num_permits().saturating_sub(text.capacity())));
    let (unsent, sent) = oneshot::channel();
    let chunk = Chunk {
        text,
        _memory: memory,
        _unsent: unsent,
    };
    (Bytes::from_owner(chunk), Sent(sent))
}

impl Budget {
    /// Returns the share of the memory that the tables may use.
    pub(super) fn within(memory_max: usize) -> Self {
        let bytes = (memory_max / 16).clamp(BUDGET_BYTES.0, BUDGET_BYTES.1);
        Self {
            free: Arc::new(Semaphore::new(bytes)),
            is_short: Notify::new(),
        }
    }

    /// Waits for the memory of one chunk.
    pub(super) async fn reserve(&self) -> OwnedSemaphorePermit {
        let mut memory = pin!(Arc::clone(&self.free).acquire_many_owned(CHUNK_BYTES_MAX));
        loop {
            match timeout(SIGNAL_PAUSE, &mut memory).await {
                Ok(memory) => return memory.expect("the semaphore is never closed"),
                Err(_) => self.is_short.notify_waiters(),
            }
        }
    }

    /// Waits until a chunk is sent. Returns false if its connection must be closed instead.
    pub(super) async fn await_sent(&self, sent: Sent) -> bool {
        let is_in_the_way = async {
            sleep(STALL_MAX).await;
            self.is_short.notified().await;
        };
        tokio::select! {
            biased;
            _ = sent.0 => true,
            () = is_in_the_way => false,
        }
    }
}
