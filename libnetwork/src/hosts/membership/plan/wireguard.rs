//! Derives from the map the configuration of the WireGuard device, and the packet size for gossip.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use networkdb::internal::NodeTag;
use networkdb::internal::identity::ExchangeKey;
use overlay_sync::kernel::wireguard::Config;
use overlay_sync::model::network::overlay_mtu;
use overlay_sync::relay::Topology;

use crate::fault::{Coded, codes, foreign};
use crate::hosts::membership::map::{HostEntry, HostMap, Troubles, TunnelTrouble};
use crate::hosts::peers::Conflict;
use crate::hosts::sites;
use crate::model::networks::Networks;

/// The settings of this host's device.
#[derive(Debug)]
pub(in crate::hosts::membership) struct DeviceFacts<'a> {
    pub(in crate::hosts::membership) key: &'a ExchangeKey,
    /// The tunnel address of this host, and the port of WireGuard.
    pub(in crate::hosts::membership) local: SocketAddr,
    /// The cluster has an encrypted network, or encrypts the next one.
    pub(in crate::hosts::membership) encrypts: bool,
    /// The address at which each peer has answered a join request, by its tunnel address.
    pub(in crate::hosts::membership) answered: &'a BTreeMap<IpAddr, IpAddr>,
}

#[derive(Debug)]
pub(in crate::hosts::membership) struct DevicePlan {
    pub(in crate::hosts::membership) config: Config,
    pub(in crate::hosts::membership) faults: Vec<Coded>,
}

/// Returns the configuration of the device, and its faults. Returns `None` until the map has the keys of the other
/// hosts.
pub(in crate::hosts::membership) fn plan_device(
    map: &HostMap,
    facts: &DeviceFacts<'_>,
) -> Option<DevicePlan> {
    let peers = map.keys.as_ref()?;
    let topology = map.site().map(|site| {
        sites::topology(
            (map.me.tag(), site),
            facts.local,
            &peers.neighbours,
            facts.answered,
        )
    });
    let has_inner = topology.as_ref().is_some_and(Topology::has_inner);
    let is_needed = has_inner || facts.encrypts;
    let conflicts = peers
        .conflicts
        .iter()
        .filter(|_| is_needed)
        .map(|it| conflict_fault(it, map));
    // Report a host without a site only if its host record has arrived. If that record is still missing, the host's
    // attestation, which contains the site, may be on its way too.
    let has_record = |tag| {
        map.hosts()
            .iter()
            .any(|it| it.id.tag() == tag && it.name.is_some())
    };
    let unable = map.without_site(|tag| has_inner && has_record(tag));
    Some(DevicePlan {
        faults: conflicts
            .chain(unable.map(codes::inner_address_unreachable))
            .collect(),
        config: Config {
            key: facts.key.clone(),
            local: facts.local,
            peers: map
                .iter()
                .filter_map(|it| it.wireguard)
                .map(|it| (it.key, it.endpoint))
                .collect(),
            is_needed,
            topology,
        },
    })
}

/// Returns the largest packet that gossip may send. The size is chosen so that gossip passes every path that can carry
/// the network with the smallest MTU.
pub(in crate::hosts::membership) fn gossip_mtu(
    map: &HostMap,
    networks: &Networks,
    is_v6: bool,
) -> u32 {
    /// Size of a packet that fits through the tunnels on a link with the minimum MTU of IPv6.
    const TUNNELLED: u32 = 1_200;
    const LARGEST: u32 = 65_535;
    let vxlan = LARGEST - overlay_mtu(LARGEST, is_v6, 0);
    let of_networks = networks.iter().map(|it| it.mtu_within(LARGEST) + vxlan);
    let is_tunnelled = map.iter().any(HostEntry::is_hidden);
    of_networks
        .chain(is_tunnelled.then_some(TUNNELLED))
        .fold(LARGEST, u32::min)
}

/// Adds the hosts that try to join through this host, but have no working tunnel to it.
pub(in crate::hosts::membership) fn add_callers(
    map: &HostMap,
    callers: &[(NodeTag, IpAddr)],
    troubles: &mut Troubles,
) {
    for (tag, source) in callers {
        if let Some(host) = map.entries.get(tag).filter(|it| !it.is_up())
            && host.path.is_some_and(|it| it.works == Some(false))
            && let Some(ip) = host.tunnel
            && !matches!(troubles.get(&ip), Some(TunnelTrouble::AnswersAt(_)))
        {
            troubles.insert(ip, TunnelTrouble::CallsFrom(*source));
        }
    }
}

fn conflict_fault(conflict: &Conflict, map: &HostMap) -> Coded {
    let name = |tag: NodeTag| {
        let id = map.entries.get(&tag).and_then(|it| it.id());
        id.map_or_else(
            || "a host that is down".to_owned(),
            |it| foreign(it.as_str()),
        )
    };
    codes::wireguard_claimed(
        name(conflict.claimant),
        name(conflict.holder),
        conflict.address,
    )
}
