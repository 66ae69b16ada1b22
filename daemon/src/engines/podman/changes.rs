//! Notices changes in Podman.
//!
//! Podman's events need a running API service, and no event marks the beginning of a stop. So Podman's files are
//! watched as well. Events and file changes are only hints: the API says what has changed.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::net::unix::pipe::Receiver;
use tokio::time::sleep;

use super::account::with_owned;
use super::service::{API, Api, SETTINGS, SOCKET, Store};

/// Pause after the stream of events has ended.
const PAUSE: Duration = Duration::from_secs(5);

/// Largest size of an event that is read. A user's Podman can send anything.
const EVENT_MAX: usize = 256 << 10;

/// Number of a container's last events that show how its run has ended.
const EVENTS_MAX: usize = 4;

/// The files of Podman's networks and databases.
#[derive(Debug)]
pub(super) struct Files {
    changes: Receiver,
    /// The watches on the files of a user. Each call removes the outdated ones, so that they cannot pile up.
    watches: Mutex<BTreeSet<i32>>,
}

impl Files {
    pub(super) fn new() -> io::Result<Self> {
        let file = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        Ok(Self {
            // An inotify descriptor can be read like a pipe.
            changes: Receiver::from_owned_fd_unchecked(file)?,
            watches: Mutex::default(),
        })
    }

    /// Watches the network directory and the databases, as far as they exist.
    ///
    /// Ignores errors: Podman uses only one of the databases, and periodic readings catch missed changes.
    pub(super) async fn watch(self: &Arc<Self>, api: &Api, store: &Store) {
        let Api::User(account) = api else {
            for (path, flags) in watched(SETTINGS.as_ref(), store) {
                inotify::add_watch(&self.changes, path, flags).unwrap_or_default();
            }
            return;
        };
        let files = self.clone();
        let uid = account.uid;
        let paths = watched(&store.graph_root, store);
        let watching = account.on_thread(move || {
            let add = |(path, flags): (PathBuf, _)| {
                with_owned(uid, &path, |it| {
                    Ok(inotify::add_watch(&files.changes, it, flags)?)
                })
                .ok()
            };
            let added = BTreeSet::from_iter(paths.into_iter().filter_map(add));
            let earlier = std::mem::replace(&mut *files.watches.lock(), added.clone());
            for outdated in earlier.difference(&added) {
                inotify::remove_watch(&files.changes, *outdated).unwrap_or_default();
            }
            Ok(())
        });
        drop(watching.await);
    }

    /// Waits for a change.
    pub(super) async fn changed(&self) -> io::Result<()> {
        loop {
            self.changes.readable().await?;
            match self.changes.try_read(&mut [0; 4096]) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return read.map(drop),
            }
        }
    }
}

/// Returns the files to watch. The directory of the networks is in `settings`.
fn watched(settings: &Path, store: &Store) -> Vec<(PathBuf, WatchFlags)> {
    let databases = [&store.graph_root, &store.run_root]
        .map(|dir| [dir.join("db.sql"), dir.join("libpod/bolt_state.db")]);
    let databases = databases.into_iter().flatten();
    let entries = WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE;
    let files = databases.map(|it| (it, WatchFlags::MODIFY));
    files
        .chain([(settings.join("networks"), entries)])
        .collect()
}

/// Returns the exit code in the last event `died` of a container since a Unix time, and true if a command has stopped the
/// container in that time. Returns `None` if Podman keeps no events, or does not answer.
pub(super) async fn last_exit(api: &Api, container: &str, since: i64) -> Option<(i64, bool)> {
    // The filter is {"container":["ID"],"event":["died","stop","kill"]}.
    let filter = format!(
        "%7B%22container%22:%5B%22{container}%22%5D,%22event%22:%5B%22died%22,%22stop%22,%22kill%22%5D%7D"
    );
    let path = format!("/events?stream=false&since={since}&filters={filter}");
    let lines = api.require_body(&path).await.ok()?;
    let last = lines
        .trim_ascii()
        .rsplit(|it| *it == b'\n')
        .take(EVENTS_MAX);
    let parse = |it: &[u8]| serde_json::from_slice(&it[..it.len().min(EVENT_MAX)]).ok();
    let (deaths, commands): (Vec<_>, _) = last
        .filter_map(parse)
        .partition(|it: &serde_json::Value| it["Action"] != "stop" && it["Action"] != "kill");
    let code = deaths
        .first()?
        .pointer("/Actor/Attributes/containerExitCode")?;
    Some((code.as_str()?.parse().ok()?, !commands.is_empty()))
}

/// Calls `changed` for each event. The open connection keeps Podman's API service running.
pub(super) async fn follow_events(api: &Api, changed: impl Fn()) -> Infallible {
    loop {
        // Ignore errors. If Podman's API service does not answer, the next request for the containers reports that.
        drop(read_events(api, &changed).await);
        sleep(PAUSE).await;
    }
}

async fn read_events(api: &Api, changed: &impl Fn()) -> io::Result<()> {
    let request = format!("GET {API}/events HTTP/1.0\r\n\r\n");
    if let Api::User(account) = api {
        return account.read_events(request, changed).await;
    }
    let mut stream = UnixStream::connect(SOCKET).await?;
    stream.write_all(request.as_bytes()).await?;
    let mut buffer = [0; 4096];
    while stream.read(&mut buffer).await? > 0 {
        changed();
    }
    Ok(())
}
