//! Hosts whose programs use discovery, an exposed network and multicast.
//!
//! Each host has a proxy that follows its list. Replicas start, stop and fail, agents stop, hosts die, and tunnels break. `check` has
//! the invariants, which hold while the faults last as well as after them.

mod check;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use libnetwork::NetworkDefinition;
use libnetwork::discovery::Listing;
use libnetwork::engine::{Container, Health};
use libnetwork::model::networks::{NetworkDraft, NetworkOptions};
use libnetwork::store::Run;
use networkdb::test::Cluster;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::runtime::Builder;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::PAUSES;
use super::host::{Host, State};
use super::wire::{Port, Wire};
use crate::Failure;

/// Operations between two checks.
const ROUND: usize = 10;

/// Time after a fault in which requests stop failing, and in which a proxy that has started gets its first list.
const REACTION: Duration = Duration::from_secs(10);
const FIRST_LIST: Duration = Duration::from_secs(30);

/// Time without faults before the lists must be exact. It covers the longest pause between two calls to a missing host.
const QUIET: Duration = Duration::from_secs(70);

/// The lists that a proxy has got since the last check, the latest one last.
type Lists = Arc<Mutex<Vec<Vec<Listing>>>>;

/// A host with its proxy.
#[derive(Debug)]
struct Machine {
    host: Host,
    port: Port,
    lists: Lists,
    proxy: JoinSet<()>,
    is_exposed: bool,
}

#[derive(Debug)]
struct World {
    cluster: Cluster,
    machines: Vec<Machine>,
    wire: Arc<Mutex<Wire>>,
    network: NetworkDefinition,
    rng: StdRng,
    history: Vec<String>,
}

/// Runs a seed, and describes it.
pub fn run_programs(seed: u64, hosts: Option<usize>, steps: usize) -> Result<String, Failure> {
    let runtime = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build();
    let runtime = runtime.expect("the system has room for a runtime");
    runtime.block_on(async {
        let mut world = World::new(seed, hosts).await;
        match world.run(steps).await {
            Ok(count) => Ok(format!(
                "{} hosts, {count} entries checked",
                world.machines.len()
            )),
            Err(why) => Err(Failure {
                why,
                history: world.history,
            }),
        }
    })
}

impl Machine {
    /// Lets the proxy connect to the agent that has just started.
    fn connect(&mut self, network: &NetworkDefinition) {
        let (Some(run), id, lists) = (&self.host.run, network.id(), Arc::clone(&self.lists)) else {
            return;
        };
        let (controller, definitions) =
            (run.controller.clone(), run.driver.agent.definitions.clone());
        self.proxy.spawn(async move {
            loop {
                // The socket tries again after an error.
                drop(
                    controller
                        .follow_listings(&id, &definitions, |it| lists.lock().push(it))
                        .await,
                );
                sleep(Duration::from_secs(1)).await;
            }
        });
    }
}

impl World {
    async fn new(seed: u64, hosts: Option<usize>) -> Self {
        let (cluster, mut rng) = (Cluster::new(seed), StdRng::seed_from_u64(seed));
        let (wire, mut machines) = (Arc::<Mutex<Wire>>::default(), Vec::new());
        for number in 0..hosts.unwrap_or(rng.random_range(2..=4)) {
            let port = Port(Arc::clone(&wire), number);
            let host = Host::start_at(&cluster, format!("h{number}"), Some(port.clone())).await;
            machines.push(Machine {
                host,
                port,
                lists: Lists::default(),
                proxy: JoinSet::new(),
                is_exposed: false,
            });
        }
        sleep(REACTION).await;
        let (definitions, mut options) = (
            machines[0].host.definitions().expect("it runs"),
            NetworkOptions::default(),
        );
        options.multicast = true;
        options
            .set_discovery(true, &[])
            .expect("the default prefixes are valid");
        let mut new = NetworkDraft::new(
            "app".to_owned().try_into().expect("a valid name"),
            None,
            None,
        );
        new.definition.options = options;
        let created = definitions.network_store.create(&new, Run::Real).await;
        let network = created.expect("all hosts run").definition;
        sleep(REACTION).await;
        machines.iter_mut().for_each(|it| it.connect(&network));
        Self {
            cluster,
            machines,
            wire,
            network,
            rng,
            history: Vec::new(),
        }
    }

