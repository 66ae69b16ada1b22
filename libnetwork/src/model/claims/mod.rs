//! The *claims* of hosts to Compose services, by which one service does not get a second set of data by accident.
//!
//! A host publishes one [`Claim`] for each Compose service that it has run in a network. `rule` decides about them.
//! Another container with data has a claim too, which only orders the answers for its name.
//!
//! Hosts need no consent for a claim, so a start waits for no other host.
//!
//! Tests: `docker/data.bats`.

mod rule;
mod stored;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use networkdb::internal::{Node, NodeTag};
use networkdb::{NodeId, Table, WriteError};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

pub(crate) use self::rule::{Presence, Rivals};
pub(crate) use self::stored::{Decision, withheld_by};
use crate::model::tables::{cluster, delete, table_name};

/// Table of the claims. Its keys are `NETWORK/HOST/ID`. The network is given by name, because its id can change when
/// Compose creates it again.
const CLAIMS: &str = "name-claims";

/// The claim of one engine to one Compose service, or to the name of another container, in one network.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct Claim {
    /// The name of the Compose service, or else of the container, in lower case.
    pub(crate) name: String,
    pub(crate) engine: String,
    /// Name of one of the containers.
    pub(crate) container: String,
    /// The Compose service, as `PROJECT/SERVICE`.
    pub(crate) composed: Option<String>,
    /// The services in the label `networkdb.service`, in lower case.
    pub(crate) services: BTreeSet<String>,
    pub(crate) standing: Standing,
    /// Unix time since which the host has had a container.
    pub(crate) since: Duration,
    /// Set if release 0.1.7 has found the name shared already. All such claims may share it.
    pub(crate) upgraded: Option<Duration>,
    /// Only in a claim of release 0.1.7: its `name` is a `NAME@PROJECT` that is not in DNS.
    pub(crate) is_spare: bool,
    /// All names of the containers, in lower case. Empty in a claim of release 0.1.7, which has one for each name.
    pub(crate) names: BTreeSet<String>,
    /// The project whose clients prefer these containers, or an empty text.
    pub(crate) project: String,
    /// No container can write to a volume or a folder.
    pub(crate) is_stateless: bool,
    /// The names of the local volumes that the containers use.
    pub(crate) volumes: BTreeSet<String>,
    /// Orders the claims to one service. It is higher than that of each claim that the host knew when it began.
    pub(crate) number: u64,
    /// The claims up to this number have rightly had containers at the same time as this one.
    pub(crate) accepts: Option<u64>,
}

/// The state of a claim.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Standing {
    /// The host has a container, which has its names.
    Holds,
    /// The host has a container without its names, because another host was first.
    #[default]
    Later,
    /// Like `Later`. Only release 0.1.7 writes it.
    Displaced,
    /// The host has no container now.
    Reserves,
}

/// The mounts of a container.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Mounts {
    /// The result of looking for a local volume or a folder of its host that it can write to.
    pub data: Data,
    /// The names of its local volumes that have no mount options.
    pub volumes: BTreeSet<String>,
}

/// Says whether a container can keep data on its host. The data of several containers are the highest of their values.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub enum Data {
    /// It cannot.
    #[default]
    None,
    /// A file system does not say whether a mount is a folder or a single file.
    Unknown,
    /// It can.
    Some,
}

/// The names of an endpoint that are not in DNS as usual.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct Withheld {
    /// The names that do not lead to it, in lower case.
    pub(crate) names: BTreeSet<String>,
    /// The names that lead only to it for the clients in its project, as `NAME@PROJECT`.
    pub(crate) in_project: BTreeSet<String>,
}

impl Claim {
    pub(crate) fn holds(&self) -> bool {
        self.standing == Standing::Holds
    }

    pub(crate) fn has_container(&self) -> bool {
        self.standing != Standing::Reserves
    }

    /// Returns true if the host has a container with data.
    pub(crate) fn has_data(&self) -> bool {
        self.has_container() && !self.is_stateless
    }

