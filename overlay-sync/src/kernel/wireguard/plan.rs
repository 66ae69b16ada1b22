//! Compares the configuration of the WireGuard device with its state. Correct settings are not written again, because
//! that could end sessions or drop packets.
//!
//! These types have no `Debug`, because they contain the private key.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;

use super::{Config, PublicKey};

/// Keepalive interval, in seconds, of a host behind a NAT. Routers forget a silent flow after 30 s.
const KEEPALIVE: u16 = 20;

/// Endpoints to set once, by the tunnel addresses of their peers.
pub(super) type Tries = BTreeMap<IpAddr, SocketAddr>;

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
    /// The addresses that the peer may use inside the tunnel.
    pub(super) allowed: Vec<IpNet>,
    /// Unix time of the last handshake.
    pub(super) handshake: Option<Duration>,
    /// Interval of keepalives in seconds, or 0.
    pub(super) keepalive: u16,
}

/// Changes of the device, in their order.
#[derive(Default)]
pub(super) struct Changes {
    pub(super) secret: Option<[u8; 32]>,
    pub(super) port: Option<u16>,
    pub(super) peers: Vec<(PublicKey, PeerChange)>,
}

#[derive(Clone)]
pub(super) enum PeerChange {
    Remove,
    /// Creates the peer if it is missing, and sets what is given.
    Set(Settings),
}

#[derive(Clone, Default, Eq, PartialEq)]
pub(super) struct Settings {
    pub(super) endpoint: Option<SocketAddr>,
    pub(super) keepalive: Option<u16>,
    /// The allowed addresses are removed first. That drops packets for a moment.
    pub(super) is_replaced: bool,
    /// Further allowed addresses.
    pub(super) allowed: Vec<IpNet>,
    /// A handshake starts at once. The kernel's WireGuard ignores this.
    pub(super) handshake: bool,
}

impl Config {
    /// Returns the endpoint for the peer with the tunnel address and port `tunnel`.
    ///
    /// `last` is the endpoint at which the peer was last tried or heard. If either host is behind a NAT, the peer keeps
    /// that endpoint. Otherwise the endpoint is `tunnel`, with one exception while paths are chosen: if `last` differs
    /// from `tunnel` only in its port, the peer keeps `last`. The peer's router may have given the usual port to
    /// another flow, and so sends the peer's packets from another port.
    #[must_use]
    pub fn endpoint(&self, tunnel: SocketAddr, last: Option<SocketAddr>) -> Option<SocketAddr> {
        let site = self.topology.as_ref().and_then(|topology| {
            let site = topology.peers.get(&tunnel.ip());
            site.filter(|it| it.is_inner || topology.own.is_inner)
        });
        let has_choices = || {
            self.topology
                .as_ref()
                .is_some_and(crate::relay::Topology::has_choices)
        };
        let heard = last.filter(|it| *it != tunnel && it.ip() == tunnel.ip() && has_choices());
        site.map_or(heard.or(Some(tunnel)), |it| {
            last.or(it.endpoints.first().copied())
        })
    }
}

impl Changes {
    pub(super) fn is_empty(&self) -> bool {
        self.secret.is_none() && self.port.is_none() && self.peers.is_empty()
    }
}

