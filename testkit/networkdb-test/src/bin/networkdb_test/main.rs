//! `networkdb-test`: server and client of Docker's end-to-end test service for the network database.
//!
//! Compatible with Docker's program in commands, arguments and requests: this client works with Docker's servers, and
//! Docker's client with these servers. Log lines go to stderr in the format of logrus. Exit codes: 0 success, 1 failure.

mod answer;
mod args;
mod client;
mod converge;
mod log;
mod peers;
mod resolve;
mod server;
mod servers;
mod write;

use std::io::Write;
use std::process::ExitCode;

use anyhow::{Context, Result, anyhow};
use clap::error::ErrorKind;
use diagnostic::flags;
use diagnostic::logfmt::Logger;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};

use crate::args::{Args, Mode};

fn main() -> ExitCode {
    let log = Logger::new(false);
    let done = match flags::parse(std::env::args_os()) {
        Ok(args) => run(args, log.clone()),
        Err(error) => return print_usage_error(&error, &log),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            log.fatal(&*error);
            ExitCode::FAILURE
        }
    }
}

fn run(args: Args, log: Logger) -> Result<()> {
    match args.mode {
        Mode::Server(args) => {
            let runtime = Runtime::new().context("cannot start the runtime")?;
            block_on(runtime, server::run(args, log))
        }
        Mode::Client(args) => {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .context("cannot start the runtime")?;
            block_on(runtime, until_ended(client::run(&args, &log)))
        }
    }
}

/// Runs the client until it ends or receives SIGINT or SIGTERM. The first process of a container has no default handlers.
async fn until_ended(client: impl Future<Output = Result<()>>) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate()).context("cannot listen to signals")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot listen to signals")?;
    tokio::select! {
        done = client => done,
        _ = terminate.recv() => Err(anyhow!("ended by SIGTERM")),
        _ = interrupt.recv() => Err(anyhow!("ended by SIGINT")),
    }
}

fn block_on(runtime: Runtime, main: impl Future<Output = Result<()>>) -> Result<()> {
    let result = runtime.block_on(main);
    // A pending name lookup would delay the exit.
    runtime.shutdown_background();
    result
}

/// Prints an error in the arguments with the usage, or the requested help.
fn print_usage_error(error: &clap::Error, log: &Logger) -> ExitCode {
    let text = error.render().to_string();
    if !error.use_stderr() {
        return match std::io::stdout().write_all(text.as_bytes()) {
            Ok(()) => ExitCode::SUCCESS,
            Err(_) => ExitCode::FAILURE,
        };
    }
    let is_help = error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand;
    let (message, usage) = match text.split_once("\n\n") {
        Some(parts) if !is_help => parts,
        _ => ("a command is missing", text.as_str()),
    };
    let words: Vec<&str> = message.split_whitespace().collect();
    let message = words.join(" ");
    let message = message.strip_prefix("error: ").unwrap_or(&message);
    log.fatal(&*anyhow!("{message}"));
    // If stderr is closed, the exit code is enough.
    drop(std::io::stderr().write_all(usage.as_bytes()));
    ExitCode::FAILURE
}
