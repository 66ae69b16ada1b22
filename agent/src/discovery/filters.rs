//! The parameter `filters` of Docker's API. A filter that is not known is refused, because ignoring it would list too much.

use std::collections::BTreeMap;

use libnetwork::discovery::Listing;
use serde::Deserialize;

use super::describe::Network;

/// Values by the name of their filter.
#[derive(Debug, Default)]
pub(super) struct Filters(BTreeMap<String, Vec<String>>);

/// The values of a filter, in the old and in the present form.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum Values {
    List(Vec<String>),
    Set(BTreeMap<String, bool>),
}

impl Filters {
    pub(super) const OF_LIST: &[&str] = &["health", "id", "label", "name", "network", "status"];
    pub(super) const OF_EVENTS: &[&str] = &["container", "event", "label", "scope", "type"];

    pub(super) fn parse(text: &str, known: &[&str]) -> Result<Self, String> {
        let all: Option<BTreeMap<String, Values>> = match text {
            "" => None,
            text => serde_json::from_str(text)
                .map_err(|_| "invalid filter: expected a JSON object with lists of texts")?,
        };
        let read = |(name, values): (String, Values)| match values {
            _ if !known.contains(&name.as_str()) => Err(format!(
                "invalid filter {name:?}; there are: {}",
                known.join(", ")
            )),
            Values::List(values) => Ok((name, values)),
            Values::Set(values) => Ok((name, values.into_keys().collect())),
        };
        all.into_iter()
            .flatten()
            .map(read)
            .collect::<Result<_, _>>()
            .map(Self)
    }

    pub(super) fn accept(&self, container: &Listing, network: &Network) -> bool {
        self.accept_event("", container, network)
    }

    /// As in Docker, a container needs all labels, and one value of each other filter.
    pub(super) fn accept_event(
        &self,
        action: &str,
        container: &Listing,
        network: &Network,
    ) -> bool {
        self.0.iter().all(|(name, values)| {
            let matches = |value: &String| match name.as_str() {
                "label" => match value.split_once('=') {
                    Some((label, wanted)) => {
                        container.labels.get(label).is_some_and(|it| it == wanted)
                    }
                    None => container.labels.contains_key(value),
                },
                "id" => container.id.starts_with(value),
                "name" => has_name(&container.name, value),
                "container" => container.id.starts_with(value) || container.name == *value,
                "health" => container.health.as_deref().unwrap_or("none") == value,
                "network" => network.is_called(value),
                "status" => value == "running",
                "event" => value == action,
                "type" => value == "container",
                _ => value == "local",
            };
            match name.as_str() {
                "label" => values.iter().all(matches),
                _ => values.is_empty() || values.iter().any(matches),
            }
        })
    }
}

/// Returns true if a name contains a text. `^` and `$` mean its start and its end.
fn has_name(name: &str, text: &str) -> bool {
    [format!("^{name}$"), format!("^/{name}$")]
        .iter()
        .any(|it| it.contains(text))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn filters_select_as_in_docker() {
        let network = json!({"name": "app", "vni": 5000, "subnets": ["10.0.0.0/24"]});
        let network = Network::from(&serde_json::from_value(network).unwrap());
        let container = serde_json::from_value(
            json!({"id": "abc", "name": "shop-web-1", "labels": {"a": "1", "b": ""}}),
        )
        .unwrap();
        for (filters, expected) in [
            (json!({"label": ["a=1", "b"]}), true),
            (json!({"label": {"a=1": true, "c": true}}), false),
            (json!({"name": ["db", "web"], "status": ["running"]}), true),
            (
                json!({"name": ["^/shop-web-1$"], "network": ["app"], "health": ["none"]}),
                true,
            ),
            (json!({"name": ["^web"]}), false),
            (json!({"id": ["ab"], "status": ["exited"]}), false),
        ] {
            let parsed = Filters::parse(&filters.to_string(), Filters::OF_LIST).unwrap();
            assert_eq!(parsed.accept(&container, &network), expected, "{filters}");
        }
        assert!(Filters::parse(r#"{"ancestor": ["nginx"]}"#, Filters::OF_LIST).is_err());
    }
}
