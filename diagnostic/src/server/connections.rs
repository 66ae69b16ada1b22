//! Open connections of a listener. When there are too many, the server closes the oldest connection that is waiting for
//! its client.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::task::AbortHandle;

use crate::access::Remote;
use crate::http::endless::Endless;

/// Largest number of open connections, without those of watches.
pub(crate) const CONNECTIONS_MAX: usize = 512;

/// Number of connections in one phase that are protected from replacement while another phase has more than this
/// number. So when 500 slow uploads fill the server, a new connection replaces one of these uploads, and not one of the
/// few clients that are about to send a request.
const STATE_SHARE: usize = CONNECTIONS_MAX / 4;

/// Number of open connections that counts as a peak. After such a peak, free memory is returned to the system.
const CROWD: usize = 64;

/// Memory is returned to the system only when fewer connections than this are open.
const CALM: usize = 8;

/// Phase of a connection.
///
/// When all slots are taken, a new connection replaces an old one. The server checks the phases `Idle`, `Receiving` and
/// `Sending` in this order, and closes the oldest connection of the first phase with more than [`STATE_SHARE`]
/// connections. If no phase has that many, the server takes the first phase that has any connection.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Phase {
    /// The connection was accepted, and the client's data was not read yet. The connection is never replaced in this
    /// phase.
    Accepted,
    /// Waits for the head of a request.
    Idle,
    /// Receives a request body.
    Receiving,
    /// Sends a response.
    Sending,
    /// Waits for the result of an endpoint. The connection is never replaced in this phase.
    Answering,
    /// Sends an endless response. The connection is never replaced in this phase, and does not count against
    /// [`CONNECTIONS_MAX`].
    Watching,
}

/// The open connections.
#[derive(Debug, Default)]
pub(crate) struct Connections(Mutex<Open>);

#[derive(Debug, Default)]
struct Open {
    /// Counter that grows with each change of a phase. Its values order the connections by age.
    turn: u64,
    slots: BTreeMap<u64, Slot>,
    /// Ids of the idle connections, keyed by the turn in which the phase began.
    idle: BTreeMap<u64, u64>,
    /// Ids of the connections that receive a body, keyed by the turn in which the phase began.
    receiving: BTreeMap<u64, u64>,
    /// Ids of the connections that send a response, keyed by the turn in which the phase began.
    sending: BTreeMap<u64, u64>,
    /// Number of connections in the phase `Watching`.
    watching: usize,
    /// True if closed connections have used much memory that was not returned yet.
    must_trim: bool,
}

#[derive(Debug)]
struct Slot {
    phase: Phase,
    /// The turn in which the phase began.
    since: u64,
    task: Option<AbortHandle>,
    /// True if the connection needs much memory.
    is_large: bool,
}

/// An open connection. Its slot is released on drop.
#[derive(Debug)]
pub(crate) struct Connection {
    /// The client.
    pub(crate) remote: Remote,
    id: u64,
    all: Arc<Connections>,
}

impl Connections {
    /// Takes a slot for a new connection; closes another connection if none is free. Returns `None` if no connection can be
    /// replaced.
    pub(crate) fn open(self: &Arc<Self>, remote: Remote) -> Option<Arc<Connection>> {
        let mut open = self.0.lock();
        open.must_trim |= open.slots.len() >= CROWD;
        while open.slots.len() - open.watching >= CONNECTIONS_MAX {
            let id = open.replaceable()?;
            if let Some(task) = open.remove(id).and_then(|slot| slot.task) {
                task.abort();
            }
        }
        open.turn += 1;
        let id = open.turn;
        let slot = Slot {
            phase: Phase::Accepted,
            since: id,
            task: None,
            is_large: false,
        };
        open.slots.insert(id, slot);
        let all = Arc::clone(self);
        Some(Arc::new(Connection { remote, id, all }))
    }

    /// Sets the task that serves a connection. Does nothing if the connection has already ended.
    pub(crate) fn set_task(&self, id: u64, task: AbortHandle) {
        if let Some(slot) = self.0.lock().slots.get_mut(&id) {
            slot.task = Some(task);
        }
    }
}

impl Open {
    /// Returns the connections in a phase, `None` if they are never replaced.
    fn replaceable_in(&mut self, phase: Phase) -> Option<&mut BTreeMap<u64, u64>> {
        match phase {
            Phase::Idle => Some(&mut self.idle),
            Phase::Receiving => Some(&mut self.receiving),
            Phase::Sending => Some(&mut self.sending),
            Phase::Accepted | Phase::Answering | Phase::Watching => None,
        }
    }

    /// Returns the connection that a new one replaces: the oldest one in the first phase with more than its share.
    fn replaceable(&self) -> Option<u64> {
        let phases = [&self.idle, &self.receiving, &self.sending];
        let first = |share| phases.iter().find(|phase| phase.len() > share);
        let phase = first(STATE_SHARE).or_else(|| first(0))?;
        phase.first_key_value().map(|(_, id)| *id)
    }

    /// Starts a phase of a connection.
    fn enter(&mut self, id: u64, phase: Phase) {
        self.turn += 1;
        let since = self.turn;
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        let before = (slot.phase, slot.since);
        slot.phase = phase;
        slot.since = since;
        self.watching += usize::from(phase == Phase::Watching);
        self.watching -= usize::from(before.0 == Phase::Watching);
        if let Some(connections) = self.replaceable_in(before.0) {
            connections.remove(&before.1);
        }
        if let Some(connections) = self.replaceable_in(phase) {
            connections.insert(since, id);
        }
    }

