//! Resources of `/v1/check`, and the request for them.

use std::fmt;

use diagnostic::{Call, Method};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::RemedyStep;

/// A request to check the connectivity from a container to another container or to a service.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct CheckRequest {
    /// The source container, as `NAME`, `NAME@HOST` or its address.
    #[schema(min_length = 1, max_length = 1024)]
    pub from: String,
    /// The destination container or service, as `NAME`, `NAME@HOST` or its address, optionally with `:PORT` or
    /// `:PORT/udp`.
    #[schema(min_length = 1, max_length = 1024)]
    pub to: String,
    /// Id or name of the network to check, if the source and the destination share several networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
}

/// The published port to check.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PortCheckRequest {
    /// The published port, as `HOST:PORT` or `HOST:PORT/udp`. `HOST` is the name or the address of a host.
    #[schema(min_length = 1, max_length = 1024)]
    pub port: String,
}

/// The result of a check.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct CheckReport {
    /// The steps of the check, in order. The list ends at the first step that fails or cannot be performed.
    pub steps: Vec<CheckStep>,
}

/// The result of one step.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[non_exhaustive]
pub struct CheckStep {
    /// The name of the step.
    pub step: Step,
    /// The result of the step.
    pub result: Outcome,
    /// One line with what was observed, or with the cause of the failure. Control characters are escaped.
    pub text: String,
    /// Name of the host on which the cause of the failure lies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub host: Option<String>,
    /// The action that fixes the failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub remedy: Option<String>,
    /// The steps of the remedy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<RemedyStep>,
}

/// A step in the check of the path from one container to another.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
#[schema(as = CheckStepName)]
#[non_exhaustive]
pub enum Step {
    /// The source and the destination share a network.
    Network,
    /// The source container resolves the name of the destination.
    Name,
    /// The source and the destination have their addresses, and a route to each other.
    Address,
    /// Both hosts know where the other container is.
    Forwarding,
    /// Small packets pass in both directions.
    Tunnel,
    /// Packets as large as the MTU pass.
    LargePackets,
    /// The virtual IP leads to the containers that are ready.
    Balancer,
    /// A program accepts connections.
    Port,
    /// A service publishes the checked port on the checked address of the host. The check of a published port begins
    /// with this step.
    Published,
    /// The label `networkdb.allow` of the destination admits the source. This step follows the step `name`, and exists
    /// only in an isolated network.
    Rules,
}

/// Result of a step.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = CheckStepOutcome)]
#[non_exhaustive]
pub enum Outcome {
    /// The step succeeded.
    Ok,
    /// The step does not apply to this path.
    Skipped,
    /// The step failed.
    Failed,
    /// The step could not be performed.
    Unknown,
}

impl CheckRequest {
    /// Requests to make this check.
    #[must_use]
    pub fn run(&self) -> Call<CheckReport> {
        Call::new(Method::POST, &["check"]).with_body(self)
    }
}

impl PortCheckRequest {
    /// Requests to make this check.
    #[must_use]
    pub fn run(&self) -> Call<CheckReport> {
        Call::new(Method::POST, &["check", "port"]).with_body(self)
    }
}

impl CheckStep {
    /// Creates a step without host and remedy.
    #[must_use]
    pub(crate) fn new(step: Step, result: Outcome, text: String) -> Self {
        Self {
            step,
            result,
            text,
            host: None,
            remedy: None,
            steps: Vec::new(),
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
