//! Findings about the data path and the load balancing of this host.

use std::net::IpAddr;
use std::path::Path;

use base::quote::shell_word;
use libnetwork::fault::{Coded, shown};
use overlay_sync::kernel::netns;
use overlay_sync::model::record::PEER_TABLE;
use overlay_sync::probe::report::{TunnelReport, TunnelState};
use overlay_sync::reconcile::report::{ConflictReport, FaultKind, NetworkReport};

use super::encryption;
use super::firewall::BUSY_SECONDS;
use crate::findings::codes;
use crate::findings::facts::{DataPathFacts, Facts, is_silent};
use crate::findings::requests::delete_entry;
use crate::findings::tables::underlay::Defined;
use crate::findings::tracker::Cause;
use crate::shim::Trouble;

/// Largest number of findings about the records of one network.
pub(in crate::findings) const RECORDS_MAX: usize = 20;

/// Finds causes in the state of the data path.
pub(super) fn causes(facts: &Facts, causes: &mut Vec<Cause>) {
    let Some(path) = &facts.data_path else {
        return;
    };
    shim(path, causes);
    if path.has_ended {
        causes.push(Cause::new("", codes::data_path_stopped()));
        return;
    }
    causes.extend(
        path.is_busy
            .then(|| Cause::new("", codes::data_path_hangs(path.pid))),
    );
    causes.extend(encryption::device(path));
    for report in &path.networks {
        network(report, path, facts.is_full, causes);
        tunnels(report, path, facts, causes);
        records(report, causes);
    }
    causes.extend(
        path.wrong_checksums
            .map(|ip| Cause::new("checksums", codes::checksums_wrong(ip))),
    );
    for report in &path.services {
        super::services::causes(report, path.pid, facts, causes);
    }
    if let Some(reason) = path
        .no_balancer
        .as_ref()
        .filter(|_| facts.tables.has_services)
    {
        let cause = codes::balancer_unavailable(reason, facts.machine.firewall.files.installer);
        causes.push(Cause::new("", cause));
    }
    // If the kernel has refused a service change, report only that error, and not the resulting difference.
    let has_error = |network: &str| {
        let mut reports = path.services.iter();
        reports.any(|it| it.network == network && it.syncs.last_error.is_some())
    };
    let differences = path.differences.iter();
    for difference in differences.filter(|it| !it.is_service || !has_error(&it.network)) {
        let id = &difference.network;
        let count = difference.operations;
        let first = &difference.first;
        causes.push(match difference.is_service {
            true => Cause::new(
                format!("{id}/services"),
                codes::services_differ(id, count, first),
            ),
            false => Cause::new(format!("{id}/rows"), codes::rows_differ(id, count, first)),
        });
    }
    for id in &path.leftovers {
        let cause = codes::namespace_left_over(id, cleanup(id.as_str(), path));
        causes.push(Cause::new(id, cause));
    }
}

/// Returns the notes about tunnels that were not tested recently, and about the limits of the fast path.
pub(super) fn notes(facts: &Facts) -> impl Iterator<Item = Coded> {
    let coverage = facts.data_path.as_ref().map(|it| it.coverage);
    let coverage = coverage.unwrap_or_default();
    let unchecked = (coverage.unchecked > 0).then(|| codes::tunnels_unchecked(coverage.unchecked));
    let old = coverage.oldest.filter(|_| unchecked.is_none());
    let old = old.map(|age| codes::tunnels_take_turns(age.as_secs()));
    let limits = facts.data_path.iter().flat_map(|it| &it.fast_path_problems);
    let limits = limits.map(codes::fast_path_limited);
    unchecked.into_iter().chain(old).chain(limits)
}

/// Returns the options of the command that removes the namespace of a network.
fn cleanup(network: &str, path: &DataPathFacts) -> String {
    // The namespace directory is the directory of the shim's log file. Under systemd the shim has no log file, and the
    // namespaces are in the default directory.
    let dir = path.shim_log.as_deref().and_then(Path::parent);
    let dir = dir.filter(|dir| *dir != Path::new(netns::DIR));
    let flag = dir.map(|dir| format!(" --data-path-dir {}", shell_word(&dir.to_string_lossy())));
    format!(
        "--network {}{}",
        shell_word(network),
        flag.unwrap_or_default()
    )
}

/// Finds faults of the shim.
fn shim(path: &DataPathFacts, causes: &mut Vec<Cause>) {
    let health = &path.shim;
    let (log, kill) = match &path.shim_log {
        Some(file) => (
            format!("tail {}", shell_word(&file.to_string_lossy())),
            "pkill -KILL -x networkdb-shim",
        ),
        None => (
            "journalctl -u networkdb-shim".to_owned(),
            "systemctl kill --signal KILL networkdb-shim",
        ),
    };
    if let Some(trouble) = &health.trouble {
        let stuck = health.stuck.as_deref().unwrap_or_default();
        let cause = match trouble {
            Trouble::Absent(reason) => codes::shim_absent(reason, stuck, log, kill),
            Trouble::Hangs(reason) => codes::shim_hangs(reason, stuck, log, kill),
            Trouble::Slow => codes::shim_slow(stuck, log, kill),
        };
        causes.push(Cause::new("shim", cause));
    }
    if let Some(reason) = &health.unreachable {
        causes.push(Cause::new("shim/docker", codes::shim_unreachable(reason)));
    }
    if health.shares_user {
        causes.push(Cause::new("shim/user", codes::shim_shares_user()));
    }
    if let Some((key, reason)) = health.refused.first_key_value() {
        causes.push(Cause::new(
            "shim",
            codes::shim_full(health.refused.len(), key, reason),
        ));
    }
}

