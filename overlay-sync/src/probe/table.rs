//! Finds the state of the tunnels of one network. Uses no clock and no sockets.
//!
//! A tunnel is probed until its state is known. It then *rests*: it gets no probes until [`turns`](super::turns) wakes
//! it. A regular wake-up is called a *turn*.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::loss::Loss;
use super::report::{TunnelReport, TunnelState};

/// Shortest timeout of a probe. The timeout is twice the round-trip time of the last reply, within the two limits.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest timeout of a probe.
const REPLY_TIMEOUT_MAX: Duration = Duration::from_secs(3);

/// Interval between probes of a host whose state or MTU is being determined.
const SEARCH_INTERVAL: Duration = Duration::from_millis(100);

/// Pause before the probes that follow an outage. The other tunnels that have just been repaired come first.
const OUTAGE_PAUSE: Duration = Duration::from_secs(2);

/// Delay before this host first probes a peer with a lower address, so that the peer's own probe arrives first.
const HEAD_START: Duration = Duration::from_millis(300);

/// Lost probes in a row after which a host is unreachable or a size does not pass.
const LOST_MAX: u32 = 3;

/// If this many hosts stop answering and no host replies in between, the local socket may be the cause.
const SILENCED_MAX: u32 = 3;

/// Weight of the old round-trip time in the smoothed value, in eighths.
const OLD_RTT_WEIGHT: u32 = 7;

/// Probed hosts of one network.
#[derive(Debug, Default)]
pub(crate) struct ProbeTable {
    mtu: u32,
    hosts: BTreeMap<IpAddr, Host>,
    /// The hosts that do not rest.
    active: BTreeSet<IpAddr>,
    /// The hosts whose tunnels did not pass at their last result.
    pub(super) faulty: BTreeSet<IpAddr>,
    /// Probing is paused, because no probes can be sent.
    pub(super) is_paused: bool,
    /// Factor by which the timeouts are lengthened.
    slowdown: u32,
    /// The hosts for which a turn has brought a new result, each with the tunnel's state. A result is new if the state
    /// has changed, or if the largest passing size has shrunk.
    pub(super) news: Vec<(IpAddr, TunnelState)>,
    /// Hosts whose results have changed.
    pub(super) changed: BTreeSet<IpAddr>,
    /// Number of hosts that have stopped answering since the last reply.
    silenced: u32,
}

/// Size of the first probe after a rest.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Size {
    Small,
    /// The largest size that has passed.
    Large,
    /// The MTU.
    Full,
}

/// Probe that must be sent now.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct DueProbe {
    pub host: IpAddr,
    pub number: u64,
    /// Payload size in bytes.
    pub bytes: u32,
}

#[derive(Debug)]
struct Host {
    added: Instant,
    /// Time of the next probe; `None` while the tunnel rests.
    next: Option<Instant>,
    /// Size of the next probe, unless a search decides it.
    size: Size,
    /// State and largest passing size before the current turn; `None` if the tunnel was woken for another reason.
    before_turn: Option<(TunnelState, u32)>,
    in_flight: Option<InFlight>,
    /// The last probe that timed out. A late reply to it lengthens the timeout, and shows that its size passes.
    expired: Option<InFlight>,
    timeout: Duration,
    round_trip: Option<Duration>,
    sent: u64,
    lost: u64,
    /// Small probes in a row without a reply.
    unanswered: u32,
    loss: Loss,
    /// Largest size that has passed.
    largest_passed: u32,
    /// Smallest size that has not passed.
    smallest_lost: Option<u32>,
    /// Size that is being tried.
    trial_bytes: u32,
    /// Number of probes of `trial_bytes` that were lost in a row.
    trial_losses: u32,
    mtu: Option<u32>,
}

#[derive(Clone, Copy, Debug)]
struct InFlight {
    number: u64,
    bytes: u32,
    sent: Instant,
    lost_at: Instant,
}

