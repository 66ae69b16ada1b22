//! Describes containers as Docker's API does. If a container's record lacks a value, the JSON member is omitted or
//! null; values are never made up.

use std::time::Duration;

use ipnet::IpNet;
use libnetwork::NetworkDefinition;
use libnetwork::discovery::Listing;
use serde_json::{Map, Value, json};

use super::events::Event;
use crate::engines::parse_time;
use crate::process::unix_time;

/// The network that a discovery socket serves. These fields never change.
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
    pub(super) const DRIVER: &str = "networkdb";

    /// Returns true if `scope` is a scope of the network. The network has two: `global` in the cluster, and `local` in
    /// Docker.
    pub(super) fn has_scope(scope: &str) -> bool {
        ["global", "local"].contains(&scope)
    }

    pub(super) fn is_called(&self, text: &str) -> bool {
        text == self.name || self.id.starts_with(text)
    }

    /// Describes the network with some `containers`. As in Docker, those that share the network namespace of another
    /// container are left out.
    pub(super) fn describe<'a>(&self, containers: impl IntoIterator<Item = &'a Listing>) -> Value {
        let owners = containers.into_iter().filter(|it| it.shares.is_none());
        let containers: Map<_, _> = owners.map(|it| (it.id.clone(), endpoint(it))).collect();
        let subnets: Vec<_> = self
            .subnets
            .iter()
            .map(|it| json!({"Subnet": it}))
            .collect();
        json!({"Id": self.id, "Name": self.name, "Driver": Self::DRIVER, "Scope": "global", "IPAM": {"Config": subnets}, "Labels": {}, "Containers": containers})
    }

    /// Returns the mode of a container's network.
    fn mode(&self, container: &Listing) -> Value {
        let shared = container
            .shares
            .as_ref()
            .map(|it| format!("container:{it}"));
        json!({"NetworkMode": shared.as_ref().unwrap_or(&self.name)})
    }

    /// Describes the connection of a container.
    fn of(&self, container: &Listing) -> Value {
        let mut connection = json!({"NetworkID": self.id, "IPAddress": ""});
        for net in &container.addresses {
            let (address, length) = match net {
                IpNet::V4(_) => ("IPAddress", "IPPrefixLen"),
                IpNet::V6(_) => ("GlobalIPv6Address", "GlobalIPv6PrefixLen"),
            };
            connection[address] = json!(net.addr());
            connection[length] = json!(net.prefix_len());
        }
        json!({&self.name: connection})
    }
}

/// Describes a container for `/networks/ID`.
fn endpoint(container: &Listing) -> Value {
    let mut endpoint = json!({"Name": container.name, "IPv4Address": "", "IPv6Address": ""});
    for net in &container.addresses {
        let member = match net {
            IpNet::V4(_) => "IPv4Address",
            IpNet::V6(_) => "IPv6Address",
        };
        endpoint[member] = json!(net);
    }
    endpoint
}

