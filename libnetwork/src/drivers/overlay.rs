//! Networks of the cluster. Containers of all hosts reach each other through the data path.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use base::tasks;
use ipnet::IpNet;
use networkdb::internal::Node;
use networkdb::{Closed, Key, Mirror, NetworkId, Raw, Table, Watch, WriteError};
use overlay_sync::Mac;
use overlay_sync::driver::{DataPath, DataPathError, InterfaceWatch, RegisterError};
use overlay_sync::kernel::container::{Interface, Namespace};
use overlay_sync::kernel::host_bridge::ForwardedPort;
use overlay_sync::kernel::{bridge_name, exposed};
use overlay_sync::model::isolation::Access;
use overlay_sync::model::record::{EndpointRecord, PeerRecord};
use overlay_sync::reconcile::QueryError;
use overlay_sync::reconcile::services::Balancing;
use overlay_sync::service::source::{is_balancer, record_key};
use tokio::net::TcpSocket;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::macs::{self, Macs};
use super::records::{further_keys, publish_names, record_keys};
use super::{Change, Driver, Gateway, Knock, Network, RefusedPorts, blocking, open, port_name};
use crate::discovery;
use crate::drivers::attach_error::{AttachError, DetachError};
use crate::model::endpoint::{Endpoint, EndpointRecords};
use crate::model::networks::NetworkDefinition;
use crate::model::tables::{delete, endpoint_table, peer_table};
use crate::store::leases::{Addresses, Asker, Disconnected, disk};
use crate::store::{ChangeError, Definitions};

/// Longest wait for the bridge of a network that this host has just joined or left.
const BRIDGE_WAIT: Duration = Duration::from_secs(5);

/// Pause between two attempts to find the bridge.
const BRIDGE_PAUSE: Duration = Duration::from_millis(5);

/// Longest wait for the virtual IPs of a network that this host has just joined.
const BALANCER_WAIT: Duration = Duration::from_secs(1);
/// Polling interval while this host waits for the virtual IPs.
const BALANCER_PAUSE: Duration = Duration::from_millis(20);

/// Timeout of a knock (a TCP probe). It covers the first retransmission.
const KNOCK_MAX: Duration = Duration::from_millis(1_500);

/// Start of the names of interfaces for container engines.
const ENGINE_PREFIX: &str = "dk";

/// Connects containers to the networks of the cluster.
#[derive(Debug)]
pub struct Overlay {
    db: Node,
    definitions: Definitions,
    addresses: Addresses,
    path: DataPath,
    /// The networks that this host has joined for its endpoints. The host leaves such a network when its last endpoint
    /// there is removed, unless it has to keep lasting entries.
    joined: Table<()>,
    macs: Macs,
    changes: Mutex<(InterfaceWatch, Watch<Disconnected>)>,
}

impl Overlay {
    /// Creates the driver of a host whose data path runs.
    pub async fn new(
        db: &Node,
        definitions: &Definitions,
        addresses: &Addresses,
        path: &DataPath,
    ) -> Result<Self, Closed> {
        let lost = addresses.watch_disconnected().await?;
        tasks::spawn(
            "balancer-addresses",
            addresses.clone().serve_balancer(path.clone()),
        );
        Ok(Self {
            joined: disk::own_table(db, "joined"),
            macs: Macs::new(db),
            db: db.clone(),
            definitions: definitions.clone(),
            addresses: addresses.clone(),
            path: path.clone(),
            changes: Mutex::new((path.follow_interfaces(), lost)),
        })
    }

    fn definition(&self, network: &NetworkId) -> Result<NetworkDefinition, AttachError> {
        let known = self.definitions.network_store.known();
        let found = known.find(network.as_str()).cloned();
        found.ok_or_else(|| AttachError::NoNetwork(network.to_string()))
    }

