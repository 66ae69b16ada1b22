//! Random choice of faults and operations for a seed.
//!
//! Each seed has some of the faults. Many runs with a few faults each find more than runs with all of them.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use libnetwork::model::networks::NetworkDraft;
use libnetwork::model::services::ServiceDefinition;
use libnetwork::store::{ChangeError, Run, VipRequest, known_services};
use libnetwork::{Name, NetworkDefinition};
use networkdb::Key;
use overlay_sync::Vni;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::addresses::PLANS;
use crate::agent::{Agent, replace_settings};
use crate::definitions::{Change, Kind, RecordName, Written};
use crate::world::{Failure, Life, REAP, State, World};

/// Longest pause between two operations, in milliseconds.
const PAUSE_MAX: u64 = 1_500;
/// Number of operations between two checks.
const STEPS_PER_CHECK: usize = 40;
/// Names of networks. There are few, so that hosts choose the same ones.
const NETWORKS: [&str; 3] = ["app", "db", "web"];

/// A kind of fault.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
#[value(rename_all = "lower")]
pub enum Fault {
    /// Datagrams are lost.
    Loss,
    /// Datagrams are delayed and reordered.
    Delay,
    /// Datagrams arrive twice.
    Duplication,
    /// Streams are reset.
    Reset,
    /// One direction of a link is cut, or both.
    Cut,
    /// The cluster is partitioned.
    Partition,
    /// Agents crash while their containers run on.
    Crash,
    /// All agents crash, and start in any order.
    CrashAll,
    /// Agents are paused.
    Pause,
    /// Clocks are set back or forward.
    Clock,
    /// Hosts lose their disks and containers.
    LostDisk,
    /// Hosts return with an old copy of their disk.
    OldDisk,
    /// Agents are away for longer than others keep their leases.
    Absence,
    /// An operator removes hosts that are down.
    Removal,
    /// Hosts leave the cluster for good.
    Leave,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// The operations of one seed.
#[derive(Debug)]
pub(crate) struct Swarm {
    rng: StdRng,
    pub faults: Vec<Fault>,
}

fn name(text: &str) -> Name {
    text.to_owned().try_into().expect("a valid name")
}

impl Swarm {
    /// Chooses the faults of a seed.
    pub(crate) fn new(seed: u64, allowed: &[Fault]) -> Self {
        let mut rng = StdRng::seed_from_u64(seed ^ 0xc0_7a_17);
        let chosen = allowed.iter().filter(|_| rng.random_bool(0.3));
        Self {
            faults: chosen.copied().collect(),
            rng,
        }
    }

    /// Chooses the number of hosts.
    pub(crate) fn hosts(&mut self) -> usize {
        self.rng.random_range(2..=6)
    }

    /// Runs all operations and faults, and the checks.
    pub(crate) async fn run(&mut self, world: &mut World, steps: usize) -> Result<(), Failure> {
        let mut left = steps;
        while left > 0 {
            self.set_conditions(world);
            let some = left.min(STEPS_PER_CHECK);
            for _ in 0..some {
                self.step(world).await?;
                let pause = self.rng.random_range(0..=PAUSE_MAX);
                world.wait(Duration::from_millis(pause)).await?;
            }
            self.end_faults(world).await?;
            world.check().await?;
            left -= some;
        }
        let is_failing = self.has(Fault::Absence) && self.rng.random_bool(0.3);
        let failed = is_failing.then(|| self.rng.random_range(0..world.hosts.len()));
        world.check_release(failed).await
    }

    fn has(&self, fault: Fault) -> bool {
        self.faults.contains(&fault)
    }

    fn set_conditions(&mut self, world: &World) {
        let loss = self.rng.random_range(0.01..0.15);
        let duplication = self.rng.random_range(0.01..0.3);
        let delay = Duration::from_millis(self.rng.random_range(2..=50));
        let cluster = &world.cluster;
        if self.has(Fault::Loss) {
            cluster.set_loss(loss);
        }
        if self.has(Fault::Duplication) {
            cluster.set_duplication(duplication);
        }
        if self.has(Fault::Delay) {
            cluster.set_latency(Duration::from_millis(1)..=delay);
        }
    }

