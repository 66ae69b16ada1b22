//! Decides which connections and packets take the fast path.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::repeat_n;
use std::net::IpAddr;

use ipnet::IpNet;
use networkdb::NetworkId;

use super::{
    ADDRESSES_MAX, BACKENDS_MAX, Carrier, Client, Found, Group, Inside, MEMBERS_MAX, Obstacles,
    PORTS_MAX, Port, Receiver, SERVICES_MAX, State,
};
use crate::model::mac::Mac;
use crate::model::network::NetworkConfig;
use crate::model::vni::Vni;
use crate::service::{Forwarding, Frontend, Scheduler, VirtualService};

/// An endpoint of this host whose interface is up and on its bridge.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Container {
    pub(crate) vni: Vni,
    pub(crate) mac: Mac,
    pub(crate) addresses: BTreeSet<IpAddr>,
}

/// The settings of a network that the fast path needs.
#[derive(Debug)]
pub(crate) struct NetworkView<'a> {
    pub(crate) id: &'a NetworkId,
    pub(crate) config: &'a NetworkConfig,
    /// The device at which the network's VXLAN packets arrive. `None` while the network lacks its VXLAN devices, or if
    /// it may be isolated: the rules of an isolated network must see each packet.
    pub(crate) carrier: Option<Carrier>,
    /// The other hosts with endpoints, except those whose probes fail.
    pub(crate) hosts: Vec<IpAddr>,
    /// The network's local containers, each with the interface index of its bridge port.
    pub(crate) containers: Vec<(u32, &'a Container, &'a Inside)>,
    /// The services of the network's balancer; `None` without a balancer.
    pub(crate) services: Option<&'a BTreeMap<Frontend, VirtualService>>,
}

impl Inside {
    /// Replaces what is known of a container.
    ///
    /// A control group that was exclusive to the container still counts as exclusive while it holds one of the
    /// container's processes. The reason is that a process of `docker exec` joins the group before it enters the
    /// network namespace, and so briefly looks like a foreign process.
    pub(crate) fn update(&mut self, mut new: Self) {
        for (group, is_own) in &mut new.groups {
            *is_own |= self.groups.get(group) == Some(&true);
        }
        *self = new;
    }

    fn own_groups(&self) -> impl Iterator<Item = &Group> {
        let own = self.groups.iter().filter(|(_, is_own)| **is_own);
        own.map(|(group, _)| group)
    }
}

/// Returns the desired state of the fast path for these networks.
pub(crate) fn desired(networks: &[NetworkView<'_>], obstacles: &Obstacles) -> State {
    let mut state = State::default();
    for network in networks {
        if obstacles.connect.is_none() && add_clients(&mut state, network) {
            add_services(&mut state, network);
        }
        if let Some(carrier) = network.carrier
            && obstacles.receive.is_none()
            && !(carrier == Carrier::WireGuard && obstacles.lacks_wireguard)
        {
            add_ports(&mut state.receivers[carrier as usize], network);
        }
    }
    state
}

/// Adds the control groups of a network's containers as clients. Returns true if the network has a client.
fn add_clients(state: &mut State, network: &NetworkView<'_>) -> bool {
    let mut has_client = false;
    for (_, container, inside) in &network.containers {
        for group in inside.own_groups() {
            let new = Client {
                namespace: inside.namespace,
                own: Vec::new(),
            };
            let client = state.clients.entry(group.clone());
            if let Found::Current(client) = client.or_insert(Found::Current(new))
                && client.namespace == inside.namespace
            {
                let own = container.addresses.iter().map(|ip| (container.vni, *ip));
                client.own.extend(own);
                client.own.truncate(ADDRESSES_MAX);
                has_client = true;
            }
        }
    }
    has_client
}

fn add_services(state: &mut State, network: &NetworkView<'_>) {
    for (frontend, service) in network.services.into_iter().flatten() {
        if let Frontend::Address(vip) = *frontend
            && state.services.len() < SERVICES_MAX
            && let Some((vni, subnet)) = subnet_of(network.config, vip)
            && let Some(backends) = backends(vip, subnet, service)
        {
            state.services.insert((vni, vip), backends);
        }
    }
}

/// Returns the backends that get new connections, or `None` if the service is left to the ordinary balancer.
///
/// The balancer still handles UDP and the published ports. Services with source hashing or least connections are left
/// to the balancer, because the fast path would choose different backends. A service without backends is also left to
/// the balancer, which refuses its connections.
fn backends(vip: IpAddr, subnet: IpNet, service: &VirtualService) -> Option<Vec<IpAddr>> {
    let share = |weight: u32| match service.scheduler {
        Scheduler::RoundRobin => Some(weight.min(1) as usize),
        Scheduler::WeightedRoundRobin => Some((weight as usize).min(BACKENDS_MAX + 1)),
        Scheduler::SourceHash | Scheduler::LeastConnections => None,
    };
    let mut backends = Vec::new();
    for (target, weight) in &service.targets {
        backends.extend(repeat_n(target.ip, share(*weight)?));
    }
    // The BPF map stores only the last 32 bits of a backend's address, so the other bits must equal those of the VIP.
    let is_near = |ip: &IpAddr| match (*ip, vip) {
        (IpAddr::V6(ip), IpAddr::V6(vip)) => ip.to_bits() >> 32 == vip.to_bits() >> 32,
        (_, _) => true,
    };
    let is_translated = service.forwarding == Forwarding::Nat
        && (1..=BACKENDS_MAX).contains(&backends.len())
        && backends.iter().all(|ip| subnet.contains(ip) && is_near(ip));
    is_translated.then_some(backends)
}

fn add_ports(state: &mut Receiver, network: &NetworkView<'_>) {
    let mut segments = BTreeSet::new();
    let plain = network.containers.iter();
    for (index, container, _) in plain.filter(|(.., inside)| inside.has_only_veths) {
        for ip in &container.addresses {
            if let Some((vni, subnet)) = subnet_of(network.config, *ip)
                && vni == container.vni
                && state.ports.len() < PORTS_MAX
            {
                let port = Port {
                    index: *index,
                    mac: container.mac,
                    prefix: subnet.prefix_len(),
                };
                state.ports.insert((vni, *ip), Found::Current(port));
                segments.insert(vni);
            }
        }
    }
    for vni in segments {
        state.filter = Some(Found::Current(()));
        state.links.insert(vni, Found::Current(network.id.clone()));
        let hosts = network.hosts.iter().take(MEMBERS_MAX - state.members.len());
        state.members.extend(hosts.map(|host| (vni, *host)));
    }
}

fn subnet_of(config: &NetworkConfig, ip: IpAddr) -> Option<(Vni, IpNet)> {
    config.segments.iter().find_map(|segment| {
        let subnet = segment.subnets.iter().find(|it| it.contains(&ip))?;
        Some((segment.vni, *subnet))
    })
}
