//! Hosts of `networkdb up`, each with one container in a common network. Those of the first three are the replicas of a service.

use std::collections::BTreeMap;
use std::fs;
use std::net::TcpListener;
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::thread::{scope, spawn};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::e2e::process::{note, until};
use lab::hosts::{Hosts, run_in};
use lab::overlay::Container;

use super::crowd::cpu_seconds;

/// Time limit for a step of one host.
const LIMIT: Duration = Duration::from_secs(300);

pub(super) const REPLICAS: usize = 3;

/// Hosts that join at the same time.
const AT_ONCE: usize = 4;

/// A real host keeps its neighbours, because it has fewer than `gc_thresh1`. These hosts share one table, so the kernel would drop
/// them after a minute, and each probe would pay for a broadcast to all hosts.
const KEEP_NEIGHBOURS: &str = "echo 3600 >/proc/sys/net/ipv4/neigh/eth0/gc_stale_time";

/// A cluster, and further hosts that can join it.
pub(super) struct Fleet {
    pub(super) hosts: Hosts,
    /// One for each host.
    containers: Vec<Container>,
    program: PathBuf,
    /// The arguments with which a host joins.
    join: Vec<String>,
    /// The hosts up to this number are members.
    pub(super) members: usize,
    /// Variables for the commands, and so for the agents that start from now on.
    pub(super) variables: Vec<(&'static str, &'static str)>,
}

/// Returns the program of the release in the directory `RELEASED`, if that is set.
pub(super) fn released() -> Option<PathBuf> {
    std::env::var_os("RELEASED").map(|dir| PathBuf::from(dir).join("networkdb"))
}

impl Fleet {
    /// Creates hosts. The first one starts a cluster with some `flags`.
    pub(super) fn found(
        program: PathBuf,
        count: usize,
        subnet: u8,
        flags: &[&str],
    ) -> Result<Self> {
        let name = format!("benchh{subnet}x{}", std::process::id() % 10_000);
        let containers = (0..count).map(|_| Container::new("app", 0, &[]));
        let mut fleet = Self {
            hosts: Hosts::up(&name, count, subnet)?,
            containers: containers.collect::<Result<_>>()?,
            program,
            join: Vec::new(),
            members: 1,
            variables: Vec::new(),
        };
        let plain = (!flags.contains(&"--encrypted")).then_some("--encrypted=false");
        fleet.run(1, &[&["up"], plain.as_slice(), flags].concat())?;
        fleet.run(1, &["network", "create", "app", "--subnet", "10.50.0.0/16"])?;
        fleet.run(1, &["service", "create", "--network", "app", "web"])?;
        let join = fleet.run(1, &["token"])?;
        let join = join.split_whitespace().skip_while(|word| *word != "up");
        fleet.join = join.map(str::to_owned).collect();
        fleet.add(1)?;
        Ok(fleet)
    }

    /// Lets hosts join until there are so many members.
    pub(super) fn grow(&mut self, members: usize) -> Result<()> {
        for batch in Vec::from_iter(self.members + 1..=members).chunks(AT_ONCE) {
            let fleet = &*self;
            scope(|scope| {
                let add = |&host| scope.spawn(move || fleet.add(host));
                let mut threads = Vec::from_iter(batch.iter().map(add)).into_iter();
                threads.try_for_each(|it| it.join().expect("no panic"))
            })?;
        }
        self.members = members;
        Ok(())
    }

