//! The input of the recorder: plain data about the hosts, definitions and findings at one moment.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use libnetwork::fault::foreign;
use serde::{Deserialize, Serialize};

use crate::text::messages::Message;

/// The state of the cluster, as this host sees it. The keys of all maps differ from each other.
#[derive(Clone, Debug, Default)]
pub(super) struct View {
    /// The key of this host in `hosts`.
    pub(super) me: String,
    /// The members and the hosts that are down.
    pub(super) hosts: BTreeMap<String, HostView>,
    /// The hosts that are no longer in the cluster.
    pub(super) ended: BTreeMap<String, End>,
    /// The networks and services.
    pub(super) definitions: BTreeMap<String, Definition>,
    /// The readiness of the services, by their keys in `definitions`. It is missing while this host cannot know it.
    pub(super) readiness: BTreeMap<String, Readiness>,
    /// The ready containers of each service in a network of this host, by its key in `definitions`.
    pub(super) ready: BTreeMap<String, Vec<Container>>,
    /// Milliseconds by which the time of the events is ahead of this host's clock, if a majority has confirmed that.
    pub(super) ahead_ms: Option<i64>,
    /// A fingerprint of the id of the primary gossip key.
    pub(super) key: String,
    /// The id that the kernel has chosen at its boot.
    pub(super) boot: String,
    /// The findings of this host.
    pub(super) findings: BTreeMap<String, FindingView>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct HostView {
    pub(super) host: Host,
    /// False until the record with its name and its release has arrived.
    pub(super) is_described: bool,
    /// `None` if it is up.
    pub(super) outage: Option<Outage>,
}

#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Host {
    pub(super) node: String,
    pub(super) name: String,
    pub(super) address: Option<IpAddr>,
    pub(super) release: String,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Outage {
    /// The time that a member has stored for it.
    pub(super) since_ms: Option<u64>,
    /// True if only the agent is down. `None` if this host cannot know, because it is in no network of the containers.
    pub(super) is_forwarding: Option<bool>,
    /// The containers in its last list, as a part of a sentence; empty if it has listed none.
    pub(super) containers: String,
}

/// The reason why a host is no longer in the cluster.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum End {
    /// It has left, has expired, or an operator has removed it.
    Gone,
    Replaced,
    Revoked,
}

/// A network or a service.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Definition {
    pub(super) name: String,
    /// The name of its network if it is a service.
    pub(super) network: Option<String>,
    pub(super) is_from_labels: bool,
    /// Fingerprints of its settings by their names.
    pub(super) settings: BTreeMap<String, String>,
    /// The values of its settings. Labels are left out, because they can hold secrets. Release 0.1.6 has stored none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) values: BTreeMap<String, String>,
}

#[derive(Clone, Debug)]
pub(super) struct Container {
    pub(super) name: String,
    /// The key of its host in `hosts`.
    pub(super) host: String,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Readiness {
    Ready,
    Unready,
    /// All hosts in its network are down. If only their agents are, its containers still run.
    Abandoned,
    /// This host is not in the network, and a host that is up lists a container of the service. That list can be old.
    Listed,
    /// This host is not in the network, and leaves the service to the hosts that are.
    Unwatched,
}

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct FindingView {
    /// Equal on all hosts that report the same fault about one host. Without it, the sentence decides.
    pub(super) subject: Option<String>,
    pub(super) code: Option<String>,
    /// The address of the host that it is about.
    pub(super) about: Option<IpAddr>,
    /// The id of that host's node, if it is another host.
    pub(super) node: Option<String>,
    pub(super) message: Message,
}

/// Returns true for the name of a setting that is a label.
pub(super) fn is_label(setting: &str) -> bool {
    setting.starts_with("label ")
}

/// Describes the settings that differ, each with its old and its new value if those are known.
pub(super) fn differences(old: &Definition, new: &Definition) -> BTreeSet<String> {
    let names = old.settings.keys().chain(new.settings.keys());
    let changed = names.filter(|it| old.settings.get(*it) != new.settings.get(*it));
    let describe = |name: &String| {
        let value = |of: &Definition| match of.settings.contains_key(name) {
            true => of.values.get(name).map(|it| foreign(it)),
            false => Some("(not set)".to_owned()),
        };
        let values = value(old).zip(value(new)).filter(|_| !is_label(name));
        let values = values.map(|(old, new)| format!(" {old} -> {new}"));
        Vec::from_iter(name.splitn(2, ' ').map(foreign)).join(" ") + &values.unwrap_or_default()
    };
    changed.map(describe).collect()
}
