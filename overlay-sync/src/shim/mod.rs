//! The shim: a process that holds descriptors for the agent, so that they outlive it.
//!
//! A network namespace, a socket or a memory file lives as long as a process holds it open. The agent is restarted,
//! upgraded and sometimes killed; the shim is not. The shim keeps a table of [entries](Entry), and has these commands:
//!
//! | command | effect |
//! |---|---|
//! | `put` | adds entries, or replaces those with the same key |
//! | `remove` | removes the entries with these keys |
//! | `next` | returns the entries that follow a key |
//! | `exec` | replaces the shim by a new version, which takes over the table |
//! | `retire` | stops the shim, so that systemd starts it with new settings. Returns unfinished work for the next shim |
//! | `probe` | checks that the service works, and returns counters |
//!
//! The shim has no privileges and decides nothing. Its [`Service`] uses the descriptors, even while the agent is not
//! running. The shim exits when the table is empty and no client is connected.
//!
//! **Each process can restore the other.** The agent keeps a copy of each descriptor in use. It reads the table when it
//! starts, and fills the table of a new shim when the old one has exited ([`Shim`]).
//!
//! **Standard input is the only input** ([`run`]). It is a listening socket, from the agent or from systemd, or a
//! connection from which a new version reads the table of the old one.
//!
//! Tests: `system shim`, `processes shim`.

mod client;
mod message;
mod process;
mod server;

use std::io;

pub use client::Shim;
pub use message::Entry;
pub use server::run;

/// Work that the shim does with the descriptors it holds.
pub trait Service {
    /// Handles an entry that was added, or that replaced an entry with the same key.
    fn put(&mut self, entry: &Entry);

    /// Handles the removal of an entry.
    fn remove(&mut self, key: &str);

    /// Stops the service, because a new version takes over. Returns the unfinished work as entries with arbitrary keys.
    ///
    /// The service of the new version gets these entries after all others. If the new version cannot run, this service
    /// gets all entries again.
    fn stop(&mut self) -> Vec<Entry>;

    /// Checks that the threads of the service work, and returns its counters by name. Must not wait longer than a second.
    fn probe(&mut self) -> io::Result<Vec<(String, u64)>> {
        Ok(Vec::new())
    }
}

/// Two services, each with entries of its own.
impl<A: Service, B: Service> Service for (A, B) {
    fn put(&mut self, entry: &Entry) {
        self.0.put(entry);
        self.1.put(entry);
    }

    fn remove(&mut self, key: &str) {
        self.0.remove(key);
        self.1.remove(key);
    }

    fn stop(&mut self) -> Vec<Entry> {
        let mut left = self.0.stop();
        left.extend(self.1.stop());
        left
    }

    fn probe(&mut self) -> io::Result<Vec<(String, u64)>> {
        Ok([self.0.probe()?, self.1.probe()?].concat())
    }
}

/// A service that does nothing.
impl Service for () {
    fn put(&mut self, _: &Entry) {}

    fn remove(&mut self, _: &str) {}

    fn stop(&mut self) -> Vec<Entry> {
        Vec::new()
    }
}
