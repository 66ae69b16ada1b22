//! Test cases for every kind of load balancer.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use overlay_sync::kernel::balancer::{Balancer as _, BalancerKind, INDEX_MIN};
use overlay_sync::model::record::Protocol;
use overlay_sync::service::plan::ServiceOp;
use overlay_sync::service::{
    Forwarding, Frontend, PortScope, PortScopes, Scheduler, Target, VirtualService,
};

use super::bed::SERVERS;
use super::traffic::{Connection, Datagrams, PORT, query_udp};
use super::{Bed, drift};
use crate::e2e::process::{SOON, note, until};
use crate::hosts::run_in;

/// Number of restarts.
const RESTARTS: usize = 3;

/// A test case.
type Case = fn(&mut Bed) -> Result<()>;

/// All test cases.
pub(super) const ALL: [(&str, Case); 23] = [
    ("round robin", round_robin),
    ("round robin, IPv6", |bed| v6(bed, round_robin)),
    ("weighted round robin", weights),
    ("weight 0 keeps connections and gets no new ones", drain),
    ("weight 0 keeps connections, IPv6", |bed| v6(bed, drain)),
    ("weight 1 after weight 0 gets connections", restored),
    ("a removed target loses its connections", removed),
    ("source hash keeps a client on its target", source_hash),
    ("source hash avoids a draining target", source_hash_drained),
    ("least connections", least_connections),
    ("hairpin: a target reaches itself through the VIP", hairpin),
    ("direct return", direct),
    ("published ports", published),
    ("published ports, IPv6", |bed| v6(bed, published)),
    ("a port that stands by needs no repair", standby),
    ("a range of ports", range),
    ("a range of ports, IPv6", |bed| v6(bed, range)),
    ("a restart keeps connections and rules", restart),
    ("a new scheduler keeps connections", reschedule),
    ("external changes are repaired", drift::changed),
    ("settings apply to the namespace only", drift::settings),
    ("a refused target fails only its operation", drift::refused),
    ("flushed rules are restored", drift::flushed),
];

fn v6(bed: &mut Bed, case: Case) -> Result<()> {
    bed.version = 1;
    let outcome = case(bed);
    bed.version = 0;
    outcome
}

pub(super) fn all() -> Vec<(u8, u32)> {
    (1..=SERVERS).map(|number| (number, 1)).collect()
}

pub(super) fn vip(bed: &Bed) -> Result<SocketAddr> {
    Ok((bed.vip()?, PORT).into())
}

fn frontend(bed: &Bed) -> Result<Frontend> {
    Ok(Frontend::Address(bed.vip()?))
}

/// Checks that the servers got equal shares. One more or less is allowed, because a lost first packet uses up a turn.
pub(super) fn check_even(counts: &BTreeMap<u8, usize>, servers: &[u8]) -> Result<()> {
    let found: Vec<_> = counts.keys().copied().collect();
    let total: usize = counts.values().sum();
    let is_fair = |count: &usize| (count * servers.len()).abs_diff(total) <= servers.len();
    ensure!(
        found == servers && counts.values().all(is_fair),
        "{counts:?}"
    );
    Ok(())
}

fn round_robin(bed: &mut Bed) -> Result<()> {
    let wanted = bed.at_vip(bed.service(&all(), 0)?)?;
    bed.balance(&wanted)?;
    let indices = bed.read()?.indices;
    let frontend = frontend(bed)?;
    ensure!(indices == [(frontend, INDEX_MIN)].into(), "{indices:?}");
    let to = vip(bed)?;
    check_even(&bed.count(30, |bed| bed.query_tcp(to))?, &[1, 2, 3])?;
    check_even(&bed.count(30, |bed| bed.query_udp(to))?, &[1, 2, 3])?;
    if bed.is_ipvs() {
        check_ipvsadm(bed, &wanted.services[&frontend])?;
    }
    Ok(())
}