    /// Returns the number of entries that were checked.
    async fn run(&mut self, steps: usize) -> Result<usize, String> {
        let mut count = 0;
        for step in 1..=steps {
            let index = self.rng.random_range(..self.machines.len());
            let done = match self.rng.random_range(0..10) {
                _ if self.wire.lock().dead.contains(&index) => self.boot(index).await,
                0..3 if step > ROUND / 2 => self.fault(index).await,
                3 => self.expose(index).await,
                4 | 5 => self.change_health(index),
                _ => self.change_container(index).await,
            };
            let pause = self.pick(&PAUSES);
            self.history
                .push(format!("h{index}: {done}, then {pause} ms"));
            sleep(Duration::from_millis(pause)).await;
            if step % ROUND == 0 || step == steps {
                self.await_reaction().await?;
                check::check_reaction(self)?;
                self.end_faults().await;
                count += check::check_lists(self)?;
                check::check_access(self)?;
                self.restart_agents().await?;
            }
        }
        Ok(count)
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices.choose(&mut self.rng).expect("not empty").clone()
    }

    /// Waits until each running agent has a list, and then for the time that it has to react.
    async fn await_reaction(&self) -> Result<(), String> {
        let is_waiting = |it: &Machine| it.host.run.is_some() && it.lists.lock().is_empty();
        let listed = timeout(FIRST_LIST, async {
            while self.machines.iter().any(is_waiting) {
                sleep(Duration::from_millis(100)).await;
            }
        });
        listed.await.map_err(|_| "D2: a proxy gets no list")?;
        sleep(REACTION).await;
        Ok(())
    }

    async fn change_container(&mut self, index: usize) -> String {
        let (engine, all) = (
            self.machines[index].host.engine.clone(),
            self.machines[index].host.containers(),
        );
        let (name, time) = (
            self.pick(&["web", "web", "api", "side"]),
            self.history.len(),
        );
        let found = all.iter().find(|it| it.name == name);
        if let Some(Container { id, .. }) = found {
            engine.stop(id, true).await;
            engine.change(|state| state.now.containers.retain(|it| it.id != *id));
            if self.rng.random_bool(0.5) {
                return format!("remove {name}");
            }
        }
        let owner = all.iter().find(|it| name == "side" && it.name == "web");
        let networks = Vec::from_iter(owner.is_none().then(|| "app".to_owned()));
        let labels = [("networkdb.service", "api")]
            .into_iter()
            .filter(|_| name == "api");
        let id = engine.create_container(name, &networks, false);
        engine.edit(&id, |it| {
            it.labels = labels
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .collect();
            (it.details.started, it.details.image) = (time.to_string(), format!("h{index}-{time}"));
            (it.details.ports, it.details.shares) =
                (["80".to_owned()].into(), owner.map(|it| it.id.clone()));
        });
        format!(
            "run {name} as h{index}-{time}: {:?}",
            engine.start(&id, None).await
        )
    }

    fn change_health(&mut self, index: usize) -> String {
        let (engine, all) = (
            self.machines[index].host.engine.clone(),
            self.machines[index].host.containers(),
        );
        let running: Vec<_> = all
            .iter()
            .filter_map(|it| Some((it, it.namespace.as_ref()?)))
            .collect();
        let Some((container, path)) = running.choose(&mut self.rng) else {
            return "no container runs".to_owned();
        };
        if self.rng.random_bool(0.7) {
            let mut deaf = engine.kernel.deaf.lock();
            let stops = !deaf.remove(*path) && deaf.insert((*path).clone());
            return format!("the server of {} stops: {stops}", container.name);
        }
        let health = self.pick(&[Health::Healthy, Health::Unhealthy, Health::Paused]);
        engine.edit(&container.id, |it| {
            (it.health, it.is_ready) = (Some(health), health == Health::Healthy)
        });
        format!("{} is {health:?}", container.name)
    }

