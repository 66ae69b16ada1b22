//! The invariants of services and MTUs, some time after the last fault.
//!
//! | | |
//! |---|---|
//! | C7 | Each host in a network balances the VIP and the ports of a service to exactly its ready containers. While one of them listens, those that do not are left out. With `near`, its own ones come first. |
//! | C8 | A service of labels exists exactly while a container has them, running or stopped. |
//! | C9 | Each host is in each network with a published port, and each container behind such a port has the route for its replies. |
//! | C10 | An interface has the MTU of its network, or that of its host if that is smaller. The way out is no wider than the network. |

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use libnetwork::NetworkDefinition;
use libnetwork::engine::Container;
use libnetwork::model::services::{Selection, ServiceDefinition};
use networkdb::{NetworkId, NodeId, Raw, Table, TableName};
use overlay_sync::model::record::{ENDPOINT_TABLE, EndpointRecord};
use overlay_sync::service::Frontend;
use overlay_sync::service::table::{ServiceClaim, Services};

use super::host::{Host, Run};
use super::kernel::Link;
use crate::agent::now;

/// A running container in a network.
#[derive(Debug)]
pub(super) struct Connection<'a> {
    pub(super) host: &'a Host,
    pub(super) container: Container,
    pub(super) address: Option<IpAddr>,
    /// `None` if it does not work, and a fault says so.
    pub(super) link: Option<Link>,
}

impl Connection<'_> {
    fn label(&self, name: &str) -> Option<&str> {
        let found = self.container.labels.get(&format!("networkdb.{name}"));
        found.map(String::as_str)
    }

    fn is_in(&self, service: &ServiceDefinition) -> bool {
        self.label("service") == Some(service.name.as_str())
            && self
                .link
                .as_ref()
                .is_some_and(|it| it.network == service.network)
    }

    fn is_deaf(&self) -> bool {
        let deaf = self.host.engine.kernel.deaf.lock();
        self.container
            .namespace
            .as_ref()
            .is_some_and(|it| deaf.contains(it))
    }

    /// Without a check, a container is ready at the latest after half a minute.
    fn is_ready(&self) -> bool {
        self.container.is_ready && !(self.is_deaf() && self.label("check").is_some())
    }
}

