//! Finds UDP packets with wrong checksums.
//!
//! Some network cards, such as VMware's vmxnet3, compute wrong TCP and UDP checksums for the packets inside VXLAN. Ping
//! and the tunnel probes still pass, because the card does not compute their checksums. The fault therefore shows only
//! on the receiving host, whose kernel counts the packets that it drops for a wrong checksum.

use std::fs;
use std::net::IpAddr;

/// Threshold for a finding: the number of different seconds, within the last half minute, in which packets with wrong
/// checksums have arrived.
///
/// A TCP client that gets no answer sends its SYN packet at least five times within half a minute, in different
/// seconds. So a single failed connection reaches this threshold.
pub(crate) const SECONDS_MIN: usize = 5;

/// Returns the number of UDP packets with wrong checksums since boot, for the IP version of `local`.
pub(crate) fn count(local: IpAddr) -> Option<u64> {
    match local {
        IpAddr::V4(_) => of_ipv4(&fs::read_to_string("/proc/net/snmp").ok()?),
        IpAddr::V6(_) => of_ipv6(&fs::read_to_string("/proc/net/snmp6").ok()?),
    }
}

/// Reads the IPv4 count from a table that has a line of names and a line of numbers for each protocol.
fn of_ipv4(text: &str) -> Option<u64> {
    let mut lines = text.lines().filter(|line| line.starts_with("Udp: "));
    let names = lines.next()?.split(' ');
    let numbers = lines.next()?.split(' ');
    let (_, number) = names
        .zip(numbers)
        .find(|(name, _)| *name == "InCsumErrors")?;
    number.parse().ok()
}

fn of_ipv6(text: &str) -> Option<u64> {
    let mut lines = text.lines();
    let number = lines.find_map(|line| line.strip_prefix("Udp6InCsumErrors"))?;
    number.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_of_udp_are_read() {
        let v4 =
            "Tcp: InErrs InCsumErrors\nTcp: 1 2\nUdp: NoPorts InCsumErrors MemErrors\nUdp: 3 4 5\n";
        assert_eq!(of_ipv4(v4), Some(4));
        let v6 = "Icmp6InCsumErrors \t1\nUdp6InCsumErrors \t7\nUdpLite6InCsumErrors \t2\n";
        assert_eq!(of_ipv6(v6), Some(7));
    }
}
