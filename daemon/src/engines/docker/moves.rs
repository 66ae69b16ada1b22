//! Requests a [`Move`] of containers from a Docker bridge network to a cluster network, and waits until the move is
//! done.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use anyhow::{Context as _, Result, bail, ensure};
use libnetwork::NetworkDefinition;
use libnetwork::engine::{Container, Engine as _, Move, MoveFacts, Network, Snapshot};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{Docker, PERIOD, describe, placeholders};
use crate::process::unix_time;

/// Number of times that the progress of a move is checked. The client waits for one minute.
const LOOKS_MAX: u32 = 80;

/// Error for a container that restarted during the move. If a container starts while it has no network, Docker
/// reconnects it to its original network, but without the settings that it had there.
const RESTARTED: &str = "has stopped or started during the move, and may have lost its aliases. All other containers have moved. \
     Check that it runs and has its aliases, or create it again.";

/// Error for a container that lost its published ports. This needs its own check, because Docker lists a container in a
/// network even if publishing the ports failed.
const NO_PORTS: &str = "has moved, but has lost its published ports. \
     Restart it. If the firewall has been reloaded, restart Docker instead.";

/// Error if this host cannot enter the cluster's network.
const NO_ENDPOINT: &str =
    "nothing was moved, because this host cannot run containers in the cluster's network";

/// Name of the temporary bridge that tests Docker's firewall rules.
const TRIAL: &str = "networkdb-trial";
/// Error if the temporary bridge cannot be created.
const NO_BRIDGE: &str = "nothing was moved, because Docker cannot create networks. \
     If the firewall has been reloaded, `systemctl restart docker` repairs that. Docker's error";

impl Docker {
    /// Moves the containers of a bridge to a network, and returns their names. `facts` has the facts about the cluster.
    pub(crate) async fn move_to(
        &self,
        target: &NetworkDefinition,
        mut facts: MoveFacts,
        is_dry_run: bool,
    ) -> Result<Vec<String>> {
        self.settle().await;
        self.reconciler.add_claims(target, &mut facts);
        let mut before = BTreeMap::new();
        for look in 0..LOOKS_MAX {
            let snapshot = self.snapshot_for_move().await?;
            let found = Move::new(&snapshot, target);
            let unchecked = found.bridge.filter(|_| look == 0);
            if let Some(bridge) = unchecked {
                self.add_facts(&snapshot, &bridge.name, &mut facts).await?;
            }
            if let Some(refusal) = found.refusal(&facts) {
                bail!(refusal);
            }
            if unchecked.is_some() {
                let tried = self.reconciler.try_endpoint(&target.id()).await;
                tried.context(NO_ENDPOINT)?;
                self.try_bridge().await.context(NO_BRIDGE)?;
            }
            for it in &found.containers {
                before.entry(it.name.clone()).or_insert((*it).clone());
            }
            if is_dry_run || found.is_done {
                self.settle().await;
                for it in snapshot.containers.iter().filter(|_| !is_dry_run) {
                    if let Some(earlier) = before.get(&it.name) {
                        self.check_moved(earlier, it).await?;
                    }
                }
                return Ok(before.into_keys().collect());
            }
            if let Some(bridge) = found.bridge.filter(|_| !found.is_requested) {
                self.request_move(bridge, &found).await?;
            }
            sleep(PERIOD).await;
        }
        bail!(
            "the move is taking longer than usual, and continues in the background. \
             To see what it is waiting for, run: networkdb status"
        )
    }

    /// Returns what would change with a move to a network.
    pub(crate) async fn move_warnings(&self, target: &NetworkDefinition) -> Result<Vec<String>> {
        Ok(Move::new(&self.snapshot_for_move().await?, target).warnings())
    }

    /// Returns the message that refuses a move because the cluster has no network `name`.
    pub(crate) async fn refuse_move(&self, name: &str) -> Result<String> {
        self.settle().await;
        let snapshot = self.snapshot_for_move().await?;
        let mut facts = MoveFacts::default();
        self.add_facts(&snapshot, name, &mut facts).await?;
        Ok(Move::refusal_without_network(&snapshot, name, &facts))
    }

    async fn snapshot_for_move(&self) -> Result<Snapshot> {
        ensure!(
            *self.is_connected.borrow(),
            "the agent is disconnected from Docker. To connect it, run: networkdb up"
        );
        let snapshot = self.client.observe(false).await?;
        snapshot.context(
            "Docker is not running on this host, and only Docker's containers can be moved",
        )
    }

