//! `networkdb table`: reads, writes and watches the tables of the database.
//!
//! An empty answer is reliable only if this node has received the entries of the other nodes. The module `network`
//! checks this condition for every command.
//!
//! Tests: `processes table`.

mod export;
mod fold;
mod formats;
mod import;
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
use daemon::text::directory;
use diagnostic::api::Node;
use diagnostic::{Client, ClientError};
use networkdb::Key;

use super::args::tables::{KeyArgs, RangeArgs, TableAction, TableArgs};

/// Exit code for wrong usage.
const EXIT_USAGE: u8 = 2;
/// Exit code if the agent does not answer, cannot know the answer, or has made a change that its disk refuses or other hosts do not confirm.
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
    Range(RangeArgs),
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
        TableAction::Export(args) => &args.server,
        TableAction::Import(args) => &args.server,
    };
    let client = server.client()?;
    let done = match &args.action {
        TableAction::Ls(args) => read::list(&client, args).await,
        TableAction::Get(args) => read::get(&client, args).await,
        TableAction::Put(args) => write::put(&client, args).await,
        TableAction::Rm(args) => write::remove(&client, args).await,
        TableAction::Watch(args) => watch::run(&client, args).await,
        TableAction::Detach(args) => write::detach(&client, args).await,
        TableAction::Export(args) => export::run(&client, args).await,
        TableAction::Import(args) => import::run(&client, args).await,
    };
    Ok(match done {
        Ok(()) => ExitCode::SUCCESS,
        // The reader has closed the pipe because it has read enough, as with `| head`.
        Err(Failure::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => {
            ExitCode::SUCCESS
        }
        Err(failure) => {
            let failure = failure.explained(&client).await;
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
    /// Adds the release of the agent, or the names of hosts, where they explain the failure.
    async fn explained(self, client: &Client) -> Self {
        let Self::Agent(error) = &self else {
            return self;
        };
        match code(error) {
            "not-seen" => {
                directory::load(client).await;
                Self::Unknown(directory::named(&error.to_string()))
            }
            "bad-request" | "method-not-allowed" => match client.call(&Node::get()).await {
                Ok(Node { version, .. }) if version != env!("CARGO_PKG_VERSION") => {
                    Self::Refused(format!(
                        "nothing was written, because the agent runs release {version}, and does not understand this command; upgrade and restart it"
                    ))
                }
                Ok(_) | Err(_) => self,
            },
            _ => self,
        }
    }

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

    /// Replaces the selection by a range, if the user has given one.
    fn or_range(self, range: &RangeArgs) -> Self {
        match range.from.is_some() || range.to.is_some() {
            true => Self::Range(range.clone()),
            false => self,
        }
    }

    fn check(key: &str) -> Result<Key, Failure> {
        Key::new(key).map_err(|error| Failure::Usage(error.to_string()))
    }

    /// Lets the agent select the keys.
    fn select<T>(&self, call: diagnostic::Call<T>) -> diagnostic::Call<T> {
        match self {
            Self::One(key) => call.with_query("key", key.as_str()),
            Self::Prefix(start) if start.is_empty() => call,
            Self::Prefix(start) => call.with_query("prefix", start),
            Self::Range(RangeArgs { from, to }) => call
                .with_optional("from", from.as_ref().map(Key::as_str))
                .with_optional("to", to.as_ref().map(Key::as_str)),
        }
    }
}
