//! Reads and writes the [claims](crate::model::claims) of an engine, and refuses containers by them.

use std::collections::BTreeMap;
use std::time::Duration;

use networkdb::{NodeId, Table, WriteError};
use tokio::time::{sleep, timeout};

use super::plan::{Claims, MoveFacts, network_in};
use super::{Attachment, Container, Data, Reconciler, RequestError};
use crate::controller::{Controller, Endpoint};
use crate::model::claims::{self, Claim, Decision};
use crate::model::networks::{NetworkDefinition, Networks};
use crate::model::tables::{delete, made};

/// Part of the error for a refused second set of data. An engine keeps it with the container.
#[doc(hidden)]
pub const SECOND_DATA: &str = "this one would have separate data";

/// Longest wait before a refusal. The other container may have been removed a moment ago.
const WITHDRAWAL_MAX: Duration = Duration::from_secs(1);
/// Pause between two looks at the claims during that wait.
const WITHDRAWAL_PAUSE: Duration = Duration::from_millis(50);

/// The tables with the claims of an engine.
#[derive(Debug)]
pub(super) struct ClaimTables {
    pub(super) published: Table<Claim>,
    decisions: Table<Decision>,
}

impl ClaimTables {
    pub(super) fn new(controller: &Controller, engine: &str) -> Self {
        Self {
            published: claims::table(controller.node()),
            decisions: controller.table(&format!("{engine}-names")),
        }
    }
}

impl Reconciler {
    /// Returns the claims whose keys have a prefix.
    fn claims_with(&self, prefix: &str) -> Claims {
        let tables = &self.0.claims;
        let node = self.0.controller.node();
        let me = node.id().clone();
        let ended = self.0.definitions.membership.map().lives().ended();
        // A host that has lost its state keeps its name, and may not have noticed its predecessor yet.
        let is_gone = |it: &NodeId| ended.contains(&it.tag()) || it.name() == me.name();
        let all = tables.published.prefix(prefix);
        let all = all.filter(|it| it.owner == me || !is_gone(&it.owner));
        let decisions = tables.decisions.iter();
        Claims {
            published: BTreeMap::from_iter(
                all.map(|it| (it.key.to_string(), (it.owner, it.value))),
            ),
            decisions: decisions.map(|it| (it.key.to_string(), it.value)).collect(),
            engine: self.0.engine.name().to_owned(),
            now: node.unix_time(),
            me,
        }
    }

    /// Returns the claims in the network with a name.
    pub(super) fn claims_in(&self, network: &str) -> Claims {
        self.claims_with(&claims::prefix(network))
    }

    /// Returns the claims that a plan needs.
    pub(super) fn all_claims(&self) -> Claims {
        self.claims_with("")
    }

    /// Refuses a container that is about to start with a reserved endpoint, if it would be a second set of data.
    #[doc(hidden)]
    pub async fn check_data(
        &self,
        endpoint: &Endpoint,
        container: &Container,
    ) -> Result<(), RequestError> {
        let known = self.0.definitions.network_store.known();
        let network = known.get(&endpoint.network);
        let Some(network) = network.filter(|_| container.mounts.data == Data::Some) else {
            return Ok(());
        };
        let network = network.name.as_str();
        let refusal = || {
            let claims = self.claims_in(network);
            claims.refusal(network, container, &Attachment::default())
        };
        let withdrawn = timeout(WITHDRAWAL_MAX, async {
            while refusal().is_some() {
                sleep(WITHDRAWAL_PAUSE).await;
            }
        });
        let refusal = withdrawn.await.err().and_then(|_| refusal());
        refusal.map_or(Ok(()), |it| Err(RequestError::Network(it)))
    }

    /// Adds the claims in the network of a move to its facts.
    #[doc(hidden)]
    pub fn add_claims(&self, target: &NetworkDefinition, facts: &mut MoveFacts) {
        facts.claims = Some(self.claims_in(target.name.as_str()));
    }

    /// Publishes a claim. `None` withdraws it, and deletes the decision with that key.
    pub(super) async fn store_claim(
        &self,
        key: &str,
        claim: Option<&Claim>,
    ) -> Result<(), WriteError> {
        let tables = &self.0.claims;
        // One wait for the disk covers both writes. A full disk is a finding of its own.
        let published = tables.published.unsynced();
        match claim {
            Some(claim) => made(published.put(key, claim).await.map(drop))?,
            None => {
                made(delete(&tables.decisions.unsynced(), key).await)?;
                made(delete(&published, key).await)?;
            }
        }
        made(self.0.controller.node().flush_to_disk().await)
    }

    /// Withdraws the claims of the engine, except in the `kept` networks.
    pub(super) async fn withdraw_claims(&self, kept: &Networks) -> Result<(), WriteError> {
        let claims = self.all_claims();
        for (key, _) in claims.published_here() {
            if kept.iter().all(|it| it.name.as_str() != network_in(key)) {
                self.store_claim(key, None).await?;
            }
        }
        Ok(())
    }
}
