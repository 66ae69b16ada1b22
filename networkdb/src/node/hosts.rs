//! Probes of hosts whose nodes do not answer. The engine decides which hosts to probe, and the data path (the code that
//! forwards container traffic) sends the probes.

use super::driver::Command;
use super::{Closed, Node};
use crate::id::{NetworkId, NodeId};

impl Node {
    /// Returns the nodes whose hosts must be probed now; see [`crate::engine::Engine::hosts_to_probe`].
    pub async fn hosts_to_probe(&self) -> Result<Vec<(NetworkId, NodeId)>, Closed> {
        self.request(Command::HostsToProbe).await
    }

    /// Returns true while this node receives nothing from any member of a large cluster, and shortly after that. This
    /// node's own link is then probably down, so callers should postpone tests of single hosts.
    #[must_use]
    pub fn awaits_link(&self) -> bool {
        self.engine.awaits_link()
    }

    /// Reports that the host of a node has answered a probe in a network.
    pub async fn host_answered(&self, network: &NetworkId, node: &NodeId) -> Result<(), Closed> {
        let network = network.clone();
        let node = node.clone();
        self.request(|to| Command::HostAnswered(network, node, to))
            .await
    }
}
