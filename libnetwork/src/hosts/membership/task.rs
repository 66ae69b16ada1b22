//! The membership task. It serves the messages of the handles. While this host has a [`Role`], it also updates the map
//! after each change, makes a [plan](super::plan), and starts the steps that are due.

use std::collections::BTreeMap;
use std::future::pending;
use std::net::{IpAddr, SocketAddr};
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use base::tasks::now;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, select_all};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use networkdb::internal::node::NodeStatus;
use networkdb::{Closed, Mirror, Raw, WriteError};
use overlay_sync::kernel::wireguard::WireGuardError;
use overlay_sync::pace::{is_large, merge_time, until_beat};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{sleep, sleep_until};
use tracing::debug;

use super::address::AddressHandle;
use super::join::{self, NoAnswer};
use super::keys::{KEYS, Signed};
use super::life::{ENDS, OUTAGES, PROFILES};
use super::map::HostMap;
use super::owner::{Owner, Precision};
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

type Inbox = mpsc::UnboundedReceiver<Message>;

/// A request to the task.
pub(super) struct Message {
    pub(super) input: Input,
    /// Gets a value once the map shows the result.
    pub(super) done: oneshot::Sender<()>,
}

pub(super) enum Input {
    Change(Box<dyn FnOnce(&mut Owner) + Send>),
    /// Brings the map up to date.
    Refresh(Precision),
    /// Begins to act. It is ignored while this host acts already.
    Act(Box<Role>),
}

/// The parts that a host needs in order to act.
pub(super) struct Role {
    /// The handle for the steps.
    pub(super) membership: Membership,
    pub(super) address: Option<AddressHandle>,
    /// The role ends when the sender is dropped.
    pub(super) stop: oneshot::Receiver<()>,
}

/// State of the task while this host acts.
struct Task<'a> {
    owner: &'a mut Owner,
    membership: Membership,
    stop: oneshot::Receiver<()>,
    /// The handle for this host's address. `None` unless this process is an agent. Other programs publish no key, and
    /// never change their address.
    address: Option<Arc<AddressHandle>>,
    /// The statement and the gossip keys of the last attestation.
    signed: Option<Signed>,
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

/// Runs until the last handle is dropped, or until the node stops.
pub(super) async fn run(mut owner: Owner, mut inbox: Inbox) -> Result<(), Closed> {
    while let Some(Message { input, done }) = inbox.recv().await {
        if let Input::Act(role) = input {
            let task = Task::new(&mut owner, *role);
            _ = done.send(());
            task.run(&mut inbox).await?;
        } else {
            serve(&mut owner, Message { input, done }).await?;
        }
    }
    Ok(())
}

async fn serve(owner: &mut Owner, message: Message) -> Result<(), Closed> {
    match message.input {
        Input::Change(change) => {
            change(owner);
            owner.is_plan_due |= owner.publish_own();
        }
        Input::Refresh(precision) => {
            let uptime = owner.node.status().await?.uptime;
            owner.update_map(precision, uptime).await?;
        }
        Input::Act(_) => {}
    }
    _ = message.done.send(());
    Ok(())
}

impl<'a> Task<'a> {
    fn new(owner: &'a mut Owner, role: Role) -> Self {
        let mut address = role.address;
        if let Some(address) = &mut address {
            // A host that has never met its cluster counts as new, because no member depends on its address yet.
            let joins = !address.is_upgraded && !address.seeds.is_empty();
            address.is_new |= joins && owner.own.known.is_new();
            owner.own.given = [&address.seeds[..], &address.contacts].concat();
        }
        let address = address.map(Arc::new);
        let has_site = address.as_ref().is_some_and(|it| set_site(owner, it));
        owner.publish_own();
        let joining = match address.as_ref().filter(|_| has_site) {
            Some(it) => Joining::new(
                it.inner.is_some(),
                it.is_new && it.may_move && !it.seeds.is_empty(),
            ),
            None => Joining::new(false, false),
        };
        Self {
            owner,
            membership: role.membership,
            stop: role.stop,
            address,
            signed: None,
            planner: Planner::new(joining),
            schedule: Schedule::default(),
            running: FuturesUnordered::new(),
            networks: Networks::default(),
            configured: None,
            mtu: None,
            is_starting: true,
        }
    }

