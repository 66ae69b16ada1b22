//! `networkdb table`: reads, writes and watches the tables of the database.
//!
//! An empty answer is reliable only if this node has received the entries of the other nodes. The module `network`
//! checks this condition for every command.
//!
//! Tests: `processes table`.

mod fold;
mod network;
mod read;
mod show;
mod watch;
mod write;

use std::io;
use std::process::ExitCode;

use anyhow::Result;
use base::quote::one_line;
use daemon::process::print_error;
use diagnostic::{Client, ClientError};
use networkdb::Key;

use super::args::tables::{KeyArgs, TableAction, TableArgs};

/// Exit code for wrong usage.
const EXIT_USAGE: u8 = 2;
/// Exit code if the agent does not answer, cannot know the answer, or has made a change that its disk refuses.
const EXIT_UNKNOWN: u8 = 3;

/// The reason why a command has failed.
#[derive(Debug, derive_more::From)]
enum Failure {
    /// The entry does not exist, or the change is not allowed.
    Refused(String),
    /// The arguments make no sense. Nothing has changed.
    Usage(String),
    /// The node cannot know the answer.
    Unknown(String),
    /// A request has failed.
    #[from]
    Agent(ClientError),
    /// Standard output cannot be written.
    #[from]
    Output(io::Error),
}

/// The entries of a table that a command selects.
#[derive(Clone, Debug)]
enum Keys {
    One(Key),
    /// All keys that begin with the text.
    Prefix(String),
}

/// Runs the command.
pub(crate) async fn run(args: &TableArgs) -> Result<ExitCode> {
    let server = match &args.action {
        TableAction::Ls(args) => &args.common.server,
        TableAction::Get(args) => &args.common.server,
        TableAction::Put(args) => &args.common.server,
        TableAction::Rm(args) => &args.common.server,
        TableAction::Watch(args) => &args.common.server,
        TableAction::Detach(args) => &args.server,
    };
    let client = server.client()?;
    let done = match &args.action {
        TableAction::Ls(args) => read::list(&client, args).await,
        TableAction::Get(args) => read::get(&client, args).await,
        TableAction::Put(args) => write::put(&client, args).await,
        TableAction::Rm(args) => write::remove(&client, args).await,
        TableAction::Watch(args) => watch::run(&client, args).await,
        TableAction::Detach(args) => write::detach(&client, args).await,
    };
    Ok(match done {
        Ok(()) => ExitCode::SUCCESS,
        // The reader has closed the pipe because it has read enough, as with `| head`.
        Err(Failure::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => {
            ExitCode::SUCCESS
        }
        Err(failure) => {
            let code = failure.exit_code();
            print_error(&failure.describe(&client));
            ExitCode::from(code)
        }
    })
}

/// Returns the code of the agent's refusal, such as `not-attached`.
fn code(error: &ClientError) -> &str {
    let ClientError::Refused(problem) = error else {
        return "";
    };
    problem.code()
}

impl Failure {
    fn exit_code(&self) -> u8 {
        match self {
            Self::Refused(_) | Self::Output(_) => 1,
            Self::Usage(_) => EXIT_USAGE,
            Self::Agent(ClientError::Refused(problem))
                if problem.status() != 503
                    && !["not-attached", "not-stored"].contains(&problem.code()) =>
            {
                1
            }
            Self::Unknown(_) | Self::Agent(_) => EXIT_UNKNOWN,
        }
    }

    fn describe(self, client: &Client) -> String {
        match self {
            Self::Refused(text) | Self::Usage(text) | Self::Unknown(text) => one_line(&text),
            // An access refusal has advice on further lines, so keep its line breaks. Other refusals can quote names,
            // so they are escaped to one line.
            Self::Agent(ClientError::Refused(problem)) if problem.code().is_empty() => {
                problem.to_string()
            }
            Self::Agent(ClientError::Refused(problem)) => one_line(&problem.to_string()),
            Self::Agent(error) => daemon::describe(client, &error.into()),
            Self::Output(error) => format!("cannot write to stdout: {error}"),
        }
    }
}

impl Keys {
    fn of(args: &KeyArgs) -> Result<Self, Failure> {
        match &args.entry {
            Some(key) if !args.prefix => Ok(Self::One(Self::check(key)?)),
            start => Self::prefix(start.as_deref()),
        }
    }

    fn prefix(start: Option<&str>) -> Result<Self, Failure> {
        let start = start.unwrap_or_default();
        if !start.is_empty() {
            Self::check(start)?;
        }
        Ok(Self::Prefix(start.to_owned()))
    }

    fn check(key: &str) -> Result<Key, Failure> {
        Key::new(key).map_err(|error| Failure::Usage(error.to_string()))
    }

    fn contains(&self, key: &str) -> bool {
        match self {
            Self::One(only) => only.as_str() == key,
            Self::Prefix(start) => key.starts_with(start),
        }
    }
}
