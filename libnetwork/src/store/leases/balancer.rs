//! Leases the addresses of this host's balancer.
//!
//! The load balancer has one endpoint in each subnet. The key of that endpoint is the key of the balancer's peer
//! record. The balancer gets its addresses in the same way as a container, so no container or service can get the same
//! address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use networkdb::{Key, NetworkId, Raw, WriteError};
use overlay_sync::driver::DataPath;
use overlay_sync::model::record::PeerRecord;
use overlay_sync::pace::Pace;
use overlay_sync::service::source::{SourceLease, SourceLeases, SourceNeeds, record_key};
use tokio::time::timeout;

use super::known::definition;
use super::{Addresses, AssignError, Host, Place};
use crate::fault::report;
use crate::model::tables::peer_table;

/// Interval between two checks while the balancer has or needs an address.
const PERIOD: Duration = Duration::from_secs(2);

/// Number of checks that are skipped while nothing changes. Checks cannot stop altogether, because changes are detected
/// by table digests, and the records of a host whose agent is down can appear without changing a digest.
const SKIPS: u32 = 14;

/// Description of [`Addresses::release_for_balancer`] in the text of a fault.
const RELEASE: &str = "release an address of its balancer";

impl Addresses {
    /// Leases the addresses that the balancer of a data path needs in defined networks. Ends with the data path.
    pub async fn serve_balancer(self, path: DataPath) {
        let mut changes = path.watch_source_needs();
        let mut unneeded = BTreeSet::new();
        let mut served = None;
        let mut skips = 0;
        loop {
            let needs = changes.borrow_and_update().clone();
            let state = Some((needs.clone(), self.host.inputs()));
            if state == served && skips > 0 {
                skips -= 1;
            } else {
                let leases = self.lease_for_balancer(&needs).await;
                let is_exhausted = leases.values().any(|it| *it == SourceLease::Exhausted);
                served = state.filter(|_| leases.len() == needs.len() && !is_exhausted);
                skips = SKIPS;
                if path.set_source_leases(leases).await.is_err() {
                    return;
                }
            }
            let changed = match needs.is_empty() && self.balancer_endpoints().is_empty() {
                true => {
                    report(&self.host.faults, RELEASE, &Ok::<(), WriteError>(()));
                    Ok(changes.changed().await)
                }
                false => {
                    // Do not slow down while an address is missing or unneeded.
                    let is_well = served.is_some() && unneeded.is_empty();
                    let pause = Pace::every(PERIOD).until_beat(&self.host.db, is_well);
                    timeout(pause, changes.changed()).await
                }
            };
            match changed {
                Ok(Ok(())) => unneeded.clear(),
                Ok(Err(_)) => return,
                Err(_) => {
                    if has_settled(&path, &unneeded).await && !changes.has_changed().unwrap_or(true)
                    {
                        unneeded = self.release_for_balancer(&needs, &unneeded).await;
                    }
                }
            }
        }
    }

    /// Gives addresses to the balancer. Subnets are missing in the result while the other hosts do not answer.
    pub async fn lease_for_balancer(&self, needs: &SourceNeeds) -> SourceLeases {
        let mut leases = BTreeMap::new();
        let mut done = Ok(());
        for ((network, subnet), current) in needs {
            let lease = match self.lease_source(network, subnet, *current).await {
                Ok(lease) => lease,
                Err(AssignError::Exhausted | AssignError::Held { .. }) => SourceLease::Exhausted,
                Err(error) => {
                    done = Err(error);
                    continue;
                }
            };
            leases.insert((network.clone(), *subnet), lease);
        }
        report(&self.host.faults, "get an address for its balancer", &done);
        leases
    }

    /// Returns the address of the balancer in a subnet. The balancer keeps its `current` address if possible, because
    /// open connections use that address.
    async fn lease_source(
        &self,
        network: &NetworkId,
        subnet: &IpNet,
        current: Option<IpAddr>,
    ) -> Result<SourceLease, AssignError> {
        let host = &self.host;
        let Some(subnets) = definition(host.db.store(), network).map(|it| it.subnets) else {
            return Ok(SourceLease::Unmanaged);
        };
        // An address without a valid offset needs no lease, because no container or service can get it.
        if current.is_some_and(|ip| subnets.offset_of(ip).is_none()) {
            return Ok(SourceLease::Unmanaged);
        }
        let endpoint = record_key(host.db.id().name(), subnet);
        let mut wanted = current;
        if let Some(offset) = host.disk.offset_of(network, &endpoint) {
            wanted = None;
            let known = host.known(Place { network, subnets });
            // Other programs use addresses without a lease. If one of them has this address, give it up.
            if known.vips.contains_key(&offset) || known.others.contains_key(&offset) {
                self.release(network, &endpoint).await?;
            }
        }
        let assigned = match self.assign(network, subnets, &endpoint, None, wanted).await {
            Err(AssignError::Fixed(_) | AssignError::Taken(_)) => {
                self.assign(network, subnets, &endpoint, None, None).await?
            }
            assigned => assigned?,
        };
        let mut addresses = assigned.iter().map(IpNet::addr);
        let address = addresses.find(|ip| subnet.contains(ip));
        Ok(address.map_or(SourceLease::Unmanaged, SourceLease::Address))
    }

    /// Releases each address of the balancer that two consecutive calls have found unneeded. `before` is the result of
    /// the previous call. Returns the addresses that are unneeded now.
    async fn release_for_balancer(
        &self,
        needs: &SourceNeeds,
        before: &BTreeSet<(NetworkId, Key)>,
    ) -> BTreeSet<(NetworkId, Key)> {
        let mut unneeded = self.balancer_endpoints();
        for (network, subnet) in needs.keys() {
            let key = record_key(self.host.db.id().name(), subnet);
            unneeded.remove(&(network.clone(), key));
        }
        let mut done = Ok(());
        for (network, endpoint) in unneeded.intersection(before) {
            done = done.and(self.release(network, endpoint).await);
        }
        report(&self.host.faults, RELEASE, &done);
        unneeded
    }

    fn balancer_endpoints(&self) -> BTreeSet<(NetworkId, Key)> {
        let endpoints = self.host.disk.all_endpoints().into_iter();
        let own = endpoints.filter(|it| self.host.is_balancer(&it.endpoint));
        own.map(|it| (it.network, it.endpoint)).collect()
    }
}

/// Returns true if the data path has all records of the networks of `endpoints`. Until then, the data path cannot tell
/// which addresses its balancer needs.
async fn has_settled(path: &DataPath, endpoints: &BTreeSet<(NetworkId, Key)>) -> bool {
    for (network, _) in endpoints {
        if !matches!(path.adopted(network).await, Ok(Some(_))) {
            return false;
        }
    }
    true
}

impl Host {
    /// Returns the offset in the record of an endpoint.
    pub(super) fn published_offset(&self, place: Place<'_>, endpoint: &Key) -> Option<u32> {
        let records = self.db.typed_table::<Raw>(place.network, &peer_table());
        let record = PeerRecord::decode(&records.get(endpoint.as_str()).ok()??.value).ok()?;
        place.subnets.offset_of(record.endpoint.addr())
    }
}
