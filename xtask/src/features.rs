//! Finds the packages that a test command would compile with other features than `cargo test --workspace` does.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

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
    Ok(findings)
}

/// Compares the output of `cargo tree` for a command with that for the workspace.
fn differences(command: &str, selected: &str, all: &str) -> Vec<String> {
    let all = builds(all);
    let describe = |&(package, features): &(&str, &str)| {
        let wanted = all.iter().filter(|(other, _)| *other == package);
        let wanted: Vec<&str> = wanted.map(|(_, features)| *features).collect();
        format!(
            "testkit/features: `{command}` compiles {package} with [{features}] instead of [{}]",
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
    fn package_with_fewer_features_is_reported_once() {
        let all = "a v1|std\nb v2|fs,net\nb v2|fs\n\nc v3|";
        assert_eq!(differences("x", "a v1|std (*)\nb v2|fs", all), [""; 0]);
        assert_eq!(
            differences("x", "a v1|\na v1| (*)\nc v3|", all),
            ["testkit/features: `x` compiles a v1 with [] instead of [std]"]
        );
    }
}
