//! Schedules the probes of all networks, so that their cost depends only on the number of hosts. Uses no clock and no sockets.
//!
//! A tunnel whose state is known *rests*. Each host has a turn every 2 s, which goes to the next of its resting tunnels. Faulty
//! tunnels have turns of their own, so the working ones do not delay the news of a repair.
//!
//! Most faults concern all tunnels to a host. So if a turn changes the state of a tunnel, the others are probed at once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use networkdb::NetworkId;

use super::report::TunnelState;
use super::table::{DueProbe, ProbeTable, Size};

/// Interval between two turns of a host.
const INTERVAL: Duration = Duration::from_secs(2);

/// Number of turns after which the full MTU is tried again if only smaller packets pass.
const RETRY_MTU_EVERY: usize = 10;

/// The probes of this host.
#[derive(Debug, Default)]
pub(crate) struct Probes {
    tables: BTreeMap<NetworkId, ProbeTable>,
    hosts: BTreeMap<IpAddr, Turns>,
    /// Networks whose results have changed since [`Probes::take_changed`].
    changed: BTreeSet<NetworkId>,
    /// Number of bursts. Each begins with another network, so that all are served under overload.
    bursts: usize,
}

#[derive(Debug)]
struct Turns {
    next: Instant,
    count: usize,
}

impl Probes {
    /// Sets the networks with their MTUs and the hosts to probe. Results of other tunnels are discarded.
    pub(crate) fn set(
        &mut self,
        networks: impl Iterator<Item = (NetworkId, u32, Vec<IpAddr>)>,
        now: Instant,
    ) {
        let mut tables = std::mem::take(&mut self.tables);
        let mut known = std::mem::take(&mut self.hosts);
        for (network, mtu, hosts) in networks {
            for host in &hosts {
                let (next, count) = (now + INTERVAL, 0);
                let turns = || known.remove(host).unwrap_or(Turns { next, count });
                self.hosts.entry(*host).or_insert_with(turns);
            }
            let table = tables.remove(&network);
            let mut table = table.unwrap_or_else(|| ProbeTable::new(mtu));
            table.set_hosts(mtu, hosts.into_iter(), now);
            self.changed.insert(network.clone());
            self.tables.insert(network, table);
        }
    }

    pub(crate) fn table(&self, network: &NetworkId) -> Option<&ProbeTable> {
        self.tables.get(network)
    }

    /// Stops or continues the probes of a network.
    pub(crate) fn set_paused(&mut self, network: &NetworkId, is_paused: bool) {
        if let Some(table) = self.tables.get_mut(network) {
            table.is_paused = is_paused;
        }
    }

    /// Returns the time of the next action; `None` without hosts.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let turns = self.hosts.values().map(|turns| turns.next);
        let tables = self.tables.values().filter_map(ProbeTable::deadline);
        turns.chain(tables).min()
    }

    /// Starts up to `most` due probes, and returns them. `number` generates the number of each.
    pub(crate) fn start_due(
        &mut self,
        now: Instant,
        most: usize,
        mut number: impl FnMut() -> u64,
    ) -> Vec<(NetworkId, DueProbe)> {
        self.take_turns(now);
        let is_due = |table: &ProbeTable| table.deadline().is_some_and(|at| at <= now);
        let due = self.tables.iter_mut().filter(|(_, table)| is_due(table));
        let mut due: Vec<(&NetworkId, &mut ProbeTable)> = due.collect();
        self.bursts = self.bursts.wrapping_add(most);
        let first = self.bursts.checked_rem(due.len()).unwrap_or_default();
        due.rotate_left(first);
        let (mut started, mut news) = (Vec::new(), Vec::new());
        for (network, table) in due {
            let probes = table.start_due(now, most - started.len(), &mut number);
            started.extend(probes.into_iter().map(|probe| (network.clone(), probe)));
            news.append(&mut table.news);
            self.changed.insert(network.clone());
        }
        self.spread(&news, now);
        started
    }

    /// Records a reply with the MTU of its sender. Ignores it if it does not match an outstanding probe.
    pub(crate) fn record_reply(
        &mut self,
        (network, host): (&NetworkId, IpAddr),
        number: u64,
        mtu: u32,
        now: Instant,
    ) {
        if let Some(table) = self.tables.get_mut(network)
            && table.record_reply(host, number, mtu, now)
        {
            let news = std::mem::take(&mut table.news);
            self.changed.insert(network.clone());
            self.spread(&news, now);
        }
    }

    /// Returns the networks whose results may have changed since the last call.
    pub(crate) fn take_changed(&mut self) -> BTreeSet<NetworkId> {
        std::mem::take(&mut self.changed)
    }

    /// Gives the turns that are due to tunnels.
    fn take_turns(&mut self, now: Instant) {
        for (host, turns) in self.hosts.iter_mut().filter(|(_, it)| it.next <= now) {
            let count = turns.count;
            (turns.next, turns.count) = (now + INTERVAL, count.wrapping_add(1));
            let size = match count % 2 {
                0 => Size::Small,
                _ if (count + 1).is_multiple_of(RETRY_MTU_EVERY) => Size::Full,
                _ => Size::Large,
            };
            let resting = self.tables.values_mut();
            let resting = resting.filter_map(|table| Some((table.resting(*host)?, table)));
            let (working, faulty): (Vec<_>, Vec<_>) =
                resting.partition(|(state, _)| *state == TunnelState::Passing);
            for mut tables in [working, faulty].into_iter().filter(|it| !it.is_empty()) {
                // Large probes are half a round ahead, so each tunnel has a probe at even intervals.
                let index = (count / 2 + count % 2 * (tables.len() / 2)) % tables.len();
                tables[index].1.wake(*host, (size, true), now);
            }
        }
    }

    /// Probes the tunnels to hosts that do not have the state that a turn has found. A smaller limit concerns all.
    fn spread(&mut self, news: &[(IpAddr, TunnelState)], now: Instant) {
        for (host, state) in news {
            let size = match state {
                TunnelState::Passing => Size::Full,
                TunnelState::MtuMismatch => Size::Large,
                TunnelState::Unknown | TunnelState::Silent | TunnelState::Unreachable => {
                    Size::Small
                }
            };
            for table in self.tables.values_mut() {
                if table
                    .resting(*host)
                    .is_some_and(|own| own != *state || size == Size::Large)
                {
                    table.wake(*host, (size, false), now);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
