//! Checks and output, from the JSON of an agent to the printed lines.

use std::collections::BTreeMap;

use clap::{CommandFactory as _, Parser as _};
use daemon::api::Services;
use diagnostic::api::Consistency;
use overlay_sync::reconcile::services::Balanced;
use serde_json::{Value, json};

use crate::Verdict;
use crate::args::{Args, Command};
use crate::gossip::GossipCheck;
use crate::print;
use crate::verify::{NetworkCheck, select_networks};

/// This node.
const ME: &str = "n3";

/// Returns a service of the documented session: three replicas, the third on this host.
fn service(name: &str, subnet: u8, third: &str) -> Value {
    let member = |slot: u8| {
        json!({"address": format!("10.0.{subnet}.{slot}"), "name": match slot {
            3 => format!("{name}.3.{third}"),
            slot => format!("{name}.{slot}.elsewhere"),
        }, "key": format!("{name}{slot}"), "node": format!("n{slot}"), "state": "active"})
    };
    let vip = format!("10.0.{subnet}.100");
    json!({"id": format!("{name}-id"), "name": name, "vip": vip, "ports": [], "aliases": [],
        "members": [member(1), member(2), member(3)], "lost": [], "refused": [],
        "frontends": [frontend(&vip, Some(256 + u32::from(subnet)), &targets(subnet))]})
}

fn targets(subnet: u8) -> Vec<(String, u32)> {
    (1..=3)
        .map(|slot| (format!("10.0.{subnet}.{slot}"), 1))
        .collect()
}

fn frontend(name: &str, index: Option<u32>, targets: &[(String, u32)]) -> Value {
    let targets: BTreeMap<_, _> = targets.iter().cloned().collect();
    json!({"frontend": name, "index": index, "scheduler": "rr", "targets": targets})
}

fn balanced(network: &str, services: &[Value]) -> Value {
    let held: Vec<&Value> = services
        .iter()
        .flat_map(|service| service["frontends"].as_array().unwrap())
        .collect();
    let syncs = json!({"full": 1, "full_took_seconds": 0.1, "increments": 0, "increment_took_seconds": 0.0,
        "operations": 0, "pending": 0});
    json!({"wanted": {"network": network, "ingress": network == "ingress", "settling": false, "services": services,
            "sources": [], "rejected": [], "syncs": syncs, "drift": 0, "failures": 0},
        "balancer": "ipvs", "held": held, "unreached": [], "plan": [], "operations": 0})
}

fn ov2() -> Value {
    balanced(
        "ov2",
        &[
            service("s1", 1, "wwx5tuxhnvoz5vrb8ohphby0r"),
            service("s2", 2, "ltrdwef0iqf90rqauw3ehcs56"),
            service("s3", 3, "nyhwvdvnocb4wftyhb8dr4fj8"),
        ],
    )
}

/// Returns a network with one service and without containers on this host.
fn single() -> Value {
    let mut one = service("s1", 1, "x");
    for member in one["members"].as_array_mut().unwrap() {
        member["node"] = json!("n1");
    }
    balanced("net", &[one])
}

/// Returns the ingress network with one service that publishes the given ports.
fn ingress(service_name: &str, ports: &[&str]) -> Value {
    let mut web = service(service_name, 0, "x");
    let frontends = web["frontends"].as_array_mut().unwrap();
    for (index, port) in (300..).zip(ports) {
        let backend = |slot: u8| (format!("10.0.0.{slot}:80"), 1);
        let backends = [backend(1), backend(2), backend(3)];
        frontends.push(frontend(&format!("0.0.0.0:{port}"), Some(index), &backends));
    }
    balanced("ingress", &[web])
}

fn check(balanced: &Value) -> NetworkCheck {
    let balanced: Balanced = serde_json::from_value(balanced.clone()).unwrap();
    NetworkCheck::new(ME, &balanced)
}

fn lines(balanced: &Value) -> String {
    let lines = print::network(&check(balanced));
    lines.iter().map(|line| format!("{line}\n")).collect()
}

