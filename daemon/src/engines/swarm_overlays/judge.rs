//! Compares Docker's view of an overlay network with the kernel, and with the tasks that a manager lists. Does no I/O.

mod balancer;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;

use base::quote::shell_word;
use overlay_sync::Mac;
use overlay_sync::kernel::diagnosis::Tunnel;

use super::Difference;
use super::kernel::Kernel;
use super::view::{Task, Tasks, View};

/// The command that makes Docker rebuild all its state.
const RESTART: &str = "systemctl restart docker";

/// The differences so far.
#[derive(Debug, Default)]
struct Found(BTreeSet<Difference>);

/// Returns all differences. `tasks` is `None` on a worker.
pub(super) fn differences(
    view: &View,
    kernel: &Kernel,
    tasks: Option<&Tasks>,
) -> BTreeSet<Difference> {
    let mut found = Found::default();
    for what in &kernel.missing {
        found.add(
            "",
            format!("the namespace with the {what} is missing"),
            RESTART.to_owned(),
        );
    }
    if let Some((path, tunnels)) = &kernel.tunnels {
        forwarding(view, path, tunnels, &mut found);
    }
    if let Some(balancer) = &kernel.balancer {
        balancer::compare(view, (balancer, kernel), tasks, &mut found);
    }
    if let Some(tasks) = tasks.filter(|_| view.is_attached()) {
        names(view, tasks, &mut found);
    }
    addresses(view, &mut found);
    pool(view, tasks, &mut found);
    // Docker creates a VXLAN device on the host and at once moves it into a namespace. So a device that is still on the
    // host is a leftover.
    let on_host = kernel.host.iter().flat_map(|it| &it.tunnels);
    for name in on_host.filter(|name| is_of_docker(name)) {
        let text = format!(
            "the VXLAN device {name} is left on the host, so its network fails with \"file exists\""
        );
        found.add("", text, format!("ip link delete {}", shell_word(name)));
    }
    found.0
}

/// Returns true for a name such as `vx-001001-dxar0`, with a VNI and the start of an id.
fn is_of_docker(name: &str) -> bool {
    let parts = name.strip_prefix("vx-").and_then(|it| it.split_once('-'));
    parts.is_some_and(|(vni, _)| vni.len() == 6 && u32::from_str_radix(vni, 16).is_ok())
}

impl Found {
    /// Adds a difference. `service` is empty if the difference concerns no service.
    fn add(&mut self, service: &str, text: String, repair: String) {
        self.0.insert(Difference {
            service: (!service.is_empty()).then(|| service.to_owned()),
            text,
            repair,
        });
    }
}

/// Returns a command that runs in a namespace.
fn inside(namespace: &Path, command: &str) -> String {
    format!(
        "nsenter --net={} {command}",
        shell_word(&namespace.to_string_lossy())
    )
}

/// Returns the command that replaces the tasks of a service.
fn replace(service: &str) -> String {
    format!("docker service update --force {}", shell_word(service))
}

/// Checks that each remote endpoint has a neighbour entry and a forwarding entry, and that no local endpoint has such
/// entries.
fn forwarding(view: &View, path: &Path, tunnels: &[Tunnel], found: &mut Found) {
    let tunnel_of = |ip: IpAddr| {
        let mut all = tunnels.iter();
        all.find(|it| it.gateways.iter().any(|net| net.contains(&ip)))
    };
    for (service, task) in view.tasks().filter(|(_, task)| !view.is_local(task)) {
        match tunnel_of(task.ip) {
            Some(tunnel) => remote_endpoint((service, task), path, tunnel, found),
            None => {
                let text = format!("no VXLAN device leads to {} at {}", task.name, task.ip);
                found.add(service, text, RESTART.to_owned());
            }
        }
    }
    for container in &view.containers {
        let name = &container.name;
        let ip = container.ip;
        if let Some(tunnel) = tunnel_of(ip)
            && tunnel.neighbours.get(&ip).is_some_and(|it| it.is_permanent)
        {
            let text = format!(
                "{name} at {ip} is on this node, but has the neighbour entry of a remote endpoint"
            );
            let repair = format!("ip neigh del {ip} dev {}", shell_word(&tunnel.name));
            found.add("", text, inside(path, &repair));
        }
    }
}

