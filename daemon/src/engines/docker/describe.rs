//! Converts between the descriptions in Docker's API and those of the reconciler.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use bollard::models::{
    self, ContainerInspectResponse, ContainerSummary, ContainerSummaryStateEnum, EndpointSettings,
    EventActor, HealthStatusEnum,
};
use ipnet::IpNet;
use libnetwork::NetworkDefinition;
use libnetwork::controller::PublishedPort;
use libnetwork::engine::{Attachment, Container, Health, Mounts, Network, Settings, Task};
use libnetwork::model::services::image::SWARM_SERVICE;
use libnetwork::model::services::is_own_label;
use overlay_sync::kernel::firewall::Assigned;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::swarm::PLUGIN;
use super::{DRIVER, options, placeholders, process};
use crate::engines::mounts::{self, Mount};
use crate::engines::shared::first_address;

/// The bridge that Docker adds to each container whose networks have no gateway.
const GATEWAY: &str = "docker_gwbridge";

/// Option of a bridge that lets its containers reach each other.
const ICC: &str = "com.docker.network.bridge.enable_icc";

/// Option of an endpoint that names the container's interface.
const INTERFACE_NAME: &str = "com.docker.network.endpoint.ifname";

/// Describes a network.
pub(super) fn network(found: models::Network) -> Network {
    let mut network = Network::default();
    network.id = found.id.unwrap_or_default();
    network.name = found.name.unwrap_or_default();
    network.is_global = found.scope.as_deref() == Some("swarm");
    network.is_ours =
        found.driver.as_deref() == Some(if network.is_global { PLUGIN } else { DRIVER });
    network.is_config = found.config_only == Some(true);
    network.config_from = found
        .config_from
        .and_then(|it| it.network)
        .filter(|it| !it.is_empty());
    network.is_gateway = network.name == GATEWAY;
    let is_of_docker = network.is_gateway || network.is_global || network.name == "bridge";
    network.is_movable = found.driver.as_deref() == Some("bridge") && !is_of_docker;
    let settings = &mut network.settings;
    settings.internal = found.internal == Some(true);
    settings.labels = found.labels.into_iter().flatten().collect();
    for config in found.ipam.and_then(|ipam| ipam.config).unwrap_or_default() {
        let Some(subnet) = config.subnet.and_then(|it| it.parse::<IpNet>().ok()) else {
            continue;
        };
        let range = config.ip_range.and_then(|it| it.parse().ok());
        let gateway = config.gateway.as_deref().and_then(address);
        add_subnet(settings, subnet, range, gateway);
        let reserved = config.auxiliary_addresses.into_iter().flatten();
        let reserved = reserved.filter_map(|(name, ip)| Some((name, address(&ip)?)));
        settings.options.reserved.extend(reserved);
    }
    let options: BTreeMap<String, String> = found.options.into_iter().flatten().collect();
    let option = |name: &str| options.get(&format!("com.docker.network.bridge.{name}"));
    let is_routed = option("enable_ip_masquerade").is_some_and(|it| !is_true(it))
        || option("gateway_mode_ipv4").is_some_and(|it| it == "routed");
    if found.driver.as_deref() == Some("bridge") && !is_routed && !settings.internal {
        let usual = format!("br-{:.12}", network.id);
        network.masquerade = Some(!process::lacks_proxy(option("name").unwrap_or(&usual)));
    }
    network.drops_hairpins = network.is_gateway
        && options.get(ICC).is_some_and(|it| it == "false")
        && process::lacks_proxy(GATEWAY);
    network.copy_of = options::copy_of(&options);
    // The move of a bridge must not drop a restriction.
    let restriction = options::check(&options).err().filter(|_| !network.is_ours);
    let refusal = options::read(options, &mut network.settings).err();
    network.unsupported = refusal.or(restriction);
    network.is_declared = is_never_compared(&network.settings.labels);
    network.placeholder = placeholders::read(&network);
    network
}

/// Parses a boolean option as Go does.
fn is_true(text: &str) -> bool {
    ["1", "t", "true"].contains(&text.to_lowercase().as_str())
}

