//! The commands of operators, and the ledger of those that were acknowledged.

use std::net::SocketAddr;
use std::time::Duration;

use libnetwork::hosts::life::Life;
use libnetwork::hosts::list::Hosts;
use libnetwork::hosts::membership::life::lives;
use libnetwork::model::networks::NetworkDraft;
use libnetwork::model::services::ServiceDefinition;
use libnetwork::store::{Run, VipRequest};
use libnetwork::{Name, NetworkDefinition, Subnets};
use networkdb::{Key, NodeId};
use overlay_sync::model::record::{PortConfig, Protocol};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::World;
use super::machine::{Agent, Channels, EPHEMERAL};
use crate::agent::now;

/// The network with the containers and the services.
pub(super) const APP: &str = "app";

/// Something that all hosts must know in the end.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Change {
    Network(String),
    /// The network with the containers has a label that no other command names.
    Label(String),
    /// A service has a port that no other command names, or no longer has it.
    Port(String, u16, bool),
    /// The machine at a place has died, so its host is down at an address.
    Died(NodeId, String, SocketAddr),
    Removed(NodeId),
}

impl Change {
    pub(super) async fn is_in_effect(&self, agent: &Agent) -> bool {
        let life = async |id| lives(&agent.db).await.ok().map(|it| it.of(id));
        match self {
            Self::Network(name) => agent.definitions.network_store.known().find(name).is_some(),
            Self::Label(label) => {
                let networks = agent.definitions.network_store.known();
                networks
                    .find(APP)
                    .is_some_and(|it| it.labels.contains_key(label))
            }
            Self::Port(service, port, is_open) => {
                let all = libnetwork::store::known_services(&agent.db);
                let found = all.iter().find(|it| it.name.as_str() == service);
                found.is_some_and(|it| {
                    it.ports.plain.iter().any(|it| it.published_port == *port) == *is_open
                })
            }
            Self::Died(id, ..) => life(id).await == Some(Some(Life::Down)),
            Self::Removed(id) => life(id)
                .await
                .is_some_and(|it| it.is_none_or(Life::has_ended)),
        }
    }

    /// Returns true if the disk of a machine certainly has the change.
    async fn is_stored(&self, agent: &Agent) -> bool {
        let has = |table, id: &NodeId| {
            let tag = id.tag().to_string();
            let entries = crate::agent::entries(&agent.db, table);
            entries
                .iter()
                .any(|(key, value)| *key == tag && value.is_some())
        };
        match self {
            Self::Died(id, ..) => has("members", id) && !has("former-members", id),
            Self::Removed(id) => has("former-members", id),
            // A host that has never heard of the port also lacks it.
            Self::Port(_, _, false) => false,
            Self::Network(_) | Self::Label(_) | Self::Port(..) => self.is_in_effect(agent).await,
        }
    }
}

fn name(text: &str) -> Name {
    Name::try_from(text.to_owned()).expect("a valid name")
}

fn port(number: u16) -> PortConfig {
    PortConfig {
        name: String::new(),
        protocol: Protocol::Tcp,
        target_port: 80,
        published_port: number,
    }
}

impl World {
    /// Runs a command on a host whose disk has room.
    pub(super) async fn command(&mut self) -> Result<(), String> {
        let Some(place) = self.pick(|it| it.is_on && it.frozen.is_none()) else {
            return Ok(());
        };
        match self.rng.random_range(0..14) {
            0 => self.create_network(&place).await?,
            1 => drop(self.run_container(&place).await),
            2 | 3 => self.rotate(&place).await?,
            4 | 5 => self.remove_dead_host(&place).await?,
            6 | 7 => self.label_network(&place).await,
            _ => self.change_service(&place).await,
        }
        Ok(())
    }

    /// The disk of a machine loses its content. Changes that no other one has need not survive.
    pub(super) async fn forget_changes_of(&mut self, place: &str) {
        for change in std::mem::take(&mut self.changes) {
            for (_, other) in self.machines.iter().filter(|(it, _)| *it != place) {
                if other.frozen.is_none() && change.is_stored(&other.agent).await {
                    self.changes.push(change);
                    break;
                }
            }
        }
    }

