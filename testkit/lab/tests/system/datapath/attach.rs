//! Containers that the agent attaches to networks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::process::Command;
use std::sync::{Mutex, PoisonError};

use daemon::api::endpoints::{AttachedEndpoints, NewAttachedEndpoint, detach};
use daemon::api::networks::{NetworkDetails, NetworkRequest};
use diagnostic::ClientError;
use ipnet::IpNet;
use libnetwork::sandbox::SandboxOptions;
use libnetwork::{Name, Sandbox};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rustix::process::{Pid, kill_process};
use serde_json::json;

use super::*;

/// Agents that are killed in `killed_agent_leaves_nothing_half_done`, unless `TESTKIT_STEPS` sets the number.
const KILLS: usize = 8;

/// Creates hosts, and the network `app` with both IP versions.
pub(super) fn up_with_network(name: &str, count: usize, subnet: u8) -> Result<Option<Overlay>> {
    let Some(bed) = up_with(name, count, subnet, "{}", &[])? else {
        return Ok(None);
    };
    let new = json!({"name": "app", "subnets": ["10.0.1.0/24", "fd00:1::/64"]});
    let new: NetworkRequest = serde_json::from_value(new)?;
    bed.call(1, &new.create())?;
    for host in 2..=count {
        until("all hosts to know the network", SOON, || {
            Ok(bed.call(host, &NetworkDetails::get("app")).is_ok())
        })?;
    }
    Ok(Some(bed))
}

/// Returns the names of a host's endpoints.
fn names(bed: &Overlay, host: usize) -> Result<BTreeSet<String>> {
    let endpoints = bed.call(host, &AttachedEndpoints::get())?.endpoints;
    Ok(endpoints.iter().map(|it| it.name.to_string()).collect())
}

/// Returns true if a container has an interface in a network.
fn has_interface(container: &Container) -> Result<bool> {
    Ok(run_in(&container.path(), "ip -o link show")?.contains("eth0"))
}

/// Returns true if an error is an answer of the agent.
fn is_refusal(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(ClientError::Refused(_)))
}

#[test]
fn attached_containers_reach_each_other() -> Result<()> {
    let Some(mut bed) = up_with_network("attach", 3, 150)? else {
        return Ok(());
    };
    let containers: Vec<Container> = (1..=3)
        .map(|host| bed.attached_container(host, "app", &format!("web{host}")))
        .collect::<Result<_>>()?;
    let [one, two, three] = &containers[..] else {
        unreachable!("three were started");
    };
    let mut echoes = Vec::new();
    for container in &containers {
        echoes.extend([Echo::start(container, 0)?, Echo::start(container, 1)?]);
    }
    for (from, to) in [(one, two), (two, three), (three, one)] {
        wait_reachable(from, to.ip(0)?)?;
        wait_reachable(from, to.ip(1)?)?;
    }

    // The same request again changes nothing. Another name is refused.
    let again = bed.call(1, &one.attach_call("web1")?)?;
    ensure!(again.addresses[0].to_string() == one.addresses[0]);
    let other = bed.call(1, &one.attach_call("other")?);
    let refused = format!("{:#}", other.err().context("a second endpoint")?);
    ensure!(refused.contains("as endpoint web1"), "{refused}");

    let host = NewAttachedEndpoint {
        netns: "/proc/self/ns/net".into(),
        ip: None,
        aliases: Vec::new(),
        ports: Vec::new(),
        access: None,
    };
    let host = bed.call(1, &host.attach("app", &"host".to_owned().try_into()?));
    let refused = format!("{:#}", host.err().context("the host as a container")?);
    ensure!(refused.contains("not of a container"), "{refused}");

    // A new agent takes over the containers, and no packet is lost.
    let pinger = Pinger::start(two, one.ip(0)?, Duration::from_millis(5))?;
    bed.end(1, Signal::KILL)?;
    bed.start(1)?;
    until("the new agent to know the container", SOON, || {
        Ok(names(&bed, 1).is_ok_and(|names| names.len() == 1))
    })?;
    let pinged = pinger.stop()?;
    ensure!(pinged.lost == 0 && pinged.sent > 0, "{pinged:?}");

    // A removed interface returns with its address.
    run_in(&one.path(), "ip link del eth0")?;
    until("the interface to return", SOON, || has_interface(one))?;
    wait_reachable(two, one.ip(0)?)?;

    // Once no container is left, the network can be removed.
    bed.call(1, &detach("app", &"web1".to_owned().try_into()?))?;
    ensure!(!has_interface(one)? && names(&bed, 1)?.is_empty());
    drop((echoes, containers));
    for host in 2..=3 {
        until("endpoints of ended containers to be removed", SOON, || {
            Ok(names(&bed, host)?.is_empty())
        })?;
    }
    until("the network to be unused", SOON, || {
        Ok(bed.call(1, &NetworkDetails::remove("app")).is_ok())
    })?;
    Ok(())
}

