//! The engine behind a lock, shared by the driver and the handles that write.
//!
//! The driver locks the engine for one input at a time and never while it waits. A write runs directly in the caller's
//! task if the engine is free and no command is queued; the driver is notified if the write left outputs. A direct
//! write costs less than sending the write to the driver and waiting for the answer. If the engine is busy or commands
//! are queued, the write is queued as a command, so that writes keep their order.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, TryLockError};
use std::time::Instant;

use tokio::sync::Notify;

use crate::engine::{Accepted, Engine, Write, WriteError};

/// Number of pending outputs at which writes stop being direct and are queued for the driver.
const OUTPUT_CAPACITY: usize = 1_024;

/// The engine behind its lock. A panic while the engine is locked stops the node, so no other task sees a half-finished
/// change.
#[derive(Debug)]
pub(crate) struct SharedEngine {
    engine: Mutex<Engine>,
    /// True if handles may write directly. Changed only while the engine is locked.
    direct_writes: AtomicBool,
    /// Signals that a direct write left outputs.
    outputs_ready: Notify,
    /// Signals that another node has requested a copy of a network.
    pub(super) copy_requested: Notify,
    /// The last result of `Engine::slowdown`, for readers that must not wait for the lock.
    slowdown: AtomicU32,
    /// The last result of `Engine::awaits_link`, for readers that must not wait for the lock.
    awaits_link: AtomicBool,
}

impl SharedEngine {
    pub(crate) fn new(engine: Engine) -> Self {
        Self {
            engine: Mutex::new(engine),
            direct_writes: AtomicBool::new(true),
            outputs_ready: Notify::new(),
            copy_requested: Notify::new(),
            slowdown: AtomicU32::new(1),
            awaits_link: AtomicBool::new(false),
        }
    }

    /// Locks the engine for the driver.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Engine> {
        let held = self.engine.lock();
        held.expect("no writer has panicked")
    }

    /// Allows direct writes, or makes handles queue every write for the driver.
    pub(crate) fn set_direct_writes(&self, is_allowed: bool) {
        let _engine = self.lock();
        self.direct_writes.store(is_allowed, Ordering::Relaxed);
    }

    pub(crate) fn slowdown(&self) -> u32 {
        self.slowdown.load(Ordering::Relaxed)
    }

    pub(crate) fn awaits_link(&self) -> bool {
        self.awaits_link.load(Ordering::Relaxed)
    }

    pub(crate) fn set_health(&self, slowdown: u32, awaits_link: bool) {
        self.slowdown.store(slowdown, Ordering::Relaxed);
        self.awaits_link.store(awaits_link, Ordering::Relaxed);
    }

    /// Waits until a direct write has left outputs.
    pub(crate) async fn outputs_ready(&self) {
        self.outputs_ready.notified().await;
    }

    /// Changes the engine outside the driver, and wakes the driver for the outputs.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut Engine) -> T) -> T {
        let result = change(&mut self.lock());
        self.outputs_ready.notify_one();
        result
    }

    /// Notifies the engine that the disk has all changes that were taken. Wakes the driver only if that leaves outputs.
    pub(crate) fn note_saved(&self) {
        let mut engine = self.lock();
        engine.note_saved(super::driver::now());
        if engine.outputs_waiting() > 0 {
            self.outputs_ready.notify_one();
        }
    }

    /// Tries to execute a write directly. Returns it as `Err(write)` if the driver has to execute it.
    pub(crate) fn try_write(
        &self,
        write: Write,
        now: Instant,
    ) -> Result<Result<Accepted, WriteError>, Write> {
        let mut engine = match self.engine.try_lock() {
            Ok(engine) => engine,
            // A poisoned lock needs no handling here, because it also ends the driver, and the driver reports the
            // panic.
            Err(TryLockError::WouldBlock | TryLockError::Poisoned(_)) => return Err(write),
        };
        let is_free = self.direct_writes.load(Ordering::Relaxed)
            && engine.outputs_waiting() < OUTPUT_CAPACITY
            && !engine.is_congested_in(&write.network, now);
        if !is_free {
            return Err(write);
        }
        let made = engine.perform(write, now);
        let is_work_left = engine.outputs_waiting() > 0;
        drop(engine);
        if is_work_left {
            self.outputs_ready.notify_one();
        }
        Ok(made)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Arc;

    use bytes::Bytes;

    use super::super::driver::now;
    use super::*;
    use crate::config::Config;
    use crate::engine::{Identity, WriteAction};
    use crate::id::{Key, NetworkId, TableName};

    pub(crate) fn network() -> NetworkId {
        NetworkId::new("net1").unwrap()
    }

    /// Returns an engine that is attached to the network and has no pending outputs.
    pub(crate) fn attached() -> Engine {
        let identity = Identity::of_test("n1", ([127, 0, 0, 1], 1).into());
        let mut engine = Engine::new(Config::lan().check().unwrap(), &identity, 1, now());
        engine.join_network(&network(), now()).unwrap();
        while engine.poll_output().is_some() {}
        engine
    }

    fn shared() -> Arc<SharedEngine> {
        Arc::new(SharedEngine::new(attached()))
    }

    fn put(number: usize) -> Write {
        Write {
            network: network(),
            table: TableName::new("t").unwrap(),
            key: Key::new(number.to_string()).unwrap(),
            action: WriteAction::Put(Bytes::from_static(b"v")),
        }
    }

    fn try_put(shared: &SharedEngine, number: usize) -> bool {
        match shared.try_write(put(number), now()) {
            Ok(made) => made.is_ok(),
            Err(write) => {
                assert_eq!(write, put(number));
                false
            }
        }
    }

    #[test]
    fn write_is_returned_while_the_engine_is_busy() {
        let shared = shared();
        assert!(try_put(&shared, 1));
        let held = shared.lock();
        let other = Arc::clone(&shared);
        let blocked = std::thread::spawn(move || try_put(&other, 2));
        assert!(!blocked.join().unwrap(), "the engine is locked");
        drop(held);
        shared.set_direct_writes(false);
        assert!(!try_put(&shared, 2), "the driver takes a snapshot");
        shared.set_direct_writes(true);
        assert!(try_put(&shared, 2));
    }

    #[test]
    fn writes_wait_for_a_slow_driver() {
        let shared = shared();
        // Each change creates an output.
        shared.lock().set_watching(true);
        let made = (0..2 * OUTPUT_CAPACITY).take_while(|number| try_put(&shared, *number));
        let made = made.count();
        assert!((1..=OUTPUT_CAPACITY).contains(&made), "{made}");
        while shared.lock().poll_output().is_some() {}
        assert!(try_put(&shared, made));
    }

    #[tokio::test]
    async fn driver_is_notified_of_a_write_with_outputs() {
        let shared = shared();
        shared.lock().set_watching(true);
        assert!(try_put(&shared, 1));
        shared.outputs_ready().await;
    }

    #[test]
    fn writes_fail_after_a_panic() {
        let shared = shared();
        let other = Arc::clone(&shared);
        let panicking = std::thread::spawn(move || {
            let _engine = other.lock();
            panic!("on purpose");
        });
        assert!(panicking.join().is_err());
        assert!(!try_put(&shared, 1));
    }
}
