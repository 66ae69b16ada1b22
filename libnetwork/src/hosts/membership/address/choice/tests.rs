use proptest::prelude::*;

use super::*;

/// Reads addresses such as `eth0* 10.0.0.1/24`, and routes such as `10.0.0.2 from 10.0.0.1`. A star marks the default route, a
/// tilde an address that is not primary.
fn host(parts: &str) -> HostView {
    let mut view = HostView::default();
    for part in parts.split(", ").filter(|it| !it.is_empty()) {
        match part.split(' ').collect::<Vec<_>>()[..] {
            ["outside", "from", from] => view.default_sources.push(from.parse().unwrap()),
            [to, "from", from] => view
                .routes
                .push((to.parse().unwrap(), from.parse().unwrap())),
            [interface, net] => view.addresses.push(Local {
                net: net.trim_start_matches('~').parse().unwrap(),
                interface: interface.trim_end_matches('*').to_owned(),
                is_primary: !net.starts_with('~'),
                has_default_route: interface.ends_with('*'),
            }),
            _ => panic!("{part}"),
        }
    }
    view
}

/// Returns the choice after each state of a host. A state that begins with `later` has lasted.
fn choices(wanted: &str, states: &[&str]) -> String {
    let wanted: Option<Wanted> = (!wanted.is_empty()).then(|| wanted.parse().unwrap());
    let (mut last, mut all) = (None, Vec::new());
    for state in states {
        let later = state.strip_prefix("later ");
        let view = host(later.unwrap_or(state));
        all.push(
            match view.choose(wanted.as_ref(), last.as_ref(), later.is_some()) {
                None => "none".to_owned(),
                Some(Choice::Lost(_)) => "lost".to_owned(),
                Some(Choice::Usable(address)) => {
                    let nat = if address.interface.is_none() {
                        "nat:"
                    } else {
                        ""
                    };
                    format!("{nat}{}", last.insert(address).ip)
                }
            },
        );
    }
    all.join(" ")
}

#[test]
fn new_host_takes_the_source_of_the_route_to_the_cluster() {
    for (state, expected) in [
        (
            "eth0* 10.0.2.15/24, eth1 192.168.56.2/24, 192.168.56.1 from 192.168.56.2",
            "192.168.56.2",
        ),
        ("eth0* 10.0.2.15/24, eth1 192.168.56.2/24", "10.0.2.15"),
        ("eth0* 10.9.9.9/32, eth0* 10.0.0.2/24", "10.0.0.2"),
        (
            "eth0* 10.17.0.5/16, eth0* 192.0.2.7/20, outside from 192.0.2.7",
            "192.0.2.7",
        ),
        (
            "tun0 10.8.0.6/24, eth0* 10.0.0.2/24, outside from 10.8.0.6",
            "10.0.0.2",
        ),
        ("docker0 172.17.0.1/16, eth0* fd80::2/64", "fd80::2"),
        ("docker0 172.17.0.1/16, eth0 10.0.0.2/24", "10.0.0.2"),
        (
            "eth0* 10.0.0.2/24, eth0* fd80::2/64, fd80::1 from fd80::2",
            "fd80::2",
        ),
        (
            "eth0* ~fd80::abc/64, eth0* fd80::2/64, fd80::1 from fd80::abc",
            "fd80::2",
        ),
        (
            "eth0* fd80::123/128, eth0* fd80::2/64, fd80::1 from fd80::123",
            "fd80::2",
        ),
        ("eth0* 10.72.70.21/31", "10.72.70.21"),
        ("br-lan* 10.0.0.2/24", "10.0.0.2"),
        ("docker0 172.17.0.1/16", "none"),
        ("networkdb0 fd6e:6462::1/126", "none"),
    ] {
        assert_eq!(choices("", &[state]), expected, "{state}");
    }
}

#[test]
fn setting_selects_an_address_an_interface_or_a_subnet() {
    let state = "eth0* 10.0.0.2/24, wg0 fd00::2/64, wg0 10.8.0.2/32";
    for (wanted, expected) in [
        ("wg0", "10.8.0.2"),
        ("10.8.0.0/16", "10.8.0.2"),
        ("10.8.0.2/24", "10.8.0.2"),
        ("[fd00::2]", "fd00::2"),
        ("203.0.113.9", "nat:203.0.113.9"),
        ("eth7", "none"),
        ("10.9.0.0/16", "none"),
    ] {
        assert_eq!(choices(wanted, &[state]), expected, "{wanted}");
    }
    let to_ipv6 = format!("{state}, fd00::1 from fd00::2");
    assert_eq!(choices("wg0", &[&to_ipv6]), "fd00::2");
    for text in [
        "",
        "10.0.0",
        "10.0.0.1:7947",
        "0.0.0.0",
        "10.0.0.0/33",
        "host.example.com:7947",
        "a-long-name..example.com",
        "a b",
    ] {
        assert!(text.parse::<Wanted>().is_err(), "{text}");
    }
}

