//! The map of the hosts, as its readers see it.

use std::time::Duration;

use libnetwork::hosts::life::Life;
use libnetwork::hosts::membership::HostEntry;
use libnetwork::store::Definitions;
use networkdb::internal::engine::MemberState;
use networkdb::test::Cluster;
use tokio::time::{sleep, timeout};

const MINUTE: Duration = Duration::from_secs(60);

async fn start(cluster: &Cluster, name: &str) -> Definitions {
    let definitions = Definitions::open(&cluster.start_agent(name).await.into_node())
        .await
        .expect("the node runs");
    tokio::spawn(definitions.clone().maintain());
    definitions
}

#[tokio::test(start_paused = true)]
async fn readers_wake_only_for_the_host_and_the_part_that_have_changed() {
    let cluster = Cluster::new(1);
    cluster.set_latency(Duration::from_millis(20)..=Duration::from_millis(22));
    let first = start(&cluster, "a").await;
    for name in ["b", "c", "d"] {
        start(&cluster, name).await;
    }
    sleep(MINUTE).await;
    let (mut all, mut addresses) = (first.membership.watch(), first.membership.watch());
    assert!(timeout(MINUTE, all.changed()).await.is_err());

    cluster.crash("c").await;
    let mut states = Vec::new();
    while let Ok(changes) = timeout(MINUTE, all.changed()).await {
        let [change] = &changes[..] else {
            panic!("{changes:?}")
        };
        let host = change.after.as_ref().unwrap();
        let member = host.member.as_ref().unwrap();
        assert_eq!(member.id.as_str(), "c");
        let listed = first.hosts().await.unwrap();
        assert_eq!(
            listed.iter().find(|it| it.id == member.id).unwrap().is_up,
            host.is_up()
        );
        states.push((member.state, host.is_up(), host.life.unwrap()));
    }
    states.dedup();
    let expected = [
        (MemberState::Suspect, true, Life::Member),
        (MemberState::Down, false, Life::Down),
    ];
    assert!(states.ends_with(&expected), "{states:?}");
    assert!(
        timeout(MINUTE, addresses.changed_in(HostEntry::address))
            .await
            .is_err()
    );

    start(&cluster, "e").await;
    timeout(MINUTE, addresses.changed_in(HostEntry::address))
        .await
        .unwrap();
    assert_eq!(addresses.map().iter().count(), 5);
}

#[tokio::test(start_paused = true)]
async fn host_publishes_only_while_it_is_maintained_and_still_answers_afterwards() {
    let cluster = Cluster::new(1);
    let other = start(&cluster, "a").await;
    let node = cluster.start_agent("b").await.into_node();
    let own = Definitions::open(&node).await.unwrap().with_version("1");
    let version_at = async |host: &Definitions| {
        let hosts = host.hosts().await.unwrap();
        hosts
            .iter()
            .find(|it| it.id == *node.id())
            .unwrap()
            .version
            .clone()
    };
    assert_eq!(version_at(&own).await, "1");
    timeout(MINUTE, own.clone().maintain()).await.unwrap_err();
    assert_eq!(version_at(&other).await, "1");

    let own = own.with_version("2");
    sleep(MINUTE).await;
    assert_eq!(version_at(&other).await, "1");
    own.membership.refresh().await.unwrap();
    timeout(MINUTE, own.clone().maintain()).await.unwrap_err();
    assert_eq!(version_at(&other).await, "2");
}
