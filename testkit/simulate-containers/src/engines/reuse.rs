//! Clients that remember the address of each name for ever, while containers, engines and agents come and go.
//!
//! | | |
//! |---|---|
//! | R1 | An address never passes to a container of another name, unless the subnet has run out of unused addresses. |
//! | R2 | A container that restarts alone keeps its address while all agents run, also next to stopped containers. |

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use libnetwork::controller::PlugRequest;
use libnetwork::engine::Container;
use libnetwork::model::ipam::pool::UNUSED_TIME;
use networkdb::test::Cluster;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::runtime::Builder;
use tokio::time::{sleep, timeout};

use super::host::{Host, State};
use super::{COMMAND_MAX, CONTAINERS, PAUSES};
use crate::Failure;

const NETWORK: &str = "app";

/// A default subnet, one that a user has chosen, and one that runs out.
const SUBNETS: [&str; 3] = ["10.7.0.0/20", "172.28.0.0/24", "172.28.0.0/28"];

/// Time in which the hosts agree after an agent has started.
const SETTLED: Duration = Duration::from_secs(15);

#[derive(Debug)]
struct World {
    cluster: Cluster,
    hosts: Vec<Host>,
    rng: StdRng,
    subnet: IpNet,
    /// The name that each address had last.
    remembered: BTreeMap<IpAddr, String>,
    /// The subnet is small, and a fault or a pause may have put some of its unused addresses out of reach.
    is_short: bool,
    /// Number of the restarts that R2 has judged.
    restarts: usize,
    history: Vec<String>,
}

/// Runs a seed, and describes it.
pub fn run_reuse(seed: u64, count: Option<usize>, steps: usize) -> Result<String, Failure> {
    let runtime = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build();
    let runtime = runtime.expect("the system has room for a runtime");
    runtime.block_on(async {
        let mut world = World::new(seed, count).await;
        for _ in 0..steps {
            if let Err(why) = world.step().await {
                let history = world.history;
                return Err(Failure { why, history });
            }
        }
        let (subnet, used, restarts) = (world.subnet, world.remembered.len(), world.restarts);
        Ok(format!(
            "{used} addresses of {subnet} and {restarts} restarts checked"
        ))
    })
}

impl World {
    async fn new(seed: u64, count: Option<usize>) -> Self {
        let (cluster, mut rng) = (Cluster::new(seed), StdRng::seed_from_u64(seed));
        let mut hosts = Vec::new();
        for number in 0..count.unwrap_or(rng.random_range(1..=3)) {
            hosts.push(Host::start(&cluster, format!("h{number}")).await);
        }
        let subnet = SUBNETS[usize::try_from(seed % 3).expect("a small number")];
        let subnet = subnet.parse().expect("a subnet");
        let created = hosts[0].engine.create(NETWORK, Some((subnet, true))).await;
        created.expect("the cluster has no other network");
        sleep(SETTLED).await;
        Self {
            cluster,
            hosts,
            rng,
            subnet,
            remembered: BTreeMap::new(),
            is_short: false,
            restarts: 0,
            history: Vec::new(),
        }
    }

    async fn step(&mut self) -> Result<(), String> {
        let index = self.rng.random_range(..self.hosts.len());
        let name = CONTAINERS.choose(&mut self.rng).expect("not empty");
        let name = format!("{name}{index}");
        let is_down = self.hosts[index].engine.state.lock().is_down;
        let done = match self.rng.random_range(0..12) {
            0 if self.hosts[index].run.is_some() => self.fault(index).await,
            _ if self.hosts[index].run.is_none() && self.rng.random_bool(0.5) => {
                self.restart_agent(index, State::Current).await
            }
            _ if is_down => self.start_stopped(index).await,
            1 => self.start_stopped(index).await,
            2 => self.plug(index, &format!("p{name}")).await?,
            _ => self.change(index, &name).await?,
        };
        let pause = *PAUSES.choose(&mut self.rng).expect("not empty");
        self.history
            .push(format!("h{index}: {done}, then {pause} ms"));
        sleep(Duration::from_millis(pause)).await;
        let containers = self.hosts.iter().flat_map(Host::containers);
        let mut running =
            Vec::from_iter(containers.filter_map(|it| Some((address_of(&it)?, it.name))));
        // Of containers that start together, some can take the last unused addresses.
        running.sort_by_key(|(address, _)| self.remembered.contains_key(address));
        running
            .iter()
            .try_for_each(|(address, name)| self.remember(*address, name))
    }

    /// Checks R1 for a container that runs.
    fn remember(&mut self, address: IpAddr, name: &str) -> Result<(), String> {
        // The gateway has one of the addresses.
        let has_run_out = self.is_short || self.remembered.len() + 1 == self.subnet.hosts().count();
        match self.remembered.insert(address, name.to_owned()) {
            Some(earlier) if earlier != name && !has_run_out => Err(format!(
                "R1: a client of {earlier} reaches {name} at {address}"
            )),
            Some(_) | None => Ok(()),
        }
    }

