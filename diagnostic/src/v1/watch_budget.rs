//! Limits the memory of the events that all watches together are sending.
//!
//! A watch has one chunk on its way at a time. If another watch has to wait for memory, those whose clients have stopped
//! reading are closed. Their clients can resume.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use base::tasks::now;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, timeout};

use crate::http::endless::Endless;

/// Upper bound for the size of a chunk: many small events, and one with two of the largest values.
const CHUNK_BYTES_MAX: u32 = 256 << 10;
/// Bounds of the budget.
const BUDGET_BYTES: (usize, usize) = (2 << 20, 64 << 20);
/// Time for which a client may not read, while others wait for memory.
const STALL_MAX: Duration = Duration::from_millis(500);
/// Pause between two looks for such clients.
const LOOK_PAUSE: Duration = Duration::from_millis(100);

/// The memory for chunks.
#[derive(Debug)]
pub(crate) struct Budget {
    free: Arc<Semaphore>,
    sending: Mutex<Sending>,
}

/// The chunks that are on their way.
#[derive(Debug, Default)]
struct Sending {
    count: u64,
    /// The start and the connection of each chunk, by its number.
    chunks: BTreeMap<u64, (Instant, Endless)>,
}

/// A chunk that holds its memory until the connection has sent it.
struct Chunk {
    text: String,
    number: u64,
    budget: Arc<Budget>,
    _memory: OwnedSemaphorePermit,
    _unsent: oneshot::Sender<()>,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        self.budget.sending.lock().chunks.remove(&self.number);
    }
}

/// Signals that a chunk is sent.
pub(super) struct Sent(oneshot::Receiver<()>);

impl Sent {
    pub(super) async fn wait(self) {
        self.0.await.unwrap_or_default();
    }
}

impl Budget {
    /// Returns the share of the memory that the tables may use.
    pub(super) fn within(memory_max: usize) -> Self {
        let bytes = (memory_max / 16).clamp(BUDGET_BYTES.0, BUDGET_BYTES.1);
        Self {
            free: Arc::new(Semaphore::new(bytes)),
            sending: Mutex::default(),
        }
    }

    /// Waits for the memory of one chunk.
    pub(super) async fn reserve(&self) -> OwnedSemaphorePermit {
        let mut memory = pin!(Arc::clone(&self.free).acquire_many_owned(CHUNK_BYTES_MAX));
        loop {
            match timeout(LOOK_PAUSE, &mut memory).await {
                Ok(memory) => return memory.expect("the semaphore is never closed"),
                Err(_) => self.close_stalled(),
            }
        }
    }

    fn close_stalled(&self) {
        let (now, sending) = (now(), self.sending.lock());
        let chunks = sending.chunks.values();
        let stalled = chunks.take_while(|(since, _)| *since + STALL_MAX <= now);
        stalled.for_each(|(_, connection)| connection.close());
    }

    /// Returns a chunk, and frees the reserved memory that it does not need.
    pub(super) fn chunk(
        self: &Arc<Self>,
        text: String,
        mut memory: OwnedSemaphorePermit,
        connection: &Endless,
    ) -> (Bytes, Sent) {
        drop(memory.split(memory.num_permits().saturating_sub(text.capacity())));
        let mut sending = self.sending.lock();
        sending.count += 1;
        let number = sending.count;
        sending.chunks.insert(number, (now(), connection.clone()));
        let (unsent, sent) = oneshot::channel();
        let chunk = Chunk {
            text,
            number,
            budget: Arc::clone(self),
            _memory: memory,
            _unsent: unsent,
        };
        (Bytes::from_owner(chunk), Sent(sent))
    }
}
