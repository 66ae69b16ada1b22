//! Performs the steps of a plan, and describes those that fail.

use std::time::Duration;

use networkdb::internal::engine::ConsentError;
use networkdb::{BoxError, NetworkId, WriteError};
use tokio::time::sleep;
use tracing::{debug, info, warn};

use super::plan::{Action, Step, argument};
use super::{EngineError, Reconciler, Settings, SwarmChange};
use crate::controller::{Endpoint, EndpointChange};
use crate::dns::View;
use crate::fault::{Fault, Subject, codes};
use crate::model::addresses::Subnets;
use crate::model::endpoint::Phase;
use crate::model::networks::{Name, NetworkDefinition};
use crate::model::tables::delete;
use crate::store::{ChangeError, CreateError, Created, Remover, Run};

/// Interval between two attempts to remove a network from the cluster. The removal is retried because another host may
/// just be leaving the network.
const REMOVAL_PERIOD: Duration = Duration::from_millis(100);
/// Limit on the attempts to remove a network from the cluster.
const REMOVALS_MAX: u32 = 30;

impl Reconciler {
    /// Performs an action.
    pub(super) async fn apply(&self, action: Action) -> Result<(), BoxError> {
        let engine = &self.0.engine;
        let controller = &self.0.controller;
        let name = engine.name();
        let networks = &self.0.definitions.network_store;
        let backends = &self.0.definitions.backends;
        match action {
            Action::CreateNetwork(network) => {
                let id = engine.create_network(&network).await?;
                info!(engine = name, network = %network.name, "network created in the engine");
                self.bind(id, network.id());
            }
            Action::RemoveNetwork(id) => self.remove_network(&id).await?,
            Action::Swarm(change) => engine.change_swarm(&change).await?,
            Action::RemoveConfig(id) => self.remove_config(&id).await?,
            Action::ShareId(network, id) => networks.add_swarm_id(&network, &id).await?,
            Action::Define(id, name, settings) => self.define(id, name, settings).await?,
            Action::Undefine(id, network) => self.undefine(id, network).await?,
            Action::ForgetRequest(id) => delete(&self.0.requested, &id).await?,
            Action::StopWithholding(id) => delete(&self.0.withheld, id.as_str()).await?,
            Action::Pin(id, true) => drop(self.0.pinned.put(&id, &true).await?),
            Action::Pin(id, false) => delete(&self.0.pinned, &id).await?,
            Action::Hold(network) => controller.hold(name, &network).await?,
            Action::Unhold(network) => controller.unhold(name, &network).await?,
            Action::HoldService(key, is_held) => backends.hold_service(name, &key, is_held).await?,
            Action::Claim(key, claim) => self.store_claim(&key, claim.as_deref()).await?,
            Action::Reclaim(network, (address, mac), namespace) => {
                controller.check_path(&namespace)?;
                controller
                    .reclaim(name, &network, (address, mac), namespace)
                    .await?;
                info!(engine = name, %network, %address, "running container connected again");
            }
            Action::Replug(network, request) => {
                let endpoint = controller.replug(&network, request).await?;
                info!(engine = name, %network, addresses = ?endpoint.addresses, "running container connected again");
            }
            Action::Identify(endpoint, change) => self.identify(&endpoint, *change).await?,
            Action::SetView(endpoint, instance, view) => {
                self.set_view(&endpoint, instance, view).await
            }
            Action::Revisit(endpoint, stage) => {
                controller.revisit(&endpoint).await?;
                self.state().memory.revisited.insert(endpoint.id, stage);
            }
            Action::List(id, listing) => controller.set_listing(&id, listing.as_deref()).await?,
            Action::RemoveEndpoint(endpoint) => {
                controller.delete_endpoint(&endpoint).await?;
                info!(engine = name, endpoint = %endpoint.name, "container has ended or is refused, its endpoint is removed");
            }
            Action::Start(container) => {
                engine.start_container(&container).await?;
                info!(
                    engine = name,
                    container, "container started after a refusal"
                );
            }
            Action::Reconnect(container, network) => engine.reconnect(&container, &network).await?,
            Action::Disconnect(container, id, target) => {
                self.disconnect(&container, &id, &target).await?;
            }
            Action::KeepId(id, _) => engine.create_placeholder(&id).await?,
            Action::Report(_) => {}
        }
        Ok(())
    }

