//! Schedules the probes of all networks, so that their cost depends neither on the number of networks nor on the number
//! of hosts. Uses no clock and no sockets.
//!
//! A tunnel whose state is known *rests*: it gets no probes. Every 2 s (a *beat*), the [budget](super::budget) gives a
//! *turn* to some hosts. A turn wakes the next resting tunnel of its host. Faulty tunnels have turns of their own, so
//! that working tunnels do not delay the detection of a repair.
//!
//! Most faults affect all tunnels to a host. So if a turn changes the state of one tunnel, the other tunnels to that
//! host are probed at once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use networkdb::NetworkId;

use super::budget::{Budget, Turn};
use super::report::{Coverage, TunnelState};
use super::table::{DueProbe, ProbeTable, Size};

/// Interval between two beats of the budget.
const INTERVAL: Duration = Duration::from_secs(2);

/// Number of turns after which the full MTU is tried again if only smaller packets pass.
const RETRY_MTU_EVERY: usize = 10;

/// Time in which a small cluster reports a broken tunnel. `status` mentions results that are missing or older.
const REPORT_TIME: Duration = Duration::from_secs(10);

/// The probes of this host.
#[derive(Debug, Default)]
pub(crate) struct Probes {
    /// The address of this host, which decides who probes first.
    local: Option<IpAddr>,
    tables: BTreeMap<NetworkId, ProbeTable>,
    budget: Budget,
    /// Time of the next beat; `None` without hosts.
    next_beat: Option<Instant>,
    /// Counter that makes each burst of probes begin with another network, so that all networks are served under
    /// overload.
    bursts: usize,
    /// Factor by which intervals and timeouts are lengthened while this host gets too little CPU time.
    slowdown: u32,
    /// Number of beats that are skipped before the next one.
    skipped: u32,
}

