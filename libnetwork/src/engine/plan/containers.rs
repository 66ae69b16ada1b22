//! Compares the containers of the engine with the endpoints of this host. They are matched by IP address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use networkdb::{Key, NetworkId};

use super::names::{Views, names};
use super::{Action, Facts, LATE, Plan, SHORTLY, Stage, UNFINISHED, argument};
use crate::controller::{Endpoint, EndpointChange, Plug, PlugRequest};
use crate::dns::View;
use crate::engine::{Attachment, Container, Network};
use crate::fault::{Subject, codes, foreign};
use crate::model::endpoint::Phase;

/// Reason why a container does not work.
const UNDEFINED: &str = "the cluster does not have that network";

/// A running container that has an address in a network of our driver.
#[derive(Clone, Debug)]
struct Claim<'a> {
    container: &'a Container,
    attachment: &'a Attachment,
    address: IpAddr,
    /// The network of the cluster that the address is in. `None` if the cluster does not have the network.
    network: Option<NetworkId>,
}

/// Adds the steps for containers. The steps for networks must already be in the plan.
pub(super) fn plan(facts: Facts<'_>, plan: &mut Plan) {
    let mut claims: BTreeMap<IpAddr, Vec<Claim<'_>>> = BTreeMap::new();
    for container in &facts.snapshot.containers {
        // A start can still fail after the container has entered its network. Keep the step in the plan until then,
        // because the schedule forgets a missing step. It would then retry without a pause, and report no fault.
        if !container.is_running || container.details.is_entering {
            plan_stopped(facts, container, plan);
        }
        if !container.is_running {
            continue;
        }
        super::labels::report(facts, container, plan);
        super::groups::plan(facts, container, plan);
        super::groups::report_lost(facts, container, plan);
        report_way_out(facts, container, plan);
        for attachment in &container.attachments {
            let network = facts.snapshot.network_of(attachment);
            if let (Some(network), Some(address)) =
                (network.filter(|it| it.is_ours), attachment.address)
            {
                claims.entry(address).or_default().push(Claim {
                    network: plan.bound.get(&network.id).cloned(),
                    container,
                    attachment,
                    address,
                });
            }
        }
    }
    let mut views = Views::new(facts.snapshot, plan.bound.clone());
    report_ipv6(facts, claims.values().flatten(), plan);
    let own = facts
        .endpoints
        .iter()
        .filter(|(it, _)| it.is_of(facts.engine));
    for (endpoint, phase) in own {
        let mut rivals = Vec::new();
        for net in &endpoint.addresses {
            let is_for_it = |claim: &mut Claim<'_>| match &claim.network {
                Some(network) => *network == endpoint.network,
                None => claim
                    .container
                    .namespace
                    .as_ref()
                    .is_none_or(|it| *it == endpoint.namespace),
            };
            if let Some(claims) = claims.get_mut(&net.addr()) {
                rivals.extend(claims.extract_if(.., is_for_it));
            }
        }
        plan_endpoint(facts, (endpoint, *phase), &rivals, &mut views, plan);
    }
    for claim in claims.values().flatten() {
        if !plan.closed.contains_key(&claim.container.id) {
            claim.reclaim(facts, plan);
        }
    }
}

