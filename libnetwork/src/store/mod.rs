//! The definitions of a running cluster, and the addresses of its containers ([`leases`]).
//!
//! All hosts are attached to the network [`CLUSTER`]. Every host stores its tables, so definitions outlive any host. Hosts
//! create a definition with the consent of all live hosts. The rules are in [`networks`](crate::model::networks) and
//! [`services`](crate::model::services).
//!
//! [`Definitions`] is the handle for programs. It consists of these parts:
//!
//! | part | files | job |
//! |---|---|---|
//! | `NetworkStore` | `networks`, `encryption`, `copies` | reads, creates and changes networks |
//! | `ServiceStore` | `services`, `service_index`, `vips` | does the same for services |
//! | `ChangeLog` | `commands`, `changes`, `merge` | writes a command once it has passed `check`, and merges concurrent ones |
//! | `Backends` | `backends`, `service_records` | knows the containers of services, and their health |
//! | `Feed` | `feed`, `balancer`, `near` | passes networks and services to the data path |
//!
//! `upkeep` is the background task, and `aside` handles what this host has set aside.
//!
//! The agent, the simulators and the tests all read and write definitions through `NetworkStore` and `ServiceStore`.
//! `commands` refuses encryption and isolation unless every host is known to support them. `keeping` keeps this host in
//! the networks with lasting entries of users. `stranded` finds the services whose hosts are all down.
//!
//! Tests: `simulate-containers`.

mod aside;
mod backends;
mod balancer;
mod changes;
mod check;
mod commands;
mod copies;
mod encryption;
mod errors;
mod feed;
mod keeping;
pub mod leases;
mod merge;
mod near;
mod networks;
mod service_index;
mod service_records;
mod services;
mod stranded;
mod upkeep;
mod vips;

use std::collections::BTreeMap;
use std::sync::Arc;

use ipnet::IpNet;
use networkdb::internal::Node;
use networkdb::internal::engine::{ConsentRule, Decision, Proposal};
use networkdb::{Closed, Entry, Mirror, NetworkId};
use overlay_sync::driver::DataPath;
use tokio::sync::watch;

pub(crate) use self::backends::{Replica, Trouble, Troubles, obstacle};
use self::changes::ChangeLog;
pub use self::commands::Run;
pub use self::copies::COPY_TABLE;
pub use self::errors::{ChangeError, CreateError, EncryptionError, Undefined};
pub(crate) use self::near::NearServices;
pub use self::networks::NetworkStore;
pub(crate) use self::networks::{Remover, routes};
use self::service_index::ServiceIndex;
pub(crate) use self::service_index::ServiceWatch;
pub use self::service_records::ServiceRecord;
pub use self::services::{ServiceStore, VipRequest};
pub use self::{
    aside::{Aside, AsideKind, set_aside},
    backends::Backends,
    check::{check_network, check_service},
    feed::Feed,
    keeping::{KeepError, LastingWrite},
    stranded::{Stranded, stranded_services},
};
use crate::fault::{Fault, Registry};
#[doc(inline)]
pub use crate::hosts::encryption_default::{encrypts_new_networks, is_plain_by_upgrade};
use crate::hosts::list::Hosts;
use crate::hosts::membership::Membership;
#[doc(inline)]
pub(crate) use crate::hosts::membership::records::hosts;
pub use crate::model::addresses::defaults::RemovedNetwork;
use crate::model::changes::Set;
use crate::model::local_network::Network;
use crate::model::networks::{Name, NetworkDefinition, Networks, check_removal};
use crate::model::services::ServiceDefinition;
pub use crate::model::tables::CLUSTER;
use crate::model::tables::{
    Decoded, NETWORKS, SECURITY, SERVICES, cluster, each_record, network_in, table, table_name,
};

/// The definitions of networks and services. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Definitions {
    pub(crate) node: Node,
    /// Networks that this host was attached to when it started.
    resumed: Arc<[NetworkId]>,
    /// The networks of the cluster.
    pub network_store: NetworkStore,
    /// The services of the cluster.
    pub service_store: ServiceStore,
    /// The containers of the services.
    pub backends: Backends,
    /// The source from which the data path gets networks and services.
    pub feed: Feed,
    /// The hosts of the cluster.
    pub membership: Membership,
    /// The faults of this host.
    pub faults: Registry,
}

/// A definition that was created, or that existed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Created<T> {
    /// The definition.
    pub definition: T,
    /// False if an equal definition existed.
    pub is_new: bool,
}

