//! Sends the requests of a rootless Podman to the socket that the agent has for its user.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use daemon::engines::plugged::NO_AGENT;
use daemon::engines::users::socket::{DIR, Interface, Request, path_of};
use daemon::engines::users::units;
use libnetwork::engine::Rights;
use nix::unistd::User;

use super::{ANSWER_MAX, PAUSE, WORK_MAX};

/// Returns the user of a rootless Podman, who is root in the namespace of this process. The agent does not rely on it.
pub(super) fn user() -> Option<u32> {
    let uid = std::env::var("_CONTAINERS_ROOTLESS_UID").ok()?;
    uid.parse().ok().filter(|it| *it != 0)
}

/// Gives the container with a namespace an interface in a network.
pub(super) fn plug(
    uid: u32,
    request: &Request,
    namespace: &Path,
    network: &str,
) -> Result<Interface, String> {
    let namespace = File::open(namespace)
        .map_err(|error| format!("cannot open {}: {error}", namespace.display()))?;
    let down = |error| format!("{NO_AGENT} ({error}); ask root to check `networkdb status`");
    let mut waited = Duration::ZERO;
    let stream = loop {
        let error = match UnixStream::connect(path_of(uid)) {
            Ok(stream) => break stream,
            Err(error) => error,
        };
        // At boot, the units of a user can start before the agent, and cannot depend on it.
        let is_booting = !Path::new(DIR).exists() && units::applies_to(uid);
        if waited >= if is_booting { WORK_MAX } else { ANSWER_MAX } {
            let has_no_grant = error.kind() == ErrorKind::NotFound && !is_booting;
            return Err(match has_no_grant {
                true => Rights::refusal(&name_of(uid), network),
                false => down(error),
            });
        }
        sleep(PAUSE);
        waited += PAUSE;
    };
    let sent = stream.set_read_timeout(Some(WORK_MAX));
    let reply = sent.and_then(|()| request.send(&stream, Some(&namespace)));
    reply
        .map_err(down)??
        .ok_or_else(|| "the agent has created no interface".to_owned())
}

/// Removes an interface. This never fails, because Podman would not repeat it. An agent that misses the request
/// notices later that the container has ended.
pub(super) fn unplug(uid: u32, request: &Request) {
    if let Ok(stream) = UnixStream::connect(path_of(uid))
        && stream.set_read_timeout(Some(ANSWER_MAX)).is_ok()
    {
        drop(request.send(&stream, None));
    }
}

fn name_of(uid: u32) -> String {
    let found = User::from_uid(uid.into()).ok().flatten();
    found.map_or_else(|| uid.to_string(), |it| it.name)
}
