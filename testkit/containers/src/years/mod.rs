//! A cluster that lives for weeks, while its hosts come and go.
//!
//! The machines run the agent's decisions about hosts, keys, encryption and definitions. A day of the database lasts [`DAY`], so that
//! its entries expire as they do over weeks; a power cut lasts real days. After some events all faults end. The invariants:
//!
//! | | |
//! |---|---|
//! | Y1 | A host reports a fault exactly if a member is missing, keys differ or a conflict remains. The remedies lead to `good`. |
//! | Y2 | Then all hosts list exactly the machines that run, and no other node has a lease, a key or a record. |
//! | Y3 | An acknowledged change is in effect, was superseded or is named by a finding, while one disk that had it survives. |
//! | Y4 | No host ever has a plain network, because the cluster encrypts. |
//! | Y5 | A rotation that succeeds has ended the earlier keys on each member that it does not name. Without force it names none. |
//! | Y6 | The original of a copy keeps its identity. |

mod check;
mod commands;
mod events;
mod machine;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use libnetwork::cluster::rotation::Ring;
use networkdb::internal::{Config, NetworkDb, NodeConfig};
use networkdb::test::{Cluster, Disk};
use networkdb::{GossipKey, NodeName};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::runtime::Builder;
use tokio::time::{Instant, sleep, timeout};

use self::commands::Change;
use self::machine::{Agent, File, Machine};
use crate::Failure;
use crate::agent::now;

/// Time for which the database keeps the entries of a failed node. Agents have 24 h.
const DAY: Duration = Duration::from_secs(50);

/// Number of events between two checks.
const ROUND: usize = 20;

/// All machines, and what their operators know.
struct World {
    cluster: Cluster,
    rng: StdRng,
    /// By their place in the network, which gives them their address.
    machines: BTreeMap<String, Machine>,
    /// Places whose machine has died.
    vacant: Vec<String>,
    /// The places on one side of the partition.
    side: Vec<String>,
    changes: Vec<Change>,
    history: Vec<String>,
    started: Instant,
    /// Time for which all machines were off.
    dark: Duration,
    places: Vec<String>,
    /// Ids with which an image has been booted.
    revived: Vec<NodeName>,
    numbers: u16,
}

/// Runs a seed, and describes it.
pub fn run_years(seed: u64, steps: usize) -> Result<String, Failure> {
    simulate(seed, async |world| {
        for step in 1..=steps {
            world.event().await?;
            if step.is_multiple_of(ROUND) || step == steps {
                world.check().await?;
            }
        }
        let days = (now() - world.started - world.dark).as_secs() / DAY.as_secs();
        let days = days + world.dark.as_secs() / 86_400;
        Ok(format!("{} machines in {days} days", world.places.len()))
    })
}

/// Lets ephemeral hosts pass through a cluster, four at a time, each with a container in a /24. No operator acts.
pub fn run_autoscaling(hosts: usize) -> Result<String, Failure> {
    simulate(1, async |world| world.autoscale(hosts).await)
}

fn simulate(
    seed: u64,
    run: impl AsyncFnOnce(&mut World) -> Result<String, String>,
) -> Result<String, Failure> {
    let runtime = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build();
    runtime
        .expect("the system has room for a runtime")
        .block_on(async {
            let mut world = World {
                cluster: Cluster::new(seed),
                rng: StdRng::seed_from_u64(seed),
                machines: BTreeMap::new(),
                vacant: Vec::new(),
                side: Vec::new(),
                changes: Vec::new(),
                history: Vec::new(),
                started: now(),
                dark: Duration::ZERO,
                places: Vec::new(),
                revived: Vec::new(),
                numbers: 0,
            };
            let done = match world.found().await {
                Ok(()) => run(&mut world).await,
                Err(why) => Err(why),
            };
            let history = world.history;
            done.map_err(|why| Failure { why, history })
        })
}

