//! Keeps a bulk transfer from filling the queues in front of the process, where it would delay all other packets.
//!
//! The kernel cannot do that. A TAP device ignores the queueing discipline, and limits its queue by frames instead of bytes.
//! A limit that suits frames of 64 KiB would lose each burst of small ones, such as a broadcast to many hosts.

/// Bytes that may pass without a loss while a queue is never empty. That takes about 15 ms.
const STANDING_BYTES: usize = 2 << 20;
/// Smaller packets are never dropped.
const BULK_BYTES: usize = 1_024;

/// The state of one queue.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// Bytes that were read since the queue was empty, or since the last drop.
    passed: usize,
}

impl Backlog {
    pub(crate) fn note_empty(&mut self) {
        self.passed = 0;
    }

    /// Counts a packet. Returns false if it must be dropped, so that its sender slows down.
    pub(crate) fn admits(&mut self, bytes: usize) -> bool {
        self.passed += bytes;
        let is_dropped = self.passed > STANDING_BYTES && bytes >= BULK_BYTES;
        if is_dropped {
            self.passed = 0;
        }
        !is_dropped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_queue_that_is_never_empty_loses_large_packets() {
        let drops = |bytes, burst| {
            let mut backlog = Backlog::default();
            let is_dropped = |number: &usize| {
                if number.is_multiple_of(burst) {
                    backlog.note_empty();
                }
                !backlog.admits(bytes)
            };
            (0..100_000).filter(is_dropped).count()
        };
        assert_eq!(drops(1_400, 700), 0);
        assert_eq!(drops(200, usize::MAX), 0);
        assert_eq!(
            drops(1_400, usize::MAX),
            100_000 / (STANDING_BYTES / 1_400 + 1)
        );
    }
}
