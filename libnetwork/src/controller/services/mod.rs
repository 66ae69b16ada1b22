//! Connects the services of the cluster with the containers of this host.
//!
//! One task follows the definitions and the endpoints. It keeps this host in each network with published ports, writes the
//! records of containers again when their service changes, and applies the `plan` for services that labels define. Each
//! container in a service has a task of its own, a `backend`.

mod backend;
mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use networkdb::internal::engine::Digest;
use networkdb::internal::tasks;
use networkdb::{BoxError, Closed, Key, NetworkId};
use overlay_sync::DataPath;
use overlay_sync::driver::Balancing;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};
use tracing::info;

use self::backend::Backend;
use self::plan::{Census, Known, Step, network_name};
use super::{AttachError, Controller, Endpoint, Identity};
use crate::cluster::{Definitions, NewService, VipRequest, services_of};
use crate::definitions::{Name, Networks};
use crate::fault::{Fault, Subject};
use crate::hosts::Capability;
use crate::services::{Member, ServiceDefinition, ServiceOptions};

/// Holds the networks with published ports, as an engine holds its own.
const HOLDER: &str = "services";

/// Interval between two rounds while labels define services or something has failed.
const PERIOD: Duration = Duration::from_secs(1);

/// Interval between two rounds otherwise, and between two looks at the versions of the hosts.
const CALM_PERIOD: Duration = Duration::from_secs(5);

/// Time without containers after which a service of labels ends. One that is replaced in time keeps its VIP.
const END_DELAY: Duration = Duration::from_secs(5);

/// State of the task.
#[derive(Debug)]
struct Keeper {
    controller: Controller,
    definitions: Definitions,
    is_balancing: bool,
    known: Known,
    census: Census,
    /// Digests of the networks in the census.
    counted: BTreeMap<NetworkId, Option<Digest>>,
    /// Services without containers, with the time at which they end.
    unused: BTreeMap<String, Instant>,
    /// The service in the records of each member.
    announced: BTreeMap<Key, Option<ServiceDefinition>>,
    backends: BTreeMap<Key, (Backend, AbortHandle)>,
    tasks: JoinSet<()>,
    /// Hosts that open no ports, as of the last two looks, and the time of the next one.
    old_hosts: ([Option<String>; 2], Instant),
    faults: Vec<Fault>,
}

impl Controller {
    /// Makes a container a backend of a service in its network.
    pub async fn join_service(
        &self,
        endpoint: &Endpoint,
        service: Name,
    ) -> Result<(), AttachError> {
        let member = Member {
            service,
            is_ready: true,
            labels: None,
        };
        let identity = Identity {
            member: Some(Some(member)),
            ..Identity::default()
        };
        self.identify(&endpoint.id, identity).await
    }

    /// Serves the services of the cluster on this host, until the node stops.
    #[doc(hidden)]
    pub async fn serve_services(
        self,
        definitions: Definitions,
        path: DataPath,
    ) -> Result<(), Closed> {
        // Waits for those of the other hosts. After an error, they follow as changes.
        drop(definitions.services().await);
        let mut services = definitions.watch_services().await?;
        let (mut networks, mut endpoints) = (
            definitions.watch_networks().await?,
            self.0.endpoints.watch(),
        );
        let mut keeper = Keeper {
            is_balancing: *path.balancing() == Balancing::On,
            known: Known::new(services_of(&services)),
            census: Census::new(),
            counted: BTreeMap::new(),
            unused: BTreeMap::new(),
            announced: BTreeMap::new(),
            backends: BTreeMap::new(),
            tasks: JoinSet::new(),
            old_hosts: ([None, None], now()),
            faults: Vec::new(),
            controller: self,
            definitions,
        };
        loop {
            endpoints.mark_unchanged();
            keeper.round().await?;
            let is_calm = keeper.known.of_labels.is_empty() && keeper.faults.is_empty();
            let is_idle = is_calm && keeper.known.published.is_empty();
            tokio::select! {
                biased;
                changed = services.changed() => {
                    changed?;
                    keeper.known = Known::new(services_of(&services));
                }
                changed = networks.changed() => changed?,
                _ = endpoints.changed() => {}
                () = sleep(if is_calm { CALM_PERIOD } else { PERIOD }), if !is_idle => {}
            }
        }
    }

