//! Findings about the data path and the load balancing of this host.

use std::net::IpAddr;
use std::path::Path;

use agent::api::Kind;
use overlay_sync::kernel::netns;
use overlay_sync::probe::report::{TunnelReport, TunnelState};
use overlay_sync::reconcile::report::{ConflictReport, NetworkReport};
use overlay_sync::record::{PEER_TABLE, Protocol};

use super::facts::{DataPathFacts, Facts, is_silent};
use super::tables::delete_entry;
use super::tracker::Cause;
use super::underlay::Defined;
use super::{encryption, firewall};
use crate::names::{argument, line, shown};
use crate::shim::Trouble;

/// Seconds for which a change may take to reach the kernel, or a record of a moved endpoint may remain.
pub(super) const CHANGE_SECONDS: u64 = 5;

/// Largest number of findings about the records of one network.
pub(super) const RECORDS_MAX: usize = 20;

const RESTART: &str = super::RESTART;

/// Finds causes in the state of the data path.
pub(super) fn causes(facts: &Facts, causes: &mut Vec<Cause>) {
    let Some(path) = &facts.data_path else {
        return;
    };
    shim(path, causes);
    if path.has_ended {
        let text = "the data path of this host has stopped".to_owned();
        causes.push(Cause::new(Kind::Kernel, "", text, RESTART));
        return;
    }
    causes.extend(encryption::device(path));
    for report in &path.networks {
        network(report, path, causes);
        tunnels(report, path, facts, causes);
        records(report, causes);
    }
    causes.extend(path.wrong_checksums.map(super::checksums::cause));
    for report in &path.services {
        super::services::causes(report, facts, causes);
    }
    if let Some(reason) = path
        .no_balancer
        .as_ref()
        .filter(|_| facts.tables.has_services)
    {
        let text = format!("services are not balanced on this host: {}", line(reason));
        let remedy = format!(
            "run: {} && networkdb down && networkdb up",
            firewall::install_nftables(facts)
        );
        causes.push(Cause::new(Kind::Balancer, "", text, remedy));
    }
    // The error of the kernel is the cause then.
    let has_error = |network: &str| {
        let mut reports = path.services.iter();
        reports.any(|it| it.network == network && it.syncs.last_error.is_some())
    };
    let differences = path.differences.iter();
    for difference in differences.filter(|it| !it.is_service || !has_error(&it.network)) {
        let name = shown(&difference.network);
        let (what, remedy) = match difference.is_service {
            true => ("services", "run: ssd --repair"),
            false => ("rows", "run: networkdb datapath repair"),
        };
        let text = format!(
            "network {name}: the {what} in the kernel are {} changes away from the tables: {}",
            difference.operations,
            line(&difference.first)
        );
        let subject = format!("{}/{what}", difference.network);
        causes.push(Cause::new(Kind::Kernel, subject, text, remedy));
    }
    for leftover in &path.leftovers {
        let name = shown(leftover.as_str());
        let text = format!("network {name} has a namespace on this host and no data path");
        let remedy = cleanup(leftover.as_str(), path);
        causes.push(Cause::new(Kind::Leftover, leftover, text, remedy).after(10));
    }
}

/// Returns the command that removes the namespace of a network.
fn cleanup(network: &str, path: &DataPathFacts) -> String {
    // The log is next to the namespaces. The shim of systemd has none, and serves the default directory.
    let dir = path.shim_log.as_deref().and_then(Path::parent);
    let dir = dir.filter(|dir| *dir != Path::new(netns::DIR));
    let flag = dir.map(|dir| format!(" --data-path-dir {}", argument(&dir.to_string_lossy())));
    format!(
        "run: networkdb datapath cleanup --network {}{}",
        argument(network),
        flag.unwrap_or_default()
    )
}

/// Returns the command that makes this agent read its config file again, with or without systemd.
pub(super) fn reload() -> String {
    format!("run: kill -HUP {}", std::process::id())
}