    /// Adds the facts about Docker, and about the containers of its network `bridge`.
    async fn add_facts(
        &self,
        snapshot: &Snapshot,
        bridge: &str,
        facts: &mut MoveFacts,
    ) -> Result<()> {
        facts.set_docker_version(&self.client.version().await?);
        facts.free_subnet = Some(self.free_subnet(false).await?);
        facts.with_chosen_mac = self.with_chosen_mac(snapshot, bridge).await?;
        Ok(())
    }

    /// Returns the ids of the containers whose MAC address in a network was chosen by the user.
    ///
    /// This reads Docker's files, because its API does not tell a chosen address from a generated one, except in a
    /// container's first network and before version 29.
    async fn with_chosen_mac(
        &self,
        snapshot: &Snapshot,
        network: &str,
    ) -> Result<BTreeSet<String>> {
        let daemon = self.client.daemon()?;
        let data = daemon.api.info().await?.docker_root_dir;
        let data = data.context("Docker does not report its data directory")?;
        let data = daemon
            .process
            .join("root")
            .join(data.trim_start_matches('/'));
        let mut found = BTreeSet::new();
        for Container {
            id, attachments, ..
        } in &snapshot.containers
        {
            if attachments.iter().all(|it| it.network_name != network) {
                continue;
            }
            let file = data.join("containers").join(id).join("config.v2.json");
            let read = || anyhow::Ok(serde_json::from_slice::<Value>(&fs::read(&file)?)?);
            let stored = read().with_context(|| {
                format!(
                    "cannot check for a chosen MAC address in {}",
                    file.display()
                )
            })?;
            let mac = &stored["NetworkSettings"]["Networks"][network]["DesiredMacAddress"];
            if mac.as_str().is_some_and(|it| !it.is_empty()) {
                found.insert(id.clone());
            }
        }
        Ok(found)
    }

    /// Tests that Docker's firewall chains exist, by creating a bridge and removing it again.
    ///
    /// A firewall reload can delete these chains, and a moved container would then lose its outbound traffic and its
    /// published ports. Creating a bridge needs the same chains, so it fails in that case. Reading the firewall rules
    /// would prove nothing, because the chains are also absent if Docker is configured to write no rules.
    async fn try_bridge(&self) -> Result<()> {
        let _alone = self.gateway.lock().await;
        // An interrupted trial may have left its bridge. If this removal fails, the creation below reports the error.
        drop(self.client.remove_network(TRIAL).await);
        let mut request = describe::gateway(&[self.free_subnet(false).await?]);
        request["Name"] = TRIAL.into();
        // The trial bridge needs no masquerade rule.
        request["Options"] = json!({"com.docker.network.bridge.enable_ip_masquerade": "false"});
        let id = self.client.create(&request).await?;
        Ok(self.client.remove_network(&id).await?)
    }

    /// Fails if a container has lost something during its move.
    async fn check_moved(&self, before: &Container, after: &Container) -> Result<()> {
        let name = &after.name;
        let is_same_run = before.namespace == after.namespace;
        ensure!(is_same_run, "container {name} {RESTARTED}");
        if !before.host_ports.is_empty() {
            // Inspect the container directly, because the snapshot can be out of date.
            let daemon = self.client.daemon()?;
            let found = daemon.api.inspect_container(&after.id, None).await?;
            let found = describe::inspected(found, &daemon.process);
            ensure!(!found.host_ports.is_empty(), "container {name} {NO_PORTS}");
        }
        Ok(())
    }

    async fn request_move(&self, bridge: &Network, found: &Move<'_>) -> Result<()> {
        let daemon = self.client.daemon()?;
        let mut users = Vec::new();
        for container in &found.containers {
            let user = daemon.api.inspect_container(&container.id, None).await?;
            let all = user.network_settings.and_then(|it| it.networks);
            users.extend(user.id.zip(all.and_then(|mut it| it.remove(&bridge.name))));
        }
        let mut request = placeholders::for_containers(bridge, users);
        // Make the name unique, because a container that enters the bridge during the move needs a further placeholder.
        request["Name"] = format!("networkdb-move-{}", unix_time().as_micros()).into();
        Ok(self.client.create(&request).await.map(drop)?)
    }
}
