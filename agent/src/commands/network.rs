//! `networkdb network`: creates, changes, lists, shows and removes networks.

use std::process::ExitCode;

use anyhow::Result;
use base::quote::one_line;
use daemon::api::definitions::overlay;
use daemon::api::networks::{
    NetworkChange, NetworkDetails, NetworkList, NetworkRequest, NetworkSettings,
};
use daemon::process::{print_error, print_line};
use diagnostic::Client;
use libnetwork::Subnets;
use overlay_sync::model::isolation::Isolation;
use serde::Serialize;

use super::cluster::{self, Listed};
use super::report::{Refused, exit_code, exit_with_usage, print_json, print_table};
use crate::commands::args::{CreateNetworkArgs, NetworkAction, OutputFormat, UpdateNetworkArgs};

/// A network with its containers on all hosts.
#[derive(Debug, Serialize)]
struct Inspected<'a> {
    #[serde(flatten)]
    details: NetworkDetails,
    #[serde(skip_serializing_if = "Option::is_none")]
    free_addresses: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    held_addresses: Option<usize>,
    containers: Vec<&'a Listed<'a>>,
}

/// Runs the command.
pub(crate) async fn run(action: &NetworkAction) -> Result<ExitCode> {
    let server = match action {
        NetworkAction::Create(args) => &args.common.server,
        NetworkAction::Update(args) => &args.common.server,
        NetworkAction::Ls(args) => &args.server,
        NetworkAction::Refused(args) => &args.common.server,
        NetworkAction::Inspect(args) | NetworkAction::Rm(args) => &args.common.server,
    };
    let client = server.client()?;
    let done = match action {
        NetworkAction::Create(args) => create(&client, args).await,
        NetworkAction::Update(args) => update(&client, args).await,
        NetworkAction::Ls(args) => list(&client, args.output).await,
        NetworkAction::Inspect(args) => inspect(&client, &args.networks, args.common.output).await,
        NetworkAction::Refused(args) => super::refused::run(&client, args).await,
        NetworkAction::Rm(args) => remove(&client, &args.networks, args.common.output).await,
    };
    Ok(exit_code(&client, done))
}

async fn create(client: &Client, args: &CreateNetworkArgs) -> Result<()> {
    let subnets = (!args.subnets.is_empty()).then(|| Subnets::new(args.subnets.iter().copied()));
    let subnets = subnets
        .transpose()
        .unwrap_or_else(|error| exit_with_usage(&format!("--subnet: {error}")));
    let mut new = NetworkRequest::new(args.name.clone(), args.vni, subnets);
    new.driver.clone_from(&args.driver);
    new.mtu = args.mtu;
    new.internal = args.internal;
    new.icc = args.icc;
    new.labels = args.labels.iter().cloned().collect();
    new.ip_ranges = args.ip_ranges.clone();
    new.gateways = args.gateways.clone();
    new.swarm = args.swarm;
    new.encrypted = args.encrypted == Some(true);
    let features = &args.features;
    if features.discovery == Some(false) && !features.prefixes.is_empty() {
        exit_with_usage("--discovery-prefix: it needs discovery");
    }
    new.multicast = features.multicast == Some(true);
    new.discovery = features.discovery == Some(true);
    new.discovery_prefixes.clone_from(&features.prefixes);
    new.isolated = features.isolated.unwrap_or_default();
    for (name, ip) in &args.aux_addresses {
        if new.aux_addresses.insert(name.clone(), *ip).is_some() {
            exit_with_usage(&format!("--aux-address: the name {name:?} is given twice"));
        }
    }
    let wanted = NetworkSettings {
        mtu: new.mtu,
        internal: Some(new.internal),
        labels: new.labels.clone(),
    };
    if new.swarm {
        // Check the settings of an existing network before the request. With `--swarm`, the request would make that
        // network available to swarm, even if this command then failed because the network has other settings.
        let all = daemon::call(client, &NetworkList::get()).await?.networks;
        let existing = all.iter().find(|it| it.name == new.name);
        if let Some(reason) = existing.and_then(|it| it.lacks(&wanted)) {
            return Err(Refused(reason).into());
        }
    }
    let network = daemon::call(client, &new.create()).await?;
    if let Some(reason) = network.lacks(&wanted) {
        return Err(Refused(reason).into());
    }
    if args.encrypted == Some(false) && network.encrypted {
        print_error(&format!(
            "warning: network {} is encrypted despite --encrypted=false, because it was already, or the cluster encrypts all new networks",
            args.name
        ));
    }
    if let (Some(swarm), Some(local)) = (&network.swarm_name, &network.local_name) {
        print_error(&format!(
            "services use it with `--network {swarm}`. On a node of the swarm, `docker run --network {swarm}` needs a manager; \
             `--network {local}` does not"
        ));
    }
    print_written(&network, args.common.output)
}