/// Returns the actual frontend with an index, to be modified.
fn held(balanced: &mut Value, index: u32) -> &mut Value {
    balanced["operations"] = json!(1);
    let held = balanced["held"].as_array_mut().unwrap();
    held.iter_mut().find(|one| one["index"] == index).unwrap()
}

#[test]
fn prints_the_session_of_dockers_documentation() {
    let printed = lines(&ov2()) + &lines(&ingress("web", &["8080/tcp"]));
    // Containers and services are sorted by name here, but have the order of a Python dictionary in the documentation.
    assert_eq!(
        printed,
        "\
Verifying LB programming for containers on network ov2
Verifying container /s1.3.wwx5tuxhnvoz5vrb8ohphby0r...
service s1... OK
service s2... OK
service s3... OK
Verifying container /s2.3.ltrdwef0iqf90rqauw3ehcs56...
service s1... OK
service s2... OK
service s3... OK
Verifying container /s3.3.nyhwvdvnocb4wftyhb8dr4fj8...
service s1... OK
service s2... OK
service s3... OK
Verifying LB programming for containers on network ingress
Verifying container Ingress...
service web... OK
"
    );
    assert!(check(&ov2()).ok);
}

/// Bug (a) of the original: it looks up a container by the name of the balancer's endpoint, and exits if there is none.
#[test]
fn endpoint_of_the_balancer_is_not_a_container() {
    let mut network = single();
    let own = json!({"address": "10.0.1.9", "name": "lb-net", "key": "lb", "node": "n1", "state": "active"});
    let members = network["wanted"]["services"][0]["members"].as_array_mut();
    members.unwrap().push(own);
    assert_eq!(
        lines(&network),
        "\
Verifying LB programming for containers on network net
Verifying container /net-endpoint...
service s1... OK
"
    );
}

/// Bug (b): it reports an existing rule as missing, with an empty address.
#[test]
fn only_missing_dnat_rules_are_reported() {
    let mut network = ingress("web", &["8080/tcp", "8443/tcp"]);
    assert!(!lines(&network).contains("DNAT"));
    network["unreached"] = json!(["0.0.0.0:8080/tcp"]);
    held(&mut network, 300)["targets"] = json!({});
    assert_eq!(
        lines(&network),
        "\
Verifying LB programming for containers on network ingress
Verifying container Ingress...
Service web: host nftables DNAT rule for port 8080/tcp -> ingress sandbox 169.254.254.2:8080 missing
"
    );
    let found = check(&network);
    assert!(!found.ok);
    let ports: Vec<_> = found.ports.iter().map(|it| (&it.port[..], it.ok)).collect();
    assert_eq!(ports, [("8080/tcp", false), ("8443/tcp", true)]);
    network["unreached"] = json!(["[::]:8080/tcp"]);
    for place in ["held", "wanted"] {
        let text = network[place]
            .to_string()
            .replace("0.0.0.0:8080", "[::]:8080");
        network[place] = serde_json::from_str(&text).unwrap();
    }
    let expected = "port 8080/tcp -> ingress sandbox [fd6e:6462::2]:8080 missing";
    assert!(lines(&network).contains(expected), "{}", lines(&network));
}

/// Bug (c): it compares only the number of tasks.
#[test]
fn wrong_backend_is_found_although_the_count_matches() {
    let mut network = single();
    held(&mut network, 257)["targets"] = json!({"10.0.1.1": 1, "10.0.1.2": 1, "10.0.1.10": 1});
    assert_eq!(
        lines(&network),
        "\
Verifying LB programming for containers on network net
Verifying container /net-endpoint...
Incorrect LB Programming for service s1
control-plane backend tasks:
10.0.1.1
10.0.1.2
10.0.1.3
kernel IPVS backend tasks:
10.0.1.1
10.0.1.2
10.0.1.10
"
    );
    assert!(!check(&network).ok);
    network["balancer"] = json!("nftables");
    assert!(lines(&network).contains("\nkernel nftables backend tasks:\n"));
}

