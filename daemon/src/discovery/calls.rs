//! Answers the calls of Docker's API that list containers. All other calls are refused.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, Method, Response, StatusCode, Uri};
use base::quote::shorten;
use futures_util::stream::{iter, unfold};
use libnetwork::NetworkDefinition;
use libnetwork::discovery::Listing;
use libnetwork::store::Definitions;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::timeout;

use super::describe::{self, Network};
use super::events::{Containers, Listed};
use super::filters::Filters;
use super::parameters::Parameters;
use crate::engines::parse_time;
use crate::process::unix_time;

/// The Docker API version that clients negotiate. The responses are valid in all versions.
const VERSION: &str = "1.44";

/// Longest wait until the containers of all hosts are known.
const KNOWN_MAX: Duration = Duration::from_secs(10);

/// Maximum length of client input that an error quotes.
const QUOTED_MAX: usize = 80;

/// Error for a request that asks for the sizes of containers.
const NO_SIZES: &str =
    "it does not know the files of containers; give `docker ps` the option --size=false";

/// Maximum length of an error that quotes client input.
const ERROR_MAX: usize = 240;

/// If a process subscribes to events within this time after listing the containers, it also gets the events in between.
const CATCH_UP: Duration = Duration::from_secs(5);

/// Maximum number of processes whose last list request is remembered.
const READERS_MAX: usize = 1_024;

/// Time by which the parameter `since` may precede the start of the event history. This tolerance is needed because
/// clients round the current time down to seconds.
const ROUNDING: Duration = Duration::from_secs(1);

type Refusal = (StatusCode, String);
type Answer = Result<Response<Body>, Refusal>;

/// The API of one network. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Api {
    network: Arc<Network>,
    /// Source of the current labels of the network. `None` in tests.
    definitions: Option<Definitions>,
    /// The current container list; `None` while the containers are not known.
    listed: watch::Receiver<Option<Listed>>,
    /// For each process id, the time of its last list request and the number of events up to that request.
    readers: Arc<Mutex<BTreeMap<i32, (Duration, usize)>>>,
    /// The process id of the client.
    process: Option<i32>,
}

/// The state of a stream of events.
#[derive(Debug)]
struct Stream {
    listed: watch::Receiver<Option<Listed>>,
    filters: Filters,
    /// Number of the next event.
    next: usize,
    breaks: usize,
    since: Duration,
    until: Option<Duration>,
}

impl Api {
    pub(super) fn new(
        network: &NetworkDefinition,
        definitions: Option<Definitions>,
        listed: watch::Receiver<Option<Listed>>,
    ) -> Self {
        Self {
            network: Arc::new(network.into()),
            definitions,
            listed,
            readers: Arc::default(),
            process: None,
        }
    }