    /// Ends all faults, and waits until all hosts are up and all calls have returned.
    async fn end_faults(&mut self, world: &mut World) -> Result<(), Failure> {
        world.note("all faults end");
        let delay = Duration::from_millis(1);
        world.cluster.set_loss(0.0);
        world.cluster.set_duplication(0.0);
        world.cluster.set_latency(delay..=delay);
        world.heal();
        for host in 0..world.hosts.len() {
            match world.hosts[host].state {
                State::Down => world.start(host),
                State::Paused => world.set_paused(host, false),
                State::Starting | State::Up => {}
            }
        }
        world.finish_calls().await?;
        // Their hosts were paused when a call had failed.
        let containers = world.containers.iter();
        let unfinished = containers.filter(|(_, it)| it.life == Life::Starting);
        let unfinished: Vec<Key> = unfinished.map(|(key, _)| key.clone()).collect();
        for endpoint in unfinished {
            world.end_container(&endpoint, true);
        }
        world.finish_calls().await
    }

    /// Returns a random host in a state.
    fn host(&mut self, world: &World, state: State) -> Option<usize> {
        let hosts = (0..world.hosts.len()).filter(|host| world.hosts[*host].state == state);
        hosts.collect::<Vec<_>>().choose(&mut self.rng).copied()
    }

    async fn step(&mut self, world: &mut World) -> Result<(), Failure> {
        if let Some(host) = self.host(world, State::Down)
            && self.rng.random_bool(0.15)
        {
            world.start(host);
        }
        if let Some(host) = self.host(world, State::Paused)
            && self.rng.random_bool(0.15)
        {
            world.set_paused(host, false);
        }
        match self.rng.random_range(0..20) {
            0..8 => {
                for _ in 0..self.rng.random_range(1..=3) {
                    self.run_container(world);
                }
            }
            8..13 => self.change_container(world),
            13..16 => self.change_definition(world),
            _ => return self.fail(world).await,
        }
        Ok(())
    }

    fn run_container(&mut self, world: &mut World) {
        let Some(host) = self.host(world, State::Up) else {
            return;
        };
        let agent = world.hosts[host].agent.as_ref();
        let networks = agent.map(|agent| agent.definitions.network_store.known());
        let networks = networks.unwrap_or_default();
        // Most containers are in one network.
        let Some(network) = networks.iter().nth(self.rng.random_range(0..6) / 4) else {
            return;
        };
        let offset = self.fixed_offset(world, network);
        let endpoint = world.add_container(host, network.id());
        world.run_container(host, &endpoint, offset);
    }

    /// Sometimes chooses a fixed address: at the start of the subnet, at its end, of a container, or of a service.
    fn fixed_offset(&mut self, world: &World, network: &NetworkDefinition) -> Option<u32> {
        let (id, subnets) = (network.id(), network.subnets);
        let used: Vec<u32> = match self.rng.random_range(0..12) {
            0 => (1..20).collect(),
            1 => (subnets.vips().end - 3..=subnets.vips().end).collect(),
            2 => {
                let used = world.containers.values().filter(|it| it.network == id);
                used.filter_map(|it| Some(it.address?.1)).collect()
            }
            3 => {
                let agents = world.hosts.iter().filter_map(|host| host.up());
                let services = agents.flat_map(|agent| known_services(&agent.db));
                let mut vips = Vec::from_iter(services.filter_map(|it| subnets.offset_of(it.vip?)));
                vips.sort_unstable();
                vips
            }
            _ => Vec::new(),
        };
        used.choose(&mut self.rng).copied()
    }

    fn change_container(&mut self, world: &mut World) {
        let keys: Vec<Key> = world.containers.keys().cloned().collect();
        let Some(endpoint) = keys.choose(&mut self.rng) else {
            return;
        };
        let (host, life) = {
            let container = &world.containers[endpoint];
            (container.host, container.life)
        };
        let is_deleted = self.rng.random_bool(0.5);
        match life {
            Life::Running => world.end_container(endpoint, is_deleted),
            Life::Stopped | Life::Disconnected if is_deleted => world.end_container(endpoint, true),
            Life::Stopped | Life::Disconnected => world.run_container(host, endpoint, None),
            Life::Starting | Life::Stopping | Life::Deleting => {}
        }
    }

