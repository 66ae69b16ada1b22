//! Docker on a simulated host.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use lab::e2e::process::{Process, SOON, binary, until};
use lab::hosts::Hosts;
use lab::skip;
use rustix::process::Signal;
use tempfile::TempDir;

use super::rows::{Mode, Size};

/// Gives a host its own `/run` and `/var/lib` in the directory `$0`, prepares an image there, and runs Docker.
const START_DOCKER: &str = r#"
    cd "$0"
    mkdir -p cgroup lib image/bin
    cp "$(command -v busybox)" image/bin/sleep
    tar -C image -cf lib/image.tar .
    # The new sysfs belongs to the network namespace. The control groups move over to it.
    mount --rbind /sys/fs/cgroup cgroup
    mount -t sysfs sysfs /sys
    mount --rbind cgroup /sys/fs/cgroup
    mount -t tmpfs tmpfs /run
    mount --bind lib /var/lib
    echo mounted
    exec dockerd"#;

/// A running Docker. Drop it before its hosts.
pub(super) struct Engine {
    dockerd: Process,
    networkdb: PathBuf,
    _files: TempDir,
}

/// Returns true for a smoke test on a machine without Docker.
pub(super) fn is_skipped(mode: Mode) -> Result<bool> {
    let programs = ["docker", "dockerd", "busybox"];
    Ok(mode.size == Size::Smoke && skip::unless_installed(&programs)?)
}

impl Engine {
    pub(super) fn start(hosts: &Hosts, host: usize) -> Result<Self> {
        Self::start_with(hosts, host, binary()?)
    }

    /// Does the same for a host that has another program as `networkdb`.
    pub(super) fn start_with(hosts: &Hosts, host: usize, networkdb: PathBuf) -> Result<Self> {
        let files = tempfile::tempdir()?;
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", hosts.namespace(host).display()));
        command.args(["unshare", "--mount", "sh", "-ec", START_DOCKER]);
        command.arg(files.path());
        let dockerd = Process::start_command(command)?;
        // Before that, commands would reach the Docker of this machine.
        dockerd.line("mounted", 1)?;
        let engine = Self {
            dockerd,
            networkdb,
            _files: files,
        };
        engine.wait_for("docker version")?;
        engine.run("docker import /var/lib/image.tar box")?;
        Ok(engine)
    }

    /// Starts a container that sleeps, and returns its id.
    pub(super) fn start_container(&self, options: &str) -> Result<String> {
        self.run(&format!(
            "docker run --detach {options} box /bin/sleep 3600"
        ))
    }

    pub(super) fn wait_for(&self, line: &str) -> Result<()> {
        until(line, SOON, || Ok(self.run(line).is_ok())).map(drop)
    }

    /// Runs a command of words without quotes, and returns its output.
    pub(super) fn run(&self, line: &str) -> Result<String> {
        let mut command = Command::new("nsenter");
        let pid = self.dockerd.id().to_string();
        command.args(["--target", &pid, "--net", "--mount", "--"]);
        for word in line.split_whitespace() {
            match word {
                "networkdb" => command.arg(&self.networkdb),
                _ => command.arg(word),
            };
        }
        let output = command.stdin(Stdio::null()).output()?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{line}: {error}");
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }
}

impl Drop for Engine {
    /// Ends the containers and Docker, which then removes its control groups. After an error `Hosts` still kills Docker.
    fn drop(&mut self) {
        let containers = self.run("docker ps --all --quiet").unwrap_or_default();
        drop(self.run(&format!("docker rm --force {containers}")));
        drop(self.dockerd.signal(Signal::TERM));
        drop(until("Docker to end", SOON, || self.dockerd.has_ended()));
    }
}
