//! The rights of an engine that a user other than root controls. Does no I/O.
//!
//! Such a user gains the granted networks, and nothing else. The user can forge each request and each snapshot. So all
//! of them pass through [`Rights`], and no other part of the plan knows about users:
//!
//! | method | limits |
//! |---|---|
//! | `admit` | a request of the plugin |
//! | `visible` | the networks that the plan sees |
//! | `confine` | the snapshot that the plan reads |
//! | `restrict` | the steps that the plan returns |

use std::collections::BTreeSet;
use std::time::Duration;

use networkdb::NetworkId;

use super::{Action, LATE, Plan, argument};
use crate::controller::{Endpoint, Plug, PlugRequest};
use crate::engine::{Container, Data, Mounts, Network, Snapshot, SwarmChange};
use crate::fault::{Coded, Fault, Subject, codes};
use crate::model::endpoint::USER_ENGINE;
use crate::model::networks::{Name, NetworkDefinition, Networks};
use crate::model::services::{LABEL_PREFIX, UNPUBLISHED};

/// Limit on the endpoints of a user.
const ENDPOINTS_MAX: usize = 256;

/// Limit on the services that the labels of a user name.
const SERVICES_MAX: usize = 256;

/// Limit on the networks of a container, and on its names in one network.
const LIST_MAX: usize = 32;

/// Longest name in DNS, in bytes.
const NAME_MAX: usize = 253;

/// Limit on the names that the name server keeps for the user's own networks, in bytes.
const ZONES_MAX: usize = 16 << 10;

/// The rights of a user's engine.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Rights {
    /// Name of the user.
    pub user: Name,
    /// The granted networks.
    pub networks: BTreeSet<NetworkId>,
}

/// The part of each limit that the containers of a snapshot have used.
#[derive(Debug, Default)]
struct Usage {
    services: BTreeSet<String>,
    zone_bytes: usize,
    claims: usize,
}

impl Rights {
    /// Returns the name of the engine.
    #[must_use]
    pub fn engine(&self) -> String {
        format!("{USER_ENGINE}{}", self.user)
    }

    /// Returns the user who controls the engine with a name, or `None` for an engine of root.
    #[must_use]
    pub fn user_of(engine: &str) -> Option<&str> {
        engine.strip_prefix(USER_ENGINE)
    }

    /// Returns the refusal of a network without a grant. It is the same for a network that does not exist.
    #[must_use]
    pub fn refusal(user: &str, network: &str) -> String {
        format!(
            "{user} may not use the network {network}; to allow it, run: sudo networkdb engine grant {user} {network}"
        )
    }

    /// Returns the granted ones among the networks of the cluster.
    pub(in crate::engine) fn visible(&self, all: &Networks) -> Networks {
        let granted = self.networks.iter().filter_map(|id| all.get(id));
        granted.cloned().collect()
    }

    /// Returns the network for a request of the plugin, and the part of the request that a user may choose. The user
    /// has `endpoints` endpoints already.
    pub(in crate::engine) fn admit(
        &self,
        asked: PlugRequest,
        all: &Networks,
        endpoints: usize,
    ) -> Result<(NetworkId, PlugRequest), String> {
        let name = asked.plug.network;
        let visible = self.visible(all);
        let is_meant = |it: &&NetworkDefinition| {
            it.local_name() == name || it.swarm.as_ref().is_some_and(|it| it.name.as_str() == name)
        };
        let Some(network) = visible.iter().find(is_meant) else {
            return Err(Self::refusal(self.user.as_str(), &name));
        };
        if endpoints >= ENDPOINTS_MAX {
            return Err(format!("a user has at most {ENDPOINTS_MAX} endpoints"));
        }
        let mut request = PlugRequest {
            plug: Plug {
                engine: self.engine(),
                container: asked.plug.container,
                network: name,
                inherited: None,
            },
            namespace: asked.namespace,
            interface: asked.interface,
            names: asked.names,
            ips: asked.ips,
            ..PlugRequest::default()
        };
        limit_names(&mut request.names);
        Ok((network.id(), request))
    }

