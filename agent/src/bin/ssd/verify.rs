//! Compares desired and actual services, backend by backend and weight by weight.

use std::collections::{BTreeMap, BTreeSet};

use daemon::api::Services;
use overlay_sync::reconcile::services::{
    Balanced, FrontendReport, RefusedReport, ServiceReport, ServicesReport,
};
use serde::Serialize;

/// Weights by backend.
pub(crate) type Targets = BTreeMap<String, u32>;

/// The frontends in the kernel, by name.
type Held<'a> = BTreeMap<&'a str, &'a FrontendReport>;

/// Result for one network.
#[derive(Debug, Eq, PartialEq, Serialize)]
pub(crate) struct NetworkCheck {
    pub(crate) network: String,
    pub(crate) ingress: bool,
    /// The balancer: `ipvs` or `nftables`.
    pub(crate) balancer: String,
    /// True if there are no differences.
    pub(crate) ok: bool,
    /// True while the agent removes nothing, because it does not know all records yet.
    pub(crate) settling: bool,
    /// The reason why load balancing does not work; `None` if it works.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) reason: Option<String>,
    /// Names of the containers of this host, sorted.
    pub(crate) containers: Vec<String>,
    pub(crate) services: Vec<ServiceCheck>,
    /// Frontends in the kernel that no service has.
    pub(crate) unwanted: Vec<Unwanted>,
    /// Published ports on this host.
    pub(crate) ports: Vec<PortCheck>,
    /// Operations that would repair the differences; the list may be incomplete.
    pub(crate) plan: Vec<String>,
    /// Total number of operations that a repair needs, including those that `plan` omits.
    pub(crate) operations: usize,
}

#[derive(Debug, Eq, PartialEq, Serialize)]
pub(crate) struct ServiceCheck {
    pub(crate) service: String,
    pub(crate) id: String,
    pub(crate) ok: bool,
    pub(crate) frontends: Vec<FrontendCheck>,
    /// Frontends that the service has requested, but does not get.
    pub(crate) refused: Vec<RefusedReport>,
}

#[derive(Debug, Eq, PartialEq, Serialize)]
pub(crate) struct FrontendCheck {
    pub(crate) frontend: String,
    /// The frontend's index in the kernel.
    pub(crate) index: Option<u32>,
    pub(crate) state: State,
    pub(crate) expected: Targets,
    pub(crate) actual: Targets,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum State {
    Ok,
    /// The kernel has other backends or weights.
    Differs,
    /// The kernel does not have this frontend.
    Missing,
    /// The host does not forward the port to the balancer.
    Unreached,
}

#[derive(Debug, Eq, PartialEq, Serialize)]
pub(crate) struct Unwanted {
    pub(crate) frontend: String,
    pub(crate) index: Option<u32>,
}

#[derive(Debug, Eq, PartialEq, Serialize)]
pub(crate) struct PortCheck {
    pub(crate) service: String,
    /// Port and protocol, such as `8080/udp`.
    pub(crate) port: String,
    /// Address and port to which the host forwards the published port.
    pub(crate) to: String,
    pub(crate) ok: bool,
}

/// Returns the ids of the networks to check: all with load balancing, or the selected one followed by the ingress
/// network.
pub(crate) fn select_networks(services: &Services, only: Option<&str>) -> Vec<String> {
    let all = services.networks.iter();
    let (ingress, others): (Vec<&ServicesReport>, Vec<&ServicesReport>) =
        all.partition(|one| one.ingress);
    let ids = |networks: &[&ServicesReport]| -> Vec<String> {
        networks.iter().map(|one| one.network.clone()).collect()
    };
    let ingress = ids(&ingress);
    match only {
        None => [ids(&others), ingress].concat(),
        Some(id) if ingress.iter().any(|one| one == id) => vec![id.to_owned()],
        Some("ingress") if !ingress.is_empty() && !ids(&others).contains(&"ingress".to_owned()) => {
            ingress
        }
        Some(id) => [vec![id.to_owned()], ingress].concat(),
    }
}

impl NetworkCheck {
    /// Compares the services; `node` is the id of this node, whose containers are listed.
    pub(crate) fn new(node: &str, balanced: &Balanced) -> Self {
        let wanted = &balanced.wanted;
        let held = balanced.held.iter();
        let held: Held<'_> = held.map(|it| (it.frontend.as_str(), it)).collect();
        let services: Vec<ServiceCheck> = wanted
            .services
            .iter()
            .map(|service| ServiceCheck::new(service, balanced, &held))
            .collect();
        let known: BTreeSet<&str> = services
            .iter()
            .flat_map(|service| &service.frontends)
            .map(|frontend| frontend.frontend.as_str())
            .collect();
        let held = balanced.held.iter();
        let unwanted: Vec<Unwanted> = held
            .filter(|held| !known.contains(held.frontend.as_str()))
            .map(|held| Unwanted {
                frontend: held.frontend.clone(),
                index: held.index,
            })
            .collect();
        let ports = services.iter().flat_map(ServiceCheck::ports).collect();
        // Some differences concern no frontend, such as an address that a bridge lacks, and appear only in the plan.
        let ok = balanced.operations == 0
            && wanted.reason.is_none()
            && unwanted.is_empty()
            && services.iter().all(|service| service.ok);
        Self {
            network: wanted.network.clone(),
            ingress: wanted.ingress,
            settling: wanted.settling,
            balancer: balanced.balancer.clone(),
            ok,
            reason: wanted.reason.clone(),
            containers: containers(node, wanted),
            services,
            unwanted,
            ports,
            plan: balanced.plan.clone(),
            operations: balanced.operations,
        }
    }

