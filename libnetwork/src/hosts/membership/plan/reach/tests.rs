use overlay_sync::relay::Number;
use serde_json::{Value, json};

use super::*;
use crate::hosts::membership::address::Local;

const SERVER: &str = "203.0.113.1:1";
const ROUTER: &str = "198.51.100.1";
const PRIVATE: &str = "192.168.1.10";
const PUBLIC: &str = "198.51.100.9";

/// Returns the verdict of a host with an interface for `local`. `differences` are those from a server that does not reach it.
fn judge(own: &str, local: &str, differences: &Value) -> String {
    let mut all = json!({"address": SERVER, "at": SERVER, "source": local, "is_reached": false, "attestations": [], "encrypts": true,
        "is_reached_at_source": false, "lacks_peer": false, "times": {}});
    all.as_object_mut()
        .unwrap()
        .extend(differences.as_object().unwrap().clone());
    let answer = Answer {
        at: all["at"].as_str().unwrap().parse().unwrap(),
        response: serde_json::from_value(all.clone()).unwrap(),
        numbers: Vec::new(),
        is_astray: all["is_astray"] == true,
    };
    let local = Local {
        net: format!("{local}/24").parse().unwrap(),
        interface: "eth0".to_owned(),
        is_primary: true,
        has_default_route: true,
    };
    let (host, own) = (
        HostView {
            addresses: vec![local],
            ..HostView::default()
        },
        own.parse().unwrap(),
    );
    let standing = Standing {
        address: SocketAddr::new(own, 1),
        host: &host,
        may_move: host.find(own).is_some() && all["is_fixed"] != true,
        is_new: all["is_new"] == true,
        encrypts: true,
        last_connections: BTreeMap::new(),
        plain: all["plain"].as_str(),
    };
    let site = Site::new(Number::wrapping(1), vec![own], 1);
    let verdict = verdict(&answer, all["is_given"] == true, &site, &standing);
    if let Verdict::Refused(refusal) = verdict {
        return refusal.code.function.to_owned();
    }
    format!("{verdict:?}")
}

#[test]
fn host_that_members_do_not_reach_takes_the_smallest_step_that_helps() {
    let lan = "192.168.1.2:1";
    for (own, differences, expected) in [
        (PRIVATE, json!({"source": ROUTER}), "Move"),
        (
            PRIVATE,
            json!({"source": ROUTER, "is_reached": true}),
            "Reached",
        ),
        (PRIVATE, json!({"source": ROUTER, "is_fixed": true}), "Stay"),
        (
            PRIVATE,
            json!({"source": ROUTER, "unable": "old"}),
            "inner_address_refused",
        ),
        (
            PRIVATE,
            json!({"source": ROUTER, "plain": "app"}),
            "inner_address_needs_encryption",
        ),
        (
            PRIVATE,
            json!({"address": "[2001:db8::1]:1", "is_reached": null}),
            "Move",
        ),
        (PRIVATE, json!({"is_reached": null}), "Stay"),
        (PRIVATE, json!({}), "Hide"),
        (
            PRIVATE,
            json!({"is_reached": true, "at": lan, "is_new": true}),
            "Move",
        ),
        (PRIVATE, json!({"is_reached": true, "at": lan}), "Reached"),
        (
            PRIVATE,
            json!({"is_reached": true, "at": lan, "is_astray": true}),
            "Hide",
        ),
        (PUBLIC, json!({}), "Hide"),
        (PUBLIC, json!({"encrypts": false}), "Stay"),
        (PUBLIC, json!({"unable": "old"}), "Stay"),
        (PUBLIC, json!({"source": ROUTER, "plain": "app"}), "Hide"),
        (PUBLIC, json!({"source": ROUTER, "encrypts": false}), "Move"),
        (
            PUBLIC,
            json!({"is_reached": true, "is_astray": true, "encrypts": false}),
            "member_address_unreachable",
        ),
        (
            PUBLIC,
            json!({"is_reached": true, "is_astray": true, "encrypts": false, "at": "[fd77::4]:1"}),
            "Reached",
        ),
    ] {
        assert_eq!(
            judge(own, own, &differences),
            expected,
            "{own} {differences}"
        );
    }
}

#[test]
fn host_with_both_ip_versions_changes_its_own_only_for_a_given_address() {
    let other = "[2001:db8::1]:1";
    for (is_given, expected) in [(false, "Stay"), (true, "Move")] {
        let answer =
            json!({"address": other, "at": other, "is_reached": null, "is_given": is_given});
        assert_eq!(judge(PUBLIC, PUBLIC, &answer), expected);
    }
}

#[test]
fn host_follows_its_router_only_if_that_forwards_the_ports() {
    let forwards = json!({"source": ROUTER, "is_reached_at_source": true});
    assert_eq!(
        judge(PUBLIC, PRIVATE, &forwards),
        format!("Follow({ROUTER})")
    );
    assert_eq!(judge(PUBLIC, PRIVATE, &json!({"source": ROUTER})), "Hide");
}

/// Returns the members, of 1 to 3, that test a host in a minute. `ages` has the seconds since their last connections.
fn testers(ages: &[(u8, u64)], is_hidden: bool, forwarded: Option<u8>) -> Vec<u8> {
    let ip = |number: u8| IpAddr::from([192, 0, 2, number]);
    let live = [1, 2, 3].map(|it| {
        let port = 1 + u16::from(forwarded == Some(it));
        (SocketAddr::new(ip(it), 1), SocketAddr::new(ip(it), port))
    });
    let ages = ages.iter().map(|it| (ip(it.0), Duration::from_secs(it.1)));
    let standing = Standing {
        address: SocketAddr::new(ip(9), 1),
        host: &HostView::default(),
        may_move: true,
        is_new: false,
        encrypts: true,
        last_connections: ages.collect(),
        plain: None,
    };
    let mut reach = Reach::default();
    let tested = (0..=60).filter_map(|second| {
        reach.start_test(&live, is_hidden, Duration::from_secs(second), &standing);
        let at = reach.testing.take()?;
        (1..=3).find(|it| ip(*it) == at.ip())
    });
    tested.collect()
}

#[test]
fn only_members_that_have_not_connected_test_a_host() {
    let all = [(1, 0), (2, 5), (3, 14)];
    assert_eq!(testers(&[], false, None), [1, 2, 3, 1]);
    assert_eq!(testers(&all, false, None), [0; 0]);
    assert_eq!(testers(&[(1, 0), (2, 15)], false, None), [2, 3, 2, 3]);
    assert_eq!(testers(&all, true, None), [1, 2, 3, 1]);
    assert_eq!(testers(&all, false, Some(2)), [2; 4]);
}
