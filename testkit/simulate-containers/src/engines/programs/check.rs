//! The invariants of discovery, exposed networks and multicast.
//!
//! | | |
//! |---|---|
//! | D1 | Some time after the last fault, each host lists exactly the running containers. Those of a service are healthy exactly if its balancer would use them. |
//! | D2 | While faults last, a proxy gets a list. Within 10 s it has no healthy container that does not answer beside a healthy replica that does. |
//! | D3 | While agents only stop and start, a healthy container that answers stays in each list, and stays healthy. |
//! | D4 | A host has an interface of its own in the network exactly while it exposes that, and all hosts know its address. |
//! | D5 | Within 10 s, multicast goes to exactly the hosts whose containers are known to run. Each container sends it into the network. |

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;

use libnetwork::discovery::Listing;
use libnetwork::drivers::Knock;
use libnetwork::engine::Health;
use libnetwork::hosts::membership::HostEntry;
use overlay_sync::model::record::PEER_TABLE;
use overlay_sync::service::Frontend;

use super::{Machine, World};
use crate::engines::balancing::balanced;
use crate::engines::host::Run;
use crate::engines::kernel::HOST;

/// A container that runs in the network. The name of its image is unique.
#[derive(Debug)]
struct Running {
    name: String,
    address: IpAddr,
    is_ready: bool,
}

fn is_healthy(container: &Listing) -> bool {
    matches!(container.health.as_deref(), None | Some("healthy"))
}

fn latest(machine: &Machine) -> Vec<Listing> {
    machine.lists.lock().last().cloned().unwrap_or_default()
}

fn answers(world: &World, machine: &Machine, address: IpAddr) -> bool {
    machine
        .port
        .answer(&world.network.id(), (address, 80).into())
        == Knock::Accepted
}

fn with_agents(world: &World) -> impl Iterator<Item = (&Machine, &Run)> {
    world
        .machines
        .iter()
        .filter_map(|it| Some((it, it.host.run.as_ref()?)))
}

/// Returns the containers that have an interface in the network, or share one, by their images.
fn running(world: &World) -> BTreeMap<String, Running> {
    let mut found = BTreeMap::new();
    for Machine { host, .. } in &world.machines {
        let (all, links) = (host.containers(), host.engine.kernel.links.lock().clone());
        for container in all.iter().filter(|it| it.is_running) {
            let owner = all
                .iter()
                .find(|it| it.id == *container.details.shares.as_ref().unwrap_or(&container.id));
            let link = links.values().find(|link| {
                owner.is_some_and(|it| it.namespace.as_ref() == Some(&link.namespace))
            });
            found.extend(link.map(|link| {
                let is_ready = matches!(container.health, None | Some(Health::Healthy));
                (
                    container.details.image.clone(),
                    Running {
                        name: container.name.clone(),
                        address: link.address.addr(),
                        is_ready,
                    },
                )
            }));
        }
    }
    found
}

/// Returns the healthy containers in the list of a host that answer it.
pub(super) fn working(world: &World, machine: &Machine) -> BTreeSet<String> {
    let all = latest(machine)
        .into_iter()
        .filter(|it| is_healthy(it) && answers(world, machine, it.addresses[0].addr()));
    all.map(|it| it.image).collect()
}

/// Checks D1, and returns the number of entries.
pub(super) fn check_lists(world: &World) -> Result<usize, String> {
    let (running, mut count) = (running(world), 0);
    for (machine, run) in with_agents(world) {
        let (list, host) = (latest(machine), &machine.host.name);
        let mut listed: Vec<_> = list
            .iter()
            .map(|it| (&it.image, it.addresses[0].addr()))
            .collect();
        listed.sort();
        if !listed
            .iter()
            .copied()
            .eq(running.iter().map(|(image, it)| (image, it.address)))
        {
            return Err(format!("D1: {host} lists {listed:?}, but {running:?} run"));
        }
        let frontends = balanced(run, &world.network, BTreeSet::new())?.into_iter();
        let used: BTreeSet<IpAddr> = frontends
            .filter(|it| matches!(it.0, Frontend::Address(_)))
            .flat_map(|it| it.1)
            .collect();
        let works = |it: &Running| it.is_ready && answers(world, machine, it.address);
        for entry in &list {
            let own = &running[&entry.image];
            let is_last =
                own.is_ready && !running.values().any(|it| it.name == own.name && works(it));
            let expected = if own.name == "api" {
                used.contains(&own.address)
            } else {
                works(own) || is_last
            };
            if is_healthy(entry) != expected {
                return Err(format!(
                    "D1: {host} has {entry:?}, its balancer uses {used:?}, and {running:?} run"
                ));
            }
        }
        count += list.len();
    }
    Ok(count)
}

