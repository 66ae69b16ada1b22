//! Runs simulated clusters with the random faults of one or more seeds.
//!
//! The same seeds and arguments give the same standard output, byte for byte. Measured times go to standard error.
#![expect(clippy::print_stdout, reason = "a command-line program")]

use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, ValueEnum as _};
use simulate::check::World;
use simulate::churn::{Churn, Outcome};
use simulate::seeds::{self, Seeds, Simulator};
use simulate::sim::swarm::{Fault, Size, Swarm};

/// Virtual time of `--churn` without `--minutes`.
const CHURN_TIME: Duration = Duration::from_secs(600);

/// Simulates clusters with random faults and checks the invariants of the database.
#[derive(Debug, Parser)]
struct Args {
    #[command(flatten)]
    seeds: Seeds,
    /// Number of nodes, or a range from which each seed takes one.
    #[arg(long, default_value = "5-60", value_parser = parse_range)]
    nodes: RangeInclusive<u64>,
    /// Number of networks.
    #[arg(long, default_value_t = 2)]
    networks: usize,
    /// Keys in each network.
    #[arg(long, default_value_t = 4)]
    keys: usize,
    /// Operations, including faults.
    #[arg(long, default_value_t = 200)]
    steps: usize,
    /// Spreads the operations over this many virtual hours, with the default retention of dead records.
    #[arg(long)]
    hours: Option<u64>,
    /// Faults to leave out, such as `replay,skew`.
    #[arg(long, value_delimiter = ',')]
    without: Vec<Fault>,
    /// Runs no faults, but creates this many entries per second on one of three nodes and deletes them again.
    ///
    /// It runs one seed, and `--minutes` is its virtual time, by default 10.
    #[arg(long, value_name = "RATE")]
    churn: Option<usize>,
    /// Memory limit of `--churn` in MiB.
    #[arg(long, default_value_t = 1_024, requires = "churn")]
    memory_max: usize,
}

impl Simulator for Args {
    const NAME: &str = "simulate";
    const PINNED_PATH: &str = "testkit/simulate/pinned.txt";
    const PINNED: &str = include_str!("../../pinned.txt");

    fn seeds(&self) -> Seeds {
        match self.churn {
            Some(_) => Seeds {
                seeds: 1,
                minutes: None,
                ..self.seeds
            },
            None => self.seeds,
        }
    }

    fn arguments(&self) -> Vec<String> {
        if let Some(rate) = self.churn {
            let minutes = self.seeds.minutes.unwrap_or(CHURN_TIME).as_secs_f64() / 60.0;
            let memory = self.memory_max;
            return vec![format!(
                "--churn {rate} --minutes {minutes} --memory-max {memory}"
            )];
        }
        let mut arguments = vec![
            format!("--nodes {}-{}", self.nodes.start(), self.nodes.end()),
            format!("--networks {}", self.networks),
            format!("--keys {}", self.keys),
            format!("--steps {}", self.steps),
        ];
        arguments.extend(self.hours.map(|hours| format!("--hours {hours}")));
        arguments.extend(self.without.iter().map(|it| format!("--without {it}")));
        arguments
    }

    fn run(&self, seed: u64) -> Result<String, String> {
        match self.churn {
            Some(per_second) => run_churn(self, seed, per_second),
            None => run(self, seed),
        }
    }
}

fn parse_range(text: &str) -> Result<RangeInclusive<u64>, String> {
    let (low, high) = text.split_once('-').unwrap_or((text, text));
    let number = |text: &str| text.parse::<u64>().map_err(|error| error.to_string());
    let (low, high) = (number(low)?, number(high)?);
    if low == 0 || low > high {
        return Err("expected a number above zero or a range such as 5-60".to_owned());
    }
    Ok(low..=high)
}

/// Runs one seed and describes the result.
fn run(args: &Args, seed: u64) -> Result<String, String> {
    let (low, high) = (*args.nodes.start(), *args.nodes.end());
    let nodes = low + seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) % (high - low + 1);
    let size = Size {
        nodes: usize::try_from(nodes).expect("a number of nodes fits"),
        networks: args.networks.max(1),
        keys: args.keys.max(1),
        steps: args.steps,
    };
    let all = Fault::value_variants().iter().copied();
    let allowed: Vec<Fault> = all.filter(|fault| !args.without.contains(fault)).collect();
    let mut swarm = Swarm::new(seed, size, &allowed);
    if let Some(hours) = args.hours {
        swarm = swarm.spread_over(Duration::from_secs(3_600 * hours));
    }
    let setup = swarm.setup();
    let kind = if setup.keyring.is_some() {
        "sealed"
    } else {
        "plain"
    };
    let faults: Vec<String> = swarm.faults.iter().map(ToString::to_string).collect();
    let faults = format!("{kind}, faults {}", faults.join(","));
    let mut world = World::new(setup, size.nodes, size.networks)
        .map_err(|failure| describe_failure(seed, &failure.to_string(), &[]))?;
    let why = match catch_unwind(AssertUnwindSafe(|| swarm.run(&mut world))) {
        Ok(Ok(())) => {
            let summary = summary(size, &world);
            return Ok(format!("seed {seed}: ok, {summary}, {faults}"));
        }
        Ok(Err(failure)) => failure.to_string(),
        Err(_) => "invariant 8: a node panicked, see standard error".to_owned(),
    };
    let why = format!("{why}; {faults}");
    Err(describe_failure(seed, &why, &world.history))
}

fn summary(size: Size, world: &World) -> String {
    let up = world.sim.up().into_iter();
    let engines = up.map(|node| world.sim.engine(node));
    let tables = engines.flat_map(|engine| {
        let networks = engine.store().networks().into_iter();
        networks.filter_map(|network| engine.store().network(&network))
    });
    format!(
        "{} nodes, {} networks, {} operations, {} steps in {:.3} virtual seconds, {} entries",
        size.nodes,
        size.networks,
        world.steps(),
        world.sim.steps(),
        world.sim.elapsed().as_secs_f64(),
        tables.map(|tables| tables.len()).sum::<usize>(),
    )
}

fn describe_failure(seed: u64, why: &str, history: &[String]) -> String {
    let history: String = history.iter().map(|line| format!("\n  {line}")).collect();
    format!("seed {seed}: FAILED, {why}\noperations:{history}")
}

/// Runs a steady load and prints the outcome of every minute. Fails if a write was refused.
fn run_churn(args: &Args, seed: u64, per_second: usize) -> Result<String, String> {
    let churn = Churn {
        nodes: 3,
        per_second,
        time: args.seeds.minutes.unwrap_or(CHURN_TIME),
        memory_max: args.memory_max << 20,
    };
    let outcome = churn.run(seed, |at, outcome| {
        let (minutes, mebibytes) = (at.as_secs() / 60, outcome.memory >> 20);
        let Outcome {
            records,
            refused,
            synced,
            ..
        } = outcome;
        println!(
            "{minutes} min: up to {mebibytes} MiB and {records} records on a node, {refused} creates refused, \
             {synced} records synced"
        );
    });
    match outcome.refused {
        0 => Ok(format!("seed {seed}: ok")),
        refused => Err(format!("seed {seed}: FAILED, {refused} creates refused")),
    }
}

fn main() -> ExitCode {
    seeds::main::<Args>()
}
