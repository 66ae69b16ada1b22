use networkdb::internal::NodeTag;
use overlay_sync::model::record::{PortConfig, Protocol};
use serde_json::json;

use super::*;
use crate::model::endpoint::Plug;
use crate::model::services::parse_ports;
use crate::store::Trouble;

fn ports(text: &str) -> Vec<PortConfig> {
    parse_ports(text).unwrap_or_default()
}

fn service(name: &str, published: &str, is_from_labels: bool) -> ServiceDefinition {
    let service = json!({"network": "app", "name": name, "ports": ports(published)});
    ServiceDefinition {
        is_from_labels,
        ..serde_json::from_value(service).unwrap()
    }
}

/// Returns a container of this host with the labels of service `web`.
fn member(published: &str) -> Endpoint {
    let member = json!({"service": "web", "is_ready": true, "labels": {"ports": ports(published), "check": null}});
    let endpoint = json!({
        "id": "1", "network": "app", "name": "c1", "aliases": [], "addresses": [], "interface": "eth0", "namespace": "c1",
        "namespace_id": {"device": 1, "inode": 1}, "member": member,
    });
    serde_json::from_value(endpoint).unwrap()
}

/// Returns the step for `web` and the faults. `records` has the ports of all its containers, if this host knows them.
fn planned(
    services: &[ServiceDefinition],
    members: &[Endpoint],
    records: Option<&[&str]>,
) -> (Option<Step>, String) {
    let mut plan = plan(
        &Known::new(services.to_vec()),
        &Networks::default(),
        members,
        &census(records),
    );
    let faults: Vec<String> = plan.faults.into_values().map(|it| it.0.text).collect();
    (plan.steps.remove("app/web"), faults.join("\n"))
}

fn census(records: Option<&[&str]>) -> Census {
    let replica = |(last, text): (u8, &&str)| Replica {
        name: format!("c{last}"),
        host: NodeTag(1),
        address: [10, 0, 0, last].into(),
        is_visible: true,
        is_ready: true,
        is_drained: false,
        labels: Labels::of_record(ports(text)),
        limits: None,
        user: None,
    };
    let of_web =
        records.map(|all| [("app/web".to_owned(), (1..).zip(all).map(replica).collect())].into());
    Census {
        replicas: of_web
            .map(|it| (NetworkId::new("app").unwrap(), it))
            .into_iter()
            .collect(),
        ..Census::default()
    }
}

#[test]
fn stopped_container_keeps_the_service_of_its_labels() {
    let (known, mut census) = (
        Known::new(vec![service("web", "80:8", true)]),
        census(Some(&[])),
    );
    census.held.insert("app/web".to_owned());
    let plan = plan(&known, &Networks::default(), &[], &census);
    assert!(plan.steps.is_empty());
    assert!(
        plan.faults
            .values()
            .map(|it| it.0.code())
            .eq(["service-without-containers"])
    );
}

#[test]
fn port_is_a_fault_if_none_of_its_running_containers_answers() {
    let known = Known::new(vec![service("web", "80:8,81:9,100-110:100-110", false)]);
    let mut census = census(Some(&["", ""]));
    let mut close = |last: u8, port: u16| {
        let trouble = Trouble {
            services: Vec::new(),
            addresses: Vec::new(),
            ports: Some([(Protocol::Tcp, port), (Protocol::Tcp, 100)].into()),
            cause: format!("does not listen on {port}"),
        };
        census
            .troubles
            .insert(("app/web".to_owned(), [10, 0, 0, last].into()), trouble);
        let faults = plan(&known, &Networks::default(), &[], &census)
            .faults
            .into_values();
        faults
            .map(|(fault, after)| (fault.text, after))
            .collect::<Vec<_>>()
    };
    assert_eq!(close(1, 9), []);
    assert_eq!(close(2, 8), []);
    let expected = "port 81/tcp of service web in network app serves nobody: container c1 does not listen on 9";
    assert_eq!(close(2, 9), [(expected.to_owned(), PATIENCE)]);
}

#[test]
fn labels_define_a_service_with_the_ports_that_are_free() {
    let (step, faults) = planned(
        &[service("db", "81:1", false)],
        &[member("80:8,81:9")],
        None,
    );
    assert!(matches!(step, Some(Step::Define(free)) if free.ports.plain == ports("80:8")));
    assert!(
        faults.ends_with("c1: port 81/tcp belongs to service db of network app"),
        "{faults}"
    );
}

