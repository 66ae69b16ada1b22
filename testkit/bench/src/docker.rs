//! Starts containers with `docker run` on Docker's bridge, on its overlay and on a network of the cluster, in turn.
//!
//! One host runs all three. Each network has a running container, so no start pays for the first endpoint of a network.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::e2e::process::{Process, SOON, binary, now, until};
use lab::hosts::Hosts;
use lab::skip;
use rustix::process::Signal;
use tempfile::TempDir;

use super::figure::{Report, Unit};
use super::rows::{Mode, Size};

const NETWORKS: [&str; 3] = ["local", "swarmed", "ours"];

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

/// A host with Docker. The fields are dropped in their order.
struct Host {
    dockerd: Process,
    networkdb: PathBuf,
    hosts: Hosts,
    _files: TempDir,
}

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    let programs = ["docker", "dockerd", "busybox"];
    if mode.size == Size::Smoke && skip::unless_installed(&programs)? {
        return Ok(());
    }
    let host = Host::start()?;
    host.create_networks()?;
    for network in NETWORKS {
        host.start_container(network, network)?;
    }
    let mut times = NETWORKS.map(|_| Vec::new());
    for round in 0..mode.pick(1, 6, 60) {
        // A removal can slow the next start down, so the order changes.
        for turn in round..round + NETWORKS.len() {
            let index = turn % NETWORKS.len();
            times[index].push(host.start_container("timed", NETWORKS[index])?);
            host.run("docker rm --force timed")?;
        }
    }
    let [bridge, overlay, ours] = times;
    report.times("docker run", &ours);
    report.on("Docker's bridge").times("docker run", &bridge);
    report.on("Docker's overlay").times("docker run", &overlay);
    let added = |times: &[Duration]| median(times) - median(&bridge);
    let what = "docker run: added time, relative to overlay";
    report.add(what, Unit::Number, &[added(&ours) / added(&overlay)]);
    Ok(())
}

impl Host {
    fn start() -> Result<Self> {
        let networkdb = binary()?;
        let hosts = Hosts::up(&format!("benchdo{}", std::process::id() % 10_000), 1, 134)?;
        let files = tempfile::tempdir()?;
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", hosts.namespace(1).display()));
        command.args(["unshare", "--mount", "sh", "-ec", START_DOCKER]);
        command.arg(files.path());
        let dockerd = Process::start_command(command)?;
        // Before that, commands would reach the Docker of this machine.
        dockerd.line("mounted", 1)?;
        let host = Self {
            dockerd,
            networkdb,
            hosts,
            _files: files,
        };
        host.wait_for("docker version")?;
        host.run("docker import /var/lib/image.tar box")?;
        Ok(host)
    }

    fn create_networks(&self) -> Result<()> {
        let address = self.hosts.address(1);
        self.run("docker network create local")?;
        self.run(&format!("docker swarm init --advertise-addr {address}"))?;
        self.run("docker network create --driver overlay --attachable swarmed")?;
        self.run("networkdb up")?;
        self.run("networkdb network create ours --subnet 10.60.0.0/24")?;
        self.wait_for("docker network inspect ours")
    }

    /// Starts a container, and returns the time that Docker's client took.
    fn start_container(&self, name: &str, network: &str) -> Result<Duration> {
        let start = now();
        self.run(&format!(
            "docker run --detach --name {name} --network {network} box /bin/sleep 3600"
        ))?;
        Ok(start.elapsed())
    }

    fn wait_for(&self, line: &str) -> Result<()> {
        until(line, SOON, || Ok(self.run(line).is_ok())).map(drop)
    }

    /// Runs a command of words without quotes.
    fn run(&self, line: &str) -> Result<()> {
        let mut command = Command::new("nsenter");
        let pid = self.dockerd.id().to_string();
        command.args(["--target", &pid, "--net", "--mount", "--"]);
        for word in line.split(' ') {
            match word {
                "networkdb" => command.arg(&self.networkdb),
                _ => command.arg(word),
            };
        }
        let output = command.stdin(Stdio::null()).output()?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{line}: {error}");
        Ok(())
    }
}

impl Drop for Host {
    /// Ends the containers and Docker, which then removes its control groups. After an error `Hosts` still kills Docker.
    fn drop(&mut self) {
        drop(self.run(&format!("docker rm --force timed {}", NETWORKS.join(" "))));
        drop(self.dockerd.signal(Signal::TERM));
        drop(until("Docker to end", SOON, || self.dockerd.has_ended()));
    }
}

fn median(times: &[Duration]) -> f64 {
    let mut sorted = times.to_vec();
    sorted.sort();
    sorted[(sorted.len() - 1) / 2].as_secs_f64()
}
