//! Hosts whose reconciler and controller run against an engine and a kernel in memory.
//!
//! Users create, start, stop, rename and remove at random, and `backends` has their services, health checks and MTUs. Meanwhile agents crash or lose their state, engines are late, refuse
//! calls and restart, and a host is cut off. After every 40 operations the faults end, and `check` and `balancing` have the invariants.

mod backends;
mod balancing;
mod check;
mod engine;
mod host;
mod kernel;
mod programs;
mod reuse;
#[cfg(test)]
mod tests;
mod wire;

use std::time::Duration;

use ipnet::IpNet;
use libnetwork::model::networks::NetworkDraft;
use libnetwork::store::Run;
use networkdb::test::Cluster;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::runtime::Builder;
use tokio::time::{sleep, timeout};

use self::engine::{MemoryEngine, REFUSED_NAME};
use self::host::{Host, State};
pub use self::programs::run_programs;
pub use self::reuse::run_reuse;
use crate::Failure;

/// Operations between two checks.
const ROUND: usize = 40;

/// Time without faults before a check. A host takes a minute to give up an address that another one has.
const QUIET: Duration = Duration::from_secs(150);

/// Longest time of a command of the operator.
const COMMAND_MAX: Duration = Duration::from_secs(30);

const NETWORKS: [&str; 5] = ["app", "app", "db", "web", REFUSED_NAME];
const CONTAINERS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// Pauses after an operation, in milliseconds.
const PAUSES: [u64; 6] = [0, 0, 5, 50, 500, 4_000];

#[derive(Debug)]
struct World {
    cluster: Cluster,
    hosts: Vec<Host>,
    rng: StdRng,
    /// This seed has faults after which two containers can have one address: lost state and partitions.
    is_harsh: bool,
    /// An agent has returned while another one was down. It lacks what that one did in its absence, as in a partition.
    have_taken_turns: bool,
    /// Another program has deleted the interfaces of a container, so a request for its address can succeed.
    has_lost_interfaces: bool,
    history: Vec<String>,
}

/// Runs a seed, and describes it.
pub fn run_engines(seed: u64, count: Option<usize>, steps: usize) -> Result<String, Failure> {
    let runtime = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build();
    let runtime = runtime.expect("the system has room for a runtime");
    runtime.block_on(async {
        let (cluster, mut rng) = (Cluster::new(seed), StdRng::seed_from_u64(seed));
        let mut hosts = Vec::new();
        for number in 0..count.unwrap_or(rng.random_range(1..=3)) {
            hosts.push(Host::start(&cluster, format!("h{number}")).await);
        }
        let (is_harsh, history) = (rng.random_bool(0.5), Vec::new());
        let mut world = World {
            cluster,
            hosts,
            rng,
            is_harsh,
            have_taken_turns: false,
            has_lost_interfaces: false,
            history,
        };
        let (mut running, mut backends) = (0, 0);
        for step in 1..=steps {
            world.step().await;
            if step % ROUND == 0 || step == steps {
                world.end_faults().await;
                let checked = check::check(
                    &world.hosts,
                    world.is_harsh || world.have_taken_turns || world.has_lost_interfaces,
                );
                let history = world.history.clone();
                let counts = checked.map_err(|why| Failure { why, history })?;
                (running, backends) = (running + counts[0], backends + counts[1]);
            }
        }
        Ok(format!(
            "{} engines, {running} containers and {backends} backends checked",
            world.hosts.len()
        ))
    })
}

impl World {
    async fn step(&mut self) {
        let index = self.rng.random_range(..self.hosts.len());
        let engine = self.hosts[index].engine.clone();
        let is_down = engine.state.lock().is_down;
        let was_absent = self.hosts[index].run.is_none();
        let done = match self.rng.random_range(0..14) {
            0..2 => self.fault(index).await,
            10..14 => self.change_backend(index).await,
            _ if is_down => self.restart_engine(&engine).await,
            2..5 => self.change_network(index, &engine).await,
            _ => self.change_container(index, &engine).await,
        };
        let has_returned = was_absent && self.hosts[index].run.is_some();
        self.have_taken_turns |= has_returned && self.hosts.iter().any(|it| it.run.is_none());
        let pause = self.pick(&PAUSES);
        self.history
            .push(format!("h{index}: {done}, then {pause} ms"));
        sleep(Duration::from_millis(pause)).await;
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices.choose(&mut self.rng).expect("not empty").clone()
    }

    async fn change_network(&mut self, index: usize, engine: &MemoryEngine) -> String {
        let name = self.pick(&NETWORKS);
        let definitions = self.hosts[index].definitions();
        let found = engine
            .state
            .lock()
            .now
            .networks
            .iter()
            .find(|it| it.name == name)
            .cloned();
        match (self.rng.random_range(0..8), definitions, found) {
            (0 | 1, Some(definitions), _) => {
                let new = NetworkDraft::new(
                    name.to_owned().try_into().expect("a valid name"),
                    None,
                    None,
                );
                let created = timeout(
                    COMMAND_MAX,
                    definitions.network_store.create(&new, Run::Real),
                )
                .await;
                format!(
                    "create {name} in the cluster: {:?}",
                    created.map(|it| it.map(|it| it.is_new))
                )
            }
            (2, Some(definitions), _) => {
                let removed = timeout(COMMAND_MAX, definitions.remove_network(name)).await;
                format!("remove {name} from the cluster: {removed:?}")
            }
            (3 | 4, _, Some(found)) => {
                format!("remove {name}: {:?}", engine.remove(&found.id).await)
            }
            (5, _, _) if name == "web" => format!(
                "create the bridge web: {:?}",
                engine.create(name, None).await
            ),
            _ => {
                // Subnets of users overlap now and then.
                let is_given = self.rng.random_bool(0.5);
                let number = if is_given {
                    self.rng.random_range(0..3)
                } else {
                    3 + self.history.len() % 250
                };
                let subnet: IpNet = format!("172.28.{number}.0/24").parse().expect("a subnet");
                format!(
                    "create {name} with {subnet}: {:?}",
                    engine.create(name, Some((subnet, is_given))).await
                )
            }
        }
    }

