//! Adapters between container engines and the [reconciler](libnetwork::engine).
//!
//! Docker calls a socket of the shim. Podman and the CNI runtimes start this program as a plugin, whose requests
//! `plugged` performs. `links` and `cni` write the files through which these engines find the plugin. `users`
//! serves the rootless Podman of users with a grant.
//!
//! `docker` and `podman` are the adapters, and `shared` has the decisions that are the same for both. `stopped` decides
//! whether the agent starts a container that does not run. `swarm_overlays` inspects swarm's own overlay networks.

pub mod cni;
pub mod docker;
pub mod links;
mod mounts;
pub mod plugged;
pub mod podman;
mod shared;
mod stopped;
#[doc(hidden)]
pub mod swarm_overlays;
pub mod users;

use std::time::Duration;

use bollard::errors::Error;
use libnetwork::Controller;
use libnetwork::model::services::image::ImageLabels;
use libnetwork::store::Definitions;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// The parts of the agent that every engine works with. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct AgentParts {
    pub(crate) controller: Controller,
    pub(crate) definitions: Definitions,
    pub(crate) image_labels: ImageLabels,
}

/// Returns the Unix time of a text such as `2026-01-02T03:04:05.6+02:00`. Podman uses the local time zone.
/// Returns `None` for a time before 1970, which the engines give for an event that has not happened.
pub(crate) fn parse_time(text: &str) -> Option<Duration> {
    let time = OffsetDateTime::parse(text, &Rfc3339).ok()?;
    (time - OffsetDateTime::UNIX_EPOCH).try_into().ok()
}

/// Returns true if Docker has answered with the HTTP status `status`.
fn has_status(error: &Error, status: u16) -> bool {
    matches!(error, Error::DockerResponseServerError { status_code, .. } if *status_code == status)
}
