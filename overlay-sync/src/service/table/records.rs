//! The endpoint records of one network, indexed by service, address and owner.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use networkdb::{Key, NodeId};

use super::{Rank, ServiceClaim, ServiceRejection, remove_key};
use crate::model::network::NetworkConfig;
use crate::model::record::{EndpointRecord, PortConfig, first_key};

/// The records of a network. Rejected records are left out of the `by_` indexes.
#[derive(Debug, Default)]
pub(super) struct Records {
    pub(super) claims: BTreeMap<Key, ServiceClaim>,
    pub(super) rejected: BTreeMap<Key, ServiceRejection>,
    pub(super) by_service: BTreeMap<String, BTreeSet<Key>>,
    pub(super) by_ip: BTreeMap<IpAddr, BTreeSet<Key>>,
    /// The keys of the records that belong to a service, by the node that wrote the record.
    pub(super) by_owner: BTreeMap<NodeId, BTreeSet<Key>>,
}

impl Records {
    /// Adds a record under a key that is not in use. Returns the address of its endpoint, or `None` if it is rejected.
    pub(super) fn insert(
        &mut self,
        key: Key,
        claim: ServiceClaim,
        config: &NetworkConfig,
    ) -> Option<IpAddr> {
        let ip = match claim.validate(config) {
            Ok(record) => {
                let ip = record.endpoint_ip;
                self.by_ip.entry(ip).or_default().insert(key.clone());
                if !record.service_id.is_empty() {
                    let keys = self
                        .by_service
                        .entry(record.service_id.clone())
                        .or_default();
                    keys.insert(key.clone());
                    let keys = self.by_owner.entry(claim.owner.clone()).or_default();
                    keys.insert(key.clone());
                }
                Some(ip)
            }
            Err(rejection) => {
                self.rejected.insert(key.clone(), rejection);
                None
            }
        };
        self.claims.insert(key, claim);
        ip
    }

    /// Removes a record, and returns it if it could be decoded.
    pub(super) fn remove(&mut self, key: &Key) -> Option<EndpointRecord> {
        self.rejected.remove(key);
        let claim = self.claims.remove(key)?;
        let record = claim.record.ok()?;
        remove_key(&mut self.by_ip, &record.endpoint_ip, key);
        remove_key(&mut self.by_service, &record.service_id, key);
        remove_key(&mut self.by_owner, &claim.owner, key);
        Some(record)
    }

    pub(super) fn get(&self, key: &Key) -> Option<&EndpointRecord> {
        self.claims.get(key)?.record.as_ref().ok()
    }

    /// Returns the rank (version and key) of the newest record among `keys`.
    pub(super) fn newest(&self, keys: &BTreeSet<Key>) -> Option<Rank> {
        let rank = |key: &Key| Some((self.claims.get(key)?.version.clone(), key.clone()));
        keys.iter().filter_map(rank).max()
    }

    /// Returns true if the service `id` has lost `ip`: the newest record with that address belongs to an endpoint that
    /// is not in the service.
    pub(super) fn is_lost(&self, ip: IpAddr, id: &str) -> bool {
        let Some(keys) = self.by_ip.get(&ip).filter(|keys| keys.len() > 1) else {
            return false;
        };
        let endpoint = |key: &Key| {
            Some((
                &self.claims.get(key)?.owner,
                first_key(key.as_str()).to_owned(),
            ))
        };
        let newest = self.newest(keys).and_then(|(_, key)| endpoint(&key));
        let mut own = keys.iter().filter(|key| endpoint(key) == newest);
        !own.any(|key| self.get(key).is_some_and(|it| it.service_id == id))
    }

    /// Returns the port of a backend behind a published port. The backend's own record, under `key`, takes precedence
    /// over `port`, which comes from the newest record. As in Docker, a target port of 0 means the published port.
    pub(super) fn target_port(&self, key: Option<&Key>, port: &PortConfig) -> u16 {
        let own = key.and_then(|key| self.get(key)).and_then(|record| {
            let mut ports = record.ingress_ports.iter();
            ports.find(|own| {
                (own.protocol, own.published_port) == (port.protocol, port.published_port)
            })
        });
        match own.unwrap_or(port).target_port {
            0 => port.published_port,
            target => target,
        }
    }
}

impl ServiceClaim {
    /// Returns the record if a network with this configuration can use it.
    fn validate(&self, config: &NetworkConfig) -> Result<&EndpointRecord, ServiceRejection> {
        let record = self.record.as_ref().map_err(Clone::clone)?;
        let ip = record.endpoint_ip;
        if config.subnet_of(ip).is_none() {
            return Err(ServiceRejection::NoSegment(ip));
        }
        match config.reserved(ip) {
            Some(reason) => Err(ServiceRejection::Reserved(ip, reason)),
            None => Ok(record),
        }
    }
}
