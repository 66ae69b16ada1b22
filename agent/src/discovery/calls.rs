//! Answers the calls of Docker's API that list containers. All others are refused.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::iter::from_fn;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Query;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, Method, Response, StatusCode, Uri};
use futures_util::stream::{iter, unfold};
use libnetwork::NetworkDefinition;
use libnetwork::discovery::Listing;
use networkdb::internal::input::shorten;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::timeout;

use super::describe::{self, Network};
use super::filters::Filters;

/// The version that clients negotiate. The answers fit all versions.
const VERSION: &str = "1.44";

/// Longest wait until the containers of all hosts are known.
const KNOWN_MAX: Duration = Duration::from_secs(10);

/// Limit on a text of the client in an error.
const QUOTED_MAX: usize = 80;

/// The containers of a network, by their ids.
pub(super) type Containers = Arc<BTreeMap<String, Listing>>;

type Answer = Result<Response<Body>, (StatusCode, String)>;

/// The API of one network. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Api {
    network: Arc<Network>,
    /// `None` while they are not known.
    containers: watch::Receiver<Option<Containers>>,
}

#[derive(Debug, Deserialize)]
struct Parameters {
    filters: Option<String>,
}

pub(super) fn by_id(all: Vec<Listing>) -> Containers {
    Arc::new(all.into_iter().map(|it| (it.id.clone(), it)).collect())
}

impl Api {
    pub(super) fn new(
        network: &NetworkDefinition,
        containers: watch::Receiver<Option<Containers>>,
    ) -> Self {
        Self {
            network: Arc::new(network.into()),
            containers,
        }
    }

    pub(super) async fn answer(self, method: &Method, uri: &Uri) -> Response<Body> {
        let mut response =
            self.try_answer(method, uri)
                .await
                .unwrap_or_else(|(status, message)| {
                    let mut response = of_json(&json!({"message": message}));
                    *response.status_mut() = status;
                    response
                });
        for (name, value) in [("api-version", VERSION), ("ostype", "linux")] {
            response
                .headers_mut()
                .insert(name, HeaderValue::from_static(value));
        }
        response
    }

    async fn try_answer(mut self, method: &Method, uri: &Uri) -> Answer {
        if ![Method::GET, Method::HEAD].contains(method) {
            return Err((
                StatusCode::FORBIDDEN,
                "this socket of networkdb only lists containers; it changes nothing".to_owned(),
            ));
        }
        let is_version = |it: &&str| {
            it.strip_prefix('v')
                .is_some_and(|it| it.starts_with(|it: char| it.is_ascii_digit()))
        };
        let mut path: Vec<&str> = uri.path().split('/').filter(|it| !it.is_empty()).collect();
        if path.first().is_some_and(is_version) {
            path.remove(0);
        }
        let filters = |known: &[&str]| {
            let Query(parameters) =
                Query::<Parameters>::try_from_uri(uri).map_err(|it| it.body_text())?;
            Filters::parse(parameters.filters.as_deref().unwrap_or_default(), known)
        };
        let filters = |known| {
            filters(known).map_err(|it| {
                (
                    StatusCode::BAD_REQUEST,
                    shorten(&it, 2 * QUOTED_MAX).into_owned(),
                )
            })
        };
        let network = Arc::clone(&self.network);
        let value = match path.as_slice() {
            ["_ping"] => return Ok(Response::new("OK".into())),
            ["version"] => {
                json!({"ApiVersion": VERSION, "MinAPIVersion": "1.12", "Version": env!("CARGO_PKG_VERSION"), "Os": "linux", "Platform": {"Name": "NetworkDB"}})
            }
            ["info"] => {
                json!({"ID": network.id, "Name": network.name, "OSType": "linux", "Swarm": {"LocalNodeState": "inactive"}})
            }
            ["networks"] => json!([network.describe()]),
            ["networks", name] if network.is_called(name) => network.describe(),
            ["containers", "json"] => {
                let (filters, all) = (filters(Filters::OF_LIST)?, self.known().await?);
                return Ok(list(all, filters, network));
            }
            ["containers", name, "json"] => {
                describe::inspected(find(&*self.known().await?, name)?, &network)
            }
            ["events"] => {
                return Ok(self
                    .clone()
                    .events(filters(Filters::OF_EVENTS)?, self.known().await?));
            }
            _ => {
                let path = shorten(uri.path(), QUOTED_MAX);
                return Err((
                    StatusCode::NOT_FOUND,
                    format!("this socket of networkdb has no {path}"),
                ));
            }
        };
        Ok(of_json(&value))
    }

    /// Returns the containers. An error lets a client keep what it has; an incomplete list would not.
    async fn known(&mut self) -> Result<Containers, (StatusCode, String)> {
        let known = timeout(KNOWN_MAX, self.containers.wait_for(Option::is_some)).await;
        let known = known.ok().and_then(|it| it.ok()?.clone());
        known.ok_or_else(|| {
            (
                StatusCode::SERVICE_UNAVAILABLE,
                "this host does not know the containers of all others yet".to_owned(),
            )
        })
    }

