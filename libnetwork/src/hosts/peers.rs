//! Decides which hosts are peers of the WireGuard device.
//!
//! Each host signs its WireGuard key and its endpoint with the key of its node, and adds a proof for each of its gossip
//! keys. This is the host's *attestation*. Another host is our peer while one of its proofs fits one of our gossip
//! keys. Removing a gossip key therefore also closes the tunnels to all hosts that have only that key.
//!
//! The signature proves who has made a statement. It does not prove that the address or the WireGuard key in the
//! statement belongs to that host. A claim therefore never displaces a live host, and each conflict between live hosts
//! is reported.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use networkdb::Keyring;
use networkdb::internal::identity::Attestation;
use networkdb::internal::{LamportTime, NodeTag};
use overlay_sync::kernel::wireguard::PublicKey;
use serde::{Deserialize, Serialize};

use crate::hosts::sites::Site;

/// The statement that a host signs, in JSON.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub(crate) struct Statement {
    /// The host's WireGuard key and endpoint. `None` if the host has no data path.
    pub(crate) wireguard: Option<Tunnel>,
    /// The host's site. `None` if the host cannot reach hosts with inner addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) site: Option<Site>,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Tunnel {
    pub(crate) key: PublicKey,
    pub(crate) endpoint: SocketAddr,
}

/// A valid attestation, compared with the gossip keys of this host.
#[derive(Clone, Debug)]
pub(crate) struct Attested {
    pub(crate) tag: NodeTag,
    /// The tunnel in its statement. `None` if the statement is invalid, or if no proof fits a key.
    wireguard: Option<Tunnel>,
    /// The site in its statement. `None` if the statement is invalid, or if no proof fits a key.
    site: Option<Arc<Site>>,
    pub(crate) has_primary_key: bool,
    /// True if the attested host has our primary gossip key, and has more gossip keys than we do.
    pub(crate) has_more_keys: bool,
}

impl Attested {
    pub(crate) fn new(attestation: &Attestation, keyring: &Keyring) -> Self {
        let has_primary_key = attestation.proves(keyring.primary());
        let is_member = has_primary_key || keyring.keys().any(|key| attestation.proves(key));
        let statement = serde_json::from_slice(attestation.statement()).ok();
        let Statement { wireguard, site } = statement.filter(|_| is_member).unwrap_or_default();
        Self {
            tag: attestation.tag(),
            wireguard,
            site: site.map(Arc::new),
            has_primary_key,
            has_more_keys: has_primary_key && attestation.key_count() > keyring.keys().count(),
        }
    }
}

/// A host that has neither left nor been revoked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate<'a> {
    pub(crate) attested: &'a Attested,
    pub(crate) is_up: bool,
    /// The address at which it gossips, if that is known.
    pub(crate) address: Option<IpAddr>,
    /// True if the host's attestation has just arrived with a join request, or with the answer to a join request.
    pub(crate) is_introduced: bool,
    /// Time of its record.
    pub(crate) time: LamportTime,
}

/// The peers of a host.
#[derive(Clone, Debug, Default)]
pub(crate) struct Selection {
    pub(crate) peers: BTreeMap<NodeTag, Tunnel>,
    pub(crate) conflicts: Vec<Conflict>,
    /// The sites of all hosts that share a gossip key with this host, including hosts that are not peers.
    pub(crate) sites: BTreeMap<NodeTag, Arc<Site>>,
}

/// A live host claims the address or the WireGuard key of another host, and is therefore not a peer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Conflict {
    pub(crate) claimant: NodeTag,
    pub(crate) holder: NodeTag,
    /// The address of the holder.
    pub(crate) address: IpAddr,
}