    fn remove(&mut self, id: u64) -> Option<Slot> {
        let slot = self.slots.remove(&id)?;
        self.watching -= usize::from(slot.phase == Phase::Watching);
        if let Some(connections) = self.replaceable_in(slot.phase) {
            connections.remove(&slot.since);
        }
        Some(slot)
    }
}

impl Connection {
    /// Returns the number of this connection.
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// Starts a phase.
    pub(crate) fn enter(&self, phase: Phase) {
        self.all.0.lock().enter(self.id, phase);
    }

    /// Starts an endless response, whose endpoint can close this connection.
    pub(crate) fn watch(&self, endless: &Endless) {
        let mut open = self.all.0.lock();
        open.enter(self.id, Phase::Watching);
        if let Some(task) = open.slots.get(&self.id).and_then(|it| it.task.clone()) {
            endless.set_task(task);
        }
    }

    /// Records that the server has read everything that the client has sent so far. From now on, the connection may be
    /// replaced.
    pub(crate) fn was_read(&self) {
        let mut open = self.all.0.lock();
        let phase = open.slots.get(&self.id).map(|slot| slot.phase);
        if phase == Some(Phase::Accepted) {
            open.enter(self.id, Phase::Idle);
        }
    }

    /// Marks this connection as using much memory, so that free memory is returned to the system after it closes.
    pub(crate) fn trim_later(&self) {
        if let Some(slot) = self.all.0.lock().slots.get_mut(&self.id) {
            slot.is_large = true;
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let mut open = self.all.0.lock();
        let slot = open.remove(self.id);
        open.must_trim |= slot.is_some_and(|slot| slot.is_large);
        if open.must_trim && open.slots.len() < CALM {
            open.must_trim = false;
            drop(open);
            release_memory();
        }
    }
}

/// Limits how much free memory glibc keeps at the end of each heap, because [`release_memory`] cannot return that
/// memory. By default, glibc raises this limit with the largest buffer that was freed, up to 64 MiB.
///
/// The buffer of a page stays below both limits. Otherwise each listing would fetch its memory from the kernel.
#[cfg(target_env = "gnu")]
#[expect(unsafe_code, reason = "no crate has a safe form")]
pub(crate) fn limit_free_memory() {
    // SAFETY: `mallopt` takes no pointers, and locks the settings that it changes.
    unsafe {
        nix::libc::mallopt(nix::libc::M_MMAP_THRESHOLD, 2 << 20);
        nix::libc::mallopt(nix::libc::M_TRIM_THRESHOLD, 4 << 20);
    }
}

#[cfg(not(target_env = "gnu"))]
pub(crate) fn limit_free_memory() {}

/// Returns free memory to the system. The allocator of glibc keeps it otherwise.
#[cfg(target_env = "gnu")]
#[expect(unsafe_code, reason = "no crate has a safe form")]
pub fn release_memory() {
    // SAFETY: `malloc_trim` takes no pointers, and locks the memory that it inspects.
    unsafe { nix::libc::malloc_trim(0) };
}

/// Does nothing: other allocators return free memory by themselves.
#[cfg(not(target_env = "gnu"))]
pub(crate) fn release_memory() {}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens a connection with a task that never ends.
    fn open(all: &Arc<Connections>) -> Option<(Arc<Connection>, tokio::task::JoinHandle<()>)> {
        let connection = all.open(Remote::Unix { uid: 0 })?;
        connection.was_read();
        let task = tokio::spawn(std::future::pending());
        all.set_task(connection.id(), task.abort_handle());
        Some((connection, task))
    }

    #[tokio::test]
    async fn oldest_connection_that_waits_for_its_client_is_replaced() {
        let all = Arc::default();
        let mut connections: Vec<_> = (0..CONNECTIONS_MAX).filter_map(|_| open(&all)).collect();
        let phases = [Phase::Answering, Phase::Sending, Phase::Receiving];
        for (index, phase) in phases.into_iter().enumerate() {
            connections[index].0.enter(phase);
        }
        // The oldest idle one, then the others, then the one that receives a body, then the one that sends.
        for expected in (3..CONNECTIONS_MAX).chain([2, 1]) {
            let (new, _task) = open(&all).unwrap();
            new.enter(Phase::Answering);
            std::mem::forget(new);
            assert!(
                (&mut connections[expected].1)
                    .await
                    .unwrap_err()
                    .is_cancelled()
            );
        }
        assert!(open(&all).is_none());
        assert!(!connections[0].1.is_finished());
        connections.clear();
        assert!(open(&all).is_some(), "a slot is free again");
    }

    #[tokio::test]
    async fn slow_uploads_leave_room_for_idle_connections() {
        let all = Arc::default();
        let mut connections: Vec<_> = (0..CONNECTIONS_MAX).filter_map(|_| open(&all)).collect();
        for (connection, _) in &connections[1..] {
            connection.enter(Phase::Receiving);
        }
        let _new = open(&all).unwrap();
        let oldest = &mut connections[1].1;
        assert!(oldest.await.unwrap_err().is_cancelled());
        assert!(!connections[0].1.is_finished());
    }
}
