//! Findings about hosts that do not fit the networks or each other: routes, MTUs and VXLAN ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use base::quote::abridged;
use libnetwork::NetworkDefinition;
use libnetwork::fault::Coded;
use libnetwork::hosts::list::{Host, Hosts};
use libnetwork::hosts::underlay::HIDES_ROUTES;
use libnetwork::model::networks::Networks;

use crate::findings::codes;
use crate::findings::tracker::Cause;

/// Default UDP port of VXLAN.
const PORT: u16 = 4_789;

/// Largest number of findings of each type.
const FINDINGS_MAX: usize = 20;

/// Largest number of routes that a text names.
const ROUTES_MAX: usize = 3;

/// The results of comparing the hosts with the networks. The findings about tunnels depend on these results.
#[derive(Clone, Debug, Default)]
pub(crate) struct UnderlayFacts {
    /// The defined networks by id.
    pub(crate) networks: BTreeMap<String, Defined>,
    /// VXLAN ports by tunnel address.
    pub(crate) ports: BTreeMap<IpAddr, u16>,
    /// Ids of the networks whose MTU is larger than some host allows.
    pub(crate) too_large: BTreeSet<String>,
}

/// A defined network.
#[derive(Clone, Debug)]
pub(crate) struct Defined {
    /// The argument that selects the network in a command: its name, or its id if the name belongs to another network.
    pub(crate) argument: String,
    mtu_min: u32,
}

impl Defined {
    fn new(network: &NetworkDefinition, networks: &Networks) -> Self {
        let has_name = networks
            .find(network.name.as_str())
            .is_none_or(|it| it.id() == network.id());
        Self {
            argument: match has_name {
                true => network.name.to_string(),
                false => network.id().to_string(),
            },
            mtu_min: network.subnets.mtu_min(),
        }
    }

    /// Returns the remedy for a network whose packets must not exceed `mtu`, as a manual action and a command. One of
    /// the two is empty.
    pub(crate) fn lower_mtu(&self, mtu: u32) -> (String, String) {
        let Self { argument, mtu_min } = self;
        match mtu_min.saturating_sub(mtu) {
            0 => (
                String::new(),
                format!("networkdb network update {argument} --mtu {mtu}"),
            ),
            lacks => (
                format!(
                    "raise the MTU between the hosts by {lacks} bytes, because the network needs {mtu_min}"
                ),
                String::new(),
            ),
        }
    }
}

/// Compares the hosts with the networks and with each other.
pub(super) fn find(networks: &Networks, hosts: &Hosts, causes: &mut Vec<Cause>) -> UnderlayFacts {
    let mut facts = UnderlayFacts::default();
    let mut mtus = Vec::new();
    let mut routes = Vec::new();
    for network in networks.iter() {
        let id = network.id().to_string();
        let defined = Defined::new(network, networks);
        if let Some(cause) = mtu_problem(network, networks, hosts) {
            mtus.push(Cause::new(&id, cause));
            facts.too_large.insert(id.clone());
        }
        if !network.labels.contains_key(HIDES_ROUTES)
            && let Some(cause) = hidden_routes(
                (network.name.as_str(), &defined.argument),
                network.subnets,
                hosts,
                false,
            )
        {
            routes.push(Cause::new(format!("{id}/routes"), cause));
        }
        facts.networks.insert(id, defined);
    }
    causes.extend(mtus.into_iter().take(FINDINGS_MAX));
    causes.extend(routes.into_iter().take(FINDINGS_MAX));
    if let Some((common, others)) = hosts.other_ports(PORT) {
        let others = others.into_iter().take(FINDINGS_MAX);
        causes.extend(others.map(|(host, port)| other_port(host, port, common)));
    }
    let underlays = hosts.iter().filter_map(|host| host.underlay.as_ref());
    facts.ports = underlays.filter_map(|it| it.address.zip(it.port)).collect();
    facts
}

/// Returns the cause if the MTU of a host is too small for a network.
pub(crate) fn mtu_problem(
    network: &NetworkDefinition,
    networks: &Networks,
    hosts: &Hosts,
) -> Option<Coded> {
    let is_below_min = |(_, mtu): &(&Host, u32)| *mtu < network.subnets.mtu_min();
    let too_small = hosts.too_small_for(network);
    let (host, mtu) = too_small.or(hosts.smallest_mtu(network).filter(is_below_min))?;
    let name = &network.name;
    let (action, command) = Defined::new(network, networks).lower_mtu(mtu);
    Some(match network.common_mtu() {
        Some(own) => codes::mtu_too_large(name, own, host, mtu, action, command),
        None => codes::mtu_too_small_on_host(name, mtu, host, action, command),
    })
}

/// Describes the host routes that a network's subnets overlap, and so hide from containers. Wide routes are included
/// only if `with_wide` is true. `target` is the argument that selects the network in commands.
pub(crate) fn hidden_routes(
    (name, target): (&str, &str),
    subnets: libnetwork::Subnets,
    hosts: &Hosts,
    with_wide: bool,
) -> Option<Coded> {
    let hidden = hosts.hidden_routes(subnets, with_wide);
    let subnet = hidden.first()?.subnet;
    let routes = hidden.iter();
    let routes = routes.map(|it| format!("to {} of host {}", it.route, it.host));
    let routes = abridged(routes, ROUTES_MAX);
    Some(codes::network_hides_routes(name, subnet, routes, target))
}

fn other_port(host: &Host, port: u16, common: u16) -> Cause {
    let cause = codes::tunnel_port_differs(host, port, common);
    Cause::new(format!("{}/port", host.id), cause).with_usual_port(common)
}
