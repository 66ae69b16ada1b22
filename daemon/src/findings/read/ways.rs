//! Tests the ways of this host's containers. A way is the path from a container to the outside, or from a published
//! port to a container. A way that does not work is called closed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base::tasks::{self, now};
use libnetwork::controller::{Endpoint, PublishedPort};
use networkdb::NetworkId;
use overlay_sync::kernel::KernelError;
use overlay_sync::kernel::firewall::OtherRules;
use overlay_sync::kernel::firewall::ways::{Needs, Tester, Translated, namespace_of};
use overlay_sync::model::record::Protocol;
use overlay_sync::pace::{Pace, Stopwatch, Turn};
use overlay_sync::relay::is_inner;
use tokio::time::Instant;

use super::PAUSE_MAX;
use crate::findings::facts::{ClosedWay, Facts, WayFacts};
use crate::parts::Parts;

/// Pace of the tests while all ways are open.
const PACE: Pace = Pace::share(3_000, PAUSE_MAX).with_period(Duration::from_secs(15));
/// Interval between two tests while a way is closed.
const ALERT_PERIOD: Duration = Duration::from_secs(2);

/// Number of closed ways after which a test stops. Each closed way can take half a second to test, and one broken
/// bridge closes the ways of all its containers.
const CLOSED_MAX: usize = 3;

/// Number of containers that each round of tests covers; the same number applies to networks. The rounds rotate through
/// all containers and networks. [`keep_share`] adds a few more to every round. One test costs about 1 ms.
const SHARE: usize = 8;

/// The last facts, and the time of the next test.
#[derive(Debug, Default)]
pub(super) struct Inspector {
    facts: WayFacts,
    due: Option<Instant>,
    turn: usize,
}

/// The inputs of a test, owned so that it can run on another thread.
#[derive(Debug)]
struct Test {
    containers: Vec<(Endpoint, Needs)>,
    /// The networks with published services, and the directory of their namespaces.
    published: (Vec<NetworkId>, PathBuf),
    members: Vec<IpAddr>,
    rules: Option<Arc<OtherRules>>,
    translated: Vec<Translated>,
}

impl Inspector {
    /// Tests the ways if that is due. `dir` has the namespaces of the networks. `outdated` is the time at which the
    /// `rules` were read, if they may have changed since then.
    pub(super) async fn read(
        &mut self,
        (parts, dir): (&Parts, PathBuf),
        (rules, outdated): (Option<Arc<OtherRules>>, Option<Instant>),
        facts: &Facts,
    ) -> WayFacts {
        if !facts.is_full && self.due.is_some_and(|due| now() < due) {
            return self.facts.clone();
        }
        let stopwatch = Stopwatch::start();
        let services = parts.definitions.service_store.known().into_iter();
        let published = services
            .filter(|it| !it.ports.is_empty())
            .map(|it| it.network);
        let members = facts.others().filter_map(|it| Some(it.addr?.ip()));
        let docker = parts.docker().ok();
        let mut published = Vec::from_iter(BTreeSet::from_iter(published));
        let mut containers = containers(parts);
        if !facts.is_full && self.facts.closed.is_empty() {
            self.turn += 1;
            keep_share(&mut published, self.turn, |_| ());
            keep_share(&mut containers, self.turn, |(it, needs)| {
                (it.engine().map(str::to_owned), needs.ports.is_empty())
            });
        }
        let test = Test {
            containers,
            published: (published, dir),
            members: members.filter(|ip| !is_inner(*ip)).collect(),
            translated: docker
                .as_ref()
                .map(|it| it.translated())
                .unwrap_or_default(),
            rules,
        };
        let tested = tasks::blocking(move || test.run()).await;
        self.facts = WayFacts {
            error: tested.as_ref().err().map(ToString::to_string),
            closed: tested.unwrap_or_default(),
            outdated,
            has_docker_rules: docker.is_some_and(|it| it.writes_rules()),
        };
        self.due = Some(match self.facts.is_pending() {
            false => PACE.next(Turn::costing(stopwatch.cost())),
            true => now() + ALERT_PERIOD,
        });
        self.facts.clone()
    }
}

