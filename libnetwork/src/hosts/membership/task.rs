//! The membership task. After each change it updates the map, makes a [plan](super::plan), and starts the steps that
//! are due.

use std::collections::BTreeMap;
use std::future::pending;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, select_all};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use networkdb::internal::node::NodeStatus;
use networkdb::{Closed, Mirror, Raw, WriteError};
use overlay_sync::kernel::wireguard::WireGuardError;
use overlay_sync::pace::{is_large, merge_time, until_beat};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::debug;

use super::address::AddressHandle;
use super::join::{self, NoAnswer};
use super::keys::{KEYS, OwnKey};
use super::life::{ENDS, OUTAGES, PROFILES};
use super::map::HostMap;
use super::owner::Precision;
use super::plan::{
    DeviceFacts, Facts, Joining, KeyState, Outcome, Plan, Planner, Standing, Step, add_callers,
    gossip_mtu, nat, plan_device,
};
use super::{Membership, PERIOD, records};
use crate::fault::{Coded, Subject, codes};
use crate::model::networks::Networks;
use crate::model::tables::{NETWORKS, SECURITY, cluster, table, table_name};
use crate::schedule::Schedule;

/// Time to wait for a requested restart. If the agent has not restarted by then, this run continues.
const RESTART_MAX: Duration = Duration::from_secs(10);

/// Time after its first start for which a host counts as new. If a member fails to connect to a new host, the host acts
/// at once, because its operator is waiting. Other hosts first wait for a second failure.
const NEW_TIME: Duration = Duration::from_secs(30);

/// Number of periods between two rounds in a large cluster, while nothing changes.
const CALM_BEATS: u32 = 15;

/// Longest pause between two rounds while changes are pending.
const REST_MAX: Duration = Duration::from_secs(10);

/// The key of a step, and its result.
type Ended = (String, Result<Option<Outcome>, WriteError>);

/// State of the task.
pub(super) struct Task {
    membership: Membership,
    /// The handle for this host's address. `None` unless this process is an agent. Other programs publish no key, and
    /// never change their address.
    address: Option<Arc<AddressHandle>>,
    key: OwnKey,
    planner: Planner,
    schedule: Schedule<Step>,
    running: FuturesUnordered<BoxFuture<'static, Ended>>,
    networks: Networks,
    configured: Option<Configured>,
    /// The MTU that was last set for the node's gossip.
    mtu: Option<u32>,
    /// This run has begun within [`NEW_TIME`].
    is_starting: bool,
}

/// The inputs from which the device was last configured.
struct Configured {
    map: Arc<HostMap>,
    encrypts: bool,
    is_testing: bool,
    answered: BTreeMap<IpAddr, IpAddr>,
}

/// The sources of changes.
struct Signals {
    members: watch::Receiver<bool>,
    networks: Mirror<Vec<u8>>,
    tables: Vec<Mirror<Vec<u8>>>,
    /// Further channels whose changes wake the task.
    values: Vec<Box<dyn Changes>>,
}

/// A channel whose changes wake the task.
trait Changes: Send {
    fn next(&mut self) -> BoxFuture<'_, ()>;
}

impl<T: Send + Sync> Changes for watch::Receiver<T> {
    fn next(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if self.changed().await.is_err() {
                pending().await
            }
        })
    }
}

impl Task {
    pub(super) fn new(membership: &Membership, mut address: Option<AddressHandle>) -> Self {
        // A host that has never met its cluster counts as new, because no member depends on its address yet.
        if let Some(address) = address
            .as_mut()
            .filter(|it| !it.is_upgraded && !it.seeds.is_empty())
        {
            address.is_new |= membership.0.first_sync.is_new();
        }
        let address = address.map(Arc::new);
        let has_site = address.as_ref().is_some_and(|it| set_site(membership, it));
        if let Some(address) = &address {
            *membership.0.resolver.given.lock() = [&address.seeds[..], &address.contacts].concat();
        }
        let joining = match address.as_ref().filter(|_| has_site) {
            Some(it) => Joining::new(
                it.inner.is_some(),
                it.is_new && it.may_move && !it.seeds.is_empty(),
            ),
            None => Joining::new(false, false),
        };
        Self {
            membership: membership.clone(),
            address,
            key: OwnKey::default(),
            planner: Planner::new(joining),
            schedule: Schedule::default(),
            running: FuturesUnordered::new(),
            networks: Networks::default(),
            configured: None,
            mtu: None,
            is_starting: true,
        }
    }