/// Adds a subnet to the settings of a network. A gateway at the first address is the default, and is left out.
pub(super) fn add_subnet(
    settings: &mut Settings,
    subnet: IpNet,
    range: Option<IpNet>,
    gateway: Option<IpAddr>,
) {
    let options = &mut settings.options;
    settings.subnets.push(subnet.trunc());
    options.ranges.extend(range.as_ref().map(IpNet::trunc));
    options
        .gateways
        .extend(gateway.filter(|ip| Some(*ip) != first_address(subnet)));
    settings.subnets.sort();
    options.ranges.sort();
    options.gateways.sort();
}

/// Reads an address, with or without a prefix length.
pub(super) fn address(text: &str) -> Option<IpAddr> {
    text.split('/').next()?.parse().ok()
}

/// Returns true if Compose 2 before 2.31 has created the network. Those versions reuse an existing network without
/// comparing its settings.
fn is_never_compared(labels: &BTreeMap<String, String>) -> bool {
    let version = labels.get("com.docker.compose.version");
    version.is_some_and(|it| !it.starts_with("1."))
        && !labels.contains_key("com.docker.compose.config-hash")
}

/// Returns the request body that creates the local copy of a cluster network in Docker.
pub(super) fn copy(network: &NetworkDefinition) -> Value {
    let settings = Settings::from(network);
    let options = &settings.options;
    let pools = settings.subnets.iter().map(|subnet| {
        let mut gateways = options.gateways.iter().copied();
        let gateway = gateways.find(|ip| subnet.contains(ip));
        let mut pool =
            json!({"Subnet": subnet, "Gateway": gateway.or_else(|| first_address(*subnet))});
        if let Some(range) = options.ranges.iter().find(|range| subnet.contains(*range)) {
            pool["IPRange"] = json!(range);
        }
        for (name, ip) in &options.reserved {
            if subnet.contains(ip) {
                pool["AuxiliaryAddresses"][name] = json!(ip);
            }
        }
        pool
    });
    json!({
        "Name": network.local_name(),
        "Driver": DRIVER,
        // Without this flag, Docker before version 25 creates a second network with the same name.
        "CheckDuplicate": true,
        "Internal": settings.internal,
        "EnableIPv6": settings.subnets.iter().any(|subnet| subnet.addr().is_ipv6()),
        "IPAM": {"Driver": DRIVER, "Config": pools.collect::<Vec<_>>()},
        "Options": options::of_copy(&network.id(), &settings),
        "Labels": settings.labels,
    })
}

/// Returns the request body for a stand-in. A stand-in is a second copy of a network, for a host outside the swarm, and
/// has the name that the network has in swarm.
pub(super) fn stand_in(network: &NetworkDefinition) -> Value {
    let mut request = copy(network);
    request["Name"] = json!(network.swarm.as_ref().map(|it| &it.name));
    let pools = request["IPAM"]["Config"]
        .as_array_mut()
        .into_iter()
        .flatten();
    for pool in pools.filter_map(Value::as_object_mut) {
        // Leave out the auxiliary addresses, because Docker would request them like container addresses. The agent
        // never assigns an auxiliary address to a container anyway.
        pool.remove("AuxiliaryAddresses");
    }
    request
}

/// Returns the request body for the config-only network from which swarm takes the settings on this node.
pub(super) fn config(network: &NetworkDefinition) -> Value {
    let mut request = stand_in(network);
    request["Name"] = json!(network.config_name());
    request["Driver"] = json!("null");
    request["Internal"] = json!(false);
    request["ConfigOnly"] = json!(true);
    request
}

/// Returns the request body for the swarm-scoped network.
pub(super) fn global(network: &NetworkDefinition) -> Value {
    json!({
        "Name": network.swarm.as_ref().map(|it| &it.name),
        "Driver": PLUGIN,
        "CheckDuplicate": true,
        "Scope": "swarm",
        "Attachable": true,
        "Internal": network.internal,
        "ConfigFrom": {"Network": network.config_name()},
    })
}

