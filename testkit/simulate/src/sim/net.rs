//! The virtual network: links, delays, losses, and corrupted or recorded datagrams.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use networkdb::internal::engine::short_hash;
use rand::RngExt as _;
use rand::rngs::StdRng;

/// Longest additional delay of a clogged link.
const CLOG_MAX: Duration = Duration::from_secs(5);
/// Largest number of recorded datagrams.
const RECORDED_MAX: usize = 8_192;
/// Age up to which a restarted node may accept a replayed datagram, as the encryption allows.
const REPLAY_WINDOW: Duration = Duration::from_secs(3);

/// Time after which TCP repeats a lost first packet of a connection.
const SYN_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after which TCP repeats any other lost packet, in addition to two round trips.
const SEGMENT_TIMEOUT: Duration = Duration::from_millis(200);

/// Delays and faults of the network.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Conditions {
    /// Share of lost datagrams.
    pub loss: f64,
    /// Share of duplicated datagrams.
    pub duplication: f64,
    /// Share of corrupted datagrams.
    pub corruption: f64,
    /// Share of digests that are lost in addition to `loss`.
    pub digest_loss: f64,
    /// Shortest delay.
    pub delay_min: Duration,
    /// Longest delay. Datagrams with different delays are reordered.
    pub delay_max: Duration,
}

impl Conditions {
    /// Returns a good local network: delays of 0.2 to 1 ms, no losses.
    #[must_use]
    pub fn good() -> Self {
        Self {
            loss: 0.0,
            duplication: 0.0,
            corruption: 0.0,
            digest_loss: 0.0,
            delay_min: Duration::from_micros(200),
            delay_max: Duration::from_millis(1),
        }
    }

    /// Returns a good local network that loses a share of the datagrams.
    #[must_use]
    pub fn lossy(loss: f64) -> Self {
        Self {
            loss,
            ..Self::good()
        }
    }
}

/// A long way between two nodes. It adds to the [`Conditions`] of the network.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct FarLink {
    /// Round-trip time.
    pub round_trip: Duration,
    /// Share of lost packets in each direction, below 1. A loss delays a stream.
    pub loss: f64,
}

impl FarLink {
    /// Returns the time that TCP needs to repeat a packet until it passes. Each wait is twice the last one.
    fn repetitions(&self, mut timeout: Duration, rng: &mut StdRng) -> Duration {
        let mut total = Duration::ZERO;
        while rng.random_bool(self.loss) {
            total += timeout;
            timeout *= 2;
        }
        total
    }
}

/// A link whose delay grows with each message.
#[derive(Clone, Copy, Debug)]
struct Clog {
    extra: Duration,
    growth: Duration,
}

/// State of the network.
#[derive(Debug)]
pub(crate) struct Network {
    pub conditions: Conditions,
    blocked: BTreeSet<(usize, usize)>,
    clogged: BTreeMap<(usize, usize), Clog>,
    far: BTreeMap<(usize, usize), FarLink>,
}

impl Network {
    pub(crate) fn new(conditions: Conditions) -> Self {
        Self {
            conditions,
            blocked: BTreeSet::new(),
            clogged: BTreeMap::new(),
            far: BTreeMap::new(),
        }
    }

    /// Blocks or opens one direction between two nodes.
    pub(crate) fn set_blocked(&mut self, from: usize, to: usize, is_blocked: bool) {
        if is_blocked {
            self.blocked.insert((from, to));
        } else {
            self.blocked.remove(&(from, to));
        }
    }

    pub(crate) fn is_blocked(&self, from: usize, to: usize) -> bool {
        self.blocked.contains(&(from, to))
    }

    /// Makes the delay of a link grow by `growth` with each message.
    pub(crate) fn clog(&mut self, from: usize, to: usize, growth: Duration) {
        let extra = Duration::ZERO;
        self.clogged.insert((from, to), Clog { extra, growth });
    }

    /// Makes both directions between two nodes far.
    pub(crate) fn set_far(&mut self, one: usize, other: usize, link: FarLink) {
        self.far
            .extend([((one, other), link), ((other, one), link)]);
    }

    /// Returns true if a far link loses a packet.
    pub(crate) fn loses_far(&self, from: usize, to: usize, rng: &mut StdRng) -> bool {
        let link = self.far.get(&(from, to));
        link.is_some_and(|link| rng.random_bool(link.loss))
    }

    /// Returns the time until a connection carries frames. On a far link, TCP and the hellos take a round trip each.
    pub(crate) fn opening_delay(&mut self, from: usize, to: usize, rng: &mut StdRng) -> Duration {
        let handshakes = self.far.get(&(from, to)).map(|link| {
            let lost = link.repetitions(SYN_TIMEOUT, rng) + link.repetitions(SYN_TIMEOUT, rng);
            2 * link.round_trip + lost
        });
        handshakes.unwrap_or_default() + self.frame_delay(from, to, rng)
    }

