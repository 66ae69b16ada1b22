//! Routing of *plain paths*: all paths outside `/v1/`, `/metrics` and `/ui`. The plain paths are Docker's API, and the
//! paths that other layers add to that API.
//!
//! Paths match exactly: `/ready/` is not `/ready`. A path that is not clean (`//ready`, `/x/../ready`) is
//! redirected to its clean form, as Go's router does.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use networkdb::NetworkId;

use super::failure::Failure;
use super::params::Params;
use super::reply::Reply;
use crate::http::percent::decode_path;

type Handler =
    dyn Fn(Params) -> Pin<Box<dyn Future<Output = Result<Reply, Failure>> + Send>> + Send + Sync;

/// A path with its handler. Cheap to clone.
#[derive(Clone)]
pub struct Route {
    path: String,
    /// The required parameters, as in `tname=table_name&nid=network_id`.
    template: &'static str,
    is_text_only: bool,
    is_change: bool,
    handler: Arc<Handler>,
}

/// Resolves the name of a network to its id.
pub(crate) type NetworkNames = dyn Fn(&str) -> Option<NetworkId> + Send + Sync;

/// All plain paths of a server.
#[derive(Clone, Default)]
pub(crate) struct Routes {
    paths: BTreeMap<String, Route>,
    names: Option<Arc<NetworkNames>>,
}

/// The route of a requested path.
#[derive(Debug)]
pub(crate) enum Found<'a> {
    Route(&'a Route),
    /// The requested path is not clean. The value is its clean form.
    Redirect(String),
    /// No route has the path.
    Unknown(Vec<u8>),
}

/// The path contains an invalid escape.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("bad path")]
pub(crate) struct RouteError;

impl Route {
    /// Creates a route without required parameters.
    pub fn new<F, A>(path: impl Into<String>, handler: F) -> Self
    where
        F: Fn(Params) -> A + Send + Sync + 'static,
        A: Future<Output = Result<Reply, Failure>> + Send + 'static,
    {
        Self {
            path: path.into(),
            template: "",
            is_text_only: false,
            is_change: false,
            handler: Arc::new(move |params| Box::pin(handler(params))),
        }
    }

    /// Requires the parameters of a template such as `tname=table_name&nid=network_id`. The template is also the usage text
    /// that a client gets if a parameter is missing.
    #[must_use]
    pub fn requires(self, template: &'static str) -> Self {
        Self { template, ..self }
    }

    /// Makes the reply text even if the client requests JSON.
    #[must_use]
    pub fn text_only(self) -> Self {
        Self {
            is_text_only: true,
            ..self
        }
    }

    /// Marks the route as changing data, which needs more rights than reading.
    #[must_use]
    pub fn changes(self) -> Self {
        Self {
            is_change: true,
            ..self
        }
    }

    /// Returns the name of this route in the log.
    pub(crate) fn name(&self) -> &str {
        self.path.trim_start_matches('/')
    }

    /// Returns true if the reply is always text.
    pub(crate) fn is_text_only(&self) -> bool {
        self.is_text_only
    }

    /// Calls the handler, unless a parameter is missing.
    pub(crate) async fn call(&self, params: Params) -> Reply {
        let parts = self.template.split('&').filter(|part| !part.is_empty());
        let mut names = parts.map(|part| part.split('=').next().unwrap_or_default());
        if names.any(|name| params.get(name).is_none()) {
            return Reply::missing(format!("{}?{}", self.path, self.template));
        }
        (self.handler)(params).await.unwrap_or_else(Reply::failed)
    }
}

impl fmt::Debug for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Route")
            .field("path", &self.path)
            .field("template", &self.template)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for Routes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.paths.values()).finish()
    }
}

impl Routes {
    /// Creates an empty set of routes. `names` resolves the names of networks in requests.
    pub(crate) fn new(names: Option<Arc<NetworkNames>>) -> Self {
        let paths = BTreeMap::new();
        Self { paths, names }
    }

