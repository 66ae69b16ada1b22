//! `networkdb leave`: takes this node or a dead one out of the cluster for good.

use std::process::ExitCode;

use agent::api;
use anyhow::{Result, bail};
use diagnostic::ClientError;

use crate::commands::args::LeaveArgs;
use crate::commands::host;
use crate::process::print_line;

/// Exit code if the agent did not answer.
const EXIT_NO_ANSWER: u8 = 3;

/// Runs the command.
pub(crate) async fn run(args: &LeaveArgs) -> Result<ExitCode> {
    let client = args.server.client()?;
    let (request, done) = match &args.node {
        Some(node) => (
            api::remove_member(node, args.force),
            "the node is removed, and its addresses are free",
        ),
        None => (
            api::leave(args.force),
            "the node has left the cluster for good, and its agent ends",
        ),
    };
    match client.call(&request).await {
        Ok(()) => {
            if args.node.is_none() && args.server.agent.is_none() {
                host::remove()?;
            }
            print_line(done);
            Ok(ExitCode::SUCCESS)
        }
        Err(ClientError::Refused(problem)) => bail!("{problem}"),
        Err(error) => {
            crate::process::print_error(&agent::describe(&client, &error.into()));
            Ok(ExitCode::from(EXIT_NO_ANSWER))
        }
    }
}
