//! Starts the parts that serve containers: addresses, the controller with its drivers, and the engines.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use base::tasks::named;
use libnetwork::Controller;
use libnetwork::controller::{HeldByShim, OfKernel};
use libnetwork::drivers::{Bridge, Driver, HostNetwork, Null, Overlay, Remote};
use libnetwork::fault::{Coded, Registry, Subject, codes};
use libnetwork::store::Definitions;
use libnetwork::store::leases::{self, Addresses};
use networkdb::internal::Node;
use overlay_sync::reconcile::services::Balancing;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::discovery::Discovery;
use crate::engines::AgentParts;
use crate::engines::docker::Docker;
use crate::engines::plugged::Plugged;
use crate::parts::{Parts, Started};

/// Pause after a part has failed to start.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Pause between two attempts to reach a network plugin.
const PLUGIN_PAUSE: Duration = Duration::from_secs(10);

/// Starts address allocation on this host, and retries until that succeeds. Returns `None` if the node has stopped.
async fn start_addresses(db: &Node, definitions: &Definitions) -> Option<Addresses> {
    loop {
        match Addresses::start(db, definitions.faults.clone()).await {
            Ok(addresses) => {
                report_start(definitions, None);
                return Some(addresses);
            }
            Err(leases::StartError::Closed(_)) => return None,
            Err(error) => {
                let error = format!("{:#}", anyhow!(error));
                report_start(definitions, Some(codes::addresses_unavailable(error)));
                sleep(RETRY_PAUSE).await;
            }
        }
    }
}

/// Starts addresses, controller and engines, and runs the engines. `shim` is `None` without a data path.
pub(super) async fn serve_containers(
    parts: &Parts,
    shim: Option<HeldByShim>,
    started: &watch::Sender<Started>,
) -> Result<()> {
    let db = &parts.db;
    let definitions = &parts.definitions;
    if shim.is_some() {
        Discovery::prepare(parts.socket.as_deref());
    }
    let Some(addresses) = start_addresses(db, definitions).await else {
        return Ok(());
    };
    started.send_modify(|it| it.addresses = Some(addresses.clone()));
    let (Some((shim, mut held)), Some(data_path)) = (shim, &parts.data_path) else {
        return Ok(());
    };
    let path = &data_path.path;
    let of_docker = Vec::from_iter(held.extract_if(.., |entry| Docker::owns(entry)));
    let drivers: Vec<Arc<dyn Driver>> = vec![
        Arc::new(HostNetwork),
        Arc::new(Null),
        Arc::new(Overlay::new(db, definitions, &addresses, path).await?),
        Arc::new(Bridge::default()),
    ];
    let faults = definitions.faults.clone();
    let held = Some((shim.clone(), held));
    let controller = Controller::start(db, drivers, held, Arc::new(OfKernel), faults).await?;
    let balances = *path.balancing() == Balancing::On;
    let services = controller.follow_cluster(definitions, balances);
    let socket = parts.socket.as_deref();
    let agent = AgentParts {
        controller: controller.clone(),
        definitions: definitions.clone(),
        image_labels: data_path.image_labels,
    };
    let firewall = data_path.firewall.clone();
    let docker = Docker::new(db, &agent, shim, parts.socket.clone(), firewall);
    let plugged = Plugged::new(&agent, socket);
    started.send_modify(|it| {
        it.plugged = Some(plugged.clone());
        it.controller = Some(controller.clone());
        it.docker = Some(docker.clone());
    });
    tokio::join!(
        named("docker", docker.run(of_docker)),
        named("plugins", plugged.run()),
        named("services", services),
        named("discovery", Discovery::run(agent, socket)),
        named(
            "drivers",
            find_plugins(db, &controller, &definitions.faults)
        )
    );
    Ok(())
}

/// Records why the parts for containers have not started.
pub(super) fn report_start(definitions: &Definitions, cause: Option<Coded>) {
    let fault = cause.map(|it| it.of(Subject::Program("agent".to_owned())));
    definitions.faults.set("agent", "start", fault);
}

/// Connects to the network plugins of existing networks. They may start later than this agent.
async fn find_plugins(db: &Node, controller: &Controller, registry: &Registry) {
    loop {
        let mut faults = Vec::new();
        for network in controller.networks() {
            if controller.has_driver(&network.driver) {
                continue;
            }
            match Remote::find(&db.clone().into(), &network.driver).await {
                Ok(plugin) => controller.add_driver(Arc::new(plugin)),
                Err(error) => {
                    let cause = codes::driver_missing(&network.name, error);
                    faults.push((
                        cause.of(Subject::Network(network.name.into())),
                        Duration::ZERO,
                    ));
                }
            }
        }
        let is_done = faults.is_empty();
        registry.replace("drivers", faults);
        if is_done {
            return;
        }
        sleep(PLUGIN_PAUSE).await;
    }
}
