//! Information that hosts share about the containers of services, in addition to their endpoint records.
//!
//! A host publishes a [`Trouble`] for each of its containers that fails in a service. A host also *holds* each service
//! that is named in the labels of one of its containers, even a stopped container. A held service is not removed
//! automatically.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use networkdb::internal::{Node, NodeTag};
use networkdb::{Closed, NetworkId, Raw, Table, TableName, WriteError};
use overlay_sync::model::record::{EndpointRecord, Protocol};
use overlay_sync::service::PortLimits;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::{ServiceRecord, each_record};
use crate::hosts::membership::Membership;
use crate::model::services::{Labels, Port, ServiceDefinition};
use crate::model::tables::{cluster, delete, endpoint_table, stored_table};

/// Table with the troubles. Each key begins with the id of an endpoint.
const TROUBLES: &str = "service-troubles";

/// Table that lists which engine on which host holds a service. Its keys are `NETWORK/SERVICE/ENGINE/HOST`, with the
/// name of the service in lower case.
const HOLDERS: &str = "service-holders";

/// The containers of all services, and what the hosts report about them. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Backends {
    pub(super) node: Node,
    pub(super) membership: Membership,
    /// The troubles that this host has detected in containers of other hosts. It checks such containers only while the
    /// agent of their host does not answer.
    pub(crate) observed: watch::Sender<Vec<Trouble>>,
}

/// The failure of a running container to answer on the ports of its services.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Trouble {
    /// The keys of the affected services. If the container is listed for discovery, the discovery key is included
    /// too.
    pub(crate) services: Vec<String>,
    pub(crate) addresses: Vec<IpAddr>,
    /// The ports on which the container does not answer. `None` means all ports.
    pub(crate) ports: Option<BTreeSet<(Protocol, u16)>>,
    /// The cause, worded to follow "container NAME".
    pub(crate) cause: String,
}

/// Troubles by the key of a service, and the address of a container.
pub(crate) type Troubles = BTreeMap<(String, IpAddr), Trouble>;

/// One address of a running container in a service.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Replica {
    pub(crate) name: String,
    pub(crate) host: NodeTag,
    pub(crate) address: IpAddr,
    /// False if its host has failed.
    pub(crate) is_visible: bool,
    pub(crate) is_ready: bool,
    /// True if the drain of its host has taken it out of the service.
    pub(crate) is_drained: bool,
    /// The service settings that the container's labels request.
    pub(crate) labels: Labels,
    /// The limits for the published ports that lead to the container.
    pub(crate) limits: Option<PortLimits>,
    /// The user who runs the container without root.
    pub(crate) user: Option<String>,
}

impl From<ServiceRecord> for Replica {
    fn from(found: ServiceRecord) -> Self {
        let record = found.record;
        Self {
            name: record.name,
            host: found.host.tag(),
            address: record.endpoint_ip,
            is_visible: found.is_visible,
            is_ready: !record.is_service_disabled,
            // A host applies its drain itself, so its containers stay in use while its agent is down.
            is_drained: found.is_drained && record.is_service_disabled,
            limits: PortLimits::of_record(&record.ingress_ports),
            labels: Labels::of_record(record.ingress_ports),
            user: found.user,
        }
    }
}

/// Returns why no container of a service answers on `port`, or on any port if that is `None`. Returns `None` if a
/// container answers, or if no container runs.
pub(crate) fn obstacle(
    key: &str,
    port: Option<&Port>,
    replicas: &[Replica],
    troubles: &Troubles,
) -> Option<String> {
    let target = port.map(|it| (it.config.protocol, it.target()));
    let is_closed = |ports: &BTreeSet<_>| target.is_some_and(|it| ports.contains(&it));
    let causes = replicas.iter().filter(|it| it.is_visible).map(|replica| {
        let trouble = troubles.get(&(key.to_owned(), replica.address));
        let trouble = trouble.filter(|it| it.ports.as_ref().is_none_or(is_closed));
        let unready = (!replica.is_ready)
            .then_some("is not ready: it is starting, stopping, paused or unhealthy");
        let is_narrower = |(port, limits): (&Port, &PortLimits)| {
            let subnets = port.addresses.into_iter().collect();
            let admit = |is_v6| limits.admit((&port.config, None), &subnets, is_v6);
            !admit(false) && !admit(true)
        };
        let narrower = port.zip(replica.limits.as_ref()).is_some_and(is_narrower);
        let narrower = narrower.then_some("has a label networkdb.publish that excludes this port");
        let cause = narrower
            .or(replica.is_drained.then_some("is on a drained host"))
            .or(trouble.map(|it| it.cause.as_str()))
            .or(unready)?;
        Some(format!("container {} {cause}", replica.name))
    });
    causes.collect::<Option<BTreeSet<String>>>()?.pop_first()
}

/// Returns troubles by service and address.
fn by_address(troubles: impl Iterator<Item = Trouble>) -> Troubles {
    let mut all = Troubles::new();
    for trouble in troubles {
        for key in &trouble.services {
            for ip in &trouble.addresses {
                all.insert((key.clone(), *ip), trouble.clone());
            }
        }
    }
    all
}

impl Backends {
    pub(crate) fn trouble_table(&self) -> Table<Raw> {
        let name = TableName::new(TROUBLES).expect("a short name");
        self.node.typed_table(&cluster(), &name)
    }

    /// Returns the troubles that live hosts have reported, and those that this host has observed on hosts without a
    /// running agent.
    pub(crate) fn troubles(&self) -> Troubles {
        let reported = self
            .trouble_table()
            .iter()
            .filter_map(|it| serde_json::from_slice(&it.value).ok());
        by_address(reported.chain(self.observed.borrow().clone()))
    }

