//! Runs the program `nft` in a namespace. A script is one transaction; tables are read as JSON.
//!
//! The program is the stable interface of nftables. Its netlink messages contain register expressions, and the
//! available libraries are copyleft or run the same program.

pub(super) mod generation;
pub(super) mod table;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write as _};
use std::process::Stdio;
use std::thread;

use serde_json::Value;

use super::sys::netns;
use super::sys::socket::RequestError;
use crate::program;
use crate::record::Protocol;

/// Error text if the program is not installed.
const MISSING: &str =
    "the program nft is not installed in /usr/sbin or another system directory (Debian: nftables)";

/// Oldest version of the program that accepts all our rules.
const VERSION_MIN: [u32; 3] = [0, 9, 8];

/// Longest part of the program's error output that is reported, in characters.
const ERROR_CHARS_MAX: usize = 300;

/// Applies a script in a namespace, or in that of the calling thread. On an error, nothing has changed.
pub(super) fn apply(namespace: Option<&File>, script: &str) -> Result<(), RequestError> {
    if script.is_empty() {
        return Ok(());
    }
    let applied = run(namespace, &["-f", "-"], script).map(drop);
    applied.map_err(|error| too_old().map_or(error, |reason| RequestError::custom(&reason)))
}

/// Reads a table of the family `inet`; returns `None` if it does not exist.
pub(super) fn list(
    namespace: Option<&File>,
    table: &str,
) -> Result<Option<Vec<Value>>, RequestError> {
    // Most networks have no services, and the program takes milliseconds.
    if let Some(namespace) = namespace
        && netns::inside(namespace, || generation::lacks_table(table))?
    {
        return Ok(None);
    }
    let output = run(namespace, &["-j", "list", "table", "inet", table], "");
    let output = match output {
        Err(error) if error.to_string().contains("No such file or directory") => {
            return Ok(None);
        }
        output => output?,
    };
    parse_objects(&output).map(Some)
}

/// Reads all tables of the calling thread's namespace. There are none without the program.
pub(super) fn list_all() -> Result<Vec<Value>, RequestError> {
    match run(None, &["-j", "list", "ruleset"], "") {
        Err(error) if error.to_string() == MISSING => Ok(Vec::new()),
        output => parse_objects(&output?),
    }
}

fn parse_objects(output: &[u8]) -> Result<Vec<Value>, RequestError> {
    // Comments can have any bytes.
    let mut read: Value = serde_json::from_str(&String::from_utf8_lossy(output))
        .map_err(|error| RequestError::custom(&format!("nft did not return JSON: {error}")))?;
    let Value::Array(objects) = read["nftables"].take() else {
        return Err(RequestError::custom("nft did not return a list of objects"));
    };
    Ok(objects)
}

/// Counts the rules of each chain in the output of [`list`].
pub(super) fn count_rules(objects: &[Value]) -> BTreeMap<&str, usize> {
    let mut counts = BTreeMap::new();
    let rules = objects.iter().filter_map(|object| object.get("rule"));
    for chain in rules.filter_map(|rule| rule["chain"].as_str()) {
        *counts.entry(chain).or_default() += 1;
    }
    counts
}

/// Returns true if each chain has the expected number of rules. It has not if another program flushed a chain; the
/// table is then created again.
pub(super) fn has_rules(objects: &[Value], wanted: &[(&str, usize)]) -> bool {
    let counts = count_rules(objects);
    let mut wanted = wanted.iter();
    wanted.all(|(chain, count)| counts.get(chain).copied().unwrap_or_default() == *count)
}

/// Returns the elements of a set or a map.
pub(super) fn elements(set: &Value) -> impl Iterator<Item = &Value> {
    set["elem"].as_array().into_iter().flatten()
}

/// Parses a protocol and a port number.
pub(super) fn parse_port(value: &Value) -> Option<(Protocol, u16)> {
    let [protocol, port] = value["concat"].as_array()?.as_slice() else {
        return None;
    };
    let port = u16::try_from(port.as_u64()?).ok()?;
    Some((Protocol::from_name(protocol.as_str()?)?, port))
}

/// Removes the existing ones of these tables of the family `inet`.
pub(super) fn remove(namespace: Option<&File>, tables: &[&str]) -> Result<(), RequestError> {
    // `delete table` fails for a missing table, and `table` has no effect on an existing one.
    let lines = tables
        .iter()
        .map(|table| format!("table inet {table}\ndelete table inet {table}\n"));
    let script: String = lines.collect();
    match apply(namespace, &script) {
        // Without the program, no table was created.
        Err(error) if error.to_string() == MISSING => Ok(()),
        outcome => outcome,
    }
}

/// Returns the reason if the program cannot be used here.
pub(super) fn unavailable_reason(namespace: Option<&File>) -> Option<String> {
    let outcome = run(namespace, &["list", "tables"], "");
    outcome
        .err()
        .map(|error| error.to_string())
        .or_else(too_old)
}

/// Returns the reason if the program is too old.
fn too_old() -> Option<String> {
    let output = program::command(&program::find("nft")?)
        .arg("--version")
        .output();
    judge_version(&String::from_utf8_lossy(&output.ok()?.stdout))
}

/// Does the same for a line such as `nftables v0.9.3 (Topsy)`.
fn judge_version(line: &str) -> Option<String> {
    let version = line.split(' ').nth(1)?.strip_prefix('v')?;
    let numbers = version.split('.').map(|it| it.trim().parse().ok());
    let numbers: Vec<u32> = numbers.collect::<Option<_>>()?;
    let [major, minor, patch] = VERSION_MIN;
    (numbers[..] < VERSION_MIN[..]).then(|| {
        format!("the program nft has version {version}; upgrade nftables to {major}.{minor}.{patch} or later")
    })
}

fn run(namespace: Option<&File>, args: &[&str], script: &str) -> Result<Vec<u8>, RequestError> {
    let path = program::find("nft").ok_or_else(|| RequestError::custom(MISSING))?;
    let work = || -> io::Result<_> {
        let mut command = program::command(&path);
        command.args(args).stdin(Stdio::piped());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        // A child process runs in the namespace of the thread that starts it.
        let mut child = command.spawn()?;
        let mut input = child.stdin.take();
        thread::scope(|scope| {
            // The program may write output before it has read all input.
            scope.spawn(move || {
                // If the program does not read all input, it reports an error itself.
                input.as_mut().map(|to| to.write_all(script.as_bytes()))
            });
            child.wait_with_output()
        })
    };
    let work = || match script {
        "" => work(),
        _ => generation::transact(work),
    };
    let output = match namespace {
        Some(namespace) => netns::inside(namespace, work),
        None => work(),
    }?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let message = String::from_utf8_lossy(&output.stderr);
    let message = message.split_whitespace().collect::<Vec<_>>().join(" ");
    let message: String = message.chars().take(ERROR_CHARS_MAX).collect();
    Err(RequestError::custom(&format!("nft: {message}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_versions_are_named() {
        let old = judge_version("nftables v0.9.3 (Topsy)\n").unwrap();
        assert!(old.contains("0.9.3; upgrade nftables to 0.9.8"), "{old}");
        for version in ["0.9.8", "0.10.0", "1.0.6.1"] {
            assert_eq!(
                judge_version(&format!("nftables v{version} (Name)\n")),
                None
            );
        }
    }
}
