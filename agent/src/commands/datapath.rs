//! `networkdb datapath`: queries the agent of this host about its data path, or removes leftover namespaces.

use std::io::ErrorKind;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use daemon::api::{self, CodedStatus, Finding, Report};
use daemon::process::print_line;
use daemon::text::directory;
use diagnostic::{Client, ClientError};
use networkdb::NetworkId;
use overlay_sync::kernel::balancer::{Balancer as _, BalancerKind, KernelBalancer};
use overlay_sync::kernel::check::check;
use overlay_sync::kernel::netlink::NetlinkKernel;
use overlay_sync::kernel::{Kernel as _, Op, fast_path, firewall, lock};
use overlay_sync::reconcile::report::{NetworkReport, State};
use overlay_sync::shim::Shim;
use serde_json::{Value, json};

use super::report::{EXIT_NO_ANSWER, no_answer, print_json};
use crate::commands::args::{CleanupArgs, DatapathAction, RequestArgs};

/// Request for a network.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Request {
    Plan,
    Verify,
    Repair,
}

/// Runs the command.
pub(crate) async fn run(action: &DatapathAction) -> Result<ExitCode> {
    match action {
        DatapathAction::Plan(args) => request(args, Request::Plan).await,
        DatapathAction::Verify(args) => request(args, Request::Verify).await,
        DatapathAction::Repair(args) => request(args, Request::Repair).await,
        DatapathAction::Cleanup(args) => cleanup(args).await,
    }
}

async fn request(args: &RequestArgs, request: Request) -> Result<ExitCode> {
    let client = args.server.client()?;
    let mut all = Summary::default();
    let asked = async {
        let directory = directory::load(&client).await;
        let only = args
            .network
            .as_ref()
            .map(|it| NetworkId::new(directory.network_id(it.as_str())));
        all.request(&client, request, only.transpose()?.as_ref())
            .await?;
        if request == Request::Verify {
            all.add_findings(&client.call(&CodedStatus::get()).await?.into_findings());
        }
        anyhow::Ok(())
    };
    if let Err(error) = asked.await {
        return Ok(no_answer(&client, &error));
    }
    if args.json {
        print_json(&all.json)?;
    } else {
        all.lines
            .iter()
            .for_each(|line| print_line(&directory::named(line)));
    }
    Ok(ExitCode::from(all.code(request)))
}

/// Results of all networks.
#[derive(Debug, Default)]
struct Summary {
    json: Vec<Value>,
    lines: Vec<String>,
    findings: usize,
    failed: usize,
    unanswered: usize,
}

impl Summary {
    fn code(&self, request: Request) -> u8 {
        match request {
            _ if self.unanswered > 0 => EXIT_NO_ANSWER,
            Request::Plan => 0,
            Request::Verify => u8::from(self.findings > 0),
            Request::Repair => u8::from(self.failed > 0),
        }
    }