    /// Writes the records of an endpoint again, unless it was removed.
    async fn announce_again(&self, endpoint: &Endpoint) -> Result<(), AttachError> {
        let host = &self.0;
        let _lock = host.endpoint_locks.lock(&endpoint.key()).await;
        let current = host.endpoints.with_id(&endpoint.id);
        // A change of its name writes them as well.
        if let Some(current) = current.filter(|it| it.key() == endpoint.key()) {
            let driver = host.driver_of(&current.network).await?;
            driver.announce(&current).await?;
        }
        Ok(())
    }
}

impl Keeper {
    async fn round(&mut self) -> Result<(), Closed> {
        let members = self.controller.0.endpoints.filter(|it| it.member.is_some());
        let networks = self.definitions.known_networks();
        self.faults.clear();
        self.follow_members(&members, &networks).await;
        self.count_containers().await?;
        let plan = plan::plan(&self.known, &networks, &members, &self.census);
        self.faults.extend(plan.faults);
        self.unused
            .retain(|key, _| plan.steps.get(key) == Some(&Step::End));
        for (key, step) in plan.steps {
            if let Err(error) = self.apply(&key, step).await {
                let name = key.rsplit('/').next().unwrap_or_default();
                self.fail(
                    &key,
                    format!("service {name} does not follow the labels of its containers: {error}"),
                );
            }
        }
        self.hold_networks(&networks).await;
        self.find_old_hosts().await?;
        self.controller
            .0
            .service_faults
            .lock()
            .clone_from(&self.faults);
        Ok(())
    }

    fn fail(&mut self, subject: &str, text: String) {
        let (subject, remedy) = (
            Subject::Service(subject.to_owned()),
            "remove the cause; the agent tries again",
        );
        self.faults.push(Fault::new(subject, text, remedy));
    }

    /// Keeps the records and the tasks of this host's containers in line with their services.
    async fn follow_members(&mut self, members: &[Endpoint], networks: &Networks) {
        let (mut announced, mut before) = (BTreeMap::new(), std::mem::take(&mut self.backends));
        for endpoint in members {
            let service = endpoint
                .service_key()
                .and_then(|key| self.known.by_key.get(&key).cloned());
            let defined = service
                .as_ref()
                .zip(networks.find(endpoint.network.as_str()));
            if let Some(backend) =
                defined.and_then(|(it, network)| Backend::new(endpoint, it, network))
            {
                let is_same = before.get(&endpoint.id).is_some_and(|it| it.0 == backend);
                let kept = is_same.then(|| before.remove(&endpoint.id)).flatten();
                let running = kept.unwrap_or_else(|| {
                    let task = self.tasks.spawn(tasks::named(
                        "backend",
                        backend.clone().run(self.controller.clone()),
                    ));
                    (backend, task)
                });
                self.backends.insert(endpoint.id.clone(), running);
            }
            let done = match self.announced.get(&endpoint.id) == Some(&service) {
                true => Ok(()),
                false => self.controller.announce_again(endpoint).await,
            };
            match done {
                Ok(()) => drop(announced.insert(endpoint.id.clone(), service)),
                Err(error) => {
                    let text =
                        format!("container {} is not in its service: {error}", endpoint.name);
                    self.fail(endpoint.id.as_str(), text);
                }
            }
        }
        self.announced = announced;
        for (backend, task) in before.into_values() {
            task.abort();
            backend.report(&self.controller, None);
        }
        while self.tasks.try_join_next().is_some() {}
    }

    /// Reads the records in the networks with services of labels, if they have changed.
    async fn count_containers(&mut self) -> Result<(), Closed> {
        let services = self
            .known
            .of_labels
            .iter()
            .map(|key| &self.known.by_key[key]);
        let networks: BTreeSet<NetworkId> = services.map(|it| it.network.clone()).collect();
        let (mut before, counted) = (
            std::mem::take(&mut self.census),
            std::mem::take(&mut self.counted),
        );
        for network in networks {
            let digest = self.controller.0.db.digest(&network);
            let is_same = digest.is_some() && counted.get(&network) == Some(&digest);
            let ports = match before.remove(&network).filter(|_| is_same) {
                Some(ports) => ports,
                None if self.definitions.knows_containers(&network).await? => {
                    let records = self
                        .definitions
                        .service_records(&network)
                        .unwrap_or_default();
                    let ports = records.into_iter().map(|(key, records)| {
                        (
                            key,
                            records
                                .into_iter()
                                .map(|it| it.record.ingress_ports)
                                .collect(),
                        )
                    });
                    ports.collect()
                }
                None => continue,
            };
            self.census.insert(network.clone(), ports);
            self.counted.insert(network, digest);
        }
        Ok(())
    }

