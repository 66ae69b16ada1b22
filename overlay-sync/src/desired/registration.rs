//! Checks an endpoint of this host before its record is written, so that a mistake cannot divert the packets of another
//! container.

use std::net::IpAddr;

use networkdb::{Key, NodeName};

use super::{Claimant, Overlay, Rank, Rejection, RowClaims, row_keys};
use crate::kernel::RowKey;
use crate::model::mac::Mac;
use crate::model::record::PeerRecord;
use crate::model::vni::Vni;
use crate::service::source;

/// Why an endpoint is not registered or not deleted. Nothing has changed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// No endpoint of the network can have the address.
    #[error(transparent)]
    Unusable(#[from] Rejection),
    /// The address is that of a service.
    #[error("address {address} is the virtual IP of service {service}")]
    Service {
        /// The address.
        address: IpAddr,
        /// Name of the service.
        service: String,
    },
    /// The address is that of a host's balancer.
    #[error(
        "address {address} belongs to the load balancer of host {host} (node {node}); select another one"
    )]
    Balancer {
        /// The address.
        address: IpAddr,
        /// The host.
        host: IpAddr,
        /// The host's node.
        node: NodeName,
    },
    /// Another endpoint has the IP address.
    #[error("address {0} belongs to {1}; {TAKEOVER}")]
    Address(IpAddr, Claimant),
    /// Another endpoint has the MAC address.
    #[error("MAC address {0} belongs to {1}; {TAKEOVER}")]
    Mac(Mac, Claimant),
    /// The endpoint is on another host.
    #[error("there is an {0}; {TAKEOVER}")]
    Elsewhere(Claimant),
    /// Only the host of an endpoint deletes its record.
    #[error("this host does not have the endpoint: there is an {0}; delete it there")]
    NotHere(Claimant),
}

/// Hint in error messages that explains how to register an endpoint despite a conflict.
const TAKEOVER: &str = "if the container has moved to this host or replaces the other one, repeat the request with ?move=true";

/// An existing record that competes with a new endpoint.
struct Rival {
    moves: u32,
    /// The reason to refuse the new endpoint; `None` if it may take the address.
    refusal: Option<Refusal>,
}

impl Overlay {
    /// Returns the endpoint under a key.
    pub(super) fn claimant(&self, key: &Key) -> Option<Claimant> {
        let claim = self.claims.get(key)?;
        Some(Claimant {
            key: key.clone(),
            owner: claim.owner.clone(),
            vtep: claim.record.as_ref().ok()?.vtep,
        })
    }

    /// Checks the record of a local endpoint, and returns the record to write. `node` is the node of this host.
    ///
    /// An address of another endpoint is refused unless `is_move` is true. After a move, the returned record wins over
    /// that of the other endpoint on all hosts.
    pub(crate) fn check_endpoint(
        &self,
        node: &NodeName,
        key: &Key,
        record: PeerRecord,
        is_move: bool,
    ) -> Result<PeerRecord, Refusal> {
        let vni = self.segment_of(&record)?;
        let rivals = self.rivals(node, key, &record, vni);
        let is_same = |other: &&PeerRecord| {
            (other.endpoint, other.mac, other.vtep) == (record.endpoint, record.mac, record.vtep)
        };
        let before = self.record(key).filter(is_same);
        // An endpoint that already holds its addresses keeps them when it is registered again.
        let is_renewal = before.is_some() && self.has_addresses(&record, vni);
        let moves = rivals.iter().map(|rival| rival.moves.saturating_add(1));
        let moves = moves.chain(before.map(|before| before.moves)).max();
        let mut refusals = rivals.into_iter().filter_map(|rival| rival.refusal);
        let refusal = refusals.find(|refusal| {
            let is_balancer = matches!(refusal, Refusal::Balancer { .. });
            !is_renewal && (is_balancer || !is_move)
        });
        match refusal {
            Some(refusal) => Err(refusal),
            None => Ok(PeerRecord {
                moves: moves.unwrap_or_default(),
                ..record
            }),
        }
    }

    /// Returns true if packets for both the IP address and the MAC address of a record go to its endpoint.
    fn has_addresses(&self, record: &PeerRecord, vni: Vni) -> bool {
        let mut row_keys = row_keys(vni, record).into_iter();
        row_keys.all(|row_key| {
            let winner = self.winner(row_key).and_then(|(key, _)| self.record(key));
            winner.is_some_and(|winner| (winner.mac, winner.vtep) == (record.mac, record.vtep))
        })
    }

    /// Returns the record under a key, even if its owner has failed.
    pub(crate) fn record(&self, key: &Key) -> Option<&PeerRecord> {
        self.claims.get(key)?.record.as_ref().ok()
    }

    /// Lists the records that an endpoint with this record would compete with.
    ///
    /// Records of failed hosts cause no refusal. They are listed so that the new record outranks them when their hosts
    /// return.
    fn rivals(&self, node: &NodeName, key: &Key, record: &PeerRecord, vni: Vni) -> Vec<Rival> {
        let ip = record.endpoint.addr();
        let others = |row_key| {
            let keys = self.keys_of(row_key).into_iter();
            let others = keys.filter(|other| *other != key);
            others.filter_map(|other| Some((self.claimant(other)?, self.record(other)?)))
        };
        let rival = |other: &PeerRecord, claimant: &Claimant, refusal: Option<Refusal>| Rival {
            moves: other.moves,
            refusal: refusal.filter(|_| self.claim(&claimant.key).is_some()),
        };
        let [by_mac, by_ip] = row_keys(vni, record).map(others);
        let by_ip = by_ip.map(|(claimant, other)| {
            let is_balancer = source::is_balancer(claimant.owner.name(), claimant.key.as_str());
            let refusal = match is_balancer {
                true => Refusal::Balancer {
                    address: ip,
                    host: claimant.vtep,
                    node: claimant.owner.name().clone(),
                },
                false => Refusal::Address(ip, claimant.clone()),
            };
            rival(other, &claimant, Some(refusal))
        });
        // An endpoint with an IPv4 and an IPv6 address has two records with the same MAC address, so its second record
        // is no rival. If this host's address changed between the two registrations, the records name different hosts.
        // The second record then counts as a rival, but causes no refusal.
        let is_second = |other: &PeerRecord| other.endpoint.addr().is_ipv4() != ip.is_ipv4();
        let by_mac = by_mac.filter(|(_, other)| other.vtep != record.vtep || !is_second(other));
        let by_mac = by_mac.map(|(claimant, other)| {
            let is_same_endpoint = claimant.owner.name() == node && is_second(other);
            let refusal = Refusal::Mac(record.mac, claimant.clone());
            rival(other, &claimant, (!is_same_endpoint).then_some(refusal))
        });
        let before = self.claimant(key).zip(self.record(key));
        let elsewhere = before
            .filter(|(before, _)| before.vtep != record.vtep && before.owner.name() != node)
            .map(|(claimant, before)| {
                rival(
                    before,
                    &claimant,
                    Some(Refusal::Elsewhere(claimant.clone())),
                )
            });
        by_ip.chain(by_mac).chain(elsewhere).collect()
    }

    /// Returns the keys of the records that claim a row.
    fn keys_of(&self, row_key: RowKey) -> Vec<&Key> {
        match self.row_claims.get(&row_key) {
            None => Vec::new(),
            Some(RowClaims::One(key)) => vec![key],
            Some(RowClaims::Many(competing)) => competing.by_rank.keys().map(Rank::key).collect(),
        }
    }
}