#[test]
fn command_runs_on_a_network() -> Result<()> {
    if skip::unless_installed(&["hostname", "ping"])? {
        return Ok(());
    }
    let Some(bed) = up_with_network("run", 2, 151)? else {
        return Ok(());
    };
    let web = bed.attached_container(1, "app", "web")?;
    let _echo = Echo::start(&web, 0)?;
    let run = |name: &str, command: &[&str]| -> Result<(Option<i32>, String)> {
        let mut run: Command = bed.on(2)?;
        run.arg(binary()?)
            .args(["run", "--agent", "127.0.0.1:2000"]);
        run.args(["--network", "app", "--name", name, "--"]);
        let output = run.args(command).output()?;
        let text = [output.stdout, output.stderr].concat();
        Ok((output.status.code(), String::from_utf8(text)?))
    };
    let script = format!(
        "hostname; grep -c cli /etc/hostname /etc/hosts; ping -c 20 -i 0.05 {} && exit 7",
        web.ip(0)?
    );
    let (code, text) = run("cli", &["sh", "-c", &script])?;
    ensure!(
        code == Some(7) && text.starts_with("cli\n/etc/hostname:1\n/etc/hosts:2\n"),
        "{code:?} {text}"
    );
    ensure!(run("cli", &["/nowhere/program"])?.0 == Some(127));
    ensure!(run("cli", &["sh", "-c", "kill -TERM $$"])?.0 == Some(143));
    ensure!(names(&bed, 2)?.is_empty());
    Ok(())
}

