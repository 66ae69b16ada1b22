//! Services of `/v1/definitions` with their checks and containers, and the requests for them.

use std::net::IpAddr;

use diagnostic::{Call, Method};
use libnetwork::Name;
use libnetwork::model::services::{
    Check, PortRule, Ports, Selection, ServiceDefinition, checked_ports,
};
use networkdb::NetworkId;
use overlay_sync::model::record::PortConfig;
use overlay_sync::service::Scheduler;
use serde::{Deserialize, Deserializer, Serialize};
use utoipa::ToSchema;

use super::cluster::{ContainerService, Health};
use super::definitions::EndpointMode;

/// The services of the cluster.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[schema(as = ServiceDefinitions)]
#[non_exhaustive]
pub struct ServiceList {
    /// The services, sorted by the id of their network and their name.
    pub services: Vec<ServiceDetails>,
}

/// A service of the cluster, which is a name in a network, with its options and containers.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[non_exhaustive]
pub struct ServiceDetails {
    /// Id of the network.
    #[schema(value_type = String)]
    pub network: NetworkId,
    /// The name of the service.
    #[schema(value_type = String)]
    pub name: Name,
    /// Virtual IP of the service; absent if its names resolve to the addresses of its containers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, required = false, nullable = false)]
    pub vip: Option<IpAddr>,
    /// Additional names of the service.
    #[schema(value_type = Vec<String>)]
    pub aliases: Vec<Name>,
    /// Published ports of the service.
    pub ports: Vec<PortConfig>,
    /// The health check of the service's containers, as `tcp:PORT` or `http:PORT/PATH`; absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, required = false, nullable = false)]
    pub check: Option<Check>,
    /// Published ports that have a host address or are ranges, in the format of `--publish`; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>, required = false)]
    pub port_rules: Vec<PortRule>,
    /// The scheduler that selects the container for a connection: `rr` (round robin) or `sh` (source hash). Absent if
    /// none was chosen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub scheduler: Option<Scheduler>,
    /// True if connections go to the nearest containers, in round robin. `scheduler` is then absent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub near: bool,
    /// True if the labels of a container defined the service. Such a service is removed with its last container.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub from_labels: bool,
    /// The containers of the service on live hosts, sorted by host and name; absent if this host is not in the
    /// service's network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub containers: Option<Vec<ServiceContainer>>,
    /// Warnings about the service; absent if there are none. The response to a creation or a change warns of problems
    /// with the new settings. For a service with `near`, a warning also appears if this host cannot tell which
    /// containers receive its connections.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A container of a service.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[non_exhaustive]
pub struct ServiceContainer {
    /// The name of the container.
    pub name: String,
    /// The id of the node on whose host the container runs.
    pub node: String,
    /// The addresses of the container.
    #[schema(value_type = Vec<String>)]
    pub addresses: Vec<IpAddr>,
    /// True if the container gets new connections.
    pub ready: bool,
    /// The health of the container in this service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub health: Option<Health>,
    /// The exit code of a container that keeps crashing. Only `networkdb service ls` and `inspect` list such containers.
    /// They take them from `/v1/cluster`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub exit_code: Option<i64>,
    /// The other services of the container in this network; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_services: Vec<ContainerService>,
    /// The reason why the container does not answer on some or all ports; absent if it answers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub trouble: Option<String>,
    /// True if this host sends new connections to the container. Present only if the service has `near`, and this host
    /// balances the service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub used: Option<bool>,
}

/// A service to create.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = NewService)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ServiceRequest {
    /// Id or name of the network.
    pub network: String,
    /// The name of the service.
    #[schema(value_type = String, pattern = r"^[A-Za-z0-9][A-Za-z0-9_.\-]{0,127}$(?!\n)")]
    pub name: Name,
    /// Selects what the names of the service resolve to: a virtual IP, or the addresses of the containers.
    #[serde(default)]
    pub endpoint_mode: EndpointMode,
    /// Virtual IP. The agent chooses it if it is absent. Not allowed with the endpoint mode `dnsrr`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub vip: Option<IpAddr>,
    /// Additional names of the service.
    #[serde(default)]
    #[schema(value_type = Vec<String>)]
    pub aliases: Vec<Name>,
    /// Published ports of the service. A port can belong to only one service of the cluster.
    #[serde(default)]
    pub ports: Vec<PortConfig>,
    /// The health check of the service's containers, as `tcp:PORT` or `http:PORT/PATH`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub check: Option<Check>,
    /// Published ports that have a host address or are ranges, in the format of `--publish`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>, required = false)]
    pub port_rules: Vec<PortRule>,
    /// The scheduler that selects the container for a connection: `rr` (round robin) or `sh` (source hash).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scheduler: Option<Scheduler>,
    /// If true, connections go to the nearest containers, in round robin. Not allowed with the scheduler `sh`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub near: bool,
}

