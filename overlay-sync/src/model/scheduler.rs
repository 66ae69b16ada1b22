//! The methods by which a service selects a target and forwards packets to it.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Method of selecting a target for a connection.
#[derive(
    Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize, ToSchema,
)]
pub enum Scheduler {
    /// Selects targets in turn, except for those with weight 0.
    #[default]
    #[serde(rename = "rr")]
    RoundRobin,
    /// Selects targets in turn, in proportion to their weights.
    #[serde(rename = "wrr")]
    WeightedRoundRobin,
    /// Selects by a hash of the client's address. A client keeps its target while the set of targets stays the same.
    #[serde(rename = "sh")]
    SourceHash,
    /// Selects the target with the fewest connections.
    #[serde(rename = "lc")]
    LeastConnections,
}

/// Method of sending packets to a target.
#[derive(
    Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize, ToSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum Forwarding {
    /// Translates both addresses: packets come from the balancer and go to the target, so replies return through the
    /// balancer.
    #[default]
    Nat,
    /// Keeps both addresses. The target also has the address of the service and replies to the client directly.
    Direct,
}

impl Scheduler {
    /// Returns the name, as used by IPVS.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::RoundRobin => "rr",
            Self::WeightedRoundRobin => "wrr",
            Self::SourceHash => "sh",
            Self::LeastConnections => "lc",
        }
    }

    /// Returns the scheduler with a name.
    #[must_use]
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        let all = [
            Self::RoundRobin,
            Self::WeightedRoundRobin,
            Self::SourceHash,
            Self::LeastConnections,
        ];
        all.into_iter().find(|scheduler| scheduler.name() == name)
    }
}