async fn update(client: &Client, args: &UpdateNetworkArgs) -> Result<()> {
    let network = daemon::call(client, &NetworkDetails::get(&args.network)).await?;
    let NetworkDetails {
        id, name, driver, ..
    } = &network;
    if *driver != overlay() {
        let reason = format!(
            "network {name} belongs to this host, and has no MTU, no labels and no traffic between hosts"
        );
        return Err(Refused(reason).into());
    }
    let mut change = NetworkChange::default();
    let removed = args.removed_labels.iter().map(|it| (it.clone(), None));
    let added = args
        .labels
        .iter()
        .map(|(name, it)| (name.clone(), Some(it.clone())));
    change.mtu = args.mtu;
    change.encrypted = args.encrypted;
    change.labels = removed.chain(added).collect();
    change.multicast = args.features.multicast;
    change.discovery = args.features.discovery;
    change
        .discovery_prefixes
        .clone_from(&args.features.prefixes);
    change.isolated = args.features.isolated;
    if change.encrypted && !network.encrypted {
        announce_encryption(
            &network,
            &daemon::call(client, &change.dry_run(id.as_str())).await?,
        );
    }
    let changed = daemon::call(client, &NetworkDetails::patch(id.as_str(), &change)).await?;
    if change.encrypted {
        print_error(&format!(
            "every host in network {name} has confirmed that it encrypts"
        ));
    }
    if let Some(mode) = change.isolated {
        print_error(&format!(
            "every host in network {name} has confirmed isolated={mode}"
        ));
    }
    print_written(&changed, args.common.output)
}

/// Tells the user how encrypting a network will affect its containers.
fn announce_encryption(before: &NetworkDetails, after: &NetworkDetails) {
    let name = &before.name;
    let mtu = |it: &NetworkDetails| it.mtu.or(it.default_mtu);
    let change = mtu(after).filter(|after| Some(*after) != mtu(before));
    let change = change.map(|after| format!(" Their MTU becomes {after}."));
    print_error(&format!(
        "containers of network {name} lose packets between hosts until all hosts have switched to encryption, usually for a second or two. They keep \
         their addresses and connections.{}",
        change.unwrap_or_default()
    ));
}

/// Prints a network that was created or changed, and its warnings.
fn print_written(network: &NetworkDetails, output: OutputFormat) -> Result<()> {
    for warning in &network.warnings {
        print_error(&format!("warning: {}", one_line(warning)));
    }
    match output {
        OutputFormat::Text => print_line(network.id.as_str()),
        OutputFormat::Json => print_json(network)?,
    }
    Ok(())
}

async fn list(client: &Client, output: OutputFormat) -> Result<()> {
    let networks = daemon::call(client, &NetworkList::get()).await?.networks;
    if networks.is_empty() {
        super::definitions::check_arrived(client).await?;
    }
    if output == OutputFormat::Json {
        return print_json(&networks);
    }
    // Scripts read `ENCRYPTED` at the end of a line, so only a cluster that uses isolation gets another column.
    let has_isolation = networks.iter().any(|it| it.isolated != Isolation::Off);
    let rows = networks.iter().map(|details| {
        let name = details.name.to_string();
        let driver = details.driver.clone();
        let encrypted = match details.encrypted {
            true => "yes",
            false if driver == overlay() => "no",
            false => "-",
        };
        // These are the values of the flag. They are not `yes` and `no`, for which scripts search to check encryption.
        let isolated = match (has_isolation, driver == overlay()) {
            (false, _) => String::new(),
            (true, true) => details.isolated.to_string(),
            (true, false) => "-".to_owned(),
        };
        [
            details.id.to_string(),
            name,
            driver,
            subnets(details),
            encrypted.to_owned(),
            isolated,
        ]
    });
    let last = if has_isolation { "ISOLATED" } else { "" };
    print_table(
        ["NETWORK ID", "NAME", "DRIVER", "SUBNETS", "ENCRYPTED", last],
        rows,
    );
    Ok(())
}

