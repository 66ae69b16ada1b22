//! Keeps the networks and endpoints of this host in line with the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use networkdb::{Key, NetworkId, TableName};
use overlay_sync::record::{PEER_TABLE, PeerRecord};
use tokio::sync::MutexGuard;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tracing::info;

use super::{AttachError, DetachError, Endpoint, GATEWAY, Host, Stored, is_own_id};
use crate::drivers::{Driver, Network, is_port_name, is_running, port_name};
use crate::endpoint::Phase;
use crate::fault::{Fault, Subject};

/// Interval between two checks if nothing happens.
const PERIOD: Duration = Duration::from_secs(30);

/// Number of endpoints for which that interval holds. It grows with more of them.
const ENDPOINTS_PER_PERIOD: usize = 32;

/// Interval between two checks while there is a fault.
const RETRY_PERIOD: Duration = Duration::from_secs(3);

/// Pause after a check. Changes in the meantime lead to one check.
const PAUSE: Duration = Duration::from_millis(100);

/// Remedy of a fault whose text has the cause.
const RETRIED: &str = "remove the cause; the agent tries again";

/// Remedy for a container that is not connected. A restart keeps a fixed address, which another container may have.
const RESTART: &str =
    "if this lasts, restart the container, or create it again if it has a fixed address";

/// Next action on an endpoint.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Step {
    Wait,
    /// Write its records and open its name server, if they are missing.
    Announce,
    /// Create its interface again.
    Connect,
    Remove,
}

/// Checks the networks of a driver, now and after each change of an interface, until the driver ends or the node stops.
pub(super) async fn run(host: Arc<Host>, driver: Arc<dyn Driver>) {
    let mut period = interval(PERIOD);
    period.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            _ = host.db.stopped() => return,
            _ = period.tick() => {}
            () = host.container_ended() => {}
            () = sleep(RETRY_PERIOD), if !host.faults.is_empty() => {}
            is_running = driver.changed() => if !is_running {
                return;
            },
        }
        host.check_networks(&*driver).await;
        host.check_endpoints(&driver).await;
        period.reset_after(host.idle_period());
        sleep(PAUSE).await;
    }
}

impl Host {
    /// Returns the interval between two checks if nothing happens.
    fn idle_period(&self) -> Duration {
        let mut count = 0_usize;
        self.endpoints.each(|_, _| count += 1);
        let factor = count.div_ceil(ENDPOINTS_PER_PERIOD).max(1);
        PERIOD * u32::try_from(factor).unwrap_or(u32::MAX)
    }

    /// Repairs the networks of this host, and removes incomplete ones.
    async fn check_networks(&self, driver: &dyn Driver) {
        let all = self.networks.all().into_iter();
        for stored in all.filter(|stored| stored.network.driver == driver.name()) {
            let network = stored.network;
            let _lock = self.network_locks.lock(network.id.as_str()).await;
            // It may have been completed or removed in the meantime.
            let Some(stored) = self.networks.stored(&network.id) else {
                continue;
            };
            let checked = match stored.is_complete {
                true => self.repair(driver, &network).await,
                false => {
                    let cleared = self.clear_network(driver, &network.id).await;
                    cleared.map_err(AttachError::from)
                }
            };
            self.report_network("repair", (&network.id, network.name.as_str()), checked);
        }
    }

    /// Repairs what a driver needs for a network, and its published ports.
    async fn repair(&self, driver: &dyn Driver, network: &Network) -> Result<(), AttachError> {
        let refused = self.set_up(driver, network).await?.into_iter().next();
        let refused = refused.map_or(Ok(()), |(_, error)| Err(error.into()));
        self.report_network("ports", (&network.id, network.name.as_str()), refused);
        Ok(())
    }

    /// Keeps the result of an action on a network.
    fn report_network(
        &self,
        action: &str,
        (id, name): (&NetworkId, &str),
        done: Result<(), AttachError>,
    ) {
        let fault = done.err().map(|error| {
            let text = format!("network {name} does not work on this host: {error}");
            Fault::new(Subject::Network(name.to_owned()), text, RETRIED)
        });
        self.faults.set(&format!("{action}/{id}"), fault);
    }

