//! Decides whether a host has the tables of its cluster. Does no I/O.
//!
//! A host has the tables if it has founded the cluster. It also has them if, since its start, it has synced with a host
//! that has them.

use serde::{Deserialize, Serialize};

/// Progress of a host in joining its cluster. It is part of the host's record.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Bootstrap {
    /// The host has had the tables of the cluster.
    Done,
    /// The host had the tables, and has lost its state.
    Lost,
    /// The host is new, and reaches all of its seeds.
    Found,
    /// The host is new, and does not reach all of its seeds.
    #[default]
    #[serde(other)]
    Searching,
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
    /// No first sync is in progress.
    pub(crate) is_synced: bool,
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
