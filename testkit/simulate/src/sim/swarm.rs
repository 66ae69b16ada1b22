//! Random choice of faults and operations for a seed.
//!
//! Each seed enables some of the faults, with random severity. This is *swarm testing*: many runs with a few faults each find
//! more than runs with all faults. Operations have their own random generator, so the same scenario with the same seed gives
//! the same run.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use networkdb::Keyring;
use networkdb::internal::Config;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::{Conditions, Disk, Setup};
use crate::check::{Failure, World};
use crate::op::{EntryRef, Op};

/// Longest pause between two operations.
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// Largest number of keys that are written at once; above the queue length at which feeds open.
const BURST_MAX: usize = 2_500;

/// A kind of fault.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
#[value(rename_all = "lower")]
pub enum Fault {
    /// Datagrams are lost.
    Loss,
    /// Datagrams arrive twice.
    Duplication,
    /// Datagrams are delayed and reordered.
    Delay,
    /// The cluster is partitioned.
    Partition,
    /// One direction of a link is blocked.
    OneWay,
    /// Partitions begin and end within a second.
    Flapping,
    /// Links get slower with each message.
    Clog,
    /// Nodes crash and keep their disk.
    Crash,
    /// Nodes stop in good order and start again.
    Stop,
    /// Wall clocks are set back before nodes start again.
    SetBack,
    /// Nodes crash and lose their disk.
    LostState,
    /// Nodes crash and restart from an older state.
    StaleState,
    /// Nodes are paused.
    Pause,
    /// Nodes are suspended together with their clocks.
    Suspend,
    /// Clocks are fast or slow.
    Skew,
    /// Datagrams are corrupted.
    Corruption,
    /// Datagrams are replayed.
    Replay,
    /// Datagrams are forged.
    Forgery,
    /// Records have times far ahead.
    Poison,
    /// Nodes leave the cluster and return.
    Leave,
    /// All nodes restart at once.
    RestartAll,
    /// Only digests are lost.
    LostDigest,
    /// Connections are reset during a transfer.
    StreamReset,
    /// A node writes more at once than it may push.
    Burst,
    /// A member attacks the others with the gossip key.
    Hostile,
    /// Hosts with a data path stop. Those of nodes that crash run on.
    DeadHost,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// Size of a run.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// Nodes.
    pub nodes: usize,
    /// Networks.
    pub networks: usize,
    /// Keys in each network.
    pub keys: usize,
    /// Operations, including faults.
    pub steps: usize,
}

/// The operations of one seed.
#[derive(Debug)]
pub struct Swarm {
    seed: u64,
    size: Size,
    /// Enabled faults, in the order of their definition.
    pub faults: Vec<Fault>,
    rng: StdRng,
    next_value: u64,
    /// Operations that end active faults, and the number of operations until then.
    repairs: Vec<(usize, Op)>,
    /// Nodes that join again after a leave, and the nodes that they join through.
    rejoined: Vec<(usize, usize)>,
    /// Total time of the operations; `None` for short pauses.
    spread: Option<Duration>,
}

impl Swarm {
    /// Chooses the faults of a seed.
    #[must_use]
    pub fn new(seed: u64, size: Size, allowed: &[Fault]) -> Self {
        let mut rng = StdRng::seed_from_u64(seed ^ 0x5eed_5eed_5eed_5eed);
        let chosen = allowed.iter().filter(|_| rng.random_bool(0.35));
        let mut faults: Vec<Fault> = chosen.copied().collect();
        if faults.contains(&Fault::Hostile) {
            // A restarted node accepts forged records with its own name for a while. One whose wall clock is days behind
            // refuses the times of others, because the hostile member moves their clocks to the cap.
            let excluded = [
                Fault::SetBack,
                Fault::Crash,
                Fault::Stop,
                Fault::StaleState,
                Fault::RestartAll,
                Fault::DeadHost,
            ];
            faults.retain(|fault| !excluded.contains(fault));
        }
        Self {
            seed,
            size,
            faults,
            rng,
            next_value: 0,
            repairs: Vec::new(),
            rejoined: Vec::new(),
            spread: None,
        }
    }