/// Plans the steps for an endpoint and for the containers that have its address.
fn plan_endpoint(
    facts: Facts<'_>,
    (endpoint, phase): (&Endpoint, Phase),
    claims: &[Claim<'_>],
    views: &mut Views<'_>,
    plan: &mut Plan,
) {
    let is_inside =
        |claim: &&Claim<'_>| claim.container.namespace.as_ref() == Some(&endpoint.namespace);
    let owner = match claims {
        [only] => Some(only),
        several => several.iter().find(is_inside),
    };
    let subject = Subject::Container(endpoint.name.to_string());
    if let Some(&is_certain) = owner.and_then(|it| plan.closed.get(&it.container.id)) {
        // In another namespace, a container that is missing from the snapshot may have got the address.
        let is_own = owner.is_some_and(|it| is_inside(&it));
        let after = if is_own { Duration::ZERO } else { LATE };
        if is_certain {
            let remove = Action::RemoveEndpoint(endpoint.clone());
            plan.add_after(key(&endpoint.id), subject, remove, after);
        }
        return;
    }
    super::listings::plan(facts, (endpoint, phase), owner.map(|it| it.container), plan);
    for claim in claims {
        match owner {
            Some(owner) if owner.container.id == claim.container.id => {
                claim.follow(facts, (endpoint, phase), views, plan);
            }
            Some(_) | None => claim.report(facts, "another container has its address", plan),
        }
    }
    let is_unlisted = |plug: &Plug| {
        facts
            .snapshot
            .containers
            .iter()
            .all(|it| it.id != plug.container)
    };
    if claims.is_empty()
        && phase == Phase::Running
        && endpoint.plug.as_ref().is_some_and(is_unlisted)
    {
        // The engine does not list the containers of an image build, so their endpoints are kept. The plugin reports
        // when such a container exits.
        if !facts.memory.views.contains_key(&endpoint.id) {
            let action = Action::SetView(
                endpoint.clone(),
                facts.snapshot.instance.clone(),
                View::default(),
            );
            plan.add_after(format!("view/{}", endpoint.id), subject, action, SHORTLY);
        }
    } else if claims.is_empty() && !is_being_started(facts, endpoint, phase) {
        let after = match phase {
            Phase::Ended => SHORTLY,
            _ if facts.memory.starting.contains(&endpoint.id) => UNFINISHED,
            Phase::Reserved | Phase::Running => LATE,
        };
        plan.add_after(
            key(&endpoint.id),
            subject,
            Action::RemoveEndpoint(endpoint.clone()),
            after,
        );
    }
}

/// Returns true if the engine keeps an endpoint for a container that does not run yet. A start has no time limit,
/// because it can copy or relabel volumes. Podman also keeps the network of an interrupted start for the next one.
fn is_being_started(facts: Facts<'_>, endpoint: &Endpoint, phase: Phase) -> bool {
    let is_prepared = |plug: &Plug| {
        let containers = facts.snapshot.containers.iter();
        let own = containers.filter(|it| it.id == plug.container && it.namespace.is_some());
        let mut addresses = own
            .flat_map(|it| &it.attachments)
            .filter_map(|it| it.address);
        facts.memory.starting.contains(&endpoint.id) && addresses.any(|it| endpoint.has_address(it))
    };
    phase != Phase::Ended
        && (facts.memory.reserved.contains(&endpoint.id)
            || endpoint.plug.as_ref().is_some_and(is_prepared))
}

/// Reports a container whose default route leads into an internal network. Before version 25, Docker prefers the
/// gateway of an internal bridge to the gateway that it adds for our networks.
fn report_way_out(facts: Facts<'_>, container: &Container, plan: &mut Plan) {
    let find = |is_wanted: fn(&Attachment, &Network) -> bool| {
        let mut attachments = container.attachments.iter();
        attachments.find_map(|it| facts.snapshot.network_of(it).filter(|of| is_wanted(it, of)))
    };
    let (Some(internal), Some(_), None) = (
        find(|it, network| it.has_gateway && network.settings.internal),
        find(|_, network| network.is_ours && !network.settings.internal),
        find(|it, network| it.has_gateway && !network.settings.internal),
    ) else {
        return;
    };
    let Container { id, name, .. } = container;
    let engine = facts.engine;
    let cause = codes::container_without_gateway(name, engine, &internal.name, argument(name, id));
    let fault = cause.of(Subject::Container(name.clone()));
    plan.report_after(format!("way-out/{id}"), fault, SHORTLY);
}

/// Reports a gateway network without IPv6, if running containers need it.
fn report_ipv6<'a>(facts: Facts<'_>, claims: impl Iterator<Item = &'a Claim<'a>>, plan: &mut Plan) {
    let has_ipv6 = |it: &Network| it.settings.subnets.iter().any(|it| it.addr().is_ipv6());
    let Some(gateway) = facts
        .snapshot
        .networks
        .iter()
        .find(|it| it.is_gateway && !has_ipv6(it))
    else {
        return;
    };
    let mut used = claims.filter_map(|it| facts.snapshot.network_of(it.attachment));
    if let Some(network) = used.find(|it| !it.settings.internal && facts.with_ipv6.contains(&it.id))
    {
        let cause = codes::gateway_without_ipv6(&network.name, &gateway.name, facts.engine);
        plan.report(
            "ipv6".to_owned(),
            cause.of(Subject::Network(gateway.name.clone())),
        );
    }
}