    /// Lets a host join, unless it is the first, and attaches its container.
    fn add(&self, host: usize) -> Result<()> {
        run_in(&self.hosts.namespace(host), KEEP_NEIGHBOURS)?;
        // On a busy machine, the members may not answer in time.
        let attempt = |args: &[&str]| {
            self.run(host, args)
                .inspect_err(|error| note(&format!("repeating {error}")))
        };
        let repeat = |args: &[&str]| until(args[0], LIMIT, || Ok(attempt(args).is_ok()));
        if host > 1 {
            repeat(&Vec::from_iter(self.join.iter().map(String::as_str)))?;
        }
        let container = &self.containers[host - 1];
        let (name, path) = (format!("c{host}"), container.path().display().to_string());
        let mut attach = vec!["attach", "--network", "app"];
        attach.extend(["--name", &name, "--netns", &path]);
        if host <= REPLICAS {
            attach.extend(["--service", "web"]);
            // `status` reports a replica that listens on no port. The thread ends with the process of the row.
            let listener = container.enter(|| TcpListener::bind("0.0.0.0:80"))??;
            spawn(move || listener.incoming().for_each(drop));
        }
        repeat(&attach).map(drop)
    }

    /// Waits until `status --all` is good.
    pub(super) fn await_well(&self) -> Result<()> {
        // The question itself is work for all hosts.
        let is_well =
            || self.run(1, &["status"]).is_ok() && self.run(1, &["status", "--all"]).is_ok();
        let waited = until("all hosts to be well", LIMIT, || Ok(is_well()));
        waited
            .map(drop)
            .or_else(|_| self.run(1, &["status", "--all"]).map(drop))
    }

    /// Fails unless all hosts are well and have their containers. One with a fault is not idle, and one without a container
    /// sends no probes.
    pub(super) fn check(&self) -> Result<()> {
        self.run(1, &["status", "--all"])?;
        let listed = self.run(1, &["ps"])?;
        let has_all = listed.lines().count() == self.members + 1;
        ensure!(has_all, "containers are missing:\n{listed}");
        Ok(())
    }

    /// Runs `networkdb` on a host, and returns what it prints.
    pub(super) fn run(&self, host: usize, args: &[&str]) -> Result<String> {
        let mut command = self.hosts.command(host)?;
        command.envs(self.variables.iter().copied());
        let output = command.arg(&self.program).args(args).output()?;
        let [printed, errors] = [output.stdout, output.stderr].map(String::from_utf8);
        let (printed, errors) = (printed?, errors?);
        let is_done = output.status.success();
        ensure!(is_done, "{} on host {host}: {printed}{errors}", args[0]);
        Ok(printed)
    }

    /// Returns the processes of each of some hosts: agent, shim and WireGuard.
    pub(super) fn processes(&self, hosts: RangeInclusive<usize>) -> Result<Vec<Vec<u32>>> {
        let mut all = BTreeMap::<u64, Vec<u32>>::new();
        for entry in fs::read_dir("/proc")?.flatten() {
            let pid = entry.file_name().to_str().and_then(|it| it.parse().ok());
            if let Some((pid, namespace)) = pid.zip(fs::metadata(entry.path().join("ns/net")).ok())
            {
                all.entry(namespace.ino()).or_default().push(pid);
            }
        }
        let of_host = |host| {
            Ok(all
                .remove(&fs::metadata(self.hosts.namespace(host))?.ino())
                .unwrap_or_default())
        };
        hosts.map(of_host).collect()
    }

    /// Returns the seconds of CPU time of some hosts. A program that the agent has run counts when it has ended.
    pub(super) fn cpu(&self, hosts: RangeInclusive<usize>) -> Result<Vec<f64>> {
        let sum = |pids: Vec<u32>| pids.into_iter().filter_map(|it| cpu_seconds(it).ok()).sum();
        Ok(self.processes(hosts)?.into_iter().map(sum).collect())
    }

    /// Returns the bytes that have left the interface of each member.
    pub(super) fn sent(&self) -> Result<Vec<f64>> {
        let of_host = |host| {
            let read = || fs::read_to_string("/proc/thread-self/net/dev");
            let devices = self.hosts.enter(host, read)??;
            let (_, counters) = devices.split_once("eth0:").context("the interface")?;
            let sent = counters.split_whitespace().nth(8).context("the counter")?;
            Ok(sent.parse()?)
        };
        (1..=self.members).map(of_host).collect()
    }
}
