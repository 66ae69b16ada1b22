//! The decoded services, indexed by what only one of them may have.
//!
//! Only the records that have changed are decoded, and the check of a service reads only its rivals. So neither
//! depends on the number of services.
//!
//! The balancer, the controller and the names do pass over all services. So `ServiceWatch` gives them a burst of
//! changes at once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use base::tasks::now;
use networkdb::internal::Node;
use networkdb::internal::engine::{Bookmark, RecordRef, Store};
use networkdb::{Closed, Key, Mirror, NetworkId};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep_until};

use crate::model::services::{HostPort, ServiceDefinition};
use crate::model::tables::{SERVICES, cluster, table, table_name};

/// Number of services up to which a [`ServiceWatch`] reports each change at once.
const FEW: usize = 100;

/// Time without a change that ends a burst, for each service beyond [`FEW`].
const QUIET_EACH: Duration = Duration::from_millis(1);

/// Longest time without a change that ends a burst.
const QUIET_MAX: Duration = Duration::from_secs(1);

/// Interval between two reports during a burst, as a multiple of the time that ends it.
const QUIETS_PER_REPORT: u32 = 5;

/// The services whose keys have a prefix. Each call first reads the changes of the table. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct ServiceIndex {
    /// Not the node, because a consent rule with an index would then keep it from stopping.
    store: Arc<Store>,
    prefix: Arc<str>,
    content: Arc<Mutex<Content>>,
}

/// Follows services for a reader that passes over all of them, such as one that configures the kernel.
///
/// A single change is reported at once. Those of a burst are collected for a time that grows like the cost of a pass, so
/// the burst costs the same among few and among many services.
#[derive(Debug)]
pub(crate) struct ServiceWatch {
    index: ServiceIndex,
    mirror: Mirror<Vec<u8>>,
    /// The time from which a change is reported at once.
    due: Instant,
    /// If changes are collected, the time at which their burst counts as ended.
    burst_end: Option<Instant>,
}

#[derive(Debug, Default)]
struct Content {
    read: Bookmark,
    /// The valid records, each with its value.
    services: BTreeMap<Key, (Vec<u8>, ServiceDefinition)>,
    claims: BTreeMap<Claim, BTreeSet<Key>>,
}

/// Something that only one service may have. Several can have it after a partition.
#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Claim {
    /// The key in lower case.
    Name(String),
    Vip(NetworkId, IpAddr),
    Port(HostPort),
}

impl ServiceIndex {
    pub(crate) fn new(node: &Node, prefix: &str) -> Self {
        Self {
            store: Arc::clone(node.store()),
            prefix: prefix.into(),
            content: Arc::default(),
        }
    }

    /// Returns the services whose keys begin with `prefix`, sorted by key.
    pub(crate) fn with_prefix(&self, prefix: &str) -> Vec<ServiceDefinition> {
        self.select(prefix, |it| Some(it.clone()))
    }

    /// Returns what `select` finds in the services whose keys begin with `prefix`.
    pub(crate) fn select<T>(
        &self,
        prefix: &str,
        select: impl FnMut(&ServiceDefinition) -> Option<T>,
    ) -> Vec<T> {
        let content = self.current();
        let from = (Bound::Included(prefix), Bound::Unbounded);
        let later = content.services.range::<str, _>(from);
        let inside = later.take_while(|(key, _)| key.as_str().starts_with(prefix));
        inside.map(|(_, it)| &it.1).filter_map(select).collect()
    }

    /// Returns the services that have the name of `service` in any case, its VIP or one of its ports. They are sorted by
    /// key, and include the stored form of `service` itself.
    pub(crate) fn rivals(&self, service: &ServiceDefinition) -> Vec<ServiceDefinition> {
        let content = self.current();
        let keys = claims(service).filter_map(|it| content.claims.get(&it));
        let keys = BTreeSet::from_iter(keys.flatten());
        let rivals = keys.into_iter().map(|key| &content.services[key].1);
        rivals.cloned().collect()
    }

    pub(crate) async fn watch(&self, node: &Node) -> Result<ServiceWatch, Closed> {
        Ok(ServiceWatch {
            index: self.clone(),
            mirror: table(node, SERVICES).mirror(&self.prefix).await?,
            due: now(),
            burst_end: None,
        })
    }

    fn current(&self) -> MutexGuard<'_, Content> {
        let mut content = self.content.lock();
        let tables = self.store.network(&cluster());
        let Some(table) = tables.and_then(|it| it.table(&table_name(SERVICES))) else {
            *content = Content::default();
            return content;
        };
        let changed = table.changed_keys(&mut content.read).unwrap_or_else(|| {
            let mut all = Vec::from_iter(content.services.keys().cloned());
            table.walk_prefix(&self.prefix, |it| all.extend(Key::new(it.key())));
            all
        });
        for key in changed {
            if key.as_str().starts_with(&*self.prefix) {
                let value = |it: &RecordRef<'_>| it.value().map(<[u8]>::to_vec);
                let value = table.inspect(key.as_str(), value).flatten();
                content.set(key, value);
            }
        }
        content
    }
}

impl ServiceWatch {
    /// Returns the services, sorted by key.
    pub(crate) fn services(&self) -> Vec<ServiceDefinition> {
        self.index.with_prefix("")
    }

    /// Waits until services have changed. Safe to cancel.
    pub(crate) async fn changed(&mut self) -> Result<(), Closed> {
        loop {
            let report = self.burst_end.map(|end| end.min(self.due));
            if report.is_some_and(|time| time <= now()) {
                self.burst_end = None;
                self.due = now() + self.quiet_time() * QUIETS_PER_REPORT;
                return Ok(());
            }
            tokio::select! {
                biased;
                changed = self.mirror.changed() => {
                    changed?;
                    self.burst_end = Some(now() + self.quiet_time());
                }
                () = sleep_until(report.unwrap_or(self.due)), if report.is_some() => {}
            }
        }
    }

    fn quiet_time(&self) -> Duration {
        let many = self.mirror.current().len().saturating_sub(FEW);
        QUIET_MAX.min(QUIET_EACH * u32::try_from(many).unwrap_or(u32::MAX))
    }
}

impl Content {
    /// Replaces or removes the record under a key.
    fn set(&mut self, key: Key, value: Option<Vec<u8>>) {
        if self.services.get(&key).map(|it| &it.0) == value.as_ref() {
            return;
        }
        for claim in self
            .services
            .remove(&key)
            .iter()
            .flat_map(|it| claims(&it.1))
        {
            let keys = self.claims.get_mut(&claim).expect("set with the service");
            keys.remove(&key);
            if keys.is_empty() {
                self.claims.remove(&claim);
            }
        }
        if let Some(value) = value
            && let Ok(service) = ServiceDefinition::decode(&key, &value)
        {
            for claim in claims(&service) {
                self.claims.entry(claim).or_default().insert(key.clone());
            }
            self.services.insert(key, (value, service));
        }
    }
}

fn claims(service: &ServiceDefinition) -> impl Iterator<Item = Claim> + use<> {
    let name = Claim::Name(service.key().to_ascii_lowercase());
    let vip = service
        .vip
        .map(|it| Claim::Vip(service.network.clone(), it));
    let ports = service.host_ports().into_iter().map(Claim::Port);
    [name].into_iter().chain(vip).chain(ports)
}