    /// Returns why containers do not answer, by the key of their service and their address.
    #[must_use]
    pub fn trouble_causes(&self) -> BTreeMap<(String, IpAddr), String> {
        self.troubles()
            .into_iter()
            .map(|(at, it)| (at, it.cause))
            .collect()
    }

    /// Returns the causes of this host's troubles, by the key of their service and their address. The flag is true if
    /// the container answers on no port of that service.
    #[must_use]
    pub fn own_trouble_causes(&self) -> BTreeMap<(String, IpAddr), (String, bool)> {
        let all = by_address(self.own_troubles().into_values().flatten()).into_iter();
        all.map(|(at, it)| (at, (it.cause, it.ports.is_none())))
            .collect()
    }

    /// Returns the troubles that this host has reported, by their keys.
    pub(crate) fn own_troubles(&self) -> BTreeMap<String, Option<Trouble>> {
        let own = self
            .trouble_table()
            .iter()
            .filter(|it| it.owner == *self.node.id());
        own.map(|it| (it.key.to_string(), serde_json::from_slice(&it.value).ok()))
            .collect()
    }

    /// Publishes a trouble. `None` withdraws it.
    pub(crate) async fn set_trouble(
        &self,
        key: &str,
        trouble: Option<&Trouble>,
    ) -> Result<(), WriteError> {
        let table = self.trouble_table();
        match trouble.map(|it| serde_json::to_vec(it).expect("texts and numbers are JSON")) {
            Some(value) => table.put(key, &value).await.map(drop),
            None => delete(&table, key).await,
        }
    }

    /// Returns why no container of a service answers on a port. Returns `None` if a container answers, or if this host
    /// does not know.
    #[must_use]
    pub fn port_obstacle(&self, service: &ServiceDefinition, port: &Port) -> Option<String> {
        let records = self.records(&service.network)?.remove(&service.key());
        let replicas: Vec<Replica> = records.into_iter().flatten().map(Replica::from).collect();
        match replicas.iter().any(|it| it.is_visible) {
            true => obstacle(&service.key(), Some(port), &replicas, &self.troubles()),
            false => Some("the service has no running container".to_owned()),
        }
    }

    /// Returns the names and the hosts of the ready containers of a network, by the key of their service. Returns `None`
    /// until this host knows all containers of the network.
    pub async fn ready_containers(
        &self,
        network: &NetworkId,
    ) -> Result<Option<BTreeMap<String, BTreeSet<(String, NodeTag)>>>, Closed> {
        let is_known = self.knows_containers(network).await?;
        let Some(services) = self.records(network).filter(|_| is_known) else {
            return Ok(None);
        };
        let troubles = self.troubles();
        let ready = services.into_iter().map(|(key, records)| {
            let is_ready = |it: &Replica| {
                it.is_visible && obstacle(&key, None, std::slice::from_ref(it), &troubles).is_none()
            };
            let replicas = records.into_iter().map(Replica::from).filter(is_ready);
            let named = replicas.map(|it| (it.name, it.host)).collect();
            (key, named)
        });
        Ok(Some(ready.collect()))
    }

    /// Returns true if the agent of a host does not answer.
    pub(crate) fn has_absent_hosts(&self) -> bool {
        self.membership.map().has_down_hosts()
    }

    /// Returns the records of ready containers on running hosts whose agents are down. No agent updates these records.
    pub(crate) fn unattended(&self, network: &NetworkId) -> Vec<EndpointRecord> {
        let map = self.membership.map();
        let table = endpoint_table();
        let mut found = Vec::new();
        self.node.walk(network, &table, |_, value, owner| {
            let record = (!map.is_up(owner)).then(|| EndpointRecord::decode(value).ok());
            found.extend(
                record
                    .flatten()
                    .filter(|it| !it.service_id.is_empty() && !it.is_service_disabled),
            );
        });
        found
    }

    fn holder_table(&self) -> Table<()> {
        self.node.typed_table(&cluster(), &stored_table(HOLDERS))
    }

    /// Returns the lower-case keys of the services that are named in the labels of some container, on any host that
    /// is up or may return.
    pub(crate) fn held_services(&self) -> BTreeSet<String> {
        let ended = self.membership.map().lives().ended();
        let mut keys = BTreeSet::new();
        let holders = stored_table(HOLDERS);
        each_record(self.node.store(), &holders, "", |record, _| {
            if record.value().is_some() || !ended.contains(&record.owner().node.tag()) {
                keys.extend(record.key().rsplitn(3, '/').nth(2).map(str::to_owned));
            }
        });
        keys
    }

    /// Returns the keys of the services that an engine of this host holds.
    pub(crate) fn services_held_by(&self, engine: &str) -> BTreeSet<String> {
        let suffix = format!("/{engine}/{}", self.node.id().tag());
        self.holder_table()
            .iter()
            .filter_map(|it| Some(it.key.as_str().strip_suffix(&suffix)?.to_owned()))
            .collect()
    }

    /// Holds or releases a service for the containers of an engine. A held service is not removed automatically. `key`
    /// is the key of the service, in lower case.
    pub(crate) async fn hold_service(
        &self,
        engine: &str,
        key: &str,
        is_held: bool,
    ) -> Result<(), WriteError> {
        let table = self.holder_table();
        let key = format!("{key}/{engine}/{}", self.node.id().tag());
        match is_held {
            true => table.put(&key, &()).await.map(drop),
            false => delete(&table, &key).await,
        }
    }
}
