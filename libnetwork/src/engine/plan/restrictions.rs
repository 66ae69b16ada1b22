//! Disconnects the running containers whose label `networkdb.allow` would have no effect.
//!
//! Docker's driver refuses such a start. But Podman reports labels only after the start, Docker reports none while it
//! starts itself, and no engine tells the driver of a sidecar.
//!
//! A container that has started in an isolated network stays connected if an operator turns the isolation off.

use super::{Action, Facts, Plan, containers, groups};
use crate::controller::Endpoint;
use crate::engine::{Attachment, Container};
use crate::fault::{Coded, Subject, codes};
use crate::model::services::access::{Claimed, Restriction};

/// Reason why the label of a sidecar, or of a container that CNI has connected, is ignored.
const SHARED: &str =
    "its label networkdb.allow differs from the one that counts for its network namespace";

/// Fills [`Plan::closed`], and removes the CNI endpoints of those containers. The steps for networks must already be in
/// the plan.
pub(super) fn plan(facts: Facts<'_>, plan: &mut Plan) {
    for container in facts.snapshot.running() {
        let owner = plan.group(container);
        let Some(cause) = cause(facts, plan, container, owner) else {
            continue;
        };
        let subject = Subject::Container(container.name.clone());
        let plugged = groups::plugged(facts, owner);
        // While Docker starts a container, the snapshot can lack its other networks.
        let is_certain = facts.snapshot.has_plugin || !owner.details.is_entering;
        plan.closed.insert(owner.id.clone(), is_certain);
        if !is_certain {
            continue;
        }
        for endpoint in plugged {
            let remove = Action::RemoveEndpoint(endpoint.clone());
            let key = containers::key(&endpoint.id);
            plan.add(key, subject.clone(), remove);
        }
        let key = format!("closed/{}", container.id);
        plan.report(key, cause.of(subject));
    }
}

/// Returns why a container must have no network of the cluster. `owner` has its namespace, and may be the container
/// itself.
fn cause(facts: Facts<'_>, plan: &Plan, container: &Container, owner: &Container) -> Option<Coded> {
    let claimed = container.claimed.as_ref()?;
    let restriction = claimed.ignored(false)?;
    if facts.memory.is_exempt(&container.id) {
        return None;
    }
    let plugged = groups::plugged(facts, owner).first();
    let ours = |it: &Attachment| facts.snapshot.network_of(it).filter(|it| it.is_ours);
    let networks = owner.attachments.iter().filter_map(ours);
    // Nothing is decided while the cluster lacks one of the networks.
    let networks = networks.map(|it| facts.definitions.get(plan.bound.get(&it.id)?));
    let networks: Vec<_> = networks.collect::<Option<_>>()?;
    if networks.is_empty() && plugged.is_none() {
        return None;
    }
    let name = &container.name;
    let invalid = |reason: &str| {
        let text = format!("it is cut off from the networks of the cluster: {reason}");
        codes::labels_invalid(name, text)
    };
    if *restriction != Restriction::Allow {
        return Some(invalid(&restriction.to_string()));
    }
    if plugged.is_some() || owner.id != container.id {
        let counted = plugged.map_or(&owner.claimed, |it| &it.claimed).as_ref();
        let is_known = plugged.is_some() || counted.is_some();
        let differs = counted.and_then(Claimed::allow) != claimed.allow();
        return (is_known && differs).then(|| invalid(SHARED));
    }
    let has_label = |it: &Endpoint| {
        Some(&it.namespace) == container.namespace.as_ref()
            && it.claimed.as_ref().and_then(Claimed::allow) == claimed.allow()
    };
    let was_accepted = facts.endpoints.iter().any(|(it, _)| has_label(it));
    let is_refused = !was_accepted && !networks.iter().any(|it| it.is_isolated());
    is_refused.then(|| codes::access_label_refused(name, &networks[0].name))
}
