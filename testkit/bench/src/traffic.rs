//! Throughput, round trips and new connections over TCP, from one host to another in five ways.
//!
//! Hosts 1 and 2 run Docker, in a swarm and in a cluster. Host 3 is the client of a published port of host 1, whose container is
//! on host 2. The ways take turns, and each ratio is the median of those of the rounds.
//!
//! Rates are per second of CPU time of the whole machine, which includes the threads of the kernel. Client and server
//! share one core, because waking another one costs more than the network does. The links have their offloads, like real ones.
//!
//! If `RELEASED` names the directory with the programs of a release, a second cluster runs that, and takes turns with the first.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use lab::e2e::process::{SOON, binary, now, until};
use lab::hosts::{Hosts, enter_file, run_in};
use rustix::net::sockopt::set_tcp_congestion;
use rustix::param::clock_ticks_per_second;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use socket2::{Domain, Socket, Type};

use super::engine::{Engine, is_skipped};
use super::figure::{Report, Unit};
use super::rows::Mode;

pub(super) const PORT: u16 = 80;
const PUBLISHED: u16 = 8_080;

/// Bytes of one write of a stream.
pub(super) const CHUNK: usize = 128 << 10;

/// First byte of a connection: the server discards the rest, echoes it, or closes.
pub(super) const STREAM: u8 = b's';
pub(super) const ECHO: u8 = b'e';
pub(super) const CLOSE: u8 = b'c';

/// Measures for some time, and returns a rate.
type Load = fn(SocketAddr, Duration) -> io::Result<f64>;

/// The namespace of a client, and the address of its server.
struct Way {
    name: &'static str,
    from: PathBuf,
    to: SocketAddr,
}

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    if is_skipped(mode)? {
        return Ok(());
    }
    let released = super::fleet::released();
    let (mut clusters, mut ways) = (Vec::new(), Vec::new());
    for (number, program) in [binary()?].into_iter().chain(released).enumerate() {
        let hosts = Hosts::up(
            &format!("bencht{number}{}", std::process::id() % 10_000),
            3,
            135,
        )?;
        for host in 1..=3 {
            run_in(
                &hosts.namespace(host),
                "ethtool -K eth0 tx on tso on gso on",
            )?;
        }
        let start = |host| Engine::start_with(&hosts, host, program.clone());
        let engines = [start(1)?, start(2)?];
        ways.push(connect(&hosts, &engines)?);
        clusters.push((engines, hosts));
    }
    let loads: [(&str, Unit, Load); 3] = [
        ("throughput", Unit::BytesPerSecond, stream),
        ("round trips", Unit::PerSecond, round_trips),
        ("new connections", Unit::PerSecond, connections),
    ];
    let (time, mut all) = (Duration::from_millis(mode.pick(20, 300, 500)), Vec::new());
    for (what, unit, load) in loads {
        let mut measured = measure(&ways, mode.pick(1, 9, 25), load, time)?;
        let rates = measured.remove(0);
        for (at, (way, rates)) in ways[0].iter().zip(&rates).enumerate() {
            add_with_spread(report, &format!("{what}: {}", way.name), unit, rates);
            for earlier in &measured {
                let ratios: Vec<f64> = rates
                    .iter()
                    .zip(&earlier[at])
                    .map(|(now, then)| now / then)
                    .collect();
                report.add("  relative to the release", Unit::Number, &ratios);
            }
        }
        all.push(rates);
    }
    for (what, load, [one, other]) in [
        ("time per byte, relative to Docker's overlay", 0, [1, 2]),
        ("round trip, relative to Docker's overlay", 1, [1, 2]),
        ("round trip to a VIP, relative to a container", 1, [2, 3]),
    ] {
        let pairs = all[load][one].iter().zip(&all[load][other]);
        let ratios: Vec<f64> = pairs.map(|(one, other)| one / other).collect();
        add_with_spread(report, what, Unit::Number, &ratios);
    }
    Ok(())
}

