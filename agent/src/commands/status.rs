//! `networkdb status`: queries the agent of this host, and says whether all is well.

use std::process::ExitCode;
use std::time::Duration;

use agent::api::CodedStatus;
use agent::api::cluster::{Cluster, HostState};
use anyhow::{Result, anyhow};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::cluster;
use super::report::print_json;
use crate::commands::args::{OutputFormat, StatusArgs};
use crate::directory;
use crate::names::line;
use crate::process::sudo::for_reader;
use crate::process::{print_error, print_line};

/// Time after which an agent counts as one that does not answer.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Exit code if the agent does not answer.
const EXIT_NO_ANSWER: u8 = 3;

/// Largest number of hosts that a line names.
const NAMED_MAX: usize = 5;

/// Runs the command.
pub(crate) async fn run(args: &StatusArgs) -> Result<ExitCode> {
    let client = args.server.client()?;
    let asked = async {
        let mut status = client.call(&CodedStatus::get()).await?;
        let (is_well, mut lines, mut json) = match args.all {
            true => {
                let mut cluster = cluster::read(&client, true).await?;
                status.notes.append(&mut cluster.notes);
                of_cluster(&cluster)
            }
            false => {
                directory::load(&client).await;
                (status.findings.is_empty(), lines(&status), json!(status))
            }
        };
        if !status.notes.is_empty() {
            lines.extend(status.notes.iter().map(|it| format!("note: {}", it.text)));
            json["notes"] = json!(status.notes);
        }
        Ok((is_well, lines, json))
    };
    let seconds = TIMEOUT.as_secs();
    let late = || anyhow!("no answer within {seconds} s; run: networkdb down && networkdb up");
    let (is_well, lines, json) = match timeout(TIMEOUT, asked)
        .await
        .unwrap_or_else(|_| Err(late()))
    {
        Ok(answer) => answer,
        Err(error) => {
            print_error(&agent::describe(&client, &error));
            return Ok(ExitCode::from(EXIT_NO_ANSWER));
        }
    };
    if args.json || args.output == OutputFormat::Json {
        print_json(&json)?;
    } else {
        lines
            .iter()
            .for_each(|text| print_line(&for_reader(&line(text))));
    }
    Ok(ExitCode::from(u8::from(!is_well)))
}

/// Formats a status: one line if all is well, else one for each finding.
fn lines(status: &CodedStatus) -> Vec<String> {
    let (CodedStatus { node, members, .. }, directory) = (status, directory::current());
    let node = directory.host(node.as_str());
    if status.findings.is_empty() {
        return vec![match members {
            1 if directory.has_other_hosts() => {
                format!("good: node {node} is up, but no other member answers at the moment")
            }
            1 => format!("good: node {node} is up, and has no other member"),
            _ => format!("good: node {node} is up, and sees {members} members"),
        }];
    }
    let findings = status.findings.iter();
    findings.map(|it| format!("bad: {}", it.finding)).collect()
}

/// Returns the verdict about all hosts, its lines, and its JSON.
fn of_cluster(cluster: &Cluster) -> (bool, Vec<String>, Value) {
    let lines = cluster.findings.iter().map(|found| {
        let named = found
            .nodes
            .iter()
            .take(NAMED_MAX)
            .map(|it| cluster.host_name(it));
        let more = match found.nodes.len().saturating_sub(NAMED_MAX) {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        format!(
            "bad: {}{more}: {}",
            named.collect::<Vec<_>>().join(", "),
            found.finding
        )
    });
    let good = cluster
        .findings
        .is_empty()
        .then(|| match &cluster.hosts[..] {
            [only] => format!("good: {} is well, and is the only host", only.name),
            all => format!("good: all {} hosts are well", all.len()),
        });
    let up = cluster
        .hosts
        .iter()
        .filter(|it| it.state != HostState::Down);
    let json = json!({"node": cluster.node, "members": up.count(), "findings": cluster.findings, "hosts": cluster.hosts});
    (good.is_some(), lines.chain(good).collect(), json)
}