/// An attached container was promised its interface and its address, and a detached one has neither.
#[test]
fn killed_agent_leaves_nothing_half_done() -> Result<()> {
    let Some(mut bed) = up_with_network("kill", 1, 152)? else {
        return Ok(());
    };
    let mut rng = StdRng::seed_from_u64(1);
    let kills = std::env::var("TESTKIT_STEPS");
    let kills = kills.ok().map_or(Ok(KILLS), |steps| steps.parse())?;
    let containers: BTreeMap<String, Container> = (0..4)
        .map(|number| Ok((format!("c{number}"), Container::new("app", 0, &[])?)))
        .collect::<Result<_>>()?;
    let mut attached = BTreeSet::new();
    for round in 0..kills {
        let delay = Duration::from_micros(rng.random_range(0..60_000));
        let agent = Pid::from_raw(bed.agent(1)?.id().try_into()?).context("a process id")?;
        // Calls until the agent is killed. The last one has no answer, so its result is open.
        let killer = thread::spawn(move || {
            thread::sleep(delay);
            kill_process(agent, Signal::KILL)
        });
        let open = loop {
            let index = rng.random_range(0..containers.len());
            let (name, container) = containers.iter().nth(index).context("a container")?;
            let done = match attached.contains(name) {
                true => bed.call(1, &detach("app", &name.clone().try_into()?)),
                false => bed.call(1, &container.attach_call(name)?).map(drop),
            };
            match done {
                Ok(()) if !attached.remove(name) => drop(attached.insert(name.clone())),
                Ok(()) => {}
                Err(error) if is_refusal(&error) => return Err(error),
                Err(_) => break name,
            }
        };
        ensure!(killer.join().is_ok_and(|killed| killed.is_ok()));
        bed.end(1, Signal::KILL)?;
        bed.start(1)?;
        let what = format!("round {round}: kernel and agent to agree, {open} is open");
        until(&what, SOON, || {
            let Ok(found) = names(&bed, 1) else {
                return Ok(false);
            };
            let mut with_interface = BTreeSet::new();
            for (name, container) in &containers {
                if has_interface(container)? {
                    with_interface.insert(name.clone());
                }
            }
            let expected = |name: &&String| *name != open;
            let is_kept = found
                .iter()
                .filter(expected)
                .eq(attached.iter().filter(expected));
            Ok(is_kept && found == with_interface)
        })?;
        attached = names(&bed, 1)?;
    }
    for name in &attached {
        bed.call(1, &detach("app", &name.clone().try_into()?))?;
    }
    let left = bed.get(1, "/v1/addresses")?;
    ensure!(left.contains("\"endpoints\":[]"), "{left}");
    Ok(())
}

/// Containers that are alive at the same time on a host in `many_containers_come_and_go`.
const ALIVE_MAX: usize = 60;

#[test]
#[ignore = "takes minutes; a nightly step runs it"]
fn many_containers_come_and_go() -> Result<()> {
    let Some(bed) = up_with_network("many", 3, 155)? else {
        return Ok(());
    };
    let rounds = std::env::var("TESTKIT_STEPS");
    let rounds = rounds.ok().map_or(Ok(100), |steps| steps.parse())?;
    let used = Mutex::new(BTreeSet::new());
    let used = || used.lock().unwrap_or_else(PoisonError::into_inner);
    // Attaches containers, and detaches the oldest ones.
    let run = |host: usize| -> Result<()> {
        let mut alive = VecDeque::new();
        for round in 0..rounds + ALIVE_MAX {
            if round >= ALIVE_MAX {
                let (name, addresses, sandbox): (Name, Vec<IpNet>, Sandbox) =
                    alive.pop_front().context("a container")?;
                used().retain(|address| !addresses.contains(address));
                bed.call(host, &detach("app", &name))?;
                drop(sandbox);
            }
            if round < rounds {
                let (name, sandbox) = (
                    Name::try_from(format!("c{host}-{round}"))?,
                    Sandbox::new(SandboxOptions::default())?,
                );
                let new = NewAttachedEndpoint {
                    netns: sandbox.key(),
                    ip: None,
                    aliases: Vec::new(),
                    ports: Vec::new(),
                    access: None,
                };
                let addresses = bed.call(host, &new.attach("app", &name))?.addresses;
                for address in &addresses {
                    ensure!(used().insert(*address), "{address} was given out twice");
                }
                alive.push_back((name, addresses, sandbox));
            }
        }
        Ok(())
    };
    thread::scope(|scope| {
        let hosts: Vec<_> = (1..=3).map(|host| scope.spawn(move || run(host))).collect();
        let mut results = hosts.into_iter().map(|host| host.join().expect("no panic"));
        results.try_for_each(|result| result)
    })?;
    for host in 1..=3 {
        let left = bed.get(host, "/v1/addresses")?;
        ensure!(
            names(&bed, host)?.is_empty() && left.contains("\"endpoints\":[]"),
            "{left}"
        );
        let links = bed.on(host)?.args(["ip", "-br", "link"]).output()?;
        let links = String::from_utf8(links.stdout)?;
        ensure!(!links.lines().any(|line| line.starts_with("nd")), "{links}");
    }
    Ok(())
}
