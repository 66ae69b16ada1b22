//! Performs the steps of a plan, and describes those that fail.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::tasks::named;
use networkdb::{BoxError, Key, NetworkId};
use tokio::task::JoinSet;
use tracing::info;

use super::Executor;
use super::plan::{Action, Prepared, troubled};
use crate::controller::services::{
    Backend, HOLDER, Step, Verdict, network_name, observe_unattended,
};
use crate::controller::{
    AttachError, Controller, ControllerState, Endpoint, EndpointChange, GATEWAY,
};
use crate::drivers::bridge_name;
use crate::fault::{Fault, Subject, codes};
use crate::model::endpoint::{Owner, Phase};
use crate::model::services::{Handover, ServiceDefinition};
use crate::store::{self, Definitions, VipRequest};

impl Controller {
    /// Performs an action, and records its effect in [`Executor::memory`].
    pub(super) async fn apply(&self, action: Action) -> Result<(), BoxError> {
        let state = &self.0;
        let executor = &self.0.executor;
        let definitions = executor.definitions.lock().clone();
        let definitions = || definitions.ok_or("this host does not follow the cluster");
        match action {
            Action::Inspect(network) => {
                let _permit = executor.inspections.acquire().await?;
                // Clear the mark before the inspection. A change during the inspection then sets the mark again, and
                // triggers another inspection.
                executor.memory.lock().uninspected.remove(&network);
                if let Err(error) = state.inspect(&network).await {
                    executor.memory.lock().uninspected.insert(network);
                    return Err(error.into());
                }
            }
            Action::Repair(key) => {
                let _permit = executor.repairs.acquire().await?;
                state.repair_key(&key).await?;
            }
            Action::Fit(wanted) => executor.fit(&wanted).await?,
            Action::Route(sender) => {
                let _permit = executor.repairs.acquire().await?;
                executor.route(*sender).await?;
            }
            Action::Confine(endpoint) => executor.confine_again(&endpoint).await?,
            Action::FindGroup(sender) => executor.find_group(&sender).await?,
            Action::Announce(id, announced) => {
                if let Some((endpoint, _lock)) = state.lock_current(&id).await {
                    let driver = state.drivers.of(&endpoint.network).await?;
                    driver.announce(&endpoint).await?;
                }
                executor.memory.lock().announced.insert(id, announced);
            }
            Action::Isolate(id, is_isolated) => state.isolate(id, is_isolated).await?,
            Action::Prepare(backend) => {
                let _permit = executor.repairs.acquire().await?;
                executor.prepare(backend).await?;
            }
            Action::SetServing(id, served) => {
                let change = EndpointChange {
                    served: Some(served),
                    ..EndpointChange::default()
                };
                self.change_endpoint(&id, change).await?;
            }
            Action::SetTrouble(id, trouble) => {
                definitions()?
                    .backends
                    .set_trouble(&id, trouble.as_ref())
                    .await?
            }
            Action::Observe => executor.observe(&definitions()?).await,
            Action::Change(key, step, service) => {
                let _lock = executor.service_lock.lock().await;
                change_service(&definitions()?, &key, step, service).await?;
            }
            Action::Hold(network) => self.hold(HOLDER, &network).await?,
            Action::Unhold(network) => self.unhold(HOLDER, &network).await?,
            Action::Publish(inventory, _) => inventory.publish(&state.db).await?,
            Action::Report(..) => {}
        }
        Ok(())
    }
}

impl ControllerState {
    async fn isolate(&self, id: Key, is_isolated: bool) -> Result<(), AttachError> {
        if let Some((endpoint, _lock)) = self.lock_current(&id).await {
            let driver = self.drivers.of(&endpoint.network).await?;
            driver.announce(&endpoint).await?;
            self.names.update_scope(&endpoint).await;
        }
        let isolated = &mut self.executor.memory.lock().isolated;
        isolated.remove(&id);
        isolated.extend(is_isolated.then_some(id));
        Ok(())
    }
}

impl Executor {
    /// Sets the filters of a container on its gateway bridge, as a step of a plan.
    async fn confine_again(&self, endpoint: &Endpoint) -> Result<(), BoxError> {
        let container = endpoint.namespace_id;
        let _permit = self.repairs.acquire().await?;
        // Clear the mark before setting the filters. A change in the meantime then sets the mark again, and triggers
        // another step.
        self.memory.lock().unconfined.remove(&container);
        let confined = self.confine(endpoint).await;
        if confined.is_err() {
            self.memory.lock().unconfined.insert(container);
        }
        Ok(confined?)
    }

