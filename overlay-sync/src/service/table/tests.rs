//! Tests of the desired load balancing state.

use networkdb::internal::{LamportTime, NodeTag, Stamp};
use proptest::prelude::*;

use super::*;
use crate::model::record::{PortConfig, Protocol};
use crate::service::near::{Distance, Distances};

const DRAIN: Duration = Duration::from_secs(60);

fn config(ingress: bool) -> NetworkConfig {
    let text = format!(
        r#"{{"segments": [{{"vni": 4097, "subnets": ["10.0.1.0/24", "fd00:1::/64"]}}], "ingress": {ingress}}}"#
    );
    NetworkConfig::from_json(text.as_bytes()).unwrap()
}

#[expect(clippy::disallowed_methods, reason = "start of simulated time")]
fn start() -> Instant {
    Instant::now()
}

fn ip(last: u8) -> IpAddr {
    IpAddr::from([10, 0, 1, last])
}

fn key(number: u8) -> Key {
    Key::new(format!("endpoint{number}")).unwrap()
}

/// Returns a record of a service with the VIP 10.0.1.(200 + service).
fn record(service: u8, address: u8) -> EndpointRecord {
    EndpointRecord {
        name: format!("s{service}.{address}"),
        service_name: format!("s{service}"),
        service_id: format!("id{service}"),
        virtual_ip: Some(ip(200 + service)),
        endpoint_ip: ip(address),
        ingress_ports: Vec::new(),
        aliases: Vec::new(),
        task_aliases: Vec::new(),
        is_service_disabled: false,
    }
}

fn node(number: u8) -> NodeId {
    NodeId::new(format!("host{number}").parse().unwrap(), NodeTag(1))
}

fn claim(record: EndpointRecord, time: u64) -> ServiceClaim {
    claim_of(node(1), record, time)
}

fn claim_of(owner: NodeId, record: EndpointRecord, time: u64) -> ServiceClaim {
    ServiceClaim {
        record: Ok(record),
        version: Version {
            time: LamportTime(time),
            owner: owner.clone(),
            stamp: Stamp(LamportTime(1)),
            tombstone: false,
            value_hash: 0,
        },
        owner,
    }
}

fn disabled(record: EndpointRecord) -> EndpointRecord {
    EndpointRecord {
        is_service_disabled: true,
        ..record
    }
}

/// Returns a network whose balancer has its addresses.
fn services(ingress: bool) -> (Services, Instant) {
    let mut services = Services::new(config(ingress), DRAIN);
    let now = start();
    let sources = [
        ("10.0.1.0/24", "10.0.1.250"),
        ("fd00:1::/64", "fd00:1::250"),
    ];
    let sources = sources.map(|(net, ip)| (net.parse().unwrap(), ip.parse().unwrap()));
    services.set_sources(sources.into(), now);
    (services, now)
}

fn weights(services: &Services, vip: u8) -> Vec<(u8, u32)> {
    let service = services.desired().services.get(&Frontend::Address(ip(vip)));
    let targets = service.into_iter().flat_map(|service| &service.targets);
    let last = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => ip.octets()[3],
        IpAddr::V6(_) => 0,
    };
    targets
        .map(|(target, weight)| (last(target.ip), *weight))
        .collect()
}

#[test]
fn near_service_uses_the_nearest_backends_that_work() {
    let ((mut services, now), trip) = (services(false), |it| {
        Distance::RoundTrip(Duration::from_millis(it))
    });
    let distances = [
        Distance::Here,
        trip(1),
        trip(4),
        trip(100),
        Distance::Unknown,
    ];
    let defined = DefinedService {
        vip: Some(ip(201)),
        near: Some(Distances((1..).map(node).zip(distances).collect()).into()),
        ..DefinedService::default()
    };
    services.define([("id1".to_owned(), defined)].into(), now);
    for host in 1..=5 {
        services.set(
            key(host),
            claim_of(node(host), record(1, 10 + host), 1),
            now,
        );
    }
    let used = |services: &Services| {
        Vec::from_iter(
            weights(services, 201)
                .iter()
                .filter(|it| it.1 > 0)
                .map(|it| it.0),
        )
    };
    assert_eq!(used(&services), [11]);
    let standby =
        |services: &Services| Vec::from_iter(services.standby.values().flatten().map(|it| it.ip));
    assert_eq!(standby(&services), [12, 13, 14].map(ip));
    // The weights stay as they are.
    assert!(services.set_unreachable([node(2)].into(), now));
    assert_eq!(standby(&services), [13, 14, 15].map(ip));
    services.set(key(1), claim(disabled(record(1, 11)), 2), now);
    for (unreachable, expected) in [
        (1, &[12, 13][..]),
        (2, &[13]),
        (3, &[14]),
        (4, &[15]),
        (5, &[12, 13, 14, 15]),
    ] {
        services.set_unreachable((2..=unreachable).map(node).collect(), now);
        assert_eq!(used(&services), expected);
    }
    assert_eq!(services.take_removed_targets(), BTreeSet::new());

    // A tunnel that loses packets ranks below a far one, and above a broken one.
    services.set_lossy([node(2), node(3)].into(), now);
    services.set_unreachable([node(5)].into(), now);
    assert_eq!(used(&services), [14]);
    services.set_unreachable([node(4), node(5)].into(), now);
    assert_eq!(used(&services), [12, 13]);
}