/// Checks the services as a host sees them, and returns the number of backends that it balances to.
pub(super) fn check_services(
    run: &Run,
    (hosts, all): (&[Host], &[Connection<'_>]),
) -> Result<usize, String> {
    let (agent, mut count) = (&run.driver.agent, 0);
    let (networks, services) = (
        agent.definitions.network_store.known(),
        libnetwork::store::known_services(&agent.db),
    );
    let broken = || all.iter().filter(|it| it.link.is_none());
    for connection in all
        .iter()
        .filter(|it| it.link.is_some() && it.label("service").is_some())
    {
        if !services.iter().any(|it| connection.is_in(it)) {
            return Err(format!("C8: {} has no service", connection.container.name));
        }
    }
    for service in &services {
        let Some(network) = networks.find(service.network.as_str()) else {
            continue;
        };
        let (key, members) = (service.key(), all.iter().filter(|it| it.is_in(service)));
        let is_stopped = |host: &Host| has_stopped_container(host, service);
        if members.clone().chain(broken()).next().is_none() && !hosts.iter().any(is_stopped) {
            return Err(format!("C8: {key} has no containers"));
        }
        let has_ports = !service.ports.is_empty();
        let mut unrouted = members
            .clone()
            .filter(|it| it.link.as_ref().is_some_and(|it| !it.has_reply_route));
        if let Some(member) = unrouted.find(|_| has_ports) {
            return Err(format!(
                "C9: {} has no route for replies",
                member.container.name
            ));
        }
        if !agent.db.is_attached(&service.network) {
            match has_ports && networks.attach_conflict(network, &[]).is_none() {
                true => return Err(format!("C9: the host does not serve the ports of {key}")),
                false => continue,
            }
        }
        let ready = members.filter(|it| it.is_ready());
        let listening: BTreeSet<IpAddr> = ready
            .clone()
            .filter(|it| !it.is_deaf())
            .filter_map(|it| it.address)
            .collect();
        let is_here =
            |it: &&Connection<'_>| it.host.run.as_ref().is_some_and(|it| std::ptr::eq(it, run));
        let own = ready
            .clone()
            .filter(|it| is_here(it) && !it.is_deaf())
            .filter_map(|it| it.address)
            .collect();
        let (ready, unknown): (BTreeSet<_>, BTreeSet<_>) = (
            ready.filter_map(|it| it.address).collect(),
            broken().filter_map(|it| it.address).collect(),
        );
        let check = |wanted| check_targets(run, (network, service), wanted, [&unknown, &own]);
        match listening.is_empty() {
            // One that does not work may still count as listening.
            true => check(&ready).or_else(|error| {
                if unknown.is_empty() {
                    Err(error)
                } else {
                    check(&listening)
                }
            })?,
            false => check(&listening)?,
        }
        count += ready.len();
    }
    Ok(count)
}

fn has_stopped_container(host: &Host, service: &ServiceDefinition) -> bool {
    let has_label = |it: &Container| {
        it.labels
            .get("networkdb.service")
            .is_some_and(|it| it == service.name.as_str())
    };
    let state = host.engine.state.lock();
    state
        .now
        .containers
        .iter()
        .any(|it| !it.is_running && has_label(it))
}

/// Checks that a host balances a service to the `ready` containers. Those that are `unknown` do not work, and may be among them.
/// Those `here` listen on this host.
fn check_targets(
    run: &Run,
    (network, service): (&NetworkDefinition, &ServiceDefinition),
    ready: &BTreeSet<IpAddr>,
    [unknown, here]: [&BTreeSet<IpAddr>; 2],
) -> Result<(), String> {
    let (agent, key) = (&run.driver.agent, service.key());
    let balanced = balanced(run, network, BTreeSet::new())?;
    let is_own = |frontend: &Frontend| match frontend {
        Frontend::Address(vip) => service.vip == Some(*vip),
        Frontend::Published(it) => {
            let defined = agent.definitions.feed.services_for_balancer();
            let own = &defined[&service.network][&key].ports;
            !it.is_v6 && own.iter().any(|own| own.published_port == it.port)
        }
    };
    let mut own: Vec<_> = balanced.into_iter().filter(|it| is_own(&it.0)).collect();
    if own.is_empty() && !ready.is_empty() {
        return Err(format!("C7: {key} is not balanced to {ready:?}"));
    }
    for (frontend, targets) in &mut own {
        let has_any = !targets.is_empty();
        targets.retain(|ip| ready.contains(ip) || !unknown.contains(ip));
        let is_near = service.scheduler == Some(Selection::Near);
        let is_right = match (is_near, here.is_empty()) {
            (false, _) => targets == ready,
            (true, false) => targets == here,
            (true, true) => targets.is_subset(ready) && (has_any || ready.is_empty()),
        };
        if !is_right {
            return Err(format!(
                "C7: {frontend:?} of {key} leads to {targets:?}, not to {ready:?}"
            ));
        }
    }
    Ok(())
}

/// Returns the containers that get the new connections of each frontend, as the data path of a host would decide.
pub(super) fn balanced(
    run: &Run,
    network: &NetworkDefinition,
    unreachable: BTreeSet<NodeId>,
) -> Result<BTreeMap<Frontend, BTreeSet<IpAddr>>, String> {
    let (agent, now, id): (_, _, NetworkId) = (&run.driver.agent, now().into_std(), network.id());
    let config = network.config().map_err(|error| error.to_string())?;
    let mut services = Services::new(config, Duration::ZERO);
    let defined = agent.definitions.feed.services_for_balancer().remove(&id);
    services.define(defined.unwrap_or_default(), now);
    let name = TableName::new(ENDPOINT_TABLE).expect("a short name");
    let records: Table<Raw> = agent.db.typed_table(&id, &name);
    for entry in records.iter() {
        let claim = ServiceClaim {
            record: EndpointRecord::decode(&entry.value),
            version: entry.full_version().clone(),
            owner: entry.owner,
        };
        services.set(entry.key, claim, now);
    }
    services.set_unreachable(unreachable, now);
    let sources = services.needed_sources().into_iter();
    services.set_sources(sources.map(|it| (it, it.network())).collect(), now);
    let frontends = services
        .desired()
        .services
        .iter()
        .map(|(frontend, service)| {
            let active = service.targets.iter().filter(|(_, weight)| **weight > 0);
            (*frontend, active.map(|(target, _)| target.ip).collect())
        });
    Ok(frontends.collect())
}

pub(super) fn check_mtu(connection: &Connection<'_>) -> Result<(), String> {
    let Connection {
        host, container, ..
    } = connection;
    let Some((link, definitions)) = connection.link.as_ref().zip(host.definitions()) else {
        return Ok(());
    };
    let networks = definitions.network_store.known();
    let Some(network) = networks.find(link.network.as_str()) else {
        return Ok(());
    };
    let wanted = network
        .mtu
        .or(network.default_mtu())
        .map_or(host.mtu, |it| it.min(host.mtu));
    let outside = host.engine.kernel.outside_mtu(&link.namespace);
    let is_too_wide =
        !host.plugged.contains(container) && network.mtu.is_some_and(|it| outside > it);
    match link.mtu != wanted || is_too_wide {
        true => Err(format!(
            "C10: {} has the MTU {}, not {wanted}, and {outside} to the outside",
            container.name, link.mtu
        )),
        false => Ok(()),
    }
}
