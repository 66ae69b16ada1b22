use super::changes::{Changes, Orphans};
use super::*;
use crate::service::{Forwarding, Scheduler};

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn target(text: &str) -> Target {
    Target {
        ip: ip(text),
        port: 0,
    }
}

fn port(protocol: Protocol, port: u16) -> Published {
    Published {
        is_v6: false,
        protocol,
        port,
    }
}

fn settings(index: u32) -> ServiceSettings {
    ServiceSettings {
        scheduler: Some(Scheduler::RoundRobin),
        forwarding: Forwarding::Nat,
        index,
    }
}

#[test]
fn only_complete_frontends_are_returned() {
    let by_ip = [
        (ip("10.0.0.1"), 256),
        (ip("10.0.0.2"), 257),
        (ip("fd00::1"), 258),
    ];
    let marks = Marks {
        by_ip: by_ip.into(),
        is_intact: true,
    };
    let services = [
        (mark_key(ip("10.0.0.1"), 256), settings(256)),
        // Other address family; mark without an address.
        (mark_key(ip("10.0.0.1"), 258), settings(258)),
        (mark_key(ip("10.0.0.1"), 300), settings(300)),
    ];
    let services = services.into();
    let found = marked_and_published(&marks, &services, UplinkNumber::default());
    let frontends: Vec<_> = found.keys().copied().collect();
    assert_eq!(frontends, [Frontend::Address(ip("10.0.0.1"))]);
}

#[test]
fn port_numbers_are_stable_and_unique() {
    let marks = Marks {
        by_ip: [(ip("10.0.0.1"), 256), (ip("10.0.0.2"), 259)].into(),
        is_intact: true,
    };
    let ports = [
        (port(Protocol::Tcp, 80), 258),
        // No number, duplicate number, number of a firewall mark.
        (port(Protocol::Tcp, 81), 0),
        (port(Protocol::Udp, 80), 258),
        (port(Protocol::Udp, 81), 259),
    ];
    let mut services: BTreeMap<_, _> = ports
        .iter()
        .map(|(port, index)| (port_key(*port, UplinkNumber::default()), settings(*index)))
        .collect();
    let foreign = Key::Port {
        protocol: 6,
        ip: ip("10.0.0.9"),
        port: 80,
    };
    services.insert(foreign, settings(0));
    let numbers: Vec<_> = port_indices(&marks, &services, UplinkNumber::default())
        .into_values()
        .collect();
    assert_eq!(numbers, [258, 257, 260, 261]);
}

#[test]
fn unsupported_settings_yield_no_targets() {
    let destination = Destination {
        target: target("10.0.0.9"),
        forwarding: Some(Forwarding::Nat),
        weight: 1,
        active: 0,
        inactive: 0,
    };
    assert_eq!(
        to_virtual_service(&settings(256), &[destination])
            .targets
            .len(),
        1
    );
    let tunnel = Destination {
        forwarding: None,
        ..destination
    };
    assert!(
        to_virtual_service(&settings(256), &[destination, tunnel])
            .targets
            .is_empty()
    );
    let other = ServiceSettings {
        scheduler: None,
        ..settings(256)
    };
    assert!(
        to_virtual_service(&other, &[destination])
            .targets
            .is_empty()
    );
}

#[test]
fn orphan_is_adopted_by_a_service_with_a_common_target() {
    let key = |mark| mark_key(ip("10.0.0.1"), mark);
    let mut orphans = Orphans(
        [
            (key(256), [target("10.0.0.8")].into()),
            (key(257), [target("10.0.0.9")].into()),
        ]
        .into(),
    );
    let service = VirtualService {
        targets: [(target("10.0.0.9"), 1), (target("10.0.0.7"), 1)].into(),
        ..VirtualService::default()
    };
    let v4 = Frontend::Address(ip("10.0.0.1"));
    let v6 = Frontend::Address(ip("fd00::1"));
    assert_eq!(orphans.adopt(v6, &service), None);
    assert_eq!(orphans.adopt(v4, &service), Some(257));
    assert_eq!(orphans.adopt(v4, &service), None);
    assert_eq!(orphans.0.len(), 1);
}

#[test]
fn last_operation_on_a_frontend_counts() {
    let frontend = Frontend::Address(ip("10.0.0.1"));
    let ops = [
        ServiceOp::Set(frontend, VirtualService::default()),
        ServiceOp::EndConnections(frontend, target("10.0.0.9")),
        ServiceOp::Remove(frontend),
    ];
    let changes = Changes::new(&ops, UplinkNumber::default());
    assert_eq!(changes.ops[&frontend], (2, None));
    assert_eq!(changes.ops.len(), 1);
}

#[test]
fn connections_do_not_change_the_fingerprint() {
    let list = |weight: u32, connections: u32| {
        let target =
            format!("  -> 0A00000B:0000      Masq    {weight}      {connections}          7");
        fingerprint(&format!("FWM  00000100 rr\n{target}\n"))
    };
    assert_eq!(list(1, 0), list(1, 5));
    assert_ne!(list(1, 0), list(2, 0));
}

/// The tests in a virtual machine cover kernels that have IPVS (`lab::balancing`).
#[test]
fn missing_ipvs_is_reported() {
    if let Err(error) = check_support(None) {
        let text = error.to_string();
        assert!(text.starts_with("the kernel"), "{text}");
        assert!(text.contains("CONFIG_IP_VS"), "{text}");
    }
}
