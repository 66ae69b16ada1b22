//! The parameter `filters` of Docker's API. A filter is refused if its result would differ from the result in Docker.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use libnetwork::discovery::{Listing, is_listed};
use regex_lite::{Regex, RegexBuilder};
use serde::Deserialize;

use super::describe::{Network, state};

/// The event actions that a discovery socket reports.
const ACTIONS: [&str; 6] = [
    "start",
    "die",
    "rename",
    "pause",
    "unpause",
    "health_status",
];

/// The other actions that Docker has for containers.
const OTHER_ACTIONS: &str = "archive-path attach checkpoint commit copy create destroy detach exec_create exec_detach exec_die exec_start \
    export extract-to-dir kill oom prune resize restart stop top update";

/// The event types that only a swarm manager reports.
const OF_SWARM: [&str; 4] = ["config", "node", "secret", "service"];

/// The states that a container has in Docker.
const STATES: [&str; 7] = [
    "created",
    "dead",
    "exited",
    "paused",
    "removing",
    "restarting",
    "running",
];

/// Limit on the compiled size of regular expressions, shared by all expressions of a request.
const PATTERNS_BYTES_MAX: usize = 256 << 10;
/// Additional compiled size that an expression may use for each of its characters.
const CHARACTER_BYTES_MAX: usize = 128;

/// The filters of a request: the values of each filter, by the filter's name.
#[derive(Debug, Default)]
pub(super) struct Filters {
    values: BTreeMap<String, Vec<String>>,
    /// The compiled values of the filter `name`.
    patterns: Vec<Regex>,
}

/// The values of a filter: a list in Docker's old format, a map in the current one.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum Values {
    List(Vec<String>),
    Set(BTreeMap<String, bool>),
}

impl Filters {
    pub(super) const OF_LIST: &[&str] = &[
        "before", "expose", "health", "id", "label", "name", "network", "since", "status",
    ];
    pub(super) const OF_EVENTS: &[&str] =
        &["container", "event", "image", "label", "scope", "type"];
    pub(super) const OF_NETWORKS: &[&str] =
        &["dangling", "driver", "id", "label", "name", "scope", "type"];

    pub(super) fn parse(text: Option<String>, known: &[&str]) -> Result<Self, String> {
        let all = text.map(|it| serde_json::from_str::<Option<BTreeMap<String, Values>>>(&it));
        let all = all
            .transpose()
            .map_err(|_| "invalid filter: expected a JSON object with lists of texts")?;
        let mut filters = Self::default();
        for (name, values) in all.flatten().unwrap_or_default() {
            if !known.contains(&name.as_str()) {
                return Err(format!(
                    "invalid filter {name:?}; this socket of networkdb has: {}",
                    known.join(", ")
                ));
            }
            let values = match values {
                Values::List(values) => values,
                Values::Set(values) => values.into_keys().collect(),
            };
            filters
                .values
                .extend((!values.is_empty()).then_some((name, values)));
        }
        for (name, values) in &filters.values {
            if let Some(reason) = filters.objection(name, values, known == Self::OF_NETWORKS) {
                return Err(format!("invalid filter {name:?}: {reason}"));
            }
        }
        let names = filters.values.get("name").map_or(&[][..], Vec::as_slice);
        for text in names {
            let limit = PATTERNS_BYTES_MAX / names.len() + CHARACTER_BYTES_MAX * (text.len() + 4);
            match RegexBuilder::new(text).size_limit(limit).build() {
                Ok(pattern) => filters.patterns.push(pattern),
                // Docker accepts this expression but the regex crate does not, so refuse it instead of matching
                // nothing.
                Err(error)
                    if error.to_string().contains("size limit")
                        || [r"\p", r"\P", r"\Q"].iter().any(|it| text.contains(it)) =>
                {
                    return Err(format!("invalid filter \"name\": {error}"));
                }
                // In Docker, an invalid expression such as `*web*` matches nothing.
                Err(_) => {}
            }
        }
        Ok(filters)
    }

