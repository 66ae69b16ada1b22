//! State of the services, as reported by `/v1/services`, `ssd` and the metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use networkdb::NetworkId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::network::Network;
use super::report::{RejectedReport, SyncReport};
use super::service_sync::ServiceSync;
use crate::kernel::balancer::BalancerState;
use crate::model::record::PortConfig;
use crate::service::plan::ServiceOp;
use crate::service::table::{Backend, BackendState, ServiceView};
use crate::service::{Frontend, PortScopes, VirtualService};

/// Limit on the listed operations.
const PLAN_LINES_MAX: usize = 1_000;

/// Desired services of a network on this host.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize, ToSchema)]
pub struct ServicesReport {
    /// The network.
    pub network: String,
    /// True for an ingress network, whose records publish their ports. Defined services publish ports in any network.
    pub ingress: bool,
    /// True while some records are not known yet, as shortly after a start. Nothing is removed until they are known.
    pub settling: bool,
    /// The reason why load balancing does not work; absent if it works.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The services, sorted by name and id.
    pub services: Vec<ServiceReport>,
    /// Addresses of this host's balancer, from which connections to backends come.
    pub sources: Vec<String>,
    /// Records of endpoints that cannot be used.
    pub rejected: Vec<RejectedReport>,
    /// Numbers and durations of syncs.
    pub syncs: SyncReport,
    /// Number of repaired external changes.
    pub drift: u64,
    /// Number of failed operations on the kernel.
    pub failures: u64,
}

/// A service.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
pub struct ServiceReport {
    /// The id of the service.
    pub id: String,
    /// The name of the service.
    pub name: String,
    /// The virtual IP of the service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vip: Option<String>,
    /// The published ports of the service.
    pub ports: Vec<PortReport>,
    /// Additional names of the service.
    pub aliases: Vec<String>,
    /// The backends of the service.
    pub members: Vec<MemberReport>,
    /// Addresses in the records of the service that a newer record assigns to another service.
    pub lost: Vec<String>,
    /// The frontends of the service: the addresses and ports that clients connect to.
    pub frontends: Vec<FrontendReport>,
    /// Frontends that the service requests but does not get.
    pub refused: Vec<RefusedReport>,
}

/// A published port of a service.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
pub struct PortReport {
    /// Transport protocol: `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// The port that is published on every host.
    pub published: u16,
    /// Port of the endpoint.
    pub target: u16,
}

/// A backend of a service.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
pub struct MemberReport {
    /// The address of the backend.
    pub address: String,
    /// The name of the backend.
    pub name: String,
    /// The key of the backend's record.
    pub key: String,
    /// The node that wrote the backend's record.
    pub node: String,
    /// `active`: gets new connections. `draining`: keeps its connections, but gets no new ones. `drained`: has no
    /// connections and gets none.
    pub state: String,
}

/// An address or port that clients connect to, with its backends.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
pub struct FrontendReport {
    /// An address, or a port of the host such as `0.0.0.0:8080/tcp`.
    pub frontend: String,
    /// The number of the frontend in the network's namespace; with IPVS, the firewall mark. Absent until the kernel has
    /// the frontend.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub index: Option<u32>,
    /// Scheduler: `rr`, `wrr`, `sh` or `lc`.
    pub scheduler: String,
    /// Weights by backend.
    pub targets: BTreeMap<String, u32>,
}

/// A frontend that a service requests but does not get.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
pub struct RefusedReport {
    /// The requested frontend.
    pub frontend: String,
    /// The reason why the service does not get the frontend.
    pub reason: String,
    /// True if another program or network has the port on this host.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub is_port_taken: bool,
}

/// Desired and actual services of a network.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize, ToSchema)]
pub struct Balanced {
    /// The desired services.
    pub wanted: ServicesReport,
    /// The balancer: `ipvs` or `nftables`.
    pub balancer: String,
    /// The actual frontends. If the balancer cannot hold backends with weight 0, these are missing.
    pub held: Vec<FrontendReport>,
    /// Frontends that receive no packets: a published port without its rules on the host, or an address without its
    /// rules in the namespace. They are listed in `held` without backends.
    pub unreached: Vec<String>,
    /// The operations that would repair the kernel, in order and cut after 1,000; empty if nothing differs.
    pub plan: Vec<String>,
    /// Number of operations that the repair needs, including any that `plan` omits.
    pub operations: usize,
}

impl ServicesReport {
    pub(super) fn new(
        id: &NetworkId,
        network: &Network,
        service_sync: &ServiceSync,
        now: Instant,
    ) -> Self {
        Self::of_some(id, network, service_sync, |_| true, now)
    }