impl ProbeTable {
    pub(crate) fn new(mtu: u32) -> Self {
        Self {
            mtu,
            slowdown: 1,
            ..Self::default()
        }
    }

    /// Sets the MTU of the network and the hosts to probe. If the MTU changed, all results are discarded.
    ///
    /// Two hosts begin to probe each other at the same moment. If their first WireGuard handshakes cross, both fail. So
    /// the host with the lower address goes first. `local` is the address of this host.
    pub(crate) fn set_hosts(
        &mut self,
        mtu: u32,
        (hosts, local): (impl Iterator<Item = IpAddr>, Option<IpAddr>),
        now: Instant,
    ) {
        if mtu != self.mtu {
            *self = Self::new(mtu);
        }
        let hosts = BTreeSet::from_iter(hosts);
        let before = self.hosts.keys().copied().collect();
        for host in hosts.symmetric_difference(&before) {
            if self.hosts.remove(host).is_some() {
                self.faulty.remove(host);
                self.active.remove(host);
            } else {
                let goes_first = local.is_some_and(|it| *host < it);
                let wait = if goes_first {
                    HEAD_START
                } else {
                    Duration::ZERO
                };
                self.hosts.insert(*host, Host::new(now + wait));
                self.changed.insert(*host);
                self.active.insert(*host);
            }
        }
    }

    /// Sets the factor of the timeouts, also for the probes that await their replies.
    pub(super) fn set_slowdown(&mut self, factor: u32) {
        if std::mem::replace(&mut self.slowdown, factor) == factor {
            return;
        }
        for host in self.hosts.values_mut() {
            if let Some(probe) = &mut host.in_flight {
                probe.lost_at = probe.sent + host.timeout * factor;
            }
        }
    }

    pub(crate) fn contains(&self, host: IpAddr) -> bool {
        self.hosts.contains_key(&host)
    }

