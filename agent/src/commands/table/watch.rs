//! `networkdb table watch`: prints changes, across restarts of the agent.

use std::io::{self, BufWriter, Stdout, Write as _};
use std::time::Duration;

use daemon::process::print_error;
use diagnostic::{Client, Method};
use serde::Serialize;
use tokio::time::sleep;

use super::fold::{Change, Fold, Step};
use super::network::Network;
use super::show::{self, JsonValue};
use super::{EXIT_UNKNOWN, Failure, Keys};
use crate::commands::args::OutputFormat;
use crate::commands::args::tables::WatchArgs;
use crate::commands::report::reader_gone;

/// Pause before the next attempt to open the stream.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// The state of a watch, which continues when one stream ends and the next is opened.
#[derive(Debug)]
struct Watcher<'a> {
    args: &'a WatchArgs,
    network: Network<'a>,
    keys: Keys,
    fold: Fold,
    out: BufWriter<Stdout>,
    state: State,
}

#[derive(Debug, Eq, PartialEq)]
enum State {
    /// No snapshot has completed yet. A failure in this state stops the command.
    Starting,
    Current,
    /// Changes do not arrive, for this reason.
    Interrupted(String),
}

/// A line of the output in JSON.
#[derive(Debug, Serialize)]
#[serde(tag = "event", rename_all = "lowercase")]
enum Line<'a> {
    Put {
        table: &'a str,
        key: &'a str,
        #[serde(flatten)]
        value: JsonValue<'a>,
        owner: Option<&'a str>,
        version: Option<&'a str>,
        lasting: Option<bool>,
        #[serde(skip_serializing_if = "Option::is_none")]
        ttl: Option<&'a serde_json::Number>,
    },
    Delete {
        table: &'a str,
        key: &'a str,
        owner: Option<&'a str>,
        version: Option<&'a str>,
        reason: Option<&'a str>,
    },
    Synced,
    Interrupted {
        reason: &'a str,
    },
}

/// Prints changes until the output is closed, or the agent refuses the watch.
pub(super) async fn run(client: &Client, args: &WatchArgs) -> Result<(), Failure> {
    let mut watcher = Watcher {
        args,
        keys: Keys::of(&args.keys)?,
        network: Network::find(client, &args.network).await?,
        fold: Fold::new(args.existing),
        out: BufWriter::new(io::stdout()),
        state: State::Starting,
    };
    tokio::select! {
        failure = watcher.run() => failure,
        () = reader_gone() => Ok(()),
    }
}

impl Watcher<'_> {
    async fn run(&mut self) -> Result<(), Failure> {
        loop {
            let Err(failure) = self.follow().await else {
                continue;
            };
            if self.state == State::Starting || failure.exit_code() != EXIT_UNKNOWN {
                return Err(failure);
            }
            let reason = failure.describe(self.network.client);
            if !matches!(&self.state, State::Interrupted(known) if *known == reason) {
                print_error(&format!(
                    "the watch is interrupted, and will resume when it can: {reason}"
                ));
                self.print_json(&Line::Interrupted { reason: &reason })?;
                self.out.flush()?;
                self.state = State::Interrupted(reason);
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Prints the changes of one stream. Returns `Ok` if a new stream must be opened at once.
    async fn follow(&mut self) -> Result<(), Failure> {
        let replica = self.network.open(self.args.keys.attach).await?;
        replica.check_list(false)?;
        let call = match &self.args.table {
            Some(table) => self
                .network
                .call(Method::GET, &["tables", table.as_str(), "watch"]),
            None => self.network.call(Method::GET, &["watch"]),
        };
        let mut events = self.network.client.watch(&self.keys.select(call)).await?;
        self.fold.apply(Step::Resync);
        while let Some(events) = events.next().await? {
            let steps = events.iter().filter_map(|it| Step::parse(it).transpose());
            let steps = steps.collect::<Result<Vec<_>, _>>()?;
            // A node that gets detached from the network reports all entries as deleted, and then stays silent. So
            // check the node's state before printing such deletions.
            let removes = |step: &Step| step.change().is_none_or(Change::may_be_detach);
            let is_suspect = events.is_empty() || steps.iter().any(removes);
            if is_suspect && self.network.replica().await?.is_none() {
                return Ok(());
            }
            for step in steps {
                self.print(step)?;
            }
            self.out.flush()?;
        }
        Err(Failure::Unknown("the agent has stopped".to_owned()))
    }

    fn print(&mut self, step: Step) -> io::Result<()> {
        let is_synced = matches!(step, Step::Synced);
        for change in self.fold.apply(step) {
            self.print_change(&change)?;
        }
        if is_synced {
            if let State::Interrupted(_) = self.state {
                print_error("the watch continues");
            }
            self.state = State::Current;
            self.print_json(&Line::Synced)?;
        }
        Ok(())
    }

    fn print_change(&mut self, change: &Change) -> io::Result<()> {
        let table = change.table.as_str();
        let key = change.key.as_str();
        let (owner, version) = (change.owner.as_deref(), change.version.as_deref());
        let name = || format!("{}\t{}", show::text(table), show::text(key));
        match (self.args.common.output, change.value()) {
            (OutputFormat::Text, Some(value)) => {
                writeln!(self.out, "PUT\t{}\t{}", name(), show::value(table, value))
            }
            (OutputFormat::Text, None) => writeln!(self.out, "DELETE\t{}", name()),
            (OutputFormat::Json, Some(value)) => {
                let value = JsonValue::new(table, value);
                self.print_json(&Line::Put {
                    table,
                    key,
                    value,
                    owner,
                    version,
                    lasting: change.is_lasting,
                    ttl: change.ttl.as_ref(),
                })
            }
            (OutputFormat::Json, None) => self.print_json(&Line::Delete {
                table,
                key,
                owner,
                version,
                reason: change.reason.as_deref(),
            }),
        }
    }

    /// Prints a line if the output is JSON.
    fn print_json(&mut self, line: &Line<'_>) -> io::Result<()> {
        match self.args.common.output {
            OutputFormat::Json => show::write_json(&mut self.out, line),
            OutputFormat::Text => Ok(()),
        }
    }
}