/// Returns the request body that creates Docker's gateway network as Docker would, but with the given subnets.
pub(super) fn gateway(subnets: &[IpNet]) -> Value {
    let pools: Vec<_> = subnets.iter().map(|it| json!({"Subnet": it})).collect();
    json!({
        "Name": GATEWAY,
        "CheckDuplicate": true,
        "EnableIPv6": subnets.iter().any(|it| it.addr().is_ipv6()),
        "IPAM": {"Config": pools},
        "Options": {
            "com.docker.network.bridge.name": GATEWAY,
            ICC: "false",
            "com.docker.network.bridge.enable_ip_masquerade": "true",
        },
    })
}

/// Describes a container from its entry in Docker's list. The entry lacks the namespace, the aliases and the links.
pub(super) fn listed(found: ContainerSummary) -> Container {
    let mut container = Container::default();
    container.id = found.id.unwrap_or_default();
    // Docker also lists a name `/LINKER/ALIAS` for each container that links to this one. Skip those names.
    let mut names = found
        .names
        .iter()
        .flatten()
        .filter_map(|name| name.strip_prefix('/'));
    container.name = names
        .find(|name| !name.contains('/'))
        .unwrap_or_default()
        .to_owned();
    container.is_running = matches!(
        found.state,
        Some(ContainerSummaryStateEnum::RUNNING | ContainerSummaryStateEnum::PAUSED)
    );
    let networks = found.network_settings.and_then(|it| it.networks);
    container.attachments = attachments(networks.into_iter().flatten());
    container.details.shares = shared(found.host_config.and_then(|it| it.network_mode));
    container.details.is_entering = container.details.shares.is_some();
    container.is_undescribed = true;
    container
}

/// Describes an inspected container. `process` is the daemon's directory in `/proc`.
pub(super) fn inspected(found: ContainerInspectResponse, process: &Path) -> Container {
    let state = found.state.unwrap_or_default();
    let settings = found.network_settings.unwrap_or_default();
    let host = found.host_config.unwrap_or_default();
    let mut container = Container::default();
    container.id = found.id.unwrap_or_default();
    container.name = found
        .name
        .unwrap_or_default()
        .trim_start_matches('/')
        .to_owned();
    container.is_running = state.running == Some(true) && state.restarting != Some(true);
    let restarts = &mut container.restarts;
    restarts.count = found.restart_count.unwrap_or_default().unsigned_abs();
    restarts.is_pending = state.restarting == Some(true);
    restarts.exit_code = state.exit_code.filter(|_| !container.is_running);
    container.health = match state.health.and_then(|it| it.status) {
        _ if state.paused == Some(true) => Some(Health::Paused),
        Some(HealthStatusEnum::STARTING) => Some(Health::Starting),
        Some(HealthStatusEnum::HEALTHY) => Some(Health::Healthy),
        Some(HealthStatusEnum::UNHEALTHY) => Some(Health::Unhealthy),
        Some(HealthStatusEnum::EMPTY | HealthStatusEnum::NONE) | None => None,
    };
    let is_well = matches!(container.health, None | Some(Health::Healthy));
    container.is_ready = container.is_running && is_well;
    let config = found.config.unwrap_or_default();
    let details = &mut container.details;
    details.image = config.image.unwrap_or_default();
    details.created = found.created.unwrap_or_default();
    details.image_id = found.image.unwrap_or_default();
    details.started = state.started_at.unwrap_or_default();
    let is_id = |it: &String| it.len() == 64 && it.bytes().all(|it| it.is_ascii_hexdigit());
    let bindings = host.port_bindings.iter().flatten().flat_map(|it| it.1);
    let mut ports = bindings.flatten().map(|it| it.host_port.as_deref());
    let is_random = ports.any(|it| !matches!(it.map(str::parse::<u16>), Some(Ok(1..))));
    container.has_random_port = is_random || host.publish_all_ports == Some(true);
    container.keeps_hosts_entry = config.hostname.as_ref() == Some(&container.name);
    container.first_network = host.network_mode.clone().filter(is_id);
    details.shares = shared(host.network_mode);
    details.ports = config.exposed_ports.into_iter().flatten().collect();
    details.labels = config.labels.into_iter().flatten().collect();
    container.labels = details.labels.clone();
    container.task = task(&container.labels);
    container.labels.retain(|key, _| is_own_label(key));
    container.host_ports = host_ports(settings.ports.into_iter().flatten());
    container.attachments = attachments(settings.networks.into_iter().flatten());
    if container.is_running && container.details.shares.is_none() {
        let key = settings.sandbox_key.unwrap_or_default();
        container.namespace = process::namespace(process, &key);
        let error = || format!("its network namespace {key:?} is not visible to the agent");
        container.error = container.namespace.is_none().then(error);
    }
    container
}

