//! The networks of a container, in the order in which its engine searches them for a name.

use std::collections::{BTreeMap, BTreeSet};

use networkdb::NetworkId;
use serde::{Deserialize, Serialize};

/// All networks of one container.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct View {
    /// The networks, in the engine's order of lookup.
    pub(crate) networks: Vec<Source>,
}

/// A network of a container.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Source {
    /// Names by an alias that only this container knows, as in `--link NAME:ALIAS`.
    pub(crate) links: BTreeMap<String, String>,
    /// The names of the network.
    pub(crate) names: Origin,
}

/// The holder of a network's names.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Origin {
    /// One of our networks. The name server has its zone.
    Cluster(NetworkId),
    /// A network of the engine, with the names that it has on this host. They include the forms `NAME.NETWORK`.
    Engine(BTreeSet<String>),
}

impl View {
    /// Returns true if the view changes no answer, because it has no links and no second network.
    pub(crate) fn is_trivial(&self) -> bool {
        self.networks.len() <= 1 && self.networks.iter().all(|it| it.links.is_empty())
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
