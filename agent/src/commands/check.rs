//! `networkdb check`: prints the path from one container to another, step by step.

use std::process::ExitCode;

use anyhow::Result;
use base::quote::one_line;
use daemon::api::RemedyStep;
use daemon::api::check::{CheckRequest, CheckStep, Outcome, PortCheckRequest};
use daemon::process::sudo::needs_sudo;
use daemon::process::{print_error, print_line};
use diagnostic::ClientError;

use super::args::{CheckArgs, OutputFormat};
use super::remedy;
use super::report::{no_answer, print_json};

const EXIT_USAGE: u8 = 2;
const EXIT_NOT_CHECKED: u8 = 3;

/// Runs the command.
pub(crate) async fn run(args: &CheckArgs) -> Result<ExitCode> {
    let client = args.list.server.client()?;
    let call = match &args.to {
        Some(to) => {
            let mut request = CheckRequest::default();
            request.from = args.from.clone();
            request.to = to.clone();
            request.network.clone_from(&args.network);
            request.run()
        }
        None => {
            let mut request = PortCheckRequest::default();
            request.port.clone_from(&args.from);
            request.run()
        }
    };
    let report = match daemon::call(&client, &call).await {
        Ok(report) => report,
        Err(ClientError::Refused(problem)) if problem.status() == 400 => {
            print_error(&problem.to_string());
            return Ok(ExitCode::from(EXIT_USAGE));
        }
        Err(error) => return Ok(no_answer(&client, &error.into())),
    };
    match args.list.output {
        OutputFormat::Json => print_json(&report)?,
        OutputFormat::Text => report.steps.iter().for_each(print_step),
    }
    Ok(ExitCode::from(
        match report.steps.last().map(|it| it.result) {
            Some(Outcome::Ok | Outcome::Skipped) => 0,
            Some(Outcome::Failed) => 1,
            Some(_) | None => EXIT_NOT_CHECKED,
        },
    ))
}

fn print_step(step: &CheckStep) {
    let print = |result: &str, label: &str, text: &str| {
        print_line(&format!("{result:9}{label:15}{}", one_line(text)))
    };
    print(&step.result.to_string(), &step.step.to_string(), &step.text);
    step.host.iter().for_each(|host| print("", "host:", host));
    let Some(last) = step.steps.last() else {
        return step.remedy.iter().for_each(|it| print("", "remedy:", it));
    };
    let has_sudo = needs_sudo();
    let line = RemedyStep::in_one_line(&step.steps, has_sudo);
    // A person gets the last command on a line of its own.
    let command = last.command_for(has_sudo);
    if remedy::is_read() && !command.is_empty() {
        print("", "remedy:", line[..line.len() - command.len()].trim_end());
        print("", "", command);
    } else {
        print("", "remedy:", &line);
    }
}
