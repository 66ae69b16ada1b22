//! Finds the tables of the kernel that are full.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use base::tasks::{self, now};
use libnetwork::controller::Endpoint;
use libnetwork::fault::shown;
use networkdb::NetworkId;
use overlay_sync::kernel::limits::{self, Connections, NeighbourTable};
use overlay_sync::pace::{Pace, Stopwatch, Turn};
use tokio::time::Instant;

use super::PAUSE_MAX;
use super::history::History;
use crate::findings::facts::{Facts, FullTable, KernelFacts};
use crate::parts::Parts;

/// Pace of reading the neighbour tables. It is slow, because each reading makes the kernel list all links too.
const NEIGHBOURS_PACE: Pace = Pace::share(1_500, PAUSE_MAX);

/// Pace of reading the connection counts of all namespaces. This pace suffices, because tracked connections last longer
/// than the interval between two readings.
const CONNECTIONS_PACE: Pace = NEIGHBOURS_PACE.with_period(Duration::from_secs(5));

/// Reads the tables.
#[derive(Debug, Default)]
pub(crate) struct Inspector {
    overflows: History,
    /// For IPv4 and IPv6, the overflow count of the neighbour table and its limit at the last overflow.
    last: [(u64, u32); 2],
    facts: KernelFacts,
    /// Time of the next reading of the connection tables. `None` means at once, as after a reading that found a
    /// problem.
    connections_due: Option<Instant>,
    /// Time of the next reading of the neighbour tables. `None` means at once.
    neighbours_due: Option<Instant>,
}

impl Inspector {
    /// Reads the tables that are due, or all in a full reading. `dir` has the namespaces of the networks.
    pub(super) async fn read(&mut self, parts: &Parts, dir: &Path, facts: &Facts) -> KernelFacts {
        let is_due = |due: Option<Instant>| facts.is_full || due.is_none_or(|it| it <= now());
        let turn = Turn::among(facts.members.len(), true);
        if is_due(self.connections_due) {
            let stopwatch = Stopwatch::start();
            let endpoints = parts.endpoints();
            let dir = dir.to_owned();
            let networks = parts.db.networks();
            let read = move || find_full(&dir, &networks, &endpoints);
            let read = tasks::blocking(read).await;
            let next = CONNECTIONS_PACE.next(turn.with_cost(stopwatch.cost()));
            self.connections_due = matches!(read, Ok(None)).then_some(next);
            self.facts.connections_error = read.as_ref().err().map(ToString::to_string);
            self.facts.connections = read.unwrap_or_else(|_| self.facts.connections.take());
        }
        if is_due(self.neighbours_due) {
            let stopwatch = Stopwatch::start();
            let read = limits::neighbour_tables();
            self.facts.neighbours_error = read.as_ref().err().map(ToString::to_string);
            self.facts.neighbours = read
                .iter()
                .flatten()
                .filter_map(|it| self.overflow(it, now()))
                .collect();
            let next = NEIGHBOURS_PACE.next(turn.with_cost(stopwatch.cost()));
            self.neighbours_due =
                (read.is_ok() && self.facts.neighbours.is_empty()).then_some(next);
        }
        self.facts.clone()
    }

    /// Returns the IP version and the size limit of a neighbour table that has overflowed in the last half minute.
    /// Returns `None` if the limit was raised since.
    fn overflow(&mut self, table: &NeighbourTable, now: Instant) -> Option<(u8, u32)> {
        let version = if table.is_v6 { 6 } else { 4 };
        let (count, limit) = &mut self.last[usize::from(table.is_v6)];
        if std::mem::replace(count, table.overflows) != table.overflows {
            *limit = table.limit;
        }
        let growths = self
            .overflows
            .growths(format!("{version}"), table.overflows, now);
        (growths > 0 && table.limit <= *limit).then_some((version, table.limit))
    }
}

/// Returns a namespace whose connection table is full. It is that of a rootless container only if no other one is full.
fn find_full(
    dir: &Path,
    networks: &[NetworkId],
    endpoints: &[Endpoint],
) -> io::Result<Option<FullTable>> {
    let paths = endpoints.iter().map(|it| it.namespace.clone());
    let read = Connections::of_all(dir, networks, paths)?;
    let networks = networks
        .iter()
        .map(|id| (format!("network {}", shown(id.as_str())), None));
    // An endpoint in the gateway network does not know its user.
    let users = endpoints
        .iter()
        .filter_map(|it| Some((&it.namespace, it.user()?)));
    let users = BTreeMap::from_iter(users);
    let containers = endpoints.iter().map(|it| {
        (
            format!("container {}", it.name),
            users.get(&it.namespace).copied(),
        )
    });
    let host = [(
        ("the host's own namespace".to_owned(), None),
        Connections::of_host(),
    )];
    let all = host.into_iter().chain(networks.chain(containers).zip(read));
    // Skip errors: a namespace may be gone, and a kernel may not track connections.
    let full = all.filter_map(|((namespace, user), read)| {
        Some(FullTable {
            limit: read.ok().filter(|it| it.is_full())?.limit,
            user: user.map(str::to_owned),
            namespace,
        })
    });
    Ok(full.min_by_key(|it| it.user.is_some()))
}
