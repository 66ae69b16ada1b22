//! A cluster that lives for weeks, while its hosts come and go.
//!
//! The machines run the agent's decisions about addresses, paths, hosts, keys, encryption and definitions, and its findings. A day of the database lasts [`DAY`], so that
//! its entries expire as they do over weeks; a power cut lasts real days. After some events all faults end. The invariants:
//!
//! | | |
//! |---|---|
//! | Y1 | The remedies of the findings lead to a cluster in which all hosts are `good`. |
//! | Y2 | Then all hosts list exactly the machines that run, and no other node has a lease, a key or a record. |
//! | Y3 | An acknowledged change is in effect, was superseded or is named by a finding, while one disk that had it survives. |
//! | Y4 | No host ever has a plain network, because the cluster encrypts. |
//! | Y5 | A rotation that succeeds has ended the earlier keys on each member that it does not name. Without force it names none. |
//! | Y6 | The original of a copy keeps its identity. |
//! | Y7 | Two groups with a common key join by themselves if a host of one knows an address or a name at which it reaches the other. Members with a direct or a relayed path get a tunnel. |
//! | Y8 | A host without a copy never changes its identity. |
//! | Y9 | A host reports a missing path to another one exactly if their tunnel does not work. |
//! | Y10 | No host ever reports a blocked port that no firewall blocks. |
//! | Y11 | After a quiet period, a host is `good` only if all works that it can know of, and has a finding about each host that it does not work with. |
//! | Y12 | Then each finding names a cause that the simulation has made. One about a pair of hosts exists only if that pair does not work. |
//! | Y13 | A node that has left stays out until its operator has it join. |

mod boot;
mod check;
mod commands;
mod events;
mod machine;
mod net;
mod paths;
mod places;
mod probes;
mod remedies;
mod strangers;
mod tokens;
mod truth;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use libnetwork::hosts::membership::address::Stored;
use libnetwork::keys::rotation::Ring;
use networkdb::test::Cluster;
use networkdb::{GossipKey, NodeId, NodeName};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::runtime::Builder;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::commands::Change;
use self::machine::{Agent, File, Machine, Settings};
use self::net::{Model, Net};
use crate::Failure;
use crate::agent::now;

/// Time for which the database keeps the entries of a failed node. Agents have 24 h.
const DAY: Duration = Duration::from_secs(50);

/// The same in every third seed. Its nodes forget nothing, which would end some faults.
const LONG_DAY: Duration = Duration::from_secs(3_600);

/// Number of the first machines, unless another one is given.
const FEW: usize = 3;

/// Number of events between two checks.
const ROUND: usize = 20;

/// All machines, and what their operators know.
struct World {
    cluster: Cluster,
    net: Arc<Net>,
    day: Duration,
    homes: Vec<Model>,
    /// A copy may keep running alongside its original, although there are routers.
    has_twins: bool,
    /// Number of the machines that found the cluster. It then has one less at least, and two more at most.
    size: usize,
    /// The hosts have containers, so they probe their tunnels.
    has_containers: bool,
    /// The last time at which a running host may have lost its way to another one.
    disturbed: Option<Instant>,
    /// The last time at which a firewall, a router or a link has changed.
    rerouted: Option<Instant>,
    has_failed_rotation: bool,
    /// The hosts that have got their key from a rotation that left others out.
    partly_rotated: Vec<NodeId>,
    /// The place of a revoked host that still runs.
    revoked: Option<String>,
    /// The original of the last copy that may have been a twin for some seconds, and the time of its start.
    copied: Option<(NodeId, Instant)>,
    /// The last time at which a router was restarted because it misled.
    freed: Option<Instant>,
    /// Gets a signal when an agent must start again.
    ended: Arc<Notify>,
    /// An operator has removed a running host since the last check.
    has_mistaken: bool,
    /// The hosts that were removed by mistake. The operator invites them again at each check.
    mistaken: Vec<networkdb::internal::NodeTag>,
    rng: StdRng,
    /// By their place in the network, which gives them their address.
    machines: BTreeMap<String, Machine>,
    /// Places whose machine has died.
    vacant: Vec<String>,
    /// The places on one side of the partition.
    side: Vec<String>,
    changes: Vec<Change>,
    /// The addresses that containers have got.
    assigned: Vec<String>,
    history: Vec<String>,
    started: Instant,
    /// Time for which all machines were off.
    dark: Duration,
    places: Vec<String>,
    /// Ids with which an image has been booted.
    revived: Vec<NodeName>,
    /// Ids that may be listed in any state after their death: those, and the ones that were removed by mistake.
    excused: Vec<NodeName>,
    numbers: u16,
}

