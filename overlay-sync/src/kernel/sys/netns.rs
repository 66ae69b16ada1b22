//! Network namespaces of overlay networks. No other module enters a namespace.
//!
//! Each namespace is mounted on a file, as with `ip netns`, so that it outlives the process. The mount is lost if this
//! process has a mount namespace of its own, so the [`Shim`] holds each namespace, too. Next to the namespace, the file
//! `NAME.id` holds the network id, because ids may be longer than file names and contain any character. The name starts
//! with a readable part of the id and ends with a part of its hash:
//! `nsenter --net=/run/networkdb/netns/web-4b5e57f6eb2f ip -d link`.
//!
//! The namespace is a property of the thread and applies to everything that the thread opens. A thread that enters a
//! namespace therefore returns to its own, or exits, before its caller continues. Only short-lived threads create
//! namespaces.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::fd::{AsFd, AsRawFd as _};
use std::os::unix::fs::PermissionsExt as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::{self, Child, Command, ExitStatus};
use std::thread;

use networkdb::NetworkId;
use nix::sched::{CloneFlags, setns, unshare};
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind, mount_change, unmount,
};
use rustix::process::{getgid, getpid, getuid};
use rustix::system::sethostname;
use rustix::thread::gettid;
use sha2::{Digest as _, Sha256};
use tracing::{error, info, warn};

use super::links;
use super::socket::Socket;
pub use crate::model::namespace_id::NamespaceId;
use crate::shim::{Entry, Shim};

/// Default directory for namespaces.
pub const DIR: &str = "/run/networkdb/netns";

/// Namespace of the calling thread.
pub(in crate::kernel) const CURRENT: &str = "/proc/thread-self/ns/net";

/// Start of the keys under which the shim holds namespaces. The network id follows.
const SHIM_PREFIX: &str = "ns/";

/// Suffix of the files that hold network ids.
const ID_SUFFIX: &str = ".id";

/// Bytes of the network id in a file name.
const NAME_PREFIX_MAX: usize = 24;

/// Type of the file system that contains namespaces (`NSFS_MAGIC` in linux/magic.h).
const NSFS: u64 = 0x6e73_6673;

/// Defaults for new devices of a namespace: no automatic link-local address, no router advertisements and no duplicate
/// address detection, because every host has the gateway's address.
pub(in crate::kernel) const DEFAULTS: [(&str, &str); 5] = [
    ("ipv6/conf/default/addr_gen_mode", "1"),
    ("ipv6/conf/default/accept_ra", "0"),
    ("ipv6/conf/default/autoconf", "0"),
    ("ipv6/conf/default/accept_dad", "0"),
    ("ipv6/conf/default/dad_transmits", "0"),
];

thread_local! {
    /// True in the first thread, whose namespace `/proc/PID` shows as that of the whole process.
    static IS_MAIN: bool = gettid() == getpid();
}

/// Namespaces in one directory.
#[derive(Clone, Debug, Default)]
pub(in crate::kernel) struct Namespaces {
    dir: PathBuf,
    /// Holds the namespaces, too; see [`Namespaces::restore`].
    shim: Option<Shim>,
}

