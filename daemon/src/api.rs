//! Resources of `/v1/datapath` and `/v1/services`, and the requests for them.

pub mod addresses;
#[doc(hidden)]
pub mod aside;
pub mod check;
pub mod cluster;
#[doc(hidden)]
pub mod copies;
pub mod definitions;
pub mod encryption;
pub mod endpoints;
pub mod engines;
pub mod events;
pub mod exposed;
#[doc(hidden)]
pub mod grants;
pub mod hosts;
pub mod invitations;
#[doc(hidden)]
pub mod message;
pub mod networks;
#[doc(hidden)]
pub mod plugins;
mod remedy;
pub mod services;

use std::fmt;
use std::net::IpAddr;

use clap::ValueEnum;
use diagnostic::{Call, Method};
use networkdb::{NetworkId, NodeName};
use overlay_sync::fast_path::FastPathReport;
use overlay_sync::reconcile::report::{NetworkReport, PlanReport};
use overlay_sync::reconcile::rows::RowsReport;
use overlay_sync::reconcile::services::{Balanced, ServicesReport};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use self::remedy::RemedyStep;

/// Largest number of operations in a response.
const LISTED_MAX: usize = 1_000;

/// A problem of a node or its host.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
pub struct Finding {
    /// The kind of finding.
    pub kind: Kind,
    /// One line with the cause and the host. Names are quoted, and control characters are escaped.
    pub text: String,
    /// An address that the text is about. It is present only if the address was read from the value of a table entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub value: Option<String>,
    /// The remedy for the problem, in one line.
    pub remedy: String,
}

/// Health of a node and its host, as in `GET /v1/status` and `networkdb status`.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[non_exhaustive]
pub struct CodedStatus {
    /// The id of this node.
    #[schema(value_type = String)]
    pub node: NodeName,
    /// Number of members that are up, this node included.
    pub members: usize,
    /// The problems that were found, the most important first. Empty if the node is healthy.
    pub findings: Vec<CodedFinding>,
    /// Observations that are worth knowing but are not faults; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<Note>,
}

/// An observation that is worth knowing but is not a fault, such as a service without containers.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[non_exhaustive]
pub struct Note {
    /// The kind of note, such as `service-without-containers`. Unlike the text, the code is the same in every release.
    pub code: String,
    /// The description of the note, followed by its remedy.
    pub text: String,
    /// The description of the note without the remedy.
    pub summary: String,
    /// The steps of the remedy, the most likely fix first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<RemedyStep>,
    /// In `/v1/cluster`, the ids of the nodes that report the note; absent if the note comes from comparing the hosts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
}

/// A finding with the code of its cause.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[non_exhaustive]
pub struct CodedFinding {
    /// The finding.
    #[serde(flatten)]
    pub finding: Finding,
    /// The code of the cause, such as `agent-stopped`. Unlike the text, the code is the same in every release.
    pub code: String,
    /// The steps of the remedy, the most likely fix first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<RemedyStep>,
}

/// Kind of finding. The kinds are ordered by importance, because an earlier kind can be the cause of a later kind.
#[derive(
    Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize, ToSchema, ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// This node has left the cluster.
    Left,
    /// Messages of a node with other settings are refused.
    Refused,
    /// This host reaches no other member.
    Alone,
    /// A member is up but does not answer requests, so no network and no service can be created.
    Silent,
    /// Several live members have one id.
    NodeId,
    /// The clocks of two hosts differ.
    Clock,
    /// A member answers over TCP but not over UDP, or the reverse.
    Port,
    /// A member is down.
    Down,
    /// A member was declared down several times and came back.
    Flapping,
    /// This node gets too little CPU time, so its timers fire late.
    Late,
    /// The state of this node is not stored, or lasting entries have too few copies.
    Disk,
    /// The tables use most of the memory that they may use.
    Memory,
    /// A limit of the tables refuses writes.
    Limit,
    /// The first sync of a network is not done.
    Sync,
    /// A peer has held different data for more than a minute.
    Differs,
    /// A network has no data path, because its layout is refused.
    Layout,
    /// Two networks of the cluster have the same name or VNI, or a host needs an upgrade.
    Definition,
    /// The kernel differs from the tables and cannot be repaired.
    Kernel,
    /// The containers of a host cannot be reached.
    Tunnel,
    /// Large packets do not reach the containers of a host.
    Mtu,
    /// Several endpoints have the same address, or an address is not protected against being assigned twice.
    Address,
    /// The record of an endpoint cannot be used.
    Endpoint,
    /// Services are not balanced on this host.
    Balancer,
    /// A service does not get an address or a port.
    Service,
    /// An entry has a value that is not valid in its table.
    Record,
    /// Entries belong to a node that is not attached.
    Owner,
    /// A network that this host has left still has a namespace here.
    Leftover,
}

/// State of the data path of this host.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct Report {
    /// Tunnel endpoint address (VTEP) of this host.
    #[schema(value_type = String)]
    pub local: IpAddr,
    /// Networks that this node is attached to, sorted.
    pub networks: Vec<NetworkReport>,
    /// Networks with a namespace on this host that this node does not manage. `networkdb datapath cleanup` removes them.
    #[schema(value_type = Vec<String>)]
    pub leftovers: Vec<NetworkId>,
}