    /// Returns the delay of a frame of a stream.
    pub(crate) fn frame_delay(&mut self, from: usize, to: usize, rng: &mut StdRng) -> Duration {
        let link = self.far.get(&(from, to));
        let lost = link.map(|link| link.repetitions(2 * link.round_trip + SEGMENT_TIMEOUT, rng));
        lost.unwrap_or_default() + self.delay(from, to, rng)
    }

    pub(crate) fn heal(&mut self) {
        self.blocked.clear();
        self.clogged.clear();
    }

    /// Returns the delay of a message that is not lost.
    pub(crate) fn delay(&mut self, from: usize, to: usize, rng: &mut StdRng) -> Duration {
        let Conditions {
            delay_min,
            delay_max,
            ..
        } = self.conditions;
        let far = self.far.get(&(from, to));
        let shortest = delay_min + far.map_or(Duration::ZERO, |link| link.round_trip / 2);
        let delay = shortest + (delay_max - delay_min).mul_f64(rng.random());
        match self.clogged.get_mut(&(from, to)) {
            None => delay,
            Some(clog) => {
                clog.extra = (clog.extra + clog.growth).min(CLOG_MAX);
                delay + clog.extra
            }
        }
    }

    /// Returns the delays of the copies of a datagram that arrive: none, one or two.
    pub(crate) fn deliveries(
        &mut self,
        from: usize,
        to: usize,
        rng: &mut StdRng,
    ) -> [Option<Duration>; 2] {
        let Conditions {
            loss, duplication, ..
        } = self.conditions;
        if self.is_blocked(from, to) || (loss > 0.0 && rng.random_bool(loss)) {
            return [None, None];
        }
        if self.loses_far(from, to, rng) {
            return [None, None];
        }
        let first = self.delay(from, to, rng);
        let is_doubled = duplication > 0.0 && rng.random_bool(duplication);
        [Some(first), is_doubled.then(|| self.delay(from, to, rng))]
    }

    /// Returns the datagram with changed bytes if it is corrupted, otherwise `None`.
    pub(crate) fn corrupted(&self, datagram: &Bytes, rng: &mut StdRng) -> Option<Bytes> {
        let share = self.conditions.corruption;
        (share > 0.0 && rng.random_bool(share)).then(|| changed(datagram, rng))
    }
}

/// Changes some bytes of a datagram, or truncates it.
pub(super) fn changed(datagram: &Bytes, rng: &mut StdRng) -> Bytes {
    let mut bytes = datagram.to_vec();
    if bytes.is_empty() {
        return vec![0].into();
    }
    if rng.random_bool(0.2) {
        bytes.truncate(rng.random_range(0..bytes.len()));
        return bytes.into();
    }
    for _ in 0..rng.random_range(1..=3_usize) {
        let index = rng.random_range(0..bytes.len());
        bytes[index] ^= rng.random_range(1..=255_u8);
    }
    if bytes == datagram[..] {
        bytes[0] ^= 1;
    }
    bytes.into()
}

/// A recorded datagram.
#[derive(Clone, Debug)]
pub(super) struct Recorded {
    pub from: SocketAddr,
    pub to: usize,
    pub bytes: Bytes,
}

/// Counts how often a payload was sent to a node, and how often the node accepted it.
#[derive(Debug)]
struct Passed {
    sent: u32,
    opened: u32,
    last_sent: Instant,
}

/// Records datagrams, to replay them later.
#[derive(Debug, Default)]
pub(super) struct Recorder {
    kept: VecDeque<Recorded>,
    passed: BTreeMap<(usize, u64), Passed>,
}

impl Recorder {
    /// Counts a sent payload.
    pub(super) fn sent(&mut self, to: usize, payload: &[u8], now: Instant) {
        let passed = self.passed.entry((to, short_hash(payload)));
        let passed = passed.or_insert(Passed {
            sent: 0,
            opened: 0,
            last_sent: now,
        });
        passed.sent += 1;
        passed.last_sent = now;
    }

    /// Records a datagram.
    pub(super) fn keep(&mut self, recorded: Recorded) {
        if self.kept.len() >= RECORDED_MAX {
            self.kept.pop_front();
        }
        self.kept.push_back(recorded);
    }

    /// Returns a random recorded datagram.
    pub(super) fn some(&self, rng: &mut StdRng) -> Option<Recorded> {
        let index = rng.random_range(0..self.kept.len().max(1));
        self.kept.get(index).cloned()
    }

    /// Counts an accepted payload. Returns true if it was accepted more often than sent, and not sent recently.
    pub(super) fn opened(&mut self, to: usize, payload: &[u8], now: Instant) -> bool {
        let Some(passed) = self.passed.get_mut(&(to, short_hash(payload))) else {
            return false;
        };
        passed.opened += 1;
        passed.opened > passed.sent && now - passed.last_sent > REPLAY_WINDOW
    }
}