    /// Runs until the role ends.
    async fn run(mut self, inbox: &mut Inbox) -> Result<(), Closed> {
        let mut signals = self.signals().await?;
        self.networks = self.membership.known_networks();
        loop {
            let before = Arc::downgrade(&self.owner.map().lives);
            let pause = self.round().await?;
            let has_news = before.as_ptr() != Arc::as_ptr(&self.owner.map().lives);
            if self
                .wait(&mut signals, inbox, pause, has_news)
                .await?
                .is_break()
            {
                return Ok(());
            }
            while let Some(Some(ended)) = self.running.next().now_or_never() {
                self.finish(ended).await?;
            }
            // Serve the waiting messages here too, so that a series of rounds does not delay them.
            for message in Vec::from_iter(std::iter::from_fn(|| inbox.try_recv().ok())) {
                serve(self.owner, message).await?;
            }
            // The next round covers all these changes.
            self.owner.is_plan_due = false;
            signals.members.mark_unchanged();
            for table in &mut signals.tables {
                table.changed().now_or_never().transpose()?;
            }
        }
    }

    /// Serves messages and steps until a round is due, or the role ends.
    ///
    /// The task first rests, so that many changes or a lack of CPU time lead to fewer rounds. Changes of other hosts
    /// are then collected for a while, so that one round handles them all. A host that has just started does not rest,
    /// and collects them only briefly.
    async fn wait(
        &mut self,
        signals: &mut Signals,
        inbox: &mut Inbox,
        pause: Duration,
        has_news: bool,
    ) -> Result<ControlFlow<()>, Closed> {
        let merge = merge_time(self.owner.map().entries.len());
        let busy = u32::from(has_news || !self.running.is_empty());
        let (rest, merge) = match self.is_starting {
            true => (Duration::ZERO, merge / 4),
            false => (merge * (self.owner.node.slowdown() - 1 + busy), merge),
        };
        let rested = now() + rest.min(REST_MAX);
        let mut is_resting = !rest.is_zero();
        let mut due = pin!(sleep(pause));
        let mut hosts = pin!(async {
            let tables = select_all(signals.tables.iter_mut().map(|it| Box::pin(it.changed())));
            tokio::select! {
                biased;
                changed = signals.members.changed() => changed.map_err(|_| Closed)?,
                (changed, ..) = tables => changed?,
            }
            sleep(merge).await;
            Ok(())
        });
        let mut values = select_all(signals.values.iter_mut().map(|it| it.next()));
        while is_resting || !self.owner.is_plan_due {
            tokio::select! {
                biased;
                _ = &mut self.stop => return Ok(ControlFlow::Break(())),
                Some(ended) = self.running.next() => self.finish(ended).await?,
                changed = signals.networks.changed() => {
                    changed?;
                    self.networks = self.membership.known_networks();
                    break;
                }
                () = sleep_until(rested), if is_resting => is_resting = false,
                changed = &mut hosts, if !is_resting => return changed.map(ControlFlow::Continue),
                _ = &mut values, if !is_resting => break,
                () = &mut due, if !is_resting => break,
                Some(message) = inbox.recv() => serve(self.owner, message).await?,
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    async fn signals(&mut self) -> Result<Signals, Closed> {
        let db = &self.owner.node;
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
        if let Some(device) = self.owner.own.device() {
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
        let db = &self.owner.node.clone();
        let has_site = (self.address.as_ref()).is_some_and(|it| set_site(self.owner, it));
        let status = db.status().await?;
        self.is_starting = status.uptime <= NEW_TIME;
        let map = (self.owner.update_map(Precision::Smoothed, status.uptime)).await?;
        self.owner.bar_removed(status.uptime);
        self.owner.own.is_ready &= !status.has_left && db.is_attached(&cluster());
        let is_encrypted = || self.networks.iter().any(|it| it.options.encrypted);
        let encrypts = self.owner.own.tunnels.is_some()
            && (is_encrypted() || self.membership.expects_encrypted_networks());
        let mut plan = self.plan(&map, &status, has_site, encrypts);
        for (key, step) in self.schedule.update(plan.steps, status.uptime) {
            self.start(key, step, &map, &status);
        }
        self.configure_device(&map, encrypts);
        self.report_faults(plan.faults);
        let own = &mut self.owner.own;
        own.is_choosing_address = self.planner.joining.is_choosing_address();
        if plan.is_hidden.is_some_and(|it| own.is_hidden != Some(it)) {
            (own.is_hidden, self.owner.is_plan_due) = (plan.is_hidden, true);
        }
        if let Some(tunnels) = &own.tunnels {
            let is_removed = own.reception.awaits_invitation(db);
            let callers = (self.owner.introductions).callers(&map, status.uptime, is_removed);
            add_callers(&map, &callers, &mut plan.troubles);
            let mtu = gossip_mtu(&map, &self.networks, tunnels.endpoint.is_ipv6());
            if self.mtu.replace(mtu) != Some(mtu) {
                db.fit_path(mtu).await?;
            }
        }
        own.troubles = plan.troubles;
        self.owner.publish_own();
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
            && self.owner.introductions.is_empty()
    }

    fn plan(&mut self, map: &HostMap, status: &NodeStatus, has_site: bool, encrypts: bool) -> Plan {
        let key = match self.address {
            Some(_) => self.owner.sign(&mut self.signed),
            None => KeyState::Current,
        };
        let Owner { node: db, own, .. } = &*self.owner;
        let address = self.address.as_deref();
        let state = address
            .filter(|_| has_site)
            .map(|it| it.state.borrow().clone());
        let mut networks = self.networks.iter();
        let plain = networks.find(|it| !it.options.encrypted && db.is_attached(&it.id()));
        let has_tables = own.known.has_tables;
        let mut seeds = db.seeds();
        seeds.extend(address.iter().flat_map(|it| &it.seeds).cloned());
        self.planner.plan(&Facts {
            map,
            status,
            is_ready: own.is_ready,
            has_tables,
            is_leaving: own.is_leaving,
            can_expire: own.expiry.is_some(),
            is_agent: address.is_some(),
            is_record_outdated: records::outdated_record(db, own, status).is_some(),
            key,
            seeds: &seeds,
            contacts: address.map_or(&[], |it| &it.contacts),
            names: &own.names,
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
        let Owner { node: db, own, .. } = &*self.owner;
        let Some(tunnels) = own.tunnels.as_ref().filter(|_| map.keys.is_some()) else {
            return;
        };
        if db.keyring().borrow().is_none() {
            return tunnels.device.configure(Err(WireGuardError::NoGossipKey));
        }
        let answered = self.planner.joining.answered();
        let is_testing = own.is_testing();
        let is_known = |it: &Configured| {
            it.map.has_peers_of(map)
                && (it.encrypts, it.is_testing) == (encrypts, is_testing)
                && it.answered == answered
        };
        if self.configured.as_ref().is_some_and(is_known) {
            return;
        }
        let facts = DeviceFacts {
            key: &self.owner.wireguard_key,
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
            .owner
            .own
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
        };
        self.running
            .push(Box::pin(async move { (key, action.run(step).await) }));
    }

    async fn finish(&mut self, (key, result): Ended) -> Result<(), Closed> {
        let uptime = self.owner.node.status().await?.uptime;
        self.owner.is_plan_due = true;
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
            Step::PublishKey => membership.publish_key().await?,
            Step::Isolate => membership.isolate().await?,
            Step::AskSilentHosts => membership.call_silent_hosts().await,
            Step::DeleteRecord(id, ..) => records::delete(db, &id).await?,
            Step::Life(step) => membership.make_step(step, self.map.lives()).await?,
            Step::Call(address, ..) => db.call(address).await,
            Step::LookUp(members, _) => membership.look_up_all(&members).await,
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
        match membership.request_to_join(at, is_translated).await {
            Ok(answer) => Outcome::Answered(Box::new(answer)),
            Err(NoAnswer { reason, is_refused }) => {
                debug!(address = %at, reason, "no answer to a join request");
                Outcome::Unanswered { at, is_refused }
            }
        }
    }
}

/// Sets the site that is derived from the address of this host. Returns false if this host cannot have a site.
fn set_site(owner: &mut Owner, address: &AddressHandle) -> bool {
    let db = &owner.node;
    let own = db.advertised_addr();
    // A site requires that the tunnel address equals the gossip address, because inside the tunnels a host has only one
    // address.
    let is_able = owner
        .own
        .tunnels
        .as_ref()
        .is_some_and(|it| it.endpoint.ip() == own.ip());
    let listens_on_all = db.gossip_addr().ip().is_unspecified();
    let mut site = nat::site(db.id().tag(), own, listens_on_all, address).filter(|_| is_able);
    if let Some(site) = &mut site {
        site.further.extend(owner.own.called_at);
    }
    owner.own.site = site;
    owner.own.site.is_some()
}
