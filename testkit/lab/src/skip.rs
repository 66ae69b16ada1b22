//! Skips a test for which this machine lacks root, a program or a kernel feature. In CI such a test fails.

use std::io::{self, Write as _};
use std::{env, thread};

use anyhow::{Result, ensure};
use overlay_sync::program;

/// Prints that the calling test is skipped, and why. Returns an error instead if the variable `CI` is set.
pub fn because(reason: &str) -> Result<()> {
    ensure!(
        env::var_os("CI").is_none(),
        "{reason}; no test may be skipped in CI"
    );
    // The test harness names the thread after the test, and captures only what the print macros write.
    let thread = thread::current();
    let line = format!("SKIPPED {}: {reason}\n", thread.name().unwrap_or("test"));
    Ok(io::stderr().write_all(line.as_bytes())?)
}

/// Returns true, after a call of [`because`], if there is a reason to skip the test.
pub fn if_missing(reason: Option<String>) -> Result<bool> {
    let skipped = reason.map(|reason| because(&reason)).transpose()?;
    Ok(skipped.is_some())
}

/// Returns true, after a call of [`because`], if one of the programs is not installed.
pub fn unless_installed(programs: &[&str]) -> Result<bool> {
    if_missing(missing_programs(programs))
}

/// Names the programs that are neither in the `PATH` nor in a directory of the system; `None` if all are there.
#[must_use]
pub fn missing_programs(programs: &[&str]) -> Option<String> {
    let path = env::var_os("PATH").unwrap_or_default();
    let is_in_path = |name: &str| env::split_paths(&path).any(|dir| dir.join(name).is_file());
    let mut missing = programs.to_vec();
    missing.retain(|name| !is_in_path(name) && program::find(name).is_none());
    (!missing.is_empty()).then(|| format!("not installed: {}", missing.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_missing_programs_are_named() {
        assert_eq!(missing_programs(&["sh"]), None);
        let missing = missing_programs(&["nosuch-1", "sh", "nosuch-2"]);
        assert_eq!(missing.unwrap(), "not installed: nosuch-1, nosuch-2");
    }
}