    async fn change(&mut self, index: usize, name: &str) -> Result<String, String> {
        let engine = self.hosts[index].engine.clone();
        let find = || {
            let containers = engine.state.lock().now.containers.clone();
            containers.into_iter().find(|it| it.name == name)
        };
        let Some(found) = find() else {
            // One without a network is connected later, while it runs.
            let networks = Vec::from_iter(self.rng.random_bool(0.8).then(|| NETWORK.to_owned()));
            let id = engine.create_container(name, &networks, false);
            let started = engine.start(&id, None).await;
            return Ok(format!("run {name} in {networks:?}: {started:?}"));
        };
        let id = &found.id;
        if found.is_running && found.attachments.is_empty() {
            let connected = engine.connect(id, NETWORK).await;
            return Ok(format!("connect {name}: {connected:?}"));
        }
        engine.stop(id, true).await;
        let action = self.rng.random_range(0..3);
        if action == 0 {
            engine.change(|state| state.now.containers.retain(|it| it.id != *id));
            return Ok(format!("remove {name}"));
        }
        if action == 1 && found.is_running {
            return Ok(format!("stop {name}"));
        }
        let started = engine.start(id, None).await;
        let before = address_of(&found).filter(|_| self.hosts.iter().all(|it| it.run.is_some()));
        let after = find().as_ref().and_then(address_of);
        self.restarts += usize::from(before.is_some());
        match before.is_none_or(|it| after == Some(it)) {
            true => Ok(format!("restart {name}: {started:?}")),
            false => Err(format!("R2: {name} had {before:?}, and has {after:?}")),
        }
    }

    /// Starts all stopped containers of an engine at once, as Compose does, and an engine that starts.
    async fn start_stopped(&self, index: usize) -> String {
        let engine = &self.hosts[index].engine;
        let started = engine.start_all().await;
        engine.change(|state| {
            if std::mem::take(&mut state.is_down) {
                state.now.instance.push('+');
            }
        });
        format!("start all: {started:?}")
    }

    /// Runs a short container of a runtime that calls the plugin, which names it.
    async fn plug(&mut self, index: usize, name: &str) -> Result<String, String> {
        let host = &self.hosts[index];
        let Some(run) = &host.run else {
            return Ok("the plugin finds no agent".to_owned());
        };
        let id = format!("plugged{}", self.history.len());
        let mut request = PlugRequest::default();
        (request.plug.engine, request.plug.container) = ("runtime".to_owned(), id.clone());
        (request.namespace, request.interface) = (PathBuf::from(&id), "eth0".to_owned());
        request.names = vec![name.to_owned()];
        host.engine.kernel.create_namespace(id.as_ref());
        let plugged = timeout(COMMAND_MAX, run.controller.plug(NETWORK, request)).await;
        let address = plugged
            .ok()
            .and_then(|it| Some(it.ok()?.addresses[0].addr()));
        let unplugged = run.controller.unplug("runtime", &id, "eth0").await;
        host.engine.kernel.end_namespace(id.as_ref());
        address.map_or(Ok(()), |it| self.remember(it, name))?;
        Ok(format!("plug {name} at {address:?}, unplug: {unplugged:?}"))
    }

    async fn fault(&mut self, index: usize) -> String {
        let engine = self.hosts[index].engine.clone();
        let are_all_up = self.hosts.iter().all(|it| it.run.is_some());
        let is_small = self.subnet.prefix_len() > 24;
        match self.rng.random_range(0..6) {
            // Two agents that run in turns are like a partition.
            0 if are_all_up => {
                self.is_short |= is_small;
                self.hosts[index].crash(&self.cluster).await;
                "agent crashes".to_owned()
            }
            1 if are_all_up => self.restart_agent(index, State::Current).await,
            2 if are_all_up && self.hosts.len() > 1 => {
                self.is_short |= is_small;
                self.restart_agent(index, State::Lost).await
            }
            3 => {
                self.is_short |= is_small;
                sleep(UNUSED_TIME + SETTLED).await;
                "unused blocks end".to_owned()
            }
            4 => {
                engine.state.lock().lag = Duration::from_secs(3);
                "engine is late".to_owned()
            }
            _ => {
                let releases = self.rng.random_bool(0.5);
                engine.change(|state| state.is_down = true);
                for container in self.hosts[index].containers() {
                    engine.stop(&container.id, releases).await;
                }
                format!("engine stops (releases {releases})")
            }
        }
    }

    async fn restart_agent(&mut self, index: usize, state: State) -> String {
        self.hosts[index].restart(&self.cluster, state).await;
        sleep(SETTLED).await;
        format!("agent starts with the state {state:?}")
    }
}

fn address_of(container: &Container) -> Option<IpAddr> {
    container.attachments.first()?.address
}
