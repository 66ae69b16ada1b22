use ipnet::Ipv4Net;
use networkdb::internal::Epoch;
use proptest::prelude::*;

use super::*;
use crate::hosts::list::HostRecord;
use crate::model::addresses::defaults::{HOST_RANGES, free_subnet, subnet_of, subnets_in};
use crate::model::addresses::tests::subnets;
use crate::model::ipam::leases::tests::host;
use crate::model::networks::tests::network;

fn nets(text: &str) -> Vec<IpNet> {
    let nets = text.split_whitespace();
    nets.map(|net| net.parse().unwrap()).collect()
}

fn route(net: IpNet, interface: &str, is_local: bool) -> Route {
    let interface = interface.to_owned();
    Route {
        net,
        interface,
        is_local,
    }
}

/// Returns hosts with a port, an MTU and routes each, and one without a record.
fn hosts(all: &[(u16, u32, &str)]) -> Hosts {
    let described = (1..).zip(all).map(|(number, (port, mtu, routes))| {
        let mut record = HostRecord::new("h".into(), "2".into(), Epoch(1));
        record.underlay = Some(Underlay {
            port: Some(*port),
            mtu: Some(*mtu),
            routes: nets(routes),
            ..Underlay::default()
        });
        Host::new(host(number), None, Some(record))
    });
    described.chain([Host::new(host(9), None, None)]).collect()
}

#[test]
fn subnet_of_a_host_is_found_beside_any_vpn() {
    for (routes, found) in [
        ("", "172.16.0.0/20"),
        ("0.0.0.0/1 128.0.0.0/1", "172.16.0.0/20"),
        ("128.0.0.0/1 172.16.3.0/24", "172.16.16.0/20"),
        ("10.0.0.0/8 172.16.0.0/12 192.168.0.0/16", "100.96.0.0/20"),
        ("172.16.0.0/12 100.64.0.0/10", "100.96.0.0/20"),
        ("172.0.0.0/8 172.16.0.0/16 100.64.0.0/10", "172.17.0.0/20"),
    ] {
        let all = |range| (0..subnets_in(range)).map(move |number| subnet_of(range, number));
        let free = free_subnet(HOST_RANGES.into_iter().flat_map(all), &[], &nets(routes));
        assert_eq!(free.unwrap().to_string(), found, "{routes}");
    }
}

#[test]
fn only_routes_with_addresses_in_use_are_hidden() {
    let hosts = hosts(&[
        (1, 1, "0.0.0.0/1 10.0.0.0/8 10.80.0.0/24 fd00:1::/48"),
        (1, 1, "10.80.0.0/16 10.5.0.7/32"),
    ]);
    let hidden = |of: &[&str], with_wide| {
        let found = hosts.hidden_routes(subnets(of), with_wide).into_iter();
        let found = found.map(|it| format!("{} {}", it.host.id, it.route));
        found.collect::<Vec<_>>().join(", ")
    };
    assert_eq!(hidden(&["10.6.0.0/24"], false), "");
    assert_eq!(hidden(&["10.6.0.0/24"], true), "n1 10.0.0.0/8");
    assert_eq!(hidden(&["11.6.0.0/24"], true), "");
    assert_eq!(hidden(&["10.5.0.0/24"], false), "n2 10.5.0.7/32");
    assert_eq!(
        hidden(&["10.80.0.0/24", "fd00:1::/64"], false),
        "n1 10.80.0.0/24, n1 fd00:1::/48, n2 10.80.0.0/16"
    );
}

#[test]
fn host_is_too_small_only_if_the_network_is_larger_somewhere() {
    let too_small = |mtus: [u32; 2], set, default| {
        let mut network = network("app", 5_000, "10.0.0.0/24");
        network.recorded_mtu = default;
        network.mtu = set;
        let hosts = hosts(&mtus.map(|mtu| (1, mtu, "")));
        hosts.too_small_for(&network).map(|(_, mtu)| mtu)
    };
    assert_eq!(too_small([8_950, 1_450], None, Some(1_450)), None);
    assert_eq!(too_small([8_950, 1_450], None, None), Some(1_450));
    assert_eq!(too_small([1_450, 1_350], None, Some(1_450)), Some(1_350));
    assert_eq!(too_small([1_350, 1_350], None, Some(1_450)), None);
    assert_eq!(too_small([1_350, 1_350], Some(1_450), None), Some(1_350));
    assert_eq!(too_small([1_450, 1_350], Some(1_350), Some(1_450)), None);
}

