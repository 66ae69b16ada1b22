//! New connections that are refused or stall while one of three replicas ends, with each balancer that this kernel has.
//!
//! Each of three hosts runs Docker and a replica. A container of the first one connects to the VIP, and a fourth host
//! to the first one's published port. The replica of the third host ends. Threads of this process listen for the
//! replicas, and stop when their container's process has ended, as a server does that closes its socket at once.

use std::collections::VecDeque;
use std::fs;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use lab::e2e::process::{SOON, now, until};
use lab::hosts::{Hosts, enter_file};
use overlay_sync::kernel::balancer::BalancerKind;
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use rustix::process::{Resource, getrlimit, setrlimit};

use super::engine::{Engine, is_skipped};
use super::figure::{Report, Unit};
use super::rows::Mode;
use super::traffic::{PORT, container};

const PUBLISHED: u16 = 8_080;

/// Time between two connections of a client.
const PERIOD: Duration = Duration::from_millis(2);

/// A handshake that takes this long waits for the client's timer of 1 s.
const STALL: Duration = Duration::from_millis(300);

/// Longer than Linux repeats a SYN.
const HANDSHAKE_MAX: Duration = Duration::from_secs(150);

/// The ways to end a replica, each with its command. The word `PID` stands for the container's process.
const EVENTS: [(&str, Option<&str>); 4] = [
    ("docker stop", Some("docker stop replica")),
    ("docker kill", Some("docker kill replica")),
    ("SIGKILL", Some("busybox kill -KILL PID")),
    ("crash of the server", None),
];

/// A container of the service with its listener, which closes when this is dropped.
struct Replica {
    accepted: Arc<AtomicU32>,
}

/// The handshakes of one round that have failed, and those that have stalled.
#[derive(Default)]
struct Counts {
    refused: AtomicU32,
    stalled: AtomicU32,
}

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    if is_skipped(mode)? {
        return Ok(());
    }
    // Each stalled connection stays open until its round ends.
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit)?;
    for (kind, name) in [
        (BalancerKind::Ipvs, "ipvs"),
        (BalancerKind::Nftables, "nftables"),
    ] {
        if kind.check_support().is_ok() {
            measure(name, mode.pick(1, 3, 20), report)?;
        }
    }
    Ok(())
}

fn measure(balancer: &str, rounds: u32, report: Report) -> Result<()> {
    let hosts = Hosts::up(&format!("benchfo{}", std::process::id() % 10_000), 4, 146)?;
    let engines = (1..=3).map(|host| Engine::start(&hosts, host));
    let engines = engines.collect::<Result<Vec<_>>>()?;
    let vip = create_service(&engines, balancer)?;
    let _steady = [Replica::start(&engines[0])?, Replica::start(&engines[1])?];
    let (client, _) = container(&engines[0], "--network ours")?;
    let ways: [(PathBuf, SocketAddr); 2] = [
        (client, (vip, PORT).into()),
        (hosts.namespace(4), (hosts.address(1), PUBLISHED).into()),
    ];
    wait_for_replicas(&engines[0], 2)?;
    for (namespace, to) in &ways {
        let connect = || TcpStream::connect_timeout(to, STALL).is_ok();
        until("the service", SOON, || enter_file(namespace, connect))?;
    }
    for (event, command) in EVENTS {
        let mut refused = Vec::new();
        let mut stalled = Vec::new();
        for _ in 0..rounds {
            let counts = round(&engines, &ways, command)?;
            refused.push(counts.refused.into_inner().into());
            stalled.push(counts.stalled.into_inner().into());
        }
        for (what, counts) in [("refused", refused), ("stalled", stalled)] {
            let what = format!("{balancer}, {event}: {what} connections");
            report.add(what, Unit::Number, &counts);
        }
    }
    Ok(())
}

/// Forms the cluster, and returns the VIP of its service.
fn create_service(engines: &[Engine], balancer: &str) -> Result<Ipv4Addr> {
    let first = &engines[0];
    first.run("networkdb init --encrypted=false")?;
    let join = first.run("networkdb token")?;
    for engine in &engines[1..] {
        engine.run(&join)?;
    }
    first.run("networkdb network create ours --subnet 10.60.0.0/24")?;
    for engine in engines {
        engine.run(&format!("networkdb config set load-balancer {balancer}"))?;
        engine.wait_for("docker network inspect ours")?;
    }
    let create =
        format!("networkdb service create --network ours --publish {PUBLISHED}:{PORT} web");
    Ok(first.run(&create)?.parse()?)
}