impl Definitions {
    /// Installs the rules by which this host accepts the definitions of other hosts. The rules apply as soon as it is
    /// attached to [`CLUSTER`]. Run [`Definitions::maintain`] in a task as well.
    pub async fn open(node: &Node) -> Result<Self, Closed> {
        let decoded = Decoded::default();
        let index = ServiceIndex::new(node, "");
        set_consent_rules(node, &decoded, index.clone()).await?;
        let resumed = node.networks().into();
        let faults = Registry::default();
        let membership = Membership::open(node, decoded.clone(), faults.clone()).await?;
        let log = ChangeLog {
            node: node.clone(),
            membership: membership.clone(),
            changing: Arc::default(),
            faults: faults.clone(),
        };
        let network_store = NetworkStore {
            node: node.clone(),
            membership: membership.clone(),
            records: table(node, NETWORKS),
            decoded,
            log: log.clone(),
            keeping: Arc::default(),
        };
        let service_store = ServiceStore {
            node: node.clone(),
            records: table(node, SERVICES),
            index,
            networks: network_store.clone(),
            log,
        };
        let backends = Backends {
            node: node.clone(),
            membership: membership.clone(),
            observed: watch::Sender::default(),
        };
        let feed = Feed {
            node: node.clone(),
            membership: membership.clone(),
            faults: faults.clone(),
            services: service_store.clone(),
            backends: backends.clone(),
            local: watch::Sender::default(),
            near: watch::Sender::default(),
            wireguard: Arc::default(),
        };
        Ok(Self {
            node: node.clone(),
            resumed,
            network_store,
            service_store,
            backends,
            feed,
            membership,
            faults,
        })
    }

    /// Sets the version that [`Definitions::maintain`] publishes for this host. Default: that of this crate.
    #[must_use]
    pub fn with_version(self, version: &str) -> Self {
        self.membership.set_version(version.to_owned());
        self
    }

    /// Returns the hosts of the cluster.
    pub async fn hosts(&self) -> Result<Hosts, Closed> {
        self.membership.hosts().await
    }

    /// Publishes the record of this host, and keeps the definitions in use from being removed. Returns when the node
    /// stops.
    pub async fn maintain(self) {
        let hosts = self.membership.clone().run_unless_started();
        tokio::join!(biased; upkeep::run(&self), hosts, self.network_store.keep_copies());
    }

    /// Returns a copy of the records of networks. Wait for its changes, and read the networks again.
    pub async fn watch_networks(&self) -> Result<Mirror<Vec<u8>>, Closed> {
        self.network_store.records.mirror("").await
    }

    /// Returns a subnet that a new network can have, `None` if none is left.
    pub async fn free_subnet(&self, name: &Name) -> Result<Option<IpNet>, Closed> {
        let hosts = self.membership.settled_hosts().await?;
        let occupied = self.network_store.occupied(&hosts).await?;
        let subnet = self.network_store.known().default_subnet(name, &occupied);
        Ok(subnet.map(IpNet::V4))
    }

    /// Removes a network, given by id or name, unless hosts are attached to it or services are defined in it.
    pub async fn remove_network(&self, id_or_name: &str) -> Result<(), ChangeError> {
        self.remove_network_for(Remover::Operator, id_or_name).await
    }

    pub(crate) async fn remove_network_for(
        &self,
        remover: Remover,
        id_or_name: &str,
    ) -> Result<(), ChangeError> {
        self.membership.attach().await?;
        let log = &self.network_store.log;
        let is_disputed = |id: &NetworkId| {
            !log.held::<NetworkDefinition>(id.as_str())
                .disputes()
                .is_empty()
        };
        loop {
            let id = match self.network_store.record(id_or_name) {
                Ok((_, network)) => network.id(),
                // The network is gone, but a concurrent command has changed it. This call confirms the removal.
                Err(error) => NetworkId::new(id_or_name)
                    .ok()
                    .filter(is_disputed)
                    .ok_or(error)?,
            };
            self.end_unused_services(&id).await?;
            let hosts = self.network_store.users_of(&id).await?;
            let services = self.service_store.of_network(&id);
            check_removal(&hosts, services.iter().map(|it| &it.name))?;
            let _changing = log.changing.lock().await;
            let held = log.held::<NetworkDefinition>(id.as_str());
            let mut removal = log.new_change(&held, Set::new(), None);
            removal.removed = networks::remembered(&held, remover);
            if log.commit(&held, &[removal]).await? {
                return Ok(());
            }
        }
    }

    /// Removes the services of a network that labels have defined and that have no containers.
    async fn end_unused_services(&self, network: &NetworkId) -> Result<(), ChangeError> {
        let mut services = self.service_store.of_network(network);
        services.retain(|service| service.is_from_labels);
        if services.is_empty() || !self.backends.knows_containers(network).await? {
            return Ok(());
        }
        let records = self.service_records(network).unwrap_or_default();
        let held = self.backends.held_services();
        for service in services.iter().filter(|it| {
            !records.contains_key(&it.key()) && !held.contains(&it.key().to_ascii_lowercase())
        }) {
            self.service_store.replace(service, None).await?;
        }
        Ok(())
    }

    /// Removes a service. Its network need not be defined.
    pub async fn remove_service(&self, network: &str, name: &str) -> Result<(), ChangeError> {
        self.service_store.remove(network, name).await
    }

    /// Returns the records of a network by the [key](ServiceDefinition::key) of their service. Returns `None` if this
    /// host is not attached to the network.
    #[must_use]
    pub fn service_records(
        &self,
        network: &NetworkId,
    ) -> Option<BTreeMap<String, Vec<ServiceRecord>>> {
        self.backends.records(network)
    }

