//! Asks all hosts for their containers, findings and events, when a command or the web page needs them.
//!
//! Hosts do not replicate the networks that they are not in. So each host describes itself in a [`Report`], `peers`
//! fetches the reports, and `merge` combines them. Nothing runs unless a client asks.
//!
//! Replicating the containers would cost every host memory and traffic for all networks. The requests use the gossip
//! port, because the diagnostic server is local.
//!
//! Tests: `hosts/listing.bats`.

mod common;
mod events;
mod merge;
mod notes;
mod peers;
mod refusals;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{OptionFuture, join_all};
use libnetwork::hosts::inventory::Inventory;
use libnetwork::hosts::list::Host;
use libnetwork::store;
use networkdb::Closed;
use networkdb::internal::engine::MemberStatus;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use self::merge::Answer;
use self::peers::Reports;
use crate::api::cluster::{Cluster, HostState};
use crate::rpc::{FULL_MAX, Report, Rpc, no_answer, peer};
use crate::text::directory;

/// Timeout for the answer of a host.
const ANSWER_MAX: Duration = Duration::from_secs(3);

/// Timeout for a host that seems to be down. Such a host still answers if only UDP is blocked, or if it has just
/// started.
const UNLIKELY_MAX: Duration = Duration::from_millis(500);

/// Round trips that are added to a timeout: three for the request, and the rest for TCP retransmissions.
const ROUND_TRIPS: u32 = 12;

/// Number of hosts that run their slow checks at the same time. It is limited, because many hosts may share a machine.
const CHECKS_MAX: usize = 16;
/// Time after which the next host may start its slow checks, even if an earlier host has not answered yet. Without this
/// limit, [`CHECKS_MAX`] silent hosts would hold up all others until their timeout.
const TURN_MAX: Duration = Duration::from_secs(1);

/// Asks all hosts for their reports. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Survey {
    pub(crate) rpc: Rpc,
    reports: Reports,
    channels: events::Channels,
}

/// Options of a survey.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Depth {
    /// True if each host first runs its slow checks.
    pub(crate) is_full: bool,
    /// After this time, the previous answer of a slow host is used.
    pub(crate) wait: Option<Duration>,
}

impl Survey {
    pub(crate) fn new(rpc: &Rpc) -> Self {
        Self {
            rpc: rpc.clone(),
            reports: Reports::default(),
            channels: events::Channels::default(),
        }
    }

    /// Asks all hosts at once.
    pub(crate) async fn cluster(&self, depth: Depth) -> Result<Cluster, Closed> {
        let db = &self.rpc.parts.db;
        let definitions = &self.rpc.parts.definitions;
        let hosts = definitions.hosts().await?;
        let map = definitions.membership.refresh().await?;
        let outages = BTreeMap::from_iter(map.lives().outages());
        let now = db.unix_time().as_secs();
        let turns = Semaphore::new(CHECKS_MAX);
        let answers = join_all(hosts.iter().map(async |host| {
            let entry = map.get(&host.id);
            let member = entry.and_then(|it| it.member.as_ref());
            let mut report = pin!(self.report_of(host, member, depth));
            let turn = OptionFuture::from(depth.is_full.then(|| turns.acquire())).await;
            let early = timeout(TURN_MAX, &mut report).await;
            drop(turn);
            let answered = match early {
                Ok(answered) => answered,
                Err(_) => report.await,
            };
            let measured = answered.as_ref().ok().and_then(|it| it.1);
            let tunnel = host.underlay.as_ref().and_then(|it| it.address);
            Answer {
                node: host.id.to_string(),
                addresses: [host.address, tunnel],
                version: host.version.clone(),
                state: without_answer(host),
                is_drained: definitions.membership.is_drained(&host.id),
                round_trip: measured.and(member.and_then(|it| it.round_trip).or(measured)),
                path: entry.and_then(|it| it.path),
                is_forwarding: entry.is_some_and(|it| it.is_forwarding),
                outage: outages
                    .get(&host.id)
                    .and_then(|it| Some((*it, now.checked_sub(*it)?))),
                last: answered
                    .as_ref()
                    .err()
                    .and_then(|_| Inventory::of(db, &host.id)),
                report: answered.map(|it| it.0),
            }
        }));
        let answers = answers.await;
        let networks = definitions.network_store.known();
        let directory = directory::update(&hosts, &networks);
        let defined = (&networks, &store::known_services(db)[..]);
        let held = |network: &_| store::leases::held_by_down_hosts(db, network).offsets;
        Ok(merge::cluster(
            db.id().as_str(),
            answers,
            defined,
            (&directory, &held),
        ))
    }

    /// Returns the report of a host, and the round-trip time unless it is this host.
    async fn report_of(
        &self,
        host: &Host,
        member: Option<&MemberStatus>,
        Depth { is_full, wait }: Depth,
    ) -> Result<(Arc<Report>, Option<Duration>), String> {
        let db = &self.rpc.parts.db;
        let limit = match (host.is_up, is_full) {
            (true, true) => FULL_MAX,
            (true, false) => ANSWER_MAX,
            (false, _) => UNLIKELY_MAX,
        };
        if host.id == *db.id() {
            let read = timeout(FULL_MAX, self.rpc.report(is_full)).await;
            let report = read.map_err(|_| no_answer(FULL_MAX))??;
            return Ok((Arc::new(report), None));
        }
        self.rpc.check_member()?;
        let peer = member.and_then(peer).ok_or("its address is not known")?;
        let limit = with_round_trips(limit, member.and_then(|it| it.round_trip));
        let (report, round_trip) = match is_full {
            true => peers::report(db, &peer, None, true, limit).await?.0,
            false => self.reports.get(db, peer, limit, wait).await?,
        };
        Ok((report, Some(round_trip)))
    }
}

/// Returns the state of a host that has not answered.
fn without_answer(host: &Host) -> HostState {
    match host.is_up {
        true => HostState::Silent,
        false => HostState::Down,
    }
}

/// Extends a timeout for a distant host. Adds whole seconds, because errors show the timeout.
fn with_round_trips(limit: Duration, round_trip: Option<Duration>) -> Duration {
    let more = round_trip.unwrap_or_default() * ROUND_TRIPS;
    (limit + Duration::from_secs(more.as_secs())).min(FULL_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_far_host_gets_more_time() {
        let limit = |limit, millis| with_round_trips(limit, Some(Duration::from_millis(millis)));
        assert_eq!(limit(UNLIKELY_MAX, 20), UNLIKELY_MAX);
        assert_eq!(limit(UNLIKELY_MAX, 300), Duration::from_millis(3_500));
        assert_eq!(limit(FULL_MAX, 700), FULL_MAX);
    }
}
