//! `networkdb engine`: shows, connects and disconnects the container engines of this host.

use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use base::quote::one_line;
use daemon::api::engines::{Engine, EngineState, Engines};
use daemon::api::grants::Grants;
use daemon::api::networks::NetworkDetails;
use daemon::api::plugins::PluginEngine;
use daemon::engines::docker::leftovers;
use daemon::engines::plugged::SOCKET;
use daemon::engines::podman::service::{NOT_RUNNING, is_own_host, program};
use daemon::engines::{cni, links};
use daemon::process::{print_error, print_line};
use diagnostic::{Client, ServerAddr};
use libnetwork::Name;
use libnetwork::engine::Rights;

use super::report::exit_code_of_request;
use super::{grants, root};
use crate::commands::args::{CniArgs, EngineAction, RemoveEngineArgs};

/// Runs the command.
pub(crate) async fn run(action: &EngineAction) -> Result<ExitCode> {
    let client = match action {
        EngineAction::Status(server) | EngineAction::Remove(RemoveEngineArgs { server, .. }) => {
            server.client()?
        }
        EngineAction::Cni(_)
        | EngineAction::Move { .. }
        | EngineAction::Grant { .. }
        | EngineAction::Revoke { .. } => Client::new(ServerAddr::Unix(SOCKET.into())),
        EngineAction::Clear => return clear().await,
    };
    let done = match action {
        EngineAction::Status(server) => status(&client, server.agent.is_none()).await,
        EngineAction::Remove(args) => remove(&client, args).await,
        EngineAction::Move { network, dry_run } => move_to(&client, network, *dry_run).await,
        EngineAction::Grant { user, networks } => grants::grant(&client, user, networks).await,
        EngineAction::Revoke { user, networks } => grants::revoke(&client, user, networks).await,
        EngineAction::Cni(args) => configure_cni(&client, args).await,
        EngineAction::Clear => unreachable!("it needs no agent"),
    };
    exit_code_of_request(&client, done)
}

async fn clear() -> Result<ExitCode> {
    let _turn = root::take_turn()?;
    leftovers::clear().await?;
    print_line("Docker has no networks of the cluster.");
    Ok(ExitCode::SUCCESS)
}

async fn status(client: &Client, is_local: bool) -> Result<()> {
    let found = daemon::call(client, &Engines::get()).await?;
    if found.engines.is_empty() {
        print_line(
            "No container engine is connected on this host. The agent looks for Docker at /run/docker.sock, and for podman; rootless \
             Docker is not supported.",
        );
    }
    let mut grants = Vec::new();
    // Ask only if a user has an engine, because an agent without a data path refuses the request.
    if found
        .engines
        .iter()
        .any(|it| Rights::user_of(&it.name).is_some())
    {
        grants = daemon::call(client, &Grants::get()).await?.grants;
    }
    for engine @ Engine {
        name,
        version,
        endpoints,
        ..
    } in &found.engines
    {
        let grant = grants
            .iter()
            .find(|it| Rights::user_of(name) == Some(&it.user));
        print_line(
            &match grant.filter(|_| engine.state == EngineState::Connected) {
                Some(grant) => {
                    let networks = grant.networks.join(", ");
                    let state = match version == NOT_RUNNING {
                        true => format!("{name}: does not run"),
                        false => format!("{name} {version}: connected"),
                    };
                    format!("{state}; networks: {networks}; endpoints: {endpoints}")
                }
                None => describe(engine),
            },
        );
    }
    if is_local {
        cni_advice(&found).into_iter().for_each(print_line);
    }
    Ok(())
}

async fn move_to(client: &Client, network: &Name, is_dry_run: bool) -> Result<()> {
    root::require()?;
    let network = network.as_str();
    // Check first, so that a refused move prints no warnings. Warn before the move, because the agent completes it even
    // if this command is interrupted.
    let mut moved = daemon::call(client, &Engines::move_to(network, true)).await?;
    let warnings = daemon::call(client, &Engines::move_warnings(network)).await?;
    for warning in warnings {
        print_error(&format!("warning: {warning}"));
    }
    if !is_dry_run {
        moved = daemon::call(client, &Engines::move_to(network, false)).await?;
    }
    let verb = if is_dry_run { "would move" } else { "moved" };
    let names = moved.into_iter().reduce(|all, it| format!("{all}, {it}"));
    let names = one_line(names.as_deref().unwrap_or("no containers"));
    print_line(&format!("{verb} {names}"));
    Ok(())
}

