//! Work of the agent for one `docker run --rm`: the counts of `strace`, and the CPU time in runs without it.
//!
//! Each figure includes the programs that the agent runs, and excludes the work of an idle agent in the same time. With `RELEASED`, that
//! release takes turns on a second host.

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;
use std::{array, fs};

use anyhow::{Context as _, Result, ensure};
use lab::e2e::process::{Process, binary, now};
use lab::hosts::Hosts;
use lab::skip;
use overlay_sync::kernel::netns::NamespaceId;
use rustix::process::Signal;

use super::crowd::cpu_seconds;
use super::engine::{Engine, is_skipped};
use super::figure::{Report, Unit};
use super::fleet::released;
use super::rows::{Mode, Size};

/// The kinds of containers, each with its network.
const CASES: [(&str, &str); 3] = [
    ("network in use", "used"),
    ("alone", "unused"),
    ("foreign", "bridge"),
];

/// The counts, each with the texts that mark its lines in a trace.
const COUNTS: [(&str, &[&str]); 5] = [
    ("system calls", &["("]),
    ("threads", &["CLONE_THREAD"]),
    ("sockets", &[" socket(", " socketpair("]),
    ("syncs", &[" fsync(", " fdatasync("]),
    ("requests to Docker", &["\"GET /"]),
];

/// Time for the work that follows a container, and for that after the last one of a turn.
const PAUSE: Duration = Duration::from_secs(1);
const LAST_PAUSE: Duration = Duration::from_secs(5);

/// A host with Docker and an agent.
struct Host {
    engine: Engine,
    agent: u32,
    mode: Mode,
}

/// Does some work, and returns the agent's figures for that time.
type Meter<const N: usize> = fn(u32, &mut dyn FnMut() -> Result<()>) -> Result<[f64; N]>;

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    if is_skipped(mode)? || mode.size == Size::Smoke && skip::unless_installed(&["strace"])? {
        return Ok(());
    }
    let hosts = Hosts::up(&format!("benchst{}", std::process::id() % 10_000), 2, 134)?;
    let own = Host::start(&hosts, 1, binary()?, mode)?;
    let release = released().map(|it| Host::start(&hosts, 2, it, mode));
    let release = release.transpose()?;
    for (case, network) in CASES {
        let earlier = release.as_ref().map(|it| it.figures(network)).transpose()?;
        let counts = COUNTS.iter().map(|(name, _)| (*name, Unit::Number));
        let (names, figures) = (
            counts.chain([("CPU time", Unit::Seconds)]),
            own.figures(network)?,
        );
        for (index, (name, unit)) in names.enumerate() {
            let (what, figure) = (format!("{case}: {name}"), figures[index]);
            report.add(what.clone(), unit, &[figure]);
            let Some(earlier) = earlier.as_ref().map(|it| it[index]) else {
                continue;
            };
            report.on("the release").add(what.clone(), unit, &[earlier]);
            if earlier > 0.0 && ["system calls", "CPU time"].contains(&name) {
                let what = format!("{what}, relative to the release");
                report.add(what, Unit::Number, &[figure / earlier]);
            }
        }
    }
    Ok(())
}

impl Host {
    fn start(hosts: &Hosts, host: usize, program: PathBuf, mode: Mode) -> Result<Self> {
        let engine = Engine::start_with(hosts, host, program)?;
        engine.run("networkdb init --encrypted=false")?;
        for network in ["used", "unused"] {
            engine.run(&format!("networkdb network create {network}"))?;
            engine.wait_for(&format!("docker network inspect {network}"))?;
        }
        engine.start_container("--network used")?;
        sleep(LAST_PAUSE * mode.pick(0, 1, 1));
        let agent = agent_in(&hosts.namespace(host))?;
        Ok(Self {
            engine,
            agent,
            mode,
        })
    }

    /// Returns the [`COUNTS`] and the CPU time for a container in a network.
    fn figures(&self, network: &str) -> Result<Vec<f64>> {
        // The kernel reports ticks of 10 ms, so the time needs more containers.
        let time = self.mean(network, self.mode.pick(1, 6, 30), time)?;
        let counts = self.mean(network, self.mode.pick(1, 3, 10), trace)?;
        Ok([&counts[..], &time].concat())
    }

    /// Runs some containers, one after the other, and returns the figures for one.
    fn mean<const N: usize>(&self, network: &str, runs: u32, meter: Meter<N>) -> Result<[f64; N]> {
        let (mut took, rest) = (Duration::ZERO, PAUSE * self.mode.pick(1, 10, 30));
        let busy = meter(self.agent, &mut || {
            let start = now();
            for _ in 0..runs {
                let line = format!("docker run --rm --network {network} box /bin/sleep 0");
                self.engine.run(&line)?;
                sleep(PAUSE);
            }
            sleep(LAST_PAUSE * self.mode.pick(0, 1, 1));
            took = start.elapsed();
            Ok(())
        })?;
        let idle = meter(self.agent, &mut || {
            sleep(rest);
            Ok(())
        })?;
        let added = |at: usize| busy[at] - idle[at] * took.div_duration_f64(rest);
        Ok(array::from_fn(|at| added(at).max(0.0) / f64::from(runs)))
    }
}

fn time(agent: u32, work: &mut dyn FnMut() -> Result<()>) -> Result<[f64; 1]> {
    let before = cpu_seconds(agent)?;
    work()?;
    Ok([cpu_seconds(agent)? - before])
}

fn trace(agent: u32, work: &mut dyn FnMut() -> Result<()>) -> Result<[f64; COUNTS.len()]> {
    let file = tempfile::NamedTempFile::new()?;
    let (output, attach) = (format!("-o{}", file.path().display()), format!("-p{agent}"));
    // To decode an answer of netlink, strace would keep the agent waiting.
    let args = ["-f", "-eraw=recvfrom,recvmsg", &output, &attach];
    let mut strace = Process::start_program("strace".as_ref(), &args)?;
    strace.logged("attached", 1)?;
    work()?;
    ensure!(!strace.has_ended()?, "strace has ended: {:?}", strace.log());
    strace.signal(Signal::TERM)?;
    strace.exit_code()?;
    let text = fs::read_to_string(file.path())?;
    // A call has a second line if another thread makes one before it ends.
    let calls = || text.lines().filter(|it| !it.contains(" resumed>"));
    Ok(COUNTS.map(|(_, marks)| {
        let is_marked = |line: &&str| marks.iter().any(|it| line.contains(it));
        calls().filter(is_marked).count() as f64
    }))
}

/// Returns the process id of the agent in a network namespace.
fn agent_in(namespace: &Path) -> Result<u32> {
    let wanted = NamespaceId::of(namespace)?;
    let found = fs::read_dir("/proc")?.flatten().find_map(|entry| {
        let is_inside = NamespaceId::of(&entry.path().join("ns/net")).ok()? == wanted;
        let line = fs::read_to_string(entry.path().join("cmdline")).ok()?;
        let pid = entry.file_name().to_str()?.parse().ok()?;
        (is_inside && line.split('\0').nth(1) == Some("agent")).then_some(pid)
    });
    found.context("no agent runs")
}
