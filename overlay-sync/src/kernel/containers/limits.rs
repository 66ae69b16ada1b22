//! Kernel tables that containers can fill. When a table is full, the kernel drops packets without an error.
//!
//! The limits are shared by all network namespaces, and only a process in the initial namespace can change them.
//!
//! Tests: `vm/kernels.bats`.

use std::path::{Path, PathBuf};
use std::{fs, io};

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::neighbour_table::NeighbourTableMessage;
use networkdb::NetworkId;
use tracing::{debug, info};

use super::namespace::Namespace;
use crate::kernel::KernelError;
use crate::kernel::sys::links::parse_u32;
use crate::kernel::sys::netns::{self, Namespaces};
use crate::kernel::sys::socket::{Attributes, Raw, Socket, find_attribute, kernel_error};

/// Entries of each neighbour table: enough for 256 containers that all talk to each other. The kernel's default is 1,024.
pub const NEIGHBOURS: u32 = 65_536;

/// Settings below `/proc/sys/net`, and their lowest values.
const MINIMUMS: [(&str, u32); 8] = [
    ("ipv4/neigh/default/gc_thresh3", NEIGHBOURS),
    ("ipv4/neigh/default/gc_thresh2", NEIGHBOURS / 4 * 3),
    ("ipv4/neigh/default/gc_thresh1", NEIGHBOURS / 8),
    ("ipv6/neigh/default/gc_thresh3", NEIGHBOURS),
    ("ipv6/neigh/default/gc_thresh2", NEIGHBOURS / 4 * 3),
    ("ipv6/neigh/default/gc_thresh1", NEIGHBOURS / 8),
    // This queue must hold the copies of a broadcast: one for each port of a bridge, which has up to 1,023 ports.
    ("core/netdev_max_backlog", 4_096),
    // Before Linux 6.3, the default limit of 4,096 routes is too low, because it also counts per-CPU copies of routes.
    ("ipv6/route/max_size", 65_536),
];

// Attributes of a neighbour table, and the position of `ndts_table_fulls` in `struct ndt_stats` (linux/neighbour.h).
const NDTA_THRESH3: u16 = 4;
const NDTA_STATS: u16 = 7;
const TABLE_FULLS: usize = 10;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;

// `NFNL_SUBSYS_CTNETLINK << 8 | IPCTNL_MSG_CT_GET_STATS`, and the attributes of its answer (linux/netfilter/nfnetlink_conntrack.h).
const GET_CONNECTION_STATS: u16 = 0x105;
const CTA_STATS_GLOBAL_ENTRIES: u16 = 1;
const CTA_STATS_GLOBAL_MAX_ENTRIES: u16 = 2;

/// A neighbour table of the kernel.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct NeighbourTable {
    /// True for the table of IPv6.
    pub is_v6: bool,
    /// The table's limit, the setting `gc_thresh3`.
    pub limit: u32,
    /// Number of times since boot that the table had no room for an entry.
    pub overflows: u64,
}

/// The tracked connections of a namespace.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Connections {
    /// Number of tracked connections.
    pub count: u32,
    /// Limit on tracked connections, the setting `nf_conntrack_max`; 0 for none.
    pub limit: u32,
}

/// Raises the limits that are too low for a host with containers. Never lowers a limit.
///
/// An agent that runs in a container cannot change the limits. An overflow is then reported when it happens.
pub fn raise() {
    raise_in(Path::new("/proc/sys/net"));
}

fn raise_in(dir: &Path) {
    for (key, minimum) in MINIMUMS {
        let path = dir.join(key);
        let raised = read_number(&path).and_then(|value| match value < minimum {
            true => fs::write(&path, minimum.to_string()).map(|()| Some(value)),
            false => Ok(None),
        });
        match raised {
            Ok(Some(from)) => info!(
                setting = key,
                from,
                to = minimum,
                "limit of the kernel raised"
            ),
            Ok(None) => {}
            Err(error) => debug!(setting = key, %error, "cannot raise a limit of the kernel"),
        }
    }
}

