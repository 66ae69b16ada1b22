use std::collections::BTreeMap;

use networkdb::Key;
use overlay_sync::Vni;
use proptest::prelude::*;
use serde_json::Value;

use super::*;
use crate::model::addresses::tests::subnets;

pub(crate) fn name(text: &str) -> Name {
    text.to_owned().try_into().unwrap()
}

pub(crate) fn network(text: &str, vni: u32, subnet: &str) -> NetworkDefinition {
    NetworkDefinition::new(name(text), Vni::new(vni).unwrap(), subnets(&[subnet]))
}

const TEXT: &str = r#"{"name":"app","vni":1048576,"subnets":["10.0.16.0/20","fd00:1::/64"],"mtu":1400,"internal":true,"labels":{"team":"a"},"driver":{"a":[1,2.5]}}"#;

/// The id must never change, because records on disk have it.
const ID: &str = "b159e6c76837433d380ee737add62b2c";

#[test]
fn record_round_trips_with_fields_of_later_versions() {
    let key = Key::new(ID).unwrap();
    let definition = NetworkDefinition::decode(&key, TEXT.as_bytes()).unwrap();
    assert_eq!(String::from_utf8(definition.encode()).unwrap(), TEXT);
    let config = String::from_utf8(definition.config().unwrap().to_json()).unwrap();
    assert_eq!(
        config,
        r#"{"segments":[{"vni":1048576,"subnets":["10.0.16.0/20","fd00:1::/64"]}],"mtu":1400,"encrypted":false}"#
    );
}

#[test]
fn options_are_one_more_field_and_reach_the_data_path() {
    let key = Key::new(ID).unwrap();
    let plain = NetworkDefinition::decode(&key, TEXT.as_bytes()).unwrap();
    let options = options::tests::options("range=10.0.17.0/24 gateway=10.0.16.9 a=10.0.17.1");
    let mut changed = plain.clone();
    changed.options = options.clone();
    let encoded = changed.encode();
    let field = r#","options":{"gateways":["10.0.16.9"],"ranges":["10.0.17.0/24"],"reserved":{"a":"10.0.17.1"}}}"#;
    let expected = format!("{}{field}", &TEXT[..TEXT.len() - 1]);
    let json = |bytes: &[u8]| serde_json::from_slice::<Value>(bytes).unwrap();
    assert_eq!(json(&encoded), json(expected.as_bytes()));
    let mut decoded = NetworkDefinition::decode(&key, &encoded).unwrap();
    assert_eq!(decoded.options, options);
    let gateways = decoded.config().unwrap().segments[0].gateways();
    let gateways: Vec<String> = gateways.iter().map(ToString::to_string).collect();
    assert_eq!(gateways, ["10.0.16.9/20", "fd00:1::1/64"]);
    decoded.options = NetworkOptions::default();
    assert_eq!(decoded, plain);
}

#[test]
fn id_depends_on_name_vni_and_subnets_only() {
    let first = network("app", 5_000, "10.0.0.0/20");
    let mut changed = first.clone();
    changed.mtu = Some(1_400);
    changed.internal = true;
    assert_eq!(changed.id(), first.id());
    for other in [
        network("app2", 5_000, "10.0.0.0/20"),
        network("app", 5_001, "10.0.0.0/20"),
        network("app", 5_000, "10.0.0.0/21"),
    ] {
        assert_ne!(other.id(), first.id());
    }
}

