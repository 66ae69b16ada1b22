//! Finds the bats files whose cases do not all run in `.ci/run` or `.ci/full`.
//!
//! It reads the commands that both scripts print with `--dry-run`, so a file in a comment or in an unused function does not count.

use std::path::Path;
use std::{fs, io};

/// The one file that is no test. It records a release.
const RECORDER: &str = "testkit/released/record.bats";

/// Tag of the cases that `.ci/run` selects.
const TAG: &str = "push";

/// Returns the findings of a checkout.
pub(crate) fn check(root: &Path) -> io::Result<Vec<String>> {
    let mut commands = crate::output(root, &["bash", ".ci/run", "--dry-run"])?;
    commands += &crate::output(root, &["bash", ".ci/full", "--dry-run"])?;
    let mut files = Vec::new();
    crate::collect(root, "bats", &mut files)?;
    files.sort();
    let mut findings = Vec::new();
    for file in files {
        let name = file.strip_prefix(root).unwrap_or(&file).to_string_lossy();
        if name != RECORDER && !runs_whole(&commands, &name, &fs::read_to_string(&file)?) {
            findings.push(format!(
                "{name}: neither .ci/run nor .ci/full runs all its cases; add it to a step in .ci/steps"
            ));
        }
    }
    Ok(findings)
}

/// Returns true if one of the commands runs all cases of a file.
fn runs_whole(commands: &str, name: &str, text: &str) -> bool {
    commands.lines().any(|command| {
        let words = command.split(' ').skip_while(|word| *word != "bats");
        let words: Vec<&str> = words.collect();
        let selects_all = |pair: &[&str]| match pair {
            ["--filter-tags", TAG] => all_cases_are_tagged(text),
            [option, _] => !option.starts_with("--filter") && *option != "-f",
            _ => true,
        };
        words.contains(&name) && words.windows(2).all(selects_all)
    })
}

/// Returns true if each case of a file has [`TAG`].
fn all_cases_are_tagged(text: &str) -> bool {
    let has_tag = |tags: &str| tags.split(',').any(|tag| tag.trim() == TAG);
    let mut is_file_tagged = false;
    let mut is_case_tagged = false;
    for line in text.lines() {
        if let Some(tags) = line.strip_prefix("# bats file_tags=") {
            is_file_tagged = has_tag(tags);
        } else if let Some(tags) = line.strip_prefix("# bats test_tags=") {
            is_case_tagged = has_tag(tags);
        } else if line.trim_start().starts_with("@test") {
            if !is_file_tagged && !is_case_tagged {
                return false;
            }
            is_case_tagged = false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    const CASE: &str = "@test \"it works\" {\n}\n";

    #[test]
    fn file_must_be_an_argument_of_bats_without_a_filter() {
        let runs = |commands| runs_whole(commands, "t/a.bats", CASE);
        assert!(runs("cargo build\nenv A=1 bats --timing t/b.bats t/a.bats"));
        assert!(runs("bats --filter works t/a.bats\nbats t/a.bats"));
        for commands in [
            "",
            "shellcheck t/a.bats",
            "bats t/full/t/a.bats",
            "bats --filter works t/a.bats",
            "bats -f works t/a.bats",
            "bats --filter-tags !slow t/a.bats",
        ] {
            assert!(!runs(commands), "{commands}");
        }
    }

    #[test]
    fn push_runs_a_file_whole_if_all_its_cases_are_tagged() {
        let runs = |text: String| runs_whole("bats --filter-tags push a.bats", "a.bats", &text);
        let tagged = format!("# bats test_tags=slow, push\n{CASE}");
        assert!(runs(tagged.repeat(2)));
        assert!(runs(format!("# bats file_tags=push\n{CASE}{CASE}")));
        assert!(!runs(format!("{tagged}{CASE}")));
        assert!(!runs(format!("{CASE}# bats file_tags=push\n{CASE}")));
        assert!(!runs(format!("# bats test_tags=pushed\n{CASE}")));
    }
}