    /// Builds the report of a network with only the services whose ids `is_selected` accepts.
    pub(super) fn of_some(
        id: &NetworkId,
        network: &Network,
        service_sync: &ServiceSync,
        is_selected: impl Fn(&str) -> bool,
        now: Instant,
    ) -> Self {
        let services = &service_sync.services;
        let views = services.views().iter().filter(|(id, _)| is_selected(id));
        let mut reports: Vec<ServiceReport> = views
            .map(|(id, view)| service_report(service_sync, id, view))
            .collect();
        reports.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
        let sources = services.desired().sources.values();
        let rejected = services.rejected();
        let full = network.sources.exhausted_subnets.first();
        let no_source = || {
            let subnet = full?;
            Some(format!(
                "subnet {subnet} has no free address for the balancer of this host"
            ))
        };
        Self {
            network: id.to_string(),
            ingress: network.config.ingress,
            settling: network.is_settling(),
            reason: service_sync.unsupported.clone().or_else(no_source),
            services: reports,
            sources: sources.map(ToString::to_string).collect(),
            rejected: rejected.map(RejectedReport::new).collect(),
            syncs: SyncReport {
                last_error: service_sync.failure_log.last_error.clone(),
                ..service_sync.syncs.report(now, 0)
            },
            drift: service_sync.drift,
            failures: service_sync.failure_log.operations,
        }
    }
}

fn service_report(service_sync: &ServiceSync, id: &str, view: &ServiceView) -> ServiceReport {
    let services = &service_sync.services;
    let member = |(ip, member): (&std::net::IpAddr, &Backend)| {
        let claim = services.claim(&member.key);
        let record = claim.and_then(|claim| claim.record.as_ref().ok());
        MemberReport {
            address: ip.to_string(),
            name: record.map(|record| record.name.clone()).unwrap_or_default(),
            key: member.key.to_string(),
            node: claim
                .map(|claim| claim.owner.to_string())
                .unwrap_or_default(),
            state: state_name(member.state).to_owned(),
        }
    };
    let refused = services.rejected_frontends(id);
    let taken: BTreeSet<Frontend> = refused.iter().map(|(frontend, _)| *frontend).collect();
    let frontends = view
        .frontends
        .iter()
        .filter(|(frontend, _)| !taken.contains(frontend));
    let failed = frontends
        .clone()
        .filter_map(|(frontend, _)| service_sync.failed.get(frontend).cloned());
    ServiceReport {
        id: id.to_owned(),
        name: view.name.clone(),
        vip: view.vip.map(|vip| vip.to_string()),
        ports: view
            .ports
            .iter()
            .flat_map(|it| service_sync.scopes.ports_of(it))
            .map(|it| port_report(&it))
            .collect(),
        aliases: view.aliases.clone(),
        members: view.backends.iter().map(member).collect(),
        lost: view
            .lost_addresses
            .iter()
            .map(ToString::to_string)
            .collect(),
        frontends: frontends
            .flat_map(|it| {
                FrontendReport::of_each(it, (&service_sync.last_known, &service_sync.scopes))
            })
            .collect(),
        refused: refused
            .into_iter()
            .map(|(frontend, reason)| RefusedReport {
                frontend: frontend.to_string(),
                reason: reason.to_string(),
                is_port_taken: false,
            })
            .chain(failed)
            .collect(),
    }
}

fn port_report(port: &PortConfig) -> PortReport {
    PortReport {
        protocol: port.protocol.name().to_owned(),
        published: port.published_port,
        target: port.target_port,
    }
}

fn state_name(state: BackendState) -> &'static str {
    match state {
        BackendState::Active => "active",
        BackendState::Draining => "draining",
        BackendState::Drained => "drained",
    }
}

impl FrontendReport {
    /// Describes a frontend, or each port of a range.
    fn of_each(
        (frontend, service): (&Frontend, &VirtualService),
        (held, scopes): (&BalancerState, &PortScopes),
    ) -> Vec<Self> {
        let index = held.indices.get(frontend).copied();
        let all = scopes.unfold(*frontend, service);
        all.iter()
            .map(|(frontend, service)| Self::new(frontend, service, index))
            .collect()
    }

    fn new(frontend: &Frontend, service: &VirtualService, index: Option<u32>) -> Self {
        let targets = service.targets.iter();
        Self {
            frontend: frontend.to_string(),
            index,
            scheduler: service.scheduler.name().to_owned(),
            targets: targets
                .map(|(target, weight)| (target.to_string(), *weight))
                .collect(),
        }
    }
}

impl Balanced {
    pub(super) fn new(
        mut wanted: ServicesReport,
        balancer: &str,
        (held, scopes): (&BalancerState, &PortScopes),
        ops: &[ServiceOp],
    ) -> Self {
        let services = held.config.services.iter();
        let reports: Vec<_> = services
            .flat_map(|it| FrontendReport::of_each(it, (held, scopes)))
            .collect();
        let indices: BTreeMap<&String, u32> = reports
            .iter()
            .filter_map(|it| Some((&it.frontend, it.index?)))
            .collect();
        let frontends = wanted
            .services
            .iter_mut()
            .flat_map(|one| &mut one.frontends);
        for frontend in frontends {
            frontend.index = indices.get(&frontend.frontend).copied();
        }
        Self {
            wanted,
            balancer: balancer.to_owned(),
            held: reports,
            unreached: held.unreachable.iter().map(ToString::to_string).collect(),
            plan: ops
                .iter()
                .take(PLAN_LINES_MAX)
                .map(ToString::to_string)
                .collect(),
            operations: ops.len(),
        }
    }
}

/// State of load balancing on a host.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub enum Balancing {
    /// Services are balanced.
    On,
    /// The operator has turned it off.
    #[default]
    Off,
    /// The host cannot balance services, for this reason.
    Unavailable(String),
}