impl World {
    /// Starts an encrypted cluster of three hosts with one network.
    async fn found(&mut self) -> Result<(), String> {
        let key = GossipKey::generate_from(&mut self.rng).to_base64();
        let (first, ring) = (self.new_place(), Ring::parse(&key).expect("a key"));
        self.install(&first, (ring, Vec::new()), false).await?;
        let definitions = self.machines[&first].agent.definitions.clone();
        let encrypted = definitions.encrypt_new_networks(true).await;
        encrypted.map_err(|it| it.to_string())?;
        self.create_first_network(&first).await?;
        for _ in 0..2 {
            let place = self.new_place();
            self.install(&place, self.token(&first), false).await?;
        }
        self.wait(Duration::from_secs(3)).await
    }

    fn note(&mut self, line: impl fmt::Display) {
        let at = (now() - self.started - self.dark).as_secs_f64();
        self.history.push(format!("[{at:9.3}] {line}"));
    }

    fn number(&mut self) -> u16 {
        self.numbers += 1;
        self.numbers
    }

    fn running(&self) -> impl Iterator<Item = (&String, &Agent)> {
        let running = self.machines.iter().filter(|(_, it)| it.is_on);
        running.map(|(place, it)| (place, &it.agent))
    }

    fn pick(&mut self, is_suitable: impl Fn(&Machine) -> bool) -> Option<String> {
        let suitable = self.machines.iter().filter(|(_, it)| is_suitable(it));
        suitable
            .map(|(place, _)| place.clone())
            .choose(&mut self.rng)
    }

    /// Returns the places at which `networkdb token` prints one. It refuses on a host that has never joined.
    async fn token_issuers(&self) -> BTreeSet<String> {
        let mut issuers = BTreeSet::new();
        for (place, agent) in self.running() {
            if agent.definitions.has_cluster().await.is_ok_and(|it| it) {
                issuers.insert(place.clone());
            }
        }
        issuers
    }

    /// Returns the keys and the seeds in a token of a host.
    fn token(&self, place: &str) -> (Ring, Vec<String>) {
        let machine = &self.machines[place];
        let ring = machine.file.ring.lock().clone();
        let seeds = machine.agent.db.cluster_peers().into_iter();
        let seeds = seeds.take(4).map(|it| it.addr.to_string());
        (
            Ring::of_token(&ring.lines(), &ring.former).expect("valid keys"),
            seeds.collect(),
        )
    }

    /// Returns an address that no machine has had, on a random side of the partition.
    fn new_place(&mut self) -> String {
        let place = format!("m{}", self.places.len());
        self.cluster.reserve(&place);
        let is_inside = !self.side.is_empty() && self.rng.random_bool(0.5);
        for other in self
            .places
            .iter()
            .filter(|it| self.side.contains(it) != is_inside)
        {
            self.cluster.cut(&place, other);
        }
        self.side.extend(is_inside.then(|| place.clone()));
        self.places.push(place.clone());
        place
    }

    fn new_name(&mut self) -> NodeName {
        NodeName::new(format!("n{}", self.number())).expect("a short name")
    }

    /// Starts a new machine with a token.
    async fn install(
        &mut self,
        place: &str,
        (ring, seeds): (Ring, Vec<String>),
        is_ephemeral: bool,
    ) -> Result<(), String> {
        let config = NodeConfig {
            node_id: Some(self.new_name()),
            keyring: Some(ring.keyring()),
            join: seeds.clone(),
            protocol: Config {
                reap_interval: DAY / 2,
                node_reap_interval: DAY,
                ..Config::lan()
            },
            ..NodeConfig::default()
        };
        let db = self.cluster.start_with(place, config).await;
        let db = db.map_err(|it| it.to_string())?;
        self.add_machine(place, db, (ring, seeds), is_ephemeral)
            .await
    }

