//! Decides which hosts are peers of the WireGuard device.
//!
//! Each host signs its WireGuard key and its endpoint with the key of its node, and adds a proof for each of its gossip keys. A
//! host is a peer while one of its proofs fits a key of this host. So the end of a gossip key also ends the tunnels of all who have
//! only that key.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use networkdb::Keyring;
use networkdb::internal::LamportTime;
use networkdb::internal::identity::Attestation;
use overlay_sync::kernel::wireguard::PublicKey;
use serde::{Deserialize, Serialize};

/// The statement that a host signs, in JSON.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Statement {
    /// `None` without a data path.
    pub(crate) wireguard: Option<Tunnel>,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct Tunnel {
    pub(crate) key: PublicKey,
    pub(crate) endpoint: SocketAddr,
}

/// A host that has neither left nor been revoked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate<'a> {
    pub(crate) attestation: &'a Attestation,
    pub(crate) is_up: bool,
    /// Time of its record.
    pub(crate) time: LamportTime,
}

/// Returns the peers of the host with the tunnel `own`. Of several hosts with one address, one that is up counts, else the last one
/// to announce it.
pub(crate) fn select<'a>(
    candidates: impl Iterator<Item = Candidate<'a>>,
    own: Tunnel,
    keyring: &Keyring,
) -> BTreeMap<PublicKey, SocketAddr> {
    let members = candidates.filter(|it| keyring.keys().any(|key| it.attestation.proves(key)));
    let tunnels = members.filter_map(|it| {
        let statement: Statement = serde_json::from_slice(it.attestation.statement()).ok()?;
        Some(((it.is_up, it.time), statement.wireguard?))
    });
    let is_other = |it: &Tunnel| {
        let (ip, own_ip) = (it.endpoint.ip(), own.endpoint.ip());
        it.key != own.key && ip != own_ip && ip.is_ipv4() == own_ip.is_ipv4()
    };
    let mut tunnels: Vec<_> = tunnels.filter(|(_, it)| is_other(it)).collect();
    tunnels.sort_by_key(|(rank, it)| (*rank, it.key));
    let by_address = tunnels.into_iter().map(|(_, it)| (it.endpoint.ip(), it));
    let by_address: BTreeMap<_, _> = by_address.collect();
    by_address
        .into_values()
        .map(|it| (it.key, it.endpoint))
        .collect()
}

#[cfg(test)]
mod tests {
    use networkdb::internal::NodeKey;

    use super::*;

    const OLD: &str = "AAAAAAAAAAAAAAAAAAAAAA==\n";
    const NEW: &str = "/////////////////////w==\n";

    fn tunnel(host: u8, address: &str) -> Tunnel {
        let (key, endpoint) = ([host; 32], SocketAddr::new(address.parse().unwrap(), 4_788));
        Tunnel { key, endpoint }
    }

    /// Returns the peers of host 1. Hosts are given with address, gossip keys and state, in the order of their records.
    fn peers(own_keys: &str, hosts: &[(u8, &str, &str, bool)]) -> Vec<u8> {
        let attest = |(host, address, keys, _): &(u8, &str, &str, bool)| {
            let wireguard = Some(tunnel(*host, address));
            let statement = serde_json::to_vec(&Statement { wireguard }).unwrap();
            let ring = Keyring::parse(keys).ok();
            let encoded = NodeKey::from_secret([*host; 32]).attest("", ring.as_ref(), &statement);
            Attestation::decode(&encoded, "").unwrap()
        };
        let attestations: Vec<Attestation> = hosts.iter().map(attest).collect();
        let candidates = (0..).zip(hosts).zip(&attestations);
        let candidates = candidates.map(|((time, host), attestation)| Candidate {
            attestation,
            is_up: host.3,
            time: LamportTime(time),
        });
        let found = select(
            candidates,
            tunnel(1, "192.0.2.1"),
            &Keyring::parse(own_keys).unwrap(),
        );
        found.keys().map(|key| key[0]).collect()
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
        let host = |number, is_up| (number, "192.0.2.2", OLD, is_up);
        assert_eq!(peers(OLD, &[host(2, true), host(3, false)]), [2]);
        assert_eq!(peers(OLD, &[host(3, false), host(2, false)]), [2]);
        let unusable = [
            (1, "192.0.2.9", OLD, true),
            (2, "192.0.2.1", OLD, true),
            (3, "2001:db8::3", OLD, true),
        ];
        assert_eq!(peers(OLD, &unusable), [0; 0]);
    }
}
