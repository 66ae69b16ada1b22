//! Output and exit codes that the commands for networks and services share.

use std::io;
use std::os::fd::AsFd as _;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use base::quote::one_line;
use clap::CommandFactory as _;
use clap::error::ErrorKind;
use daemon::process::{print_error, print_line};
use diagnostic::api::Problem;
use diagnostic::{Client, ClientError};
use serde::Serialize;
use tokio::io::Interest;
use tokio::net::unix::pipe::Sender;

use super::args::Args;

/// Exit code if the agent did not answer, or has made a change that its disk refuses.
pub(crate) const EXIT_NO_ANSWER: u8 = 3;

/// An error with which the command itself refuses a request, because the agent would accept the request without doing
/// what the user wants. Nothing has changed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Refused(pub(super) String);

/// Prints the error of a failed command, and returns the exit code.
pub(super) fn exit_code(client: &Client, done: Result<()>) -> ExitCode {
    let Err(error) = done else {
        return ExitCode::SUCCESS;
    };
    if let Some(Refused(reason)) = error.downcast_ref() {
        print_error(reason);
        return ExitCode::FAILURE;
    }
    if let Some(ClientError::Refused(problem)) = error.downcast_ref() {
        return refusal(problem);
    }
    no_answer(client, &error)
}

/// Works like [`exit_code`] for a failed request to the agent, and returns all other errors.
pub(super) fn exit_code_of_request(client: &Client, done: Result<()>) -> Result<ExitCode> {
    match done {
        Err(error) if !error.is::<ClientError>() => Err(error),
        done => Ok(exit_code(client, done)),
    }
}

/// Reports wrong usage in the way of the parser of flags, and exits.
pub(super) fn exit_with_usage(text: &str) -> ! {
    Args::command()
        .error(ErrorKind::ValueValidation, text)
        .exit()
}

/// Prints a problem of the agent, and returns the exit code for it.
fn refusal(problem: &Problem) -> ExitCode {
    print_error(&problem.to_string());
    match is_made(problem) {
        true => ExitCode::from(EXIT_NO_ANSWER),
        false => ExitCode::FAILURE,
    }
}

/// Returns true if the change is made despite the problem, because only the disk has refused it.
pub(super) fn is_made(problem: &Problem) -> bool {
    problem.code() == "not-stored"
}

/// Prints why the agent has not answered, and returns the exit code for that.
pub(crate) fn no_answer(client: &Client, error: &anyhow::Error) -> ExitCode {
    print_error(&daemon::describe(client, error));
    ExitCode::from(EXIT_NO_ANSWER)
}

/// Waits until the reader of the output pipe has exited. Otherwise `| head -1` would block until the second change.
pub(super) async fn reader_gone() {
    // A regular file cannot be polled, and has no reader to wait for. For a pipe, poll a duplicate of the descriptor;
    // the duplicate can stay in blocking mode, because nothing is written through it.
    let copy = io::stdout().as_fd().try_clone_to_owned();
    if let Ok(stdout) = copy.and_then(Sender::from_owned_fd_unchecked)
        && stdout.ready(Interest::ERROR).await.is_ok()
    {
        return;
    }
    std::future::pending().await
}

/// Prints rows in columns.
pub(super) fn print_table<const N: usize>(
    head: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) {
    print_columns(N, head, rows);
}

/// Prints the first `count` columns of a table.
pub(super) fn print_columns<const N: usize>(
    count: usize,
    head: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) {
    let rows = rows.map(|row| row.map(|cell| one_line(&cell)));
    let rows: Vec<[String; N]> = [head.map(str::to_owned)].into_iter().chain(rows).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let widths: [usize; N] = std::array::from_fn(|column| width(column).unwrap_or_default());
    for row in &rows {
        let cells = row.iter().zip(widths).take(count);
        let cells = cells.map(|(cell, width)| format!("{cell:width$}  "));
        print_line(cells.collect::<String>().trim_end());
    }
}

pub(super) fn print_json(value: &impl Serialize) -> Result<()> {
    let text = serde_json::to_string_pretty(value).context("cannot format the result")?;
    print_line(&text);
    Ok(())
}