    /// Returns the path of a network's namespace, and the name of the bridge in that namespace. May have to wait,
    /// because the data path learns about a new definition with a short delay.
    async fn bridge(&self, network: &NetworkId) -> Result<(PathBuf, String), AttachError> {
        let bridge = bridge_name(self.definition(network)?.vni);
        let find = async {
            loop {
                match self.path.namespace(network).await {
                    // Retry only while this host is attached. The host can leave the network during an inspection, and
                    // then no bridge appears.
                    Err(DataPathError::Query(
                        QueryError::NoDataPath { .. } | QueryError::NotAttached(_),
                    )) if self.db.is_attached(network)
                        && !self.definitions.network_store.is_idle(network) =>
                    {
                        sleep(BRIDGE_PAUSE).await
                    }
                    found => return found,
                }
            }
        };
        let found = match timeout(BRIDGE_WAIT, find).await {
            Ok(found) => found,
            Err(_) => self.path.namespace(network).await,
        };
        Ok((found?, bridge))
    }

    /// Waits until the virtual IPs of a network work on this host, so that a container's first request succeeds.
    async fn await_balancer(&self, network: &NetworkId) {
        let mut services = self
            .definitions
            .service_store
            .of_network(network)
            .into_iter();
        if *self.path.balancing() != Balancing::On || services.all(|it| it.vip.is_none()) {
            return;
        }
        while self.bridge(network).await.is_ok()
            && let Ok(found) = self.path.plan_services(network).await
            && found.wanted.syncs.last_error.is_none()
            && (found.wanted.sources.is_empty() || found.operations > 0)
        {
            sleep(BALANCER_PAUSE).await;
        }
    }

    /// Waits until the data path has removed the namespace of a network that this host has left.
    async fn await_removal(&self, network: &NetworkId) {
        while self.path.namespace(network).await.is_ok()
            || self
                .path
                .leftovers()
                .await
                .is_ok_and(|left| left.contains(network))
        {
            sleep(BRIDGE_PAUSE).await;
        }
    }

    fn peers(&self, network: &NetworkId) -> Table<Raw> {
        self.db.typed_table(network, &peer_table())
    }

    fn names(&self, network: &NetworkId) -> Table<Raw> {
        self.db.typed_table(network, &endpoint_table())
    }

    /// Writes the records of an endpoint. Each address has one record in the peer table and one in the endpoint table.
    async fn publish(&self, endpoint: &Endpoint) -> Result<(), AttachError> {
        for (key, address) in record_keys(&endpoint.id).iter().zip(&endpoint.addresses) {
            let record = PeerRecord {
                endpoint: *address,
                mac: endpoint.mac(),
                vtep: self.path.local(),
                moves: 0,
            };
            let access = self.access(endpoint);
            let registered = self
                .path
                .register(&endpoint.network, key, &record, access, false);
            let names = self.names(&endpoint.network);
            registered.await.map_err(|it| macs::explain(it, &names))?;
        }
        self.publish_names(endpoint).await?;
        self.await_rules(&endpoint.network).await
    }

    /// Deletes the records of one address of an endpoint.
    async fn withdraw(&self, network: &NetworkId, key: &Key) -> Result<(), WriteError> {
        let names = self.names(network);
        for key in further_keys(&names, key) {
            delete(&names, key.as_str()).await?;
        }
        delete(&self.peers(network), key.as_str()).await?;
        delete(&names, key.as_str()).await
    }

    /// Returns the access fields that an endpoint's records have in an isolated network.
    fn access(&self, endpoint: &Endpoint) -> Option<Access> {
        self.is_isolated(&endpoint.network).then(|| Access {
            port: port_name(&endpoint.id),
            ..endpoint.access()
        })
    }

