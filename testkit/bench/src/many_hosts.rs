//! Cost of an idle host in a small and in a large cluster, which run at the same time.
//!
//! Each host has one container in a common network. Those of the first three are the replicas of a service. The bytes are all that
//! leave a host's interface. The CPU time is that of all its processes: agent, shim and `wireguard-go`.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::thread::{scope, sleep};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::e2e::process::{binary, now, until};
use lab::hosts::Hosts;
use lab::overlay::Container;
use lab::skip;

use super::crowd::cpu_seconds;
use super::figure::{Report, Unit};
use super::rows::{Mode, Size};

/// Time limit for a step of one host.
const LIMIT: Duration = Duration::from_secs(300);

const REPLICAS: usize = 3;

/// Hosts that join at the same time.
const AT_ONCE: usize = 4;

/// Hosts of `networkdb up`.
struct Cluster {
    hosts: Hosts,
    /// One for each host.
    containers: Vec<Container>,
    program: PathBuf,
}

/// Sent bytes and seconds of CPU time of each host.
type Usage = Vec<[f64; 2]>;

pub(super) fn plain(mode: Mode, report: Report) -> Result<()> {
    run(&[], mode.pick(1, 20, 80), mode, report)
}

pub(super) fn encrypted(mode: Mode, report: Report) -> Result<()> {
    if mode.size == Size::Smoke && skip::unless_installed(&["wireguard-go"])? {
        return Ok(());
    }
    // WireGuard repeats its handshakes after 120 s.
    run(&["--encrypted"], mode.pick(1, 20, 160), mode, report)
}

fn run(flags: &[&str], seconds: u64, mode: Mode, report: Report) -> Result<()> {
    let sizes = [mode.pick(1, 10, 10), mode.pick(2, 30, 100)];
    let clusters = [
        Cluster::up(sizes[0], 137, flags)?,
        Cluster::up(sizes[1], 138, flags)?,
    ];
    sleep(Duration::from_secs(mode.pick(0, 15, 30)));
    let (start, before) = (now(), [clusters[0].usage()?, clusters[1].usage()?]);
    sleep(Duration::from_secs(seconds));
    let (elapsed, mut largest) = (start.elapsed().as_secs_f64(), Vec::new());
    let after = [clusters[0].usage()?, clusters[1].usage()?];
    for (before, after) in before.iter().zip(&after) {
        let rates = |at: usize| {
            let pairs = before.iter().zip(after);
            pairs.map(move |(before, after)| (after[at] - before[at]) / elapsed)
        };
        let (hosts, bytes) = (after.len(), Vec::from_iter(rates(0)));
        let cpu: Vec<f64> = rates(1).map(|share| 100.0 * share).collect();
        for (who, count) in [("any host", hosts), ("with a replica", REPLICAS.min(hosts))] {
            let what = |of| format!("{hosts} hosts, {who}: {of}");
            report.add(what("sent"), Unit::BytesPerSecond, &bytes[..count]);
            report.add(what("CPU"), Unit::Percent, &cpu[..count]);
        }
        largest.push([bytes, cpu].map(|all| all.into_iter().fold(0.0, f64::max)));
    }
    for (at, what) in ["bytes", "CPU time"].into_iter().enumerate() {
        if largest[0][at] > 0.0 {
            let what = format!("{} hosts: {what} of the busiest, relative", sizes[1]);
            report.add(what, Unit::Number, &[largest[1][at] / largest[0][at]]);
        }
    }
    clusters.iter().try_for_each(Cluster::check)
}

