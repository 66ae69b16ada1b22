//! Decides whether a host knows if new networks are encrypted, and which plain networks should not exist. Does no I/O.
//!
//! The setting is a table entry that exists while encryption of new networks is on. A missing entry means "off" only on
//! a host that has the tables of its cluster. A host has the tables if it has founded the cluster. It also has them if,
//! since its start, it has synced with a host that has them.
//!
//! A running host that is cut off cannot notice that the others turn encryption on. The host that turns it on therefore
//! lists the plain networks that exist at that moment, and every host encrypts any unlisted plain network that it finds
//! later. If several hosts have turned encryption on independently, the earliest list wins.
//!
//! A second entry says that the setting has been chosen. Without it, the agents choose encryption: the founder of a
//! cluster at once, and the hosts of an existing cluster when each of them has passed its [`Trial`].
//!
//! Requiring a majority would also stop a host that is cut off, but dead hosts would then block new networks.
//!
//! Tests: `libnetwork --test clusters encryption`, `encryption/leaks.bats`.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::networks::NetworkDefinition;

/// Number of digits of a network id that a list stores. With this length, a list has room for over 5,000 networks.
const ID_DIGITS: usize = 8;

/// Progress of a host in joining its cluster. It is part of the host's record.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Bootstrap {
    /// The host has had the tables of the cluster.
    Done,
    /// The host had the tables, and has lost its state.
    Lost,
    /// The host is new, and reaches all of its seeds.
    Found,
    /// The host is new, and does not reach all of its seeds.
    #[serde(other)]
    Searching,
}

/// Result of the test of a host's tunnels. It is part of the host's record until the cluster has chosen the setting.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Trial {
    /// The host waits until all hosts can take part.
    Waiting,
    /// The host cannot encrypt, or does not reach another one, for this reason.
    Failed(String),
    Passed,
}

/// A host's view of its cluster.
#[derive(Clone, Debug)]
pub(crate) struct View {
    pub(crate) own: Bootstrap,
    /// The host is new, and has a seed other than itself.
    pub(crate) has_seeds: bool,
    /// The progress of the other hosts that are up.
    pub(crate) live: Vec<Bootstrap>,
    /// The host knows other hosts that are not up.
    pub(crate) has_absent_hosts: bool,
    /// No first sync is in progress, and no live host is known to have a setting that this host lacks.
    pub(crate) is_synced: bool,
}

/// The networks that were plain when a host turned encryption on. They stay plain.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) struct Exemptions {
    /// The time at which encryption was turned on, in milliseconds since the Unix epoch. This field must be first,
    /// because lists are compared by it.
    since_ms: u128,
    plain: BTreeSet<String>,
}

impl View {
    /// Returns true if this host is new, and reaches only other hosts that do not have the tables either. Returns false
    /// if it reaches no host.
    pub(crate) fn is_among_new(&self) -> bool {
        matches!(self.own, Bootstrap::Found | Bootstrap::Searching)
            && !self.live.is_empty()
            && !self.live.contains(&Bootstrap::Done)
    }

    /// Returns true if the host has the tables of its cluster.
    pub(crate) fn has_tables(&self) -> bool {
        let is_founding = |host: &Bootstrap| *host == Bootstrap::Found;
        let is_complete = !self.has_absent_hosts;
        self.is_synced
            && match self.own {
                _ if self.live.contains(&Bootstrap::Done) => true,
                // The host may have missed a change while it was stopped. So it must reach another host, unless no host
                // is absent.
                Bootstrap::Done => is_complete || !self.live.is_empty(),
                Bootstrap::Found if !self.has_seeds => is_complete,
                Bootstrap::Found => is_complete && self.live.iter().all(is_founding),
                Bootstrap::Lost | Bootstrap::Searching => false,
            }
    }
}

impl Exemptions {
    /// Returns the list for a cluster that has these networks at a Unix time.
    pub(crate) fn new<'a>(
        networks: impl Iterator<Item = &'a NetworkDefinition>,
        now: Duration,
    ) -> Self {
        let plain = networks.filter(|network| !network.options.encrypted);
        Self {
            since_ms: now.as_millis(),
            plain: plain.map(short_id).collect(),
        }
    }

    /// Returns true for a plain network that a host has created without knowing of the setting.
    pub(crate) fn is_violated_by(&self, network: &NetworkDefinition) -> bool {
        !network.options.encrypted && !self.plain.contains(&short_id(network))
    }
}

fn short_id(network: &NetworkDefinition) -> String {
    network.id().as_str()[..ID_DIGITS].to_owned()
}

#[cfg(test)]
mod tests {
    use super::Bootstrap::{Done, Found, Lost, Searching};
    use super::*;

    #[test]
    fn tables_come_from_a_member_or_from_a_complete_group_of_founders() {
        let cases: [(Bootstrap, &[Bootstrap], bool, bool); 10] = [
            (Found, &[Found, Found], false, true),
            (Found, &[Found], true, false),
            (Found, &[Searching], false, false),
            (Found, &[Lost], false, false),
            (Searching, &[], false, false),
            (Searching, &[Searching, Done], true, true),
            (Lost, &[], false, false),
            (Lost, &[Done], true, true),
            (Done, &[], false, true),
            (Done, &[], true, false),
        ];
        for (own, live, has_absent_hosts, expected) in cases {
            let mut view = View {
                own,
                has_seeds: true,
                live: live.to_vec(),
                has_absent_hosts,
                is_synced: true,
            };
            assert_eq!(view.has_tables(), expected, "{view:?}");
            view.is_synced = false;
            assert!(!view.has_tables(), "{view:?}");
        }
    }
}
