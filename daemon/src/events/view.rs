//! The input of the recorder: plain data about the hosts, definitions and findings at one moment.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use libnetwork::fault::foreign;
use serde::{Deserialize, Serialize};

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
    /// True if only the agent is down.
    pub(super) is_forwarding: bool,
    /// The names of its containers, as a part of a sentence; empty if it has listed none.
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
    /// Fingerprints of its settings by their names. The values are left out, because a label can hold a secret.
    pub(super) settings: BTreeMap<String, String>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Readiness {
    Ready,
    Unready,
    /// All hosts in its network are down. If only their agents are, its containers still run.
    Abandoned,
    /// This host is not in the network, and a host that is up lists a container of the service.
    Running,
    /// This host is not in the network, and leaves the service to the hosts that are.
    Unwatched,
}

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct FindingView {
    /// Equal on all hosts that report the same fault about one host. Without it, the text decides.
    pub(super) subject: Option<String>,
    pub(super) code: Option<String>,
    pub(super) text: String,
}

impl Definition {
    /// Returns the words for it, such as "network app".
    pub(super) fn title(&self) -> String {
        match &self.network {
            Some(network) => format!("service {} in {}", foreign(&self.name), foreign(network)),
            None => format!("network {}", foreign(&self.name)),
        }
    }
}

/// Returns the names of the settings that differ.
pub(super) fn differences(old: &Definition, new: &Definition) -> BTreeSet<String> {
    let names = old.settings.keys().chain(new.settings.keys());
    let changed = names.filter(|it| old.settings.get(*it) != new.settings.get(*it));
    let quoted = |name: &String| Vec::from_iter(name.splitn(2, ' ').map(foreign)).join(" ");
    changed.map(quoted).collect()
}