/// Returns the peers of the host `me`.
///
/// If several hosts claim the same WireGuard key, the host that had the key in `before` keeps it.
///
/// If several hosts claim the same address, the first of these rules that tells them apart decides:
///
/// 1. If no claimant is up, a host that was just introduced by a join request wins, because a new host cannot come up
///    without a tunnel.
/// 2. The host that gossips at the address wins.
/// 3. A host that is up wins over a host that is down.
/// 4. Among hosts that are up, the host that had the address in `before` wins, and then the one with the earlier
///    record.
/// 5. Among hosts that are down, the one with the later record wins.
pub(crate) fn select<'a>(
    candidates: impl Iterator<Item = Candidate<'a>>,
    (me, own): (NodeTag, Tunnel),
    before: &Selection,
) -> Selection {
    let statements =
        candidates.filter_map(|it| Some((it, it.attested.tag, it.attested.wireguard?)));
    let statements: Vec<_> = statements.collect();
    let sites = statements
        .iter()
        .filter_map(|(it, tag, _)| Some((*tag, it.attested.site.clone()?)));
    let mut selection = Selection {
        sites: sites.collect(),
        ..Selection::default()
    };
    let is_usable =
        |tag, tunnel: &Tunnel| tag != me && tunnel.endpoint.is_ipv4() == own.endpoint.is_ipv4();
    let claims = statements.iter().map(|(_, tag, tunnel)| (*tag, *tunnel));
    let claims = claims.filter(|(tag, it)| is_usable(*tag, it)).collect();
    if !has_rivals(&claims, own, &before.peers) {
        return Selection {
            peers: claims,
            ..selection
        };
    }
    let key_holders = before.peers.iter().map(|(tag, it)| (it.key, *tag));
    let key_holders: BTreeMap<PublicKey, NodeTag> = key_holders.collect();
    let live = statements.iter().filter(|(it, ..)| it.is_up);
    let live: BTreeSet<IpAddr> = live.map(|(.., tunnel)| tunnel.endpoint.ip()).collect();
    let claims = statements.into_iter().filter_map(|(it, tag, tunnel)| {
        let ip = tunnel.endpoint.ip();
        let is_holder = it.is_up
            && before
                .peers
                .get(&tag)
                .is_some_and(|held| (held.key, held.endpoint.ip()) == (tunnel.key, ip));
        let age = if it.is_up { !it.time.0 } else { it.time.0 };
        let is_successor = it.is_introduced && !live.contains(&ip);
        let rank = (
            is_successor,
            it.address == Some(ip),
            it.is_up,
            is_holder,
            age,
            tag,
        );
        // Two hosts never have the same key by accident, so the key's first holder is its real owner.
        let has_key = key_holders.get(&tunnel.key).is_none_or(|it| *it == tag);
        let rank = (has_key, rank);
        is_usable(tag, &tunnel).then_some((Reverse(rank), it.is_up, tag, tunnel))
    });
    let mut claims: Vec<_> = claims.collect();
    claims.sort_by_key(|(rank, ..)| *rank);
    let mut addresses = BTreeMap::from([(own.endpoint.ip(), (me, own))]);
    let mut keys = BTreeMap::from([(own.key, (me, own))]);
    for (_, is_up, tag, tunnel) in claims {
        let ip = tunnel.endpoint.ip();
        match addresses.get(&ip).or(keys.get(&tunnel.key)) {
            // A claimant that is down has been replaced, which is not a conflict.
            Some((holder, held)) => selection.conflicts.extend(is_up.then_some(Conflict {
                claimant: tag,
                holder: *holder,
                address: held.endpoint.ip(),
            })),
            None => {
                addresses.insert(ip, (tag, tunnel));
                keys.insert(tunnel.key, (tag, tunnel));
                selection.peers.insert(tag, tunnel);
            }
        }
    }
    selection
}

/// Returns true if two hosts claim the same address or key. The peers in `before` are known to have no conflict.
fn has_rivals(
    claims: &BTreeMap<NodeTag, Tunnel>,
    own: Tunnel,
    before: &BTreeMap<NodeTag, Tunnel>,
) -> bool {
    let collide = |one: &Tunnel, other: &Tunnel| {
        one.endpoint.ip() == other.endpoint.ip() || one.key == other.key
    };
    claims.iter().any(|(tag, claim)| {
        let mut others = claims.iter().filter(|it| it.0 != tag);
        collide(claim, &own)
            || before.get(tag) != Some(claim) && others.any(|it| collide(claim, it.1))
    })
}

#[cfg(test)]
mod tests {
    use networkdb::internal::NodeKey;

    use super::*;

    const OLD: &str = "AAAAAAAAAAAAAAAAAAAAAA==\n";
    const NEW: &str = "/////////////////////w==\n";

    fn tunnel(host: u8, address: &str) -> Tunnel {
        let key = [host; 32];
        let endpoint = SocketAddr::new(address.parse().unwrap(), 4_788);
        Tunnel { key, endpoint }
    }

