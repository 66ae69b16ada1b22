use super::*;
use crate::api::cluster::{ClusterHost, ClusterNetwork, ContainerService, Health, HostState};

/// Returns a cluster with the networks `app` and `db`, and the service `web`.
pub(in crate::check) fn cluster() -> Cluster {
    let mut cluster = Cluster::default();
    for (number, text) in (2..).zip([
        "client h1 app",
        "web1 h2 app web",
        "twin h1 app",
        "twin h2 app",
        "postgres h2 db",
    ]) {
        let words: Vec<String> = text.split(' ').map(str::to_owned).collect();
        let mut it = ClusterContainer::default();
        (it.name, it.node, it.network) = (words[0].clone(), words[1].clone(), words[2].clone());
        it.addresses = vec![[10, 0, 0, number].into()];
        it.engine = Some("podman".to_owned());
        it.service = words.get(3).cloned();
        it.health = it.service.as_ref().map(|_| Health::Ready);
        it.services = Vec::from_iter(words.get(3).map(|name| ContainerService {
            name: name.clone(),
            health: it.health,
            serves: true,
            ..ContainerService::default()
        }));
        cluster.containers.push(it);
    }
    for (node, id) in [("h1", "app"), ("h2", "db")] {
        let (mut host, mut network) = (ClusterHost::default(), ClusterNetwork::default());
        (host.node, host.name) = (node.to_owned(), node.replace('h', "host"));
        (network.id, network.name) = (id.to_owned(), id.to_owned());
        network.free_addresses = Some(1);
        cluster.hosts.push(host);
        cluster.networks.push(network);
    }
    let mut web = ClusterService::default();
    (web.name, web.network) = ("web".to_owned(), "app".to_owned());
    (web.vip, web.ports) = (Some([10, 0, 0, 99].into()), vec!["8080:80/tcp".to_owned()]);
    cluster.services.push(web);
    cluster
}

pub(in crate::check) fn wanted(from: &str, to: &str) -> Result<Wanted, String> {
    let mut request = CheckRequest::default();
    (request.from, request.to) = (from.to_owned(), to.to_owned());
    parse(&request)
}

fn found(cluster: &Cluster, from: &str, to: &str) -> String {
    match flows(cluster, &wanted(from, to).unwrap()) {
        Ok(flows) => format!("{:?}", flows[0].expected()),
        Err(Unresolved::Ambiguous(text)) => text,
        Err(Unresolved::Failed(it)) => format!(
            "{} {}: {}; {}",
            it.step,
            it.result,
            it.text,
            it.remedy.unwrap()
        ),
    }
}

#[test]
fn ordinary_spellings_of_a_target_are_read() {
    for (text, name, port) in [
        (" web ", "web", None),
        ("web.:80", "web", Some((Protocol::Tcp, 80))),
        ("web@h1:53/UDP", "web", Some((Protocol::Udp, 53))),
        ("http://web/a:b", "web", Some((Protocol::Tcp, 80))),
        ("https://web:8443/", "web", Some((Protocol::Tcp, 8_443))),
        ("fd00::80", "fd00::80", None),
        ("[fd00::1]", "fd00::1", None),
        ("[fd00::1]:80", "fd00::1", Some((Protocol::Tcp, 80))),
    ] {
        let wanted = wanted("a", text).unwrap();
        assert_eq!(
            (wanted.to.name.as_str(), wanted.port),
            (name, port),
            "{text}"
        );
    }
    for text in [
        "",
        ":80",
        "web:",
        "web:0",
        "web:65536",
        "web:http",
        "web:80/sctp",
        "web@",
        &"a".repeat(1_025),
    ] {
        assert!(wanted("a", text).is_err(), "{text}");
    }
}