    /// Takes a container out of the engine's network `id`, once the `target` network can accept it.
    async fn disconnect(
        &self,
        container: &str,
        id: &str,
        target: &NetworkDefinition,
    ) -> Result<(), BoxError> {
        if target.options.encrypted {
            self.0
                .definitions
                .feed
                .await_encryption(&target.id())
                .await?;
        }
        Ok(self.0.engine.disconnect(container, id).await?)
    }

    /// Removes a network from the engine, but not from the cluster.
    pub(super) async fn remove_network(&self, id: &str) -> Result<(), EngineError> {
        let engine = &self.0.engine;
        self.state()
            .memory
            .dropped
            .insert(id.to_owned(), self.now());
        let removed = engine.remove_network(id).await;
        match &removed {
            Ok(()) => info!(
                engine = engine.name(),
                id, "network removed from the engine"
            ),
            Err(EngineError::Refused(_)) => drop(self.state().memory.dropped.remove(id)),
            Err(EngineError::NoAnswer(_)) => {}
        }
        removed
    }

    /// Removes a config network of swarm. A refusal is not an error, because after a crash Docker refuses this removal
    /// permanently.
    pub(super) async fn remove_config(&self, id: &str) -> Result<(), EngineError> {
        match self.remove_network(id).await {
            Err(EngineError::Refused(error)) => {
                debug!(id, error, "a config network stays in the engine");
                let dropped = &mut self.state().memory.dropped;
                dropped.insert(id.to_owned(), self.now());
                Ok(())
            }
            removed => removed,
        }
    }

    async fn set_view(&self, endpoint: &Endpoint, instance: String, view: View) {
        let controller = &self.0.controller;
        controller.set_view(endpoint, view.clone()).await;
        let known = self
            .state()
            .memory
            .views
            .insert(endpoint.id.clone(), (instance.clone(), view));
        if known.is_none_or(|(earlier, _)| earlier != instance) {
            controller.renew_name_server(endpoint).await;
        }
    }

    fn bind(&self, id: String, network: NetworkId) {
        self.state().memory.bound.insert(id, (network, self.now()));
    }

    async fn define(&self, id: String, name: Name, settings: Settings) -> Result<(), BoxError> {
        let subnets = Subnets::new(settings.subnets.clone())?;
        let draft = settings.draft(name, Some(subnets));
        let store = &self.0.definitions.network_store;
        let is_new = draft.existing(&store.known()).is_none();
        let created = match store.create(&draft, Run::Real).await {
            // The network exists in the cluster. The engine has answered its user already, and a full disk is a finding.
            Err(CreateError::Consent(ConsentError::Write(WriteError::NotStored { .. }))) => {
                let definition = store.get(draft.definition.name.as_str()).await?;
                Created { definition, is_new }
            }
            created => created?,
        };
        // If the network is not new, another host defined it first, and the next plan compares the settings.
        if created.is_new {
            info!(network = %draft.definition.name, "network of the engine created in the cluster");
            self.bind(id.clone(), created.definition.id());
            delete(&self.0.requested, &id).await?;
        }
        Ok(())
    }

    /// Removes a network from the cluster. If the network is still in use, it stays. It is then recreated in the engine,
    /// unless it was declared.
    pub(super) async fn undefine(&self, id: String, network: NetworkId) -> Result<(), BoxError> {
        let _removing = self.0.removals.lock(network.as_str()).await;
        if self.state().memory.dropped.contains_key(&id) {
            // This removal has already been handled. Do not repeat it, because the cluster may by now have a newer
            // network with the same id, which must stay.
            return Ok(());
        }
        self.0
            .controller
            .unhold(self.0.engine.name(), &network)
            .await?;
        for attempt in 1.. {
            let definitions = &self.0.definitions;
            match definitions
                .remove_network_for(Remover::Engine, network.as_str())
                .await
            {
                Ok(()) | Err(ChangeError::Write(WriteError::NotStored { .. })) => {
                    info!(%network, "network removed from the cluster, as from the engine")
                }
                Err(ChangeError::Undefined(_)) => {}
                Err(ChangeError::InUse(_)) if attempt < REMOVALS_MAX => {
                    sleep(REMOVAL_PERIOD).await;
                    continue;
                }
                Err(ChangeError::InUse(error)) => {
                    warn!(%network, %error, "a network that was removed from the engine stays in the cluster");
                    if self.state().memory.declared.contains(&id) {
                        self.0
                            .withheld
                            .unsynced()
                            .put(network.as_str(), &true)
                            .await?;
                    }
                }
                Err(error) => return Err(error.into()),
            }
            break;
        }
        self.state().memory.dropped.insert(id, self.now());
        Ok(())
    }