    /// Sends the request for one network, or for every network that has a data path or a rejected layout.
    async fn request(
        &mut self,
        client: &Client,
        request: Request,
        only: Option<&NetworkId>,
    ) -> Result<()> {
        let about = match client.call(&Report::get()).await {
            Err(ClientError::Refused(problem)) if problem.status() == 404 => {
                bail!("the agent runs without a data path; start it with --data-path on")
            }
            about => about?,
        };
        let is_selected = |network: &&NetworkReport| match only {
            Some(only) => network.network == only.as_str(),
            None => network.state != State::Unconfigured,
        };
        let mut networks: Vec<String> = about
            .networks
            .iter()
            .filter(is_selected)
            .map(|network| network.network.clone())
            .collect();
        // Send the request even for an unknown network, so that the agent explains why the network is unknown.
        if let Some(only) = only.filter(|_| networks.is_empty()) {
            networks.push(only.to_string());
        }
        if networks.is_empty() {
            self.lines
                .push("this host is not attached to any network".to_owned());
        }
        for network in networks {
            let answer = match request {
                Request::Plan | Request::Verify => {
                    let plan = client.call(&api::plan(&network)).await;
                    plan.map(|plan| (json!(plan), plan.plan, plan.operations))
                }
                Request::Repair => {
                    let repaired = client.call(&api::repair(&network)).await;
                    repaired.map(|repaired| (json!(repaired), repaired.done, repaired.operations))
                }
            };
            match answer {
                Ok((json, listed, operations)) => {
                    self.add(&network, request, json, &listed, operations)
                }
                Err(ClientError::Refused(problem)) => {
                    let is_refused =
                        |it: &NetworkReport| it.network == network && it.state == State::Refused;
                    if request == Request::Repair && problem.status() == 500 {
                        self.failed += 1;
                    } else if !about.networks.iter().any(is_refused) {
                        self.unanswered += 1;
                    }
                    self.lines.push(format!("network {network}: {problem}"));
                    self.json
                        .push(json!({"network": network, "error": problem.to_string()}));
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Adds the findings of the agent, which decide the exit code of a comparison.
    fn add_findings(&mut self, findings: &[Finding]) {
        self.findings = findings.len();
        let lines = findings.iter().map(|finding| format!("bad: {finding}"));
        self.lines.extend(lines);
        self.json.push(json!({"findings": findings}));
    }

    fn add(
        &mut self,
        network: &str,
        request: Request,
        mut json: Value,
        listed: &[String],
        operations: usize,
    ) {
        let what = match (request, operations) {
            (_, 0) => "OK".to_owned(),
            (Request::Repair, count) => format!("{count} changes made"),
            (_, count) => format!("{count} changes needed"),
        };
        self.lines.push(format!("network {network}: {what}"));
        self.lines
            .extend(listed.iter().map(|line| format!("  {line}")));
        if let Some(more @ 1..) = operations.checked_sub(listed.len()) {
            self.lines.push(format!("  and {more} more"));
        }
        json["network"] = network.into();
        self.json.push(json);
    }
}

async fn cleanup(args: &CleanupArgs) -> Result<ExitCode> {
    check(&args.data_path_dir)?;
    if args.network.is_none()
        && !args.dry_run
        && let Some(agent) = lock::user_of(&args.data_path_dir)?
    {
        bail!(
            "{agent} uses these namespaces, and its containers would lose their network: stop it first, or select a network \
             with --network"
        );
    }
    let mut kernel = NetlinkKernel::new(&args.data_path_dir)?;
    match Shim::open(&args.data_path_dir, None) {
        Ok((shim, held)) => kernel = kernel.with_shim(shim, &held),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error).context("cannot read what the shim holds"),
    }
    let mut balancer = KernelBalancer::new(&args.data_path_dir, BalancerKind::Nftables)?;
    let mut found = kernel.networks()?;
    if let Some(only) = &args.network {
        let directory = match found.contains(only) {
            true => directory::current(),
            false => directory::load(&args.server.client()?).await,
        };
        let only = directory.network_id(only.as_str());
        found.retain(|network: &NetworkId| network.as_str() == only);
    }
    let mut code = ExitCode::SUCCESS;
    for network in found {
        if args.dry_run {
            print_line(&format!("network {network}: would be removed"));
            continue;
        }
        // First remove the network's state outside its namespace, for example the host's rules for published ports.
        if let Err(error) = balancer.clear(&network) {
            daemon::process::print_error(&format!("network {network}: {error}"));
            code = ExitCode::FAILURE;
        }
        match kernel.apply(&network, &[Op::RemoveNamespace]).pop() {
            None => print_line(&format!("network {network}: removed")),
            Some(failure) => {
                daemon::process::print_error(&format!("network {network}: {}", failure.error));
                code = ExitCode::FAILURE;
            }
        }
    }
    // Remove the rules of the host that belong to no single network.
    if args.network.is_none()
        && !args.dry_run
        && let Err(error) = balancer
            .clear_host()
            .and(fast_path::clear(&args.data_path_dir))
            .and(firewall::clear())
            .and(kernel.wireguard().remove())
    {
        daemon::process::print_error(&error.to_string());
        code = ExitCode::FAILURE;
    }
    Ok(code)
}