    /// Replaces the name of a network in the parameters by its id.
    pub(crate) fn resolve(&self, mut params: Params) -> Params {
        let name = str::from_utf8(params.get("nid").unwrap_or_default());
        if let (Some(names), Ok(name)) = (&self.names, name)
            && let Some(id) = names(name)
        {
            params.set("nid", id.as_str());
        }
        params
    }

    /// Adds a route; replaces an earlier one of the same path.
    pub(crate) fn add(&mut self, route: Route) {
        self.paths.insert(route.path.clone(), route);
    }

    /// Returns the paths, sorted. The list begins with `/`, which stands for all unknown paths.
    pub(crate) fn paths(&self) -> Vec<&str> {
        let known = self.paths.keys().map(String::as_str);
        std::iter::once("/").chain(known).collect()
    }

    /// Returns the route of a requested path.
    pub(crate) fn find(&self, raw_path: &str) -> Result<Found<'_>, RouteError> {
        let path = decode_path(raw_path).filter(|path| path.starts_with(b"/"));
        let path = path.ok_or(RouteError)?;
        let clean = clean(raw_path);
        if clean != raw_path {
            return Ok(Found::Redirect(clean));
        }
        // An escaped slash is part of a segment, not a separator.
        let slashes = |path: &[u8]| path.iter().filter(|&&byte| byte == b'/').count();
        let is_exact = slashes(&path) == slashes(raw_path.as_bytes());
        let name = str::from_utf8(&path).ok().filter(|_| is_exact);
        Ok(match name.and_then(|name| self.paths.get(name)) {
            Some(route) => Found::Route(route),
            None => Found::Unknown(path),
        })
    }
}

impl Found<'_> {
    /// Returns true if the route changes data.
    pub(crate) fn is_change(&self) -> bool {
        matches!(self, Self::Route(route) if route.is_change)
    }
}

/// Removes empty, `.` and `..` segments from a path, as Go does.
fn clean(path: &str) -> String {
    let mut kept = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(kept.pop()),
            name => kept.push(name),
        }
    }
    let mut clean = format!("/{}", kept.join("/"));
    if path.ends_with('/') && !kept.is_empty() {
        clean.push('/');
    }
    clean
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn paths_are_cleaned_as_go_does() {
        for (path, expected) in [
            ("//ready", "/ready"),
            ("/x/../ready", "/ready"),
            ("/ready/.", "/ready"),
            ("/ready/..", "/"),
            ("/../..", "/"),
            ("//", "/"),
            ("/a//b/", "/a/b/"),
            ("/a/./", "/a/"),
        ] {
            assert_eq!(clean(path), expected, "{path}");
        }
        for path in ["/", "/ready", "/ready/", "/a/.b/..c", "/%2e%2e"] {
            assert_eq!(clean(path), path);
        }
    }

    #[test]
    fn path_matches_whole_and_decoded() {
        let mut routes = Routes::default();
        for path in ["/ready", "/a/b"] {
            let done = |_| std::future::ready(Ok(Reply::done()));
            routes.add(Route::new(path, done));
        }
        let found = |raw| match routes.find(raw) {
            Ok(Found::Route(route)) => Some(route.path.as_str()),
            Ok(Found::Unknown(_)) => None,
            other => panic!("{raw}: {other:?}"),
        };
        for (raw, path) in [
            ("/ready", "/ready"),
            ("/%72eady", "/ready"),
            ("/a/b", "/a/b"),
        ] {
            assert_eq!(found(raw), Some(path));
        }
        for raw in [
            "/",
            "/ready/",
            "/ready%2F",
            "/a%2Fb",
            "/Ready",
            "/nosuch",
            "/%ff",
        ] {
            assert_eq!(found(raw), None, "{raw}");
        }
        assert_eq!(routes.paths(), ["/", "/a/b", "/ready"]);
    }

    proptest! {
        #[test]
        fn cleaning_is_idempotent(path in "/[a./]{0,12}") {
            let cleaned = clean(&path);
            prop_assert!(cleaned.starts_with('/') && !cleaned.contains("//"));
            prop_assert_eq!(clean(&cleaned), cleaned);
        }
    }
}
