//! The paths between the kernels of the hosts, and a model of what the data path observes on them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use libnetwork::drivers::Knock;
use networkdb::{NetworkId, NodeId, TableName};
use overlay_sync::driver::BrokenTunnels;
use overlay_sync::model::record::PEER_TABLE;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::kernel::Kernel;
use crate::agent::{Agent, now};

/// Interval between two rounds of probes.
const PERIOD: Duration = Duration::from_millis(200);

/// Time until the probes have found a broken tunnel, and until a knock has no answer.
const DETECTION: Duration = Duration::from_secs(5);
const KNOCK_MAX: Duration = Duration::from_millis(1_500);

/// Time for which a data path that has started keeps all rows: with other hosts in the network, and alone.
const SETTLING: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(60)];

/// The network between the hosts.
#[derive(Debug, Default)]
pub(super) struct Wire {
    /// The kernels with their nodes, by the numbers of the hosts.
    pub(super) hosts: Vec<(NodeId, Weak<Kernel>)>,
    pub(super) dead: BTreeSet<usize>,
    /// The pairs of hosts between which no packet of a container passes, the lower number first.
    pub(super) cuts: BTreeSet<(usize, usize)>,
}

/// The place of one host.
#[derive(Clone, Debug)]
pub(super) struct Port(pub(super) Arc<Mutex<Wire>>, pub(super) usize);

impl Port {
    pub(super) fn reaches(&self, other: usize) -> bool {
        let (wire, own) = (self.0.lock(), self.1);
        !wire.dead.contains(&other) && !wire.cuts.contains(&(own.min(other), own.max(other)))
    }

    /// Returns the hosts that this one reaches, itself included.
    fn reached(&self) -> Vec<(NodeId, Arc<Kernel>)> {
        let all = self.0.lock().hosts.clone().into_iter().enumerate();
        let reached = all.filter(|(number, _)| self.reaches(*number));
        reached
            .filter_map(|(_, (node, kernel))| Some((node, kernel.upgrade()?)))
            .collect()
    }

    pub(super) fn answer(&self, network: &NetworkId, to: SocketAddr) -> Knock {
        let found = self.reached().into_iter().find_map(|(_, kernel)| {
            let links = kernel.links.lock();
            let link = links.values().find(|it| {
                it.network == *network && it.address.addr() == to.ip() && it.namespace.is_relative()
            })?;
            Some(to.port() == 80 && !kernel.deaf.lock().contains(&link.namespace))
        });
        found.map_or(Knock::Unanswered, |is_open| {
            if is_open {
                Knock::Accepted
            } else {
                Knock::Refused
            }
        })
    }

    pub(super) async fn knock(&self, network: &NetworkId, to: SocketAddr) -> Knock {
        let answer = self.answer(network, to);
        if answer == Knock::Unanswered {
            sleep(KNOCK_MAX).await;
        }
        answer
    }

    /// Returns the addresses on the reachable hosts of which this host has no record.
    pub(super) async fn unrecorded(
        &self,
        agent: &Agent,
        network: &NetworkId,
    ) -> Option<BTreeSet<IpAddr>> {
        let is_alone = agent
            .db
            .peers(network)
            .iter()
            .all(|it| it.id == *agent.db.id());
        let uptime = agent.db.status().await.ok()?.uptime;
        let is_synced = agent
            .db
            .join_progress(network)
            .await
            .is_none_or(|it| it.is_done);
        if uptime < SETTLING[usize::from(is_alone || !is_synced)] {
            return None;
        }
        let (table, mut recorded) = (
            TableName::new(PEER_TABLE).expect("a short name"),
            BTreeSet::new(),
        );
        agent.db.walk(network, &table, |_, _, owner| {
            recorded.extend([owner.clone()])
        });
        let unknown = self
            .reached()
            .into_iter()
            .filter(|(node, _)| !recorded.contains(node));
        let links = unknown.flat_map(|(_, kernel)| kernel.links.lock().clone().into_values());
        Some(
            links
                .filter(|it| it.network == *network)
                .map(|it| it.address.addr())
                .collect(),
        )
    }

    /// Probes the other hosts for as long as an agent runs.
    pub(super) async fn probe(&self, agent: &Agent) {
        let (mut lost_since, mut reported) =
            (BTreeMap::<NodeId, Instant>::new(), BrokenTunnels::new());
        while let Ok(due) = agent.db.hosts_to_probe().await {
            let reached = self.reached();
            let is_reached = |node: &NodeId| reached.iter().any(|it| it.0 == *node);
            for (network, node) in due.iter().filter(|(_, node)| is_reached(node)) {
                if agent.db.host_answered(network, node).await.is_err() {
                    return;
                }
            }
            lost_since.retain(|node, _| !is_reached(node));
            let all = self.0.lock().hosts.clone();
            for (node, _) in all.into_iter().filter(|(node, _)| !is_reached(node)) {
                lost_since.entry(node).or_insert_with(now);
            }
            let broken = lost_since
                .iter()
                .filter(|(_, since)| now() >= **since + DETECTION);
            let broken: BrokenTunnels = broken
                .map(|(node, _)| (node.clone(), agent.db.networks().into_iter().collect()))
                .collect();
            if std::mem::replace(&mut reported, broken.clone()) != broken {
                agent.definitions.feed.simulate_broken_tunnels(broken);
            }
            sleep(PERIOD).await;
        }
    }
}