    async fn identify(&self, endpoint: &Endpoint, change: EndpointChange) -> Result<(), BoxError> {
        let controller = &self.0.controller;
        let namespace = change.namespace.as_ref().unwrap_or(&endpoint.namespace);
        controller.check_path(namespace)?;
        let mac = change.mac.unwrap_or_else(|| endpoint.mac());
        let has_interface = controller.has_interface(namespace, mac);
        let is_inside =
            controller.phase(endpoint) == Phase::Running && *namespace == endpoint.namespace;
        if has_interface || is_inside {
            controller.change_endpoint(&endpoint.id, change).await?;
        } else if !self.state().memory.starting.contains(&endpoint.id) {
            // The endpoint belongs to an earlier container. The next plan creates a new endpoint.
            return Ok(controller.delete_endpoint(endpoint).await?);
        }
        match has_interface {
            true => Ok(()),
            false => Err("it has no interface in the network".into()),
        }
    }
}

/// Returns the fault for a step that has not taken effect.
pub(super) fn fault(engine: &str, step: &Step, error: &str) -> Fault {
    let (Subject::Network(name)
    | Subject::Container(name)
    | Subject::Program(name)
    | Subject::Service(name)) = &step.subject;
    let target = argument(name, "CONTAINER");
    let cause = match &step.action {
        Action::Report(fault) => return fault.clone(),
        Action::CreateNetwork(it) => codes::engine_network_missing(name, engine, error, &it.name),
        Action::Swarm(SwarmChange::EnablePlugin) => codes::swarm_plugin_missing(engine, error),
        Action::Swarm(SwarmChange::RestartPlugin) => codes::swarm_plugin_silent(engine, error),
        Action::Swarm(SwarmChange::RemovePlugin) => codes::swarm_plugin_not_removed(engine, error),
        Action::Swarm(SwarmChange::CreateGlobal(_)) => codes::swarm_network_missing(name, error),
        Action::Swarm(SwarmChange::CreateConfig(_) | SwarmChange::CreateStandIn(_)) => {
            codes::swarm_network_not_created(name, error)
        }
        Action::Define(id, ..) => {
            codes::engine_network_undefined(name, engine, error, argument(name, id))
        }
        Action::RemoveNetwork(_) | Action::RemoveConfig(_) | Action::Disconnect(..) => {
            codes::engine_network_not_removed(name, engine, error)
        }
        Action::HoldService(..) => codes::labels_not_applied(name, error),
        Action::Claim(..) => codes::upkeep_failed("store which Compose services it runs", error),
        Action::Undefine(..) => codes::network_not_removed(name, error),
        Action::ForgetRequest(_)
        | Action::StopWithholding(_)
        | Action::Pin(..)
        | Action::Hold(_)
        | Action::Unhold(_)
        | Action::ShareId(..) => codes::network_not_updated(name, error),
        Action::Reclaim(_, (address, _), _) => {
            codes::container_not_reclaimed(format!("{name} at {address}"), error, engine, target)
        }
        Action::Replug(..) => codes::container_not_reclaimed(name, error, engine, target),
        Action::Identify(..) | Action::SetView(..) | Action::Revisit(..) => {
            codes::container_without_names(name, error, engine, target)
        }
        Action::List(..) => codes::container_not_listed(name, error),
        Action::RemoveEndpoint(_) => codes::address_not_freed(name, error),
        Action::Start(id) => codes::container_not_started(name, error, engine, argument(name, id)),
        Action::Reconnect(_, network) | Action::KeepId(_, network) => {
            codes::container_lost_network(name, network, error)
        }
    };
    cause.of(step.subject.clone())
}
