//! Compares networks and endpoints with the kernel, and repairs them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use networkdb::{Key, NetworkId, Raw};
use overlay_sync::model::record::PeerRecord;
use tokio::sync::MutexGuard;
use tracing::info;

use super::mtu::Interface;
use crate::controller::{
    AttachError, ControllerState, DetachError, Endpoint, GATEWAY, Stored, is_own_id,
};
use crate::drivers::{Driver, Network, is_port_name, port_name};
use crate::model::endpoint::Phase;
use crate::model::tables::peer_table;

/// Next action on an endpoint.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Step {
    Wait,
    /// Write the endpoint's records and open its name server, if they are missing.
    Announce,
    /// Create the endpoint's interface again.
    Connect,
    Remove,
}

/// The repair of one network and of its endpoints.
pub(in crate::controller) struct NetworkRepair<'a> {
    pub(in crate::controller) state: &'a ControllerState,
    pub(in crate::controller) network: &'a Network,
    pub(in crate::controller) driver: &'a dyn Driver,
}

impl ControllerState {
    /// Repairs a network. Also repairs each endpoint in it that was not checked yet, or has lost its bridge port or its
    /// record. An endpoint whose repair fails becomes a *suspect*, which gets a repair step of its own.
    pub(super) async fn inspect(&self, id: &NetworkId) -> Result<(), AttachError> {
        if self.clear_incomplete_network(id).await? {
            return Ok(());
        }
        let keys = self.endpoints.keys_in(id);
        let (network, driver) = match self.drivers.network_with_id(id).await {
            Ok(found) => found,
            Err(_) if keys.is_empty() => return Ok(()),
            Err(error) => return self.clear_undefined(id, keys).await.and(Err(error)),
        };
        if !keys.is_empty() {
            self.names.follow_network(&network, &driver).await;
        }
        let repair = NetworkRepair {
            state: self,
            network: &network,
            driver: &*driver,
        };
        // The containers are checked even if this fails.
        let repaired = repair.repair_network().await;
        if keys.is_empty() && self.networks.stored(id).is_some() {
            return repaired;
        }
        let checked = async {
            // Unknown ports are removed first, so that a reconnected container gets the same interface name.
            let ports = repair.remove_unknown_ports().await?;
            let records = self.db.typed_table::<Raw>(id, &peer_table());
            // A local network has no peer table, so only `Ok(None)` means a missing record.
            let is_intact = |id: &Key| {
                ports.contains(&port_name(id)) && !matches!(records.get(id.as_str()), Ok(None))
            };
            for key in keys {
                if !self.endpoints.begin_check(&key, is_intact) {
                    continue;
                }
                let checked = repair.repair_endpoint(&key, &ports).await;
                if checked.is_err() {
                    self.endpoints.forget_check(&key);
                }
                let suspects = &mut self.executor.memory.lock().suspects;
                match checked {
                    Ok(()) => suspects.remove(&key),
                    Err(_) => suspects.insert(key),
                };
            }
            Ok(repair.remove_stale_records(None).await?)
        };
        let checked: Result<(), AttachError> = checked.await;
        // Ignore the error if the network has no endpoints: the last one may have been removed in the meantime. For a
        // network that an engine holds, the engine's reconciler reports errors.
        repaired.and(checked.or_else(|error| {
            if self.endpoints.has_any_in(id) {
                Err(error)
            } else {
                Ok(())
            }
        }))
    }

    /// Removes a local network whose creation or removal was interrupted. Returns false for any other network.
    async fn clear_incomplete_network(&self, id: &NetworkId) -> Result<bool, AttachError> {
        let _lock = self.network_locks.lock(id.as_str()).await;
        let stored = self.networks.stored(id).filter(|it| !it.is_complete);
        let Some(driver) = stored.and_then(|it| self.drivers.named(&it.network.driver)) else {
            return Ok(false);
        };
        self.clear_network(&*driver, id).await?;
        Ok(true)
    }

    /// Cleans up a network that is no longer defined, by removing the endpoints that have no running container.
    async fn clear_undefined(&self, id: &NetworkId, keys: Vec<String>) -> Result<(), AttachError> {
        let driver = self.drivers.of(id).await?;
        for key in keys {
            let _lock = self.endpoint_locks.lock(&key).await;
            match self.endpoints.get(&key) {
                Some(Stored::Incomplete(left)) => self.clear(&*driver, id, &key, &left).await?,
                Some(Stored::Attached(ended)) if !self.namespaces.is_running(&ended) => {
                    self.remove(&*driver, &ended).await?;
                }
                Some(Stored::Attached(_)) | None => {}
            }
        }
        Ok(())
    }

