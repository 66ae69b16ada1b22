//! Connects the [task for the hosts](libnetwork::hosts::membership) with the data path and the sockets of this machine.

use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use libnetwork::fault::{Subject, codes};
use libnetwork::hosts::membership::address::AddressHandle;
use libnetwork::hosts::membership::{HostMap, Tunnels};
use tokio::sync::broadcast::error::RecvError;
use tokio::time::sleep;

use crate::parts::{DataPathParts, Parts};

/// Pause before another attempt to open the IPv6 port.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// Starts membership, and returns the future that runs it. Call this before the other parts start, because they depend
/// on the site record of this host.
pub(crate) async fn start(parts: Parts, address: AddressHandle) -> impl Future<Output = ()> {
    let tunnels = parts.data_path.as_ref().map(|it| {
        parts.definitions.feed.set_wireguard(&it.wireguard);
        Tunnels {
            device: Arc::new(it.wireguard.clone()),
            endpoint: SocketAddr::new(it.path.local(), it.wireguard_port),
        }
    });
    let hosts = parts.definitions.membership.start(tunnels, address).await;
    async move {
        let device = async {
            if let Some(data_path) = &parts.data_path {
                let paths = data_path.wireguard.keep_paths(&parts.db);
                tokio::join!(paths, serve_ipv6(&parts), pass_losses(data_path));
            }
        };
        tokio::join!(hosts, device);
    }
}

/// Makes WireGuard test its path to a host whenever a data path probe to that host is lost.
async fn pass_losses(data_path: &DataPathParts) {
    let mut losses = data_path.path.lost_probes();
    loop {
        match losses.recv().await {
            Ok(host) => data_path.wireguard.doubt(host),
            Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return,
        }
    }
}

/// In an IPv4 cluster, accepts join requests over IPv6 as soon as this host has an IPv6 join address.
async fn serve_ipv6(parts: &Parts) {
    let membership = &parts.definitions.membership;
    let own = parts.db.id();
    let mut hosts = membership.watch();
    let has_ipv6 = |map: &HostMap| {
        let site = map.get(own).and_then(|it| it.site.as_ref());
        site.is_some_and(|it| it.join_addresses().any(|it| it.is_ipv6()))
    };
    if parts.db.gossip_addr().is_ipv4() && !membership.is_inner() {
        while !has_ipv6(hosts.map()) {
            hosts.changed().await;
        }
        let faults = &parts.definitions.faults;
        while let Err(error) = parts.db.serve_ipv6().await {
            let cause = codes::ipv6_port_unavailable(parts.db.gossip_addr().port(), error);
            faults.set(
                "ipv6",
                "port",
                Some(cause.of(Subject::Program("agent".to_owned()))),
            );
            sleep(RETRY_PAUSE).await;
            faults.set("ipv6", "port", None);
        }
    }
    pending().await
}
