//! `cargo xtask tidy`: checks source rules that clippy cannot check.
//!
//! A file has at most 600 lines before its tests, `engine/mod.rs` at most 500. Reminders in the code name their issue.
//! `networkdb/src/engine` does not name the I/O layer below it, only one folder names `foca`, and only files in
//! `overlay-sync/src/kernel` and one of the diagnostic server name netlink. The tasks of the agent have an owner. The modules
//! in some directories import each other without a cycle, see [`cycles`]. Tags say when CI runs each bats file, see [`bats`]. All tests have
//! the same features, and shipped programs lack them, see [`features`].
//! No item is deprecated. Tests follow the commands of remedies, see [`remedies`]. The release check fits into an hour, see [`times`].
//! Exit codes: 0 clean, 1 findings or an error, 2 wrong usage.
//!
//! `cargo xtask api`: see [`api`]. `cargo xtask dist`: see [`dist`].

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

mod api;
mod bats;
mod cycles;
mod dist;
mod features;
mod remedies;
mod times;

/// Maximum number of lines of a file before its tests.
const LINES_MAX: usize = 600;

/// Maximum number of lines of `engine/mod.rs`.
const ENGINE_LINES_MAX: usize = 500;

/// Names that must not occur in the engine.
const BELOW_THE_LINE: [&str; 6] = [
    "tokio",
    "UdpSocket",
    "TcpStream",
    "TcpListener",
    "Instant::now",
    "crate::node",
];

/// Parts of the engine. Each is a folder of `networkdb/src/engine/` that does not know the engine.
const PARTS: [&str; 4] = ["tables", "broadcast", "cluster", "sessions"];

/// Files that may name the membership library.
const FOCA_FILES: [&str; 2] = [
    "networkdb/src/engine/membership/mod.rs",
    "networkdb/src/engine/membership/codec.rs",
];

/// Netlink libraries, split so that this file passes its own check.
const NETLINK: [&str; 3] = [
    concat!("netlink", "_sys"),
    concat!("netlink", "_packet_core"),
    concat!("netlink", "_packet_route"),
];

/// Paths that may name the netlink libraries.
const NETLINK_PATHS: [&str; 2] = [
    "overlay-sync/src/kernel/",
    "diagnostic/src/access/socket_owner.rs",
];

/// Calls that start a task whose panic no one learns of.
const UNOWNED: [&str; 3] = ["tokio::spawn", "thread::spawn", "thread::Builder"];

/// Directories whose tasks must have an owner, and the paths in them that do not run in the agent, or not for long.
const OWNED: [&str; 2] = ["daemon/src/", "libnetwork/src/"];
const NOT_OWNED: [&str; 3] = [
    "daemon/src/engines/docker/plugin.rs",
    "daemon/src/process/systemd.rs",
    "libnetwork/src/dns/",
];

/// Directories whose top-level modules must import each other without a cycle.
const ACYCLIC: [&str; 6] = [
    "agent/src",
    "diagnostic/src",
    "overlay-sync/src",
    "daemon/src",
    "libnetwork/src",
    "overlay-sync/src/kernel",
];

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args().skip(1).collect();
    match args.first().map_or("", String::as_str) {
        "tidy" => print_findings(),
        "api" => print_api(),
        "dist" => print_packages(&args[1..]),
        _ => finish(2, "usage: cargo xtask tidy | api | dist"),
    }
}

/// Builds packages, and prints their paths.
fn print_packages(args: &[String]) -> ExitCode {
    match dist::run(args) {
        Ok(packages) => {
            let packages = packages.iter().map(|path| path.display().to_string());
            finish(0, &packages.collect::<Vec<_>>().join("\n"))
        }
        Err(error) => finish(1, &format!("dist: {error}")),
    }
}

/// Prints the public items of `networkdb`, and their number on stderr.
fn print_api() -> ExitCode {
    match api::list() {
        Ok(items) => match writeln!(io::stderr(), "{} public items", items.len()) {
            Ok(()) => finish(0, &items.join("\n")),
            Err(_) => ExitCode::FAILURE,
        },
        Err(error) => finish(1, &format!("api: {error}")),
    }
}

/// Prints what [`tidy`] finds.
fn print_findings() -> ExitCode {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let findings = tidy(&root, &ACYCLIC).and_then(|mut findings| {
        findings.extend(bats::check(&root)?);
        findings.extend(features::check(&root)?);
        findings.extend(remedies::check(&root)?);
        findings.extend(times::check(&root)?);
        Ok(findings)
    });
    match findings {
        Ok(findings) if findings.is_empty() => finish(0, "tidy: clean"),
        Ok(findings) => finish(1, &findings.join("\n")),
        Err(error) => finish(1, &format!("tidy: {error}")),
    }
}

/// Prints a text and returns the exit code.
fn finish(code: u8, text: &str) -> ExitCode {
    match writeln!(io::stdout(), "{text}") {
        Ok(()) => ExitCode::from(code),
        Err(_) => ExitCode::FAILURE,
    }
}

