//! The shim holds descriptors when its clients end, when it is killed itself, and while it is replaced.

use std::fs::{self, File};
use std::io::{ErrorKind, Read as _, Seek as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use lab::e2e::process::{SOON, Signal, binary, copy_binary, until};
use overlay_sync::shim::{Entry, Shim};
use rustix::process::{Pid, kill_process, test_kill_process};

/// Returns an entry with an open file that contains a text.
fn entry(key: &str, content: &str) -> Result<Entry> {
    let mut file = tempfile::tempfile()?;
    file.write_all(content.as_bytes())?;
    Ok(Entry {
        key: key.to_owned(),
        text: format!("text of {key}"),
        descriptors: vec![file.into()],
    })
}

/// Returns the key, the text and the content of the open file of an entry.
fn content(entry: &Entry) -> Result<[String; 3]> {
    let descriptor: &OwnedFd = entry.descriptors.first().context("a descriptor")?;
    let mut file = File::from(descriptor.try_clone()?);
    let mut content = String::new();
    file.rewind()?;
    file.read_to_string(&mut content)?;
    Ok([entry.key.clone(), entry.text.clone(), content])
}

/// Returns what a further client reads.
fn held(dir: &Path) -> Result<Vec<[String; 3]>> {
    let (_, held) = Shim::open(dir, None)?;
    held.iter().map(content).collect()
}

fn pid(shim: &Shim) -> Result<Pid> {
    let id = shim.process().context("started by this process")?;
    Pid::from_raw(i32::try_from(id)?).context("a process id")
}

/// Waits until the shim has these entries.
fn wait_for(dir: &Path, wanted: &[[String; 3]]) -> Result<()> {
    let is_complete = || Ok(held(dir).is_ok_and(|held| held == wanted));
    until("the shim to hold all entries", SOON, is_complete).map(drop)
}

#[test]
fn descriptors_outlive_the_client_the_shim_and_its_version() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let program = binary()?;
    ensure!(Shim::open(dir, None).is_err(), "no shim runs yet");
    let (shim, found) = Shim::open(dir, Some(&program))?;
    ensure!(found.is_empty(), "{found:?}");
    let entries = [entry("a", "first")?, entry("b", "second")?];
    let wanted: Vec<_> = entries.iter().map(content).collect::<Result<_>>()?;
    for entry in entries {
        shim.put(entry);
    }
    wait_for(dir, &wanted)?;

    // The client restores a killed shim.
    let first = pid(&shim)?;
    kill_process(first, Signal::KILL)?;
    wait_for(dir, &wanted)?;
    let second = pid(&shim)?;
    ensure!(first != second);

    // The shim outlives the client and continues with the program of the next one.
    drop(shim);
    let next = dir.join("next");
    copy_binary(&next)?;
    let other = Shim::open(dir, None)?;
    let (shim, found) = Shim::open(dir, Some(&next))?;
    let found: Vec<_> = found.iter().map(content).collect::<Result<_>>()?;
    ensure!(found == wanted, "{found:?}");
    ensure!(shim.process().is_none(), "the shim was started again");
    drop(other);
    wait_for(dir, &wanted)?;

    // A program that cannot run changes nothing.
    let text = dir.join("text");
    fs::write(&text, "echo this is not a program")?;
    let (unusable, found) = Shim::open(dir, Some(&text))?;
    ensure!(found.len() == wanted.len());
    drop(unusable);
    wait_for(dir, &wanted)?;

    // Without entries and clients it ends.
    for [key, ..] in &wanted {
        shim.remove(key);
    }
    drop(shim);
    until("the shim to end", SOON, || Ok(has_ended(second)))?;
    Ok(())
}

// Only root can read which program the shim runs.
#[test]
#[ignore = "needs root"]
fn as_root_shim_continues_with_the_program_of_the_next_client() -> Result<()> {
    if lab::skip::if_missing(lab::hosts::check_root().err().map(|it| it.to_string()))? {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let (dir, next) = (dir.path(), dir.path().join("next"));
    copy_binary(&next)?;
    let (first, _) = Shim::open(dir, Some(&binary()?))?;
    let running = format!("/proc/{}/exe", pid(&first)?.as_raw_nonzero());
    let kept = entry("a", "first")?;
    let wanted = [content(&kept)?];
    first.put(kept);
    wait_for(dir, &wanted)?;
    drop(first);

    let (second, _) = Shim::open(dir, Some(&next))?;
    let running = fs::read_link(running)?;
    second.remove("a");
    ensure!(running == next, "the shim runs {}", running.display());
    Ok(())
}

#[test]
fn hung_shim_of_an_earlier_client_is_replaced() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (dir, program) = (dir.path(), binary()?);
    let (earlier, _) = Shim::open(dir, Some(&program))?;
    let hung = pid(&earlier)?;
    let kept = entry("a", "first")?;
    let wanted = [content(&kept)?];
    earlier.put(kept);
    wait_for(dir, &wanted)?;
    drop(earlier);

    // It has the only copy, so the next client continues it.
    kill_process(hung, Signal::STOP)?;
    let (shim, found) = Shim::open_or_retry(dir, &program)?;
    found.into_iter().for_each(|entry| shim.put(entry));
    wait_for(dir, &wanted)?;
    until("an answer to a probe", SOON, || {
        Ok(shim
            .probe()
            .is_ok_and(|counters| counters["descriptors"] == 1))
    })?;

    kill_process(hung, Signal::STOP)?;
    until("a probe to fail", SOON, || Ok(shim.probe().is_err()))?;
    shim.replace()?;
    until("the shim to end", SOON, || Ok(has_ended(hung)))?;
    wait_for(dir, &wanted)?;
    let log = fs::read_to_string(dir.join("shim.log"))?;
    ensure!(log.matches("shim started").count() == 2, "{log}");
    shim.remove("a");
    Ok(())
}

#[test]
fn shim_that_cannot_start_is_tried_again() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (dir, program) = (dir.path(), dir.path().join("program"));
    let (shim, _) = Shim::open_or_retry(dir, &program)?;
    let error = shim.probe().err().context("no shim runs")?;
    ensure!(
        error.kind() == ErrorKind::NotConnected && !shim.is_connected(),
        "{error}"
    );
    let kept = entry("a", "first")?;
    let wanted = [content(&kept)?];
    shim.put(kept);
    shim.put(entry("b", "second")?);
    shim.remove("b");

    // It needs longer than the first connection waits.
    let script = dir.join("script");
    fs::write(
        &script,
        format!("#!/bin/sh\nsleep 3\nexec '{}' shim\n", binary()?.display()),
    )?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
    fs::rename(script, program)?;
    until("the shim to answer", 3 * SOON, || Ok(shim.is_connected()))?;
    wait_for(dir, &wanted)?;
    shim.remove("a");
    Ok(())
}

#[test]
fn refused_entry_is_reported_until_it_is_removed() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (shim, _) = Shim::open(dir.path(), Some(&binary()?))?;
    shim.put(Entry {
        text: "x".repeat(5_000),
        ..entry("large", "")?
    });
    for _ in 0..2 {
        until("a refusal", SOON, || {
            Ok(shim.retry_refused().contains_key("large"))
        })?;
    }
    shim.remove("large");
    ensure!(shim.retry_refused().is_empty());
    Ok(())
}

/// Returns true if a process has ended, also if its parent has not waited for it.
fn has_ended(process: Pid) -> bool {
    let status = fs::read_to_string(format!("/proc/{}/status", process.as_raw_nonzero()));
    let is_zombie = status.is_ok_and(|status| status.contains("State:\tZ"));
    is_zombie || test_kill_process(process).is_err()
}