    async fn apply(&mut self, key: &str, step: Step) -> Result<(), BoxError> {
        match (step, self.known.by_key.get(key)) {
            (Step::Define(network, name, settings), _) => {
                let new = NewService {
                    network: network.to_string(),
                    vip: VipRequest::Any,
                    settings,
                    name,
                };
                let options = ServiceOptions {
                    is_from_labels: true,
                    ..ServiceOptions::default()
                };
                if self
                    .definitions
                    .create_service_with(&new, &options)
                    .await?
                    .is_new
                {
                    info!(
                        service = key,
                        "service defined by the labels of a container"
                    );
                }
            }
            (Step::SetPorts(ports), Some(service)) => {
                let changed = ServiceDefinition {
                    ports,
                    ..service.clone()
                };
                self.definitions
                    .replace_service(service, Some(&changed))
                    .await?;
            }
            (Step::End, Some(service)) => {
                if now()
                    >= *self
                        .unused
                        .entry(key.to_owned())
                        .or_insert(now() + END_DELAY)
                {
                    self.definitions.replace_service(service, None).await?;
                    info!(service = key, "service has ended with its last container");
                }
            }
            (Step::SetPorts(_) | Step::End, None) => {}
        }
        Ok(())
    }

    /// Keeps this host in exactly the networks with published ports.
    async fn hold_networks(&mut self, networks: &Networks) {
        let published = self.known.published.iter().filter(|_| self.is_balancing);
        let wanted = published.map(|key| self.known.by_key[key].network.clone());
        let wanted: BTreeSet<NetworkId> = wanted
            .filter(|id| networks.find(id.as_str()).is_some())
            .collect();
        let (controller, held) = (self.controller.clone(), self.controller.held(HOLDER));
        for id in held.union(&wanted) {
            let done: Result<(), BoxError> = match (held.contains(id), wanted.contains(id)) {
                (true, true) if controller.0.db.is_attached(id) => Ok(()),
                (_, true) => controller.hold(HOLDER, id).await.map_err(Into::into),
                (_, false) => controller.unhold(HOLDER, id).await.map_err(Into::into),
            };
            if let Err(error) = done {
                let name = network_name(networks, id);
                let text = format!(
                    "this host does not follow the published ports of network {name}: {error}"
                );
                self.fail(id.as_str(), text);
            }
        }
    }

    /// Reports the hosts whose version opens no ports. One that restarts looks like them for a moment.
    async fn find_old_hosts(&mut self) -> Result<(), Closed> {
        let Some(key) = self.known.published.first() else {
            return Ok(());
        };
        if now() >= self.old_hosts.1 {
            let hosts = self.definitions.hosts().await?;
            let up: crate::hosts::Hosts = hosts.iter().filter(|it| it.is_up).cloned().collect();
            let old = up
                .require(Capability::Services)
                .err()
                .map(|it| it.host_list());
            self.old_hosts = ([self.old_hosts.0[1].take(), old], now() + CALM_PERIOD);
        }
        if let [Some(_), Some(hosts)] = &self.old_hosts.0 {
            let more = match self.known.published.len() - 1 {
                0 => String::new(),
                count => format!(" and {count} more"),
            };
            let name = &self.known.by_key[key].name;
            let text = format!(
                "the ports of service {name}{more} are closed on hosts with an older version: {hosts}"
            );
            let (subject, remedy) = (
                Subject::Service(String::new()),
                "upgrade networkdb on those hosts",
            );
            self.faults.push(Fault::new(subject, text, remedy));
        }
        Ok(())
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the one place at which this task reads the clock"
)]
fn now() -> Instant {
    Instant::now()
}