    /// A new machine has the address of a dead one. If it has joined, the host of that one has ended on every member.
    pub(super) async fn note_replacement(&mut self, place: &str) -> Result<(), String> {
        let is_there = |it: &mut Change| matches!(it, Change::Died(_, at, _) if at == place);
        let dead: Vec<Change> = self.changes.extract_if(.., is_there).collect();
        if let [Change::Died(id, _, address)] = &dead[..] {
            // A host that has died right after a move is known at its earlier address.
            let is_known = self.running().any(|(_, agent)| {
                let map = agent.definitions.membership.map();
                map.get(id).is_some_and(|it| it.address() == Some(*address))
            });
            self.wait(Duration::from_secs(25)).await?;
            let agent = &self.machines[place].agent;
            let has_address = is_known && *address == agent.db.advertised_addr();
            if has_address
                && agent.db.cluster_peers().len() == self.machines.len()
                && self.side.is_empty()
            {
                self.changes.push(Change::Removed(id.clone()));
            }
        }
        Ok(())
    }

    pub(super) async fn create_first_network(&mut self, place: &str) -> Result<(), String> {
        let subnets = Subnets::new(["10.9.0.0/24".parse().expect("a subnet")]).ok();
        self.define(place, APP.to_owned(), subnets).await
    }

    pub(super) async fn create_network(&mut self, place: &str) -> Result<(), String> {
        let number = self.number();
        let subnet = format!("10.{}.{}.0/24", 10 + number / 256, number % 256);
        let subnets = Subnets::new([subnet.parse().expect("a subnet")]).ok();
        let created = self.define(place, format!("net{number}"), subnets).await;
        self.note(format_args!("{place}: create net{number}: {created:?}"));
        self.wait(Duration::ZERO).await
    }

    async fn define(
        &mut self,
        place: &str,
        text: String,
        subnets: Option<Subnets>,
    ) -> Result<(), String> {
        let new = NetworkDraft::new(name(&text), None, subnets);
        let created = self.machines[place]
            .agent
            .definitions
            .network_store
            .create(&new, Run::Real)
            .await;
        created.map_err(|it| it.to_string())?;
        self.changes.push(Change::Network(text));
        Ok(())
    }

    async fn label_network(&mut self, place: &str) {
        let label = format!("l{}", self.number());
        let edit = |it: &mut NetworkDefinition, hosts: &Hosts| {
            it.labels.insert(label.clone(), String::new());
            it.choose_default_mtu(hosts);
            Ok(())
        };
        let done = self.machines[place]
            .agent
            .definitions
            .network_store
            .update(APP, edit, Run::Real)
            .await;
        let done = done.map(drop).map_err(|it| it.to_string());
        self.note(format_args!("{place}: label {label}: {done:?}"));
        self.changes
            .extend(done.is_ok().then_some(Change::Label(label)));
    }

    async fn run_container(&mut self, place: &str) -> Result<(), String> {
        let key = Key::new(format!("c{}", self.number())).expect("a short key");
        let agent = self.machines[place].agent.clone();
        let assigned = async {
            let network = agent
                .definitions
                .network_store
                .get(APP)
                .await
                .map_err(|it| it.to_string())?;
            let addresses = agent.addresses.lock().clone().ok_or("the agent starts")?;
            let id = network.id();
            let assigned = addresses
                .assign(&id, network.subnets, &key, None, None)
                .await;
            assigned.map_err(|it| it.to_string())
        };
        let assigned = assigned.await;
        self.note(format_args!("{place}: run {key}: {assigned:?}"));
        self.assigned.push(assigned?[0].addr().to_string());
        Ok(())
    }

    /// Defines a service by a label or a command, or opens or closes one of its ports.
    async fn change_service(&mut self, place: &str) {
        let (definitions, number) = (
            self.machines[place].agent.definitions.clone(),
            1_000 + self.number(),
        );
        let service = format!("s{}", self.rng.random_range(0..2));
        let (change, done) = if let Ok(old) = definitions.service_store.get(APP, &service).await {
            let closed = self
                .rng
                .random_bool(0.4)
                .then(|| old.ports.plain.last().cloned())
                .flatten();
            // The command names only its difference.
            let edit = |it: &mut ServiceDefinition| match &closed {
                Some(closed) => it.ports.plain.retain(|it| it != closed),
                None => it.ports.plain.push(port(number)),
            };
            let store = &definitions.service_store;
            let done = store.update(APP, &service, edit, Run::Real).await;
            let number = closed.as_ref().map_or(number, |it| it.published_port);
            // A refused command may still have had an effect.
            self.changes
                .retain(|it| !matches!(it, Change::Port(_, port, _) if *port == number));
            let change = Change::Port(service, number, closed.is_none());
            (
                Some(change),
                done.map(|_| true).map_err(|it| it.to_string()),
            )
        } else {
            let is_from_labels = self.rng.random_bool(0.4);
            let create = async {
                let network = definitions.network_store.get(APP).await?;
                let mut new = ServiceDefinition::new(network.id(), name(&service));
                new.is_from_labels = is_from_labels;
                new.ports.plain = Vec::from_iter((!is_from_labels).then(|| port(number)));
                definitions
                    .service_store
                    .create(&new, VipRequest::Any)
                    .await
            };
            let done = create.await;
            let change = (!is_from_labels).then_some(Change::Port(service, number, true));
            (
                change,
                done.map(|it| it.is_new).map_err(|it| it.to_string()),
            )
        };
        self.note(format_args!("{place}: service {change:?}: {done:?}"));
        self.changes.extend(change.filter(|_| done == Ok(true)));
    }