    /// Returns the time of the next action; `None` while all tunnels rest.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let active = self.active.iter().filter(|_| !self.is_paused);
        active.filter_map(|ip| self.hosts.get(ip)?.deadline()).min()
    }

    /// Returns the state of the tunnel to a host if it rests.
    pub(super) fn resting(&self, ip: IpAddr) -> Option<TunnelState> {
        let host = self.hosts.get(&ip).filter(|_| !self.is_paused)?;
        host.deadline().is_none().then(|| host.state(self.mtu))
    }

    /// Wakes a resting tunnel. If `is_turn` is true, a changed result is added to `news`.
    pub(super) fn wake(&mut self, ip: IpAddr, (size, is_turn): (Size, bool), now: Instant) {
        if let Some(host) = self.hosts.get_mut(&ip) {
            host.before_turn = is_turn.then(|| (host.state(self.mtu), host.largest_passed));
            host.next = Some(now);
            host.size = size;
            self.active.insert(ip);
        }
    }

    /// Starts up to `most` due probes, longest overdue first, and returns them. `number` generates the number of each.
    pub(super) fn start_due(
        &mut self,
        now: Instant,
        most: usize,
        mut number: impl FnMut() -> u64,
    ) -> Vec<DueProbe> {
        let mtu = self.mtu;
        let mut waiting = Vec::new();
        for ip in self.active.clone() {
            let Some(host) = self.hosts.get_mut(&ip) else {
                continue;
            };
            let was_answering = host.unanswered == 0 && host.round_trip.is_some();
            host.expire_probe(mtu, now);
            self.silenced += u32::from(was_answering && host.unanswered > 0);
            waiting.extend(host.next.filter(|next| *next <= now).map(|next| (next, ip)));
            self.note_result(ip);
        }
        waiting.sort_unstable();
        waiting.truncate(most);
        let mut begin = |(_, ip): (Instant, IpAddr)| {
            let host = self.hosts.get_mut(&ip)?;
            let number = number();
            let bytes = host.choose_size(mtu);
            host.next = None;
            host.in_flight = Some(InFlight {
                number,
                bytes,
                sent: now,
                lost_at: now + host.timeout * self.slowdown,
            });
            host.sent += u64::from(bytes == SMALL_BYTES);
            Some(DueProbe {
                host: ip,
                number,
                bytes,
            })
        };
        waiting.into_iter().filter_map(&mut begin).collect()
    }

    /// Records a reply. Returns false if it does not match the outstanding probe.
    pub(super) fn record_reply(&mut self, ip: IpAddr, number: u64, mtu: u32, now: Instant) -> bool {
        let Some(host) = self.hosts.get_mut(&ip) else {
            return false;
        };
        let mut recent = host.in_flight.into_iter().chain(host.expired);
        if let Some(probe) = recent.find(|probe| probe.number == number) {
            let took = now.saturating_duration_since(probe.sent);
            host.timeout = (took * 2).clamp(REPLY_TIMEOUT, REPLY_TIMEOUT_MAX);
            if let Some(next) = &mut host.in_flight {
                next.lost_at = next.sent + host.timeout * self.slowdown;
            }
        }
        let Some(probe) = host.in_flight.take_if(|probe| probe.number == number) else {
            if let Some(probe) = host.expired.take_if(|it| it.number == number) {
                match probe.bytes {
                    SMALL_BYTES => host.loss.retract(),
                    bytes => host.record_size(bytes, self.mtu),
                }
                self.changed.insert(ip);
            }
            return false;
        };
        host.mtu = Some(mtu);
        self.silenced = 0;
        host.record_passed(probe, self.mtu, now);
        self.note_result(ip);
        true
    }

    /// Updates `changed`, `faulty`, `news` and `active` from the current state of a tunnel.
    fn note_result(&mut self, ip: IpAddr) {
        let Some(host) = self.hosts.get_mut(&ip) else {
            return;
        };
        self.changed.insert(ip);
        let state = host.state(self.mtu);
        match state == TunnelState::Passing {
            true => self.faulty.remove(&ip),
            false => self.faulty.insert(ip),
        };
        let largest = host.largest_passed;
        let is_new = |(before, passed): &mut (TunnelState, u32)| {
            (*before != state || largest < *passed) && state != TunnelState::Unknown
        };
        if host.before_turn.take_if(is_new).is_some() {
            self.news.push((ip, state));
        }
        if host.deadline().is_none() {
            self.active.remove(&ip);
        }
    }

    /// Returns the number of lost probes if no host replies, for example after the devices were created again.
    pub(crate) fn unanswered(&self) -> Option<u64> {
        // Do not wait until all hosts are silent. In a large cluster, most hosts are probed rarely and still look well.
        let is_silent =
            self.silenced >= SILENCED_MAX || self.hosts.values().all(|host| host.unanswered > 0);
        let lost = is_silent.then(|| self.hosts.values().map(|host| host.lost).sum());
        lost.filter(|lost| *lost > 0)
    }

    /// Counts the tunnels that have no result although they have existed for at least `time`.
    pub(super) fn unchecked(&self, time: Duration, now: Instant) -> usize {
        let active = self.active.iter().filter_map(|ip| self.hosts.get(ip));
        let old = active.filter(|host| now >= host.added + time);
        old.filter(|host| host.state(self.mtu) == TunnelState::Unknown)
            .count()
    }

    /// Returns the largest packet that passes to every reachable host, in bytes; `None` while it is not known.
    pub(crate) fn path_mtu(&self) -> Option<u32> {
        let hosts = self.hosts.values();
        let reachable = hosts.filter(|host| !host.is_unreachable());
        let passing = reachable.map(|host| host.path_mtu(self.mtu));
        passing.collect::<Option<Vec<u32>>>()?.into_iter().min()
    }

    /// Returns the result for a host.
    pub(crate) fn report(&self, ip: IpAddr) -> Option<TunnelReport> {
        Some(self.hosts.get(&ip)?.report(ip, self.mtu))
    }
}

