//! The allowed addresses of the peers. They select the peer of an outgoing packet, and admit an incoming one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;

/// The public key of a peer.
pub(crate) type Key = [u8; 32];

/// The peer of each prefix.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    peers: BTreeMap<IpNet, Key>,
    /// The lengths that prefixes have had. An agent uses two.
    lengths: BTreeSet<u8>,
}

impl Routes {
    /// Gives a prefix to a peer, and takes it from any other.
    pub(crate) fn insert(&mut self, net: IpNet, peer: Key) {
        self.lengths.insert(net.prefix_len());
        self.peers.insert(net.trunc(), peer);
    }

    /// Removes all prefixes of a peer.
    pub(crate) fn remove(&mut self, peer: &Key) {
        self.peers.retain(|_, it| it != peer);
    }

    /// Returns the peer with the longest prefix that contains an address.
    pub(crate) fn find(&self, ip: IpAddr) -> Option<&Key> {
        let mut lengths = self.lengths.iter().rev();
        lengths.find_map(|length| self.peers.get(&IpNet::new(ip, *length).ok()?.trunc()))
    }

    /// Lists the prefixes of each peer.
    pub(crate) fn by_peer(&self) -> BTreeMap<Key, Vec<IpNet>> {
        let mut all = BTreeMap::<Key, Vec<IpNet>>::new();
        for (net, peer) in &self.peers {
            all.entry(*peer).or_default().push(*net);
        }
        all
    }
}
