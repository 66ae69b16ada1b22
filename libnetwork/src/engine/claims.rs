//! Reads and writes the [claims](crate::model::claims) of an engine's containers to their names.

use std::collections::{BTreeMap, BTreeSet};

use networkdb::{NetworkId, NodeId, Table, WriteError};

use super::plan::{Claims, MoveFacts, chain, network_in};
use super::{Reconciler, Snapshot};
use crate::controller::Controller;
use crate::model::claims::{self, Claim, Decision, Volume};
use crate::model::networks::{Name, NetworkDefinition, Networks};
use crate::model::tables::{delete, made};

/// The tables with the claims of an engine.
#[derive(Debug)]
pub(super) struct ClaimTables {
    pub(super) published: Table<Claim>,
    /// The decisions of the engine. The host stores them itself, because the others delete its claims if they remove it.
    pub(super) decisions: Table<Decision>,
    /// Has the name of each engine whose containers from earlier releases have their decisions.
    upgrades: Table<bool>,
    /// True if the engine has used our networks before this agent started. That tells an upgrade from a lost state.
    was_used: bool,
}

impl ClaimTables {
    pub(super) fn new(controller: &Controller, engine: &str) -> Self {
        let has_endpoints = controller.endpoints().iter().any(|it| it.is_of(engine));
        Self {
            published: claims::table(controller.node()),
            decisions: controller.table(&format!("{engine}-names")),
            upgrades: controller.table("names-upgraded"),
            was_used: has_endpoints || !controller.held(engine).is_empty(),
        }
    }

    /// Returns the ids of the containers that keep all their names, or `None` if the upgrade is complete.
    pub(super) fn upgraded(&self, engine: &str, snapshot: &Snapshot) -> Option<BTreeSet<String>> {
        let is_complete = self.upgrades.get(engine).is_ok_and(|it| it.is_some());
        let ids = snapshot.containers.iter().map(|it| it.id.clone());
        (!is_complete).then(|| ids.filter(|_| self.was_used).collect())
    }
}

