//! Results of the probes, for `/v1/datapath` and metrics.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// State of the tunnel to a host.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum TunnelState {
    /// No result yet.
    Unknown,
    /// The host replies, and packets of the network's MTU pass.
    Passing,
    /// The host replies, but packets of the network's MTU do not pass, or its VXLAN device has another MTU.
    MtuMismatch,
    /// The agent of the host does not answer probes, but its kernel does.
    Silent,
    /// Several probes in a row were not answered.
    Unreachable,
    /// The host replies, but a quarter or more of the probes were lost.
    Lossy,
}

/// Age and completeness of the results.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Coverage {
    /// Number of tunnels that should have a result by now, and have none.
    pub unchecked: usize,
    /// Longest time since a host was last probed; `None` if it is below the time in which a small cluster reports a
    /// fault.
    pub oldest: Option<Duration>,
}

/// Tunnel of a network to one host.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize, ToSchema)]
pub struct TunnelReport {
    /// Underlay address of the host.
    pub host: String,
    /// State of the tunnel.
    pub state: TunnelState,
    /// Smoothed round-trip time in milliseconds; absent before the first reply.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub round_trip_ms: Option<f64>,
    /// Number of small probes sent.
    pub sent: u64,
    /// Number of small probes without a reply.
    pub lost: u64,
    /// Share of the last 32 small probes without a reply; present only in the state `lossy`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loss_percent: Option<u32>,
    /// MTU of the network, in bytes.
    pub mtu: u32,
    /// Largest packet that has passed, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu_passes: Option<u32>,
    /// Smallest packet that has not passed, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu_lost: Option<u32>,
    /// MTU of the other host's VXLAN device.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu_of_host: Option<u32>,
}
