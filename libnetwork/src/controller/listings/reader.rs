//! Builds the list of a network's containers from the discovery records, the host map and health checks.
//!
//! Discovery records are not stored on disk, and a host whose agent is down does not resend its records. The reader
//! therefore stores its last list. After a restart, a container from that list stays listed while it answers checks,
//! until its host publishes its record again.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::future::pending;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::iter;
use networkdb::internal::Node;
use networkdb::internal::engine::Lookup;
use networkdb::{BoxError, Key, Mirror, NetworkId, NodeId, Raw, Table, TableName};
use overlay_sync::model::record::{EndpointRecord, PEER_TABLE};
use tokio::time::sleep;

use crate::controller::services::{PARALLEL, observe_listed};
use crate::controller::{Controller, EndpointRecords};
use crate::discovery::{self, Ciphers, Closed, Found, Listing, Member, table};
use crate::drivers::Driver;
use crate::hosts::membership::{HostEntry, HostMap};
use crate::model::tables::{delete, endpoint_table};
use crate::store::Definitions;

/// Interval between two tests of whether the first list is complete.
const PAUSE: Duration = Duration::from_millis(50);

/// Time that an agent needs after its start to find the running hosts and to read its engines.
const START_TIME: Duration = Duration::from_secs(4);

/// Largest number of pauses before the first list is reported. The first list waits until all records are readable and
/// the containers can be checked.
const PAUSES_MAX: usize = 60;

/// Pause between two health checks of the unattended containers: those that are not checked by their own host.
const CHECK_PAUSE: Duration = Duration::from_secs(1);

/// The ports to check, by address, for the containers that are not checked by their own host.
type Unattended = BTreeMap<IpAddr, BTreeSet<u16>>;
/// The result of the check of each address. An address that this host cannot check has no entry.
type Checked = BTreeMap<IpAddr, Closed>;

/// Follows the list of one network.
pub(super) struct Reader<'a> {
    controller: &'a Controller,
    definitions: &'a Definitions,
    network: &'a NetworkId,
    driver: Arc<dyn Driver>,
    records: Mirror<Vec<u8>>,
    names: Mirror<EndpointRecord>,
    /// The last list, by the ids of the endpoints.
    known: BTreeMap<Key, Known>,
    /// True if some visible record is encrypted with a key that this host lacks, as happens during a key rotation.
    has_unreadable: bool,
    checked: Checked,
}

struct Known {
    listing: Listing,
    /// The record as it is stored.
    sealed: Vec<u8>,
    source: Source,
    /// The entry comes from the stored list, and this reader has not seen its record yet.
    is_inherited: bool,
}

/// The evidence that a container runs.
#[derive(Clone, Debug, Eq, PartialEq)]
enum Source {
    /// The given host has published the container's discovery record.
    Record(NodeId),
    /// The given host has published only the container's address, because that host has not queried its engine yet.
    Address(NodeId),
    /// No record exists. The container stays listed only while it answers checks.
    Answers,
}

/// Returns the table with the last lists. Its keys are `NETWORK/ENDPOINT`.
pub(super) fn last_lists(controller: &Controller) -> Table<Raw> {
    controller.table("last-lists").unsynced()
}

impl<'a> Reader<'a> {
    /// Opens the reader, after waiting for the records of the hosts that can add to the list.
    pub(super) async fn open(
        controller: &'a Controller,
        definitions: &'a Definitions,
        network: &'a NetworkId,
    ) -> Result<Self, BoxError> {
        let db = controller.node();
        let driver = controller.0.drivers.of(network).await?;
        loop {
            let has_started = db.status().await?.uptime >= START_TIME;
            let is_alone = db.peers(network).iter().all(|it| it.id == *db.id());
            let has_others = match driver.unrecorded(network).await {
                Some(missing) => missing.is_empty() || has_started,
                None => is_alone && (has_started || !definitions.backends.has_absent_hosts()),
            };
            let is_missing = |it: &crate::controller::Endpoint| {
                it.network == *network
                    && it.engine().is_some()
                    && matches!(
                        lookup(db, network, discovery::TABLE, &it.id),
                        Lookup::Absent
                    )
            };
            if has_others && (has_started || !controller.0.endpoints.any(is_missing)) {
                break;
            }
            sleep(PAUSE).await;
        }
        let ciphers = Ciphers::of(db);
        let prefix = format!("{network}/");
        let stored = last_lists(controller);
        let mut known = BTreeMap::new();
        for entry in Vec::from_iter(stored.prefix(&prefix)) {
            let key = entry
                .key
                .as_str()
                .strip_prefix(&prefix)
                .and_then(|it| Key::new(it).ok());
            match key.and_then(|key| Some((ciphers.open(&key, &entry.value)?.0, key))) {
                Some((listing, key)) => {
                    let inherited = Known {
                        listing,
                        sealed: entry.value,
                        source: Source::Answers,
                        is_inherited: true,
                    };
                    known.insert(key, inherited);
                }
                // The entry's gossip key was rotated out. If the deletion fails, the next start retries.
                None => drop(delete(&stored, entry.key.as_str()).await),
            }
        }
        let names = db.typed_table::<EndpointRecords>(network, &endpoint_table());
        Ok(Self {
            known,
            records: table(db, network).mirror("").await?,
            names: names.mirror("").await?,
            has_unreadable: false,
            checked: Checked::new(),
            controller,
            definitions,
            network,
            driver,
        })
    }