    /// Runs `node rm` for a host that is down and whose machine is dead.
    async fn remove_dead_host(&mut self, place: &str) -> Result<(), String> {
        let agent = self.machines[place].agent.clone();
        let Ok(lives) = lives(&agent.db).await else {
            return Ok(());
        };
        let is_alive = |id: &NodeId| {
            let snapshots = self
                .machines
                .values()
                .flat_map(|it| &it.snapshot)
                .map(|it| &it.id);
            let mut all = self
                .machines
                .values()
                .map(|it| it.agent.db.id())
                .chain(snapshots);
            all.any(|it| it.name() == id.name())
        };
        let dead = lives.down().map(|(id, _)| id).filter(|id| !is_alive(id));
        let Some(id) = dead.choose(&mut self.rng).cloned() else {
            return Ok(());
        };
        self.remove(place, &id).await
    }

    pub(super) async fn remove(&mut self, place: &str, id: &NodeId) -> Result<(), String> {
        let definitions = self.machines[place].agent.definitions.clone();
        let removed = definitions.membership.remove_host(id.name(), false).await;
        self.note(format_args!("{place}: node rm {id}: {removed:?}"));
        self.changes
            .retain(|it| !matches!(it, Change::Died(dead, ..) if dead.name() == id.name()));
        self.changes
            .extend(removed.is_ok().then(|| Change::Removed(id.clone())));
        Ok(())
    }

    async fn rotate(&mut self, place: &str) -> Result<(), String> {
        let is_forced = self.rng.random_bool(0.6);
        self.rotate_with(place, is_forced).await
    }

    pub(super) async fn rotate_with(&mut self, place: &str, is_forced: bool) -> Result<(), String> {
        self.disturbed = Some(now());
        let machine = &self.machines[place];
        let (agent, old) = (machine.agent.clone(), machine.file.ring.lock().lines());
        let members = agent.db.cluster_peers();
        let rng = Mutex::new(StdRng::seed_from_u64(self.rng.random()));
        let caller = Channels { agent, rng };
        let rotated = caller
            .agent
            .keys
            .rotate(&caller, &[].into(), is_forced)
            .await;
        self.note(format_args!(
            "{place}: rotate, forced {is_forced}: {rotated:?}"
        ));
        let Ok(rotated) = rotated else {
            self.has_failed_rotation = true;
            return Ok(());
        };
        if !rotated.left_out.is_empty() {
            self.partly_rotated
                .extend(rotated.recipients.keys().cloned());
        }
        for (other, machine) in &self.machines {
            let db = &machine.agent.db;
            let is_member = members
                .iter()
                .any(|it| it.id == *db.id() && it.addr == db.advertised_addr());
            let is_named = is_forced && rotated.left_out.contains_key(db.id());
            let has_old = machine
                .file
                .ring
                .lock()
                .lines()
                .iter()
                .any(|it| old.contains(it));
            // A new host that has died before anyone knew it is no member.
            if is_member && has_old && !is_named && machine.is_on && !machine.is_copy {
                return Err(format!("Y5: {other} still has an earlier key"));
            }
        }
        Ok(())
    }

    pub(super) async fn autoscale(&mut self, hosts: usize) -> Result<String, String> {
        let first = self.places[0].clone();
        self.heal();
        for _ in 0..hosts / 4 {
            let mut group = Vec::new();
            for _ in 0..4 {
                let place = self.new_place();
                self.install_with_token(&place, &first, true).await?;
                group.push(place);
            }
            self.wait(Duration::from_secs(3)).await?;
            for place in &group {
                self.run_container(place).await?;
            }
            for place in &group {
                self.kill(place).await;
            }
            self.wait(EPHEMERAL / 2).await?;
        }
        self.wait(EPHEMERAL * 2).await?;
        self.check_members().await?;
        Ok(format!("{hosts} hosts have left nothing"))
    }
}