/// Returns advice for connecting a Podman that does not support netavark plugins, if this host has such a Podman.
pub(super) fn cni_advice(found: &Engines) -> Option<&'static str> {
    let is_plugged = |engine: &Engine| {
        [PluginEngine::Podman.name(), PluginEngine::Cni.name()].contains(&engine.name.as_str())
    };
    (program().is_some() && !found.engines.iter().any(is_plugged)).then_some(
        "This Podman is older than 4.5, or does not use netavark. It needs the network backend cni, and for each network: \
         networkdb engine cni NETWORK",
    )
}

async fn remove(client: &Client, args: &RemoveEngineArgs) -> Result<()> {
    let is_own = args.server.agent.is_none();
    let _turn = is_own.then(root::take_turn_if_root).transpose()?;
    let engine = args.engine.as_deref().map(str::to_ascii_lowercase);
    daemon::call(
        client,
        &engine
            .as_deref()
            .map_or_else(Engines::remove, Engines::remove_one),
    )
    .await?;
    let is_for_cni = engine
        .as_ref()
        .is_none_or(|it| it == PluginEngine::Cni.name());
    if is_for_cni && is_own && is_own_host() && cni::remove(None)? > 0 {
        print_line("The CNI configurations are removed. `networkdb engine cni` writes them again.");
    } else if engine.as_deref() == Some("cni") {
        print_line("No CNI configuration was removed.");
    }
    match engine.as_deref() {
        Some("cni") => {}
        Some(engine) => print_line(&format!(
            "{engine} has no networks of the cluster. `networkdb up` gives them back."
        )),
        None => print_line(
            "The engines of this host have no networks of the cluster. `networkdb up` gives them back.",
        ),
    }
    Ok(())
}

/// Removes the files that make engines call this program, after the host has left.
pub(super) fn remove_plugins() -> Result<()> {
    if is_own_host() {
        cni::remove(None)?;
        grants::write_units(&[])?;
    }
    links::remove_for_podman()
}

async fn configure_cni(client: &Client, args: &CniArgs) -> Result<()> {
    let network = args.network.as_str();
    if args.print {
        print_line(cni::text(network).trim_end());
        return Ok(());
    }
    let _turn = root::take_turn()?;
    if args.remove {
        // Refuse while a container uses the network, because a runtime cannot remove a container without the
        // configuration of its network.
        let endpoints = daemon::call(client, &PluginEngine::Cni.endpoints())
            .await?
            .endpoints;
        if let Some(user) = endpoints.iter().find(|it| it.engine_network == network) {
            bail!("container {} uses the network", user.endpoint.name);
        }
        ensure!(
            cni::remove(Some(network))? > 0,
            "networkdb has written no CNI configuration for {network}"
        );
        print_line(&format!("The CNI configuration of {network} is removed."));
        return Ok(());
    }
    let found = daemon::call(client, &NetworkDetails::get(network)).await?;
    let (file, is_first) = cni::write(found.name.as_str(), args.default)?;
    let effect = match is_first {
        true => "It is the default network of containerd and of a kubelet.",
        false => "The default network is unchanged.",
    };
    print_line(&format!("Wrote {}. {effect}", file.display()));
    Ok(())
}

/// Describes an engine in one line.
pub(crate) fn describe(engine: &Engine) -> String {
    let Engine { name, version, .. } = engine;
    match engine.state {
        EngineState::Connected => format!(
            "{name} {version}: connected; networks: {}, endpoints: {}",
            engine.networks, engine.endpoints
        ),
        EngineState::Removed => {
            format!("{name} {version}: not connected; `networkdb up` connects it")
        }
    }
}