    /// Reports the list, now and after each change.
    pub(super) async fn run(
        mut self,
        report: impl Fn(Vec<Listing>),
    ) -> Result<Infallible, BoxError> {
        let definitions = self.definitions;
        let network = self.network;
        let mut hosts = definitions.membership.watch();
        let mut observed = definitions.backends.observed.subscribe();
        let mut troubles = definitions.backends.trouble_table().mirror("").await?;
        let mut drains = definitions.membership.watch_drains().await?;
        let mut keys = self.controller.node().keyring();
        for _ in 0..PAUSES_MAX {
            self.update().await?;
            let mut unattended = self.unattended(&definitions.membership.map());
            unattended.retain(|ip, _| !self.checked.contains_key(ip));
            self.checked
                .extend(self.check(unattended, Duration::ZERO).await);
            let is_unchecked =
                |it: &Known| it.source == Source::Answers && self.result(it).is_none();
            if !self.has_unreadable && !self.known.values().any(is_unchecked) {
                break;
            }
            sleep(PAUSE).await;
        }
        let mut checking = None;
        loop {
            self.update().await?;
            let map = definitions.membership.map();
            let unattended = self.unattended(&map);
            self.checked.retain(|ip, _| unattended.contains_key(ip));
            report(self.list(&map));
            if checking.is_none() && !unattended.is_empty() {
                checking = Some(self.check(unattended, CHECK_PAUSE));
            }
            let checked = async {
                match &mut checking {
                    Some(checking) => checking.await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                checked = checked => (self.checked, checking) = (checked, None),
                changed = self.records.changed() => changed?,
                changed = self.names.changed() => changed?,
                changed = troubles.changed() => changed?,
                changed = drains.changed() => changed?,
                Ok(()) = observed.changed() => {}
                Ok(()) = keys.changed() => {}
                () = hosts.changed_in(|it| Some((it.is_up(), it.broken_tunnels.contains(network)))) => {}
            }
        }
    }

    /// Brings the last list in line with the records, and stores it.
    async fn update(&mut self) -> Result<(), BoxError> {
        let db = self.controller.node();
        let network = self.network;
        let records = self.records.current();
        let ciphers = Ciphers::of(db);
        let stored = last_lists(self.controller);
        self.has_unreadable = false;
        for (key, entry) in records.iter() {
            let source = Source::Record(entry.owner.clone());
            let is_new = self
                .known
                .get(key)
                .is_none_or(|it| it.sealed != entry.value);
            if is_new && let Some((listing, _)) = ciphers.open(key, &entry.value) {
                // A failed write must not interrupt the list. A full disk is reported elsewhere.
                drop(stored.put(&format!("{network}/{key}"), &entry.value).await);
                let new = Known {
                    listing,
                    sealed: entry.value.clone(),
                    source,
                    is_inherited: false,
                };
                self.known.insert(key.clone(), new);
            } else if let Some(known) = self.known.get_mut(key) {
                known.source = source;
                known.is_inherited = false;
            } else {
                self.has_unreadable = true;
            }
        }
        let missing: Vec<Key> = self
            .known
            .keys()
            .filter(|it| !records.contains_key(*it))
            .cloned()
            .collect();
        if missing.is_empty() {
            return Ok(());
        }
        let unrecorded = self.driver.unrecorded(network).await;
        for key in missing {
            match self.evidence(&key, unrecorded.as_ref()) {
                Some(source) => drop(self.known.entry(key).and_modify(|it| it.source = source)),
                None => {
                    self.known.remove(&key);
                    // If the deletion fails, the next start retries.
                    drop(delete(&stored, &format!("{network}/{key}")).await);
                }
            }
        }
        Ok(())
    }

    /// Returns the evidence that a container without a visible record may still run. `unrecorded` is the result of
    /// [`Driver::unrecorded`].
    fn evidence(&self, key: &Key, unrecorded: Option<&BTreeSet<IpAddr>>) -> Option<Source> {
        let known = &self.known[key];
        let db = self.controller.node();
        let ip = known.listing.address()?;
        match [discovery::TABLE, PEER_TABLE].map(|it| lookup(db, self.network, it, key)) {
            [Lookup::Deleted, _] | [_, Lookup::Deleted] => None,
            // A record is hidden while its host counts as failed, so drop the container. The exception is an entry from
            // the stored list: this agent has then just restarted, and may simply not have probed that host yet.
            [Lookup::Hidden, _] | [_, Lookup::Hidden] if !known.is_inherited => None,
            [_, Lookup::Visible { version, .. }] => Some(Source::Address(version.owner)),
            _ => {
                let is_taken = self.names.current().iter().any(|(of, it)| {
                    it.value.endpoint_ip == ip && !of.as_str().starts_with(key.as_str())
                });
                (!is_taken && unrecorded.is_none_or(|it| it.contains(&ip)))
                    .then_some(Source::Answers)
            }
        }
    }

    /// Returns the containers that are not checked by their own host.
    fn unattended(&self, map: &HostMap) -> Unattended {
        let is_attended = |it: &&Known| match &it.source {
            Source::Record(host) => map.is_up(host),
            Source::Address(_) | Source::Answers => false,
        };
        let others = self.known.values().filter(|it| !is_attended(it));
        others
            .filter_map(|it| Some((it.listing.address()?, it.listing.all_ports())))
            .collect()
    }

    /// Checks some containers after a pause.
    fn check(
        &self,
        containers: Unattended,
        pause: Duration,
    ) -> Pin<Box<dyn Future<Output = Checked> + Send + 'a>> {
        let driver = Arc::clone(&self.driver);
        let network = self.network;
        Box::pin(async move {
            sleep(pause).await;
            let addresses: Vec<IpAddr> = containers.keys().copied().collect();
            let checks: Vec<_> = containers
                .into_iter()
                .map(|(ip, ports)| observe_listed((&*driver, network), ip, ports))
                .collect();
            let results: Vec<_> = iter(checks).buffered(PARALLEL).collect().await;
            addresses
                .into_iter()
                .zip(results)
                .filter_map(|(ip, it)| Some((ip, it?)))
                .collect()
        })
    }

