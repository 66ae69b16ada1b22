//! Gives networks of the cluster to the Podman of users other than root.
//!
//! Root grants networks to a user. Each such user gets one more `Podman` with its reconciler, whose smaller rights
//! are in [`Rights`]. A host without a grant has no socket, task or timer of this module.
//!
//! | module | |
//! |---|---|
//! | `user` | serves one user |
//! | `socket` | receives the requests of the user's plugin |
//! | `units` | names the units that start the API of the user's Podman |
//! | `namespaces` | checks, mounts and releases the namespaces of the user's containers |
//!
//! The user's plugin passes the namespace as a descriptor to a socket of that user. Calls that the user could block run
//! on threads that serve only that user.

mod namespaces;
pub mod socket;
pub mod units;
mod user;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use base::tasks;
use libnetwork::Name;
use libnetwork::engine::Rights;
use libnetwork::fault::{Coded, Subject, codes};
use networkdb::{NetworkId, Table};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tracing::{info, warn};

use self::socket::Listener;
use self::user::{User, uid_of};
use super::AgentParts;
use super::podman::account::Account;
use super::podman::{Podman, service};
use crate::api::grants::Grant;

/// Limit on the users with a grant. Each has an inotify instance, of which Linux allows 128 by default.
const USERS_MAX: usize = 64;

/// Name under which this module reports to the fault registry.
const PART: &str = "grants";

/// The users with a grant. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Users {
    agent: AgentParts,
    /// The grants, by the name of the user. Earlier releases do not read this table, and so refuse all users.
    table: Table<Stored>,
    served: Arc<Mutex<BTreeMap<Name, Served>>>,
    /// Held while a grant changes.
    changing: Arc<tokio::sync::Mutex<()>>,
}

/// The stored grant of a user.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct Stored {
    uid: u32,
    networks: BTreeSet<NetworkId>,
}

/// A user whose task runs.
#[derive(Debug)]
struct Served {
    user: Arc<User>,
    task: JoinHandle<()>,
}

impl Users {
    pub(crate) fn new(agent: &AgentParts) -> Self {
        Self {
            table: agent.controller.table("engine-grants"),
            agent: agent.clone(),
            served: Arc::default(),
            changing: Arc::default(),
        }
    }

    /// Serves the users of the stored grants.
    pub(crate) async fn start(&self) {
        let _changing = self.changing.lock().await;
        for (name, stored) in self.stored() {
            if let Err(error) = self.serve(&name, &stored) {
                let cause = codes::upkeep_failed(
                    format!("serve the rootless Podman of user {name}"),
                    format!("{error:#}"),
                );
                self.report(&name, Some(cause));
            }
        }
    }

    /// Returns the grants, sorted by user.
    pub(crate) fn grants(&self) -> Vec<Grant> {
        let described = |(name, stored): (Name, Stored)| self.describe(&name, &stored);
        self.stored().into_iter().map(described).collect()
    }

    /// Returns the Podman of each user.
    pub(crate) fn podmans(&self) -> Vec<Podman> {
        let served = self.served.lock();
        served.values().map(|it| it.user.podman.clone()).collect()
    }

