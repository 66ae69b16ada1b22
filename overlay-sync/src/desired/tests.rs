//! Records in any order, conflicts, and unusable records.

use networkdb::NodeName;
use networkdb::internal::{LamportTime, NodeTag, Stamp};
use proptest::prelude::*;

use super::*;
use crate::model::underlay::Flavour;

fn config() -> NetworkConfig {
    let text = br#"{"segments":[{"vni":4097,"subnets":["10.0.1.0/24","fd00:1::/64"]},{"vni":4098,"subnets":["10.0.2.0/24"]}]}"#;
    NetworkConfig::from_json(text).unwrap()
}

fn underlay() -> Underlay {
    Underlay {
        local: "192.0.2.1".parse().unwrap(),
        mtu: 1_500,
        port: 4_789,
        flavour: Flavour::Quiet,
        probes: false,
    }
}

fn overlay() -> Overlay {
    Overlay::new(config(), underlay()).unwrap()
}

fn vni() -> Vni {
    Vni::new(4_097).unwrap()
}

fn key(name: &str) -> Key {
    Key::new(name).unwrap()
}

fn owner(host: u8) -> NodeId {
    let name = NodeName::new(format!("host{host}")).unwrap();
    NodeId::new(name, NodeTag(host.into()))
}

fn version(time: u64) -> Version {
    Version {
        time: LamportTime(time),
        owner: owner(0),
        stamp: Stamp(LamportTime(1)),
        tombstone: false,
        value_hash: 0,
    }
}

/// Returns a record with an endpoint address, the last byte of its MAC, and the last byte of its host.
fn claim(ip: &str, mac: u8, host: u8, time: u64) -> Claim {
    Claim {
        record: Ok(PeerRecord {
            endpoint: ip.parse().unwrap(),
            mac: Mac::new([2, 0, 0, 0, 0, mac]).unwrap(),
            vtep: IpAddr::from([192, 0, 2, host]),
            moves: 0,
        }),
        version: version(time),
        owner: owner(host),
        origin: Origin::Visible,
    }
}

/// Returns the claim of an endpoint that has taken over its addresses.
fn moved(mut claim: Claim) -> Claim {
    if let Ok(record) = &mut claim.record {
        record.moves += 1;
    }
    claim
}

fn claimant(name: &str, host: u8) -> Claimant {
    Claimant {
        key: key(name),
        owner: owner(host),
        vtep: IpAddr::from([192, 0, 2, host]),
    }
}

fn segment(overlay: &Overlay) -> &DesiredSegment {
    &overlay.desired().segments[&vni()]
}

fn host(overlay: &Overlay, mac: u8) -> Option<String> {
    let mac = Mac::new([2, 0, 0, 0, 0, mac]).unwrap();
    segment(overlay).fdb.get(&mac).map(ToString::to_string)
}

#[test]
fn only_remote_endpoints_get_rows() {
    let mut overlay = overlay();
    let changed = overlay.set(key("a"), claim("10.0.1.5/24", 5, 2, 1));
    assert_eq!(changed.len(), 2);
    overlay.set(key("b"), claim("10.0.1.6/24", 6, 1, 1));
    assert_eq!(host(&overlay, 5).unwrap(), "192.0.2.2");
    assert_eq!(host(&overlay, 6), None);
    assert_eq!(segment(&overlay).neighbours.len(), 1);
    assert_eq!(overlay.vteps().len(), 1);
    assert_eq!(overlay.remove(&key("a")).len(), 2);
    assert!(segment(&overlay).fdb.is_empty() && segment(&overlay).neighbours.is_empty());
    assert!(overlay.vteps().is_empty() && overlay.hosts().is_empty());
}