    /// Returns the API for the connection of a process.
    pub(super) fn of_process(&self, process: Option<i32>) -> Self {
        Self {
            process,
            ..self.clone()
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
        let decoded = percent_encoding::percent_decode_str(uri.path()).decode_utf8_lossy();
        let mut path: Vec<&str> = decoded.split('/').filter(|it| !it.is_empty()).collect();
        if path.first().is_some_and(is_version) {
            path.remove(0);
        }
        let network = Arc::clone(&self.network);
        let mut parameters = Parameters::parse(uri).map_err(bad)?;
        let value = match path.as_slice() {
            ["_ping"] => return Ok(Response::new("OK".into())),
            ["version"] => {
                json!({"ApiVersion": VERSION, "MinAPIVersion": "1.12", "Version": env!("CARGO_PKG_VERSION"), "Os": "linux", "Platform": {"Name": "NetworkDB"}})
            }
            ["info"] => {
                json!({"ID": network.id, "Name": network.name, "OSType": "linux", "Swarm": {"LocalNodeState": "inactive"}})
            }
            ["networks"] => self.networks(parameters.take("filters")).await?,
            ["networks", name]
                if network.is_called(name)
                    && parameters
                        .take("scope")
                        .is_none_or(|it| Network::has_scope(&it)) =>
            {
                let listed = self.known().await?;
                network.describe(listed.containers.values().map(Arc::as_ref))
            }
            ["containers", "json"] => return self.list(parameters).await,
            ["containers", name, "json"] => {
                parameters.refuse("size", NO_SIZES).map_err(bad)?;
                describe::inspected(find(&self.known().await?.containers, name)?, &network)
            }
            ["images", name @ .., "json"] if !name.is_empty() => {
                image(&self.known().await?.containers, &name.join("/"))?
            }
            ["events"] => return self.events(parameters).await,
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

    /// Returns the containers of all hosts, or an error while some are unknown. An error is safer than an incomplete
    /// list, because after an error a client keeps its previous list.
    async fn known(&mut self) -> Result<Listed, Refusal> {
        let known = timeout(KNOWN_MAX, self.listed.wait_for(Option::is_some)).await;
        let known = known.ok().and_then(|it| it.ok()?.clone());
        known.ok_or_else(|| {
            (
                StatusCode::SERVICE_UNAVAILABLE,
                "this host does not know the containers of all others yet".to_owned(),
            )
        })
    }

    /// Lists the network, unless a filter excludes it. As in Docker, the list does not have its containers.
    async fn networks(&mut self, filters: Option<String>) -> Result<Value, Refusal> {
        let mut filters = Filters::parse(filters, Filters::OF_NETWORKS).map_err(bad)?;
        let fits = match filters.take("dangling").pop() {
            Some(it) => ["1", "true"].contains(&&*it) == self.known().await?.containers.is_empty(),
            None => true,
        };
        let all = self.definitions.as_ref().map(|it| it.network_store.known());
        let labels = all.and_then(|all| Some(all.find(&self.network.id)?.labels.clone()));
        let is_listed = fits && filters.accept_network(&self.network, &labels.unwrap_or_default());
        Ok(Value::from_iter(
            is_listed.then(|| self.network.describe([])),
        ))
    }

    /// Lists the containers. The response is streamed, so that no copy of its text is buffered for a client that does
    /// not read. The parameter `all` has no effect, because a stopped container is in no network.
    async fn list(mut self, mut parameters: Parameters) -> Answer {
        let mut filters =
            Filters::parse(parameters.take("filters"), Filters::OF_LIST).map_err(bad)?;
        parameters.refuse("size", NO_SIZES).map_err(bad)?;
        let limit = parameters
            .take("limit")
            .map(|it| it.parse::<i64>())
            .transpose();
        let limit = limit.map_err(|_| bad("limit is not a number".to_owned()))?;
        let limit = limit
            .and_then(|it| usize::try_from(it).ok())
            .filter(|it| *it > 0);
        // Docker ignores the query parameters `before` and `since`, so only the filters of these names count.
        let [before, since] = ["before", "since"].map(|it| filters.take(it));
        let listed = self.known().await?;
        let withheld = filters.take_withheld(&listed.prefixes);
        let created = |it: &Listing| parse_time(&it.created);
        let limits = |names: Vec<String>| {
            names
                .iter()
                .map(|it| find(&listed.containers, it).map(created))
                .collect::<Result<Vec<_>, _>>()
        };
        let before = limits(before)?;
        let since = limits(since)?;
        let is_between =
            |time| before.iter().all(|it| time < *it) && since.iter().all(|it| time > *it);
        let all = listed
            .containers
            .values()
            .filter(|it| filters.accept(it, &self.network) && is_between(created(it)));
        let mut all: Vec<Arc<Listing>> = all.cloned().collect();
        if let Some(reason) = withheld.filter(|_| !all.is_empty()) {
            return Err(bad(reason));
        }
        all.sort_by_cached_key(|it| Reverse(created(it)));
        all.truncate(limit.unwrap_or(usize::MAX));
        let mut readers = self.readers.lock();
        readers.retain(|_, (time, _)| unix_time() < *time + CATCH_UP);
        let process = self.process.filter(|_| readers.len() < READERS_MAX);
        readers.extend(process.map(|it| (it, (unix_time(), listed.count))));
        let network = Arc::clone(&self.network);
        let items = all.into_iter().enumerate().map(move |(at, it)| {
            format!(
                "{}{}",
                if at == 0 { "" } else { "," },
                describe::listed(&it, &network)
            )
        });
        let pieces = ["[".to_owned()]
            .into_iter()
            .chain(items)
            .chain(["]".to_owned()]);
        Ok(with_json_type(Body::from_stream(iter(
            pieces.map(Ok::<_, Infallible>),
        ))))
    }

    /// Streams the changes of the list.
    ///
    /// A proxy lists the containers before it subscribes to events. The stream includes the events between the two
    /// requests, because the proxy would otherwise miss them.
    async fn events(mut self, mut parameters: Parameters) -> Answer {
        let mut filters =
            Filters::parse(parameters.take("filters"), Filters::OF_EVENTS).map_err(bad)?;
        let since = parameters.time("since").map_err(bad)?;
        let until = parameters.time("until").map_err(bad)?;
        if since.zip(until).is_some_and(|(since, until)| since > until) {
            return Err(bad("since is later than until".to_owned()));
        }
        let listed = self.known().await?;
        if let Some(reason) = filters.take_withheld(&listed.prefixes) {
            return Err(bad(reason));
        }
        // `since` may be older than the event history. Then send the kept events, as Docker does after a restart.
        // Refuse the request only if the client would evidently miss events.
        let lacks_events = |since: Duration| {
            let has_started = |it: &Arc<Listing>| {
                let start = parse_time(&it.started).or(parse_time(&it.created));
                start.is_some_and(|it| (since..listed.since).contains(&it))
                    && filters.accept_event("start", it)
            };
            until.is_some_and(|it| it <= unix_time())
                || listed.first() > 0
                || listed.containers.values().any(has_started)
        };
        if since.is_some_and(|it| it + ROUNDING < listed.since && lacks_events(it)) {
            return Err(bad(format!(
                "this host has the events only since {}: it keeps the last ones, and only while the socket has clients",
                listed.since.as_secs()
            )));
        }
        let read = self.process.and_then(|it| self.readers.lock().remove(&it));
        let read = read.filter(|(time, _)| listed.since <= *time && unix_time() < *time + CATCH_UP);
        let next = match since.or(until) {
            Some(_) => listed.first(),
            None => read.map_or(listed.count, |(_, count)| count),
        };
        let stream = Stream {
            listed: self.listed,
            filters,
            next,
            breaks: listed.breaks,
            // In Docker, `since` selects only among past events, so a future time counts as now.
            since: since.unwrap_or_default().min(unix_time()),
            until,
        };
        Ok(with_json_type(Body::from_stream(unfold(
            stream,
            Stream::next,
        ))))
    }
}

impl Stream {
    /// Returns the next events. The stream ends when a change cannot be reported, so that the client lists the
    /// containers again.
    async fn next(mut self) -> Option<(Result<String, Infallible>, Self)> {
        loop {
            let left = self.until.map(|it| it.saturating_sub(unix_time()));
            let listed = self
                .listed
                .borrow_and_update()
                .clone()
                .filter(|it| it.breaks == self.breaks)?;
            let events = listed.from(std::mem::replace(&mut self.next, listed.count))?;
            let events = events.filter(|it| {
                (self.since..=self.until.unwrap_or(Duration::MAX)).contains(&it.time)
                    && self.filters.accept_event(&it.action, &it.container)
            });
            let text: String = events
                .map(|it| format!("{}\n", describe::event(it)))
                .collect();
            if !text.is_empty() {
                return Some((Ok(text), self));
            }
            match left {
                None => self.listed.changed().await.ok()?,
                Some(Duration::ZERO) => return None,
                Some(left) => timeout(left, self.listed.changed())
                    .await
                    .unwrap_or(Ok(()))
                    .ok()?,
            }
        }
    }
}

fn bad(reason: String) -> Refusal {
    (
        StatusCode::BAD_REQUEST,
        shorten(&reason, ERROR_MAX).into_owned(),
    )
}

/// Finds a container by its id, its name or a prefix of its id.
fn find<'a>(all: &'a Containers, text: &str) -> Result<&'a Listing, Refusal> {
    let mut found = Vec::from_iter(all.get(text));
    if found.is_empty() {
        found.extend(all.values().filter(|it| it.name == text));
    }
    if found.is_empty() {
        found.extend(all.values().filter(|it| it.id.starts_with(text)));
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

/// Describes the image that `text` names. `text` is the image's name, or a prefix of the image's id.
fn image(all: &Containers, text: &str) -> Result<Value, Refusal> {
    let id = format!("sha256:{}", text.strip_prefix("sha256:").unwrap_or(text));
    let is_it = |it: &&Arc<Listing>| {
        it.image_id.starts_with(&id)
            || !it.image_id.is_empty() && describe::tagged(&it.image) == describe::tagged(text)
    };
    let mut ids = all.values().filter(is_it).map(|it| &it.image_id);
    let text = shorten(text, QUOTED_MAX);
    match ids.next() {
        None => Err((StatusCode::NOT_FOUND, format!("No such image: {text}"))),
        Some(id) if ids.all(|it| it == id) => Ok(describe::image(id, all.values().map(|it| &**it))),
        Some(_) => Err((
            StatusCode::CONFLICT,
            format!("several images match {text}; use an id"),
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

    fn set(sender: &watch::Sender<Option<Listed>>, all: &[(&str, &str)]) {
        let listing = |(second, (id, name)): (usize, &(&str, &str))| Listing {
            id: (*id).into(),
            name: (*name).into(),
            image: "nginx".into(),
            image_id: "sha256:ff".into(),
            created: format!("2026-01-02T03:04:0{second}Z"),
            ..Listing::default()
        };
        let all = (
            all.iter().enumerate().map(listing).collect(),
            ["traefik.".to_owned()].into(),
        );
        sender.send_if_modified(|it| Listed::update(it, all, unix_time(), unix_time()));
    }

    fn api() -> (watch::Sender<Option<Listed>>, Api) {
        let network =
            serde_json::from_value(json!({"name": "app", "vni": 5000, "subnets": ["10.0.0.0/24"]}))
                .unwrap();
        let (sender, receiver) = watch::channel(None);
        (sender, Api::new(&network, None, receiver))
    }

    async fn get(api: &Api, path: &str) -> Body {
        api.clone()
            .answer(&Method::GET, &path.parse().unwrap())
            .await
            .into_body()
    }

    /// Returns the actions and the containers of some events.
    fn actions(lines: &[u8]) -> Value {
        let events = serde_json::Deserializer::from_slice(lines)
            .into_iter::<Value>()
            .map(Result::unwrap);
        events
            .map(|it| json!([it["Action"], it["Actor"]["ID"]]))
            .collect()
    }

    async fn next(body: &mut Body) -> Option<Value> {
        Some(actions(&body.frame().await?.unwrap().into_data().unwrap()))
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
        let (sender, api) = api();
        set(&sender, &[("a1", "web"), ("a2", "web"), ("b1", "db")]);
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
            (
                "GET",
                "/containers/json?limit=-1&all=0&size=0&trunc_cmd=0",
                200,
            ),
            ("GET", "/containers/json?size=1", 400),
            ("GET", "/containers/json?colour=red", 200),
            ("GET", "/containers/db/json?size=true", 400),
            ("GET", "/images/ff/json", 200),
            ("GET", "/images/nginx:latest/json", 200),
            ("GET", "/images/redis/json", 404),
            ("GET", "/events?since=1", 400),
            ("GET", "/events?until=soon", 400),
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

    #[tokio::test]
    async fn requests_of_releases_are_answered() {
        let (sender, api) = api();
        set(&sender, &[("a1", "web")]);
        let all = include_str!("../../../testkit/released/discovery.txt");
        for line in all.lines().filter(|it| it.starts_with('/')) {
            let line = line.replace("NOW", &(unix_time().as_secs() - 5).to_string());
            let path = line.replace('"', "%22").replace('^', "%5E");
            assert_eq!(status(&api, "GET", &path).await, 200, "{line}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unknown_containers_are_no_empty_list() {
        let (_sender, api) = api();
        assert_eq!(status(&api, "GET", "/containers/json").await, 503);
        assert_eq!(status(&api, "GET", "/networks/app").await, 503);
    }

    #[tokio::test]
    async fn newest_container_is_first() {
        let (sender, api) = api();
        set(&sender, &[("b", "one"), ("c", "two"), ("a", "three")]);
        for (query, expected) in [
            ("", "a c b"),
            ("limit=2", "a c"),
            ("filters={%22before%22:[%22three%22]}", "c b"),
            ("filters={%22since%22:[%22b%22]}&limit=1", "a"),
            ("before=three&since=absent", "a c b"),
        ] {
            let text = get(&api, &format!("/containers/json?{query}"))
                .await
                .collect()
                .await
                .unwrap()
                .to_bytes();
            let all: Vec<Value> = serde_json::from_slice(&text).unwrap();
            assert!(
                all.iter().map(|it| &it["Id"]).eq(expected.split(' ')),
                "{query}"
            );
        }
    }

    #[tokio::test]
    async fn stream_has_the_changes_since_the_list_of_its_process() {
        let (sender, api) = api();
        let [proxy, other] = [1, 2].map(|it| api.of_process(Some(it)));
        set(&sender, &[("a", "web")]);
        drop(get(&proxy, "/containers/json").await);
        set(&sender, &[("a", "web"), ("b", "db")]);
        let mut proxy = get(&proxy, "/events").await;
        let mut other = get(&other, "/events").await;
        set(&sender, &[("b", "db")]);
        assert_eq!(
            next(&mut proxy).await,
            Some(json!([["start", "b"], ["die", "a"]]))
        );
        assert_eq!(next(&mut other).await, Some(json!([["die", "a"]])));
        sender.send_replace(None);
        assert_eq!(next(&mut other).await, None);
    }

    #[tokio::test]
    async fn stream_ends_at_its_time() {
        let (sender, api) = api();
        set(&sender, &[]);
        let text = |time: Duration| format!("{}.{:09}", time.as_secs(), time.subsec_nanos());
        set(&sender, &[("a", "web")]);
        let since = text(unix_time());
        set(&sender, &[]);
        let path = format!(
            "/events?since={since}&until={}",
            text(unix_time() + Duration::from_millis(50))
        );
        let lines = get(&api, &path).await.collect().await.unwrap().to_bytes();
        assert_eq!(actions(&lines), json!([["die", "a"]]));
    }
}