/// Describes a container for `/containers/json`.
pub(super) fn listed(container: &Listing, network: &Network) -> Value {
    let ports = container.ports.iter().filter_map(|it| {
        let (number, protocol) = it.split_once('/')?;
        Some(json!({"PrivatePort": number.parse::<u16>().ok()?, "Type": protocol}))
    });
    let uptime = parse_time(&container.started)
        .map(|it| format!(" {}", rounded(unix_time().saturating_sub(it))));
    let health = match container.health.as_deref() {
        _ if container.is_paused => " (Paused)".to_owned(),
        None => String::new(),
        Some("starting") => " (health: starting)".to_owned(),
        Some(health) => format!(" ({health})"),
    };
    json!({
        "Id": container.id,
        "Names": [format!("/{}", container.name)],
        "Image": container.image,
        "ImageID": known(&container.image_id),
        "Created": parse_time(&container.created).map(|it| it.as_secs()),
        "State": state(container),
        "Status": format!("Up{}{health}", uptime.unwrap_or_default()),
        "Labels": container.labels,
        "Ports": ports.collect::<Vec<_>>(),
        "HostConfig": network.mode(container),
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
    let mut state = json!({
        "Status": state(container),
        "Running": true,
        "Paused": container.is_paused,
        "Restarting": false,
        "Dead": false,
        "StartedAt": known(&container.started),
    });
    if let Some(health) = &container.health {
        state["Health"] = json!({"Status": health});
    }
    json!({
        "Id": container.id,
        "Name": format!("/{}", container.name),
        "Created": container.created,
        "Image": known(&container.image_id),
        "State": state,
        "Config": {"Image": container.image, "Labels": container.labels, "ExposedPorts": ports(json!({}))},
        "HostConfig": network.mode(container),
        "NetworkSettings": {"Ports": ports(Value::Null), "Networks": network.of(container)},
    })
}

/// Describes the image with the id `id`, from the records of the containers that run the image.
pub(super) fn image<'a>(id: &str, containers: impl Iterator<Item = &'a Listing>) -> Value {
    let names = containers
        .filter(|it| it.image_id == id && !id.contains(&it.image) && !it.image.contains('@'));
    let mut tags: Vec<String> = names.map(|it| tagged(&it.image)).collect();
    tags.sort();
    tags.dedup();
    json!({"Id": id, "RepoTags": tags})
}

/// Returns the name of an image with its tag, and without the default registry.
pub(super) fn tagged(image: &str) -> String {
    let image = ["docker.io/library/", "docker.io/"]
        .iter()
        .find_map(|it| image.strip_prefix(it))
        .unwrap_or(image);
    let has_tag = image.rsplit('/').next().is_some_and(|it| it.contains(':'));
    format!("{image}{}", if has_tag { "" } else { ":latest" })
}

pub(super) fn event(
    Event {
        action,
        container,
        old_name,
        time,
    }: &Event,
) -> Value {
    let mut attributes = container.labels.clone();
    attributes.insert("name".to_owned(), container.name.clone());
    attributes.insert("image".to_owned(), container.image.clone());
    if let Some(old_name) = old_name {
        attributes.insert("oldName".to_owned(), format!("/{old_name}"));
    }
    json!({
        "Type": "container",
        "Action": action,
        "Actor": {"ID": container.id, "Attributes": attributes},
        "scope": "local",
        "status": action,
        "id": container.id,
        "from": container.image,
        "time": time.as_secs(),
        "timeNano": u64::try_from(time.as_nanos()).unwrap_or_default(),
    })
}

pub(super) fn state(container: &Listing) -> &'static str {
    if container.is_paused {
        "paused"
    } else {
        "running"
    }
}

/// Returns a field of a record, or `None` if it is empty.
fn known(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

/// Returns a duration in its largest unit, as `docker ps` shows it.
fn rounded(duration: Duration) -> String {
    const DAY: u64 = 24;
    let seconds = duration.as_secs();
    let hours = (duration.as_secs() + 1_800) / 3_600;
    match (seconds, hours) {
        (0, _) => "Less than a second".to_owned(),
        (1, _) => "1 second".to_owned(),
        (..60, _) => format!("{seconds} seconds"),
        (..120, _) => "About a minute".to_owned(),
        (..3_600, _) => format!("{} minutes", seconds / 60),
        (_, 1) => "About an hour".to_owned(),
        _ if hours < 2 * DAY => format!("{hours} hours"),
        _ if hours < 14 * DAY => format!("{} days", hours / DAY),
        _ if hours < 60 * DAY => format!("{} weeks", hours / DAY / 7),
        _ if hours < 730 * DAY => format!("{} months", hours / DAY / 30),
        _ => format!("{} years", hours / DAY / 365),
    }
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
            assert_eq!(parse_time(text).unwrap().as_secs(), 1_000_000_000, "{text}");
        }
        assert!(parse_time("2001-09-09T01:46:40.2Z") > parse_time("2001-09-09T01:46:40.19Z"));
        assert_eq!(parse_time("üüüü"), None);
        assert_eq!(parse_time("0001-01-01T00:00:00Z"), None);
    }
}