/// Finds faults of the shim.
fn shim(path: &DataPathFacts, causes: &mut Vec<Cause>) {
    let health = &path.shim;
    let (log, kill) = match &path.shim_log {
        Some(file) => (
            format!("tail {}", argument(&file.to_string_lossy())),
            "pkill -KILL -x networkdb-shim",
        ),
        None => (
            "journalctl -u networkdb-shim".to_owned(),
            "systemctl kill --signal KILL networkdb-shim",
        ),
    };
    if let Some(trouble) = &health.trouble {
        const EFFECT: &str =
            "so containers of this host resolve no names, and Docker cannot start any";
        let text = match trouble {
            Trouble::Absent(reason) => format!("the shim does not run, {EFFECT}: {}", line(reason)),
            Trouble::Hangs(reason) => {
                format!("the shim does not answer, {EFFECT}: {}", line(reason))
            }
            Trouble::Slow => {
                "the shim is slow, so containers of this host wait for names".to_owned()
            }
        };
        let remedy = match &health.stuck {
            Some(reason) => format!("the agent cannot end it ({}); run: {kill}", line(reason)),
            None => format!("the agent starts another one; if this lasts, run: {log}"),
        };
        causes.push(Cause::new(Kind::Kernel, "shim", text, remedy));
    }
    if let Some(reason) = &health.unreachable {
        let text = format!("Docker does not reach the shim: {}", line(reason));
        let remedy = "run: networkdb down; networkdb up";
        causes.push(Cause::new(Kind::Kernel, "shim/docker", text, remedy).after(CHANGE_SECONDS));
    }
    if health.shares_user {
        let text = "the shim runs as the user of the agent and can read the keys: its unit is that of an earlier version, or was changed";
        let remedy = "run: networkdb down; networkdb up";
        causes.push(Cause::new(
            Kind::Kernel,
            "shim/user",
            text.to_owned(),
            remedy,
        ));
    }
    if let Some((key, reason)) = health.refused.first_key_value() {
        let text = format!(
            "the shim refuses {} entries, such as {}, so some containers resolve no names: {}",
            health.refused.len(),
            shown(key),
            line(reason)
        );
        let remedy = "run fewer containers on this host";
        causes.push(Cause::new(Kind::Limit, "shim", text, remedy));
    }
}

fn network(report: &NetworkReport, path: &DataPathFacts, causes: &mut Vec<Cause>) {
    let (id, name) = (&report.network, shown(&report.network));
    if let Some(reason) = &report.reason {
        let text = format!(
            "network {name}: its layout is refused on this host: {}",
            line(reason)
        );
        let remedy = format!("correct its layout in the config file, then {}", reload());
        // A larger MTU is refused until the containers have followed.
        let seconds = if report.syncs.is_some() { 2 } else { 0 };
        causes.push(Cause::new(Kind::Layout, id, text, remedy).after(seconds));
    }
    if report.is_overridden {
        let text = format!(
            "network {name}: the config file of this host has another layout than the cluster, whose layout takes precedence"
        );
        let remedy = format!("remove its layout from the config file, then {}", reload());
        causes.push(Cause::new(Kind::Layout, format!("{id}/file"), text, remedy));
    }
    let error = report.syncs.as_ref();
    if let Some(error) = error.and_then(|syncs| syncs.last_error.as_ref()) {
        let text = format!(
            "network {name}: the kernel refuses a change: {}",
            line(error)
        );
        let subject = format!("{id}/error");
        let cause = Cause::new(
            Kind::Kernel,
            subject,
            text,
            "remove the cause, then run: networkdb datapath repair",
        );
        causes.push(cause.after(3));
    }
    if path.meddled.contains(id) {
        let text = format!("network {name}: another program keeps changing the kernel state");
        let remedy = "find it, run: ps -ef | grep -e networkdb -e NetworkManager -e networkd";
        causes.push(Cause::new(
            Kind::Kernel,
            format!("{id}/drift"),
            text,
            remedy,
        ));
    }
    for fault in &report.faults {
        let text = format!("network {name}: {}", line(&fault.cause));
        let remedy = format!("run: {}", line(&fault.command));
        let subject = format!("{id}/{}", fault.cause);
        causes.push(Cause::new(Kind::Kernel, subject, text, remedy));
    }
}