/// Plans the start of a container whose last start has failed. A sidecar waits for the container whose network it
/// shares. A container that its user may have stopped is only reported.
fn plan_stopped(facts: Facts<'_>, container: &Container, plan: &mut Plan) {
    let Container { id, name, .. } = container;
    let is_ours = |it: &Attachment| facts.snapshot.network_of(it).is_some_and(|it| it.is_ours);
    let chain = super::groups::chain(facts.snapshot, container);
    let owner = chain.last().copied().unwrap_or(container);
    let has_started = |it: &&Container| it.is_running && !it.details.is_entering;
    if !owner.attachments.iter().any(is_ours) {
        return;
    }
    let subject = || Subject::Container(name.clone());
    if container.is_refused && chain.iter().all(has_started) {
        let action = Action::Start(id.clone());
        plan.add(format!("container/{id}"), subject(), action);
    } else if let Some(reason) = &container.left_stopped {
        let cause = codes::container_left_stopped(name, reason, facts.engine, argument(name, id));
        plan.report(format!("stopped/{id}"), cause.of(subject()));
    }
}

impl Claim<'_> {
    /// Makes the controller check the container again when the container's state changes. This is needed because an
    /// engine without a plugin may have added an interface on its gateway bridge.
    fn revisit(&self, facts: Facts<'_>, endpoint: &Endpoint, plan: &mut Plan) {
        let attachments = self.container.attachments.iter();
        let stage = Stage {
            is_ready: self.container.is_ready,
            health: self.container.health,
            networks: attachments.map(|it| it.network_name.clone()).collect(),
        };
        let has_started = stage.is_ready || stage.health.is_some();
        let is_known = facts.memory.revisited.get(&endpoint.id) == Some(&stage);
        if has_started && !is_known && !facts.snapshot.has_plugin {
            let key = format!("revisit/{}", endpoint.id);
            let action = Action::Revisit(endpoint.clone(), stage);
            plan.add(key, self.subject(), action);
        }
    }

    /// Updates an endpoint to match this container: its names, namespace, services and DNS view.
    fn follow(
        &self,
        facts: Facts<'_>,
        (endpoint, phase): (&Endpoint, Phase),
        views: &mut Views<'_>,
        plan: &mut Plan,
    ) {
        let Some(namespace) = &plan.group(self.container).namespace.clone() else {
            return self.report_unknown(facts, plan);
        };
        if self.network.is_none() {
            // The endpoint stays unchanged.
            return self.report(facts, UNDEFINED, plan);
        }
        let is_inside = phase == Phase::Running && *namespace == endpoint.namespace;
        let (name, further) = names(facts, endpoint, self.container, self.attachment);
        let has_names = name == endpoint.name
            && further
                .iter()
                .map(String::as_str)
                .eq(endpoint.further_names().collect::<BTreeSet<_>>());
        let mac = self.attachment.mac.filter(|mac| *mac != endpoint.mac());
        // Set the service in the same change as the names. Otherwise an alias that is also the name of the service
        // would briefly resolve to the container itself, and bypass the service.
        let member = super::labels::member(facts, plan, self.container, self.attachment);
        let withheld = super::claims::withheld(facts, plan, self.container, self.attachment);
        // The names of its services would lead to the container.
        let member = member.filter(|it| !it.services().any(|it| withheld.contains(it.0.as_str())));
        let listed = super::listings::ports(facts, endpoint, self.container);
        let claimed = super::labels::claimed(facts, endpoint, self.container);
        let is_known = has_names
            && (claimed.is_none() || claimed == endpoint.claimed)
            && mac.is_none()
            && member == endpoint.member
            && withheld == endpoint.withheld
            && listed == endpoint.listed_ports;
        // The engine names the interface while it starts the container, so a name is expected only after the start.
        let lacks_interface = endpoint.interface.is_empty() && !self.container.details.is_entering;
        if !is_inside || !is_known || lacks_interface {
            let change = EndpointChange {
                names: Some((name, further.into_iter().collect())),
                namespace: Some(namespace.clone()),
                member: Some(member),
                served: None,
                withdrawn: None,
                listed_ports: Some(listed),
                withheld: Some(withheld),
                claimed,
                mac,
            };
            // Wait longer if the endpoint runs in another namespace, because a container that is missing from the
            // snapshot may have got the address.
            let is_taken = phase == Phase::Running && !is_inside;
            let after = if is_taken { LATE } else { Duration::ZERO };
            plan.add_after(
                key(&endpoint.id),
                self.subject(),
                Action::Identify(endpoint.clone(), Box::new(change)),
                after,
            );
        }
        if is_inside {
            plan.started.insert(endpoint.id.clone());
            self.revisit(facts, endpoint, plan);
            self.set_view(facts, endpoint, views.of(self.container), plan);
        }
    }

    /// Tells the name server about the networks of this container, unless it knows them.
    fn set_view(&self, facts: Facts<'_>, endpoint: &Endpoint, view: View, plan: &mut Plan) {
        let instance = &facts.snapshot.instance;
        let known = facts.memory.views.get(&endpoint.id);
        if known.is_none_or(|(of, known)| of != instance || *known != view) {
            let action = Action::SetView(endpoint.clone(), instance.clone(), view);
            let key = format!("view/{}", endpoint.id);
            plan.add(key, self.subject(), action);
        }
    }

    /// Creates the endpoint of this container.
    fn reclaim(&self, facts: Facts<'_>, plan: &mut Plan) {
        let Some(network) = &self.network else {
            return self.report(facts, UNDEFINED, plan);
        };
        let Some(namespace) = &self.container.namespace else {
            return self.report_unknown(facts, plan);
        };
        let address = self.address;
        if facts
            .memory
            .released
            .contains_key(&(network.clone(), address))
        {
            return;
        }
        let network_id = network.clone();
        let mac = self.attachment.mac;
        let action = match facts.snapshot.has_plugin {
            true => Action::Replug(
                network_id,
                PlugRequest {
                    plug: Plug {
                        engine: facts.engine.to_owned(),
                        container: self.container.id.clone(),
                        network: self.attachment.network_name.clone(),
                        inherited: None,
                    },
                    namespace: namespace.clone(),
                    ips: vec![address],
                    ports: self.container.ports.clone(),
                    mac,
                    ..PlugRequest::default()
                },
            ),
            false => Action::Reclaim(network_id, (address, mac), namespace.clone()),
        };
        let key = format!("address/{network}/{address}");
        match plan.steps.contains_key(&key) {
            true => self.report(facts, "another container has its address", plan),
            false => plan.add(key, self.subject(), action),
        }
    }

    fn report_unknown(&self, facts: Facts<'_>, plan: &mut Plan) {
        let error = self.container.error.as_deref().unwrap_or("no answer");
        self.report(
            facts,
            &format!("{} does not describe it: {}", facts.engine, foreign(error)),
            plan,
        );
    }

    fn report(&self, facts: Facts<'_>, reason: &str, plan: &mut Plan) {
        let Container { id, name, .. } = self.container;
        let network = &self.attachment.network_name;
        let engine = facts.engine;
        let target = argument(name, id);
        let cause = codes::container_unusable(name, self.address, network, reason, engine, target);
        plan.report_after(
            format!("claim/{id}/{network}"),
            cause.of(self.subject()),
            LATE,
        );
    }

    fn subject(&self) -> Subject {
        Subject::Container(self.container.name.clone())
    }
}

pub(super) fn key(endpoint: &Key) -> String {
    format!("endpoint/{endpoint}")
}