impl Namespaces {
    /// Uses this directory, which is created when needed.
    pub(in crate::kernel) fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            shim: None,
        }
    }

    pub(in crate::kernel) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Mounts the namespaces that a shim holds and that are no longer mounted. From now on, the shim gets each
    /// namespace that is [kept](Namespaces::keep).
    pub(in crate::kernel) fn restore(&mut self, shim: Shim, held: &[Entry]) {
        for entry in held {
            let network = entry.key.strip_prefix(SHIM_PREFIX).map(NetworkId::new);
            let (Some(Ok(network)), [namespace]) = (network, &entry.descriptors[..]) else {
                continue;
            };
            match self.mount(&network, namespace) {
                Ok(true) => info!(%network, "network namespace mounted again"),
                Ok(false) => {}
                Err(error) => warn!(%network, %error, "cannot mount the network namespace again"),
            }
        }
        self.shim = Some(shim);
    }

    /// Makes sure that a namespace outlives this process: mounts it unless one is mounted, and passes it to the shim.
    pub(in crate::kernel) fn keep(&self, network: &NetworkId, namespace: &File) -> io::Result<()> {
        self.mount(network, namespace)?;
        if let Some(shim) = &self.shim {
            shim.put(Entry {
                key: shim_key(network),
                text: String::new(),
                descriptors: vec![namespace.try_clone()?.into()],
            });
        }
        Ok(())
    }

    /// Mounts an open namespace. Returns false if the network has a namespace already.
    fn mount(&self, network: &NetworkId, namespace: &impl AsFd) -> io::Result<bool> {
        let Some(path) = self.prepare(network)? else {
            return Ok(false);
        };
        let number = namespace.as_fd().as_raw_fd();
        mount_bind(format!("/proc/self/fd/{number}"), path)?;
        Ok(true)
    }

    /// Creates the files of a network. Returns the path on which to mount its namespace; `None` if a namespace is
    /// already mounted there.
    fn prepare(&self, network: &NetworkId) -> io::Result<Option<PathBuf>> {
        fs::create_dir_all(&self.dir)?;
        // The id is written first, so that every namespace has one.
        self.write_id(network)?;
        if self.id(network)?.is_some() {
            return Ok(None);
        }
        let path = self.path(network);
        File::create(&path)?;
        Ok(Some(path))
    }

    /// Returns the path of a network's namespace. The file need not exist.
    pub(in crate::kernel) fn path(&self, network: &NetworkId) -> PathBuf {
        self.dir.join(file_name(network))
    }

    /// Returns the id of a network's namespace; `None` if it does not exist.
    pub(in crate::kernel) fn id(&self, network: &NetworkId) -> io::Result<Option<NamespaceId>> {
        id(&self.path(network))
    }

    /// Opens the namespace of a network; returns `None` if it does not exist.
    pub(in crate::kernel) fn open(&self, network: &NetworkId) -> io::Result<Option<File>> {
        open(&self.path(network))
    }

    /// Creates the namespace of a network unless it exists. Reuses a plain file that was left by a crash.
    pub(in crate::kernel) fn create(&self, network: &NetworkId) -> io::Result<()> {
        match self.prepare(network)? {
            Some(path) => mount_new(&path, || Ok(())),
            None => Ok(()),
        }
    }

    /// Removes the namespace of a network, also from the shim. The kernel keeps it while a process or a socket uses it.
    pub(in crate::kernel) fn remove(&self, network: &NetworkId) -> io::Result<()> {
        let path = self.path(network);
        unmount_all(&path)?;
        // Removing the file also removes the mounts on it in other mount namespaces.
        remove_file(&path)?;
        if let Some(shim) = &self.shim {
            shim.remove(&shim_key(network));
        }
        remove_file(&self.id_path(network))
    }

    /// Runs `work` in a temporary namespace, created in the same way as by [`Namespaces::create`].
    pub(in crate::kernel) fn with_temporary<T: Send>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send,
    ) -> io::Result<T> {
        fs::create_dir_all(&self.dir)?;
        let path = self.dir.join(format!("check-{}", process::id()));
        File::create(&path)?;
        let result = mount_new(&path, work);
        unmount_all(&path)?;
        remove_file(&path)?;
        result
    }

    /// Lists the networks that have a namespace.
    pub(in crate::kernel) fn list(&self) -> io::Result<BTreeSet<NetworkId>> {
        let mut found = BTreeSet::new();
        let entries = match fs::read_dir(&self.dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(found),
            entries => entries?,
        };
        for entry in entries {
            let path = entry?.path();
            let has_id = path.to_str().is_some_and(|path| path.ends_with(ID_SUFFIX));
            // Skip a file that holds no network id: it belongs to another program, or is still being written.
            let Some(network) = has_id.then(|| read_id(&path)).flatten() else {
                continue;
            };
            let is_network = network != wireguard_name();
            if is_network && self.id_path(&network) == path && self.id(&network)?.is_some() {
                found.insert(network);
            }
        }
        Ok(found)
    }

    fn id_path(&self, network: &NetworkId) -> PathBuf {
        self.dir.join(format!("{}{ID_SUFFIX}", file_name(network)))
    }

    fn write_id(&self, network: &NetworkId) -> io::Result<()> {
        let path = self.id_path(network);
        if read_id(&path).as_ref() == Some(network) {
            return Ok(());
        }
        let unfinished = path.with_extension("new");
        File::create(&unfinished)?.write_all(network.as_str().as_bytes())?;
        fs::rename(unfinished, path)
    }
}

