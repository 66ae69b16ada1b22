//! Reports the networks in which the interfaces of containers have changed.

use std::collections::{BTreeMap, BTreeSet};

use networkdb::NetworkId;
use tokio::sync::watch;

/// Number of changes in other networks after which a network that this host has left is forgotten. The network's last
/// change is kept that long, because a subscriber that has yet to see the change may have to join the network again.
const KEPT_CHANGES: u64 = 10_000;

/// The sequence number of each network's last change.
type LastChanges = BTreeMap<NetworkId, u64>;

/// The sending side of the changes, which the thread of the data path owns.
#[derive(Debug, Default)]
pub(super) struct InterfaceChanges {
    /// The sequence number of the last change in any network.
    count: u64,
    networks: watch::Sender<LastChanges>,
}

/// The receiving side of the changes: yields the networks in which interfaces have changed.
#[derive(Clone, Debug)]
pub struct InterfaceWatch {
    networks: watch::Receiver<LastChanges>,
    seen: u64,
}

impl InterfaceChanges {
    /// Reports a change in a network. The first change of a network also prunes the networks that this host left long
    /// ago.
    pub(super) fn report(&mut self, network: &NetworkId, is_attached: impl Fn(&NetworkId) -> bool) {
        self.count += 1;
        let count = self.count;
        self.networks.send_modify(|all| {
            if !all.contains_key(network) {
                all.retain(|id, last| *last + KEPT_CHANGES > count || is_attached(id));
            }
            all.insert(network.clone(), count);
        });
    }

    pub(super) fn subscribe(&self) -> InterfaceWatch {
        InterfaceWatch {
            networks: self.networks.subscribe(),
            seen: self.count,
        }
    }
}

impl InterfaceWatch {
    /// Waits for changes and returns their networks, or `None` if the data path has stopped. It is safe to cancel.
    pub async fn changed(&mut self) -> Option<BTreeSet<NetworkId>> {
        self.networks.changed().await.ok()?;
        let all = self.networks.borrow_and_update();
        let before = self.seen;
        self.seen = all.values().copied().fold(before, u64::max);
        let changed = all.iter().filter(|(_, number)| **number > before);
        Some(changed.map(|(id, _)| id.clone()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reader_gets_each_changed_network_once() {
        let [a, b, c] = ["a", "b", "c"].map(|it| NetworkId::new(it).unwrap());
        let mut changes = InterfaceChanges::default();
        let mut watch = changes.subscribe();
        for network in [&a, &b, &a] {
            changes.report(network, |_| true);
        }
        assert_eq!(watch.changed().await, Some([a.clone(), b.clone()].into()));
        changes.report(&b, |_| true);
        assert_eq!(watch.changed().await, Some([b].into()));
        // The host has left a network before the reader has seen its change.
        changes.report(&a, |_| true);
        changes.report(&c, |it| *it != a);
        assert_eq!(watch.changed().await, Some([a.clone(), c].into()));
        changes.count += KEPT_CHANGES;
        changes.report(&NetworkId::new("d").unwrap(), |it| *it != a);
        assert_eq!(changes.networks.borrow().len(), 3);
        assert_eq!(watch.changed().await.unwrap().len(), 1);
        drop(changes);
        assert_eq!(watch.changed().await, None);
    }
}