/// Runs a command in a directory, and returns what it prints.
fn output(dir: &Path, command: &[&str]) -> io::Result<String> {
    let mut process = Command::new(command[0]);
    process.args(&command[1..]).current_dir(dir);
    let output = process.stderr(Stdio::inherit()).output()?;
    if !output.status.success() {
        let text = format!("{}: {}", command.join(" "), output.status);
        return Err(io::Error::other(text));
    }
    String::from_utf8(output.stdout).map_err(io::Error::other)
}

/// Checks every Rust file of the workspace, sorted by path, and then the imports in the `acyclic` directories.
fn tidy(root: &Path, acyclic: &[&str]) -> io::Result<Vec<String>> {
    let mut files = Vec::new();
    collect(root, "rs", &mut files)?;
    files.sort();
    let mut findings = Vec::new();
    for file in files {
        let text = fs::read_to_string(&file)?;
        let name = file.strip_prefix(root).unwrap_or(&file);
        findings.extend(check(&name.to_string_lossy(), &text));
    }
    for dir in acyclic {
        findings.extend(cycles::check(root, dir)?);
    }
    Ok(findings)
}

/// Collects the files with an extension below a directory. Skips hidden directories and build output.
fn collect(dir: &Path, extension: &str, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            let name = entry.file_name();
            if name != "target" && !name.to_string_lossy().starts_with('.') {
                collect(&path, extension, files)?;
            }
        } else if path.extension().is_some_and(|it| it == extension) {
            files.push(path);
        }
    }
    Ok(())
}

/// Returns the findings of one file.
fn check(name: &str, text: &str) -> Vec<String> {
    let mut findings = Vec::new();
    let mut find =
        |line: usize, message: String| findings.push(format!("{name}:{line}: {message}"));
    let is_tests = |line: &str| line.trim_start().starts_with("#[cfg(test)]");
    let lines = text.lines().take_while(|line| !is_tests(line)).count();
    let limit = if name.ends_with("engine/mod.rs") {
        ENGINE_LINES_MAX
    } else {
        LINES_MAX
    };
    if lines > limit && !is_test_file(name) {
        find(
            limit + 1,
            format!("{lines} lines before the tests, the limit is {limit}"),
        );
    }
    let is_below = |paths: &[&str]| paths.iter().any(|path| name.starts_with(path));
    let in_engine = name.starts_with("networkdb/src/engine/");
    let in_source = name.starts_with("networkdb/") && name.contains("/src/");
    let part = name.strip_prefix("networkdb/src/engine/");
    let part = part.and_then(|path| path.split_once('/'));
    let in_part = part.is_some_and(|(folder, _)| PARTS.contains(&folder));
    for (number, line) in (1..).zip(text.lines()) {
        // Split so that this file passes its own check.
        if let Some((_, rest)) = line.split_once(concat!("TO", "DO"))
            && !names_issue(rest)
        {
            find(
                number,
                concat!("TO", "DO without an issue, write it as TO", "DO(#123)").into(),
            );
        }
        let code = line.split("//").next().unwrap_or_default();
        if is_deprecation(code) {
            find(number, "delete the item, and do not deprecate it".into());
        }
        let in_tests = number > lines || is_test_file(name);
        for word in BELOW_THE_LINE {
            // Tests need a start time.
            let excused = in_tests && word == "Instant::now";
            if in_engine && !excused && names(code, word) {
                find(number, format!("the engine names {word}"));
            }
        }
        if name.starts_with("networkdb/src/wire/") && names(code, "crate::engine") {
            find(number, "the wire format names the engine".into());
        }
        if in_part && names(code, "Engine") {
            find(number, "a part of the engine names the engine".into());
        }
        if in_source && !FOCA_FILES.contains(&name) && names(code, "foca") {
            find(
                number,
                format!("only {} may name foca", FOCA_FILES.join(" and ")),
            );
        }
        if is_below(&OWNED)
            && !is_below(&NOT_OWNED)
            && !in_tests
            && UNOWNED.iter().any(|it| names(code, it))
        {
            find(number, "start tasks with base::tasks".into());
        }
        if !is_below(&NETLINK_PATHS) && NETLINK.iter().any(|word| names(code, word)) {
            let paths = NETLINK_PATHS.join(" and ");
            find(number, format!("only {paths} may name netlink"));
        }
    }
    findings
}

/// Returns true if a file has only tests.
fn is_test_file(name: &str) -> bool {
    name.ends_with("/tests.rs") || name.contains("/tests/")
}

/// Returns true if a line of code is an attribute that deprecates an item, or that allows the use of such an item.
fn is_deprecation(code: &str) -> bool {
    let code = code.trim_start();
    let outside_of_text = code.split('"').step_by(2);
    ["#[", "#!["].iter().any(|it| code.starts_with(it))
        && names(&outside_of_text.collect::<String>(), "deprecated")
}

/// Returns true if a text starts with `(#123)`.
fn names_issue(text: &str) -> bool {
    let number = text
        .strip_prefix("(#")
        .and_then(|rest| rest.split_once(')'));
    number.is_some_and(|(digits, _)| {
        !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit())
    })
}

