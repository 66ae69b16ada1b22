//! `networkdb aside`: lists, restores and discards what this host has set aside after a long absence.

use std::process::ExitCode;

use anyhow::Result;
use base::quote::one_line;
use daemon::api::aside::AsideList;
use daemon::process::{print_error, print_line};
use diagnostic::{Client, ClientError, Method};

use super::args::OutputFormat;
use super::args::aside::{AsideAction, Selection};
use super::report::{Refused, exit_code, is_made, print_json, print_table};

/// Runs the command.
pub(crate) async fn run(action: &AsideAction) -> Result<ExitCode> {
    let client = match action {
        AsideAction::Ls(args) => args.server.client()?,
        AsideAction::Restore(args) | AsideAction::Discard(args) => args.server.client()?,
    };
    let done = match action {
        AsideAction::Ls(args) => list(&client, args.output).await,
        AsideAction::Restore(args) => end(&client, args, Method::POST, "restored").await,
        AsideAction::Discard(args) => end(&client, args, Method::DELETE, "discarded").await,
    };
    Ok(exit_code(&client, done))
}

async fn list(client: &Client, output: OutputFormat) -> Result<()> {
    let list = daemon::call(client, &AsideList::get()).await?;
    match output {
        OutputFormat::Json => print_json(&list)?,
        OutputFormat::Text => {
            let entries = list.entries.into_iter();
            let rows = entries.map(|it| [it.name, it.key.unwrap_or_default()]);
            print_table(["NAME", "KEY"], rows);
        }
    }
    Ok(())
}

/// Restores or discards the selection. A refusal of one name does not stop the others.
async fn end(client: &Client, args: &Selection, method: Method, done: &str) -> Result<()> {
    let mut names = Vec::from_iter(args.name.clone());
    if args.all {
        let entries = daemon::call(client, &AsideList::get()).await?.entries;
        names.extend(entries.into_iter().map(|it| it.name));
        names.dedup();
    }
    let key = args.entry.as_deref();
    let mut refused = 0;
    for name in &names {
        match daemon::call(client, &AsideList::end(method.clone(), name, key)).await {
            Ok(()) => {
                let key = key.map(|it| format!(" {it}")).unwrap_or_default();
                print_line(&one_line(&format!("{name}{key} {done}")));
            }
            Err(ClientError::Refused(problem)) if args.all && !is_made(&problem) => {
                refused += 1;
                print_error(&one_line(&format!("{name}: {problem}")));
            }
            Err(error) => return Err(error.into()),
        }
    }
    match refused {
        0 => Ok(()),
        _ => Err(Refused(format!("{refused} of {} are not {done}", names.len())).into()),
    }
}