/// Operations of a repair.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct Repaired {
    /// The applied operations in order, at most 1,000.
    pub done: Vec<String>,
    /// Number of applied operations.
    pub operations: usize,
}

/// A container or virtual machine attached to a network on this host.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Endpoint {
    /// IP address with the prefix length of its subnet, for example 10.0.1.5/24.
    #[schema(pattern = r"^[0-9a-fA-F:.]{2,45}/[0-9]{1,3}$")]
    pub address: String,
    /// MAC address: six hexadecimal bytes separated by colons; neither a group address nor all zeros.
    #[schema(pattern = "^[0-9a-fA-F][02468aceACE](:[0-9a-fA-F]{2}){5}$")]
    pub mac: String,
}

/// Services that are balanced on this host.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct Services {
    /// The id of this node.
    #[schema(value_type = String)]
    pub node: NodeName,
    /// The reason why this host cannot balance services; absent if it can, and with `--load-balancer off`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub unavailable: Option<String>,
    /// Networks with load balancing on this host, sorted; empty if there is none.
    pub networks: Vec<ServicesReport>,
}

impl CodedStatus {
    /// Returns the findings without their codes and steps.
    #[must_use]
    pub fn into_findings(self) -> Vec<Finding> {
        self.findings.into_iter().map(|it| it.finding).collect()
    }

    /// Requests the findings. The agent also runs its slow checks.
    #[must_use]
    pub fn get() -> Call<Self> {
        Call::get(&["status"]).with_query("full", true)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.to_possible_value().expect("no kind is hidden");
        f.write_str(value.get_name())
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.kind, self.text)?;
        if let Some(value) = &self.value {
            write!(f, " {value}")?;
        }
        write!(f, "; {}", self.remedy)
    }
}

impl Report {
    /// Requests the state of the data path.
    #[must_use]
    pub fn get() -> Call<Self> {
        Call::get(&["datapath"])
    }
}

impl Repaired {
    /// Creates the report of the given operations.
    pub(crate) fn of<T: ToString>(ops: &[T]) -> Self {
        Self {
            done: ops.iter().take(LISTED_MAX).map(T::to_string).collect(),
            operations: ops.len(),
        }
    }
}

impl Endpoint {
    /// Requests to announce this endpoint and to take its addresses over from other endpoints, for example after the
    /// endpoint has moved to this host.
    #[must_use]
    pub fn take_over(&self, network: &str, endpoint: &str) -> Call<()> {
        self.put(network, endpoint).with_query("move", true)
    }

    /// Requests to announce this endpoint.
    #[must_use]
    pub fn put(&self, network: &str, endpoint: &str) -> Call<()> {
        let path = ["datapath", network, "endpoints", endpoint];
        Call::new(Method::PUT, &path).with_body(self)
    }
}

impl Services {
    /// Requests the services of this host.
    #[must_use]
    pub fn get() -> Call<Self> {
        Call::get(&["services"])
    }
}

/// Requests that the node leaves the cluster permanently and the agent exits. With `force`, the node leaves even if
/// containers use its networks.
#[must_use]
pub fn leave(force: bool) -> Call<()> {
    Call::new(Method::DELETE, &["node"]).with_query("force", force)
}

/// Requests to leave the cluster although containers use its networks, but not with the only copy of anything.
#[must_use]
pub fn leave_disconnecting() -> Call<()> {
    leave(false).with_query("disconnect", true)
}

/// Requests to remove a failed node that will not return. With `force`, the node is removed even if its host still
/// forwards packets.
#[must_use]
pub fn remove_member(node: &NodeName, force: bool) -> Call<()> {
    Call::new(Method::DELETE, &["members", node.as_str()]).with_query("force", force)
}

/// Requests to announce that an endpoint was removed.
#[must_use]
pub fn delete_endpoint(network: &str, endpoint: &str) -> Call<()> {
    Call::new(
        Method::DELETE,
        &["datapath", network, "endpoints", endpoint],
    )
}

/// Requests the state of the fast path.
#[must_use]
pub fn fast_path() -> Call<FastPathReport> {
    Call::get(&["fast-path"])
}

/// Requests a comparison of a network with the kernel.
#[must_use]
pub fn plan(network: &str) -> Call<PlanReport> {
    Call::get(&["datapath", network, "plan"])
}

/// Requests the first page of a network's forwarding rows. Add `cursor` to the query for the next page.
#[must_use]
pub fn rows(network: &str, limit: u16) -> Call<RowsReport> {
    Call::get(&["datapath", network, "rows"]).with_query("limit", limit)
}

/// Requests a repair of a network.
#[must_use]
pub fn repair(network: &str) -> Call<Repaired> {
    Call::new(Method::POST, &["datapath", network, "repair"])
}

/// Requests a comparison of a network's services with the kernel.
#[must_use]
pub fn balanced(network: &str) -> Call<Balanced> {
    Call::get(&["services", network])
}

/// Requests a repair of a network's services.
#[must_use]
pub fn repair_services(network: &str) -> Call<Repaired> {
    Call::new(Method::POST, &["services", network, "repair"])
}