    /// Returns the key under which a host publishes the claim.
    pub(crate) fn key(&self, network: &str, host: NodeTag) -> String {
        let subject = self.composed.as_ref().unwrap_or(&self.name);
        let id = Sha256::digest(format!("{} {subject}", self.engine));
        format!("{network}/{host}/{}", hex::encode(&id[..12]))
    }

    /// Returns the name of the Compose project.
    pub(crate) fn compose_project(&self) -> Option<&str> {
        Some(self.composed.as_ref()?.split_once('/')?.0)
    }

    /// Returns the names that data of another project have too, as `NAME@PROJECT`.
    pub(crate) fn names_in_project(&self, projects: &Projects<'_>) -> BTreeSet<String> {
        let is_contested = |name: &&String| {
            let mut all = projects.get(name.as_str()).into_iter().flatten();
            !self.is_stateless && !self.project.is_empty() && all.any(|it| *it != self.project)
        };
        let names = self.names.iter().filter(is_contested);
        names.map(|it| format!("{it}@{}", self.project)).collect()
    }
}

impl Withheld {
    pub(crate) fn is_empty(&self) -> bool {
        self.names.is_empty() && self.in_project.is_empty()
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        !self.names.is_empty() && self.names.contains(&name.to_ascii_lowercase())
    }
}

/// For each name in a network, the projects in which a container with data has it.
pub(crate) type Projects<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// Reads the projects from the claims of a network.
pub(crate) fn projects<'a>(claims: impl Iterator<Item = &'a Claim>) -> Projects<'a> {
    let mut projects = Projects::new();
    for claim in claims.filter(|it| it.has_data()) {
        for name in &claim.names {
            projects.entry(name).or_default().insert(&claim.project);
        }
    }
    projects
}

/// Returns the claims of all hosts. The cluster owns them, so they last however long a host is down.
pub(crate) fn table(db: &Node) -> Table<Claim> {
    db.typed_table(&cluster(), &table_name(CLAIMS))
}

/// Returns the start of the keys of a network's claims.
pub(crate) fn prefix(network: &str) -> String {
    format!("{network}/")
}

/// Deletes the claims of a host that is gone for good.
pub(crate) async fn delete_of(db: &Node, host: &NodeId) -> Result<(), WriteError> {
    let claims = table(db).unsynced();
    let of_host = Vec::from_iter(claims.iter().filter(|it| it.owner == *host));
    for entry in of_host {
        delete(&claims, entry.key.as_str()).await?;
    }
    Ok(())
}

/// Returns the names for which the name server of the host `me` answers even while no container has them. Docker's name
/// server would answer with a withheld container of the host, and the next rank with the container of another project.
pub(crate) fn reserved_names<'a>(
    claims: impl Iterator<Item = (&'a NodeId, &'a Claim)> + Clone,
    me: &NodeId,
) -> BTreeSet<String> {
    let projects = projects(claims.clone().map(|it| it.1));
    let mut reserved = BTreeSet::new();
    for (host, claim) in claims {
        reserved.extend(claim.names_in_project(&projects));
        if claim.name.contains('@') {
            reserved.extend((!claim.is_spare).then(|| claim.name.clone()));
        } else if host == me && claim.has_container() && !claim.holds() {
            reserved.extend(claim.names.iter().chain([&claim.name]).cloned());
        }
    }
    reserved
}

/// Returns the names that containers with data outside Compose have on several hosts. Each has these hosts, the one with
/// the oldest container first.
pub(crate) fn namesakes<'a>(
    claims: impl Iterator<Item = (&'a NodeId, &'a Claim)>,
) -> BTreeMap<String, Vec<NodeId>> {
    let mut all = BTreeMap::<_, BTreeSet<_>>::new();
    for (host, it) in claims {
        if it.composed.is_none() && it.has_data() && it.holds() && it.services.is_empty() {
            all.entry(&it.name).or_default().insert((it.since, host));
        }
    }
    all.retain(|name, hosts| !name.contains('@') && hosts.len() > 1);
    let ordered = |(name, hosts): (&String, BTreeSet<(_, &NodeId)>)| {
        (name.clone(), hosts.iter().map(|it| it.1.clone()).collect())
    };
    all.into_iter().map(ordered).collect()
}
