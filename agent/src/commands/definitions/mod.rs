//! `networkdb export` and `networkdb apply`: the networks and services of a cluster as a file.
//!
//! Only `plan`, `networks` and `services` decide.
//!
//! Tests: `networks/definitions.bats`.

mod file;
mod forms;
mod networks;
mod plan;
mod services;
mod spellings;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use base::quote::one_line;
use daemon::api::definitions::{Preview, overlay};
use daemon::api::encryption::Encryption;
use daemon::api::hosts::Hosts;
use daemon::api::networks::{NetworkDetails, NetworkList};
use daemon::api::services::{ServiceDetails, ServiceList, ServiceRequest};
use daemon::process::{print_error, print_line};
use diagnostic::{Client, ClientError};
use libnetwork::model::networks::Difference;
use libnetwork::model::services::Ports;
use tokio::time::sleep;

use self::file::{File, Network, Service};
use self::plan::{Present, Step};
use super::args::{ApplyArgs, ExportArgs, ExportFormat};
use super::report::{EXIT_NO_ANSWER, Refused, exit_code, is_made, print_json};
use super::{closing, cluster};

/// Largest number of errors that are printed.
const ERRORS_MAX: usize = 20;

/// Pause between two looks for the definitions of the cluster.
const ARRIVAL_PAUSE: Duration = Duration::from_millis(200);

/// Number of these looks. A host that has just joined gets the definitions within that time.
const ARRIVAL_LOOKS: usize = 25;

/// Runs `export`.
pub(crate) async fn export(args: &ExportArgs) -> Result<ExitCode> {
    let client = args.server.client()?;
    match has_definitions(&client).await {
        Ok(true) => {}
        Ok(false) => {
            print_error(
                "this host lacks the networks and services of its cluster; use another host, or for the reason, run: networkdb status",
            );
            return Ok(ExitCode::from(EXIT_NO_ANSWER));
        }
        Err(error) => return Ok(exit_code(&client, Err(error))),
    }
    let printed = async {
        let file = file_of(&read(&client).await?);
        match args.output {
            ExportFormat::Json => print_json(&file)?,
            ExportFormat::Yaml => print_line(file.to_yaml()?.trim_end()),
        }
        Ok(())
    };
    Ok(exit_code(&client, printed.await))
}

/// Runs `apply`.
pub(crate) async fn apply(args: &ApplyArgs) -> Result<ExitCode> {
    let client = args.server.client()?;
    Ok(exit_code(&client, apply_file(&client, args).await))
}

/// Waits until the host has the definitions of its cluster. Returns false if they do not arrive.
async fn has_definitions(client: &Client) -> Result<bool> {
    for _ in 0..ARRIVAL_LOOKS {
        if !daemon::call(client, &NetworkList::get()).await?.incomplete {
            return Ok(true);
        }
        sleep(ARRIVAL_PAUSE).await;
    }
    Ok(false)
}

/// Fails if this host has not found its cluster, so that an empty list would say nothing.
pub(super) async fn check_arrived(client: &Client) -> Result<()> {
    let state = diagnostic::api::Readiness::get("_cluster");
    let is_searching = client.call(&state).await;
    let is_searching =
        is_searching.is_ok_and(|it| it.state == diagnostic::api::ReadyState::Searching);
    if is_searching && !has_definitions(client).await? {
        let reason = "this host has not found its cluster yet, so it knows no networks or services; see: networkdb status";
        return Err(Refused(reason.to_owned()).into());
    }
    Ok(())
}

async fn read(client: &Client) -> Result<Present> {
    Ok(Present {
        networks: daemon::call(client, &NetworkList::get()).await?.networks,
        services: daemon::call(client, &ServiceList::get()).await?.services,
        ..Present::default()
    })
}

/// Returns the file with all definitions. Services that container labels define are left out, because the labels
/// recreate them.
fn file_of(present: &Present) -> File {
    let networks = present.networks.iter().filter(|it| it.driver == overlay());
    for network in networks.clone().filter(|it| !it.driver_options.is_empty()) {
        print_error(&format!(
            "warning: the file lacks the driver options of network {}",
            network.name
        ));
    }
    let services = present
        .services
        .iter()
        .filter(|it| !it.from_labels)
        .filter_map(|service| {
            let network = networks.clone().find(|it| it.id == service.network);
            if network.is_none() {
                print_error(&format!(
                    "warning: the file lacks service {}, whose network was removed",
                    service.name
                ));
            }
            Some(Service::new(service, network?.name.clone()))
        });
    let mut file = File {
        services: services.collect(),
        networks: networks.map(Network::from).collect(),
    };
    file.networks.sort_by_key(|it| it.name.clone());
    file.services
        .sort_by_key(|it| (it.network.clone(), it.name.clone()));
    file
}

