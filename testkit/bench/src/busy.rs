//! Cost of a host whose kernel has much state of other programs, relative to an empty one. Each is one host of two.
//!
//! With `RELEASED`, that release is measured too.

use std::fs;
use std::io::Write as _;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::e2e::process::{binary, now};
use lab::hosts::run_in;

use super::figure::{Report, Unit};
use super::fleet::{Fleet, released};
use super::rows::Mode;

/// Interval between two changes of that state.
const CHANGE_PERIOD: Duration = Duration::from_secs(5);

/// The first of the addresses that it consists of. No network of the hosts has them.
const FIRST: u32 = Ipv4Addr::new(44, 0, 0, 0).to_bits();

/// A table like that of CrowdSec.
const BLOCK_LIST: &str = "table ip crowd { set banned { type ipv4_addr; flags timeout; }
chain input { type filter hook input priority -10; ip saddr @banned drop; }; }";

/// State of other programs.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Load {
    None,
    BlockList,
    Connections,
    Routes,
}

const LOADS: [(Load, &str, u32); 4] = [
    (Load::None, "nothing else", 0),
    (Load::BlockList, "block list", 50_000),
    (Load::Connections, "connections", 160_000),
    (Load::Routes, "routes", 100_000),
];

const FIGURES: [(&str, Unit); 3] = [
    ("idle", Unit::Percent),
    ("run", Unit::Seconds),
    ("peak memory", Unit::Bytes),
];

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    let programs = released().map(|it| ("release, ", it)).into_iter();
    for (who, program) in programs.chain([("", binary()?)]) {
        let mut empty = None;
        for (load, name, count) in LOADS {
            let mut fleet = Fleet::found(program.clone(), 2, 140, &[])?;
            fleet.grow(2)?;
            let figures = measure(&fleet, (load, count / mode.pick(1_000, 1, 1)), mode)?;
            let empty = *empty.get_or_insert(figures);
            for (at, (what, unit)) in FIGURES.into_iter().enumerate() {
                report.add(format!("{who}{name}: {what}"), unit, &[figures[at]]);
                if load != Load::None && empty[at] > 0.0 {
                    let what = format!("{who}{name}: {what}, relative");
                    report.add(what, Unit::Number, &[figures[at] / empty[at]]);
                }
            }
        }
    }
    Ok(())
}

/// Returns the [`FIGURES`] of the second host.
fn measure(fleet: &Fleet, (load, count): (Load, u32), mode: Mode) -> Result<[f64; 3]> {
    if load == Load::BlockList {
        feed(&fleet.hosts.namespace(2), &["nft", "-f", "-"], BLOCK_LIST)?;
    }
    load.add(fleet, 0..count)?;
    fleet.await_well()?;
    sleep(mode.pick(0, 1, 3) * CHANGE_PERIOD);
    let (before, start) = (fleet.cpu(2..=2)?[0], now());
    for number in count..count + mode.pick(1, 4, 12) {
        load.add(fleet, number..number + 1)?;
        sleep(CHANGE_PERIOD / mode.pick(10, 1, 1));
    }
    let elapsed = start.elapsed().as_secs_f64();
    let idle = 100.0 * (fleet.cpu(2..=2)?[0] - before) / elapsed;
    let mut runs = Vec::new();
    for _ in 0..mode.pick(1, 11, 21) {
        let start = now();
        fleet.run(
            2,
            &["run", "--name", "short", "--network", "app", "--", "true"],
        )?;
        runs.push(start.elapsed());
    }
    runs.sort_unstable();
    let peaks = fleet
        .processes(2..=2)?
        .concat()
        .into_iter()
        .filter_map(peak_bytes);
    Ok([
        idle,
        runs[runs.len() / 2].as_secs_f64(),
        peaks.fold(0.0, f64::max),
    ])
}

impl Load {
    /// Adds some of its elements to the second host.
    fn add(self, fleet: &Fleet, numbers: std::ops::Range<u32>) -> Result<()> {
        let namespace = fleet.hosts.namespace(2);
        let addresses = numbers
            .clone()
            .map(|it| Ipv4Addr::from_bits(FIRST + 4 * it));
        match self {
            Self::None => Ok(()),
            Self::BlockList => {
                let all = Vec::from_iter(addresses.map(|it| format!("{it} timeout 4h")));
                let add = |some: &[String]| {
                    format!("add element ip crowd banned {{ {} }}\n", some.join(", "))
                };
                feed(
                    &namespace,
                    &["nft", "-f", "-"],
                    &String::from_iter(all.chunks(1_000).map(add)),
                )
            }
            Self::Routes => {
                let lines = addresses.map(|it| format!("route add {it}/30 dev eth0\n"));
                feed(
                    &namespace,
                    &["ip", "-batch", "-"],
                    &String::from_iter(lines),
                )
            }
            Self::Connections => {
                run_in(
                    &namespace,
                    "echo 3600 >/proc/sys/net/netfilter/nf_conntrack_udp_timeout",
                )?;
                let socket = fleet.hosts.enter(2, || UdpSocket::bind("127.0.0.1:0"))??;
                for number in numbers.clone() {
                    socket.send_to(
                        &[],
                        (
                            Ipv4Addr::from_bits(Ipv4Addr::LOCALHOST.to_bits() + number),
                            9,
                        ),
                    )?;
                }
                let tracked = run_in(&namespace, "cat /proc/sys/net/netfilter/nf_conntrack_count")?;
                let has_all = tracked.trim().parse::<u32>()? >= numbers.end;
                ensure!(
                    has_all,
                    "the kernel tracks only {} connections",
                    tracked.trim()
                );
                Ok(())
            }
        }
    }
}

/// Runs a program with some input in a network namespace.
fn feed(namespace: &Path, args: &[&str], input: &str) -> Result<()> {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", namespace.display()));
    let mut child = command.args(args).stdin(Stdio::piped()).spawn()?;
    child
        .stdin
        .take()
        .context("its input")?
        .write_all(input.as_bytes())?;
    ensure!(child.wait()?.success(), "{} has failed", args[0]);
    Ok(())
}

fn peak_bytes(pid: u32) -> Option<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))?;
    Some(1_024.0 * line.trim().strip_suffix(" kB")?.parse::<f64>().ok()?)
}
