//! Simulates hosts with containers, for one or more seeds. The same seeds and arguments give the same standard output.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;

use clap::{Parser, ValueEnum};
use simulate::seeds::{self, Seeds, Simulator};
use simulate_containers::{Failure, Fault, run, run_engines, run_programs, run_reuse, run_years};

/// Simulates hosts with networks, services and containers, and checks that no definition is lost, no address is given out
/// twice, and the containers of an engine work.
#[derive(Debug, Parser)]
struct Args {
    #[command(flatten)]
    seeds: Seeds,
    /// Operations, including faults.
    #[arg(long, default_value_t = 40)]
    steps: usize,
    /// Number of hosts. By default every fourth seed has 11 to 16, and the others have a few.
    #[arg(long, value_parser = clap::value_parser!(u8).range(3..=100))]
    hosts: Option<u8>,
    /// Faults to leave out, such as `partition,olddisk`.
    #[arg(long, value_delimiter = ',')]
    without: Vec<Fault>,
    /// With `--only years`, lets a copy keep running alongside its original. Hosts behind routers do not always notice that.
    #[arg(long)]
    twins: bool,
    /// Runs only one of the simulations of each seed.
    #[arg(long)]
    only: Option<Part>,
}

/// A simulation.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum Part {
    /// Definitions and addresses of a cluster. `--without` applies to this one.
    Cluster,
    /// The reconciler with engines in memory.
    Engines,
    /// Discovery, exposed networks and multicast, with stopped agents, dead hosts and partitions. It runs only with `--only`.
    Programs,
    /// Clients that remember the addresses of containers. It runs only with `--only`.
    Reuse,
    /// Hosts that come and go for weeks, with their keys. It runs only with `--only`.
    Years,
}

impl Simulator for Args {
    const NAME: &str = "simulate-containers";
    const PINNED_PATH: &str = "testkit/simulate-containers/pinned.txt";
    const PINNED: &str = include_str!("../pinned.txt");

    fn seeds(&self) -> Seeds {
        self.seeds
    }

    fn arguments(&self) -> Vec<String> {
        let only = self.only.and_then(|it| it.to_possible_value());
        let mut arguments = vec![format!("--steps {}", self.steps)];
        arguments.extend(self.hosts.map(|it| format!("--hosts {it}")));
        arguments.extend(only.map(|it| format!("--only {}", it.get_name())));
        arguments.extend(self.without.iter().map(|it| format!("--without {it}")));
        arguments.extend(self.twins.then(|| "--twins".to_owned()));
        arguments
    }

    fn run(&self, seed: u64) -> Result<String, String> {
        report(self, seed)
    }
}

/// Runs one seed and describes the result.
fn report(args: &Args, seed: u64) -> Result<String, String> {
    let all = Fault::value_variants().iter().copied();
    let allowed: Vec<Fault> = all.filter(|fault| !args.without.contains(fault)).collect();
    // Above ten hosts, agents follow other rules.
    let many = seed.is_multiple_of(4).then_some(11 + seed / 4 % 6);
    let hosts = args
        .hosts
        .or(many.and_then(|it| it.try_into().ok()))
        .map(usize::from);
    let parts = Part::value_variants().iter();
    let parts = parts.filter(|part| {
        args.only
            .map_or(matches!(part, Part::Cluster | Part::Engines), |only| {
                only == **part
            })
    });
    let summaries = parts.map(|part| match part {
        Part::Cluster => run(seed, hosts, args.steps, &allowed, &[]),
        Part::Years => run_years(seed, hosts, args.steps, args.twins),
        Part::Engines => run_engines(seed, hosts, args.steps),
        Part::Programs => run_programs(seed, hosts, args.steps),
        Part::Reuse => run_reuse(seed, hosts, args.steps),
    });
    let done = catch_unwind(AssertUnwindSafe(|| {
        summaries.collect::<Result<Vec<_>, _>>()
    }));
    let Failure { why, history } = match done {
        Ok(Ok(summaries)) => return Ok(format!("seed {seed}: ok, {}", summaries.join("; "))),
        Ok(Err(failure)) => failure,
        Err(_) => Failure {
            why: "a panic, see standard error".to_owned(),
            history: Vec::new(),
        },
    };
    let history: String = history.iter().map(|line| format!("\n  {line}")).collect();
    Err(format!("seed {seed}: FAILED, {why}\noperations:{history}"))
}

fn main() -> ExitCode {
    seeds::main::<Args>()
}
