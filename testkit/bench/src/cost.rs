//! CPU time of TCP between two network namespaces.
//!
//! One thread holds both ends. The kernel carries a packet to its receiver within the sender's system call, so the thread's time
//! covers the whole path, and other programs hardly disturb it. No call sleeps, so the wait for a timer counts as well.

use std::fs;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::e2e::process::{SOON, now};
use lab::hosts::enter_file;
use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;
use rustix::io::{Errno, read, write};
use rustix::net::sockopt::{set_tcp_congestion, set_tcp_nodelay};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use rustix::time::{ClockId, clock_gettime};

use super::traffic::share_core;

/// The loads, each with its repetitions in one turn.
pub(super) const LOADS: [(&str, Load, u32); 3] = [
    ("throughput", Load::Block, 20),
    ("round trips", Load::RoundTrip, 100),
    ("new connections", Load::Connection, 20),
];

const BLOCK: usize = 128 << 10;

const FLAGS: SocketFlags = SocketFlags::NONBLOCK.union(SocketFlags::CLOEXEC);

#[derive(Clone, Copy, Debug)]
pub(super) enum Load {
    Block,
    RoundTrip,
    /// A connection with one round trip.
    Connection,
}

/// The way from a client to a server.
pub(super) struct Way {
    /// The client's namespace, and its control group if that matters.
    from: (PathBuf, Option<PathBuf>),
    to: SocketAddr,
    listener: OwnedFd,
}

/// Both ends of a connection.
struct Pair {
    client: OwnedFd,
    server: OwnedFd,
}

impl Way {
    /// Listens on a port of a namespace, which the client reaches at `to`.
    pub(super) fn new(
        from: (PathBuf, Option<PathBuf>),
        to: impl Into<SocketAddr>,
        (server, port): (&Path, u16),
    ) -> Result<Self> {
        let (listener, to) = (enter_file(server, socket)??, to.into());
        net::bind(&listener, &SocketAddr::from(([0; 4], port)))?;
        net::listen(&listener, 16)?;
        Ok(Self { from, to, listener })
    }

    /// Returns the seconds of each of the [`LOADS`].
    pub(super) fn measure(&self) -> Result<[f64; 3]> {
        let (namespace, group) = &self.from;
        // A socket belongs to the group of its process, and a thread cannot move alone.
        let before = group_of("self")?;
        let enter = |group: &Path| fs::write(group.join("cgroup.procs"), "0");
        group.as_deref().map(enter).transpose()?;
        let times = enter_file(namespace, || self.run_loads());
        group.as_ref().map(|_| enter(&before)).transpose()?;
        times?
    }

    fn run_loads(&self) -> Result<[f64; 3]> {
        share_core()?;
        let (deadline, mut buffer, mut times) = (now() + SOON, vec![0; BLOCK], [0.0; 3]);
        // Others have tested the port.
        while net::accept(&self.listener).is_ok() {}
        let kept = self.connect(deadline)?;
        for ((_, load, steps), time) in LOADS.into_iter().zip(&mut times) {
            let mut step = |_| match load {
                Load::Block => carry((&kept.client, &kept.server), &mut buffer, deadline),
                Load::RoundTrip => kept.exchange(deadline),
                Load::Connection => self.connect(deadline)?.exchange(deadline),
            };
            // The caches get warm, and the window opens.
            (0..steps).try_for_each(&mut step)?;
            let start = thread_seconds();
            (0..steps).try_for_each(&mut step)?;
            *time = (thread_seconds() - start) / f64::from(steps);
        }
        Ok(times)
    }

    fn connect(&self, deadline: Instant) -> Result<Pair> {
        let client = socket()?;
        attempt(net::connect(&client, &self.to), deadline)?;
        loop {
            if let Some(server) = attempt(net::accept_with(&self.listener, FLAGS), deadline)? {
                return Ok(Pair { client, server });
            }
        }
    }
}

impl Pair {
    fn exchange(&self, deadline: Instant) -> Result<()> {
        carry((&self.client, &self.server), &mut [0], deadline)?;
        carry((&self.server, &self.client), &mut [0], deadline)
    }
}

/// Returns the directory of the control group of version 2 that a process is in.
pub(super) fn group_of(pid: &str) -> Result<PathBuf> {
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
    let below = groups.lines().find_map(|line| line.strip_prefix("0::/"));
    let mut roots = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].into_iter();
    let root = roots.find(|it| Path::new(it).join("cgroup.controllers").exists());
    let both = root.zip(below).context("no control groups of version 2")?;
    Ok(Path::new(both.0).join(both.1))
}

/// Returns the CPU time of this process and of those in some network namespaces, with that of the programs that they have run.
pub(super) fn process_seconds(namespaces: &[PathBuf]) -> Result<f64> {
    let id = |path: &PathBuf| fs::metadata(path).map(|it| it.ino());
    let wanted = namespaces.iter().map(id).collect::<Result<Vec<_>, _>>()?;
    let entries = fs::read_dir("/proc")?.flatten();
    let inside =
        entries.filter(|it| id(&it.path().join("ns/net")).is_ok_and(|it| wanted.contains(&it)));
    let pids = inside.filter_map(|it| it.file_name().to_str()?.parse().ok());
    // A process can end meanwhile.
    let seconds = |pid| {
        clock_getcpuclockid(pid)?
            .now()
            .map(|it| Duration::from(it).as_secs_f64())
    };
    let others: f64 = pids
        .filter_map(|pid| Some(seconds(Pid::from_raw(pid)).ok()? + children_seconds(pid)?))
        .sum();
    // The calling thread only measures.
    Ok(others + seconds(Pid::this())? - thread_seconds())
}

/// Returns the CPU time of the children that a process has waited for: the fields 16 and 17 of proc_pid_stat(5).
fn children_seconds(pid: i32) -> Option<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let ticks = stat.rsplit_once(") ")?.1.split(' ').skip(13).take(2);
    let ticks: Option<f64> = ticks.map(|it| it.parse::<f64>().ok()).sum();
    Some(ticks? / rustix::param::clock_ticks_per_second() as f64)
}

fn socket() -> Result<OwnedFd> {
    let socket = net::socket_with(AddressFamily::INET, SocketType::STREAM, FLAGS, None)?;
    set_tcp_congestion(&socket, "cubic")?;
    set_tcp_nodelay(&socket, true)?;
    Ok(socket)
}

/// Sends a buffer from one end to the other.
fn carry((from, to): (&OwnedFd, &OwnedFd), buffer: &mut [u8], deadline: Instant) -> Result<()> {
    let (mut sent, mut received) = (0, 0);
    while received < buffer.len() {
        if sent < buffer.len() {
            sent += attempt(write(from, &buffer[sent..]), deadline)?.unwrap_or(0);
        }
        let count = attempt(read(to, &mut *buffer), deadline)?;
        ensure!(count != Some(0), "the connection has ended");
        received += count.unwrap_or(0);
    }
    Ok(())
}

/// Returns `None` if a call would have to wait.
fn attempt<T>(result: rustix::io::Result<T>, deadline: Instant) -> Result<Option<T>> {
    if let Err(Errno::AGAIN | Errno::INPROGRESS) = result {
        ensure!(now() < deadline, "no answer");
        return Ok(None);
    }
    Ok(Some(result?))
}

fn thread_seconds() -> f64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}
