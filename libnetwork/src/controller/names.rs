//! Lets the containers of this host find others by name.
//!
//! For each network with a container of this host, a task passes the names to the [name server](crate::dns). It gets the sockets of
//! each container, too. All that outlives this process. After a restart, names of the earlier run are kept until the names of all
//! hosts are known again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use networkdb::{BoxError, Codec, Key, Mirror, NetworkId};
use overlay_sync::kernel::netns::NamespaceId;
use overlay_sync::record::EndpointRecord;
use overlay_sync::shim::{Entry, Shim};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::{Controller, Endpoint, GATEWAY, Host};
use crate::dns::{self, Scope, View};
use crate::drivers::{Driver, Network, blocking, open};

/// Longest wait for the names of a network when its first container is attached.
const NAMES_WAIT: Duration = Duration::from_secs(1);

/// Interval between two checks whether the names of all hosts are known.
const COMPLETE_PERIOD: Duration = Duration::from_millis(250);

/// Pause after a write of the names, for each line. It leaves most of a processor to others while a large network changes.
const LINE_PAUSE: Duration = Duration::from_micros(5);

/// The shim, and the entries that it held when this process connected to it.
pub type HeldByShim = (Shim, Vec<Entry>);

/// Lines of a zone.
type Lines = BTreeSet<String>;

/// Encoding of the records with the names of containers.
#[derive(Debug)]
pub enum EndpointRecords {}

impl Codec for EndpointRecords {
    type Value = EndpointRecord;

    fn encode(record: &EndpointRecord) -> Result<Vec<u8>, BoxError> {
        Ok(record.encode())
    }

    fn decode(bytes: &[u8]) -> Result<EndpointRecord, BoxError> {
        Ok(EndpointRecord::decode(bytes)?)
    }
}

/// Names and sockets that this host has passed to the name server.
#[derive(Debug, Default)]
pub(super) struct Names {
    shim: Option<Shim>,
    /// Networks whose names are followed. The value becomes true when they are known.
    followed: Mutex<BTreeMap<NetworkId, watch::Receiver<bool>>>,
    /// Names of an earlier run.
    earlier: Mutex<BTreeMap<NetworkId, Lines>>,
    /// Views by the id of an endpoint whose container is not known yet.
    early_views: Mutex<BTreeMap<Key, View>>,
}

impl Names {
    /// Takes over what an earlier run has passed to the name server. `is_used` returns true for the key of a container or network with
    /// endpoints.
    pub(super) fn restore(held: Option<HeldByShim>, is_used: impl Fn(&str) -> bool) -> Self {
        let Some((shim, entries)) = held else {
            return Self::default();
        };
        let mut earlier = BTreeMap::new();
        for entry in entries {
            let network = dns::network_of(&entry.key);
            let container = dns::container_of(&entry.key);
            if network.is_none() && container.is_none() {
                // It belongs to the data path.
                continue;
            }
            if !is_used(&container.map_or(entry.key.clone(), dns::container_key)) {
                shim.remove(&entry.key);
                continue;
            }
            if let Some(network) = network {
                let lines = dns::text_of(&entry).unwrap_or_default();
                earlier.insert(network, lines.lines().map(str::to_owned).collect());
            }
            shim.put(entry);
        }
        Self {
            shim: Some(shim),
            earlier: Mutex::new(earlier),
            ..Self::default()
        }
    }

    /// Passes the names of a network to the name server.
    fn publish(&self, network: &Network, lines: &Lines) {
        let mut text = String::new();
        for line in lines {
            text.push_str(line);
            text.push('\n');
        }
        match (&self.shim, dns::file_of(&text)) {
            (Some(shim), Ok(file)) => shim.put(Entry {
                key: dns::zone_key(&network.id),
                text: network.name.to_string(),
                descriptors: vec![file.into()],
            }),
            (None, _) => {}
            (_, Err(error)) => {
                warn!(network = %network.name, %error, "cannot pass names to the name server");
            }
        }
    }
}

impl Controller {
    /// Sets the order in which the container of an endpoint searches its networks for a name. The shim keeps it until the next call,
    /// or until the container has left our networks.
    pub(crate) async fn set_view(&self, endpoint: &Endpoint, view: View) {
        let host = &self.0;
        let is_known = |id: &Key| host.endpoints.any(|it| it.id == *id);
        {
            let mut views = host.names.early_views.lock();
            views.insert(endpoint.id.clone(), view);
            views.retain(|id, _| is_known(id));
        }
        // The caller's copy can be older.
        for current in host.endpoints.filter(|it| it.id == endpoint.id) {
            let key = dns::container_key(current.namespace_id.number());
            let _lock = host.name_locks.lock(&key).await;
            host.publish_view(&current);
        }
    }
}