    fn change_definition(&mut self, world: &mut World) {
        let Some(host) = self.host(world, State::Up) else {
            return;
        };
        let Some(agent) = world.hosts[host].agent.clone() else {
            return;
        };
        let names: Vec<RecordName> = world.definitions.keys().cloned().collect();
        let chosen = names.choose(&mut self.rng).cloned();
        match (self.rng.random_range(0..6), chosen) {
            (0..2, _) | (_, None) => self.create_network(world, host, agent),
            (2..4, _) => self.create_service(world, host, agent),
            (4, Some(name)) if name.0 == Kind::Network => {
                let mtu = self.rng.random_range(1_300..1_400);
                change_network(world, (host, agent), name, mtu);
            }
            (_, Some(name)) => remove(world, (host, agent), name),
        }
    }

    pub(crate) fn create_network(&mut self, world: &mut World, host: usize, agent: Agent) {
        let subject = *NETWORKS.choose(&mut self.rng).expect("three of them");
        let plan = *PLANS.choose(&mut self.rng).expect("nine of them");
        let vni = self.rng.random_bool(0.3);
        let vni = vni.then(|| self.rng.random_range(5_000..5_003));
        let mut new =
            NetworkDraft::new(name(subject), vni.and_then(Vni::new), Some(plan.subnets()));
        new.definition.options = plan.options();
        let what = format!("create network {subject} with {plan:?} and VNI {vni:?}");
        let change = creation(world, what, subject.to_owned());
        world.change(host, change, async move {
            let created = agent
                .definitions
                .network_store
                .create(&new, Run::Real)
                .await;
            let created = created.map_err(|error| error.to_string())?;
            Ok(Written {
                name: (Kind::Network, created.definition.id().to_string()),
                value: Some(created.definition.encode()),
                is_new: created.is_new,
            })
        });
    }

    fn create_service(&mut self, world: &mut World, host: usize, agent: Agent) {
        let networks = agent.definitions.network_store.known();
        let Some(network) = networks.iter().nth(self.rng.random_range(0..6) / 4) else {
            return;
        };
        let offset = self.fixed_offset(world, network);
        let vip = offset.and_then(|offset| network.subnets.addresses(offset).next());
        let vip = vip.map_or(VipRequest::Any, |vip| VipRequest::Fixed(vip.addr()));
        let network = network.id();
        let service = *["api", "cache", "queue"]
            .choose(&mut self.rng)
            .expect("three of them");
        let new = ServiceDefinition::new(network.clone(), name(service));
        let subject = format!("{network}/{service}");
        let change = creation(
            world,
            format!("create service {subject}, VIP {vip:?}"),
            subject,
        );
        world.change(host, change, async move {
            let definitions = &agent.definitions;
            // Like the API, refuse a service whose network has been removed in the meantime.
            let found = definitions.network_store.get(network.as_str()).await;
            found.map_err(|error| error.to_string())?;
            let created = definitions.service_store.create(&new, vip).await;
            let created = created.map_err(|error| error.to_string())?;
            Ok(Written {
                name: (Kind::Service, created.definition.key()),
                value: Some(created.definition.encode()),
                is_new: created.is_new,
            })
        });
    }

