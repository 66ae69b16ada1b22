//! Tables of nftables: [`table`] writes them, [`netlink`] reads them, and [`generation`] follows their changes.
//!
//! This file runs the program `nft` in a namespace. A script is one transaction; tables are read as JSON.
//!
//! The program is used because it is the stable interface of nftables. The netlink interface needs rules compiled to
//! register expressions, and the available libraries are copyleft or run the same program.

pub(super) mod generation;
pub(super) mod headers;
pub(super) mod netlink;
pub(super) mod sets;
pub(super) mod table;

use std::fs::File;

use rustix::io::Errno;
use serde_json::{Value, json};

use self::netlink::{BRIDGE, INET};
use super::sys::netns;
use super::sys::socket::RequestError;
use crate::program;

/// Error text if the program is not installed.
const MISSING: &str =
    "the program nft is not installed in /usr/sbin or another system directory (Debian: nftables)";

/// Error text if the program cannot enlarge the buffer of its socket.
const TOO_LONG: &str = "the rules exceed the send buffer that nft has in a user namespace; outside of the container, raise net.core.wmem_default and net.core.wmem_max";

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
    applied.map_err(|error| {
        if error.to_string().contains("Message too long") {
            return RequestError::custom(TOO_LONG);
        }
        let is_refused = error.errno == 0;
        let reason = is_refused.then(too_old).flatten();
        reason.map_or(error, |reason| RequestError::custom(&reason))
    })
}

/// Returns the error that a script would have. Changes nothing.
pub(super) fn check(script: &str) -> Result<(), RequestError> {
    execute(None, &["--check", "-f", "-"], script, false).map(drop)
}

/// Reads a table of the family `inet`; returns `None` if it does not exist.
pub(super) fn list(
    namespace: Option<&File>,
    table: &str,
) -> Result<Option<Vec<Value>>, RequestError> {
    // Check by netlink first, because most networks have no services, and `nft` takes milliseconds to start.
    if !inside(namespace, || netlink::has_table(INET, table))? {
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

/// Reads all tables of the calling thread's namespace, without the elements of named sets and maps. Returns no tables
/// if `nft` is not installed.
pub(super) fn list_all() -> Result<Vec<Value>, RequestError> {
    match run(None, &["-j", "--terse", "list", "ruleset"], "") {
        Err(error) if error.is(Errno::NOPKG) => Ok(Vec::new()),
        output => parse_objects(&output?),
    }
}

/// Reads the elements of a `set` or a `map` that [`list_all`] has returned. Returns no elements if it was removed
/// since.
pub(super) fn list_elements(kind: &str, set: &Value) -> Result<Value, RequestError> {
    let named = json!({"family": set["family"], "table": set["table"], "name": set["name"]});
    // Send the command as JSON, because not every name can be written as a command-line argument.
    let command = json!({"nftables": [{"list": {kind: named}}]}).to_string();
    let mut objects = match execute(None, &["-j", "-f", "-"], &command, false) {
        Err(error) if error.to_string().contains("No such file or directory") => Vec::new(),
        output => parse_objects(&output?)?,
    };
    let listed = objects.iter_mut().find_map(|it| it.get_mut(kind));
    Ok(listed.map(|it| it["elem"].take()).unwrap_or_default())
}

fn parse_objects(output: &[u8]) -> Result<Vec<Value>, RequestError> {
    // Decode lossily, because comments in rules can contain any bytes.
    let mut read: Value = serde_json::from_str(&String::from_utf8_lossy(output))
        .map_err(|error| RequestError::custom(&format!("nft did not return JSON: {error}")))?;
    let Value::Array(objects) = read["nftables"].take() else {
        return Err(RequestError::custom("nft did not return a list of objects"));
    };
    Ok(objects)
}

/// Returns the elements of a set or a map.
pub(super) fn elements(set: &Value) -> impl Iterator<Item = &Value> {
    set["elem"].as_array().into_iter().flatten()
}

/// Removes those of the given tables that exist.
pub(super) fn remove(
    namespace: Option<&File>,
    family: u8,
    tables: &[&str],
) -> Result<(), RequestError> {
    let held = inside(namespace, || netlink::tables(family))?;
    let held = held.iter().filter(|it| tables.contains(&it.as_str()));
    let script: String = held.map(|table| removal(family, table)).collect();
    match apply(namespace, &script) {
        // If `nft` is not installed, we cannot have created a table, so there is nothing to remove.
        Err(error) if error.is(Errno::NOPKG) => Ok(()),
        outcome => outcome,
    }
}

/// Runs `work` in a namespace, or in that of the calling thread.
pub(super) fn inside<T: Send>(
    namespace: Option<&File>,
    work: impl FnOnce() -> Result<T, RequestError> + Send,
) -> Result<T, RequestError> {
    match namespace {
        Some(namespace) => netns::inside(namespace, || Ok(work()))?,
        None => work(),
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

/// Returns commands that remove a table. They first create the table if it is missing, because `delete table` would
/// otherwise fail.
fn removal(family: u8, table: &str) -> String {
    let family = keyword(family);
    format!("table {family} {table}\ndelete table {family} {table}\n")
}

fn keyword(family: u8) -> &'static str {
    if family == BRIDGE { "bridge" } else { "inet" }
}

/// Returns the reason if the program is too old.
fn too_old() -> Option<String> {
    let mut command = program::command(&program::find("nft")?);
    let output = program::output(command.arg("--version"), "");
    judge_version(&String::from_utf8_lossy(&output.ok()?.stdout))
}

/// Returns the reason if the version in a line such as `nftables v0.9.3 (Topsy)` is too old.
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
    execute(namespace, args, script, !script.is_empty())
}

fn execute(
    namespace: Option<&File>,
    args: &[&str],
    script: &str,
    is_change: bool,
) -> Result<Vec<u8>, RequestError> {
    let path =
        program::find("nft").ok_or_else(|| RequestError::explained(Errno::NOPKG, MISSING))?;
    // A child process runs in the namespace of the thread that starts it.
    let work = || program::output(program::command(&path).args(args), script);
    let output = inside(namespace, || match is_change {
        false => Ok(work()?),
        true => generation::transact(|| Ok(work()?)),
    })?;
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