    async fn change_container(&mut self, index: usize, engine: &MemoryEngine) -> String {
        let name = format!("{}{index}", self.pick(&CONTAINERS));
        let now = engine.state.lock().now.clone();
        let Some(found) = now.containers.iter().find(|it| it.name == name) else {
            let count = self.pick(&[1, 1, 2]);
            let networks = now.networks.sample(&mut self.rng, count);
            let networks: Vec<String> = networks.map(|it| it.name.clone()).collect();
            if networks.is_empty() {
                return self.change_network(index, engine).await;
            }
            let id = engine.create_container(&name, &networks, self.rng.random_bool(0.5));
            let labels = self.labels();
            engine.edit(&id, |it| it.labels.clone_from(&labels));
            return format!(
                "run {name} in {networks:?} with {labels:?}: {}",
                self.start(index, &id).await
            );
        };
        let id = &found.id;
        match self.rng.random_range(0..7) {
            0 => {
                let other = format!("{}{index}", self.pick(&CONTAINERS));
                // If both exist, they exchange their names.
                engine.change(|state| {
                    for container in &mut state.now.containers {
                        if container.name == name {
                            container.name.clone_from(&other);
                        } else if container.name == other {
                            container.name.clone_from(&name);
                        }
                    }
                });
                format!("rename {name} to {other}")
            }
            1 => {
                engine.stop(id, true).await;
                engine.change(|state| state.now.containers.retain(|it| it.id != *id));
                format!("remove {name}")
            }
            2 => {
                engine.stop(id, true).await;
                format!("stop {name}")
            }
            3 => {
                engine.leave_network(id).await;
                format!("disconnect {name}")
            }
            _ => {
                engine.stop(id, true).await;
                format!("restart {name}: {}", self.start(index, id).await)
            }
        }
    }

    /// Starts a container. Now and then the agent crashes meanwhile.
    async fn start(&mut self, index: usize, id: &str) -> String {
        let offset = self.pick(&[None, None, None, Some(9), Some(253)]);
        let crash = self
            .rng
            .random_bool(0.1)
            .then(|| self.rng.random_range(0..40));
        let (host, cluster) = (&mut self.hosts[index], &self.cluster);
        let engine = host.engine.clone();
        let (started, ()) = tokio::join!(biased; engine.start(id, offset), async {
            if let Some(millis) = crash {
                sleep(Duration::from_millis(millis)).await;
                host.restart(cluster, State::Current).await;
            }
        });
        format!("offset {offset:?}, crash after {crash:?} ms: {started:?}")
    }

    async fn fault(&mut self, index: usize) -> String {
        let kind = self.rng.random_range(0..if self.is_harsh { 10 } else { 6 });
        let (lag, releases) = (self.pick(&[0, 100, 3_000]), self.rng.random_bool(0.5));
        let names: Vec<String> = self.hosts.iter().map(|it| it.name.clone()).collect();
        let (host, cluster) = (&mut self.hosts[index], &self.cluster);
        let engine = host.engine.clone();
        match kind {
            0 => host.crash(cluster).await,
            1 | 2 => host.restart(cluster, State::Current).await,
            3 => engine.state.lock().lag = Duration::from_millis(lag),
            4 => engine.state.lock().failures = 5,
            5 => {
                let containers = engine.state.lock().now.containers.clone();
                engine.change(|state| state.is_down = true);
                for container in containers {
                    engine.stop(&container.id, releases).await;
                }
            }
            6 => host.restart(cluster, State::Lost).await,
            7 => host.back_up(cluster),
            8 => host.restart(cluster, State::Backup).await,
            _ => names
                .iter()
                .filter(|it| **it != host.name)
                .for_each(|other| cluster.cut(&host.name, other)),
        }
        let kinds = [
            "agent crashes",
            "agent restarts",
            "agent restarts",
            "engine is late",
            "engine fails",
            "engine stops",
            "state is lost",
            "backup",
            "backup is restored",
            "cut off",
        ];
        format!("{} (lag {lag} ms, releases {releases})", kinds[kind])
    }

    async fn restart_engine(&self, engine: &MemoryEngine) -> String {
        let with_policy = engine.state.lock().with_policy.clone();
        for id in with_policy {
            // The reconciler has to start those that are refused.
            drop(engine.start(&id, None).await);
        }
        engine.change(|state| {
            state.is_down = false;
            state.now.instance.push('+');
        });
        "engine starts".to_owned()
    }

    async fn end_faults(&mut self) {
        for (index, host) in self.hosts.iter().enumerate() {
            for other in &self.hosts[..index] {
                self.cluster.heal(&host.name, &other.name);
            }
        }
        for index in 0..self.hosts.len() {
            let engine = self.hosts[index].engine.clone();
            if engine.state.lock().is_down {
                self.restart_engine(&engine).await;
            }
            if self.hosts[index].definitions().is_none() {
                self.hosts[index]
                    .restart(&self.cluster, State::Current)
                    .await;
            }
        }
        self.history.push("faults end".to_owned());
        sleep(QUIET).await;
        // The agent keeps trying to start a refused container, which has endpoints during each attempt.
        let between_attempts = async {
            while self.hosts.iter().any(|it| it.engine.is_busy()) {
                sleep(Duration::from_millis(10)).await;
            }
        };
        // An engine that stays busy is checked as it is.
        drop(timeout(COMMAND_MAX, between_attempts).await);
    }
}