/// Compares the output of `ipvsadm` with the only VIP.
fn check_ipvsadm(bed: &Bed, service: &VirtualService) -> Result<()> {
    let is_v6 = bed.version == 1;
    let flag = if is_v6 { " -6" } else { "" };
    let port = |target: &Target| match is_v6 {
        false => format!("{}:0", target.ip),
        true => format!("[{}]:0", target.ip),
    };
    let mut expected = vec![format!(
        "-A -f {INDEX_MIN}{flag} -s {}",
        service.scheduler.name()
    )];
    let targets = service.targets.iter();
    expected.extend(targets.map(|(target, weight)| {
        format!("-a -f {INDEX_MIN}{flag} -r {} -m -w {weight}", port(target))
    }));
    expected.sort();
    let output = bed.inside("ipvsadm -Sn")?;
    let mut output: Vec<_> = output.lines().map(|line| line.trim().to_owned()).collect();
    output.sort();
    ensure!(
        output == expected,
        "ipvsadm prints {output:#?}, expected {expected:#?}"
    );
    Ok(())
}

fn weights(bed: &mut Bed) -> Result<()> {
    let service = VirtualService {
        scheduler: Scheduler::WeightedRoundRobin,
        ..bed.service(&[(1, 1), (2, 3), (3, 6)], 0)?
    };
    bed.balance(&bed.at_vip(service)?)?;
    let to = vip(bed)?;
    let counts = bed.count(200, |bed| bed.query_tcp(to))?;
    note(&format!(
        "of 200 connections to weights 1, 3 and 6: {counts:?}"
    ));
    for (number, expected) in [(1, 20), (2, 60), (3, 120_usize)] {
        let count = counts.get(&number).copied().unwrap_or(0);
        // 2 % of all connections.
        ensure!(count.abs_diff(expected) <= 4, "{counts:?}");
    }
    Ok(())
}

fn drain(bed: &mut Bed) -> Result<()> {
    bed.balance(&bed.at_vip(bed.service(&all(), 0)?)?)?;
    let to = vip(bed)?;
    let mut held: Vec<_> = (0..6).map(|_| bed.connect(to)).collect::<Result<_>>()?;
    let target = bed.target(2, 0)?;
    let frontend = frontend(bed)?;
    let open = |bed: &mut Bed| -> Result<u64> {
        let counts = bed.balancer.connections(&bed.network)?;
        Ok(counts.get(&(frontend, target)).copied().unwrap_or(0))
    };
    let to_it = held.iter().filter(|it| it.server == 2).count();
    ensure!(to_it > 0, "{held:?}");
    let to_it = u64::try_from(to_it)?;
    ensure!(open(bed)? == to_it, "{} of {to_it} are open", open(bed)?);
    bed.balance(&bed.at_vip(bed.service(&[(1, 1), (2, 0), (3, 1)], 0)?)?)?;
    check_even(&bed.count(12, |bed| bed.query_tcp(to))?, &[1, 3])?;
    check_even(&bed.count(12, |bed| bed.query_udp(to))?, &[1, 3])?;
    for connection in &mut held {
        connection.exchange()?;
    }
    ensure!(open(bed)? == to_it, "{} of {to_it} are open", open(bed)?);
    held.retain(|connection| connection.server != 2);
    until("connections to close", SOON, || Ok(open(bed)? == 0))?;
    bed.balance(&bed.at_vip(bed.service(&[(1, 1), (3, 1)], 0)?)?)?;
    for connection in &mut held {
        connection.exchange()?;
    }
    Ok(())
}

/// A target gets connections again after it was drained, or removed and added.
fn restored(bed: &mut Bed) -> Result<()> {
    let to = vip(bed)?;
    for weights in [&[(1, 1), (2, 0)][..], &[(1, 1)]] {
        bed.balance(&bed.at_vip(bed.service(&[(1, 1), (2, 1)], 0)?)?)?;
        let mut held = bed.connect(to)?;
        bed.balance(&bed.at_vip(bed.service(weights, 0)?)?)?;
        check_even(&bed.count(3, |bed| bed.query_tcp(to))?, &[1])?;
        bed.balance(&bed.at_vip(bed.service(&[(1, 1), (2, 1)], 0)?)?)?;
        check_even(&bed.count(10, |bed| bed.query_tcp(to))?, &[1, 2])?;
        if held.server == 1 {
            held.exchange()?;
        }
    }
    Ok(())
}