    /// Returns the reason why a filter cannot be applied with these values, or `None` if it can.
    fn objection(&self, name: &str, values: &[String], is_of_networks: bool) -> Option<String> {
        let has = |wanted: &str| values.iter().any(|it| it == wanted);
        let is_only = |name: &str, known: &[&str]| {
            let values = self.values.get(name);
            values.is_some_and(|all| all.iter().all(|it| known.contains(&it.as_str())))
        };
        let is_served = |it: &String| {
            let action = it.split(':').next().unwrap_or(it);
            ACTIONS.contains(&action)
                || is_only("type", &["container"])
                    && !OTHER_ACTIONS.split(' ').any(|it| it == action)
        };
        let reason = match name {
            "status" if !is_only(name, &STATES) => "expected a state such as running",
            "status" if !has("running") && !has("paused") => {
                "only containers that are running or paused are in a network"
            }
            "health" if !is_only(name, &["starting", "healthy", "unhealthy", "none"]) => {
                "expected starting, healthy, unhealthy or none"
            }
            "expose" if values.iter().any(|it| port_range(it).is_none()) => {
                "expected a port, as in 80, 80/tcp or 8000-8080/udp"
            }
            "dangling" if values.len() > 1 || !is_only(name, &["0", "1", "false", "true"]) => {
                "expected true or false"
            }
            "type" if is_of_networks && !is_only(name, &["builtin", "custom"]) => {
                "expected builtin or custom"
            }
            // A Docker engine outside a swarm reports no swarm events either, so an empty stream is correct.
            _ if is_of_networks || is_only("type", &OF_SWARM) || is_only("scope", &["swarm"]) => {
                return None;
            }
            "type" if !has("container") => "there are only events of the type container",
            // Accept unsupported actions if the client also asks for `start` and `die`, because it then still sees each
            // container come and go.
            "event" if !(values.iter().all(is_served) || has("start") && has("die")) => {
                return Some(format!("there are only the events {}", ACTIONS.join(", ")));
            }
            _ => return None,
        };
        Some(reason.to_owned())
    }

    /// Removes the filters on withheld labels, which are the labels that hosts do not publish. If a filter was removed,
    /// returns an error text, which the caller sends if the response would depend on that filter.
    pub(super) fn take_withheld(&mut self, prefixes: &BTreeSet<String>) -> Option<String> {
        let key = |text: &str| text.split('=').next().unwrap_or(text).to_owned();
        let labels = self.values.get_mut("label")?;
        let label = labels
            .iter()
            .map(|it| key(it))
            .find(|it| !is_listed(it, prefixes))?;
        labels.retain(|it| is_listed(&key(it), prefixes));
        Some(format!(
            "the label {label:.64?} is withheld; to list it, add its prefix to --discovery-prefix of the network"
        ))
    }

    /// Removes a filter, and returns its values.
    pub(super) fn take(&mut self, name: &str) -> Vec<String> {
        self.values.remove(name).unwrap_or_default()
    }

    /// Returns true if all filters match. As in Docker, every `label` value must match, but only one value of each
    /// other filter.
    fn all(&self, labels: &BTreeMap<String, String>, matches: impl Fn(&str, &str) -> bool) -> bool {
        let has_label = |text: &String| {
            let (label, wanted) = text
                .split_once('=')
                .map_or((text.as_str(), None), |(label, it)| (label, Some(it)));
            labels
                .get(label)
                .is_some_and(|it| wanted.is_none_or(|wanted| it == wanted))
        };
        self.values
            .iter()
            .all(|(name, values)| match name.as_str() {
                "label" => values.iter().all(has_label),
                name => values.iter().any(|it| matches(name, it)),
            })
    }

    fn has_name(&self, name: &str) -> bool {
        self.patterns.iter().any(|it| it.is_match(name))
    }

    pub(super) fn accept(&self, container: &Listing, network: &Network) -> bool {
        let has_name =
            self.has_name(&container.name) || self.has_name(&format!("/{}", container.name));
        self.all(&container.labels, |name, value| match name {
            "id" => container.id.starts_with(value),
            "name" => has_name,
            "health" => container.health.as_deref().unwrap_or("none") == value,
            "network" => network.is_called(value),
            "expose" => port_range(value).is_some_and(|(range, protocol)| {
                let mut own = container.ports.iter().filter_map(|it| port_range(it));
                own.any(|it| it.1 == protocol && range.contains(it.0.start()))
            }),
            _ => value == state(container),
        })
    }