    /// Removes endpoints that are incomplete or whose container has ended, and connects those again that have lost their
    /// interface.
    async fn check_endpoints(self: &Arc<Self>, driver: &Arc<dyn Driver>) {
        let mut networks: BTreeMap<NetworkId, Vec<String>> = BTreeMap::new();
        self.endpoints.each(|key, _| {
            let network = key.split('/').next().unwrap_or_default();
            if let Ok(network) = NetworkId::new(network) {
                networks.entry(network).or_default().push(key.to_owned());
            }
        });
        // After a loss of state, they can have the interfaces of containers that have stopped since.
        for entry in self.held.iter() {
            let network = entry.key.as_str().split('/').next().unwrap_or_default();
            if let Ok(network) = NetworkId::new(network) {
                networks.entry(network).or_default();
            }
        }
        for (id, keys) in networks {
            match self.network(id.as_str()).await {
                Ok((network, _)) if network.driver != driver.name() => {}
                Ok((network, _)) if keys.is_empty() => {
                    // The reconciler of the engine reports a network that does not work.
                    if self.remove_unknown_ports(&network, &**driver).await.is_ok() {
                        drop(self.remove_stale_records(&**driver, &id, None).await);
                    }
                }
                Err(_) if keys.is_empty() => {}
                Ok((network, _)) => {
                    let checked = self.check_network(&network, driver, keys).await;
                    self.report_network("check", (&id, network.name.as_str()), checked);
                }
                Err(error) => {
                    let cleared = self.clear_undefined(&id, keys).await;
                    let checked = cleared.and(Err(error));
                    self.report_network("check", (&id, id.as_str()), checked);
                }
            }
        }
    }

    /// Removes the endpoints without a container in a network that is no longer defined.
    async fn clear_undefined(&self, id: &NetworkId, keys: Vec<String>) -> Result<(), AttachError> {
        let driver = self.driver_of(id).await?;
        for key in keys {
            let _lock = self.endpoint_locks.lock(&key).await;
            match self.endpoints.get(&key) {
                Some(Stored::Incomplete(left)) => self.clear(&*driver, id, &key, &left).await?,
                Some(Stored::Attached(ended)) if !is_running(&ended) => {
                    self.remove(&*driver, &ended).await?;
                }
                Some(Stored::Attached(_)) | None => {}
            }
        }
        Ok(())
    }

    async fn check_network(
        self: &Arc<Self>,
        network: &Network,
        driver: &Arc<dyn Driver>,
        keys: Vec<String>,
    ) -> Result<(), AttachError> {
        self.follow_names(network, driver).await;
        let driver = &**driver;
        {
            let _lock = self.network_locks.lock(network.id.as_str()).await;
            if !self.is_used(&network.id) {
                // Its last endpoint was removed in the meantime.
                return Ok(());
            }
            // Its containers are checked also if this fails.
            let repaired = self.repair(driver, network).await;
            self.report_network("repair", (&network.id, network.name.as_str()), repaired);
        }
        // First, so that a container that is connected again gets the same interface name.
        let ports = self.remove_unknown_ports(network, driver).await?;
        for key in keys {
            let _lock = self.lock_endpoint(network, &key).await;
            let Some(stored) = self.endpoints.get(&key) else {
                continue;
            };
            let action = format!("connect/{}", stored.id());
            let is_attached = matches!(&stored, Stored::Attached(it) if it.engine().is_none());
            let checked = match stored {
                Stored::Incomplete(id) => {
                    let removed = self.clear(driver, &network.id, &key, &id).await;
                    removed.map_err(AttachError::from)
                }
                Stored::Attached(endpoint) => {
                    self.check_endpoint((network, driver), endpoint, &ports)
                        .await
                }
            };
            let name = key.split_once('/').map_or("", |(_, name)| name);
            let fault = checked.err().map(|error| {
                let text = format!(
                    "container {name} is not connected to network {}: {error}",
                    network.name
                );
                let remedy = match is_attached && network.name.as_str() != GATEWAY {
                    true => format!(
                        "if this lasts, attach it again after you run: networkdb detach --network {} {name}",
                        network.name
                    ),
                    false => RESTART.to_owned(),
                };
                Fault::new(Subject::Container(name.to_owned()), text, remedy)
            });
            self.faults.set(&action, fault);
        }
        Ok(self.remove_stale_records(driver, &network.id, None).await?)
    }