fn removed(bed: &mut Bed) -> Result<()> {
    let frontend = frontend(bed)?;
    bed.balance(&bed.at_vip(bed.service(&all(), 0)?)?)?;
    let to = vip(bed)?;
    let ports: Vec<_> = (0..3).map(|_| bed.datagrams(to)).collect::<Result<_>>()?;
    let first: Vec<_> = ports.iter().map(Datagrams::query).collect::<Result<_>>()?;
    ensure!(first.contains(&2), "{first:?}");
    let held: Vec<_> = (0..6).map(|_| bed.connect(to)).collect::<Result<_>>()?;
    let to_it = held.iter().filter(|it| it.server == 2).count();
    ensure!(to_it > 0, "{held:?}");
    bed.balance(&bed.at_vip(bed.service(&[(1, 1), (3, 1)], 0)?)?)?;
    let forget = ServiceOp::EndConnections(frontend, bed.target(2, 0)?);
    let failures = bed.balancer.apply(&bed.network, &[forget]);
    ensure!(failures.is_empty(), "{:?}", failures[0]);
    let mut broken = 0;
    for mut connection in held {
        match (connection.server, connection.exchange()) {
            (2, Ok(())) => anyhow::bail!("a connection to the removed target still works"),
            (2, Err(_)) => broken += 1,
            (_, outcome) => outcome?,
        }
    }
    ensure!(
        broken == to_it,
        "{broken} of {to_it} connections to the removed target failed"
    );
    for (port, first) in ports.iter().zip(first) {
        // UDP clients do not know about connections and must get a response.
        let then = port.query().context("datagrams")?;
        ensure!((then == first) == (first != 2), "{first}, then {then}");
    }
    Ok(())
}

fn source_hash(bed: &mut Bed) -> Result<()> {
    let service = VirtualService {
        scheduler: Scheduler::SourceHash,
        ..bed.service(&all(), 0)?
    };
    bed.balance(&bed.at_vip(service)?)?;
    let to = vip(bed)?;
    let counts = bed.count(10, |bed| bed.query_tcp(to))?;
    ensure!(counts.len() == 1, "{counts:?}");
    Ok(())
}

fn source_hash_drained(bed: &mut Bed) -> Result<()> {
    let with = |bed: &Bed, weights: &[(u8, u32)]| -> Result<_> {
        let service = bed.service(weights, 0)?;
        bed.at_vip(VirtualService {
            scheduler: Scheduler::SourceHash,
            ..service
        })
    };
    bed.balance(&with(bed, &all())?)?;
    let to = vip(bed)?;
    let first = bed.query_tcp(to)?;
    let weights: Vec<_> = all()
        .into_iter()
        .map(|(number, _)| (number, u32::from(number != first)))
        .collect();
    bed.balance(&with(bed, &weights)?)?;
    let counts = bed.count(10, |bed| bed.query_tcp(to))?;
    ensure!(
        counts.len() == 1 && !counts.contains_key(&first),
        "{first}, then {counts:?}"
    );
    Ok(())
}

fn least_connections(bed: &mut Bed) -> Result<()> {
    let service = VirtualService {
        scheduler: Scheduler::LeastConnections,
        ..bed.service(&all(), 0)?
    };
    if is_refused(bed, &service)? {
        return Ok(());
    }
    bed.balance(&bed.at_vip(service)?)?;
    let to = vip(bed)?;
    let mut held: Vec<_> = (0..6).map(|_| bed.connect(to)).collect::<Result<_>>()?;
    held.retain(|connection| connection.server != 2);
    ensure!(held.len() == 4, "{held:?}");
    until("connections to close", SOON, || {
        Ok(bed.connect(to)?.server == 2)
    })?;
    Ok(())
}

/// Checks that nftables refuses a service that needs IPVS, and that IPVS accepts it. Returns true if it is refused.
fn is_refused(bed: &Bed, service: &VirtualService) -> Result<bool> {
    let refusal = bed.balancer.unsupported_reason(service);
    ensure!(
        refusal.is_some() == (bed.kind == BalancerKind::Nftables),
        "{:?}: {refusal:?}",
        bed.kind
    );
    Ok(refusal.is_some())
}

