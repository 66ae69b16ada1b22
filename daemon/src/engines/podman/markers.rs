//! The empty files in which the plugin records that it has refused a container.
//!
//! Podman keeps no error of a failed restart, and keeps other errors for longer than its record of a stop. A marker
//! lasts as long as that record: over restarts of the agent, but not over a reboot.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use libnetwork::Name;

/// Directory with the markers of root. The plugin creates it, because Podman can start before the first agent.
const OF_ROOT: &str = "/run/networkdb/refused";

/// The Unix time of each marker, by container id.
pub(super) type Markers = BTreeMap<String, i64>;

/// Creates or removes the marker of a container. `user` is `None` for root.
pub fn set(user: Option<u32>, container: &Name, is_refused: bool) -> io::Result<()> {
    let path = path_of(user, container);
    if !is_refused {
        return fs::remove_file(path);
    }
    if user.is_none() {
        fs::create_dir_all(OF_ROOT)?;
    }
    File::create(path).map(drop)
}

pub(super) fn path_of(user: Option<u32>, container: &Name) -> PathBuf {
    match user {
        Some(uid) => format!("/run/user/{uid}/networkdb-refused-{container}").into(),
        None => Path::new(OF_ROOT).join(container.as_str()),
    }
}

pub(super) fn read_of_root() -> Markers {
    let files = fs::read_dir(OF_ROOT).into_iter().flatten().flatten();
    let read = |it: fs::DirEntry| Some((it.file_name().into_string().ok()?, it.metadata().ok()?));
    let files = files.filter_map(read);
    files.map(|(id, file)| (id, file.mtime())).collect()
}

/// Removes root's marker of a container that no longer exists.
pub(super) fn remove_of_root(container: &str) {
    // The next reading tries again.
    drop(fs::remove_file(Path::new(OF_ROOT).join(container)));
}
