//! `networkdb status`: queries the agent of this host, and says whether all is well.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, anyhow};
use base::quote::{abridged, one_line};
use base::tasks::now;
use daemon::api::cluster::{Cluster, HostState};
use daemon::api::{CodedStatus, Finding, Kind, Note, RemedyStep};
use daemon::process::print_line;
use daemon::process::sudo::needs_sudo;
use daemon::text::directory;
use diagnostic::api::{Members, Node, StateName};
use diagnostic::{Client, ClientError};
use libnetwork::fault::{foreign, phrase};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::report::{no_answer, print_json};
use super::{cluster, remedy};
use crate::commands::args::{OutputFormat, StatusArgs};

/// Timeout for the agent's answers.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Time that an agent needs to restart.
const RESTART: Duration = Duration::from_secs(3);

/// Largest number of hosts that a line names.
const NAMED_MAX: usize = 5;

/// Largest number of notes of one kind that each get a line.
const NOTES_MAX: usize = 3;

/// Runs the command.
pub(crate) async fn run(args: &StatusArgs) -> Result<ExitCode> {
    let client = args.server.client()?;
    let asked = async {
        let mut status = match client.call(&CodedStatus::get()).await {
            Err(ClientError::Refused(it)) if it.code() == "unknown-path" => {
                return of_database(&client).await;
            }
            status => status?,
        };
        directory::load(&client).await;
        let (is_well, mut lines, mut json) = match args.all {
            true => {
                let cluster = read_cluster(&client).await?;
                status.notes.clone_from(&cluster.notes);
                of_cluster(&cluster)
            }
            false => (status.findings.is_empty(), lines(&status), json!(status)),
        };
        if !status.notes.is_empty() {
            lines.extend(notes(&status.notes, status.node.as_str()));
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
        Err(error) => return Ok(no_answer(&client, &error)),
    };
    if args.json || args.output == OutputFormat::Json {
        print_json(&json)?;
    } else {
        lines.iter().for_each(|text| print_line(&one_line(text)));
    }
    Ok(ExitCode::from(u8::from(!is_well)))
}

/// Judges a node that is no agent, such as one of the demo or of a program. Such a node reports only its members.
async fn of_database(client: &Client) -> Result<(bool, Vec<String>, Value)> {
    let node = client.call(&Node::get()).await?.id;
    let mut members = client.call(&Members::get()).await?.members;
    members.retain(|it| it.state != StateName::Left);
    let down = members.extract_if(.., |it| {
        matches!(it.state, StateName::Down | StateName::Heard)
    });
    let findings = Vec::from_iter(down.map(|it| Finding {
        kind: Kind::Down,
        text: format!("node {} does not answer", foreign(it.id.as_str())),
        value: None,
        remedy: "if it has stopped, start it again".to_owned(),
    }));
    let up = members.len();
    let bad = findings
        .iter()
        .map(|it| format!("bad: {}; {}", it.text, it.remedy));
    let lines = match findings.is_empty() {
        true => vec![format!("good: {node} is up; live members: {up}")],
        false => bad.collect(),
    };
    let json = json!({"node": node, "members": up, "findings": findings});
    Ok((findings.is_empty(), lines, json))
}

/// Reads the cluster. Asks again briefly while the only findings are missing reports, because those agents may just be
/// restarting.
async fn read_cluster(client: &Client) -> Result<Cluster> {
    let end = now() + RESTART;
    loop {
        let cluster = cluster::read(client, true).await?;
        let mut codes = cluster.findings.iter().map(|it| &it.code);
        let lacks_reports = codes.all(|it| it.starts_with("report-"));
        if cluster.findings.is_empty() || !lacks_reports || now() >= end {
            return Ok(cluster);
        }
        sleep(RESTART / 10).await;
    }
}

/// Formats a status: one line if all is well, else one line for each finding.
fn lines(status: &CodedStatus) -> Vec<String> {
    let CodedStatus { node, members, .. } = status;
    let directory = directory::current();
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
        .flat_map(|it| finding("bad: ", &it.finding, &it.steps))
        .collect()
}

/// Formats a finding. `sudo` is added to the commands in the remedy, but not in the finding's text, which can
/// contain untrusted input.
fn finding(start: &str, found: &Finding, steps: &[RemedyStep]) -> Vec<String> {
    let value = found.value.as_ref().map(|it| format!(" {it}"));
    let head = format!("{start}{}: {}", found.kind, phrase(&found.text));
    with_remedy(head + &value.unwrap_or_default(), steps)
}

/// Formats a note like a finding, and names its hosts unless this host is among them.
fn note(note: &Note, me: &str, more: &str) -> Vec<String> {
    let directory = directory::current();
    let start = match note.nodes.is_empty() || note.nodes.iter().any(|it| it == me) {
        true => "note: ".to_owned(),
        false => format!(
            "note: {}: ",
            named(&note.nodes, |it| directory.host(it).to_owned())
        ),
    };
    with_remedy(start + &phrase(&note.summary) + more, &note.steps)
}

/// Formats the notes. Of many with one code, the first stands for all.
fn notes(all: &[Note], me: &str) -> Vec<String> {
    let mut by_code: BTreeMap<&str, Vec<&Note>> = BTreeMap::new();
    for note in all {
        by_code.entry(&note.code).or_default().push(note);
    }
    let lines = by_code.into_values().flat_map(|same| match same.len() {
        ..=NOTES_MAX => same.iter().flat_map(|it| note(it, me, "")).collect(),
        count => {
            let more = format!(" (one of {count} such notes, which -o json lists)");
            note(same[0], me, &more)
        }
    });
    lines.collect()
}

fn with_remedy(head: String, steps: &[RemedyStep]) -> Vec<String> {
    match remedy::is_read() {
        true => [vec![head], remedy::lines(steps)].concat(),
        false => vec![format!(
            "{head}; {}",
            RemedyStep::in_one_line(steps, needs_sudo())
        )],
    }
}

/// Lists some hosts.
fn named(nodes: &[String], name_of: impl Fn(&str) -> String) -> String {
    abridged(nodes.iter().map(|it| foreign(&name_of(it))), NAMED_MAX)
}

/// Returns true if all hosts are well, the lines to print, and the JSON output.
fn of_cluster(cluster: &Cluster) -> (bool, Vec<String>, Value) {
    let lines = cluster.findings.iter().flat_map(|found| {
        let hosts = named(&found.nodes, |it| cluster.host_name(it).to_owned());
        finding(&format!("bad: {hosts}: "), &found.finding, &found.steps)
    });
    let good = cluster
        .findings
        .is_empty()
        .then(|| match &cluster.hosts[..] {
            [only] => format!("good: {} is well, and is the only host", only.name),
            all => match all.iter().filter(|it| it.state == HostState::Down).count() {
                0 => format!("good: all {} hosts are well", all.len()),
                down => format!(
                    "good: {} of {} hosts are well, and the rest is drained and down",
                    all.len() - down,
                    all.len()
                ),
            },
        });
    let up = cluster
        .hosts
        .iter()
        .filter(|it| it.state != HostState::Down);
    let json = json!({"node": cluster.node, "members": up.count(), "findings": cluster.findings, "hosts": cluster.hosts});
    (good.is_some(), lines.chain(good).collect(), json)
}