    /// Adds networks to the grant of a user, and waits until a Podman that runs has them.
    pub(crate) async fn grant(
        &self,
        name: &Name,
        networks: &[String],
        is_dry_run: bool,
    ) -> Result<Grant> {
        let changing = self.changing.lock().await;
        let uid = uid_of(name).await?;
        let uid = uid.with_context(|| format!("there is no user {name}"))?;
        ensure!(uid != 0, "root needs no grant: it can use all networks");
        ensure!(service::program().is_some(), "this host has no Podman");
        ensure!(!networks.is_empty(), "a grant needs a network");
        let mut all = self.stored();
        let mut stored = all.remove(name).unwrap_or(Stored {
            uid,
            networks: BTreeSet::new(),
        });
        ensure!(
            all.len() < USERS_MAX,
            "at most {USERS_MAX} users of a host can have a grant"
        );
        // The name of a project ignores case.
        let is_rival = |(other, it): &(&Name, &Stored)| {
            it.uid == uid || other.as_str().eq_ignore_ascii_case(name.as_str())
        };
        let rival = all.iter().find(is_rival).map(|(other, _)| other);
        if let Some(rival) = rival.or((stored.uid != uid).then_some(name)) {
            bail!(
                "another user with this name or id has a grant; first run: networkdb engine revoke {rival}"
            );
        }
        stored.networks.extend(self.find(networks).await?);
        if !is_dry_run {
            self.table.put(name.as_str(), &stored).await?;
            let user = self.serve(name, &stored)?;
            user.set_networks(stored.networks.clone()).await?;
            info!(user = %name, ?networks, "networks granted");
            drop(changing);
            user.podman.await_copies().await;
        }
        Ok(self.describe(name, &stored))
    }

    /// Takes networks from a user, or all of them if none is named. Returns the rest of the grant.
    pub(crate) async fn revoke(&self, name: &Name, networks: &[String]) -> Result<Grant> {
        let _changing = self.changing.lock().await;
        let stored = self.stored().remove(name);
        let mut stored = stored.with_context(|| format!("{name} has no grant on this host"))?;
        let mut revoked = BTreeSet::new();
        let mut not_granted = Vec::new();
        for network in networks {
            let ids = self.find(std::slice::from_ref(network)).await?;
            if ids.is_disjoint(&stored.networks) {
                not_granted.push(network.clone());
            }
            revoked.extend(ids);
        }
        stored
            .networks
            .retain(|it| !revoked.is_empty() && !revoked.contains(it));
        let mut rest = self.reduce(name, &stored).await?;
        rest.not_granted = not_granted;
        Ok(rest)
    }

    /// Ends all grants, because this host leaves the cluster.
    pub(crate) async fn revoke_all(&self) -> Result<()> {
        for name in self.stored().keys() {
            self.revoke(name, &[]).await?;
        }
        Ok(())
    }

    /// Replaces a grant by a smaller one. Each grant ends here.
    async fn reduce(&self, name: &Name, rest: &Stored) -> Result<Grant> {
        let user = self.user(name, rest);
        // Disconnect first. After a crash, the user then has a grant without containers, and not the reverse.
        let disconnected = user.set_networks(rest.networks.clone()).await?;
        if rest.networks.is_empty() {
            self.table.delete(name.as_str()).await?;
        } else {
            self.table.put(name.as_str(), rest).await?;
        }
        let mut grant = self.describe(name, rest);
        grant.disconnected = Vec::from_iter(BTreeSet::from_iter(
            disconnected.iter().map(Name::to_string),
        ));
        info!(user = %name, remaining = ?grant.networks, "networks revoked");
        if self.served.lock().contains_key(name) {
            user.podman.settle(None).await;
        }
        if rest.networks.is_empty() {
            self.report(name, None);
            let served = self.served.lock().remove(name);
            if let Some(Served { task, .. }) = served {
                task.abort();
                // The error is the cancellation.
                drop(task.await);
                fs::remove_file(socket::path_of(rest.uid))
                    .context("cannot remove the user's socket")?;
            }
            // A step of an earlier plan may have held a service again.
            user.set_networks(BTreeSet::new()).await?;
        }
        Ok(grant)
    }

    /// Returns a user, whose task and socket this starts unless they run.
    fn serve(&self, name: &Name, stored: &Stored) -> Result<Arc<User>> {
        let user = self.user(name, stored);
        if self.served.lock().contains_key(name) {
            return Ok(user);
        }
        let (sender, calls) = mpsc::channel(1);
        let listener =
            Listener::open(stored.uid, sender).context("cannot listen for its plugin")?;
        let users = self.clone();
        let own = user.clone();
        let task = tasks::spawn("user's podman", async move {
            let _listener = listener;
            tokio::select! {
                () = own.run(calls) => {}
                () = users.follow_networks(&own) => {}
            }
        });
        let served = Served {
            user: user.clone(),
            task,
        };
        self.served.lock().insert(name.clone(), served);
        self.report(name, None);
        Ok(user)
    }