    /// Removes all from a snapshot that the user may not choose. `own` are the user's endpoints. Returns a fault for
    /// each setting that has no effect and for each disconnected container, with the time after which it is reported.
    pub(in crate::engine) fn confine(
        &self,
        snapshot: &mut Snapshot,
        own: &[Endpoint],
    ) -> Vec<(Fault, Duration)> {
        // The plan would remove these networks from the cluster.
        snapshot.removed.clear();
        let containers = &mut snapshot.containers;
        containers.retain(|it| Name::try_from(it.name.clone()).is_ok());
        let owners = containers.iter().filter(|it| it.details.shares.is_none());
        let owners = BTreeSet::from_iter(owners.map(|it| it.id.clone()));
        let ours = snapshot.networks.iter().filter(|it| it.is_ours);
        let ours = BTreeSet::from_iter(ours.map(|it| it.name.as_str()));
        let is_granted = |it: &&Network| it.copy_of.iter().any(|id| self.networks.contains(id));
        let granted = snapshot.networks.iter().filter(is_granted);
        let granted = BTreeSet::from_iter(granted.map(|it| it.name.as_str()));
        let mut usage = Usage::default();
        let mut faults = Vec::new();
        for container in containers {
            // The cost of a plan grows with the length of a chain.
            container.details.shares.take_if(|it| !owners.contains(it));
            let ignored = confine_settings(container, &mut usage);
            let subject = Subject::Container(container.name.clone());
            // Podman lists a container for a moment after its plugin has disconnected it.
            let lost = self.disconnection(container, own, &granted);
            faults.extend(lost.map(|it| (it.of(subject.clone()), LATE)));
            confine_attachments(container, own, &ours, &mut usage);
            if container.namespace.is_some() {
                let ignored = ignored.into_iter().map(|it| it.of(subject.clone()));
                faults.extend(ignored.map(|it| (it, Duration::ZERO)));
            }
            let claimed = container.claimed.take().unwrap_or_default();
            container.claimed = Some(claimed.of_user(&self.user, &container.name));
        }
        faults
    }

    /// Returns a cause if a container runs without an endpoint in one of the `granted` networks, as it does after a
    /// revoked network was granted again.
    fn disconnection(
        &self,
        container: &Container,
        own: &[Endpoint],
        granted: &BTreeSet<&str>,
    ) -> Option<Coded> {
        let Container { id, name, .. } = container;
        let plugs = own.iter().filter_map(Endpoint::plug);
        let plugs = plugs.filter(|it| it.container == *id);
        let connected = BTreeSet::from_iter(plugs.map(|it| it.network.as_str()));
        let mut attachments = container.attachments.iter();
        let lost = attachments.find(|it| {
            let network = it.network_name.as_str();
            container.is_running && granted.contains(network) && !connected.contains(network)
        })?;
        Some(codes::container_unusable(
            name,
            lost.address?,
            &lost.network_name,
            "it was disconnected",
            self.engine(),
            argument(name, id),
        ))
    }

    /// Removes the steps that the engine of a user may not cause, and adds the `faults` of [`Rights::confine`].
    pub(in crate::engine) fn restrict(&self, plan: &mut Plan, faults: Vec<(Fault, Duration)>) {
        let engine = self.engine();
        plan.steps.retain(|_, step| match &step.action {
            // These change only the user's Podman, or what the user's own endpoints offer.
            Action::CreateNetwork(_)
            | Action::RemoveNetwork(_)
            | Action::Swarm(SwarmChange::CreateStandIn(_))
            | Action::Start(_)
            | Action::HoldService(..)
            | Action::Claim(..)
            | Action::List(..)
            | Action::Report(_) => true,
            Action::Identify(endpoint, _)
            | Action::SetView(endpoint, ..)
            | Action::RemoveEndpoint(endpoint) => endpoint.is_of(&engine),
            // Only `admit` leads to an endpoint. A hold would let a stopped container keep root from removing a network.
            Action::Define(..)
            | Action::Undefine(..)
            | Action::ShareId(..)
            | Action::Swarm(_)
            | Action::RemoveConfig(_)
            | Action::ForgetRequest(_)
            | Action::StopWithholding(_)
            | Action::Pin(..)
            | Action::Hold(_)
            | Action::Unhold(_)
            | Action::Reclaim(..)
            | Action::Replug(..)
            | Action::Revisit(..)
            | Action::Disconnect(..)
            | Action::Reconnect(..)
            | Action::KeepId(..) => false,
        });
        for (fault, after) in faults {
            plan.report_after(format!("rights/{}", fault.text), fault, after);
        }
    }
}

