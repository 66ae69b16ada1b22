//! The program `simulate-containers`, as scripts see it.

use std::io::read_to_string;
use std::process::Command;

#[test]
fn last_line_of_both_outputs_counts_the_seeds() {
    let (reader, writer) = std::io::pipe().unwrap();
    let mut child = Command::new(env!("CARGO_BIN_EXE_simulate-containers"))
        .args(["--seeds", "2", "--steps", "1"])
        .stdout(writer.try_clone().unwrap())
        .stderr(writer)
        .spawn()
        .unwrap();
    let output = read_to_string(reader).unwrap();
    assert!(child.wait().unwrap().success());
    assert_eq!(output.lines().last(), Some("seeds: 2 passed, 0 failed"));
}
