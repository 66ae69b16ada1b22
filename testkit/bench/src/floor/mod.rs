//! Limits of this machine: the work of the other rows, done without any protocol. Targets are multiples of these figures.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::Result;

use super::figure::{Report, Unit};
use super::rows::Mode;
use lab::e2e::process::now;

mod map;
mod nodes;

/// Size of a full datagram of a node.
const DATAGRAM_BYTES: usize = 1_400;

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    let time = Duration::from_millis(mode.pick(50, 500, 2_000));
    let times = udp_round_trip(mode.pick(100, 5_000, 50_000))?;
    report.times("loopback UDP round trip, 128 B", &times);
    let what = "loopback UDP of 1,400 B, received";
    report.add(what, Unit::PerSecond, &[udp_rate(time)?]);
    report.add("loopback TCP", Unit::BytesPerSecond, &[tcp_rate(time)?]);
    map::run(mode, report)?;
    nodes::run(mode, report)
}

fn loopback_socket() -> Result<UdpSocket> {
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    socket.set_read_timeout(Some(Duration::from_millis(200)))?;
    Ok(socket)
}

fn udp_round_trip(rounds: usize) -> Result<Vec<Duration>> {
    let (near, far) = (loopback_socket()?, loopback_socket()?);
    near.connect(far.local_addr()?)?;
    far.connect(near.local_addr()?)?;
    let echo = thread::spawn(move || {
        let mut buffer = [0; 256];
        while let Ok(bytes) = far.recv(&mut buffer) {
            if bytes == 0 || far.send(&buffer[..bytes]).is_err() {
                return;
            }
        }
    });
    let mut times = Vec::new();
    let mut buffer = [7; 128];
    for _ in 0..rounds {
        let start = now();
        near.send(&buffer)?;
        near.recv(&mut buffer)?;
        times.push(start.elapsed());
    }
    near.send(&[])?;
    drop(echo.join());
    Ok(times)
}

fn udp_rate(time: Duration) -> Result<f64> {
    let (near, far) = (loopback_socket()?, loopback_socket()?);
    near.connect(far.local_addr()?)?;
    let received = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&received);
    let receiver = thread::spawn(move || {
        let mut buffer = [0; 2 * DATAGRAM_BYTES];
        // The read timeout ends the loop.
        while far.recv(&mut buffer).is_ok() {
            counter.fetch_add(1, Ordering::Relaxed);
        }
    });
    let start = now();
    let datagram = [7; DATAGRAM_BYTES];
    while start.elapsed() < time {
        near.send(&datagram)?;
    }
    let rate = rate_of(received.load(Ordering::Relaxed), start.elapsed());
    drop(receiver.join());
    Ok(rate)
}

fn tcp_rate(time: Duration) -> Result<f64> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut near = TcpStream::connect(listener.local_addr()?)?;
    let (mut far, _) = listener.accept()?;
    let is_over = Arc::new(AtomicBool::new(false));
    let is_stopped = Arc::clone(&is_over);
    let sender = thread::spawn(move || {
        let block = vec![7; 256 << 10];
        while !is_stopped.load(Ordering::Relaxed) && near.write_all(&block).is_ok() {}
    });
    let mut buffer = vec![0; 256 << 10];
    let (start, mut bytes) = (now(), 0);
    while start.elapsed() < time {
        bytes += far.read(&mut buffer)? as u64;
    }
    let rate = rate_of(bytes, start.elapsed());
    is_over.store(true, Ordering::Relaxed);
    drop(far);
    drop(sender.join());
    Ok(rate)
}

fn rate_of(count: u64, time: Duration) -> f64 {
    count as f64 / time.as_secs_f64()
}
