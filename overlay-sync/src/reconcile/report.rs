//! State of the networks, as reported by `/v1/datapath`, the command line and the metrics.

use std::time::{Duration, Instant};

use networkdb::{Key, NetworkId, NodeId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Timing;
use crate::desired::{Claimant, Conflict, Overlay};
use crate::kernel::{Actual, Op};
use crate::probe::report::TunnelReport;

/// Counters since the start of the reconciler.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
pub struct Counts {
    /// Repaired external changes, by kind.
    pub drift: Drift,
    /// Failed operations on the kernel.
    pub failures: u64,
    /// Syncs with at least one failure.
    pub failed_syncs: u64,
}

/// Repaired external changes.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
pub struct Drift {
    /// Number of repaired forwarding (FDB) entries.
    pub fdb: u64,
    /// Number of repaired neighbour entries.
    pub neighbours: u64,
    /// Number of repaired devices, bridge ports and namespaces.
    pub devices: u64,
    /// Number of wrong addresses that a bridge had learned.
    pub learned: u64,
}

/// Numbers and durations of syncs.
#[derive(Debug, Default)]
pub(super) struct SyncStats {
    /// End of the last full sync.
    pub(super) full_at: Option<Instant>,
    pub(super) full_took: Duration,
    full: u64,
    increments: u64,
    increment_took: Duration,
    operations: u64,
    changed_at: Option<Instant>,
}

/// Numbers and durations of syncs.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize, ToSchema)]
pub struct SyncReport {
    /// Number of full syncs.
    pub full: u64,
    /// Seconds since the end of the last full sync; absent before the first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub full_seconds_ago: Option<f64>,
    /// Duration of the last full sync, in seconds.
    pub full_took_seconds: f64,
    /// Number of increments, which apply changes between full syncs.
    pub increments: u64,
    /// Duration of the last increment, in seconds.
    pub increment_took_seconds: f64,
    /// Number of operations on the kernel.
    pub operations: u64,
    /// Seconds since the kernel was last changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub changed_seconds_ago: Option<f64>,
    /// Number of rows to sync.
    pub pending: usize,
    /// The error of the last sync, if it failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
}

/// State of a network.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// The kernel holds the desired state.
    Synced,
    /// Some records are not known yet; nothing is removed until they are.
    Settling,
    /// A kernel call failed and will be retried.
    Failing,
    /// This node has no configuration of the network.
    Unconfigured,
    /// The configuration cannot be used.
    Refused,
}

/// A row that several records claim with different values.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
pub struct ConflictReport {
    /// The address of the row.
    pub address: String,
    /// The record in use.
    pub winner: ClaimantReport,
    /// The other records, in the order in which they would win.
    pub losers: Vec<ClaimantReport>,
}

/// A record that claims an address.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
pub struct ClaimantReport {
    /// The key of the record.
    pub key: String,
    /// The node that wrote the record.
    pub owner: String,
    /// The host of the record's endpoint.
    pub host: String,
}

/// A record that cannot be used.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
pub struct RejectedReport {
    /// The key of the record.
    pub key: String,
    /// The node that wrote the record.
    pub owner: String,
    /// The reason why the record cannot be used.
    pub reason: String,
}

/// A fault on this host that the agent cannot repair.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
pub struct FaultReport {
    /// The kind of the fault.
    pub kind: FaultKind,
    /// The id of the endpoint that has the fault, if one has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub endpoint: Option<String>,
    /// The cause of the fault.
    pub cause: String,
    /// A command that repairs the fault, or helps to find out more.
    pub command: String,
}

/// Kind of a fault that the agent cannot repair.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum FaultKind {
    /// No interface on this host leads to an endpoint.
    NoInterface,
    /// The interface of an endpoint is down.
    InterfaceDown,
    /// The interface of an endpoint is a port of another bridge.
    OtherBridge,
    /// A required kernel setting has another value and is read-only.
    LockedSetting,
}