    /// Spreads the operations over a long time. Enables the default retention, skewed clocks and suspended hosts.
    #[must_use]
    pub fn spread_over(mut self, time: Duration) -> Self {
        self.spread = Some(time);
        for fault in [Fault::Skew, Fault::Suspend] {
            if !self.has(fault) {
                self.faults.push(fault);
            }
        }
        self
    }

    /// Returns the longest pause between two operations.
    fn pause_max(&self) -> Duration {
        let steps = u32::try_from(self.size.steps).unwrap_or(u32::MAX).max(1);
        // 70 % of the operations are followed by a pause, whose mean is half of the longest.
        self.spread
            .map_or(PAUSE_MAX, |time| time.mul_f64(2.0 / 0.7) / steps)
    }

    fn has(&self, fault: Fault) -> bool {
        self.faults.contains(&fault)
    }

    /// Returns the settings of the run. Gossip is encrypted in 60 % of the runs.
    pub fn setup(&mut self) -> Setup {
        let is_sealed = self.rng.random_bool(0.6);
        let short = Duration::from_secs(self.rng.random_range(40..=70));
        let (reap, node_reap) = match self.spread {
            None => (short, 2 * short),
            Some(_) => (
                Config::lan().reap_interval,
                Config::lan().node_reap_interval,
            ),
        };
        let key = "AAAAAAAAAAAAAAAAAAAAAA==";
        Setup {
            conditions: Conditions::good(),
            config: Config {
                reap_interval: reap,
                node_reap_interval: node_reap,
                stored_reap_interval: node_reap,
                push_direct_max: *[2, 8, 64].choose(&mut self.rng).expect("three of them"),
                // With 1, nearly all writes are sent by feeds.
                feed_from: *[1, 3, 1_024].choose(&mut self.rng).expect("three of them"),
                // With 1, all tombstones are removed as soon as all nodes hold them.
                confirm_from: *[1, 4_096].choose(&mut self.rng).expect("two of them"),
                digest_period: *[500, 3_000]
                    .map(Duration::from_millis)
                    .choose(&mut self.rng)
                    .expect("two of them"),
                ..Config::lan()
            },
            keyring: is_sealed.then(|| Keyring::parse(key).expect("a valid key")),
            has_data_path: self.has(Fault::DeadHost),
            ..Setup::new(self.seed)
        }
    }

    /// Runs all operations and faults, then checks the recovery.
    pub fn run(&mut self, world: &mut World) -> Result<(), Failure> {
        if self.has(Fault::Replay) || self.has(Fault::Forgery) {
            world.sim.record();
        }
        self.prepare(world)?;
        for _ in 0..self.size.steps {
            self.run_due_repairs(world)?;
            let op = self.choose(world);
            for op in op {
                world.apply(&op)?;
            }
            if self.rng.random_bool(0.7) {
                let pause_max = u64::try_from(self.pause_max().as_millis()).unwrap_or(u64::MAX);
                let pause = self.rng.random_range(0..=pause_max);
                world.run_for(Duration::from_millis(pause))?;
            }
        }
        world.end_faults()?;
        self.restore_nodes(world)?;
        world.check_recovery()
    }

    /// Sets the network conditions, the clocks and the first attachments.
    fn prepare(&mut self, world: &mut World) -> Result<(), Failure> {
        let mut percent = |fault, range: std::ops::RangeInclusive<u32>| {
            let value = self.rng.random_range(range);
            if self.faults.contains(&fault) {
                value
            } else {
                0
            }
        };
        let lost = percent(Fault::Loss, 1..=30);
        let doubled = percent(Fault::Duplication, 1..=30);
        let changed = percent(Fault::Corruption, 1..=5);
        let delay = u64::from(percent(Fault::Delay, 5..=200)).max(1);
        world.apply(&Op::Weather(lost, doubled, changed, delay))?;
        for node in 0..self.size.nodes {
            if self.has(Fault::Skew) {
                let rate = self.rng.random_range(900..=1_100);
                world.apply(&Op::Rate(node, rate))?;
            }
            for network in 0..self.size.networks {
                // About three networks per node; one if there are many networks.
                let networks = self.size.networks as f64;
                let share = if networks < 50.0 { 3.0 } else { 1.0 } / networks;
                if self.rng.random_bool(share.min(0.8)) {
                    world.apply(&Op::Attach(node, network))?;
                }
            }
        }
        world.run_for(Duration::from_millis(500))
    }