impl Probes {
    /// Returns probes without networks. The seed decides the order of the hosts.
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            budget: Budget::new(seed),
            slowdown: 1,
            ..Self::default()
        }
    }

    /// Returns probes without networks, for the host with the address `local`.
    pub(crate) fn of_host(local: IpAddr, seed: u64) -> Self {
        let local = Some(local);
        Self {
            local,
            ..Self::new(seed)
        }
    }

    /// Sets the networks with their MTUs and the hosts to probe. Results of other tunnels are discarded.
    pub(crate) fn set(
        &mut self,
        networks: impl Iterator<Item = (NetworkId, u32, Vec<IpAddr>)>,
        now: Instant,
    ) {
        let mut tables = std::mem::take(&mut self.tables);
        let mut all = Vec::<IpAddr>::new();
        for (network, mtu, hosts) in networks {
            all.extend(&hosts);
            let table = tables.remove(&network);
            let mut table = table.unwrap_or_else(|| ProbeTable::new(mtu));
            table.set_hosts(mtu, (hosts.into_iter(), self.local), now);
            self.tables.insert(network, table);
        }
        self.budget.set_hosts(all.into_iter().collect());
        let next = self.next_beat.unwrap_or(now + INTERVAL);
        self.next_beat = (!self.budget.is_empty()).then_some(next);
    }

    /// Sets the number of other members of the cluster.
    pub(crate) fn set_members(&mut self, count: usize) {
        self.budget.members = count;
    }

    /// Sets the factor by which intervals and timeouts are lengthened. The factor also applies to waits in progress, so
    /// that a short load peak causes no long pause.
    pub(crate) fn set_slowdown(&mut self, factor: u32, now: Instant) {
        self.slowdown = factor;
        for table in self.tables.values_mut() {
            table.set_slowdown(factor);
        }
        while self.skipped >= factor
            && let Some(next) = self.next_beat.as_mut().filter(|at| **at >= now + INTERVAL)
        {
            *next -= INTERVAL;
            self.skipped -= 1;
        }
    }

    /// Pauses or resumes the turns of unused tunnels. They pause while the node receives nothing from any member.
    pub(crate) fn set_awaits_link(&mut self, awaits_link: bool) {
        self.budget.awaits_link = awaits_link;
    }

    /// Sets the hosts that containers send packets to.
    pub(crate) fn set_traffic(&mut self, hosts: BTreeSet<IpAddr>) {
        self.budget.with_traffic = hosts;
    }

    /// Sets the hosts with backends of services.
    pub(crate) fn set_backends(&mut self, hosts: BTreeSet<IpAddr>) {
        self.budget.with_backends = hosts;
    }

    /// Gives a turn to a host whose node does not answer gossip.
    pub(crate) fn suspect(&mut self, host: IpAddr) {
        self.budget.suspects.insert(host);
    }

    /// Returns true if the cluster is so large that traffic decides who gets a turn.
    pub(crate) fn is_short(&self) -> bool {
        self.budget.is_short()
    }

    /// Returns true if [`Probes::start_due`] would give turns.
    pub(crate) fn is_beat_due(&self, now: Instant) -> bool {
        self.next_beat.is_some_and(|at| at <= now)
    }

    /// Returns the age and completeness of the results.
    pub(crate) fn coverage(&self, now: Instant) -> Coverage {
        let beats = u32::try_from(self.budget.longest_wait()).unwrap_or(u32::MAX);
        let tables = self.tables.values();
        Coverage {
            unchecked: tables.map(|it| it.unchecked(REPORT_TIME, now)).sum(),
            oldest: Some(INTERVAL * beats).filter(|age| *age >= REPORT_TIME),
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
        let tables = self.tables.values().filter_map(ProbeTable::deadline);
        tables.chain(self.next_beat).min()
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
        let mut started = Vec::new();
        let mut news = Vec::new();
        for (network, table) in due {
            let probes = table.start_due(now, most - started.len(), &mut number);
            started.extend(probes.into_iter().map(|probe| (network.clone(), probe)));
            news.append(&mut table.news);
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
            self.spread(&news, now);
        }
    }

    /// Returns the tunnels whose results may have changed since the last call.
    pub(crate) fn take_changed(&mut self) -> BTreeMap<NetworkId, BTreeSet<IpAddr>> {
        let changed = self.tables.iter_mut();
        let changed = changed.filter(|(_, table)| !table.changed.is_empty());
        changed
            .map(|(network, table)| (network.clone(), std::mem::take(&mut table.changed)))
            .collect()
    }

    /// Gives the turns of a beat to tunnels, if one is due.
    fn take_turns(&mut self, now: Instant) {
        if !self.is_beat_due(now) {
            return;
        }
        self.next_beat = Some(now + INTERVAL * self.slowdown);
        self.budget
            .skip(std::mem::replace(&mut self.skipped, self.slowdown - 1));
        let faulty = self.tables.values().flat_map(|table| &table.faulty);
        self.budget.faulty = faulty.copied().collect();
        self.budget.has_doubts = self.tables.values().any(|it| it.deadline().is_some());
        for turn in self.budget.beat(any_rests(&self.tables)) {
            let size = match turn.count % 2 {
                0 => Size::Small,
                _ if (turn.count + 1).is_multiple_of(RETRY_MTU_EVERY) => Size::Full,
                _ => Size::Large,
            };
            self.take_turn(turn, size, now);
        }
    }

    fn take_turn(&mut self, turn: Turn, size: Size, now: Instant) {
        let tables = self.tables.values_mut();
        let resting = tables.filter(|table| rests(table, turn.host, turn.is_faulty));
        let mut tables: Vec<&mut ProbeTable> = resting.collect();
        // Turns alternate between a small and a large probe, and each size rotates through the host's tunnels. The
        // large probes run half a rotation ahead, so that a tunnel does not get its two probes in consecutive turns.
        let position = turn.count / 2 + turn.count % 2 * (tables.len() / 2);
        if let Some(index) = position.checked_rem(tables.len()) {
            tables[index].wake(turn.host, (size, true), now);
        }
    }

    /// Wakes the other tunnels to each host in `news` if their state differs from the new one. An MTU mismatch wakes
    /// all tunnels to the host, because a smaller size limit affects them all.
    fn spread(&mut self, news: &[(IpAddr, TunnelState)], now: Instant) {
        for (host, state) in news {
            let size = match state {
                TunnelState::Passing => Size::Full,
                TunnelState::MtuMismatch => Size::Large,
                TunnelState::Unknown
                | TunnelState::Silent
                | TunnelState::Unreachable
                | TunnelState::Lossy => Size::Small,
            };
            for table in self.tables.values_mut() {
                if table
                    .resting(*host)
                    .is_some_and(|own| own != *state || size == Size::Large)
                {
                    table.wake(*host, (size, false), now);
                }
            }
            if *state == TunnelState::Passing
                && let Some(turn) = self.budget.pass_on(any_rests(&self.tables))
            {
                self.take_turn(turn, size, now);
            }
        }
    }
}

/// Returns true if the tunnel to a host rests and is of the requested kind: faulty if `is_faulty`, otherwise working.
fn rests(table: &ProbeTable, host: IpAddr, is_faulty: bool) -> bool {
    let state = table.resting(host);
    state.is_some_and(|state| (state != TunnelState::Passing) == is_faulty)
}

fn any_rests(tables: &BTreeMap<NetworkId, ProbeTable>) -> impl Fn(IpAddr, bool) -> bool {
    |host, is_faulty| tables.values().any(|table| rests(table, host, is_faulty))
}

#[cfg(test)]
mod tests;
