//! The command line that the simulators share: runs many seeds in parallel, and reports them in order.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::panic::{self, AssertUnwindSafe};
use std::process::ExitCode;
use std::sync::{Mutex, Once, mpsc};
use std::time::{Duration, Instant};
use std::{fmt, iter};

use clap::error::ErrorKind;
use clap::parser::ValueSource;

thread_local! {
    /// Set by a panic on this thread, even by one that is caught.
    static HAS_PANICKED: Cell<bool> = const { Cell::new(false) };
}

/// Arguments of programs that simulate seeds.
#[derive(Clone, Copy, Debug, clap::Args)]
#[group(skip)]
pub struct Seeds {
    /// First seed.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Number of seeds.
    #[arg(long, default_value_t = 1)]
    pub seeds: u64,
    /// Starts consecutive seeds for this many minutes, such as 0.5, and lets them finish. At least one seed runs.
    #[arg(long, value_parser = parse_minutes, conflicts_with = "seeds")]
    pub minutes: Option<Duration>,
    /// Runs the seeds that have failed before, each with the arguments of its line in `pinned.txt`.
    #[arg(long)]
    pub pinned: bool,
    /// Seeds that run in parallel.
    #[arg(long, default_value_t = 2)]
    pub jobs: usize,
}

/// The arguments of a program that simulates seeds.
pub trait Simulator: clap::Parser + Sync {
    /// Name of the program.
    const NAME: &str;
    /// Path of the list of pinned seeds in the repository.
    const PINNED_PATH: &str;
    /// Text of that list. A line has the arguments of one run, and `#` starts a comment.
    const PINNED: &str;

    /// Returns the selection of seeds.
    fn seeds(&self) -> Seeds;

    /// Returns all other arguments that affect the run of a seed.
    fn arguments(&self) -> Vec<String>;

