//! `networkdb leave` on a host that `networkdb up` has set up. The command also works if the agent is stopped or hangs.

use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base::quote::shell_word;
use daemon::api::hosts::Hosts;
use daemon::engines::docker::leftovers::{self, Leftovers};
use daemon::process::{print_error, print_line};
use daemon::routes::info::CONFIG;
use daemon::settings::system_hostname;
use diagnostic::api::Node;
use diagnostic::{Client, ClientError};
use rustix::process::geteuid;
use serde_json::Value;
use tokio::time::timeout;

use super::home::{Home, is_observer};
use super::joining::{Wait, has_member};
use super::service;
use super::start::wait_until_ready;
use crate::commands::args::LeaveArgs;
use crate::commands::report::exit_code;

/// The line that is printed after the host has left.
pub(crate) const LEFT: &str = "the host has left the cluster for good, and its agent exits";

/// Longest wait for the agent to answer. The same limit applies to the wait for another member after the agent's start.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The files that a node erases when it leaves.
const NODE_FILES: [&str; 4] = ["state.redb", "node.json", "node.json.v1", "key"];

/// Returns true if [`leave`] can handle this host.
pub(crate) fn can_leave() -> bool {
    let home = Home::default();
    geteuid().is_root() && (home.config().exists() || home.can_restore_config())
}

/// Returns true if the agent behind `client`, which may be on any host, runs with the config file of `networkdb up`.
pub(crate) async fn is_started_by_up(client: &Client) -> bool {
    let answer = client.get(CONFIG).await.ok();
    let shown = answer.and_then(|it| serde_json::from_str::<Value>(&it.text()).ok());
    shown.is_some_and(|it| it["config"].as_str() == Home::default().config().to_str())
}

/// Runs the command.
pub(crate) async fn leave(args: &LeaveArgs) -> Result<ExitCode> {
    // If Docker does not answer, assume that it has running containers.
    let keeps_networks = args.force
        && !args.disconnect
        && !is_observer()
        && Leftovers::find()
            .await
            .map_or(true, |it| it.is_some_and(|it| it.are_used()));
    let home = Home::default();
    let clears_docker = !keeps_networks && !is_observer();
    home.restore_config()?;
    let was_running = matches!(
        timeout(WAIT_MAX, home.client().call(&Node::get())).await,
        Ok(Ok(_))
    );
    let started = if was_running {
        Ok(has_member(&home, &[]).await || is_alone(&home).await)
    } else {
        start(&home).await
    };
    let is_announced = match started {
        Ok(is_heard) => {
            if let Err(error) = request(&home, args, clears_docker).await {
                if !was_running {
                    service::stop(&home)?;
                }
                return Ok(exit_code(&home.client(), Err(error.into())));
            }
            is_heard
        }
        Err(error) => {
            service::stop(&home)?;
            ensure!(
                args.force,
                "{error:#}. To leave without the agent, run: networkdb leave --force"
            );
            print_error(&format!("{error:#}"));
            erase(&home)?;
            false
        }
    };
    let removed = super::remove();
    if clears_docker && let Err(error) = leftovers::clear().await {
        print_error(&format!(
            "warning: {error:#}. When Docker answers, run: networkdb engine clear"
        ));
    }
    if keeps_networks {
        print_error(
            "warning: Docker keeps the networks of running containers, and is slow until this host joins again. To remove them, run: networkdb engine clear",
        );
    }
    removed?;
    if !is_announced {
        let name = shell_word(&system_hostname());
        print_error(&format!(
            "warning: this host has left, but no other host has learned of it; on one of them run: networkdb node rm {name}"
        ));
    }
    print_line(LEFT);
    Ok(ExitCode::SUCCESS)
}

/// Starts the agent, after stopping an agent that hangs. Returns false if the cluster has other hosts, but none of them
/// answers.
async fn start(home: &Home) -> Result<bool> {
    service::stop(home)?;
    wait_until_ready(home, &mut service::start_once(home)?).await?;
    let wait = Wait {
        was_inner: false,
        ignored: Vec::new(),
    };
    Ok(is_alone(home).await || wait.for_member(home, WAIT_MAX).await)
}

/// Returns true if the agent lists no other host.
async fn is_alone(home: &Home) -> bool {
    let listed = daemon::call(&home.client(), &Hosts::get()).await;
    listed.is_ok_and(|it| it.hosts.len() < 2)
}

/// Asks the agent to leave. The agent can remove only Docker networks without containers, so with `clears_docker` a
/// leave that may cut off containers disconnects them first.
async fn request(home: &Home, args: &LeaveArgs, clears_docker: bool) -> Result<(), ClientError> {
    let client = home.client();
    // Ignore a Docker that does not answer, because the last step of the command reports it.
    if (args.force || args.disconnect)
        && clears_docker
        && let Ok(Some(found)) = Leftovers::find().await
        && found.are_used()
    {
        // Try without force first, so that the containers stay connected if the host cannot leave anyway.
        match client.call(&daemon::api::leave(false)).await {
            Err(ClientError::Refused(problem))
                if problem.code() == "in-use" || args.force && problem.code() == "last-copy" =>
            {
                found.disconnect().await
            }
            done => return done,
        }
    }
    match args.disconnect && !args.force {
        true => client.call(&daemon::api::leave_disconnecting()).await,
        false => client.call(&daemon::api::leave(args.force)).await,
    }
}

/// Removes the data path and the state of an agent that does not start.
fn erase(home: &Home) -> Result<()> {
    let mut cleanup = Command::new("/proc/self/exe");
    cleanup.args(["datapath", "cleanup"]).stdout(Stdio::null());
    if let Some(dir) = home.settings().data_path_dir {
        cleanup.arg("--data-path-dir").arg(dir);
    }
    if !is_observer()
        && !cleanup
            .status()
            .context("cannot run this program again")?
            .success()
    {
        print_error(
            "warning: networks are left in the kernel; remove the cause, then run: networkdb datapath cleanup",
        );
    }
    for file in NODE_FILES.map(|name| home.dir().join(name)) {
        service::remove_file(&file.with_added_extension("replaced"))?;
        service::remove_file(&file)?;
    }
    Ok(())
}
