//! Decides which of two hosts that refuse each other's gossip key needs a new token.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use networkdb::internal::node::RefusedNode;

use super::Keys;
use crate::cluster::keys::Revocations;
use crate::life::Lives;

/// Time since the last refusal after which it no longer counts.
const REFUSED_TIME: Duration = Duration::from_secs(15);

/// The host that needs a token of the other one.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Mismatch {
    /// The other host has missed a rotation.
    Theirs,
    /// This one has.
    Ours,
}

/// What this host knows about the key of one that refuses it.
#[derive(Clone, Copy, Debug)]
struct Evidence {
    own_key: u32,
    /// The key of this host has replaced another one in a rotation.
    has_rotated: bool,
    /// The key that the other host uses, and whether this host has had it before.
    key: Option<(u32, bool)>,
    /// The other host had the key of this one at their last contact. `None` if it is no host of the cluster.
    had_own_key: Option<bool>,
}

impl Evidence {
    fn judge(self) -> Option<Mismatch> {
        Some(match (self.key, self.had_own_key) {
            (Some((_, true)), _) | (None, Some(false)) => Mismatch::Theirs,
            (_, None) => return None,
            (_, Some(true)) => Mismatch::Ours,
            // The other host never had the key of this one, and no rotation has made it. So the operator has replaced its file.
            (Some((_, false)), Some(false)) if !self.has_rotated => return None,
            // Both have rotated. They must not take each other's keys, so the higher id stays.
            (Some((key, false)), Some(false)) if key > self.own_key => Mismatch::Ours,
            (Some((_, false)), Some(false)) => Mismatch::Theirs,
        })
    }
}

impl Keys {
    /// Returns the addresses of the hosts of this cluster that have no gossip key in common with this one.
    #[must_use]
    pub fn mismatches(&self, refused: &[RefusedNode], lives: &Lives) -> BTreeMap<IpAddr, Mismatch> {
        let refused = refused
            .iter()
            .filter(|it| it.is_key && it.silent_for < REFUSED_TIME);
        let (ring, live) = (self.active.lock().clone(), self.db.cluster_peers());
        let judged = refused.filter_map(|node| {
            let ring = ring.as_ref()?;
            let mut down = lives.down();
            let host = down.find(|(_, addr)| addr.is_some_and(|it| it.ip() == node.addr));
            // It has got a new token by now, or it was removed for good.
            let is_settled = || {
                live.iter().any(|it| it.addr.ip() == node.addr)
                    || Revocations::read(&self.db).had_address(node.addr)
            };
            if host.is_none() && is_settled() {
                return None;
            }
            let key = node.key.map(|it| u32::from_be_bytes(it.0));
            let evidence = Evidence {
                own_key: ring.ranks()[0].id,
                has_rotated: !ring.former.is_empty(),
                key: key.map(|key| (key, ring.former.contains(&key))),
                had_own_key: host.and_then(|(id, _)| self.definitions.had_own_key(id)),
            };
            Some((node.addr, evidence.judge()?))
        });
        judged.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unrelated_keys_are_a_missed_rotation_only_if_this_host_has_rotated() {
        let judge = |own_key, has_rotated| {
            let evidence = Evidence {
                own_key,
                has_rotated,
                key: Some((5, false)),
                had_own_key: Some(false),
            };
            evidence.judge()
        };
        assert_eq!(judge(4, true), Some(Mismatch::Ours));
        assert_eq!(judge(6, true), Some(Mismatch::Theirs));
        assert_eq!([judge(4, false), judge(6, false)], [None, None]);
    }
}