/// Bug (d): it checks the containers, which balance nothing. Ours checks the network's namespace once for all of them.
#[test]
fn difference_is_printed_for_every_container() {
    let mut network = ov2();
    held(&mut network, 258)["targets"] = json!({"10.0.2.1": 1});
    let printed = lines(&network);
    assert_eq!(printed.matches("Verifying container /").count(), 3);
    let expected = "Incorrect LB Programming for service s2\n";
    assert_eq!(printed.matches(expected).count(), 3);
    assert_eq!(printed.matches("service s1... OK\n").count(), 3);
}

/// Bug (f): it looks up a UDP port as a TCP port.
#[test]
fn ports_are_distinguished_by_protocol_and_backends_by_port() {
    let mut network = ingress("dns", &["53/tcp", "53/udp"]);
    network["unreached"] = json!(["0.0.0.0:53/udp"]);
    held(&mut network, 301)["targets"] = json!({});
    let expected = "Service dns: host nftables DNAT rule for port 53/udp -> ingress sandbox 169.254.254.2:53 missing\n";
    assert!(lines(&network).ends_with(expected), "{}", lines(&network));
    assert!(!lines(&network).contains("53/tcp"));
    let mut network = ingress("dns", &["53/udp"]);
    held(&mut network, 300)["targets"] =
        json!({"10.0.0.1:80": 1, "10.0.0.2:80": 1, "10.0.0.3:81": 1});
    assert_eq!(
        lines(&network),
        "\
Verifying LB programming for containers on network ingress
Verifying container Ingress...
Incorrect LB Programming for service dns port 53/udp
control-plane backend tasks:
10.0.0.1:80
10.0.0.2:80
10.0.0.3:80
kernel IPVS backend tasks:
10.0.0.1:80
10.0.0.2:80
10.0.0.3:81
"
    );
}

#[test]
fn port_with_wrong_protocol_is_one_unwanted_and_one_missing() {
    let mut network = ingress("dns", &["53/udp"]);
    held(&mut network, 300)["frontend"] = json!("0.0.0.0:53/tcp");
    assert_eq!(
        lines(&network),
        "\
Verifying LB programming for containers on network ingress
Verifying container Ingress...
LB Index 300 present in IPVS but missing in networkdb
LB Index of service dns (0.0.0.0:53/udp) present in networkdb but missing in IPVS
"
    );
}

#[test]
fn weights_are_compared_if_the_balancer_has_them() {
    let mut network = single();
    network["wanted"]["services"][0]["frontends"][0]["targets"]["10.0.1.2"] = json!(0);
    network["operations"] = json!(1);
    assert_eq!(
        lines(&network),
        "\
Verifying LB programming for containers on network net
Verifying container /net-endpoint...
Incorrect LB Programming for service s1
control-plane backend tasks:
10.0.1.1 weight 1
10.0.1.2 weight 0
10.0.1.3 weight 1
kernel IPVS backend tasks:
10.0.1.1 weight 1
10.0.1.2 weight 1
10.0.1.3 weight 1
"
    );
    // nftables omits backends with weight 0: a missing one is correct, an existing one is not.
    network["balancer"] = json!("nftables");
    assert!(!check(&network).ok);
    held(&mut network, 257)["targets"] = json!({"10.0.1.1": 1, "10.0.1.3": 1});
    network["operations"] = json!(0);
    assert!(check(&network).ok);
}

#[test]
fn one_sided_and_refused_services_are_reported() {
    let mut network = single();
    network["held"] = json!([frontend("10.0.1.77", Some(400), &[])]);
    network["operations"] = json!(2);
    network["balancer"] = json!("nftables");
    network["wanted"]["services"][0]["refused"] = json!([{"frontend": "10.9.9.9", "reason": "its VIP 10.9.9.9 is in no subnet of the network"}]);
    assert_eq!(
        lines(&network),
        "\
Verifying LB programming for containers on network net
Verifying container /net-endpoint...
LB Index 400 present in nftables but missing in networkdb
LB Index of service s1 (10.0.1.100) present in networkdb but missing in nftables
service s1: its VIP 10.9.9.9 is in no subnet of the network
"
    );
}

