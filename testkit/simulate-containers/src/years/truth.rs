//! Compares the findings of each host with what the simulation has made.

use std::net::IpAddr;
use std::time::Duration;

use libnetwork::fault::Coded;
use networkdb::NodeId;
use overlay_sync::relay::is_inner;

use super::World;
use super::commands::APP;
use super::net::{GOSSIP_PORT, name_of};
use crate::agent::now;

/// Time for which a host reports that another one has flapped, and in which that can follow from a disturbance.
const FLAPPING_TIME: Duration = Duration::from_secs(300 + 60);

/// The codes that only say that a pair of hosts does not work. Those of hosts that are down must also have the right cause.
const OF_PAIRS: [&str; 10] = [
    "caller_without_tunnel",
    "containers_unreachable",
    "gossip_port_blocked",
    "host_outside_tunnel",
    "member_silent",
    "member_unreachable",
    "path_missing",
    "path_needs_relay",
    "wireguard_blocked",
    "wireguard_key_missing",
];

/// Returns an argument of a cause.
pub(super) fn argument<'a>(cause: &'a Coded, parameter: &str) -> Option<&'a str> {
    cause.argument(parameter).map(|it| it.1.as_str())
}

/// Returns the address of the host that a cause is about. A phrase about a host ends with it.
pub(super) fn address_in(cause: &Coded) -> Option<IpAddr> {
    let text = argument(cause, "address").or(argument(cause, "host"))?;
    text.rsplit(' ').next()?.parse().ok()
}

/// Returns true if a cause is about the past. It has no remedy, and ends by itself.
pub(super) fn is_memory(cause: &Coded) -> bool {
    cause.code.kind == "flapping"
}

impl World {
    /// Checks Y11 and Y12.
    pub(super) fn check_findings(&self) -> Result<(), String> {
        for (place, agent) in self.running() {
            let findings = agent.accusations();
            let is_true = |(cause, node): &&(Coded, Option<String>)| match OF_PAIRS
                .contains(&cause.code.function)
            {
                true => self.fails(place, node.as_deref()),
                false => self.has_made(place, cause),
            };
            if let Some((cause, _)) = findings.iter().find(|it| !is_true(it)) {
                let (code, text) = (cause.code.name(), cause.text());
                return Err(format!(
                    "Y12: {place} reports {code}, which nothing has caused: {text}"
                ));
            }
            let faults = Vec::from_iter(findings.iter().filter(|it| !is_memory(&it.0)));
            if faults.is_empty()
                && let Some(fault) = self.fault_of(place)
            {
                return Err(format!("Y11: {place} is good, although {fault}"));
            }
            let is_reported = |id: &NodeId| {
                let is_about_many = |it: &Coded| {
                    ["alone", "left", "refused"].contains(&it.code.kind)
                        || it.code.function == "hosts_down"
                };
                faults
                    .iter()
                    .any(|(it, node)| node.as_deref() == Some(id.as_str()) || is_about_many(it))
            };
            if let Some(id) = self.unreached(place).iter().find(|it| !is_reported(it)) {
                return Err(format!(
                    "Y11: {place} does not reach {id}, and has no finding about it"
                ));
            }
        }
        Ok(())
    }

    /// Returns true if a host does not work with the node of a name. Without a name, that is any machine which is no member yet.
    fn fails(&self, place: &str, node: Option<&str>) -> bool {
        match node {
            Some(name) => self.unreached(place).iter().any(|it| it.as_str() == name),
            None => self
                .machines
                .keys()
                .any(|it| it != place && !self.works(place, it)),
        }
    }

    /// Returns the hosts that a host lists, and does not work with.
    fn unreached(&self, place: &str) -> Vec<NodeId> {
        let agent = &self.machines[place].agent;
        let map = agent.definitions.membership.map();
        let listed = map
            .lives()
            .iter()
            .filter(|it| !it.1.has_ended() && it.0 != agent.db.id());
        let works = |id: &NodeId| {
            self.running()
                .any(|(other, it)| it.db.id() == id && self.works(place, other))
        };
        listed
            .filter(|it| !works(it.0))
            .map(|it| it.0.clone())
            .collect()
    }

    /// Returns something that does not work for a host. It cannot know of a machine that it has never met, or has removed.
    fn fault_of(&self, place: &str) -> Option<String> {
        let machine = &self.machines[place];
        if let Some(id) = self.unreached(place).first() {
            return Some(format!("it does not reach {id}"));
        }
        let is_given = |(other, _): (&String, _)| other != place && self.was_given(place, other);
        if !self.has_members(place) && self.running().any(is_given) {
            return Some("it has not joined".to_owned());
        }
        (machine.file.ring.lock().lines().len() > 1).then(|| "it has several keys".to_owned())
    }

    /// Returns true if gossip and the packets of containers pass from one machine to another.
    fn works(&self, one: &str, other: &str) -> bool {
        let [from, to] = [one, other].map(|it| self.host(it));
        let is_open = || !self.needs_tunnel(one, other) && self.net.way(from, to).is_some();
        self.is_member(one, other) && (self.net.has_tunnel(from, to) || is_open())
    }

    fn has_members(&self, place: &str) -> bool {
        self.running()
            .any(|(other, _)| other != place && self.is_member(place, other))
    }

    /// Returns true if a host that has not joined yet was given the name of a revoked one, which runs at an address.
    pub(super) fn calls_revoked(&self, place: &str, address: Option<IpAddr>) -> bool {
        let mut revoked = self.revoked.iter().map(|it| self.host(it));
        revoked.any(|host| {
            let name = format!("{}:{GOSSIP_PORT}", name_of(host));
            self.machines[place].settings.given.contains(&name)
                && address == Some(self.net.outer_address(host))
                && !self.has_members(place)
        })
    }