/// Removes the settings of a container that would act outside of its networks. Returns a cause for each one.
fn confine_settings(container: &mut Container, usage: &mut Usage) -> Vec<Coded> {
    let name = &container.name;
    let labels = &mut container.labels;
    let services = labels.get(&format!("{LABEL_PREFIX}service"));
    let services = services.cloned().unwrap_or_default();
    let first = services.split(',').next().filter(|it| !it.is_empty());
    let network = container.attachments.first();
    let network = network.map_or("NETWORK", |it| &it.network_name);
    let publish = format!("{LABEL_PREFIX}publish");
    let published = Vec::from_iter(labels.extract_if(.., |key, _| key.starts_with(&publish)));
    // An address in the label still keeps the wider ports of root's service away from the container.
    for (key, ports) in published.iter().filter(|it| it.1.contains(['.', '['])) {
        labels.insert(key.replacen("publish", UNPUBLISHED, 1), ports.clone());
    }
    let mut ignored = Vec::from_iter(published.into_iter().map(|(key, ports)| {
        let service = key.strip_prefix(&format!("{publish}.")).or(first);
        // Root pastes the command of the note, so the service must not look like a flag.
        let service = service.filter(|it| Name::try_from((*it).to_owned()).is_ok());
        codes::user_label_publishes(name, &key, service.unwrap_or("SERVICE"), network, ports)
    }));
    ignored.truncate(1);
    let named = services.split(',').filter(|it| !it.is_empty());
    let named = named.take(SERVICES_MAX + 1).map(str::to_owned);
    let new = BTreeSet::from_iter(named.filter(|it| !usage.services.contains(it)));
    if usage.services.len() + new.len() > SERVICES_MAX {
        labels.clear();
        let error =
            format!("its labels have no effect: a user has at most {SERVICES_MAX} services");
        ignored.push(codes::labels_invalid(name, error));
    } else {
        usage.services.extend(new);
    }
    container.ports.clear();
    // A container with data or of Compose can be an entry on all hosts.
    let service = "com.docker.compose.service";
    let labels = &mut container.details.labels;
    usage.claims +=
        usize::from(container.mounts.data != Data::None || labels.contains_key(service));
    if usage.claims > ENDPOINTS_MAX {
        container.mounts = Mounts::default();
        labels.remove(service);
    }
    // The name server would query them from the host's namespace, past the rules for forwarded and incoming packets.
    if !std::mem::take(&mut container.name_servers).is_empty() {
        container.has_refused_name_servers = true;
        ignored.push(codes::user_name_servers_ignored(name));
    }
    ignored
}

/// Replaces the namespace of a container by the one that its plugin has passed, and keeps only the addresses that the
/// container has received. `ours` are the names of the networks with our driver.
fn confine_attachments(
    container: &mut Container,
    own: &[Endpoint],
    ours: &BTreeSet<&str>,
    usage: &mut Usage,
) {
    let is_its = |it: &&Endpoint| it.plug().is_some_and(|it| it.container == container.id);
    let endpoints = Vec::from_iter(own.iter().filter(is_its));
    container.namespace = endpoints.first().map(|it| it.namespace.clone());
    container.attachments.truncate(LIST_MAX);
    for attachment in &mut container.attachments {
        limit_names(&mut attachment.names);
        // It could be that of another container.
        attachment.mac = None;
        let is_kept = if ours.contains(attachment.network_name.as_str()) {
            let is_given = |ip| endpoints.iter().any(|it| it.has_address(ip));
            attachment.address.is_some_and(is_given)
        } else {
            let names = attachment.names.iter().chain([&container.name]);
            usage.zone_bytes += names.map(String::len).sum::<usize>();
            usage.zone_bytes <= ZONES_MAX
        };
        if !is_kept {
            attachment.address = None;
            attachment.ipv6_address = None;
        }
    }
}

fn limit_names(names: &mut Vec<String>) {
    names.retain(|it| it.len() <= NAME_MAX);
    names.truncate(LIST_MAX);
}
