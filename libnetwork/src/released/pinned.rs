//! Pins the bytes of definitions, the names of their settings, and the results of merging them.
//!
//! Hosts of all releases read these records and merge each other's changes, so no line of `pinned.txt` may change. A
//! new setting adds records here, and thus adds lines to that file. Run the test with `UPDATE_PINNED=1` to write the
//! file.

use std::fmt::Write as _;

use networkdb::Key;

use crate::model::changes::Mergeable;
use crate::model::networks::NetworkDefinition as Network;
use crate::model::services::ServiceDefinition as Service;

/// The start of each record of a network.
const NETWORK: &str = r#"{"name":"app","vni":5000,"subnets":["10.0.0.0/24"]"#;

/// The test records of networks. Each has a name, its wrappers, and the text that follows [`NETWORK`].
const NETWORKS: [(&str, &str, &str); 6] = [
    ("bare", "", ""),
    (
        "open",
        "",
        r#","mtu":1400,"internal":true,"labels":{"a":"1","b":"2"},"changes":["01","02"],"discovery":["traefik."],"from_engine":true,"isolated":false,"multicast":true,"options":{"driver":{"x":"y"},"gateways":["10.0.0.9"],"ranges":["10.0.0.128/25"],"reserved":{"router":"10.0.0.2"}},"swarm":{"ids":["s1"],"name":"app"}"#,
    ),
    (
        "encrypted",
        "encrypted",
        r#","default_mtu":1370,"encrypted":true"#,
    ),
    (
        "watched",
        "isolated",
        r#","default_mtu":1450,"isolated":"watch""#,
    ),
    (
        "merged",
        "isolated encrypted",
        r#","mtu":1300,"default_mtu":1370,"encrypted":true,"isolated":true,"multicast":true"#,
    ),
    (
        "later",
        "isolated",
        r#","changes":7,"default_mtu":"auto","discovery":{"all":true},"from_engine":"podman","isolated":"strict","multicast":"snooping","options":{"gateways":["10.0.0.9"],"routes":[]},"quota":{"a":[1,2.5]},"swarm":{"name":"app-swarm","scope":"x"}"#,
    ),
];

/// The start of each record of a service.
const SERVICE: &str = r#"{"network":"0123","name":"web""#;

/// The test records of services. Each has a name, and the text that follows [`SERVICE`].
const SERVICES: [(&str, &str); 4] = [
    ("bare", ""),
    (
        "full",
        r#","aliases":["www","Shop"],"vip":"10.0.0.250","ports":[{"name":"http","protocol":"tcp","target_port":80,"published_port":8080}],"changes":["01"],"check":"http:80/health","port_rules":["127.0.0.1:5432:5432/tcp","1000-2000:1000-2000/udp"],"scheduler":"sh""#,
    ),
    (
        "labelled",
        r#","vip":"10.0.0.251","from_labels":true,"handover":"incoming","near":true"#,
    ),
    (
        "later",
        r#","check":"grpc:9000","handover":"paused","near":true,"scheduler":"lc","weight":3"#,
    ),
];

/// Adds the settings of each definition, and the result of copying each setting from each definition to each other one.
fn describe<T: Mergeable>(text: &mut String, all: &[(&str, T)], encode: fn(&T) -> Vec<u8>) {
    let record = |it: &T| String::from_utf8(encode(it)).unwrap();
    for (name, own) in all {
        let names = Vec::from_iter(own.settings().into_keys()).join(", ");
        writeln!(
            text,
            "{name} has {names}; includes {:?}",
            own.clone().included()
        )
        .unwrap();
        let change = serde_json::to_string(own).unwrap();
        writeln!(text, "{name} in a change: {change}").unwrap();
        let listing = own.clone().including(&["ff".to_owned()].into());
        writeln!(text, "{name} with change ff: {}", record(&listing)).unwrap();
        for (source, other) in all.iter().filter(|(source, _)| source != name) {
            let mut settings = own.settings();
            settings.extend(other.settings());
            for setting in settings.keys() {
                let mut merged = own.clone();
                merged.copy_setting(setting, other);
                let merged = record(&merged);
                writeln!(text, "{name} with {setting} of {source}: {merged}").unwrap();
            }
            let mut heir = own.clone();
            heir.inherit(other);
            writeln!(text, "{name} replaces {source}: {}", record(&heir)).unwrap();
        }
    }
}

#[test]
fn records_and_merges_are_those_of_the_releases() {
    let id = serde_json::from_str::<Network>(&format!("{NETWORK}}}"));
    let key = Key::new(id.unwrap().id().as_str()).unwrap();
    let networks = NETWORKS.map(|(name, wrappers, rest)| {
        let wrap = |inner, wrapper| format!("{{\"{wrapper}\":{inner}}}");
        let wrappers = wrappers.split_whitespace().rev();
        let record = wrappers.fold(format!("{NETWORK}{rest}}}"), wrap);
        let network = Network::decode(&key, record.as_bytes()).unwrap();
        assert_eq!(String::from_utf8(network.encode()).unwrap(), record);
        (name, network)
    });
    let services = SERVICES.map(|(name, rest)| {
        let record = format!("{SERVICE}{rest}}}");
        let service = Service::decode(&Key::new("0123/web").unwrap(), record.as_bytes()).unwrap();
        assert_eq!(String::from_utf8(service.encode()).unwrap(), record);
        (name, service)
    });
    let mut text = format!("the id is {key}\n");
    describe(&mut text, &networks, Network::encode);
    describe(&mut text, &services, Service::encode);
    let text = text.replace(NETWORK, "{APP").replace(SERVICE, "{WEB");
    if std::env::var_os("UPDATE_PINNED").is_some() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/released/pinned.txt");
        return std::fs::write(path, text).unwrap();
    }
    let pinned = include_str!("pinned.txt");
    for (line, pinned) in text.lines().zip(pinned.lines()) {
        assert_eq!(line, pinned);
    }
    assert_eq!(text.lines().count(), pinned.lines().count());
}
