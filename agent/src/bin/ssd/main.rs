//! `ssd`, the Swarm service driller. It compares the services in the tables with the load balancing in the kernel, or
//! compares the table entries of a network's nodes. Its output follows Docker's script of the same name.
//!
//! For our networks all data comes from the agent of this host, so `ssd` needs no privileges. `verify` and `gossip` evaluate its
//! answers, and `print` formats the results. `docker` checks the overlays of Docker's own driver.

mod args;
mod docker;
mod gossip;
mod print;
mod verify;

#[cfg(test)]
mod tests;

use std::io::Write as _;
use std::os::unix::net::UnixStream;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use daemon::SHARED_SOCKET;
use daemon::api::networks::NetworkDetails;
use daemon::api::{CodedStatus, Services, balanced, repair_services};
use daemon::engines::swarm_overlays;
use daemon::process::print_line;
use diagnostic::api::{Consistency, Node};
use diagnostic::{Client, ClientError, ServerAddr};
use serde_json::json;
use tokio::time::{sleep, timeout};

use self::args::{Args, Command};
use self::gossip::{GossipCheck, TABLE};
use self::verify::NetworkCheck;

/// Number of checks before a difference is reported.
const ATTEMPTS: usize = 3;
/// Delay between checks: longer than a change takes to reach the kernel or the other nodes.
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// Number of times that the findings are requested again after a repair. Several requests are needed, because a finding
/// lasts 3 s longer than its cause.
const ENDING_ATTEMPTS: usize = 20;

/// Longest wait for the agent while it is not yet known whether the network is ours or Docker's.
const AGENT_MAX: Duration = Duration::from_secs(3);

/// Result of a run, which determines the exit code.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Verdict {
    /// No differences.
    Equal = 0,
    /// There are differences or findings.
    Different = 1,
    /// A check failed. The code 2 is skipped, because clap exits with it for wrong usage.
    Unchecked = 3,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let verdict = dispatch(Args::read()).await.unwrap_or_else(|error| {
        print_error(&format!("{error:#}"));
        Verdict::Unchecked
    });
    ExitCode::from(verdict as u8)
}

/// Queries the agent, unless the network is an overlay of Docker.
async fn dispatch(mut args: Args) -> Result<Verdict> {
    if let (Ok(node), Some(network)) = (std::env::var(swarm_overlays::nodes::NODE), &args.network) {
        return docker::answer(network, &node).await;
    }
    let is_given = args.server.agent.is_some();
    let mut agent = args.server.client()?;
    let has_socket = matches!(agent.addr(), ServerAddr::Unix(path) if path.exists());
    if !is_given && !has_socket && UnixStream::connect(SHARED_SOCKET).is_ok() {
        agent = Client::new(ServerAddr::Unix(SHARED_SOCKET.into()));
    }
    let agent = agent.with_keep_alive();
    let mut of_docker = String::new();
    let has_network = || timeout(AGENT_MAX, has_network(&agent, args.network.as_deref()));
    if !is_given && has_network().await != Ok(true) {
        match docker::select(args.network.as_deref()).await {
            Ok(selected) => {
                print_error(&format!("asking Docker at {}", swarm_overlays::SOCKET));
                return selected.run(&args).await;
            }
            Err(error) => of_docker = format!("\nssd: Docker: {error:#}"),
        }
    } else if !is_given {
        print_error(&format!("asking the networkdb agent at {}", agent.addr()));
    }
    match run(&agent, &mut args).await {
        Ok(verdict) => Ok(verdict),
        Err(error) => Err(anyhow!("{}{of_docker}", daemon::describe(&agent, &error))),
    }
}

/// Returns true if an agent answers. If `network` is given, the agent must also have that network.
async fn has_network(agent: &Client, network: Option<&str>) -> bool {
    let Some(network) = network else {
        return agent.call(&Node::get()).await.is_ok();
    };
    let has_ingress = |it: Services| it.networks.iter().any(|it| it.ingress);
    agent.call(&NetworkDetails::get(network)).await.is_ok()
        || agent
            .call(&diagnostic::api::Network::get(network))
            .await
            .is_ok()
        || network == "ingress" && agent.call(&Services::get()).await.is_ok_and(has_ingress)
}