    /// Waits until the kernel has the rules of an isolated network. Returns at once for other networks.
    async fn await_rules(&self, id: &NetworkId) -> Result<(), AttachError> {
        let known = self.definitions.network_store.known();
        let Some(network) = known.get(id).filter(|it| it.is_isolated()) else {
            return Ok(());
        };
        let name = &network.name;
        let set = self.path.await_rules(id, network.options.isolated).await;
        set.map_err(|it| {
            AttachError::Request(format!(
                "this host cannot isolate the containers of network {name}: {it}"
            ))
        })
    }

    async fn publish_names(&self, endpoint: &Endpoint) -> Result<(), RegisterError> {
        Ok(publish_names(&self.names(&endpoint.network), &self.definitions, endpoint).await?)
    }

    /// Returns true if another program has announced containers of this host in a network.
    fn has_other_containers(&self, network: &NetworkId) -> bool {
        let me = self.db.id();
        let mut peers = self.peers(network).iter();
        peers.any(|peer| peer.owner == *me && !is_balancer(me.name(), peer.key.as_str()))
    }
}

#[async_trait]
impl Driver for Overlay {
    fn name(&self) -> &str {
        "overlay"
    }

    fn gateway(&self) -> Gateway {
        Gateway::Shared
    }

    fn is_encrypted(&self, network: &NetworkId) -> bool {
        self.definition(network)
            .is_ok_and(|it| it.options.encrypted)
    }

    fn is_isolated(&self, network: &NetworkId) -> bool {
        let known = self.definitions.network_store.known();
        known
            .get(network)
            .is_some_and(NetworkDefinition::is_isolated)
    }

