//! Routes the commands that attach this node to a network, and detach it.

use std::time::Instant;

use super::{Engine, NetworkError};
use crate::id::NetworkId;

impl Engine {
    /// Attaches this node to a network. Writes are accepted from now on.
    ///
    /// One [`Output::NetworkReady`](super::Output::NetworkReady) follows, when this node has every entry that each live attached peer has now, or after
    /// `join_network_timeout`.
    pub fn join_network(&mut self, network: &NetworkId, now: Instant) -> Result<(), NetworkError> {
        self.cluster.attach(network, now, &mut self.io)?;
        self.tables.open(network);
        self.sessions.open_network(network, false);
        self.route_events(now);
        let (sessions, view, io) = self.sessions(now);
        sessions.start_first_read(network, view, io);
        self.finish(now);
        Ok(())
    }

    /// Waits until this node has its peers' entries of a network that it is already attached to, for example after a
    /// restart. One [`Output::NetworkReady`](super::Output::NetworkReady) follows, as after [`Engine::join_network`].
    pub(crate) fn await_network(
        &mut self,
        network: &NetworkId,
        now: Instant,
    ) -> Result<(), NetworkError> {
        if self.cluster.own_stamp(network, &self.io).is_none() {
            let network = network.clone();
            return Err(NetworkError::Unknown { network });
        }
        let (sessions, view, io) = self.sessions(now);
        sessions.await_first_read(network, view, io);
        self.finish(now);
        Ok(())
    }

    /// Leaves a network: all nodes remove this node's entries, and this node drops the entries of the others.
    pub fn leave_network(&mut self, network: &NetworkId, now: Instant) -> Result<(), NetworkError> {
        if let Some(stamp) = self.cluster.check_detach(network, &self.io)? {
            self.tables.close(network, &mut self.io);
            let (sessions, view, io) = self.sessions(now);
            sessions.close_network(network, view, io);
            self.broadcast.remove_network(network);
            self.cluster.detach(network, stamp, now, &mut self.io);
            self.finish(now);
        }
        Ok(())
    }
}
