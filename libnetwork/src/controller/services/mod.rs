//! The services of this host's containers, for the reconciler.
//!
//! `plan` decides about the services that labels define. `backend` prepares and checks a container in a service, and
//! `health` probes its ports.
//!
//! The *census* lists the known containers of the services that concern this host, on whichever host they run. A
//! *holder* is a named reason for this host to stay attached to a network. This module is a holder of the networks with
//! published ports.
//!
//! Tests: `services/balancing.bats`, `services/labels.bats`.

mod backend;
mod health;
mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use networkdb::internal::Node;
use networkdb::internal::engine::Digest;
use networkdb::{Closed, NetworkId};
use tokio::time::Instant;

pub(super) use self::backend::{Backend, Verdict};
pub(super) use self::health::{PARALLEL, observe_listed, observe_unattended};
pub(super) use self::plan::{Census, Known, Step, network_name, plan};
use super::{AttachError, Controller, Endpoint, EndpointChange};
use crate::model::networks::Name;
use crate::model::services::Member;
use crate::store::{Definitions, Replica};

/// Name of the holder that keeps this host attached to the networks with published ports.
pub(super) const HOLDER: &str = "services";

/// Time after which a network's records are read again although its digest is unchanged. The digest does not change
/// when records disappear because their host has left the network.
const READ_EVERY: Duration = Duration::from_secs(5);

/// Builds the [`Census`] of the services' containers from the records of their networks, and caches it.
#[derive(Debug, Default)]
pub(super) struct Counter {
    census: Census,
    /// Time at which each network of the census was read, and its digest.
    digests: BTreeMap<NetworkId, (Instant, Option<Digest>)>,
}

impl Controller {
    /// Makes a container a backend of a service in its network.
    pub async fn join_service(
        &self,
        endpoint: &Endpoint,
        service: Name,
    ) -> Result<(), AttachError> {
        let change = EndpointChange {
            member: Some(Some(Member::new(service, None, true))),
            ..EndpointChange::default()
        };
        self.change_endpoint(&endpoint.id, change).await
    }
}

impl Counter {
    /// Returns the census.
    #[expect(clippy::disallowed_methods, reason = "measures the age of a reading")]
    pub(super) async fn count(
        &mut self,
        (db, definitions): (&Node, &Definitions),
        known: &Known,
        members: &[Endpoint],
    ) -> Result<&Census, Closed> {
        let networks = known
            .of_labels
            .iter()
            .chain(&known.published)
            .map(|key| &known.by_key[key].network);
        let networks = networks.chain(members.iter().map(|it| &it.network));
        let Self { census, digests } = std::mem::take(self);
        let mut census = census.replicas;
        if !known.of_labels.is_empty() {
            self.census.held = definitions.backends.held_services();
        }
        self.census.troubles = definitions.backends.troubles();
        for network in networks.collect::<BTreeSet<_>>() {
            let digest = db.digest(network);
            let read = digests.get(network).filter(|(at, old)| {
                digest.is_some() && *old == digest && at.elapsed() < READ_EVERY
            });
            let replicas = match read.and(census.remove(network)) {
                Some(replicas) => replicas,
                None if definitions.backends.knows_containers(network).await? => {
                    let records = definitions
                        .service_records(network)
                        .unwrap_or_default()
                        .into_iter();
                    records
                        .map(|(key, all)| (key, all.into_iter().map(Replica::from).collect()))
                        .collect()
                }
                None => continue,
            };
            self.census.replicas.insert(network.clone(), replicas);
            let read = read.copied().unwrap_or((Instant::now(), digest));
            self.digests.insert(network.clone(), read);
        }
        Ok(&self.census)
    }
}