impl Test {
    /// Returns the closed ways, at most one for each link. Blocks the calling thread.
    fn run(self) -> Result<Vec<ClosedWay>, KernelError> {
        let (networks, dir) = &self.published;
        if self.containers.is_empty() && networks.is_empty() {
            return Ok(Vec::new());
        }
        let mut tester = Tester::new(&self.members, self.rules.as_deref(), &self.translated)?;
        let mut found = Vec::new();
        // Port 0 suffices, because the agent's own rules do not depend on the port number.
        let of_services = Needs {
            ports: [(Protocol::Tcp, 0)].into(),
            ..Needs::default()
        };
        let of_networks = networks
            .iter()
            .map(|id| (namespace_of(dir, id), &of_services, id.to_string(), None));
        let of_containers = self
            .containers
            .iter()
            .map(|(it, needs)| (it.open_namespace(), needs, it.name.to_string(), it.engine()));
        for (opened, needs, name, engine) in of_containers.chain(of_networks) {
            // A container that has ended needs no way, and neither does a network without a namespace.
            let Some(mut namespace) = opened? else {
                continue;
            };
            found.extend(tester.test(&mut namespace, needs)?.map(|closed| ClosedWay {
                is_of_network: std::ptr::eq(needs, &of_services),
                engine: engine.unwrap_or_default().to_owned(),
                name,
                closed,
            }));
            if found.len() == CLOSED_MAX {
                break;
            }
        }
        let mut links = BTreeSet::new();
        found.retain(|it| links.insert(it.closed.link.clone()));
        Ok(found)
    }
}

/// Keeps only the items to test in `turn`: a rotating share, and the first item of each kind, so that a host-wide fault
/// shows at once.
fn keep_share<T, K: Ord>(items: &mut Vec<T>, turn: usize, kind: impl Fn(&T) -> K) {
    let shares = items.len().div_ceil(SHARE).max(1);
    let mut kinds = BTreeSet::new();
    let mut index = 0;
    items.retain(|it| {
        index += 1;
        kinds.insert(kind(it)) || index % shares == turn % shares
    });
}

/// Returns one endpoint for each running container that is in a cluster network with external access.
fn containers(parts: &Parts) -> Vec<(Endpoint, Needs)> {
    let networks = parts.definitions.network_store.known();
    let of_docker = parts.docker().map(|it| it.host_ports()).unwrap_or_default();
    let mut all: BTreeMap<PathBuf, (Endpoint, Needs)> = BTreeMap::new();
    for endpoint in parts.endpoints() {
        let is_open = networks
            .find(endpoint.network.as_str())
            .is_some_and(|it| !it.internal);
        // A user can close the ways of a rootless container at will. Each would delay `status` by half a second.
        let is_rootless = endpoint.user().is_some();
        if !is_open || is_rootless || !endpoint.is_of_container() {
            continue;
        }
        let of_engine = of_docker.get(&endpoint.namespace).into_iter().flatten();
        let is_public = |it: &&PublishedPort| !it.host_ip.is_some_and(|ip| ip.is_loopback());
        let ports = endpoint.ports.iter().chain(of_engine).filter(is_public);
        let ports = Vec::from_iter(ports.map(|it| (it.protocol, it.host_port)));
        let has_gateway = endpoint.has_gateway();
        let entry = all.entry(endpoint.namespace.clone());
        let (_, needs) = entry.or_insert((endpoint, Needs::default()));
        needs.has_way_out = true;
        needs.has_gateway |= has_gateway;
        needs.ports.extend(ports);
    }
    all.into_values().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn namespace_that_cannot_be_opened_fails_the_test_unless_it_is_absent() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("namespace");
        let stored = json!({
            "id": "1", "network": "app", "name": "web", "aliases": [], "addresses": [], "interface": "eth0",
            "namespace": path, "namespace_id": {"device": 1, "inode": 1},
        });
        let endpoint: Endpoint = serde_json::from_value(stored).unwrap();
        let run = |containers, networks| {
            let test = Test {
                containers,
                published: (networks, path.clone()),
                members: Vec::new(),
                rules: None,
                translated: Vec::new(),
            };
            test.run().map(|closed| closed.len())
        };
        let of_container = || run(vec![(endpoint.clone(), Needs::default())], Vec::new());
        let of_network = || run(Vec::new(), vec![endpoint.network.clone()]);
        assert_eq!(of_container(), Ok(0));
        assert_eq!(of_network(), Ok(0));

        // A link to itself causes `ELOOP`, also for root.
        std::os::unix::fs::symlink(&path, &path).unwrap();
        for result in [of_container(), of_network()] {
            let error = result.unwrap_err().to_string();
            assert!(error.contains(path.to_str().unwrap()), "{error}");
        }
    }

    #[test]
    fn turns_test_each_kind_at_once_and_every_item_in_time() {
        for count in 0..130_usize {
            let kind = |it: &usize| *it == 77;
            let mut tested = BTreeSet::new();
            for turn in (5..).take(count.div_ceil(SHARE)) {
                let mut items = Vec::from_iter(0..count);
                keep_share(&mut items, turn, kind);
                assert!(items.len() <= SHARE + 2, "{items:?}");
                assert_eq!(items.contains(&77), count > 77, "{items:?}");
                tested.extend(items);
            }
            assert_eq!(tested.len(), count);
        }
    }
}
