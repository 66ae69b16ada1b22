//! Reads the data path of this host.

use std::net::IpAddr;
use std::time::Duration;

use base::tasks::now;
use networkdb::NetworkId;
use overlay_sync::driver::Ended;
use overlay_sync::pace::{Pace, Stopwatch, Turn};
use overlay_sync::reconcile::services::Balancing;
use tokio::time::{Instant, timeout};

use super::differences::compare;
use super::history::History;
use super::{PAUSE_MAX, SLOW_CHECK, checksums};
use crate::findings::facts::DataPathFacts;
use crate::parts::DataPathParts;

/// Pace of the search for leftover namespaces while it finds none.
const LEFTOVERS_PACE: Pace = Pace::share(3_000, PAUSE_MAX);

/// Longest wait for the data path, which may be busy. After a timeout, the previous report is used.
const DATA_PATH_TIMEOUT: Duration = Duration::from_secs(1);

/// Threshold for a finding: the number of different seconds, within the last half minute, in which another program has
/// changed the kernel state of a network. The data path repairs less frequent changes without a finding.
const EXTERNAL_CHANGES: usize = 10;

/// The last facts, and the times at which the slow checks are due.
#[derive(Debug, Default)]
pub(super) struct Inspector {
    facts: DataPathFacts,
    history: History,
    services_due: Option<Instant>,
    leftovers_due: Option<Instant>,
    /// True once the fast path was found to be off. Its state is not read again, because only a restart turns the fast
    /// path on.
    lacks_fast_path: bool,
}

impl Inspector {
    pub(super) async fn read(
        &mut self,
        source: &DataPathParts,
        hosts: usize,
        is_full: bool,
    ) -> DataPathFacts {
        let path = &source.path;
        let facts = &mut self.facts;
        facts.pid = std::process::id();
        facts.port = source.port;
        facts.wireguard_port = source.wireguard_port;
        facts.wireguard = source.wireguard.state();
        facts.coverage = path.probe_coverage().unwrap_or_default();
        facts.shim = source.shim.borrow().clone();
        facts.shim_log = Some(source.dir.join("shim.log")).filter(|file| file.exists());
        facts.no_balancer = match path.balancing() {
            Balancing::Unavailable(reason) => Some(reason.clone()),
            Balancing::On | Balancing::Off => None,
        };
        let reports = timeout(DATA_PATH_TIMEOUT, path.reports()).await;
        facts.is_busy = reports.is_err();
        match reports {
            Ok(Ok(networks)) => facts.networks = networks,
            Ok(Err(Ended)) => facts.has_ended = true,
            Err(_) => return facts.clone(),
        }
        let ids = facts
            .networks
            .iter()
            .filter_map(|it| NetworkId::new(it.network.as_str()).ok());
        facts.encrypted = ids
            .filter(|id| source.wireguard.carries(id))
            .map(Into::into)
            .collect();
        if is_full || self.services_due.is_none_or(|due| due <= now()) {
            let stopwatch = Stopwatch::start();
            if let Ok(Ok(services)) = timeout(DATA_PATH_TIMEOUT, path.incomplete_services()).await {
                facts.services = services;
            }
            let is_well = facts
                .services
                .iter()
                .all(|it| it.services.is_empty() && it.rejected.is_empty() && it.reason.is_none());
            self.services_due =
                Some(SLOW_CHECK.next(Turn::among(hosts, is_well).with_cost(stopwatch.cost())));
        }
        if !self.lacks_fast_path
            && let Ok(Ok(report)) = timeout(DATA_PATH_TIMEOUT, path.fast_path()).await
        {
            self.lacks_fast_path = !report.on;
            facts.fast_path_problems = report.problems;
            facts.fast_path_problems.retain(|_| report.on);
        }
        let start = now();
        if is_full
            || !facts.leftovers.is_empty()
            || self.leftovers_due.is_none_or(|due| due <= start)
        {
            let stopwatch = Stopwatch::start();
            if let Ok(Ok(leftovers)) = timeout(DATA_PATH_TIMEOUT, path.leftovers()).await {
                facts.leftovers = leftovers;
            }
            self.leftovers_due = Some(LEFTOVERS_PACE.next(Turn::costing(stopwatch.cost())));
        }
        self.read_counters(path.local());
        let facts = &mut self.facts;
        facts.forget_repaired(start);
        if is_full {
            facts.differences = compare(path, facts).await;
        }
        facts.clone()
    }

    /// Finds the counters of faults that keep growing.
    fn read_counters(&mut self, local: IpAddr) {
        let facts = &mut self.facts;
        facts.changed_externally.clear();
        for report in &facts.networks {
            let drift = &report.counts.drift;
            let count = drift.fdb + drift.neighbours + drift.devices + drift.learned;
            let name = format!("drift of {}", report.network);
            if self.history.growths(name, count, now()) >= EXTERNAL_CHANGES {
                facts.changed_externally.insert(report.network.clone());
            }
        }
        let mut tunnels = facts
            .networks
            .iter()
            .flat_map(|it| it.tunnels.iter().flatten());
        let wrong = tunnels.next().and_then(|_| checksums::count(local));
        let seconds = wrong.map(|count| self.history.growths("checksums", count, now()));
        facts.wrong_checksums = (seconds >= Some(checksums::SECONDS_MIN)).then_some(local);
        facts.has_new_faults = !self.history.is_idle();
    }
}
