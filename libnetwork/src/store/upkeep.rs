//! The background loop that maintains the definitions.
//!
//! * The host stays attached to [`CLUSTER`](super::CLUSTER).
//! * It restores the definition of each network that it is attached to, if that was removed (`copies`).
//! * It leaves the networks whose lasting entries it no longer has to keep (`keeping`).
//! * It encrypts the plain networks that hosts have created without knowing that the cluster encrypts (`encryption`).
//! * It moves services whose VIP was given out twice (`vips`).
//! * It merges concurrent changes of services and networks (`merge`).
//! * It discards the records of the agents that this host has set aside (`aside`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::tasks::now;
use networkdb::{Closed, NetworkError, NetworkId};
use overlay_sync::pace::{Pace, Turn};
use tokio::time::{MissedTickBehavior, interval};

use super::merge::CheckedChanges;
use super::vips::CheckedVips;
use super::{Definitions, NetworkStore};
use crate::fault::report;
use crate::model::networks::NetworkDefinition;
use crate::model::services::ServiceDefinition;
use crate::model::tables::{NETWORKS, SECURITY, SERVICES};

/// Interval between two checks.
const PERIOD: Duration = Duration::from_secs(1);

/// The pace of the searches for copies of definitions that have changed.
const COPY_PACE: Pace = Pace::every(Duration::from_secs(10));

/// Number of checks after a change of a definition before the checks slow down in a large cluster.
const ALERT_CHECKS: u64 = 15;

/// Time that the host has after its start to leave the stored networks that it no longer uses. During this time, it
/// does not restore the definitions of stored networks.
const RESUME_TIME: Duration = Duration::from_secs(20);

/// Runs until the node stops.
pub(super) async fn run(all: &Definitions) {
    let networks = &all.network_store;
    let log = &networks.log;
    let mut tick = interval(PERIOD);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut checked = CheckedVips::default();
    let mut resumed: BTreeSet<NetworkId> = all.resumed.iter().cloned().collect();
    let mut local = all.feed.local.subscribe();
    let mut kept = None;
    let mut plain = BTreeSet::new();
    let mut merged = <(CheckedChanges, CheckedChanges)>::default();
    let mut defined = None;
    let mut changed_at = 0;
    let mut copies_due = now();
    let mut idle = BTreeMap::new();
    for check in 1_u64.. {
        tokio::select! {
            biased;
            _ = tick.tick() => tick.reset_after(Pace::every(PERIOD).until_beat(&all.node, check > changed_at + ALERT_CHECKS)),
            _ = local.changed() => kept = None,
        }
        let status = match all.node.status().await {
            Ok(status) if status.has_left => continue,
            Ok(status) => status,
            Err(Closed) => return,
        };
        let uptime = status.uptime;
        networks.note_forgotten_hosts();
        resumed.retain(|network| uptime < RESUME_TIME && all.node.is_attached(network));
        let attached = all.membership.attach().await;
        report(&all.faults, "get the definitions of the cluster", &attached);
        match attached {
            Ok(()) => {}
            Err(NetworkError::Closed) => return,
            Err(_) => continue,
        }
        let digests = [NETWORKS, SERVICES, SECURITY].map(|it| log.digest_of(it));
        if defined.replace(digests) != Some(digests) || !plain.is_empty() || !resumed.is_empty() {
            changed_at = check;
        }
        let state = (
            digests,
            all.node.networks(),
            resumed.len(),
            all.membership.map().needs_tunnels(),
        );
        if kept.as_ref() != Some(&state) || !plain.is_empty() {
            plain = correct_plain_networks(networks, &plain).await;
        }
        if now() >= copies_due {
            // The digests do not show that a host which may have missed a delete has returned.
            idle.clear();
        }
        networks.leave_emptied(&mut idle).await;
        if kept.as_ref() != Some(&state) || now() >= copies_due {
            copies_due =
                COPY_PACE.next(Turn::among(all.node.member_count(), true).over(state.1.len()));
            let done = networks.keep_used(&resumed).await;
            let done = done.and(super::aside::discard_bookkeeping(&all.node).await);
            let done = done.and(all.feed.fit_networks().await);
            report(&all.faults, "keep the networks that it uses", &done);
            kept = done.ok().map(|()| state);
        }
        merge_changes(networks, &mut merged).await;
        let moved = all.service_store.separate_vips(&mut checked, uptime).await;
        report(&all.faults, "move a service to a VIP of its own", &moved);
    }
}

/// Merges the concurrent changes. `checked` has the results of the last searches, for networks and for services.
async fn merge_changes(store: &NetworkStore, checked: &mut (CheckedChanges, CheckedChanges)) {
    let log = &store.log;
    let known = store.known();
    let networks = log.merge::<NetworkDefinition>(&known, &mut checked.0).await;
    let services = log.merge::<ServiceDefinition>(&known, &mut checked.1).await;
    report(
        &log.faults,
        "merge concurrent commands",
        &services.and(networks),
    );
}

/// Encrypts each network that two consecutive calls have found to be wrongly plain, that is, unencrypted against the
/// cluster's setting. `before` is the result of the previous call. Returns the networks that are wrongly plain now.
///
/// Two calls are needed, because the sync that brings a plain network may also turn the encryption setting off.
async fn correct_plain_networks(
    store: &NetworkStore,
    before: &BTreeSet<NetworkId>,
) -> BTreeSet<NetworkId> {
    let plain = store.wrongly_plain_networks();
    let mut done = Ok(());
    for network in plain.intersection(before) {
        done = done.and(store.correct_plain_network(network).await);
    }
    report(&store.log.faults, "encrypt a plain network", &done);
    plain
}
