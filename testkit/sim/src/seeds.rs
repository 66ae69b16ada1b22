//! Runs many seeds in parallel, and reports them in order.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::panic::{self, AssertUnwindSafe};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Once, mpsc};
use std::time::{Duration, Instant};

thread_local! {
    /// Set by a panic on this thread, even by one that is caught.
    static HAS_PANICKED: Cell<bool> = const { Cell::new(false) };
}

/// Arguments of programs that simulate seeds.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Seeds {
    /// First seed.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Number of seeds.
    #[arg(long, default_value_t = 1)]
    pub seeds: u64,
    /// Seeds that run in parallel.
    #[arg(long, default_value_t = 2)]
    pub jobs: usize,
}

/// Numbers of the seeds that have passed and failed.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
struct Tally {
    passed: u64,
    failed: u64,
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seeds: {} passed, {} failed", self.passed, self.failed)
    }
}

/// Runs all seeds and prints their reports. The run time follows on standard error, and then a last line such as
/// `seeds: 99 passed, 1 failed`.
#[expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the output of command-line programs"
)]
pub fn run_and_print(
    seeds: &Seeds,
    run: impl Fn(u64) -> Result<String, String> + Sync,
) -> ExitCode {
    let (tally, elapsed) = run_and_count(seeds, run, |report| println!("{report}"));
    eprintln!("{} seeds in {elapsed:.1?}", seeds.seeds);
    println!("{tally}");
    match tally.failed {
        0 => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}

/// Runs all seeds, and calls `print` with the report of each in their order. Returns true if none has failed, and the run time.
pub fn run_all(
    seeds: &Seeds,
    run: impl Fn(u64) -> Result<String, String> + Sync,
    print: impl FnMut(&str),
) -> (bool, Duration) {
    let (tally, elapsed) = run_and_count(seeds, run, print);
    (tally.failed == 0, elapsed)
}

#[expect(clippy::disallowed_methods, reason = "the run time is not simulated")]
fn run_and_count(
    seeds: &Seeds,
    run: impl Fn(u64) -> Result<String, String> + Sync,
    mut print: impl FnMut(&str),
) -> (Tally, Duration) {
    watch_panics();
    let started = Instant::now();
    let next = AtomicU64::new(0);
    let (sender, reports) = mpsc::channel();
    let mut tally = Tally::default();
    std::thread::scope(|scope| {
        for _ in 0..seeds.jobs.max(1) {
            let (run, next, sender) = (&run, &next, sender.clone());
            scope.spawn(move || {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= seeds.seeds {
                        return;
                    }
                    let report = run_one(seeds.seed.wrapping_add(number), run);
                    let sent = sender.send((number, report));
                    sent.expect("all reports are read");
                }
            });
        }
        drop(sender);
        let (mut printed, mut waiting) = (0, BTreeMap::new());
        for (number, report) in reports {
            waiting.insert(number, report);
            while let Some(report) = waiting.remove(&printed) {
                match report {
                    Ok(_) => tally.passed += 1,
                    Err(_) => tally.failed += 1,
                }
                print(&report.unwrap_or_else(|failure| failure));
                printed += 1;
            }
        }
    });
    (tally, started.elapsed())
}

/// Lets every panic set [`HAS_PANICKED`]. Tokio catches the panic of a task, and a seed need not wait for that task.
fn watch_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            HAS_PANICKED.set(true);
            print(info);
        }));
    });
}

/// Runs one seed. It fails if anything has panicked on its thread.
fn run_one(seed: u64, run: impl Fn(u64) -> Result<String, String>) -> Result<String, String> {
    let result = panic::catch_unwind(AssertUnwindSafe(|| run(seed)));
    match (result, HAS_PANICKED.take()) {
        (Ok(Ok(report)), false) => Ok(report),
        (Ok(Err(failure)), _) => Err(failure),
        (Ok(Ok(_)), true) | (Err(_), _) => {
            Err(format!("seed {seed}: FAILED, a panic, see standard error"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_that_fail_or_panic_are_counted_and_the_later_ones_run() {
        let seeds = Seeds {
            seed: 1,
            seeds: 5,
            jobs: 1,
        };
        let run = |seed| match seed {
            1 => Err("wrong".to_owned()),
            2 => panic!("on purpose"),
            3 => {
                panic::catch_unwind(|| panic!("in a task")).unwrap_err();
                Ok("ok".to_owned())
            }
            _ => Ok("ok".to_owned()),
        };
        let mut reports = Vec::new();
        let (tally, _) = run_and_count(&seeds, run, |report| reports.push(report.to_owned()));
        assert_eq!(tally.to_string(), "seeds: 2 passed, 3 failed");
        let panicked = |seed| format!("seed {seed}: FAILED, a panic, see standard error");
        assert_eq!(reports, ["wrong", &panicked(2), &panicked(3), "ok", "ok"]);
    }
}