async fn apply_file(client: &Client, args: &ApplyArgs) -> Result<()> {
    let path = one_line(&args.file.to_string_lossy());
    let file =
        File::read(&args.file).map_err(|error| Refused(format!("{path}: {}", one_line(&error))))?;
    let mut present = read(client).await?;
    if file.services.iter().any(|it| it.vip.is_some()) {
        for container in cluster::read(client, false).await?.containers {
            let addresses = container
                .addresses
                .iter()
                .map(|ip| (container.network.clone(), *ip));
            present
                .containers
                .extend(addresses.map(|it| (it, container.name.clone())));
        }
    }
    present.hosts = daemon::call(client, &Hosts::get()).await?.hosts;
    let plain = file
        .networks
        .iter()
        .filter(|it| it.encrypted == Some(false));
    present.encrypts = plain.clone().next().is_some()
        && daemon::call(client, &Encryption::get()).await?.new_networks;
    let refuse = |errors: Vec<String>| {
        for error in errors.iter().take(ERRORS_MAX) {
            print_error(&format!("{path}: {}", one_line(error)));
        }
        Refused("nothing has changed".to_owned())
    };
    let steps = plan::plan(&file, &present).map_err(refuse)?;
    if let Some(error) = first_refusal(client, &steps, args.dry_run).await? {
        return Err(refuse(vec![error]).into());
    }
    for Network { name, .. } in plain.filter(|_| present.encrypts) {
        let state = match present.network(name) {
            None => "will be",
            Some(held) if held.encrypted => "is",
            Some(_) => continue,
        };
        print_error(&format!(
            "warning: network {name} {state} encrypted, because the cluster encrypts all new networks"
        ));
    }
    run_steps(client, &steps, args.dry_run).await
}

/// Performs the steps, or in a dry run prints what they would do. Prints the same warnings in both cases.
async fn run_steps(client: &Client, steps: &[Step], is_dry_run: bool) -> Result<()> {
    if steps.is_empty() {
        print_line("nothing to change");
    }
    for step in steps {
        let (subject, done) = describe(step);
        let warnings = match is_dry_run {
            true => preview(client, step).await?,
            false => perform(client, step).await.inspect_err(|error| {
                let is_done = matches!(error.downcast_ref(), Some(ClientError::Refused(it)) if is_made(it));
                let not = if is_done { "" } else { "not " };
                print_error(&format!(
                    "{subject} was {not}{done}; to continue, remove the cause and run the command again"
                ));
            })?,
        };
        print_step(step, is_dry_run);
        for warning in warnings {
            print_error(&format!("warning: {subject}: {}", one_line(&warning)));
        }
    }
    Ok(())
}

/// Prints what a step has changed. A dry run prints what it would change, with the old and the new values.
fn print_step(step: &Step, is_dry_run: bool) {
    let (subject, done) = describe(step);
    let would = if is_dry_run { "would be " } else { "" };
    let (Step::UpdateNetwork(.., differences) | Step::UpdateService(.., differences)) = step else {
        return print_line(&format!("{subject} {would}{done}"));
    };
    let mut differences = Vec::from_iter(differences.iter().map(|it| (heading(it), it)));
    differences.sort_by_key(|((position, ..), _)| *position);
    let mut last = None;
    for ((position, part, done), Difference { key, old, new }) in differences {
        if last.replace(position) != Some(position) {
            print_line(&format!("{part}{subject} {would}{done}"));
        }
        if is_dry_run {
            print_line(&one_line(&format!("  {key}: {old} -> {new}")));
        }
    }
}

/// Returns the heading under which a changed setting is reported: the position of the heading in the output, the words
/// before the subject, and the verb.
fn heading(difference: &Difference) -> (u8, &'static str, &'static str) {
    match difference.key.as_str() {
        "encrypted" => (0, "", "encrypted"),
        "isolated" => (2, "isolation of ", "updated"),
        "multicast" | "discovery" => (3, "multicast and discovery of ", "updated"),
        _ => (1, "", "updated"),
    }
}