#[test]
fn encrypted_packets_of_the_chosen_mtu_fit_each_path_with_their_padding() {
    let (vxlan, wireguard) = (50, 60);
    for path in 1_280..=1_500 {
        let mixed = hosts(&[(1, 9_000 - vxlan, ""), (1, path - vxlan, "")]);
        let mut network = network("app", 5_000, "10.0.0.0/24");
        network.encrypt(&mixed);
        let chosen = network.default_mtu().unwrap();
        let on_wire = |mtu: u32| (mtu + vxlan).next_multiple_of(16) + wireguard;
        assert!(
            on_wire(chosen) <= path && on_wire(chosen + 1) > path,
            "{path}"
        );

        // An earlier release has chosen this one.
        let unpadded = path - vxlan - wireguard;
        network.recorded_mtu = Some(unpadded);
        let advice = mixed.too_small_for(&network).map(|(_, mtu)| mtu);
        assert_eq!(advice, (unpadded != chosen).then_some(chosen), "{path}");
        network.mtu = Some(unpadded);
        let equal = hosts(&[(1, path - vxlan, ""); 2]);
        assert!(equal.too_small_for(&network).is_none(), "{path}");
    }
}

#[test]
fn port_of_most_hosts_is_that_of_the_cluster() {
    let others = |ports: &[u16]| {
        let hosts = hosts(&ports.iter().map(|it| (*it, 1, "")).collect::<Vec<_>>());
        let (common, others) = hosts.other_ports(4_789)?;
        Some((common, others.iter().map(|it| it.1).collect::<Vec<_>>()))
    };
    assert_eq!(others(&[8_472, 8_472]), None);
    assert_eq!(others(&[4_000, 4_789]), Some((4_789, vec![4_000])));
    assert_eq!(others(&[8_472, 4_789, 8_472]), Some((8_472, vec![4_789])));
}

#[test]
fn bridges_and_own_addresses_do_not_change_a_record() {
    let all = [
        ("10.80.0.0/24", "eth0", false),
        ("10.80.0.1/32", "eth0", true),
        ("10.9.0.1/32", "dummy0", true),
        ("fd00::1234/128", "eth0", true),
        ("172.17.0.0/16", "docker0", false),
        ("172.18.0.0/16", "br-0123456789ab", false),
        ("10.1.0.0/24", "docker_gwbridge", false),
        ("192.168.1.0/24", "br-lan", false),
    ];
    let all = all.map(|(net, name, is_local)| route(net.parse().unwrap(), name, is_local));
    let mut underlay = Underlay::default();
    underlay.set_routes(&all, &[]);
    let routes = nets("10.9.0.1/32 10.80.0.0/24 192.168.1.0/24");
    assert_eq!(underlay.routes, routes);
    assert_eq!(underlay.avoided, nets("10.1.0.0/20"));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(20))]
    #[test]
    fn record_is_bounded_and_covers_all_routes(
        all in prop::collection::vec((0..1_u32 << 24, 18..=32_u8), 1..1_000),
    ) {
        let net = |(bits, prefix): &(u32, u8)| Ipv4Net::new_assert((10 << 24 | bits).into(), *prefix);
        let all: Vec<Route> = all.iter().map(|it| route(net(it).trunc().into(), "eth0", false)).collect();
        let (mut underlay, last) = (Underlay::default(), all[all.len() - 1].net);
        underlay.set_routes(&all, &[last]);
        prop_assert!(underlay.routes.len().max(underlay.avoided.len()) <= ROUTES_MAX);
        prop_assert!(underlay.routes.contains(&last));
        for route in &all {
            let mut published = underlay.routes.iter().chain(&underlay.avoided);
            prop_assert!(published.any(|it| it.contains(&route.net)));
        }
    }
}
