//! `networkdb expose` and `networkdb unexpose`: the access of this host's programs to a network.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use daemon::api::exposed::ExposedNetwork;
use daemon::process::print_line;
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};

use super::args::{ExposeArgs, OutputFormat, UnexposeArgs};
use super::report::{exit_code, print_json};

/// Longest wait until the resolver of this host finds a name of the network.
const LOOKUP_MAX: Duration = Duration::from_secs(2);
/// Pause between two lookups.
const LOOKUP_PAUSE: Duration = Duration::from_millis(250);

/// Runs `expose`.
pub(crate) async fn expose(args: &ExposeArgs) -> Result<ExitCode> {
    let client = args.common.server.client()?;
    super::host::allow_resolved()?;
    let exposed = async {
        let exposed = daemon::call(&client, &ExposedNetwork::put(&args.network)).await?;
        match args.common.output {
            OutputFormat::Json => print_json(&exposed)?,
            OutputFormat::Text => print(&exposed, finds_names(&exposed).await),
        }
        Ok(())
    };
    Ok(exit_code(&client, exposed.await))
}

/// Runs `unexpose`.
pub(crate) async fn unexpose(args: &UnexposeArgs) -> Result<ExitCode> {
    let client = args.server.client()?;
    let removed = daemon::call(&client, &ExposedNetwork::remove(&args.network)).await;
    Ok(exit_code(&client, removed.map_err(Into::into)))
}

/// Returns true if the system's resolver, which ordinary programs use, resolves the name of this host's endpoint.
async fn finds_names(exposed: &ExposedNetwork) -> bool {
    let name = format!("networkdb-host.{}", exposed.domain);
    let is_own = |ip| exposed.addresses.iter().any(|it| it.addr() == ip);
    let found = async {
        while !lookup_host((name.as_str(), 0))
            .await
            .is_ok_and(|mut all| all.any(|it| is_own(it.ip())))
        {
            sleep(LOOKUP_PAUSE).await;
        }
    };
    timeout(LOOKUP_MAX, found).await.is_ok()
}

fn print(exposed: &ExposedNetwork, finds_names: bool) {
    let ExposedNetwork {
        network,
        interface,
        domain,
        name_server,
        ..
    } = exposed;
    let addresses: Vec<_> = exposed
        .addresses
        .iter()
        .map(|it| it.addr().to_string())
        .collect();
    print_line(&format!(
        "This host is in network {network}, with {} on {interface}.",
        addresses.join(" and ")
    ));
    print_line(&match finds_names {
        true => format!("Its programs find containers and services as NAME.{domain}."),
        false => format!(
            "Its programs reach the addresses, but do not find the names yet. Let the resolver of this host ask {name_server} for the \
             domain {domain}:\n  systemd-resolved: it must run, and /etc/resolv.conf must be a link to /run/systemd/resolve/stub-resolv.conf\n  \
             dnsmasq: add the line server=/{domain}/{name_server}"
        ),
    });
}