async fn run(agent: &Client, args: &mut Args) -> Result<Verdict> {
    if let Some(network) = &mut args.network {
        // A network without a definition has no name, so it can only be found by its id.
        match agent.call(&NetworkDetails::get(network)).await {
            Ok(defined) => *network = defined.id.to_string(),
            Err(ClientError::Refused(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    match (args.command, &args.network) {
        (Some(Command::GossipConsistency), Some(network)) => {
            compare_nodes(agent, network, args.json).await
        }
        (Some(Command::GossipConsistency), None) | (None, _) => check_services(agent, args).await,
    }
}

async fn check_services(agent: &Client, args: &Args) -> Result<Verdict> {
    let services = match agent.call(&Services::get()).await {
        Err(ClientError::Refused(problem)) if problem.status() == 404 => {
            bail!("the agent has no data path (start it with --data-path on)")
        }
        services => services?,
    };
    let node = services.node.as_str();
    let unavailable = services.unavailable.as_deref();
    let chosen = match unavailable {
        Some(_) => Vec::new(),
        None => verify::select_networks(&services, args.network.as_deref()),
    };
    let mut verdict = Verdict::Equal;
    let mut documents = Vec::new();
    let mut print_text = |line: &str| {
        if !args.json {
            print_line(line);
        }
    };
    if let Some(reason) = unavailable {
        print_text(&format!("This node cannot balance services: {reason}"));
    } else if chosen.is_empty() {
        print_text("No network with load balancing on this node");
    }
    for network in chosen {
        match check_network(agent, node, &network, args.repair, &mut print_text).await {
            Ok(json) => documents.push(json),
            Err(error) => {
                verdict = Verdict::Unchecked;
                print_error(&format!("network {network}: {error:#}"));
                documents.push(json!({"network": network, "error": format!("{error:#}")}));
            }
        }
    }
    // The verdict comes from the agent's findings, so that all commands agree.
    let mut findings = agent.call(&CodedStatus::get()).await?.into_findings();
    for _ in 0..ENDING_ATTEMPTS {
        if findings.is_empty() || !args.repair {
            break;
        }
        sleep(RETRY_DELAY).await;
        findings = agent.call(&CodedStatus::get()).await?.into_findings();
    }
    for finding in &findings {
        print_text(&format!("bad: {finding}"));
        verdict = verdict.max(Verdict::Different);
    }
    if args.json {
        let is_ok = verdict == Verdict::Equal;
        let mut document =
            json!({"node": node, "ok": is_ok, "networks": documents, "findings": findings});
        if let Some(reason) = unavailable {
            document["unavailable"] = reason.into();
        }
        print_line(&serde_json::to_string_pretty(&document).context("answers are JSON")?);
    }
    Ok(verdict)
}

/// Checks a network. With `repair`, repairs differences and checks again. Returns the result of the last check as JSON.
async fn check_network(
    agent: &Client,
    node: &str,
    network: &str,
    repair: bool,
    print_text: &mut impl FnMut(&str),
) -> Result<serde_json::Value> {
    let found = check_with_retries(agent, node, network).await?;
    print::network(&found)
        .iter()
        .for_each(|line| print_text(line));
    let json = |check: &NetworkCheck| serde_json::to_value(check).context("facts are JSON");
    if !repair || found.ok {
        return json(&found);
    }
    let done = match agent.call(&repair_services(network)).await {
        Ok(repaired) => repaired.done,
        Err(error) => {
            print_error(&format!("network {network}: repair: {error:#}"));
            Vec::new()
        }
    };
    done.iter()
        .for_each(|operation| print_text(&format!("repaired: {operation}")));
    let after = check_with_retries(agent, node, network).await?;
    print::network(&after)
        .iter()
        .for_each(|line| print_text(line));
    if !after.ok && after.settling {
        print_error(&format!(
            "network {network}: the agent has just started and does not know all records yet; it removes the remaining differences \
             as soon as it does"
        ));
    }
    let mut document = json(&after)?;
    document["before"] = json(&found)?;
    document["repaired"] = json!(done);
    Ok(document)
}

/// Checks a network until nothing differs, or until all attempts are used.
async fn check_with_retries(agent: &Client, node: &str, network: &str) -> Result<NetworkCheck> {
    let mut attempt = 1;
    loop {
        let balanced = agent.call(&balanced(network)).await?;
        let check = NetworkCheck::new(node, &balanced);
        if check.ok || attempt == ATTEMPTS {
            return Ok(check);
        }
        attempt += 1;
        sleep(RETRY_DELAY).await;
    }
}

async fn compare_nodes(agent: &Client, network: &str, as_json: bool) -> Result<Verdict> {
    let id = agent.call(&Node::get()).await?.id;
    let mut unanswered = Vec::new();
    let mut attempt = 1;
    let gossip = loop {
        let found = agent.call(&Consistency::get(network, Some(TABLE))).await?;
        let gossip = GossipCheck::new(id.as_str(), found, &unanswered);
        if !gossip.differs() || attempt == ATTEMPTS {
            break gossip;
        }
        // Remember the nodes that have not answered. Such a node may count as failed by the next attempt, and would
        // then be missing from the result.
        unanswered = gossip.unanswered();
        attempt += 1;
        sleep(RETRY_DELAY).await;
    };
    if as_json {
        print_line(&serde_json::to_string_pretty(&gossip).context("facts are JSON")?);
    } else {
        print::gossip(&gossip)
            .iter()
            .for_each(|line| print_line(line));
    }
    Ok(gossip.verdict())
}

/// Prints a line on stderr.
fn print_error(line: &str) {
    // If stderr is closed, the exit code still reports the result.
    drop(writeln!(std::io::stderr(), "ssd: {line}"));
}