#[test]
fn invalid_records_are_refused() {
    let refused = |from: &str, to: &str| {
        let text = TEXT.replace(from, to);
        assert_ne!(text, TEXT);
        let key = Key::new(ID).unwrap();
        let error = NetworkDefinition::decode(&key, text.as_bytes()).unwrap_err();
        match error {
            DefinitionError::Json(error) => error.to_string(),
            DefinitionError::Config(error) => error.to_string(),
            DefinitionError::Options(error) => error.to_string(),
            DefinitionError::Key => "key".to_owned(),
        }
    };
    assert_eq!(refused("app", "app2"), "key");
    assert_eq!(
        refused("1400", "1279"),
        "MTU 1279 is not between 1280 and 65535"
    );
    assert_eq!(
        refused("10.0.16.0/20", "127.0.0.0/20"),
        "subnet 127.0.0.0/20 is unusable: 127.0.0.0 is a loopback address"
    );
    for (from, to, error) in [
        ("app", "a/b", "a name has up to 128 letters"),
        ("app", "", "a name has up to 128 letters"),
        ("\"driver\":{\"a", "\"options\":{\"ranges", "invalid type"),
        (
            "\"driver\"",
            r#""options":{"gateways":["10.9.0.1"]},"driver""#,
            "the gateway 10.9.0.1 is not in",
        ),
        ("1048576", "1", "VNI 1 is not between 4096"),
        ("10.0.16.0/20", "10.0.16.0", "\"10.0.16.0\" is not"),
        (
            "fd00:1::/64",
            "10.0.32.0/20",
            "a network has one subnet of each",
        ),
    ] {
        let refused = refused(from, to);
        assert!(refused.starts_with(error), "{refused}");
    }
}

#[test]
fn conflict_names_the_other_network() {
    let known: Networks = [network("app", 5_000, "10.0.0.0/20")].into_iter().collect();
    let conflict = |new: &NetworkDefinition| {
        let conflict = known.conflict(new)?;
        Some(conflict.to_string())
    };
    assert_eq!(conflict(&network("app", 5_000, "10.0.0.0/20")), None);
    assert_eq!(conflict(&network("db", 5_001, "10.0.16.0/20")), None);
    let id = network("app", 5_000, "10.0.0.0/20").id();
    let name = format!("network app, id {id}, has another VNI or other subnets");
    for (new, text) in [
        (network("app", 5_001, "10.0.16.0/20"), &*name),
        (
            network("db", 5_000, "10.0.16.0/20"),
            "network app has the VNI 5000",
        ),
        (
            network("db", 5_001, "10.0.8.0/21"),
            "network app has the subnet 10.0.0.0/20, which overlaps 10.0.8.0/21",
        ),
    ] {
        assert_eq!(conflict(&new).as_deref(), Some(text));
    }
}

#[test]
fn defaults_are_free_and_avoid_members_and_routes() {
    let app = name("app");
    let first = Networks::default().default_subnet(&app, &[]).unwrap();
    let vni = Networks::default().default_vni(&app).unwrap();
    assert!(vni.number() >= 1 << 20);
    let known: Networks = [network("db", vni.number(), &first.to_string())]
        .into_iter()
        .collect();
    assert_ne!(known.default_vni(&app), Some(vni));
    let second = known.default_subnet(&app, &[]).unwrap();
    assert_ne!(second, first);
    let member = IpNet::from(std::net::IpAddr::V4((second.addr().to_bits() + 9).into()));
    let third = known.default_subnet(&app, &[member]).unwrap();
    assert!(third != first && third != second);

    let net = |text: &str| text.parse::<IpNet>().unwrap();
    let lan = [net("0.0.0.0/0"), net("10.0.0.0/9")];
    let outside = known.default_subnet(&app, &lan).unwrap();
    assert!(!lan[1].contains(&IpNet::V4(outside)));
    let vpn = [net("0.0.0.0/0"), net("10.0.0.0/8")];
    let beside = known.default_subnet(&app, &vpn).unwrap();
    assert!(net("100.64.0.0/11").contains(&IpNet::V4(beside)));
    let halves = [net("0.0.0.0/1"), net("128.0.0.0/1")];
    assert_eq!(known.default_subnet(&app, &halves), Some(second));
    let both = [net("10.0.0.0/8"), net("100.64.0.0/10")];
    assert_eq!(known.default_subnet(&app, &both), Some(second));
}