    /// Runs until the node stops.
    pub(super) async fn run(mut self) -> Result<(), Closed> {
        let mut signals = self.signals().await?;
        self.networks = self.membership.known_networks();
        loop {
            let before = Arc::downgrade(&self.membership.map().lives);
            let pause = self.round().await?;
            let has_news = before.as_ptr() != Arc::as_ptr(&self.membership.map().lives);
            self.wait(&mut signals, pause, has_news).await?;
            while let Some(Some(ended)) = self.running.next().now_or_never() {
                self.finish(ended).await?;
            }
            // The next round covers all these changes.
            signals.members.mark_unchanged();
            for table in &mut signals.tables {
                table.changed().now_or_never().transpose()?;
            }
        }
    }

    /// Waits until a round is due. Changes of other hosts are collected for a while first, so that one round handles
    /// them all. A host that has just started collects them only briefly.
    async fn wait(
        &mut self,
        signals: &mut Signals,
        pause: Duration,
        has_news: bool,
    ) -> Result<(), Closed> {
        let shared = self.membership.0.clone();
        let merge = merge_time(self.membership.map().entries.len());
        let busy = u32::from(has_news || !self.running.is_empty());
        let rest = match self.is_starting {
            true => Duration::ZERO,
            false => merge * (shared.node.slowdown() - 1 + busy),
        };
        let due = sleep(pause);
        if !rest.is_zero() {
            self.rest(signals, rest.min(REST_MAX)).await?;
        }
        let is_starting = self.is_starting;
        let hosts = async {
            let tables = select_all(signals.tables.iter_mut().map(|it| Box::pin(it.changed())));
            tokio::select! {
                biased;
                changed = signals.members.changed() => changed.map_err(|_| Closed)?,
                (changed, ..) = tables => changed?,
            }
            sleep(if is_starting { merge / 4 } else { merge }).await;
            Ok(())
        };
        let values = select_all(signals.values.iter_mut().map(|it| it.next()));
        tokio::select! {
            biased;
            Some(ended) = self.running.next() => self.finish(ended).await?,
            changed = hosts => changed?,
            changed = signals.networks.changed() => {
                changed?;
                self.networks = self.membership.known_networks();
            }
            _ = values => {}
            () = shared.wake.notified() => {}
            () = due => {}
        }
        Ok(())
    }

    /// Pauses after a round, so that many changes or a lack of CPU time lead to fewer rounds. Running steps continue.
    async fn rest(&mut self, signals: &mut Signals, time: Duration) -> Result<(), Closed> {
        let mut end = pin!(sleep(time));
        let mut is_over = false;
        while !is_over {
            tokio::select! {
                biased;
                Some(ended) = self.running.next() => self.finish(ended).await?,
                changed = signals.networks.changed() => {
                    changed?;
                    self.networks = self.membership.known_networks();
                    is_over = true;
                }
                () = &mut end => break,
            }
            self.membership.0.wake.notify_one();
        }
        Ok(())
    }

    async fn signals(&mut self) -> Result<Signals, Closed> {
        let db = &self.membership.0.node;
        let mut tables = Vec::new();
        for name in [KEYS, SECURITY, PROFILES, ENDS, OUTAGES]
            .map(table_name)
            .into_iter()
            .chain([records::table()])
        {
            tables.push(db.typed_table::<Raw>(&cluster(), &name).mirror("").await?);
        }
        let mut values: Vec<Box<dyn Changes>> = vec![Box::new(db.keyring())];
        values.extend(
            self.address
                .iter()
                .map(|it| Box::new(it.state.clone()) as _),
        );
        if let Some(device) = self.membership.device() {
            values.extend([
                Box::new(device.paths()) as _,
                Box::new(device.observed()) as _,
            ]);
        }
        Ok(Signals {
            members: db.member_changes().await?,
            networks: table(db, NETWORKS).mirror("").await?,
            tables,
            values,
        })
    }

    /// Plans, starts the steps that are due, and reports the faults. Returns the time until the next round.
    async fn round(&mut self) -> Result<Duration, Closed> {
        let membership = self.membership.clone();
        let db = &membership.0.node;
        let has_site = self
            .address
            .as_ref()
            .is_some_and(|it| set_site(&membership, it));
        let status = db.status().await?;
        self.is_starting = status.uptime <= NEW_TIME;
        let map = membership
            .update_map(Precision::Smoothed, status.uptime)
            .await?;
        membership.bar_removed(&map, status.uptime);
        let is_encrypted = || self.networks.iter().any(|it| it.options.encrypted);
        let encrypts = membership.device().is_some()
            && (is_encrypted() || membership.expects_encrypted_networks());
        let mut plan = self.plan(&map, &status, has_site, encrypts);
        membership.0.settings.lock().is_choosing_address =
            self.planner.joining.is_choosing_address();
        if plan.is_hidden.is_some()
            && std::mem::replace(&mut membership.0.settings.lock().is_hidden, plan.is_hidden)
                != plan.is_hidden
        {
            membership.0.wake.notify_one();
        }
        for (key, step) in self.schedule.update(plan.steps, status.uptime) {
            self.start(key, step, &map, &status);
        }
        self.configure_device(&map, encrypts);
        self.report_faults(plan.faults);
        if let Some(tunnels) = membership.0.tunnels.get() {
            let is_removed = membership.awaits_invitation();
            let callers = (membership.0.introductions).callers(&map, status.uptime, is_removed);
            add_callers(&map, &callers, &mut plan.troubles);
            let mtu = gossip_mtu(&map, &self.networks, tunnels.endpoint.is_ipv6());
            if self.mtu.replace(mtu) != Some(mtu) {
                db.fit_path(mtu).await?;
            }
        }
        membership.set_troubles(plan.troubles).await;
        let beat = match self.is_calm(&map, status.uptime) {
            true => PERIOD * CALM_BEATS,
            false => PERIOD.max(merge_time(map.entries.len())),
        };
        let due = self
            .schedule
            .next_due()
            .map(|it| it.saturating_sub(status.uptime));
        Ok(until_beat(db.unix_time(), beat).min(due.unwrap_or(Duration::MAX)))
    }