impl Host {
    /// Passes the view that was set for an endpoint to the name server, if its container is known.
    fn publish_view(&self, endpoint: &Endpoint) {
        let Some(shim) = &self.names.shim else {
            return;
        };
        let is_same = |it: &Endpoint| it.id == endpoint.id && it.is_in(&endpoint.namespace_id);
        if !self.endpoints.any(|it| is_same(it) && !it.is_starting) {
            return;
        }
        let Some(view) = self.names.early_views.lock().remove(&endpoint.id) else {
            return;
        };
        let key = dns::view_key(endpoint.namespace_id.number());
        let held = shim.text(&key);
        if view.is_trivial() {
            if held.is_some() {
                shim.remove(&key);
            }
            return;
        }
        let json = serde_json::to_string(&view).expect("texts are JSON");
        let hash = Sha256::digest(&json);
        let text: String = hash[..8].iter().map(|byte| format!("{byte:02x}")).collect();
        if held.as_ref() == Some(&text) {
            return;
        }
        match dns::file_of(&json) {
            Ok(file) => shim.put(Entry {
                key,
                text,
                descriptors: vec![file.into()],
            }),
            Err(error) => {
                warn!(endpoint = %endpoint.name, %error, "cannot pass a view to the name server")
            }
        }
    }

    /// Returns the name server of a container, `None` if it has none.
    pub(super) fn name_server(&self, container: &NamespaceId) -> Option<Ipv4Addr> {
        let shim = self.names.shim.as_ref()?;
        let text = shim.text(&dns::container_key(container.number()));
        text.map(|_| dns::SERVER)
    }

    /// Returns the name server if containers of a network have names.
    fn name_server_of(&self, network: &Network) -> Option<&Shim> {
        let has_names = network.subnets.is_some() && network.name.as_str() != GATEWAY;
        self.names.shim.as_ref().filter(|_| has_names)
    }

    /// Follows the names of a network while this host has a container in it. Returns when the first names are known.
    pub(super) async fn follow_names(
        self: &Arc<Self>,
        network: &Network,
        driver: &Arc<dyn Driver>,
    ) {
        if self.name_server_of(network).is_none() {
            return;
        }
        let mut is_known = {
            let mut followed = self.names.followed.lock();
            let known = followed.entry(network.id.clone()).or_insert_with(|| {
                let (sender, known) = watch::channel(false);
                let (host, network) = (Arc::clone(self), network.clone());
                tokio::spawn(follow(host, network, Arc::clone(driver), sender));
                known
            });
            known.clone()
        };
        // The task continues in any case.
        drop(timeout(NAMES_WAIT, is_known.wait_for(|is_known| *is_known)).await);
    }

    /// Opens the sockets for the queries of a container, unless the name server has them. So far it passes all queries on.
    pub(super) async fn open_queries(&self, network: &Network, container: &Endpoint) {
        self.receive_queries(network, container, false).await;
    }

    /// Opens the sockets for the queries of a container. With `renew`, replaces those that it has.
    pub(super) async fn receive_queries(
        &self,
        network: &Network,
        container: &Endpoint,
        renew: bool,
    ) {
        let Some(shim) = self
            .name_server_of(network)
            .filter(|_| !container.is_starting && container.namespace.exists())
        else {
            return;
        };
        let key = dns::container_key(container.namespace_id.number());
        let _lock = self.name_locks.lock(&key).await;
        let held = shim.read(&key, |entry| (entry.text.clone(), port_of(entry)));
        if held.is_some() && !renew {
            return;
        }
        let (scope, earlier) = held.unwrap_or_else(|| (Scope::default().to_string(), None));
        let (path, expected) = (container.namespace.clone(), container.namespace_id);
        let opened = blocking(move || {
            let (mut namespace, id) = open(&path)?;
            if id != expected {
                return Ok(None);
            }
            namespace.set_loopback_up()?;
            let sockets = namespace.receive_queries(dns::SERVER, earlier)?;
            Ok::<_, super::AttachError>(Some(sockets))
        });
        match opened.await {
            Ok(Some(sockets)) => {
                let descriptors = [sockets.udp.into(), sockets.tcp.into()].into_iter();
                shim.put(Entry {
                    key,
                    text: scope,
                    descriptors: descriptors.chain(sockets.other.map(Into::into)).collect(),
                });
            }
            // Another container has the path now.
            Ok(None) => {}
            Err(error) => {
                warn!(endpoint = %container.name, %error, "the container does not find others by name");
            }
        }
    }