/// Starts the third replica, and ends it under load.
fn round(
    engines: &[Engine],
    ways: &[(PathBuf, SocketAddr)],
    command: Option<&str>,
) -> Result<Counts> {
    let replica = Replica::start(&engines[2])?;
    let pid = engines[2].run("docker inspect --format {{.State.Pid}} replica")?;
    wait_for_replicas(&engines[0], 3)?;
    let end = || {
        let is_used = || Ok(replica.accepted.load(Relaxed) > 100);
        until("connections at the replica", SOON, is_used)?;
        match command {
            Some(command) => drop(engines[2].run(&command.replace("PID", &pid))?),
            None => drop(replica),
        }
        wait_for_replicas(&engines[0], 2)?;
        // The kernel follows the list.
        sleep(Duration::from_millis(500));
        anyhow::Ok(())
    };
    let counts = Counts::default();
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let clients = Vec::from_iter(ways.iter().map(|(namespace, to)| {
            scope.spawn(|| enter_file(namespace, || connect(*to, &is_over, &counts))?)
        }));
        let ended = end();
        is_over.store(true, Relaxed);
        let mut results = clients.into_iter().map(|it| it.join().expect("no panic"));
        results.try_fold((), |(), it| it).and(ended)
    })?;
    engines[2].run("docker rm --force replica")?;
    Ok(counts)
}

/// Waits until a host lists so many ready replicas.
fn wait_for_replicas(engine: &Engine, count: usize) -> Result<()> {
    until("the ready replicas", SOON, || {
        sleep(Duration::from_millis(200));
        Ok(engine
            .run("networkdb service ls")?
            .contains(&format!(" {count}/")))
    })
    .map(drop)
}

/// Begins a connection in each period, and counts how the handshakes end.
///
/// It looks at each one after [`STALL`]. So a busy machine can hide a stall, but never feigns one.
fn connect(to: SocketAddr, is_over: &AtomicBool, counts: &Counts) -> Result<()> {
    let mut young = VecDeque::<(TcpStream, Instant)>::new();
    let mut stalled = Vec::new();
    let mut due = now();
    while !is_over.load(Relaxed) || !young.is_empty() {
        if !is_over.load(Relaxed) {
            let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
            let socket = net::socket_with(AddressFamily::INET, SocketType::STREAM, flags, None)?;
            match net::connect(&socket, &to) {
                Ok(()) | Err(Errno::INPROGRESS) => young.push_back((socket.into(), now())),
                Err(error) => bail!("connect to {to}: {error}"),
            }
        }
        while let Some((socket, _)) = young.pop_front_if(|it| it.1.elapsed() > STALL) {
            if !has_ended(&socket, counts)? {
                counts.stalled.fetch_add(1, Relaxed);
                stalled.push(socket);
            }
        }
        due += PERIOD;
        sleep(due.saturating_duration_since(now()));
    }
    for socket in stalled {
        until("a stalled connection", HANDSHAKE_MAX, || {
            has_ended(&socket, counts)
        })?;
    }
    Ok(())
}

/// Returns true if a handshake has ended, and counts one that has failed.
fn has_ended(socket: &TcpStream, counts: &Counts) -> Result<bool> {
    let Some(error) = socket.take_error()? else {
        return Ok(socket.peer_addr().is_ok());
    };
    // The replica can end after the handshake.
    if ![ErrorKind::ConnectionReset, ErrorKind::BrokenPipe].contains(&error.kind()) {
        counts.refused.fetch_add(1, Relaxed);
    }
    Ok(true)
}

impl Replica {
    fn start(engine: &Engine) -> Result<Self> {
        // As the first process of a container, `sleep` would ignore SIGTERM.
        let options = "--name replica --pid host --network ours --label networkdb.service=web";
        let (namespace, _) = container(engine, options)?;
        let listener = enter_file(&namespace, || {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))
        })??;
        net::listen(&listener, 4_096)?;
        listener.set_nonblocking(true)?;
        let accepted = Arc::new(AtomicU32::new(0));
        let count = Arc::downgrade(&accepted);
        thread::spawn(move || {
            while let Some(count) = count.upgrade().filter(|_| is_running(&namespace)) {
                while listener.accept().is_ok() {
                    count.fetch_add(1, Relaxed);
                }
                sleep(PERIOD);
            }
        });
        Ok(Self { accepted })
    }
}

/// Returns true if the process whose namespace has this path has not ended.
fn is_running(namespace: &Path) -> bool {
    fs::read_link(namespace).is_ok()
}
