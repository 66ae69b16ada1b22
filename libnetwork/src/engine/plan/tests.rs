//! Rules that the simulation of engines does not reach.

use networkdb::internal::NodeTag;
use networkdb::{NodeId, NodeName};
use serde_json::json;

use super::*;
use crate::dns::Origin;
use crate::engine::{Attachment, Container, Network};
use crate::model::services::read_labels;

mod claims;
mod groups;
mod moves;
mod restrictions;
mod returns;
mod rights;
mod swarm;

/// The facts of a host whose cluster has the network `app`.
struct Host {
    snapshot: Snapshot,
    app: NetworkDefinition,
    endpoints: Vec<(Endpoint, Phase)>,
    held: BTreeSet<NetworkId>,
    attached: BTreeSet<NetworkId>,
    requested: BTreeMap<String, Requested>,
    pinned: BTreeSet<String>,
    withheld: BTreeSet<NetworkId>,
    published: BTreeSet<String>,
    claims: Claims,
    memory: Memory,
}

impl Host {
    /// Returns a host whose engine has a copy of the network.
    fn new() -> Self {
        let app = json!({"name": "app", "vni": 5000, "subnets": ["10.1.0.0/24"]});
        let app: NetworkDefinition = serde_json::from_value(app).unwrap();
        let copy = Network {
            is_ours: true,
            copy_of: Some(app.id()),
            settings: Settings::from(&app),
            ..bridge("app")
        };
        Self {
            snapshot: Snapshot {
                networks: vec![copy],
                ..Snapshot::default()
            },
            endpoints: Vec::new(),
            held: BTreeSet::new(),
            attached: BTreeSet::new(),
            requested: BTreeMap::new(),
            pinned: BTreeSet::from(["app".to_owned()]),
            withheld: BTreeSet::new(),
            published: BTreeSet::new(),
            claims: Claims {
                me: NodeId::new(NodeName::new("host1").unwrap(), NodeTag(1)),
                now: Duration::from_secs(1_000),
                decisions: BTreeMap::new(),
                published: BTreeMap::new(),
                engine: "docker".to_owned(),
            },
            memory: Memory::default(),
            app,
        }
    }

    /// Adds a running container with its endpoint in `app`.
    fn run(&mut self, name: &str, networks: &[&str]) {
        let number = self.snapshot.containers.len() + 2;
        let attach = |network: &&str| Attachment {
            network_name: (*network).to_owned(),
            address: format!("10.1.0.{number}").parse().ok(),
            ..Attachment::default()
        };
        self.snapshot.containers.push(Container {
            id: name.to_owned(),
            name: name.to_owned(),
            is_running: true,
            namespace: Some(name.into()),
            attachments: networks.iter().map(attach).collect(),
            ..Container::default()
        });
        let endpoint = json!({
            "id": format!("{number:032}"), "network": self.app.id(), "name": name, "aliases": [], "addresses": [format!("10.1.0.{number}/24")],
            "interface": "eth0", "namespace": name, "namespace_id": {"device": 1, "inode": number}, "is_of_engine": true,
        });
        if networks.contains(&"app") {
            self.endpoints
                .push((serde_json::from_value(endpoint).unwrap(), Phase::Running));
        }
    }

    /// Replaces the copy by a network that a user has just created.
    fn create(&mut self, subnet: &str, is_subnet_given: bool) -> &mut Network {
        self.requested
            .insert("app".to_owned(), Requested { is_subnet_given });
        let network = &mut self.snapshot.networks[0];
        (network.copy_of, network.settings.subnets) = (None, vec![subnet.parse().unwrap()]);
        network
    }

    fn plan_of(&self, engine: &str) -> Plan {
        let of_cni = self.endpoints.iter().filter(|it| it.0.is_of("cni"));
        let plugged = of_cni.map(|(it, _)| (&it.namespace, vec![it.clone()]));
        plan(Facts {
            engine,
            snapshot: &self.snapshot,
            definitions: &[self.app.clone()].into_iter().collect(),
            endpoints: &self.endpoints,
            plugged: &plugged.collect(),
            held: &self.held,
            attached: &self.attached,
            requested: &self.requested,
            pinned: &self.pinned,
            withheld: &self.withheld,
            held_services: &BTreeSet::new(),
            published: &self.published,
            listings: &BTreeMap::new(),
            with_ipv6: &BTreeSet::new(),
            claims: &self.claims,
            memory: &self.memory,
        })
    }

    fn step(&self, key: &str) -> Option<Action> {
        self.plan_of("docker")
            .steps
            .remove(key)
            .map(|step| step.action)
    }

    /// Returns the fault of `app`, with its remedy.
    fn fault(&self) -> String {
        let Some(Action::Report(fault)) = self.step("network/app") else {
            panic!("no fault in {:?}", self.plan_of("docker"));
        };
        format!("{}; {}", fault.text, fault.remedy)
    }

