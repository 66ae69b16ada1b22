//! Checks that `cargo run` and all test commands share one build, and that shipped programs lack the features of the tests.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use serde_json::Value;

/// Features that only tests may have, in any package.
const TEST_FEATURES: [&str; 4] = [
    "memory-kernel",
    "simulation",
    "test-util",
    "unbounded_depth",
];

/// Package selections that build shipped programs. `cargo install` selects a part of the first one.
const SHIPPED: [(&str, &[&str]); 2] = [
    ("`cargo build --release`", &[]),
    (
        "the Dockerfile",
        &["-p=agent", "-p=diagnostic", "-p=networkdb-test"],
    ),
];

/// Returns the findings of a checkout.
pub(crate) fn check(root: &Path) -> io::Result<Vec<String>> {
    let tree = |args: &[&str]| {
        let command = ["cargo", "tree", "--locked", "--prefix=none"];
        crate::output(root, &[&command, args].concat())
    };
    let features = |args: &[&str]| tree(&[args, &["--format={p}|{f}"]].concat());
    let all = features(&["--workspace"])?;
    let programs = features(&["--workspace", "--edges=no-dev"])?;
    let mut findings = differences("cargo build --workspace", &programs, &all);
    let members = tree(&["--workspace", "--depth=0"])?;
    for (member, _) in members.lines().filter_map(|line| line.split_once(' ')) {
        let command = format!("cargo test -p {member}");
        findings.extend(differences(&command, &features(&["-p", member])?, &all));
    }
    for (build, packages) in SHIPPED {
        let shipped = features(&[packages, &["--edges=no-dev"]].concat())?;
        findings.extend(test_features(build, &shipped));
    }
    let command = [
        "cargo",
        "metadata",
        "--locked",
        "--no-deps",
        "--format-version=1",
    ];
    let metadata = serde_json::from_str(&crate::output(root, &command)?)?;
    // The launcher runs `cargo build --workspace`, which is compared above.
    if default_runs(&metadata) != ["launcher"] {
        findings.push("Cargo.toml: `cargo run` must start testkit/launcher".to_owned());
    }
    Ok(findings)
}

/// Finds the features of the tests in the output of `cargo tree` for a shipped build.
fn test_features(build: &str, tree: &str) -> Vec<String> {
    let mut findings = Vec::new();
    for (package, features) in builds(tree) {
        for feature in features.split(',').filter(|it| TEST_FEATURES.contains(it)) {
            findings.push(format!(
                "Cargo.toml: {build} compiles {package} with {feature}"
            ));
        }
    }
    findings
}

/// Returns the `default-run` programs of the default members.
fn default_runs(metadata: &Value) -> Vec<&str> {
    let list = |name: &str| metadata[name].as_array().into_iter().flatten();
    list("packages")
        .filter(|package| list("workspace_default_members").any(|id| *id == package["id"]))
        .filter_map(|package| package["default_run"].as_str())
        .collect()
}

/// Compares the output of `cargo tree` for a command with that for the workspace.
fn differences(command: &str, selected: &str, all: &str) -> Vec<String> {
    let all = builds(all);
    let describe = |&(package, features): &(&str, &str)| {
        let wanted = all.iter().filter(|(other, _)| *other == package);
        let wanted: Vec<&str> = wanted.map(|(_, features)| *features).collect();
        format!(
            "testkit/test-features: `{command}` compiles {package} with [{features}] instead of [{}]",
            wanted.join("] or [")
        )
    };
    builds(selected).difference(&all).map(describe).collect()
}

/// Returns the packages with their features. A package that a macro uses can occur twice.
fn builds(tree: &str) -> BTreeSet<(&str, &str)> {
    let lines = tree.lines().map(|line| line.trim_end_matches(" (*)"));
    lines.filter_map(|line| line.split_once('|')).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_feature_in_a_shipped_build_is_reported() {
        assert_eq!(
            test_features("x", "a v1|disk,simulation (*)\nb v2|simulations\nc v3|"),
            ["Cargo.toml: x compiles a v1 with simulation"]
        );
    }

    #[test]
    fn package_with_fewer_features_is_reported_once() {
        let all = "a v1|std\nb v2|fs,net\nb v2|fs\n\nc v3|";
        assert_eq!(differences("x", "a v1|std (*)\nb v2|fs", all), [""; 0]);
        assert_eq!(
            differences("x", "a v1|\na v1| (*)\nc v3|", all),
            ["testkit/test-features: `x` compiles a v1 with [] instead of [std]"]
        );
    }
}