    /// Returns true if the cluster is large and no work is pending, so that rounds can be rare.
    fn is_calm(&self, map: &HostMap, uptime: Duration) -> bool {
        is_large(map.entries.len())
            && uptime > NEW_TIME
            && self.planner.is_idle()
            && self.schedule.is_empty()
            && !map.has_down_hosts()
            && self.membership.0.introductions.current(uptime).is_empty()
    }

    fn plan(&mut self, map: &HostMap, status: &NodeStatus, has_site: bool, encrypts: bool) -> Plan {
        let membership = &self.membership;
        let shared = &membership.0;
        let db = &membership.0.node;
        let address = self.address.as_deref();
        let state = address
            .filter(|_| has_site)
            .map(|it| it.state.borrow().clone());
        let mut networks = self.networks.iter();
        let plain = networks.find(|it| !it.options.encrypted && db.is_attached(&it.id()));
        let has_tables = shared.first_sync.known.lock().has_tables;
        let can_expire = shared.settings.lock().expiry.is_some();
        let mut seeds = db.seeds();
        let names = shared.resolver.names.lock().clone();
        seeds.extend(address.iter().flat_map(|it| &it.seeds).cloned());
        self.planner.plan(&Facts {
            map,
            status,
            is_ready: membership.is_ready(status),
            has_tables,
            is_leaving: shared.life.is_leaving.load(Ordering::Relaxed),
            can_expire,
            is_agent: address.is_some(),
            is_record_outdated: membership.outdated_record(status).is_some(),
            key: match address.is_some() {
                true => self.key.update(membership, map),
                false => KeyState::Current,
            },
            seeds: &seeds,
            contacts: address.map_or(&[], |it| &it.contacts),
            names: &names,
            standing: address
                .zip(state.as_ref())
                .map(|(address, state)| Standing {
                    address: db.advertised_addr(),
                    host: &state.host,
                    may_move: address.may_move,
                    is_new: address.is_new
                        && !address.seeds.is_empty()
                        && (!has_tables || status.uptime < NEW_TIME),
                    encrypts,
                    last_connections: db.last_connections(),
                    plain: plain.map(|it| it.name.as_str()),
                }),
        })
    }

    fn configure_device(&mut self, map: &Arc<HostMap>, encrypts: bool) {
        let shared = &self.membership.0;
        let db = &self.membership.0.node;
        let Some(tunnels) = shared.tunnels.get().filter(|_| map.keys.is_some()) else {
            return;
        };
        if db.keyring().borrow().is_none() {
            return tunnels.device.configure(Err(WireGuardError::NoGossipKey));
        }
        let answered = self.planner.joining.answered();
        let is_testing = shared.first_sync.is_testing();
        let is_known = |it: &Configured| {
            it.map.has_peers_of(map)
                && (it.encrypts, it.is_testing) == (encrypts, is_testing)
                && it.answered == answered
        };
        if self.configured.as_ref().is_some_and(is_known) {
            return;
        }
        let facts = DeviceFacts {
            key: self.membership.wireguard_key(),
            local: tunnels.endpoint,
            encrypts: encrypts || is_testing,
            answered: &answered,
        };
        let Some(plan) = plan_device(map, &facts) else {
            return;
        };
        self.report("wireguard", "WireGuard", plan.faults);
        if !self.planner.joining.pauses_device() {
            tunnels.device.configure(Ok(plan.config));
            let map = Arc::clone(map);
            self.configured = Some(Configured {
                map,
                encrypts,
                is_testing,
                answered,
            });
        }
    }