    /// Repairs the endpoint with `key`, and removes it from the suspects.
    pub(super) async fn repair_key(&self, key: &str) -> Result<(), AttachError> {
        let id = key.split('/').next().and_then(|it| NetworkId::new(it).ok());
        if let Some(id) = id.filter(|_| self.endpoints.get(key).is_some()) {
            match self.drivers.network_with_id(&id).await {
                Ok((network, driver)) => {
                    let repair = NetworkRepair {
                        state: self,
                        network: &network,
                        driver: &*driver,
                    };
                    repair.repair_endpoint(key, &BTreeSet::new()).await?
                }
                Err(_) => self.clear_undefined(&id, vec![key.to_owned()]).await?,
            }
        }
        self.executor.memory.lock().suspects.remove(key);
        Ok(())
    }
}

impl NetworkRepair<'_> {
    /// Repairs the driver's devices for the network, and the published ports.
    async fn repair_network(&self) -> Result<(), AttachError> {
        let state = self.state;
        let id = &self.network.id;
        let _lock = state.network_locks.lock(id.as_str()).await;
        // The network may have been removed in the meantime.
        let is_own = state.networks.stored(id).is_some_and(|it| it.is_complete);
        if !is_own && !state.endpoints.has_any_in(id) {
            return Ok(());
        }
        let refused = state.set_up(self.driver, self.network).await?;
        let first = refused.into_iter().next();
        first.map_or(Ok(()), |(_, error)| Err(error.into()))
    }

    /// Removes an endpoint if it is incomplete or its container has exited. Reconnects an endpoint that has lost its
    /// interface. `ports` are the bridge ports that are known to exist. If the endpoint's port is not among them, the
    /// driver is asked.
    async fn repair_endpoint(
        &self,
        key: &str,
        ports: &BTreeSet<String>,
    ) -> Result<(), AttachError> {
        let _lock = self.lock_endpoint(key).await;
        match self.state.endpoints.get(key) {
            Some(Stored::Incomplete(id)) => Ok(self
                .state
                .clear(self.driver, &self.network.id, key, &id)
                .await?),
            Some(Stored::Attached(it)) => self.check_endpoint(it, ports).await,
            None => Ok(()),
        }
    }

    async fn lock_endpoint(&self, key: &str) -> MutexGuard<'_, ()> {
        match key.split_once('/') {
            Some((_, container)) if self.network.name.as_str() == GATEWAY => {
                self.state.gateway_locks.lock(container).await
            }
            Some(_) | None => self.state.endpoint_locks.lock(key).await,
        }
    }

    /// Compares an endpoint with the kernel and with the addresses of this host.
    async fn check_endpoint(
        &self,
        mut endpoint: Endpoint,
        ports: &BTreeSet<String>,
    ) -> Result<(), AttachError> {
        let Self {
            state,
            network,
            driver,
        } = *self;
        let id = &network.id;
        let key = endpoint.key();
        let network_name = &network.name;
        let name = endpoint.name.clone();
        if network_name.as_str() == GATEWAY && !state.needs_gateway(&endpoint) {
            state.endpoints.begin(&key, &endpoint.id).await?;
            state.clear(driver, id, &key, &endpoint.id).await?;
            return Ok(());
        }
        // Ask the driver too, because the endpoint may have been attached after the ports were listed.
        let is_connected = ports.contains(&port_name(&endpoint.id))
            || driver.is_connected(network, &endpoint).await?;
        let lost = || AttachError::Other("another host has its address".into());
        match plan(
            state.namespaces.phase(&endpoint),
            endpoint.is_of_engine,
            is_connected,
        ) {
            // Check again at the next inspection, because the namespace can appear without a change of the endpoint.
            Step::Wait => state.endpoints.forget_check(&key),
            Step::Announce => {
                state.names.open_queries(network, &endpoint).await;
                state.names.update_scope(&endpoint).await;
                if !self.announce_again(&endpoint).await? {
                    driver.disconnect(id, &endpoint.id).await?;
                    return Err(lost());
                }
                state.restore_gateway(&endpoint).await?;
            }
            Step::Connect => {
                if !self.announce_again(&endpoint).await? {
                    return Err(lost());
                }
                endpoint.interface = state.namespaces.connect(driver, network, &endpoint).await?;
                // The new interface has neither the MTU nor the routes of the old interface, so both must be set again.
                state.executor.report(|memory| {
                    memory.mtus.remove(&Interface::Own(endpoint.id.clone()));
                });
                state.executor.reroute(&endpoint);
                if endpoint.is_exposed {
                    state.names.serve_host(network, &endpoint, true).await;
                }
                state
                    .endpoints
                    .set(&key, Stored::Attached(endpoint.clone()))
                    .await?;
                info!(network = %network_name, endpoint = %name, "container connected again");
                state.restore_gateway(&endpoint).await?;
            }
            Step::Remove => {
                info!(network = %network_name, endpoint = %name, "container has ended, its endpoint is removed");
                state.remove(driver, &endpoint).await?;
            }
        }
        Ok(())
    }

    /// Writes the missing records of an endpoint. Returns false if another host has its address.
    async fn announce_again(&self, endpoint: &Endpoint) -> Result<bool, AttachError> {
        let has_address = self.driver.announce(endpoint).await?;
        let displaced = &mut self.state.executor.memory.lock().displaced;
        match has_address {
            true => displaced.remove(&endpoint.id),
            false => displaced.insert(endpoint.id.clone()),
        };
        Ok(has_address)
    }

    /// Removes the bridge ports of endpoints that no longer exist. Returns all ports that existed before the removal.
    pub(in crate::controller) async fn remove_unknown_ports(
        &self,
    ) -> Result<BTreeSet<String>, AttachError> {
        let ports = self.driver.ports(self.network).await?;
        let own = ports.iter().filter(|it| is_port_name(it));
        let mut unknown: BTreeSet<&String> = own.collect();
        self.state.endpoints.each(|_, stored| {
            if !unknown.is_empty() {
                unknown.remove(&port_name(stored.id()));
            }
        });
        for port in unknown {
            self.driver.remove_port(self.network, port).await?;
        }
        Ok(ports)
    }

    /// Deletes the records of endpoints that are missing from this host's state, as after a restored backup. Such
    /// records exist because the other hosts gossip them back.
    ///
    /// An id from an earlier version has no checksum, so we cannot tell whether its record is ours. We delete such a
    /// record only if it holds the address `wanted`, which a container needs.
    pub(in crate::controller) async fn remove_stale_records(
        &self,
        wanted: Option<IpAddr>,
    ) -> Result<(), DetachError> {
        let mut stale = BTreeMap::new();
        self.state
            .db
            .walk(&self.network.id, &peer_table(), |key, value, owner| {
                let is_wanted = || {
                    let address = PeerRecord::decode(value).map(|it| it.endpoint.addr());
                    let is_id = key.len() == 32 && key.bytes().all(|it| it.is_ascii_hexdigit());
                    is_id && address.is_ok_and(|address| Some(address) == wanted)
                };
                if owner == self.state.db.id() {
                    stale.extend(Key::new(key).map(|it| (it, wanted.is_some() && is_wanted())));
                }
            });
        // Read the endpoints after the records. An endpoint is stored before its records are written, so no live
        // endpoint is mistaken for a stale one.
        self.state.endpoints.each(|_, stored| {
            stale.remove(stored.id());
        });
        for (id, is_wanted) in stale {
            if is_wanted || is_own_id(id.as_str()) {
                self.driver.disconnect(&self.network.id, &id).await?;
            }
        }
        Ok(())
    }
}

/// Returns what an endpoint needs.
fn plan(phase: Phase, is_of_engine: bool, is_connected: bool) -> Step {
    match (phase, is_of_engine, is_connected) {
        // Wait in two cases. An ended endpoint of an engine is removed by the engine's reconciler. A reserved endpoint
        // without an engine waits until the caller joins a sandbox to it.
        (Phase::Ended, true, _) | (Phase::Reserved, false, _) => Step::Wait,
        (Phase::Ended, false, _) => Step::Remove,
        (Phase::Reserved | Phase::Running, _, true) => Step::Announce,
        (Phase::Reserved | Phase::Running, _, false) => Step::Connect,
    }
}
