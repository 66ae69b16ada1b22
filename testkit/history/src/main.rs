//! Runs clusters in memory with the random faults of one or more seeds, and checks their histories.

use std::process::ExitCode;

use clap::Parser;
use simulate::seeds::{self, Seeds, Simulator};

/// Simulates clusters with random faults, and checks the answers to their clients against the guarantees of the manual.
#[derive(Debug, Parser)]
struct Args {
    #[command(flatten)]
    seeds: Seeds,
    /// Operations, including faults.
    #[arg(long, default_value_t = 80)]
    steps: usize,
}

impl Simulator for Args {
    const NAME: &str = "simulate-history";
    const PINNED_PATH: &str = "testkit/history/pinned.txt";
    const PINNED: &str = include_str!("../pinned.txt");

    fn seeds(&self) -> Seeds {
        self.seeds
    }

    fn arguments(&self) -> Vec<String> {
        vec![format!("--steps {}", self.steps)]
    }

    fn run(&self, seed: u64) -> Result<String, String> {
        let outcome = history::simulated::run(seed, self.steps, &[]);
        if outcome.violations.is_empty() {
            return Ok(format!("seed {seed}: ok"));
        }
        let violations = outcome.violations.iter().map(|it| format!("\n  {it}"));
        let violations: String = violations.collect();
        let steps = outcome.steps.join("\n  ");
        Err(format!(
            "seed {seed}: FAILED{violations}\noperations:\n  {steps}"
        ))
    }
}

fn main() -> ExitCode {
    seeds::main::<Args>()
}
