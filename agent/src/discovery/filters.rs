//! The parameter `filters` of Docker's API. A filter that could give another result than Docker's is refused.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use libnetwork::discovery::{Listing, is_listed};
use regex_lite::{Regex, RegexBuilder};
use serde::Deserialize;

use super::describe::{Network, state};
use super::events::Event;

/// The actions that events have.
const ACTIONS: [&str; 6] = [
    "start",
    "die",
    "rename",
    "pause",
    "unpause",
    "health_status",
];

/// Limits on the regular expressions of a request: their number, and the compiled size of each.
const PATTERNS_MAX: usize = 32;
const PATTERN_BYTES_MAX: usize = 32 << 10;

/// Values by the name of their filter.
#[derive(Debug, Default)]
pub(super) struct Filters {
    values: BTreeMap<String, Vec<String>>,
    /// The values of `name`.
    patterns: Vec<Regex>,
}

/// The values of a filter, in the old and in the present form.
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
    pub(super) const OF_NETWORKS: &[&str] = &["driver", "id", "name"];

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
            if let Some(reason) = objection(&name, &values) {
                return Err(format!("invalid filter {name:?}: {reason}"));
            }
            filters
                .values
                .extend((!values.is_empty()).then_some((name, values)));
        }
        let compile = |text: &String| {
            RegexBuilder::new(text)
                .size_limit(PATTERN_BYTES_MAX)
                .build()
        };
        let patterns = filters
            .values
            .get("name")
            .into_iter()
            .flatten()
            .map(compile);
        filters.patterns = patterns
            .collect::<Result<_, _>>()
            .map_err(|it| format!("invalid filter \"name\": {it}"))?;
        Ok(filters)
    }

    /// Refuses a filter on a label that does not leave its host.
    pub(super) fn check_labels(&self, prefixes: &BTreeSet<String>) -> Result<(), String> {
        let mut labels = self
            .values
            .get("label")
            .into_iter()
            .flatten()
            .filter_map(|it| it.split('=').next());
        labels.find(|it| !is_listed(it, prefixes)).map_or(Ok(()), |label| {
            Err(format!("the label {label:.64?} is withheld; to list it, add its prefix to --discovery-prefix of the network"))
        })
    }

    /// Removes a filter, and returns its values.
    pub(super) fn take(&mut self, name: &str) -> Vec<String> {
        self.values.remove(name).unwrap_or_default()
    }

    /// As in Docker, all labels must match, and one value of each other filter.
    fn all(&self, container: Option<&Listing>, matches: impl Fn(&str, &str) -> bool) -> bool {
        let has_label = |text: &String| {
            let (label, wanted) = text
                .split_once('=')
                .map_or((text.as_str(), None), |(label, it)| (label, Some(it)));
            container
                .and_then(|it| it.labels.get(label))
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
        self.all(Some(container), |name, value| match name {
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

    pub(super) fn accept_event(
        &self,
        Event {
            action, container, ..
        }: &Event,
    ) -> bool {
        self.all(Some(container), |name, value| match name {
            "container" => container.id.starts_with(value) || container.name.starts_with(value),
            "event" => action == value || action.split(':').next() == Some(value),
            "image" => container.image == value || repository(&container.image) == value,
            "type" => value == "container",
            _ => value == "local",
        })
    }

    pub(super) fn accept_network(&self, network: &Network) -> bool {
        self.all(None, |name, value| match name {
            "id" => network.id.contains(value),
            "name" => self.has_name(&network.name),
            _ => value == Network::DRIVER,
        })
    }
}

/// Returns why the values of a filter cannot be obeyed.
fn objection(name: &str, values: &[String]) -> Option<String> {
    let has = |wanted: &str| values.iter().any(|it| it == wanted);
    let only = |known: &[&str]| {
        values
            .iter()
            .map(|it| {
                it.split_once(':')
                    .filter(|_| name == "event")
                    .map_or(it.as_str(), |it| it.0)
            })
            .all(|it| known.contains(&it))
    };
    let reason = match name {
        _ if values.is_empty() => return None,
        "status" if !only(&["running", "paused"]) => {
            "only containers that are running or paused are in a network"
        }
        "health" if !only(&["starting", "healthy", "unhealthy", "none"]) => {
            "expected starting, healthy, unhealthy or none"
        }
        "expose" if values.iter().any(|it| port_range(it).is_none()) => {
            "expected a port, as in 80, 80/tcp or 8000-8080/udp"
        }
        "name" if values.len() > PATTERNS_MAX => {
            return Some(format!("it has more than {PATTERNS_MAX} values"));
        }
        "type" if !has("container") => "there are only events of the type container",
        "scope" if !has("local") => "there are only events of the scope local",
        // With these two, a client sees each container come and go.
        "event" if !(only(&ACTIONS) || has("start") && has("die")) => {
            return Some(format!("there are only the events {}", ACTIONS.join(", ")));
        }
        _ => return None,
    };
    Some(reason.to_owned())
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
        let parsed = Filters::parse(Some(filters.to_string()), known)?;
        parsed.check_labels(&["a", "b", "c"].map(String::from).into())?;
        Ok(parsed)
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
            (json!({"name": ["^web"]}), false),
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
            (json!({"name": ["("]}), Filters::OF_LIST, "name"),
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
