//! Passes the tables of the node to the reconciler: current records, and attached networks.
//!
//! A watch event only says which record changed. The record is read again, so neither the order of events nor merged
//! events matter. A record is *hidden* while its owner is considered failed. Watches do not report changes of hidden
//! records, so these are read at intervals.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use networkdb::internal::engine::Lookup;
use networkdb::internal::node::{Watch, WatchEvent, WatchFilter};
use networkdb::internal::{Node, NodeTag, Version};
use networkdb::{Closed, Key, NetworkId, Raw, TableName, WriteError};
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior, interval, sleep_until};
use tracing::{debug, info, warn};

use super::{CONFIG_TABLE, clock, is_internal, peer_table};
use crate::desired::{Claim, Origin};
use crate::kernel::Kernel;
use crate::model::network::NetworkConfig;
use crate::model::record::{ENDPOINT_TABLE, EndpointRecord, PeerRecord};
use crate::pace::{Pace, Turn, until_beat};
use crate::reconcile::{Clock, Reconciler, Record, RecordKey};
use crate::service::source::is_balancer;
use crate::service::table::ServiceClaim;

/// Interval between checks for attached networks.
const TICK_PERIOD: Duration = Duration::from_millis(250);

/// Replaces [`TICK_PERIOD`] while no record changes and no network is starting.
const CALM_PACE: Pace = Pace::every(Duration::from_secs(1));

/// Interval at which hidden records are read.
const HIDDEN_PERIOD: Duration = Duration::from_secs(2);

/// An event that the driver handles.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "handled at once, and never stored"
)]
pub(super) enum Event {
    Watch(WatchEvent),
    Tick,
    /// The reconciler's deadline has passed.
    Due,
}

/// Watches the tables of the node for the reconciler.
#[derive(Debug)]
pub(super) struct TableWatcher {
    db: Node,
    clock: Clock,
    watches: Option<Watches>,
    /// Configurations of this host.
    configs: BTreeMap<NetworkId, NetworkConfig>,
    /// Configurations that are defined for the cluster. They take precedence over `configs`.
    definitions: BTreeMap<NetworkId, NetworkConfig>,
    attached: BTreeSet<NetworkId>,
    /// Networks that an earlier run has left, and whose configuration may still have to be written to the table. The
    /// value is the time at which this node attached to the network.
    unpublished: BTreeMap<NetworkId, Instant>,
    /// Networks whose records may be incomplete. The value is the time at which the network's first sync was seen to
    /// be finished.
    incomplete: BTreeMap<NetworkId, Option<Instant>>,
    detection: Duration,
    /// Time at which hidden records are read next.
    hidden_due: Instant,
    /// Hosts that were removed or replaced. Their hidden records get no rows, because these hosts never return.
    ended: BTreeSet<NodeTag>,
    /// True if there was a tick since the last call of [`TableWatcher::take_tick`].
    has_ticked: bool,
    /// True if the next tick follows [`CALM_PACE`].
    is_calm: bool,
}

#[derive(Debug)]
struct Watches {
    peers: Watch,
    endpoints: Watch,
    configs: Watch,
    tick: Interval,
}

impl TableWatcher {
    pub(super) fn new(
        db: Node,
        configs: BTreeMap<NetworkId, NetworkConfig>,
        detection: Duration,
    ) -> Self {
        let clock = clock();
        Self {
            hidden_due: clock.now(),
            ended: BTreeSet::new(),
            has_ticked: false,
            is_calm: false,
            db,
            clock,
            watches: None,
            configs,
            definitions: BTreeMap::new(),
            attached: BTreeSet::new(),
            unpublished: BTreeMap::new(),
            incomplete: BTreeMap::new(),
            detection,
        }
    }

    /// Opens the watches. Returns the signal for changes of the members.
    pub(super) async fn open(&mut self) -> Result<watch::Receiver<bool>, Closed> {
        let filter = |table: TableName| WatchFilter {
            table: Some(table),
            ..WatchFilter::default()
        };
        let mut tick = interval(TICK_PERIOD);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.watches = Some(Watches {
            peers: self.db.watch(filter(peer_table())).await?,
            endpoints: self.db.watch(filter(endpoint_table())).await?,
            configs: self.db.watch(filter(config_table())).await?,
            tick,
        });
        self.db.member_changes().await
    }

