//! The pause of encrypted traffic while an upgrade replaces the WireGuard process, on the ways of the row `nat`.
//!
//! The hosts are upgraded one by one, twice. If `RELEASED` names the directory with the programs of a release, they begin with that. A
//! pause is the longest time between two answers to datagrams that leave every few milliseconds.

use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Result, ensure};
use lab::e2e::process::{SOON, binary, now, until};
use lab::hosts::{Hosts, enter_file};
use lab::overlay::Container;

use super::WIREGUARD;
use crate::figure::Report;
use crate::fleet::released;
use crate::nat::{WAYS, route};
use crate::rows::Mode;
use crate::traffic::PORT;

/// Interval between two datagrams.
const PERIOD: Duration = Duration::from_millis(5);

/// Time for which the traffic is watched after an agent has started.
const WATCHED: Duration = Duration::from_secs(3);

pub(crate) fn run(mode: Mode, report: Report) -> Result<()> {
    let hosts = Hosts::up(&format!("benchup{}", std::process::id() % 10_000), 4, 137)?;
    route(&hosts)?;
    let mut program = released().map_or_else(binary, Ok)?;
    let containers = form_cluster(&hosts, &program)?;
    let ends = WAYS.map(|(_, from, to)| (containers[from].path(), address(to + 1)));
    for (from, to) in &ends {
        until("an answer", SOON, || {
            Ok(pause(from, *to, &AtomicBool::new(true)).is_ok())
        })?;
    }
    let dir = tempfile::tempdir()?;
    for (number, event) in [(1, "first upgrade"), (2, "second upgrade"), (2, "restart")] {
        let copy = dir.path().join(number.to_string()).join("networkdb");
        if copy != program {
            fs::create_dir(dir.path().join(number.to_string()))?;
            fs::copy(binary()?, &copy)?;
            program = copy;
        }
        let mut pauses = WAYS.map(|_| Vec::new());
        for host in 1..=mode.pick(1, 4, 4) {
            let is_over = AtomicBool::new(false);
            thread::scope(|scope| {
                let watchers = ends
                    .each_ref()
                    .map(|(from, to)| scope.spawn(|| pause(from, *to, &is_over)));
                let restarted = ["down", "up"].map(|it| networkdb(&hosts, host, &program, it));
                thread::sleep(WATCHED);
                is_over.store(true, Ordering::Relaxed);
                for (watcher, pauses) in watchers.into_iter().zip(&mut pauses) {
                    pauses.push(watcher.join().expect("no panic")?);
                }
                restarted.into_iter().try_for_each(|it| it.map(drop))
            })?;
        }
        for ((name, ..), pauses) in WAYS.iter().zip(pauses) {
            let longest = Vec::from_iter(pauses.into_iter().max());
            report.times(format!("longest pause, {event}: {name}"), &longest);
        }
    }
    Ok(())
}

/// Starts the agents, and a container on each host that returns the datagrams which it receives.
fn form_cluster(hosts: &Hosts, program: &Path) -> Result<Vec<Container>> {
    networkdb(hosts, 1, program, "up --encrypted")?;
    networkdb(
        hosts,
        1,
        program,
        "network create app --subnet 10.50.0.0/24",
    )?;
    let token = networkdb(hosts, 1, program, "token")?;
    let token = token.split_whitespace().last().unwrap_or_default();
    let add = |host| {
        if host > 1 {
            networkdb(hosts, host, program, &format!("up --join {token}"))?;
        }
        let container = Container::new("app", 0, &[])?;
        let (ip, path) = (address(host).ip(), container.path());
        let attach = format!(
            "attach --network app --name c{host} --ip {ip} --netns {}",
            path.display()
        );
        until("the network", SOON, || {
            Ok(networkdb(hosts, host, program, &attach).is_ok())
        })?;
        let socket = enter_file(&path, || UdpSocket::bind(address(host)))??;
        // The thread ends with the process of the row.
        thread::spawn(move || {
            while let Ok((_, from)) = socket.recv_from(&mut [0]) {
                drop(socket.send_to(&[0], from));
            }
        });
        Ok(container)
    };
    (1..=4).map(add).collect()
}

fn address(host: usize) -> SocketAddr {
    let host = u8::try_from(host).expect("there are four");
    SocketAddr::from(([10, 50, 0, 10 + host], PORT))
}

/// Runs a command of a program on a host, and returns what it prints.
fn networkdb(hosts: &Hosts, host: usize, program: &Path, line: &str) -> Result<String> {
    let mut command = hosts.command(host)?;
    command.env(WIREGUARD, "process").arg(program);
    let output = command.args(line.split_whitespace()).output()?;
    ensure!(output.status.success(), "host {host}: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

/// Sends datagrams until `is_over` is set and one is answered. Returns the longest time without an answer.
fn pause(from: &Path, to: SocketAddr, is_over: &AtomicBool) -> Result<Duration> {
    let socket = enter_file(from, || UdpSocket::bind("0.0.0.0:0"))??;
    socket.set_read_timeout(Some(PERIOD))?;
    let (mut answered, mut longest) = (now(), Duration::ZERO);
    loop {
        ensure!(answered.elapsed() < SOON, "{to} does not answer");
        socket.send_to(&[0], to)?;
        if socket.recv(&mut [0]).is_ok() {
            longest = longest.max(answered.elapsed());
            answered = now();
            if is_over.load(Ordering::Relaxed) {
                return Ok(longest);
            }
            thread::sleep(PERIOD);
        }
    }
}