    async fn add_machine(
        &mut self,
        place: &str,
        db: NetworkDb,
        (ring, seeds): (Ring, Vec<String>),
        is_ephemeral: bool,
    ) -> Result<(), String> {
        let file = File::new(ring);
        let agent = self.start_agent(place, db, &file, is_ephemeral).await?;
        let machine = Machine {
            is_on: true,
            agent,
            file,
            seeds,
            is_ephemeral,
            is_copy: false,
            frozen: None,
            snapshot: None,
        };
        self.machines.insert(place.to_owned(), machine);
        Ok(())
    }

    /// Starts the agent on a node. A copy takes an identity of its own first, if it has met its original.
    async fn start_agent(
        &mut self,
        place: &str,
        mut db: NetworkDb,
        file: &Arc<File>,
        is_ephemeral: bool,
    ) -> Result<Agent, String> {
        let mut copy = None;
        loop {
            if let Some(agent) = Agent::start(db.clone(), file, is_ephemeral).await {
                if let Some(copy) = &copy {
                    agent.follow_original(copy).await;
                }
                self.note(format_args!("# {place} runs {}", db.id()));
                return Ok(agent);
            }
            let disk = self.renewed(place, &db).await?;
            copy = Some(db);
            db = self.cluster.restore(place, disk).await.into_node();
        }
    }

    /// Returns the disk of a node that has stopped as a duplicate, with a new identity.
    async fn renewed(&mut self, place: &str, db: &NetworkDb) -> Result<Disk, String> {
        self.note(format_args!(
            "# {place} has stopped as a copy of {}",
            db.id()
        ));
        self.cluster.crash(place).await;
        if let Some(machine) = self.machines.get_mut(place)
            && !std::mem::take(&mut machine.is_copy)
        {
            return Err(format!("Y6: the original on {place} has lost its identity"));
        }
        let (secret, name) = (self.rng.random(), self.new_name());
        Ok(self.cluster.disk(place).with_new_key(secret, Some(name)))
    }

    /// Starts a machine with its own disk, or with another one.
    async fn boot(&mut self, place: &str, disk: Option<Disk>) -> Result<(), String> {
        self.power_off(place).await;
        let frozen = self.machines[place].frozen.clone();
        if frozen.is_some() && disk.is_none() {
            self.forget_changes_of(place).await;
        }
        let machine = &self.machines[place];
        let (file, is_ephemeral) = (Arc::clone(&machine.file), machine.is_ephemeral);
        let disk = disk.or(frozen).unwrap_or_else(|| self.cluster.disk(place));
        let disk = disk.with_settings(file.ring.lock().keyring(), machine.seeds.clone());
        let db = self.cluster.restore(place, disk).await.into_node();
        let agent = self.start_agent(place, db, &file, is_ephemeral).await?;
        let machine = self.machines.get_mut(place).expect("it has just started");
        (machine.agent, machine.is_on) = (agent, true);
        Ok(())
    }

    async fn power_off(&mut self, place: &str) {
        self.cluster.crash(place).await;
        let machine = self.machines.get_mut(place).expect("a known place");
        machine.is_on = false;
        machine.agent.addresses.lock().take();
    }

    /// Lets time pass. Starts copies again that have stopped, as their agent does, and looks for plain networks.
    async fn wait(&mut self, time: Duration) -> Result<(), String> {
        let end = now() + time;
        loop {
            sleep(Duration::from_secs(1).min(end - now())).await;
            let running: Vec<_> = self
                .running()
                .map(|(it, agent)| (it.clone(), agent.clone()))
                .collect();
            for (place, agent) in running {
                let networks = agent.definitions.known_networks();
                if let Some(plain) = networks.iter().find(|it| !it.is_encrypted()) {
                    return Err(format!("Y4: {} is plain on {place}", plain.name));
                }
                if timeout(Duration::ZERO, agent.db.stopped()).await.is_ok() {
                    self.make_room(&place);
                    let disk = self.renewed(&place, &agent.db).await?;
                    self.boot(&place, Some(disk)).await?;
                    self.machines[&place].agent.follow_original(&agent.db).await;
                }
            }
            if now() >= end {
                return Ok(());
            }
        }
    }
}
