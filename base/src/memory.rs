//! The memory that the tables of a node may use, as a share of that of the machine.
//!
//! A cgroup may allow the process less memory than the machine has. All ancestor cgroups apply too, so the lowest limit
//! counts.

use std::fs;
use std::path::Path;

/// Share of the memory that the tables may use by default, in percent. The share is small, because the process needs
/// memory beyond its tables, and other programs need the rest.
pub const DEFAULT_PERCENT: u8 = 25;
/// The lowest allowed limit. It leaves room for the largest table values.
pub const BYTES_MIN: u64 = 16 << 20;
/// Mount point of cgroups.
const CGROUPS: &str = "/sys/fs/cgroup";

/// Returns a share of the memory in bytes, at least [`BYTES_MIN`]. Returns `None` on a system without `/proc`.
#[must_use]
pub fn share(percent: u8) -> Option<u64> {
    Some((available()? / 100 * u64::from(percent)).max(BYTES_MIN))
}

/// Returns the memory of the machine, or that of the cgroup if it is less.
fn available() -> Option<u64> {
    let machine = machine_memory(&fs::read_to_string("/proc/meminfo").ok()?)?;
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    Some(cgroup_limit(&groups, Path::new(CGROUPS)).map_or(machine, |limit| limit.min(machine)))
}

fn machine_memory(meminfo: &str) -> Option<u64> {
    let line = meminfo
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kilobytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kilobytes.checked_mul(1_024)
}

/// Returns the lowest memory limit of the cgroups that `groups` lists. `groups` has the format of `/proc/self/cgroup`,
/// for cgroup version 1 or 2.
fn cgroup_limit(groups: &str, root: &Path) -> Option<u64> {
    let limits = groups.lines().flat_map(|line| {
        let mut fields = line.splitn(3, ':').skip(1);
        let controllers = fields.next().unwrap_or_default();
        let path = fields.next().unwrap_or_default();
        let (root, file) = match controllers {
            "" => (root.to_owned(), "memory.max"),
            "memory" => (root.join("memory"), "memory.limit_in_bytes"),
            _ => return Vec::new(),
        };
        let path = Path::new(path.trim_start_matches('/'));
        let files = path.ancestors().map(|group| root.join(group).join(file));
        files
            .filter_map(|file| fs::read_to_string(file).ok())
            .collect()
    });
    // A cgroup without a limit has the text `max`, which does not parse and so is skipped.
    limits.filter_map(|limit| limit.trim().parse().ok()).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_limit_of_all_groups_above_the_process_counts() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, limit: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, limit).unwrap();
        };
        write("a/b/memory.max", "max\n");
        write("a/memory.max", "3000\n");
        write("memory/c/memory.limit_in_bytes", "2000\n");
        let limit = |groups| cgroup_limit(groups, root.path());
        assert_eq!(limit("0::/a/b\n"), Some(3_000));
        assert_eq!(limit("3:cpu:/c\n2:memory:/c\n0::/a/b\n"), Some(2_000));
        assert_eq!(limit("0::/\n"), None);
        assert_eq!(limit(""), None);
    }

    #[test]
    fn memory_of_this_machine_is_known() {
        assert_eq!(
            machine_memory("MemTotal:       2048 kB\nMemFree: 1 kB\n"),
            Some(2 << 20)
        );
        assert!(share(DEFAULT_PERCENT) >= Some(BYTES_MIN));
    }
}
