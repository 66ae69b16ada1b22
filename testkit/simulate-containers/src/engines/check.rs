//! The invariants of engines, some time after the last fault.
//!
//! | | |
//! |---|---|
//! | C1 | A running container has an address of its own, its interface and its names, or a fault names it. Without lost state, a partition or agents that run in turns, none has a fault. |
//! | C2 | Each engine has each network of the cluster, unless it refuses the name or has another network in the way. A fault then names the network. |
//! | C3 | A network of our driver in an engine is in the cluster, or a fault names it. |
//! | C4 | No endpoint, interface or name is left of a container that has stopped. |
//! | C5 | A container with a restart policy that the driver has refused runs, or a fault names it. |
//! | C6 | A host is attached to the networks of its stopped containers, so that no host can remove them. |

use std::collections::BTreeSet;

use libnetwork::engine::{Attachment, Container, Network};
use libnetwork::fault::{Fault, Subject};
use libnetwork::model::networks::Networks;
use networkdb::{NetworkId, TableName};

use super::balancing::{Connection, check_mtu, check_services};
use super::engine::REFUSED_NAME;
use super::host::{Host, Run};
use super::kernel::{Link, NAMES};
use crate::check::check_upkeep;

/// Checks all hosts. Returns the number of running containers that work, and that of the backends of all hosts.
pub(super) fn check(hosts: &[Host], is_harsh: bool) -> Result<[usize; 2], String> {
    let runs: Vec<&Run> = hosts.iter().filter_map(|it| it.run.as_ref()).collect();
    let on = |host: &Host, run: &Run, why| {
        format!("{why}, on {} with the faults {:?}", host.name, run.faults())
    };
    let (mut all, mut backends) = (Vec::new(), 0);
    for (host, run) in hosts.iter().zip(&runs) {
        all.extend(check_host(host, (run, &runs), is_harsh).map_err(|why| on(host, run, why))?);
    }
    let mut addresses = BTreeSet::new();
    for (connection, link) in all.iter().filter_map(|it| Some((it, it.link.as_ref()?))) {
        if !addresses.insert((&link.network, connection.address)) {
            return Err(format!(
                "C1: {} shares its address",
                connection.container.name
            ));
        }
        check_mtu(connection)?;
    }
    for (host, run) in hosts.iter().zip(&runs) {
        backends += check_services(run, (hosts, &all)).map_err(|why| on(host, run, why))?;
    }
    Ok([addresses.len(), backends])
}

/// Checks a host, and returns the connections of its running containers.
fn check_host<'a>(
    host: &'a Host,
    (run, runs): (&Run, &[&Run]),
    is_harsh: bool,
) -> Result<Vec<Connection<'a>>, String> {
    let (faults, known) = (
        run.faults(),
        run.driver.agent.definitions.network_store.known(),
    );
    let (containers, state) = (host.containers(), host.engine.state.lock());
    check_upkeep(&run.driver.agent.definitions)?;
    check_networks(&state.now.networks, &known, &faults)?;
    let mut connections = Vec::new();
    for container in &containers {
        let is_named = names(&faults, &Subject::Container(container.name.clone()));
        let mut attachments = container.attachments.iter();
        if container.is_refused && !is_named && attachments.all(|it| state.network_of(it).is_some())
        {
            return Err(format!("C5: {} is down", container.name));
        }
        for attachment in &container.attachments {
            match state.network_of(attachment).filter(|it| it.is_ours) {
                Some(network) if !container.is_running => {
                    check_attached(run, network, &known, &faults)?;
                    continue;
                }
                None if !host.plugged.contains(container) => continue,
                Some(_) | None => {}
            }
            let link = match works(run, runs, container, attachment) {
                Ok(link) => Some(link),
                Err(_) if is_named && is_harsh => None,
                Err(why) => {
                    return Err(format!(
                        "C1: {} in {}: {why}",
                        container.name, attachment.network_name
                    ));
                }
            };
            connections.push(Connection {
                container: container.clone(),
                address: attachment.address,
                host,
                link,
            });
        }
    }
    let (endpoints, db) = (run.controller.endpoints(), &run.driver.agent.db);
    // The data path reports what is left in other networks.
    let links = host.engine.kernel.links.lock().clone();
    let links = links
        .values()
        .filter(|it| db.is_attached(&it.network))
        .count();
    let records = db
        .networks()
        .into_iter()
        .flat_map(|it| lines(run, &it, true));
    let (records, count) = (records.count(), connections.len());
    if endpoints.len().max(links).max(records) > count {
        return Err(format!(
            "C4: {links} interfaces, {records} names and {endpoints:?} for {count} connections"
        ));
    }
    Ok(connections)
}

