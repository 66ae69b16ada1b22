//! Compares the configuration of the WireGuard device with its state. What is correct is not written again, because that could
//! end sessions or drop packets.
//!
//! These types have no `Debug`, because they contain the private key.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use ipnet::IpNet;

use super::{Config, PublicKey};

/// State of the device.
#[derive(Clone, Default, Eq, PartialEq)]
pub(super) struct Actual {
    pub(super) secret: Option<[u8; 32]>,
    pub(super) port: u16,
    pub(super) peers: BTreeMap<PublicKey, ActualPeer>,
}

#[derive(Clone, Default, Eq, PartialEq)]
pub(super) struct ActualPeer {
    pub(super) endpoint: Option<SocketAddr>,
    /// The addresses that it may have inside the tunnel.
    pub(super) allowed: Vec<IpNet>,
    /// Unix time of the last handshake.
    pub(super) handshake: Option<Duration>,
}

/// Changes of the device, in their order.
#[derive(Default)]
pub(super) struct Changes {
    pub(super) secret: Option<[u8; 32]>,
    pub(super) port: Option<u16>,
    pub(super) peers: Vec<(PublicKey, PeerChange)>,
}

#[derive(Clone, Copy)]
pub(super) enum PeerChange {
    Remove,
    /// Sets the endpoint.
    Endpoint(SocketAddr),
    /// Sets the endpoint, and makes its address the only allowed one.
    All(SocketAddr),
}

impl Changes {
    pub(super) fn is_empty(&self) -> bool {
        self.secret.is_none() && self.port.is_none() && self.peers.is_empty()
    }
}

/// Lists the changes that give the device its configuration.
pub(super) fn plan(config: &Config, actual: &Actual) -> Changes {
    let surplus = actual
        .peers
        .keys()
        .filter(|key| !config.peers.contains_key(*key));
    let wrong = config.peers.iter().filter_map(|(key, endpoint)| {
        let allowed = [IpNet::from(endpoint.ip())];
        match actual.peers.get(key).filter(|it| it.allowed == allowed) {
            None => Some((*key, PeerChange::All(*endpoint))),
            Some(peer) if peer.endpoint == Some(*endpoint) => None,
            Some(_) => Some((*key, PeerChange::Endpoint(*endpoint))),
        }
    });
    Changes {
        secret: Some(config.key.secret()).filter(|it| actual.secret != Some(*it)),
        port: Some(config.local.port()).filter(|it| actual.port != *it),
        peers: surplus
            .map(|key| (*key, PeerChange::Remove))
            .chain(wrong)
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use networkdb::internal::NodeKey;
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    use super::*;

    fn endpoint((host, port): (u8, u16)) -> SocketAddr {
        ([192, 0, 2, host], port).into()
    }

    /// Applies changes as WireGuard does: an address belongs to the peer that got it last.
    fn apply(actual: &mut Actual, changes: Changes) {
        actual.secret = changes.secret.or(actual.secret);
        actual.port = changes.port.unwrap_or(actual.port);
        for (key, change) in changes.peers {
            match change {
                PeerChange::Remove => drop(actual.peers.remove(&key)),
                PeerChange::Endpoint(to) => {
                    actual.peers.entry(key).or_default().endpoint = Some(to)
                }
                PeerChange::All(to) => {
                    for peer in actual.peers.values_mut() {
                        peer.allowed.retain(|net| net.addr() != to.ip());
                    }
                    let peer = actual.peers.entry(key).or_default();
                    (peer.endpoint, peer.allowed) = (Some(to), vec![to.ip().into()]);
                }
            }
        }
    }

    proptest! {
        #[test]
        fn one_plan_repairs_any_device_and_keeps_the_sessions(
            wanted in btree_map(0..4_u8, (0..6_u8, 1..3_u16), 0..4),
            found in btree_map(0..6_u8, ((0..4_u8, 1..3_u16), vec(0..4_u8, 0..3)), 0..5),
            port in 0..2_u16,
        ) {
            let config = Config {
                key: NodeKey::from_secret([1; 32]).exchange_key("test"),
                local: endpoint((9, 1)),
                peers: wanted.iter().map(|(host, (key, port))| ([*key; 32], endpoint((*host, *port)))).collect(),
                is_needed: true,
            };
            let peers = found.iter().map(|(key, (at, allowed))| {
                let allowed = allowed.iter().map(|host| endpoint((*host, 0)).ip().into()).collect();
                let (endpoint, handshake) = (Some(endpoint(*at)), Some(Duration::ZERO));
                ([*key; 32], ActualPeer { endpoint, allowed, handshake })
            });
            let mut actual = Actual { secret: None, port, peers: peers.collect() };
            let changes = plan(&config, &actual);
            apply(&mut actual, changes);
            prop_assert!(plan(&config, &actual).is_empty());
            prop_assert!(actual.secret == Some(config.key.secret()) && actual.port == 1);
            prop_assert!(actual.peers.keys().eq(config.peers.keys()));
            for (key, peer) in &actual.peers {
                let wanted = config.peers[key];
                prop_assert!(peer.endpoint == Some(wanted) && peer.allowed == [wanted.ip().into()]);
                prop_assert_eq!(peer.handshake.is_some(), found.contains_key(&key[0]));
            }
        }
    }
}
