//! The plugin for netavark, the network backend of Podman 4.5 and later.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use base::quote::shell_word;
use daemon::api::networks::NetworkRequest;
use daemon::api::plugins::{AnnouncedNetwork, NewPluggedEndpoint, PluginEngine};
use daemon::engines::plugged::Note;
use daemon::engines::podman::markers;
use daemon::engines::podman::network::{Network, PortMapping, or_default};
use daemon::engines::users::socket::{self, Interface, Plug};
use ipnet::IpNet;
use libnetwork::engine::Settings;
use libnetwork::{Name, Subnets};
use overlay_sync::Mac;
use overlay_sync::kernel::queries::ALIASES;
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::{
    WORK_MAX, await_agent, block_on, call, parse, read_input, read_ports, require_root, rootless,
    unplug,
};

const ENGINE: PluginEngine = PluginEngine::Podman;

/// The request of `setup` and `teardown`.
#[derive(Debug, Deserialize)]
struct Request {
    container_id: String,
    container_name: String,
    #[serde(default, deserialize_with = "or_default")]
    port_mappings: Vec<PortMapping>,
    network: Network,
    network_options: Options,
}

#[derive(Debug, Deserialize)]
struct Options {
    interface_name: String,
    #[serde(default, deserialize_with = "or_default")]
    aliases: Vec<String>,
    #[serde(default, deserialize_with = "or_default")]
    static_ips: Vec<IpAddr>,
    static_mac: Option<String>,
    #[serde(default, deserialize_with = "or_default")]
    options: BTreeMap<String, String>,
}

/// Performs a command, and returns what to print.
pub(super) fn run(args: &[&str]) -> Result<Value, Value> {
    let perform = async {
        match args {
            [] | ["info"] => {
                Ok(json!({"version": env!("NETWORKDB_VERSION"), "api_version": "1.0.0"}))
            }
            ["create"] => create(parse(&read_input()?)?).await,
            ["setup", namespace] => setup(parse(&read_input()?)?, namespace.as_ref()).await,
            ["teardown", namespace] => teardown(parse(&read_input()?)?, namespace.as_ref()).await,
            _ => Err(
                "the commands of this plugin are create, setup NETNS, teardown NETNS and info"
                    .to_owned(),
            ),
        }
    };
    block_on(perform)
        .flatten()
        .map_err(|error| json!({"error": error}))
}

/// Defines a network in the cluster, and returns its copy for Podman.
async fn create(network: Network) -> Result<Value, String> {
    if rootless::user().is_none() {
        require_root()?;
    } else if network.copy_of().is_none() {
        let name = shell_word(&network.name);
        return Err(format!(
            "only root creates networks of the cluster; run: sudo networkdb network create {name}"
        ));
    }
    let (mut settings, refusal) = network.settings();
    refusal.map_or(Ok(()), Err)?;
    let id = match network.copy_of() {
        // The network has a cluster id already, so the agent itself is creating Podman's copy of an existing network.
        Some(id) => id,
        None => define(&network, &mut settings).await?,
    };
    let mut copy = Network::copy(&network.name, &id, &settings);
    copy.id = network.id;
    Ok(json!(copy.without_ipam()))
}

/// Creates a network in the cluster, and returns its id. Updates the settings with the values that the cluster has
/// chosen.
async fn define(
    network: &Network,
    settings: &mut Settings,
) -> Result<networkdb::NetworkId, String> {
    let name = name_of(network.name.clone())?;
    await_agent(ENGINE).await?;
    let announced = call(&AnnouncedNetwork::post(name.as_str()), WORK_MAX).await?;
    let mut subnets = settings.subnets.clone();
    if network.ipv6_enabled && subnets.iter().all(|it| it.addr().is_ipv4()) {
        let free = announced.free_ipv6_subnet;
        subnets.push(free.ok_or("the agent has chosen no IPv6 subnet; give one with --subnet")?);
    }
    if !subnets.is_empty() && settings.pool().is_none() {
        subnets.push(announced.free_subnet.ok_or("no subnet is left")?);
    }
    let subnets = (!subnets.is_empty())
        .then(|| Subnets::new(subnets))
        .transpose();
    let subnets = subnets.map_err(|error| error.to_string())?;
    let request = NetworkRequest::from(settings.draft(name, subnets));
    let created = call(&request.create(), WORK_MAX).await?;
    if created.internal != settings.internal {
        return Err(format!(
            "the cluster has a network {} with another value of --internal",
            created.name
        ));
    }
    created
        .warnings
        .iter()
        .for_each(|it| daemon::process::print_error(it));
    let options = &mut settings.options;
    options.ranges = created.ip_ranges;
    options.gateways = created.gateways;
    options.encrypted = created.encrypted;
    settings.subnets = created.subnets.into();
    settings.mtu = created.mtu;
    settings.labels = created.labels;
    Ok(created.id)
}