    /// A host with the tunnel that it claims, its gossip keys and its state. It gossips at 192.0.2.`number`.
    type Claim<'a> = (u8, Tunnel, &'a str, bool);

    fn tag(host: u8) -> NodeTag {
        attest(&(host, tunnel(host, "192.0.2.0"), "", true)).tag()
    }

    fn attest((host, tunnel, keys, _): &Claim<'_>) -> Attestation {
        let wireguard = Some(*tunnel);
        let statement = serde_json::to_vec(&Statement {
            wireguard,
            site: None,
        })
        .unwrap();
        let ring = Keyring::parse(keys).ok();
        let encoded = NodeKey::from_secret([*host; 32]).attest("", ring.as_ref(), &statement);
        Attestation::decode(&encoded, "").unwrap()
    }

    /// Returns the selection of host 1. The claims are in the order of their records.
    fn selected(own_keys: &str, claims: &[Claim<'_>], before: &Selection) -> Selection {
        let own = tunnel(1, "192.0.2.1");
        let keyring = Keyring::parse(own_keys).unwrap();
        let attestations =
            Vec::from_iter(claims.iter().map(|it| Attested::new(&attest(it), &keyring)));
        let candidates = (0..).zip(claims).zip(&attestations);
        let candidates = candidates.map(|((time, claim), attested)| Candidate {
            attested,
            is_up: claim.3,
            is_introduced: false,
            address: Some([192, 0, 2, claim.0].into()),
            time: LamportTime(time),
        });
        select(candidates, (tag(1), own), before)
    }

    fn hosts(selection: &Selection) -> Vec<u8> {
        let all = 1..10;
        all.filter(|host| selection.peers.contains_key(&tag(*host)))
            .collect()
    }

    /// Returns the peers of host 1 among hosts that are given with address, gossip keys and state.
    fn peers(own_keys: &str, all: &[(u8, &str, &str, bool)]) -> Vec<u8> {
        let claims = all
            .iter()
            .map(|(host, ip, keys, is_up)| (*host, tunnel(*host, ip), *keys, *is_up));
        hosts(&selected(
            own_keys,
            &claims.collect::<Vec<_>>(),
            &Selection::default(),
        ))
    }

    #[test]
    fn member_cannot_take_the_address_or_the_key_of_another() {
        // The data path of the victim has its gossip address, or another one.
        for address in ["192.0.2.2", "198.51.100.2"] {
            let victim = (2, tunnel(2, address), OLD, true);
            let before = selected(OLD, &[victim], &Selection::default());
            for claimed in [tunnel(3, address), tunnel(2, "198.51.100.3")] {
                let thief = (3, claimed, OLD, true);
                for claims in [[victim, thief], [thief, victim]] {
                    let after = selected(OLD, &claims, &before);
                    let conflict = Conflict {
                        claimant: tag(3),
                        holder: tag(2),
                        address: address.parse().unwrap(),
                    };
                    assert_eq!((hosts(&after), after.conflicts), (vec![2], vec![conflict]));
                }
            }
        }
    }

    #[test]
    fn live_holder_keeps_its_key_against_a_host_at_its_own_address() {
        let victim = (2, tunnel(2, "198.51.100.2"), OLD, true);
        let before = selected(OLD, &[victim], &Selection::default());
        let thief = (3, tunnel(2, "192.0.2.3"), OLD, true);
        assert_eq!(hosts(&selected(OLD, &[thief, victim], &before)), [2]);
    }

    #[test]
    fn host_whose_agent_is_stopped_keeps_its_address() {
        let claims = [(2, "192.0.2.2", OLD, false), (3, "192.0.2.2", OLD, true)];
        assert_eq!(peers(OLD, &claims), [2]);
    }

    #[test]
    fn peer_needs_a_gossip_key_of_this_host() {
        let both = format!("{OLD}{NEW}");
        let hosts = [
            (2, "192.0.2.2", OLD, true),
            (3, "192.0.2.3", &both, false),
            (4, "192.0.2.4", NEW, true),
            (5, "192.0.2.5", "", true),
        ];
        assert_eq!(peers(OLD, &hosts), [2, 3]);
        assert_eq!(peers(&both, &hosts), [2, 3, 4]);
        assert_eq!(peers(NEW, &hosts), [3, 4]);
    }

    #[test]
    fn each_address_has_one_peer() {
        let host = |number, is_up| (number, "198.51.100.2", OLD, is_up);
        assert_eq!(peers(OLD, &[host(2, true), host(3, false)]), [2]);
        assert_eq!(peers(OLD, &[host(2, false), host(3, true)]), [3]);
        assert_eq!(peers(OLD, &[host(3, false), host(2, false)]), [2]);
        let unusable = [
            (1, "192.0.2.9", OLD, true),
            (2, "192.0.2.1", OLD, true),
            (3, "2001:db8::3", OLD, true),
        ];
        assert_eq!(peers(OLD, &unusable), [0; 0]);
    }
}
