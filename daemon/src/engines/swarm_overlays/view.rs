//! Docker's view of an overlay on this node, and a manager's view of its tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use anyhow::{Context as _, Result};
use bollard::Docker;
use bollard::errors::Error;
use bollard::models::{self, NetworkInspect, ServiceInfo, TaskState};
use bollard::query_parameters::InspectNetworkOptions;
use ipnet::IpNet;

use crate::engines::has_status;

/// A network with the driver `overlay`.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Overlay {
    pub id: String,
    pub name: String,
    pub is_ingress: bool,
}

/// The answer of `docker network inspect --verbose`.
#[derive(Clone, Debug, Default)]
pub(super) struct View {
    pub(super) network: Overlay,
    pub(super) subnets: Vec<IpNet>,
    /// Number of nodes that are attached.
    pub(super) peers: usize,
    /// The endpoints of this node.
    pub(super) containers: Vec<Container>,
    /// The endpoints of all nodes, by service. Endpoints that are not tasks are under the empty name.
    pub(super) services: BTreeMap<String, Service>,
}

#[derive(Clone, Debug)]
pub(super) struct Container {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) endpoint: String,
    pub(super) ip: IpAddr,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Service {
    /// The virtual IP; `None` in the endpoint mode `dnsrr`.
    pub(super) vip: Option<IpAddr>,
    /// Firewall mark of the service's IPVS entry on this node.
    pub(super) mark: u32,
    /// The ports of the service, each as (published port, target port). Docker does not name the protocol.
    pub(super) ports: Vec<(u16, u16)>,
    pub(super) tasks: Vec<Task>,
}

#[derive(Clone, Debug)]
pub(super) struct Task {
    pub(super) name: String,
    pub(super) endpoint: String,
    pub(super) ip: IpAddr,
    /// Tunnel address of the node on which the endpoint is.
    pub(super) host: Option<IpAddr>,
}

/// The tasks that a manager knows.
#[derive(Clone, Debug, Default)]
pub(super) struct Tasks {
    /// The tasks in the network that run and should keep running: the service name by task id.
    pub(super) running: BTreeMap<String, String>,
    /// Ids of all tasks that are ready, starting or running.
    pub(super) alive: BTreeSet<String>,
    /// Services with tasks that still wait for their addresses.
    pub(super) waiting: BTreeSet<String>,
}

/// Returns the overlays, with the ingress network last. A worker knows an overlay only while its containers use it.
pub async fn list(docker: &Docker) -> Result<Vec<Overlay>> {
    let all = docker.list_networks(None).await?.into_iter();
    let overlays = all.filter(|it| it.driver.as_deref() == Some("overlay"));
    let overlays = overlays.map(|it| Overlay {
        id: it.id.unwrap_or_default(),
        name: it.name.unwrap_or_default(),
        is_ingress: it.ingress == Some(true),
    });
    let mut overlays: Vec<Overlay> = overlays.collect();
    overlays.sort_by_key(|it| (it.is_ingress, it.name.clone()));
    Ok(overlays)
}

impl View {
    pub(super) async fn read(docker: &Docker, network: &Overlay) -> Result<Self> {
        let options = InspectNetworkOptions {
            verbose: true,
            scope: None,
        };
        let found = match docker.inspect_network(&network.id, Some(options)).await {
            // The network is gone from this node, because its last container has left.
            Err(error) if has_status(&error, 404) => NetworkInspect::default(),
            found => found?,
        };
        Self::new(network, found)
    }

    pub(super) fn new(network: &Overlay, found: NetworkInspect) -> Result<Self> {
        let containers = found.containers.into_iter().flatten();
        let containers = containers.filter_map(|(id, it)| {
            Some(Container {
                name: it.name?,
                endpoint: it.endpoint_id?,
                ip: it.ipv4_address?.parse::<IpNet>().ok()?.addr(),
                id,
            })
        });
        let mut containers: Vec<Container> = containers.collect();
        containers.sort_by(|one, other| one.name.cmp(&other.name));
        let services = found.services.into_iter().flatten().map(|(name, it)| {
            let service = serde_json::from_value(it).context("a service of the network")?;
            Ok((name, Service::new(service)))
        });
        let pools = found.ipam.and_then(|it| it.config).into_iter().flatten();
        Ok(Self {
            network: network.clone(),
            subnets: pools.filter_map(|it| it.subnet?.parse().ok()).collect(),
            peers: found.peers.map_or(0, |it| it.len()),
            services: services.collect::<Result<_>>()?,
            containers,
        })
    }

