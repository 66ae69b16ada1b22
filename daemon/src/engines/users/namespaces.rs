//! The network namespaces of a user's containers.
//!
//! Podman mounts them where only its own processes see them. So the agent mounts each one that the plugin passes, and
//! gives that path to the controller.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read as _};
use std::os::fd::{AsRawFd as _, FromRawFd as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use nix::libc;
use overlay_sync::kernel::netns::NamespaceId;
use rand::TryRng as _;
use rand::rngs::SysRng;
use rustix::fs::fstatfs;
use rustix::mount::{UnmountFlags, mount_bind, unmount};

/// Directory with the mounts of each user.
const DIR: &str = "/run/networkdb/users";

/// Number of successive checks without a process after which a namespace counts as empty.
const EMPTY_CHECKS: u8 = 3;

/// Limit on the bytes that are read from a list of mounts, because the user decides how long it is.
const MOUNTS_BYTES_MAX: u64 = 4 << 20;

/// The mounted namespaces of a user.
#[derive(Debug, Default)]
pub(super) struct Mounts {
    dir: PathBuf,
    /// The namespace file of one process in each namespace. It saves a search through all processes.
    witnesses: BTreeMap<NamespaceId, PathBuf>,
    /// Number of successive checks that have found no process, by mount.
    empty: BTreeMap<PathBuf, u8>,
}

impl Mounts {
    pub(super) fn new(uid: u32) -> Self {
        Self {
            dir: Path::new(DIR).join(uid.to_string()),
            ..Self::default()
        }
    }

    /// Mounts a namespace unless it is mounted, and returns its path.
    pub(super) fn add(&mut self, namespace: &File) -> io::Result<PathBuf> {
        let source = PathBuf::from(format!("/proc/self/fd/{}", namespace.as_raw_fd()));
        let id = NamespaceId::of(&source)?;
        let is_it = |path: &PathBuf| NamespaceId::of(path).is_ok_and(|it| it == id);
        if let Some(path) = self.list().into_iter().find(is_it) {
            self.empty.remove(&path);
            return Ok(path);
        }
        // Linux reuses the numbers of namespaces. With the number alone as its name, a new mount could make an endpoint
        // from before a reboot look alive, and the controller would connect that endpoint to the new container.
        let unique = SysRng.try_next_u64().map_err(io::Error::other)?;
        let path = self.dir.join(format!("{}-{unique:x}", id.number()));
        let mut private = DirBuilder::new();
        private.recursive(true).mode(0o700).create(&self.dir)?;
        File::create(&path)?;
        mount_bind(source, &path)?;
        Ok(path)
    }

    /// Removes all mounts except those that are `used`.
    pub(super) fn retain(&self, used: &BTreeSet<PathBuf>) -> io::Result<()> {
        for path in self.list().difference(used) {
            // After a crash the file may have no mount. If a mount stays, the removal reports that.
            unmount(path, UnmountFlags::DETACH).unwrap_or_default();
            fs::remove_file(path)?;
        }
        Ok(())
    }

    pub(super) fn list(&self) -> BTreeSet<PathBuf> {
        let files = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        files.map(|it| it.path()).collect()
    }

    /// Returns the namespaces that have had no process at the last checks. Their containers have ended, or have not
    /// begun yet.
    pub(super) fn find_empty(&mut self) -> io::Result<BTreeSet<PathBuf>> {
        let with_id = |path: PathBuf| Some((NamespaceId::of(&path).ok()?, path));
        let mut unseen = BTreeMap::from_iter(self.list().into_iter().filter_map(with_id));
        self.witnesses.retain(|id, file| {
            NamespaceId::of(file).is_ok_and(|it| it == *id) && unseen.remove(id).is_some()
        });
        if !unseen.is_empty() {
            let files = fs::read_dir("/proc")?.flatten();
            for (id, file) in files.filter_map(|it| with_id(it.path().join("ns/net"))) {
                self.witnesses
                    .extend(unseen.remove(&id).map(|_| (id, file)));
            }
        }
        let counted = |path| {
            let count = self.empty.get(&path).map_or(1, |it| it.saturating_add(1));
            (path, count)
        };
        self.empty = unseen.into_values().map(counted).collect();
        let empty = self.empty.iter().filter(|it| *it.1 >= EMPTY_CHECKS);
        Ok(empty.map(|it| it.0.clone()).collect())
    }
}

/// Returns those of our `mounts` whose namespace a user has mounted too. Podman's mount lasts until it removes the
/// network, or until all processes of the user have ended.
pub(super) fn find_shared(uid: u32, mounts: &BTreeSet<PathBuf>) -> io::Result<BTreeSet<PathBuf>> {
    let root = |path: &PathBuf| Some(format!("net:[{}]", fs::metadata(path).ok()?.ino()));
    let mut unseen = BTreeMap::from_iter(mounts.iter().filter_map(|it| Some((root(it)?, it))));
    let mut shared = BTreeSet::new();
    let mut views = BTreeSet::new();
    for process in fs::read_dir("/proc")?.flatten().map(|it| it.path()) {
        if unseen.is_empty() {
            break;
        }
        let is_of_user = fs::metadata(&process).is_ok_and(|it| it.uid() == uid);
        let view = fs::read_link(process.join("ns/mnt")).ok();
        if !is_of_user || view.as_ref().is_none_or(|it| views.contains(it)) {
            continue;
        }
        let mut list = Vec::new();
        let file = File::open(process.join("mountinfo"));
        // After an error the process has ended, and another one may have the same mounts.
        if file
            .and_then(|it| it.take(MOUNTS_BYTES_MAX).read_to_end(&mut list))
            .is_ok()
        {
            views.extend(view);
        }
        for line in String::from_utf8_lossy(&list).lines() {
            let mut fields = line.split(' ').skip(3);
            // Our own mount propagates to the user's processes.
            if let Some((root, place)) = fields.next().zip(fields.next())
                && (unseen.get(root))
                    .is_some_and(|it| it.file_name() != Path::new(place).file_name())
            {
                shared.extend(unseen.remove(root).cloned());
            }
        }
    }
    Ok(shared)
}

/// Fails unless a file is a network namespace in a user namespace that a user has created, directly or further up.
/// That user has all capabilities in it anyway.
pub(super) fn require_owner(namespace: &File, uid: u32) -> io::Result<()> {
    let is_namespace = i128::from(fstatfs(namespace)?.f_type) == i128::from(libc::NSFS_MAGIC);
    if !is_namespace || control(namespace, libc::NS_GET_NSTYPE)?.0 != libc::CLONE_NEWNET {
        return Err(io::Error::other("the file is no network namespace"));
    }
    let own = fs::metadata("/proc/self/ns/user")?.ino();
    let mut owner = None;
    let mut users = related(namespace, libc::NS_GET_USERNS)?;
    while users.metadata()?.ino() != own {
        owner = Some(control(&users, libc::NS_GET_OWNER_UID)?.1);
        users = related(&users, libc::NS_GET_PARENT)?;
    }
    match owner == Some(uid) {
        true => Ok(()),
        false => Err(io::Error::other(
            "the network namespace does not belong to the user",
        )),
    }
}

/// Opens the namespace that `NS_GET_USERNS` or `NS_GET_PARENT` returns.
#[expect(unsafe_code, reason = "no crate has a safe form")]
fn related(namespace: &File, request: libc::Ioctl) -> io::Result<File> {
    let (descriptor, _) = control(namespace, request)?;
    // SAFETY: Both requests return a new descriptor, which nothing else owns.
    Ok(unsafe { File::from_raw_fd(descriptor) })
}

/// Makes a request of ioctl_nsfs(2). Returns its result, and the user id that it has written.
#[expect(unsafe_code, reason = "no crate has a safe form")]
fn control(namespace: &File, request: libc::Ioctl) -> io::Result<(i32, u32)> {
    let mut uid: libc::uid_t = u32::MAX;
    // SAFETY: The file is a namespace, and the requests of this module write at most one `uid_t`.
    match unsafe { libc::ioctl(namespace.as_raw_fd(), request, &raw mut uid) } {
        ..0 => Err(io::Error::last_os_error()),
        result => Ok((result, uid)),
    }
}