#[test]
fn visible_record_beats_an_older_hidden_one() {
    let hidden = |claim: Claim| Claim {
        origin: Origin::Hidden,
        ..claim
    };
    let mut overlay = overlay();
    overlay.set(key("a"), hidden(claim("10.0.1.5/24", 5, 2, 1)));
    assert_eq!(host(&overlay, 5).unwrap(), "192.0.2.2");
    assert!(overlay.claim(&key("a")).is_none() && overlay.vteps().is_empty());
    overlay.set(key("b"), claim("10.0.1.5/24", 5, 3, 9));
    assert_eq!(host(&overlay, 5).unwrap(), "192.0.2.3");
    assert!(overlay.conflicts().is_empty(), "the other host has failed");
    overlay.set(key("a"), claim("10.0.1.5/24", 5, 2, 1));
    assert_eq!(host(&overlay, 5).unwrap(), "192.0.2.2");
    assert_eq!(overlay.conflicts()[0].losers, [claimant("b", 3)]);
    overlay.remove(&key("a"));
    overlay.set(key("b"), hidden(claim("10.0.1.5/24", 5, 3, 9)));
    assert_eq!(host(&overlay, 5).unwrap(), "192.0.2.3");
}

#[test]
fn rows_of_an_earlier_run_are_kept_until_a_record_or_their_host_is_known() {
    let mut overlay = overlay();
    let found = |ip, mac, host| claim(ip, mac, host, 1).record.unwrap();
    overlay.set(key("a"), claim("10.0.1.4/24", 4, 4, 1));
    for (ip, mac, host) in [
        ("10.0.1.5/24", 5, 2),
        ("10.0.1.6/24", 6, 3),
        ("10.0.1.7/24", 7, 4),
    ] {
        overlay.adopt(found(ip, mac, host));
    }
    assert_eq!(host(&overlay, 5).unwrap(), "192.0.2.2");
    assert_eq!(host(&overlay, 7), None, "its host has sent its records");
    overlay.adopt(found("10.0.1.4/24", 9, 9));
    assert_eq!(host(&overlay, 9), None, "a record has the address");
    assert_eq!(overlay.keys().count(), 1);
    overlay.set(key("b"), claim("10.0.1.5/24", 5, 5, 1));
    assert_eq!(host(&overlay, 5).unwrap(), "192.0.2.5");
    assert_eq!(overlay.forget(IpAddr::from([192, 0, 2, 2])), [].into());
    assert_eq!(overlay.forget(IpAddr::from([192, 0, 2, 3])).len(), 2);
    assert_eq!(host(&overlay, 6), None);
}

#[test]
fn probes_add_rows_to_bridges_of_hosts_with_endpoints() {
    let probed = Underlay {
        probes: true,
        ..underlay()
    };
    let mut overlay = Overlay::new(config(), probed).unwrap();
    let bridge = |host: u8| Mac::of_bridge(vni(), IpAddr::from([192, 0, 2, host]));
    let rows = |overlay: &Overlay| {
        let hosts = (1..=9).filter(|host| segment(overlay).fdb.contains_key(&bridge(*host)));
        hosts.collect::<Vec<u8>>()
    };
    assert!(!overlay.has_local_endpoints());
    let touched = overlay.set(key("a"), claim("10.0.1.2/24", 1, 2, 1));
    assert!(touched.contains(&RowKey::Fdb(vni(), bridge(2))));
    overlay.set(key("b"), claim("10.0.1.3/24", 2, 2, 2));
    overlay.set(key("c"), claim("10.0.1.4/24", 3, 3, 3));
    overlay.set(key("d"), claim("10.0.1.5/24", 4, 1, 4));
    assert_eq!(rows(&overlay), [2, 3]);
    assert!(overlay.has_local_endpoints());
    overlay.remove(&key("a"));
    assert_eq!(rows(&overlay), [2, 3], "b is behind it, too");
    let touched = overlay.set(key("b"), claim("10.0.1.3/24", 2, 4, 5));
    assert!(touched.contains(&RowKey::Fdb(vni(), bridge(2))));
    assert!(touched.contains(&RowKey::Fdb(vni(), bridge(4))));
    assert_eq!(rows(&overlay), [3, 4]);
    overlay.remove(&key("d"));
    assert!(!overlay.has_local_endpoints());
}