    /// Isolates a container from the others on its gateway bridge, which is ours or Docker's.
    pub(super) async fn confine(&self, container: &Endpoint) -> Result<(), AttachError> {
        let network = self.networks.find(GATEWAY).map(|it| it.id);
        let is_gateway = |it: &Endpoint| {
            Some(&it.network) == network.as_ref() && it.is_in(&container.namespace_id)
        };
        let gateway = self.endpoints.filter(is_gateway).pop();
        let bridge = network.as_ref().map(bridge_name);
        match self.namespaces.confine(container, bridge, gateway).await {
            Err(_) if self.namespaces.phase(container) != Phase::Running => Ok(()),
            confined => confined,
        }
    }

    /// Checks the containers on hosts whose agents do not answer, and records their failures.
    async fn observe(&self, definitions: &Definitions) {
        let mut found = Vec::new();
        let Some((known, _)) = self.services.lock().clone() else {
            return;
        };
        let networks: BTreeSet<&NetworkId> = known.by_key.values().map(|it| &it.network).collect();
        for network in networks.into_iter().filter(|it| self.db.is_attached(it)) {
            // Skip a network without a driver, because it has no load balancer that could use the result.
            if let Ok(driver) = self.drivers.of(network).await {
                found.extend(observe_unattended((definitions, &known), (&*driver, network)).await);
            }
        }
        definitions
            .backends
            .observed
            .send_if_modified(|held| std::mem::replace(held, found.clone()) != found);
        self.memory.lock().observed = Some(self.now());
    }

    /// Sets the routes of a backend, and starts its health check unless the check already runs.
    async fn prepare(self: &Arc<Self>, backend: Backend) -> Result<(), AttachError> {
        let id = backend.id.clone();
        let driver = self.drivers.of(&backend.network).await?;
        let inside = backend.prepare(&*self.namespaces).await?;
        let mut memory = self.memory.lock();
        let routed = Some(self.now());
        let earlier = memory.backends.get_mut(&id);
        if let Some(known) = earlier.filter(|it| it.backend == backend) {
            known.routed = routed;
            return Ok(());
        }
        let prepared = Prepared {
            backend: backend.clone(),
            verdict: None,
            routed,
        };
        memory.backends.insert(id.clone(), prepared);
        let served = self.endpoints.with_id(&id).map(|it| it.served());
        let served = served.unwrap_or_default();
        let executor = Arc::downgrade(self);
        let own = backend.clone();
        let mut task = JoinSet::new();
        task.spawn(named("backend-check", async move {
            let report = |verdict: Verdict| {
                let Some(executor) = executor.upgrade() else {
                    return;
                };
                let mut memory = executor.memory.lock();
                let known = memory
                    .backends
                    .get_mut(&own.id)
                    .filter(|it| it.backend == own);
                if let Some(known) = known.filter(|it| it.verdict.as_ref() != Some(&verdict)) {
                    known.verdict = Some(verdict);
                    executor.wake.notify_one();
                }
            };
            own.watch((&*inside, &*driver), &served, report).await;
        }));
        self.checks.lock().insert(id, (backend, task));
        Ok(())
    }

    /// Returns the fault for a step that has not taken effect. `has_failed` is true if an attempt returned an error.
    pub(super) fn fault(&self, action: &Action, outcome: (&str, bool)) -> Option<Fault> {
        let fault = self.describe_failure(action, outcome)?;
        Some(fault.caused_by(self.user_behind(action).as_deref()))
    }

    /// Returns a user if the step concerns nothing but rootless containers.
    fn user_behind(&self, action: &Action) -> Option<String> {
        let endpoint = match action {
            Action::Repair(key) => self.endpoints.get(key)?.attached()?.clone(),
            Action::Fit(wanted) => wanted.endpoint.clone(),
            Action::Route(sender) | Action::FindGroup(sender) => sender.endpoint.clone(),
            Action::Confine(endpoint) => (**endpoint).clone(),
            Action::Isolate(id, _)
            | Action::Announce(id, _)
            | Action::Prepare(Backend { id, .. })
            | Action::SetServing(id, _) => self.endpoints.with_id(id)?,
            Action::SetTrouble(key, _) => self.endpoints.with_id(&troubled(key)?)?,
            Action::Change(key, ..) => {
                let members = self.endpoints.filter(|it| {
                    let has_key = |name| format!("{}/{name}", it.network).eq_ignore_ascii_case(key);
                    it.services().any(|(name, _)| has_key(name))
                });
                // `None`, which stands for root, sorts first.
                return members.iter().map(Endpoint::user).min()?.map(str::to_owned);
            }
            // A report is a note already if a user has caused it. The other steps are the host's own.
            Action::Report(..)
            | Action::Inspect(_)
            | Action::Observe
            | Action::Hold(_)
            | Action::Unhold(_)
            | Action::Publish(..) => return None,
        };
        // An endpoint in the gateway network does not know its user, so look at all endpoints of the container.
        let all = self.endpoints.filter(|it| it.is_in(&endpoint.namespace_id));
        all.iter().find_map(Endpoint::user).map(str::to_owned)
    }

