//! `networkdb init` and `networkdb join`, two forms of `up`. This module also prints the final lines of all three.

use std::process::ExitCode;

use anyhow::{Result, ensure};
use daemon::process::print_line;
use daemon::process::sudo::for_reader;

use super::home::Home;
use super::{invite, up};
use crate::commands::args::{Form, InitArgs, JoinArgs, UpArgs};

/// Creates a cluster.
pub(crate) async fn init(args: InitArgs) -> Result<ExitCode> {
    up(&UpArgs {
        form: Form::Init,
        join: None,
        key_file: args.key_file,
        peers: args.peers,
        flags: args.flags,
    })
    .await
}

pub(crate) async fn join(args: JoinArgs) -> Result<ExitCode> {
    up(&UpArgs {
        form: Form::Join,
        // Join the arguments, because an invitation that was wrapped over several lines arrives as several arguments.
        join: Some(args.invitation.join(" ")),
        flags: args.flags,
        ..UpArgs::default()
    })
    .await
}

/// Refuses `init` on a host that has joined a cluster.
pub(super) fn check_founder(home: &Home) -> Result<()> {
    ensure!(
        home.read_config()?.is_none() || home.settings().join.is_empty(),
        "this host is in a cluster already. `networkdb invite` adds a host to it, and `networkdb up` starts the agent or changes its \
         settings. To create another cluster, run `networkdb leave` first"
    );
    Ok(())
}

/// Prints how to add another host, unless this host has not joined its cluster.
pub(super) async fn print_next_step(home: &Home, form: Form) -> Result<()> {
    if super::contacts(home).await?.never_joined
        || super::has_finding(home, super::Name::host_removed).await?
    {
        return Ok(());
    }
    match form {
        Form::Init => {
            let (invitation, _) = invite::create(home, invite::LIFE, 1).await?;
            print_line(&for_reader(
                "To see the cluster in a browser, run: networkdb ui",
            ));
            print_line(
                "\nTo add a host, run this there within an hour. It works once, and calls sudo itself:",
            );
            print_line(&format!("networkdb join {invitation}"));
        }
        Form::Up | Form::Join => {
            print_line(&for_reader("\nTo add another host, run: networkdb invite"))
        }
    }
    Ok(())
}