/// One overlay network on this host.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize, ToSchema)]
pub struct NetworkReport {
    /// The network.
    pub network: String,
    /// The state of the network on this host.
    pub state: State,
    /// The reason why the latest configuration is not used. A running network keeps its previous configuration.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// True if the config file of this host has another layout than the definition of the cluster, which takes precedence.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_overridden: bool,
    /// The VXLAN segments of the network.
    pub segments: Vec<SegmentReport>,
    /// Addresses that several records claim with different values.
    pub conflicts: Vec<ConflictReport>,
    /// Records that cannot be used.
    pub rejected: Vec<RejectedReport>,
    /// Faults that the agent cannot repair.
    pub faults: Vec<FaultReport>,
    /// Numbers and durations of syncs; absent without a data path.
    pub syncs: Option<SyncReport>,
    /// Counters since the start of the reconciler.
    pub counts: Counts,
    /// Tunnels to the other hosts, as measured by probes; absent if probes are off. No probes are sent while this host
    /// has no endpoints.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tunnels: Option<Vec<TunnelReport>>,
    /// Largest packet of TCP connections to other hosts, in bytes. Present if the MTU of the path to a host is smaller
    /// than the MTU of the containers' devices.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tcp_limit: Option<u32>,
}

/// One segment of a network.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
pub struct SegmentReport {
    /// VXLAN network identifier.
    pub vni: u32,
    /// MTU in bytes.
    pub mtu: u32,
    /// Desired forwarding rows of endpoints.
    pub fdb: usize,
    /// Desired forwarding rows to the bridges of other hosts, for probes.
    pub bridges: usize,
    /// Desired neighbour rows.
    pub neighbours: usize,
}

/// Actual state of a network, and the operations that would repair it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
pub struct PlanReport {
    /// Number of forwarding rows in the kernel that the agent made.
    pub fdb: usize,
    /// Number of neighbour rows in the kernel that the agent made.
    pub neighbours: usize,
    /// The operations that would repair the kernel, in order and cut after 1,000; empty if nothing differs.
    pub plan: Vec<String>,
    /// Number of operations that the repair needs, including any that `plan` omits.
    pub operations: usize,
}

/// Limit on the listed operations.
const PLAN_LINES_MAX: usize = 1_000;

impl Counts {
    pub(super) fn count_drift(&mut self, op: &Op) {
        let counter = match op {
            Op::SetFdb { .. } | Op::RemoveFdb { .. } => &mut self.drift.fdb,
            Op::SetNeighbour { .. } | Op::RemoveNeighbour { .. } => &mut self.drift.neighbours,
            Op::Unlearn { .. } => &mut self.drift.learned,
            Op::CreateNamespace
            | Op::RepairNamespace(_)
            | Op::RemoveNamespace
            | Op::SetDevice(_)
            | Op::RemoveDevice(_)
            | Op::SetPort { .. } => &mut self.drift.devices,
        };
        *counter += 1;
    }
}

impl RejectedReport {
    pub(super) fn new((key, owner, reason): (&Key, &NodeId, impl ToString)) -> Self {
        Self {
            key: key.to_string(),
            owner: owner.to_string(),
            reason: reason.to_string(),
        }
    }
}

impl SyncStats {
    /// Returns the earliest time of a full sync that an external change causes.
    pub(super) fn earliest_full(&self, timing: &Timing, now: Instant) -> Instant {
        let soon = now + timing.batch_window;
        let pause = timing.full_sync_interval_min.max(4 * self.full_took);
        self.full_at.map_or(soon, |at| soon.max(at + pause))
    }

    pub(super) fn record_full(&mut self, at: Instant, took: Duration, operations: usize) {
        self.full += 1;
        self.full_at = Some(at);
        self.full_took = took;
        self.record_operations(at, operations);
    }