/// Reads the neighbour tables. Same as `ip -s ntable`.
pub fn neighbour_tables() -> Result<Vec<NeighbourTable>, KernelError> {
    let message = RouteNetlinkMessage::GetNeighbourTable(NeighbourTableMessage::default());
    let read = || Socket::open()?.dump(message, |_, payload| parse_table(payload));
    read().map_err(|error| kernel_error("read the neighbour tables".to_owned(), error))
}

/// Parses a table. Returns `None` for the messages about single links.
fn parse_table(payload: &[u8]) -> Option<NeighbourTable> {
    let ([family @ (AF_INET | AF_INET6), ..], attributes) = payload.split_first_chunk::<4>()?
    else {
        return None;
    };
    let find = |wanted| find_attribute(attributes, wanted);
    let overflows = find(NDTA_STATS)?.as_chunks().0.get(TABLE_FULLS)?;
    Some(NeighbourTable {
        is_v6: *family == AF_INET6,
        limit: parse_u32(find(NDTA_THRESH3)?)?,
        overflows: u64::from_ne_bytes(*overflows),
    })
}

impl Connections {
    /// Reads the count and the limit of the calling thread's namespace. Fails if the kernel does not track connections.
    pub fn of_host() -> io::Result<Self> {
        let dir = Path::new("/proc/sys/net/netfilter");
        Ok(Self {
            count: read_number(&dir.join("nf_conntrack_count"))?,
            limit: read_number(&dir.join("nf_conntrack_max"))?,
        })
    }

    /// Reads the count and the limit of the namespace at a path.
    pub fn of_namespace(path: &Path) -> io::Result<Self> {
        Namespace::open(path)?.inside(Self::of_host)
    }

    /// Reads the counts and limits of `networks`, followed by those of the namespaces at `paths`. This is much faster
    /// than one call for each namespace.
    pub fn of_all(
        dir: &Path,
        networks: &[NetworkId],
        paths: impl Iterator<Item = PathBuf>,
    ) -> io::Result<Vec<io::Result<Self>>> {
        let namespaces = Namespaces::new(dir);
        let of_networks = networks.iter().map(|it| namespaces.path(it));
        let paths: Vec<PathBuf> = of_networks.chain(paths).collect();
        // Prefer netlink, because a lookup below /proc/sys searches the files of all namespaces. Fall back to /proc/sys
        // if the kernel lacks the netlink interface.
        match Self::of_host().and_then(|_| Self::request()) {
            Ok(_) => netns::inside_each(&paths, Self::request),
            Err(_) => netns::inside_each(&paths, Self::of_host),
        }
    }

    /// Same as [`Connections::of_host`], by netlink.
    fn request() -> io::Result<Self> {
        let parse = |_, payload: &[u8]| {
            let number = |wanted| {
                let (_, value) = Attributes(payload.get(4..)?).find(|it| it.0 == wanted)?;
                Some(u32::from_be_bytes(value.try_into().ok()?))
            };
            Some(Self {
                count: number(CTA_STATS_GLOBAL_ENTRIES)?,
                limit: number(CTA_STATS_GLOBAL_MAX_ENTRIES)?,
            })
        };
        let answer = Socket::open_netfilter()?.get(Raw(GET_CONNECTION_STATS, vec![0; 4]), parse);
        let answer = answer.map_err(|error| io::Error::other(error.to_string()))?;
        answer.ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    /// Returns true if the table is so full that new connections are dropped, or displace others. The threshold is
    /// 95%, because a table under load stays a little below its limit.
    #[must_use]
    pub fn is_full(self) -> bool {
        self.limit > 0 && self.count >= self.limit - self.limit / 20
    }
}

fn read_number(path: &Path) -> io::Result<u32> {
    fs::read_to_string(path)?
        .trim()
        .parse()
        .map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_raised_and_never_lowered() {
        let dir = tempfile::tempdir().unwrap();
        let table = dir.path().join("ipv6/neigh/default");
        fs::create_dir_all(&table).unwrap();
        fs::write(table.join("gc_thresh3"), "1024\n").unwrap();
        fs::write(table.join("gc_thresh2"), "100000\n").unwrap();
        raise_in(dir.path());
        let read = |name| read_number(&table.join(name)).ok();
        let all = ["gc_thresh3", "gc_thresh2", "gc_thresh1"].map(read);
        assert_eq!(all, [Some(65_536), Some(100_000), None]);
    }
}