    /// Streams the changes, until the containers are no longer known.
    ///
    /// A client lists the containers before it requests the events. So the stream begins with an event, lest it miss a change
    /// between the two.
    fn events(self, filters: Filters, present: Containers) -> Response<Body> {
        let stream = unfold(
            (self, filters, present, 1),
            async |(mut api, filters, before, mut repeated): (Self, Filters, Containers, usize)| {
                loop {
                    let after = api.containers.borrow_and_update().clone()?;
                    let first = before.values().take(std::mem::take(&mut repeated));
                    let first = first
                        .filter(|it| after.get(&it.id) == Some(it))
                        .map(|it| ("start", it));
                    let events = first.chain(describe::events(&before, &after));
                    let events = events
                        .filter(|(action, it)| filters.accept_event(action, it, &api.network));
                    let text: String = events
                        .map(|(action, it)| format!("{}\n", describe::event(action, it)))
                        .collect();
                    if !text.is_empty() {
                        return Some((Ok::<_, Infallible>(text), (api, filters, after, 0)));
                    }
                    api.containers.changed().await.ok()?;
                }
            },
        );
        with_json_type(Body::from_stream(stream))
    }
}

/// Streams the list, so that a client that does not read holds no copy of it.
fn list(all: Containers, filters: Filters, network: Arc<Network>) -> Response<Body> {
    let mut last = Unbounded;
    let items = from_fn(move || {
        let mut rest = all.range((last.clone(), Unbounded));
        let (id, found) = rest.find(|(_, it)| filters.accept(it, &network))?;
        let comma = if last == Unbounded { "" } else { "," };
        last = Excluded(id.clone());
        Some(format!("{comma}{}", describe::listed(found, &network)))
    });
    let pieces = ["[".to_owned()]
        .into_iter()
        .chain(items)
        .chain(["]".to_owned()]);
    with_json_type(Body::from_stream(iter(pieces.map(Ok::<_, Infallible>))))
}

/// Finds a container by its id, its name or the start of its id.
fn find<'a>(
    all: &'a BTreeMap<String, Listing>,
    text: &str,
) -> Result<&'a Listing, (StatusCode, String)> {
    let matching =
        |is_it: &dyn Fn(&Listing) -> bool| all.values().filter(|it| is_it(it)).collect::<Vec<_>>();
    let mut found = Vec::from_iter(all.get(text));
    for is_it in [
        &(|it: &Listing| it.name == text) as &dyn Fn(&Listing) -> bool,
        &|it| it.id.starts_with(text),
    ] {
        if found.is_empty() {
            found = matching(is_it);
        }
    }
    let text = shorten(text, QUOTED_MAX);
    match found.as_slice() {
        [only] => Ok(only),
        [] => Err((StatusCode::NOT_FOUND, format!("No such container: {text}"))),
        [..] => Err((
            StatusCode::CONFLICT,
            format!("several containers match {text}; use an id"),
        )),
    }
}

fn of_json(value: &Value) -> Response<Body> {
    with_json_type(value.to_string().into())
}

fn with_json_type(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    fn containers(all: &[(&str, &str)]) -> Option<Containers> {
        let listing = |(id, name): &(&str, &str)| Listing {
            id: (*id).into(),
            name: (*name).into(),
            ..Listing::default()
        };
        Some(by_id(all.iter().map(listing).collect()))
    }

    fn api(all: Option<Containers>) -> (watch::Sender<Option<Containers>>, Api) {
        let network =
            serde_json::from_value(json!({"name": "app", "vni": 5000, "subnets": ["10.0.0.0/24"]}))
                .unwrap();
        let (sender, receiver) = watch::channel(all);
        (sender, Api::new(&network, receiver))
    }

    async fn status(api: &Api, method: &str, path: &str) -> u16 {
        let answer = api
            .clone()
            .answer(&method.parse().unwrap(), &path.parse().unwrap())
            .await;
        answer.status().as_u16()
    }

    #[tokio::test]
    async fn only_lists_are_served() {
        let (_sender, api) = api(containers(&[("a1", "web"), ("a2", "web"), ("b1", "db")]));
        for (method, path, expected) in [
            ("HEAD", "/_ping", 200),
            ("GET", "/v1.24/containers/json?all=1", 200),
            ("GET", "/containers/db/json", 200),
            ("GET", "/containers/b/json", 200),
            ("GET", "/containers/web/json", 409),
            ("GET", "/containers/c/json", 404),
            (
                "GET",
                "/containers/json?filters=%7B%22volume%22:%5B%22x%22%5D%7D",
                400,
            ),
            ("GET", "/containers/a1/logs", 404),
            ("GET", "/containers/a1/archive?path=/", 404),
            ("POST", "/containers/a1/stop", 403),
            ("DELETE", "/networks/app", 403),
        ] {
            assert_eq!(
                status(&api, method, path).await,
                expected,
                "{method} {path}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unknown_containers_are_no_empty_list() {
        let (_sender, api) = api(None);
        assert_eq!(status(&api, "GET", "/containers/json").await, 503);
    }

    #[tokio::test]
    async fn events_follow_the_list_until_it_is_unknown() {
        let (sender, api) = api(containers(&[("a", "web")]));
        let mut body = api
            .answer(&Method::GET, &"/events".parse().unwrap())
            .await
            .into_body();
        let mut next = async || {
            let lines = body.frame().await?.unwrap().into_data().unwrap();
            let events = serde_json::Deserializer::from_slice(&lines)
                .into_iter::<Value>()
                .map(Result::unwrap);
            Some(
                events
                    .map(|it| json!([it["Action"], it["Actor"]["ID"]]))
                    .collect::<Value>(),
            )
        };
        assert_eq!(next().await, Some(json!([["start", "a"]])));
        sender.send_replace(containers(&[("b", "web")]));
        assert_eq!(next().await, Some(json!([["start", "b"], ["die", "a"]])));
        sender.send_replace(None);
        assert_eq!(next().await, None);
    }
}
