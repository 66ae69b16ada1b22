//! Decides which backends of a service are near. Does no I/O.
//!
//! Tests: `services/near.bats`.

use std::collections::BTreeMap;
use std::time::Duration;

use networkdb::NodeId;

/// Difference between two round-trip times that is always ignored. Round-trip times within one site vary by less.
const SLACK: Duration = Duration::from_millis(5);

/// The distance to the host of a backend. Smaller values are preferred.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Distance {
    /// The backend is on this host.
    Here,
    /// The backend is on another host, with this round-trip time.
    RoundTrip(Duration),
    /// The round-trip time was not measured.
    Unknown,
}

/// The distances of the hosts.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Distances(pub BTreeMap<NodeId, Distance>);

impl Distance {
    /// Returns true if a backend at this distance shares the connections with the nearest backend, which is at `best`.
    #[must_use]
    pub fn is_close_to(self, best: Self) -> bool {
        match (self, best) {
            (Self::RoundTrip(own), Self::RoundTrip(best)) => own <= best + best / 2 + SLACK,
            (Self::Here | Self::RoundTrip(_) | Self::Unknown, _) => self == best,
        }
    }

    /// Returns the distance after a measurement. Jitter is ignored, so that the choice of backends does not flap. If
    /// the host's agent has not answered, the distance stays the same.
    #[must_use]
    pub fn after(self, measured: Option<Duration>) -> Self {
        match (self, measured) {
            (Self::RoundTrip(held), Some(new))
                if new.abs_diff(held) <= SLACK.max(held.max(new) / 3) =>
            {
                self
            }
            (_, Some(new)) => Self::RoundTrip(new),
            (_, None) => self,
        }
    }
}

impl Distances {
    /// Returns the distance of a host.
    #[must_use]
    pub fn of(&self, node: &NodeId) -> Distance {
        self.0.get(node).copied().unwrap_or(Distance::Unknown)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn at(micros: u64) -> Distance {
        Distance::RoundTrip(Duration::from_micros(micros))
    }

    #[test]
    fn hosts_of_one_site_share_the_connections() {
        for (own, best, is_close) in [
            (at(3_000), at(200), true),
            (at(12_000), at(200), false),
            (at(140_000), at(100_000), true),
            (at(200_000), at(100_000), false),
            (at(100), Distance::Here, false),
            (Distance::Unknown, at(900_000), false),
            (Distance::Unknown, Distance::Unknown, true),
        ] {
            assert_eq!(own.is_close_to(best), is_close, "{own:?} {best:?}");
        }
    }

    proptest! {
        #[test]
        fn jitter_changes_nothing_and_a_move_is_followed(base in 100..500_000_u64, noise in vec(proptest::option::of(0..=1_000_u64), 1..50)) {
            // It adds up to 40 % or 5 ms.
            let measured = |noise: u64| Duration::from_micros(base + (base * 2 / 5).max(5_000) * noise / 1_000);
            let first = Distance::Unknown.after(Some(measured(noise[0].unwrap_or(0))));
            for noise in noise {
                prop_assert_eq!(first.after(noise.map(measured)), first);
            }
            let far = base * 3 + 20_000;
            prop_assert_eq!(first.after(Some(Duration::from_micros(far))), at(far));
        }
    }
}
