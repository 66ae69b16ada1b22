//! Starts containers with `podman run` on a bridge of Podman and on a network of the cluster, in turn.
//!
//! The host is that of `podman/containers.bats`. Each network has a running container, so no start pays for the first endpoint of a network.

use std::fs::{self, File};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::e2e::process::{binary, now};
use lab::hosts::Hosts;
use lab::skip;
use tempfile::TempDir;

use super::docker::median;
use super::figure::{Report, Unit};
use super::rows::{Mode, Size};

/// Podman's default bridge has no names, so a network that has them is the rival.
const NETWORKS: [&str; 3] = ["podman", "local", "ours"];

/// Directory with the functions of the integration tests.
const FUNCTIONS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../integration/lib");

/// A booted host. Drop it before its hosts.
struct System {
    hosts: String,
    files: TempDir,
}

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    if mode.size == Size::Smoke && skip::unless_installed(&["debootstrap", "busybox"])? {
        return Ok(());
    }
    let name = format!("benchpo{}", std::process::id() % 10_000);
    let _hosts = Hosts::up(&name, 1, 135)?;
    let host = System {
        hosts: name,
        files: tempfile::tempdir()?,
    };
    fs::copy(binary()?, host.files.path().join("networkdb"))?;
    host.call("start_podman 1; copy_program 1; in_system 1 networkdb init --encrypted=false")?;
    host.time("networkdb network create ours")?;
    host.time("podman network create local")?;
    let start = |name: &str, network: &str| {
        host.time(&format!(
            "podman run --detach --name {name} --network {network} box sleep 3600"
        ))
    };
    for network in NETWORKS {
        start(network, network)?;
    }
    let mut times = NETWORKS.map(|_| Vec::new());
    for round in 0..mode.pick(1, 30, 150) {
        // A removal can slow the next start down, so the order changes.
        for turn in round..round + NETWORKS.len() {
            let index = turn % NETWORKS.len();
            times[index].push(start("timed", NETWORKS[index])?);
            host.time("podman rm --force timed")?;
        }
    }
    let [default, bridge, ours] = times;
    report.times("podman run", &ours);
    report.on("Podman's bridge").times("podman run", &bridge);
    report
        .on("Podman's default bridge")
        .times("podman run", &default);
    let ratio = median(&ours) / median(&bridge);
    report.add("podman run: relative to its bridge", Unit::Number, &[ratio]);
    Ok(())
}

impl System {
    /// Runs functions of the integration tests.
    fn call(&self, script: &str) -> Result<()> {
        let load = r#"bats_require_minimum_version() { :; }; for file in helpers engine system podman; do . "$0/$file.bash"; done"#;
        // Processes that outlive the script would keep a pipe open.
        let log = self.files.path().join("log");
        let mut command = Command::new("bash");
        command.args(["-ec", &format!("{load}; {script}"), FUNCTIONS]);
        command
            .env("HOSTS", &self.hosts)
            .env("BATS_FILE_TMPDIR", self.files.path());
        let status = command
            .stdout(Stdio::null())
            .stderr(File::create(&log)?)
            .status()?;
        ensure!(status.success(), "{script}: {}", fs::read_to_string(log)?);
        Ok(())
    }

    /// Runs a command of words without quotes on the host, and returns its duration.
    fn time(&self, line: &str) -> Result<Duration> {
        let pid = fs::read_to_string(self.files.path().join("system1.system"))?;
        let mut command = Command::new("nsenter");
        command
            .args(["--target", pid.trim(), "--all", "--"])
            .args(line.split_whitespace());
        let start = now();
        let output = command.stdin(Stdio::null()).output()?;
        ensure!(
            output.status.success(),
            "{line}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(start.elapsed())
    }
}

impl Drop for System {
    /// After an error `Hosts` still kills its processes.
    fn drop(&mut self) {
        drop(self.call("remove_systems 1"));
    }
}