    /// Returns true if a cause is about a node at an inner address whose key no machine has. Its machine may run under the same name.
    fn has_lost_key(&self, place: &str, cause: &Coded) -> bool {
        let map = self.machines[place].agent.definitions.membership.map();
        let mut down = map.lives().down();
        down.any(|(id, at)| {
            Some(id.as_str()) == argument(cause, "host")
                && at.is_some_and(|it| is_inner(it.ip()) && Some(it.ip()) == address_in(cause))
                && self.running().all(|(_, it)| it.db.id() != id)
        })
    }

    /// Returns true if a host misses one that has rotated the key without some others. The last record of that one can have both keys.
    fn has_missed_rotation(&self, place: &str) -> bool {
        let map = self.machines[place].agent.definitions.membership.map();
        let mut down = map.lives().down();
        down.any(|(id, _)| self.partly_rotated.contains(id))
    }

    /// Returns true if the simulation has made the cause of a finding. It makes none for the codes that are missing here.
    pub(super) fn has_made(&self, place: &str, cause: &Coded) -> bool {
        let (own, address) = (self.host(place), address_in(cause));
        let others = || self.running().filter(|(other, _)| *other != place);
        let named =
            || others().filter(|(_, it)| Some(it.db.id().as_str()) == argument(cause, "host"));
        let answers_there =
            |other: &str| address.is_some() && self.net.way(own, self.host(other)) == address;
        let misleads = || !self.net.misleading_routers().is_empty();
        let has_other_key = || {
            let mut strangers = others().filter(|(other, _)| !self.share_a_key(place, other));
            address.is_some_and(|ip| strangers.any(|(other, _)| self.is_at(other, ip, place)))
        };
        match cause.code.function {
            "host_down" if self.has_lost_key(place, cause) => true,
            "host_down" => {
                !named().any(|(other, _)| answers_there(other) || self.works(place, other))
            }
            "host_missing" => !named().any(|(other, _)| self.works(place, other)),
            // A machine that has lost its key is another node with the same name.
            "host_displaced" => self.running().any(|(other, it)| {
                let map = self.machines[place].agent.definitions.membership.map();
                let mut down = map.lives().down().map(|(id, _)| id);
                answers_there(other)
                    && down
                        .any(|id| Some(id.as_str()) == argument(cause, "host") && id != it.db.id())
            }),
            "hosts_down" | "addresses_held" => self.fault_of(place).is_some(),
            "no_member_reached" | "not_joined" | "members_behind_nat" => !self.has_members(place),
            "behind_nat" | "nat_closed" | "address_not_reached" => {
                !self.has_members(place) && self.net.address(own) != self.net.outer_address(own)
            }
            "only_new_members" | "tables_lost" => {
                let group = self.group(place, |one, other| self.works(one, other));
                // A host with a new key has tables, but does not know that they are those of its cluster.
                group.iter().all(|it| {
                    let own = &self.machines[it].agent.definitions;
                    let is_unsure =
                        own.membership.map().is_new() || own.membership.misses_lost_tables();
                    is_unsure || own.network_store.known().find(APP).is_none()
                })
            }
            "own_key_outdated" | "member_key_changed" => has_other_key(),
            "messages_refused" => has_other_key() || self.calls_revoked(place, address),
            "member_key_outdated" => {
                has_other_key() && !self.machines[place].file.ring.lock().former.is_empty()
            }
            "address_replaced" => {
                let wanted = argument(cause, "wanted").and_then(|it| it.parse().ok());
                wanted.is_some_and(|it: IpAddr| it != self.net.outer_address(own))
            }
            "caller_without_tunnel" => misleads(),
            // Repairs need a stream, which a member that answers only datagrams does not accept.
            "peer_differs" => {
                let peers = self.machines[place].agent.db.cluster_peers();
                self.running().any(|(other, agent)| {
                    let is_live = peers.iter().any(|it| it.id == *agent.db.id());
                    other != place && is_live && !self.is_member(place, other)
                })
            }
            "gossip_port_blocked" => misleads() || !named().any(|(other, _)| answers_there(other)),
            _ => self.has_made_without_paths(place, cause),
        }
    }

    /// Does the same for the causes that do not depend on the paths between the hosts.
    fn has_made_without_paths(&self, place: &str, cause: &Coded) -> bool {
        match cause.code.function {
            "address_taken_over" => {
                let is_named = |it: &&String| Some(it.as_str()) == argument(cause, "addresses");
                self.assigned.iter().filter(is_named).count() > 1 && !self.excused.is_empty()
            }
            // An invitation does not reach a host that has rotated its key since its removal.
            "host_removed_until_join" => self
                .mistaken
                .contains(&self.machines[place].agent.db.id().tag()),
            "state_not_stored" => self.machines[place].frozen.is_some(),
            "rotation_unfinished" => {
                self.has_failed_rotation
                    || self.has_missed_rotation(place)
                    || self
                        .machines
                        .values()
                        .any(|it| it.file.ring.lock().lines().len() > 1)
            }
            "node_id_shared" => {
                let named = self
                    .running()
                    .filter(|(_, it)| Some(it.db.id().as_str()) == argument(cause, "id"));
                named.count() > 1
            }
            "own_flapping" | "member_flapping" => {
                self.disturbed.is_some_and(|at| now() < at + FLAPPING_TIME)
            }
            _ => false,
        }
    }
}
