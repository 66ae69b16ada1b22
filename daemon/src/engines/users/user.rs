//! Serves one user with a grant: runs the reconciler for the user's Podman, and performs the requests of its plugin.

use std::collections::BTreeSet;
use std::fs::File;
use std::future::poll_fn;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base::tasks;
use libnetwork::controller::PlugRequest;
use libnetwork::{Controller, Name};
use networkdb::NetworkId;
use nix::unistd;
use overlay_sync::kernel::container::Namespace;
use overlay_sync::kernel::host_addresses;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{Mutex, Notify, mpsc};
use tokio::time::{Instant, sleep};
use tracing::{debug, info};

use super::namespaces::{Mounts, find_shared};
use super::socket::{Call, Interface, Plug, Request};
use crate::api::endpoints::AttachedEndpoint;
use crate::engines::podman::Podman;
use crate::engines::podman::account::Account;

/// Interval between two checks of the namespaces.
const CHECK_PERIOD: Duration = Duration::from_secs(5);

/// The address that rootless Podman writes for `host.containers.internal`. Only pasta knows it.
const HOST_ALIAS: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 2);

/// The reconciler of a user gets at most one part in this many of a core.
const CPU_PARTS: u32 = 10;
/// CPU time after which it pauses.
const CPU_SLICE: Duration = Duration::from_millis(50);

/// A user with a grant.
#[derive(Debug)]
pub(super) struct User {
    pub(super) account: Arc<Account>,
    pub(super) podman: Podman,
    controller: Controller,
    /// Held while the user's endpoints or rights change.
    mounts: Mutex<Mounts>,
    /// Signals a new mount.
    mounted: Notify,
}

impl User {
    pub(super) fn new(account: Arc<Account>, podman: Podman, controller: &Controller) -> Self {
        Self {
            mounts: Mutex::new(Mounts::new(account.uid)),
            mounted: Notify::new(),
            controller: controller.clone(),
            account,
            podman,
        }
    }

    /// Serves the user until the node stops.
    pub(super) async fn run(&self, calls: mpsc::Receiver<Call>) {
        tokio::select! {
            () = self.serve(calls) => {}
            () = self.check_namespaces() => {}
            () = throttled(self.podman.run()) => {}
        }
    }

    /// Replaces the granted networks, and disconnects the containers from all others. Returns their names.
    pub(super) async fn set_networks(&self, networks: BTreeSet<NetworkId>) -> Result<Vec<Name>> {
        let mounts = self.mounts.lock().await;
        self.account.rights.lock().networks = networks;
        let disconnected = self.podman.enforce_rights().await?;
        self.unmount_unused(&mounts)?;
        Ok(disconnected)
    }

    async fn serve(&self, mut calls: mpsc::Receiver<Call>) {
        while let Some(call) = calls.recv().await {
            let reply = self.perform(call.request, call.namespace).await;
            // The thread of the socket always waits for the reply.
            drop(call.reply.send(reply.map_err(|error| format!("{error:#}"))));
        }
    }

    /// Removes the endpoints of ended containers, and lets the others follow the address of the host. This waits for
    /// Podman, so it must not hold up the requests of the plugin.
    async fn check_namespaces(&self) {
        let mut aliased = None;
        loop {
            if self.mounts.lock().await.list().is_empty() {
                self.mounted.notified().await;
            }
            let removed = self.remove_abandoned().await;
            if let Err(error) = removed.and(self.renew_aliases(&mut aliased).await) {
                debug!(
                    error = format!("{error:#}"),
                    "cannot check the namespaces of a user; trying again"
                );
            }
            sleep(CHECK_PERIOD).await;
        }
    }

    async fn perform(
        &self,
        request: Request,
        namespace: Option<File>,
    ) -> Result<Option<Interface>> {
        if request.plug.is_some() {
            self.require_same_user().await?;
        }
        let mut mounts = self.mounts.lock().await;
        let container = request.container.as_str();
        let interface = request.interface;
        let done = async {
            let Some(Plug {
                network,
                names,
                ips,
            }) = request.plug
            else {
                self.podman.unplug(container, &interface).await?;
                return Ok(None);
            };
            let mut new = PlugRequest::default();
            new.namespace = mounts.add(&namespace.context("the request has no namespace")?)?;
            self.mounted.notify_one();
            new.plug.container = container.to_owned();
            new.plug.network = network.to_string();
            new.interface.clone_from(&interface);
            new.names = names;
            new.ips = ips;
            self.plug(new).await.map(Some)
        };
        let done = done.await;
        self.unmount_unused(&mounts)?;
        done
    }

    async fn plug(&self, request: PlugRequest) -> Result<Interface> {
        let endpoint = self.podman.plug_granted(request).await?;
        let aliased = async { alias_host(endpoint.namespace.clone(), host_address()?).await };
        if let Err(error) = aliased.await {
            self.controller.delete_endpoint(&endpoint).await?;
            return Err(error);
        }
        let attached = AttachedEndpoint::new(endpoint, &self.controller);
        Ok(Interface {
            addresses: attached.addresses,
            mac: attached.mac,
            name_server: attached.name_server,
        })
    }