/// Reads the mounts of an inspected container. The volumes are only needed for a container of Compose.
pub(super) async fn read_mounts(api: &bollard::Docker, found: &ContainerInspectResponse) -> Mounts {
    let all = mounts(found.mounts.as_ref());
    let labels = found.config.as_ref().and_then(|it| it.labels.as_ref());
    let is_composed = labels.is_some_and(|it| it.contains_key("com.docker.compose.project"));
    let mut read = Mounts::default();
    read.data = mounts::data(&all).await;
    for name in mounts::named_volumes(&all)
        .into_iter()
        .filter(|_| is_composed)
    {
        // Docker looks at the folder of a volume, which may be on a file server.
        let volume = timeout(mounts::ANSWER_MAX, api.inspect_volume(&name)).await;
        if volume.is_ok_and(|it| it.is_ok_and(|it| it.options.is_empty())) {
            read.volumes.insert(name);
        }
    }
    read
}

/// Describes the mounts of a container.
pub(super) fn mounts(found: Option<&Vec<models::MountPoint>>) -> Vec<Mount<'_>> {
    let all = found.into_iter().flatten().map(|it| Mount {
        name: it.name.as_deref().unwrap_or_default(),
        driver: it.driver.as_deref().unwrap_or_default(),
        source: it.source.as_deref().unwrap_or_default(),
        is_writable: it.rw == Some(true),
    });
    all.collect()
}

/// Returns true if a container has `CAP_NET_ADMIN`.
pub(super) fn has_net_admin(found: &ContainerInspectResponse) -> bool {
    found.host_config.as_ref().is_some_and(|host| {
        let mut added = host.cap_add.iter().flatten().map(|it| it.to_uppercase());
        host.privileged == Some(true) || added.any(|it| it == "ALL" || it.ends_with("NET_ADMIN"))
    })
}

/// Returns the addresses of a container in the description of a network.
pub(super) fn assigned(found: &models::EndpointResource) -> Option<Assigned> {
    let addresses = found.ipv4_address.iter().chain(&found.ipv6_address);
    Some(Assigned {
        mac: found.mac_address.as_ref()?.parse().ok()?,
        addresses: addresses.filter_map(|it| address(it)).collect(),
    })
}

/// Returns the container that a network mode such as `container:ID` names.
fn shared(mode: Option<String>) -> Option<String> {
    Some(mode?.strip_prefix("container:")?.to_owned())
}

/// Returns the published ports in the description of a container.
fn host_ports(
    all: impl Iterator<Item = (String, Option<Vec<models::PortBinding>>)>,
) -> Vec<PublishedPort> {
    let mut ports = Vec::new();
    for (port, bindings) in all {
        ports.extend(bindings.into_iter().flatten().filter_map(|it| {
            let port: PublishedPort = format!("{}:{port}", it.host_port?).parse().ok()?;
            let host_ip = it.host_ip.as_deref().and_then(address);
            Some(PublishedPort { host_ip, ..port })
        }));
    }
    ports.sort();
    ports
}

/// Reads from the labels of a container the swarm service that the container belongs to.
fn task(labels: &BTreeMap<String, String>) -> Option<Task> {
    let mut task = Task::default();
    task.service.clone_from(labels.get(SWARM_SERVICE)?);
    let stack = labels.get("com.docker.stack.namespace");
    let short_name = stack.and_then(|it| task.service.strip_prefix(it)?.strip_prefix('_'));
    task.short_name = short_name.map(str::to_owned);
    Some(task)
}

