//! Refuses the start of a container whose label `networkdb.allow` would have no effect.
//!
//! Containers that existed before this host first checked their labels are *exempt*, so an upgrade stops none.

use std::collections::BTreeSet;

use networkdb::Table;
use tracing::warn;

use super::plan::Memory;
use super::{Container, Reconciler, RequestError, Snapshot};
use crate::controller::Endpoint;
use crate::model::services::access::Claimed;

/// Key of the entry with the exempt containers.
const KEY: &str = "containers";

/// Returns the start of a container's id. With it, one entry holds thousands of containers.
fn short_id(id: &str) -> String {
    format!("{id:.12}")
}

impl Memory {
    /// Returns true if the container with an id may run although its label has no effect.
    pub(super) fn is_exempt(&self, container: &str) -> bool {
        let mut exempt = self.exempt.iter();
        exempt.any(|it| it.contains(&short_id(container)))
    }
}

impl Reconciler {
    /// Sets the access of a reserved endpoint, or refuses its container. Doing so before the container starts lets the
    /// container's first connection pass. `networks` has the names or ids of all its networks in the engine.
    #[doc(hidden)]
    pub async fn claim(
        &self,
        endpoint: &Endpoint,
        (container, networks): (&str, &[String]),
        claimed: Claimed,
    ) -> Result<(), RequestError> {
        let known = self.0.definitions.network_store.known();
        let own = known.get(&endpoint.network);
        let is_isolated = own.is_some_and(|it| it.is_isolated());
        if let Some(restriction) = claimed.ignored(is_isolated) {
            let state = self.state();
            let mut isolated = state.networks.iter().filter(|it| {
                let bound = state.memory.bound.get(&it.id);
                bound.is_some_and(|(id, _)| known.get(id).is_some_and(|it| it.is_isolated()))
            });
            let has_isolated = isolated.any(|network| {
                let is_meant = |it: &String| *it == network.name || network.id.starts_with(it);
                networks.iter().any(is_meant)
            });
            // Before the first snapshot, the plan decides.
            if state.memory.exempt.is_none() {
                return Ok(());
            }
            if !state.memory.is_exempt(container) && claimed.ignored(has_isolated).is_some() {
                let network = own.map_or("NETWORK", |it| it.name.as_str());
                return Err(RequestError::Network(restriction.refusal(network)));
            }
        } else if !is_isolated {
            return Ok(());
        }
        Ok(self.0.controller.claim(endpoint, claimed).await?)
    }

    /// Reads the exempt containers. The first snapshot that this host ever gets determines them.
    pub(super) async fn read_exempt(&self, snapshot: &Snapshot) {
        if self.state().memory.exempt.is_some() {
            return;
        }
        let engine = self.0.engine.name();
        let table: Table<BTreeSet<String>> = self.0.controller.table(&format!("{engine}-exempt"));
        let stored = table.get(KEY).ok().flatten().map(|it| it.value);
        let exempt = stored.clone().unwrap_or_else(|| existing(snapshot));
        self.state().memory.exempt = Some(exempt.clone());
        if stored.is_none()
            && let Err(error) = table.put(KEY, &exempt).await
        {
            warn!(engine, %error, "cannot store which containers are older than the check of their labels");
        }
    }
}

/// Returns the containers whose labels may turn clients away. An engine without our networks has none to protect.
pub(super) fn existing(snapshot: &Snapshot) -> BTreeSet<String> {
    let is_used = snapshot.our_networks().next().is_some();
    let may_restrict = |it: &&Container| {
        let claimed = it.claimed.as_ref();
        is_used && claimed.is_none_or(|it| it.ignored(false).is_some())
    };
    let containers = snapshot.containers.iter().filter(may_restrict);
    containers.map(|it| short_id(&it.id)).collect()
}
