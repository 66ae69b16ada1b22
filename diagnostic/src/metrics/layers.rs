//! The metrics that other layers add to those of a node.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;

use networkdb::internal::NodeTag;

use super::Families;

type FamiliesFuture = Pin<Box<dyn Future<Output = Families> + Send>>;
type MetricsSource = Arc<dyn Fn() -> FamiliesFuture + Send + Sync>;
type EndedNodes = Arc<dyn Fn() -> BTreeSet<NodeTag> + Send + Sync>;

/// The functions of other layers that each scrape calls. Cheap to clone.
#[derive(Clone, Default, derive_more::Debug)]
pub(crate) struct Layers {
    #[debug("{}", sources.len())]
    pub(crate) sources: Vec<MetricsSource>,
    /// Returns the nodes that were removed or replaced.
    #[debug(skip)]
    pub(crate) ended: Option<EndedNodes>,
}

impl Layers {
    pub(super) fn ended_nodes(&self) -> BTreeSet<NodeTag> {
        self.ended.as_ref().map(|read| read()).unwrap_or_default()
    }

    /// Collects the families of all layers.
    pub(super) async fn families(&self) -> Vec<Families> {
        let mut all = Vec::new();
        for read in &self.sources {
            all.push(read().await);
        }
        all
    }
}
