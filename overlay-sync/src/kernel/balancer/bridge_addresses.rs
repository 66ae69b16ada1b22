//! The addresses that a bridge has for services: the VIPs, and the source addresses of the balancer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use networkdb::NetworkId;

use crate::kernel::overlay::devices::OpenNamespace;
use crate::kernel::sys::addresses;
use crate::kernel::sys::socket::RequestError;
use crate::model::vni::Vni;
use crate::service::plan::ServiceOp;

/// Returns the addresses of our bridges that are not gateways.
pub(super) fn addresses(
    namespace: &mut OpenNamespace,
    network: &NetworkId,
) -> Result<BTreeMap<Vni, BTreeSet<IpAddr>>, RequestError> {
    let mut found = BTreeMap::new();
    for (vni, bridge) in namespace.bridges(network)? {
        let ips = namespace.host_addresses(&bridge)?;
        if !ips.is_empty() {
            found.insert(vni, ips);
        }
    }
    Ok(found)
}

/// Applies the address operations that `is_selected` accepts. Returns the position and error of each failed operation.
pub(super) fn change_addresses(
    namespace: &mut OpenNamespace,
    network: &NetworkId,
    ops: &[ServiceOp],
    is_selected: impl Fn(&ServiceOp) -> bool,
) -> Result<Vec<(usize, RequestError)>, RequestError> {
    let selected: Vec<(usize, &ServiceOp)> = ops
        .iter()
        .enumerate()
        .filter(|(_, op)| is_selected(op))
        .collect();
    if selected.is_empty() {
        return Ok(Vec::new());
    }
    let bridges = namespace.bridges(network)?;
    let mut failures = Vec::new();
    let mut sent = Vec::new();
    let mut requests = Vec::new();
    let mut added = BTreeMap::<Vni, Vec<_>>::new();
    for (at, op) in selected {
        let (ServiceOp::AddAddress(vni, ip) | ServiceOp::RemoveAddress(vni, ip)) = op else {
            continue;
        };
        let net = IpNet::from(*ip);
        let request = match (bridges.get(vni), op.is_removal()) {
            (Some(bridge), false) => {
                let announced = bridge.mac().map(|mac| (*ip, mac));
                added.entry(*vni).or_default().extend(announced);
                addresses::add_address(bridge.index, net)
            }
            (Some(bridge), true) => addresses::remove_address(bridge.index, net),
            (None, true) => continue,
            (None, false) => {
                failures.push((at, RequestError::custom("the segment has no bridge")));
                continue;
            }
        };
        sent.push(at);
        requests.push(request);
    }
    let mut on_error = |position: usize, error| failures.push((sent[position], error));
    namespace.socket.batch(requests, &mut on_error);
    // A container may just have had one of these addresses, so announce that they now belong to the bridge.
    for (vni, added) in added {
        namespace.announce(network, &bridges[&vni], &added);
    }
    Ok(failures)
}