    /// Causes a fault, or ends some.
    async fn fail(&mut self, world: &mut World) -> Result<(), Failure> {
        let Some(fault) = self.faults.choose(&mut self.rng).copied() else {
            return Ok(());
        };
        let (up, down) = (self.host(world, State::Up), self.host(world, State::Down));
        match (fault, up, down) {
            (Fault::Reset, Some(host), _) => {
                let name = &world.hosts[host].name;
                world.cluster.reset_streams(name);
            }
            (Fault::Cut | Fault::Partition, ..) if self.rng.random_bool(0.4) => {
                world.heal();
            }
            (Fault::Cut, ..) => self.cut(world),
            (Fault::Partition, ..) => self.split(world),
            (Fault::Crash, Some(host), _) => world.crash(host).await,
            (Fault::CrashAll, ..) => return self.crash_all(world).await,
            (Fault::Pause, Some(host), _) => world.set_paused(host, true),
            (Fault::Clock, ..) => {
                let host = self.rng.random_range(0..world.hosts.len());
                let errors = [-7_200, -3, 0, 3, 7_200];
                let error = *errors.choose(&mut self.rng).expect("five of them");
                world.set_clock(host, error);
            }
            (Fault::LostDisk, Some(host), _) => {
                world.crash(host).await;
                world.lose_disk(host);
            }
            (Fault::OldDisk, Some(host), _) => match world.hosts[host].image {
                Some(_) => {
                    world.crash(host).await;
                    world.restore_disk(host);
                }
                None => world.copy_disk(host),
            },
            (Fault::Absence, Some(host), _) if self.rng.random_bool(0.4) => {
                world.crash(host).await;
                world.wait(REAP + Duration::from_secs(30)).await?;
                for _ in 0..6 {
                    self.run_container(world);
                }
                world.wait(Duration::from_secs(1)).await?;
                world.start(host);
            }
            (Fault::Removal, Some(by), Some(host)) => world.remove_host(by, host).await,
            (Fault::Leave, Some(host), _) => world.leave(host).await,
            _ => {}
        }
        Ok(())
    }

    /// Cuts a link in one direction or both.
    fn cut(&mut self, world: &mut World) {
        let hosts: Vec<usize> = (0..world.hosts.len()).collect();
        let pair: Vec<usize> = hosts.sample(&mut self.rng, 2).copied().collect();
        let is_one_way = self.rng.random_bool(0.5);
        let what = if is_one_way { "from" } else { "between" };
        world.note(format_args!(
            "the link {what} h{} to h{} is cut",
            pair[0], pair[1]
        ));
        world.cut(pair[0], pair[1], is_one_way);
    }

    fn split(&mut self, world: &mut World) {
        let sides = world.hosts.iter();
        let sides: Vec<bool> = sides.map(|_| self.rng.random_bool(0.5)).collect();
        world.note(format_args!("the cluster is split: {sides:?}"));
        for one in 0..sides.len() {
            for two in (0..one).filter(|two| sides[*two] != sides[one]) {
                world.cut(one, two, false);
            }
        }
    }

    async fn crash_all(&mut self, world: &mut World) -> Result<(), Failure> {
        let mut hosts: Vec<usize> = (0..world.hosts.len()).collect();
        hosts.retain(|host| world.hosts[*host].state != State::Starting);
        for host in &hosts {
            world.crash(*host).await;
        }
        while !hosts.is_empty() {
            let next = self.rng.random_range(0..hosts.len());
            world.start(hosts.swap_remove(next));
            let pause = self.rng.random_range(0..=2 * PAUSE_MAX);
            world.wait(Duration::from_millis(pause)).await?;
        }
        Ok(())
    }
}

fn creation(world: &mut World, what: String, subject: String) -> Change {
    Change {
        number: world.next_number(),
        what,
        subject,
        is_creation: true,
        is_current: true,
        is_disputed: false,
    }
}

fn alteration(world: &mut World, host: usize, what: String, name: &RecordName) -> Change {
    Change {
        is_creation: false,
        is_current: world.is_current(host, name),
        ..creation(world, what, world.definitions[name].subject.clone())
    }
}

fn change_network(world: &mut World, (host, agent): (usize, Agent), name: RecordName, mtu: u32) {
    let what = format!("set the MTU of {} to {mtu}", name.1);
    let change = alteration(world, host, what, &name);
    world.change(host, change, async move {
        let changed = replace_settings(&agent.definitions, &name.1, mtu).await;
        let changed = changed.map_err(|error| error.to_string())?;
        Ok(Written {
            name,
            value: Some(changed.encode()),
            is_new: true,
        })
    });
}

fn remove(world: &mut World, (host, agent): (usize, Agent), name: RecordName) {
    let change = alteration(world, host, format!("remove {}", name.1), &name);
    world.change(host, change, async move {
        let definitions = &agent.definitions;
        let removed: Result<(), ChangeError> = match name.1.split_once('/') {
            Some((network, service)) => definitions.remove_service(network, service).await,
            None => definitions.remove_network(&name.1).await,
        };
        removed.map_err(|error| error.to_string())?;
        Ok(Written {
            name,
            value: None,
            is_new: true,
        })
    });
}
