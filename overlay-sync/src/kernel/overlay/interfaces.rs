//! Interfaces of other programs in the namespaces of networks: the ends of containers' veth pairs.

use std::collections::BTreeMap;

use networkdb::NetworkId;

use crate::kernel::fast_path::LINK_PREFIX;
use crate::kernel::host::uplink::NAMESPACE_END;
use crate::kernel::sys::links::{self, Link};
use crate::kernel::sys::socket::{RequestError, Socket};
use crate::kernel::{Interface, PortOf};
use crate::model::vni::Vni;

/// Name of the loopback device.
pub(in crate::kernel) const LOOPBACK: &str = "lo";

/// Lists the interfaces by index.
pub(in crate::kernel) fn list(
    socket: &mut Socket,
    network: &NetworkId,
) -> Result<BTreeMap<u32, Interface>, RequestError> {
    let links = links::list_all(socket)?;
    let bridges = links.iter();
    let bridges = bridges.filter_map(|link| Some((link.index, link.bridge_vni(network)?)));
    let bridges: BTreeMap<u32, Vni> = bridges.collect();
    let is_foreign = |link: &&Link| {
        let is_device = link.vni(network).or(link.bridge_vni(network)).is_some();
        !is_device
            && !link.name.starts_with(LINK_PREFIX)
            && ![LOOPBACK, NAMESPACE_END].contains(&link.name.as_str())
    };
    let mut interfaces = BTreeMap::new();
    for link in links.iter().filter(is_foreign) {
        let interface = Interface {
            name: link.name.clone(),
            is_up: link.is_up,
            bridge: match bridges.get(&link.master) {
                Some(vni) => PortOf::Segment(*vni),
                None if link.master == 0 => PortOf::Nothing,
                None => PortOf::Other,
            },
            mac: links::peer_address(socket, link),
        };
        interfaces.insert(link.index, interface);
    }
    Ok(interfaces)
}