    async fn expose(&mut self, index: usize) -> String {
        let machine = &mut self.machines[index];
        let Some(run) = &machine.host.run else {
            return "expose finds no agent".to_owned();
        };
        let done = match machine.is_exposed {
            true => run
                .controller
                .unexpose(&self.network.id())
                .await
                .map_err(|it| it.to_string()),
            false => run
                .controller
                .expose("app")
                .await
                .map(drop)
                .map_err(|it| it.to_string()),
        };
        machine.is_exposed ^= done.is_ok();
        format!("exposed: {}, {done:?}", machine.is_exposed)
    }

    async fn fault(&mut self, index: usize) -> String {
        let other = (index + self.rng.random_range(1..self.machines.len())) % self.machines.len();
        match self.rng.random_range(0..6) {
            0 => self.stop(index).await,
            1 | 2 => self.start(index).await,
            3 => {
                self.stop(index).await;
                self.wire.lock().dead.insert(index);
                "the host dies".to_owned()
            }
            4 => {
                self.wire
                    .lock()
                    .cuts
                    .insert((index.min(other), index.max(other)));
                format!("the tunnel to h{other} breaks")
            }
            _ => {
                for other in (0..self.machines.len()).filter(|it| *it != index) {
                    self.wire
                        .lock()
                        .cuts
                        .insert((index.min(other), index.max(other)));
                    self.cluster.cut(&format!("h{index}"), &format!("h{other}"));
                }
                "the host is cut off".to_owned()
            }
        }
    }

    async fn stop(&mut self, index: usize) -> String {
        let machine = &mut self.machines[index];
        machine.proxy.shutdown().await;
        machine.host.crash(&self.cluster).await;
        "the agent stops".to_owned()
    }

    async fn start(&mut self, index: usize) -> String {
        self.stop(index).await;
        let machine = &mut self.machines[index];
        machine.host.restart(&self.cluster, State::Current).await;
        machine.lists = Lists::default();
        machine.connect(&self.network);
        "the agent starts".to_owned()
    }

    /// Starts a dead host, whose containers and interfaces have ended.
    async fn boot(&mut self, index: usize) -> String {
        let engine = self.machines[index].host.engine.clone();
        for container in self.machines[index].host.containers() {
            engine.stop(&container.id, false).await;
        }
        engine.kernel.links.lock().clear();
        self.wire.lock().dead.remove(&index);
        self.start(index).await;
        "the host boots".to_owned()
    }

    async fn end_faults(&mut self) {
        self.wire.lock().cuts.clear();
        for index in 0..self.machines.len() {
            (0..index).for_each(|other| {
                self.cluster
                    .heal(&format!("h{index}"), &format!("h{other}"))
            });
            if self.wire.lock().dead.contains(&index) {
                self.boot(index).await;
            } else if self.machines[index].host.run.is_none() {
                self.start(index).await;
            }
        }
        self.history.push("faults end".to_owned());
        sleep(QUIET).await;
    }

    /// Stops and starts some agents of a sound cluster, and checks that no proxy loses a route.
    async fn restart_agents(&mut self) -> Result<(), String> {
        let routes: Vec<BTreeSet<String>> = self
            .machines
            .iter()
            .map(|it| check::working(self, it))
            .collect();
        for machine in &self.machines {
            let mut lists = machine.lists.lock();
            let older = lists.len().saturating_sub(1);
            lists.drain(..older);
        }
        let mut operations: Vec<_> = (0..3)
            .map(|_| {
                (
                    self.rng.random_range(..self.machines.len()),
                    self.rng.random_bool(0.5),
                )
            })
            .collect();
        operations.extend((0..self.machines.len()).map(|index| (index, true)));
        for (number, (index, starts)) in operations.into_iter().enumerate() {
            let done = match starts {
                true if number >= 3 && self.machines[index].host.run.is_some() => continue,
                true => self.start(index).await,
                false => self.stop(index).await,
            };
            let pause = self.pick(&[0, 1, 8, 8, 70]);
            self.history
                .push(format!("h{index}: {done}, then {pause} s"));
            sleep(Duration::from_secs(pause)).await;
            check::check_routes(self, &routes)?;
        }
        sleep(2 * REACTION).await;
        check::check_routes(self, &routes)
    }
}
