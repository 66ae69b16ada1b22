//! Maintains the rules that belong to no single link: the filter of the tunnels, the guards of the gateway bridges,
//! forwarding, and our chain in iptables.
//!
//! The reconciler acts on kernel notifications, so an idle host runs no external program. Only legacy iptables sends no
//! notifications, and is polled.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::warn;

use super::iptables::Iptables;
use super::paths::HostPaths;
use super::ports::Assigned;
use super::tunnels::{self, Filter, Refused, Tunnels};
use super::{docker, host, ingress, source};
use crate::kernel::KernelError;
use crate::kernel::host::watch::{AnyChange, HostWatch, Ports};
use crate::kernel::nft::netlink::INET;
use crate::kernel::nft::table;
use crate::kernel::sys::socket::{RequestError, Socket, kernel_error};
use crate::model::vni::Vni;

/// Pause after a notification, to batch the many changes of a program that reloads its rules.
const PAUSE: Duration = Duration::from_millis(200);

/// Interval between two attempts after an error.
const RETRY_PERIOD: Duration = Duration::from_secs(3);

/// Interval between two checks of rules whose changes the kernel does not report.
const LEGACY_PERIOD: Duration = Duration::from_secs(10);

/// Our rules on this host. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Firewall {
    tunnels: Tunnels,
    state: Arc<State>,
}

#[derive(Debug, Default)]
struct State {
    cluster: Mutex<Cluster>,
    /// True after [`Firewall::remove`]. The lock is held while the kernel is changed.
    is_removed: Mutex<bool>,
    /// Last error of each task: the tunnel filter, the source address of WireGuard, forwarding, and the gateway
    /// bridges.
    errors: Mutex<[Option<KernelError>; 4]>,
    docker: Mutex<docker::Guard>,
    /// The latest addresses reported by Docker, until `docker` takes them. They have their own lock, because `docker`
    /// stays locked during its kernel requests.
    docker_addresses: Mutex<Option<BTreeMap<PathBuf, Assigned>>>,
    paths: Mutex<HostPaths>,
    /// Another program may have changed our tables, or removed filters of links.
    is_doubtful: Notify,
    /// Links, routes or rules have changed.
    has_changed: Notify,
}

#[derive(Debug, Default)]
struct Cluster {
    /// The current members; `None` until the first call of [`Firewall::set_members`].
    members: Option<Members>,
    /// Addresses that an earlier run has accepted, and that this run has not yet learned about.
    inherited: BTreeSet<IpAddr>,
}

/// The cluster, as the filter of the tunnels sees it.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Members {
    /// Addresses of the members, failed ones included.
    pub addresses: BTreeSet<IpAddr>,
    /// Addresses of the nodes that have left. They are refused even if forwarding rows lead to them, unless a member
    /// has the same address.
    pub left: BTreeSet<IpAddr>,
    /// The list of members is complete. Until it is, the members of an earlier run are accepted too.
    pub is_complete: bool,
    /// UDP port and VNI of each network of the cluster.
    pub segments: BTreeSet<(u16, Vni)>,
    /// Subnets for which no packet of a container may leave this host in the clear.
    pub encrypted: Vec<IpNet>,
    /// Address and port from which WireGuard must send. `None` leaves the choice to the routes.
    pub wireguard: Option<SocketAddr>,
}

/// Removes the filter of the tunnels, and what no link needs any more.
pub fn clear() -> Result<(), KernelError> {
    let removed = table::remove(INET, tunnels::TABLE).and(table::remove(INET, source::TABLE));
    let cleared = removed
        .and(docker::Guard::default().reconcile(false))
        .and(host::reconcile());
    cleared.map_err(|error| kernel_error("remove the rules of this host".to_owned(), error))
}

impl Firewall {
    pub(in crate::kernel) fn new(tunnels: Tunnels) -> Self {
        let state = State::default();
        // A read error is ignored. The table then cannot be written either, and that error is reported.
        state.cluster.lock().inherited = tunnels::read().unwrap_or_default().0;
        Self {
            tunnels,
            state: Arc::new(state),
        }
    }

    /// Replaces the members. The hosts that forwarding rows lead to are accepted in addition.
    pub fn set_members(&self, members: Members) {
        let mut cluster = self.state.cluster.lock();
        if cluster.members.as_ref() != Some(&members) {
            let is_known =
                |ip: &IpAddr| members.addresses.contains(ip) || members.left.contains(ip);
            cluster
                .inherited
                .retain(|ip| !members.is_complete && !is_known(ip));
            cluster.members = Some(members);
            self.tunnels.changed.notify_one();
        }
    }