    fn gives_addresses(&self) -> bool {
        let pool = self.snapshot.networks[0].settings.pool().unwrap();
        self.plan_of("docker").pools[&pool] == Pool::Of(self.app.id())
    }
}

fn bridge(name: &str) -> Network {
    Network {
        id: name.to_owned(),
        name: name.to_owned(),
        ..Network::default()
    }
}

#[test]
fn interrupted_hold_is_completed_or_reversed() {
    let mut host = Host::new();
    let key = format!("hold/{}", host.app.id());
    host.held.insert(host.app.id());
    assert!(matches!(host.step(&key), Some(Action::Unhold(_))));
    host.run("web", &["app"]);
    assert!(matches!(host.step(&key), Some(Action::Hold(_))));
    host.attached.insert(host.app.id());
    assert!(host.step(&key).is_none());
}

#[test]
fn new_network_must_agree_in_all_that_its_user_has_chosen() {
    let mut host = Host::new();
    host.create("10.2.0.0/24", false);
    assert!(host.gives_addresses());
    host.create("10.2.0.0/24", true);
    assert!(host.fault().contains("other subnets") && !host.gives_addresses());
    host.create("10.1.0.0/24", true).settings.internal = true;
    assert!(host.fault().contains("on all hosts") && !host.gives_addresses());
}

#[test]
fn network_that_has_become_internal_is_replaced_or_closed() {
    let mut host = Host::new();
    host.app.internal = true;
    assert_eq!(
        host.step("network/app"),
        Some(Action::RemoveNetwork("app".to_owned()))
    );
    host.run("web", &["app"]);
    assert!(host.fault().contains("reach the outside") && !host.gives_addresses());
}

#[test]
fn ignored_settings_of_an_old_network_are_reported_and_it_keeps_working() {
    let mut host = Host::new();
    host.snapshot.networks[0].settings.options.ranges = vec!["10.1.0.128/25".parse().unwrap()];
    assert!(host.fault().contains("address range") && host.gives_addresses());
    host.snapshot.networks[0].unsupported = Some("enable_icc=false".to_owned());
    assert!(host.fault().contains("enable_icc=false") && host.gives_addresses());
}

#[test]
fn second_network_with_a_name_is_removed_unless_containers_have_its_id() {
    let mut host = Host::new();
    let mut original = host.snapshot.networks[0].clone();
    (original.id, original.copy_of) = ("original".to_owned(), None);
    host.snapshot.networks.push(original);
    host.run("web", &["app"]);
    let remove = |id: &str| Some(Action::RemoveNetwork(id.to_owned()));
    assert_eq!(host.step("network/app"), remove("app"));
    host.snapshot.containers[0].attachments[0].network = Some("app".to_owned());
    assert_eq!(host.step("network/app"), remove("original"));
    host.run("db", &["app"]);
    host.snapshot.containers[1].attachments[0].network = Some("original".to_owned());
    assert!(host.fault().contains("exists twice"));
}

#[test]
fn only_a_removal_by_a_user_reaches_the_cluster() {
    let mut host = Host::new();
    let plan = host.plan_of("docker");
    host.memory.update(&plan, &BTreeSet::new(), Duration::ZERO);
    // The engine has lost its data.
    host.snapshot.networks.clear();
    let create = Some(Action::CreateNetwork(host.app.clone()));
    assert_eq!(host.step("network/app"), create);
    host.snapshot.removed.insert("app".to_owned());
    assert_eq!(
        host.step("network/app"),
        Some(Action::Undefine("app".to_owned(), host.app.id()))
    );
    host.memory.dropped.insert("app".to_owned(), Duration::ZERO);
    assert_eq!(host.step("network/app"), create);
}

#[test]
fn withheld_network_gets_no_copy_until_a_container_needs_it() {
    let mut host = Host::new();
    let id = host.app.id();
    host.withheld.insert(id.clone());
    let key = format!("withheld/{id}");
    let stop = Some(Action::StopWithholding(id));
    assert_eq!(host.step(&key), stop);
    host.snapshot.networks.clear();
    assert_eq!([host.step("network/app"), host.step(&key)], [None, None]);
    host.run("web", &["app"]);
    let create = Action::CreateNetwork(host.app.clone());
    assert_eq!(host.step("network/app"), Some(create));
    host.app.name = "other".to_owned().try_into().unwrap();
    assert_eq!(host.step(&key), stop);
}

#[test]
fn withheld_network_returns_without_the_mtu_of_a_command() {
    let mut host = Host::new();
    host.app.mtu = Some(1_300);
    host.create("10.1.0.0/24", false);
    assert!(host.fault().contains("another MTU"));
    host.withheld.insert(host.app.id());
    assert!(host.gives_addresses());
    assert_eq!(host.step(&format!("withheld/{}", host.app.id())), None);
}

