//! Containers and their addresses.

use std::net::IpAddr;
use std::time::Duration;

use libnetwork::store::leases::disconnected;
use networkdb::{Key, NetworkId};

use super::{Container, Done, Failure, Host, Life, State, World};
use crate::agent::{Agent, Assigned, now};
use crate::definitions::{Definition, Expected, Kind};

/// Time after which a request must have ended, however many hosts fail: the detection time and 1 s.
const REQUEST_MAX: Duration = Duration::from_secs(5);

impl World {
    /// Adds a container that does not run yet.
    pub(crate) fn add_container(&mut self, host: usize, network: NetworkId) -> Key {
        let endpoint = Key::new(format!("e{}", self.next_number())).expect("a short name");
        let container = Container {
            host,
            network,
            address: None,
            life: Life::Stopped,
        };
        self.containers.insert(endpoint.clone(), container);
        endpoint
    }

    /// Starts a new container, or one that was stopped or disconnected.
    pub(crate) fn run_container(&mut self, host: usize, endpoint: &Key, offset: Option<u32>) {
        let Some(agent) = self.hosts[host].up().cloned() else {
            return;
        };
        let Some(container) = self.containers.get_mut(endpoint) else {
            return;
        };
        let networks = agent.definitions.network_store.known();
        let Some(network) = networks.find(container.network.as_str()).cloned() else {
            return;
        };
        container.life = Life::Starting;
        let record = (Kind::Network, container.network.to_string());
        let containers = self.containers.values();
        let starting = containers.filter(|it| it.host == host && it.life == Life::Starting);
        let starting = u32::try_from(starting.count()).unwrap_or(u32::MAX);
        let requests = &mut self.hosts[host].requests;
        *requests += 1;
        let before = *requests - starting;
        // The network may have been removed elsewhere, or its creation is not decided yet.
        let unknown = Definition::new(network.name.to_string(), Expected::Open);
        let definition = self.definitions.entry(record).or_insert(unknown);
        definition.was_used = true;
        let name = &network.name;
        self.note(format_args!(
            "h{host} runs {endpoint} in {name}, offset {offset:?}"
        ));
        let key = endpoint.clone();
        self.call(host, async move {
            let assigned = agent.run(&network, &key, offset).await;
            Done::Run(key, before, assigned)
        });
    }

    /// Stops a container, or deletes it.
    pub(crate) fn end_container(&mut self, endpoint: &Key, is_deleted: bool) {
        let Some(container) = self.containers.get_mut(endpoint) else {
            return;
        };
        let (host, network) = (container.host, container.network.clone());
        let Some(agent) = self.hosts[host].up().cloned() else {
            return;
        };
        let (life, what) = match is_deleted {
            true => (Life::Deleting, "deletes"),
            false => (Life::Stopping, "stops"),
        };
        container.life = life;
        self.note(format_args!("h{host} {what} {endpoint}"));
        let key = endpoint.clone();
        self.call(host, async move {
            match is_deleted {
                true => Done::Deleted(key.clone(), agent.delete(&network, &key).await.is_ok()),
                false => Done::Stopped(key.clone(), agent.stop(&network, &key).await.is_ok()),
            }
        });
    }

    /// All agents compare their records with their containers, if one has an old disk. Other hosts can send later records of
    /// the same agent.
    pub(crate) async fn correct_records(&mut self) -> Result<(), Failure> {
        for host in 0..self.hosts.len() {
            if self.is_restored {
                self.update_records(host).await?;
            }
        }
        Ok(())
    }

    /// The agent compares its records with its containers.
    pub(super) async fn update_records(&mut self, host: usize) -> Result<(), Failure> {
        self.note_disconnected()?;
        let containers = self.containers.iter();
        let own = containers.filter(|(_, container)| {
            let is_ended = matches!(container.life, Life::Stopped | Life::Disconnected);
            container.host == host && !is_ended
        });
        let own = own.map(|(key, container)| {
            let ip = container.address.map(|(ip, _)| ip);
            let ip = ip.filter(|_| container.life == Life::Running);
            (key.clone(), (container.network.clone(), ip))
        });
        let own = own.collect();
        if let Some(agent) = self.hosts[host].up() {
            let updated = agent.update_records(&own).await;
            return updated.map_err(|error| self.failure(error));
        }
        Ok(())
    }