async fn setup(request: Request, namespace: &Path) -> Result<Value, String> {
    let options = &request.network_options;
    if let Some(name) = options.options.keys().next() {
        return Err(format!("the option {name:?} is not supported"));
    }
    let name = options.interface_name.clone();
    let gateways = request.network.subnets.iter().filter_map(|it| it.gateway);
    let gateways = Vec::from_iter(gateways);
    let user = rootless::user();
    let container = name_of(request.container_id.clone())?;
    let interface = match user {
        Some(uid) => plug_for_user(uid, request, namespace),
        None => plug_for_root(request, namespace).await,
    };
    // Ignore errors, because the result of the request is what Podman must get.
    drop(markers::set(user, &container, interface.is_err()));
    let interface = interface?;
    let with_gateway = |address: &IpNet| json!({"ipnet": address, "gateway": gateways.iter().find(|it| address.contains(*it))});
    let subnets: Vec<_> = interface.addresses.iter().map(with_gateway).collect();
    Ok(json!({
        "dns_search_domains": [],
        "dns_server_ips": Vec::from_iter(interface.name_server.map(|it| server_of(&name, it))),
        "interfaces": {name: {"mac_address": interface.mac, "subnets": subnets}},
    }))
}

/// Leaves out the ports, because rootless Podman forwards them itself.
fn plug_for_user(uid: u32, request: Request, namespace: &Path) -> Result<Interface, String> {
    let options = request.network_options;
    // `podman network reload` asks for the addresses that the container has had.
    let is_chosen = |mac: &String| !is_derived(mac, &options.static_ips);
    if options.static_mac.as_ref().is_some_and(is_chosen) {
        return Err("a rootless container cannot choose its MAC address".to_owned());
    }
    let network = request.network.name;
    let asked = socket::Request {
        container: name_of(request.container_id)?,
        interface: options.interface_name,
        plug: Some(Plug {
            network: name_of(network.clone())?,
            names: [vec![request.container_name], options.aliases].concat(),
            ips: options.static_ips,
        }),
    };
    rootless::plug(uid, &asked, namespace, &network)
}

/// Returns true if the agent derives a MAC address from one of the `ips`. It counts the second byte up if the usual
/// address is taken.
fn is_derived(mac: &str, ips: &[IpAddr]) -> bool {
    let Ok(given) = mac.parse().map(Mac::bytes) else {
        return false;
    };
    let mut derived = ips.iter().map(|it| Mac::of_endpoint(*it).bytes());
    derived.any(|usual| given[0] == usual[0] && given[1] >= usual[1] && given[2..] == usual[2..])
}

fn name_of(text: String) -> Result<Name, String> {
    Name::try_from(text).map_err(|error| format!("name: {error}"))
}

async fn plug_for_root(request: Request, namespace: &Path) -> Result<Interface, String> {
    require_root()?;
    let network = request.network;
    let options = request.network_options;
    let mut new = NewPluggedEndpoint::default();
    new.subnet = network.settings().0.pool();
    new.network = network.name.clone();
    new.engine_network = network.name;
    new.names = [request.container_name]
        .into_iter()
        .chain(options.aliases)
        .collect();
    new.netns = namespace.to_owned();
    new.ips = options.static_ips;
    new.mac = options.static_mac;
    new.ports = read_ports(request.port_mappings.iter().flat_map(PortMapping::texts))?;
    let container = request.container_id;
    let interface = options.interface_name;
    let plugged = match await_agent(ENGINE).await {
        Ok(_) => call(&ENGINE.plug(&container, &interface, &new), WORK_MAX).await,
        Err(failure) => Err(failure),
    };
    if plugged.is_err() {
        let note = Note {
            engine: ENGINE,
            container,
            interface,
            is_refused: true,
        };
        // Ignore a failure to write the note, because the refusal is the error to report.
        drop(note.leave());
    }
    let endpoint = plugged?;
    Ok(Interface {
        addresses: endpoint.addresses,
        mac: endpoint.mac,
        name_server: endpoint.name_server,
    })
}

/// Returns the address of the name server for an interface. Each interface gets a different address. When a container
/// leaves a network, Podman removes that network's name server from `resolv.conf`, even if the container's other
/// networks use the same address.
fn server_of(interface: &str, first: Ipv4Addr) -> Ipv4Addr {
    let number = interface.strip_prefix("eth").and_then(|it| it.parse().ok());
    let [a, b, c] = ALIASES;
    match number {
        Some(0) => first,
        Some(number) => [a, b, c, number].into(),
        None => [a, b, c, Sha256::digest(interface)[0] | 0x80].into(),
    }
}

async fn teardown(request: Request, namespace: &Path) -> Result<Value, String> {
    if let Some(uid) = rootless::user() {
        let asked = socket::Request {
            container: name_of(request.container_id)?,
            interface: request.network_options.interface_name,
            plug: None,
        };
        rootless::unplug(uid, &asked);
    } else if require_root().is_ok() {
        let note = Note {
            engine: ENGINE,
            container: request.container_id,
            interface: request.network_options.interface_name,
            is_refused: false,
        };
        unplug(note, namespace).await?;
    }
    Ok(Value::Null)
}
