//! Finds the bats cases that no check runs, that a release runs twice on one kernel, or that can skip unnoticed.
//!
//! It reads the commands that the scripts print with `--dry-run`, so a file in a comment or in an unused function does not count.

use std::path::Path;
use std::{fs, io};

/// The one file that is no test. It records a release.
const RECORDER: &str = "testkit/released/record.bats";

/// The program that runs a command on a kernel with IPVS and WireGuard.
const OTHER_KERNEL: &str = "testkit/integration/kernel/run ";

/// The commands of the three checks.
#[derive(Debug, Default)]
struct Checks {
    push: String,
    release: String,
    nightly: String,
}

/// A case of a bats file.
#[derive(Debug)]
struct Case<'a> {
    line: usize,
    tags: Vec<&'a str>,
}

/// Returns the findings of a checkout.
pub(crate) fn check(root: &Path) -> io::Result<Vec<String>> {
    let commands = |script| crate::output(root, &["bash", script, "--dry-run"]);
    let checks = Checks {
        push: commands(".ci/run")?,
        release: commands(".ci/release")?,
        nightly: commands(".ci/nightly")?,
    };
    let mut files = Vec::new();
    crate::collect(root, "bats", &mut files)?;
    files.sort();
    let mut findings = Vec::new();
    for file in files {
        let name = file.strip_prefix(root).unwrap_or(&file).to_string_lossy();
        if name != RECORDER {
            findings.extend(check_file(&checks, &name, &fs::read_to_string(&file)?));
        }
    }
    Ok(findings)
}

fn check_file(checks: &Checks, name: &str, text: &str) -> Vec<String> {
    let mut findings = Vec::new();
    for case in cases(text) {
        let runs = |commands: &str| {
            let all = commands.lines().filter(|it| runs(it, name, &case));
            let (other, own): (Vec<_>, Vec<_>) = all.partition(|it| it.contains(OTHER_KERNEL));
            own.len().max(other.len())
        };
        let problem = match (runs(&checks.push), runs(&checks.release)) {
            (_, 2..) => ".ci/release runs this case more than once",
            (1.., 0) => ".ci/run runs this case, but .ci/release does not",
            (0, 0) if runs(&checks.nightly) == 0 => {
                "no check runs this case; add it to a step in .ci/steps"
            }
            _ => continue,
        };
        findings.push(format!("{name}:{}: {problem}", case.line));
    }
    for (line, code) in (1..).zip(text.lines()) {
        let mut commands = code.split(['|', '&', ';', '{']).map(str::trim);
        if commands.any(|it| it.split(' ').next() == Some("skip")) {
            findings.push(format!(
                "{name}:{line}: a skipped case counts as passed; call `lacks`, which fails in CI"
            ));
        }
    }
    findings
}

/// Returns true if a command runs a case of a file. One that selects cases by their names does not count.
fn runs(command: &str, name: &str, case: &Case<'_>) -> bool {
    let words = command.split(' ').skip_while(|word| *word != "bats");
    let words: Vec<&str> = words.collect();
    let matches = |tag: &str| match tag.strip_prefix('!') {
        Some(tag) => !case.tags.contains(&tag),
        None => case.tags.contains(&tag),
    };
    let selects = |pair: &[&str]| match pair {
        ["--filter-tags", tags] => tags.split(',').all(matches),
        [option, _] => !option.starts_with("--filter") && *option != "-f",
        _ => true,
    };
    words.contains(&name) && words.windows(2).all(selects)
}

fn cases(text: &str) -> Vec<Case<'_>> {
    let mut of_file = "";
    let mut of_case = "";
    let mut cases = Vec::new();
    for (line, code) in (1..).zip(text.lines()) {
        if let Some(tags) = code.strip_prefix("# bats file_tags=") {
            of_file = tags;
        } else if let Some(tags) = code.strip_prefix("# bats test_tags=") {
            of_case = tags;
        } else if code.trim_start().starts_with("@test") {
            let tags = of_file.split(',').chain(of_case.split(','));
            let tags = tags.map(str::trim).collect();
            cases.push(Case { line, tags });
            of_case = "";
        }
    }
    cases
}

#[cfg(test)]
mod tests {
    use super::*;

    const CASE: &str = "@test \"it works\" {\n}\n";

    fn findings(push: &str, release: &str, nightly: &str, text: &str) -> String {
        let checks = Checks {
            push: push.to_owned(),
            release: release.to_owned(),
            nightly: nightly.to_owned(),
        };
        check_file(&checks, "t/a.bats", text).join("\n")
    }

    #[test]
    fn file_must_be_an_argument_of_bats_without_a_filter() {
        let runs = |nightly| findings("", "", nightly, CASE).is_empty();
        assert!(runs("cargo build\nenv A=1 bats --timing t/b.bats t/a.bats"));
        assert!(runs("bats --filter works t/a.bats\nbats t/a.bats"));
        for commands in [
            "",
            "shellcheck t/a.bats",
            "bats t/full/t/a.bats",
            "bats --filter works t/a.bats",
            "bats -f works t/a.bats",
            "bats --filter-tags slow t/a.bats",
        ] {
            assert!(!runs(commands), "{commands}");
        }
    }

    #[test]
    fn case_that_one_command_leaves_out_needs_another() {
        let text = format!("# bats test_tags=older, older:1\n{CASE}{CASE}");
        let release = "bats --filter-tags !older,!slow t/a.bats";
        let check = |nightly| findings("", release, nightly, &text);
        assert_eq!(check("bats --filter-tags older:1 t/a.bats"), "");
        let found = check("bats --filter-tags older:2 t/a.bats");
        assert!(found.starts_with("t/a.bats:2: no check runs"), "{found}");
        assert_eq!(found.lines().count(), 1);
    }

    #[test]
    fn release_runs_each_case_of_a_push_once() {
        let text = format!("# bats file_tags=push\n{CASE}");
        let push = "bats --filter-tags push t/a.bats";
        let check = |release: &str| findings(push, release, "bats t/a.bats", &text);
        assert_eq!(check("bats t/a.bats"), "");
        assert!(check("").contains(".ci/release does not"));
        assert!(check(&format!("{push}\nbats t/a.bats")).contains("more than once"));
    }

    #[test]
    fn release_runs_a_case_once_on_each_kernel() {
        let check = |release: &str| findings("", release, "", CASE);
        let other = "testkit/integration/kernel/run bats t/a.bats\n";
        assert_eq!(check(&format!("{other}bats t/a.bats")), "");
        assert!(check(&other.repeat(2)).contains("more than once"));
    }

    #[test]
    fn case_must_not_skip_by_itself() {
        let check = |line| findings("", "bats t/a.bats", "", &format!("{CASE}{line}"));
        assert!(check("    ! has_it || skip 'no use'").contains(":3: a skipped case"));
        assert!(check("    skip").contains(":3: a skipped case"));
        assert_eq!(check("    has_it --skip one || lacks 'it'"), "");
    }
}
