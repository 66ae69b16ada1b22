//! Requests a [`Move`] from a bridge, and waits for it.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Context as _, Result, bail, ensure};
use libnetwork::NetworkDefinition;
use libnetwork::engine::{Engine as _, Move, Network};
use tokio::time::sleep;

use super::{Docker, PERIOD, placeholders};
use crate::process::unix_time;

/// Number of looks at a move. A client waits a minute.
const LOOKS_MAX: u32 = 80;

/// Docker gives a container that starts without a network its first one again, but without the settings.
const RESTARTED: &str = "has stopped or started during the move, which is complete; check its aliases, or create it again";

impl Docker {
    /// Moves the containers of a bridge to a network, and returns their names. [`Move::obstacles`] explains the pair.
    pub(crate) async fn move_to(
        &self,
        target: &NetworkDefinition,
        (used, is_complete): (&[IpAddr], bool),
        is_dry_run: bool,
    ) -> Result<Vec<String>> {
        let is_connected = *self.is_connected.borrow();
        ensure!(is_connected, "Docker is not connected; run: networkdb up");
        self.settle().await;
        let mut runs = BTreeMap::new();
        for look in 0..LOOKS_MAX {
            let snapshot = self.client.observe(false).await?;
            let snapshot = snapshot.context("Docker does not run, and no other engine can move")?;
            let found = Move::new(&snapshot, target);
            let obstacles = found.obstacles(used, is_complete).join("; ");
            ensure!(obstacles.is_empty(), "the bridge stays: {obstacles}");
            if look == 0 && found.bridge.is_some() {
                let tried = self.reconciler.try_endpoint(&target.id()).await;
                tried.context("the bridge stays")?;
            }
            for it in &found.containers {
                runs.entry(it.name.clone()).or_insert(it.namespace.clone());
            }
            if is_dry_run || found.is_done {
                self.settle().await;
                for it in &snapshot.containers {
                    let is_kept = runs.get(&it.name).is_none_or(|of| *of == it.namespace);
                    ensure!(is_kept, "container {} {RESTARTED}", it.name);
                }
                return Ok(runs.into_keys().collect());
            }
            if let Some(bridge) = found.bridge.filter(|_| !found.is_requested) {
                self.request_move(bridge, &found).await?;
            }
            sleep(PERIOD).await;
        }
        bail!("the move has not ended, and the agent continues it; run: networkdb status")
    }

    async fn request_move(&self, bridge: &Network, found: &Move<'_>) -> Result<()> {
        let (daemon, mut users) = (self.client.daemon()?, Vec::new());
        for container in &found.containers {
            let user = daemon.api.inspect_container(&container.id, None).await?;
            let all = user.network_settings.and_then(|it| it.networks);
            users.extend(user.id.zip(all.and_then(|mut it| it.remove(&bridge.name))));
        }
        let mut request = placeholders::for_containers(bridge, users);
        // A container that enters the bridge during the move needs a further placeholder.
        request["Name"] = format!("networkdb-move-{}", unix_time().as_micros()).into();
        Ok(self.client.create(&request).await.map(drop)?)
    }
}