    async fn lock_endpoint(&self, network: &Network, key: &str) -> MutexGuard<'_, ()> {
        match key.split_once('/') {
            Some((_, container)) if network.name.as_str() == GATEWAY => {
                self.gateway_locks.lock(container).await
            }
            Some(_) | None => self.endpoint_locks.lock(key).await,
        }
    }

    /// Compares an endpoint with the kernel and with the addresses of this host.
    async fn check_endpoint(
        &self,
        (network, driver): (&Network, &dyn Driver),
        mut endpoint: Endpoint,
        ports: &BTreeSet<String>,
    ) -> Result<(), AttachError> {
        let (id, key) = (&network.id, endpoint.key());
        let (network_name, name) = (&network.name, endpoint.name.clone());
        if network_name.as_str() == GATEWAY && !self.needs_gateway(&endpoint) {
            self.endpoints.begin(&key, &endpoint.id).await?;
            self.clear(driver, id, &key, &endpoint.id).await?;
            return Ok(());
        }
        // It may have been attached after the ports were listed.
        let is_connected = ports.contains(&port_name(&endpoint.id))
            || driver.is_connected(network, &endpoint).await?;
        let lost = || AttachError::Other("another host has its address".into());
        match plan(self.phase(&endpoint), endpoint.is_of_engine, is_connected) {
            Step::Wait => {}
            Step::Announce => {
                self.open_queries(network, &endpoint).await;
                self.update_scope(&endpoint).await;
                if !driver.announce(&endpoint).await? {
                    driver.disconnect(id, &endpoint.id).await?;
                    return Err(lost());
                }
            }
            Step::Connect => {
                if !driver.announce(&endpoint).await? {
                    return Err(lost());
                }
                endpoint.interface = self.namespaces.connect(driver, network, &endpoint).await?;
                self.endpoints.set(&key, Stored::Attached(endpoint)).await?;
                info!(network = %network_name, endpoint = %name, "container connected again");
            }
            Step::Remove => {
                info!(network = %network_name, endpoint = %name, "container has ended, its endpoint is removed");
                self.remove(driver, &endpoint).await?;
            }
        }
        Ok(())
    }

    /// Removes ports of endpoints that no longer exist. Returns all ports that there were.
    pub(super) async fn remove_unknown_ports(
        &self,
        network: &Network,
        driver: &dyn Driver,
    ) -> Result<BTreeSet<String>, AttachError> {
        let ports = driver.ports(network).await?;
        let mut known = BTreeSet::new();
        self.endpoints.each(|_, stored| {
            known.insert(port_name(stored.id()));
        });
        for port in &ports {
            if is_port_name(port) && !known.contains(port) {
                driver.remove_port(network, port).await?;
            }
        }
        Ok(ports)
    }

    /// Deletes the records of endpoints that this host has forgotten, as after a restored backup. The other hosts send them back.
    ///
    /// Ids of earlier versions have no checksum. Their records are deleted only for a container that gets the address `wanted`.
    pub(super) async fn remove_stale_records(
        &self,
        driver: &dyn Driver,
        network: &NetworkId,
        wanted: Option<IpAddr>,
    ) -> Result<(), DetachError> {
        let mut stale = BTreeSet::new();
        let table = TableName::new(PEER_TABLE).expect("a short name");
        self.db.walk(network, &table, |key, value, owner| {
            let is_wanted = || {
                let address = PeerRecord::decode(value).map(|it| it.endpoint.addr());
                let is_id = key.len() == 32 && key.bytes().all(|it| it.is_ascii_hexdigit());
                is_id && address.is_ok_and(|address| Some(address) == wanted)
            };
            if owner == self.db.id() && (is_own_id(key) || is_wanted()) {
                stale.extend(Key::new(key));
            }
        });
        // An endpoint is stored before its records are written, so this order misses none.
        self.endpoints.each(|_, stored| {
            stale.remove(stored.id());
        });
        for id in stale {
            driver.disconnect(network, &id).await?;
        }
        Ok(())
    }
}

/// Returns what an endpoint needs.
fn plan(phase: Phase, is_of_engine: bool, is_connected: bool) -> Step {
    match (phase, is_of_engine, is_connected) {
        // The reconciler of the engine removes it, and the caller joins a sandbox to it.
        (Phase::Ended, true, _) | (Phase::Reserved, false, _) => Step::Wait,
        (Phase::Ended, false, _) => Step::Remove,
        (Phase::Reserved | Phase::Running, _, true) => Step::Announce,
        (Phase::Reserved | Phase::Running, _, false) => Step::Connect,
    }
}