#[test]
fn service_follows_its_records() {
    let (mut services, now) = services(false);
    assert!(services.set(key(1), claim(record(1, 5), 1), now));
    assert!(services.set(key(2), claim(record(1, 6), 2), now));
    assert_eq!(weights(&services, 201), [(5, 1), (6, 1)]);
    let addresses = &services.desired().addresses[&Vni::new(4_097).unwrap()];
    let wanted = ["10.0.1.201", "10.0.1.250", "fd00:1::250"].map(|ip| ip.parse().unwrap());
    assert_eq!(*addresses, wanted.into());
    // A newer record with the same content changes nothing.
    assert!(!services.set(key(2), claim(record(1, 6), 3), now));
    assert!(services.remove(&key(1), now));
    assert_eq!(weights(&services, 201), [(6, 1)]);
    let removed = (Frontend::Address(ip(201)), Target { ip: ip(5), port: 0 });
    assert_eq!(services.take_removed_targets(), [removed].into());
    assert!(services.remove(&key(2), now));
    assert_eq!(*services.desired(), BalancerConfig::default());
    assert!(services.views().is_empty());
}

#[test]
fn disabled_backend_drains_until_the_drain_time_is_over() {
    let (mut services, now) = services(false);
    services.set(key(1), claim(record(1, 5), 1), now);
    services.set(key(2), claim(record(1, 6), 2), now);
    assert!(services.set(key(1), claim(disabled(record(1, 5)), 3), now));
    assert_eq!(weights(&services, 201), [(5, 0), (6, 1)]);
    assert_eq!(services.deadline(), Some(now + DRAIN));
    // A newer version does not restart the drain.
    services.set(key(1), claim(disabled(record(1, 5)), 4), now + DRAIN / 2);
    assert_eq!(services.deadline(), Some(now + DRAIN));
    assert!(!services.expire(now + DRAIN / 2));
    assert!(services.expire(now + DRAIN));
    assert_eq!(weights(&services, 201), [(6, 1)]);
    assert_eq!(services.take_removed_targets().len(), 1);
    assert_eq!(
        services.views()["id1"].backends[&ip(5)].state,
        BackendState::Drained
    );
    // After it is enabled again, it has its old weight.
    assert!(services.set(key(1), claim(record(1, 5), 5), now + DRAIN));
    assert_eq!(weights(&services, 201), [(5, 1), (6, 1)]);
    assert!(services.take_removed_targets().is_empty());
}

#[test]
fn drain_ends_with_the_last_connection() {
    let (mut services, now) = services(false);
    services.set(key(1), claim(record(1, 5), 1), now);
    services.set(key(1), claim(disabled(record(1, 5)), 2), now);
    let path = (Frontend::Address(ip(201)), Target { ip: ip(5), port: 0 });
    assert!(!services.end_idle_drains(&[(path, 2)].into(), now));
    assert_eq!(weights(&services, 201), [(5, 0)]);
    assert!(services.end_idle_drains(&[(path, 0)].into(), now));
    assert_eq!(weights(&services, 201), []);
    assert_eq!(services.deadline(), None);
}

