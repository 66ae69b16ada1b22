//! Nodes that are only a task and a socket: no encryption, no encoding, no repair.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use super::map::Map;
use crate::cluster::runtime;
use crate::figure::{Report, Unit};
use crate::load::{KEY_BYTES, Load, VALUE_BYTES, cpu_time};
use crate::propagate::PAUSE;
use crate::rows::Mode;
use lab::e2e::process::now;

/// About a datagram with one write.
const DATAGRAM: [u8; 200] = [7; 200];
/// Time limit for one datagram.
const LIMIT: Duration = Duration::from_secs(10);
/// An idle node sends a ping and an answer every 600 ms, and a digest every 3 s.
const IDLE_PAUSE: Duration = Duration::from_millis(275);

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    let runtime = runtime()?;
    let calls = runtime.block_on(runtime.spawn(calls(mode.pick(10, 20_000, 100_000))))??;
    report.times("call of another task", &calls);
    for nodes in [3, 5, 10, 30, 100] {
        let times = datagrams(&runtime, nodes, mode.pick(1, 100, 500))?;
        report.times(format!("datagram to all of N={nodes}"), &times);
    }
    for (keys, rounds) in [
        (1_000, mode.pick(1, 20, 20)),
        (10_000, mode.pick(0, 10, 20)),
        (100_000, mode.pick(0, 5, 5)),
        (1_000_000, mode.pick(0, 0, 3)),
    ] {
        for nodes in [2, 5].into_iter().filter(|_| rounds > 0) {
            let rounds = (0..rounds).map(|_| runtime.block_on(streams(nodes, keys)));
            let (times, cpu): (Vec<_>, Vec<_>) = rounds.collect::<Result<_>>()?;
            let what = format!("stream of {keys} keys, N={nodes}");
            report.times(&what, &times);
            report.times(format!("{what}: CPU per key"), &cpu);
        }
    }
    let cpu = runtime.block_on(idle(Duration::from_millis(mode.pick(100, 4_000, 30_000))))?;
    report.add("idle task: CPU", Unit::Percent, &[cpu]);
    Ok(())
}

/// Returns the times from a message to a task until its reply.
async fn calls(rounds: usize) -> Result<Vec<Duration>> {
    let (sender, mut receiver) = mpsc::channel::<oneshot::Sender<()>>(64);
    tokio::spawn(async move {
        while let Some(reply) = receiver.recv().await {
            reply.send(()).ok();
        }
    });
    let mut times = Vec::new();
    for _ in 0..rounds {
        let (start, (reply, replied)) = (now(), oneshot::channel());
        sender.send(reply).await?;
        replied.await?;
        times.push(start.elapsed());
    }
    Ok(times)
}

/// Starts tasks that count the datagrams which they receive. Returns their sockets.
async fn receivers(
    nodes: usize,
    count: &Arc<AtomicUsize>,
    tasks: &mut JoinSet<()>,
) -> Result<Arc<[Arc<UdpSocket>]>> {
    let mut sockets = Vec::new();
    for _ in 0..nodes {
        let socket = Arc::new(UdpSocket::bind("127.0.0.1:0").await?);
        let (receiver, count) = (Arc::clone(&socket), Arc::clone(count));
        tasks.spawn(async move {
            let mut buffer = DATAGRAM;
            while receiver.recv_from(&mut buffer).await.is_ok() {
                count.fetch_add(1, Ordering::Relaxed);
            }
        });
        sockets.push(socket);
    }
    Ok(sockets.into())
}

/// Returns the times until a datagram of one node has reached each other one, measured as in the row `propagate`.
fn datagrams(runtime: &Runtime, nodes: usize, rounds: usize) -> Result<Vec<Duration>> {
    let (count, mut tasks) = (Arc::default(), JoinSet::new());
    let sockets = runtime.block_on(receivers(nodes, &count, &mut tasks))?;
    let mut times = Vec::new();
    for round in 1..=rounds {
        let (sockets, start) = (Arc::clone(&sockets), now());
        let sent = runtime.spawn(async move {
            for to in &sockets[1..] {
                sockets[0].send_to(&DATAGRAM, to.local_addr()?).await?;
            }
            anyhow::Ok(())
        });
        while count.load(Ordering::Relaxed) < round * (nodes - 1) {
            ensure!(start.elapsed() < LIMIT, "a datagram was lost");
            std::thread::yield_now();
        }
        times.push(start.elapsed());
        runtime.block_on(sent)??;
        std::thread::sleep(PAUSE);
    }
    Ok(times)
}

/// Sends entries over TCP to the other nodes, which put them into maps. Returns the time, and the CPU time per key and receiver.
async fn streams(nodes: usize, keys: usize) -> Result<(Duration, Duration)> {
    let entries = Load::new(1).entries(keys).into_iter();
    let bytes = entries.flat_map(|(key, value)| [key.as_str().as_bytes(), &value].concat());
    let bytes: Bytes = bytes.collect();
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let (start, cpu, mut tasks) = (now(), cpu_time(), JoinSet::new());
    for _ in 1..nodes {
        let (mut sender, bytes) = (
            TcpStream::connect(listener.local_addr()?).await?,
            bytes.clone(),
        );
        let mut receiver = BufReader::with_capacity(64 << 10, listener.accept().await?.0);
        tokio::spawn(async move { sender.write_all(&bytes).await });
        tasks.spawn(async move {
            let (mut map, mut entry) = (Map::new(), [0; KEY_BYTES + VALUE_BYTES]);
            for _ in 0..keys {
                receiver.read_exact(&mut entry).await?;
                let (key, value) = entry.split_at(KEY_BYTES);
                map.insert(str::from_utf8(key)?.into(), Bytes::copy_from_slice(value));
            }
            anyhow::Ok(map)
        });
    }
    let maps = tasks.join_all().await;
    let (time, cpu) = (start.elapsed(), cpu_time() - cpu);
    maps.into_iter()
        .collect::<Result<Vec<Map>>>()
        .context("a stream failed")?;
    Ok((time, cpu.div_f64((keys * (nodes - 1)) as f64)))
}

/// Returns the CPU usage in percent of one of ten tasks that send as many datagrams as an idle node.
async fn idle(time: Duration) -> Result<f64> {
    let mut tasks = JoinSet::new();
    let sockets = receivers(10, &Arc::default(), &mut tasks).await?;
    for (number, pair) in (0..).zip(sockets.iter().zip(sockets.iter().cycle().skip(1))) {
        let (socket, to) = (Arc::clone(pair.0), pair.1.local_addr()?);
        tasks.spawn(async move {
            tokio::time::sleep(IDLE_PAUSE / 10 * number).await;
            while socket.send_to(&DATAGRAM, to).await.is_ok() {
                tokio::time::sleep(IDLE_PAUSE).await;
            }
        });
    }
    let (start, cpu) = (now(), cpu_time());
    tokio::time::sleep(time).await;
    Ok(100.0 * (cpu_time() - cpu).div_duration_f64(start.elapsed()) / sockets.len() as f64)
}
