//! The socket through which the plugin of a user's Podman reaches the agent.
//!
//! Each user has a socket and one thread, so a user who floods or stalls them delays nobody else. A connection carries
//! one [`Request`] as JSON, which ends when the plugin shuts down its side, and then one [`Reply`]. The plugin passes
//! the container's namespace as a descriptor, so the agent opens no path that a user has chosen.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::net::{IpAddr, Ipv4Addr, Shutdown};
use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use base::tasks::{now, spawn_thread};
use ipnet::IpNet;
use libnetwork::Name;
use rustix::fs::{XattrFlags, setxattr};
use rustix::net::sockopt::socket_peercred;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg, shutdown,
};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tracing::warn;

use super::namespaces::require_owner;
use crate::engines::links::create_dir;

/// Directory of the sockets. Rootless Podman hides all of `/run` from its plugins, except `systemd` and `user`.
pub const DIR: &str = "/run/systemd/networkdb-users";

/// Limit on a request or a reply, in bytes.
const BYTES_MAX: usize = 16 << 10;

/// Timeout of each read and write of the agent.
const TRANSFER_MAX: Duration = Duration::from_secs(5);

/// Rate limit: each request uses up this time. It protects the disk and the other hosts, which store each endpoint.
const REQUEST_COST: Duration = Duration::from_millis(200);
/// Time that a user can save up for a burst of requests.
const BURST: Duration = Duration::from_secs(20);

/// A request about one interface of a container.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Request {
    /// Id of the container in Podman.
    pub container: Name,
    pub interface: String,
    /// `None` removes the interface.
    pub plug: Option<Plug>,
}

/// The settings of a new interface. A user cannot choose ports, labels or a MAC address.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Plug {
    /// Name of the network in Podman.
    pub network: Name,
    /// Name of the container, then its other names.
    pub names: Vec<String>,
    pub ips: Vec<IpAddr>,
}

/// A new interface.
#[derive(Debug, Deserialize, Serialize)]
pub struct Interface {
    pub addresses: Vec<IpNet>,
    pub mac: String,
    pub name_server: Option<Ipv4Addr>,
}

/// The new interface if one was requested, or the reason for a refusal.
pub type Reply = Result<Option<Interface>, String>;

/// A valid request. Its namespace belongs to the user.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) request: Request,
    pub(super) namespace: Option<File>,
    pub(super) reply: oneshot::Sender<Reply>,
}

/// The socket of a user. Dropping it ends the thread, and leaves the file.
#[derive(Debug)]
pub(super) struct Listener(Arc<UnixListener>);

impl Request {
    /// Parses a request.
    pub fn parse(bytes: &[u8]) -> Result<Self, String> {
        if bytes.len() > BYTES_MAX {
            return Err(format!("the request is larger than {BYTES_MAX} bytes"));
        }
        let request: Self = serde_json::from_slice(bytes)
            .map_err(|error| format!("the request is not valid: {:.300}", error.to_string()))?;
        match request.plug.as_ref().is_some_and(|it| it.ips.len() > 2) {
            true => Err("an interface has at most two addresses".to_owned()),
            false => Ok(request),
        }
    }

    /// Sends this request with a namespace on a new connection, and returns the reply.
    pub fn send(&self, mut stream: &UnixStream, namespace: Option<&File>) -> io::Result<Reply> {
        let json = serde_json::to_vec(self)?;
        let passed = Vec::from_iter(namespace.map(File::as_fd));
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&passed));
        let sent = sendmsg(
            stream,
            &[IoSlice::new(&json)],
            &mut control,
            SendFlags::NOSIGNAL,
        )?;
        stream.write_all(&json[sent..])?;
        stream.shutdown(Shutdown::Write)?;
        Ok(serde_json::from_reader(stream.take(BYTES_MAX as u64))?)
    }
}

impl Listener {
    /// Listens for a user, and passes the valid requests to `calls`.
    pub(super) fn open(uid: u32, calls: mpsc::Sender<Call>) -> io::Result<Self> {
        create_dir(DIR.as_ref())?;
        let path = path_of(uid);
        let new = path.with_extension("new");
        // If a file stays, `bind` reports that.
        drop(fs::remove_file(&new));
        let listener = Arc::new(UnixListener::bind(&new)?);
        if let Err(error) = allow_only(uid, &new) {
            warn!(%error, uid, "no access control list; other users can delay this user's requests");
            fs::set_permissions(&new, Permissions::from_mode(0o666))?;
        }
        fs::rename(new, path)?;
        let own = listener.clone();
        spawn_thread("user's socket", move || serve(&own, uid, &calls))?;
        Ok(Self(listener))
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        // This ends a wait in `accept`. It cannot fail for a listening socket.
        shutdown(&*self.0, rustix::net::Shutdown::Both).unwrap_or_default();
    }
}

/// Returns the path of a user's socket.
#[must_use]
pub fn path_of(uid: u32) -> PathBuf {
    Path::new(DIR).join(format!("{uid}.sock"))
}