    pub(super) fn is_attached(&self) -> bool {
        !self.containers.is_empty()
    }

    pub(super) fn is_local(&self, task: &Task) -> bool {
        self.containers
            .iter()
            .any(|it| it.endpoint == task.endpoint)
    }

    /// Returns all endpoints, each with the name of its service.
    pub(super) fn tasks(&self) -> impl Iterator<Item = (&str, &Task)> {
        let services = self.services.iter();
        services.flat_map(|(name, it)| it.tasks.iter().map(|task| (name.as_str(), task)))
    }
}

impl Container {
    /// Returns true for the endpoint of this node's load balancer.
    pub(super) fn is_balancer(&self) -> bool {
        self.id.starts_with("lb-") || self.id == "ingress-sbox"
    }
}

impl Service {
    fn new(found: ServiceInfo) -> Self {
        // Docker writes each port as a text such as `Target: 80, Publish: 8080`.
        let ports = found.ports.into_iter().flatten().filter_map(|text| {
            let (target, published) = text.strip_prefix("Target: ")?.split_once(", Publish: ")?;
            Some((published.parse().ok()?, target.parse().ok()?))
        });
        let tasks = found.tasks.into_iter().flatten().filter_map(|it| {
            Some(Task {
                name: it.name?,
                endpoint: it.endpoint_id?,
                ip: it.endpoint_ip?.parse().ok()?,
                host: it.info.and_then(|it| it.get("Host IP")?.parse().ok()),
            })
        });
        Self {
            vip: found.vip.and_then(|it| it.parse().ok()),
            mark: found
                .local_lb_index
                .and_then(|it| it.try_into().ok())
                .unwrap_or_default(),
            ports: ports.collect(),
            tasks: tasks.collect(),
        }
    }
}

impl Task {
    /// Returns the task id, the last part of a name such as `web.1.ID`.
    pub(super) fn id(&self) -> &str {
        self.name.rsplit('.').next().unwrap_or_default()
    }
}

impl Tasks {
    /// Reads the tasks from Docker. Returns `None` on a worker.
    pub(super) async fn read(docker: &Docker, network: &str) -> Result<Option<Self>> {
        let all = match docker.list_tasks(None).await {
            Err(error) if is_no_manager(&error) => return Ok(None),
            all => all?,
        };
        let services = docker.list_services(None).await?.into_iter();
        let names = services.filter_map(|it| Some((it.id?, it.spec?.name?)));
        Ok(Some(Self::new(all, &names.collect(), network)))
    }

    fn new(all: Vec<models::Task>, services: &BTreeMap<String, String>, network: &str) -> Self {
        let mut tasks = Self::default();
        for task in all {
            let id = task.id.unwrap_or_default();
            let state = task.status.and_then(|it| it.state);
            let mut networks = task.spec.and_then(|it| it.networks).into_iter().flatten();
            let is_wanted = task.desired_state == Some(TaskState::RUNNING)
                && networks.any(|it| it.target.as_deref() == Some(network));
            let service = task.service_id.and_then(|id| services.get(&id).cloned());
            match (state, service.filter(|_| is_wanted)) {
                (Some(TaskState::RUNNING), Some(service)) => {
                    drop(tasks.running.insert(id.clone(), service))
                }
                (Some(TaskState::NEW), Some(service)) => drop(tasks.waiting.insert(service)),
                _ => {}
            }
            if matches!(
                state,
                Some(TaskState::READY | TaskState::STARTING | TaskState::RUNNING)
            ) {
                tasks.alive.insert(id);
            }
        }
        tasks
    }
}

/// Returns true if Docker has refused a request because this node is no manager.
pub(super) fn is_no_manager(error: &Error) -> bool {
    matches!(error, Error::DockerResponseServerError { status_code: 503, message } if message.contains("not a swarm manager"))
}
