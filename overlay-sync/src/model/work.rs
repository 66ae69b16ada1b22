//! Counts the records that a thread decodes, so that a simulation can detect work that grows with the cluster.
//! The counter exists only in builds for tests.

#[cfg(feature = "memory-kernel")]
thread_local! {
    static DECODED: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// Counts one record.
#[inline]
pub fn count_decoded() {
    #[cfg(feature = "memory-kernel")]
    DECODED.set(DECODED.get() + 1);
}

/// Returns the count of this thread.
#[cfg(feature = "memory-kernel")]
#[must_use]
pub fn decoded() -> u64 {
    DECODED.get()
}
