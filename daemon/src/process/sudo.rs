//! Decides whether the user of this command needs `sudo` in the commands that it prints.

use std::env;
use std::path::Path;

use libnetwork::fault::sudo::with_sudo;
use rustix::process::geteuid;

/// Returns a message with `sudo` in its commands if the user of this command needs that.
pub fn for_reader(text: &str) -> String {
    match needs_sudo() {
        true => with_sudo(text),
        false => text.to_owned(),
    }
}

/// Returns true if the user of this command gets root's rights from sudo.
pub fn needs_sudo() -> bool {
    match geteuid().is_root() {
        // After `sudo -i`, `SUDO_COMMAND` names a shell, and the user needs no sudo.
        true => env::var("SUDO_COMMAND").is_ok_and(|it| {
            it.split(' ')
                .next()
                .is_some_and(|it| it.ends_with("/networkdb"))
        }),
        // Only the system's agent needs root. Any other agent belongs to the user.
        false => Path::new(crate::HOME).exists(),
    }
}
