//! Decides which of two hosts that refuse each other's gossip key needs a new token.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use networkdb::internal::node::RefusedNode;

use super::Keys;
use crate::hosts::life::Lives;
use crate::hosts::membership::Revocations;

/// Time after which a refused connection no longer counts as evidence of a key mismatch.
const REFUSED_TIME: Duration = Duration::from_secs(15);

/// Tells which of two hosts has an outdated key, and so needs a join token from the other host.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Mismatch {
    /// The other host has missed a rotation.
    Theirs,
    /// This host has missed a rotation.
    Ours,
}

/// The facts that this host knows about the key of another host, when the two hosts refuse each other.
#[derive(Clone, Copy, Debug)]
struct Evidence {
    own_key: u32,
    /// The key of this host has replaced another one in a rotation.
    has_rotated: bool,
    /// The id of the key that the other host uses, and true if this host has used that key earlier.
    key: Option<(u32, bool)>,
    /// True if the other host had this host's current key at their last contact. `None` unless the other host has
    /// proved that it belongs to the cluster.
    had_own_key: Option<bool>,
}

impl Evidence {
    fn judge(self) -> Option<Mismatch> {
        Some(match (self.key, self.had_own_key) {
            (Some((_, true)), _) => Mismatch::Theirs,
            (_, None) => return None,
            (_, Some(true)) => Mismatch::Ours,
            // Our key does not come from a rotation, and the other host never had the key. So no host has missed a
            // rotation: the operator has replaced our key file.
            (_, Some(false)) if !self.has_rotated => return None,
            // Both hosts have rotated their keys separately. Exactly one host must adopt the key of the other, so the
            // host whose key has the lower id counts as outdated.
            (Some((key, false)), Some(false)) if key > self.own_key => Mismatch::Ours,
            (_, Some(false)) => Mismatch::Theirs,
        })
    }
}

impl Keys {
    /// Returns the addresses of the cluster's hosts that share no gossip key with this host, and who needs a new token.
    #[must_use]
    pub fn mismatches(&self, refused: &[RefusedNode], lives: &Lives) -> BTreeMap<IpAddr, Mismatch> {
        let refused = refused
            .iter()
            .filter(|it| it.is_key && it.silent_for < REFUSED_TIME);
        let ring = self.active.lock().clone();
        let live = LazyCell::new(|| self.db.cluster_peers());
        let judged = refused.filter_map(|node| {
            let ring = ring.as_ref()?;
            let mut down = lives.down();
            let host = down.find(|(_, addr)| addr.is_some_and(|it| it.ip() == node.addr));
            // The mismatch is settled if the other host has got a new token by now, or was permanently removed.
            let is_settled = || {
                live.iter().any(|it| it.addr.ip() == node.addr)
                    || Revocations::read(&self.db).had_address(node.addr)
            };
            if host.is_none() && is_settled() {
                return None;
            }
            let key = node.key.map(|it| u32::from_be_bytes(it.0));
            // Compare the tags, because a rebuilt host can have the same address and the key of another cluster.
            let host = host.filter(|(id, _)| node.node == Some(id.tag()));
            let evidence = Evidence {
                own_key: ring.ranks()[0].id,
                has_rotated: !ring.former.is_empty(),
                key: key.map(|key| (key, ring.former.contains(&key))),
                had_own_key: host.and_then(|(id, _)| self.membership.had_own_key(id)),
            };
            Some((node.addr, evidence.judge()?))
        });
        judged.collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::super::{Ring, TokenFit};
    use super::*;

    /// Returns the states after each remedy that a host proposes for another one.
    fn remedies(hosts: &[Ring]) -> Vec<Vec<Ring>> {
        let id = |host: usize| hosts[host].ranks()[0].id;
        let mut all = Vec::new();
        let pairs = (0..hosts.len()).flat_map(|own| (0..hosts.len()).map(move |it| (own, it)));
        for (own, other) in pairs.filter(|(own, other)| id(*own) != id(*other)) {
            let evidence = Evidence {
                own_key: id(own),
                has_rotated: !hosts[own].former.is_empty(),
                key: Some((id(other), hosts[own].former.contains(&id(other)))),
                had_own_key: Some(false),
            };
            let (mut needs, mut has) = match evidence.judge() {
                Some(Mismatch::Ours) => (own, other),
                Some(Mismatch::Theirs) => (other, own),
                None => continue,
            };
            if hosts[needs].fit(&hosts[has]) == TokenFit::Ended {
                (needs, has) = (has, needs);
            }
            assert_eq!(hosts[needs].fit(&hosts[has]), TokenFit::Newer);
            let mut next = hosts.to_vec();
            next[needs] = hosts[needs].replaced_by(hosts[has].clone());
            all.push(next);
        }
        all
    }

    /// Follows the remedies in each order. `seen` has true for the states on the way to this one.
    fn follow(hosts: &[Ring], seen: &mut BTreeMap<Vec<Vec<u32>>, bool>) {
        let state = hosts.iter().map(|it| {
            let mut ids = it.former.clone();
            ids.sort_unstable();
            ids.push(it.ranks()[0].id);
            ids
        });
        let state: Vec<_> = state.collect();
        if let Some(is_on_the_way) = seen.get(&state) {
            return assert!(!is_on_the_way, "the remedies go round in a circle");
        }
        seen.insert(state.clone(), true);
        let next = remedies(hosts);
        assert!(!next.is_empty() || hosts.iter().all(|it| it.ranks() == hosts[0].ranks()));
        next.iter().for_each(|it| follow(it, seen));
        seen.insert(state, false);
    }

    proptest! {
        #[test]
        fn remedies_lead_to_one_key_in_any_order(mut secret: u32, parents in vec(0..6_usize, 5), held in vec(0..6_usize, 4)) {
            let mut ring = |former: &[u32]| {
                secret = secret.wrapping_add(1);
                Ring::of_token(&[format!("{secret:021}A==")], former).unwrap()
            };
            let mut rings = vec![ring(&[])];
            for parent in parents {
                let parent = &rings[parent.min(rings.len() - 1)];
                let former = [&[parent.ranks()[0].id], &parent.former[..]].concat();
                rings.push(ring(&former));
            }
            let hosts: Vec<Ring> = held.into_iter().map(|it| rings[it].clone()).collect();
            follow(&hosts, &mut BTreeMap::new());
        }
    }

    #[test]
    fn unrelated_keys_are_a_missed_rotation_only_if_this_host_has_rotated() {
        let judge = |own_key, has_rotated, key: Option<u32>| {
            let evidence = Evidence {
                own_key,
                has_rotated,
                key: key.map(|it| (it, false)),
                had_own_key: Some(false),
            };
            evidence.judge()
        };
        assert_eq!(judge(4, true, Some(5)), Some(Mismatch::Ours));
        assert_eq!(judge(6, true, Some(5)), Some(Mismatch::Theirs));
        assert_eq!(judge(6, true, None), Some(Mismatch::Theirs));
        for key in [Some(3), Some(5), None] {
            assert_eq!(judge(4, false, key), None);
        }
    }
}