/// Same as `setfacl --set u::rw,u:UID:rw,g::-,o::-`. The agent may not change the owner of a file.
fn allow_only(uid: u32, path: &Path) -> io::Result<()> {
    // The tags of linux/posix_acl.h: owner, user, group, mask, others.
    let entries: [(u16, u16); 5] = [(1, 6), (2, 6), (4, 0), (0x10, 6), (0x20, 0)];
    let mut list = 2_u32.to_le_bytes().to_vec();
    for (tag, permissions) in entries {
        list.extend([tag, permissions].map(u16::to_le_bytes).as_flattened());
        list.extend(uid.to_le_bytes());
    }
    Ok(setxattr(
        path,
        "system.posix_acl_access",
        &list,
        XattrFlags::empty(),
    )?)
}

/// Answers one connection after the other.
fn serve(listener: &Arc<UnixListener>, uid: u32, calls: &mpsc::Sender<Call>) {
    let mut used_until = now();
    // This thread must close the socket: that also closes the descriptors in waiting requests, which can block.
    while Arc::strong_count(listener) > 1 {
        if let Ok((stream, _)) = listener.accept() {
            let reply = answer(&stream, uid, calls).unwrap_or_else(|it| Err(it.to_string()));
            // The plugin may have given up.
            drop((&stream).write_all(&serde_json::to_vec(&reply).expect("a reply is JSON")));
        }
        used_until = used_until.max(now()) + REQUEST_COST;
        thread::sleep(used_until.duration_since(now() + BURST));
    }
}

fn answer(stream: &UnixStream, uid: u32, calls: &mpsc::Sender<Call>) -> io::Result<Reply> {
    stream.set_read_timeout(Some(TRANSFER_MAX))?;
    stream.set_write_timeout(Some(TRANSFER_MAX))?;
    if socket_peercred(stream)?.uid.as_raw() != uid {
        return Err(io::Error::other("this socket is for another user"));
    }
    let (bytes, namespace) = receive(stream)?;
    let request = Request::parse(&bytes).map_err(io::Error::other)?;
    namespace.iter().try_for_each(|it| require_owner(it, uid))?;
    let (reply, replied) = oneshot::channel();
    let call = Call {
        request,
        namespace,
        reply,
    };
    let ended = || {
        io::Error::new(
            ErrorKind::BrokenPipe,
            "the agent no longer serves this user",
        )
    };
    calls.blocking_send(call).map_err(|_| ended())?;
    replied.blocking_recv().map_err(|_| ended())
}

/// Reads a request, and the first descriptor that comes with it. Closes all others.
fn receive(stream: &UnixStream) -> io::Result<(Vec<u8>, Option<File>)> {
    let mut bytes = vec![0; 1];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let buffers = &mut [IoSliceMut::new(&mut bytes)];
    recvmsg(stream, buffers, &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let mut passed = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(descriptors) = message {
            passed.extend(descriptors.map(File::from));
        }
    }
    stream.take(BYTES_MAX as u64).read_to_end(&mut bytes)?;
    Ok((bytes, passed.into_iter().next()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rustix::process::geteuid;

    use super::*;

    const VALID: &str = r#"{"container":"c1","interface":"eth0","plug":{"network":"app","names":["web"],"ips":[]}}"#;

    /// Sends a request to the socket of a user, and returns the reason for its refusal.
    fn refusal(uid: u32, namespace: Option<&File>) -> String {
        let (plugin, agent) = UnixStream::pair().unwrap();
        let (calls, _) = mpsc::channel(1);
        let served = thread::spawn(move || answer(&agent, uid, &calls));
        drop(
            Request::parse(VALID.as_bytes())
                .unwrap()
                .send(&plugin, namespace),
        );
        served.join().unwrap().unwrap_err().to_string()
    }

    #[test]
    fn request_has_no_member_for_more_rights() {
        assert!(Request::parse(VALID.as_bytes()).is_ok());
        let long = format!(r#""web{}""#, "b".repeat(BYTES_MAX));
        for (part, replacement) in [
            (r#""ips""#, r#""ports":["25:80"],"ips""#),
            (r#""ips""#, r#""mac":"02:00:00:00:00:01","ips""#),
            (r#""plug""#, r#""netns":"/proc/1/ns/net","plug""#),
            ("[]", r#"["10.0.0.1","10.0.0.2","10.0.0.3"]"#),
            ("c1", "../c1"),
            (r#""web""#, &long),
        ] {
            let request = VALID.replace(part, replacement);
            assert!(
                Request::parse(request.as_bytes()).is_err(),
                "{replacement:.50}"
            );
        }
    }

    #[test]
    fn only_the_user_with_a_namespace_of_their_own_reaches_the_agent() {
        let own = geteuid().as_raw();
        assert!(refusal(own, None).contains("no longer serves"));
        assert!(refusal(own + 1, None).contains("another user"));
        for (path, reason) in [
            ("/proc/self/ns/net", "does not belong"),
            ("/proc/self/ns/uts", "no network namespace"),
            ("/dev/null", "no network namespace"),
        ] {
            let found = refusal(own, Some(&File::open(path).unwrap()));
            assert!(found.contains(reason), "{path}: {found}");
        }
    }

    proptest! {
        #[test]
        fn changed_request_is_refused_or_survives_a_round_trip(at in 0..VALID.len(), part: Vec<u8>) {
            let mut bytes = VALID.as_bytes().to_vec();
            bytes.splice(at..=at, part.into_iter().take(3));
            if let Ok(request) = Request::parse(&bytes) {
                prop_assert_eq!(Request::parse(&serde_json::to_vec(&request).unwrap()), Ok(request));
            }
        }
    }
}
