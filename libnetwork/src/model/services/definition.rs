//! The definition of a service. `record` has its stored form.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use networkdb::NetworkId;
use serde::{Deserialize, Serialize};

use super::record::Record;
use super::{Check, HostPort, Port, Ports, Selection, ServiceConflict, host_port, host_port_text};
use crate::model::changes::{Mergeable as _, Set};
use crate::model::networks::Name;
use crate::model::unknown::Unknown;

/// A service of the cluster with all its settings.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(from = "Record", into = "Record")]
pub struct ServiceDefinition {
    /// Id of the network.
    pub network: NetworkId,
    /// The name.
    pub name: Name,
    /// Additional names.
    pub aliases: Vec<Name>,
    /// Virtual IP. `None` if the service's names resolve to the addresses of its containers.
    pub vip: Option<IpAddr>,
    /// Published ports.
    pub ports: Ports,
    /// Selects the container of a connection. By default the containers take turns.
    pub scheduler: Option<Selection>,
    /// Decides whether a container gets requests.
    pub check: Option<Check>,
    /// True if the labels of a container have defined the service. Such a service is removed with its last container.
    pub is_from_labels: bool,
    pub(crate) handover: Handover,
    /// The [changes](crate::model::changes) that the record includes.
    pub(crate) included: Option<Set>,
    pub(crate) unknown: Unknown,
}

/// The role of a service while ports move between it and a service of another network.
///
/// If two services have the same port, the service whose variant is listed earlier here gets the connections.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Handover {
    /// No ports are moving.
    #[default]
    None,
    /// The ports are moving to this service, and the hosts are preparing to serve them.
    Incoming,
    /// The ports have moved away, and the service only keeps its open connections.
    Outgoing,
}

impl ServiceDefinition {
    /// Returns a service without a VIP, whose settings all have their defaults.
    #[must_use]
    pub fn new(network: NetworkId, name: Name) -> Self {
        Self {
            network,
            name,
            aliases: Vec::new(),
            vip: None,
            ports: Ports::default(),
            scheduler: None,
            check: None,
            is_from_labels: false,
            handover: Handover::None,
            included: None,
            unknown: Unknown::default(),
        }
    }

    /// Returns the values of the settings that a command can change, by their names.
    #[must_use]
    pub fn setting_texts(&self) -> BTreeMap<String, String> {
        self.settings()
    }

    /// Returns the key of the record, `NETWORK/NAME`.
    #[must_use]
    pub fn key(&self) -> String {
        format!("{}/{}", self.network, self.name)
    }

    /// Returns true if both services have the same name and are defined by labels. This happens for a container in two
    /// networks.
    pub(crate) fn is_namesake_of(&self, other: &Self) -> bool {
        self.name.as_str().eq_ignore_ascii_case(other.name.as_str())
            && self.is_from_labels
            && other.is_from_labels
    }

    /// Returns true if this service shares a port with `owner` only because the port is moving between the two
    /// services.
    pub(crate) fn stands_by_for(&self, owner: &Self) -> bool {
        self.handover != Handover::None
            && self.network != owner.network
            && self.is_namesake_of(owner)
    }

    /// Returns true if hosts open ports for it.
    pub(crate) fn has_ports(&self) -> bool {
        self.ports.published().next().is_some()
    }

    /// Returns the ports that hosts open.
    pub(crate) fn host_ports(&self) -> BTreeSet<HostPort> {
        self.ports
            .published()
            .map(|it| host_port(&it.config))
            .collect()
    }

    /// Returns one of the `wanted` ports that another service of the cluster publishes.
    pub(crate) fn port_conflict(
        &self,
        wanted: impl IntoIterator<Item = Port>,
        services: impl IntoIterator<Item = Self>,
    ) -> Option<ServiceConflict> {
        let own = BTreeSet::from_iter(wanted.into_iter().map(|it| host_port(&it.config)));
        // Most services publish no port. Returning early saves decoding the other services.
        own.first()?;
        let mut others = services.into_iter().filter(|it| it.key() != self.key());
        others.find_map(|other| {
            let port = *other.host_ports().intersection(&own).next()?;
            let name = other.name;
            let port = host_port_text(port);
            Some(ServiceConflict::Port { name, port })
        })
    }

    /// Returns the conflict that prevents the creation of this service. Returns `None` if there is no conflict, or if
    /// the service exists already. Before a host creates a service, it asks all live hosts to make this check.
    pub(crate) fn conflict<'a>(
        &self,
        services: impl IntoIterator<Item = &'a Self>,
    ) -> Option<ServiceConflict> {
        let of_network = |other: &&Self| other.network == self.network && *other != self;
        let mut others = services.into_iter().filter(of_network);
        others.find_map(|other| {
            let name = || other.name.clone();
            if other.name == self.name {
                return Some(ServiceConflict::Name(name()));
            }
            if other.name.as_str().eq_ignore_ascii_case(self.name.as_str()) {
                return Some(ServiceConflict::Case(name()));
            }
            let vip = self.vip.filter(|vip| other.vip == Some(*vip))?;
            Some(ServiceConflict::Vip { name: name(), vip })
        })
    }
}
