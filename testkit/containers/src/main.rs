//! Simulates hosts with containers, for one or more seeds. The same arguments give the same standard output.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;

use clap::{Parser, ValueEnum as _};
use simulate::seeds::{Seeds, run_and_print};
use simulate_containers::{Failure, Fault, run};

/// Simulates hosts with networks, services and containers, and checks that no definition is lost and no address given out
/// twice.
#[derive(Debug, Parser)]
struct Args {
    #[command(flatten)]
    seeds: Seeds,
    /// Operations, including faults.
    #[arg(long, default_value_t = 40)]
    steps: usize,
    /// Faults to leave out, such as `partition,olddisk`.
    #[arg(long, value_delimiter = ',')]
    without: Vec<Fault>,
}

/// Runs one seed and describes the result.
fn report(args: &Args, seed: u64) -> Result<String, String> {
    let all = Fault::value_variants().iter().copied();
    let allowed: Vec<Fault> = all.filter(|fault| !args.without.contains(fault)).collect();
    let done = catch_unwind(AssertUnwindSafe(|| run(seed, args.steps, &allowed, &[])));
    let Failure { why, history } = match done {
        Ok(Ok(summary)) => return Ok(format!("seed {seed}: ok, {summary}")),
        Ok(Err(failure)) => failure,
        Err(_) => Failure {
            why: "a panic, see standard error".to_owned(),
            history: Vec::new(),
        },
    };
    let history: String = history.iter().map(|line| format!("  {line}\n")).collect();
    let without: Vec<String> = args.without.iter().map(ToString::to_string).collect();
    let without = match without.is_empty() {
        true => String::new(),
        false => format!(" --without {}", without.join(",")),
    };
    let steps = args.steps;
    Err(format!(
        "seed {seed}: FAILED, {why}\noperations:\n{history}reproduce: simulate-containers --seed {seed} --steps {steps}{without}"
    ))
}

fn main() -> ExitCode {
    let args = Args::parse();
    run_and_print(&args.seeds, |seed| report(&args, seed))
}
