//! Adapters between container engines and the [reconciler](libnetwork::engine).
//!
//! Docker calls a socket of the shim. Podman and the CNI runtimes start this program as a plugin, whose requests
//! `plugged` performs. `links` and `cni` write the files through which these engines find the plugin. `users`
//! serves the rootless Podman of users with a grant.

pub mod cni;
pub mod docker;
pub mod links;
pub mod plugged;
pub mod podman;
mod shared;
mod stopped;
pub mod users;

use std::time::{Duration, UNIX_EPOCH};

/// Returns the Unix time of a text such as `2026-01-02T03:04:05.6+02:00`. Podman uses the local time zone.
pub(crate) fn parse_time(text: &str) -> Option<Duration> {
    let (local, zone) = match text.strip_suffix('Z') {
        Some(local) => (local, "+00:00"),
        None => text.split_at_checked(text.len().checked_sub(6)?)?,
    };
    let local = humantime::parse_rfc3339_weak(local)
        .ok()?
        .duration_since(UNIX_EPOCH)
        .ok()?;
    let (hours, minutes) = zone.get(1..)?.split_once(':')?;
    let offset =
        Duration::from_secs(hours.parse::<u64>().ok()? * 3_600 + minutes.parse::<u64>().ok()? * 60);
    match zone.starts_with('-') {
        true => local.checked_add(offset),
        false => local.checked_sub(offset),
    }
}
