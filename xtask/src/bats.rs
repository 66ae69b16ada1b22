//! Finds the bats cases that no check runs, that a release runs twice on one kernel, or that can skip unnoticed. Also finds wrong tags,
//! crowded folders, and waits that are weaker than they look.
//!
//! It reads the commands that the scripts print with `--dry-run`, so a file in a comment or in an unused function does not count.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

/// The one file that is no test. It records a release.
const RECORDER: &str = "testkit/released/record.bats";

/// The folder whose subfolders have the tests.
const TESTS: &str = "testkit/integration";

/// The largest number of files in one of these folders.
const FOLDER_FILES_MAX: usize = 20;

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
    let steps = crate::output(root, &["bash", ".ci/nightly", "--list"])?;
    let mut files = Vec::new();
    crate::collect(root, "bats", &mut files)?;
    files.sort();
    let mut findings = check_folders(&list_files(root, TESTS)?);
    for file in files {
        let name = file.strip_prefix(root).unwrap_or(&file).to_string_lossy();
        if name != RECORDER {
            let text = fs::read_to_string(&file)?;
            findings.extend(check_file(&checks, &name, &text));
            findings.extend(check_tags(&steps, &name, &text));
            findings.extend(check_waits(&name, &text));
        }
    }
    Ok(findings)
}

/// Returns the files below a folder, with their paths from `root`. Leaves out the caches of Python.
fn list_files(root: &Path, folder: &str) -> io::Result<Vec<String>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(root.join(folder))? {
        let entry = entry?;
        let path = format!("{folder}/{}", entry.file_name().to_string_lossy());
        if !entry.file_type()?.is_dir() {
            files.push(path);
        } else if entry.file_name() != "__pycache__" {
            files.extend(list_files(root, &path)?);
        }
    }
    Ok(files)
}

fn check_folders(files: &[String]) -> Vec<String> {
    let mut counts = BTreeMap::<&str, usize>::new();
    for (folder, _) in files.iter().filter_map(|it| it.rsplit_once('/')) {
        *counts.entry(folder).or_default() += 1;
    }
    let crowded = counts.into_iter().filter(|it| it.1 > FOLDER_FILES_MAX);
    let describe = |(folder, count)| {
        format!(
            "{folder}: {count} files, but at most {FOLDER_FILES_MAX} are allowed; split it by concept"
        )
    };
    crowded.map(describe).collect()
}

/// Checks that a file names one check, and that its tags `also:STEP` name lines of `nightly_steps`.
fn check_tags(nightly_steps: &str, name: &str, text: &str) -> Vec<String> {
    let lists = text
        .lines()
        .filter_map(|it| it.strip_prefix("# bats file_tags="));
    let tags: Vec<&str> = lists.flat_map(|it| it.split(',')).map(str::trim).collect();
    let mut findings = Vec::new();
    if tags.contains(&"release") == tags.contains(&"nightly") {
        findings.push(format!(
            "{name}: say when the file runs, with `# bats file_tags=` and either `release` or `nightly`"
        ));
    }
    for step in tags.iter().filter_map(|it| it.strip_prefix("also:")) {
        if !nightly_steps.lines().any(|it| it == step) {
            findings.push(format!("{name}: .ci/nightly has no step `{step}`"));
        }
    }
    findings
}

fn check_waits(name: &str, text: &str) -> Vec<String> {
    const RULES: [(&str, &str); 4] = [
        (
            "eventually eventually ",
            "state the limit with `eventually --within SECONDS`",
        ),
        (
            "|| eventually ",
            "state the limit with `eventually --within SECONDS`",
        ),
        (
            "eventually test \"$(",
            "the value is read only once; read it in a function",
        ),
        (
            "eventually gets_no_reply ",
            "one lost ping proves nothing; call `loses_contact`",
        ),
    ];
    let mut findings = Vec::new();
    for (line, code) in (1..).zip(text.lines()) {
        for (pattern, advice) in RULES {
            // A condition may precede a wait. Only a second wait hides a limit.
            if code
                .find("eventually ")
                .is_some_and(|at| code[at..].contains(pattern))
            {
                findings.push(format!("{name}:{line}: {advice}"));
            }
        }
    }
    findings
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
                "no check runs this case; check its tags, and the steps in .ci/steps"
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
            "bats t/other/t/a.bats",
            "bats --filter works t/a.bats",
            "bats -f works t/a.bats",
            "bats --filter-tags slow t/a.bats",
        ] {
            assert!(!runs(commands), "{commands}");
        }
    }

    #[test]
    fn case_that_one_command_leaves_out_needs_another() {
        let text = format!("# bats test_tags=ipvs, ipvs:1\n{CASE}{CASE}");
        let release = "bats --filter-tags !ipvs,!slow t/a.bats";
        let check = |nightly| findings("", release, nightly, &text);
        assert_eq!(check("bats --filter-tags ipvs:1 t/a.bats"), "");
        let found = check("bats --filter-tags ipvs:2 t/a.bats");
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
    fn file_names_one_check_and_only_steps_that_exist() {
        let check = |tags| {
            let text = format!("# bats file_tags={tags}\n{CASE}");
            check_tags("plain\nsoak\n", "t/a.bats", &text).join("\n")
        };
        assert_eq!(check("release, alone, also:plain"), "");
        assert_eq!(check("nightly"), "");
        for tags in ["", "push", "release, nightly"] {
            assert!(check(tags).contains("say when the file runs"), "{tags}");
        }
        assert!(check("release, also:plai").contains("no step `plai`"));
    }

    #[test]
    fn folder_has_at_most_twenty_files() {
        let mut files: Vec<_> = (0..20).map(|it| format!("t/a/{it}")).collect();
        files.push("t/a/b/0".to_owned());
        assert_eq!(check_folders(&files), [""; 0]);
        files.push("t/a/20".to_owned());
        assert!(check_folders(&files)[0].starts_with("t/a: 21 files"));
    }

    #[test]
    fn wait_states_its_limit_and_reads_its_value_again() {
        let count = |line| check_waits("t/a.bats", line).len();
        assert_eq!(count("eventually eventually works"), 1);
        assert_eq!(count("eventually works || eventually works"), 1);
        assert_eq!(count("eventually test \"$(count)\" = 1"), 1);
        assert_eq!(count("eventually gets_no_reply a b"), 1);
        assert_eq!(
            count("is_old || eventually --within 60 test -s \"$file\""),
            0
        );
    }

    #[test]
    fn case_must_not_skip_by_itself() {
        let check = |line| findings("", "bats t/a.bats", "", &format!("{CASE}{line}"));
        assert!(check("    ! has_it || skip 'no use'").contains(":3: a skipped case"));
        assert!(check("    skip").contains(":3: a skipped case"));
        assert_eq!(check("    has_it --skip one || lacks 'it'"), "");
    }
}
