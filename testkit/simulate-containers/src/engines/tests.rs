//! Orders of events that few seeds have.

use std::sync::atomic::Ordering;

use networkdb::{Raw, TableName};
use overlay_sync::model::record::PEER_TABLE;

use super::*;

/// Time in which the engines and the cluster agree.
const SETTLED: Duration = Duration::from_secs(30);

async fn create(host: &Host, name: &str) {
    let subnet = "172.28.0.0/24".parse().unwrap();
    let created = host.engine.create(name, Some((subnet, true))).await;
    created.unwrap();
    sleep(SETTLED).await;
}

fn container(host: &Host, name: &str, network: &str) -> String {
    let networks = [network.to_owned()];
    host.engine.create_container(name, &networks, false)
}

/// Restarts the agent, which then gets no answer from its engine.
async fn restart_unanswered(host: &mut Host, cluster: &Cluster) {
    host.engine.state.lock().failures = u32::MAX;
    host.restart(cluster, State::Current).await;
}

#[tokio::test(start_paused = true)]
async fn container_of_a_removed_network_does_not_enter_the_next_one_with_its_subnet() {
    let cluster = Cluster::new(1);
    let one = Host::start(&cluster, "one".to_owned()).await;
    let mut two = Host::start(&cluster, "two".to_owned()).await;
    create(&one, "app").await;
    two.crash(&cluster).await;
    let definitions = one.definitions().unwrap();
    definitions.remove_network("app").await.unwrap();
    sleep(SETTLED).await;
    create(&one, "db").await;

    restart_unanswered(&mut two, &cluster).await;
    let id = container(&two, "web", "app");
    let refused = two.engine.start(&id, None).await.unwrap_err();
    let expected = "engine has not listed its networks since the agent started";
    assert_eq!(refused, expected);
}

/// In the first one a service has outlived its containers, and in the second one its ports changed without end.
#[test]
fn seeds_that_have_found_faults_of_services_pass() {
    for seed in [73, 446] {
        assert_eq!(run_engines(seed, None, 40).err().map(|it| it.why), None);
    }
}

#[test]
#[ignore = "takes long; a nightly step runs it"]
fn leases_from_before_a_loss_of_state_do_not_keep_an_address_shared() {
    assert_eq!(run_engines(14_548, None, 40).err().map(|it| it.why), None);
}

#[tokio::test(start_paused = true)]
#[ignore = "takes long; a nightly step runs it"]
async fn container_that_loses_its_address_takes_no_other_one_out_of_the_service() {
    for deaf in 0..2 {
        let cluster = Cluster::new(4);
        let one = Host::start(&cluster, "one".to_owned()).await;
        let hosts = [one, Host::start(&cluster, "two".to_owned()).await];
        create(&hosts[0], "app").await;
        let start = async |host: &Host, name: &str, offset| {
            let id = container(host, name, "app");
            let labels = [("networkdb.service", "shop"), ("networkdb.check", "80")];
            let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned()));
            host.engine.edit(&id, |it| it.labels = labels.into());
            host.engine.start(&id, offset).await.unwrap();
            sleep(SETTLED).await;
        };
        start(&hosts[0], "other", None).await;
        cluster.cut("one", "two");
        sleep(SETTLED).await;
        start(&hosts[0], "first", Some(200)).await;
        start(&hosts[1], "second", Some(200)).await;
        let namespace = hosts[deaf].containers().pop().unwrap().namespace;
        hosts[deaf].engine.kernel.deaf.lock().extend(namespace);
        cluster.heal("one", "two");
        sleep(QUIET).await;
        assert_eq!(check::check(&hosts, true).map(|it| it[0]), Ok(2));
    }
}