#[test]
fn moved_endpoint_changes_only_its_host() {
    let mut overlay = overlay();
    overlay.set(key("a"), claim("10.0.1.5/24", 5, 2, 1));
    let before = segment(&overlay).neighbours.clone();
    let changed = overlay.set(key("a"), claim("10.0.1.5/24", 5, 3, 2));
    let mac = Mac::new([2, 0, 0, 0, 0, 5]).unwrap();
    assert_eq!(changed, [RowKey::Fdb(vni(), mac)].into());
    assert_eq!(host(&overlay, 5).unwrap(), "192.0.2.3");
    assert_eq!(segment(&overlay).neighbours, before);
}

#[test]
fn smaller_key_wins_between_equal_versions() {
    for order in [["a", "b"], ["b", "a"]] {
        let mut overlay = overlay();
        for name in order {
            let host_number = if name == "a" { 2 } else { 3 };
            overlay.set(key(name), claim("10.0.1.5/24", 5, host_number, 7));
        }
        assert_eq!(host(&overlay, 5).unwrap(), "192.0.2.2");
        let conflicts = overlay.conflicts();
        assert_eq!(conflicts.len(), 1, "the address leads to one endpoint");
        assert_eq!(conflicts[0].winner, claimant("a", 2));
        assert_eq!(conflicts[0].losers, [claimant("b", 3)]);
    }
}

#[test]
fn same_mac_in_two_segments_is_no_conflict() {
    let mut overlay = overlay();
    overlay.set(key("a"), claim("10.0.1.5/24", 5, 2, 1));
    overlay.set(key("b"), claim("10.0.2.5/24", 5, 3, 1));
    assert!(overlay.conflicts().is_empty());
    let segments = overlay.desired().segments.values();
    let hosts = segments.flat_map(|segment| segment.fdb.values());
    assert_eq!(
        hosts.map(ToString::to_string).collect::<Vec<_>>(),
        ["192.0.2.2", "192.0.2.3"]
    );
}

#[test]
fn ipv6_underlay_has_smaller_mtu_and_accepts_ipv6_hosts() {
    let underlay = Underlay {
        local: "2001:db8::1".parse().unwrap(),
        ..underlay()
    };
    let mut overlay = Overlay::new(config(), underlay).unwrap();
    assert_eq!(segment(&overlay).device.mtu, 1_430);
    overlay.set(key("a"), claim("10.0.1.5/24", 5, 2, 1));
    assert_eq!(overlay.rejected().count(), 1, "of IPv4");
    let mut there = claim("10.0.1.5/24", 5, 2, 1);
    if let Ok(record) = &mut there.record {
        record.vtep = "2001:db8::2".parse().unwrap();
    }
    overlay.set(key("a"), there);
    assert_eq!(host(&overlay, 5).unwrap(), "2001:db8::2");
    assert_eq!(overlay.rejected().count(), 0);
}

#[test]
fn reconfiguring_reapplies_all_records() {
    let mut overlay = overlay();
    overlay.set(key("a"), claim("10.0.1.5/24", 5, 2, 1));
    overlay.set(key("b"), claim("10.0.3.5/24", 6, 2, 1));
    assert_eq!(overlay.rejected().count(), 1);
    let text = br#"{"segments":[{"vni":4097,"subnets":["10.0.3.0/24"]}]}"#;
    let other = NetworkConfig::from_json(text).unwrap();
    overlay.reconfigure(other, underlay()).unwrap();
    let rejected: Vec<&Key> = overlay.rejected().map(|(key, ..)| key).collect();
    assert_eq!(rejected, [&key("a")]);
    assert_eq!(overlay.desired().segments.len(), 1);
    assert_eq!(host(&overlay, 5), None);
    assert_eq!(host(&overlay, 6).unwrap(), "192.0.2.2");
    // The endpoint's host becomes this one.
    let moved = Underlay {
        local: IpAddr::from([192, 0, 2, 2]),
        ..underlay()
    };
    overlay.reconfigure(config(), moved).unwrap();
    assert!(overlay.vteps().is_empty());
    assert_eq!(host(&overlay, 5), None);
    assert_eq!(overlay.keys().count(), 2);
}

