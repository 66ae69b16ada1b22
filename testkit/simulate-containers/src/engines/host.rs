//! A host with an engine, and the runs of its agent.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use libnetwork::Controller;
use libnetwork::engine::{Container, Reconciler};
use libnetwork::fault::{Fault, Registry};
use libnetwork::store::Definitions;
use networkdb::Db;
use networkdb::internal::test::Disk;
use networkdb::test::Cluster;
use tokio::task::AbortHandle;

use super::engine::MemoryEngine;
use super::kernel::Overlay;
use super::wire::Port;
use crate::agent::Agent;

#[derive(Debug)]
pub(super) struct Host {
    pub(super) name: String,
    pub(super) engine: MemoryEngine,
    pub(super) run: Option<Run>,
    /// The running containers of a runtime that only calls the plugin.
    pub(super) plugged: Vec<Container>,
    /// The MTU that fits into its tunnels.
    pub(super) mtu: u32,
    empty: Disk,
    backup: Disk,
}

/// The MTUs that the tunnels of a host can have.
pub(super) const MTUS: [u32; 3] = [1_450, 1_400, 1_300];

/// A running agent.
#[derive(Debug)]
pub(super) struct Run {
    pub(super) driver: Arc<Overlay>,
    pub(super) controller: Controller,
    reconciler: Reconciler,
    task: AbortHandle,
}

/// The state with which an agent starts.
#[derive(Clone, Copy, Debug)]
pub(super) enum State {
    Current,
    Backup,
    Lost,
}

impl Host {
    pub(super) async fn start(cluster: &Cluster, name: String) -> Self {
        Self::start_at(cluster, name, None).await
    }

    /// Starts a host whose kernel may reach those of others.
    pub(super) async fn start_at(cluster: &Cluster, name: String, port: Option<Port>) -> Self {
        let db = cluster.start_agent(&name).await;
        let (engine, empty) = (MemoryEngine::default(), cluster.disk(&name));
        if let Some(port) = port {
            port.0.lock().hosts.push((
                db.clone().into_node().id().clone(),
                Arc::downgrade(&engine.kernel),
            ));
            engine.kernel.port.get_or_init(|| port);
        }
        Self {
            run: Some(Run::start(db, &engine, MTUS[0]).await),
            plugged: Vec::new(),
            mtu: MTUS[0],
            backup: empty.clone(),
            name,
            engine,
            empty,
        }
    }

    pub(super) fn definitions(&self) -> Option<Definitions> {
        Some(self.run.as_ref()?.driver.agent.definitions.clone())
    }

    pub(super) fn back_up(&mut self, cluster: &Cluster) {
        self.backup = cluster.disk(&self.name);
    }

    pub(super) async fn crash(&mut self, cluster: &Cluster) {
        if let Some(run) = self.run.take() {
            self.engine.state.lock().driver = None;
            run.driver.has_crashed.store(true, Ordering::Relaxed);
            run.task.abort();
            cluster.crash(&self.name).await;
        }
    }

    pub(super) async fn restart(&mut self, cluster: &Cluster, state: State) {
        self.crash(cluster).await;
        let db = match state {
            State::Current => cluster.restart(&self.name).await,
            State::Backup => cluster.restore(&self.name, self.backup.clone()).await,
            State::Lost => cluster.restore(&self.name, self.empty.clone()).await,
        };
        // No engine knows them, so they would stay forgotten.
        if !matches!(state, State::Current) {
            for path in self.plugged.drain(..).filter_map(|it| it.namespace) {
                self.engine.kernel.end_namespace(&path);
            }
        }
        self.run = Some(Run::start(db, &self.engine, self.mtu).await);
    }

    /// Returns all its containers.
    pub(super) fn containers(&self) -> Vec<Container> {
        [&self.engine.state.lock().now.containers[..], &self.plugged].concat()
    }
}

impl Drop for Host {
    /// The engine and its reconciler refer to each other, so each seed would keep half a megabyte.
    fn drop(&mut self) {
        self.engine.state.lock().driver = None;
    }
}

impl Run {
    async fn start(db: Db, engine: &MemoryEngine, mtu: u32) -> Self {
        let agent = Agent::start(db).await.expect("the node runs");
        let lost = agent.addresses.watch_disconnected().await;
        let driver = Arc::new(Overlay {
            agent,
            lost: lost.expect("the node runs").into(),
            checks: AtomicUsize::default(),
            kernel: Arc::clone(&engine.kernel),
            has_crashed: AtomicBool::default(),
        });
        let agent = &driver.agent;
        let controller = Controller::start(
            &agent.db,
            vec![driver.clone()],
            None,
            driver.clone(),
            Registry::default(),
        );
        let controller = controller.await.expect("the node runs");
        let reconciler = Reconciler::new(Arc::new(engine.clone()), &controller, &agent.definitions);
        engine.state.lock().driver = Some(reconciler.clone());
        let (running, engine) = (reconciler.clone(), engine.clone());
        let (following, definitions) = (controller.clone(), agent.definitions.clone());
        definitions.feed.simulate_mtu(mtu);
        let agent = agent.clone();
        let task = tokio::spawn(async move {
            let probes = async {
                if let Some(port) = engine.kernel.port.get() {
                    port.probe(&agent).await;
                }
            };
            tokio::join!(biased; running.run(), engine.pass_releases(), following.follow_cluster(&definitions, true), probes);
        });
        Self {
            task: task.abort_handle(),
            driver,
            controller,
            reconciler,
        }
    }

    /// Returns what `networkdb status` would report.
    pub(super) fn faults(&self) -> Vec<Fault> {
        [self.controller.faults(), self.reconciler.faults()].concat()
    }
}
