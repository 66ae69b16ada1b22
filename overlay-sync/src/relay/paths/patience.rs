//! Keeps the search for relays from feeding an overload.
//!
//! A busy host answers late, which looks like a broken path. The pings through relays then cost seven times as much, and make their
//! receivers doubt too. Between two hosts of a large cluster that have their own addresses, that is more likely than a broken path.

/// Smallest factors for such a pair: of the wait for an answer, and of the pause between two pings.
const ANSWER_FACTOR: u32 = 5;
const PAUSE_FACTOR: u32 = 3;

/// Paths with losses that are pinged in one period, and the largest factor that follows from their number.
const LOSSY_PER_PERIOD: usize = 2;
const PAUSE_FACTOR_MAX: u32 = 30;

/// The signs of an overload.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Patience {
    /// The slowdown of the node.
    pub(super) slowdown: u32,
    /// The node hears no member. The direct path of such a pair then gets no pings, unless the peer shows that a relay works.
    pub(super) awaits_link: bool,
    /// Number of paths that have lost their last ping, and of those among them whose peer is up.
    pub(super) lossy: usize,
    pub(super) lossy_and_up: usize,
}

impl Patience {
    /// Returns the factor of the wait for an answer. `is_crowded` is true for such a pair.
    pub(super) fn for_answers(self, is_crowded: bool) -> u32 {
        self.slowdown.max(1) * if is_crowded { ANSWER_FACTOR } else { 1 }
    }

    /// Returns the factor of the shortest pause between two pings. Dead hosts do not slow the search for a peer that `is_up`.
    pub(super) fn for_pauses(self, is_crowded: bool, is_up: bool) -> u32 {
        if !is_crowded {
            return self.slowdown;
        }
        let lossy = if is_up { self.lossy_and_up } else { self.lossy };
        let turns = u32::try_from(lossy / LOSSY_PER_PERIOD).unwrap_or(u32::MAX);
        turns.clamp(PAUSE_FACTOR, PAUSE_FACTOR_MAX) * self.slowdown.max(1)
    }
}