#[test]
fn oldest_claim_wins_and_conflict_is_reported() {
    let mut overlay = overlay();
    overlay.set(key("old"), claim("10.0.1.5/24", 5, 2, 1));
    assert!(overlay.conflicts().is_empty());
    let changed = overlay.set(key("new"), claim("10.0.1.5/24", 6, 3, 9));
    assert!(
        changed
            .iter()
            .all(|row_key| matches!(row_key, RowKey::Fdb(..)))
    );
    let ip: IpAddr = "10.0.1.5".parse().unwrap();
    let mac = Mac::new([2, 0, 0, 0, 0, 5]).unwrap();
    assert_eq!(segment(&overlay).neighbours[&ip], mac);
    let conflicts = overlay.conflicts();
    assert_eq!(conflicts.len(), 1);
    assert_eq!(conflicts[0].row_key, RowKey::Neighbour(vni(), ip));
    assert_eq!(conflicts[0].winner, claimant("old", 2));
    assert_eq!(conflicts[0].losers, [claimant("new", 3)]);
    overlay.remove(&key("old"));
    let other = Mac::new([2, 0, 0, 0, 0, 6]).unwrap();
    assert_eq!(segment(&overlay).neighbours[&ip], other);
    assert!(overlay.conflicts().is_empty());
}

#[test]
fn moved_endpoint_beats_record_of_its_old_host() {
    let mut overlay = overlay();
    overlay.set(key("there"), claim("10.0.1.5/24", 5, 2, 1));
    overlay.set(key("here"), moved(claim("10.0.1.5/24", 5, 1, 2)));
    assert_eq!(host(&overlay, 5), None);
    assert!(segment(&overlay).neighbours.is_empty());
    overlay.remove(&key("here"));
    assert_eq!(host(&overlay, 5).unwrap(), "192.0.2.2");
}

#[test]
fn addresses_of_one_endpoint_share_a_forwarding_row() {
    let mut overlay = overlay();
    overlay.set(key("v4"), claim("10.0.1.5/24", 5, 2, 1));
    overlay.set(key("v6"), claim("fd00:1::5/64", 5, 2, 2));
    assert_eq!(segment(&overlay).fdb.len(), 1);
    assert_eq!(segment(&overlay).neighbours.len(), 2);
    assert!(overlay.conflicts().is_empty());
    let changed = overlay.remove(&key("v4"));
    assert_eq!(changed.len(), 1);
    assert_eq!(host(&overlay, 5).unwrap(), "192.0.2.2");
}

#[test]
fn unusable_records_are_reported_and_not_programmed() {
    let mut overlay = overlay();
    let mut bad = claim("10.0.1.5/24", 5, 2, 1);
    bad.record = Err(RecordError::Message);
    let mut family = claim("10.0.1.9/24", 9, 2, 1);
    if let Ok(record) = &mut family.record {
        record.vtep = "2001:db8::2".parse().unwrap();
    }
    for (name, claim, reason) in [
        ("bad", bad, "not a record of this table"),
        (
            "far",
            claim("10.9.1.5/24", 6, 2, 1),
            "endpoint address 10.9.1.5/24 is in no subnet of the network",
        ),
        (
            "prefix",
            claim("10.0.1.5/16", 7, 2, 1),
            "endpoint address 10.0.1.5/16 is in no subnet of the network",
        ),
        (
            "gateway",
            claim("10.0.1.1/24", 8, 2, 1),
            "endpoint address 10.0.1.1 is the address of the gateway",
        ),
        (
            "family",
            family,
            "tunnel endpoint 2001:db8::2 and this host's 192.0.2.1 have different IP versions",
        ),
    ] {
        assert!(overlay.set(key(name), claim).is_empty(), "{name}");
        let reasons: Vec<String> = overlay
            .rejected()
            .map(|(_, _, why)| why.to_string())
            .collect();
        assert_eq!(reasons, [reason]);
        overlay.remove(&key(name));
        assert_eq!(overlay.rejected().count(), 0);
    }
}

