//! `networkdb status`: queries the agent of this host, and says whether all is well.

use std::process::ExitCode;
use std::time::Duration;

use agent::api::Status;
use anyhow::{Context as _, Result, bail};
use tokio::time::timeout;

use crate::commands::args::StatusArgs;
use crate::{print_error, print_line};

/// Time after which an agent counts as one that does not answer.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Exit code if the agent does not answer.
const EXIT_NO_ANSWER: u8 = 3;

/// Runs the command.
pub(crate) async fn run(args: &StatusArgs) -> Result<ExitCode> {
    let client = args.server.client()?;
    let asked = async {
        match timeout(TIMEOUT, client.call(&Status::get())).await {
            Ok(status) => Ok(status?),
            Err(_) => bail!(
                "no answer within {} s; run: networkdb down && networkdb up",
                TIMEOUT.as_secs()
            ),
        }
    };
    let status = match asked.await {
        Ok(status) => status,
        Err(error) => {
            print_error(&agent::describe(&client, &error));
            return Ok(ExitCode::from(EXIT_NO_ANSWER));
        }
    };
    if args.json {
        print_line(&serde_json::to_string_pretty(&status).context("a status is JSON")?);
    } else {
        lines(&status).iter().for_each(|line| print_line(line));
    }
    Ok(ExitCode::from(u8::from(!status.is_well())))
}

/// Formats a status: one line if all is well, else one for each finding.
fn lines(status: &Status) -> Vec<String> {
    let Status { node, members, .. } = status;
    if status.is_well() {
        return vec![match members {
            1 => format!("good: node {node} is up, and has no other member"),
            _ => format!("good: node {node} is up, and sees {members} members"),
        }];
    }
    let findings = status.findings.iter();
    findings.map(|finding| format!("bad: {finding}")).collect()
}