fn hairpin(bed: &mut Bed) -> Result<()> {
    bed.balance(&bed.at_vip(bed.service(&[(1, 1)], 0)?)?)?;
    let to = vip(bed)?;
    let server = &bed.servers[0];
    let answered = server.container.enter(|| Connection::open(to))??.server;
    ensure!(answered == server.number, "{answered} answered");
    Ok(())
}

/// With the VIP on their loopback device, targets respond directly. They must not answer ARP for it.
fn direct(bed: &mut Bed) -> Result<()> {
    let service = VirtualService {
        forwarding: Forwarding::Direct,
        ..bed.service(&all(), 0)?
    };
    if is_refused(bed, &service)? {
        return Ok(());
    }
    let wanted = bed.at_vip(service)?;
    bed.balance(&wanted)?;
    let to = vip(bed)?;
    set_vip_on_servers(bed, true)?;
    let counts = bed.count(30, |bed| bed.query_tcp(to));
    let output = bed.inside("ipvsadm -Ln")?;
    set_vip_on_servers(bed, false)?;
    check_even(&counts?, &[1, 2, 3])?;
    ensure!(output.matches("Route   1").count() == 3, "{output}");
    Ok(())
}

/// Adds the VIP to the loopback device of all servers, without ARP, or removes it.
fn set_vip_on_servers(bed: &Bed, is_added: bool) -> Result<()> {
    let what = if is_added { "add" } else { "del" };
    let (ignore, announce) = if is_added { (1, 2) } else { (0, 0) };
    let script = format!(
        "for name in all eth0; do
            echo {ignore} >/proc/sys/net/ipv4/conf/$name/arp_ignore
            echo {announce} >/proc/sys/net/ipv4/conf/$name/arp_announce
        done
        ip addr {what} {}/32 dev lo",
        bed.vip()?
    );
    for server in &bed.servers {
        run_in(&server.container.path(), &script)?;
    }
    Ok(())
}

fn published(bed: &mut Bed) -> Result<()> {
    let port = 8_080;
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let frontend = bed.published(protocol, port);
        let wanted = bed.wanted(frontend, bed.service(&all(), PORT)?)?;
        bed.balance(&wanted).context(protocol.name())?;
        for host in bed.host()? {
            let to = (host, port).into();
            let counts = bed.count(12, |_| match protocol {
                Protocol::Tcp => Ok(Connection::open(to)?.server),
                Protocol::Udp | Protocol::Sctp => query_udp(to),
            });
            check_even(
                &counts.with_context(|| format!("{to} {}", protocol.name()))?,
                &[1, 2, 3],
            )?;
        }
    }
    Ok(())
}

/// The host forwards a port that moves into this network only when it is handed over.
fn standby(bed: &mut Bed) -> Result<()> {
    let port = 8_081;
    let wanted = bed.wanted(
        bed.published(Protocol::Tcp, port),
        bed.service(&all(), PORT)?,
    )?;
    let to = SocketAddr::from((bed.host()?[1], port));
    for stands_by in [true, false] {
        let mut scope = PortScope::default();
        scope.stands_by = stands_by;
        let scopes = PortScopes::of_one(Protocol::Tcp, port, scope);
        bed.balancer.set_port_scopes(&bed.network, &scopes);
        bed.balance(&wanted)?;
        let opened = Connection::open(to);
        ensure!(opened.is_err() == stands_by, "{opened:?}");
    }
    Ok(())
}

