//! Clusters of real servers on simulated hosts that are written to during faults.
//!
//! A [`Cluster`] runs `networkdb-test server` on each host. [`Cluster::write_during`] writes on several hosts at once
//! and records the writes in a [`Ledger`]. Then it waits until all hosts are equal, no acknowledged write is lost, every
//! entry has an owner, and all hosts know exactly each other.

mod host;
mod writer;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use diagnostic::api::{Consistency, Members, Node};
use tempfile::TempDir;

pub use host::Host;
pub use writer::Tally;

use crate::e2e::process::{Process, SOON, Signal, now, until};
use crate::hosts::Hosts;
use crate::ledger::{Ledger, View};
use writer::Writer;

/// Network of all writes.
const NETWORK: &str = "test";

/// Port of the diagnostic servers.
const PORT: u16 = 8_000;

/// Time limit for hosts to converge.
const DEADLINE: Duration = Duration::from_secs(120);

/// Interval between checks for convergence.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Time of writes before and after a fault.
const MARGIN: Duration = Duration::from_millis(500);

/// Servers on simulated hosts. Everything is removed on drop, or when this process ends.
#[derive(Debug)]
pub struct Cluster {
    /// The hosts.
    pub hosts: Hosts,
    /// Program of servers that are started later.
    pub program: PathBuf,
    count: usize,
    ledger: Arc<Mutex<Ledger>>,
    servers: BTreeMap<usize, Process>,
    dir: TempDir,
}

impl Cluster {
    /// Creates hosts, starts their servers, joins them, and attaches them to the network. Servers
    /// have a state directory, so that a killed one resumes.
    pub fn up(name: &str, count: usize, program: &Path) -> Result<Self> {
        let mut cluster = Self {
            hosts: Hosts::up(name, count, 0)?,
            program: program.to_owned(),
            count,
            ledger: Arc::default(),
            servers: BTreeMap::new(),
            dir: tempfile::tempdir()?,
        };
        for host in cluster.all() {
            cluster.start(host, &[])?;
        }
        for host in cluster.all() {
            cluster.join(host)?;
        }
        cluster.wait_converged()?;
        Ok(cluster)
    }

    /// Returns the numbers of all hosts.
    #[must_use]
    pub fn all(&self) -> Vec<usize> {
        (1..=self.count).collect()
    }

    /// Returns the server of a host.
    pub fn server(&self, host: usize) -> Result<&Process> {
        let server = self.servers.get(&host);
        server.with_context(|| format!("no server runs on host {host}"))
    }

    /// Returns a client of a host's server.
    #[must_use]
    pub fn host(&self, number: usize) -> Host {
        Host {
            number,
            namespace: self.hosts.namespace(number),
            addr: (self.hosts.address(number), PORT).into(),
        }
    }

    /// Returns the state directory of a host's server.
    #[must_use]
    pub fn state_dir(&self, host: usize) -> PathBuf {
        self.dir.path().join(format!("host{host}"))
    }

    /// Starts the server of a host as an argument of `wrapper`, which may be empty, and waits until it listens.
    pub fn start(&mut self, host: usize, wrapper: &[&str]) -> Result<()> {
        let mut command = self.hosts.command(host)?;
        command.args(wrapper).arg(&self.program);
        command.args(["server", &PORT.to_string()]);
        command.arg("--state-dir").arg(self.state_dir(host));
        command.env("TASK_ID", format!("task{host}"));
        let server = Process::start_command(command)?;
        server.line("diagnostic server listening on ", 1)?;
        self.servers.insert(host, server);
        Ok(())
    }

    /// Joins a host to all others, and attaches it unless its saved state already did.
    pub fn join(&self, host: usize) -> Result<()> {
        let others = self.all().into_iter().filter(|other| *other != host);
        let addrs = others.map(|other| self.hosts.address(other).to_string());
        let join = format!("/join?members={}", addrs.collect::<Vec<_>>().join(","));
        let client = self.host(host);
        until("the host to join", SOON, || {
            let attach = format!("/joinnetwork?nid={NETWORK}");
            let reply = client.get(&join).and_then(|_| client.get(&attach));
            let is_attached =
                |body: &str| body.starts_with("OK") || body.contains("already joined");
            Ok(reply.is_ok_and(|reply| is_attached(&reply.body)))
        })
        .map(drop)
    }

    /// Ends a host's server with a signal and marks its writes as uncertain. When no server is left, the writes of all
    /// hosts become uncertain.
    pub fn end(&mut self, host: usize, signal: Signal) -> Result<()> {
        let server = self.servers.remove(&host);
        let mut server = server.context("no server runs on this host")?;
        server.signal(signal)?;
        let code = server.exit_code()?;
        ensure!(
            signal == Signal::KILL || code == Some(0),
            "the server of host {host} exited with {code:?}: {}",
            server.log().join("\n")
        );
        let resumes = signal == Signal::KILL;
        self.ledger().mark_uncertain(host, resumes);
        if self.servers.is_empty() {
            // Entries are stored in the nodes' memory only.
            for host in self.all() {
                self.ledger().mark_uncertain(host, false);
            }
        }
        Ok(())
    }

    /// Starts the server of a host, joins it and attaches it.
    pub fn restart(&mut self, host: usize) -> Result<()> {
        self.start(host, &[])?;
        self.join(host)
    }

    /// Writes on hosts before, during and after `trouble`. Then waits until all hosts converge. Returns the number of
    /// writes by host, and the time until convergence.
    pub fn write_during(
        &mut self,
        hosts: &[usize],
        seed: u64,
        trouble: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<(BTreeMap<usize, Tally>, Duration)> {
        let mut writers = Vec::new();
        for host in hosts {
            let writer = Writer::new(self.host(*host), &self.ledger, seed);
            let (stop, stopped) = mpsc::channel();
            writers.push((*host, stop, thread::spawn(move || writer.run(&stopped))));
        }
        thread::sleep(MARGIN);
        trouble(self)?;
        thread::sleep(MARGIN);
        let mut tallies = BTreeMap::new();
        for (host, stop, writer) in writers {
            drop(stop);
            tallies.insert(host, writer.join().ok().context("a writer panicked")?);
        }
        Ok((tallies, self.wait_converged()?))
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().expect("no holder panics")
    }

    /// Waits until all running hosts are equal and have the acknowledged writes; returns how long that took.
    fn wait_converged(&self) -> Result<Duration> {
        let start = now();
        loop {
            let hosts = self.servers.keys().map(|host| self.host(*host).view());
            let wrong = match hosts.collect::<Result<Vec<View>>>() {
                Ok(views) => {
                    let found = self.ledger().check(&views);
                    if found.is_empty() {
                        self.ledger().settle(&views, start);
                        return Ok(start.elapsed());
                    }
                    found[..found.len().min(10)].join("\n")
                }
                Err(error) => format!("{error:#}"),
            };
            if start.elapsed() > DEADLINE {
                bail!("not converged: {wrong}\n{}", self.describe_hosts());
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns the state of all hosts and the ends of their logs.
    fn describe_hosts(&self) -> String {
        let mut text = String::new();
        for (host, server) in &self.servers {
            let client = self.host(*host);
            let node = client.call(&Node::get());
            let members = client.call(&Members::get());
            let consistency = client.call(&Consistency::get(NETWORK, None));
            text += &format!("host {host}: {node:?}\n{members:?}\n{consistency:?}\n");
            let mut log = server.log();
            log.retain(|line| !line.contains("msg=request"));
            let last = &log[log.len().saturating_sub(20)..];
            text += &format!("host {host} log:\n{}\n", last.join("\n"));
        }
        text
    }
}
