//! Compares the members and the faults of each host with the paths that the network allows.

use std::collections::BTreeSet;

use libnetwork::hosts::membership::life::lives;
use networkdb::NodeId;
use networkdb::internal::node::Peer;

use super::World;
use super::machine::Agent;
use super::net::{GOSSIP_PORT, name_of};
use super::tokens::with_port;

impl World {
    /// Checks Y7 and Y9.
    pub(super) async fn check_paths(&self) -> Result<(), String> {
        for (place, agent) in self.running() {
            let members = agent.db.cluster_peers();
            let group = self.group(place, |one, other| {
                self.is_member(one, other) || self.finds(one, other)
            });
            let lives = lives(&agent.db).await.map_err(|it| it.to_string())?;
            for (other, theirs) in self.running().filter(|(it, _)| *it != place) {
                let (id, is_named) = (theirs.db.id(), agent.lacks_path_to(theirs));
                let has_tunnel = self.net.has_tunnel(self.host(place), self.host(other));
                let is_member = id != agent.db.id() && members.iter().any(|it| it.id == *id);
                let needs_tunnel = self.needs_tunnel(place, other);
                let is_known = lives.of(id).is_some_and(|it| !it.has_ended());
                // Without the tunnels there are no relays.
                let is_encrypted = |it: &&String| self.expects_encryption(it);
                let relays = group.iter().filter(is_encrypted).cloned().collect();
                if group.contains(other)
                    && self.has_path(place, other, &relays)
                    && !(is_member && (has_tunnel || !needs_tunnel))
                {
                    let state = format!(
                        "member: {is_member}, tunnel: {has_tunnel}, life: {:?}",
                        lives.of(id)
                    );
                    return Err(format!(
                        "Y7: {place} has a path to {other}, but does not use it; {state}"
                    ));
                }
                // Between hosts that connect to each other without tunnels, the findings of the agent name that.
                let tunnelled = [agent, theirs]
                    .iter()
                    .filter(|it| it.definitions.membership.map().needs_tunnels())
                    .count();
                let must_name = group.contains(other) && tunnelled + usize::from(is_member) >= 2;
                if is_known && needs_tunnel && is_named == has_tunnel && (has_tunnel || must_name) {
                    return Err(format!(
                        "Y9: {place} has a tunnel to {other}: {has_tunnel}, and reports a missing path: {is_named}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Returns true if both machines prepare for encrypted networks. A new host does so only once it knows its cluster.
    pub(super) fn needs_tunnel(&self, one: &str, other: &str) -> bool {
        self.expects_encryption(one) && self.expects_encryption(other)
    }

    fn expects_encryption(&self, place: &str) -> bool {
        let membership = &self.machines[place].agent.definitions.membership;
        membership.expects_encrypted_networks()
    }

    /// Adds the map and the findings of each host to the history.
    pub(super) fn note_maps(&mut self) {
        let describe = |(place, agent): (&String, &Agent)| {
            let map = agent.definitions.membership.map();
            let hosts = map.iter().map(|it| {
                let (state, is_inner) = (
                    it.member.as_ref().map(|it| it.state),
                    it.site.as_ref().map(|it| it.is_inner),
                );
                format!(
                    "# {place} sees {:?} at {:?}: {:?} {state:?}, tunnelled: {is_inner:?}, {:?}",
                    it.id().map(NodeId::name),
                    it.tunnel,
                    it.life,
                    it.path
                )
            });
            let findings = agent.findings().into_iter();
            let findings =
                findings.map(|it| format!("# {place} reports {}: {}", it.code.name(), it.text()));
            hosts.chain(findings).collect::<Vec<_>>()
        };
        let lines: Vec<String> = self.running().flat_map(describe).collect();
        lines.into_iter().for_each(|it| self.note(it));
    }

    /// Returns the machines that are linked with one, in either direction and also through others.
    pub(super) fn group(
        &self,
        place: &str,
        is_linked: impl Fn(&str, &str) -> bool,
    ) -> BTreeSet<String> {
        let (mut group, mut open) = (BTreeSet::from([place.to_owned()]), vec![place]);
        while let Some(one) = open.pop() {
            for (other, _) in self.running() {
                if !group.contains(other) && (is_linked(one, other) || is_linked(other, one)) {
                    group.insert(other.clone());
                    open.push(other);
                }
            }
        }
        group
    }

    /// Returns true if one machine has another one as a live member. Datagrams that pass two firewalls are not enough for that.
    pub(super) fn is_member(&self, one: &str, other: &str) -> bool {
        let has_streams =
            || self.is_direct(one, other) || self.net.has_tunnel(self.host(one), self.host(other));
        let [one, other] = [one, other].map(|it| &self.machines[it].agent.db);
        let is_other = |it: &Peer| it.id == *other.id() && it.addr == other.advertised_addr();
        one.cluster_peers().iter().any(is_other) && has_streams()
    }

    /// Returns true if both have a common key, and the first one knows an address or a name at which it reaches the second one.
    fn finds(&self, one: &str, other: &str) -> bool {
        let host = self.host(other);
        let Some(way) = self.net.way(self.host(one), host) else {
            return false;
        };
        let names = self.names_of(one, other);
        let machine = &self.machines[one];
        let is_given = names.iter().any(|it| machine.settings.given.contains(it));
        let map = machine.agent.definitions.membership.map();
        let is_missed = map
            .others()
            .filter(|it| it.life.is_some_and(|it| !it.has_ended()) && !it.is_up())
            .any(|it| {
                let has_name = way == self.net.outer_address(host)
                    && it
                        .site
                        .as_ref()
                        .is_some_and(|it| it.name == Some(name_of(host)));
                has_name || it.address().is_some_and(|it| it.ip() == way)
            });
        (is_given || is_missed) && self.share_a_key(one, other)
    }

    /// Returns the address and the name at which one machine reaches another, with the port.
    fn names_of(&self, one: &str, other: &str) -> Vec<String> {
        let host = self.host(other);
        let way = self.net.way(self.host(one), host);
        let name = (way == Some(self.net.outer_address(host)))
            .then(|| format!("{}:{GOSSIP_PORT}", name_of(host)));
        way.map(with_port).into_iter().chain(name).collect()
    }

    /// Returns true if one machine has another as a seed.
    pub(super) fn was_given(&self, one: &str, other: &str) -> bool {
        let seeds = &self.machines[one].settings.seeds;
        self.names_of(one, other)
            .iter()
            .any(|it| seeds.contains(it))
    }

    /// Returns true if each of two machines accepts the messages of the other.
    pub(super) fn share_a_key(&self, one: &str, other: &str) -> bool {
        let [own, keys] = [one, other].map(|it| self.machines[it].file.ring.lock().lines());
        own.contains(&keys[0]) && keys.contains(&own[0])
    }

    /// Returns true if the routers and the settings certainly allow a direct path, or one through a relay of a group.
    pub(super) fn has_path(&self, one: &str, other: &str, group: &BTreeSet<String>) -> bool {
        let relays = |place: &str| self.machines[place].settings.relay != Some(false);
        let is_between =
            |it: &String| relays(it) && self.is_direct(one, it) && self.is_direct(it, other);
        self.is_direct(one, other) || relays(one) && relays(other) && group.iter().any(is_between)
    }

    /// Returns true if one of two machines can begin a flow to the other. Two routers that keep ports may let more pass.
    pub(super) fn is_direct(&self, one: &str, other: &str) -> bool {
        let [one, other] = [one, other].map(|it| self.host(it));
        self.net
            .way(one, other)
            .or(self.net.way(other, one))
            .is_some()
    }
}
