//! `networkdb leave`, `node rm` and `node prune`: remove this node or dead nodes from the cluster permanently.

use std::io::ErrorKind;
use std::process::ExitCode;

use anyhow::Result;
use base::quote::{abridged, one_line, shell_word};
use daemon::api;
use daemon::api::hosts::{Host, Hosts};
use daemon::process::{print_error, print_line};
use daemon::text::directory;
use diagnostic::{Client, ClientError};
use networkdb::NodeName;

use crate::commands::args::{LeaveArgs, PruneArgs, RemoveArgs};
use crate::commands::report::{Refused, exit_code, is_made};
use crate::commands::{host, root};

/// Maximum number of networks that a warning names.
const NAMED_MAX: usize = 10;

/// Runs the command.
pub(crate) async fn run(args: &LeaveArgs) -> Result<ExitCode> {
    let is_own = args.node.is_none() && args.server.agent.is_none();
    let _turn = is_own.then(root::take_turn_if_root).transpose()?;
    if is_own && host::can_leave() {
        return host::leave(args).await;
    }
    if args.disconnect {
        if is_own {
            root::require()?;
        }
        print_error("--disconnect needs a host of `networkdb init` or `join`, and no --agent");
        return Ok(ExitCode::from(2));
    }
    let client = args.server.client()?;
    // Only root can remove the gossip key and the units, with which the host would return after a reboot.
    if args.node.is_none() && host::is_started_by_up(&client).await {
        if is_own {
            root::require()?;
        }
        print_error(
            "the host would keep the gossip key, and join again after a reboot. On that host, without --agent, run: networkdb leave",
        );
        return Ok(ExitCode::FAILURE);
    }
    let (result, done) = match &args.node {
        Some(node) => (
            remove_one(&client, node, args.force).await,
            "the host is removed, and its addresses are free",
        ),
        None => (client.call(&api::leave(args.force)).await, host::LEFT),
    };
    let is_denied = matches!(&result, Err(ClientError::Connect { reason, .. }) if reason.kind() == ErrorKind::PermissionDenied);
    if is_own && is_denied {
        root::require()?;
    }
    let printed = result.map(|()| print_line(done));
    Ok(exit_code(&client, printed.map_err(Into::into)))
}

/// Runs `node rm`.
pub(crate) async fn remove(args: &RemoveArgs) -> Result<ExitCode> {
    let client = args.server.client()?;
    let removed = async {
        let hosts = args.hosts.iter().map(|it| (it.clone(), it.to_string()));
        match remove_each(&client, hosts.collect(), args.force).await? {
            0 => Ok(()),
            kept => Err(Refused(format!(
                "{kept} of {} hosts are not removed",
                args.hosts.len()
            ))
            .into()),
        }
    };
    Ok(exit_code(&client, removed.await))
}

/// Runs `node prune`.
pub(crate) async fn prune(args: &PruneArgs) -> Result<ExitCode> {
    let client = args.server.client()?;
    let pruned = async {
        let hosts = client.call(&Hosts::get()).await?.hosts;
        let names = directory::load(&client).await;
        let down = hosts.into_iter().filter(|it| !it.up);
        let down: Vec<_> = down
            .map(|it| (it.node.clone(), names.host(it.node.as_str()).to_owned()))
            .collect();
        if down.is_empty() {
            print_line("No host is down.");
        }
        remove_each(&client, down, false).await.map(drop)
    };
    Ok(exit_code(&client, pruned.await))
}

/// Removes hosts, each given with its name, and prints the results. Returns the number of refusals.
async fn remove_each(
    client: &Client,
    hosts: Vec<(NodeName, String)>,
    is_forced: bool,
) -> Result<usize> {
    let mut kept = 0;
    for (host, name) in hosts {
        match remove_one(client, &host, is_forced).await {
            Ok(()) => print_line(&format!("{} is removed", one_line(&name))),
            Err(ClientError::Refused(problem)) if !is_made(&problem) => {
                kept += 1;
                print_error(&problem.to_string());
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(kept)
}

/// Removes a host, and warns of the entries that only this host has.
async fn remove_one(client: &Client, host: &NodeName, is_forced: bool) -> Result<(), ClientError> {
    // Only the agent knows which host a name or an address stands for, so compare its lists.
    let before = client.call(&Hosts::get()).await?.hosts;
    client.call(&api::remove_member(host, is_forced)).await?;
    let after = client.call(&Hosts::get()).await?.hosts;
    let is_gone = |host: &&Host| {
        let mut left = after.iter();
        !left.any(|it| (&it.node, it.address) == (&host.node, host.address))
    };
    let networks = before.iter().filter(is_gone);
    let networks = networks.flat_map(|it| &it.sole_networks);
    warn_of_sole_networks(networks, "They return if it joins again");
    Ok(())
}

/// Warns that only a removed host was attached to the `networks`, if there are any.
pub(super) fn warn_of_sole_networks<'a>(networks: impl Iterator<Item = &'a String>, advice: &str) {
    let named = abridged(networks.map(|it| one_line(&shell_word(it))), NAMED_MAX);
    if !named.is_empty() {
        print_error(&format!(
            "warning: no other host is attached to network {named}, so any lasting entries there are only on the disk of the removed host. {advice}"
        ));
    }
}