/// Docker ignores that IPVS keeps weight 0 when a destination is added again, and that another task may use the
/// address.
#[test]
fn reused_address_has_weight_1_in_any_order() {
    let (mut services, now) = services(false);
    services.set(key(1), claim(record(1, 5), 1), now);
    services.set(key(1), claim(disabled(record(1, 5)), 2), now);
    assert_eq!(weights(&services, 201), [(5, 0)]);
    // The new task has the address before the record of the old one is removed.
    assert!(services.set(key(2), claim(record(1, 5), 3), now));
    assert_eq!(weights(&services, 201), [(5, 1)]);
    assert!(!services.remove(&key(1), now));
    assert_eq!(weights(&services, 201), [(5, 1)]);
    assert!(services.take_removed_targets().is_empty());
    // In the reverse order, the new record is the disabled one.
    services.set(key(3), claim(disabled(record(1, 5)), 4), now);
    assert_eq!(weights(&services, 201), [(5, 1)]);
}

#[test]
fn newest_record_determines_vip_and_ports() {
    let (mut services, now) = services(true);
    let mut new = record(1, 6);
    new.virtual_ip = Some(ip(210));
    services.set(key(1), claim(record(1, 5), 1), now);
    services.set(key(2), claim(new, 2), now);
    assert_eq!(weights(&services, 201), []);
    assert_eq!(weights(&services, 210), [(5, 1), (6, 1)]);
    // The newest record has no VIP.
    let mut without = record(1, 7);
    without.virtual_ip = None;
    services.set(key(3), claim(without, 3), now);
    assert_eq!(services.desired().services.len(), 0);
}

#[test]
fn published_ports_lead_to_the_port_of_each_backend() {
    let (mut services, now) = services(true);
    let port = |protocol, target_port| PortConfig {
        name: String::new(),
        protocol,
        target_port,
        published_port: 8_080,
    };
    let mut one = record(1, 5);
    one.ingress_ports = vec![port(Protocol::Tcp, 80), port(Protocol::Udp, 53)];
    let mut two = record(1, 6);
    two.ingress_ports = vec![port(Protocol::Tcp, 81), port(Protocol::Udp, 0)];
    let mut v6 = record(1, 0);
    v6.endpoint_ip = "fd00:1::7".parse().unwrap();
    v6.ingress_ports = vec![port(Protocol::Tcp, 80)];
    for (number, record) in [one, v6, two].into_iter().enumerate() {
        let number = u8::try_from(number).unwrap();
        services.set(key(number), claim(record, number.into()), now);
    }
    let lines = |services: &Services| -> Vec<String> {
        let all = services.desired().services.iter();
        all.map(|(frontend, service)| {
            let targets = service.targets.keys().map(ToString::to_string);
            format!("{frontend} {}", targets.collect::<Vec<_>>().join(" "))
        })
        .collect()
    };
    assert_eq!(
        lines(&services),
        [
            "10.0.1.201 10.0.1.5 10.0.1.6",
            "0.0.0.0:8080/tcp 10.0.1.5:80 10.0.1.6:81",
            "0.0.0.0:8080/udp 10.0.1.5:53 10.0.1.6:8080",
            "[::]:8080/tcp [fd00:1::7]:80",
            // Its own record does not list this port.
            "[::]:8080/udp [fd00:1::7]:8080",
        ]
    );
    services.reconfigure(config(false), now);
    assert_eq!(lines(&services), ["10.0.1.201 10.0.1.5 10.0.1.6"]);
    assert_eq!(services.take_removed_targets().len(), 6);
}

#[test]
fn conflicts_are_won_by_the_newest_record_and_reported() {
    let (mut services, now) = services(false);
    services.set(key(1), claim(record(1, 5), 1), now);
    let mut rival = record(2, 6);
    rival.virtual_ip = Some(ip(201));
    services.set(key(2), claim(rival, 2), now);
    assert_eq!(weights(&services, 201), [(6, 1)]);
    let refused = &services.rejected_frontends("id1")[0].1;
    assert_eq!(
        refused.to_string(),
        "10.0.1.201 belongs to service id2, which has a newer record"
    );
    assert!(services.rejected_frontends("id2").is_empty());
    services.remove(&key(2), now);
    assert_eq!(weights(&services, 201), [(5, 1)]);
    // An endpoint address belongs to one service.
    services.set(key(3), claim(record(3, 5), 3), now);
    assert_eq!(weights(&services, 201), []);
    assert_eq!(weights(&services, 203), [(5, 1)]);
    assert_eq!(services.views()["id1"].lost_addresses, [ip(5)].into());
    // The address of a container without a service, too.
    let mut plain = record(0, 5);
    (plain.service_id, plain.virtual_ip) = (String::new(), None);
    services.set(key(4), claim(plain, 4), now);
    assert_eq!(services.desired().services.len(), 0);
}