/// Runs a seed, and describes it. Every tenth one has no routers. `has_twins` allows copies that hosts behind routers may not notice.
pub fn run_years(
    seed: u64,
    hosts: Option<usize>,
    steps: usize,
    has_twins: bool,
) -> Result<String, Failure> {
    let homes = places::homes(&mut StdRng::seed_from_u64(!seed), !seed.is_multiple_of(10));
    simulate(
        seed,
        hosts.unwrap_or(FEW),
        homes,
        has_twins,
        async |world| {
            if seed % 7 == 1 {
                world.boot_with_slow_tunnels().await?;
            } else if hosts.is_some() {
                // Many hosts have joined at once, and nothing else has happened.
                world.check().await?;
            }
            for step in 1..=steps {
                world.event().await?;
                if step.is_multiple_of(ROUND) || step == steps {
                    world.check().await?;
                    world.meet_stranger().await?;
                }
            }
            let days = (now() - world.started - world.dark).as_secs() / world.day.as_secs();
            let days = days + world.dark.as_secs() / 86_400;
            let (machines, homes) = (world.places.len(), world.homes.len());
            Ok(format!(
                "{machines} machines and {homes} routers in {days} days"
            ))
        },
    )
}

/// Lets ephemeral hosts pass through a cluster, four at a time, each with a container in a /24. No operator acts.
pub fn run_autoscaling(hosts: usize) -> Result<String, Failure> {
    simulate(1, FEW, Vec::new(), false, async |world| {
        world.autoscale(hosts).await
    })
}

fn simulate(
    seed: u64,
    size: usize,
    homes: Vec<Model>,
    has_twins: bool,
    run: impl AsyncFnOnce(&mut World) -> Result<String, String>,
) -> Result<String, Failure> {
    let runtime = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build();
    runtime
        .expect("the system has room for a runtime")
        .block_on(async {
            let net = Arc::new(Net::new(seed, &homes));
            let mut world = World {
                cluster: Cluster::with_fabric(seed, Arc::clone(&net) as _),
                net,
                day: if seed.is_multiple_of(3) {
                    LONG_DAY
                } else {
                    DAY
                },
                homes,
                has_twins,
                size,
                has_containers: !seed.is_multiple_of(5),
                disturbed: None,
                rerouted: None,
                has_failed_rotation: false,
                partly_rotated: Vec::new(),
                revoked: None,
                copied: None,
                freed: None,
                ended: Arc::default(),
                has_mistaken: false,
                mistaken: Vec::new(),
                rng: StdRng::seed_from_u64(seed),
                machines: BTreeMap::new(),
                vacant: Vec::new(),
                side: Vec::new(),
                changes: Vec::new(),
                assigned: Vec::new(),
                history: Vec::new(),
                started: now(),
                dark: Duration::ZERO,
                places: Vec::new(),
                revived: Vec::new(),
                excused: Vec::new(),
                numbers: 0,
            };
            let done = match world.found().await {
                Ok(()) => run(&mut world).await,
                Err(why) => Err(why),
            };
            if done.is_err() {
                world.note_maps();
            }
            done.map_err(|why| Failure {
                why,
                history: world.history,
            })
        })
}

impl World {
    /// Starts an encrypted cluster with one network.
    async fn found(&mut self) -> Result<(), String> {
        self.note(format!("# the routers are {:?}", self.homes));
        let key = GossipKey::generate_from(&mut self.rng).to_base64();
        let (first, ring) = (self.new_place(), Ring::parse(&key).expect("a key"));
        let file = File::new(ring, Stored::default());
        self.add_machine(&first, None, file, Settings::default())
            .await?;
        self.create_first_network(&first).await?;
        // The others may meet each other before they meet the first one.
        if self.rng.random_bool(0.3) {
            self.cut_off(&first);
        }
        for _ in 1..self.size {
            let place = self.new_place();
            self.install_with_token(&place, &first, false).await?;
        }
        self.wait(Duration::from_secs(6)).await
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
}