impl Cluster {
    fn up(count: usize, subnet: u8, flags: &[&str]) -> Result<Self> {
        let name = format!("benchh{subnet}x{}", std::process::id() % 10_000);
        let containers = (0..count).map(|_| Container::new("app", 0, &[]));
        let cluster = Self {
            hosts: Hosts::up(&name, count, subnet)?,
            containers: containers.collect::<Result<_>>()?,
            program: binary()?,
        };
        cluster.run(1, &[&["up"], flags].concat())?;
        cluster.run(1, &["network", "create", "app", "--subnet", "10.50.0.0/16"])?;
        cluster.run(1, &["service", "create", "--network", "app", "web"])?;
        let join = cluster.run(1, &["token"])?;
        let join = join.split_whitespace().skip_while(|word| *word != "up");
        let join: Vec<&str> = join.collect();
        // Each member reads its tables again after a change. Hosts that join together share that work.
        for batch in Vec::from_iter(1..=count).chunks(AT_ONCE) {
            scope(|scope| {
                let (cluster, join) = (&cluster, &join);
                let add = |&host| scope.spawn(move || cluster.add(host, join));
                let mut threads = Vec::from_iter(batch.iter().map(add)).into_iter();
                threads.try_for_each(|it| it.join().expect("no panic"))
            })?;
        }
        until("all hosts to be well", LIMIT, || {
            Ok(cluster.run(1, &["status", "--all"]).is_ok())
        })?;
        Ok(cluster)
    }

    /// Lets a host join, unless it is the first, and attaches its container.
    fn add(&self, host: usize, join: &[&str]) -> Result<()> {
        // On a busy machine, the members may not answer in time.
        let repeat = |args: &[&str]| until(args[0], LIMIT, || Ok(self.run(host, args).is_ok()));
        if host > 1 {
            repeat(join)?;
        }
        let container = &self.containers[host - 1];
        let (name, path) = (format!("c{host}"), container.path().display().to_string());
        let mut attach = vec!["attach", "--network", "app"];
        attach.extend(["--name", &name, "--netns", &path]);
        if host <= REPLICAS {
            attach.extend(["--service", "web"]);
        }
        repeat(&attach).map(drop)
    }

    /// Fails unless all hosts are well and have their containers. One with a fault is not idle, and one without a container
    /// sends no probes.
    fn check(&self) -> Result<()> {
        self.run(1, &["status", "--all"])?;
        let listed = self.run(1, &["ps"])?;
        let has_all = listed.lines().count() == self.containers.len() + 1;
        ensure!(has_all, "containers are missing:\n{listed}");
        Ok(())
    }

    /// Runs `networkdb` on a host, and returns what it prints.
    fn run(&self, host: usize, args: &[&str]) -> Result<String> {
        let mut command = self.hosts.command(host)?;
        let output = command.arg(&self.program).args(args).output()?;
        let [printed, errors] = [output.stdout, output.stderr].map(String::from_utf8);
        let (printed, errors) = (printed?, errors?);
        let is_done = output.status.success();
        ensure!(is_done, "{} on host {host}: {printed}{errors}", args[0]);
        Ok(printed)
    }

    fn usage(&self) -> Result<Usage> {
        let processes = fs::read_dir("/proc")?.flatten().filter_map(|entry| {
            let pid: u32 = entry.file_name().to_str()?.parse().ok()?;
            Some((pid, fs::metadata(entry.path().join("ns/net")).ok()?.ino()))
        });
        let processes: Vec<(u32, u64)> = processes.collect();
        let of_host = |host| {
            let namespace = fs::metadata(self.hosts.namespace(host))?.ino();
            let own = processes.iter().filter(|it| it.1 == namespace);
            // A program that the agent has run counts as its child when it has ended.
            let cpu = own.filter_map(|(pid, _)| cpu_seconds(*pid).ok()).sum();
            let read = || fs::read_to_string("/proc/thread-self/net/dev");
            let devices = self.hosts.enter(host, read)??;
            let (_, counters) = devices.split_once("eth0:").context("the interface")?;
            let sent = counters.split_whitespace().nth(8).context("the counter")?;
            Ok([sent.parse()?, cpu])
        };
        (1..=self.containers.len()).map(of_host).collect()
    }
}
