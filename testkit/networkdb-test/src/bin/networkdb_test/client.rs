//! The client: finds the servers of a service and runs the commands.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use diagnostic::logfmt::Logger;
use tokio::time::{sleep, timeout};

use crate::answer::is_ok;
use crate::args::{
    ClientArgs, Command, Keys, Leavers, OnNetwork, Options, Service, Timed, WriteCommand, Writers,
};
use crate::converge::Goal;
use crate::peers;
use crate::resolve::resolve;
use crate::servers::{Server, each, encode, now, with_progress};
use crate::write::{TableRef, Work, Written, watch, write};

/// Time that `debug` sleeps.
const DEBUG_TIME: Duration = Duration::from_secs(3_600);

/// Time in which the name of a service may be unknown while `ready` waits.
const RESOLVE_WAIT: Duration = Duration::from_secs(10);
/// First and longest pause between two attempts of `ready`.
const READY_PAUSES: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(500)];

/// Pause between leaving a network and joining it again.
const REJOIN_PAUSE: Duration = Duration::from_millis(100);

/// A run of writers and its expected result.
struct Run<'a> {
    args: &'a Writers,
    work: Work,
    watchers: Watchers,
    /// Servers that leave the network after the writes.
    departure: Option<Departure>,
    /// Number of writers, from the first, whose keys must disappear; `None` for all.
    without: Option<usize>,
}

/// Use of watches on the servers.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Watchers {
    None,
    /// Start watches as Docker's client does, but do not check them.
    Start,
    /// Start watches and check that they have the same entries as the tables.
    Check,
}

/// The first few servers leave a network.
#[derive(Clone, Copy)]
struct Departure {
    leavers: usize,
    return_after: Option<Duration>,
}

/// Runs a command.
pub(crate) async fn run(args: &ClientArgs, log: &Logger) -> Result<()> {
    let given: Vec<_> = std::env::args_os().skip(2).collect();
    log.info(&format!("[CLIENT] Starting with arguments {given:?}"));
    let client = Client {
        options: &args.options,
        log,
    };
    match &args.command {
        Command::Ready(service) => client.ready(service).await,
        Command::Join(service) => peers::join(&client.servers(service).await?).await,
        Command::Leave(service) => peers::leave(&client.servers(service).await?, log).await,
        Command::ClusterPeers(args) => {
            let servers = client.servers(&args.service).await?;
            peers::check(&servers, "/clusterpeers", args.check, log).await
        }
        Command::JoinNetwork(OnNetwork { service, network }) => {
            peers::join_network(&client.servers(service).await?, network).await
        }
        Command::LeaveNetwork(OnNetwork { service, network }) => {
            peers::leave_network(&client.servers(service).await?, network).await
        }
        Command::NetworkPeers(args) => {
            let servers = client.servers(&args.at.service).await?;
            let target = format!("/networkpeers?nid={}", encode(&args.at.network));
            peers::check(&servers, &target, args.check, log).await
        }
        Command::NetworkStatsQueue(args) => {
            let servers = client.servers(&args.at.service).await?;
            let limit = (args.side, args.limit);
            peers::check_queues(&servers, &args.at.network, limit, log).await
        }
        Command::Write(command) => client.write(&plan(command)).await,
        Command::Debug(_) => {
            sleep(DEBUG_TIME).await;
            Ok(())
        }
        Command::Fail(_) => bail!("Test error condition with message: error error error"),
    }
}

/// Context of all commands.
struct Client<'a> {
    options: &'a Options,
    log: &'a Logger,
}

