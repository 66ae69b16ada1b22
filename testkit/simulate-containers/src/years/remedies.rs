//! Follows the remedies of the findings, as an operator does.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use libnetwork::fault::Coded;
use libnetwork::hosts::membership::address::Wanted;
use libnetwork::hosts::sites::is_public;
use libnetwork::keys::rotation::TokenFit;
use libnetwork::store::leases::disconnected;
use networkdb::NodeId;
use overlay_sync::relay::is_inner;

use super::World;
use super::check::SETTLE;
use super::machine::Agent;
use super::net::Translation;
use super::truth::{address_in, argument};
use crate::agent::now;

/// The action of an operator for a finding, in the order of urgency.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Remedy {
    /// The host at an address has the token that this one needs.
    TakeToken(IpAddr),
    GiveToken(IpAddr),
    /// An unknown host has another key. With true, this one has members, and gives the other its key first.
    EitherToken(IpAddr, bool),
    /// The host is in another group than a machine that runs, and no host of either knows where it reaches the other.
    Connect,
    /// It continues without the tables of its cluster.
    GoOn,
    Advertise(IpAddr),
    /// The host at a tunnel address has no path.
    Relay(IpAddr),
    /// Several machines have this name.
    Rename(String),
    Remove(NodeId),
    Rotate,
    /// It removes the containers that have lost their addresses.
    Release,
}

impl Remedy {
    /// Returns those of a finding. One that has none follows from another.
    pub(super) fn of(agent: &Agent, cause: &Coded) -> Vec<Self> {
        let map = agent.definitions.membership.map();
        let down = map.lives().down().map(|(id, _)| id.clone());
        let missing = map.lives().down().filter_map(|it| Some(it.1?.ip()));
        let relayed = missing.filter(|it| {
            argument(cause, "lacks_relay") == Some("true") && map.troubles().contains_key(it)
        });
        let relays = Vec::from_iter(relayed.map(Self::Relay));
        match (cause.code.function, address_in(cause)) {
            ("own_key_outdated" | "member_key_changed", Some(other)) => {
                vec![Self::TakeToken(other)]
            }
            ("member_key_outdated", Some(other)) => vec![Self::GiveToken(other)],
            ("messages_refused", Some(other)) => vec![Self::EitherToken(
                other,
                argument(cause, "has_members") == Some("true"),
            )],
            ("only_new_members" | "tables_lost", _) => vec![Self::GoOn],
            ("path_missing" | "path_needs_relay", Some(other)) => vec![Self::Relay(other)],
            ("node_id_shared", _) => {
                Vec::from_iter(argument(cause, "id").map(|it| Self::Rename(it.to_owned())))
            }
            ("host_down" | "host_missing" | "host_displaced", _) => {
                let named = down.filter(|it| Some(it.as_str()) == argument(cause, "host"));
                named.map(Self::Remove).chain(relays).collect()
            }
            ("hosts_down" | "no_member_reached" | "addresses_held", _) => {
                down.map(Self::Remove).chain(relays).collect()
            }
            ("address_replaced", Some(new)) => vec![Self::Advertise(new)],
            ("rotation_unfinished", _) => vec![Self::Rotate],
            ("address_taken_over", _) => vec![Self::Release],
            (_, _) => Vec::new(),
        }
    }
}