#[test]
fn ports_follow_the_labels_when_no_container_has_the_old_ones() {
    let (web, new) = ([service("web", "80:8", true)], [member("90:8")]);
    let (step, faults) = planned(&web, &new, Some(&["80:8", "90:8"]));
    assert_eq!(step, None);
    assert!(
        faults.ends_with("asks for 90:8/tcp, other containers for 80:8/tcp"),
        "{faults}"
    );
    let followed = (Some(Step::SetPorts("90:8".parse().unwrap())), String::new());
    assert_eq!(planned(&web, &new, Some(&["", "90:8"])), followed);
    assert_eq!(planned(&web, &new, None).0, None);
    let (quiet, silent) = ([member("")], (None, String::new()));
    assert_eq!(planned(&web, &quiet, Some(&["", "80:8"])), silent);
    assert_eq!(
        planned(&web, &quiet, Some(&[""])).0,
        Some(Step::SetPorts(Ports::default()))
    );
}

#[test]
fn labels_never_change_a_service_of_a_command() {
    let web = [service("web", "80:8,81:9", false)];
    assert_eq!(
        planned(&web, &[member("80:8")], Some(&["80:8"])),
        (None, String::new())
    );
    let (step, faults) = planned(&web, &[member("90:8")], Some(&["90:8"]));
    assert!(
        step.is_none() && faults.contains("the service for 80:8/tcp"),
        "{faults}"
    );
    assert_eq!(planned(&web, &[], Some(&[])).0, None);
}

#[test]
fn service_of_labels_ends_when_no_host_has_a_container() {
    let web = [service("web", "", true)];
    assert_eq!(planned(&web, &[], Some(&[])).0, Some(Step::End));
    assert_eq!(planned(&web, &[], Some(&[""])).0, None);
    assert_eq!(planned(&web, &[], None).0, None);
    assert_eq!(planned(&web, &[member("")], Some(&[])).0, None);
}

#[test]
fn port_of_two_services_stays_with_one() {
    let both = [service("web", "80:8", false), service("api", "80:9", true)];
    let expected = "service api of network app lacks a port: port 80/tcp belongs to service web of network app";
    assert_eq!(planned(&both, &[], None).1, expected);
}

#[test]
fn ports_do_not_change_back_and_forth() {
    let (step, _) = planned(&[service("web", "", true)], &[member("81:1")], Some(&[""]));
    assert_eq!(step, None, "the container has no record");
    let services = [service("web", "80:1", true), service("db", "90:1", false)];
    let (step, _) = planned(
        &services,
        &[member("81:1,90:1")],
        Some(&["80:1,90:1", "81:1,90:1"]),
    );
    assert_eq!(step, None, "another container has got all its free ports");
}

#[test]
fn ports_move_while_the_containers_of_the_former_network_still_serve() {
    let mut former = service("web", "80:8", true);
    former.network = NetworkId::new("zzz").unwrap();
    let planned = |successor: &ServiceDefinition, host: u64, is_ready: bool| {
        let mut census = census(Some(&["80:8", ""]));
        let mut old = census.replicas[&successor.network]["app/web"][1].clone();
        (old.host, old.is_ready) = (NodeTag(host), is_ready);
        census
            .replicas
            .insert(former.network.clone(), [(former.key(), vec![old])].into());
        let known = Known::new(vec![former.clone(), successor.clone()]);
        assert_eq!(known.owners[&(Protocol::Tcp, 80)], former.key());
        let mut plan = plan(&known, &Networks::default(), &[member("80:8")], &census);
        (
            plan.steps.pop_first(),
            plan.faults.values().any(|it| it.1.is_zero()),
        )
    };
    let step = |key: &str, step| (Some((key.to_owned(), step)), false);
    let (without, with) = (
        service("web", "", true),
        ServiceDefinition {
            handover: crate::model::services::Handover::Incoming,
            ..service("web", "80:8", true)
        },
    );
    assert_eq!(
        planned(&without, 1, true),
        step("app/web", Step::Inherit("80:8".parse().unwrap()))
    );
    assert_eq!(
        planned(&with, 1, true),
        step("zzz/web", Step::HandOver(Box::new(with.clone())))
    );
    assert_eq!(
        planned(&with, 1, false),
        step("zzz/web", Step::SetPorts(Ports::default()))
    );
    assert_eq!(
        planned(&without, 2, true),
        (None, true),
        "another application with these names"
    );
}