#[test]
fn too_large_mtu_is_refused() {
    let mut large = config();
    large.mtu = Some(1_451);
    let error = Overlay::new(large.clone(), underlay()).unwrap_err();
    assert_eq!(
        error.to_string(),
        "MTU 1451 is too large: the underlay has 1500, which leaves 1450"
    );
    let small = Underlay {
        mtu: 1_300,
        ..underlay()
    };
    let mut overlay = overlay();
    overlay.set(key("a"), claim("10.0.1.5/24", 5, 2, 1));
    assert!(overlay.reconfigure(config(), small).is_err());
    assert_eq!(
        host(&overlay, 5).unwrap(),
        "192.0.2.2",
        "nothing has changed"
    );
    let jumbo = Underlay {
        mtu: 9_000,
        ..underlay()
    };
    overlay.reconfigure(large, jumbo).unwrap();
    assert_eq!(segment(&overlay).device.mtu, 1_451);
    assert_eq!(host(&overlay, 5).unwrap(), "192.0.2.2");
}

/// Checks an endpoint of this host, which is host 1.
fn check(
    overlay: &Overlay,
    name: &str,
    ip: &str,
    mac: u8,
    is_move: bool,
) -> Result<PeerRecord, String> {
    let record = claim(ip, mac, 1, 0).record.unwrap();
    let checked = overlay.check_endpoint(owner(1).name(), &key(name), record, is_move);
    checked.map_err(|refusal| refusal.to_string())
}

#[test]
fn addresses_of_other_endpoints_are_refused_with_their_owner() {
    let mut overlay = overlay();
    overlay.set(key("there"), claim("10.0.1.5/24", 5, 2, 1));
    overlay.set(key("here"), claim("10.0.1.6/24", 6, 1, 1));
    let takeover = "if the container has moved to this host or replaces the other one, repeat the request with ?move=true";
    for (name, ip, mac, reason) in [
        (
            "x",
            "10.0.1.5/24",
            9,
            "address 10.0.1.5 belongs to endpoint there on host 192.0.2.2 (node host2)",
        ),
        (
            "x",
            "10.0.1.6/24",
            9,
            "address 10.0.1.6 belongs to endpoint here on host 192.0.2.1 (node host1)",
        ),
        (
            "x",
            "10.0.1.9/24",
            5,
            "MAC address 02:00:00:00:00:05 belongs to endpoint there on host 192.0.2.2 (node host2)",
        ),
        (
            "x",
            "10.0.1.9/24",
            6,
            "MAC address 02:00:00:00:00:06 belongs to endpoint here on host 192.0.2.1 (node host1)",
        ),
        (
            "there",
            "10.0.1.9/24",
            9,
            "there is an endpoint there on host 192.0.2.2 (node host2)",
        ),
    ] {
        let refused = check(&overlay, name, ip, mac, false).unwrap_err();
        assert_eq!(refused, format!("{reason}; {takeover}"));
        assert_eq!(
            check(&overlay, name, ip, mac, true).unwrap().moves,
            1,
            "{reason}"
        );
    }
}

#[test]
fn only_free_addresses_of_containers_are_accepted() {
    let mut overlay = overlay();
    overlay.set(key("here"), claim("10.0.1.6/24", 6, 1, 1));
    for (ip, reason) in [
        (
            "10.9.1.5/24",
            "endpoint address 10.9.1.5/24 is in no subnet of the network",
        ),
        (
            "10.0.1.1/24",
            "endpoint address 10.0.1.1 is the address of the gateway",
        ),
        (
            "10.0.1.0/24",
            "endpoint address 10.0.1.0 is the network address of the subnet",
        ),
        (
            "10.0.1.255/24",
            "endpoint address 10.0.1.255 is the broadcast address of the subnet",
        ),
    ] {
        assert_eq!(check(&overlay, "x", ip, 9, true).unwrap_err(), reason);
    }
    // Free addresses, the second address of an endpoint, and an endpoint that is registered again or changes its address.
    for (name, ip, mac) in [
        ("x", "10.0.1.9/24", 9),
        ("here-v6", "fd00:1::6/64", 6),
        ("here", "10.0.1.6/24", 6),
        ("here", "10.0.1.9/24", 6),
    ] {
        assert_eq!(
            check(&overlay, name, ip, mac, false).unwrap().moves,
            0,
            "{name} {ip}"
        );
    }
}

