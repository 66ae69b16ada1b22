//! The first and the last seconds of the node of a program.

use std::time::Duration;

use networkdb::test::{Cluster, eventually};
use networkdb::{
    Db, Error, Member, MemberChange, MemberState, NetworkError, NodeId, NotReady, Raw, Result,
    TableOptions, WriteError,
};
use tokio::time::{sleep, timeout};

const MINUTE: Duration = Duration::from_secs(60);

async fn with_state(cluster: &Cluster, name: &str) -> Result<Db> {
    Ok(cluster
        .start_with(name, Db::builder().state_dir("state"))
        .await?)
}

async fn with_seeds(cluster: &Cluster, name: &str, seeds: &[&str]) -> Result<Db> {
    seeds.iter().for_each(|it| cluster.reserve(it));
    let settings = Db::builder().seeds(seeds.iter().map(|it| cluster.addr(it)));
    Ok(cluster
        .start_with(name, settings.state_dir("state"))
        .await?)
}

#[tokio::test(start_paused = true)]
async fn close_hands_over_the_last_writes_also_to_a_peer_that_is_paused_for_a_moment() -> Result<()>
{
    for (seed, is_paused) in [(1, false), (2, true)] {
        let cluster = Cluster::new(seed);
        let (a, b) = (cluster.start("a").await, cluster.start("b").await);
        let (ours, theirs) = (
            a.lasting_table::<Raw>("t").await?,
            b.table::<Raw>("t").await?,
        );
        ours.put("deleted", b"v").await?.seen_by_all(MINUTE).await?;
        cluster.set_paused("b", is_paused);
        ours.put("small", b"v").await?;
        ours.put("large", &[7; 60_000]).await?;
        ours.delete("deleted").await?;
        let resume = async {
            sleep(Duration::from_millis(500)).await;
            assert_eq!(ours.put("late", b"v").await.err(), Some(WriteError::Closed));
            cluster.set_paused("b", false);
        };
        tokio::join!(a.try_close(), resume).0?;
        let keys = Vec::from_iter(theirs.prefix("").map(|it| it.key));
        assert_eq!(keys, ["large", "small"]);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn close_says_if_no_node_has_taken_the_writes() -> Result<()> {
    let cluster = Cluster::new(1);
    let nodes = [cluster.start("a").await, with_state(&cluster, "b").await?];
    let tables = [
        nodes[0].lasting_table::<u8>("t").await?,
        nodes[1].lasting_table("t").await?,
    ];
    cluster.cut("a", "b");
    for ((db, table), is_kept) in nodes.iter().zip(tables).zip([false, true]) {
        table.put("k", &1).await?;
        let closed = timeout(Duration::from_secs(6), db.try_close())
            .await
            .unwrap();
        assert_eq!(closed.unwrap_err().is_kept, is_kept);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn node_waits_for_silent_seeds_and_keeps_serving_once_it_has_had_its_tables() -> Result<()> {
    let cluster = Cluster::new(1);
    let a = cluster.start("a").await;
    a.lasting_table::<u8>("flags").await?.put("k", &7).await?;
    cluster.reserve("b");
    cluster.cut("a", "b");
    let b = with_seeds(&cluster, "b", &["a", "b"]).await?;
    assert!(timeout(10 * MINUTE, b.table::<u8>("flags")).await.is_err());
    assert_eq!(b.readiness(), Err(NotReady::NoAnswer));
    assert!(b.attached("default").is_none());
    // The attachment on its disk is no proof of tables.
    let b = cluster.restart("b").await;
    assert_eq!(b.readiness(), Err(NotReady::NoAnswer));

    cluster.heal("a", "b");
    let created = b.lasting_table::<u8>("flags").await?.create("k", &0).await;
    assert!(matches!(created, Err(WriteError::Exists { .. })));
    cluster.cut("a", "b");
    let b = cluster.restart("b").await;
    b.readiness()?;
    assert_eq!(b.table::<u8>("flags").await?.get("k")?.unwrap().value, 7);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn cluster_is_founded_by_its_only_seed_by_nodes_without_tables_or_by_its_user() -> Result<()>
{
    let cluster = Cluster::new(1);
    with_seeds(&cluster, "only", &["only"])
        .await?
        .table::<u8>("t")
        .await?;

    let first = with_seeds(&cluster, "a", &["a", "b", "absent"]).await?;
    assert!(timeout(MINUTE, first.ready()).await.is_err());
    let second = with_seeds(&cluster, "b", &["a", "b", "absent"]).await?;
    for db in [&first, &second] {
        timeout(MINUTE, db.table::<u8>("t")).await.unwrap()?;
    }

    let settings = Db::builder().seeds([cluster.addr("absent")]).new_cluster();
    let told = cluster.start_with("told", settings).await?;
    timeout(MINUTE, told.table::<u8>("t")).await.unwrap()?;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn new_nodes_that_meet_first_found_nothing_while_a_slow_seed_answers() -> Result<()> {
    let cluster = Cluster::new(1);
    let old = cluster.start("old").await;
    old.lasting_table::<u8>("flags").await?.put("k", &7).await?;
    cluster.set_distance("old", Duration::from_millis(300));
    let read = async |name| {
        let db = with_seeds(&cluster, name, &["a", "b", "old"]).await?;
        Ok::<_, Error>((db.table::<u8>("flags").await?.get("k")?, db))
    };
    let (a, b) = tokio::join!(read("a"), read("b"));
    assert!(a?.0.is_some() && b?.0.is_some());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn network_whose_nodes_are_down_is_not_empty() -> Result<()> {
    let cluster = Cluster::new(1);
    let (a, b) = (with_state(&cluster, "a").await?, cluster.start("b").await);
    a.lasting_table::<u8>("flags").await?.put("k", &7).await?;
    sleep(MINUTE).await;
    cluster.crash("a").await;
    sleep(MINUTE).await;
    let refused = b.network("default").await.unwrap_err();
    assert!(matches!(
        refused,
        NetworkError::NotReady(NotReady::HolderDown { .. })
    ));
    // This node has never heard of the one that is down.
    let c = cluster.start("c").await;
    assert!(c.network("default").await.is_err());

    let _a = cluster.restart("a").await;
    for db in [b, c] {
        timeout(MINUTE, db.ready()).await.unwrap()?;
        assert!(db.table::<u8>("flags").await?.get("k")?.is_some());
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn ordinary_entries_end_with_the_run_and_stored_ones_stay() -> Result<()> {
    for is_crash in [true, false] {
        let cluster = Cluster::new(1);
        let (a, b) = (with_state(&cluster, "a").await?, cluster.start("b").await);
        let network = a.network("default").await?;
        let third = cluster.start("c").await;
        let (theirs, thirds) = (b.table::<u8>("t").await?, third.table::<u8>("t").await?);
        network.table::<u8>("t")?.put("ordinary", &1).await?;
        let stored = network.table_with::<u8>("t", TableOptions::default().stored())?;
        stored.put("stored", &1).await?;
        eventually(|| theirs.len() == 2 && thirds.len() == 2).await;
        if is_crash {
            cluster.crash("a").await;
            sleep(MINUTE).await;
        } else {
            a.try_close().await?;
        }
        assert!(theirs.is_empty() && thirds.is_empty());

        let watches = [theirs.watch("ord").await?, thirds.watch("ord").await?];
        let a = cluster.restart("a").await;
        for mut watch in watches {
            let change = timeout(MINUTE, watch.next()).await;
            assert!(change.is_err(), "{change:?}");
        }
        for table in [&theirs, &a.table::<u8>("t").await?] {
            assert_eq!(Vec::from_iter(table.iter().map(|it| it.key)), ["stored"]);
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn member_that_is_replaced_under_its_name_is_not_down() -> Result<()> {
    let cluster = Cluster::new(1);
    let a = cluster.start("a").await;
    let old = cluster
        .start_with("old", Db::builder().node_id("web-0"))
        .await?;
    sleep(MINUTE).await;
    let mut watch = a.watch_members().await?;
    cluster.crash("old").await;
    let new = cluster
        .start_with("new", Db::builder().node_id("web-0"))
        .await?;
    let mut changes = Vec::new();
    while let Ok(Some(change)) = timeout(MINUTE, watch.next()).await {
        changes.push(change);
    }
    let [
        ..,
        MemberChange::Left { id: left, .. },
        MemberChange::Up { id: up, .. },
    ] = &changes[..]
    else {
        panic!("{changes:?}");
    };
    assert_eq!((left, up), (old.id(), new.id()));
    assert!(
        a.members()
            .await?
            .iter()
            .all(|it| it.state != MemberState::Down)
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn test_cluster_refuses_what_a_real_node_refuses() -> Result<()> {
    let cluster = Cluster::new(1);
    let network = cluster.start("a").await.network("app").await?;
    let stored = network.table_with::<u8>("t", TableOptions::default().stored())?;
    assert!(matches!(
        stored.put("k", &1).await,
        Err(WriteError::NoDisk { .. })
    ));
    let open = Db::builder().bind(([0, 0, 0, 0], 1).into());
    assert!(cluster.start_with("b", open).await.is_err());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn names_are_strings_and_values_can_name_nodes() -> Result<()> {
    let db = Cluster::new(1).start("a#b").await;
    let texts = db.table::<String>("texts").await?;
    texts.put("k", "v").await?;
    let mirror = texts.mirror("").await?;
    let copy = mirror.clone();
    drop(mirror);
    let entry = copy.get("k").unwrap();
    assert!(entry.key == "k" && entry.value == "v");
    assert_eq!(db.remove_member("nobody").await?, 0);

    let member = db.members().await?.remove(0);
    let nodes = db.table::<(NodeId, Member)>("nodes").await?;
    nodes
        .put("k", &(entry.owner.clone(), member.clone()))
        .await?;
    assert_eq!(nodes.get("k")?.unwrap().value, (db.id().clone(), member));
    Ok(())
}