#[test]
fn network_without_services_is_skipped_unless_the_kernel_has_some() {
    let mut network = balanced("net", &[]);
    assert_eq!(
        lines(&network),
        "\
Verifying LB programming for containers on network net
Network net has no services. Skipping check
"
    );
    assert!(check(&network).ok);
    network["held"] = json!([frontend("10.0.1.77", Some(400), &[])]);
    network["operations"] = json!(1);
    assert!(lines(&network).contains("LB Index 400 present in IPVS but missing in networkdb\n"));
    assert!(!check(&network).ok);
}

#[test]
fn differences_in_the_plan_alone_are_listed_as_operations() {
    let mut network = single();
    network["plan"] = json!(["add address 10.0.1.100 vni 4097"]);
    network["operations"] = json!(3);
    let expected = "\
service s1... OK
Changes needed on network net:
  add address 10.0.1.100 vni 4097
  and 2 more
";
    assert!(lines(&network).ends_with(expected), "{}", lines(&network));
    assert!(!check(&network).ok);
}

#[test]
fn reason_for_missing_load_balancing_is_printed() {
    let mut network = single();
    network["wanted"]["reason"] = json!("two ingress networks");
    assert!(lines(&network).contains("Network net: two ingress networks\n"));
    assert!(!check(&network).ok);
}

#[test]
fn ingress_network_comes_last_and_has_an_alias() {
    let network = |id: &str, ingress: bool| {
        let mut network = balanced(id, &[])["wanted"].take();
        network["ingress"] = json!(ingress);
        network
    };
    let services = json!({"node": ME, "networks": [network("a1", true), network("b", false), network("c", false)]});
    let services: Services = serde_json::from_value(services).unwrap();
    assert_eq!(select_networks(&services, None), ["b", "c", "a1"]);
    assert_eq!(select_networks(&services, Some("c")), ["c", "a1"]);
    assert_eq!(select_networks(&services, Some("a1")), ["a1"]);
    assert_eq!(select_networks(&services, Some("ingress")), ["a1"]);
    assert_eq!(
        select_networks(&services, Some("unknown")),
        ["unknown", "a1"]
    );
    let none = Services {
        unavailable: None,
        node: ME.parse().unwrap(),
        networks: Vec::new(),
    };
    assert_eq!(select_networks(&none, Some("ingress")), ["ingress"]);
}

fn gossip(found: Value) -> GossipCheck {
    GossipCheck::new("bg2", consistency(found), &[])
}

fn consistency(mut found: Value) -> Consistency {
    found["is_consistent"] = json!(false);
    found["digest"] = json!("00");
    serde_json::from_value(found).unwrap()
}

fn peer(id: &str, hash: Option<&str>, differences: &[Value]) -> Value {
    json!({"id": id, "addr": "192.0.2.1:7946", "outcome": "differs", "hash": hash, "tables": [],
        "differences": differences, "is_cut": false})
}

#[test]
fn prints_the_session_of_gossip_consistency() {
    let hash = "c5".repeat(32);
    let peers = [peer("sjf", Some(&hash), &[]), peer("6jy", Some(&hash), &[])];
    let found = gossip(json!({"network": "ov2", "hash": hash, "peers": peers}));
    let expected = format!(
        "Node id: 6jy gossip hash {hash}\n\nNode id: bg2 gossip hash {hash}\n\nNode id: sjf gossip hash {hash}"
    );
    assert_eq!(print::gossip(&found).join("\n"), expected);
    assert!(found.ok);
}