    pub(super) fn accept_event(&self, action: &str, container: &Listing) -> bool {
        self.all(&container.labels, |name, value| match name {
            "container" => container.id.starts_with(value) || container.name.starts_with(value),
            "event" => action == value || action.split(':').next() == Some(value),
            "image" => container.image == value || repository(&container.image) == value,
            "type" => value == "container",
            _ => value == "local",
        })
    }

    pub(super) fn accept_network(
        &self,
        network: &Network,
        labels: &BTreeMap<String, String>,
    ) -> bool {
        self.all(labels, |name, value| match name {
            "id" => network.id.contains(value),
            "name" => self.has_name(&network.name),
            "scope" => Network::has_scope(value),
            "type" => value == "custom",
            _ => value == Network::DRIVER,
        })
    }
}

/// Parses `80`, `80/udp` or `80-90/tcp`.
fn port_range(text: &str) -> Option<(RangeInclusive<u16>, &str)> {
    let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
    Some((first.parse().ok()?..=last.parse().ok()?, protocol))
}

/// Returns the name of an image without its tag and its digest.
fn repository(image: &str) -> &str {
    let name = image.split('@').next().unwrap_or(image);
    name.rsplit_once(':')
        .filter(|(_, tag)| !tag.contains('/'))
        .map_or(name, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn parse(filters: &Value, known: &[&str]) -> Result<Filters, String> {
        let mut parsed = Filters::parse(Some(filters.to_string()), known)?;
        parsed
            .take_withheld(&["a", "b", "c"].map(String::from).into())
            .map_or(Ok(parsed), Err)
    }

    #[test]
    fn filters_select_as_in_docker() {
        let network = json!({"name": "app", "vni": 5000, "subnets": ["10.0.0.0/24"]});
        let network = Network::from(&serde_json::from_value(network).unwrap());
        let container = json!({"id": "abc", "name": "shop-web-1", "labels": {"a": "1", "b": ""}, "ports": ["80/tcp"]});
        let container = serde_json::from_value(container).unwrap();
        for (filters, expected) in [
            (json!({"label": ["a=1", "b"]}), true),
            (json!({"label": {"a=1": true, "c": true}}), false),
            (json!({"name": ["db", "web"], "status": ["running"]}), true),
            (
                json!({"name": ["^/shop-web-1$"], "network": ["app"], "health": ["none"]}),
                true,
            ),
            (
                json!({"name": ["^shop-(db|web)-[0-9]$"], "expose": ["70-90"]}),
                true,
            ),
            (json!({"name": ["^web", "*web*"]}), false),
            (
                json!({"name": Vec::from_iter((1..1_000).map(|it| format!("^shop.web.{it}$")))}),
                true,
            ),
            (json!({"expose": ["80/udp"]}), false),
            (json!({"id": ["ab"], "status": ["paused"]}), false),
        ] {
            let parsed = parse(&filters, Filters::OF_LIST).unwrap();
            assert_eq!(parsed.accept(&container, &network), expected, "{filters}");
        }
    }

    #[test]
    fn filter_that_could_miss_something_is_refused() {
        for (filters, known, reason) in [
            (
                json!({"ancestor": ["nginx"]}),
                Filters::OF_LIST,
                "has: before",
            ),
            (json!({"label": ["tier=web"]}), Filters::OF_LIST, "withheld"),
            (
                json!({"status": ["exited"]}),
                Filters::OF_LIST,
                "running or paused",
            ),
            (json!({"health": ["none:x"]}), Filters::OF_LIST, "expected"),
            (json!({"name": [r"\pL"]}), Filters::OF_LIST, "name"),
            (json!({"name": ["(a{999}){999}"]}), Filters::OF_LIST, "name"),
            (
                json!({"event": ["start", "stop"]}),
                Filters::OF_EVENTS,
                "only the events",
            ),
            (
                json!({"type": ["network"]}),
                Filters::OF_EVENTS,
                "type container",
            ),
        ] {
            let error = parse(&filters, known).unwrap_err();
            assert!(error.contains(reason), "{filters}: {error}");
        }
        let usual = json!({"event": ["start", "stop", "die"], "type": ["container", "service"], "scope": ["swarm", "local"]});
        parse(&usual, Filters::OF_EVENTS).unwrap();
    }
}