/// Payload of a small probe. It fits any MTU.
const SMALL_BYTES: u32 = 46;

impl Host {
    fn new(now: Instant) -> Self {
        Self {
            added: now,
            next: Some(now),
            size: Size::Small,
            before_turn: None,
            in_flight: None,
            expired: None,
            timeout: REPLY_TIMEOUT,
            round_trip: None,
            sent: 0,
            lost: 0,
            unanswered: 0,
            loss: Loss::default(),
            largest_passed: 0,
            smallest_lost: None,
            trial_bytes: SMALL_BYTES,
            trial_losses: 0,
            mtu: None,
        }
    }

    fn deadline(&self) -> Option<Instant> {
        let timeout = self.in_flight.map(|probe| probe.lost_at);
        timeout.or(self.next)
    }

    /// Returns the size of the next probe. Without replies, all are small.
    fn choose_size(&mut self, mtu: u32) -> u32 {
        if self.size == Size::Small || self.unanswered > 0 || self.round_trip.is_none() {
            return SMALL_BYTES;
        }
        // A large probe that is lost among small ones says nothing about its size. Only the first one does not wait.
        let is_first = self.largest_passed <= SMALL_BYTES && self.trial_bytes == SMALL_BYTES;
        if self.loss.is_heavy || self.loss.is_in_doubt() && !is_first {
            return SMALL_BYTES;
        }
        if self.trial_losses == 0 {
            let size = match self.smallest_lost {
                Some(lost) if lost > self.largest_passed + 1 => self.largest_passed.midpoint(lost),
                // The limit is known exactly. Check that this size still passes.
                Some(_) if self.size == Size::Large => self.largest_passed,
                Some(_) | None => mtu,
            };
            self.trial_bytes = size.max(SMALL_BYTES);
        }
        self.trial_bytes
    }

    /// Returns true while the largest passing size is being determined.
    fn is_searching(&self) -> bool {
        self.trial_losses > 0
            || self
                .smallest_lost
                .is_some_and(|lost| lost > self.largest_passed + 1)
    }

    fn path_mtu(&self, mtu: u32) -> Option<u32> {
        let is_known = self.smallest_lost.is_some() || self.largest_passed >= mtu;
        (is_known && !self.is_searching()).then_some(self.largest_passed)
    }

    /// Returns true if no further probe is needed to know the state.
    fn is_known(&self, mtu: u32) -> bool {
        match self.unanswered {
            0 => !self.loss.is_in_doubt() && (self.loss.is_heavy || self.path_mtu(mtu).is_some()),
            _ => self.loss.is_heavy || self.is_unreachable(),
        }
    }

    fn is_unreachable(&self) -> bool {
        self.unanswered >= LOST_MAX && !self.loss.explains_silence()
    }

    fn record_size(&mut self, bytes: u32, mtu: u32) {
        if bytes == self.trial_bytes {
            self.trial_losses = 0;
        }
        self.largest_passed = self.largest_passed.max(bytes);
        if bytes >= mtu || self.smallest_lost.is_some_and(|lost| lost <= bytes) {
            self.smallest_lost = None;
        }
    }

    fn record_passed(&mut self, probe: InFlight, mtu: u32, now: Instant) {
        let ends_outage = self.is_unreachable() && self.path_mtu(mtu).is_some();
        self.unanswered = 0;
        self.record_size(probe.bytes, mtu);
        if probe.bytes == SMALL_BYTES {
            let measured = now.saturating_duration_since(probe.sent);
            let known = self.round_trip.unwrap_or(measured);
            self.round_trip = Some((known * OLD_RTT_WEIGHT + measured) / (OLD_RTT_WEIGHT + 1));
            self.loss.record(false);
        }
        if self.loss.is_heavy && self.is_searching() {
            // The large probes were lost by chance.
            self.smallest_lost = None;
            self.trial_losses = 0;
        }
        self.size = Size::Large;
        let pause = match self.trial_losses {
            _ if ends_outage => OUTAGE_PAUSE,
            0 => SEARCH_INTERVAL,
            _ => Duration::ZERO,
        };
        self.next = (!self.is_known(mtu)).then(|| now + pause);
    }

