//! Keeps a host out that a person has removed, until it uses an invitation.
//!
//! The removal is a [revocation](super::keys) that an invitation can lift. The members enforce it: they bar the host
//! from gossip, and refuse its join requests with [`REMOVED`]. The host itself only reports that answer. So a host that
//! is cut off and removes all others does not separate them from each other.
//!
//! The host can also get its own revocation, from a member that does not enforce it yet. It then bars all others, until
//! a member accepts its join request. The next sync shows whether the revocation was lifted.
//!
//! Tests: `hosts/removal.bats`.

use std::time::Duration;

use networkdb::internal::Node;
use networkdb::internal::engine::Barred;

use super::Membership;
use super::keys::Revocations;
use super::owner::Owner;

/// The answer to the join request of a revoked host. Hosts of the last release send the same text.
pub(super) const REMOVED: &str = "it was removed from the cluster for good";

/// Time for which a host that has its own revocation gossips after a member has accepted its join request.
const TRIAL: Duration = Duration::from_secs(30);

/// The last answer to a join request of this host.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum Reception {
    /// No answer, or an outdated one.
    #[default]
    Unknown,
    /// The field is the number of live hosts at that time, this one included.
    Refused(usize),
    /// The field is the uptime of the first round after the answer.
    Accepted(Option<Duration>),
}

impl Reception {
    /// Returns true if this host knows that a person has removed it, and that an invitation would let it return.
    pub(super) fn awaits_invitation(self, db: &Node) -> bool {
        matches!(self, Self::Refused(_)) || Revocations::read(db).may_return(db.id().tag())
    }

    /// Returns the state at the round at `uptime`. `is_revoked` is true if this host has its own revocation. `live`
    /// is the number of live hosts, or `None` if this host misses no other.
    fn at(self, uptime: Duration, is_revoked: bool, live: Option<usize>) -> Self {
        match self {
            // Hosts that were removed together still reach each other, so a refused host need not be alone.
            Self::Refused(before) if live.is_some_and(|it| it <= before) => self,
            Self::Accepted(since) if is_revoked && since.is_none_or(|it| uptime < it + TRIAL) => {
                Self::Accepted(since.or(Some(uptime)))
            }
            Self::Unknown | Self::Refused(_) | Self::Accepted(_) => Self::Unknown,
        }
    }
}

impl Membership {
    /// Returns true if this host knows that a person has removed it, and that an invitation would let it return.
    #[must_use]
    pub fn awaits_invitation(&self) -> bool {
        self.map().own.reception.awaits_invitation(&self.0.node)
    }

    /// Returns true if this host awaits an invitation, and no member gossips with it.
    #[must_use]
    pub fn is_kept_out(&self) -> bool {
        self.awaits_invitation() && self.map().is_alone()
    }

    /// Stores whether a member has refused a join request because this host was removed.
    pub(super) fn note_reception(&self, is_refused: bool) {
        let reception = match is_refused {
            true => Reception::Refused(self.0.node.member_count()),
            false => Reception::Accepted(None),
        };
        self.note(move |it| it.own.reception = reception);
    }
}

impl Owner {
    /// Bars the nodes that must not become members.
    pub(super) fn bar_removed(&mut self, uptime: Duration) {
        let (db, map) = (&self.node, self.map());
        let revoked = Revocations::read(db);
        let is_revoked = revoked.may_return(db.id().tag());
        let live = (map.is_alone() || map.has_down_hosts()).then(|| db.member_count());
        self.own.reception = self.own.reception.at(uptime, is_revoked, live);
        let barred = match is_revoked && !matches!(self.own.reception, Reception::Accepted(_)) {
            true => Barred::All,
            false => Barred::Nodes(revoked.returnable().collect()),
        };
        if std::mem::replace(&mut self.barred, barred.clone()) != barred {
            db.set_barred(barred);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_counts_until_a_further_host_answers_or_none_is_missing() {
        let refused = Reception::Refused(2);
        assert_eq!(refused.at(TRIAL, false, Some(2)), refused);
        assert_eq!(refused.at(TRIAL, false, Some(3)), Reception::Unknown);
        assert_eq!(refused.at(TRIAL, false, None), Reception::Unknown);
    }

    #[test]
    fn acceptance_counts_for_a_while_and_not_for_a_later_revocation() {
        let start = Duration::from_secs(100);
        let accepted = Reception::Accepted(None).at(start, true, Some(1));
        assert_eq!(accepted.at(start + TRIAL / 2, true, None), accepted);
        assert_eq!(accepted.at(start + TRIAL, true, None), Reception::Unknown);
        assert_eq!(accepted.at(start, false, None), Reception::Unknown);
    }
}
