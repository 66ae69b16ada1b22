//! The folders that identify the data of a container.

use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, statx};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::digits;

/// Length up to which a path is stored as it is. A rootless user chooses the paths.
const PATH_MAX: usize = 512;

/// A volume or a folder of its host to which a container writes.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct Volume {
    /// The path on the host, or the hash of a long one.
    path: String,
    /// Tells the folder from an earlier one with the same path. `None` while the folder does not exist.
    birth: Option<i64>,
    /// The engine has named the volume, so a new container gets another one.
    is_anonymous: bool,
}

impl Volume {
    /// Describes the folder at a path of the host. Returns `None` for a single file, which is a socket or a setting.
    #[must_use]
    pub fn at(path: &str) -> Option<Self> {
        match birth(path) {
            Ok(birth) => Some(Self::new(path, Some(birth?))),
            // The engine may create the folder only at the start, or have a mount namespace of its own.
            Err(_) => Some(Self::new(path, None)),
        }
    }

    pub(crate) fn new(path: &str, birth: Option<i64>) -> Self {
        let name = path.strip_suffix("/_data");
        let name = name.and_then(|it| it.rsplit('/').next());
        let is_id = |it: &str| it.len() == 64 && it.bytes().all(|it| it.is_ascii_hexdigit());
        Self {
            path: match path.len() <= PATH_MAX {
                true => path.to_owned(),
                false => digits(path),
            },
            birth,
            is_anonymous: name.is_some_and(is_id),
        }
    }

    /// Returns true if the folder has existed, and is certain to be deleted.
    pub(crate) fn is_deleted(&self) -> bool {
        let is_other =
            || birth(&self.path).map_or_else(|it| it == Errno::NOENT, |it| it != self.birth);
        self.birth.is_some() && self.path.starts_with('/') && is_other()
    }

    fn is_in(&self, all: &[Self]) -> bool {
        let is_as_old = |it: &Self| self.birth.zip(it.birth).is_none_or(|(own, its)| own == its);
        all.iter().any(|it| it.path == self.path && is_as_old(it))
    }
}

/// Returns true if two containers have the same data: one has all volumes of the other.
pub(super) fn are_same(one: &[Volume], other: &[Volume]) -> bool {
    one.iter().all(|it| it.is_in(other)) || other.iter().all(|it| it.is_in(one))
}

/// Returns true if a container has the data of a removed one. It cannot have its anonymous volumes, and many images add
/// one beside the volume with the data.
pub(super) fn continues(removed: &[Volume], new: &[Volume]) -> bool {
    let is_within =
        |part: &[Volume], all| named(part).next().is_some() && named(part).all(|it| it.is_in(all));
    are_same(removed, new) || is_within(removed, new) || is_within(new, removed)
}

/// Returns true if two containers differ at most in their anonymous volumes.
pub(super) fn are_alike(one: &[Volume], other: &[Volume]) -> bool {
    named(one).all(|it| it.is_in(other)) && named(other).all(|it| it.is_in(one))
}

fn named(all: &[Volume]) -> impl Iterator<Item = &Volume> {
    all.iter().filter(|it| !it.is_anonymous)
}

/// Returns a number that changes when a folder is created again, or `None` for another kind of file.
fn birth(path: &str) -> Result<Option<i64>, Errno> {
    // The server of a network file system may not answer.
    let flags = AtFlags::STATX_DONT_SYNC | AtFlags::NO_AUTOMOUNT;
    let wanted = StatxFlags::TYPE | StatxFlags::INO | StatxFlags::BTIME;
    let found = statx(CWD, path, flags, wanted)?;
    let time = found.stx_btime;
    let birth = match found.stx_mask & StatxFlags::BTIME.bits() {
        0 => found.stx_ino.cast_signed(),
        _ => time.tv_sec.wrapping_shl(30) | i64::from(time.tv_nsec),
    };
    let is_folder = FileType::from_raw_mode(found.stx_mode.into()) == FileType::Directory;
    Ok(is_folder.then_some(birth))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_folder_that_was_seen_counts_as_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_str().unwrap().to_owned();
        let [seen, unseen] = [&path, &format!("{path}/later")].map(|it| Volume::at(it).unwrap());
        assert!(!seen.is_deleted());
        dir.close().unwrap();
        assert!(seen.is_deleted() && !unseen.is_deleted());
    }
}
