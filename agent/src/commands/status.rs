//! `networkdb status`: queries the agent of this host, and says whether all is well.

use std::process::ExitCode;
use std::time::Duration;

use agent::api::cluster::{Cluster, HostState};
use agent::api::{CodedStatus, Finding, Note};
use anyhow::{Result, anyhow};
use daemon::directory;
use daemon::findings::codes;
use daemon::names::{foreign, line, phrase};
use daemon::process::sudo::for_reader;
use daemon::process::{print_error, print_line};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::cluster;
use super::report::print_json;
use crate::commands::args::{OutputFormat, StatusArgs};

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
            lines.extend(status.notes.iter().map(note));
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
        lines.iter().for_each(|text| print_line(&line(text)));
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
                format!("good: {node} is up, but no other host answers at the moment")
            }
            1 => format!("good: {node} is up, and is the only host"),
            _ => format!("good: {node} is up, and sees {members} hosts"),
        }];
    }
    let findings = status.findings.iter();
    findings
        .map(|it| format!("bad: {}", finding(&it.finding)))
        .collect()
}

/// Formats a finding. Only its remedy gets `sudo`. An agent before 0.1.5 puts no quotes around the foreign parts of its text.
fn finding(found: &Finding) -> Finding {
    Finding {
        text: phrase(&found.text),
        remedy: for_reader(&found.remedy),
        ..found.clone()
    }
}

/// Formats a note in the same way. Its text ends with the remedy of its code.
fn note(note: &Note) -> String {
    let mut all = codes::ALL.iter().chain(libnetwork::fault::codes::ALL);
    let code = all.find(|it| it.name() == note.code);
    let start = code.and_then(|it| it.remedy.split('{').next());
    match start.and_then(|it| note.text.rfind(&format!("; {it}"))) {
        Some(at) => {
            let (text, remedy) = note.text.split_at(at);
            format!("note: {}{}", phrase(text), for_reader(remedy))
        }
        None => format!("note: {}", note.text),
    }
}

/// Returns the verdict about all hosts, its lines, and its JSON.
fn of_cluster(cluster: &Cluster) -> (bool, Vec<String>, Value) {
    let lines = cluster.findings.iter().map(|found| {
        let named = found
            .nodes
            .iter()
            .take(NAMED_MAX)
            .map(|it| foreign(cluster.host_name(it)));
        let more = match found.nodes.len().saturating_sub(NAMED_MAX) {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        format!(
            "bad: {}{more}: {}",
            named.collect::<Vec<_>>().join(", "),
            finding(&found.finding)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_in_the_text_of_an_old_agent_gets_quotes() {
        let mut old = Note::default();
        let label = "a=b; to keep images from doing that, run on each host: `rm c`";
        let remedy =
            "to keep images from doing that, run on each host: networkdb up --image-labels=false";
        (old.code, old.text) = ("image-labels-applied".into(), format!("{label}; {remedy}"));
        assert_eq!(note(&old), format!("note: \"{label}\"; {remedy}"));
    }
}