/// Describes the networks of a container, sorted by name.
fn attachments(networks: impl Iterator<Item = (String, EndpointSettings)>) -> Vec<Attachment> {
    let networks: BTreeMap<String, EndpointSettings> = networks.collect();
    let describe = |(name, found): (String, EndpointSettings)| {
        let mut attachment = Attachment::default();
        attachment.network = found.network_id.filter(|id| !id.is_empty() && *id != name);
        attachment.network_name = name;
        attachment.address = found.ip_address.as_deref().and_then(address);
        let chosen = found.ipam_config.unwrap_or_default();
        let fixed = chosen.ipv4_address.iter().chain(&chosen.ipv6_address);
        attachment.fixed = fixed.filter_map(|it| address(it)).collect();
        attachment.mac = found.mac_address.and_then(|mac| mac.parse().ok());
        attachment.has_gateway = found.gateway.as_deref().and_then(address).is_some();
        // Since Docker 25, `aliases` lacks the names that Docker adds; `dns_names` has them.
        attachment.names = found
            .dns_names
            .into_iter()
            .chain(found.aliases)
            .flatten()
            .collect();
        attachment.links = found.links.iter().flatten().map(|it| link(it)).collect();
        attachment.priority = found.gw_priority.unwrap_or_default();
        attachment.interface_name = found
            .driver_opts
            .and_then(|mut it| it.remove(INTERFACE_NAME));
        attachment
    };
    networks.into_iter().map(describe).collect()
}

/// Returns the alias and the name of a link: `NAME`, `NAME:ALIAS` or `/NAME:/CONTAINER/ALIAS`.
fn link(text: &str) -> (String, String) {
    let (name, alias) = text.split_once(':').unwrap_or((text, text));
    let last = |path: &str| path.rsplit('/').next().unwrap_or_default().to_owned();
    (last(alias), last(name))
}

/// Returns true if the full description of a container agrees with Docker's list.
pub(super) fn agrees(known: &Container, listed: &Container) -> bool {
    let networks = |container: &Container| -> Vec<_> {
        let attachments = container.attachments.iter();
        attachments
            .map(|it| (it.network_name.clone(), it.network.clone(), it.address))
            .collect()
    };
    (&known.name, known.is_running) == (&listed.name, listed.is_running)
        && known.error.is_none()
        && !known.is_undescribed
        && (known.namespace.is_some() == known.is_running || known.details.shares.is_some())
        && networks(known) == networks(listed)
}

/// Returns the exit code in an event `die`.
pub(super) fn exit_code(actor: &EventActor) -> Option<i64> {
    actor.attributes.as_ref()?.get("exitCode")?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(description: Value) -> Container {
        inspected(
            serde_json::from_value(description).unwrap(),
            "/proc/self".as_ref(),
        )
    }

    #[test]
    fn names_and_links_are_read_in_all_versions_of_docker() {
        let of_20 =
            json!({"Aliases": ["0c12108ebcda", "first"], "Links": ["/db:/web/sql", "cache"]});
        let of_26 = json!({"Aliases": null, "DNSNames": ["0c12108ebcda", "first"], "Links": ["db:sql", "cache"]});
        for network in [of_20, of_26] {
            let container = container(json!({"NetworkSettings": {"Networks": {"app": network}}}));
            let attachment = &container.attachments[0];
            assert_eq!(attachment.names, ["0c12108ebcda", "first"]);
            assert_eq!(
                json!(attachment.links),
                json!({"sql": "db", "cache": "cache"})
            );
        }
    }

    #[test]
    fn copy_is_read_as_its_network() {
        let mut definition =
            json!({"name": "app", "vni": 5000, "subnets": ["172.28.0.0/24", "fd00:28::/64"]});
        definition["mtu"] = json!(1400);
        definition["internal"] = json!(true);
        definition["labels"] = json!({"team": "red"});
        let definition: NetworkDefinition = serde_json::from_value(definition).unwrap();
        let found = network(serde_json::from_value(copy(&definition)).unwrap());
        assert_eq!(found.settings, Settings::from(&definition));
        assert_eq!(found.copy_of, Some(definition.id()));
    }
}