    fn describe_failure(
        &self,
        action: &Action,
        (error, has_failed): (&str, bool),
    ) -> Option<Fault> {
        let name_of = |id: &Key| Some(self.endpoints.with_id(id)?.name.to_string());
        let container = |name: &str| Subject::Container(name.to_owned());
        Some(match action {
            Action::Inspect(id) => {
                let name = self.network_name(id);
                codes::network_broken(&name, error).of(Subject::Network(name))
            }
            Action::Repair(key) => {
                let (network, name) = key.split_once('/')?;
                let network = self.network_name(&NetworkId::new(network).ok()?);
                let stored = self.endpoints.get(key)?;
                let cause = match stored.attached().map(Endpoint::owner) {
                    Some(Owner::Host) => {
                        let cause = codes::host_not_connected(&network, error);
                        return Some(cause.of(Subject::Network(network)));
                    }
                    // Advise attaching this container again, not restarting it. After a restart it would keep its fixed
                    // address, which another container may have by now.
                    Some(Owner::Caller) if network != GATEWAY => {
                        codes::attached_not_connected(name, network, error)
                    }
                    _ => codes::container_not_connected(name, network, error),
                };
                cause.of(container(name))
            }
            // Without an error, the step is waiting for the data path, which reports its own faults.
            Action::Fit(wanted) => {
                let name = has_failed.then_some(wanted.endpoint.name.as_str())?;
                codes::container_mtu(name, wanted.mtu, error).of(container(name))
            }
            Action::Route(sender) | Action::FindGroup(sender) => {
                let name = has_failed.then_some(sender.endpoint.name.as_str())?;
                codes::container_without_multicast(name, error).of(container(name))
            }
            Action::Confine(endpoint) => {
                let name = has_failed.then_some(endpoint.name.as_str())?;
                codes::container_not_confined(name, error).of(container(name))
            }
            Action::Isolate(id, _) => {
                let name = name_of(id).filter(|_| has_failed)?;
                codes::access_not_announced(&name, error).of(container(&name))
            }
            Action::Announce(id, _) => codes::backend_not_announced(name_of(id)?, error)
                .of(Subject::Service(id.to_string())),
            Action::Prepare(Backend { id, .. }) if self.endpoints.with_id(id)?.member.is_none() => {
                let name = name_of(id)?;
                codes::container_not_listed(&name, error).of(container(&name))
            }
            Action::Prepare(Backend { id, .. }) | Action::SetServing(id, _) => {
                let name = name_of(id)?;
                codes::backend_not_prepared(&name, error).of(container(&name))
            }
            Action::SetTrouble(id, _) => {
                codes::backend_not_announced(name_of(&troubled(id)?)?, error)
                    .of(Subject::Service(id.clone()))
            }
            Action::Change(key, ..) => codes::labels_not_applied(key.rsplit('/').next()?, error)
                .of(Subject::Service(key.clone())),
            Action::Hold(id) | Action::Unhold(id) => {
                codes::ports_not_followed(self.network_name(id), error)
                    .of(Subject::Service(id.to_string()))
            }
            Action::Publish(..) => codes::upkeep_failed(
                "publish the list of its containers",
                has_failed.then_some(error)?,
            )
            .of(Subject::Program("inventory".to_owned())),
            // This step fails only when the node has stopped, so it reports no fault.
            Action::Observe => return None,
            Action::Report(fault, _) => fault.clone(),
        })
    }

    fn network_name(&self, id: &NetworkId) -> String {
        match self.networks.stored(id) {
            Some(stored) => stored.network.name.to_string(),
            None => network_name(&store::known_networks(&self.db), id),
        }
    }
}

/// Makes a service follow the labels of its containers.
async fn change_service(
    definitions: &Definitions,
    key: &str,
    step: Step,
    service: Option<ServiceDefinition>,
) -> Result<(), BoxError> {
    let store = &definitions.service_store;
    match (step, service) {
        (Step::Define(wanted), _) => {
            if store.create(&wanted, VipRequest::Any).await?.is_new {
                info!(
                    service = key,
                    "service defined by the labels of a container"
                );
            }
        }
        (Step::SetPorts(ports), Some(service)) => {
            store.follow_labels(&service, |it| it.ports = ports).await?;
        }
        (Step::Inherit(ports), Some(service)) => {
            store.inherit_ports(&service, ports).await?;
        }
        (Step::HandOver(heir), Some(service)) => {
            for (service, handover) in [(&service, Handover::Outgoing), (&*heir, Handover::None)] {
                store
                    .follow_labels(service, |it| it.handover = handover)
                    .await?;
            }
            info!(
                service = key,
                "the ports of a service have moved to another network"
            );
        }
        (Step::SetScheduler(scheduler), Some(service)) => {
            store
                .follow_labels(&service, |it| it.scheduler = scheduler)
                .await?;
        }
        (Step::End, Some(service)) => {
            store.replace(&service, None).await?;
            info!(service = key, "service has ended with its last container");
        }
        (_, None) => {}
    }
    Ok(())
}
