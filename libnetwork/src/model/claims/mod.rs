//! The *claims* of containers with data to their names, by which one name leads to one set of data.
//!
//! A host stores a [`Decision`] for each name of each set of data, and keeps it when the container is removed. While a
//! container exists, the host also publishes the decision's [`Claim`] to all hosts. `contest` has the rules.
//!
//! Hosts need no consent for a claim, so a start waits for no other host. The name server answers a claimed name even
//! without an address, because Docker's own would name any local container.
//!
//! Tests: `docker/data.bats`.

mod contest;
#[cfg(test)]
mod tests;
mod volume;

use std::collections::BTreeSet;
use std::time::Duration;

use networkdb::internal::{Node, NodeTag};
use networkdb::{NodeId, Table, WriteError};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

pub(crate) use self::contest::{Contest, Want};
pub use self::volume::Volume;
use crate::model::networks::Name;
use crate::model::tables::{cluster, delete, table_name};

/// Table of the published claims. Its keys are `NETWORK/HOST/ID`. The network is given by name, because its id can
/// change when Compose creates it again.
const CLAIMS: &str = "name-claims";

/// The claim of one set of data to one name in one network.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct Claim {
    /// The name in lower case. `NAME@PROJECT` is the name for the clients in that project.
    pub(crate) name: String,
    pub(crate) engine: String,
    /// Name of the container.
    pub(crate) container: String,
    /// The container's Compose service, as `PROJECT/SERVICE`.
    pub(crate) composed: Option<String>,
    /// The services in the container's label `networkdb.service`, in lower case. For the name or an alias of one of them,
    /// only that one.
    pub(crate) services: BTreeSet<String>,
    pub(crate) standing: Standing,
    /// Unix time at which the claim was last granted or refused.
    pub(crate) since: Duration,
    /// Unix time of the upgrade before which the data had the name already.
    pub(crate) upgraded: Option<Duration>,
    /// True for a `NAME@PROJECT` that is not in DNS, because the project's clients use `NAME`.
    pub(crate) is_spare: bool,
}

/// The result of a claim.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Standing {
    /// The data have the name, or had it when their last container was removed.
    Holds,
    /// Other data had the name first.
    #[default]
    Later,
    /// The data have had the name, and other data have got it.
    Displaced,
    /// The data have no container, and the name must not lead to other data. Only a published claim has this standing.
    Reserves,
}

/// A claim with the facts that only its host needs.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct Decision {
    pub(crate) claim: Claim,
    /// Name of the network.
    pub(crate) network: String,
    pub(crate) volumes: Vec<Volume>,
    /// Id of the last container with these volumes.
    pub(crate) container_id: String,
    /// That container exists, so the claim is published.
    pub(crate) has_container: bool,
    /// True for the form of a name that most clients do not use: `NAME` in an isolated network, and `NAME@PROJECT` in
    /// any other.
    pub(crate) is_minor: bool,
    /// The data have got the name at the same moment as its holder, and lost it again.
    pub(crate) has_served: bool,
    /// The container replaces those that hold the name, and gets it when they are removed.
    pub(crate) is_successor: bool,
    /// The container is removed, and the clients in its project must not turn to the data of another one.
    pub(crate) reserves: bool,
}

/// The names of an endpoint that lead to other data.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct Withheld {
    /// The names, in lower case.
    pub(crate) names: BTreeSet<String>,
    /// Those that the clients in the container's project still resolve to it, as `NAME@PROJECT`.
    pub(crate) in_project: BTreeSet<String>,
}

impl Claim {
    pub(crate) fn holds(&self) -> bool {
        self.standing == Standing::Holds
    }

    /// Returns the name without a project.
    pub(crate) fn bare_name(&self) -> &str {
        self.name.split('@').next().unwrap_or_default()
    }

    /// Returns true if labels declare both containers to be replicas.
    pub(crate) fn is_replica_of(&self, other: &Self) -> bool {
        are_replicas(&self.services, &other.services)
    }

    /// Returns true if these data may have the name together with those of `holder`.
    pub(crate) fn may_join(&self, holder: &Self) -> bool {
        let was_shared = |time| holder.upgraded.is_some() || holder.since <= time;
        self.is_replica_of(holder) || self.upgraded.is_some_and(was_shared)
    }
}

impl Decision {
    /// Returns the claim that the other hosts see.
    pub(crate) fn published(&self) -> Option<Claim> {
        let mut claim = self.claim.clone();
        if !self.has_container {
            claim.standing = self.reserves.then_some(Standing::Reserves)?;
        }
        Some(claim)
    }

    /// Returns the key for a new decision of a host. The claim is published under the same key.
    fn key(&self, host: NodeTag) -> String {
        let Claim { engine, name, .. } = &self.claim;
        let id = digits(&format!("{engine} {} {name}", self.container_id));
        format!("{}/{host}/{id}", self.network)
    }
}

impl Withheld {
    pub(crate) fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        !self.is_empty() && self.names.contains(&name.to_ascii_lowercase())
    }
}

/// Returns true if one container has all services of the other. Unrelated ones can have one in common, such as `metrics`.
pub(crate) fn are_replicas(one: &BTreeSet<String>, other: &BTreeSet<String>) -> bool {
    !one.is_disjoint(other) && (one.is_subset(other) || other.is_subset(one))
}

/// Returns the claims of all hosts. The cluster owns them, so they last however long a host is down.
pub(crate) fn table(db: &Node) -> Table<Claim> {
    db.typed_table(&cluster(), &table_name(CLAIMS))
}

/// Returns the start of the keys of a network's claims.
pub(crate) fn prefix(network: &str) -> String {
    format!("{network}/")
}

/// Returns the claims that hold a name in a network.
pub(crate) fn holders(db: &Node, network: &str) -> Vec<Claim> {
    let all = table(db).prefix(&prefix(network)).map(|it| it.value);
    all.filter(Claim::holds).collect()
}

/// Returns the one among `holders` that keeps a service from getting an alias.
pub(crate) fn rival_of_alias<'a>(
    holders: &'a [Claim],
    service: &Name,
    alias: &Name,
) -> Option<&'a Claim> {
    let service = service.as_str().to_ascii_lowercase();
    let mut others = holders.iter().filter(|it| !it.services.contains(&service));
    others.find(|it| it.name.eq_ignore_ascii_case(alias.as_str()))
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
/// server would answer with any container of the host, and the next rank with one of another project.
pub(crate) fn reserved_names<'a>(
    claims: impl Iterator<Item = (&'a NodeId, &'a Claim)> + Clone,
    me: &NodeId,
) -> BTreeSet<&'a str> {
    let own = claims
        .clone()
        .filter(|(host, it)| *host == me && it.holds());
    let held_here = BTreeSet::from_iter(own.map(|(_, it)| &it.name));
    // While Docker starts, only its own name server knows the holder on this host.
    let is_reserved = |(host, it): &(&NodeId, &Claim)| match it.name.contains('@') {
        true => !it.is_spare,
        false if it.holds() => !held_here.contains(&it.name),
        false => *host == me,
    };
    let reserved = claims.filter(is_reserved);
    reserved.map(|(_, it)| it.name.as_str()).collect()
}

fn digits(text: &str) -> String {
    hex::encode(&Sha256::digest(text)[..12])
}