#[test]
fn endpoint_keeps_its_addresses_when_it_is_registered_again() {
    let mut overlay = overlay();
    overlay.set(key("here"), claim("10.0.1.5/24", 5, 1, 1));
    // Another host has written this one without a check.
    overlay.set(key("copy"), claim("10.0.1.5/24", 6, 2, 2));
    let again = check(&overlay, "here", "10.0.1.5/24", 5, false).unwrap();
    assert_eq!(again.moves, 1, "although its version is newer now");
    let mut rewritten = claim("10.0.1.5/24", 5, 1, 3);
    rewritten.record = Ok(again);
    overlay.set(key("here"), rewritten);
    assert_eq!(overlay.conflicts()[0].winner, claimant("here", 1));
    // The loser does not get the address by asking again.
    overlay.set(key("copy"), moved(moved(claim("10.0.1.5/24", 6, 2, 4))));
    assert!(check(&overlay, "here", "10.0.1.5/24", 5, false).is_err());
}

#[test]
fn endpoints_follow_their_host_to_another_address() {
    let mut overlay = overlay();
    for (name, ip) in [("v4", "10.0.1.5/24"), ("v6", "fd00:1::5/64")] {
        let mut before = claim(ip, 5, 9, 1);
        before.owner = owner(1);
        overlay.set(key(name), before);
    }
    let checked = check(&overlay, "v4", "10.0.1.5/24", 5, false).unwrap();
    assert_eq!(
        checked.moves, 1,
        "it must beat the other record with its MAC address"
    );
}

#[test]
fn balancer_yields_to_endpoints_but_its_address_is_refused() {
    let mut overlay = overlay();
    let balancer = source::record_key(owner(2).name(), &"10.0.1.0/24".parse().unwrap());
    overlay.set(balancer, claim("10.0.1.250/24", 1, 2, 1));
    for is_move in [false, true] {
        assert_eq!(
            check(&overlay, "x", "10.0.1.250/24", 9, is_move).unwrap_err(),
            "address 10.0.1.250 belongs to the load balancer of host 192.0.2.2 (node host2); select another one"
        );
    }
    overlay.set(key("x"), claim("10.0.1.250/24", 9, 3, 2));
    assert_eq!(overlay.conflicts()[0].winner, claimant("x", 3));
}

