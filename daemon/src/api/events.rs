//! The resource `/v1/events`, and the request for it.

use diagnostic::Call;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::message::Message;

/// The events of the whole cluster. All times are Unix times in milliseconds, by the clock of the node that has asked.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct Events {
    /// The id of the node that has asked the others.
    pub node: String,
    /// The time of the request.
    pub now_ms: u64,
    /// The hosts that were asked, sorted by name.
    pub hosts: Vec<EventSource>,
    /// The events, the oldest first. An event that many hosts have seen appears once.
    pub events: Vec<Event>,
    /// The beginnings of the outages and findings that still last, however old they are.
    pub ongoing: Vec<Event>,
}

/// The query of `/v1/events`.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Selection {
    /// Unix time in milliseconds from which the events are wanted. By default, 24 hours ago.
    pub since_ms: Option<u64>,
    /// Unix time in milliseconds until which the events are wanted.
    pub until_ms: Option<u64>,
    /// Selects the events of the host with this name or id, which can be a former host.
    pub host: Option<String>,
    /// Selects the events that name this service.
    pub service: Option<String>,
    /// If false, repetitions are listed one by one.
    #[param(default = true)]
    pub summarize: Option<bool>,
}

/// A host that was asked for its events.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct EventSource {
    /// The id of its node.
    pub node: String,
    /// Its name, with the id if several hosts have it.
    pub name: String,
    /// `up` if it has answered.
    pub state: super::cluster::HostState,
    /// The reason why events of this host are missing, or can get lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub reason: Option<String>,
}

/// Something that has happened in the cluster.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[non_exhaustive]
pub struct Event {
    /// The time at which a host first saw it.
    pub time_ms: u64,
    /// The kind of event.
    pub kind: EventKind,
    /// An opaque name that the events about the same host, finding, network or service share.
    pub subject: String,
    /// The id of the node that has done it, or that it has happened to; absent if it has none, or if that is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub node: Option<String>,
    /// The name that this host had at the time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub host: Option<String>,
    /// In `host-removed`, the name of the removed host. `host` can be the one that has run the command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub removed_host: Option<String>,
    /// One line that continues the name of the host. Foreign texts are quoted, and control characters are escaped.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(required = true)]
    pub text: String,
    /// The code and the arguments from which the text is written. Only agents exchange and store it.
    #[serde(default, skip_serializing_if = "Message::is_missing")]
    #[schema(ignore, value_type = Object)]
    #[doc(hidden)]
    pub message: Message,
    /// The code of a finding.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub code: Option<String>,
    /// Present if no host has seen it happen. It happened between this time and `time_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub earliest_ms: Option<u64>,
    /// The beginning of the outage or finding that this event ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub began_ms: Option<u64>,
    /// Present if this event stands for several that are alike.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub repeats: Option<Repeats>,
    /// If this event stands for the beginnings of several outages or findings, the beginning and the end of each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<Vec<u64>>, required = false)]
    pub spans_ms: Vec<[u64; 2]>,
    /// True if the host has recorded it while it ran the command.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub is_command: bool,
    /// The number of hosts that have seen it.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[schema(required = true)]
    pub witnesses: usize,
}

/// The events that one event summarizes.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[non_exhaustive]
pub struct Repeats {
    /// Their number, the first one included.
    pub count: u64,
    /// The time of the last one.
    pub last_ms: u64,
}

/// The kind of an event. Later releases can add kinds.
#[derive(
    Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize, ToSchema,
)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum EventKind {
    /// A host has joined the cluster, or has created it.
    HostJoined,
    /// A host has failed, or its agent has stopped.
    HostDown,
    /// The containers of a host that is down have stopped answering, or answer again.
    HostContainers,
    /// A host is up again.
    HostReturned,
    /// A host has left the cluster.
    HostLeft,
    /// A host was removed or replaced.
    HostRemoved,
    /// A host has a new address.
    HostAddress,
    /// A host runs another release.
    HostRelease,
    /// A host was drained.
    HostDrained,
    /// A host was resumed.
    HostResumed,
    /// A finding has begun.
    FindingBegan,
    /// A finding has ended.
    FindingEnded,
    /// A service has lost its last ready container.
    ServiceUnready,
    /// A service has a container again.
    ServiceReady,
    /// A container has become ready in a service.
    ContainerReady,
    /// A container is no longer ready in a service, or has stopped.
    ContainerUnready,
    /// A network was created.
    NetworkCreated,
    /// Settings of a network were changed.
    NetworkChanged,
    /// A network was removed.
    NetworkRemoved,
    /// A service was created.
    ServiceCreated,
    /// Settings of a service were changed.
    ServiceChanged,
    /// A service was removed.
    ServiceRemoved,
    /// The gossip key was replaced.
    KeyRotated,
    /// An invitation was issued.
    InvitationIssued,
    /// A new host has used an invitation.
    InvitationUsed,
    /// A user was granted networks.
    GrantGiven,
    /// A grant has ended.
    GrantEnded,
    /// A kind of a later release.
    #[default]
    #[serde(other)]
    Other,
}

impl Events {
    /// Returns the request for some events.
    #[must_use]
    pub fn get(selection: &Selection) -> Call<Self> {
        let parameters = [
            ("since_ms", selection.since_ms.map(|it| it.to_string())),
            ("until_ms", selection.until_ms.map(|it| it.to_string())),
            ("host", selection.host.clone()),
            ("service", selection.service.clone()),
            ("summarize", selection.summarize.map(|it| it.to_string())),
        ];
        let given = parameters.into_iter().filter_map(|it| Some((it.0, it.1?)));
        given.fold(Call::get(&["events"]), |call, (name, value)| {
            call.with_query(name, value)
        })
    }
}

impl Selection {
    /// Selects the events since a Unix time in milliseconds.
    #[must_use]
    pub fn since(ms: u64) -> Self {
        Self {
            since_ms: Some(ms),
            ..Self::default()
        }
    }
}

impl EventKind {
    /// The kinds that begin a state, each with the kind that ends it.
    const PAIRS: [(Self, Self); 7] = [
        (Self::HostDrained, Self::HostResumed),
        (Self::HostDown, Self::HostReturned),
        (Self::FindingBegan, Self::FindingEnded),
        (Self::ServiceUnready, Self::ServiceReady),
        (Self::ContainerReady, Self::ContainerUnready),
        (Self::NetworkCreated, Self::NetworkRemoved),
        (Self::ServiceCreated, Self::ServiceRemoved),
    ];

    /// Returns the kind that ends the state which this kind begins.
    pub(crate) fn end(self) -> Option<Self> {
        Some(Self::PAIRS.iter().find(|it| it.0 == self)?.1)
    }

    /// Returns the kind that ends or begins the same state.
    pub(crate) fn opposite(self) -> Option<Self> {
        let beginning = || Some(Self::PAIRS.iter().find(|it| it.1 == self)?.0);
        self.end().or_else(beginning)
    }
}

impl Event {
    /// Returns the time of the last event that this one stands for.
    #[must_use]
    pub(crate) fn last_ms(&self) -> u64 {
        self.repeats.map_or(self.time_ms, |it| it.last_ms)
    }
}

fn is_zero(count: &usize) -> bool {
    *count == 0
}