#[test]
fn service_without_ports_is_a_fault_if_none_of_its_containers_is_ready() {
    let known = Known::new(vec![service("web", "", true)]);
    for (ready, is_implicit, expected) in [
        ([false, true], false, None),
        ([false, false], false, Some("service-not-ready")),
        ([false, false], true, None),
    ] {
        let (mut census, mut own) = (census(Some(&["", ""])), member(""));
        let replicas = census.replicas.values_mut().flat_map(|it| it.values_mut());
        for (replica, is_ready) in replicas.flatten().zip(ready) {
            replica.is_ready = is_ready;
        }
        own.member.as_mut().unwrap().is_implicit = is_implicit;
        let faults = plan(&known, &Networks::default(), &[own], &census).faults;
        let code = faults.values().map(|it| it.0.code()).next();
        assert_eq!(code.as_deref(), expected, "{ready:?}");
    }
}

#[test]
fn fault_names_the_ready_container_of_a_host_that_is_down() {
    let known = Known::new(vec![service("web", "", true)]);
    let mut census = census(Some(&["", ""]));
    let replicas = census.replicas.values_mut().flat_map(|it| it.values_mut());
    for (replica, is_lost) in replicas.flatten().zip([false, true]) {
        (replica.is_ready, replica.is_visible) = (is_lost, !is_lost);
    }
    let faults = plan(&known, &Networks::default(), &[member("")], &census).faults;
    let text = &faults.values().next().unwrap().0.text;
    assert!(
        text.ends_with("container c2 is on a host that is down"),
        "{text}"
    );
}

#[test]
fn remedy_for_a_drained_service_is_to_resume_the_host() {
    for ports in ["", "8080:80"] {
        let known = Known::new(vec![service("web", ports, false)]);
        let mut census = census(Some(&[""]));
        let replicas = census.replicas.values_mut().flat_map(|it| it.values_mut());
        for replica in replicas.flatten() {
            (replica.is_ready, replica.is_drained) = (false, true);
        }
        let faults = plan(&known, &Networks::default(), &[member("")], &census).faults;
        let remedy = faults.values().next().unwrap().0.remedy.clone();
        assert!(remedy.starts_with("end the maintenance"), "{remedy}");
    }
}

#[test]
fn fault_of_a_service_is_a_note_if_only_rootless_containers_cause_it() {
    const USER: Option<&str> = Some("deploy");
    // The container c1 runs on this host, and c2 on another one. Neither is ready, and the scheduler of c2 wins.
    let faults = |published: &str, users: [Option<&str>; 2]| {
        let mut web = service("web", published, true);
        web.scheduler = Some(Selection::SourceHash);
        let mut census = census(Some(&[published, published]));
        let schedulers = [Selection::default(), Selection::SourceHash];
        let replicas = census.replicas.values_mut().flat_map(|it| it.values_mut());
        for (at, replica) in replicas.flatten().enumerate() {
            replica.is_ready = false;
            replica.user = users[at].map(str::to_owned);
            replica.labels.scheduler = Some(schedulers[at]);
        }
        let mut own = member(published);
        let labels = own.member.as_mut().unwrap().labels.as_mut().unwrap();
        labels.scheduler = Some(schedulers[0]);
        own.plug = users[0].map(|user| Plug {
            engine: format!("podman:{user}"),
            ..Plug::default()
        });
        let plan = plan(
            &Known::new(vec![web]),
            &Networks::default(),
            &[own],
            &census,
        );
        let codes = BTreeSet::from_iter(plan.faults.values().map(|it| it.0.code()));
        assert_eq!(plan.faults.len(), 2, "{codes:?}");
        Vec::from_iter(codes).join(" ")
    };
    for (published, users, expected) in [
        (
            "80:8",
            [None, None],
            "label-scheduler-differs port-serves-nobody",
        ),
        ("80:8", [None, USER], "port-serves-nobody user-podman"),
        ("80:8", [USER, None], "port-serves-nobody user-podman"),
        ("80:8", [USER, USER], "user-podman"),
        ("", [None, USER], "service-not-ready user-podman"),
        ("", [USER, None], "user-podman"),
    ] {
        assert_eq!(faults(published, users), expected, "{published} {users:?}");
    }
}