/// A range is one frontend. Its connections survive a drain, a restart and a new first port, but not their target.
fn range(bed: &mut Bed) -> Result<()> {
    let set = |bed: &mut Bed, first: u16, weights: &[(u8, u32)]| {
        let scopes = PortScopes::of_range(Protocol::Tcp, first, 10_000);
        bed.balancer.set_port_scopes(&bed.network, &scopes);
        bed.balance(&bed.wanted(
            bed.published(Protocol::Tcp, first),
            bed.service(weights, first)?,
        )?)
    };
    let end = |bed: &mut Bed, first: u16, server: u8| -> Result<()> {
        let op = ServiceOp::EndConnections(
            bed.published(Protocol::Tcp, first),
            bed.target(server, first)?,
        );
        let failures = bed.balancer.apply(&bed.network, &[op]);
        ensure!(failures.is_empty(), "{:?}", failures[0]);
        Ok(())
    };
    let to = SocketAddr::from((bed.host()?[1], PORT));
    set(bed, 2, &all())?;
    check_even(
        &bed.count(12, |_| Ok(Connection::open(to)?.server))?,
        &[1, 2, 3],
    )?;
    // A list of the 10,000 port numbers would take more than 40,000 characters. The fixed rules take about 10,000.
    ensure!(rules(bed)?.len() < 20_000, "the rules list single ports");
    let mut held: Vec<_> = (0..3)
        .map(|_| Connection::open(to))
        .collect::<Result<_>>()?;
    let drained = [(1, 1), (2, 0), (3, 1)];
    set(bed, 2, &drained)?;
    check_even(
        &bed.count(4, |_| Ok(Connection::open(to)?.server))?,
        &[1, 3],
    )?;
    let path = (bed.published(Protocol::Tcp, 2), bed.target(2, 2)?);
    ensure!(
        bed.balancer.connections(&bed.network)?.contains_key(&path),
        "no connection is counted"
    );
    bed.restart()?;
    set(bed, 2, &drained)?;
    set(bed, 3, &drained)?;
    end(bed, 2, 1)?;
    held.iter_mut().try_for_each(Connection::exchange)?;
    set(bed, 3, &[(1, 1), (2, 1)])?;
    end(bed, 3, 3)?;
    for mut connection in held {
        ensure!(
            connection.exchange().is_ok() == (connection.server != 3),
            "{connection:?}"
        );
    }
    set(bed, PORT + 1, &all())?;
    ensure!(
        Connection::open(to).is_err(),
        "a port outside of the range answers"
    );
    Ok(())
}

fn restart(bed: &mut Bed) -> Result<()> {
    let weights = [(1, 1), (2, 1), (3, 0)];
    let wanted = bed.at_vip(bed.service(&weights, 0)?)?;
    bed.balance(&wanted)?;
    let load = bed.load(vip(bed)?, 20, true)?;
    let before = (bed.read()?, rules(bed)?);
    let set = ServiceOp::Set(frontend(bed)?, bed.service(&weights, 0)?);
    for _ in 0..RESTARTS {
        bed.restart()?;
        let held = bed.read()?;
        ensure!(held == before.0, "{held:?}, not {:?}", before.0);
        let ops = bed.balance(&wanted)?;
        ensure!(ops.is_empty(), "{}", ops[0]);
        ensure!(rules(bed)? == before.1, "the rules were rewritten");
    }
    // Setting an unchanged service again must be harmless.
    let failures = bed.balancer.apply(&bed.network, &[set]);
    ensure!(failures.is_empty(), "{:?}", failures[0]);
    let made = load.stop().context("under load")?;
    note(&format!(
        "{made} new connections succeeded and 20 stayed open during {RESTARTS} restarts"
    ));
    Ok(())
}

/// Returns all rules of the namespace with their handles, which change when a rule is rewritten.
fn rules(bed: &Bed) -> Result<String> {
    let mut rules = bed.inside("nft -a -s list ruleset")?;
    if bed.is_ipvs() {
        rules += &bed.inside("ipvsadm -Sn")?;
    }
    Ok(rules)
}

/// New connections may be refused while an IPVS service has no scheduler for a moment (`ip_vs_edit_service` in
/// net/netfilter/ipvs/ip_vs_ctl.c).
fn reschedule(bed: &mut Bed) -> Result<()> {
    bed.balance(&bed.at_vip(bed.service(&all(), 0)?)?)?;
    let load = bed.load(vip(bed)?, 20, false)?;
    for scheduler in [
        Scheduler::WeightedRoundRobin,
        Scheduler::SourceHash,
        Scheduler::RoundRobin,
    ] {
        let service = VirtualService {
            scheduler,
            ..bed.service(&all(), 0)?
        };
        bed.balance(&bed.at_vip(service)?)?;
    }
    load.stop().context("under load").map(drop)
}
