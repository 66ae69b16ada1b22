//! Turns the map into the configuration of the WireGuard device.

use std::net::SocketAddr;

use networkdb::internal::NodeTag;
use networkdb::internal::identity::ExchangeKey;
use overlay_sync::kernel::wireguard::Config;
use overlay_sync::relay::Topology;

use crate::fault::{Coded, codes};
use crate::membership::map::HostMap;
use crate::peers::Conflict;
use crate::sites;

/// The settings of this host's device.
#[derive(Debug)]
pub(in crate::membership) struct DeviceFacts<'a> {
    pub(in crate::membership) key: &'a ExchangeKey,
    /// The tunnel address of this host, and the port of WireGuard.
    pub(in crate::membership) local: SocketAddr,
    /// The cluster has an encrypted network, or encrypts the next one.
    pub(in crate::membership) encrypts: bool,
}

#[derive(Debug)]
pub(in crate::membership) struct DevicePlan {
    pub(in crate::membership) config: Config,
    pub(in crate::membership) faults: Vec<Coded>,
}

/// Returns `None` until the map has the keys of the others.
pub(in crate::membership) fn plan_device(
    map: &HostMap,
    facts: &DeviceFacts<'_>,
) -> Option<DevicePlan> {
    let peers = map.keys.as_ref()?;
    let topology = map
        .site()
        .map(|site| sites::topology((map.me.tag(), site), facts.local, &peers.neighbours));
    let has_inner = topology.as_ref().is_some_and(Topology::has_inner);
    let is_needed = has_inner || facts.encrypts;
    let conflicts = peers
        .conflicts
        .iter()
        .filter(|_| is_needed)
        .map(|it| conflict_fault(it, map));
    let unable = map.without_site(None).filter(|_| has_inner);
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

fn conflict_fault(conflict: &Conflict, map: &HostMap) -> Coded {
    let name = |tag: NodeTag| {
        let id = map.entries.get(&tag).and_then(|it| it.id());
        id.map_or_else(|| "a host that is down".to_owned(), ToString::to_string)
    };
    codes::wireguard_claimed(
        name(conflict.claimant),
        name(conflict.holder),
        conflict.address,
    )
}