    /// Returns true if all differences appear only in the plan.
    pub(crate) fn is_unexplained(&self) -> bool {
        self.operations > 0
            && self.unwanted.is_empty()
            && self.services.iter().all(|service| service.ok)
    }
}

/// Returns the names of this node's endpoints without duplicates.
fn containers(node: &str, wanted: &ServicesReport) -> Vec<String> {
    let members = wanted.services.iter().flat_map(|service| &service.members);
    let ours = members.filter(|member| member.node == node);
    let names: BTreeSet<&str> = ours
        .map(|member| match member.name.as_str() {
            "" => member.key.as_str(),
            name => name,
        })
        .collect();
    names.into_iter().map(str::to_owned).collect()
}

impl ServiceCheck {
    fn new(service: &ServiceReport, balanced: &Balanced, held: &Held<'_>) -> Self {
        let frontends: Vec<FrontendCheck> = service
            .frontends
            .iter()
            .map(|wanted| FrontendCheck::new(wanted, balanced, held))
            .collect();
        Self {
            service: service.name.clone(),
            id: service.id.clone(),
            ok: service.refused.is_empty() && frontends.iter().all(|one| one.state == State::Ok),
            frontends,
            refused: service.refused.clone(),
        }
    }

    fn ports(&self) -> impl Iterator<Item = PortCheck> + '_ {
        let published = self.frontends.iter();
        published.filter_map(|frontend| {
            let (port, to) = frontend.published()?;
            Some(PortCheck {
                service: self.service.clone(),
                port: port.to_owned(),
                to,
                ok: frontend.state != State::Unreached && frontend.state != State::Missing,
            })
        })
    }
}

impl FrontendCheck {
    fn new(wanted: &FrontendReport, balanced: &Balanced, held: &Held<'_>) -> Self {
        // The nftables balancer holds no backends with weight 0, so leave such backends out of its comparison.
        let holds_idle = balanced.balancer != "nftables";
        let counted = |frontend: &FrontendReport| -> Targets {
            let all = frontend.targets.iter();
            let counted = all.filter(|(_, weight)| holds_idle || **weight > 0);
            counted
                .map(|(target, weight)| (target.clone(), *weight))
                .collect()
        };
        let held = held.get(wanted.frontend.as_str()).copied();
        let expected = counted(wanted);
        let actual = held.map(counted).unwrap_or_default();
        let mut check = Self {
            frontend: wanted.frontend.clone(),
            index: held.and_then(|held| held.index),
            state: State::Ok,
            expected,
            actual,
        };
        let is_unreached = balanced.unreached.contains(&check.frontend);
        check.state = if held.is_none() {
            State::Missing
        } else if is_unreached && check.published().is_some() {
            State::Unreached
        } else if is_unreached || check.expected != check.actual {
            State::Differs
        } else {
            State::Ok
        };
        check
    }

    /// Returns the port and protocol of a published port, such as `8080/udp`, and the address to which the host
    /// forwards the port.
    pub(crate) fn published(&self) -> Option<(&str, String)> {
        let (address, port) = self.frontend.rsplit_once(':')?;
        let (number, _) = port.split_once('/')?;
        let uplink = overlay_sync::service::UPLINK;
        let to = match address {
            "[::]" => format!("[{}]:{number}", uplink.v6[1]),
            _ => format!("{}:{number}", uplink.v4[1]),
        };
        Some((port, to))
    }
}
