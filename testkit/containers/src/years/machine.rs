//! A machine with its disk, and the agent that runs on it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use libnetwork::cluster::Definitions;
use libnetwork::cluster::leases::Addresses;
use libnetwork::cluster::rotation::{Caller, KeyFile, Keys, Rank, Ring, Step};
use networkdb::internal::NetworkDb;
use networkdb::internal::node::Peer;
use networkdb::test::Disk;
use networkdb::{GossipKey, NodeId, StopReason};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Time down after which an ephemeral host is removed. Agents have ten minutes.
pub(super) const EPHEMERAL: Duration = Duration::from_secs(20);

/// Time for a step of a rotation, as in the agent.
const STEP_MAX: Duration = Duration::from_secs(12);

type Answer = Result<Vec<Rank>, String>;

/// The key file of a machine.
#[derive(Debug)]
pub(super) struct File {
    pub ring: Mutex<Ring>,
    pub is_full: AtomicBool,
}

/// Copy of a state directory.
#[derive(Clone, Debug)]
pub(super) struct Image {
    pub disk: Disk,
    pub ring: Ring,
    pub id: NodeId,
    pub is_ephemeral: bool,
}

#[derive(Debug)]
pub(super) struct Machine {
    pub is_on: bool,
    /// Its last agent, whose tables stay readable.
    pub agent: Agent,
    pub file: Arc<File>,
    pub seeds: Vec<String>,
    pub is_ephemeral: bool,
    /// It has started from the image of another machine, and still has that identity.
    pub is_copy: bool,
    /// The disk as it was when it filled.
    pub frozen: Option<Disk>,
    pub snapshot: Option<Image>,
}

/// The parts of an agent that decide about hosts, keys, encryption and definitions.
#[derive(Clone, Debug)]
pub(super) struct Agent {
    pub db: NetworkDb,
    pub definitions: Definitions,
    pub keys: Keys,
    pub addresses: Arc<Mutex<Option<Addresses>>>,
}

/// Carries the steps of a rotation over channels, as the agent does.
pub(super) struct Channels {
    pub agent: Agent,
    pub rng: Mutex<StdRng>,
}

impl File {
    pub(super) fn new(ring: Ring) -> Arc<Self> {
        Arc::new(Self {
            ring: Mutex::new(ring),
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

impl Agent {
    /// Starts the tasks of an agent. Returns `None` if the node has stopped already.
    pub(super) async fn start(db: NetworkDb, file: &Arc<File>, is_ephemeral: bool) -> Option<Self> {
        let definitions = Definitions::open(&db).await.ok()?;
        let definitions = definitions.with_expiry(is_ephemeral.then_some(EPHEMERAL));
        let agent = Self {
            keys: Keys::new(&definitions, Some(Arc::clone(file) as _)),
            addresses: Arc::default(),
            definitions,
            db,
        };
        tokio::spawn(agent.definitions.clone().maintain());
        tokio::spawn(agent.definitions.clone().serve_keys(None));
        tokio::spawn(agent.clone().serve());
        Some(agent)
    }

    /// Passes on where the original of a node runs that has stopped as a copy.
    pub(super) async fn follow_original(&self, copy: &NetworkDb) {
        if let Some(StopReason::DuplicateNodeId { addr }) = copy.stopped().await {
            self.definitions.note_original(addr);
        }
    }

    async fn serve(self) -> Option<()> {
        let mut requests = self.db.accept_requests().await.ok()?;
        let addresses = Addresses::start_in(&self.db, self.definitions.faults.clone())
            .await
            .ok();
        *self.addresses.lock() = addresses;
        while let Some(request) = requests.recv().await {
            let step = serde_json::from_slice(&request.body).expect("written by an agent");
            let answer = self.keys.apply(step, request.key).await;
            request.respond(serde_json::to_vec(&answer).expect("plain data").into());
        }
        None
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
