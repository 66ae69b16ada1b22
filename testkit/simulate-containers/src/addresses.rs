//! Subnets with their options, and the checks that containers and services obey them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use libnetwork::model::networks::NetworkOptions;
use libnetwork::model::services::ServiceDefinition;
use libnetwork::{NetworkDefinition, Subnets};
use networkdb::{Key, NetworkId};

use crate::agent::Agent;
use crate::definitions::{Expected, Kind, merge};
use crate::world::{Container, Life, World};

/// A subnet with its range, its gateway and an auxiliary address. An empty text leaves the option out.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan(pub &'static str, [&'static str; 3]);

/// Some have fewer addresses than the hosts need, and the /23 contains three others. The /20 is like a default subnet.
pub(crate) const PLANS: [Plan; 9] = [
    Plan("10.1.0.0/28", ["", "", ""]),
    Plan("10.1.1.0/27", ["", "10.1.1.30", "10.1.1.3"]),
    Plan("10.1.1.32/29", ["", "", ""]),
    Plan("10.1.2.0/26", ["", "", ""]),
    Plan("10.1.3.0/24", ["10.1.3.224/27", "", "10.1.3.226"]),
    Plan("10.1.4.0/24", ["", "", ""]),
    Plan("10.1.5.0/24", ["10.1.5.8/30", "10.1.5.9", ""]),
    Plan("10.1.0.0/23", ["10.1.0.64/26", "", "10.1.0.70"]),
    Plan("10.1.16.0/20", ["", "", ""]),
];

impl Plan {
    pub(crate) fn subnets(self) -> Subnets {
        Subnets::try_from(vec![self.0.to_owned()]).expect("one subnet")
    }

    pub(crate) fn options(self) -> NetworkOptions {
        let ([range, gateway, auxiliary], mut options) = (self.1, NetworkOptions::default());
        options.ranges = range.parse().into_iter().collect();
        options.gateways.extend(gateway.parse::<IpAddr>());
        let auxiliary = auxiliary.parse().map(|ip| ("router".to_owned(), ip));
        options.reserved.extend(auxiliary);
        options
    }
}

/// Returns the addresses that a host may give out in a network, by itself or as fixed ones.
pub(crate) fn allowed(network: &NetworkDefinition, is_fixed: bool) -> BTreeSet<IpAddr> {
    let (options, subnet) = (&network.options, network.subnets.iter().next());
    let mut hosts = Vec::from_iter(subnet.expect("one subnet").hosts());
    let gateway = options.gateways.first().copied().unwrap_or(hosts[0]);
    hosts.retain(|ip| *ip != gateway && options.reserved.values().all(|other| other != ip));
    hosts.retain(|ip| is_fixed || options.ranges.iter().all(|range| range.contains(ip)));
    hosts.into_iter().collect()
}

impl World {
    /// Checks that no service has the address of a container, unless two parts of the cluster have decided without each other.
    pub(crate) fn check_new_vips(&self) -> Result<(), String> {
        let newest = merge(self.hosts.iter());
        for (name, definition) in self
            .definitions
            .iter()
            .filter(|(it, _)| it.0 == Kind::Service)
        {
            let mut changes = self.changing.values();
            let is_open =
                definition.is_forgotten || changes.any(|it| it.subject == definition.subject);
            if let Expected::Defined(value) = &definition.expected
                && newest
                    .get(name)
                    .is_some_and(|(_, newest)| newest.as_ref() == Some(value))
                && let Some((network, vip)) = vip_of(&name.1, value).filter(|_| !is_open)
                && let Some((endpoint, _)) = self.container_at(&network, vip)
                && !self.may_be_given_twice(&network, vip)
                && !self.shared_vips.contains(&(network, vip))
            {
                return Err(format!("B6: {endpoint} has {vip}, the VIP of {}", name.1));
            }
        }
        Ok(())
    }

    /// Returns the VIPs that a container or another service has, too. Fails if such a service could move to a free address.
    pub(crate) fn check_shared_vips(
        &self,
        agent: &Agent,
    ) -> Result<BTreeSet<(NetworkId, IpAddr)>, String> {
        let records = agent.definitions_in("services").into_iter();
        let vips = Vec::from_iter(records.filter_map(|(key, _, value)| vip_of(&key, &value?)));
        let (networks, leases) = (agent.definitions.network_store.known(), agent.leases());
        let mut shared = BTreeSet::new();
        for (position, (id, vip)) in vips.iter().enumerate() {
            let is_shared =
                vips[..position].contains(&vips[position]) || self.container_at(id, *vip).is_some();
            let Some(network) = networks.find(id.as_str()).filter(|_| is_shared) else {
                continue;
            };
            let is_free = |ip: &IpAddr| {
                let offset = network
                    .subnets
                    .offset_of(*ip)
                    .expect("an address of the subnet");
                let mut around = leases.iter().filter(|(of, _)| of == id);
                !vips.contains(&(id.clone(), *ip))
                    && !around.any(|(_, it)| it.block.offsets().contains(&offset))
            };
            if let Some(free) = allowed(network, false).into_iter().find(is_free) {
                return Err(format!(
                    "B6: the VIP {vip} is shared, although {free} is free"
                ));
            }
            shared.insert((id.clone(), *vip));
        }
        Ok(shared)
    }

    fn container_at(&self, network: &NetworkId, ip: IpAddr) -> Option<(&Key, &Container)> {
        self.containers.iter().find(|(_, it)| {
            let has_address = it.address.is_some_and(|(address, _)| address == ip);
            it.network == *network && has_address && it.life != Life::Deleting
        })
    }
}

/// Returns the network and the VIP in the record of a service.
fn vip_of(key: &str, value: &[u8]) -> Option<(NetworkId, IpAddr)> {
    let key = Key::new(key).expect("written from a key");
    let service = ServiceDefinition::decode(&key, value).expect("written by an agent");
    Some((service.network, service.vip?))
}
