//! The limit for the memory of the tables: a number of bytes, or a share of the machine's memory.
//!
//! A cgroup may allow the agent less memory than the machine has. All ancestor cgroups apply too, so the lowest limit
//! counts.

use std::fs;
use std::path::Path;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::values;

/// Share of the memory that the tables may use by default, in percent. The share is small, because the process needs
/// memory beyond its tables, and other programs need the rest.
const DEFAULT_PERCENT: u8 = 25;
/// The lowest allowed limit. It leaves room for the largest table values.
const BYTES_MIN: u64 = 16 << 20;
/// Mount point of cgroups.
const CGROUPS: &str = "/sys/fs/cgroup";

/// A limit as it is configured.
#[derive(Clone, Copy, Debug, Eq, PartialEq, derive_more::Display)]
pub(crate) enum MemoryMax {
    Bytes(u64),
    /// A percentage of the machine's memory, or of the cgroup's limit if that is lower.
    #[display("{_0}%")]
    Percent(u8),
}

impl Default for MemoryMax {
    fn default() -> Self {
        Self::Percent(DEFAULT_PERCENT)
    }
}

impl MemoryMax {
    /// Returns the limit in bytes, `None` if the memory of the machine is not known.
    pub(crate) fn bytes(self) -> Option<u64> {
        match self {
            Self::Bytes(bytes) => Some(bytes),
            Self::Percent(percent) => {
                let share = available()? / 100 * u64::from(percent);
                Some(share.max(BYTES_MIN))
            }
        }
    }
}

impl FromStr for MemoryMax {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong =
            || "expected a size such as 512M or 1.5G, or a share from 1% to 100%".to_owned();
        if let Some(percent) = text.trim().strip_suffix('%') {
            let percent = percent.trim_end().parse().ok();
            let percent = percent.filter(|percent| (1..=100).contains(percent));
            return percent.map(Self::Percent).ok_or_else(wrong);
        }
        match values::size(text) {
            Some(bytes) if bytes >= BYTES_MIN => Ok(Self::Bytes(bytes)),
            Some(_) => Err("the lowest limit is 16M".to_owned()),
            None => Err(wrong()),
        }
    }
}

impl Serialize for MemoryMax {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for MemoryMax {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let expected = "a number of bytes, a size such as \"4G\" or a share such as \"25%\"";
        values::like_flag(deserializer, expected)
    }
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
    fn sizes_and_shares_are_parsed_and_others_are_refused() {
        let parse = str::parse::<MemoryMax>;
        assert_eq!(parse("20971520"), Ok(MemoryMax::Bytes(20 << 20)));
        assert_eq!(parse("16384K"), Ok(MemoryMax::Bytes(16 << 20)));
        assert_eq!(parse("512M"), Ok(MemoryMax::Bytes(512 << 20)));
        assert_eq!(parse("4G"), Ok(MemoryMax::Bytes(4 << 30)));
        assert_eq!(parse("30%"), Ok(MemoryMax::Percent(30)));
        for wrong in [
            "",
            "M",
            "1MM",
            "0%",
            "101%",
            "-1G",
            "4X",
            "15M",
            "99999999999999G",
        ] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
        let from_file = |text| serde_json::from_str::<MemoryMax>(text).ok();
        assert_eq!(from_file("33554432"), Some(MemoryMax::Bytes(32 << 20)));
        assert_eq!(from_file("\"50%\""), Some(MemoryMax::Percent(50)));
        assert_eq!(from_file("[]"), None);
    }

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
        assert!(MemoryMax::default().bytes() >= Some(BYTES_MIN));
    }
}