#[test]
fn new_lease_replaces_the_address_and_a_floating_one_does_not() {
    let states = [
        "eth0* 10.0.0.2/24",
        "eth0* 10.0.0.100/32, eth0* 10.0.0.2/24, outside from 10.0.0.100",
        "docker0 172.17.0.1/16, eth0 10.0.0.100/32",
        "eth0 10.0.0.100/32, eth0 10.0.0.22/24",
        "eth0* fd80::2/64",
        "later eth0* 10.0.0.23/32",
    ];
    for wanted in ["", "eth0", "10.0.0.0/24"] {
        let expected = "10.0.0.2 10.0.0.2 lost 10.0.0.22 lost 10.0.0.23";
        assert_eq!(choices(wanted, &states), expected, "{wanted}");
    }
}

#[test]
fn traffic_of_a_private_network_does_not_move_to_the_default_route() {
    let states = [
        "eth0* 192.0.2.2/24, wg0 10.8.0.2/24, 10.8.0.1 from 10.8.0.2",
        "later eth0* 192.0.2.2/24, 10.8.0.1 from 192.0.2.2",
        "eth0* 192.0.2.2/24, wg1 10.8.0.9/24, 10.8.0.1 from 10.8.0.9",
    ];
    assert_eq!(choices("", &states), "10.8.0.2 lost 10.8.0.9");
    let moved = [
        "eth0* 10.0.0.2/24",
        "ens3* 10.1.0.2/24",
        "later ens3* 10.1.0.2/24",
    ];
    assert_eq!(choices("", &moved), "10.0.0.2 lost 10.1.0.2");
    assert_eq!(choices("eth0", &moved), "10.0.0.2 lost lost");
}

#[test]
fn address_of_two_interfaces_is_kept() {
    let both = "eth1 10.0.0.3/24, eth0 10.0.0.3/32";
    assert_eq!(choices("eth0", &[both, both]), "10.0.0.3 10.0.0.3");
}

#[test]
fn configured_address_that_the_host_had_is_not_taken_for_a_translated_one() {
    let (first, both) = (
        "eth0* 10.0.0.2/24",
        "eth0* 10.0.0.22/24, eth0* ~10.0.0.2/24",
    );
    let states = [first, "", "eth0* 10.0.0.22/24", "eth0* 10.0.0.22/24", both];
    let expected = "10.0.0.2 lost 10.0.0.22 10.0.0.22 10.0.0.2";
    assert_eq!(choices("10.0.0.2", &states), expected);
    assert_eq!(choices("10.0.0.2", &["", first]), "nat:10.0.0.2 10.0.0.2");
}

fn any_host() -> impl Strategy<Value = HostView> {
    let local = (
        "(eth0|eth1|docker0)\\*?",
        "~?(10\\.0\\.[01]\\.[123]/(24|32)|fd00::[12]/64)",
    );
    let routes = proptest::collection::vec("10\\.0\\.[01]\\.9 from 10\\.0\\.[01]\\.[123]", 0..2);
    (proptest::collection::vec(local, 0..5), routes).prop_map(|(locals, routes)| {
        let locals = locals
            .into_iter()
            .map(|(name, net)| format!("{name} {net}"));
        host(&locals.chain(routes).collect::<Vec<_>>().join(", "))
    })
}

proptest! {
    /// Each change restarts the agent, so it must not lead to another one.
    #[test]
    fn choice_stays_while_the_host_does(
        states in proptest::collection::vec((any_host(), any::<bool>()), 1..6),
        wanted in "(|eth0|10\\.0\\.0\\.1|10\\.0\\.1\\.0/24)",
    ) {
        let (wanted, mut last) = (wanted.parse::<Wanted>().ok(), None);
        for (view, is_overdue) in states {
            if let Some(Choice::Usable(address)) = view.choose(wanted.as_ref(), last.as_ref(), is_overdue) {
                prop_assert_eq!(view.find(address.ip).is_some(), address.interface.is_some());
                let again = view.choose(wanted.as_ref(), Some(&address), false);
                prop_assert!(matches!(again, Some(Choice::Usable(again)) if again.ip == address.ip));
                last = Some(address);
            }
        }
    }
}