#[test]
fn layout_that_cuts_off_endpoints_names_them() {
    let mut overlay = overlay();
    overlay.set(key("a"), claim("10.0.1.5/24", 5, 2, 1));
    let cut_off = |overlay: &Overlay, segments: &str| {
        let text = format!(r#"{{"segments":[{segments}]}}"#);
        let config = NetworkConfig::from_json(text.as_bytes()).unwrap();
        overlay.cut_off_by(&config).map(|it| it.to_string())
    };
    let endpoint = "it would cut off running containers: endpoint a on host 192.0.2.2 (node host2)";
    for (segments, cause) in [
        (
            r#"{"vni":4097,"subnets":["10.0.3.0/24"]}"#,
            "endpoint address 10.0.1.5/24 is in no subnet of the network",
        ),
        (
            r#"{"vni":4097,"subnets":["10.0.0.0/16"]}"#,
            "endpoint address 10.0.1.5/24 is in no subnet of the network",
        ),
        (
            r#"{"vni":4099,"subnets":["10.0.1.0/24"]}"#,
            "VNI 4097 becomes 4099",
        ),
        (
            r#"{"vni":4097,"subnets":["10.0.1.0/24"],"gateways":["10.0.1.5/24"]}"#,
            "endpoint address 10.0.1.5 is the address of the gateway",
        ),
        (
            r#"{"vni":4097,"subnets":["10.0.1.0/24"],"gateways":[]}"#,
            "gateway 10.0.1.1/24 is removed",
        ),
    ] {
        let found = cut_off(&overlay, segments).unwrap();
        assert_eq!(found, format!("{endpoint} ({cause})"));
    }
    // One more subnet, and without unused ones.
    let harmless = r#"{"vni":4097,"subnets":["10.0.1.0/24","10.0.9.0/24"]}"#;
    assert_eq!(cut_off(&overlay, harmless), None);
    for number in 6..13_u8 {
        let ip = format!("10.0.1.{number}/24");
        overlay.set(key(&ip), claim(&ip, number, 2, 1));
    }
    let found = cut_off(&overlay, r#"{"vni":4097,"subnets":["10.0.3.0/24"]}"#).unwrap();
    assert!(found.ends_with("; and 3 more"), "{found}");
}

/// Sets or removes the record under a key.
#[derive(Clone, Debug)]
struct Step {
    key: Key,
    claim: Option<Claim>,
}

/// Few keys, addresses, hosts and versions, so that records conflict. Host 1 is this one.
fn steps() -> impl Strategy<Value = Vec<Step>> {
    let ip = prop::sample::select(vec![
        "10.0.1.2/24",
        "10.0.1.3/24",
        "fd00:1::2/64",
        "10.0.2.2/24",
        "10.0.1.1/24",
        "10.9.9.9/24",
    ]);
    let usable = (ip, 1..4_u8, 1..4_u8, 1..4_u64, 0..2_u32);
    let what = prop::option::weighted(0.8, (prop::bool::weighted(0.9), usable));
    let step = (0..6_u8, what).prop_map(|(name, step)| Step {
        key: key(&name.to_string()),
        claim: step.map(|(is_readable, (ip, mac, host, time, moves))| {
            let mut claimed = claim(ip, mac, host, time);
            if moves > 0 {
                claimed = moved(claimed);
            }
            if !is_readable {
                claimed.record = Err(RecordError::Message);
            }
            claimed
        }),
    });
    prop::collection::vec(step, 0..40)
}

fn take(overlay: &mut Overlay, step: Step) -> BTreeSet<RowKey> {
    match step.claim {
        Some(claim) => overlay.set(step.key, claim),
        None => overlay.remove(&step.key),
    }
}

/// Computes the desired state without increments: of all usable records that claim a row, the oldest of those that moved
/// most often wins.
fn reference(records: &BTreeMap<Key, Claim>) -> (Desired, BTreeSet<RowKey>) {
    let config = config();
    let mut claimed: BTreeMap<RowKey, Vec<(Version, &Key, PeerRecord)>> = BTreeMap::new();
    for (key, claim) in records {
        let Ok(record) = claim.record else { continue };
        let Some(segment) = config.segment_of(record.endpoint) else {
            continue;
        };
        if segment.reserved(record.endpoint.addr()).is_none() {
            for row_key in row_keys(segment.vni, &record) {
                let claims = claimed.entry(row_key).or_default();
                claims.push((claim.version.clone(), key, record));
            }
        }
    }
    let mut desired = without_endpoints(&config, &underlay()).unwrap();
    let mut contested = BTreeSet::new();
    for (row_key, claims) in claimed {
        let claimed = |record: &PeerRecord| {
            let is_local = record.vtep == underlay().local;
            match row_key {
                RowKey::Fdb(..) => (record.vtep.to_string(), is_local),
                RowKey::Neighbour(..) => (record.mac.to_string(), is_local),
            }
        };
        let (.., winner) = claims
            .iter()
            .min_by_key(|(version, key, record)| (Reverse(record.moves), version, *key))
            .unwrap();
        if claims
            .iter()
            .any(|(.., record)| claimed(record) != claimed(winner))
        {
            contested.insert(row_key);
        }
        if winner.vtep == underlay().local {
            continue;
        }
        match row_key {
            RowKey::Fdb(vni, mac) => {
                let segment = desired.segments.get_mut(&vni).unwrap();
                segment.fdb.insert(mac, winner.vtep);
            }
            RowKey::Neighbour(vni, ip) => {
                let segment = desired.segments.get_mut(&vni).unwrap();
                segment.neighbours.insert(ip, winner.mac);
            }
        }
    }
    (desired, contested)
}

/// Returns the desired value of a row, as text.
fn desired_value(overlay: &Overlay, row_key: RowKey) -> Option<String> {
    let (RowKey::Fdb(vni, _) | RowKey::Neighbour(vni, _)) = row_key;
    let segment = overlay.desired().segments.get(&vni)?;
    match row_key {
        RowKey::Fdb(_, mac) => segment.fdb.get(&mac).map(ToString::to_string),
        RowKey::Neighbour(_, ip) => segment.neighbours.get(&ip).map(ToString::to_string),
    }
}

fn all_rows(overlay: &Overlay) -> BTreeSet<RowKey> {
    let segments = overlay.desired().segments.iter();
    let of = segments.flat_map(|(vni, segment)| {
        let fdb = segment.fdb.keys().map(|mac| RowKey::Fdb(*vni, *mac));
        let neighbours = segment.neighbours.keys();
        fdb.chain(neighbours.map(|ip| RowKey::Neighbour(*vni, *ip)))
    });
    of.collect()
}

/// Returns everything that is reported about a network's records.
fn reported(overlay: &Overlay) -> String {
    let rejected: Vec<_> = overlay.rejected().collect();
    let (conflicts, vteps) = (overlay.conflicts(), overlay.vteps());
    let hosts = overlay.hosts();
    format!(
        "{:?}",
        (overlay.desired(), conflicts, rejected, vteps, hosts)
    )
}

proptest! {
    #[test]
    fn desired_state_matches_reference(steps in steps()) {
        let mut overlay = overlay();
        let mut records = BTreeMap::new();
        for step in steps {
            match &step.claim {
                Some(claim) => drop(records.insert(step.key.clone(), claim.clone())),
                None => drop(records.remove(&step.key)),
            }
            take(&mut overlay, step);
            let (desired, contested) = reference(&records);
            prop_assert_eq!(overlay.desired(), &desired);
            let conflicts: BTreeSet<RowKey> = overlay.conflicts().iter().map(|conflict| conflict.row_key).collect();
            prop_assert_eq!(conflicts, contested);
        }
    }

    #[test]
    fn order_of_records_does_not_matter(
        (steps, shuffled) in steps().prop_flat_map(|steps| {
            let last: BTreeMap<Key, Option<Claim>> =
                steps.iter().map(|step| (step.key.clone(), step.claim.clone())).collect();
            let left: Vec<Step> = last.into_iter().filter(|(_, claim)| claim.is_some()).map(|(key, claim)| Step { key, claim }).collect();
            (Just(steps), Just(left).prop_shuffle())
        }),
    ) {
        let (mut incremental, mut fresh) = (overlay(), overlay());
        for step in steps {
            take(&mut incremental, step);
        }
        for step in shuffled {
            take(&mut fresh, step);
        }
        prop_assert_eq!(reported(&incremental), reported(&fresh));
        incremental.reconfigure(config(), underlay()).unwrap();
        prop_assert_eq!(reported(&incremental), reported(&fresh));
        for key in fresh.keys().cloned().collect::<Vec<_>>() {
            fresh.remove(&key);
        }
        prop_assert_eq!(reported(&fresh), reported(&overlay()));
        prop_assert!(fresh.row_claims.is_empty() && fresh.contested.is_empty());
    }

    #[test]
    fn exactly_the_changed_rows_are_returned(steps in steps()) {
        let mut incremental = overlay();
        for step in steps {
            let before = all_rows(&incremental);
            let held: BTreeMap<RowKey, Option<String>> =
                before.iter().map(|row_key| (*row_key, desired_value(&incremental, *row_key))).collect();
            let changed = take(&mut incremental, step);
            for row_key in before.union(&all_rows(&incremental)) {
                let was = held.get(row_key).cloned().flatten();
                prop_assert_eq!(was != desired_value(&incremental, *row_key), changed.contains(row_key));
            }
        }
    }
}