fn check_networks(networks: &[Network], known: &Networks, faults: &[Fault]) -> Result<(), String> {
    // After a partition, a name means one of several networks.
    for definition in known
        .iter()
        .filter(|it| known.find(it.name.as_str()) == Some(it))
    {
        let name = definition.name.as_str();
        let is_in_the_way = |it: &Network| {
            it.name == name || it.settings.pool() == definition.subnets.iter().next()
        };
        let is_excused = name == REFUSED_NAME || networks.iter().any(is_in_the_way);
        let is_reported = is_excused && names(faults, &Subject::Network(name.to_owned()));
        if !is_reported && !networks.iter().any(|it| it.is_ours && it.name == name) {
            return Err(format!("C2: the engine lacks {name}"));
        }
    }
    for network in networks.iter().filter(|it| it.is_ours) {
        if known.find(&network.name).is_none()
            && !names(faults, &Subject::Network(network.name.clone()))
        {
            return Err(format!("C3: the cluster lacks {}", network.name));
        }
    }
    Ok(())
}

fn check_attached(
    run: &Run,
    network: &Network,
    known: &Networks,
    faults: &[Fault],
) -> Result<(), String> {
    let mut named = known.iter().filter(|it| it.name.as_str() == network.name);
    let is_attached = named.any(|it| {
        run.driver.agent.db.is_attached(&it.id()) || known.attach_conflict(it, &[]).is_some()
    });
    match is_attached || names(faults, &Subject::Network(network.name.clone())) {
        true => Ok(()),
        false => Err(format!("C6: the host is not attached to {}", network.name)),
    }
}

/// Returns the interface of a running container if it has that, its address and its names.
fn works(
    run: &Run,
    all: &[&Run],
    container: &Container,
    attachment: &Attachment,
) -> Result<Link, String> {
    let address = attachment.address.ok_or("no address")?;
    let link = {
        let links = run.driver.kernel.links.lock();
        let found = links.values().filter(|it| {
            Some(it.mac) == attachment.mac && Some(&it.namespace) == container.namespace.as_ref()
        });
        // After a loss of state it can have another one in a forgotten network, which the data path reports.
        found
            .max_by_key(|it| run.driver.agent.db.is_attached(&it.network))
            .cloned()
    };
    let missing = || {
        let (links, endpoints) = (run.driver.kernel.links.lock(), run.controller.endpoints());
        format!("no interface for {container:?} among {links:?} of {endpoints:?}")
    };
    let link = link.ok_or_else(missing)?;
    let network = link.network.clone();
    let mut leased = run.driver.agent.addresses.endpoints().into_iter();
    if !leased.any(|it| it.network == network && it.addresses[0].addr() == address) {
        return Err(format!("the host does not have {address}"));
    }
    let expected = format!("{address} {} alias", container.name);
    let is_attached = |it: &&&Run| it.driver.agent.db.is_attached(&network);
    for other in all.iter().filter(is_attached).chain([&run]) {
        let mut found = lines(other, &network, false);
        found.retain(|line| {
            line.split(' ')
                .any(|word| word == container.name || word == address.to_string())
        });
        if found != [expected.as_str()] {
            return Err(format!(
                "{} has {found:?}, not {expected:?}",
                other.driver.agent.db.id()
            ));
        }
    }
    Ok(link)
}

/// Returns the names that a host has in a network: all, or its own.
fn lines(run: &Run, network: &NetworkId, is_own: bool) -> Vec<String> {
    let (db, mut lines) = (&run.driver.agent.db, Vec::new());
    db.walk(
        network,
        &TableName::new(NAMES).expect("a short name"),
        |_, value, owner| {
            if !is_own || owner == db.id() {
                lines.push(String::from_utf8_lossy(value).into_owned());
            }
        },
    );
    lines
}

fn names(faults: &[Fault], subject: &Subject) -> bool {
    faults.iter().any(|fault| fault.subject == *subject)
}
