//! Maintains the firewall rules of this host, and passes the addresses of the members to the firewall.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::pin::pin;
use std::time::Duration;

use libnetwork::hosts::membership::{HostEntry, HostMap};
use libnetwork::hosts::underlay::HIDES_ROUTES;
use libnetwork::store::Definitions;
use networkdb::Closed;
use overlay_sync::kernel::firewall::Members;
use tokio::time::sleep;

use crate::parts::{DataPathParts, Parts};

/// Time after a start within which the other members are expected to have answered.
const START_TIME: Duration = Duration::from_secs(10);

/// The facts about a host that the firewall's source filter depends on.
#[derive(Debug, PartialEq)]
struct Sender {
    /// The gossip address. `None` for an inner address, whose packets arrive only inside the WireGuard tunnels.
    gossip: Option<IpAddr>,
    tunnel: Option<IpAddr>,
    revoked_at: Option<IpAddr>,
    has_left: bool,
    /// True if the host belongs to the cluster but its address is unknown. After a restart, this node knows failed
    /// hosts only by their table entries.
    lacks_address: bool,
}

impl Sender {
    fn of(host: &HostEntry) -> Self {
        let address = host.address().map(|it| it.ip().to_canonical());
        Self {
            gossip: address.filter(|_| !host.is_inner()),
            tunnel: host.tunnel,
            revoked_at: host.revoked_at,
            has_left: host.has_left(),
            lacks_address: address.is_none() && host.life.is_some_and(|it| !it.has_ended()),
        }
    }
}

/// Maintains the firewall rules until the node stops. An agent without a data path has no rules.
pub(crate) async fn run(parts: Parts) {
    let Some(data_path) = &parts.data_path else {
        return;
    };
    tokio::select! {
        () = data_path.firewall.run() => {}
        _ = follow(&parts.definitions, data_path) => {}
    }
}

async fn follow(definitions: &Definitions, data_path: &DataPathParts) -> Result<(), Closed> {
    let mut networks = definitions.watch_networks().await?;
    let mut hosts = definitions.membership.watch();
    let mut was_tested = false;
    let mut members = Members::default();
    let mut start = pin!(sleep(START_TIME));
    let mut has_waited = false;
    set_networks(&mut members, definitions, data_path);
    loop {
        set_hosts(&mut members, hosts.map(), has_waited);
        let mut current = members.clone();
        // The peers of a hidden host learn its endpoint from its datagrams, and a VPN drops those with another source.
        current.wireguard.take_if(|_| hosts.map().needs_tunnels());
        data_path.firewall.set_members(current);
        tokio::select! {
            () = hosts.changed_in(|it| Some((Sender::of(it), it.is_hidden()))) => {}
            () = &mut start, if !has_waited => has_waited = true,
            changed = networks.changed() => {
                changed?;
                set_networks(&mut members, definitions, data_path);
            }
            () = definitions.membership.await_test(), if !was_tested => {
                was_tested = true;
                set_networks(&mut members, definitions, data_path);
            }
        }
    }
}

fn set_hosts(members: &mut Members, map: &HostMap, has_waited: bool) {
    let (left, current): (Vec<Sender>, Vec<Sender>) = map
        .iter()
        .map(Sender::of)
        .partition(|it| it.has_left || it.revoked_at.is_some());
    members.addresses = current.iter().filter_map(|it| it.gossip).collect();
    // A current host may now use the address of a departed host for its tunnels. Do not block that address.
    let tunnels: BTreeSet<IpAddr> = current.iter().filter_map(|it| it.tunnel).collect();
    let left = left
        .iter()
        .flat_map(|it| [it.gossip, it.tunnel, it.revoked_at])
        .flatten();
    members.left = left.filter(|ip| !tunnels.contains(ip)).collect();
    members.is_complete |= has_waited && !current.iter().any(|it| it.lacks_address);
}

fn set_networks(members: &mut Members, definitions: &Definitions, data_path: &DataPathParts) {
    let networks = definitions.network_store.known();
    let layouts = networks.iter().filter_map(|network| network.config().ok());
    let segments = layouts.flat_map(|layout| layout.segments);
    members.segments = segments
        .map(|segment| (data_path.port, segment.vni))
        .collect();
    let has_encrypted = networks.iter().any(|it| it.options.encrypted);
    let was_tested = definitions.membership.map().was_tested();
    members.wireguard = (has_encrypted || was_tested)
        .then(|| (data_path.path.local(), data_path.wireguard_port).into());
    // Collect the subnets of encrypted networks, but leave out a network that is marked as overlapping a route of a
    // host. Containers of other networks may need that route to reach addresses in the subnet.
    let encrypted = networks
        .iter()
        .filter(|it| it.options.encrypted && !it.labels.contains_key(HIDES_ROUTES));
    members.encrypted = encrypted.flat_map(|it| it.subnets.iter()).collect();
}