    /// Sets the addresses that Docker has assigned on its gateway bridge, by the namespaces of the containers.
    pub fn set_docker_addresses(&self, assigned: BTreeMap<PathBuf, Assigned>) {
        *self.state.docker_addresses.lock() = Some(assigned);
        self.state.has_changed.notify_one();
    }

    /// Keeps the rules correct. The future never completes; the rules stay when it is dropped.
    pub async fn run(&self) {
        tokio::join!(self.reconcile_filter(), self.reconcile_host());
    }

    /// Returns the reasons why rules are missing.
    #[must_use]
    pub fn errors(&self) -> Vec<KernelError> {
        self.state.errors.lock().iter().flatten().cloned().collect()
    }

    /// Reads what the filter of the tunnels has dropped. This function runs an external program and blocks.
    pub fn refused(&self) -> Result<Refused, KernelError> {
        let read = tunnels::read().map(|(_, refused)| refused);
        read.map_err(|error| kernel_error("read the filter of the tunnels".to_owned(), error))
    }

    /// Does the same as [`clear`], and stops all further writing of rules. This function blocks.
    pub fn remove(&self) -> Result<(), KernelError> {
        let mut is_removed = self.state.is_removed.lock();
        *is_removed = true;
        clear()
    }

    /// Returns the wanted filter. The VNIs of the `written` filter are kept while their networks exist, so that a
    /// container that starts and stops repeatedly changes no rule.
    fn filter(&self, written: Option<&Filter>) -> Option<Filter> {
        let mut filter = self.tunnels.filter();
        let cluster = self.state.cluster.lock();
        let members = cluster.members.as_ref()?;
        filter.members.retain(|ip| !members.left.contains(ip));
        filter.members = &filter.members | &members.addresses;
        filter.members.extend(&cluster.inherited);
        for (port, vni) in &members.segments {
            filter.known.entry(*port).or_default().insert(*vni);
            if let Some(local) = filter.local.get_mut(port) {
                local.extend(written.and_then(|it| it.local.get(port)?.get(vni)));
            }
        }
        filter.encrypted = IpNet::aggregate(&members.encrypted);
        filter.wireguard = members.wireguard;
        Some(filter)
    }

    async fn reconcile_filter(&self) {
        // `written` is the filter in the kernel. `is_guarded` tells if the gateway bridges have their guards. In both
        // variables, `None` means unknown.
        let mut written = None;
        let mut is_guarded = None;
        // The last filter that was fully applied. A new host wakes this loop twice: when it becomes a member, and when
        // it gets a forwarding row. The second time, the wanted filter equals `done`, so the work is skipped.
        let mut done = None;
        let mut is_doubtful = false;
        loop {
            let mut is_right = true;
            let wanted = self.filter(written.as_ref());
            if let Some(filter) = wanted.filter(|it| done.as_ref() != Some(it)) {
                let has_networks = !filter.local.is_empty();
                written = self.write_filter(filter.clone(), written).await;
                if is_guarded != Some(has_networks) {
                    is_guarded = self
                        .guard_gateways(has_networks, std::mem::take(&mut is_doubtful))
                        .await
                        .then_some(has_networks);
                }
                is_right = is_guarded.is_some() && written.is_some();
                done = is_right.then_some(filter);
            }
            tokio::select! {
                () = self.tunnels.changed.notified() => continue,
                () = self.state.has_changed.notified() => {}
                () = self.state.is_doubtful.notified() => (written, is_doubtful) = (None, true),
                () = sleep(RETRY_PERIOD), if !is_right => {}
            }
            (*self.state.paths.lock(), is_guarded, done) = Default::default();
        }
    }

    /// Writes a filter for the current links, unless it equals `written`. Returns the filter that the kernel then has;
    /// `None` after an error.
    async fn write_filter(&self, filter: Filter, written: Option<Filter>) -> Option<Filter> {
        let state = Arc::clone(&self.state);
        let write = move || {
            let filter = filter.with_paths(&mut state.paths.lock())?;
            let is_removed = state.is_removed.lock();
            let is_due = !*is_removed && written.as_ref() != Some(&filter);
            is_due.then(|| filter.write(written.as_ref())).transpose()?;
            let source = |it: &Filter| (it.wireguard, it.paths.misrouted.clone());
            let has_source = written.is_some_and(|it| source(&it) == source(&filter));
            Ok((filter, has_source))
        };
        let (filter, has_source) = self.attempt(0, "restrict VXLAN to members", write).await?;
        if has_source {
            return Some(filter);
        }
        let state = Arc::clone(&self.state);
        let write = move || {
            let is_removed = state.is_removed.lock();
            let write = || source::write(filter.wireguard, &filter.paths.misrouted);
            (!*is_removed).then(write).transpose()?;
            Ok(filter)
        };
        let operation = "make WireGuard send from its tunnel address, instead of the source address of the route";
        self.attempt(1, operation, write).await
    }