async fn inspect(client: &Client, networks: &[String], output: OutputFormat) -> Result<()> {
    let mut found = Vec::new();
    for network in networks {
        found.push(daemon::call(client, &NetworkDetails::get(network)).await?);
    }
    let cluster = cluster::read(client, false).await?;
    cluster::warn_of_silent(cluster.hosts.iter());
    let all = cluster::listed(&cluster);
    let found = found.into_iter().map(|details| {
        let id = details.id.as_str();
        let network = cluster.networks.iter().find(|it| it.id == id);
        Inspected {
            free_addresses: network.and_then(|it| it.free_addresses),
            held_addresses: network.and_then(|it| it.held_addresses),
            containers: all.iter().filter(|it| it.container.network == id).collect(),
            details,
        }
    });
    let found: Vec<Inspected<'_>> = found.collect();
    match output {
        OutputFormat::Json => print_json(&found)?,
        OutputFormat::Text => found.iter().for_each(Inspected::print),
    }
    Ok(())
}

impl Inspected<'_> {
    fn print(&self) {
        let details = &self.details;
        print_line(&format!("{}:", details.name));
        print_line(&format!("  id:       {}", details.id));
        print_line(&format!("  driver:   {}", details.driver));
        if let Some(vni) = details.vni {
            print_line(&format!("  VNI:      {}", vni.number()));
        }
        print_line(&format!("  subnets:  {}", subnets(details)));
        for range in &details.ip_ranges {
            print_line(&format!("  IP range: {range}"));
        }
        for gateway in &details.gateways {
            print_line(&format!("  gateway:  {gateway}"));
        }
        for (name, ip) in &details.aux_addresses {
            print_line(&format!("  aux:      {}={ip}", one_line(name)));
        }
        for (name, value) in &details.driver_options {
            let (name, value) = (one_line(name), one_line(value));
            print_line(&format!("  option:   {name}={value}"));
        }
        if let Some(mtu) = details.mtu.or(details.default_mtu) {
            print_line(&format!("  MTU:      {mtu}"));
        }
        print_line(&format!("  internal: {}", details.internal));
        if details.driver == overlay() {
            print_line(&format!("  encrypted: {}", details.encrypted));
        }
        if let (Some(swarm), Some(local)) = (&details.swarm_name, &details.local_name) {
            print_line(&format!("  swarm:    {swarm}; without a manager: {local}"));
        }
        if !details.isolated.is_off() {
            print_line(&format!("  isolated: {}", details.isolated));
        }
        if details.multicast {
            print_line("  multicast: true");
        }
        if details.discovery {
            print_line(&one_line(&format!(
                "  discovery: {}",
                details.discovery_prefixes.join(",")
            )));
        }
        if !details.icc {
            print_line("  icc:      false");
        }
        for (name, value) in &details.labels {
            let (name, value) = (one_line(name), one_line(value));
            print_line(&format!("  label:    {name}={value}"));
        }
        if let Some(free) = self.free_addresses {
            print_line(&format!("  free:     {free} addresses"));
        }
        if let Some(held) = self.held_addresses {
            print_line(&format!(
                "  held:     {held} addresses, by hosts that are down; `networkdb node prune` frees them"
            ));
        }
        for it in &self.containers {
            let name = &it.container.name;
            let host = it.host;
            print_line(&one_line(&format!(
                "  container: {name} on {host}, {}",
                it.addresses()
            )));
        }
    }
}

async fn remove(client: &Client, networks: &[String], output: OutputFormat) -> Result<()> {
    for network in networks {
        daemon::call(client, &NetworkDetails::remove(network)).await?;
        if output == OutputFormat::Text {
            print_line(network);
        }
    }
    match output {
        OutputFormat::Text => Ok(()),
        OutputFormat::Json => print_json(&networks),
    }
}

fn subnets(network: &NetworkDetails) -> String {
    let subnets = network.subnets.iter().map(|subnet| subnet.to_string());
    subnets.collect::<Vec<_>>().join(",")
}
