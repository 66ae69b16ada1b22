//! Finds the hosts that containers send packets to. A VXLAN device records when it last used each forwarding row, so
//! this needs no extra work per packet.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read as _, Seek as _};
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use networkdb::NetworkId;

use crate::kernel::sys::netns::{self, Namespaces};
use crate::kernel::sys::rows;
use crate::kernel::sys::socket::{RequestError, Socket};
use crate::model::mac::Mac;
use crate::model::vni::Vni;

/// Reads the forwarding rows of all segments of a network. The reader keeps the namespace alive.
#[derive(Debug)]
pub(crate) struct TrafficReader {
    socket: Socket,
    /// The file with the packet counters of the interfaces.
    counters: File,
    /// The packet counters of the container ports at the last reading, if that reading found no traffic.
    idle_at: Option<Vec<u64>>,
}

impl TrafficReader {
    /// Returns `None` if the namespace is missing.
    pub(crate) fn open(dir: &Path, network: &NetworkId) -> Result<Option<Self>, RequestError> {
        let Some(namespace) = Namespaces::new(dir).open(network)? else {
            return Ok(None);
        };
        let open = || {
            Ok(Self {
                socket: Socket::open()?,
                counters: File::open("/proc/thread-self/net/dev")?,
                idle_at: None,
            })
        };
        Ok(Some(netns::inside(&namespace, open)?))
    }

    /// Returns the hosts whose forwarding rows were used or added `within` some time.
    ///
    /// Rows that lead to the bridges of the segment `probed` do not count, because probes use them. Rows that are added
    /// while no container sends do not count either.
    pub(crate) fn hosts(
        &mut self,
        probed: Vni,
        within: Duration,
    ) -> Result<BTreeSet<IpAddr>, RequestError> {
        // Check the port counters first. The number of rows grows with the cluster, but the number of ports does not.
        self.counters.rewind()?;
        let mut counters = String::with_capacity(4_096);
        self.counters.read_to_string(&mut counters)?;
        let packets = packets_of_ports(&counters);
        if packets.is_some() && packets == self.idle_at {
            return Ok(BTreeSet::new());
        }
        let used = rows::used_fdb(&mut self.socket, within)?.into_iter();
        let of_containers = used.filter(|(mac, host)| *mac != Mac::of_bridge(probed, *host));
        let hosts: BTreeSet<_> = of_containers.map(|(_, host)| host).collect();
        self.idle_at = packets.filter(|_| hosts.is_empty());
        Ok(hosts)
    }
}

/// Returns the number of packets that each interface has received, except for VXLAN devices and bridges, which also
/// carry probes. Returns `None` if the text has an unexpected format.
fn packets_of_ports(counters: &str) -> Option<Vec<u64>> {
    let lines = counters.lines().skip(2).map(str::trim_start);
    let ports = lines.filter(|it| !it.starts_with("vxlan") && !it.starts_with("br"));
    let packets = ports.map(|line| {
        let (_, numbers) = line.split_once(':')?;
        numbers.split_whitespace().nth(1)?.parse().ok()
    });
    packets.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::sys::links::{bridge_name, vxlan_name};

    #[test]
    fn probes_are_no_packets_of_containers() {
        let vni = Vni::new(4_097).unwrap();
        let text = format!(
            "head\nhead\n    lo: 0 0\n{}: 90 1\n {}: 90 2\nveth1:12345678 3 0\n",
            vxlan_name(vni),
            bridge_name(vni)
        );
        assert_eq!(packets_of_ports(&text), Some(vec![0, 3]));
        assert_eq!(packets_of_ports("head\nhead\nveth1: 90"), None);
    }
}
