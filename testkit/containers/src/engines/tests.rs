//! Orders of events that few seeds have.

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
        assert_eq!(run_engines(seed, 40).err().map(|it| it.why), None);
    }
}

#[test]
fn leases_from_before_a_loss_of_state_do_not_keep_an_address_shared() {
    assert_eq!(run_engines(14_548, 40).err().map(|it| it.why), None);
}

#[tokio::test(start_paused = true)]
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
fn lists_follow_the_balancer_in_the_first_seeds() {
    for seed in 1..=2 {
        assert_eq!(run_programs(seed, 20).err().map(|it| it.why), None);
    }
}
