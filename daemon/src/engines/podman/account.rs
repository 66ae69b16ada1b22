//! Reaches the Podman of a user other than root.
//!
//! The user controls the socket, the files and each answer. Any call on them can block for as long as the user likes:
//! a path can lead into FUSE, and a read can close a passed socket that lingers. So these calls run on a few threads
//! that serve only this user.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use base::tasks;
use bytes::Bytes;
use diagnostic::{Answer, Method};
use libnetwork::Name;
use libnetwork::engine::Rights;
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, open};
use rustix::net::sockopt::socket_peercred;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::timeout;

use super::markers::{self, Markers};

/// Limit on the threads for one user. Further calls wait.
const THREADS_MAX: usize = 4;

/// Timeout of a request. The start of a container takes longest.
const ANSWER_MAX: Duration = Duration::from_secs(60);

/// Limits on an answer in bytes: first for the list of containers, then for any other.
const BYTES_MAX: [u64; 2] = [2 << 20, 128 << 10];

/// Pause after each read of events.
const EVENT_PAUSE: Duration = Duration::from_millis(100);

/// Time after which the reader of events notices that nobody follows them.
const EVENT_TIMEOUT: Duration = Duration::from_secs(5);

/// A user with a grant.
#[derive(Debug)]
pub(crate) struct Account {
    pub(crate) uid: u32,
    pub(crate) rights: Mutex<Rights>,
    threads: Arc<Semaphore>,
}

impl Account {
    pub(crate) fn new(uid: u32, rights: Rights) -> Self {
        Self {
            uid,
            rights: Mutex::new(rights),
            threads: Arc::new(Semaphore::new(THREADS_MAX)),
        }
    }

    /// Returns true if the user's systemd listens for requests to Podman.
    pub(crate) fn is_listening(&self) -> bool {
        socket_of(self.uid).symlink_metadata().is_ok()
    }

    /// Sends a request to the API.
    pub(super) async fn exchange(
        &self,
        method: &Method,
        target: &str,
        body: &[u8],
    ) -> io::Result<Answer> {
        let limit = BYTES_MAX[usize::from(!target.contains("/containers/json"))];
        // With HTTP/1.0, the body has no chunks and ends with the connection.
        let head = format!(
            "{method} {target} HTTP/1.0\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        let request = [head.as_bytes(), body].concat();
        let uid = self.uid;
        let exchange = self.on_thread(move || {
            let mut stream = connect(uid, ANSWER_MAX)?;
            stream.write_all(&request)?;
            let mut answer = Vec::new();
            match stream.take(limit + 1).read_to_end(&mut answer)? as u64 > limit {
                true => Err(io::Error::other(format!(
                    "an answer has more than {limit} bytes"
                ))),
                false => parse(answer.into()).ok_or(io::Error::other("an answer is not HTTP")),
            }
        });
        timeout(ANSWER_MAX, exchange).await?
    }

    /// Sends the `request` for events, and calls `changed` for them until the connection ends.
    pub(super) async fn read_events(&self, request: String, changed: &impl Fn()) -> io::Result<()> {
        let uid = self.uid;
        let (sender, mut events) = mpsc::channel(1);
        let reading = self.on_thread(move || {
            let mut stream = connect(uid, EVENT_TIMEOUT)?;
            stream.write_all(request.as_bytes())?;
            while !sender.is_closed() {
                match stream.read(&mut [0; 1 << 16]) {
                    Ok(0) => break,
                    // A full channel has a hint already.
                    Ok(_) => sender.try_send(()).unwrap_or_default(),
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    Err(error) => return Err(error),
                }
                thread::sleep(EVENT_PAUSE);
            }
            Ok(())
        });
        let hints = async {
            while events.recv().await.is_some() {
                changed();
            }
        };
        tokio::join!(reading, hints).0
    }

    /// Returns the markers that the plugin has left for the `containers`.
    pub(super) async fn marked(&self, containers: Vec<Name>) -> io::Result<Markers> {
        if containers.is_empty() {
            return Ok(Markers::new());
        }
        let uid = self.uid;
        let read = move |id: &Name| {
            let file = with_owned(uid, &markers::path_of(Some(uid), id), Path::metadata);
            Some((id.to_string(), file.ok()?.mtime()))
        };
        let marked = self.on_thread(move || Ok(containers.iter().filter_map(read).collect()));
        timeout(ANSWER_MAX, marked).await?
    }

    /// Runs a function on one of the user's threads.
    pub(super) async fn on_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let permit = self.threads.clone().acquire_owned().await;
        let (sender, result) = oneshot::channel();
        tasks::spawn_thread("user's api", move || {
            // The caller may have given up.
            drop(sender.send(work()));
            drop(permit);
        })?;
        result.await.map_err(io::Error::other)?
    }
}

/// Calls `work` with a path that leads to the file at `path`, if that belongs to a user. The file is not read.
pub(super) fn with_owned<T>(
    uid: u32,
    path: &Path,
    work: impl FnOnce(&Path) -> io::Result<T>,
) -> io::Result<T> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = File::from(open(path, flags, Mode::empty())?);
    let found = file.metadata()?;
    match found.uid() == uid && !found.is_symlink() {
        true => work(format!("/proc/self/fd/{}", file.as_raw_fd()).as_ref()),
        false => Err(io::Error::other("its socket or file is not the user's own")),
    }
}

fn socket_of(uid: u32) -> PathBuf {
    format!("/run/user/{uid}/networkdb-podman.sock").into()
}

/// Connects to the API of a user. The user could replace the socket by a link to that of root's Podman.
fn connect(uid: u32, limit: Duration) -> io::Result<UnixStream> {
    let stream = with_owned(uid, &socket_of(uid), |it| UnixStream::connect(it))?;
    if socket_peercred(&stream)?.uid.as_raw() != uid {
        return Err(io::Error::other("another user listens on its socket"));
    }
    stream.set_read_timeout(Some(limit))?;
    stream.set_write_timeout(Some(limit))?;
    Ok(stream)
}

fn parse(answer: Bytes) -> Option<Answer> {
    let end = answer.windows(4).position(|it| it == b"\r\n\r\n")?;
    let head = str::from_utf8(&answer[..end]).ok()?;
    Some(Answer {
        status: head
            .strip_prefix("HTTP/")?
            .split(' ')
            .nth(1)?
            .parse()
            .ok()?,
        content_type: String::new(),
        body: answer.slice(end + 4..),
    })
}