    fn report_faults(&self, of_paths: Vec<Coded>) {
        let errors = self
            .membership
            .device()
            .into_iter()
            .flat_map(|it| it.errors());
        self.report(
            "paths",
            "WireGuard",
            errors.map(codes::relay_failed).chain(of_paths),
        );
        let failed = self
            .schedule
            .faults()
            .filter_map(|(key, step, ..)| Some((step.task()?, self.schedule.error(key)?)));
        let failed: BTreeMap<&str, &str> = failed.collect();
        self.report(
            "hosts",
            "agent",
            failed
                .into_iter()
                .map(|(task, error)| codes::upkeep_failed(task, error)),
        );
    }

    fn report(&self, part: &str, program: &str, causes: impl IntoIterator<Item = Coded>) {
        let faults = causes
            .into_iter()
            .map(|it| (it.of(Subject::Program(program.to_owned())), Duration::ZERO));
        self.membership.0.faults.replace(part, faults);
    }

    fn start(&mut self, key: String, step: Step, map: &Arc<HostMap>, status: &NodeStatus) {
        let action = Action {
            membership: self.membership.clone(),
            address: self.address.clone(),
            map: Arc::clone(map),
            status: status.clone(),
            key: self.key.clone(),
        };
        self.running
            .push(Box::pin(async move { (key, action.run(step).await) }));
    }

    async fn finish(&mut self, (key, result): Ended) -> Result<(), Closed> {
        let uptime = self.membership.0.node.status().await?.uptime;
        let result = result.map(|outcome| outcome.into_iter().for_each(|it| self.planner.note(it)));
        let result =
            result.inspect_err(|error| debug!(step = key, %error, "step failed; trying again"));
        self.schedule
            .finish(&key, result.map_err(|it| it.to_string()), uptime);
        Ok(())
    }
}

/// All that a step needs.
struct Action {
    membership: Membership,
    address: Option<Arc<AddressHandle>>,
    map: Arc<HostMap>,
    status: NodeStatus,
    key: OwnKey,
}

impl Action {
    async fn run(self, step: Step) -> Result<Option<Outcome>, WriteError> {
        let membership = &self.membership;
        let db = &self.membership.0.node;
        match step {
            Step::CheckTables => {
                membership
                    .check_tables()
                    .await
                    .map_err(|Closed| WriteError::Closed)?;
                return Ok(Some(Outcome::TablesChecked));
            }
            Step::PublishRecord => membership.publish_host(&self.status).await?,
            Step::PublishKey => self.key.publish(db).await?,
            Step::Isolate => self.key.isolate(db).await?,
            Step::AskSilentHosts => membership.call_silent_hosts().await,
            Step::DeleteRecord(id, ..) => records::delete(db, &id).await?,
            Step::Life(step) => membership.0.life.make_step(step, self.map.lives()).await?,
            Step::Call(address, ..) => db.call(address).await,
            Step::LookUp(members, _) => membership.0.resolver.look_up_all(&members).await,
            Step::CheckCopy(members) => {
                return Ok(Some(Outcome::IsCopy(join::is_copy(db, &members).await)));
            }
            Step::Join(address, _) => return Ok(Some(self.join(address).await)),
            // The request notes whether the member regards this host as removed.
            Step::AskIfRemoved(address) => drop(self.join(address).await),
            Step::Restart(request) => {
                // An error means that the agent stops anyway.
                if let Some(address) = &self.address
                    && address.moves.send(request).await.is_ok()
                {
                    sleep(RESTART_MAX).await;
                }
                return Ok(Some(Outcome::NotRestarted));
            }
        }
        Ok(None)
    }

    async fn join(&self, at: SocketAddr) -> Outcome {
        let membership = &self.membership;
        let own = self.membership.0.node.advertised_addr().ip();
        let is_translated = self
            .address
            .as_ref()
            .is_some_and(|it| it.inner.is_none() && it.state.borrow().host.find(own).is_none());
        match membership
            .request_to_join(at, self.key.attestation(), is_translated)
            .await
        {
            Ok(answer) => Outcome::Answered(Box::new(answer)),
            Err(NoAnswer { reason, is_refused }) => {
                debug!(address = %at, reason, "no answer to a join request");
                Outcome::Unanswered { at, is_refused }
            }
        }
    }
}

/// Sets the site that is derived from the address of this host. Returns false if this host cannot have a site.
fn set_site(membership: &Membership, address: &AddressHandle) -> bool {
    let shared = &membership.0;
    let db = &membership.0.node;
    let own = db.advertised_addr();
    // A site requires that the tunnel address equals the gossip address, because inside the tunnels a host has only one
    // address.
    let is_able = shared
        .tunnels
        .get()
        .is_some_and(|it| it.endpoint.ip() == own.ip());
    let listens_on_all = db.gossip_addr().ip().is_unspecified();
    let mut site = nat::site(db.id().tag(), own, listens_on_all, address).filter(|_| is_able);
    let mut settings = shared.settings.lock();
    if let Some(site) = &mut site {
        site.further.extend(settings.called_at);
    }
    settings.site = site;
    settings.site.is_some()
}
