//! Resources of `/v1/check`, and the request for them.

use std::fmt;

use diagnostic::{Call, Method};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The way to check.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct CheckRequest {
    /// A container, as `NAME`, `NAME@HOST` or its address.
    #[schema(min_length = 1, max_length = 1024)]
    pub from: String,
    /// A container or a service in the same forms, optionally with `:PORT` or `:PORT/udp`.
    #[schema(min_length = 1, max_length = 1024)]
    pub to: String,
    /// Id or name of the network, if both have several in common.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
}

/// The published port to check.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PortCheckRequest {
    /// `HOST:PORT` or `HOST:PORT/udp`, with the name or the address of a host.
    #[schema(min_length = 1, max_length = 1024)]
    pub port: String,
}

/// The result of a check.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct CheckReport {
    /// The steps in order. One that fails, or that could not be made, is the last.
    pub steps: Vec<CheckStep>,
}

/// The result of one step.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[non_exhaustive]
pub struct CheckStep {
    /// The step.
    pub step: Step,
    /// Its result.
    pub result: Outcome,
    /// One line with what was observed, or with the cause. Control characters are escaped.
    pub text: String,
    /// Name of the host that has the cause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub host: Option<String>,
    /// The action that mends it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub remedy: Option<String>,
}

/// A step of the way from one container to another.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
#[schema(as = CheckStepName)]
#[non_exhaustive]
pub enum Step {
    /// Both are in one network.
    Network,
    /// The first container resolves the name.
    Name,
    /// Both have their address, and a route to each other.
    Address,
    /// Both hosts know where the other container is.
    Forwarding,
    /// Small packets pass in both directions.
    Tunnel,
    /// Packets of the size of the MTU pass, too.
    LargePackets,
    /// The virtual IP leads to the containers that are ready.
    Balancer,
    /// A program accepts connections.
    Port,
    /// A service publishes the port on that address. It is the first step of the check of a published port.
    Published,
    /// The label of the second container admits the first. Only an isolated network has this step, after `name`.
    Rules,
}

/// Result of a step.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = CheckStepOutcome)]
#[non_exhaustive]
pub enum Outcome {
    /// It works.
    Ok,
    /// This way does not need it.
    Skipped,
    /// It does not work.
    Failed,
    /// It could not be made.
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
    pub fn new(step: Step, result: Outcome, text: String) -> Self {
        Self {
            step,
            result,
            text,
            host: None,
            remedy: None,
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