fn shim_key(network: &NetworkId) -> String {
    format!("{SHIM_PREFIX}{network}")
}

/// Creates a namespace and runs `work` in it, on a thread of its own.
pub(in crate::kernel) fn with_new<T: Send>(
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    on_thread(|| {
        enter_new(CloneFlags::CLONE_NEWNET)?;
        work()
    })
}

/// Creates a namespace, mounts it on a file and runs `work` in it.
fn mount_new<T: Send>(path: &Path, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    with_new(|| {
        for (key, value) in DEFAULTS {
            set_sysctl(key, value)?;
        }
        mount_bind(CURRENT, path)?;
        work()
    })
}

fn unmount_all(path: &Path) -> io::Result<()> {
    // Several mounts may be stacked on one file.
    while id(path)?.is_some() {
        unmount(path, UnmountFlags::DETACH)?;
    }
    Ok(())
}

/// Runs `work` in a namespace. Sockets that it opens stay in the namespace.
pub(in crate::kernel) fn inside<T: Send>(
    namespace: &File,
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    with_return(|| {
        enter_network(namespace)?;
        work()
    })
}

/// Runs `work` in the namespace at each path.
pub(in crate::kernel) fn inside_each<T: Send>(
    paths: &[PathBuf],
    work: impl Fn() -> io::Result<T> + Send,
) -> io::Result<Vec<io::Result<T>>> {
    with_return(move || {
        let run = |path| enter_network(&File::open(path)?).and_then(|()| work());
        Ok(paths.iter().map(run).collect())
    })
}

/// Makes an ordinary user root of new user, network and mount namespaces, which last as long as this process.
///
/// Call it before the process has a second thread.
pub fn enter_user_namespace() -> io::Result<()> {
    let user = getuid().as_raw();
    let group = getgid().as_raw();
    enter_new(CloneFlags::CLONE_NEWUSER)?;
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("0 {user} 1"))?;
    fs::write("/proc/self/gid_map", format!("0 {group} 1"))?;
    enter_namespaces()
}

/// Moves the process into new network, mount and host name namespaces, which last as long as the process. Needs root.
///
/// Call it before the process has a second thread.
pub fn enter_namespaces() -> io::Result<()> {
    enter_new(CloneFlags::CLONE_NEWNET)?;
    enter_new(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS)?;
    mount_change(
        "/",
        MountPropagationFlags::PRIVATE | MountPropagationFlags::REC,
    )?;
    let up = links::set_up(links::LOOPBACK, Vec::new());
    let is_up = Socket::open()?.request(up);
    is_up.map_err(|error| io::Error::other(error.to_string()))
}

/// Starts a program as the first process of a new PID namespace, and waits for it. When the program exits, all
/// processes of the namespace are killed. The program dies with this process only if it calls
/// `prctl(PR_SET_PDEATHSIG)`.
pub fn run_as_first_process(command: &mut Command) -> io::Result<ExitStatus> {
    on_thread(|| {
        enter_new(CloneFlags::CLONE_NEWPID)?;
        command.status()
    })
}