impl World {
    /// Makes sure that the network allows a path between all machines. If they need a server and have none, one is added.
    pub(super) async fn provide_paths(&mut self) -> Result<(), String> {
        let all = Vec::from_iter(self.machines.keys().cloned());
        let has_paths = |this: &Self| {
            let has_path = |one, other| {
                all.iter()
                    .any(|it| this.is_direct(one, it) && this.is_direct(it, other))
            };
            all.iter().all(|one| {
                all.iter()
                    .all(|other| one == other || this.is_direct(one, other) || has_path(one, other))
            })
        };
        let relays = BTreeSet::from_iter(all.iter().cloned());
        // The end of a broken link also needs the relays that the settings allow.
        let is_cut = |one: &String| {
            let is_end = all
                .iter()
                .any(|it| self.net.is_broken(self.host(one), self.host(it)));
            is_end
                && all
                    .iter()
                    .any(|it| it != one && !self.has_path(one, it, &relays))
        };
        if !has_paths(self) || all.iter().any(is_cut) {
            self.note("the broken link is mended");
            self.net.mend_link();
            self.rerouted = Some(now());
        }
        if has_paths(self) {
            return Ok(());
        }
        if let Some(place) = all.iter().find(|it| {
            self.net
                .toggle_obstacle(self.host(it), Translation::None)
                .is_some()
        }) {
            self.note(format_args!("the obstacle of {place} ends"));
            self.rerouted = Some(now());
            return Ok(());
        }
        self.wait(SETTLE).await?;
        let (place, issuers) = (self.new_server(), self.token_issuers().await);
        let member = issuers.first().unwrap_or(&all[0]);
        self.note(format_args!("{place} is a new server, and joins {member}"));
        self.install_with_token(&place, member, false).await
    }

    /// Connects the group of a machine with another one. A host gets the token of one that it reaches, or its address if that has never joined.
    async fn connect(&mut self, place: &str) -> Result<(), String> {
        let group = self.group(place, |one, other| self.is_member(one, other));
        let pairs = self.machines.keys().flat_map(|one| {
            self.machines
                .keys()
                .map(move |other| (one.clone(), other.clone()))
        });
        let across = pairs.filter(|(one, other)| group.contains(one) != group.contains(other));
        let ways = across.filter_map(|(one, other)| {
            Some((
                self.net.way(self.host(&one), self.host(&other))?,
                one,
                other,
            ))
        });
        let found = ways.max_by_key(|(.., other)| self.net.is_reachable(self.host(other)));
        let (way, one, other) = found.ok_or("the network has no path")?;
        let (outer, is_forwarded) = (
            self.net.outer_address(self.host(&other)),
            self.net.is_forwarded(self.host(&other)),
        );
        let machine = self.machines.get_mut(&other).expect("a known place");
        if is_forwarded && machine.agent.db.advertised_addr().ip() != outer {
            machine.settings.advertise = Some(Wanted::Ip(outer));
            self.note(format_args!("{other} advertises {outer}"));
            self.restart_agent(&other, None).await?;
            self.wait(Duration::from_secs(2)).await?;
        }
        let has_address = self.machines[&other].agent.db.advertised_addr().ip() == way;
        if self.join_again(&one, &other).await? && has_address {
            return Ok(());
        }
        if self.machines[&one].file.ring.lock().lines()
            != self.machines[&other].file.ring.lock().lines()
        {
            self.join_either(&other, &one).await?;
        }
        self.call_peer(&one, way).await
    }

    pub(super) async fn mend(&mut self, place: &str, remedy: Remedy) -> Result<(), String> {
        let issuers = self.token_issuers().await;
        let at = |ip| self.machine_at(ip, place, &issuers);
        match remedy {
            Remedy::TakeToken(other) => self.pass_token(&at(other)?, place).await?,
            Remedy::GiveToken(other) => self.pass_token(place, &at(other)?).await?,
            // A host that refuses a key advises the other way.
            Remedy::EitherToken(other, true) if self.is_main_group(place, &at(other)?) => {
                self.join_either(&at(other)?, place).await?;
            }
            Remedy::EitherToken(other, _) => self.join_either(place, &at(other)?).await?,
            Remedy::Connect => self.connect(place).await?,
            // All machines are in one group, so no other one has the tables.
            Remedy::GoOn => {
                self.note(format_args!("{place} runs up --encrypted"));
                let chosen = self.machines[place]
                    .agent
                    .definitions
                    .encrypt_new_networks(true)
                    .await;
                chosen.map_err(|it| it.to_string())?;
            }
            Remedy::Advertise(address) => {
                let machine = self.machines.get_mut(place).expect("a known place");
                machine.settings.advertise = Some(Wanted::Ip(address));
                self.restart_agent(place, None).await?;
            }
            Remedy::Rename(name) => {
                let found = self.running().filter(|(_, it)| it.db.id().as_str() == name);
                let (other, _) = found.last().ok_or(format!("Y1: no machine is {name}"))?;
                self.rename(&other.clone()).await?;
            }
            Remedy::Relay(_) => {
                let refusing = self
                    .machines
                    .iter_mut()
                    .find(|(_, it)| it.settings.relay == Some(false));
                let (other, machine) =
                    refusing.ok_or(format!("Y9: {place} has no path, although all hosts relay"))?;
                machine.settings.relay = Some(true);
                let other = other.clone();
                self.note(format_args!("{other} turns relays on"));
                self.restart_agent(&other, None).await?;
            }
            Remedy::Remove(id) => {
                let running = self.running().find(|(_, it)| *it.db.id() == id);
                if let Some((other, _)) = running {
                    return Err(format!(
                        "Y1: {place} only says that {other} is down, which runs"
                    ));
                }
                self.remove(place, &id).await?;
                return self.wait(Duration::from_secs(1)).await;
            }
            Remedy::Rotate => self.rotate_with(place, false).await?,
            Remedy::Release => self.release_lost_addresses(place).await?,
        }
        self.wait(SETTLE).await
    }