    /// Fails if the user was removed, and another one may have received the number.
    async fn require_same_user(&self) -> Result<()> {
        let name = self.account.rights.lock().user.clone();
        let uid = self.account.uid;
        ensure!(
            uid_of(&name).await? == Some(uid),
            "the grant for the user id {uid} belongs to {name}, who no longer has that id; run: sudo networkdb engine revoke {name}"
        );
        Ok(())
    }

    /// Points the alias of each container to the address of the host, unless that is the `aliased` one.
    async fn renew_aliases(&self, aliased: &mut Option<Ipv4Addr>) -> Result<()> {
        let mounts = self.mounts.lock().await;
        let host = host_address()?;
        let mut renewed = Ok(());
        if std::mem::replace(aliased, host) != host {
            for path in mounts.list() {
                renewed = renewed.and(alias_host(path, host).await);
            }
        }
        renewed.inspect_err(|_| *aliased = None)
    }

    /// Removes the endpoints whose containers have ended without a call of the plugin, as when they are killed together
    /// with Podman's processes. A namespace also has no process while Podman prepares the volumes, which can take hours.
    async fn remove_abandoned(&self) -> Result<()> {
        let empty = {
            let mut mounts = self.mounts.lock().await;
            self.unmount_unused(&mounts)?;
            mounts.find_empty()?
        };
        if empty.is_empty() {
            return Ok(());
        }
        let (uid, asked) = (self.account.uid, empty.clone());
        let shared = tasks::blocking(move || find_shared(uid, &asked)).await?;
        let mut endpoints = self.podman.reconciler.endpoints();
        endpoints.retain(|it| empty.contains(&it.namespace));
        // Those that need no answer of Podman come first.
        endpoints.sort_by_key(|it| shared.contains(&it.namespace));
        for endpoint in endpoints {
            let container = endpoint.plug().map_or("", |it| &it.container);
            let is_shared = shared.contains(&endpoint.namespace);
            if is_shared && self.podman.may_be_starting(container).await {
                continue;
            }
            let mut mounts = self.mounts.lock().await;
            // The container may have started in the meantime.
            if mounts.find_empty()?.contains(&endpoint.namespace) {
                self.podman.unplug(container, &endpoint.interface).await?;
                info!(engine = endpoint.engine(), endpoint = %endpoint.name, "container has no process, its endpoint is removed");
                self.unmount_unused(&mounts)?;
            }
        }
        Ok(())
    }

    fn unmount_unused(&self, mounts: &Mounts) -> Result<()> {
        let endpoints = self.podman.reconciler.endpoints();
        let used = endpoints.into_iter().map(|it| it.namespace).collect();
        mounts.retain(&used).context("cannot unmount a namespace")
    }
}

/// Returns the address that the Podman of root writes for `host.containers.internal`: the first IPv4 address of the host.
fn host_address() -> Result<Option<Ipv4Addr>> {
    let all = host_addresses::list().context("cannot list the addresses of the host")?;
    Ok(all.iter().find_map(|it| match it.net.addr() {
        IpAddr::V4(ip) => Some(ip),
        IpAddr::V6(_) => None,
    }))
}

/// Makes [`HOST_ALIAS`] lead to `host` in a namespace.
async fn alias_host(namespace: PathBuf, host: Option<Ipv4Addr>) -> Result<()> {
    let Some(host) = host else { return Ok(()) };
    tasks::blocking(move || Ok(Namespace::open(&namespace)?.alias_host(HOST_ALIAS, host)?)).await
}

/// Returns the number of a user, or `None` if this host has no such user.
pub(super) async fn uid_of(name: &Name) -> Result<Option<u32>> {
    let name = name.clone();
    let found = tasks::blocking(move || unistd::User::from_name(name.as_str())).await;
    Ok(found
        .context("cannot look up the user")?
        .map(|it| it.uid.as_raw()))
}

/// Runs a future with a limited share of a core. The user decides how large the snapshots are, and how often they change.
async fn throttled(work: impl Future<Output = ()>) {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    let mut work = pin!(work);
    let mut used_until: Instant = tasks::now();
    loop {
        let slice = poll_fn(|context| {
            let began = cpu_time();
            let polled = work.as_mut().poll(context);
            used_until =
                used_until.max(tasks::now()) + cpu_time().saturating_sub(began) * CPU_PARTS;
            match used_until > tasks::now() + CPU_SLICE * CPU_PARTS {
                true if polled.is_pending() => std::task::Poll::Ready(None),
                true | false => polled.map(Some),
            }
        });
        if slice.await.is_some() {
            return;
        }
        sleep(used_until - tasks::now()).await;
    }
}
