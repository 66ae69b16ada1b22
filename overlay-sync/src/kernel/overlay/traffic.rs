//! Finds the hosts that containers send packets to. A VXLAN device notes when it has last used each row, so packets cost nothing more.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use networkdb::NetworkId;

use crate::kernel::sys::netns::{self, Namespaces};
use crate::kernel::sys::rows;
use crate::kernel::sys::socket::{RequestError, Socket};
use crate::mac::Mac;
use crate::vni::Vni;

/// Reads the rows of all segments of a network. It keeps the namespace alive.
#[derive(Debug)]
pub(crate) struct TrafficReader(Socket);

impl TrafficReader {
    /// Returns `None` if the namespace is missing.
    pub(crate) fn open(dir: &Path, network: &NetworkId) -> Result<Option<Self>, RequestError> {
        let Some(namespace) = Namespaces::new(dir).open(network)? else {
            return Ok(None);
        };
        Ok(Some(Self(netns::inside(&namespace, Socket::open)?)))
    }

    /// Returns the hosts whose rows were used or added `within` some time. Probes use the rows of the bridges of the segment `probed`,
    /// which do not count.
    pub(crate) fn hosts(
        &mut self,
        probed: Vni,
        within: Duration,
    ) -> Result<BTreeSet<IpAddr>, RequestError> {
        let used = rows::used_fdb(&mut self.0, within)?.into_iter();
        let of_containers = used.filter(|(mac, host)| *mac != Mac::of_bridge(probed, *host));
        Ok(of_containers.map(|(_, host)| host).collect())
    }
}
