//! Describes containers as Docker's API does. The members are those that Traefik, Prometheus and `docker ps` read.

use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

use ipnet::IpNet;
use libnetwork::NetworkDefinition;
use libnetwork::discovery::Listing;
use serde_json::{Map, Value, json};

/// The network of a socket. None of this changes.
#[derive(Debug)]
pub(super) struct Network {
    pub(super) id: String,
    pub(super) name: String,
    subnets: Vec<IpNet>,
}

impl From<&NetworkDefinition> for Network {
    fn from(network: &NetworkDefinition) -> Self {
        Self {
            id: network.id().to_string(),
            name: network.name.to_string(),
            subnets: network.subnets.into(),
        }
    }
}

impl Network {
    pub(super) fn is_called(&self, text: &str) -> bool {
        text == self.name || self.id.starts_with(text)
    }

    pub(super) fn describe(&self) -> Value {
        let subnets: Vec<_> = self
            .subnets
            .iter()
            .map(|it| json!({"Subnet": it}))
            .collect();
        json!({"Id": self.id, "Name": self.name, "Driver": "networkdb", "Scope": "global", "IPAM": {"Config": subnets}, "Labels": {}})
    }

    /// Describes the connection of a container.
    fn of(&self, container: &Listing) -> Value {
        let mut connection = json!({"NetworkID": self.id, "IPAddress": ""});
        for net in &container.addresses {
            let (address, length) = match net {
                IpNet::V4(_) => ("IPAddress", "IPPrefixLen"),
                IpNet::V6(_) => ("GlobalIPv6Address", "GlobalIPv6PrefixLen"),
            };
            (connection[address], connection[length]) =
                (json!(net.addr()), json!(net.prefix_len()));
        }
        json!({&self.name: connection})
    }
}

/// Describes a container for `/containers/json`.
pub(super) fn listed(container: &Listing, network: &Network) -> Value {
    let ports = container.ports.iter().filter_map(|it| {
        let (number, protocol) = it.split_once('/')?;
        Some(json!({"PrivatePort": number.parse::<u16>().ok()?, "Type": protocol}))
    });
    let status = match container.health.as_deref() {
        None => "Up".to_owned(),
        Some("starting") => "Up (health: starting)".to_owned(),
        Some(health) => format!("Up ({health})"),
    };
    json!({
        "Id": container.id,
        "Names": [format!("/{}", container.name)],
        "Image": container.image,
        "Created": seconds(&container.created),
        "State": "running",
        "Status": status,
        "Labels": container.labels,
        "Ports": ports.collect::<Vec<_>>(),
        "HostConfig": {"NetworkMode": network.name},
        "NetworkSettings": {"Networks": network.of(container)},
    })
}

/// Describes a container for `/containers/ID/json`.
pub(super) fn inspected(container: &Listing, network: &Network) -> Value {
    let ports = |value: Value| {
        container
            .ports
            .iter()
            .map(|it| (it.clone(), value.clone()))
            .collect::<Map<_, _>>()
    };
    let mut state = json!({"Status": "running", "Running": true});
    if let Some(health) = &container.health {
        state["Health"] = json!({"Status": health});
    }
    json!({
        "Id": container.id,
        "Name": format!("/{}", container.name),
        "Created": container.created,
        "State": state,
        "Config": {"Image": container.image, "Labels": container.labels, "ExposedPorts": ports(json!({}))},
        "HostConfig": {"NetworkMode": network.name},
        "NetworkSettings": {"Ports": ports(Value::Null), "Networks": network.of(container)},
    })
}

/// Returns the events between two lists. A container that has changed starts again, which all clients follow.
pub(super) fn events<'a>(
    before: &'a BTreeMap<String, Listing>,
    after: &'a BTreeMap<String, Listing>,
) -> impl Iterator<Item = (&'static str, &'a Listing)> {
    let started = after.values().filter(|it| before.get(&it.id) != Some(it));
    let ended = before.values().filter(|it| !after.contains_key(&it.id));
    started
        .map(|it| ("start", it))
        .chain(ended.map(|it| ("die", it)))
}

pub(super) fn event(action: &str, container: &Listing) -> Value {
    let mut attributes = container.labels.clone();
    attributes.extend(
        [("name", &container.name), ("image", &container.image)]
            .map(|(name, it)| (name.to_owned(), it.clone())),
    );
    let time = UNIX_EPOCH.elapsed().unwrap_or_default();
    json!({
        "Type": "container",
        "Action": action,
        "Actor": {"ID": container.id, "Attributes": attributes},
        "status": action,
        "id": container.id,
        "time": time.as_secs(),
        "timeNano": u64::try_from(time.as_nanos()).unwrap_or_default(),
    })
}

/// Returns the Unix time of a text such as `2026-01-02T03:04:05.6+02:00`, or 0. Podman uses the local time zone.
fn seconds(text: &str) -> i64 {
    let read = || {
        let local = humantime::parse_rfc3339_weak(text.get(..19)?)
            .ok()?
            .duration_since(UNIX_EPOCH)
            .ok()?;
        let zone = text
            .get(text.len() - 6..)?
            .split_once(':')
            .filter(|_| !text.ends_with('Z'));
        let (hours, minutes) = zone.unwrap_or(("0", "0"));
        let minutes = minutes.parse::<i64>().ok()? * if hours.starts_with('-') { -1 } else { 1 };
        Some(
            i64::try_from(local.as_secs()).ok()?
                - hours.parse::<i64>().ok()? * 3_600
                - minutes * 60,
        )
    };
    read().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_of_both_engines_are_read() {
        for text in [
            "2001-09-09T01:46:40Z",
            "2001-09-09T01:46:40.123456789Z",
            "2001-09-09T07:16:40.5+05:30",
            "2001-09-08T22:16:40-03:30",
        ] {
            assert_eq!(seconds(text), 1_000_000_000, "{text}");
        }
        assert_eq!(seconds("ü"), 0);
    }
}
