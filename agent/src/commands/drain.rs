//! `networkdb node drain` and `node resume`: take a host out of its services for maintenance, and put it back.

use std::process::ExitCode;

use anyhow::Result;
use base::quote::one_line;
use daemon::api::hosts::Drain;
use daemon::process::{print_error, print_line};
use diagnostic::{Call, Client};

use super::args::{DrainArgs, ResumeArgs};
use super::report::exit_code;

/// Runs `node drain`.
pub(crate) async fn drain(args: &DrainArgs) -> Result<ExitCode> {
    let call = Drain::begin(&args.host, args.force);
    Ok(run(&args.server.client()?, &call, "drained").await)
}

/// Runs `node resume`.
pub(crate) async fn resume(args: &ResumeArgs) -> Result<ExitCode> {
    Ok(run(&args.server.client()?, &Drain::end(&args.host), "resumed").await)
}

async fn run(client: &Client, call: &Call<Drain>, state: &str) -> ExitCode {
    let done = async {
        let Drain { host, warnings, .. } = daemon::call(client, call).await?;
        for warning in warnings {
            print_error(&format!("warning: {}", one_line(&warning)));
        }
        print_line(&format!("{} is {state}", one_line(&host)));
        Ok(())
    };
    exit_code(client, done.await)
}
