//! `--against`: runs each row in turns with the programs of a release and with ours. `regression` has the verdict.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use lab::e2e::process::now;
use tokio::process::Command;

use crate::figure::Targets;
use crate::regression::{Comparison, FACTOR_MAX, ROUNDS_MAX, Runs, Verdict};
use crate::rows::{ROWS, Row};
use crate::{Args, Program, run_row};

/// Compares the selected rows, and prints their figures. Returns true if all have run and none is worse.
pub(crate) async fn run_all(args: &Args, release: &Path) -> Result<bool> {
    let start = now();
    let targets = Targets::read()?;
    // Rows start programs in other directories.
    let release = &std::path::absolute(release)?;
    let released = list_rows(release).await?;
    let mut failures = Vec::new();
    for name in released.iter().filter(|it| args.is_chosen(it)) {
        if ROWS.iter().all(|it| it.name != name) && targets.excuse(name).is_none() {
            failures.push(format!("{name}: the row has vanished"));
        }
    }
    println!("{}", line(["row", "what", "release", "ours", "ratio", ""]));
    for row in ROWS.iter().filter(|it| args.is_chosen(it.name)) {
        let is_new = !released.iter().any(|it| it == row.name);
        let reason = targets.excuse(row.name);
        let result = match reason.or(is_new.then_some("the release lacks the row")) {
            Some(reason) => {
                println!("{:<16}not compared: {reason}", row.name);
                let ran = run_row(args, row, Program::Ours, drop).await;
                ran.map(|()| Vec::new())
            }
            None => compare(args, row, release, &targets).await,
        };
        match result {
            Ok(failed) => failures.extend(failed),
            Err(error) => {
                println!("{:<16}FAILED: {error:#}", row.name);
                failures.push(format!("{}: {error:#}", row.name));
            }
        }
    }
    println!(
        "\nworse: by a factor above {FACTOR_MAX}, and in each of {ROUNDS_MAX} runs than in any run of the release"
    );
    for failure in &failures {
        println!("FAILED {failure}");
    }
    println!("{} failures in {:.0?}", failures.len(), start.elapsed());
    Ok(failures.is_empty())
}

/// Returns the names of the release's rows.
async fn list_rows(release: &Path) -> Result<Vec<String>> {
    for name in ["bench", "networkdb", "testkit"] {
        let path = release.join(name);
        ensure!(
            path.is_file(),
            "{} is missing; .ci/bench builds a release",
            path.display()
        );
    }
    let listed = Command::new(release.join("bench")).arg("--list").output();
    let listed = listed.await.context("run the release's bench")?;
    let text = String::from_utf8(listed.stdout)?;
    let names = text.lines().filter_map(|it| it.split(' ').next());
    let names = Vec::from_iter(names.map(str::to_owned));
    ensure!(
        listed.status.success() && !names.is_empty(),
        "the release's bench lists no rows"
    );
    Ok(names)
}

/// Runs a row until it is cleared or blamed, and prints its figures. Returns a line for each one that fails.
async fn compare(args: &Args, row: &Row, release: &Path, targets: &Targets) -> Result<Vec<String>> {
    let mut runs = Runs::default();
    for round in 1..=ROUNDS_MAX {
        // A run can slow the next one down, so the order changes.
        for is_ours in [round % 2 == 0, round % 2 == 1] {
            if is_ours {
                run_row(args, row, Program::Ours, |it| runs.ours.push(it)).await?;
            } else {
                let ran = run_row(args, row, Program::Released(release), |it| {
                    runs.released.push(it)
                });
                ran.await.context("the release's run")?;
            }
        }
        ensure!(
            !runs.released.is_empty(),
            "the release has printed no figure"
        );
        if round == ROUNDS_MAX || !runs.is_suspicious(targets) {
            break;
        }
        println!(
            "{:<16}suspicious after round {round}, running it again",
            row.name
        );
    }
    let comparisons = runs.compare(targets);
    for comparison in &comparisons {
        println!("{}", show(row, comparison, targets));
    }
    let failed = comparisons.iter().filter(|it| it.fails());
    Ok(failed.map(|it| show(row, it, targets)).collect())
}

fn show(row: &Row, it: &Comparison, targets: &Targets) -> String {
    let verdict = match it.verdict {
        Verdict::Passed => "ok".to_owned(),
        Verdict::Worse => "WORSE".to_owned(),
        Verdict::Vanished => "VANISHED".to_owned(),
        Verdict::Excused => format!("excused: {}", targets.excuse(&it.name).unwrap_or_default()),
    };
    let ours = it.ours.map(|ours| it.unit.show(ours)).unwrap_or_default();
    let ratio = it
        .ours
        .map(|ours| ours / it.released)
        .filter(|it| it.is_finite());
    let ratio = ratio.map(|it| format!("{it:.2}")).unwrap_or_default();
    line([
        row.name,
        &it.name,
        &it.unit.show(it.released),
        &ours,
        &ratio,
        &verdict,
    ])
}

fn line([row, what, released, ours, ratio, verdict]: [&str; 6]) -> String {
    let text = format!("{row:<16}{what:<56}{released:>11}{ours:>11}{ratio:>7}  {verdict}");
    text.trim_end().to_owned()
}
