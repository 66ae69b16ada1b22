//! Findings from facts, and findings of clusters in memory.

mod manual;
mod wording;

use std::collections::BTreeMap;
use std::net::IpAddr;

use libnetwork::NetworkDefinition;
use libnetwork::hosts::membership::address::AddressState;
use libnetwork::keys::rotation::Keys;
use libnetwork::model::networks::Networks;
use libnetwork::model::services::ServiceDefinition;
use libnetwork::store::leases::Disconnected;
use libnetwork::store::{CLUSTER, Definitions};
use networkdb::internal::engine::{MemberState, MemberStatus};
use networkdb::internal::node::{NodeStatus, RefusedNode};
use networkdb::internal::{Epoch, Node, NodeTag};
use networkdb::test::Cluster;
use networkdb::{Key, NetworkId, NodeId, Raw, Table, TableName, TableOptions};
use overlay_sync::reconcile::report::NetworkReport;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;
use tokio::time::sleep;

use super::facts::{AddressFacts, FullTable, TcpAnswer};
use super::tables::records::Records;
use super::tables::{Owned, TableFacts, definitions};
use super::*;
use crate::api::Finding;
use crate::shim::{Health, Trouble};

/// Returns a member that is up, at 192.0.2.`tag`.
pub(super) fn member(name: &str, tag: u8) -> MemberStatus {
    MemberStatus {
        id: NodeId::new(name.parse().unwrap(), NodeTag(tag.into())),
        addr: Some(([192, 0, 2, tag], 7_946).into()),
        state: MemberState::Alive,
        is_removed: false,
        incarnation: None,
        epoch: Epoch(1),
        shortest_round_trip: None,
        round_trip: None,
        clock_ahead_ms: None,
    }
}

/// Returns the facts of `n1` in a healthy cluster of four.
pub(super) fn facts() -> Facts {
    let members = (1..=4).map(|tag| member(&format!("n{tag}"), tag));
    let members: Vec<MemberStatus> = members.collect();
    Facts {
        unix_time: Duration::ZERO,
        me: members[0].id.clone(),
        node: NodeStatus {
            hostname: "h".to_owned(),
            cluster: "c".to_owned(),
            epoch: Epoch(1),
            has_left: false,
            is_sealed: true,
            health_score: 0,
            memory: 0,
            memory_max: 100 << 20,
            uptime: Duration::ZERO,
            refused: Vec::new(),
            silent: Vec::new(),
            unready: Vec::new(),
            store_error: None,
            refusal: None,
        },
        members,
        down_since: BTreeMap::new(),
        drained: [].into(),
        tunnel_addresses: [].into(),
        troubles: [].into(),
        mismatches: BTreeMap::new(),
        returns: BTreeMap::new(),
        is_cut_off: false,
        tunnelled: [].into(),
        outsiders: [].into(),
        called: Vec::new(),
        tcp: BTreeMap::new(),
        seeds: Vec::new(),
        unresolved: Vec::new(),
        last_member: None,
        address: AddressFacts {
            advertised: ([192, 0, 2, 1], 7_946).into(),
            seen_at: None,
            was_reached: true,
            is_hidden: false,
            is_choosing: false,
            state: AddressState::default(),
        },
        syncs: Vec::new(),
        differing: Vec::new(),
        copies: Vec::new(),
        usages: Vec::new(),
        limits: Vec::new(),
        tables: TableFacts::default(),
        machine: MachineFacts::default(),
        is_full: false,
        starved: None,
        is_searching: false,
        has_only_new_members: false,
        misses_lost_tables: false,
        is_rotation_unfinished: false,
        awaits_invitation: false,
        data_path: None,
    }
}

/// Sets the answer of the gossip port of a member.
fn set_tcp(facts: &mut Facts, member: usize, answer: TcpAnswer) {
    let callee = facts::Callee::of(&facts.members[member]).unwrap();
    facts.tcp.insert(callee, answer);
}

/// Returns the causes of changed facts as text.
fn found(change: impl FnOnce(&mut Facts)) -> Vec<String> {
    let mut facts = facts();
    change(&mut facts);
    let causes = judge(&facts).causes;
    causes.iter().map(ToString::to_string).collect()
}

