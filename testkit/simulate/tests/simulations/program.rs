//! The program `simulate`, as scripts see it.

use std::io::read_to_string;
use std::process::Command;

/// Returns true if the program succeeds, and the last line of both its outputs together.
fn last_line(args: &str) -> (bool, String) {
    let (reader, writer) = std::io::pipe().expect("a pipe");
    let mut child = Command::new(env!("CARGO_BIN_EXE_simulate"))
        .args(args.split(' '))
        .stdout(writer.try_clone().expect("a second handle"))
        .stderr(writer)
        .spawn()
        .expect("it was built");
    let output = read_to_string(reader).expect("it prints text");
    let last = output.lines().last().unwrap_or_default().to_owned();
    (child.wait().expect("it runs").success(), last)
}

#[test]
fn last_line_counts_the_seeds() {
    let passed = last_line("--seeds 2 --nodes 4 --steps 1");
    assert_eq!(passed, (true, "seeds: 2 passed, 0 failed".to_owned()));
}

#[test]
fn time_that_is_over_runs_one_seed_and_names_it() {
    let args = "--seed 5 --minutes 0 --nodes 4 --steps 1".split(' ');
    let output = Command::new(env!("CARGO_BIN_EXE_simulate"))
        .args(args)
        .output()
        .unwrap();
    let summary = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success());
    assert!(summary.starts_with("1 seeds in "), "{summary}");
    assert!(summary.ends_with(", from 5 to 5\n"), "{summary}");
}

#[test]
fn arguments_that_would_be_ignored_are_refused() {
    for args in ["--pinned --steps 1", "--minutes 1 --seeds 2"] {
        let output = Command::new(env!("CARGO_BIN_EXE_simulate"))
            .args(args.split(' '))
            .output();
        assert_eq!(output.unwrap().status.code(), Some(2), "{args}");
    }
}

#[test]
fn last_line_counts_a_seed_that_panics() {
    // No node starts with this limit.
    let failed = last_line("--churn 100 --memory-max 0");
    assert_eq!(failed, (false, "seeds: 0 passed, 1 failed".to_owned()));
}