/// Asks the agent to check the steps that create or change networks, because only the agent knows the state of the
/// hosts. Returns the reason for the first refusal, if there is one.
async fn first_refusal(
    client: &Client,
    steps: &[Step],
    is_dry_run: bool,
) -> Result<Option<String>> {
    for step in steps {
        let checked = match step {
            Step::CreateNetwork(new) => daemon::call(client, &new.check()).await,
            Step::UpdateNetwork(name, change, _) => {
                daemon::call(client, &change.dry_run(name.as_str()))
                    .await
                    .map(drop)
            }
            Step::AddToSwarm(_)
            | Step::ReleasePorts(..)
            | Step::CreateService(_)
            | Step::UpdateService(..) => continue,
        };
        match checked {
            // Warn of the skipped checks only in a dry run. In a real run, the first step reports missing permissions.
            Err(error) if lacks_dry_run(&error) => {
                if is_dry_run {
                    print_error(
                        "warning: some checks of networks are left out, because they need sudo",
                    );
                }
                break;
            }
            Err(ClientError::Refused(problem)) => {
                return Ok(Some(format!("{}: {problem}", describe(step).0)));
            }
            checked => checked?,
        }
    }
    Ok(None)
}

/// Returns true if the user lacks the permission for the dry run.
fn lacks_dry_run(error: &ClientError) -> bool {
    matches!(error, ClientError::Refused(it) if it.status() == 403)
}

/// Returns the words that describe a step in the output: the network or service that it changes, and the verb.
fn describe(step: &Step) -> (String, &'static str) {
    match step {
        Step::CreateNetwork(new) => (format!("network {}", new.name), "created"),
        Step::AddToSwarm(new) => (format!("network {}", new.name), "given to swarm"),
        Step::UpdateNetwork(name, ..) => (format!("network {name}"), "updated"),
        Step::ReleasePorts(network, name, _) => (
            format!("ports of service {name} of network {network}"),
            "released",
        ),
        Step::CreateService(new) => (
            format!("service {} of network {}", new.name, new.network),
            "created",
        ),
        Step::UpdateService(network, name, ..) => {
            (format!("service {name} of network {network}"), "updated")
        }
    }
}

/// Returns the warnings that a step would get from the agent.
async fn preview(client: &Client, step: &Step) -> Result<Vec<String>> {
    let mut open = Vec::new();
    let call = match step {
        Step::CreateNetwork(new) | Step::AddToSwarm(new) => Preview::network(new),
        Step::UpdateNetwork(name, change, _) => {
            let planned = daemon::call(client, &change.dry_run(name.as_str())).await;
            return known_warnings(planned.map(|it| it.warnings));
        }
        Step::CreateService(new) => Preview::service(new),
        Step::ReleasePorts(network, name, change)
        | Step::UpdateService(network, name, change, _) => {
            let mut new = ServiceRequest::new(network.to_string(), name.clone());
            new.ports = change.ports.clone();
            new.port_rules = change.port_rules.clone().unwrap_or_default();
            new.scheduler = change.scheduler;
            new.near = change.near;
            let before = ServiceDetails::get(network.as_str(), name.as_str());
            let before = daemon::call(client, &before).await?.all_ports();
            let after = Ports {
                plain: new.ports.clone(),
                rules: new.port_rules.clone(),
            };
            open = closing::preview(client, &before, &after).await;
            Preview::service(&new)
        }
    };
    let preview = daemon::call(client, &call).await;
    known_warnings(preview.map(|it| [it.warnings, open].concat()))
}

/// Returns the warnings of a dry run. If the agent cannot perform the dry run, returns a warning that says so.
fn known_warnings(answer: Result<Vec<String>, ClientError>) -> Result<Vec<String>> {
    match answer {
        Err(error) if lacks_dry_run(&error) => Ok(vec![
            "its warnings are not known, because they need sudo".to_owned(),
        ]),
        answer => Ok(answer?),
    }
}

/// Performs a step, and returns the warnings of the agent.
async fn perform(client: &Client, step: &Step) -> Result<Vec<String>> {
    Ok(match step {
        Step::CreateNetwork(new) | Step::AddToSwarm(new) => {
            daemon::call(client, &new.create()).await?.warnings
        }
        Step::UpdateNetwork(name, change, _) => {
            daemon::call(client, &NetworkDetails::patch(name.as_str(), change))
                .await?
                .warnings
        }
        Step::CreateService(new) => daemon::call(client, &new.create()).await?.warnings,
        Step::ReleasePorts(network, name, change)
        | Step::UpdateService(network, name, change, _) => {
            let network = network.as_str();
            let name = name.as_str();
            let before = daemon::call(client, &ServiceDetails::get(network, name)).await?;
            let after = daemon::call(client, &change.put(network, name)).await?;
            let open = closing::warnings(client, &before.all_ports(), &after.all_ports()).await;
            [after.warnings, open].concat()
        }
    })
}
