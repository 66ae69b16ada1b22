//! Deletes conntrack flows that no longer match the published ports.
//!
//! NAT rules translate only the first packet of a flow. A client that keeps sending keeps its conntrack entry alive,
//! and with it the old destination.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;

use crate::kernel::conntrack::{self, Flow, Selection};
use crate::kernel::host::ports::ForwardedPort;
use crate::kernel::sys::addresses;
use crate::kernel::sys::socket::{RequestError, Socket};
use crate::model::record::Protocol;

/// Published ports by protocol and port of the host.
type Ports<'a> = BTreeMap<(u8, u16), Vec<&'a ForwardedPort>>;

/// Deletes the flows that the rules would now translate differently. `ports` must list all ports that lead into
/// `subnets`.
pub(super) fn follow(ports: &[ForwardedPort], subnets: &[IpNet]) -> Result<(), RequestError> {
    let local = local_addresses()?;
    let to_ports = ports.iter().map(|it| Selection::To {
        is_v6: it.to.is_ipv6(),
        protocol: it.protocol.number(),
        port: Some(it.host_port),
    });
    let selections: BTreeSet<Selection> = to_ports.chain([Selection::Translated]).collect();
    let selections = Vec::from_iter(selections);
    let ports = by_number(ports);
    conntrack::delete_on_host(&selections, |flow| is_stale(flow, &ports, subnets, &local))
}

/// Deletes the masqueraded flows of the `stale` addresses. Returns the other addresses in `subnets` that have
/// masqueraded flows.
///
/// Reading only masqueraded flows is enough. The only other flows that leave a bridge go to this host. A stale flow
/// of that kind gives no new access, because the host can reach the containers anyway.
pub(in crate::kernel) fn sweep(
    stale: &BTreeSet<IpAddr>,
    subnets: &BTreeSet<IpNet>,
) -> Result<BTreeSet<IpAddr>, RequestError> {
    let selections = match subnets.is_empty() {
        true => stale.iter().copied().map(Selection::From).collect(),
        false => vec![Selection::Masqueraded],
    };
    let mut others = BTreeSet::new();
    conntrack::delete_on_host(&selections, |Flow { source, .. }| {
        let is_stale = stale.contains(source);
        if !is_stale && subnets.iter().any(|net| net.contains(source)) {
            others.insert(*source);
        }
        is_stale
    })?;
    Ok(others)
}

/// Deletes the flows that have left the `subnets` while the masquerade rules were missing. The kernel has no filter for
/// these flows, so all flows are read.
pub(super) fn forget_unmasqueraded(subnets: &[IpNet]) -> Result<(), RequestError> {
    let local = local_addresses()?;
    let is_inside = |ip: IpAddr| subnets.iter().any(|net| net.contains(&ip));
    conntrack::delete_on_host(&[Selection::All], |flow| {
        let to = flow.answered_by.ip();
        !flow.is_masqueraded && is_inside(flow.source) && !is_inside(to) && !local.contains(&to)
    })
}

fn local_addresses() -> Result<Vec<IpAddr>, RequestError> {
    let all = addresses::list(&mut Socket::open()?, None)?;
    Ok(all.iter().map(|(_, net)| net.addr()).collect())
}

fn by_number(ports: &[ForwardedPort]) -> Ports<'_> {
    let mut all = Ports::new();
    for port in ports {
        let number = (port.protocol.number(), port.host_port);
        all.entry(number).or_default().push(port);
    }
    all
}

fn is_stale(flow: &Flow, ports: &Ports<'_>, subnets: &[IpNet], local: &[IpAddr]) -> bool {
    let ip = flow.destination.ip();
    let by = flow.answered_by;
    let leads_here = by != flow.destination && subnets.iter().any(|net| net.contains(&by.ip()));
    // A flow that leads to a container counts as local, because it still works after the host has lost its address.
    let is_local = ip.is_loopback() || local.contains(&ip) || leads_here;
    let candidates = ports.get(&(flow.protocol, flow.destination.port()));
    let port = candidates
        .into_iter()
        .flatten()
        .find(|port| match port.host_ip {
            Some(host) => host == ip,
            None => is_local && port.to.is_ipv4() == ip.is_ipv4(),
        });
    match port {
        Some(port) if port.to == by => false,
        // Keep an answered connection to the host itself, because the program that had the port before may still serve
        // it.
        Some(port) => leads_here || port.protocol == Protocol::Udp || !flow.is_answered,
        None => leads_here,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_flows_with_another_destination_are_stale() {
        let port = |protocol| ForwardedPort {
            protocol,
            host_ip: None,
            host_port: 53,
            to: "172.20.0.2:5353".parse().unwrap(),
        };
        let ports = [port(Protocol::Udp), port(Protocol::Tcp)];
        let subnets = ["172.20.0.1/24".parse().unwrap()];
        let local = ["192.0.2.1".parse().unwrap()];
        for (protocol, destination, answered_by, is_answered, expected) in [
            (17, "192.0.2.1:53", "172.20.0.2:5353", true, false),
            (17, "192.0.2.1:53", "172.20.0.3:5353", true, true),
            (17, "192.0.2.1:53", "192.0.2.1:53", true, true),
            (17, "192.0.2.1:54", "172.20.0.2:5353", true, true),
            (17, "192.0.2.9:53", "192.0.2.9:53", true, false),
            (17, "192.0.2.1:54", "172.17.0.2:53", true, false),
            (17, "172.20.0.2:53", "172.20.0.2:53", true, false),
            (6, "192.0.2.1:53", "192.0.2.1:53", true, false),
            (6, "192.0.2.1:53", "192.0.2.1:53", false, true),
        ] {
            let flow = Flow {
                protocol,
                source: "192.0.2.7".parse().unwrap(),
                source_port: 40_000,
                destination: destination.parse().unwrap(),
                answered_by: answered_by.parse().unwrap(),
                is_answered,
                is_masqueraded: false,
            };
            let found = is_stale(&flow, &by_number(&ports), &subnets, &local);
            assert_eq!(found, expected, "{flow:?}");
        }
    }
}
