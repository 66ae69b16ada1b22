//! A machine with its disk, and the agent that runs on it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use daemon::findings::{Monitor, Sources};
use libnetwork::fault::Coded;
use libnetwork::hosts::membership::Tunnels;
use libnetwork::hosts::membership::address::{AddressFile, OwnAddress, Restart, Stored, Wanted};
use libnetwork::keys::rotation::{Caller, KeyFile, Keys, Rank, Ring, Step};
use libnetwork::store::Definitions;
use libnetwork::store::leases::Addresses;
use networkdb::internal::Node;
use networkdb::internal::node::Peer;
use networkdb::internal::test::Disk;
use networkdb::{BoxError, GossipKey, NodeId, StopReason};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::net::{WIREGUARD_PORT, WireGuard};
use super::probes::Probes;
use super::truth::{address_in, argument};

/// Time down after which an ephemeral host is removed. Agents have ten minutes.
pub(super) const EPHEMERAL: Duration = Duration::from_secs(20);

/// Time for a step of a rotation, as in the agent.
const STEP_MAX: Duration = Duration::from_secs(12);

/// Longest wait for a member before the cluster is attached, as in the agent.
const JOIN_WAIT: Duration = Duration::from_secs(1);

type Answer = Result<Vec<Rank>, String>;

/// The files of a machine in addition to its database: the gossip keys and the address.
#[derive(Debug)]
pub(super) struct File {
    pub ring: Mutex<Ring>,
    pub address: Mutex<Stored>,
    pub is_full: AtomicBool,
}

/// Copy of a state directory.
#[derive(Clone, Debug)]
pub(super) struct Image {
    pub disk: Disk,
    pub ring: Ring,
    pub address: Stored,
    pub id: NodeId,
    pub settings: Settings,
}

/// The arguments of `networkdb up` on a machine.
#[derive(Clone, Debug, Default)]
pub(super) struct Settings {
    pub seeds: Vec<String>,
    pub is_ephemeral: bool,
    pub relay: Option<bool>,
    pub advertise: Option<Wanted>,
    /// All addresses and names of members that its operator has ever given. Only the checks read them.
    pub given: BTreeSet<String>,
}

/// The parts of a machine that an agent starts with.
pub(super) struct Start<'a> {
    pub db: Node,
    pub address: OwnAddress,
    pub device: Arc<WireGuard>,
    pub has_containers: bool,
    pub file: &'a Arc<File>,
    pub settings: &'a Settings,
    /// Gets a signal when the agent has ended.
    pub ended: Arc<Notify>,
}

#[derive(Debug)]
pub(super) struct Machine {
    pub is_on: bool,
    /// Its last agent, whose tables stay readable.
    pub agent: Agent,
    pub file: Arc<File>,
    pub settings: Settings,
    /// It has started from the image of another machine, and still has that identity.
    pub is_copy: bool,
    /// The disk as it was when it filled.
    pub frozen: Option<Disk>,
    pub snapshot: Option<Image>,
}

/// The parts of an agent that decide about hosts, keys, encryption and definitions.
#[derive(Clone, Debug)]
pub(super) struct Agent {
    pub db: Node,
    pub definitions: Definitions,
    pub keys: Keys,
    pub monitor: Monitor,
    pub addresses: Arc<Mutex<Option<Addresses>>>,
    /// Why it has ended, if it must start again.
    pub restart: Arc<Mutex<Option<Restart>>>,
}

/// Carries the steps of a rotation over channels, as the agent does.
pub(super) struct Channels {
    pub agent: Agent,
    pub rng: Mutex<StdRng>,
}

impl File {
    pub(super) fn new(ring: Ring, address: Stored) -> Arc<Self> {
        Arc::new(Self {
            ring: Mutex::new(ring),
            address: Mutex::new(address),
            is_full: AtomicBool::new(false),
        })
    }
}

#[async_trait]
impl KeyFile for File {
    fn read(&self) -> Result<Ring, String> {
        Ok(self.ring.lock().clone())
    }

    async fn write(&self, ring: &Ring) -> Result<(), String> {
        if self.is_full.load(Ordering::Relaxed) {
            return Err("no space left".to_owned());
        }
        self.ring.lock().clone_from(ring);
        Ok(())
    }
}

impl AddressFile for File {
    fn read(&self) -> Stored {
        self.address.lock().clone()
    }

    fn write(&self, stored: &Stored) -> Result<(), BoxError> {
        if self.is_full.load(Ordering::Relaxed) {
            return Err("no space left".into());
        }
        self.address.lock().clone_from(stored);
        Ok(())
    }

    fn remove(&self) {
        *self.address.lock() = Stored::default();
    }
}

