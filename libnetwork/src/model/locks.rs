//! Locks by name.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use tokio::sync::{Mutex, MutexGuard};

/// Number of mutexes in one [`Locks`].
const LOCKS: usize = 64;

/// A fixed set of mutexes, selected by the hash of a name. Several names can share a mutex.
#[derive(Debug)]
pub(crate) struct Locks([Mutex<()>; LOCKS]);

impl Locks {
    pub(crate) async fn lock(&self, name: &str) -> MutexGuard<'_, ()> {
        self.0[Self::index(name)].lock().await
    }

    /// Takes the lock of a name, unless it is held.
    pub(crate) fn try_lock(&self, name: &str) -> Option<MutexGuard<'_, ()>> {
        self.0[Self::index(name)].try_lock().ok()
    }

    /// Takes the locks of two names.
    pub(crate) async fn lock_both(&self, names: [&str; 2]) -> [Option<MutexGuard<'_, ()>>; 2] {
        let [one, other] = names.map(Self::index);
        let first = self.0[one.min(other)].lock().await;
        let second = match one == other {
            true => None,
            false => Some(self.0[one.max(other)].lock().await),
        };
        [Some(first), second]
    }

    fn index(name: &str) -> usize {
        let mut hasher = DefaultHasher::new();
        name.hash(&mut hasher);
        let count = u64::try_from(LOCKS).unwrap_or(u64::MAX);
        usize::try_from(hasher.finish() % count).unwrap_or_default()
    }
}

impl Default for Locks {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Mutex::default()))
    }
}