impl Reconciler {
    /// Returns the decisions of the engine. The published claims are those of their networks, and of `networks`.
    pub(super) fn claims<'a>(&self, networks: impl Iterator<Item = &'a str>) -> Claims {
        let tables = &self.0.claims;
        let node = self.0.controller.node();
        let me = node.id().clone();
        let decisions = tables.decisions.iter();
        let decisions = BTreeMap::from_iter(decisions.map(|it| (it.key.to_string(), it.value)));
        let mut prefixes = BTreeSet::from_iter(networks.map(claims::prefix));
        prefixes.extend(decisions.keys().map(|it| claims::prefix(network_in(it))));
        let mut published = BTreeMap::new();
        if !prefixes.is_empty() {
            let ended = self.0.definitions.membership.map().lives().ended();
            // A host that has lost its state keeps its name, and may not have noticed its predecessor yet.
            let is_gone = |it: &NodeId| ended.contains(&it.tag()) || it.name() == me.name();
            let all = prefixes.iter().flat_map(|it| tables.published.prefix(it));
            let all = all.filter(|it| it.owner == me || !is_gone(&it.owner));
            published.extend(all.map(|it| (it.key.to_string(), (it.owner, it.value))));
        }
        Claims {
            now: node.unix_time(),
            me,
            decisions,
            published,
            deleted: BTreeSet::new(),
            aliases: BTreeMap::new(),
        }
    }

    /// Returns the claims that a plan needs.
    pub(super) fn claims_for(&self, snapshot: &Snapshot, definitions: &Networks) -> Claims {
        let mut containers = snapshot.containers.iter();
        let may_have_data = containers.any(|it| !it.volumes.is_empty() || it.is_undescribed);
        let networks = definitions.iter().filter(|_| may_have_data);
        let mut claims = self.claims(networks.map(|it| it.name.as_str()));
        claims.deleted = deleted(&claims);
        let containers = snapshot.containers.iter().filter(|_| may_have_data);
        for container in containers.filter(|it| !it.labels.is_empty()) {
            // The labels of a sidecar count in the networks of its owner.
            let owner = chain(snapshot, container).pop().unwrap_or(container);
            let used = owner.attachments.iter();
            let pools =
                Vec::from_iter(used.filter_map(|it| snapshot.network_of(it)?.settings.pool()));
            let is_used = |it: &&NetworkDefinition| it.subnets.iter().any(|it| pools.contains(&it));
            for network in definitions.iter().filter(is_used) {
                self.add_aliases(&mut claims, &network.id(), container.services());
            }
        }
        claims
    }

    fn add_aliases(&self, claims: &mut Claims, network: &NetworkId, services: BTreeSet<String>) {
        let store = &self.0.definitions.service_store;
        for name in services
            .into_iter()
            .filter_map(|it| Name::try_from(it).ok())
        {
            let read = || store.named_like(network, &name).map(|it| it.aliases);
            let entry = claims.aliases.entry((network.clone(), name.to_string()));
            entry.or_insert_with(|| read().unwrap_or_default());
        }
    }

    /// Tells the facts of a move which names belong to data in its network.
    #[doc(hidden)]
    pub fn add_holders(&self, target: &NetworkDefinition, facts: &mut MoveFacts) {
        let claims = self.claims([target.name.as_str()].into_iter());
        let all = claims.published.into_iter();
        let all =
            all.filter(|(key, (_, it))| network_in(key) == target.name.as_str() && it.holds());
        let is_own =
            |host, claim: &Claim| host == claims.me && claim.engine == self.0.engine.name();
        facts.holders = all.map(|(_, (host, it))| (is_own(host, &it), it)).collect();
    }

    /// Stores a decision, and publishes or withdraws its claim. `None` forgets the decision.
    pub(super) async fn decide(
        &self,
        key: &str,
        decision: Option<&Decision>,
    ) -> Result<(), WriteError> {
        let tables = &self.0.claims;
        // One wait for the disk covers both writes. A full disk is a finding of its own.
        let decisions = tables.decisions.unsynced();
        let published = tables.published.unsynced();
        match decision {
            Some(decision) => made(decisions.put(key, decision).await.map(drop))?,
            None => made(delete(&decisions, key).await)?,
        }
        match decision.and_then(Decision::published) {
            Some(claim) => made(published.put(key, &claim).await.map(drop))?,
            None => made(delete(&published, key).await)?,
        }
        made(self.0.controller.node().flush_to_disk().await)
    }

    /// Stores that the containers from earlier releases have their decisions.
    pub(super) async fn end_upgrade(&self) -> Result<(), WriteError> {
        self.state().memory.upgraded = None;
        let upgrades = self.0.claims.upgrades.unsynced();
        made(upgrades.put(self.0.engine.name(), &true).await.map(drop))
    }

    /// Withdraws the claims of the engine, except in the `kept` networks. The decisions stay.
    pub(super) async fn withdraw_claims(&self, kept: &Networks) -> Result<(), WriteError> {
        let tables = &self.0.claims;
        for entry in Vec::from_iter(tables.decisions.iter()) {
            if kept
                .iter()
                .all(|it| it.name.as_str() != entry.value.network)
            {
                made(delete(&tables.published, entry.key.as_str()).await)?;
            }
        }
        Ok(())
    }
}

/// Returns the value of [`Claims::deleted`].
fn deleted(claims: &Claims) -> BTreeSet<String> {
    let claimed = BTreeSet::from_iter(claims.published.values().map(|(_, it)| it.bare_name()));
    let is_deleted = |it: &Decision| {
        let is_contested = !it.has_container && claimed.contains(it.claim.bare_name());
        is_contested && it.volumes.iter().all(Volume::is_deleted)
    };
    let found = claims.decisions.iter().filter(|(_, it)| is_deleted(it));
    found.map(|(key, _)| key.clone()).collect()
}