    async fn find_network(&self, id_or_name: &str) -> Result<Option<Network>, AttachError> {
        match self.definitions.network_store.get(id_or_name).await {
            Ok(definition) => Ok(Some(Network {
                id: definition.id(),
                name: definition.name,
                driver: self.name().to_owned(),
                subnets: Some(definition.subnets),
                internal: definition.internal,
                icc: true,
            })),
            Err(ChangeError::Undefined(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    async fn set_up(
        &self,
        network: &Network,
        _ports: &BTreeSet<ForwardedPort>,
    ) -> Result<RefusedPorts, AttachError> {
        let definition = self.definition(&network.id)?;
        let known = self.definitions.network_store.known();
        if let Some(conflict) = known.attach_conflict(&definition, &[]) {
            return Err(conflict.into());
        }
        let store = &self.definitions.network_store;
        if !store.is_active(&network.id).await {
            let joined = self.joined.unsynced();
            joined.put(network.id.as_str(), &()).await?;
            store.activate(&definition).await?;
            // A timeout is ignored: the balancer reports its own faults, and must not keep containers from starting.
            drop(timeout(BALANCER_WAIT, self.await_balancer(&network.id)).await);
        }
        Ok(Vec::new())
    }

    async fn tear_down(&self, network: &NetworkId) -> Result<(), DetachError> {
        self.macs.forget(network).await?;
        let joined = self.joined.get(network.as_str());
        if joined.is_ok_and(|it| it.is_some()) && !self.has_other_containers(network) {
            self.definitions.network_store.release(network).await?;
            // Delete the entry in `joined` last. If the agent crashes before that, the next start joins the network and
            // leaves it again.
            drop(timeout(BRIDGE_WAIT, self.await_removal(network)).await);
            delete(&self.joined, network.as_str()).await?;
        }
        Ok(())
    }

    async fn assign(
        &self,
        network: &Network,
        endpoint: &Key,
        asker: &Asker,
        ip: Option<IpAddr>,
    ) -> Result<Option<Vec<IpNet>>, AttachError> {
        let id = &network.id;
        let subnets = self.definition(id)?.subnets;
        let assigned = self
            .addresses
            .assign(id, subnets, endpoint, Some(asker), ip)
            .await?;
        Ok(Some(assigned))
    }

    async fn set_holder(&self, endpoint: &Endpoint, name: &str) -> Result<(), DetachError> {
        let Endpoint { network, id, .. } = endpoint;
        Ok(self.addresses.set_holder(network, id, name).await?)
    }

    fn other_mac(&self, endpoint: &Endpoint) -> Option<Mac> {
        self.macs.other(endpoint, &self.peers(&endpoint.network))
    }

    async fn keep_mac(&self, endpoint: &Endpoint) -> Result<(), AttachError> {
        Ok(self.macs.keep(endpoint).await?)
    }

    async fn connect(
        &self,
        network: &Network,
        endpoint: &Endpoint,
        mut container: Namespace,
    ) -> Result<String, AttachError> {
        if self.definition(&network.id)?.options.encrypted {
            let encrypted = self.definitions.feed.await_encryption(&network.id).await;
            encrypted.map_err(|error| AttachError::NoEncryption {
                name: network.name.clone(),
                reason: error.to_string(),
            })?;
        }
        let (path, bridge) = self.bridge(&network.id).await?;
        self.await_rules(&network.id).await?;
        let interface = Interface {
            port: port_name(&endpoint.id),
            mac: endpoint.mac(),
            addresses: endpoint.addresses.clone(),
            gateways: Vec::new(),
        };
        let of_engine = endpoint.is_starting.then(|| engine_port(&endpoint.id));
        let of_host = endpoint
            .is_exposed
            .then(|| exposed::interface_name(network.name.as_str(), &network.id));
        let fixed = endpoint.fixed_interface().map(str::to_owned);
        blocking(move || {
            let (mut namespace, _) = open(&path)?;
            match of_engine.or(of_host.clone()) {
                Some(name) => {
                    namespace.connect_host(&bridge, &container, &interface, &name)?;
                    of_host.map_or(Ok(()), |_| exposed::configure(&name, &interface.addresses))?;
                    Ok(name)
                }
                None => {
                    Ok(namespace.connect(&bridge, &mut container, &interface, fixed.as_deref())?)
                }
            }
        })
        .await
    }

    async fn announce(&self, endpoint: &Endpoint) -> Result<bool, AttachError> {
        let network = &endpoint.network;
        let id = &endpoint.id;
        if self.addresses.is_disconnected(network, id) {
            return Ok(false);
        }
        for key in record_keys(id).iter().skip(endpoint.addresses.len()) {
            if let Ok(Some(_)) = self.names(network).get(key.as_str()) {
                self.withdraw(network, key).await?;
            }
        }
        let published = self.peers(network).get(id.as_str());
        let is_elsewhere = |record: PeerRecord| record.vtep != self.path.local();
        let access = self.access(endpoint);
        let lacks_access = |key: &Key| {
            let held = self.peers(network).get(key.as_str()).ok().flatten();
            held.is_some_and(|it| Access::of_record(&it.value) != access)
        };
        match published {
            Ok(_) if access.is_some() && record_keys(id).iter().any(lacks_access) => {
                self.publish(endpoint).await?;
            }
            Ok(None) => self.publish(endpoint).await?,
            // The record has an old address of this host, so write it again.
            Ok(Some(entry)) if PeerRecord::decode(&entry.value).is_ok_and(is_elsewhere) => {
                self.publish(endpoint).await?;
            }
            Ok(Some(_)) => self.publish_names(endpoint).await?,
            Err(_) => {}
        }
        Ok(true)
    }

    async fn rename(&self, endpoint: &Endpoint) -> Result<(), AttachError> {
        match endpoint.mac {
            Some(_) => self.publish(endpoint).await?,
            None => self.publish_names(endpoint).await?,
        }
        Ok(())
    }

    async fn disconnect(&self, network: &NetworkId, endpoint: &Key) -> Result<(), DetachError> {
        if !self.db.is_attached(network) {
            return Ok(());
        }
        delete(&discovery::table(&self.db, network), endpoint.as_str()).await?;
        for key in record_keys(endpoint) {
            self.withdraw(network, &key).await?;
        }
        // Without a namespace there is no interface either.
        let Ok(path) = self.path.namespace(network).await else {
            return Ok(());
        };
        let port = port_name(endpoint);
        blocking(move || match open(&path) {
            Ok((mut namespace, _)) => Ok(namespace.disconnect(&port)?),
            Err(_) => Ok(()),
        })
        .await
    }

    async fn release(&self, network: &NetworkId, endpoint: &Key) -> Result<(), DetachError> {
        // No sync is needed here. The removal of the endpoint follows, and syncs the disk.
        Ok(self.addresses.free(network, endpoint, false).await?)
    }

    async fn ports(&self, network: &Network) -> Result<BTreeSet<String>, AttachError> {
        let (path, bridge) = self.bridge(&network.id).await?;
        blocking(move || Ok(open(&path)?.0.ports(&bridge)?)).await
    }

    async fn remove_port(&self, network: &Network, port: &str) -> Result<(), AttachError> {
        let (path, _) = self.bridge(&network.id).await?;
        let port = port.to_owned();
        blocking(move || Ok(open(&path)?.0.disconnect(&port)?)).await
    }

    async fn set_mtu(&self, endpoint: &Endpoint, mtu: u32) -> Result<bool, AttachError> {
        let Ok(outer) = self.path.namespace(&endpoint.network).await else {
            return Ok(false);
        };
        if super::set_pair_mtu(outer, endpoint, mtu).await? {
            // The data path refuses a larger MTU until the containers have it, so let it retry. The call fails only if
            // the data path has stopped.
            self.path.retry_layouts().await.ok();
        }
        Ok(true)
    }

    async fn names(&self, network: &NetworkId) -> Option<Mirror<EndpointRecord>> {
        let records: Table<EndpointRecords> = self.db.typed_table(network, &endpoint_table());
        // Fails only if the node has stopped.
        records.mirror("").await.ok()
    }

    async fn unrecorded(&self, network: &NetworkId) -> Option<BTreeSet<IpAddr>> {
        // If the data path has stopped, the answer is unknown.
        self.path.adopted(network).await.ok().flatten()
    }

    async fn inner_gateway(
        &self,
        network: &NetworkId,
    ) -> Result<Option<(PathBuf, IpAddr)>, AttachError> {
        let definition = self.definition(network)?;
        let (path, _) = self.bridge(network).await?;
        let gateway = definition.options.gateways_of(definition.subnets).next();
        Ok(gateway.map(|it| (path, it.addr())))
    }

    async fn knock(&self, network: &NetworkId, to: SocketAddr) -> Option<Knock> {
        let subnet = self
            .definition(network)
            .ok()?
            .subnets
            .iter()
            .find(|it| it.contains(&to.ip()))?;
        let balancer = self
            .peers(network)
            .get(record_key(self.db.id().name(), &subnet).as_str())
            .ok()??;
        let from = PeerRecord::decode(&balancer.value).ok()?.endpoint.addr();
        let path = self.path.namespace(network).await.ok()?;
        let socket = blocking(move || Namespace::open(&path)?.probing_socket(from))
            .await
            .ok()?;
        Some(
            match timeout(KNOCK_MAX, TcpSocket::from_std_stream(socket).connect(to)).await {
                Ok(Ok(_)) => Knock::Accepted,
                Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => Knock::Refused,
                Ok(Err(_)) | Err(_) => Knock::Unanswered,
            },
        )
    }

    async fn changed(&self) -> Option<Change> {
        let (interfaces, lost) = &mut *self.changes.lock().await;
        tokio::select! {
            changed = interfaces.changed() => changed.map(Change::LinksOf),
            lost = lost.next() => lost.map(|_| Change::Anything),
        }
    }
}

/// Returns the name that an endpoint's interface has on the host, before a container engine moves it into a container.
pub(crate) fn engine_port(endpoint: &Key) -> String {
    format!("{ENGINE_PREFIX}{:.12}", endpoint.as_str())
}