/// Finds tunnels to live hosts that do not work. For the others, the host is the finding.
fn tunnels(report: &NetworkReport, path: &DataPathFacts, facts: &Facts, causes: &mut Vec<Cause>) {
    let name = shown(&report.network);
    let tunnels = report.tunnels.iter().flatten();
    for tunnel in tunnels.filter(|tunnel| tunnel.state != TunnelState::Passing) {
        let Ok(ip) = tunnel.host.parse::<IpAddr>() else {
            continue;
        };
        let mut members = facts.others();
        let is_down = members.any(|it| it.addr.is_some_and(|it| it.ip() == ip) && is_silent(it));
        let (host, subject) = (facts.host(ip), format!("{}/{ip}", report.network));
        let underlay = &facts.tables.underlay;
        // Another port, or a host that is too small, is a finding of its own.
        let has_other_port = underlay.ports.get(&ip).is_some_and(|it| *it != path.port);
        if has_other_port
            || tunnel.state == TunnelState::MtuMismatch
                && underlay.too_large.contains(&report.network)
        {
            continue;
        }
        let is_broken = tunnel.state == TunnelState::Unreachable && !is_down;
        if is_broken && path.encrypted.contains(&report.network) {
            causes.extend(encryption::tunnel(&report.network, ip, path, facts));
        } else if is_broken {
            let port = path.port;
            let text = format!(
                "network {name}: the containers of {host} cannot be reached: UDP port {port} is blocked between it and this host, or its probes are off"
            );
            let remedy = firewall::open_port(facts, &host, Protocol::Udp, port);
            let cause = Cause::new(Kind::Tunnel, subject, text, remedy).about(Some(ip), &[port]);
            causes.push(cause.in_network(&report.network).after(4));
        } else if tunnel.state == TunnelState::MtuMismatch {
            let (text, remedy) =
                mtu_mismatch(tunnel, &host, underlay.networks.get(&report.network));
            let text = format!("network {name}: {text}");
            let remedy = match is_searching(tunnel) {
                true => "wait some seconds, until the largest size is known".to_owned(),
                false => remedy,
            };
            let cause = Cause::new(Kind::Mtu, subject, text, remedy).about(Some(ip), &[]);
            causes.push(cause.in_network(&report.network).after(2));
        }
    }
}

fn mtu_mismatch(tunnel: &TunnelReport, host: &str, defined: Option<&Defined>) -> (String, String) {
    let (mtu, passes) = (tunnel.mtu, tunnel.mtu_passes.unwrap_or_default());
    let other = tunnel.mtu_of_host.filter(|other| *other != mtu);
    let (text, fits) = match other {
        Some(other) => (
            format!("the MTU is {mtu} on this host and {other} on {host}"),
            mtu.min(other),
        ),
        None => (
            format!(
                "packets of {mtu} bytes, its MTU, do not reach the containers of {host}; {passes} bytes do"
            ),
            passes,
        ),
    };
    let remedy = match defined {
        Some(network) => network.lower_mtu(fits),
        None => format!(
            "on all hosts, set \"mtu\": {fits} in its layout and send SIGHUP to the agent; here {}",
            reload()
        ),
    };
    (text, remedy)
}

/// Returns true while the probes look for the largest packet that passes. Until then, no MTU can be advised.
fn is_searching(tunnel: &TunnelReport) -> bool {
    let bounds = tunnel.mtu_passes.zip(tunnel.mtu_lost);
    tunnel.mtu_of_host == Some(tunnel.mtu) && bounds.is_some_and(|(passes, lost)| lost > passes + 1)
}

/// Finds records of endpoints that cannot be used, or that claim one address.
fn records(report: &NetworkReport, causes: &mut Vec<Cause>) {
    let (id, name) = (&report.network, shown(&report.network));
    for rejected in report.rejected.iter().take(RECORDS_MAX) {
        let text = format!(
            "network {name}: endpoint {} of {} is not reachable: {}",
            shown(&rejected.key),
            shown(&rejected.owner),
            line(&rejected.reason)
        );
        let remedy = delete_entry(id, PEER_TABLE, &rejected.key);
        let cause = Cause::new(
            Kind::Endpoint,
            format!("{id}/{}", rejected.key),
            text,
            remedy,
        );
        causes.push(cause.after(CHANGE_SECONDS));
    }
    for conflict in report.conflicts.iter().take(RECORDS_MAX) {
        let ConflictReport {
            address,
            winner,
            losers,
        } = conflict;
        let claimant = |key: &str, owner: &str| format!("{} on {}", shown(key), shown(owner));
        let others = losers
            .iter()
            .map(|loser| claimant(&loser.key, &loser.owner));
        let others: Vec<String> = others.take(RECORDS_MAX).collect();
        let text = format!(
            "network {name}: several endpoints have one address: {} gets its packets, {} does not",
            claimant(&winner.key, &winner.owner),
            others.join(", ")
        );
        let loser = losers.first().map_or(&winner.key, |loser| &loser.key);
        let remedy = delete_entry(id, PEER_TABLE, loser);
        let remedy = format!("delete the wrong one, for example {remedy}");
        let cause = Cause::new(Kind::Address, format!("{id}/{address}"), text, remedy);
        causes.push(cause.after(CHANGE_SECONDS).with_value(address));
    }
}