#[test]
fn different_nodes_are_listed_with_their_keys() {
    let version = |owner: &str, time: u64, is_deleted: bool| json!({"owner": owner, "time": time, "is_deleted": is_deleted, "version": "x"});
    let difference = |key: &str, here: Value, there: Value| json!({"table": "endpoint_table", "key": key, "here": here, "there": there});
    let keys = [
        difference("k1", version("n1", 7, false), json!(null)),
        difference("k2", version("n1", 8, false), version("n2", 9, true)),
    ];
    let peers = [peer("a", Some("22"), &keys), peer("z", Some("11"), &[])];
    let found = gossip(json!({"network": "ov2", "hash": "11", "peers": peers}));
    assert_eq!(
        print::gossip(&found).join("\n"),
        "\
Node id: a gossip hash 22

Node id: bg2 gossip hash 11

Node id: z gossip hash 11

Node a differs from bg2: 2 keys
  endpoint_table k1: here n1 time 7, there nothing
  endpoint_table k2: here n1 time 8, there n2 time 9 deleted"
    );
    assert!(!found.ok);
    let peers = [peer("a", Some("22"), &[])];
    let found = gossip(json!({"network": "ov2", "hash": "11", "peers": peers}));
    let expected = "Node a differs from bg2: no keys, but they disagree on which nodes have failed";
    assert_eq!(print::gossip(&found).last().unwrap(), expected);
    assert!(!found.ok);
}

#[test]
fn node_without_answer_or_hash_is_not_equal() {
    let mut unanswered = peer("a", None, &[]);
    unanswered["reason"] = json!("no answer within 5s");
    let peers = [unanswered, peer("z", None, &[])];
    let found = gossip(json!({"network": "ov2", "hash": "11", "peers": peers}));
    let lines = print::gossip(&found);
    assert_eq!(lines[0], "Node id: a did not answer: no answer within 5s");
    let old =
        "Node id: z did not answer: no hash, because the node is too old or its table is too large";
    assert_eq!(lines[4], old);
    assert_eq!(found.verdict(), Verdict::Unchecked);
}

#[test]
fn node_that_failed_before_a_retry_is_reported() {
    let mut unanswered = peer("z", None, &[]);
    unanswered["reason"] = json!("the other node went down");
    let peers = [peer("a", Some("22"), &[]), unanswered];
    let before = gossip(json!({"network": "ov2", "hash": "11", "peers": peers}));
    assert!(before.differs());
    let peers = [peer("a", Some("11"), &[])];
    let found = json!({"network": "ov2", "hash": "11", "peers": peers});
    let after = GossipCheck::new("bg2", consistency(found), &before.unanswered());
    assert!(!after.differs());
    let last = print::gossip(&after).pop().unwrap();
    assert_eq!(last, "Node id: z did not answer: the other node went down");
    assert_eq!(after.verdict(), Verdict::Unchecked);
}

#[test]
fn command_line_is_well_formed() {
    Args::command().debug_assert();
    let args = Args::try_parse_from(["ssd", "ov2", "gossip-consistency"]).unwrap();
    assert_eq!(args.network.as_deref(), Some("ov2"));
    assert_eq!(args.command, Some(Command::GossipConsistency));
    args.check().unwrap();
    for wrong in [
        &["ssd", "gossip-consistency"][..],
        &["ssd", "--repair", "ov2", "gossip-consistency"],
    ] {
        assert!(Args::try_parse_from(wrong).unwrap().check().is_err());
    }
    assert!(Args::try_parse_from(["ssd", "ov2", "gossip-hash"]).is_err());
    let args = Args::try_parse_from(["ssd", "--json", "--repair"]).unwrap();
    args.check().unwrap();
    assert!(args.network.is_none());
}

#[test]
fn json_contains_the_same_results() {
    let mut network = ingress("dns", &["53/udp"]);
    network["unreached"] = json!(["0.0.0.0:53/udp"]);
    held(&mut network, 300)["targets"] = json!({});
    let json_result = serde_json::to_value(check(&network)).unwrap();
    assert_eq!(json_result["ok"], false);
    let port = json!({"service": "dns", "port": "53/udp", "to": "169.254.254.2:53", "ok": false});
    assert_eq!(json_result["ports"], json!([port]));
    let frontends = &json_result["services"][0]["frontends"];
    assert_eq!(frontends[0]["state"], "ok");
    assert_eq!(frontends[0]["expected"], frontends[0]["actual"]);
    assert_eq!(frontends[1]["state"], "unreached");
}
