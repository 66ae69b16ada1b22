//! Hosts that keep running next to a cluster that is well, although they have left it or no longer have its key.

use std::collections::BTreeMap;

use libnetwork::keys::rotation::Ring;
use networkdb::GossipKey;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::World;
use super::check::SETTLE;
use super::commands::Change;
use super::machine::Channels;
use crate::agent::now;

impl World {
    /// Sometimes turns a member into such a host, and checks what all report.
    pub(super) async fn meet_stranger(&mut self) -> Result<(), String> {
        let place = self.pick(|_| true).expect("there are machines");
        match self.rng.random_range(0..4) {
            0 if self.machines.len() >= self.size => self.revoke(&place).await,
            1 => self.replace_key(&place).await,
            2 => self.leave(&place).await,
            _ => Ok(()),
        }
    }

    /// Has a node leave through the API, checks Y13, and has it join again.
    async fn leave(&mut self, place: &str) -> Result<(), String> {
        self.note(format_args!("{place} leaves"));
        let db = self.machines[place].agent.db.clone();
        let others = db
            .cluster_peers()
            .into_iter()
            .filter(|it| it.id != *db.id());
        let others = Vec::from_iter(others.map(|it| it.addr.to_string()));
        self.disturbed = Some(now());
        db.leave().await.map_err(|it| it.to_string())?;
        self.wait(SETTLE).await?;
        let findings = self.machines[place].agent.findings();
        if findings.iter().all(|it| it.code.function != "node_left") {
            let codes = Vec::from_iter(findings.iter().map(|it| it.code.name()));
            return Err(format!("Y13: {place} has left, and reports {codes:?}"));
        }
        let joined = db.join(&others[..others.len().min(1)]).await;
        self.note(format_args!("{place} joins: {joined:?}"));
        self.check().await
    }

    /// Runs `key rotate --remove` for a host. Its router may then get another address.
    async fn revoke(&mut self, place: &str) -> Result<(), String> {
        let stranger = self.machines[place].agent.clone();
        let (id, ip) = (stranger.db.id().clone(), stranger.db.advertised_addr().ip());
        let has_image = self
            .machines
            .values()
            .flat_map(|it| &it.snapshot)
            .any(|it| it.id == id);
        let Some(other) = self
            .pick(|it| *it.agent.db.id() != id)
            .filter(|_| !has_image)
        else {
            return Ok(());
        };
        let rng = Mutex::new(StdRng::seed_from_u64(self.rng.random()));
        let caller = Channels {
            agent: self.machines[&other].agent.clone(),
            rng,
        };
        let removed = BTreeMap::from([(id.clone(), Some(ip))]);
        let rotated = caller.agent.keys.rotate(&caller, &removed, false).await;
        self.note(format_args!("{other}: rotate without {place}: {rotated:?}"));
        self.disturbed = Some(now());
        if rotated.is_err() {
            self.has_failed_rotation = true;
            // The rotation may have revoked it before it failed.
            self.excused.push(id.name().clone());
            self.kill(place).await;
            return self.check().await;
        }
        self.forget_changes_of(place).await;
        self.changes.push(Change::Removed(id));
        let machine = self.machines.remove(place).expect("a known place");
        self.revoked = Some(place.to_owned());
        self.wait(SETTLE).await?;
        if let Some(home) = self.net.home(self.host(place)) {
            let public = self.net.restart_router(home, true);
            self.note(format_args!("the router of {place} restarts with {public}"));
        }
        self.check().await?;
        let findings = stranger.findings();
        if findings.iter().all(|it| it.code.function != "host_removed") {
            return Err(format!(
                "Y11: {place} was removed, and reports {findings:?}"
            ));
        }
        self.revoked = None;
        self.machines.insert(place.to_owned(), machine);
        self.power_off(place).await;
        self.machines.remove(place);
        Ok(())
    }

    /// Starts a host with the key file of another cluster, and then with its own one again.
    async fn replace_key(&mut self, place: &str) -> Result<(), String> {
        self.note(format_args!("{place} starts with a foreign key"));
        let foreign = Ring::parse(&GossipKey::generate_from(&mut self.rng).to_base64());
        let own = std::mem::replace(
            &mut *self.machines[place].file.ring.lock(),
            foreign.expect("a key"),
        );
        self.disturbed = Some(now());
        self.restart_agent(place, None).await?;
        self.wait(SETTLE).await?;
        self.await_quiet().await?;
        self.note(format_args!("{place} starts with its own key"));
        *self.machines[place].file.ring.lock() = own;
        self.disturbed = Some(now());
        self.restart_agent(place, None).await?;
        self.check().await
    }
}