#[track_caller]
fn check(causes: &[String], expected: &[&str]) {
    let is_expected = |(cause, start): (&String, &&str)| cause.starts_with(*start);
    let is_right = causes.len() == expected.len() && causes.iter().zip(expected).all(is_expected);
    assert!(is_right, "{causes:#?} instead of {expected:#?}");
}

#[test]
fn outage_of_a_drained_host_is_a_note_and_hides_no_other_host() {
    let verdict = |drained: &[usize]| {
        let mut facts = facts();
        facts.members[1].state = MemberState::Down;
        facts.members[2].state = MemberState::Down;
        facts.drained = drained
            .iter()
            .map(|at| (facts.members[*at].id.tag(), String::new()))
            .collect();
        let verdict = judge(&facts);
        let notes = verdict.notes.iter().map(|it| it.code.function);
        (verdict.causes.len(), Vec::from_iter(notes))
    };
    assert_eq!(verdict(&[1, 2]), (0, vec!["drained_host_down"; 2]));
    assert_eq!(verdict(&[1]), (1, vec!["drained_host_down"]));
    assert_eq!(verdict(&[0]), (2, vec!["host_drained"]));
}

#[test]
fn member_that_answers_at_another_address_is_not_reported_as_down() {
    let mut facts = facts();
    facts.members[1].state = MemberState::Down;
    facts.members[2].state = MemberState::Down;
    let [answered, advertised] = [[10, 0, 0, 2], [192, 0, 2, 2]].map(Into::into);
    let fault = libnetwork::fault::codes::member_address_unreachable(answered, advertised);
    let subject = libnetwork::fault::Subject::Program("agent".to_owned());
    facts.machine.faults.push(fault.of(subject));
    let causes = judge(&facts).causes;
    let found = causes
        .iter()
        .map(|it| (it.coded.code.function, it.place.host));
    let expected = [
        ("host_down", Some([192, 0, 2, 3].into())),
        ("member_address_unreachable", Some(advertised)),
    ];
    assert_eq!(Vec::from_iter(found), expected);
}

#[test]
fn outage_that_begins_in_the_future_has_no_duration() {
    let since = |start: u64| {
        let mut facts = facts();
        facts.unix_time = Duration::from_secs(100);
        facts.members[1].state = MemberState::Down;
        facts.down_since.insert(facts.members[1].id.clone(), start);
        let causes = judge(&facts).causes;
        causes[0].coded.argument("since").unwrap().1.clone()
    };
    assert_eq!([since(90), since(500)], [" (down for 10 s)", ""]);
}

#[test]
fn service_is_lost_only_if_all_its_containers_are_known_to_be_gone() {
    let notes = |answer, is_second_hidden| {
        let mut facts = facts();
        let [one, two] = [1, 2].map(|at| {
            facts.members[at].state = MemberState::Down;
            facts.members[at].id.clone()
        });
        set_tcp(&mut facts, 2, answer);
        let service = |name: &str, hosts: &[_]| libnetwork::store::Stranded {
            network: "app".parse().unwrap(),
            name: name.to_owned(),
            hosts: hosts.iter().cloned().collect(),
        };
        let hosts = [(one, true), (two, is_second_hidden)];
        let services = [
            ("web", &hosts[..1]),
            ("db", &hosts[..1]),
            ("api", &hosts[..]),
        ];
        facts.tables.stranded = Vec::from(services.map(|it| service(it.0, it.1)));
        Vec::from_iter(judge(&facts).notes.iter().map(|it| it.text()))
    };
    let start = "these services of network app lost their last container when";
    let both = [
        format!("{start} n2 went down: db, web"),
        format!("{start} n2 and n3 went down: api"),
    ];
    assert_eq!(notes(TcpAnswer::Silent, false), both);
    assert_eq!(notes(TcpAnswer::Refuses, true), both);
    // Only the agent of n3 is known to have stopped.
    assert_eq!(notes(TcpAnswer::Refuses, false), both[..1]);
}

