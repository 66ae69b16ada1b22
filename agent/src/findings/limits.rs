//! Findings about tables of the kernel that are full.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use libnetwork::controller::Endpoint;
use networkdb::NetworkId;
use networkdb::internal::tasks;
use overlay_sync::kernel::limits::{self, Connections, NeighbourTable};
use overlay_sync::pace::host_factor;

use super::codes;
use super::history::History;
use super::pause::{Check, PAUSE_FACTOR};
use super::tracker::Cause;
use crate::names::shown;
use crate::parts::DataPathParts;

/// Shortest interval between two readings of all namespaces. Entries stay for longer than that.
const PERIOD: Duration = Duration::from_secs(5);

/// Both readings cost more with each container. One that has found nothing pauses for this multiple of its cost.
const WELL_FACTOR: u32 = 5 * PAUSE_FACTOR;

/// Reads the tables.
#[derive(Debug, Default)]
pub(super) struct Inspector {
    overflows: History,
    /// Overflows of the neighbour tables of IPv4 and IPv6, and their limits at the last one.
    last: [(u64, u32); 2],
    /// Namespaces whose table of connections is full, by their descriptions.
    full: Vec<(String, Connections)>,
    /// The last reading of the namespaces has failed.
    has_failed: bool,
    due: Option<Instant>,
    /// Time of the next reading of the neighbour tables. The kernel lists all links with them.
    neighbours_due: Option<Instant>,
}

impl Inspector {
    /// Returns the causes. Entering all namespaces takes time, so that is done less often, unless `is_full`.
    pub(super) async fn causes(
        &mut self,
        source: &DataPathParts,
        users: impl FnOnce() -> (Vec<NetworkId>, Vec<Endpoint>),
        (is_full, hosts): (bool, usize),
    ) -> Vec<Cause> {
        let check @ Check { start, .. } = Check::start();
        let mut causes = Vec::new();
        if is_full
            || self.has_failed
            || !self.full.is_empty()
            || self.due.is_none_or(|due| due <= start)
        {
            let (dir, (networks, endpoints)) = (source.dir.clone(), users());
            let read = move || find_full(&dir, &networks, &endpoints);
            match tasks::blocking(read).await {
                Ok(full) => self.full = full,
                Err(error) => causes.push(Cause::new(
                    "uncounted",
                    codes::connections_unreadable(error),
                )),
            }
            self.has_failed = !causes.is_empty();
            self.due = check
                .next_by(WELL_FACTOR)
                .max(Some(start + PERIOD * host_factor(hosts)));
        }
        causes.extend(self.full.first().map(full_connections));
        if !is_full && self.neighbours_due.is_some_and(|due| start < due) {
            return causes;
        }
        let (check, before) = (Check::start(), causes.len());
        match limits::neighbour_tables() {
            Ok(tables) => causes.extend(tables.iter().filter_map(|it| self.overflow(it, start))),
            Err(error) => causes.push(Cause::new(
                "neighbours",
                codes::neighbours_unreadable(error),
            )),
        }
        let earliest = self.due.filter(|_| host_factor(hosts) > 1);
        self.neighbours_due = check
            .next_by(WELL_FACTOR)
            .max(earliest)
            .filter(|_| causes.len() == before);
        causes
    }

    /// Returns a cause if a table has overflowed in the last half minute, and its limit was not raised since.
    fn overflow(&mut self, table: &NeighbourTable, now: Instant) -> Option<Cause> {
        let version = if table.is_v6 { 6 } else { 4 };
        let (count, limit) = &mut self.last[usize::from(table.is_v6)];
        if std::mem::replace(count, table.overflows) != table.overflows {
            *limit = table.limit;
        }
        let growths = self
            .overflows
            .growths(format!("{version}"), table.overflows, now);
        if growths == 0 || table.limit > *limit {
            return None;
        }
        let wanted = table.limit.saturating_mul(2).max(limits::NEIGHBOURS);
        let setting = format!("net.ipv{version}.neigh.default.gc_thresh3={wanted}");
        let cause = codes::neighbours_full(version, table.limit, setting);
        Some(Cause::new(format!("neighbours/{version}"), cause))
    }
}

/// Returns the namespaces whose table of connections is full, by their descriptions.
fn find_full(
    dir: &Path,
    networks: &[NetworkId],
    endpoints: &[Endpoint],
) -> io::Result<Vec<(String, Connections)>> {
    let paths = endpoints.iter().map(|it| it.namespace.clone());
    let read = Connections::of_all(dir, networks, paths)?;
    let networks = networks
        .iter()
        .map(|id| format!("network {}", shown(id.as_str())));
    let containers = endpoints.iter().map(|it| format!("container {}", it.name));
    let host = [("this host".to_owned(), Connections::of_host())];
    let all = host.into_iter().chain(networks.chain(containers).zip(read));
    // A namespace may have ended, and a kernel may track no connections.
    let all = all.filter_map(|(name, read)| Some((name, read.ok()?)));
    Ok(all.filter(|(_, it)| it.is_full()).collect())
}

/// All namespaces have the same limit, so one cause stands for all.
fn full_connections((name, connections): &(String, Connections)) -> Cause {
    let wanted = connections.limit.saturating_mul(2).max(1 << 18);
    let setting = format!("net.netfilter.nf_conntrack_max={wanted}");
    Cause::new(
        "connections",
        codes::connections_full(name, connections.limit, setting),
    )
}
