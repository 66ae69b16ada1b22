//! Finds out from the mounts of a container whether it keeps data on its host.
//!
//! The engines do not say whether a mount is a folder or a single file. The path can be on a file server that does not
//! answer, so another thread queries the kernel, and nothing waits long for it.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use base::tasks;
use libnetwork::engine::Data;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Folders that programs write to, but in which no database keeps its data.
const WITHOUT_DATA: [&str; 7] = [
    "/dev", "/etc", "/proc", "/run", "/sys", "/var/log", "/var/run",
];

/// Limit on the mounts of a container that are looked at.
const MOUNTS_MAX: usize = 32;

/// Longest wait for the file systems of one container, and for the options of its volumes.
pub(super) const ANSWER_MAX: Duration = Duration::from_millis(500);

/// Limit on the threads that wait for a file system.
const WAITING_MAX: usize = 64;

/// The paths that have not answered in time, and still have a thread.
static SILENT: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// A mount of a container.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Mount<'a> {
    /// The name of a volume. Empty for any other mount.
    pub(super) name: &'a str,
    pub(super) driver: &'a str,
    /// The path on the host.
    pub(super) source: &'a str,
    pub(super) is_writable: bool,
}

impl Mount<'_> {
    fn is_local(&self) -> bool {
        ["", "local"].contains(&self.driver)
    }
}

/// Returns the names of the local volumes that other containers can use too.
pub(super) fn named_volumes(mounts: &[Mount<'_>]) -> Vec<String> {
    let is_anonymous = |it: &str| it.len() == 64 && it.bytes().all(|it| it.is_ascii_hexdigit());
    let is_named = |it: &&Mount<'_>| it.is_local() && !it.name.is_empty() && !is_anonymous(it.name);
    let named = mounts.iter().filter(is_named).take(MOUNTS_MAX);
    named.map(|it| it.name.to_owned()).collect()
}

/// Returns whether a container can write to a local volume or to a folder.
pub(super) async fn data(mounts: &[Mount<'_>]) -> Data {
    let is_exempt = |path: &Path| WITHOUT_DATA.iter().any(|it| path.starts_with(it));
    let written = mounts.iter().filter(|it| it.is_writable && it.is_local());
    let written = written.filter(|it| !is_exempt(it.source.as_ref()));
    if written.clone().any(|it| !it.name.is_empty()) {
        return Data::Some;
    }
    let paths = written.filter(|it| it.source.starts_with('/'));
    let mut found = Data::None;
    for mount in paths.take(MOUNTS_MAX) {
        found = found.max(data_at(mount.source, is_folder).await);
        if found != Data::None {
            break;
        }
    }
    found
}

/// Returns true for a path that is missing too, because the engine creates a folder there.
fn is_folder(path: &str) -> bool {
    fs::metadata(path).ok().is_none_or(|it| it.is_dir())
}

async fn data_at(path: &str, is_folder: fn(&str) -> bool) -> Data {
    let is_hopeless = |it: &BTreeSet<String>| it.contains(path) || it.len() >= WAITING_MAX;
    if is_hopeless(&SILENT.lock()) {
        return Data::Unknown;
    }
    let (sender, mut receiver) = oneshot::channel();
    let asked = path.to_owned();
    tasks::spawn_request(tasks::blocking(move || {
        let answer = is_folder(&asked);
        let mut silent = SILENT.lock();
        if sender.send(answer).is_err() {
            silent.remove(&asked);
        }
    }));
    let answer = timeout(ANSWER_MAX, &mut receiver).await.ok();
    let mut silent = SILENT.lock();
    receiver.close();
    match answer.and_then(Result::ok).or(receiver.try_recv().ok()) {
        Some(true) => Data::Some,
        Some(false) => Data::None,
        None => {
            silent.insert(path.to_owned());
            Data::Unknown
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_volume_or_a_folder_counts_as_data() {
        let folder = env!("CARGO_MANIFEST_DIR");
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
        for (name, driver, source, is_writable, has_data) in [
            ("", "", folder, true, true),
            ("", "", folder, false, false),
            ("", "", "/not/created/yet", true, true),
            ("", "", file, true, false),
            ("", "", "/var/log/nginx", true, false),
            ("", "", "", true, false),
            ("data", "local", "", true, true),
            ("data", "rclone", "", true, false),
        ] {
            let mount = Mount {
                name,
                driver,
                source,
                is_writable,
            };
            assert_eq!(data(&[mount]).await == Data::Some, has_data, "{mount:?}");
        }
    }

    #[tokio::test]
    async fn path_that_does_not_answer_is_asked_once() {
        static SERVER: std::sync::Barrier = std::sync::Barrier::new(2);
        let hang = |_: &str| SERVER.wait().is_leader();
        assert_eq!(data_at("/hangs", hang).await, Data::Unknown);
        assert_eq!(data_at("/hangs", |_| true).await, Data::Unknown);
        SERVER.wait();
    }
}
