//! The user units through which the agent starts the API of a user's Podman. `networkdb engine grant` writes them.

use std::fs;
use std::path::Path;

/// Directory of the units.
pub const DIR: &str = "/etc/systemd/user";

pub const SOCKET: &str = "networkdb-podman.socket";
pub const SERVICE: &str = "networkdb-podman.service";

/// Returns the line with which the socket's unit applies to a user.
#[must_use]
pub fn condition(uid: u32) -> String {
    format!("ConditionUser=|{uid}\n")
}

/// Returns true if the socket's unit applies to a user. The plugin learns from this that a grant probably exists,
/// before the agent runs.
#[must_use]
pub fn applies_to(uid: u32) -> bool {
    fs::read_to_string(Path::new(DIR).join(SOCKET)).is_ok_and(|it| it.contains(&condition(uid)))
}