    /// Returns the node id of the host whose command has left a network as it is, or has removed it.
    #[must_use]
    pub fn network_author(&self, id: &str) -> Option<String> {
        self.network_store
            .log
            .held::<NetworkDefinition>(id)
            .author()
    }

    /// Does the same for the service with a key.
    #[must_use]
    pub fn service_author(&self, key: &str) -> Option<String> {
        self.network_store
            .log
            .held::<ServiceDefinition>(key)
            .author()
    }

    /// Selects whether every new network of the cluster is encrypted. Existing ones stay as they are.
    ///
    /// A host that lacks the tables of its cluster then continues without them.
    pub async fn encrypt_new_networks(&self, is_on: bool) -> Result<(), EncryptionError> {
        self.network_store.set_encryption_default(is_on).await
    }

    /// Passes the layouts of all networks to the data path of this host, now and after each change. Adds the
    /// [underlay](crate::hosts::underlay) to the record of this host. `port` is that of VXLAN. Ends with the data path.
    pub async fn serve_data_path(self, path: DataPath, port: u16) {
        tokio::select! {
            biased;
            () = self.feed.serve_networks(&path, port) => {}
            _ = self.feed.exchange_hosts(&path) => {}
        }
    }

    /// Returns the faults of networks of this host whose subnets hide its routes.
    #[must_use]
    pub fn hidden_routes(&self, networks: &[Network]) -> Vec<Fault> {
        let local = self.feed.local.borrow();
        let faults = local.iter().flat_map(|it| it.hidden_routes(networks));
        faults.collect()
    }

    /// Returns the MTU of this host's route to the outside, `None` if it is not known.
    #[must_use]
    pub fn outside_mtu(&self) -> Option<u32> {
        self.feed.local.borrow().as_ref()?.outside_mtu
    }
}

/// Sets the rules by which this host accepts or rejects the networks and services that other hosts propose.
async fn set_consent_rules(
    node: &Node,
    decoded: &Decoded,
    services: ServiceIndex,
) -> Result<(), Closed> {
    let known = decoded.clone();
    let store = Arc::clone(node.store());
    let me = node.id().clone();
    let rule = move |new: &Entry<Vec<u8>>, others: &[Entry<Vec<u8>>]| {
        let others = known.networks(others.iter().cloned());
        let new = NetworkDefinition::decode(&new.key, &new.value);
        decide(new.map(|new| {
            let used = || copies::deleted_networks(&store, &me, &others).conflict(&new);
            let conflict = others.conflict(&new).or_else(used).map(|it| it.to_string());
            let conflict = conflict.or_else(|| encryption::objection(&store, &new));
            conflict.map_or(Ok(Vec::new()), Err)
        }))
    };
    table(node, NETWORKS).set_consent_rule(rule).await?;
    let store = Arc::clone(node.store());
    let me = node.id().clone();
    let rule = ConsentRule::new(move |new: &Proposal| {
        let new = ServiceDefinition::decode(&new.key, &new.value);
        decide(new.map(|new| {
            let mut rivals = services.rivals(&new);
            rivals.retain(|it| it.key() != new.key());
            let conflict = new.conflict(&rivals);
            match conflict.or_else(|| new.port_conflict(new.ports.published(), rivals)) {
                Some(conflict) => Err(conflict.to_string()),
                None => leases::accept_vip(&store, &me, &new).map_err(|it| it.to_string()),
            }
        }))
    });
    node.set_consent_rule(&cluster(), &table_name(SERVICES), rule)
        .await
}

/// Returns the networks that a host knows, without waiting for the others.
#[must_use]
pub fn known_networks(node: &Node) -> Networks {
    let records = table(node, NETWORKS).iter();
    records.filter_map(|record| network_in(&record)).collect()
}

/// Returns the services that a host knows, without waiting for other hosts. The result can include services whose
/// network was removed.
#[must_use]
pub fn known_services(node: &Node) -> Vec<ServiceDefinition> {
    let records = table(node, SERVICES).iter();
    records.filter_map(|record| service_in(&record)).collect()
}

/// Follows the definitions of a network's services.
pub(crate) async fn watch_services(node: &Node, network: &NetworkId) -> Option<ServiceWatch> {
    let index = ServiceIndex::new(node, &format!("{network}/"));
    index.watch(node).await.ok()
}

/// Decodes the record of a service. Ignores invalid ones.
fn service_in(entry: &Entry<Vec<u8>>) -> Option<ServiceDefinition> {
    ServiceDefinition::decode(&entry.key, &entry.value).ok()
}

/// Converts a result into a decision. The outer error means an invalid definition, the inner error a conflict.
fn decide(answer: Result<Result<Vec<u8>, String>, impl ToString>) -> Decision {
    match answer {
        Ok(Ok(answer)) => Decision::Accept(answer),
        Ok(Err(conflict)) => Decision::Reject(conflict),
        Err(error) => Decision::Reject(error.to_string()),
    }
}