/// Lists the changes that give the device its configuration.
pub(super) fn plan(config: &Config, tries: &Tries, actual: &Actual) -> Changes {
    let surplus = actual
        .peers
        .keys()
        .filter(|key| !config.peers.contains_key(*key));
    let wrong = config.peers.iter().filter_map(|(key, tunnel)| {
        let settings = settings(config, tries, *tunnel, actual.peers.get(key));
        (settings != Settings::default()).then_some((*key, PeerChange::Set(settings)))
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

/// Lists the changes that give a new device its configuration, when it takes over from one with the state `former`.
///
/// Each peer keeps the endpoint at which it was heard, because that of a host behind a NAT is known nowhere else. Peers
/// that had a session get a handshake, because they would go on using that session for 15 s.
pub(super) fn plan_takeover(config: &Config, tries: &Tries, former: &Actual) -> Changes {
    let heard = config
        .peers
        .iter()
        .filter_map(|(key, tunnel)| Some((tunnel.ip(), former.peers.get(key)?.endpoint?)));
    let mut endpoints: Tries = heard.collect();
    endpoints.extend(tries);
    let mut changes = plan(config, &endpoints, &Actual::default());
    for (key, change) in &mut changes.peers {
        if let PeerChange::Set(settings) = change {
            settings.handshake = former
                .peers
                .get(key)
                .is_some_and(|it| it.handshake.is_some());
        }
    }
    changes
}

/// Returns the settings that must change for the peer with the tunnel address and port `tunnel`.
fn settings(
    config: &Config,
    tries: &Tries,
    tunnel: SocketAddr,
    actual: Option<&ActualPeer>,
) -> Settings {
    let ip = tunnel.ip();
    let actual = actual.cloned().unwrap_or_default();
    let topology = config.topology.as_ref().filter(|it| it.has_choices());
    let own = topology.map(|it| &it.own);
    let site = topology.and_then(|it| it.peers.get(&ip));
    let is_inner = own.is_some_and(|it| it.is_inner);
    let endpoint = config.endpoint(tunnel, tries.get(&ip).copied().or(actual.endpoint));
    let relay = own
        .and_then(|it| it.number)
        .and(site.and_then(|it| it.number));
    let aliases = relay.map(|it| it.aliases(ip.is_ipv6()));
    let mut allowed: Vec<IpNet> = aliases.into_iter().chain([ip.into()]).collect();
    let is_replaced = actual.allowed.iter().any(|it| !allowed.contains(it));
    allowed.retain(|it| is_replaced || !actual.allowed.contains(it));
    let keepalive = if is_inner { KEEPALIVE } else { 0 };
    Settings {
        // Set an endpoint from `tries` even if it is unchanged. WireGuard stores a source address with each endpoint,
        // which may no longer be the right one. Setting the endpoint clears it.
        endpoint: endpoint.filter(|it| actual.endpoint != Some(*it) || tries.contains_key(&ip)),
        keepalive: Some(keepalive).filter(|it| actual.keepalive != *it),
        is_replaced,
        allowed,
        handshake: false,
    }
}

#[cfg(test)]
mod tests {
    use networkdb::internal::NodeKey;
    use proptest::collection::{btree_map, btree_set};
    use proptest::prelude::*;

    use super::*;
    use crate::relay::{Number, Site, Topology};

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
                PeerChange::Set(settings) => {
                    for peer in actual.peers.values_mut() {
                        peer.allowed.retain(|net| !settings.allowed.contains(net));
                    }
                    let peer = actual.peers.entry(key).or_default();
                    peer.endpoint = settings.endpoint.or(peer.endpoint);
                    peer.keepalive = settings.keepalive.unwrap_or(peer.keepalive);
                    peer.allowed.retain(|_| !settings.is_replaced);
                    peer.allowed.extend(settings.allowed);
                }
            }
        }
    }

    /// Returns the configuration of host 9 with peers that have a key and a port.
    fn config(peers: &BTreeMap<u8, (u8, u16)>) -> Config {
        Config {
            key: NodeKey::from_secret([1; 32]).exchange_key("test"),
            local: endpoint((9, 1)),
            peers: peers
                .iter()
                .map(|(host, (key, port))| ([*key; 32], endpoint((*host, *port))))
                .collect(),
            is_needed: true,
            topology: None,
        }
    }

    #[test]
    fn peer_behind_a_nat_keeps_the_endpoint_that_it_sends_from() {
        let mut config = config(&[(1, (1, 1))].into());
        let peer = endpoint((1, 1)).ip();
        let none = Tries::new();
        let mut actual = Actual::default();
        let changes = plan(&config, &none, &actual);
        apply(&mut actual, changes);
        let site = |number, is_inner| Site {
            number: Some(Number::wrapping(number)),
            is_inner,
            is_up: true,
            endpoints: vec![endpoint((50, 1))],
        };
        config.topology = Some(Topology {
            address: config.local.ip(),
            own: site(9, false),
            peers: [(peer, site(1, true))].into(),
            relays_all: false,
        });
        actual.peers.get_mut(&[1; 32]).unwrap().endpoint = Some(endpoint((60, 7)));
        let changes = plan(&config, &none, &actual);
        let allowed = vec![Number::wrapping(1).aliases(false)];
        let added = Settings {
            allowed,
            ..Settings::default()
        };
        assert!(matches!(&changes.peers[..], [(_, PeerChange::Set(it))] if *it == added));
        let changes = plan(&config, &[(peer, endpoint((50, 1)))].into(), &actual);
        apply(&mut actual, changes);
        assert!(actual.peers[&[1; 32]].endpoint == Some(endpoint((50, 1))));
        assert!(plan(&config, &none, &actual).is_empty());
        let changes = plan(&config, &[(peer, endpoint((50, 1)))].into(), &actual);
        let again = Some(endpoint((50, 1)));
        assert!(matches!(&changes.peers[..], [(_, PeerChange::Set(it))] if it.endpoint == again));

        config.topology.as_mut().unwrap().own.number = None;
        let changes = plan(&config, &none, &actual);
        apply(&mut actual, changes);
        assert!(
            actual.peers[&[1; 32]].allowed == [peer.into()],
            "without relays"
        );
    }

    #[test]
    fn new_device_keeps_learned_endpoints_and_renews_the_sessions() {
        let mut config = config(&[(1, (1, 1)), (2, (2, 1))].into());
        let site = |number, is_inner| Site {
            number: Some(Number::wrapping(number)),
            is_inner,
            is_up: true,
            endpoints: vec![endpoint((50, 1))],
        };
        config.topology = Some(Topology {
            address: config.local.ip(),
            own: site(9, false),
            peers: [(endpoint((1, 1)).ip(), site(1, true))].into(),
            relays_all: false,
        });
        let heard = ActualPeer {
            endpoint: Some(endpoint((60, 7))),
            handshake: Some(Duration::from_secs(1)),
            ..ActualPeer::default()
        };
        let former = Actual {
            peers: [([1; 32], heard.clone()), ([3; 32], heard)].into(),
            ..Actual::default()
        };
        let changes = plan_takeover(&config, &Tries::new(), &former);
        let settings = changes.peers.iter().map(|(key, change)| match change {
            PeerChange::Set(it) => (key[0], it.endpoint.unwrap(), it.handshake),
            PeerChange::Remove => panic!("a new device has no peers"),
        });
        assert_eq!(
            Vec::from_iter(settings),
            [(1, endpoint((60, 7)), true), (2, endpoint((2, 1)), false)]
        );
    }

    #[test]
    fn reachable_peer_keeps_another_port_but_not_another_address() {
        let mut config = config(&[(1, (1, 1))].into());
        let usual = endpoint((1, 1));
        let heard = |config: &Config, at| config.endpoint(usual, Some(endpoint(at))).unwrap();
        assert_eq!(heard(&config, (1, 7)), usual);
        let site = |number| Site {
            number: Some(Number::wrapping(number)),
            is_inner: false,
            is_up: true,
            endpoints: Vec::new(),
        };
        config.topology = Some(Topology {
            address: config.local.ip(),
            own: site(9),
            peers: [1, 2]
                .map(|it| (endpoint((it, 1)).ip(), site(it.into())))
                .into(),
            relays_all: true,
        });
        assert_eq!(heard(&config, (1, 7)), endpoint((1, 7)));
        assert_eq!(heard(&config, (60, 7)), usual);
    }

    proptest! {
        #[test]
        fn one_plan_repairs_any_device_and_keeps_the_sessions(
            wanted in btree_map(0..4_u8, (0..6_u8, 1..3_u16), 0..4),
            found in btree_map(0..6_u8, ((0..4_u8, 1..3_u16), btree_set(0..4_u8, 0..3)), 0..5),
            port in 0..2_u16,
        ) {
            let config = config(&wanted);
            let none = Tries::new();
            let peers = found.iter().map(|(key, (at, allowed))| {
                let allowed = allowed.iter().map(|host| endpoint((*host, 0)).ip().into()).collect();
                let endpoint = Some(endpoint(*at));
                let handshake = Some(Duration::ZERO);
                ([*key; 32], ActualPeer { endpoint, allowed, handshake, keepalive: at.1 - 1 })
            });
            let mut actual = Actual { secret: None, port, peers: peers.collect() };
            let changes = plan(&config, &none, &actual);
            apply(&mut actual, changes);
            prop_assert!(plan(&config, &none, &actual).is_empty());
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
