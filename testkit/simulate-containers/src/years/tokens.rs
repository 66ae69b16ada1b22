//! The forms of `networkdb up` that give a host keys and addresses.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use libnetwork::hosts::membership::address::Stored;
use libnetwork::keys::rotation::{Ring, TokenFit};
use rand::RngExt as _;

use super::World;
use super::machine::{File, Settings};
use super::net::{GOSSIP_PORT, name_of};
use super::places::FIRST;

pub(super) struct Token {
    pub ring: Ring,
    members: Vec<String>,
    further: Vec<String>,
}

pub(super) fn with_port(ip: IpAddr) -> String {
    SocketAddr::new(ip, GOSSIP_PORT).to_string()
}

impl World {
    /// Returns the places at which `networkdb token` prints one. It refuses on a host that has never joined.
    pub(super) async fn token_issuers(&self) -> BTreeSet<String> {
        let mut issuers = BTreeSet::new();
        for (place, agent) in self.running() {
            if agent
                .definitions
                .membership
                .has_cluster()
                .await
                .is_ok_and(|it| it)
            {
                issuers.insert(place.clone());
            }
        }
        issuers
    }

    pub(super) fn token(&self, place: &str) -> Token {
        let machine = &self.machines[place];
        let (ring, found) = (
            machine.file.ring.lock(),
            machine.agent.definitions.membership.token_addresses(),
        );
        Token {
            ring: Ring::of_token(&ring.lines(), &ring.former)
                .expect("valid keys")
                .with_unreplaced(ring.unreplaced()),
            members: found.members.iter().map(ToString::to_string).collect(),
            further: found.further,
        }
    }

    /// Starts a new machine with the token of a member, or with its keys and the name of the first server. It may also get the addresses of its neighbours.
    pub(super) async fn install_with_token(
        &mut self,
        place: &str,
        member: &str,
        is_ephemeral: bool,
    ) -> Result<(), String> {
        let Token {
            ring,
            members: mut seeds,
            mut further,
        } = self.token(member);
        let has_key_file = self.rng.random_bool(0.4) && !self.homes.is_empty();
        if has_key_file {
            (seeds, further) = (
                vec![format!("{}:{GOSSIP_PORT}", name_of(self.host(FIRST)))],
                Vec::new(),
            );
        }
        let own = with_port(self.net.address(self.host(place)));
        if seeds.iter().all(|it| *it == own) {
            seeds = Vec::from_iter(further.iter().filter(|it| **it != own).cloned());
        }
        if seeds.is_empty() {
            // `up` refuses the token, and the operator names the router of its issuer.
            seeds = vec![with_port(self.net.outer_address(self.host(member)))];
        }
        if self.rng.random_bool(0.3) {
            let neighbours = self
                .machines
                .keys()
                .filter(|it| self.net.share_a_home(self.host(it), self.host(place)));
            seeds.extend(neighbours.map(|it| with_port(self.net.address(self.host(it)))));
        }
        let refuses_relays = !self.homes.is_empty() && self.rng.random_bool(0.15);
        let settings = Settings {
            given: seeds.iter().chain(&further).cloned().collect(),
            seeds,
            is_ephemeral,
            relay: refuses_relays.then_some(false),
            advertise: None,
        };
        let mut stored = Stored::default();
        stored.add_contacts(further);
        self.add_machine(place, None, File::new(ring, stored), settings)
            .await?;
        if has_key_file && place == FIRST {
            // The command is that which has founded the cluster.
            let membership = &self.machines[place].agent.definitions.membership;
            membership.note_prepared().await;
        }
        Ok(())
    }

    /// Runs `up --join` on a host with the token of another one. Returns false if either refuses.
    pub(super) async fn join_again(&mut self, place: &str, member: &str) -> Result<bool, String> {
        let issuers = self.token_issuers().await;
        let keys = |place: &str| self.machines[place].file.ring.lock().lines();
        let other = issuers
            .iter()
            .find(|it| *it != place && keys(it) == keys(member));
        // A host that has never joined refers to a member. If none has its key, the operator forces a token.
        let member = match other {
            _ if issuers.contains(member) => member,
            _ if !issuers.is_empty() && keys(place) == keys(member) => return Ok(false),
            Some(other) => other,
            None => member,
        };
        let (token, machine) = (self.token(member), &self.machines[place]);
        let own = machine.file.ring.lock().clone();
        let (fit, membership) = (own.fit(&token.ring), &machine.agent.definitions.membership);
        let is_member = fit == TokenFit::Current
            && !membership.map().is_alone()
            && !membership.has_only_new_members();
        match fit {
            TokenFit::Newer => *machine.file.ring.lock() = own.replaced_by(token.ring),
            TokenFit::Current => {}
            TokenFit::Ended | TokenFit::Foreign => return Ok(false),
        }
        self.note(format_args!(
            "{place} joins {member} again: {fit:?} {:?} {:?}",
            token.members, token.further
        ));
        let seeds = (!is_member).then(|| token.members.clone());
        self.give(place, seeds, [token.members, token.further].concat())
            .await
            .map(|()| true)
    }

    /// Runs `up --peer` on a host.
    pub(super) async fn call_peer(&mut self, place: &str, peer: IpAddr) -> Result<(), String> {
        self.note(format_args!("{place} gets the peer {peer}"));
        self.give(place, Some(vec![with_port(peer)]), vec![with_port(peer)])
            .await
    }

    /// Restarts an agent with other seeds, if there are any. The earlier ones and the rest of the `given` members become contacts.
    async fn give(
        &mut self,
        place: &str,
        seeds: Option<Vec<String>>,
        given: Vec<String>,
    ) -> Result<(), String> {
        let machine = self.machines.get_mut(place).expect("a known place");
        let settings = &mut machine.settings;
        let before = settings.seeds.clone();
        settings.seeds = seeds.unwrap_or_else(|| before.clone());
        settings.given.extend(given.iter().cloned());
        let contacts = given
            .into_iter()
            .chain(before)
            .filter(|it| !settings.seeds.contains(it));
        machine.file.address.lock().add_contacts(contacts);
        self.restart_agent(place, None).await
    }
}
