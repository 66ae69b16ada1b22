//! Names of containers.

use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::process::Command;

use daemon::api::networks::NetworkDetails;
use lab::e2e::process::copy_binary;
use lab::overlay::{Queries, Resolver};
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Packet, ResourceRecord};

use super::attach::up_with_network;
use super::*;

/// Longest time for which the names of a failed host are found.
const FAILED: Duration = Duration::from_secs(7);

/// Address of all names outside of the cluster.
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

/// Answers queries that the agent passes on to the name server of its host.
fn serve_outside(server: &UdpSocket) -> Result<()> {
    let mut buffer = [0; 1_500];
    loop {
        let (length, from) = server.recv_from(&mut buffer)?;
        let mut answer = Packet::parse(&buffer[..length])?;
        let name = answer.questions[0].qname.clone();
        let address = RData::A(OUTSIDE.into());
        let record = ResourceRecord::new(name, CLASS::IN, 1, address);
        answer.answers.push(record);
        server.send_to(&answer.build_bytes_vec()?, from)?;
    }
}

#[test]
fn containers_find_others_by_name() -> Result<()> {
    let Some(mut bed) = up_with_network("names", 2, 153)? else {
        return Ok(());
    };
    let server = bed
        .hosts
        .enter(2, || UdpSocket::bind((Ipv4Addr::LOCALHOST, 53)))??;
    thread::spawn(move || serve_outside(&server));
    let file = bed.state_dir(2).join("resolv.conf");
    fs::write(&file, "nameserver 127.0.0.1\n")?;
    let mut mount: Command = bed.on(2)?;
    mount.args(["mount", "--bind"]).arg(&file);
    ensure!(mount.arg("/etc/resolv.conf").status()?.success());

    let web = bed.attached_container(1, "app", "web")?;
    let asking = bed.attached_container(2, "app", "asking")?;
    let mut resolver = Resolver::new(&asking)?;
    let address = vec![web.ip(0)?];
    for name in ["web", "WEB.app", "web"] {
        until("the name to be known", SOON, || {
            Ok(resolver.addresses(name)? == address)
        })?;
    }
    let outside = vec![IpAddr::V4(OUTSIDE)];
    ensure!(resolver.addresses("example.com")? == outside);

    // A failed host takes its names along, and brings them back.
    bed.hosts.add_faults("partition=1|2")?;
    let took = until("the name to disappear", SOON, || {
        Ok(resolver.addresses("web")? == outside)
    })?;
    note(&format!(
        "names of a failed host disappeared after {took:?}"
    ));
    ensure!(took <= 2 * FAILED, "{took:?}");
    bed.hosts.clear_faults()?;
    until("the name to return", SOON, || {
        Ok(resolver.addresses("web")? == address)
    })?;

    // Names are held by the shim, which an agent replaces if it has ended.
    let shims = shim::shims(&bed, 2)?;
    bed.end(2, Signal::TERM)?;
    ensure!(resolver.addresses("web")? == address);
    run_in(
        &bed.hosts.namespace(2),
        &format!("kill -9 {}", shims.join(" ")),
    )?;
    bed.start(2)?;
    until("names to be known again", SOON, || {
        // The kernel sends packets of the old socket to the old shim.
        resolver = Resolver::new(&asking)?;
        Ok(resolver
            .addresses("web")
            .is_ok_and(|found| found == address))
    })?;

    drop(web);
    until("the name of an ended container to disappear", SOON, || {
        Ok(resolver.addresses("web")? == outside)
    })?;
    Ok(())
}

/// Installs a copy of the program on a host. For the shim this is a new version.
fn replace_program(bed: &Overlay, host: usize, version: &str) -> Result<()> {
    let (program, copy) = (binary()?, bed.state_dir(host).join(version));
    copy_binary(&copy)?;
    let mut mount: Command = bed.on(host)?;
    mount.args(["mount", "--bind"]).args([copy, program]);
    ensure!(mount.status()?.success());
    Ok(())
}

/// `TESTKIT_OUTAGE_SECONDS` sets how long the agent is suspended.
#[test]
fn names_survive_agents() -> Result<()> {
    let seconds = std::env::var("TESTKIT_OUTAGE_SECONDS").unwrap_or_else(|_| "4".to_owned());
    let time = Duration::from_secs(seconds.parse().context("TESTKIT_OUTAGE_SECONDS")?);
    let Some(mut bed) = up_with_network("nameout", 2, 154)? else {
        return Ok(());
    };
    let network = bed.call(1, &NetworkDetails::get("app"))?.id;
    let web = bed.attached_container(1, "app", "web")?;
    let asking = bed.attached_container(2, "app", "asking")?;
    let _echo = Echo::start(&web, 0)?;
    let mut resolver = Resolver::new(&asking)?;
    until("the name to be known", SOON, || {
        Ok(resolver
            .addresses("web")
            .is_ok_and(|found| !found.is_empty()))
    })?;
    wait_reachable(&asking, web.ip(0)?)?;
    for signal in [Signal::TERM, Signal::KILL, Signal::STOP] {
        let queries = Queries::start(&asking, "web", Duration::from_millis(2))?;
        let pinger = Pinger::start(&asking, web.ip(0)?, Duration::from_millis(5))?;
        if signal == Signal::STOP {
            bed.agent(2)?.signal(signal)?;
            thread::sleep(time);
            bed.agent(2)?.signal(Signal::CONT)?;
        } else {
            for host in 1..=2 {
                bed.end(host, signal)?;
                replace_program(&bed, host, &format!("{signal:?}"))?;
                bed.start(host)?;
            }
        }
        bed.wait_synced(2, network.as_str())?;
        // The agent writes the names again when it knows all.
        thread::sleep(Duration::from_secs(1));
        let (queries, ping) = (queries.stop()?, pinger.stop()?);
        note(&format!("{signal:?}: {queries:?}, {ping:?}"));
        ensure!(
            queries.failed == 0 && ping.lost == 0,
            "{queries:?} {ping:?}"
        );
    }
    Ok(())
}