    /// Sets the networks whose names a container can resolve, and removes the sockets of one that has left its networks.
    pub(super) async fn update_scope(&self, container: &Endpoint) {
        let Some(shim) = &self.names.shim else {
            return;
        };
        let key = dns::container_key(container.namespace_id.number());
        let _lock = self.name_locks.lock(&key).await;
        match self.scope_of(&container.namespace_id).await {
            Some(scope) => {
                self.publish_view(container);
                let scope = scope.to_string();
                if shim.text(&key).is_some_and(|held| held != scope) {
                    shim.set_text(&key, scope);
                }
            }
            None => {
                shim.remove(&key);
                shim.remove(&dns::view_key(container.namespace_id.number()));
            }
        }
    }

    /// Returns what a container can resolve, `None` if it is in no network.
    async fn scope_of(&self, container: &NamespaceId) -> Option<Scope> {
        let mut scope = Scope {
            is_internal: true,
            networks: Vec::new(),
        };
        let has_address = |endpoint: &Endpoint| !endpoint.addresses.is_empty();
        let endpoints = self
            .endpoints
            .filter(|it| it.is_in(container) && has_address(it));
        for endpoint in endpoints {
            let Ok((network, _)) = self.network(endpoint.network.as_str()).await else {
                continue;
            };
            if network.name.as_str() != GATEWAY {
                scope.is_internal &= network.internal;
                scope.networks.push(network.id);
            }
        }
        (!scope.networks.is_empty()).then_some(scope)
    }

    /// Returns the names of this host's containers in a network.
    fn own_names(&self, network: &NetworkId) -> Lines {
        let endpoints = self.endpoints.filter(|it| it.network == *network);
        let mut lines = Lines::new();
        for endpoint in endpoints {
            let names = [&endpoint.name].into_iter().chain(&endpoint.aliases);
            let names: Vec<&str> = names.map(|name| name.as_str()).collect();
            for address in &endpoint.addresses {
                lines.insert(format!("{} {}", address.addr(), names.join(" ")));
            }
        }
        lines
    }

    /// Stops following a network if this host has no container in it. Returns false if it has.
    fn forget_names(&self, network: &NetworkId) -> bool {
        let mut followed = self.names.followed.lock();
        if self.is_used(network) {
            return false;
        }
        followed.remove(network);
        if let Some(shim) = &self.names.shim {
            shim.remove(&dns::zone_key(network));
        }
        true
    }
}

/// Returns the port of the first socket of an entry.
fn port_of(entry: &Entry) -> Option<u16> {
    let socket = entry.descriptors.first()?.try_clone().ok()?;
    let address = UdpSocket::from(socket).local_addr().ok()?;
    Some(address.port())
}

/// Passes the names of a network to the name server, now and after each change.
async fn follow(
    host: Arc<Host>,
    network: Network,
    driver: Arc<dyn Driver>,
    is_known: watch::Sender<bool>,
) {
    let mut endpoints = host.endpoints.watch();
    let mut records = driver.names(&network.id).await;
    let earlier = host.names.earlier.lock().remove(&network.id);
    let mut earlier = earlier.unwrap_or_default();
    let mut published = None;
    loop {
        endpoints.mark_unchanged();
        let mut lines = match &records {
            Some(records) => names_in(records),
            None => host.own_names(&network.id),
        };
        lines.extend(earlier.iter().cloned());
        if published.as_ref() != Some(&lines) {
            host.names.publish(&network, &lines);
            published = Some(lines);
        }
        is_known.send_replace(true);
        let count = published.as_ref().map_or(0, Lines::len);
        sleep(LINE_PAUSE * u32::try_from(count).unwrap_or(u32::MAX)).await;
        tokio::select! {
            () = changed(records.as_mut()) => {}
            _ = endpoints.changed() => {}
            () = sleep(COMPLETE_PERIOD), if !earlier.is_empty() => {
                if driver.knows_all(&network.id).await {
                    earlier.clear();
                }
            }
            _ = host.db.stopped() => return,
        }
        if host.forget_names(&network.id) {
            return;
        }
    }
}

fn names_in(records: &Mirror<EndpointRecord>) -> Lines {
    let records = records.current();
    records
        .values()
        .flat_map(|record| dns::lines_of(&record.value))
        .collect()
}

/// Waits for the next change of the records. If there are none, or the node has stopped, waits for ever.
async fn changed(records: Option<&mut Mirror<EndpointRecord>>) {
    let changed = match records {
        Some(records) => records.changed().await.is_ok(),
        None => false,
    };
    if !changed {
        std::future::pending().await
    }
}