#[test]
fn default_subnets_are_used_up_before_there_is_none() {
    let app = name("app");
    let all: BTreeMap<u32, u32> = app.candidates(4_096).map(|number| (number, 0)).collect();
    assert_eq!(all.len(), 4_096);
    let full = [("all", "10.0.0.0/8"), ("rest", "100.64.0.0/11")];
    let full: Networks = full
        .map(|(name, subnet)| network(name, 5_000, subnet))
        .into_iter()
        .collect();
    assert_eq!(full.default_subnet(&app, &[]), None);
    assert_eq!(app.candidates(0).next(), None);
}

/// Returns the networks with the lower and the higher id.
fn ordered(one: NetworkDefinition, two: NetworkDefinition) -> [NetworkDefinition; 2] {
    if one.id() < two.id() {
        [one, two]
    } else {
        [two, one]
    }
}

#[test]
fn name_means_the_lower_id_after_a_partition() {
    let [low, high] = ordered(
        network("app", 5_000, "10.0.0.0/20"),
        network("app", 5_001, "10.0.16.0/20"),
    );
    let networks: Networks = [high.clone(), low.clone()].into_iter().collect();
    assert_eq!(networks.find("app"), Some(&low));
    assert_eq!(networks.find(high.id().as_str()), Some(&high));
    assert_eq!(networks.find("db"), None);
    let conflict = high.name_conflict(&low).unwrap();
    assert_eq!(networks.conflicts(), [(high.id(), conflict)]);
    assert_eq!(networks.attach_conflict(&high, &[]), None);
}

#[test]
fn network_without_a_vni_of_its_own_gets_no_new_containers() {
    let [low, high] = ordered(
        network("app", 5_000, "10.0.0.0/20"),
        network("db", 5_000, "10.0.16.0/20"),
    );
    let networks: Networks = [low.clone(), high.clone()].into_iter().collect();
    let conflict = high.vni_conflict(&low);
    assert!(conflict.is_some());
    assert_eq!(networks.attach_conflict(&high, &[]), conflict);
    assert_eq!(networks.attach_conflict(&low, &[]), None);
    assert_eq!(networks.conflicts().len(), 1);
}

#[test]
fn container_cannot_be_in_two_networks_with_overlapping_subnets() {
    let (app, db) = (
        network("app", 5_000, "10.0.0.0/20"),
        network("db", 5_001, "10.0.0.0/16"),
    );
    let networks: Networks = [app.clone(), db.clone()].into_iter().collect();
    assert!(matches!(
        networks.conflicts()[..],
        [(_, Conflict::Subnet { .. })]
    ));
    assert_eq!(networks.attach_conflict(&app, &[app.id()]), None);
    let conflict = networks.attach_conflict(&app, &[db.id()]);
    assert_eq!(conflict, app.subnets.conflict_with(&db));
    assert!(conflict.is_some());
}

#[test]
fn network_with_users_is_not_removed() {
    assert_eq!(check_removal([], []), Ok(()));
    let host = NodeId::new("n1".parse().unwrap(), networkdb::internal::NodeTag(1));
    let refused = check_removal([&host], [&name("web")]).unwrap_err();
    assert_eq!(
        refused.to_string(),
        "the network is in use by host n1, service web"
    );
}

proptest! {
    #[test]
    fn any_record_is_decoded_or_refused(
        bytes in prop::collection::vec(any::<u8>(), 0..100),
        at in any::<prop::sample::Index>(),
        flipped in any::<u8>(),
    ) {
        let mut near = TEXT.as_bytes().to_vec();
        let at = at.index(near.len());
        near[at] ^= flipped;
        let key = Key::new(ID).unwrap();
        for bytes in [bytes, near] {
            if let Ok(definition) = NetworkDefinition::decode(&key, &bytes) {
                prop_assert_eq!(NetworkDefinition::decode(&key, &definition.encode()).unwrap(), definition);
            }
        }
    }
}