#[test]
fn names_mean_what_they_mean_to_a_container() {
    for (from, to, expected) in [
        ("client", "WEB.app", "[10.0.0.99]"),
        ("client", "10.0.0.99", "[10.0.0.99]"),
        ("10.0.0.2", "tasks.web", "[10.0.0.3]"),
        ("web", "twin", "[10.0.0.4, 10.0.0.5]"),
        ("twin@host1", "twin@host2", "[10.0.0.5]"),
        (
            "twin",
            "web",
            "matches several containers: twin@host1, twin@host2",
        ),
        ("client@host9", "web", "there is no host"),
        ("client", "wbe", r#"a similar name is "web""#),
        (
            "clinet",
            "web",
            r#"name failed: no container in the cluster has the name "clinet""#,
        ),
        (
            "client",
            "192.0.2.1:80",
            "no container or service in the cluster has the address",
        ),
        (
            "client",
            "postgres",
            "in common; connect client to that network; on \"host1\" run: podman network connect db client",
        ),
    ] {
        let found = found(&cluster(), from, to);
        assert!(found.contains(expected), "{from} {to}: {found}");
    }
}

#[test]
fn host_means_its_endpoint_in_an_exposed_network() {
    let mut cluster = cluster();
    assert!(found(&cluster, "host1", "web").ends_with("run: networkdb expose NETWORK"));
    (cluster.containers[0].name, cluster.containers[0].engine) = (EXPOSED_NAME.to_owned(), None);
    for to in ["web", "web.app", "Web.app.internal."] {
        let flows = flows(&cluster, &wanted("host1", to).unwrap()).unwrap();
        assert_eq!(flows[0].query.as_deref(), Some("web.app.internal"), "{to}");
    }
    assert!(found(&cluster, "host1", "postgres").ends_with("run: networkdb expose db"));
}

#[test]
fn unknown_name_may_be_on_a_host_that_does_not_answer() {
    let mut cluster = cluster();
    cluster.hosts[1].reason = Some("timeout".to_owned());
    for (state, start) in [
        (HostState::Silent, "name unknown"),
        (HostState::Down, "name failed"),
    ] {
        cluster.hosts[1].state = state;
        let found = found(&cluster, "client", "other");
        assert!(
            found.starts_with(start) && found.contains(r#"of "host2" are not known"#),
            "{found}"
        );
    }
}

#[test]
fn targets_are_the_owners_of_the_addresses_in_the_answer() {
    let mut cluster = cluster();
    cluster.containers[3].aliases = vec!["web".to_owned()];
    for (to, found, tested, stranger) in [
        ("web", vec![99], vec![3], None),
        ("web", vec![99, 5], vec![3, 5], None),
        // The container is in the client's project, so its rank is above the service's.
        ("web.app", vec![5], vec![5], None),
        ("twin", vec![4], vec![4], None),
        ("twin", vec![4, 5, 77], vec![5, 4], Some(77)),
        ("twin@host2", vec![4, 5], vec![5], None),
    ] {
        let ip = |it: &u8| IpAddr::from([10, 0, 0, *it]);
        let found = Vec::from_iter(found.iter().map(ip));
        let mut flows = flows(&cluster, &wanted("client", to).unwrap()).unwrap();
        let flow = &mut flows[0];
        flow.follow_answer(&cluster, &found);
        let sample = Vec::from_iter(flow.sample(9).iter().map(|it| flow.address(it)));
        assert_eq!(sample, Vec::from_iter(tested.iter().map(ip)), "{found:?}");
        assert_eq!(flow.stranger(&found), stranger.as_ref().map(ip));
    }
}

#[test]
fn differences_from_a_bridge_are_explained() {
    let mut cluster = cluster();
    cluster.networks[0].subnets = vec!["10.0.0.0/24".parse().unwrap()];
    cluster.networks[0].gateways = vec![[10, 0, 0, 1].into()];
    cluster.hosts[0].address = Some([192, 0, 2, 1].into());
    for (engine, to, expected) in [
        ("docker", "10.0.0.1:80", "host.docker.internal:host-gateway"),
        ("podman:ann", "10.0.0.1", "to host.containers.internal"),
        ("cni", "10.0.0.1", "the host's own address"),
        ("docker", "192.0.2.1:80", "is a host"),
        ("docker", "host.docker.internal:80", "is a host"),
        ("docker", "172.18.0.2:80", "on its second interface"),
        ("docker", "10.0.0.77", "start it in a network"),
    ] {
        cluster.containers[0].engine = Some(engine.to_owned());
        let found = found(&cluster, "client", to);
        assert!(found.contains(expected), "{to}: {found}");
    }
}
