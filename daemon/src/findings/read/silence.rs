//! Detects that this host receives no datagrams. This needs its own check, because in a large cluster the members still
//! count as up for a while, although none of them answers.

use std::time::Duration;

use overlay_sync::pace::is_large;
use tokio::time::Instant;

/// Time without a datagram after which this host counts as cut off. A host normally receives three per second.
const SILENCE: Duration = Duration::from_secs(3);

/// The number of received datagrams, and the time at which that number was first seen.
#[derive(Debug, Default)]
pub(crate) struct Silence(Option<(u64, Instant)>);

impl Silence {
    /// Returns true if many members count as up, and none has sent anything for some time.
    pub(crate) fn is_cut_off(&mut self, received: u64, members: usize, now: Instant) -> bool {
        self.0.take_if(|(count, _)| *count != received);
        let (_, since) = *self.0.get_or_insert((received, now));
        is_large(members) && now >= since + SILENCE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_counts_among_many_members_until_a_datagram_arrives() {
        let mut silence = Silence::default();
        let start = base::tasks::now();
        for (second, received, members, expected) in [
            (0, 7, 20, false),
            (2, 7, 20, false),
            (3, 7, 20, true),
            (4, 7, 10, false),
            (5, 8, 20, false),
        ] {
            let now = start + Duration::from_secs(second);
            assert_eq!(
                silence.is_cut_off(received, members, now),
                expected,
                "{second}"
            );
        }
    }
}