    /// Records the outstanding probe as lost if its timeout is over, and repeats it at once.
    fn expire_probe(&mut self, mtu: u32, now: Instant) {
        let is_late = |probe: &mut InFlight| now >= probe.lost_at;
        let Some(probe) = self.in_flight.take_if(is_late) else {
            return;
        };
        self.expired = Some(probe);
        if probe.bytes == SMALL_BYTES {
            self.lost += 1;
            self.loss.record(true);
            self.unanswered = self.unanswered.saturating_add(1);
        } else {
            self.trial_losses += 1;
        }
        if self.unanswered >= LOST_MAX {
            // Small probes are lost too, so the size was not the cause.
            self.trial_losses = 0;
        }
        if self.trial_losses >= LOST_MAX {
            // A lossy link can lose several probes by chance. So if no size was lost before, keep `trial_losses` just
            // below its limit. This size then gets one more probe before the search for a smaller size begins.
            self.trial_losses = self.smallest_lost.map_or(LOST_MAX - 1, |_| 0);
            if self.smallest_lost.is_none() {
                self.loss.require_proof();
            }
            self.smallest_lost = Some(
                self.smallest_lost
                    .map_or(probe.bytes, |known| known.min(probe.bytes)),
            );
            // If a size that passed before is now lost, fall back to the smallest size.
            if self.largest_passed >= probe.bytes {
                self.largest_passed = SMALL_BYTES;
            }
        }
        // Send a small probe between two large ones. If it passes, the size is the cause of the loss.
        self.size = Size::Small;
        self.next = (!self.is_known(mtu)).then_some(now);
    }

    fn state(&self, mtu: u32) -> TunnelState {
        let is_other = self.mtu.is_some_and(|other| other != mtu);
        match self.round_trip {
            _ if self.is_unreachable() => TunnelState::Unreachable,
            None => TunnelState::Unknown,
            Some(_) if self.loss.is_heavy => TunnelState::Lossy,
            Some(_) if self.loss.proof > 0 => TunnelState::Unknown,
            Some(_) if self.smallest_lost.is_some() || is_other => TunnelState::MtuMismatch,
            Some(_) if self.largest_passed < mtu => TunnelState::Unknown,
            Some(_) => TunnelState::Passing,
        }
    }