    fn run_due_repairs(&mut self, world: &mut World) -> Result<(), Failure> {
        for (left, _) in &mut self.repairs {
            *left = left.saturating_sub(1);
        }
        while let Some(index) = self.repairs.iter().position(|(left, _)| *left == 0) {
            let (_, op) = self.repairs.remove(index);
            world.apply(&op)?;
        }
        Ok(())
    }

    fn node(&mut self) -> usize {
        self.rng.random_range(0..self.size.nodes)
    }

    /// Chooses a writer. 90 % are attached to the network, so that most writes succeed.
    fn writer(&mut self, network: usize, world: &World) -> usize {
        let (first, is_any) = (self.node(), self.rng.random_bool(0.1));
        let from_first = (0..self.size.nodes).map(|step| (first + step) % self.size.nodes);
        let mut attached = from_first.filter(|node| world.model.is_attached(*node, network));
        attached.next().filter(|_| !is_any).unwrap_or(first)
    }

    fn pair(&mut self) -> (usize, usize) {
        let from = self.node();
        let to = (from + self.rng.random_range(1..self.size.nodes.max(2))) % self.size.nodes;
        (from, to)
    }

    /// Chooses a fault in 12 % of the steps, otherwise an operation.
    fn choose(&mut self, world: &World) -> Vec<Op> {
        if self.rng.random_bool(0.12)
            && let Some(fault) = self.faults.choose(&mut self.rng).copied()
        {
            return self.inject(fault, world);
        }
        let network = self.rng.random_range(0..self.size.networks);
        let entry = EntryRef {
            node: self.writer(network, world),
            network,
            key: self.rng.random_range(0..self.size.keys),
        };
        self.next_value += 1;
        let value = self.next_value;
        vec![match self.rng.random_range(0..115) {
            0..32 => Op::Create(entry, value),
            32..54 => Op::Update(entry, value),
            54..76 => Op::Delete(entry),
            76..81 => Op::Store(entry, value),
            81..85 => Op::Erase(entry),
            85..94 => Op::Attach(entry.node, network),
            94..100 => Op::Detach(entry.node, network),
            100..110 => Op::Claim(entry, value),
            _ => match world.accepted_claims().choose(&mut self.rng) {
                Some(claim) => Op::Release(*claim),
                None => Op::Claim(entry, value),
            },
        }]
    }

