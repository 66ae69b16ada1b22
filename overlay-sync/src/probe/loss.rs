//! Distinguishes a tunnel that loses many packets from one that has had an outage. Uses no clock and no sockets.
//!
//! An outage is one run of lost probes, however long it is. Heavy loss is many runs with few replies between them.

/// Number of probes that follow a lost one at once. [`RUNS`] outages with that many replies between them do not fit
/// into the window.
const FOLLOWING: u32 = 10;

/// Replies in a row which prove that large probes were not lost by chance.
const PROOF: u32 = 12;

/// Lost probes in the window, and separate runs of them, from which the loss is heavy.
const LOST: u32 = 8;
const RUNS: u32 = 4;

/// Lost probes in a row that mean an outage although the tunnel has lost others just before.
const OUTAGE: u32 = 8;
/// The same while the loss is heavy.
const OUTAGE_IF_HEAVY: u32 = 16;

/// Replies in a row after which a heavy loss may be over, so that the rest of the window is filled at once.
const HOPEFUL: u32 = 6;

/// The results of the last 32 small probes of a tunnel.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Loss {
    /// One bit for each probe, the newest one lowest. It is set if the probe was lost.
    window: u32,
    /// Number of probes in the window.
    count: u32,
    /// Replies in a row that are still needed to blame the size of a lost large probe.
    pub(super) proof: u32,
    /// Lasts until a whole window has no loss.
    pub(super) is_heavy: bool,
}

impl Loss {
    pub(super) fn record(&mut self, is_lost: bool) {
        self.window = self.window << 1 | u32::from(is_lost);
        self.count = u32::BITS.min(self.count + 1);
        let runs = (self.window & !(self.window >> 1)).count_ones();
        self.is_heavy |= !is_lost && runs >= RUNS && self.window.count_ones() >= LOST;
        self.is_heavy &= self.window != 0 && self.window.trailing_ones() < OUTAGE_IF_HEAVY;
        self.proof = match self.proof {
            0 => 0,
            _ if self.is_heavy => 0,
            _ if is_lost => PROOF,
            left => left - 1,
        };
    }

    /// Requires the proof that small probes pass, because large ones were lost.
    pub(super) fn require_proof(&mut self) {
        self.proof = PROOF;
    }

    /// Takes back the last loss, because the reply has come late.
    pub(super) fn retract(&mut self) {
        self.window &= self.window.wrapping_sub(1);
    }

    /// Returns true if only further probes can show whether the loss is heavy.
    pub(super) fn is_in_doubt(self) -> bool {
        let replies = self.window.trailing_zeros();
        match self.is_heavy {
            true => replies >= HOPEFUL,
            false => replies < FOLLOWING || self.proof > 0,
        }
    }

    /// Returns true if the probes that were just lost in a row can be chance, given the losses before them.
    pub(super) fn explains_silence(self) -> bool {
        let run = self.window.trailing_ones();
        self.is_heavy || run < OUTAGE && (self.window >> run).trailing_zeros() < FOLLOWING
    }

    /// Returns the share of lost probes if it is heavy.
    pub(super) fn percent(self) -> Option<u32> {
        self.is_heavy
            .then(|| self.window.count_ones() * 100 / self.count)
    }
}