#[test]
fn invalid_vip_is_rejected_with_a_reason() {
    let (mut services, now) = services(false);
    let mut rejection = |vip: &str| {
        let mut record = record(1, 5);
        record.virtual_ip = Some(vip.parse().unwrap());
        services.set(key(1), claim(record, 1), now);
        assert!(services.desired().services.is_empty());
        services.rejected_frontends("id1")[0].1.to_string()
    };
    assert_eq!(
        rejection("10.9.9.9"),
        "10.9.9.9 is in no subnet of the network"
    );
    assert_eq!(
        rejection("10.0.1.1"),
        "10.0.1.1 is the address of the gateway"
    );
    assert_eq!(
        rejection("10.0.1.5"),
        "10.0.1.5 is the address of endpoint endpoint1"
    );
    let mut outside = record(1, 5);
    outside.endpoint_ip = "10.9.9.9".parse().unwrap();
    services.set(key(1), claim(outside, 2), now);
    let (_, _, why) = services.rejected().next().unwrap();
    assert_eq!(
        why.to_string(),
        "endpoint address 10.9.9.9 is in no subnet of the network"
    );
}

#[test]
fn without_a_source_address_there_are_no_targets() {
    let mut services = Services::new(config(false), DRAIN);
    let now = start();
    services.set(key(1), claim(record(1, 5), 1), now);
    assert!(services.desired().services.is_empty());
    let subnet: IpNet = "10.0.1.0/24".parse().unwrap();
    assert_eq!(services.needed_sources(), [subnet].into());
    assert!(services.set_sources([(subnet, ip(250))].into(), now));
    assert_eq!(weights(&services, 201), [(5, 1)]);
}

/// Step of a random history.
#[derive(Clone, Debug)]
enum Step {
    /// Key, service, address, owner, and whether the record is disabled.
    Set(u8, u8, u8, u8, bool),
    Remove(u8),
    Unreachable(BTreeSet<u8>),
}

fn step() -> impl Strategy<Value = Step> {
    let set = (0..6_u8, 0..4_u8, 4..9_u8, 0..4_u8, any::<bool>());
    prop_oneof![
        3 => set.prop_map(|(key, service, address, owner, is_disabled)| {
            Step::Set(key, service, address, owner, is_disabled)
        }),
        1 => (0..6_u8).prop_map(Step::Remove),
        1 => prop::collection::btree_set(0..4_u8, 0..3).prop_map(Step::Unreachable),
    ]
}

proptest! {
    #[test]
    fn desired_state_does_not_depend_on_the_order_of_records(
        steps in prop::collection::vec(step(), 0..40),
    ) {
        let (mut lived, now) = services(true);
        let (mut last, mut unreachable) = (BTreeMap::new(), BTreeSet::new());
        for (time, step) in (1..).zip(steps) {
            match step {
                Step::Set(number, service, address, owner, is_disabled) => {
                    let mut record = record(service, address);
                    record.is_service_disabled = is_disabled;
                    // Services 0 and 1 claim the same VIP; service 2 has another. Records with 3 belong to no service.
                    record.virtual_ip = Some(ip(200 + service / 2));
                    if service == 3 {
                        record.service_id.clear();
                    }
                    let claim = claim_of(node(owner), record, time);
                    last.insert(key(number), claim.clone());
                    lived.set(key(number), claim, now);
                }
                Step::Remove(number) => {
                    last.remove(&key(number));
                    lived.remove(&key(number), now);
                }
                Step::Unreachable(nodes) => {
                    unreachable = nodes.into_iter().map(node).collect();
                    lived.set_unreachable(unreachable.clone(), now);
                }
            }
        }
        let backends = last.values().filter(|it| !it.record.as_ref().unwrap().service_id.is_empty());
        prop_assert_eq!(lived.owners(), backends.map(|it| it.owner.clone()).collect());
        let (mut fresh, _) = services(true);
        fresh.set_unreachable(unreachable, now);
        for (key, claim) in last {
            fresh.set(key, claim, now);
        }
        prop_assert_eq!(lived.desired(), fresh.desired());
        prop_assert_eq!(lived.views(), fresh.views());
        prop_assert_eq!(lived.deadline().is_some(), fresh.deadline().is_some());
    }
}
