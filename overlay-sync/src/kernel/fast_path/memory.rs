//! In-memory fast path for tests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use networkdb::NetworkId;
use parking_lot::{Mutex, MutexGuard};

use super::FastPath;
use crate::fast_path::{FastOp, Found, Inside, Obstacles, State};
use crate::kernel::KernelError;
use crate::service::{Frontend, Target};

/// In-memory fast path. Clones share their content.
#[derive(Clone, Debug, Default)]
pub struct MemoryFastPath(Arc<Mutex<Content>>);

/// The state that a test can read and change.
#[derive(Debug, Default)]
pub struct Content {
    /// See [`FastPath::is_on`].
    pub is_on: bool,
    /// See [`FastPath::obstacles`].
    pub obstacles: Obstacles,
    /// The actual state.
    pub state: State,
    /// The containers by the index of their ports.
    pub insides: BTreeMap<u32, Inside>,
    /// The translated connections.
    pub connections: Vec<(Frontend, Target)>,
    /// The error of every call that can fail.
    pub error: Option<KernelError>,
    /// The applied operations.
    pub applied: Vec<FastOp>,
}

impl MemoryFastPath {
    /// Gives access to the content.
    pub(crate) fn content(&self) -> MutexGuard<'_, Content> {
        self.0.lock()
    }

    fn working(&self) -> Result<MutexGuard<'_, Content>, KernelError> {
        let content = self.content();
        content.error.clone().map_or(Ok(content), Err)
    }
}

impl FastPath for MemoryFastPath {
    fn is_on(&self) -> bool {
        self.content().is_on
    }

    fn obstacles(&mut self) -> Obstacles {
        self.content().obstacles.clone()
    }

    fn read(&mut self) -> Result<State, KernelError> {
        Ok(self.working()?.state.clone())
    }

    fn are_hooks_intact(&mut self) -> bool {
        self.content().state.receivers.iter().all(|it| {
            let works = |vni| matches!(it.links.get(vni), Some(Found::Current(_)));
            it.ports.keys().all(|(vni, _)| works(vni))
        })
    }

    fn apply(&mut self, op: &FastOp) -> Result<(), KernelError> {
        let mut content = self.working()?;
        content.state.apply(op);
        content.applied.push(op.clone());
        Ok(())
    }

    fn inspect(
        &mut self,
        _: &NetworkId,
        ports: &BTreeSet<u32>,
    ) -> Result<BTreeMap<u32, Inside>, KernelError> {
        let mut found = self.working()?.insides.clone();
        found.retain(|port, _| ports.contains(port));
        Ok(found)
    }

    fn connections(&mut self, _: &NetworkId) -> Result<Vec<(Frontend, Target)>, KernelError> {
        Ok(self.working()?.connections.clone())
    }

    fn end_connections(
        &mut self,
        _: &NetworkId,
        paths: &BTreeSet<(Frontend, Target)>,
    ) -> Result<(), KernelError> {
        self.working()?.connections.retain(|it| !paths.contains(it));
        Ok(())
    }

    fn counts(&self) -> [u64; 3] {
        [0; 3]
    }
}
