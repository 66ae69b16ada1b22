//! Decides when this node has the tables of a network, so that it may say that an entry is absent.
//!
//! That is so after a first read that has brought the records of a peer with the tables. Without such a peer, the read
//! must have reached all members, and neither this node nor a peer may know an attached node that is down.
//! A node that is still searching for its cluster has no
//! tables (`founding.rs`). Once a node has them, it keeps them, also over a restart with its disk.
//!
//! Implements `docs/internals/protocol.md`, section "Founding".

use super::{Sessions, View};
use crate::engine::cluster::roster::Scope;
use crate::engine::context::Io;
use crate::engine::io::Output;
use crate::id::NetworkId;

impl Sessions {
    /// Notes the end of a first read. With `is_whole`, all members have answered.
    pub(super) fn note_read(
        &self,
        network: &NetworkId,
        is_whole: bool,
        view: View<'_>,
        io: &mut Io,
    ) {
        let read = self
            .networks
            .get(network)
            .and_then(|it| it.first_read.as_ref());
        let has_tables = read.is_some_and(|read| {
            let awaits_holder = read.awaits_holder || view.cluster.absent_holder(network).is_some();
            let has_complete_peer = !read.equal.is_subset(&read.incomplete);
            read.needs_all && (has_complete_peer || is_whole && !awaits_holder)
        });
        if has_tables && !io.is_searching && view.tables.set_complete(network) {
            io.push(Output::Persist);
        }
    }

    /// Starts a read of each network whose tables this node lacks, if that read can succeed.
    pub(crate) fn fetch_missing_tables(&mut self, view: View<'_>, io: &mut Io) {
        for network in view
            .tables
            .networks()
            .filter(|it| !view.tables.is_complete(it))
        {
            let has_peer = io.roster.count(&Scope::Network(network.clone())) > 1;
            if !io.is_searching && (has_peer || view.cluster.absent_holder(network).is_none()) {
                self.await_first_read(network, view, io);
            }
        }
    }
}
