//! A host with an engine, and the runs of its agent.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use libnetwork::cluster::Definitions;
use libnetwork::engine::Reconciler;
use libnetwork::{Controller, Fault};
use networkdb::Db;
use networkdb::test::{Cluster, Disk};
use tokio::task::AbortHandle;

use super::engine::MemoryEngine;
use super::kernel::Overlay;
use crate::agent::Agent;

#[derive(Debug)]
pub(super) struct Host {
    pub(super) name: String,
    pub(super) engine: MemoryEngine,
    pub(super) run: Option<Run>,
    empty: Disk,
    backup: Disk,
}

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
        let db = cluster.start(&name).await;
        let (engine, empty) = (MemoryEngine::default(), cluster.disk(&name));
        Self {
            run: Some(Run::start(db, &engine).await),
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
        self.run = Some(Run::start(db, &self.engine).await);
    }
}

impl Run {
    async fn start(db: Db, engine: &MemoryEngine) -> Self {
        let driver = Arc::new(Overlay {
            agent: Agent::start(db).await.expect("the node runs"),
            kernel: Arc::clone(&engine.kernel),
            has_crashed: AtomicBool::default(),
        });
        let agent = &driver.agent;
        let controller =
            Controller::start_in(&agent.db, vec![driver.clone()], None, driver.clone());
        let controller = controller.await.expect("the node runs");
        let reconciler = Reconciler::new(Arc::new(engine.clone()), &controller, &agent.definitions);
        engine.state.lock().driver = Some(reconciler.clone());
        let (running, engine) = (reconciler.clone(), engine.clone());
        let task = tokio::spawn(async move {
            tokio::join!(biased; running.run(), engine.pass_releases());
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
