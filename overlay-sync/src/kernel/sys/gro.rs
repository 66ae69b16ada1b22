//! Lets a device merge TCP segments that arrive one by one.
//!
//! WireGuard hands on each packet as soon as it is decrypted, so generic receive offload (GRO) finds nothing to merge. With a timeout it
//! waits for the next full segment. The last segment of a write, and all that is not TCP, passes at once.

use std::fs::File;
use std::io;

use rustix::fs::{Mode, OFlags, openat};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};

use super::netns;

/// Longest wait for the next segment, in nanoseconds. Much longer ones delay the acknowledgements, and cost throughput.
const TIMEOUT: &str = "50000";

/// Sets the timeout of a device in a namespace. Only sysfs has it, and each mount of that shows one namespace.
pub(crate) fn set_timeout(namespace: &File, device: &str) -> io::Result<()> {
    let context = netns::inside(namespace, || {
        Ok(fsopen("sysfs", FsOpenFlags::FSOPEN_CLOEXEC)?)
    })?;
    fsconfig_create(&context)?;
    let root = fsmount(
        &context,
        FsMountFlags::FSMOUNT_CLOEXEC,
        MountAttrFlags::empty(),
    )?;
    let path = format!("class/net/{device}/gro_flush_timeout");
    let file = openat(root, path, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?;
    rustix::io::write(file, TIMEOUT.as_bytes())?;
    Ok(())
}
