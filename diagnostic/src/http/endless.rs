//! Lets the server keep many responses that never end.

use rustix::process::{Resource, getrlimit, setrlimit};

/// Marks the response of a watch. Its endpoint limits the number of such responses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Endless;

/// Raises the process's soft limit on open files to `wanted`, as far as the hard limit allows. Returns the soft limit.
pub fn raise_open_files(wanted: u64) -> u64 {
    let mut limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.map_or(wanted, |it| it.min(wanted));
    limit.current = limit.current.map(|it| it.max(wanted));
    // Only a sandbox refuses this, and the process also works with a lower limit.
    setrlimit(Resource::Nofile, limit).unwrap_or_default();
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}