    /// Returns the user who is served under a name, or else a new one.
    fn user(&self, name: &Name, stored: &Stored) -> Arc<User> {
        if let Some(served) = self.served.lock().get(name) {
            return served.user.clone();
        }
        let rights = Rights {
            user: name.clone(),
            networks: stored.networks.clone(),
        };
        let account = Arc::new(Account::new(stored.uid, rights));
        let podman = Podman::of_user(&self.agent, &account);
        Arc::new(User::new(account, podman, &self.agent.controller))
    }

    /// Ends the grants for networks that the cluster has removed, because a later network can have the same id.
    async fn follow_networks(&self, user: &User) {
        let Ok(mut changes) = self.agent.definitions.watch_networks().await else {
            return;
        };
        // Waits for the networks of the other hosts. After an error, the stored ones count.
        drop(self.agent.definitions.network_store.all().await);
        loop {
            let known = self.agent.definitions.network_store.known();
            let rights = user.account.rights.lock().clone();
            let mut removed = rights.networks;
            removed.retain(|it| known.find(it.as_str()).is_none());
            if !removed.is_empty() {
                // The end of a grant stops the task that runs this function.
                tasks::spawn_request(self.clone().forget(rights.user, removed));
            }
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    async fn forget(self, name: Name, removed: BTreeSet<NetworkId>) {
        let _changing = self.changing.lock().await;
        if let Some(mut rest) = self.stored().remove(&name) {
            rest.networks.retain(|it| !removed.contains(it));
            if let Err(error) = self.reduce(&name, &rest).await {
                warn!(user = %name, error = format!("{error:#}"), "cannot end the grant for a removed network");
            }
        }
    }

    /// Returns the ids of networks that are given by name or id.
    async fn find(&self, networks: &[String]) -> Result<BTreeSet<NetworkId>> {
        let mut ids = BTreeSet::new();
        for network in networks {
            let known = self.agent.definitions.network_store.all().await?;
            let found = known.find(network);
            ids.insert(
                found
                    .with_context(|| format!("the cluster has no network {network}"))?
                    .id(),
            );
        }
        Ok(ids)
    }

    /// Reports why a user is not served, or ends that report.
    fn report(&self, name: &Name, cause: Option<Coded>) {
        let faults = &self.agent.definitions.faults;
        let fault = cause.map(|it| it.of(Subject::Program("podman".to_owned())));
        faults.set(PART, name.as_str(), fault);
    }

    fn stored(&self) -> BTreeMap<Name, Stored> {
        let named = self.table.iter();
        let named = named.filter_map(|it| Some((it.key.to_string().try_into().ok()?, it.value)));
        named.collect()
    }

    fn describe(&self, name: &Name, stored: &Stored) -> Grant {
        let known = self.agent.definitions.network_store.known();
        let networks = stored
            .networks
            .iter()
            .filter_map(|it| known.find(it.as_str()));
        let names = BTreeSet::from_iter(networks.map(|it| it.name.to_string()));
        Grant {
            user: name.to_string(),
            uid: stored.uid,
            networks: Vec::from_iter(names),
            disconnected: Vec::new(),
            not_granted: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grants_of_releases_are_read_whole() {
        for text in [
            include_str!("../../../../testkit/released/tests/f92478e3/grant.json"),
            include_str!("../../../../testkit/released/tests/9be56385/grant.json"),
        ] {
            let stored: Stored = serde_json::from_str(text).unwrap();
            assert_eq!((stored.uid, stored.networks.len()), (65_534, 1));
            assert_eq!(serde_json::to_string(&stored).unwrap(), text);
        }
    }
}