/// Checks D2, and D5 for the hosts.
pub(super) fn check_reaction(world: &World) -> Result<(), String> {
    for (machine, run) in with_agents(world) {
        let (list, working, host) = (latest(machine), working(world, machine), &machine.host.name);
        let has_replica = |of: &Listing| {
            list.iter()
                .any(|it| it.name == of.name && working.contains(&it.image))
        };
        if let Some(lost) = list
            .iter()
            .find(|it| is_healthy(it) && !working.contains(&it.image) && has_replica(it))
        {
            return Err(format!(
                "D2: {host} sends requests to {}, of {list:?}",
                lost.image
            ));
        }
        let (agent, mut owners) = (&run.driver.agent, BTreeSet::new());
        let table = networkdb::TableName::new(PEER_TABLE).expect("a short name");
        agent.db.walk(&world.network.id(), &table, |_, _, owner| {
            owners.extend([owner.clone()])
        });
        let (map, wire) = (agent.definitions.membership.map(), world.wire.lock());
        for (number, (node, _)) in wire.hosts.iter().enumerate() {
            let is_present = map.get(node).is_some_and(HostEntry::is_present);
            if is_present && wire.dead.contains(&number) || !is_present && owners.contains(node) {
                return Err(format!(
                    "D5: {host} sends multicast to h{number}: {is_present}"
                ));
            }
        }
    }
    Ok(())
}

/// Checks D3. `routes` has the containers that worked for each host.
pub(super) fn check_routes(world: &World, routes: &[BTreeSet<String>]) -> Result<(), String> {
    for (machine, routes) in world.machines.iter().zip(routes) {
        for list in machine.lists.lock().iter() {
            if let Some(lost) = routes
                .iter()
                .find(|image| !list.iter().any(|it| it.image == **image && is_healthy(it)))
            {
                return Err(format!(
                    "D3: {} has lost the route to {lost} in {list:?}",
                    machine.host.name
                ));
            }
        }
    }
    Ok(())
}

/// Checks D4, and D5 for the containers.
pub(super) fn check_access(world: &World) -> Result<(), String> {
    let network = world.network.id();
    for (machine, _) in with_agents(world) {
        let (host, kernel) = (&machine.host.name, &machine.host.engine.kernel);
        let (own, others): (Vec<_>, Vec<_>) = kernel
            .links
            .lock()
            .clone()
            .into_values()
            .partition(|it| it.namespace == Path::new(HOST));
        if own.len() != usize::from(machine.is_exposed) {
            return Err(format!(
                "D4: {host} has {own:?}, and exposes the network: {}",
                machine.is_exposed
            ));
        }
        for (link, (other, run)) in own
            .iter()
            .flat_map(|link| with_agents(world).map(move |it| (link, it)))
        {
            let records = run.driver.agent.endpoints(&network);
            if records
                .iter()
                .filter(|it| it.1 == link.address.addr())
                .count()
                != 1
            {
                return Err(format!(
                    "D4: {host} has {}, but {} knows {records:?}",
                    link.address, other.host.name
                ));
            }
        }
        if let Some(link) = others
            .iter()
            .find(|it| kernel.multicast.lock().get(&it.namespace) != Some(&network))
        {
            return Err(format!("D5: {link:?} of {host} has no route for multicast"));
        }
    }
    Ok(())
}