/// Host name and files that the processes of a container see.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct HostView {
    /// The host name.
    pub hostname: String,
    /// Directories to bind-mount, as (source, target).
    pub dirs: Vec<(PathBuf, PathBuf)>,
    /// Names and contents of files in `/etc`. A file that this host lacks is left out.
    pub files: Vec<(&'static str, String)>,
}

/// Starts a program in a namespace, with its own host name and files. The files exist for its processes only.
pub(in crate::kernel) fn spawn(
    namespace: &File,
    view: &HostView,
    command: &mut Command,
) -> io::Result<Child> {
    on_thread(|| {
        enter_network(namespace)?;
        enter_new(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS)?;
        // No mount of this thread may reach the host.
        mount_change(
            "/",
            MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC,
        )?;
        for (dir, target) in &view.dirs {
            mount_bind(dir, target)?;
        }
        let scratch = Path::new("/tmp");
        mount("tmpfs", scratch, "tmpfs", MountFlags::empty(), None)?;
        for (name, content) in &view.files {
            let file = scratch.join(name);
            let target = Path::new("/etc").join(name);
            if target.exists() {
                fs::write(&file, content)?;
                // Make the file readable regardless of the umask, because the program may run as another user.
                fs::set_permissions(&file, fs::Permissions::from_mode(0o644))?;
                mount_bind(file, target)?;
            }
        }
        // The files remain, because they are mounted.
        unmount(scratch, UnmountFlags::DETACH)?;
        sethostname(view.hostname.as_bytes())?;
        // A process starts in the namespaces of the thread that starts it.
        command.spawn()
    })
}

/// Opens the namespace of the calling thread.
pub(in crate::kernel) fn current() -> io::Result<File> {
    File::open(CURRENT)
}

/// Writes a setting below `/proc/sys/net` of the calling thread's namespace.
///
/// A missing setting is ignored, because the kernel was built without the feature. A read-only file system, as in some
/// containers, is ignored too, because the defaults are sufficient there.
pub(in crate::kernel) fn set_sysctl(key: &str, value: &str) -> io::Result<()> {
    let is_ignorable = |kind| [ErrorKind::NotFound, ErrorKind::ReadOnlyFilesystem].contains(&kind);
    match fs::write(Path::new("/proc/sys/net").join(key), value) {
        Err(error) if !is_ignorable(error.kind()) => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the thread returns or ends afterwards"
)]
fn enter_network(namespace: &File) -> io::Result<()> {
    Ok(setns(namespace, CloneFlags::CLONE_NEWNET)?)
}

/// Moves this thread into new namespaces.
#[expect(
    clippy::disallowed_methods,
    reason = "called on short-lived threads, or before the process has a second one"
)]
fn enter_new(kinds: CloneFlags) -> io::Result<()> {
    Ok(unshare(kinds)?)
}

/// Runs `work`, which enters network namespaces. The calling thread is back in its original namespace afterwards, even
/// if `work` panics.
fn with_return<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    if IS_MAIN.with(|it| *it) {
        return on_thread(work);
    }
    // Check first that this thread may enter its own namespace, and use another thread if not. The root user of a user
    // namespace can leave the host's network namespace, but cannot return to it.
    let Ok(home) = current().and_then(|home| enter_network(&home).map(|()| home)) else {
        return on_thread(work);
    };
    let result = catch_unwind(AssertUnwindSafe(work));
    if let Err(error) = enter_network(&home) {
        // The kernel is out of memory. Abort, because after a mere panic tokio would run other tasks in the wrong
        // namespace.
        error!(%error, "a thread cannot return to its network namespace; aborting");
        process::abort();
    }
    result.unwrap_or_else(|_| Err(panicked()))
}

fn panicked() -> io::Error {
    io::Error::other("a thread in a namespace panicked")
}

