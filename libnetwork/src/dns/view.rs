//! The networks of a container, in the order in which its engine searches them for a name.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use networkdb::NetworkId;
use serde::{Deserialize, Serialize};

use super::Zone;

/// All networks of one container.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct View {
    /// The networks, in the engine's order of lookup.
    pub(crate) networks: Vec<Source>,
    /// The engine has not reported the container yet. Queries for unknown names wait for the report.
    pub(crate) is_pending: bool,
    /// A network of the engine leads to the outside.
    pub(crate) has_way_out: bool,
    /// The addresses of the engine's name servers that our server replaces. Our server answers the queries sent to
    /// them.
    pub(crate) replaced: Vec<Ipv4Addr>,
    /// The name servers that are asked in place of the host's name servers.
    pub(crate) upstream: Vec<IpAddr>,
    /// Queries for outside names go to no name server.
    pub(crate) has_no_upstream: bool,
    /// The container's project. It counts in the networks that are not isolated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) project: Option<String>,
}

/// A network of a container.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Source {
    /// The container's links, as in `--link NAME:ALIAS`. Maps each alias to the name. Only this container knows the
    /// aliases.
    pub(crate) links: BTreeMap<String, String>,
    /// The names of the network.
    pub(crate) names: Origin,
}

/// The source of a network's names.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Origin {
    /// One of our networks. The name server has its zone.
    Cluster(NetworkId),
    /// A network of the engine, with the names of its containers on this host. The names include the forms
    /// `NAME.NETWORK`.
    Engine(BTreeSet<String>),
    /// A network of the engine whose names our server answers in place of the engine's name server.
    Replaced(Zone),
}

impl View {
    /// Returns true if the view changes no answer: it is not pending, and has no links, no project, no second
    /// network and the name servers of the host.
    pub(crate) fn is_trivial(&self) -> bool {
        let has_links = self.networks.iter().any(|it| !it.links.is_empty());
        let asks_host = self.upstream.is_empty() && !self.has_no_upstream;
        let is_plain = !has_links && self.project.is_none();
        self.networks.len() <= 1 && is_plain && !self.is_pending && asks_host
    }

    /// Converts all names to lower case, in which they are compared.
    pub(super) fn into_lowercase(mut self) -> Self {
        let lower = |name: &String| name.to_ascii_lowercase();
        for Source { links, names } in &mut self.networks {
            *links = links
                .iter()
                .map(|(alias, name)| (lower(alias), lower(name)))
                .collect();
            if let Origin::Engine(names) = names {
                *names = names.iter().map(lower).collect();
            }
        }
        self
    }
}