    fn inject(&mut self, fault: Fault, world: &World) -> Vec<Op> {
        let node = self.node();
        let seed = self.rng.random_range(0..1_000_000);
        let later = self.rng.random_range(5..60);
        match fault {
            // Set once for the whole run.
            Fault::Loss | Fault::Duplication | Fault::Delay | Fault::Corruption | Fault::Skew => {
                Vec::new()
            }
            Fault::Partition => self.split(later),
            Fault::Flapping => {
                let count = self.rng.random_range(2..6);
                (0..count).flat_map(|_| self.flap()).collect()
            }
            Fault::OneWay | Fault::Clog => {
                let (from, to) = self.pair();
                self.repairs.push((later, Op::Heal));
                vec![match fault == Fault::Clog {
                    true => Op::Clog(from, to, seed % 100),
                    false => Op::Block(from, to),
                }]
            }
            Fault::Crash => self.crash(node, Disk::Kept, later),
            Fault::Stop => self.end(node, Op::Stop(node), later),
            Fault::SetBack => vec![Op::SetBack(node, seed)],
            Fault::LostState => self.crash(node, Disk::Lost, later),
            Fault::StaleState => self.crash(node, Disk::Stale, later),
            Fault::DeadHost => {
                let mut ops = self.crash(node, Disk::Kept, later);
                ops.push(Op::StopHost(node));
                ops
            }
            Fault::Pause => {
                self.repairs.push((later, Op::Resume(node)));
                vec![Op::Pause(node)]
            }
            Fault::Suspend => {
                self.repairs.push((later, Op::Resume(node)));
                vec![Op::Suspend(node)]
            }
            Fault::Replay => vec![Op::Replay(seed); 3],
            Fault::Forgery => vec![Op::Forge(node, seed), Op::Forge(node, seed + 1)],
            Fault::Poison => {
                let network = self.rng.random_range(0..self.size.networks);
                let power = *[20, 39, 41, 62]
                    .choose(&mut self.rng)
                    .expect("four of them");
                vec![Op::Poison(node, network, power)]
            }
            Fault::Leave => {
                // The first three are in every bootstrap list, so the others would make them join again.
                let (through, node) = (self.rng.random_range(0..3), node.max(3));
                if node >= self.size.nodes {
                    return Vec::new();
                }
                self.repairs.push((later, Op::Join(node, through)));
                self.rejoined.push((node, through));
                vec![Op::Leave(node)]
            }
            Fault::LostDigest => {
                self.repairs.push((later, Op::Digests(0)));
                vec![Op::Digests(self.rng.random_range(50..=100))]
            }
            Fault::StreamReset => vec![Op::Cut(node, self.rng.random_range(0..6))],
            Fault::Burst => {
                let network = self.rng.random_range(0..self.size.networks);
                let keys = self.rng.random_range(1_100..BURST_MAX);
                vec![Op::Burst(node, network, keys)]
            }
            Fault::Hostile => vec![Op::Attack(node, seed)],
            Fault::RestartAll => self.restart_all(world),
        }
    }

    fn split(&mut self, later: usize) -> Vec<Op> {
        let share = self.rng.random_range(0.1..0.6);
        let all = 0..self.size.nodes;
        let group: Vec<usize> = all.filter(|_| self.rng.random_bool(share)).collect();
        self.repairs.push((later, Op::Heal));
        vec![Op::Split(group)]
    }

    fn flap(&mut self) -> Vec<Op> {
        let mut ops = self.split(1);
        ops.push(Op::Run(self.rng.random_range(1..1_000)));
        ops.push(Op::Heal);
        ops.push(Op::Run(self.rng.random_range(1..1_000)));
        ops
    }

    fn crash(&mut self, node: usize, disk: Disk, later: usize) -> Vec<Op> {
        self.end(node, Op::Crash(node, disk), later)
    }

    /// Ends the run of a node, and starts it again later.
    fn end(&mut self, node: usize, op: Op, later: usize) -> Vec<Op> {
        self.repairs.push((later, Op::Start(node)));
        vec![op]
    }

    fn restart_all(&mut self, world: &World) -> Vec<Op> {
        let (up, is_orderly) = (world.sim.up(), self.rng.random_bool(0.5));
        let end = up.iter().map(|node| match is_orderly {
            true => Op::Stop(*node),
            false => Op::Crash(*node, Disk::Kept),
        });
        let start = up.iter().map(|node| Op::Start(*node));
        end.chain(start).collect()
    }

    /// Restarts most of the nodes that are down or have left, and always the first.
    fn restore_nodes(&mut self, world: &mut World) -> Result<(), Failure> {
        for node in 0..self.size.nodes {
            let returns = node == 0 || self.rng.random_bool(0.7);
            if world.sim.engine_if_up(node).is_none() && returns {
                world.apply(&Op::Start(node))?;
            }
            if world.sim.is_running(node) && !world.is_in_cluster(node) && returns {
                world.apply(&Op::Join(node, usize::from(node == 0)))?;
            }
        }
        // A node whose only known address stays down could never join.
        for (node, through) in std::mem::take(&mut self.rejoined) {
            let is_out = !world.sim.is_running(node) || !world.is_in_cluster(node);
            if !is_out && world.sim.engine_if_up(through).is_none() {
                world.apply(&Op::Join(node, 0))?;
            }
        }
        Ok(())
    }
}