/// The changeable settings of a service. Aliases and ports that the request omits are removed.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[schema(as = ServiceSettings)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ServiceChange {
    /// Additional names of the service.
    #[schema(value_type = Vec<String>)]
    pub aliases: Vec<Name>,
    /// Published ports of the service.
    pub ports: Vec<PortConfig>,
    /// The health check of the service's containers. `null` removes the check. If absent, the check is unchanged.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub check: Option<Option<Check>>,
    /// Published ports that have a host address or are ranges. If absent, these ports are unchanged.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Vec<String>>)]
    pub port_rules: Option<Vec<PortRule>>,
    /// The scheduler: `rr` (round robin) or `sh` (source hash). If absent, the scheduler is unchanged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scheduler: Option<Scheduler>,
    /// If true, connections go to the nearest containers, in round robin. To turn that off, set `scheduler` without
    /// `near`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub near: bool,
    /// The aliases and ports as the client last read them. If this member is given, only the differences between it and
    /// the new lists are applied, so that concurrent changes are kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous: Option<PreviousSettings>,
}

/// The aliases and ports of a service before a change.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct PreviousSettings {
    /// Additional names of the service.
    #[schema(value_type = Vec<String>)]
    pub aliases: Vec<Name>,
    /// Published ports of the service.
    pub ports: Vec<PortConfig>,
    /// Published ports that have a host address or are ranges.
    #[schema(value_type = Vec<String>)]
    pub port_rules: Vec<PortRule>,
}

/// The service of an endpoint.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Membership {
    /// Name of a service in the network of the endpoint.
    #[schema(value_type = String)]
    pub service: Name,
}

/// Ports that a service no longer publishes, in the form of [`ServiceDetails`].
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ClosedPorts {
    /// Ports that were published on all addresses of the hosts.
    pub ports: Vec<PortConfig>,
    /// Ports that had a host address or were ranges.
    #[schema(value_type = Vec<String>)]
    pub port_rules: Vec<PortRule>,
}

/// The answer of the hosts about closed ports.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct Confirmation {
    /// The hosts on which one of the ports is still open or may be open, sorted by name.
    pub unconfirmed: Vec<Unconfirmed>,
}

/// A host that has not confirmed that ports are closed.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct Unconfirmed {
    /// The name of the host.
    pub host: String,
    /// The reason why the host has not confirmed that the ports are closed.
    pub reason: String,
}

impl ClosedPorts {
    /// Requests that all hosts confirm that ports are closed.
    #[must_use]
    pub fn confirm(ports: Ports) -> Call<Confirmation> {
        let closed = Self {
            ports: ports.plain,
            port_rules: ports.rules,
        };
        Call::new(Method::POST, &["ports", "closed"]).with_body(&closed)
    }
}

impl ServiceList {
    /// Requests all services.
    #[must_use]
    pub fn get() -> Call<Self> {
        Call::get(&["definitions", "services"])
    }
}

impl ServiceDetails {
    /// Returns the scheduler as users choose it, with `near` as one of the choices.
    #[must_use]
    pub fn selection(&self) -> Option<Selection> {
        Selection::join(self.scheduler, self.near).ok()?
    }

    /// Returns all published ports: those of `ports` and those of `port_rules`.
    #[must_use]
    pub fn all_ports(&self) -> Ports {
        let plain = self.ports.clone();
        let rules = self.port_rules.clone();
        Ports { plain, rules }
    }

    /// Returns the service with all settings that the API shows.
    #[must_use]
    pub fn definition(&self) -> ServiceDefinition {
        let mut service = ServiceDefinition::new(self.network.clone(), self.name.clone());
        service.aliases.clone_from(&self.aliases);
        service.vip = self.vip;
        service.ports = self.all_ports();
        service.scheduler = self.selection();
        service.check = self.check.clone();
        service.is_from_labels = self.from_labels;
        service
    }

    /// Requests a service of a network, which is given by id or name.
    #[must_use]
    pub fn get(network: &str, service: &str) -> Call<Self> {
        Call::get(&["definitions", "services", network, service])
    }

    /// Requests to remove a service from a network, given by id or name.
    #[must_use]
    pub fn remove(network: &str, service: &str) -> Call<()> {
        Call::new(
            Method::DELETE,
            &["definitions", "services", network, service],
        )
    }
}

impl From<ServiceDefinition> for ServiceDetails {
    fn from(service: ServiceDefinition) -> Self {
        let (scheduler, near) = service.scheduler.map(Selection::split).unwrap_or_default();
        Self {
            network: service.network,
            name: service.name,
            vip: service.vip,
            aliases: service.aliases,
            ports: service.ports.plain,

            check: service.check,
            port_rules: service.ports.rules,
            scheduler,
            near,
            from_labels: service.is_from_labels,
            containers: None,
            warnings: Vec::new(),
        }
    }
}