impl Agent {
    /// Starts the tasks of an agent, in its order. They end with the node.
    pub(super) async fn start(start: Start<'_>) -> Result<Self, BoxError> {
        let Start {
            db,
            mut address,
            device,
            has_containers,
            file,
            settings,
            ended,
        } = start;
        let has_lost_state = address.has_earlier_run() && db.networks().is_empty();
        let endpoint = SocketAddr::new(
            db.advertised_addr().ip(),
            address.wireguard_port(WIREGUARD_PORT),
        );
        address.move_records(&db, Some(endpoint.ip())).await?;
        let definitions = Definitions::open(&db).await?;
        let membership = definitions.membership.clone();
        if has_lost_state {
            membership.note_lost_state().await;
        }
        membership.set_expiry(settings.is_ephemeral.then_some(EPHEMERAL));
        let tunnels = Tunnels {
            device: Arc::clone(&device) as _,
            endpoint,
        };
        let hosts = membership
            .start(
                Some(tunnels),
                address.handle(settings.relay, settings.seeds.clone()),
            )
            .await;
        let keys = Keys::new(&definitions, Some(Arc::clone(file) as _));
        let agent = Self {
            monitor: Monitor::start(Sources {
                db: db.clone(),
                join: db.seeds(),
                keys: keys.clone(),
                address: address.state(),
                machine: Box::new(Probes::new(&db, &definitions, &device, has_containers)),
                membership,
            }),
            keys,
            addresses: Arc::default(),
            restart: Arc::default(),
            definitions,
            db,
        };
        let mut tasks = JoinSet::new();
        tasks.spawn(hosts);
        tasks.spawn(async move { device.keep_paths().await });
        tokio::spawn(agent.clone().run(tasks, address, ended));
        Ok(agent)
    }

    async fn run(self, mut tasks: JoinSet<()>, address: OwnAddress, ended: Arc<Notify>) {
        tasks.spawn(self.clone().join_and_serve());
        tasks.spawn(self.clone().serve_requests());
        let restart = tokio::select! {
            biased;
            reason = self.db.stopped() => match reason {
                Some(StopReason::DuplicateNodeId { addr }) => Restart::Copy(addr),
                Some(_) | None => return,
            },
            restart = address.outdated(&self.definitions.membership) => restart,
        };
        self.monitor.stop();
        drop(tasks);
        *self.restart.lock() = Some(restart);
        ended.notify_one();
    }

    /// Returns the causes of its present findings.
    pub(super) fn findings(&self) -> Vec<Coded> {
        self.accusations().into_iter().map(|it| it.0).collect()
    }

    /// Returns those causes, each with the name of the node that it is about.
    pub(super) fn accusations(&self) -> Vec<(Coded, Option<String>)> {
        let all = self.monitor.latest().into_iter();
        all.filter_map(|it| Some((it.cause()?, it.node))).collect()
    }

    /// Returns true if a finding or its remedy names the missing path to another agent.
    pub(super) fn lacks_path_to(&self, other: &Self) -> bool {
        let address = other.db.advertised_addr().ip();
        let map = self.definitions.membership.map();
        let is_down = map.lives().down().any(|it| it.0 == other.db.id());
        self.accusations().iter().any(|(it, node)| {
            let is_named =
                address_in(it) == Some(address) || node.as_deref() == Some(other.db.id().as_str());
            match it.code.function {
                "path_missing" | "path_needs_relay" => address_in(it) == Some(address),
                "caller_without_tunnel" => is_named,
                _ => {
                    argument(it, "lacks_relay") == Some("true")
                        && (is_named || node.is_none() && is_down)
                }
            }
        })
    }

    async fn join_and_serve(self) {
        let (db, seeds) = (self.db.clone(), self.db.seeds());
        if !seeds.is_empty() {
            // The node keeps trying.
            drop(
                timeout(
                    JOIN_WAIT,
                    tokio::spawn(async move { db.join(&seeds).await }),
                )
                .await,
            );
        }
        let addresses = async {
            let started = Addresses::start(&self.db, self.definitions.faults.clone()).await;
            *self.addresses.lock() = started.ok();
        };
        tokio::join!(biased; self.definitions.clone().maintain(), addresses);
    }

    async fn serve_requests(self) {
        let Ok(mut requests) = self.db.accept_requests().await else {
            return;
        };
        while let Some(request) = requests.recv().await {
            let this = self.clone();
            tokio::spawn(async move {
                let answer = match serde_json::from_slice(&request.body) {
                    Ok(asked) => {
                        this.definitions
                            .membership
                            .answer(asked, request.from.ip())
                            .await
                    }
                    Err(_) => {
                        let step =
                            serde_json::from_slice(&request.body).expect("written by an agent");
                        serde_json::to_vec(&this.keys.apply(step, request.key).await)
                            .expect("plain data")
                    }
                };
                request.respond(answer.into());
            });
        }
    }

    async fn ask(self, node: &NodeId, step: Step) -> Answer {
        if node == self.db.id() {
            return self.keys.apply(step, None).await;
        }
        let members = self.db.members().await.map_err(|it| it.to_string())?;
        let addr = members
            .iter()
            .find(|it| it.id == *node)
            .and_then(|it| it.addr);
        let (id, addr) = (node.clone(), addr.ok_or("it is down")?);
        let body = serde_json::to_vec(&step).expect("plain data");
        let sent = async {
            self.db
                .open_channel(&Peer { id, addr })
                .await?
                .request(&body)
                .await
        };
        let sent = timeout(STEP_MAX, sent).await.map_err(|it| it.to_string())?;
        serde_json::from_slice(&sent.map_err(|it| it.to_string())?.0).expect("written by an agent")
    }
}

#[async_trait]
impl Caller for Channels {
    async fn ask(&self, steps: Vec<(NodeId, Step)>) -> Vec<(NodeId, Answer)> {
        let mut asked = JoinSet::new();
        for (node, step) in steps {
            let agent = self.agent.clone();
            asked.spawn(async move { (node.clone(), agent.ask(&node, step).await) });
        }
        asked.join_all().await
    }

    fn generate(&self) -> GossipKey {
        GossipKey::generate_from(&mut *self.rng.lock())
    }
}