    pub(super) fn note_run(
        &mut self,
        host: usize,
        (endpoint, before): (&Key, u32),
        result: Result<Assigned, String>,
    ) -> Result<(), Failure> {
        let Assigned {
            ip,
            offset,
            took,
            is_allowed,
        } = match result {
            Ok(assigned) => assigned,
            Err(error) => {
                self.note(format_args!("# {endpoint} does not run: {error}"));
                self.end_container(endpoint, true);
                return Ok(());
            }
        };
        self.note(format_args!("# {endpoint} has {ip} after {took:?}"));
        if !is_allowed {
            return Err(self.failure(format_args!("B5: {endpoint} has {ip}")));
        }
        // A host makes one request after another, and one of them can be for its reserve.
        let requests = self.hosts[host].requests - before + 1;
        let limit = REQUEST_MAX.saturating_mul(requests);
        if took > limit && now() - self.hosts[host].since > took {
            let why = format!("B4: h{host} waited {took:?} for an address");
            return Err(self.failure(why));
        }
        let Some(container) = self.containers.get_mut(endpoint) else {
            return Ok(());
        };
        (container.address, container.life) = (Some((ip, offset)), Life::Running);
        let network = container.network.clone();
        let is_other = |(key, other): &(&Key, &Container)| {
            *key != endpoint && other.network == network && other.address == Some((ip, offset))
        };
        let mut running = self.containers.iter();
        let other = running.find(|other| is_other(other) && other.1.life == Life::Running);
        match other {
            Some((other, _)) if !self.may_be_given_twice(&network, ip) => {
                let why = format!("B1: {endpoint} and {other} both have {ip}");
                Err(self.failure(why))
            }
            Some(_) | None => Ok(()),
        }
    }

    pub(crate) fn may_be_given_twice(&self, network: &NetworkId, ip: IpAddr) -> bool {
        self.is_apart || self.forgotten.contains(&(network.clone(), ip))
    }

    /// Records the addresses whose lease no running agent knows: its own host and all others that knew it have failed or are
    /// paused. Another host can get such an address.
    pub(super) fn note_forgotten(&mut self) {
        self.is_apart |= self.is_split();
        let is_up = |host: &&Host| matches!(host.state, State::Up | State::Starting);
        let mut deciding = self.hosts.iter().filter(is_up);
        if !deciding.any(|host| host.decides_from <= now()) {
            return;
        }
        let up = self.hosts.iter().filter(is_up);
        let agents = up.filter_map(|host| host.agent.as_ref());
        let known: Vec<_> = agents.flat_map(Agent::leases).collect();
        for container in self.containers.values() {
            let (host, network) = (&self.hosts[container.host], &container.network);
            let (Some((ip, offset)), Some(agent)) = (container.address, &host.agent) else {
                continue;
            };
            let is_known = known.iter().any(|(of, lease)| {
                let is_own = lease.host == *agent.db.id() && of == network;
                is_own && lease.block.offsets().contains(&offset)
            });
            if !is_up(&host) && !is_known {
                self.forgotten.insert((network.clone(), ip));
            }
        }
        self.note_forgotten_definitions();
    }

    /// Records the containers whose host has reported that another one has their address.
    pub(super) fn note_disconnected(&mut self) -> Result<(), Failure> {
        let agents = self.hosts.iter().filter_map(Host::up);
        let lost: Vec<_> = agents.flat_map(|agent| disconnected(&agent.db)).collect();
        for lost in lost {
            let Some(container) = self.containers.get_mut(&lost.endpoint) else {
                continue;
            };
            let is_new = matches!(container.life, Life::Running | Life::Stopped);
            let Some((ip, _)) = container.address.filter(|_| is_new) else {
                continue;
            };
            (container.address, container.life) = (None, Life::Disconnected);
            self.note(format_args!(
                "# {} loses {ip} to {}",
                lost.endpoint, lost.keeper
            ));
            if !self.may_be_given_twice(&lost.network, ip) {
                let why = format!("B1: {} was disconnected without a partition", lost.endpoint);
                return Err(self.failure(why));
            }
        }
        Ok(())
    }
}
