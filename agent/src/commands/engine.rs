//! `networkdb engine`: shows and disconnects the container engines of this host.

use std::process::ExitCode;

use agent::api::engines::{Engine, EngineState, Engines};
use anyhow::{Result, bail};
use diagnostic::ClientError;

use crate::commands::args::EngineAction;
use crate::{print_error, print_line};

/// Exit code if the agent did not answer.
const EXIT_NO_ANSWER: u8 = 3;

/// Runs the command.
pub(crate) async fn run(action: &EngineAction) -> Result<ExitCode> {
    let (EngineAction::Status(args) | EngineAction::Remove(args)) = action;
    let client = args.client()?;
    let done = match action {
        EngineAction::Status(_) => agent::call(&client, &Engines::get()).await.map(print),
        EngineAction::Remove(_) => agent::call(&client, &Engines::remove()).await.map(|()| {
            print_line("The engines of this host have no networks of the cluster. `networkdb up` gives them back.");
        }),
    };
    match done {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(ClientError::Refused(problem)) => bail!("{problem}"),
        Err(error) => {
            print_error(&agent::describe(&client, &error.into()));
            Ok(ExitCode::from(EXIT_NO_ANSWER))
        }
    }
}

fn print(found: Engines) {
    if found.engines.is_empty() {
        print_line(
            "No container engine runs on this host. The agent looks for Docker at /run/docker.sock; rootless Docker is not supported.",
        );
    }
    for engine in found.engines {
        print_line(&describe(&engine));
    }
}

/// Describes an engine in one line.
pub(crate) fn describe(engine: &Engine) -> String {
    let Engine { name, version, .. } = engine;
    match engine.state {
        EngineState::Connected => format!(
            "{name} {version}: connected; networks: {}, endpoints: {}",
            engine.networks, engine.endpoints
        ),
        EngineState::Removed => {
            format!("{name} {version}: not connected; `networkdb up` connects it")
        }
    }
}
