//! Endpoints and metrics that other layers add.
//!
//! A layer can provide three things: a router of endpoints below `/v1/` with their part of the OpenAPI document,
//! additional paths in Docker's API, and a function that returns metric families for each scrape.

use std::collections::BTreeSet;
use std::fmt;
use std::future::Future;
use std::sync::Arc;

use axum::Extension;
use networkdb::NetworkId;
use networkdb::internal::NodeTag;
use utoipa_axum::router::OpenApiRouter;

use crate::docker::routes::{NetworkNames, Route, Routes};
use crate::metrics::{Families, Layers};
use crate::v1::BodyLimit;

/// Endpoints and metrics of other layers. Cheap to clone.
#[derive(Clone, Default)]
pub struct Extras {
    /// The added endpoints. Clones share them, because their OpenAPI document takes megabytes.
    endpoints: Arc<OpenApiRouter>,
    routes: Vec<Route>,
    metrics: Layers,
    names: Option<Arc<NetworkNames>>,
    body_limit: Option<BodyLimit>,
}

impl Extras {
    /// Adds endpoints. Their paths must start with `/v1/` and be unique.
    #[must_use]
    pub fn with_endpoints(mut self, endpoints: OpenApiRouter) -> Self {
        self.endpoints = Arc::new(Arc::unwrap_or_clone(self.endpoints).merge(endpoints));
        self
    }

    /// Makes all added endpoints refuse a JSON body of more than `bytes` without parsing it. The default limit is 16
    /// MiB.
    #[must_use]
    pub fn with_body_limit(mut self, bytes: usize) -> Self {
        self.body_limit = Some(BodyLimit(bytes));
        self
    }

    /// Adds a path to Docker's API. `/help` lists it. Docker's own paths cannot be replaced.
    #[must_use]
    pub fn with_route(mut self, route: Route) -> Self {
        self.routes.push(route);
        self
    }

    /// Lets the parameter `nid` accept names of networks as well as ids. `names` returns the id for a name.
    #[must_use]
    pub fn with_network_names(
        mut self,
        names: impl Fn(&str) -> Option<NetworkId> + Send + Sync + 'static,
    ) -> Self {
        self.names = Some(Arc::new(names));
        self
    }

    /// Adds metric families to each scrape.
    #[must_use]
    pub fn with_metrics<F, A>(mut self, read: F) -> Self
    where
        F: Fn() -> A + Send + Sync + 'static,
        A: Future<Output = Families> + Send + 'static,
    {
        self.metrics
            .sources
            .push(Arc::new(move || Box::pin(read())));
        self
    }

    /// Keeps the metrics from counting nodes as failed that were removed or replaced. `ended` returns those nodes.
    #[must_use]
    pub fn with_ended_nodes(
        mut self,
        ended: impl Fn() -> BTreeSet<NodeTag> + Send + Sync + 'static,
    ) -> Self {
        self.metrics.ended = Some(Arc::new(ended));
        self
    }

    pub(crate) fn metrics(&self) -> Layers {
        self.metrics.clone()
    }

    pub(crate) fn endpoints(&self) -> OpenApiRouter {
        let endpoints = OpenApiRouter::clone(&self.endpoints);
        match self.body_limit {
            Some(limit) => endpoints.layer(Extension(limit)),
            None => endpoints,
        }
    }

    pub(crate) fn routes(&self) -> Routes {
        let mut routes = Routes::new(self.names.clone());
        self.routes
            .iter()
            .cloned()
            .for_each(|route| routes.add(route));
        routes
    }
}

impl fmt::Debug for Extras {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Extras")
            .field("routes", &self.routes)
            .field("metrics", &self.metrics.sources.len())
            .finish_non_exhaustive()
    }
}