    async fn release_lost_addresses(&self, place: &str) -> Result<(), String> {
        let agent = &self.machines[place].agent;
        let addresses = agent.addresses.lock().clone().ok_or("the agent starts")?;
        for lost in disconnected(&agent.db) {
            let released = addresses.release(&lost.network, &lost.endpoint).await;
            released.map_err(|it| it.to_string())?;
        }
        Ok(())
    }

    /// The remedy asks which of two groups is the cluster. The operator says the larger one, whichever host asks.
    fn is_main_group(&self, place: &str, other: &str) -> bool {
        let [own, theirs] = [place, other].map(|it| self.group(it, |a, b| self.is_member(a, b)));
        own.len() >= theirs.len()
    }

    /// Returns true if an address in a finding of `place` can stand for a machine.
    pub(super) fn is_at(&self, other: &str, ip: IpAddr, place: &str) -> bool {
        let (host, db) = (self.host(other), &self.machines[other].agent.db);
        // The finding also has the name of a known host, whose address may be outdated.
        let map = self.machines[place].agent.definitions.membership.map();
        let named = map
            .others()
            .find(|it| it.address().is_some_and(|it| it.ip() == ip));
        let is_meant =
            is_public(ip) || is_inner(ip) || self.net.share_a_home(self.host(place), host);
        let addresses = [
            db.advertised_addr().ip(),
            self.net.address(host),
            self.net.outer_address(host),
        ];
        named.and_then(|it| it.id()) == Some(db.id()) || is_meant && addresses.contains(&ip)
    }

    /// Returns the other machine that such an address stands for. Of several behind one router, it is one with other keys.
    fn machine_at(
        &self,
        ip: IpAddr,
        place: &str,
        issuers: &BTreeSet<String>,
    ) -> Result<String, String> {
        let keys = self.machines[place].file.ring.lock().lines();
        let there = self
            .machines
            .iter()
            .filter(|(it, _)| *it != place && self.is_at(it, ip, place));
        let found = there.max_by_key(|(place, it)| {
            (
                it.file.ring.lock().lines() != keys,
                issuers.contains(*place),
            )
        });
        found
            .map(|(place, _)| place.clone())
            .ok_or(format!("Y1: no machine has {ip}"))
    }

    async fn pass_token(&mut self, has: &str, needs: &str) -> Result<(), String> {
        let token = self.token(has).ring;
        // The refusal of an ended token advises the other way.
        let is_ended = self.machines[needs].file.ring.lock().fit(&token) == TokenFit::Ended;
        let (needs, has) = if is_ended { (has, needs) } else { (needs, has) };
        match self.join_again(needs, has).await? {
            true => Ok(()),
            false => Err(format!("Y1: {needs} refuses the token of {has}")),
        }
    }

    async fn join_either(&mut self, one: &str, other: &str) -> Result<(), String> {
        match self.join_again(one, other).await? || self.join_again(other, one).await? {
            true => Ok(()),
            false => Err(format!(
                "Y1: neither {one} nor {other} takes the token of the other"
            )),
        }
    }
}