fn network(report: &NetworkReport, path: &DataPathFacts, is_full: bool, causes: &mut Vec<Cause>) {
    let id = &report.network;
    let pid = path.pid;
    if let Some(reason) = &report.reason {
        // If the network already has a data path, delay the finding. After the MTU was raised, the data path refuses
        // the new layout for a moment, until the containers have the new MTU.
        let seconds = if report.syncs.is_some() { 2 } else { 0 };
        causes.push(Cause::new(id, codes::layout_refused(id, reason, pid)).after(seconds));
    }
    let mut add = |subject: &str, cause| causes.push(Cause::new(format!("{id}/{subject}"), cause));
    if report.is_overridden {
        add("file", codes::layout_overridden(id, pid));
    }
    if let Some(error) = report.syncs.as_ref().and_then(|it| it.last_error.as_ref()) {
        add("error", codes::change_refused(id, error));
    }
    if path.changed_externally.contains(id) {
        add("drift", codes::changed_externally(id));
    }
    for fault in &report.faults {
        let endpoint = fault.endpoint.as_deref().unwrap_or_default();
        let cause = codes::not_repairable(id, endpoint, &fault.cause, &fault.command);
        // After a boot, the records of containers remain until their engine has answered, so this fault may clear by
        // itself.
        let may_end = fault.kind == FaultKind::NoInterface && !is_full;
        let cause = Cause::new(format!("{id}/{}", fault.cause), cause);
        causes.push(cause.after(if may_end { BUSY_SECONDS } else { 0 }));
    }
}

/// Finds the tunnels that lose some packets, or large ones. `peers` judges those that lose all.
fn tunnels(report: &NetworkReport, path: &DataPathFacts, facts: &Facts, causes: &mut Vec<Cause>) {
    let id = &report.network;
    let underlay = &facts.tables.underlay;
    for tunnel in report.tunnels.iter().flatten() {
        let Ok(ip) = tunnel.host.parse::<IpAddr>() else {
            continue;
        };
        let cause = match tunnel.state {
            TunnelState::Lossy if !facts.others_at(ip).any(is_silent) => {
                codes::tunnel_lossy(id, facts.host(ip), tunnel.loss_percent.unwrap_or_default())
            }
            // A host with a small MTU has a finding of its own.
            TunnelState::MtuMismatch if !underlay.too_large.contains(id) => mtu_mismatch(
                id,
                tunnel,
                &facts.host(ip),
                underlay.networks.get(id),
                path.pid,
            ),
            TunnelState::Unknown
            | TunnelState::Silent
            | TunnelState::Passing
            | TunnelState::Unreachable
            | TunnelState::Lossy
            | TunnelState::MtuMismatch => continue,
        };
        let cause = Cause::new(format!("{id}/{ip}"), cause);
        causes.push(cause.about(Some(ip), &[]).in_networks(&[id]));
    }
}

fn mtu_mismatch(
    id: &str,
    tunnel: &TunnelReport,
    host: &str,
    defined: Option<&Defined>,
    pid: u32,
) -> Coded {
    let mtu = tunnel.mtu;
    let passes = tunnel.mtu_passes.unwrap_or_default();
    let other = tunnel.mtu_of_host.filter(|other| *other != mtu);
    let fits = other.map_or(passes, |other| mtu.min(other));
    let (action, command) = match defined {
        _ if is_searching(tunnel) => (
            "wait a few seconds, until the largest size is known".to_owned(),
            String::new(),
        ),
        Some(network) => network.lower_mtu(fits),
        None => (
            format!(
                "on all hosts, set \"mtu\": {fits} in its layout, and on the others send SIGHUP to the agent"
            ),
            format!("kill -HUP {pid}"),
        ),
    };
    match other {
        Some(other) => codes::mtu_differs(id, mtu, other, host, action, command),
        None => codes::large_packets_lost(id, mtu, host, passes, action, command),
    }
}

/// Returns true while the probes look for the largest packet that passes. Until then, no MTU can be advised.
fn is_searching(tunnel: &TunnelReport) -> bool {
    let bounds = tunnel.mtu_passes.zip(tunnel.mtu_lost);
    tunnel.mtu_of_host == Some(tunnel.mtu) && bounds.is_some_and(|(passes, lost)| lost > passes + 1)
}

/// Finds records of endpoints that cannot be used, or that claim one address.
fn records(report: &NetworkReport, causes: &mut Vec<Cause>) {
    let id = &report.network;
    for rejected in report.rejected.iter().take(RECORDS_MAX) {
        let key = &rejected.key;
        let request = delete_entry(id, PEER_TABLE, &rejected.key);
        let cause = codes::endpoint_rejected(id, key, &rejected.owner, &rejected.reason, request);
        causes.push(Cause::new(format!("{id}/{key}"), cause));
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
        let loser = losers.first().map_or(&winner.key, |loser| &loser.key);
        let winner = claimant(&winner.key, &winner.owner);
        let request = delete_entry(id, PEER_TABLE, loser);
        let cause = codes::address_shared(id, winner, others.join(", "), request);
        causes.push(Cause::new(format!("{id}/{address}"), cause).with_value(address));
    }
}