/// Returns the rates of the rounds, for each cluster and each of its ways.
fn measure(
    clusters: &[Vec<Way>],
    rounds: usize,
    load: Load,
    time: Duration,
) -> Result<Vec<Vec<Vec<f64>>>> {
    let count = clusters[0].len();
    let mut rates = vec![vec![Vec::new(); count]; clusters.len()];
    let turns = |round, count| (round..round + count).map(move |turn| turn % count);
    for round in 0..rounds {
        for index in turns(round, count) {
            for cluster in turns(round, clusters.len()) {
                let Way { name, from, to } = &clusters[cluster][index];
                let rate = enter_file(from, || share_core().and_then(|()| load(*to, time)))?;
                rates[cluster][index].push(rate.context(*name)?);
            }
        }
    }
    Ok(rates)
}

/// Reports samples, and the values between which half of them lie.
pub(super) fn add_with_spread(report: Report, what: &str, unit: Unit, samples: &[f64]) {
    report.add(what, unit, samples);
    let mut sorted = samples.to_vec();
    sorted.sort_by(f64::total_cmp);
    let quarter = sorted.len() / 4;
    for (name, at) in [("lower", quarter), ("upper", sorted.len() - 1 - quarter)] {
        report.add(format!("  {name} quartile"), unit, &[sorted[at]]);
    }
}

/// Moves the calling thread to the first core that it may use.
pub(super) fn share_core() -> io::Result<()> {
    let (allowed, mut one) = (sched_getaffinity(None)?, CpuSet::new());
    let first = (0..CpuSet::MAX_CPU).find(|core| allowed.is_set(*core));
    one.set(first.unwrap_or_default());
    Ok(sched_setaffinity(None, &one)?)
}

/// Returns the seconds for which the cores of this machine have been busy, from an arbitrary start.
///
/// The kernel only samples the busy times, but it measures the idle time; see proc_stat(5).
pub(super) fn busy_seconds(elapsed: Duration) -> io::Result<f64> {
    let text = std::fs::read_to_string("/proc/stat")?;
    let cores = text
        .lines()
        .skip(1)
        .filter(|line| line.starts_with("cpu"))
        .count();
    let times = text.split_whitespace().skip(1).map(str::parse::<f64>);
    let times: Vec<f64> = times
        .take(8)
        .collect::<Result<_, _>>()
        .map_err(io::Error::other)?;
    let [_, _, _, idle, waiting, _, _, stolen] = times[..] else {
        return Err(io::Error::other("/proc/stat lacks a column"));
    };
    let unused = (idle + waiting + stolen) / clock_ticks_per_second() as f64;
    Ok(elapsed.as_secs_f64() * cores as f64 - unused)
}

/// Creates the networks, containers and servers, and waits until all ways work.
fn connect(hosts: &Hosts, [first, second]: &[Engine; 2]) -> Result<Vec<Way>> {
    let address = hosts.address(1);
    first.run(&format!("docker swarm init --advertise-addr {address}"))?;
    let token = first.run("docker swarm join-token --quiet worker")?;
    second.run(&format!("docker swarm join --token {token} {address}"))?;
    first.run("docker network create --driver overlay --attachable swarmed")?;
    first.run("networkdb init --encrypted=false")?;
    second.run(&first.run("networkdb token")?)?;
    first.run("networkdb network create ours --subnet 10.60.0.0/24")?;
    let create =
        format!("networkdb service create --network ours --publish {PUBLISHED}:{PORT} web");
    let vip: Ipv4Addr = first.run(&create)?.parse()?;
    first.wait_for("docker network inspect ours")?;
    second.wait_for("docker network inspect ours")?;
    let (of_swarm, _) = container(first, "--network swarmed")?;
    let (own, _) = container(first, "--network ours")?;
    let in_swarm = container(second, "--network swarmed")?;
    let plain = container(second, "--network ours")?;
    let member = container(second, "--network ours --label networkdb.service=web")?;
    for namespace in [&hosts.namespace(2), &in_swarm.0, &plain.0, &member.0] {
        let listener = enter_file(namespace, || TcpListener::bind(("0.0.0.0", PORT)))??;
        // An error ends one connection. The threads end with the process of the row.
        thread::spawn(move || {
            share_core().map(|()| listener.incoming().flatten().for_each(|it| drop(serve(it))))
        });
    }
    let ways = [
        (
            "the hosts' network",
            hosts.namespace(1),
            (hosts.address(2), PORT),
        ),
        ("Docker's overlay", of_swarm, (in_swarm.1, PORT)),
        ("our overlay", own.clone(), (plain.1, PORT)),
        ("virtual IP", own, (vip, PORT)),
        ("published port", hosts.namespace(3), (address, PUBLISHED)),
    ];
    let ways = ways.into_iter().map(|(name, from, to)| {
        let to = to.into();
        until(name, SOON, || {
            Ok(enter_file(&from, || connections(to, Duration::ZERO))?.is_ok())
        })?;
        Ok(Way { name, from, to })
    });
    ways.collect()
}