    /// Waits for the next event, or until `due`. Safe to cancel.
    pub(super) async fn next(&mut self, due: Option<Instant>) -> Result<Event, Closed> {
        let Some(watches) = &mut self.watches else {
            return Err(Closed);
        };
        let due = async {
            match due {
                Some(at) => sleep_until(at.into()).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            event = watches.peers.next() => event.map(Event::Watch).ok_or(Closed),
            event = watches.endpoints.next() => event.map(Event::Watch).ok_or(Closed),
            event = watches.configs.next() => event.map(Event::Watch).ok_or(Closed),
            _ = watches.tick.tick() => Ok(Event::Tick),
            () = due => Ok(Event::Due),
        }
    }

    /// Passes an event to the reconciler.
    pub(super) async fn handle_event<K: Kernel>(
        &mut self,
        event: Event,
        reconciler: &mut Reconciler<K>,
    ) {
        match event {
            Event::Watch(WatchEvent::Change(change)) => {
                self.set_calm(false);
                self.follow(&change.network, reconciler).await;
                // Leaving a network deletes its entries. The events of these deletions must not start the network
                // again.
                if !self.attached.contains(&change.network) {
                    return;
                }
                let key = if change.table == peer_table() {
                    RecordKey::Peer(change.key)
                } else if change.table == endpoint_table() {
                    RecordKey::Endpoint(change.key)
                } else {
                    return self.configure(&change.network, reconciler);
                };
                self.refresh_record(&change.network, key, reconciler);
            }
            Event::Watch(WatchEvent::Resync) => self.resync(reconciler),
            Event::Watch(
                WatchEvent::Lost(_) | WatchEvent::MemberUp { .. } | WatchEvent::MemberDown { .. },
            )
            | Event::Due => {}
            Event::Tick => {
                self.has_ticked = true;
                reconciler.set_host_count(self.db.member_count());
                self.update_attachments(reconciler).await;
                self.is_calm = false;
                self.set_calm(self.incomplete.is_empty() && self.unpublished.is_empty());
            }
        }
    }

    /// Switches between the normal and the slow pace of ticks, and reschedules the next tick.
    fn set_calm(&mut self, is_calm: bool) {
        if let Some(watches) = &mut self.watches
            && std::mem::replace(&mut self.is_calm, is_calm) != is_calm
        {
            let turn = Turn::among(self.db.member_count(), true).over(self.attached.len());
            watches.tick.reset_after(match is_calm {
                true => until_beat(self.db.unix_time(), CALM_PACE.pause(turn)),
                false => TICK_PERIOD,
            });
        }
    }

    /// Returns true if there was a tick since the last call.
    pub(super) fn take_tick(&mut self) -> bool {
        std::mem::take(&mut self.has_ticked)
    }

    /// Replaces the local configurations and passes them to the reconciler.
    pub(super) async fn set_configs<K: Kernel>(
        &mut self,
        configs: BTreeMap<NetworkId, NetworkConfig>,
        reconciler: &mut Reconciler<K>,
    ) {
        self.configs = configs;
        for network in self.attached.clone() {
            if !self.unpublished.contains_key(&network) {
                self.publish_config(&network).await;
            }
            self.configure(&network, reconciler);
        }
    }

    /// Replaces the configurations that are defined for the cluster, and passes those that have changed to the reconciler.
    pub(super) fn set_definitions<K: Kernel>(
        &mut self,
        definitions: BTreeMap<NetworkId, NetworkConfig>,
        reconciler: &mut Reconciler<K>,
    ) {
        let before = std::mem::replace(&mut self.definitions, definitions);
        for network in self.attached.clone() {
            if self.definitions.get(&network) != before.get(&network) {
                self.configure(&network, reconciler);
            }
        }
    }

    /// Sets the hosts that were removed or replaced. The next reading of the hidden records removes their rows.
    pub(super) fn set_ended_hosts(&mut self, hosts: BTreeSet<NodeTag>) {
        self.ended = hosts;
    }

    /// Returns true if the cluster's definition of a network differs from the local configuration of this host.
    pub(super) fn is_overridden(&self, network: &str) -> bool {
        let defined = self.definitions.get(network);
        let local = self.configs.get(network);
        defined
            .zip(local)
            .is_some_and(|(defined, local)| defined != local)
    }

    /// Starts the data path of a network that this node has just attached to.
    pub(super) async fn follow<K: Kernel>(
        &mut self,
        network: &NetworkId,
        reconciler: &mut Reconciler<K>,
    ) {
        if !self.attached.contains(network)
            || !self.db.is_attached(network)
            || self.is_idle(network)
        {
            self.update_attachments(reconciler).await;
        }
    }

    /// Follows attached and detached networks, and reads hidden records when they are due.
    async fn update_attachments<K: Kernel>(&mut self, reconciler: &mut Reconciler<K>) {
        let mut networks = self.db.networks();
        let now = self.clock.now();
        networks.retain(|network| !is_internal(network) && !self.is_idle(network));
        if !self.attached.iter().eq(&networks) {
            let attached = networks.iter().cloned().collect();
            self.set_attached(attached, reconciler, now).await;
        }
        self.publish_missing_configs(now).await;
        if now >= self.hidden_due {
            self.hidden_due = now + HIDDEN_PERIOD * self.db.slowdown();
            for network in &networks {
                self.refresh_hidden(network, reconciler);
            }
        }
        // A starting network soon drops the names and backends of an earlier run, unless their hosts answer probes.
        // A failed host is probed only after its hidden records are read, so read these records at every tick.
        for network in self.incomplete.keys().filter(|it| self.has_peers(it)) {
            self.refresh_hidden(network, reconciler);
        }
        self.release_complete_networks(reconciler).await;
    }

    fn is_idle(&self, network: &NetworkId) -> bool {
        super::is_idle(self.db.store(), self.db.id(), network)
    }

    /// Deletes the records of this host's balancer, which remain if the host stays attached without a data path.
    async fn withdraw_balancer(&self, network: &NetworkId) {
        let me = self.db.id();
        let peers = super::peers(&self.db, network);
        let own = peers.iter().filter(|it| it.owner == *me);
        let keys: Vec<Key> = own.map(|it| it.key).collect();
        for key in keys.iter().filter(|it| is_balancer(me.name(), it.as_str())) {
            if let Err(error) = peers.delete(key.as_str()).await {
                debug!(%network, %key, %error, "could not withdraw address of the balancer");
            }
        }
    }

    /// Starts and stops the data paths of networks.
    async fn set_attached<K: Kernel>(
        &mut self,
        attached: BTreeSet<NetworkId>,
        reconciler: &mut Reconciler<K>,
        now: Instant,
    ) {
        let known = std::mem::replace(&mut self.attached, attached.clone());
        for network in known.difference(&attached) {
            self.unpublished.remove(network);
            self.incomplete.remove(network);
            reconciler.detach(network);
            self.withdraw_balancer(network).await;
        }
        for network in attached.difference(&known) {
            let leftovers = reconciler.leftovers();
            match leftovers.is_ok_and(|leftovers| leftovers.contains(network)) {
                true => drop(self.unpublished.insert(network.clone(), now)),
                false => self.publish_config(network).await,
            }
            self.configure(network, reconciler);
        }
    }

    /// Passes the configuration of a network to the reconciler. The cluster's definition comes first, then the local
    /// configuration, then the one in the table. A local configuration cannot turn off encryption that the table asks
    /// for.
    fn configure<K: Kernel>(&mut self, network: &NetworkId, reconciler: &mut Reconciler<K>) {
        if let Some(defined) = self.definitions.get(network).cloned() {
            if reconciler.attach(network, Some(defined)) {
                self.start(network, reconciler);
            }
            return;
        }
        let published = self.published_config(network);
        let local = self.configs.get(network);
        if let (Some(local), Some(published)) = (local, &published)
            && local != published
        {
            warn!(%network, "local network configuration differs from the one in the table; using the local one");
        }
        let is_encrypted = published.as_ref().is_some_and(|it| it.encrypted);
        let mut config = local.cloned().or(published);
        if let Some(config) = &mut config {
            config.encrypted |= is_encrypted;
        }
        if reconciler.attach(network, config) {
            self.start(network, reconciler);
        }
    }

    fn start<K: Kernel>(&mut self, network: &NetworkId, reconciler: &mut Reconciler<K>) {
        self.incomplete.insert(network.clone(), None);
        self.load_records(network, reconciler);
    }

    /// Passes the records of networks that have started after a change of the underlay.
    pub(super) fn load_started<K: Kernel>(&mut self, reconciler: &mut Reconciler<K>) {
        for network in reconciler.take_started() {
            self.start(&network, reconciler);
        }
    }

    fn published_config(&self, network: &NetworkId) -> Option<NetworkConfig> {
        let table = self.db.typed_table::<Raw>(network, &config_table());
        let entry = table.get(network.as_str()).ok()??;
        match NetworkConfig::from_json(&entry.value) {
            Ok(config) => Some(config),
            Err(error) => {
                warn!(%network, owner = %entry.owner, %error, "ignoring invalid network configuration in the table");
                None
            }
        }
    }

    /// Publishes the configurations of the networks that an earlier run has left. Waits until this host knows which
    /// configurations are already published, because this host may have restarted with a changed configuration, and
    /// must not overwrite the configuration that the other hosts use.
    async fn publish_missing_configs(&mut self, now: Instant) {
        for (network, attached_at) in self.unpublished.clone() {
            let is_alone = !self.has_peers(&network) && now >= attached_at + self.detection;
            let is_known = is_alone || !self.incomplete.contains_key(&network);
            if is_known {
                self.unpublished.remove(&network);
                self.publish_config(&network).await;
            }
        }
    }

    /// Returns true if another host is attached to a network.
    fn has_peers(&self, network: &NetworkId) -> bool {
        let peers = self.db.peers(network);
        peers.iter().any(|peer| peer.id != *self.db.id())
    }

    /// Writes the local configuration of a network to the table, unless the table already has one or the cluster defines it.
    async fn publish_config(&self, network: &NetworkId) {
        let config = self.configs.get(network);
        let Some(config) = config.filter(|_| !self.definitions.contains_key(network)) else {
            return;
        };
        let table = self.db.typed_table::<Raw>(network, &config_table());
        match table.create(network.as_str(), &config.to_json()).await {
            Ok(_) => info!(%network, "published network configuration"),
            Err(WriteError::Exists { .. }) => {}
            Err(error) => debug!(%network, %error, "could not publish network configuration"),
        }
    }

    /// Passes all visible records of a network to the reconciler.
    fn load_records<K: Kernel>(&self, network: &NetworkId, reconciler: &mut Reconciler<K>) {
        for entry in self.db.typed_table::<Raw>(network, &peer_table()).iter() {
            let version = entry.full_version();
            reconciler.set_access(network, &entry.key, &entry.value);
            let key = RecordKey::Peer(entry.key);
            reconciler.set(network, record(key, &entry.value, version));
        }
        let endpoints = self.db.typed_table::<Raw>(network, &endpoint_table());
        let claims = endpoints.iter().map(|entry| {
            let claim = service_claim(&entry.value, entry.full_version());
            (entry.key, claim)
        });
        reconciler.set_claims(network, claims.collect());
    }

    /// Reads the hidden records of a network. A hidden record keeps its rows until the record is gone, or until its
    /// host is removed or replaced.
    fn refresh_hidden<K: Kernel>(&self, network: &NetworkId, reconciler: &mut Reconciler<K>) {
        let mut known = reconciler.hidden_peers(network);
        let mut changed = Vec::new();
        let mut ended = Vec::new();
        let tables = self
            .db
            .store()
            .network(network)
            .filter(|it| it.has_hidden_owners());
        if let Some(table) = tables.and_then(|tables| tables.table(&peer_table())) {
            table.walk(|record| {
                if let (Some(value), Ok(key)) = (record.hidden_value(), Key::new(record.key())) {
                    let version = record.version();
                    let held = known.remove(&key);
                    if self.ended.contains(&version.owner.tag()) {
                        return ended.extend(held.map(|_| RecordKey::Peer(key)));
                    }
                    if held.as_ref() == Some(&version) {
                        return;
                    }
                    let claim = Claim {
                        record: PeerRecord::decode(value),
                        owner: version.owner.clone(),
                        version,
                        origin: Origin::Hidden,
                    };
                    changed.push((key, claim, value.to_vec()));
                }
            });
        }
        for (key, claim, value) in changed {
            reconciler.set_access(network, &key, &value);
            reconciler.set(network, Record::Peer(key, claim));
        }
        for key in ended {
            reconciler.remove(network, &key);
        }
        for key in known.into_keys() {
            self.refresh_record(network, RecordKey::Peer(key), reconciler);
        }
    }

    /// Reads all tables again after the watch has lost events.
    fn resync<K: Kernel>(&mut self, reconciler: &mut Reconciler<K>) {
        for network in self.attached.clone() {
            self.configure(&network, reconciler);
            for key in reconciler.record_keys(&network) {
                self.refresh_record(&network, key, reconciler);
            }
            self.load_records(&network, reconciler);
        }
    }

    /// Reads a record and passes its current state to the reconciler.
    pub(super) fn refresh_record<K: Kernel>(
        &self,
        network: &NetworkId,
        key: RecordKey,
        reconciler: &mut Reconciler<K>,
    ) {
        let found = match &key {
            RecordKey::Peer(key) => self.db.lookup(network, &peer_table(), key),
            RecordKey::Endpoint(key) => self.db.lookup(network, &endpoint_table(), key),
        };
        match found {
            Lookup::Visible { value, version } => {
                if let RecordKey::Peer(key) = &key {
                    reconciler.set_access(network, key, &value);
                }
                reconciler.set(network, record(key, &value, version));
            }
            Lookup::Hidden => {
                reconciler.hide(network, &key);
            }
            Lookup::Absent | Lookup::Deleted => reconciler.remove(network, &key),
        }
    }

    /// Allows removals in the networks whose records are complete. That is the case if another host is attached to the
    /// network, and the first sync finished some time ago.
    async fn release_complete_networks<K: Kernel>(&mut self, reconciler: &mut Reconciler<K>) {
        let now = self.clock.now();
        let mut complete = Vec::new();
        let mut incomplete = std::mem::take(&mut self.incomplete);
        for (network, done) in &mut incomplete {
            let progress = self.db.join_progress(network);
            if !self.has_peers(network) || !progress.await.is_some_and(|it| it.is_done) {
                *done = None;
                continue;
            }
            // Wait long enough to sync also with the hosts that were learned from the first peer.
            if now >= *done.get_or_insert(now) + self.detection / 2 {
                complete.push(network.clone());
            }
        }
        self.incomplete = incomplete;
        for network in complete {
            self.incomplete.remove(&network);
            self.refresh_hidden(&network, reconciler);
            // Tell the reconciler which configuration running containers may still use: the one in the table, or else
            // the local one if the cluster's definition overrides it.
            let is_defined = self.definitions.contains_key(&network);
            let local = || self.configs.get(&network).filter(|_| is_defined).cloned();
            if let Some(published) = self.published_config(&network).or_else(local) {
                reconciler.keep_published(&network, &published);
            }
            reconciler.allow_removals(&network);
        }
    }
}

fn config_table() -> TableName {
    TableName::new(CONFIG_TABLE).expect("a short name")
}

fn endpoint_table() -> TableName {
    TableName::new(ENDPOINT_TABLE).expect("a short name")
}

fn record(key: RecordKey, value: &[u8], version: Version) -> Record {
    let owner = version.owner.clone();
    match key {
        RecordKey::Peer(key) => {
            let claim = Claim {
                record: PeerRecord::decode(value),
                version,
                owner,
                origin: Origin::Visible,
            };
            Record::Peer(key, claim)
        }
        RecordKey::Endpoint(key) => Record::Endpoint(key, service_claim(value, version)),
    }
}

fn service_claim(value: &[u8], version: Version) -> ServiceClaim {
    ServiceClaim {
        record: EndpointRecord::decode(value),
        owner: version.owner.clone(),
        version,
    }
}