    fn result(&self, known: &Known) -> Option<&Closed> {
        self.checked.get(&known.listing.address()?)
    }

    fn list(&self, map: &HostMap) -> Vec<Listing> {
        let is_cut_off = |host: &NodeId| {
            map.get(host)
                .is_some_and(|it: &HostEntry| it.broken_tunnels.contains(self.network))
        };
        // A container of a drained host gets requests only if no other replica answers.
        let drained = self.definitions.membership.drained();
        let is_avoided = |host: &NodeId| is_cut_off(host) || drained.contains(&host.tag());
        let found = self.known.values().filter_map(|known| {
            let closed = match (&known.source, self.result(known)) {
                (Source::Answers, Some(Closed::All)) => return None,
                (Source::Record(host) | Source::Address(host), _) if is_avoided(host) => {
                    Closed::All
                }
                (_, result) => result.cloned().unwrap_or_default(),
            };
            let mut listing = known.listing.clone();
            // Without a record from its host, the container has no service record here either. `discovery::list` would
            // mark a service member without a service record as unhealthy, although the load balancer keeps its old
            // state for that container. So do not list the container as a member.
            listing.is_member &= known.source != Source::Answers;
            Some(Found { listing, closed })
        });
        let names = self.names.current();
        let members = names
            .values()
            .filter(|it| !it.value.service_id.is_empty())
            .map(|it| Member {
                service: it.value.service_id.clone(),
                address: it.value.endpoint_ip,
                is_ready: !it.value.is_service_disabled,
                is_cut_off: is_cut_off(&it.owner),
            });
        discovery::list(
            self.network,
            found.collect(),
            &members.collect::<Vec<_>>(),
            &self.definitions.backends.troubles(),
        )
    }
}

fn lookup(db: &Node, network: &NetworkId, table: &str, key: &Key) -> Lookup {
    db.lookup(network, &TableName::new(table).expect("a short name"), key)
}