#[tokio::test(start_paused = true)]
async fn container_starts_before_its_engine_answers() {
    let cluster = Cluster::new(2);
    let mut host = Host::start(&cluster, "one".to_owned()).await;
    create(&host, "app").await;
    let id = container(&host, "web", "app");
    sleep(SETTLED).await;

    restart_unanswered(&mut host, &cluster).await;
    host.engine.start(&id, None).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn container_that_started_during_a_crash_keeps_its_address() {
    let cluster = Cluster::new(3);
    let mut host = Host::start(&cluster, "one".to_owned()).await;
    create(&host, "app").await;
    let [first, second] = ["first", "second"].map(|name| container(&host, name, "app"));
    sleep(SETTLED).await;

    let engine = host.engine.clone();
    let (started, ()) = tokio::join!(engine.start(&first, Some(9)), async {
        while engine.kernel.links.lock().is_empty() {
            sleep(Duration::from_millis(1)).await;
        }
        sleep(Duration::from_millis(10)).await;
        restart_unanswered(&mut host, &cluster).await;
    });
    started.unwrap();
    let refused = engine.start(&second, Some(9)).await.unwrap_err();
    assert!(refused.contains("172.28.0.10"), "{refused}");

    engine.state.lock().failures = 0;
    sleep(SETTLED).await;
    assert_eq!(check::check(&[host], false), Ok([1, 0]));
}

#[test]
#[ignore = "takes long; a nightly step runs it"]
fn lists_follow_the_balancer_in_the_first_seeds() {
    for seed in 1..=2 {
        assert_eq!(run_programs(seed, None, 20).err().map(|it| it.why), None);
    }
}

#[test]
fn clients_that_remember_addresses_reach_no_stranger_in_the_first_seeds() {
    for seed in 1..=3 {
        assert_eq!(run_reuse(seed, None, 40).err().map(|it| it.why), None);
    }
}

/// Returns a host with some networks, and as many containers in each.
async fn filled_host(cluster: &Cluster, count: usize) -> Host {
    let host = Host::start(cluster, "one".to_owned()).await;
    for network in 0..count {
        let (name, subnet) = (format!("n{network}"), format!("172.28.{network}.0/24"));
        let subnet = Some((subnet.parse().unwrap(), true));
        host.engine.create(&name, subnet).await.unwrap();
        for number in 0..count {
            let id = container(&host, &format!("c{network}-{number}"), &name);
            host.engine.start(&id, None).await.unwrap();
        }
    }
    sleep(SETTLED).await;
    host
}

/// Returns the fewest checks that the start of a container causes. Other starts meet the periodic inspection.
async fn checks_for_a_container(count: usize) -> usize {
    let cluster = Cluster::new(1);
    let (host, mut fewest) = (filled_host(&cluster, count).await, usize::MAX);
    let checks = &host.run.as_ref().unwrap().driver.checks;
    for number in 0..3 {
        checks.store(0, Ordering::Relaxed);
        let id = container(&host, &format!("new{number}"), "n0");
        host.engine.start(&id, None).await.unwrap();
        sleep(Duration::from_secs(3)).await;
        fewest = fewest.min(checks.load(Ordering::Relaxed));
    }
    fewest
}

#[tokio::test(start_paused = true)]
async fn new_container_causes_no_checks_of_other_containers_and_networks() {
    let among_few = checks_for_a_container(1).await;
    assert!(among_few > 0);
    assert_eq!(checks_for_a_container(4).await, among_few);
}

#[tokio::test(start_paused = true)]
async fn container_that_was_checked_gets_a_deleted_interface_back_at_once() {
    let cluster = Cluster::new(1);
    let host = filled_host(&cluster, 2).await;
    let kernel = &host.engine.kernel;
    for path in host.containers().into_iter().filter_map(|it| it.namespace) {
        kernel.delete_links(&path);
        assert_eq!(kernel.links.lock().len(), 3);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(kernel.links.lock().len(), 4);
    }
}

#[tokio::test(start_paused = true)]
async fn record_that_another_program_has_deleted_returns_with_the_next_inspection() {
    let cluster = Cluster::new(1);
    let host = filled_host(&cluster, 1).await;
    let run = host.run.as_ref().unwrap();
    let endpoint = run.controller.endpoints().remove(0);
    let table = TableName::new(PEER_TABLE).unwrap();
    let peers = run
        .driver
        .agent
        .db
        .typed_table::<Raw>(&endpoint.network, &table);
    peers.delete(endpoint.id.as_str()).await.unwrap();
    sleep(SETTLED + Duration::from_secs(2)).await;
    assert!(peers.get(endpoint.id.as_str()).unwrap().is_some());
    // One of these starts cannot meet the periodic one.
    for name in ["second", "third"] {
        peers.delete(endpoint.id.as_str()).await.unwrap();
        let id = container(&host, name, "n0");
        host.engine.start(&id, None).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        assert!(peers.get(endpoint.id.as_str()).unwrap().is_some());
    }
}