#[test]
fn silent_members_are_told_apart() {
    check(&found(|_| {}), &[]);
    let silent = |answer| {
        found(|facts| {
            facts.members[1].state = MemberState::Down;
            if let Some(answer) = answer {
                set_tcp(facts, 1, answer);
            }
        })
    };
    check(
        &silent(None),
        &[r#"down: "n2" at 192.0.2.2 is down: its host does not answer"#],
    );
    for (answer, expected) in [
        (
            TcpAnswer::Refuses,
            r#"down: "n2" at 192.0.2.2 is down: its host refuses connections to NetworkDB"#,
        ),
        (
            TcpAnswer::Hangs,
            r#"down: "n2" at 192.0.2.2 is down: its agent hangs"#,
        ),
        (
            TcpAnswer::Answers,
            r#"port: "n2" at 192.0.2.2 answers over TCP but not over UDP"#,
        ),
    ] {
        check(&silent(Some(answer)), &[expected]);
    }
    let displaced = found(|facts| {
        facts.members[1].state = MemberState::Down;
        facts.members[2].addr = facts.members[1].addr;
        set_tcp(facts, 1, TcpAnswer::Answers);
    });
    check(
        &displaced,
        &[r#"down: "n2" is down: another host answers at its address"#],
    );
    let cut_off = found(|facts| {
        set_tcp(facts, 1, TcpAnswer::Silent);
        facts.node.silent.push(facts.members[1].id.clone());
    });
    check(
        &cut_off,
        &[r#"port: "n2" at 192.0.2.2 is up, but this host gets no answer from it"#],
    );
    let blocked = found(|facts| {
        facts.members[1].round_trip = Some(Duration::from_millis(1));
        set_tcp(facts, 1, TcpAnswer::Silent);
    });
    check(
        &blocked,
        &[r#"port: "n2" at 192.0.2.2 answers over UDP but not over TCP"#],
    );
    let alone = found(|facts| {
        let others = facts.members[1..].iter_mut();
        others.for_each(|member| member.state = MemberState::Down);
    });
    check(
        &alone,
        &["alone: this host reaches none of the 3 other hosts"],
    );
}

#[test]
fn host_that_hears_no_member_blames_no_port() {
    let causes = found(|facts| {
        (1..4).for_each(|member| set_tcp(facts, member, TcpAnswer::Silent));
        facts.is_cut_off = true;
    });
    check(&causes, &["alone"]);
}

#[test]
fn node_beyond_a_limit_says_which() {
    use networkdb::internal::wire::{Counted, Refusal};
    let (counted, nodes) = (Counted::Address, 64);
    let refused = found(|facts| facts.node.refusal = Some(Refusal { counted, nodes }));
    let reason = "the cluster already has its limit of 64 nodes at the IP address of this node";
    check(
        &refused,
        &[&format!("alone: this host cannot join: {reason}")],
    );
}

#[test]
fn differences_between_hosts_are_found_on_both_sides() {
    let ahead = |millis: &[i64]| {
        found(|facts| {
            for (member, millis) in facts.members[1..].iter_mut().zip(millis) {
                member.clock_ahead_ms = Some(*millis);
            }
        })
    };
    check(&ahead(&[20_000, -20_000, 0]), &[]);
    let theirs = r#"clock: the clock of "n3" is 300 s behind that of this host"#;
    check(&ahead(&[0, -300_000, 5]), &[theirs]);
    let ours = "clock: the clock of this host is 300 s behind those of the other hosts";
    check(&ahead(&[300_000, 300_004, 300_000]), &[ours]);

    let refused = found(|facts| {
        facts.node.refused = [5, 40]
            .map(|seconds| RefusedNode {
                addr: [192, 0, 2, 9].into(),
                reason: "another key".to_owned(),
                silent_for: Duration::from_secs(seconds),
                is_key: true,
                node: None,
                key: None,
            })
            .into();
    });
    check(
        &refused,
        &["refused: messages of the host at 192.0.2.9 are refused: another key"],
    );
    let shared = found(|facts| facts.members[1] = member("n1", 9));
    let expected =
        r#"node-id: "n1" is the id of several hosts, at 192.0.2.1:7946 and 192.0.2.9:7946"#;
    check(&shared, &[expected]);
    let flapping = found(|facts| {
        let ids = [0, 1, 2].map(|index| facts.members[index].id.clone());
        facts.returns = ids.into_iter().zip([0, 2, 3]).collect();
    });
    check(
        &flapping,
        &[r#"flapping: "n3" was declared down 3 times within five minutes"#],
    );
}

/// Returns the causes in the report of a network, which lacks the members that are always there.
fn found_in(report: serde_json::Value) -> Vec<String> {
    let mut all = json!({"network": "ov", "state": "synced", "segments": [], "conflicts": [], "rejected": [], "faults": [],
        "counts": {"drift": {"fdb": 0, "neighbours": 0, "devices": 0, "learned": 0}, "failures": 0, "failed_syncs": 0}});
    let members = report.as_object().cloned().unwrap_or_default();
    all.as_object_mut().unwrap().extend(members);
    let report: NetworkReport = serde_json::from_value(all).unwrap();
    found(|facts| {
        facts.members[3].state = MemberState::Down;
        facts.data_path = Some(DataPathFacts {
            port: 4_789,
            networks: vec![report],
            ..DataPathFacts::default()
        });
    })
}

#[test]
fn faults_of_the_shim_are_found() {
    let found_with = |change: fn(&mut Health)| {
        found(|facts| {
            let mut path = DataPathFacts::default();
            change(&mut path.shim);
            facts.data_path = Some(path);
        })
        .join("\n")
    };
    assert_eq!(found_with(|_| ()), "");
    for (change, start) in [
        (
            (|it| it.trouble = Some(Trouble::Slow)) as fn(&mut Health),
            "kernel: the shim is slow",
        ),
        (
            |it| it.trouble = Some(Trouble::Absent(String::new())),
            "kernel: the shim does not run",
        ),
        (
            |it| it.trouble = Some(Trouble::Hangs(String::new())),
            "kernel: the shim does not answer",
        ),
        (
            |it| it.unreachable = Some(String::new()),
            "kernel: Docker does not reach the shim",
        ),
        (
            |it| it.refused = [("dns/1".to_owned(), String::new())].into(),
            "limit: the shim refuses 1 ",
        ),
    ] {
        let found = found_with(change);
        assert!(found.starts_with(start), "{found}");
    }
}

#[test]
fn faults_of_the_data_path_are_found() {
    let down = r#"down: "n4" at 192.0.2.4 is down"#;
    let tunnel = |last: u8, state: &str| {
        json!({"host": format!("192.0.2.{last}"), "state": state, "sent": 9, "lost": 9, "mtu": 1450,
            "mtu_passes": 1400, "mtu_lost": 1401, "mtu_of_host": 1450})
    };
    let tunnels = [
        tunnel(2, "unreachable"),
        tunnel(3, "mtu-mismatch"),
        // Its host is down.
        tunnel(4, "unreachable"),
    ];
    check(
        &found_in(json!({"tunnels": tunnels})),
        &[
            r#"tunnel: network "ov": the containers of "n2" at 192.0.2.2 cannot be reached: no probe to UDP port 4789"#,
            down,
            r#"mtu: network "ov": packets of 1450 bytes, its MTU, do not reach the containers of "n3""#,
        ],
    );
    let claimant = |key: &str, owner: &str| json!({"key": key, "owner": owner, "host": "x"});
    let conflict = json!({"address": "10.0.1.11", "winner": claimant("b", "n2"), "losers": [claimant("a", "n1")]});
    let rejected = json!({"key": "c", "owner": "n3", "reason": "no subnet"});
    check(
        &found_in(json!({"conflicts": [conflict], "rejected": [rejected]})),
        &[
            down,
            r#"endpoint: network "ov": endpoint "c" of "n3" is not reachable: no subnet"#,
            r#"address: network "ov": several endpoints have the same address: "b" on "n2" gets its packets, "a" on "n1" does not 10.0.1.11"#,
        ],
    );
    let fault = json!({"kind": "interface-down", "cause": "interface c1 is down", "command": "ip link set c1 up"});
    check(
        &found_in(json!({"faults": [fault]})),
        &[down, r#"kernel: network "ov": interface c1 is down"#],
    );
    check(
        &found_in(json!({"state": "refused", "reason": "MTU too large"})),
        &[
            down,
            r#"layout: network "ov": its layout is refused on this host: MTU too large"#,
        ],
    );
    check(
        &found_in(json!({"is_overridden": true})),
        &[
            down,
            r#"layout: network "ov": the config file of this host has another layout than the cluster"#,
        ],
    );
}

#[test]
fn lost_address_and_full_table_of_a_rootless_container_are_notes() {
    let counts = |user: Option<&str>| {
        let mut facts = facts();
        let lost = codes::address_taken_over("e1", "app", "n2", "10.0.1.5", "");
        facts.tables.causes.push(tracker::Cause::new("e1", lost));
        let id = user.map_or("e2", |_| "e1");
        facts.machine.users = [(id.to_owned(), "deploy".to_owned())].into();
        facts.machine.kernel.connections = Some(FullTable {
            namespace: "container web".to_owned(),
            user: user.map(str::to_owned),
            limit: 100,
        });
        let verdict = judge(&facts);
        (verdict.causes.len(), verdict.notes.len())
    };
    assert_eq!([counts(None), counts(Some("deploy"))], [(2, 0), (0, 2)]);
}

#[test]
fn networks_with_one_name_or_vni_are_found() {
    let network = |name: &str, vni: u32, third: u8| -> NetworkDefinition {
        let subnets = [format!("10.0.{third}.0/24")];
        serde_json::from_value(json!({"name": name, "vni": vni, "subnets": subnets})).unwrap()
    };
    let found = |networks: [NetworkDefinition; 2]| {
        let mut causes = Vec::new();
        definitions::conflicts(&networks.into_iter().collect(), &mut causes);
        let texts = causes.iter().map(ToString::to_string);
        texts.collect::<Vec<_>>()
    };
    let app = network("app", 5_000, 1);
    check(&found([app.clone(), network("db", 5_001, 2)]), &[]);
    check(
        &found([app.clone(), network("app", 5_001, 2)]),
        &["definition: two networks are named app: the name refers to "],
    );
    let same_vni = found([app, network("db", 5_000, 2)]);
    assert!(same_vni[0].contains(" has the VNI 5000 of network "));
}

#[test]
fn service_without_a_network_and_lost_addresses_are_found() {
    let (mut causes, networks) = (Vec::new(), Networks::default());
    let service = json!({"network": "0a1b", "name": "web"});
    let service: ServiceDefinition = serde_json::from_value(service).unwrap();
    definitions::orphans(&networks, &[service], &mut causes);
    let lost = Disconnected {
        network: NetworkId::new("0a1b").unwrap(),
        endpoint: Key::new("e1").unwrap(),
        addresses: vec!["10.0.1.5/24".parse().unwrap()],
        keeper: "n2".parse().unwrap(),
    };
    definitions::lost_addresses(&networks, &[lost], &mut causes);
    let texts = causes.iter().map(ToString::to_string);
    check(
        &texts.collect::<Vec<_>>(),
        &[
            "definition: service web is defined in network 0a1b, which was removed; run: ",
            r#"address: endpoint "e1" in network 0a1b was disconnected: "n2" also assigned its address 10.0.1.5 during"#,
        ],
    );
}

#[test]
fn entries_of_a_stopped_member_are_not_offered_for_deletion() {
    let found = |state: Option<MemberState>| {
        let owner = member("n2", 2);
        let example = ("overlay_peer_table".to_owned(), "c3".to_owned());
        let owners = [(
            owner.id.clone(),
            Owned {
                entries: 2,
                example,
            },
        )]
        .into();
        let members = Vec::from_iter(state.map(|state| MemberStatus { state, ..owner }));
        let (network, mut causes) = (NetworkId::new("net").unwrap(), Vec::new());
        tables::absent_owners(&network, (&members, &[].into()), &owners, &mut causes);
        Vec::from_iter(causes.iter().map(ToString::to_string))
    };
    check(&found(Some(MemberState::Down)), &[]);
    check(&found(None), &[r#"down: "n2" is down: its containers run"#]);
    for state in [MemberState::Left, MemberState::Alive] {
        check(&found(Some(state)), &[r#"owner: network "net": 2 entries"#]);
    }
}

#[test]
fn owner_that_has_joined_since_the_members_were_read_is_not_down() {
    let (id, example) = (member("n2", 2).id, Default::default());
    let owners = [(
        id.clone(),
        Owned {
            entries: 2,
            example,
        },
    )]
    .into();
    let (network, mut causes) = (NetworkId::new("net").unwrap(), Vec::new());
    tables::absent_owners(&network, (&[], &[id].into()), &owners, &mut causes);
    assert!(causes.is_empty());
}

#[test]
fn endpoints_with_an_auxiliary_address_or_a_vip_are_found() {
    let network = json!({"name": "app", "vni": 5_000, "subnets": ["10.0.1.0/24"], "options": {"reserved": {"router": "10.0.1.5"}}});
    let network: NetworkDefinition = serde_json::from_value(network).unwrap();
    let service = json!({"network": network.id(), "name": "web", "vip": "10.0.1.7"});
    let services = [serde_json::from_value(service).unwrap()];
    let (mut records, mut causes) = (Records::default(), Vec::new());
    for last in 5..=7 {
        let value = format!("\x0a\x0b10.0.1.{last}/24");
        records.take("overlay_peer_table", &format!("e{last}"), value.as_bytes());
    }
    definitions::misplaced(&network, &services, &records, &mut causes);
    check(
        &Vec::from_iter(causes.iter().map(ToString::to_string)),
        &[
            r#"address: endpoint "e5" in network app has the auxiliary address "router" 10.0.1.5"#,
            r#"address: endpoint "e7" in network app has the VIP of service web 10.0.1.7"#,
        ],
    );
}

#[test]
fn services_whose_names_differ_in_case_are_found() {
    let network = json!({"name": "app", "vni": 5_000, "subnets": ["10.0.1.0/24"]});
    let network: NetworkDefinition = serde_json::from_value(network).unwrap();
    let service =
        |name| serde_json::from_value(json!({"network": network.id(), "name": name})).unwrap();
    let (services, mut causes) = (["SHOP", "api", "shop"].map(service), Vec::new());
    definitions::equal_names(&Networks::from_iter([network]), &services, &mut causes);
    let texts = Vec::from_iter(causes.iter().map(ToString::to_string));
    check(
        &texts,
        &["definition: the services SHOP and shop of network app"],
    );
}

#[test]
fn member_without_answers_is_found() {
    let found = found(|facts| facts.node.silent = vec![facts.members[1].id.clone()]);
    let expected = r#"silent: "n2" is up but does not answer requests"#;
    check(&found, &[expected]);
}

#[test]
fn starved_host_calls_no_other_one_blocked() {
    let found = |starved| {
        let mut facts = facts();
        facts.starved = starved;
        set_tcp(&mut facts, 1, TcpAnswer::Silent);
        facts.node.store_error = Some("full".to_owned());
        Vec::from_iter(judge(&facts).causes.iter().map(|it| it.coded.code.function))
    };
    assert_eq!(found(None), ["member_unreachable", "state_not_stored"]);
    assert_eq!(found(Some(3)), ["state_not_stored", "node_late"]);
}

/// A machine without a data path.
#[derive(Debug)]
struct Bare;

#[async_trait::async_trait]
impl Machine for Bare {
    async fn read_data_path(&mut self, _: usize, _: bool) -> Option<DataPathFacts> {
        None
    }

    async fn read(&mut self, _: &Facts) -> MachineFacts {
        MachineFacts::default()
    }

    fn doubt(&self, _: IpAddr) {}

    fn endpoint_name(&self, _: &str) -> Option<String> {
        None
    }

    fn has_threads(&self) -> bool {
        false
    }
}

/// Nodes of a cluster in memory, each with a watcher that reads the facts once a second.
struct Rig {
    cluster: Cluster,
    watchers: BTreeMap<String, Watcher>,
}

impl Rig {
    fn new(seed: u64) -> Self {
        Self {
            cluster: Cluster::new(seed),
            watchers: BTreeMap::new(),
        }
    }

    async fn watch(&mut self, name: &str, db: Node) {
        let definitions = Definitions::open(&db).await.unwrap();
        tokio::spawn(definitions.membership.clone().run_unless_started());
        let watcher = Watcher::new(Sources {
            db,
            keys: Keys::new(&definitions, None),
            membership: definitions.membership,
            join: Vec::new(),
            address: watch::channel(AddressState::default()).1,
            machine: Box::new(Bare),
        });
        self.watchers.insert(name.to_owned(), watcher);
    }

    async fn start(&mut self, name: &str) {
        let db = self.cluster.start_agent(name).await;
        db.network("net").await.unwrap();
        self.watch(name, db.into_node()).await;
    }

    async fn restart(&mut self, name: &str) {
        let db = self.cluster.restart(name).await;
        self.watch(name, db.into_node()).await;
    }

    async fn crash(&mut self, name: &str) {
        self.watchers.remove(name);
        self.cluster.crash(name).await;
    }

    /// Waits and returns all findings of all nodes.
    async fn findings(&mut self, seconds: u64) -> Vec<(String, Finding)> {
        let mut found = Vec::new();
        for _ in 0..seconds {
            sleep(PERIOD).await;
            for (name, watcher) in &mut self.watchers {
                let status = watcher.evaluate(false).await.unwrap();
                let findings = status.findings.into_iter();
                found.extend(findings.map(|it| (name.clone(), it.finding)));
            }
        }
        found
    }
}

#[tokio::test(start_paused = true)]
async fn clusters_whose_nodes_join_leave_and_restart_have_no_findings() {
    churn(0..10).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "takes long; a nightly step runs it"]
async fn many_more_such_clusters_have_no_findings() {
    churn(10..100).await;
}

async fn churn(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let (mut rig, mut rng) = (Rig::new(seed), StdRng::seed_from_u64(seed));
        for name in ["a", "b", "c", "d"] {
            rig.start(name).await;
        }
        for round in 0..10 {
            let names: Vec<String> = rig.watchers.keys().cloned().collect();
            let name = &names[rng.random_range(0..names.len())];
            match rng.random_range(0..3) {
                // A restart that takes some seconds.
                0 => {
                    rig.crash(name).await;
                    let found = rig.findings(rng.random_range(0..8)).await;
                    assert_eq!(found, [], "seed {seed}, {name} restarts");
                    rig.restart(name).await;
                }
                1 if names.len() > 2 => {
                    let watcher = rig.watchers.remove(name).unwrap();
                    watcher.reader.db.depart().await;
                }
                _ => rig.start(&format!("new{round}")).await,
            }
            let found = rig.findings(rng.random_range(0..8)).await;
            assert_eq!(found, [], "seed {seed}, round {round}");
        }
        // Their tasks would keep the nodes running.
        for name in Vec::from_iter(rig.watchers.keys().cloned()) {
            rig.crash(&name).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn host_that_is_down_is_found_until_it_returns() {
    let mut rig = Rig::new(1);
    for name in ["a", "b", "c"] {
        rig.start(name).await;
    }
    rig.crash("c").await;
    assert_eq!(rig.findings(10).await, []);
    rig.findings(5).await;
    let found = rig.findings(1).await;
    let kinds: Vec<(&str, Kind)> = found.iter().map(|it| (&*it.0, it.1.kind)).collect();
    assert_eq!(kinds, [("a", Kind::Down), ("b", Kind::Down)]);
    rig.restart("c").await;
    rig.findings(8).await;
    assert_eq!(rig.findings(1).await, []);
}

#[tokio::test(start_paused = true)]
async fn only_a_host_whose_record_lacks_a_capability_is_told_to_upgrade() {
    let mut rig = Rig::new(2);
    let db = rig.cluster.start_agent("new").await.into_node();
    rig.watch("new", db.clone()).await;
    tokio::spawn(Definitions::open(&db).await.unwrap().maintain());

    // Without `maintain` it publishes no record.
    let db = rig.cluster.start_agent("other").await.into_node();
    let other = Definitions::open(&db).await.unwrap();
    other.network_store.all().await.unwrap();
    assert_eq!(rig.findings(90).await, []);

    let epoch = db.status().await.unwrap().epoch;
    let record =
        json!({"name": "other", "version": "1", "capabilities": ["addresses"], "epoch": epoch});
    let name = TableName::with_options("hosts", TableOptions::default().stored()).unwrap();
    let records: Table<Raw> = db.typed_table(&CLUSTER.parse().unwrap(), &name);
    let key = db.id().tag().to_string();
    records
        .put(&key, &record.to_string().into_bytes())
        .await
        .unwrap();
    rig.findings(20).await;
    let found = Vec::from_iter(rig.findings(1).await.iter().map(|it| it.1.to_string()));
    check(
        &found,
        &["definition: these hosts run a version that is too old"],
    );
    assert!(
        found[0].contains(": other at ") && found[0].contains("upgrade networkdb"),
        "{found:?}"
    );

    tokio::spawn(other.maintain());
    rig.findings(20).await;
    assert_eq!(rig.findings(1).await, []);
}
