//! Soak test: hours of random faults on hosts that are written to continuously.
//!
//! A soak consists of rounds. In each round, a fault chosen by the seed lasts for some seconds while all hosts are
//! written to. Then the fault is cleared, the writers stop, and all hosts must converge with the acknowledged writes.
//! A failed round ends the soak and reports the state of the hosts.

mod plan;
mod report;

use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

pub use plan::Kind;

use crate::e2e::process::{Signal, networkdb_test_binary, now};
use crate::scenario::{Cluster, Tally};
use plan::{Disruption, Planner};

/// Time between two changes of a flapping partition.
const FLAP_PERIOD: Duration = Duration::from_millis(500);

/// Configuration of a soak.
#[derive(Clone, Debug)]
pub struct Soak {
    /// Duration.
    pub time: Duration,
    /// Number of hosts.
    pub hosts: usize,
    /// Seed of the faults.
    pub seed: u64,
    /// Kinds of faults to choose from.
    pub kinds: Vec<Kind>,
    /// Directory of the report.
    pub report: PathBuf,
}

/// Results of a round.
#[derive(Clone, Debug)]
struct Round {
    /// End of the round, relative to the start of the soak.
    at: Duration,
    disruption: Disruption,
    /// Writes on hosts whose server ran during the whole round.
    tally: Tally,
    /// Time until all hosts converged after the last write.
    lag: Duration,
    /// Most memory in bytes, and most open descriptors, of a server at the end.
    memory: u64,
    open: usize,
}

impl Round {
    /// Returns the cells of a table.
    fn cells(&self) -> [String; 5] {
        let Disruption {
            kind,
            line,
            stopped,
            time,
        } = &self.disruption;
        let fault = match line.is_empty() {
            true => format!("{stopped:?}"),
            false => line.clone(),
        };
        [
            format!("{:.1}", self.at.as_secs_f64() / 60.0),
            format!("{}: {fault}, {time:.1?}", kind.name()),
            format!("{:.1?}", self.lag),
            format!("{:.1} MB", self.memory as f64 / 1e6),
            self.open.to_string(),
        ]
    }
}

/// Runs a soak, prints a line after each round, and writes the report, also after a failed round.
pub fn run(soak: &Soak) -> Result<()> {
    let start = now();
    let name = format!("soak-{}", std::process::id());
    let mut cluster = Cluster::up(&name, soak.hosts, &networkdb_test_binary()?)?;
    let mut planner = Planner::new(soak.seed, soak.hosts, &soak.kinds);
    let mut rounds = Vec::new();
    let mut outcome = Ok(());
    while outcome.is_ok() && start.elapsed() < soak.time {
        let disruption = planner.next();
        let seed = soak.seed.wrapping_add(rounds.len() as u64);
        let round = round(&mut cluster, disruption, seed, start);
        outcome = round.and_then(|round| {
            let [minute, fault, lag, memory, open] = round.cells();
            say(&format!(
                "minute {minute}: {fault}; agreed after {lag}, {memory} and {open} descriptors at most"
            ))?;
            rounds.push(round);
            Ok(())
        });
    }
    let failure = outcome.as_ref().err().map(|error| format!("{error:#}"));
    let page = report::page(soak, &rounds, failure.as_deref());
    let path = soak.report.join("soak.md");
    fs::create_dir_all(&soak.report)
        .and_then(|()| fs::write(&path, page))
        .with_context(|| format!("write {}", path.display()))?;
    say(&format!("the report is in {}", path.display()))?;
    outcome
}

/// Runs one round of a soak that began at `start`.
fn round(
    cluster: &mut Cluster,
    disruption: Disruption,
    seed: u64,
    start: Instant,
) -> Result<Round> {
    let all = cluster.all();
    let written = cluster.write_during(&all, seed, |cluster| disrupt(cluster, &disruption));
    let (mut tallies, lag) = written.with_context(|| format!("{disruption:?}"))?;
    tallies.retain(|host, _| !disruption.stopped.contains(host));
    let tally = tallies.into_values().fold(Tally::default(), Tally::and);
    ensure!(
        tally.acknowledged > 0,
        "no write was acknowledged on a host whose server ran all the time"
    );
    let mut round = Round {
        at: start.elapsed(),
        disruption,
        tally,
        lag,
        memory: 0,
        open: 0,
    };
    for host in all {
        let server = cluster.server(host)?;
        let open = fs::read_dir(format!("/proc/{}/fd", server.id()))?.count();
        round.open = round.open.max(open);
        round.memory = round.memory.max(server.resident_bytes()?);
    }
    Ok(round)
}

/// Starts a fault, and ends it after its time.
fn disrupt(cluster: &mut Cluster, disruption: &Disruption) -> Result<()> {
    let Disruption {
        kind,
        stopped,
        line,
        time,
    } = disruption;
    if [Kind::Kill, Kind::Term].contains(kind) {
        let signal = match *kind == Kind::Kill {
            true => Signal::KILL,
            false => Signal::TERM,
        };
        stopped
            .iter()
            .try_for_each(|host| cluster.end(*host, signal))?;
        thread::sleep(*time);
        return stopped.iter().try_for_each(|host| cluster.restart(*host));
    }
    let period = match *kind == Kind::Flap {
        true => FLAP_PERIOD,
        false => *time,
    };
    let start = now();
    while start.elapsed() < *time {
        cluster.hosts.add_faults(line)?;
        thread::sleep(period);
        cluster.hosts.clear_faults()?;
        thread::sleep(FLAP_PERIOD);
    }
    Ok(())
}

fn say(line: &str) -> Result<()> {
    writeln!(std::io::stdout(), "{line}").context("write to stdout")
}