    /// Returns true if a route to a subnet can affect the path to a member or to the outside.
    fn uses_route(&self, subnet: IpNet) -> bool {
        let cluster = self.state.cluster.lock();
        let members = cluster.members.iter().flat_map(|it| &it.addresses);
        let mut all = members.chain(&cluster.inherited).chain(&host::OUTSIDE);
        all.any(|ip| subnet.contains(ip)) || self.tunnels.lead_into(subnet)
    }

    /// Sets or removes the guards of the gateway bridges. Returns false after an error.
    async fn guard_gateways(&self, is_needed: bool, is_doubtful: bool) -> bool {
        let state = Arc::clone(&self.state);
        let guard = move || {
            let is_removed = state.is_removed.lock();
            let mut guard = state.docker.lock();
            guard.is_doubtful |= is_doubtful;
            guard.reported = state
                .docker_addresses
                .lock()
                .take()
                .or(guard.reported.take());
            guard.reconcile(is_needed && !*is_removed)
        };
        let operation = "keep the containers on the gateway bridges apart";
        self.attempt(3, operation, guard).await.is_some()
    }

    async fn reconcile_host(&self) {
        let mut watch = HostWatch::open_with_settings();
        let mut change = AnyChange::ALL;
        loop {
            if change.has_own_rules {
                self.state.is_doubtful.notify_one();
            }
            self.state.has_changed.notify_one();
            let reconcile = move || {
                host::reconcile_and_check(change.has_rules).and(ingress::follow_addresses())
            };
            let is_right = self
                .attempt(2, "forward the packets of containers", reconcile)
                .await
                .is_some();
            let due = async {
                if !is_right {
                    return sleep(RETRY_PERIOD).await;
                }
                sleep(LEGACY_PERIOD).await;
                while !Iptables::has_legacy_tables() {
                    sleep(LEGACY_PERIOD).await;
                }
            };
            change = tokio::select! {
                change = self.next_change(&mut watch) => change,
                () = due => AnyChange { has_rules: true, has_own_rules: false },
            };
        }
    }

    /// Runs a change on a thread that may block, and keeps its error.
    async fn attempt<T: Send + 'static>(
        &self,
        slot: usize,
        operation: &str,
        change: impl FnOnce() -> Result<T, RequestError> + Send + 'static,
    ) -> Option<T> {
        let outcome = spawn_blocking(change).await;
        let outcome = outcome.unwrap_or_else(|error| Err(RequestError::custom(&error.to_string())));
        let outcome = outcome.map_err(|error| kernel_error(operation.to_owned(), error));
        self.state.errors.lock()[slot] = outcome.as_ref().err().cloned();
        outcome.ok()
    }

    /// Waits for a change, and merges the changes that follow it. Without a working watch, waits for a while and
    /// reports that everything may have changed.
    async fn next_change(&self, watch: &mut io::Result<HostWatch>) -> AnyChange {
        if let Ok(open) = watch {
            let uses_route = |it| self.uses_route(it);
            let follow = |it| self.follow_ports(it);
            match open.any_changes(PAUSE, uses_route, follow).await {
                Ok(change) => return change,
                Err(error) => warn!(%error, "cannot watch the rules of this host"),
            }
        }
        sleep(RETRY_PERIOD).await;
        *watch = HostWatch::open_with_settings();
        AnyChange::ALL
    }

    /// Guards the ports of new containers. If that fails or the guard is locked, triggers a full pass, which does the
    /// work and reports its errors.
    fn follow_ports(&self, changed: Ports) {
        let state = Arc::clone(&self.state);
        match self
            .state
            .docker
            .try_lock()
            .map(|mut it| it.follow(changed))
        {
            None => return state.has_changed.notify_one(),
            Some(false) => return,
            Some(true) => {}
        }
        spawn_blocking(move || {
            let is_removed = state.is_removed.lock();
            let pin = || state.docker.lock().pin(&mut Socket::open()?);
            if !*is_removed && pin().is_err() {
                state.has_changed.notify_one();
            }
        });
    }
}
