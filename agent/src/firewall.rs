//! Passes the members to the firewall of this host, and keeps its rules.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use libnetwork::cluster::Definitions;
use libnetwork::membership::life;
use libnetwork::underlay::HIDES_ROUTES;
use networkdb::TableName;
use networkdb::internal::NetworkDb;
use networkdb::internal::node::{Closed, MemberState, WatchFilter};
use overlay_sync::kernel::firewall::Members;
use overlay_sync::pace::calm_factor;
use tokio::time::sleep;

use crate::parts::{DataPathParts, Parts};
use crate::process::until_tick;

/// Interval between two looks at the live members, besides those after an event. No event reports a new address.
const PERIOD: Duration = Duration::from_secs(1);

/// The failed members are read after this many looks, more in a large cluster, and after each change of the live ones.
const LOOKS: u32 = 2;

/// Looks after a start within which the other members have answered.
const START_LOOKS: u32 = 10;

/// Keeps the rules until the node stops. An agent without a data path has none.
pub(crate) async fn run(parts: Parts) {
    let Some(data_path) = &parts.data_path else {
        return;
    };
    tokio::select! {
        () = data_path.firewall.run() => {}
        _ = follow(&parts.db, &parts.definitions, data_path) => {}
    }
}

async fn follow(
    db: &NetworkDb,
    definitions: &Definitions,
    data_path: &DataPathParts,
) -> Result<(), Closed> {
    let mut networks = definitions.watch_networks().await?;
    let only_members = WatchFilter {
        network: None,
        table: TableName::new("_no-table").ok(),
        members: true,
    };
    let mut events = db.watch(only_members).await?;
    let (mut members, mut live) = (Members::default(), Vec::new());
    set_networks(&mut members, definitions, data_path);
    let (mut looks, mut lives) = (0_u32, life::Cache::default());
    // The key of a removed host is deleted, with its tunnel address.
    let mut tunnels = BTreeMap::new();
    loop {
        let peers = db.cluster_peers();
        if peers != live || looks.is_multiple_of(LOOKS * calm_factor(live.len())) {
            live = peers;
            let all = db.members().await?;
            let all = lives.get(db, &all).await?.members(all);
            // Packets from inner addresses arrive only inside the tunnels.
            let sites = definitions
                .membership
                .sites()
                .borrow()
                .peers
                .clone()
                .into_iter();
            tunnels.extend(sites.clone().map(|it| (it.tag, it.tunnel.ip())));
            tunnels.retain(|tag, _| all.iter().any(|it| it.id.tag() == *tag));
            let current: BTreeSet<IpAddr> = sites.clone().map(|it| it.tunnel.ip()).collect();
            let inner = sites.filter(|it| it.site.as_ref().is_some_and(|site| site.is_inner));
            let inner: Vec<IpAddr> = inner.map(|it| it.tunnel.ip()).collect();
            let addresses = |has_left: bool| {
                let selected = all
                    .iter()
                    .filter(|it| (it.state == MemberState::Left) == has_left);
                selected
                    .filter_map(|it| Some(it.addr?.ip().to_canonical()))
                    .filter(|ip| !inner.contains(ip))
                    .collect()
            };
            (members.addresses, members.left) = (addresses(false), addresses(true));
            let left = all.iter().filter(|it| it.state == MemberState::Left);
            members
                .left
                .extend(left.filter_map(|it| tunnels.get(&it.id.tag())));
            members
                .left
                .extend(definitions.membership.revoked_addresses());
            // Another host can have got such an address for its tunnels.
            members.left.retain(|ip| !current.contains(ip));
            if !members.is_complete && looks >= START_LOOKS {
                // A node that has restarted knows failed hosts by their entries only.
                let hosts = definitions.hosts().await?;
                members.is_complete = hosts.iter().all(|host| host.address.is_some());
            }
            data_path.firewall.set_members(members.clone());
        }
        tokio::select! {
            () = sleep(until_tick(PERIOD)) => looks = looks.wrapping_add(1),
            event = events.next() => drop(event.ok_or(Closed)?),
            changed = networks.changed() => {
                changed?;
                set_networks(&mut members, definitions, data_path);
                data_path.firewall.set_members(members.clone());
            }
        }
    }
}

fn set_networks(members: &mut Members, definitions: &Definitions, data_path: &DataPathParts) {
    let networks = definitions.known_networks();
    let layouts = networks.iter().filter_map(|network| network.config().ok());
    let segments = layouts.flat_map(|layout| layout.segments);
    members.segments = segments
        .map(|segment| (data_path.port, segment.vni))
        .collect();
    let has_encrypted = networks.iter().any(|it| it.is_encrypted());
    members.wireguard =
        has_encrypted.then(|| (data_path.path.local(), data_path.wireguard_port).into());
    // Containers of other networks may need the routes that a network hides.
    let encrypted = networks
        .iter()
        .filter(|it| it.is_encrypted() && !it.labels.contains_key(HIDES_ROUTES));
    members.encrypted = encrypted.flat_map(|it| it.subnets.iter()).collect();
}