impl Client<'_> {
    /// Returns the servers of a service.
    async fn servers(&self, service: &Service) -> Result<Vec<Server>> {
        let ips = resolve(&service.service, self.options.hosts.as_deref()).await?;
        let words: Vec<String> = ips.iter().map(ToString::to_string).collect();
        self.log.info(&format!("got the ips [{}]", words.join(" ")));
        let server = |ip| Server::new(ip, service.port, self.options.timeout);
        Ok(ips.into_iter().map(server).collect())
    }

    /// Waits until the name resolves and all servers are ready.
    async fn ready(&self, service: &Service) -> Result<()> {
        let limit = self.options.timeout;
        let start = now();
        let mut pauses = pauses();
        let servers = loop {
            match self.servers(service).await {
                Err(error) if start.elapsed() >= RESOLVE_WAIT.min(limit) => return Err(error),
                Err(error) => self.log.warn(&format!("{error:#}")),
                Ok(servers) => break servers,
            }
            sleep(pauses.next().unwrap_or_default()).await;
        };
        let waiting: Waiting = Arc::default();
        let all = each(&servers, |server| ready(server, Arc::clone(&waiting)));
        let progress = || format!("Waiting until ready: {}", describe(&waiting));
        let left = limit.saturating_sub(start.elapsed());
        match with_progress(self.log, timeout(left, all), progress).await {
            Ok(all) => all.map(drop),
            Err(_) => bail!("not ready within {limit:?}: {}", describe(&waiting)),
        }
    }

    /// Writes, and waits until all servers show the expected entries.
    async fn write(&self, run: &Run<'_>) -> Result<()> {
        let Writers { at, table, writers } = run.args;
        let servers = self.servers(&at.service).await?;
        let count = servers.len();
        let writers = usize::try_from(*writers)?;
        ensure!(
            writers <= count,
            "{writers} writers, but the service has only {count} servers"
        );
        let leavers = run.departure.map_or(0, |departure| departure.leavers);
        ensure!(
            leavers <= count,
            "{leavers} servers are to leave, but the service has only {count}"
        );
        let target = TableRef {
            network: at.network.clone(),
            table: table.clone(),
        };
        if run.watchers != Watchers::None {
            watch(&servers, &target).await?;
        }
        let mut written = write(&servers[..writers], &target, run.work, self.log).await?;
        if let Some(departure) = run.departure {
            self.depart(&servers[..leavers], &target, departure, &mut written)
                .await?;
        }
        let goal = Goal {
            servers: &servers,
            target: &target,
            keys: run
                .without
                .map_or_else(Default::default, |without| written.keys(without)),
            with_watchers: run.watchers == Watchers::Check,
            since: written.end,
        };
        goal.reach(self.options, self.log).await?;
        Ok(())
    }

    /// Makes servers leave the network and join it again, if `departure` says so.
    async fn depart(
        &self,
        servers: &[Server],
        target: &TableRef,
        departure: Departure,
        written: &mut Written,
    ) -> Result<()> {
        for (index, Server { ip, .. }) in servers.iter().enumerate() {
            self.log
                .info(&format!("worker leaveNetwork: {index} on IP:{ip}"));
        }
        peers::leave_network(servers, &target.network).await?;
        written.end = now();
        if let Some(pause) = departure.return_after {
            sleep(pause).await;
            for (index, Server { ip, .. }) in servers.iter().enumerate() {
                self.log
                    .info(&format!("worker joinNetwork: {index} on IP:{ip}"));
            }
            peers::join_network(servers, &target.network).await?;
            written.end = now();
        }
        Ok(())
    }
}

/// Returns the run of a command.
fn plan(command: &WriteCommand) -> Run<'_> {
    let count = |number: u32| usize::try_from(number).unwrap_or(usize::MAX);
    let seconds = |args: &Timed| Duration::from_secs(args.seconds);
    let leave = |leavers: u32, return_after| {
        let leavers = count(leavers);
        Some(Departure {
            leavers,
            return_after,
        })
    };
    let run = |args, work| Run {
        args,
        work,
        watchers: Watchers::None,
        departure: None,
        without: None,
    };
    match command {
        WriteCommand::WriteKeys(Keys { writers, keys }) => Run {
            watchers: Watchers::Start,
            without: Some(0),
            ..run(writers, Work::Write(*keys))
        },
        WriteCommand::DeleteKeys(Keys { writers, keys }) => Run {
            watchers: Watchers::Start,
            ..run(writers, Work::Delete(*keys))
        },
        WriteCommand::WriteUniqueKeys(args) => Run {
            watchers: Watchers::Check,
            without: Some(0),
            ..run(&args.writers, Work::WriteFor(seconds(args)))
        },
        WriteCommand::WriteDeleteUniqueKeys(args) => Run {
            watchers: Watchers::Check,
            ..run(&args.writers, Work::WriteDeleteFor(seconds(args)))
        },
        WriteCommand::WriteDeleteLeaveJoin(args) => {
            run(&args.writers, Work::WriteDeleteLeaveJoinFor(seconds(args)))
        }
        WriteCommand::WriteDeleteWaitLeaveJoin(args) => Run {
            departure: leave(args.writers.writers, Some(REJOIN_PAUSE)),
            ..run(&args.writers, Work::WriteDeleteFor(seconds(args)))
        },
        WriteCommand::WriteWaitLeave(args) => Run {
            departure: leave(args.writers.writers, None),
            ..run(&args.writers, Work::WriteFor(seconds(args)))
        },
        WriteCommand::WriteWaitLeaveJoin(Leavers { timed, leavers }) => Run {
            departure: leave(*leavers, Some(REJOIN_PAUSE)),
            without: Some(count(*leavers)),
            ..run(&timed.writers, Work::WriteFor(seconds(timed)))
        },
    }
}

/// Servers that are not ready, and their last answers.
type Waiting = Arc<Mutex<BTreeMap<IpAddr, String>>>;

/// Polls a server until it is ready.
async fn ready(server: Server, waiting: Waiting) -> Result<()> {
    for pause in pauses() {
        let answer = match server.get("/ready").await {
            Ok(text) if is_ok(&text) => break,
            Ok(text) => server.unexpected("/ready", &text),
            Err(error) => format!("{error:#}"),
        };
        lock(&waiting).insert(server.ip, answer);
        sleep(pause).await;
    }
    lock(&waiting).remove(&server.ip);
    Ok(())
}

/// Returns an infinite series of growing pauses.
fn pauses() -> impl Iterator<Item = Duration> {
    let [first, longest] = READY_PAUSES;
    std::iter::successors(Some(first), move |last| Some(longest.min(*last * 2)))
}

fn describe(waiting: &Waiting) -> String {
    let answers: Vec<String> = lock(waiting).values().cloned().collect();
    answers.join(", ")
}

fn lock(waiting: &Waiting) -> MutexGuard<'_, BTreeMap<IpAddr, String>> {
    waiting.lock().expect("no holder panics")
}
