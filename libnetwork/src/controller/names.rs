//! Lets the containers of this host find others by name.
//!
//! This module passes the sockets and the networks of each container to the [name server](crate::dns). The module
//! `zones` passes the names of each network. All of this is held by the *shim*, a helper process, so it survives a
//! restart of the agent.

mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};
use std::path::Path;
use std::sync::Arc;

use networkdb::internal::Node;
use networkdb::{Key, NetworkId};
use overlay_sync::kernel::KernelError;
use overlay_sync::kernel::netns::NamespaceId;
use overlay_sync::shim::{Entry, Shim};
use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::warn;

use super::drivers::Drivers;
use super::endpoints::Endpoints;
use super::{AttachError, Controller, Endpoint, GATEWAY, Locks, NAMES, digits};
use crate::dns::{self, EngineText, Projects, Scope, View};
use crate::drivers::{Network, blocking, open};
use crate::fault::{Coded, Registry, Subject, codes};
use crate::store::NearServices;

/// The shim, and the entries that it held when this process connected to it.
pub type HeldByShim = (Shim, Vec<Entry>);

/// Lines of a zone.
type Lines = BTreeSet<String>;

/// Names and sockets that this host has passed to the name server.
#[derive(Debug)]
pub(super) struct Names {
    db: Node,
    endpoints: Arc<Endpoints>,
    pub(super) drivers: Arc<Drivers>,
    pub(super) faults: Registry,
    /// Each lock guards the shim's entries for one container.
    pub(super) locks: Locks,
    pub(super) shim: Option<Shim>,
    /// Networks whose names a task watches. The value becomes true when the first names are known.
    followed: Mutex<BTreeMap<NetworkId, watch::Receiver<bool>>>,
    /// The zone of each network as an earlier run of the agent left it in the shim.
    earlier: Mutex<BTreeMap<NetworkId, Lines>>,
    /// The DNS views that cannot be passed to the shim yet, because the container of their endpoint is not known. Keyed
    /// by endpoint id.
    early_views: Mutex<BTreeMap<Key, View>>,
    /// The services whose names list near containers first.
    near: watch::Sender<NearServices>,
}

impl Names {
    /// Takes over what an earlier run has passed to the name server.
    pub(super) fn restore(
        db: &Node,
        held: Option<HeldByShim>,
        endpoints: &Arc<Endpoints>,
        drivers: &Arc<Drivers>,
        faults: &Registry,
    ) -> Self {
        let (shim, entries) = held.unzip();
        let held = shim.as_ref().zip(entries);
        let earlier = held.map(|(shim, entries)| take_over(shim, entries, endpoints));
        Self {
            db: db.clone(),
            endpoints: Arc::clone(endpoints),
            drivers: Arc::clone(drivers),
            faults: faults.clone(),
            locks: Locks::default(),
            shim,
            followed: Mutex::default(),
            earlier: Mutex::new(earlier.unwrap_or_default()),
            early_views: Mutex::default(),
            near: watch::Sender::default(),
        }
    }

    /// Sets the order in which the container of an endpoint searches its networks for a name.
    async fn set_view(&self, endpoint: &Endpoint, view: View) {
        let is_known = |id: &Key| self.endpoints.any(|it| it.id == *id);
        if !view.replaced.is_empty() {
            self.replace_servers(endpoint, view.replaced.clone()).await;
        }
        {
            let mut views = self.early_views.lock();
            views.insert(endpoint.id.clone(), view);
            views.retain(|id, _| is_known(id));
        }
        // Read the endpoint again, because the caller's copy can be outdated.
        if let Some(current) = self.endpoints.with_id(&endpoint.id) {
            let key = key_of(&current.namespace_id);
            let _lock = self.locks.lock(&key).await;
            self.publish_view(&current);
        }
    }

    /// Lets our name server answer the queries that a container sends to the servers of its engine.
    async fn replace_servers(&self, container: &Endpoint, servers: Vec<Ipv4Addr>) {
        if let Ok((network, _)) = self.drivers.network_with_id(&container.network).await {
            self.open_queries(&network, container).await;
        }
        let key = key_of(&container.namespace_id);
        let ports_of = |(udp, tcp): (UdpSocket, TcpListener)| {
            Some([udp.local_addr().ok()?.port(), tcp.local_addr().ok()?.port()])
        };
        let sockets = self
            .shim
            .as_ref()
            .and_then(|shim| shim.read(&key, sockets_of)?.ok());
        // Missing sockets were already reported as a fault.
        let Some(ports) = sockets.and_then(ports_of) else {
            return;
        };
        let Some(opened) = container.open_namespace().transpose() else {
            return;
        };
        let replaced =
            blocking(move || opened?.intercept_further(&servers, dns::SERVER, ports)).await;
        let cause = replaced
            .err()
            .map(|it| codes::names_unreliable(&container.name, it));
        self.report_names("servers", container, cause);
    }