#[test]
fn network_that_users_have_removed_on_two_hosts_can_be_created_again() {
    let mut host = Host::new();
    let plan = host.plan_of("docker");
    host.memory.update(&plan, &BTreeSet::new(), Duration::ZERO);
    // The other host is the first to remove it from the cluster.
    host.snapshot.networks.clear();
    host.snapshot.removed.insert("app".to_owned());
    let app = host.app.clone();
    host.app.name = "other".to_owned().try_into().unwrap();
    let plan = host.plan_of("docker");
    host.memory.update(&plan, &BTreeSet::new(), Duration::ZERO);
    host.app = app.clone();
    assert_eq!(host.step("network/app"), Some(Action::CreateNetwork(app)));
}

#[test]
fn networks_are_searched_in_the_order_of_docker() {
    let mut host = Host::new();
    host.snapshot
        .networks
        .extend(["aaa", "ab", "zzz"].map(bridge));
    host.snapshot.networks[1].settings.internal = true;
    host.run("web", &["aaa", "ab", "app", "zzz"]);
    host.run("db", &["ab"]);
    host.snapshot.containers[0].attachments[3].priority = 1;
    let Some(Action::SetView(_, _, view)) = host.step(&format!("view/{:032}", 2)) else {
        panic!("no view");
    };
    let found: Vec<Origin> = view.networks.into_iter().map(|it| it.names).collect();
    let of_engine =
        |names: &[&str]| Origin::Engine(names.iter().map(ToString::to_string).collect());
    let expected = [
        of_engine(&["web", "web.zzz"]),
        of_engine(&["db", "db.ab", "web", "web.ab"]),
        Origin::Cluster(host.app.id()),
        of_engine(&["web", "web.aaa"]),
    ];
    assert_eq!(found, expected);
}

#[test]
fn gateway_of_an_internal_bridge_is_reported_unless_another_one_wins() {
    for (networks, with_gateway, is_reported) in [
        (&["app", "back"][..], &["back"][..], true),
        (&["app", "back"], &[], false),
        (&["app", "back", "front"], &["back", "front"], false),
        (&["back"], &["back"], false),
    ] {
        let mut host = Host::new();
        host.snapshot.networks.extend(["back", "front"].map(bridge));
        host.snapshot.networks[1].settings.internal = true;
        host.run("web", networks);
        for it in &mut host.snapshot.containers[0].attachments {
            it.has_gateway = with_gateway.contains(&it.network_name.as_str());
        }
        let step = host.step("way-out/web");
        assert_eq!(step.is_some(), is_reported, "{networks:?} {with_gateway:?}");
    }
}

#[test]
fn endpoint_stays_as_long_as_the_engine_is_starting_its_container() {
    let mut host = Host::new();
    host.run("db", &["app"]);
    host.snapshot.containers[0].is_running = false;
    host.endpoints[0].1 = Phase::Reserved;
    let id = host.endpoints[0].0.id.clone();
    let is_removed = |host: &Host| host.step(&containers::key(&id)).is_some();
    host.memory.starting.insert(id.clone());
    assert!(is_removed(&host));
    host.memory.reserved.insert(id.clone());
    assert!(!is_removed(&host));
    host.endpoints[0].1 = Phase::Ended;
    assert!(is_removed(&host));

    // An engine with a plugin shows the address of a container that it has prepared.
    host.memory.reserved.clear();
    let plug = json!({"engine": "docker", "container": "db", "network": "app"});
    host.endpoints[0].0.plug = serde_json::from_value(plug).unwrap();
    host.endpoints[0].1 = Phase::Running;
    assert!(!is_removed(&host));
    let address = host.snapshot.containers[0].attachments[0].address.take();
    assert!(is_removed(&host));
    host.snapshot.containers[0].attachments[0].address = address;
    host.memory.starting.clear();
    assert!(is_removed(&host), "its container has run, and has ended");
}

#[test]
fn endpoints_of_another_engine_are_left_alone() {
    let mut host = Host::new();
    host.run("web", &["app"]);
    host.snapshot.containers.clear();
    let key = format!("endpoint/{:032}", 2);
    assert!(matches!(host.step(&key), Some(Action::RemoveEndpoint(_))));
    assert!(!host.plan_of("podman").steps.contains_key(&key));
}

#[test]
fn first_plan_after_a_restart_keeps_ports_in_their_network() {
    let mut host = Host::new();
    host.snapshot.networks.push(Network {
        is_ours: true,
        ..bridge("aaa")
    });
    host.run("web", &["aaa", "app"]);
    host.snapshot.containers[0].labels = [("service", "web"), ("publish", "8080:80")]
        .map(|(key, value)| (format!("networkdb.{key}"), value.to_owned()))
        .into();
    let publishes_in_app = |host: &Host| {
        let Some(Action::Identify(_, change)) = host.step(&format!("endpoint/{:032}", 2)) else {
            panic!("no change in {:?}", host.plan_of("docker"));
        };
        let (_, all) = read_labels(&host.snapshot.containers[0].labels).0.unwrap();
        change.member.flatten().unwrap().labels == Some(all)
    };
    assert!(!publishes_in_app(&host));
    host.published.insert(format!("{}/web", host.app.id()));
    assert!(publishes_in_app(&host));
}