    pub(super) fn record_increment(&mut self, at: Instant, took: Duration, operations: usize) {
        self.increments += 1;
        self.increment_took = took;
        self.record_operations(at, operations);
    }

    fn record_operations(&mut self, at: Instant, operations: usize) {
        self.operations += operations as u64;
        if operations > 0 {
            self.changed_at = Some(at);
        }
    }

    /// Returns the statistics without the last error.
    pub(super) fn report(&self, now: Instant, pending: usize) -> SyncReport {
        let ago =
            |at: Option<Instant>| at.map(|at| now.saturating_duration_since(at).as_secs_f64());
        SyncReport {
            full: self.full,
            full_seconds_ago: ago(self.full_at),
            full_took_seconds: self.full_took.as_secs_f64(),
            increments: self.increments,
            increment_took_seconds: self.increment_took.as_secs_f64(),
            operations: self.operations,
            changed_seconds_ago: ago(self.changed_at),
            pending,
            last_error: None,
        }
    }
}

impl NetworkReport {
    pub(super) fn new(
        network: &NetworkId,
        overlay: &Overlay,
        counts: Counts,
        syncs: SyncReport,
    ) -> Self {
        let segments = overlay.desired().segments.iter();
        let conflicts = overlay.conflicts().into_iter();
        Self {
            segments: segments
                .map(|(vni, segment)| (vni, segment, overlay.bridge_rows(*vni)))
                .map(|(vni, segment, bridges)| SegmentReport {
                    vni: vni.number(),
                    mtu: segment.device.mtu,
                    fdb: segment.fdb.len() - bridges,
                    bridges,
                    neighbours: segment.neighbours.len(),
                })
                .collect(),
            conflicts: conflicts.map(ConflictReport::from).collect(),
            rejected: overlay.rejected().map(RejectedReport::new).collect(),
            syncs: Some(syncs),
            counts,
            ..Self::without(network, State::Synced, None)
        }
    }

    pub(super) fn with_state(mut self, is_settling: bool) -> Self {
        let is_failing = self
            .syncs
            .as_ref()
            .is_some_and(|syncs| syncs.last_error.is_some());
        self.state = match (is_failing, is_settling) {
            (true, _) => State::Failing,
            (false, true) => State::Settling,
            (false, false) => State::Synced,
        };
        self
    }

    /// Returns the report of a network without a data path.
    pub(super) fn without(network: &NetworkId, state: State, reason: Option<String>) -> Self {
        Self {
            network: network.to_string(),
            state,
            reason,
            is_overridden: false,
            segments: Vec::new(),
            conflicts: Vec::new(),
            rejected: Vec::new(),
            faults: Vec::new(),
            syncs: None,
            counts: Counts::default(),
            tunnels: None,
            tcp_limit: None,
        }
    }
}

impl From<Conflict> for ConflictReport {
    fn from(conflict: Conflict) -> Self {
        Self {
            address: conflict.row_key.to_string(),
            winner: ClaimantReport::from(&conflict.winner),
            losers: conflict.losers.iter().map(ClaimantReport::from).collect(),
        }
    }
}

impl From<&Claimant> for ClaimantReport {
    fn from(claimant: &Claimant) -> Self {
        Self {
            key: claimant.key.to_string(),
            owner: claimant.owner.to_string(),
            host: claimant.vtep.to_string(),
        }
    }
}

impl PlanReport {
    pub(super) fn new(ops: &[Op], actual: &Actual) -> Self {
        let segments = || actual.segments.values();
        Self {
            fdb: segments()
                .flat_map(|segment| segment.fdb.values())
                .filter(|row| row.is_ours)
                .count(),
            neighbours: segments()
                .flat_map(|segment| segment.neighbours.values())
                .filter(|row| row.is_ours)
                .count(),
            plan: ops.iter().take(PLAN_LINES_MAX).map(Op::to_string).collect(),
            operations: ops.len(),
        }
    }
}