    /// Runs one seed and describes the result.
    fn run(&self, seed: u64) -> Result<String, String>;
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

/// Runs the seeds that the command line selects, and prints their reports. Their number and run time follow on standard error, and
/// then a last line such as `seeds: 99 passed, 1 failed`.
#[expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the output of command-line programs"
)]
#[must_use]
pub fn main<S: Simulator>() -> ExitCode {
    // Every run reads the list, so the tests of the program notice a wrong line.
    let pinned = pinned::<S>(S::PINNED).unwrap_or_else(|error| refuse::<S>(&error));
    let args = parse::<S>();
    let seeds = args.seeds();
    let started = now();
    let print = |report: &str| println!("{report}");
    let tally = if seeds.pinned {
        let run = |it: &S| run_one(it, it.seeds().seed);
        run_in_order(pinned.iter(), seeds.jobs, run, print)
    } else {
        let numbers = numbers(seeds, || now() - started);
        run_in_order(numbers, seeds.jobs, |seed| run_one(&args, seed), print)
    };
    let count = tally.passed + tally.failed;
    let which = match count.checked_sub(1) {
        _ if seeds.pinned => format!(", from {}", S::PINNED_PATH),
        Some(last) => format!(", from {} to {}", seeds.seed, seeds.seed.wrapping_add(last)),
        None => String::new(),
    };
    eprintln!("{count} seeds in {:.1?}{which}", now() - started);
    println!("{tally}");
    match tally.failed {
        0 => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}

/// Reads a list of pinned seeds.
fn pinned<S: Simulator>(list: &str) -> Result<Vec<S>, String> {
    let mut runs = Vec::new();
    for (at, line) in list.lines().enumerate() {
        let words = line.split('#').next().unwrap_or_default();
        if words.trim().is_empty() {
            continue;
        }
        let invalid = |why: &dyn fmt::Display| format!("{}:{}: {why}", S::PINNED_PATH, at + 1);
        let parsed = S::try_parse_from(iter::once(S::NAME).chain(words.split_whitespace()));
        let run = parsed.map_err(|error| invalid(&error))?;
        let seeds = run.seeds();
        if seeds.seeds != 1 || seeds.minutes.is_some() || seeds.pinned {
            return Err(invalid(&"a line must select one seed"));
        }
        runs.push(run);
    }
    Ok(runs)
}

/// Reads the command line. Refuses arguments that `--pinned` would ignore.
fn parse<S: Simulator>() -> S {
    let args = S::parse();
    let matches = S::command().get_matches();
    let is_given = |id: &&str| matches.value_source(id) == Some(ValueSource::CommandLine);
    let command = S::command();
    let ids = command.get_arguments().map(|it| it.get_id().as_str());
    let mut given = ids.filter(is_given);
    if args.seeds().pinned && given.any(|id| !["pinned", "jobs"].contains(&id)) {
        refuse::<S>(
            "--pinned takes the arguments of each seed from its list, and allows only --jobs",
        );
    }
    args
}

fn refuse<S: Simulator>(why: &str) -> ! {
    S::command().error(ErrorKind::InvalidValue, why).exit()
}

fn parse_minutes(text: &str) -> Result<Duration, String> {
    let minutes = text.parse::<f64>().ok();
    let time = minutes.and_then(|it| Duration::try_from_secs_f64(60.0 * it).ok());
    time.ok_or_else(|| "expected a number of minutes, such as 10 or 0.5".to_owned())
}

#[expect(clippy::disallowed_methods, reason = "the run time is not simulated")]
fn now() -> Instant {
    Instant::now()
}

/// Returns consecutive seeds until their number is reached, or their time is over.
fn numbers(seeds: Seeds, elapsed: impl Fn() -> Duration) -> impl Iterator<Item = u64> {
    let is_due = move |count: &u64| match seeds.minutes {
        Some(time) => *count == 0 || elapsed() < time,
        None => *count < seeds.seeds,
    };
    let counts = (0..).take_while(is_due);
    counts.map(move |count| seeds.seed.wrapping_add(count))
}

/// Runs items on `jobs` threads, and calls `print` with the report of each in their order.
fn run_in_order<T>(
    items: impl Iterator<Item = T> + Send,
    jobs: usize,
    run: impl Fn(T) -> Result<String, String> + Sync,
    mut print: impl FnMut(&str),
) -> Tally {
    let items = Mutex::new(items.enumerate());
    let next = || items.lock().expect("no holder panics").next();
    let (sender, reports) = mpsc::channel();
    let mut tally = Tally::default();
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            let (run, sender) = (&run, sender.clone());
            scope.spawn(move || {
                while let Some((number, item)) = next() {
                    let sent = sender.send((number, run(item)));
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
    tally
}

/// Runs one seed. It fails if anything has panicked on its thread. A failure ends with the ways to repeat it.
fn run_one<S: Simulator>(args: &S, seed: u64) -> Result<String, String> {
    has_panicked();
    let result = panic::catch_unwind(AssertUnwindSafe(|| args.run(seed)));
    let failure = match (result, has_panicked()) {
        (Ok(Ok(report)), false) => return Ok(report),
        (Ok(Err(failure)), _) => failure,
        (Ok(Ok(_)), true) | (Err(_), _) => {
            format!("seed {seed}: FAILED, a panic, see standard error")
        }
    };
    let line = format!("--seed {seed} {}", args.arguments().join(" "));
    let (name, path) = (S::NAME, S::PINNED_PATH);
    Err(format!(
        "{failure}\nreproduce: {name} {line}\nto pin it, {path} needs this line:\n{line}"
    ))
}

/// Returns true if anything has panicked on this thread since the last call. Tokio catches the panic of a task, and a seed need not
/// wait for that task.
pub fn has_panicked() -> bool {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            HAS_PANICKED.set(true);
            print(info);
        }));
    });
    HAS_PANICKED.take()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Toy {
        #[command(flatten)]
        seeds: Seeds,
        #[arg(long, default_value_t = 4)]
        steps: u8,
    }

    impl Simulator for Toy {
        const NAME: &str = "toy";
        const PINNED_PATH: &str = "list";
        const PINNED: &str = "";

        fn seeds(&self) -> Seeds {
            self.seeds
        }

        fn arguments(&self) -> Vec<String> {
            vec![format!("--steps {}", self.steps)]
        }

        fn run(&self, seed: u64) -> Result<String, String> {
            match seed {
                1 => Err("wrong".to_owned()),
                2 => panic!("on purpose"),
                3 => {
                    panic::catch_unwind(|| panic!("in a task")).unwrap_err();
                    Ok("ok".to_owned())
                }
                _ => Ok("ok".to_owned()),
            }
        }
    }

    #[test]
    fn seeds_that_fail_or_panic_are_counted_and_the_later_ones_run() {
        let (toy, mut reports) = (toy(""), Vec::new());
        let first_line = |report: &str| reports.extend(report.lines().next().map(str::to_owned));
        let tally = run_in_order(1..=5, 1, |seed| run_one(&toy, seed), first_line);
        assert_eq!(tally.to_string(), "seeds: 2 passed, 3 failed");
        let panicked = |seed| format!("seed {seed}: FAILED, a panic, see standard error");
        assert_eq!(reports, ["wrong", &panicked(2), &panicked(3), "ok", "ok"]);
    }

    #[test]
    fn seeds_start_until_the_time_is_over_and_at_least_one() {
        let selected = |line: &str| {
            let seconds = AtomicU64::new(0);
            let elapsed = || Duration::from_secs(seconds.fetch_add(10, Ordering::Relaxed) + 10);
            Vec::from_iter(numbers(toy(line).seeds, elapsed))
        };
        assert_eq!(selected("--seed 7 --minutes 0.5"), [7, 8, 9]);
        assert_eq!(selected("--seed 7 --minutes 0"), [7]);
        assert_eq!(
            selected("--seed 18446744073709551615 --seeds 2"),
            [u64::MAX, 0]
        );
        for text in ["-1", "NaN", "inf", "5m", ""] {
            assert!(parse_minutes(text).is_err(), "{text}");
        }
    }

    #[test]
    fn last_line_of_a_failure_pins_it() {
        let failure = run_one(&toy("--seeds 9 --steps 7"), 2).unwrap_err();
        let list = format!(
            "# A panic.\n\n{} # again\n",
            failure.lines().last().unwrap()
        );
        let runs = pinned::<Toy>(&list).unwrap();
        assert_eq!(runs.len(), 1);
        assert_eq!(run_one(&runs[0], runs[0].seeds.seed), Err(failure));
        assert_eq!(runs[0].steps, 7);
    }

    #[test]
    fn wrong_line_of_the_list_is_named() {
        for line in ["--sed 2", "--seeds 2", "--minutes 1", "--pinned"] {
            let error = pinned::<Toy>(&format!("--seed 1\n{line}")).unwrap_err();
            assert!(error.starts_with("list:2: "), "{error}");
        }
    }

    fn toy(line: &str) -> Toy {
        Toy::parse_from(iter::once("toy").chain(line.split_whitespace()))
    }
}
