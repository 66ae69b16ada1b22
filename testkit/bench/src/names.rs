//! Names of containers: time until another host finds a new one, and queries per second.

use std::net::{Ipv4Addr, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use daemon::api::networks::{NetworkDetails, NetworkRequest};
use lab::e2e::process::{SOON, now, until};
use lab::overlay::{Container, Overlay, Resolver};
use serde_json::json;

use super::figure::{Report, Unit};
use super::rows::Mode;

/// Programs that ask at the same time.
const CLIENTS: usize = 4;

/// A server that returns each datagram.
const ECHO_PORT: u16 = 7;

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    let name = format!("benchna{}", std::process::id() % 10_000);
    let bed = Overlay::up(&name, 2, 133, "{}", &[])?;
    // Unknown names of other networks would be passed on.
    let new: NetworkRequest = serde_json::from_value(json!({"name": "app", "internal": true}))?;
    bed.call(1, &new.create())?;
    until("the other host to know the network", SOON, || {
        Ok(bed.call(2, &NetworkDetails::get("app")).is_ok())
    })?;
    let _first = bed.attached_container(1, "app", "web")?;
    let asking = bed.attached_container(2, "app", "asking")?;
    let mut resolver = Resolver::new(&asking)?;
    until("names to be known", SOON, || {
        Ok(!resolver.addresses("web")?.is_empty())
    })?;

    let times = (0..mode.pick(2, 100, 300)).map(|round| {
        let name = format!("new{round}");
        let _container = bed.attached_container(1, "app", &name)?;
        let start = now();
        while resolver.addresses(&name)?.is_empty() {
            ensure!(start.elapsed() < SOON, "{name} is unknown");
        }
        Ok(start.elapsed())
    });
    let times: Vec<Duration> = times.collect::<Result<_>>()?;
    report.times("new name is found on another host", &times);
    queries(mode, report, &asking)
}

/// Measures queries per second in turn with those of a server that only returns each datagram.
fn queries(mode: Mode, report: Report, container: &Container) -> Result<()> {
    let server = container.enter(|| UdpSocket::bind((Ipv4Addr::LOCALHOST, ECHO_PORT)))??;
    thread::spawn(move || {
        let mut buffer = [0; 1_500];
        while let Ok((length, from)) = server.recv_from(&mut buffer) {
            drop(server.send_to(&buffer[..length], from));
        }
    });
    let time = Duration::from_millis(mode.pick(20, 500, 1_000));
    let (mut ours, mut floor, mut ratios) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..mode.pick(1, 5, 10) {
        let echoed = rate(container, (Ipv4Addr::LOCALHOST, ECHO_PORT), time)?;
        let answered = rate(container, (Ipv4Addr::new(127, 0, 0, 11), 53), time)?;
        ratios.push(answered / echoed);
        floor.push(echoed);
        ours.push(answered);
    }
    report.add("names: queries per second", Unit::Number, &ours);
    report.add("names: echoed datagrams per second", Unit::Number, &floor);
    report.add("names: queries, relative to echoes", Unit::Number, &ratios);
    Ok(())
}

/// Returns the answers per second that several clients get from a server.
fn rate(container: &Container, server: (Ipv4Addr, u16), time: Duration) -> Result<f64> {
    let end: Instant = now() + time;
    let clients: Vec<_> = (0..CLIENTS)
        .map(|_| {
            let mut resolver = container.enter(|| Resolver::here(server.into()))??;
            Ok(thread::spawn(move || {
                let mut answers = 0_u32;
                while now() < end {
                    resolver.addresses("web")?;
                    answers += 1;
                }
                anyhow::Ok(answers)
            }))
        })
        .collect::<Result<_>>()?;
    let mut total = 0.0;
    for client in clients {
        total += f64::from(client.join().ok().context("a client panicked")??);
    }
    Ok(total / time.as_secs_f64())
}