    fn report(&self, ip: IpAddr, mtu: u32) -> TunnelReport {
        TunnelReport {
            host: ip.to_string(),
            state: self.state(mtu),
            round_trip_ms: self.round_trip.map(|time| time.as_secs_f64() * 1e3),
            sent: self.sent,
            lost: self.lost,
            loss_percent: self.loss.percent(),
            mtu,
            mtu_passes: (self.largest_passed > 0).then_some(self.largest_passed),
            mtu_lost: self.smallest_lost,
            mtu_of_host: self.mtu,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

    #[expect(clippy::disallowed_methods, reason = "start of simulated time")]
    fn table(mtu: u32) -> (ProbeTable, Instant) {
        let mut table = ProbeTable::new(mtu);
        let now = Instant::now();
        table.set_hosts(mtu, ([HOST].into_iter(), None), now);
        (table, now)
    }

    #[test]
    fn small_probes_have_the_minimum_payload_of_ethernet() {
        assert_eq!(
            usize::try_from(SMALL_BYTES),
            Ok(super::super::packet::PAYLOAD_MIN)
        );
    }

    #[test]
    fn unexpected_replies_are_ignored() {
        let (mut table, now) = table(1_450);
        assert!(!table.record_reply(HOST, 7, 1_450, now));
        let due = table.start_due(now, 10, || 7);
        assert_eq!(
            due,
            [DueProbe {
                host: HOST,
                number: 7,
                bytes: SMALL_BYTES
            }]
        );
        assert!(!table.record_reply(HOST, 8, 1_450, now));
        let other = "192.0.2.9".parse().unwrap();
        assert!(!table.record_reply(other, 7, 1_450, now));
        assert!(table.contains(HOST) && !table.contains(other));
    }

    #[test]
    fn tunnel_with_a_round_trip_above_the_first_timeout_passes() {
        let (mut table, start) = table(1_450);
        let mut replies = BTreeSet::new();
        // Steps of 100 ms.
        for step in 0..100 {
            let now = start + SEARCH_INTERVAL * step;
            if replies.remove(&u64::from(step)) {
                table.record_reply(HOST, step.into(), 1_450, now);
            }
            let due = table.start_due(now, 1, || u64::from(step) + 14);
            replies.extend(due.iter().map(|probe| probe.number));
        }
        assert_eq!(table.resting(HOST), Some(TunnelState::Passing));
    }

    #[test]
    fn size_that_was_lost_by_chance_is_tried_again_before_the_search() {
        let (mut table, start) = table(1_450);
        let mut sizes = Vec::new();
        for step in 0..100 {
            let now = start + SEARCH_INTERVAL * step;
            for probe in table.start_due(now, 1, || step.into()) {
                sizes.extend((probe.bytes > SMALL_BYTES).then_some(probe.bytes));
                if probe.bytes == SMALL_BYTES || sizes.len() > 3 {
                    table.record_reply(HOST, probe.number, 1_450, now);
                }
            }
        }
        assert_eq!(sizes, [1_450; 4]);
        assert_eq!(table.resting(HOST), Some(TunnelState::Passing));
    }

    #[test]
    fn size_whose_replies_come_late_passes() {
        let (mut table, start) = table(1_450);
        let mut late = None;
        for step in 0..200 {
            let now = start + SEARCH_INTERVAL * step;
            for probe in table.start_due(now, 1, || step.into()) {
                if probe.bytes > SMALL_BYTES {
                    late = Some(probe.number);
                    continue;
                }
                for number in late.take().into_iter().chain([probe.number]) {
                    table.record_reply(HOST, number, 1_450, now);
                }
            }
            assert_eq!(table.report(HOST).unwrap().mtu_lost, None);
        }
        assert_eq!(table.resting(HOST), Some(TunnelState::Passing));
    }

    #[test]
    fn bursts_are_limited_and_removed_hosts_are_forgotten() {
        let (mut table, now) = table(1_450);
        let hosts = || (0..100).map(|last| IpAddr::from([10, 0, 0, last]));
        table.set_hosts(1_450, (hosts(), None), now);
        assert_eq!(table.start_due(now, 30, || 1).len(), 30);
        assert_eq!(table.start_due(now, 100, || 1).len(), 70);
        assert_eq!(table.start_due(now, 100, || 1).len(), 0);
        table.set_hosts(1_450, (hosts().take(3), None), now);
        assert_eq!(hosts().filter_map(|it| table.report(it)).count(), 3);
        assert_eq!(table.deadline(), Some(now + REPLY_TIMEOUT));
        table.set_hosts(1_450, (std::iter::empty(), None), now);
        assert_eq!(table.deadline(), None);
    }

    #[test]
    fn of_two_hosts_only_one_probes_at_once() {
        let [low, high] = [1, 2].map(|it| IpAddr::from([192, 0, 2, it]));
        let now = base::tasks::now().into_std();
        let first = [(low, high), (high, low)].map(|(local, other)| {
            let mut table = ProbeTable::new(1_450);
            table.set_hosts(1_450, ([other].into_iter(), Some(local)), now);
            table.deadline()
        });
        assert_eq!(first, [Some(now), Some(now + HEAD_START)]);
    }
}
