//! Decides when free memory is returned to the system. Without this, the allocator keeps the memory of dropped tables.

/// Minimum number of bytes by which the tables must shrink to trigger a release.
const SHRUNK_MIN: usize = 2 << 20;

/// Number of consecutive readings that release memory after the tables have shrunk. A single release is not enough,
/// because the data path drops its copy of the records a moment later.
const RELEASES: u8 = 3;

/// Number of readings after which memory is released even if the tables have not shrunk. This is needed because setting
/// up many networks leaves much free memory.
const READINGS_MAX: u8 = 30;

/// Follows the size of the tables.
#[derive(Debug, Default)]
pub(crate) struct Heap {
    peak: usize,
    pending: u8,
    readings: u8,
}

impl Heap {
    /// Records the current size of the tables. Returns true if free memory should be returned now.
    pub(crate) fn should_release(&mut self, bytes: usize) -> bool {
        self.peak = self.peak.max(bytes);
        if self.peak - bytes >= SHRUNK_MIN.max(self.peak / 4) {
            self.peak = bytes;
            self.pending = RELEASES;
        }
        self.readings = (self.readings + 1) % READINGS_MAX;
        let is_due = self.pending > 0 || self.readings == 0;
        self.pending = self.pending.saturating_sub(1);
        is_due
    }
}

/// Makes all threads share two malloc arenas. By default glibc gives each thread its own arena, whose free memory the
/// other threads cannot use.
#[cfg(target_env = "gnu")]
#[expect(unsafe_code, reason = "no crate has a safe form")]
pub(crate) fn limit_arenas() {
    // SAFETY: takes no pointers, and locks the settings that it changes.
    unsafe { nix::libc::mallopt(nix::libc::M_ARENA_MAX, 2) };
}

#[cfg(not(target_env = "gnu"))]
pub(crate) fn limit_arenas() {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_released_after_the_tables_have_shrunk_much() {
        let mut heap = Heap::default();
        let released = [1, 0, 100, 90, 100, 10, 10, 10, 10].map(|it| heap.should_release(it << 20));
        assert_eq!(released.map(u8::from), [0, 0, 0, 0, 0, 1, 1, 1, 0]);
    }
}
