//! Runs a [rotation](libnetwork::keys::rotation) of the gossip key for a client, and names the hosts in its result.

use async_trait::async_trait;
use diagnostic::api::Problem;
use libnetwork::fault::shown;
use libnetwork::keys::rotation::{Caller, Members, Rank, Reasons, RotationError, Step};
use networkdb::{GossipKey, NodeId, WriteError};

use crate::api::encryption::{RotatedHost, Rotation, RotationRequest};
use crate::events::codes;
use crate::parts::Parts;
use crate::routes::last_copies::held_only_by;
use crate::rpc::{Request, Rpc};
use crate::text::directory::{self, list_hosts};

#[async_trait]
impl Caller for Rpc {
    async fn ask(&self, steps: Vec<(NodeId, Step)>) -> Vec<(NodeId, Result<Vec<Rank>, String>)> {
        let requests = steps
            .iter()
            .map(|(node, step)| (node, Request::Keys(step.clone())));
        let answers = self.ask_each(requests.collect()).await.into_iter();
        answers
            .map(|(node, answer)| (node.clone(), answer))
            .collect()
    }

    fn generate(&self) -> GossipKey {
        GossipKey::generate()
    }
}

/// Replaces the gossip key in the whole cluster.
pub(crate) async fn rotate(rpc: &Rpc, request: RotationRequest) -> Result<Rotation, Problem> {
    let parts = &rpc.parts;
    // With a key of its own, this host could no longer use an invitation.
    rpc.check_member().map_err(|reason| {
        Problem::no_consent(format!(
            "nothing has changed, because {reason}; `networkdb status` says how it returns"
        ))
    })?;
    let read = parts.keys.apply(Step::Read, None).await;
    read.map_err(|reason| Problem::no_state_dir(format!("this agent cannot rotate: {reason}")))?;
    let (members, _) = parts.keys.members().await?;
    let hosts = parts.definitions.hosts().await?;
    directory::update(&hosts, &parts.definitions.network_store.known());
    let removed = find_removed(parts, &members, &request.remove)?;
    let described = describe(&removed);
    let sole_networks = held_only_by(parts, &Vec::from_iter(removed.keys().cloned()));
    let rotated = parts.keys.rotate(rpc, &removed, request.force).await;
    let rotated = rotated.map_err(problem)?;
    let journal = &rpc.journal;
    for host in &described {
        journal.record(&host.node, &codes::revoked(&host.name));
    }
    journal.record("key", &codes::rotated_key());
    Ok(Rotation {
        removed: described,
        sole_networks,
        recipients: describe(&rotated.recipients),
        left_out: describe(&rotated.left_out),
    })
}

fn problem(error: RotationError) -> Problem {
    let list = |hosts: &Reasons| list_hosts(hosts).unwrap_or_default();
    match error {
        RotationError::Unfit(hosts) => Problem::upgrade_needed(format!(
            "nothing has changed, because these hosts cannot get a new key: {}. Remove the cause on each of them, or remove dead ones \
             with `networkdb node rm HOST`. With --force they are cut off until they join again with a new invitation",
            list(&hosts)
        )),
        RotationError::Unfinished(hosts) => Problem::no_consent(format!(
            "the rotation is not finished, so earlier tokens and keys may still be valid: {}. The cluster keeps working; remove the \
             cause, and run: networkdb key rotate",
            list(&hosts)
        )),
        RotationError::Missed(hosts) => {
            let hosts = hosts.keys().map(|it| (it, "it has joined in the meantime"));
            Problem::no_consent(format!(
                "the key is replaced, but these hosts are cut off and still accept earlier tokens: {}. On each, run the command \
                 that `networkdb invite` prints here",
                list_hosts(hosts).unwrap_or_default()
            ))
        }
        RotationError::NotJoined => Problem::no_consent(
            "nothing has changed, because this host has not reached its cluster yet; run the command on a host that has",
        ),
        RotationError::Write(WriteError::NotStored { reason }) => Problem::not_stored(format!(
            "hosts are revoked, but that is not on the disk of this host, and the rotation is not finished: {reason}. Remove the \
             cause, and run the command again"
        )),
        RotationError::Write(error) => error.into(),
        RotationError::Closed(error) => error.into(),
    }
}

/// Returns the members that have the given names or ids.
fn find_removed(parts: &Parts, members: &Members, names: &[String]) -> Result<Members, Problem> {
    let directory = directory::current();
    let mut removed = Members::new();
    for name in names {
        let id = match directory.find_hosts(name)[..] {
            [] => name.as_str(),
            [id] => id,
            ref ids => {
                let text = format!(
                    "several hosts have the name {}; use an id: {}",
                    shown(name),
                    ids.join(", ")
                );
                return Err(Problem::bad_request(text));
            }
        };
        let mut found = members.clone();
        found.retain(|node, _| node.as_str() == id);
        if found.is_empty() {
            let text = format!(
                "there is no host {}; `networkdb node ls` lists them. If a run that failed has removed it, leave out --remove",
                shown(name)
            );
            return Err(Problem::unknown_member(text));
        }
        removed.append(&mut found);
    }
    match removed.contains_key(parts.db.id()) {
        true => Err(Problem::member_up(
            "this host cannot remove itself; run the command on one that stays",
        )),
        false => Ok(removed),
    }
}

fn describe(members: &Members) -> Vec<RotatedHost> {
    let directory = directory::current();
    let hosts = members.iter().map(|(node, address)| RotatedHost {
        node: node.to_string(),
        name: directory.host(node.as_str()).to_owned(),
        address: *address,
    });
    let mut hosts: Vec<RotatedHost> = hosts.collect();
    hosts.sort_by(|one, other| one.name.cmp(&other.name));
    hosts
}