    /// Passes the view that was set for an endpoint to the name server, if its container is known.
    fn publish_view(&self, endpoint: &Endpoint) {
        let Some(shim) = &self.shim else {
            return;
        };
        let is_same = |it: &Endpoint| it.id == endpoint.id && it.is_in(&endpoint.namespace_id);
        if !self.endpoints.any(|it| is_same(it) && !it.is_starting) {
            return;
        }
        let Some(view) = self.early_views.lock().remove(&endpoint.id) else {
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
        let text = digits(&json, 8);
        if held.as_ref() == Some(&text) {
            return;
        }
        let put = dns::file_of(&json).map(|file| {
            shim.put(Entry {
                key,
                text,
                descriptors: vec![file.into()],
            });
        });
        if put.is_err() {
            self.early_views
                .lock()
                .entry(endpoint.id.clone())
                .or_insert(view);
        }
        let cause = put
            .err()
            .map(|it| codes::names_unordered(&endpoint.name, it));
        self.report_names("view", endpoint, cause);
    }

    /// Records the result of an action on the name server of a container.
    fn report_names(&self, action: &str, container: &Endpoint, cause: Option<Coded>) {
        let cause = cause.map(|it| it.caused_by(container.user()));
        let fault = cause.map(|it| it.of(Subject::Container(container.name.to_string())));
        self.faults
            .set(NAMES, &format!("{action}/{}", container.id), fault);
    }

    /// Returns the name server of a container, `None` if it has none.
    pub(super) fn name_server(&self, container: &NamespaceId) -> Option<Ipv4Addr> {
        let shim = self.shim.as_ref()?;
        let text = shim.text(&key_of(container));
        text.map(|_| dns::SERVER)
    }

    /// Returns the name server if containers of a network have names.
    fn name_server_of(&self, network: &Network) -> Option<&Shim> {
        let has_names = network.subnets.is_some() && network.name.as_str() != GATEWAY;
        self.shim.as_ref().filter(|_| has_names)
    }

    /// Opens the sockets that receive a container's DNS queries, unless the name server already has such sockets. The
    /// server forwards all queries until [`Names::update_scope`] is called.
    pub(super) async fn open_queries(&self, network: &Network, container: &Endpoint) {
        self.receive_queries(network, container, false).await;
    }

    /// Opens the DNS sockets that a container lacks. With `renew`, also checks whether the container's engine has
    /// started its own name server in the meantime. A later restart of the engine needs no change, because queries
    /// reach the engine's server whichever port it uses.
    pub(super) async fn receive_queries(
        &self,
        network: &Network,
        container: &Endpoint,
        renew: bool,
    ) {
        if container.is_exposed {
            return self.serve_host(network, container, false).await;
        }
        let Some(shim) = self
            .name_server_of(network)
            .filter(|_| !container.is_starting && container.namespace.exists())
        else {
            return;
        };
        let number = container.namespace_id.number();
        let key = dns::container_key(number);
        let _lock = self.locks.lock(&key).await;
        // The shim holds two sockets for a container without an engine's name server. For other containers it holds
        // three sockets, and an engine entry with the sockets that relay queries.
        let count = shim.read(&key, |it| it.descriptors.len());
        let opened = match count {
            Some(3) => Ok(()),
            Some(2) if !renew => Ok(()),
            Some(_) | None => {
                let shim = shim.clone();
                let container = container.clone();
                blocking(move || intercept(&shim, &container)).await
            }
        };
        let cause = opened
            .err()
            .map(|it| codes::names_unavailable(&container.name, it));
        self.report_names("names", container, cause);
    }

    /// Sets the networks whose names a container can resolve. Removes the container's DNS sockets if the container has
    /// left all our networks.
    pub(super) async fn update_scope(&self, container: &Endpoint) {
        let Some(shim) = &self.shim else {
            return;
        };
        let number = container.namespace_id.number();
        let key = dns::container_key(number);
        let _lock = self.locks.lock(&key).await;
        let set_text = |key: &str, text: String| {
            if shim.text(key).is_some_and(|held| held != text) {
                shim.set_text(key, text);
            }
        };
        if let Some((scope, projects)) = self.scope_of(&container.namespace_id).await {
            if container.is_exposed {
                return;
            }
            self.publish_view(container);
            set_text(
                &dns::engine_key(number),
                self.engine_text(container).to_string(),
            );
            return set_text(&key, format!("{scope}{projects}"));
        }
        // The container has left all our networks. Remove the rules that redirect its queries before closing the
        // sockets. The rules would otherwise stay, and send the container's queries to closed sockets.
        let has_engine =
            container.engine().is_some() || shim.text(&dns::engine_key(number)).is_some();
        let path = container.namespace.clone();
        if has_engine && !container.is_starting && !blocking(move || release(&path, number)).await {
            // The rules could not be removed. With an empty scope, the shim forwards all queries of the container.
            return set_text(&key, Scope::default().to_string());
        }
        for key in [key, dns::engine_key(number), dns::view_key(number)] {
            if shim.text(&key).is_some() {
                shim.remove(&key);
            }
        }
    }

    /// Returns what a container can resolve, `None` if it is in no network. The networks are sorted by name.
    async fn scope_of(&self, container: &NamespaceId) -> Option<(Scope, Projects)> {
        let has_address = |endpoint: &Endpoint| !endpoint.addresses.is_empty();
        let endpoints = self
            .endpoints
            .filter(|it| it.is_in(container) && has_address(it));
        let mut networks = Vec::new();
        let mut projects = Projects::default();
        for endpoint in endpoints {
            if let Ok((network, driver)) = self.drivers.network_with_id(&endpoint.network).await
                && network.name.as_str() != GATEWAY
            {
                if driver.is_isolated(&network.id) {
                    let access = Some(endpoint.access()).filter(|it| !it.identity.is_empty());
                    let project = access.map(|it| it.project().to_owned());
                    projects.0.insert(network.name.to_string(), project);
                }
                networks.push(network);
            }
        }
        networks.sort_by(|one, other| one.name.cmp(&other.name));
        let scope = Scope {
            is_internal: networks.iter().all(|network| network.internal),
            networks: networks.into_iter().map(|network| network.id).collect(),
        };
        (!scope.networks.is_empty()).then_some((scope, projects))
    }

    /// Returns the text of the shim's engine entry: the container's namespace and its engine-managed IPv4 addresses.
    fn engine_text(&self, container: &Endpoint) -> EngineText {
        let mut addresses = BTreeMap::new();
        let is_wanted = |it: &Endpoint| it.is_in(&container.namespace_id) && it.is_of_engine;
        for endpoint in self.endpoints.filter(is_wanted) {
            for address in &endpoint.addresses {
                if let IpAddr::V4(address) = address.addr() {
                    addresses.insert(endpoint.network.clone(), address);
                }
            }
        }
        EngineText {
            addresses,
            namespace: container.namespace.clone(),
        }
    }

    /// Forgets the faults of name servers whose endpoint or network is removed. Returns true if any faults remain.
    pub(super) fn prune_faults(&self) -> bool {
        let mut remains = false;
        self.faults.retain(NAMES, |key| {
            let object = key.split_once('/').map_or("", |(_, object)| object);
            let exists = self
                .endpoints
                .any(|it| it.id.as_str() == object || it.network.as_str() == object);
            remains |= exists;
            exists
        });
        remains
    }
}

impl Controller {
    /// Sets the order in which the container of an endpoint searches its networks for a name. The shim keeps this order
    /// until the next call, or until the container has left our networks.
    pub(crate) async fn set_view(&self, endpoint: &Endpoint, view: View) {
        self.0.names.set_view(endpoint, view).await;
        // An endpoint without an interface is rerouted later, when its interface exists.
        if !endpoint.interface.is_empty() {
            self.0.executor.reroute(endpoint);
        }
    }
}

/// Removes the shim's entries for containers and networks that no longer have endpoints. Returns the zone of each
/// remaining network.
fn take_over(
    shim: &Shim,
    entries: Vec<Entry>,
    endpoints: &Endpoints,
) -> BTreeMap<NetworkId, Lines> {
    let is_used = |key: &str| {
        endpoints.any(|it| key == key_of(&it.namespace_id) || key == dns::zone_key(&it.network))
    };
    let mut earlier = BTreeMap::new();
    // A container that has left our networks needs its engine's name server back. If the redirect cannot be removed,
    // the shim keeps the sockets and forwards all queries.
    let mut stuck = BTreeSet::new();
    for entry in &entries {
        if let Some(number) = dns::container_of(&entry.key)
            && entry.key == dns::engine_key(number)
            && !is_used(&dns::container_key(number))
            && !release(&EngineText::parse(&entry.text).namespace, number)
        {
            stuck.insert(number);
        }
    }
    for mut entry in entries {
        let network = dns::network_of(&entry.key);
        let container = dns::container_of(&entry.key);
        if network.is_none() && container.is_none() {
            // The entry belongs to the data path, so leave it alone.
            continue;
        }
        if let Some(number) = container.filter(|number| stuck.contains(number)) {
            if entry.key == dns::container_key(number) {
                entry.text = Scope::default().to_string();
            }
        } else if !is_used(&container.map_or(entry.key.clone(), dns::container_key)) {
            shim.remove(&entry.key);
            continue;
        }
        if let Some(network) = network {
            let lines = dns::text_of(&entry).unwrap_or_default();
            earlier.insert(network, lines.lines().map(str::to_owned).collect());
        }
        shim.put(entry);
    }
    earlier
}

/// Redirects the DNS queries of a container to our sockets, and passes the sockets to the name server. Reuses the query
/// sockets that the server already has.
fn intercept(shim: &Shim, container: &Endpoint) -> Result<(), AttachError> {
    let (mut namespace, id) = open(&container.namespace)?;
    if id != container.namespace_id {
        // The path now refers to another container's namespace, so there is nothing to do.
        return Ok(());
    }
    let key = key_of(&id);
    let (scope, existing) = shim
        .read(&key, |it| (it.text.clone(), sockets_of(it)))
        .unzip();
    let existing = existing
        .transpose()
        .map_err(|error| AttachError::Namespace {
            path: container.namespace.clone(),
            error,
        })?;
    namespace.set_loopback_up()?;
    let (sockets, relay) = namespace.intercept_queries(dns::SERVER, existing)?;
    let port = sockets.udp.local_addr().map_or(0, |address| address.port());
    let has_engine = relay.is_some();
    let descriptors = [sockets.udp.into(), sockets.tcp.into()].into_iter();
    let descriptors = descriptors.chain(sockets.other.map(Into::into)).collect();
    if let Some(relay) = relay {
        let text = EngineText {
            addresses: BTreeMap::new(),
            namespace: container.namespace.clone(),
        };
        shim.put(Entry {
            key: dns::engine_key(id.number()),
            text: text.to_string(),
            descriptors: vec![relay.tcp, relay.spare.into()],
        });
    }
    let text = scope.unwrap_or_else(|| Scope::default().to_string());
    shim.put(Entry {
        key,
        text,
        descriptors,
    });
    if has_engine {
        // Renewing reads the conntrack flows of all namespaces, which is slow, so the caller does not wait.
        tokio::task::spawn_blocking(move || {
            if let Err(error) = namespace.renew_query_flows(dns::SERVER, port) {
                warn!(%error, "programs that keep their socket for DNS queries find no names of other hosts");
            }
        });
    }
    Ok(())
}

/// Returns the key of the shim's entry with the sockets of a container.
pub(super) fn key_of(container: &NamespaceId) -> String {
    dns::container_key(container.number())
}

/// Returns copies of the UDP socket and the TCP listener on which a container's entry receives queries.
fn sockets_of(entry: &Entry) -> io::Result<(UdpSocket, TcpListener)> {
    match entry.descriptors.as_slice() {
        [udp, tcp, ..] => Ok((udp.try_clone()?.into(), tcp.try_clone()?.into())),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Removes the redirect of a container's DNS queries, if the container still runs, so that its engine answers them
/// again. Returns false if the queries still reach our sockets.
fn release(namespace: &Path, number: u64) -> bool {
    let released: Result<(), KernelError> = match open(namespace) {
        Ok((namespace, id)) if id.number() == number => namespace.release_queries(dns::SERVER),
        Ok(_) | Err(_) => Ok(()),
    };
    if let Err(error) = &released {
        warn!(namespace = %namespace.display(), %error, "the shim keeps the queries of a container that has left");
    }
    released.is_ok()
}