fn on_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    thread::scope(|scope| {
        let builder = thread::Builder::new().name("netns".to_owned());
        let result = builder.spawn_scoped(scope, work)?.join();
        result.unwrap_or_else(|_| Err(panicked()))
    })
}

/// Returns the id of the namespace that is mounted on a file; `None` if the file is missing or plain.
fn id(path: &Path) -> io::Result<Option<NamespaceId>> {
    open(path)?.as_ref().map(id_of).transpose()
}

/// Opens the namespace that is mounted at a path, if there is one.
fn open(path: &Path) -> io::Result<Option<File>> {
    match File::open(path) {
        Ok(file) if is_namespace(&file)? => Ok(Some(file)),
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        Ok(_) | Err(_) => Ok(None),
    }
}

/// Returns the id of an open namespace.
pub(in crate::kernel) fn id_of(namespace: &File) -> io::Result<NamespaceId> {
    Ok(NamespaceId::with(&namespace.metadata()?))
}

pub(in crate::kernel) fn is_namespace(file: &File) -> io::Result<bool> {
    // A value that does not fit into `u64` is not `NSFS` either.
    let kind = u64::try_from(rustix::fs::fstatfs(file)?.f_type).unwrap_or(u64::MAX);
    Ok(kind == NSFS)
}

fn read_id(path: &Path) -> Option<NetworkId> {
    NetworkId::new(fs::read_to_string(path).ok()?).ok()
}

fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Returns the file name of a network's namespace. It must never change, because a restarted process finds namespaces
/// by it.
fn file_name(network: &NetworkId) -> String {
    let plain = |byte: u8| match byte.is_ascii_alphanumeric() || b"_-".contains(&byte) {
        true => char::from(byte),
        false => '_',
    };
    let bytes = network.as_str().bytes().take(NAME_PREFIX_MAX);
    let hash = hex::encode(&Sha256::digest(network.as_str())[..6]);
    format!("{}-{hash}", String::from_iter(bytes.map(plain)))
}

/// Returns the name of WireGuard's namespace among those of the networks.
pub(in crate::kernel) fn wireguard_name() -> NetworkId {
    NetworkId::new("_wireguard").expect("a short name")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network_id(text: &str) -> NetworkId {
        NetworkId::new(text).unwrap()
    }

    #[test]
    fn file_names_are_plain_short_stable_and_unique() {
        assert_eq!(file_name(&network_id("web")), "web-4b5e57f6eb2f");
        let ids = [
            "a/b".to_owned(),
            "a_b".to_owned(),
            "..".to_owned(),
            "ä".repeat(120),
            "x".repeat(254),
            "x".repeat(255),
            "ljsmtvd6kwa2395kofyf19vvx".to_owned(),
        ];
        let names: BTreeSet<_> = ids
            .iter()
            .map(|text| file_name(&network_id(text)))
            .collect();
        assert_eq!(names.len(), ids.len());
        for name in names {
            assert!(name.len() <= NAME_PREFIX_MAX + 13, "{name}");
            let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-".contains(c);
            assert!(name.chars().all(is_plain), "{name}");
        }
    }

    #[test]
    fn plain_files_are_not_listed_as_networks() {
        let dir = tempfile::tempdir().unwrap();
        let all = Namespaces::new(dir.path());
        assert!(all.list().unwrap().is_empty());
        let network = network_id("net/1");
        all.write_id(&network).unwrap();
        assert_eq!(read_id(&all.id_path(&network)), Some(network.clone()));
        File::create(all.path(&network)).unwrap();
        File::create(dir.path().join("other.id")).unwrap();
        assert!(all.list().unwrap().is_empty());
        assert!(all.open(&network).unwrap().is_none());
        all.remove(&network).unwrap();
        all.remove(&network).unwrap();
        assert!(!all.id_path(&network).exists());
        let nowhere = Namespaces::new(Path::new("/nowhere/at/all"));
        assert!(nowhere.list().unwrap().is_empty());
    }
}