fn remote_endpoint(
    (service, task): (&str, &Task),
    path: &Path,
    tunnel: &Tunnel,
    found: &mut Found,
) {
    let Task { name, ip, .. } = task;
    let device = shell_word(&tunnel.name);
    let neighbour = tunnel.neighbours.get(ip).filter(|it| it.is_permanent);
    let held = neighbour.and_then(|it| it.mac);
    let usual = mac_of(*ip);
    // Decide if the MAC address in the neighbour entry can be right. A container outside any service may have chosen
    // any address. For a swarm task, an address with Docker's prefix 02:42 must be the one that Docker derives from the
    // IP address.
    let is_own = |mac: &Mac| service.is_empty() || mac.bytes()[..2] != [2, 0x42];
    let Some(mac) = held.filter(is_own).or(usual) else {
        return;
    };
    if held != Some(mac) {
        let state = held.map_or("is missing".to_owned(), |it| format!("has {it}, not {mac}"));
        let repair = format!("ip neigh replace {ip} lladdr {mac} dev {device} nud permanent");
        found.add(
            service,
            format!("the neighbour entry of {name} at {ip} {state}"),
            inside(path, &repair),
        );
    }
    // Only a permanent entry counts, because a learned one expires.
    let vtep = tunnel
        .fdb
        .get(&mac)
        .filter(|it| it.is_permanent)
        .map(|it| it.vtep);
    if let Some(host) = task.host.filter(|host| vtep != Some(*host)) {
        let state = vtep.map_or("is missing".to_owned(), |it| {
            format!("leads to {it}, not {host}")
        });
        let repair = format!("bridge fdb replace {mac} dev {device} dst {host} self permanent");
        found.add(
            service,
            format!("the forwarding entry of {name} at {ip} {state}"),
            inside(path, &repair),
        );
    }
}

/// Returns the MAC address that Docker derives from an address.
fn mac_of(ip: IpAddr) -> Option<Mac> {
    let IpAddr::V4(ip) = ip else {
        return None;
    };
    let [a, b, c, d] = ip.octets();
    Mac::new([2, 0x42, a, b, c, d]).ok()
}

/// Checks that this node knows all running tasks, and no task that has exited.
fn names(view: &View, tasks: &Tasks, found: &mut Found) {
    let known: BTreeSet<&str> = view.tasks().map(|(_, task)| task.id()).collect();
    let running = tasks.running.iter();
    for (id, service) in running.filter(|(id, _)| !known.contains(id.as_str())) {
        let text = format!("task {id} runs, but its name is missing on this node");
        found.add(service, text, replace(service));
    }
    for (service, task) in view.tasks() {
        if !service.is_empty() && !tasks.alive.contains(task.id()) {
            let text = format!(
                "{} at {} has ended, but its name is stale on this node",
                task.name, task.ip
            );
            found.add(service, text, RESTART.to_owned());
        }
    }
}

/// Returns the endpoints that hold each address. The inner map gives the service and the name for each endpoint id.
fn holders(view: &View) -> BTreeMap<IpAddr, BTreeMap<&str, (&str, String)>> {
    let mut holders: BTreeMap<IpAddr, BTreeMap<&str, (&str, String)>> = BTreeMap::new();
    for it in &view.containers {
        holders
            .entry(it.ip)
            .or_default()
            .insert(&it.endpoint, ("", it.name.clone()));
    }
    for (service, it) in view.tasks() {
        holders
            .entry(it.ip)
            .or_default()
            .insert(&it.endpoint, (service, it.name.clone()));
    }
    let services = view.services.iter();
    for (name, vip) in services.filter_map(|(name, it)| Some((name, it.vip?))) {
        holders
            .entry(vip)
            .or_default()
            .insert(name, ("", format!("the VIP of {name}")));
    }
    holders
}

fn addresses(view: &View, found: &mut Found) {
    for (ip, all) in holders(view).into_iter().filter(|(_, all)| all.len() > 1) {
        let names: BTreeSet<&str> = all.values().map(|(_, name)| name.as_str()).collect();
        let names = names.into_iter().collect::<Vec<_>>().join(" and ");
        let service = all
            .values()
            .map(|(service, _)| *service)
            .max()
            .unwrap_or_default();
        let repair = if service.is_empty() {
            RESTART.to_owned()
        } else {
            replace(service)
        };
        found.add(
            service,
            format!("the address {ip} is used twice, by {names}"),
            repair,
        );
    }
}

fn pool(view: &View, tasks: Option<&Tasks>, found: &mut Found) {
    let subnets = view.subnets.iter().filter(|it| it.addr().is_ipv4());
    // The first two addresses and the last one are reserved.
    let size: u64 = subnets
        .map(|it| (1_u64 << (32 - it.prefix_len())).saturating_sub(3))
        .sum();
    // Docker lists the load balancers of other nodes only in the ingress network, so elsewhere their addresses must be
    // added to the count.
    let unlisted = if view.network.is_ingress {
        0
    } else {
        view.peers.saturating_sub(1)
    };
    let used = (holders(view).len() + unlisted) as u64;
    let larger = format!(
        "docker network create -d overlay --subnet LARGER-SUBNET {}",
        shell_word(&format!("{}-2", view.network.name))
    );
    if view.is_attached() && used >= size {
        let text = format!(
            "the address pool is empty: all {size} addresses are in use, so services need a larger network"
        );
        found.add("", text, larger.clone());
    }
    for service in tasks.iter().flat_map(|it| &it.waiting) {
        let text = "its new tasks get no address: the pool of one of its networks is empty, or the leader has leaked addresses";
        found.add(
            service,
            text.to_owned(),
            format!("{RESTART}  # on the leader; if that does not help: {larger}"),
        );
    }
}