/// Starts a container, and returns its network namespace and its address.
pub(super) fn container(engine: &Engine, options: &str) -> Result<(PathBuf, Ipv4Addr)> {
    let id = engine.start_container(options)?;
    let inspect = |format: &str| engine.run(&format!("docker inspect --format {format} {id}"));
    let namespace = format!("/proc/{}/ns/net", inspect("{{.State.Pid}}")?);
    let address = inspect("{{range(.NetworkSettings.Networks)}}{{.IPAddress}}{{end}}")?;
    Ok((namespace.into(), address.parse()?))
}

pub(super) fn serve(mut client: TcpStream) -> io::Result<()> {
    let mut byte = [0];
    client.set_nodelay(true)?;
    client.set_read_timeout(Some(SOON))?;
    client.read_exact(&mut byte)?;
    if byte == [STREAM] {
        let mut buffer = vec![0; CHUNK];
        while client.read(&mut buffer)? > 0 {}
    }
    client.write_all(&byte)?;
    while byte == [ECHO] {
        client.read_exact(&mut byte)?;
        client.write_all(&byte)?;
    }
    Ok(())
}

pub(super) fn open(to: SocketAddr, kind: u8) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(to), Type::STREAM, None)?;
    // The default of most distributions. BBR paces by timers, whose cost would hide that of the network. A connection that has
    // begun with BBR keeps those timers.
    set_tcp_congestion(&socket, "cubic")?;
    socket.connect_timeout(&to.into(), Duration::from_secs(5))?;
    let mut server = TcpStream::from(socket);
    server.set_nodelay(true)?;
    server.set_read_timeout(Some(SOON))?;
    server.write_all(&[kind])?;
    Ok(server)
}

/// Repeats a step at least once, and returns the steps per second of CPU time.
fn rate(time: Duration, mut step: impl FnMut() -> io::Result<()>) -> io::Result<f64> {
    let (before, start, mut count) = (busy_seconds(Duration::ZERO)?, now(), 0_u32);
    while count == 0 || start.elapsed() < time {
        step()?;
        count += 1;
    }
    // In a very short run, the resolution of the times exceeds them.
    let busy = busy_seconds(start.elapsed())? - before;
    Ok(f64::from(count) / busy.max(1.0 / clock_ticks_per_second() as f64))
}

pub(super) fn stream(to: SocketAddr, time: Duration) -> io::Result<f64> {
    let (mut server, chunk) = (open(to, STREAM)?, vec![0; CHUNK]);
    Ok(rate(time, || server.write_all(&chunk))? * CHUNK as f64)
}

fn round_trips(to: SocketAddr, time: Duration) -> io::Result<f64> {
    let mut server = open(to, ECHO)?;
    server.read_exact(&mut [0])?;
    rate(time, || {
        server.write_all(&[ECHO])?;
        server.read_exact(&mut [0])
    })
}

pub(super) fn connections(to: SocketAddr, time: Duration) -> io::Result<f64> {
    rate(time, || {
        open(to, CLOSE)?.read_to_end(&mut Vec::new()).map(drop)
    })
}