/// Returns true if the code has `word` as a whole path segment.
fn names(code: &str, word: &str) -> bool {
    let is_part = |c: char| c.is_alphanumeric() || c == '_';
    code.match_indices(word).any(|(at, _)| {
        let before = code[..at].chars().next_back().is_some_and(is_part);
        let after = code[at + word.len()..].chars().next().is_some_and(is_part);
        !before && !after
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_file_is_reported_without_counting_tests() {
        let lines = |count| "x\n".repeat(count);
        assert!(check("a/src/b.rs", &lines(600)).is_empty());
        assert_eq!(
            check("a/src/b.rs", &lines(601)),
            ["a/src/b.rs:601: 601 lines before the tests, the limit is 600"]
        );
        let with_tests = lines(600) + "#[cfg(test)]\n" + &lines(900);
        assert!(check("a/src/b.rs", &with_tests).is_empty());
        assert!(check("a/src/tests.rs", &lines(601)).is_empty());
        assert_eq!(check("networkdb/src/engine/mod.rs", &lines(501)).len(), 1);
    }

    #[test]
    fn reminder_needs_an_issue() {
        let reminder =
            |rest: &str| check("a/src/b.rs", &format!("\n// {}{rest}", concat!("TO", "DO")));
        assert!(reminder("(#12): later").is_empty());
        for rest in [": later", "(me)", "(#)", "(#x)"] {
            assert_eq!(reminder(rest).len(), 1, "{rest}");
            assert!(reminder(rest)[0].starts_with("a/src/b.rs:2: "));
        }
    }

    #[test]
    fn no_item_is_deprecated() {
        for attribute in [
            "[deprecated]",
            "[deprecated(note = \"use b\")]",
            "[cfg_attr(feature = \"a\", deprecated)]",
            "![expect(deprecated, reason = \"a\")]",
        ] {
            let code = format!("    #{attribute}");
            assert_eq!(check("a/src/b.rs", &code).len(), 1, "{code}");
        }
        for code in ["// deprecated", "#[error(\"deprecated by Docker\")]"] {
            assert!(check("a/src/b.rs", code).is_empty(), "{code}");
        }
    }

    #[test]
    fn engine_must_not_name_the_io_layer() {
        let file = "networkdb/src/engine/store.rs";
        for code in [
            "use tokio::sync;",
            "use std::net::UdpSocket;",
            "std::net::TcpStream::connect",
            "let now = Instant::now();",
            "use crate::node::Driver;",
        ] {
            assert_eq!(check(file, code).len(), 1, "{code}");
            assert!(
                check("networkdb/src/node/udp.rs", code).is_empty(),
                "{code}"
            );
        }
        let clock = "let now = Instant::now();";
        assert!(check(file, &format!("#[cfg(test)]\n{clock}")).is_empty());
        for code in ["// like tokio", "crate::nodes", "let tokios = 1;"] {
            assert!(check(file, code).is_empty(), "{code}");
        }
    }

    #[test]
    fn wire_format_does_not_name_the_engine() {
        let code = "use crate::engine::Digest;";
        assert_eq!(check("networkdb/src/wire/mod.rs", code).len(), 1);
        assert!(check("networkdb/src/node/mod.rs", code).is_empty());
    }

    #[test]
    fn parts_of_the_engine_do_not_name_it() {
        let code = "impl Engine {";
        for part in PARTS {
            let file = format!("networkdb/src/engine/{part}/mod.rs");
            assert_eq!(check(&file, code).len(), 1, "{file}");
            assert!(check(&file, "/// An Engine owns it.").is_empty());
        }
        assert!(check("networkdb/src/engine/mod.rs", code).is_empty());
    }

    #[test]
    fn only_listed_files_may_name_foca() {
        let code = "use foca::Foca;";
        assert_eq!(check("networkdb/src/engine/mod.rs", code).len(), 1);
        for file in FOCA_FILES {
            assert!(check(file, code).is_empty(), "{file}");
        }
    }

    #[test]
    fn only_the_kernel_layer_may_name_netlink() {
        for word in NETLINK {
            let code = format!("use {word}::constants;");
            assert_eq!(check("overlay-sync/src/plan.rs", &code).len(), 1);
            assert_eq!(check("agent/src/main.rs", &code).len(), 1);
            let file = "overlay-sync/src/kernel/rows.rs";
            assert!(check(file, &code).is_empty(), "{word}");
        }
    }

    #[test]
    fn files_of_every_member_are_checked() {
        let root = tempfile::tempdir().unwrap();
        for member in ["one", "nested/two", "target", ".hidden"] {
            let source = root.path().join(member).join("src");
            fs::create_dir_all(&source).unwrap();
            fs::write(source.join("lib.rs"), concat!("// TO", "DO")).unwrap();
        }
        let findings = tidy(root.path(), &[]).unwrap();
        assert_eq!(findings.len(), 2);
        assert!(findings[0].starts_with("nested/two/src/lib.rs:1: "));
    }

    #[test]
    fn task_of_the_agent_needs_an_owner() {
        let text = "tokio::spawn(run());\n";
        assert_eq!(check("daemon/src/shim.rs", text).len(), 1);
        assert!(check("agent/src/commands/demo.rs", text).is_empty());
    }
}