impl ServiceRequest {
    /// Returns a request for a service with no settings. The agent chooses a free virtual IP for the service.
    #[must_use]
    pub fn new(network: String, name: Name) -> Self {
        Self {
            network,
            name,
            endpoint_mode: EndpointMode::Vip,
            vip: None,
            aliases: Vec::new(),
            ports: Vec::new(),
            check: None,
            port_rules: Vec::new(),
            scheduler: None,
            near: false,
        }
    }

    /// Returns the requested service for the network with the id `network`, without validating the service.
    pub fn definition(&self, network: NetworkId) -> Result<ServiceDefinition, String> {
        let given = self.clone();
        let mut service = ServiceDefinition::new(network, given.name);
        service.aliases = given.aliases;
        service.vip = given.vip;
        service.ports.plain = checked_ports(given.ports).map_err(|it| it.to_string())?;
        service.ports.rules = given.port_rules;
        service.scheduler = stored(Selection::join(given.scheduler, given.near)?);
        service.check = given.check;
        Ok(service)
    }

    /// Requests to create this service.
    #[must_use]
    pub fn create(&self) -> Call<ServiceDetails> {
        Call::new(Method::POST, &["definitions", "services"]).with_body(self)
    }
}

impl ServiceChange {
    /// Replaces the published ports.
    pub fn set_ports(&mut self, ports: Ports) {
        self.ports = ports.plain;
        self.port_rules = Some(ports.rules);
    }

    /// Returns the change that gives a service all settings of `wanted`.
    #[must_use]
    pub fn to(wanted: ServiceDefinition) -> Self {
        let (scheduler, near) = wanted.scheduler.unwrap_or_default().split();
        Self {
            aliases: wanted.aliases,
            ports: wanted.ports.plain,
            check: Some(wanted.check),
            port_rules: Some(wanted.ports.rules),
            scheduler,
            near,
            previous: None,
        }
    }

    /// Returns a function that changes a service, or an error if the ports or the scheduler are malformed.
    pub(crate) fn edit(&self) -> Result<impl Fn(&mut ServiceDefinition), String> {
        let ports = checked_ports(self.ports.clone()).map_err(|it| it.to_string())?;
        let scheduler = Selection::join(self.scheduler, self.near)?;
        let previous = self.previous.as_ref();
        Ok(move |held: &mut ServiceDefinition| {
            let aliases = previous.map(|it| &it.aliases[..]);
            apply_difference(&mut held.aliases, aliases, &self.aliases, Name::eq);
            let plain = previous.map(|it| &it.ports[..]);
            apply_difference(&mut held.ports.plain, plain, &ports, |one, two| {
                (one.protocol, one.published_port) == (two.protocol, two.published_port)
            });
            if let Some(rules) = &self.port_rules {
                let before = previous.map(|it| &it.port_rules[..]);
                apply_difference(&mut held.ports.rules, before, rules, PortRule::eq);
            }
            if scheduler.is_some() {
                held.scheduler = stored(scheduler);
            }
            held.check = self.check.clone().unwrap_or(held.check.take());
        })
    }

    /// Requests to replace the settings of a service.
    #[must_use]
    pub fn put(&self, network: &str, service: &str) -> Call<ServiceDetails> {
        let path = ["definitions", "services", network, service];
        Call::new(Method::PUT, &path).with_body(self)
    }
}

/// Requests to add an endpoint of this host to a service.
#[must_use]
pub fn join(network: &str, endpoint: &Name, service: Name) -> Call<()> {
    let path = ["endpoints", network, endpoint.as_str(), "service"];
    Call::new(Method::PUT, &path).with_body(&Membership { service })
}

/// Returns the scheduler in the form in which it is stored. Round robin is the default, and is stored as `None`.
fn stored(scheduler: Option<Selection>) -> Option<Selection> {
    scheduler.filter(|it| *it != Selection::RoundRobin)
}

/// Applies the difference between the lists `before` and `after` to the list `held`. An added item replaces the held
/// items for which `is_rival` reports a conflict.
///
/// Without `before`, `after` replaces the whole of `held`.
fn apply_difference<T: Clone + PartialEq>(
    held: &mut Vec<T>,
    before: Option<&[T]>,
    after: &[T],
    is_rival: impl Fn(&T, &T) -> bool,
) {
    let Some(before) = before.filter(|it| it != held) else {
        return after.clone_into(held);
    };
    let added = after.iter().filter(|it| !before.contains(it));
    let removed = before.iter().filter(|it| !after.contains(it));
    let named = added.clone().chain(removed);
    held.retain(|own| !named.clone().any(|it| is_rival(it, own)));
    held.extend(added.cloned());
}

/// Distinguishes `null` from an absent member.
fn present<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Option<Check>>, D::Error> {
    Option::deserialize(from).map(Some)
}
